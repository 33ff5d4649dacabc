//! Writes the contents of an in-memory store to a folder, as an embedded store. It creates the store, appends the log,
//! commits the control records and the directory, marks it as a copy so that it skips the numbers that the original may
//! still use, and verifies it. Unlike a copy of an embedded store, a failed one is left in the folder.

use crate::control::{ControlBatch, DirectoryEntry, Write};
use crate::embedded::closed::verification;
use crate::embedded::layout::format;
use crate::embedded::parts::{create_parts, default_options};
use crate::embedded::store::Embedded;
use crate::report::{Findings, OpenError};
use crate::segments::{Batch, mark_copied};
use crate::{Generation, Partition, RealmId, Store, StoreError, wait};
use bytes::Bytes;
use std::io;
use std::path::Path;

/// Implements [`crate::log::Snapshot::copy`] for an in-memory store. Each of `records` is a control record's partition
/// name, key and value. `directory` yields the entries of the store's table of names.
pub(crate) fn write(
    to: &Path,
    log: Batch,
    records: impl Iterator<Item = (RealmId, Vec<u8>, Bytes)>,
    directory: impl Iterator<Item = DirectoryEntry>,
) -> Result<Findings, OpenError> {
    let failed = |error: StoreError| format::io(to, io::Error::other(error));
    {
        let new = format::enter_new(to)?;
        create_parts(to, &new.format.store)?;
        format::finish(to, &new.format)?;
    }
    let store = Embedded::open_or_create(to, default_options())?;
    wait(|done| store.inner.log.append(log, done)).map_err(failed)?;

    let commit = |name, writes, directory| {
        let batch = ControlBatch {
            checks: Vec::new(),
            writes,
            directory,
        };
        wait(|done| store.commit(Partition::from_name(name), Generation::FIRST, batch, done)).map_err(failed)
    };
    for (name, key, value) in records {
        let value = Some(value);
        commit(name, vec![Write { key, value }], Vec::new())?;
    }
    for entry in directory {
        commit(entry.realm, Vec::new(), vec![(entry.key, Some(entry.value))])?;
    }

    mark_copied(store.first_seq(), &*store.inner.control).map_err(failed)?;
    drop(store);
    verification::read_only(to)
}
