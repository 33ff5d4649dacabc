//! Reads the control records of a live store so that each realm's are from one moment, without a snapshot.

use super::{ATTEMPTS_MAX, Chunks, Independent, Realms, prefix_end, write_control};
use crate::{Partition, RealmId, Store};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

/// What is remembered of a chunk in the scratch file, to compare two readings and to copy the chunk later.
#[derive(PartialEq)]
struct ChunkDigest {
    bytes: u64,
    hash: blake3::Hash,
}

/// Where one realm's control records lie in the scratch file, which holds them until they are copied to the archive.
struct Reading {
    realm: RealmId,
    /// The offset of the first chunk.
    start: u64,
    chunks: Vec<ChunkDigest>,
}

/// Writes each realm's control records as they were at one moment. Those that `independent` selects may be from a later
/// moment, and are left to the caller.
///
/// The records wait in `scratch` until `list` has listed the partitions again. A realm that has gained a partition is
/// read again, because its reading lacks that partition's records.
pub(super) fn write_consistent_control(
    store: &dyn Store,
    list: &dyn Fn() -> io::Result<Realms>,
    realms: &mut Realms,
    independent: Independent,
    mut scratch: File,
    out: &mut Chunks<'_, '_>,
) -> io::Result<()> {
    let mut unread: Vec<_> = realms.keys().cloned().collect();
    for _ in 0..ATTEMPTS_MAX {
        scratch.rewind()?;
        let mut readings = Vec::new();
        for realm in unread.drain(..) {
            let start = scratch.stream_position()?;
            let Some(chunks) = read_until_stable(store, &realms[&realm], independent, &mut scratch)? else {
                return Err(kept_changing(&realm));
            };
            readings.push(Reading { realm, start, chunks });
        }

        let mut listed = list()?;
        for Reading { realm, start, chunks } in readings {
            let known_partitions = realms.entry(realm.clone()).or_default();
            let current_partitions = listed.remove(&realm).unwrap_or_default();
            if !current_partitions.is_subset(known_partitions) {
                known_partitions.extend(current_partitions);
                unread.push(realm);
                continue;
            }

            scratch.seek(SeekFrom::Start(start))?;
            // Copying chunk by chunk bounds the memory, and ends the archive's chunks only between items.
            for chunk in chunks {
                (&scratch).take(chunk.bytes).read_to_end(&mut out.chunk)?;
                out.flush_if_full()?;
            }
        }

        if unread.is_empty() {
            break;
        }
    }

    match unread.first() {
        Some(realm) => Err(kept_changing(realm)),
        None => Ok(()),
    }
}

fn kept_changing(realm: &RealmId) -> io::Error {
    io::Error::other(format!(
        "{} changed during each of {ATTEMPTS_MAX} readings",
        realm.0
    ))
}

/// Reads partitions into `scratch` until two consecutive readings are equal. Equal readings show the records as they
/// were at a moment between the two.
/// Returns the chunks of the last reading, or `None` if no two readings were equal.
fn read_until_stable(
    store: &dyn Store,
    partitions: &BTreeSet<Partition>,
    independent: Independent,
    scratch: &mut File,
) -> io::Result<Option<Vec<ChunkDigest>>> {
    let start = scratch.stream_position()?;
    let mut previous = None;
    for _ in 0..ATTEMPTS_MAX {
        let mut reading = Vec::new();
        scratch.seek(SeekFrom::Start(start))?;
        let mut sink = |chunk: &[u8]| {
            reading.push(ChunkDigest {
                bytes: chunk.len() as u64,
                hash: blake3::hash(chunk),
            });
            scratch.write_all(chunk)
        };
        // The tracker of an incremental dump sees the records only when they are copied out of `scratch`.
        let tracker = None;
        let mut spool = Chunks::new(&mut sink, tracker);

        for partition in partitions {
            // Records under the `independent` prefixes need not be from the same moment, and are read later. So only
            // the ranges of keys before, between and after those prefixes are read here.
            let skipped = independent(partition);
            let starts = [Some(Vec::new())]
                .into_iter()
                .chain(skipped.iter().map(|prefix| prefix_end(prefix)));
            let ends = skipped.iter().map(|prefix| Some(*prefix)).chain([None]);
            // No range starts after a prefix that reaches to the highest key, so `flatten` drops that start. The
            // prefixes ascend, so it is the last one, and the other starts keep their ends.
            for (from, end) in starts.flatten().zip(ends) {
                write_control(store, partition, &from, end, &mut spool)?;
            }
        }
        spool.flush_unless_empty()?;

        if previous.as_ref() == Some(&reading) {
            return Ok(previous);
        }
        previous = Some(reading);
    }
    Ok(None)
}
