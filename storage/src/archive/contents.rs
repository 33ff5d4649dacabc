//! Counts what a store holds.

use super::dump::{PAGE_ITEMS, each, realms, scan};
use crate::Store;
use crate::stream::{Listed, Stream};
use std::io;

/// What a store holds. The default is an empty store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// Realms that have control records.
    pub realms: u64,
    /// Control records.
    pub control_records: u64,
    /// Streams.
    pub streams: u64,
    /// Records in streams.
    pub records: u64,
}

/// Counts what a store holds.
///
/// # Errors
/// Those of the store; [`io::ErrorKind::InvalidData`] if it holds a damaged record.
pub fn contents(store: &dyn Store) -> io::Result<Contents> {
    let realms = realms(store)?;
    let mut contents = Contents {
        realms: realms.len() as u64,
        ..Contents::default()
    };
    let count = |counter: &mut u64| {
        *counter += 1;
        Ok(())
    };

    for partition in realms.values().flatten() {
        scan(store, partition, &[], None, |_, _| {
            count(&mut contents.control_records)
        })?;
    }

    let index = |stream: Stream| {
        move |after: Option<&crate::log::IndexEntry>, done| {
            store.index(stream, after.map_or(0, |last| last.seq + 1), PAGE_ITEMS, done)
        }
    };
    let streams =
        |after: Option<&Listed>, done| store.streams(None, after.map(|last| last.stream), PAGE_ITEMS, done);
    each(store, streams, |listed| {
        contents.streams += 1;
        each(store, index(listed.stream), |_| count(&mut contents.records))
    })?;
    Ok(contents)
}
