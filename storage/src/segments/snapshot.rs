//! Point-in-time copies of a log in use.
//!
//! Written bytes never change, so a snapshot is the sealed segments and a prefix of each open one. Copying proceeds in
//! small steps with pauses. Files that a compaction replaces stay until the snapshot is dropped.
//!
//! Clients may have seen higher numbers from the original than the copy holds, so the copy skips past them.

use super::SegmentLog;
use super::disk::{Disk, DiskFile};
use super::files::Files;
use super::format::SEGMENT_HEAD;
use super::index::SegmentVersion;
use super::manifest::{self, Change, REWRITTEN, State, Usage};
use super::recover::io_error;
use super::synced::Synced;
use super::view::Sealed;
use crate::RealmId;
use crate::internal::pace::Pace;
use crate::report::OpenError;
use crate::segments::ManifestStore;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// Bytes copied in one step.
const STEP_BYTES: usize = 256 << 10;
/// Steps between syncs, so that no sync occupies the disk for long.
const STEPS_PER_SYNC: usize = 8;
/// Copying pauses twice as long as each step took, up to 20 ms, so that it works about a third of the time.
const PACE: Pace = Pace::pausing(2).at_most_ms(20);

/// A point-in-time view of a log.
pub(crate) struct LogSnapshot {
    store: [u8; 16],
    /// The files of the live log from which the snapshot was taken.
    files: Arc<Files>,
    sealed: Arc<Vec<Arc<Sealed>>>,
    prefixes: Vec<Prefix>,
    /// The usages that are not yet saved in the manifest.
    usage: BTreeMap<RealmId, Usage>,
}

/// The committed prefix of an unsealed segment.
struct Prefix {
    of: SegmentVersion,
    writer: usize,
    last_lsn: u64,
    file: Arc<dyn DiskFile>,
}

impl SegmentLog {
    /// Takes a snapshot, and calls `also` at the same point in time. No commit becomes visible while `also` runs, so
    /// it must be quick.
    pub(crate) fn snapshot<T>(&self, also: impl FnOnce() -> T) -> (LogSnapshot, T) {
        let view = self.core.view.read();
        let unsealed = view.lock_hot();
        let prefixes = unsealed.iter().filter(|hot| hot.of.length > SEGMENT_HEAD as u64);
        let snapshot = LogSnapshot {
            store: self.core.store,
            files: self.core.files.clone(),
            sealed: view.sealed.clone(),
            prefixes: prefixes
                .map(|hot| Prefix {
                    of: hot.of,
                    writer: hot.writer,
                    last_lsn: hot.held.last_lsn,
                    file: hot.file.clone(),
                })
                .collect(),
            usage: unsealed.usages(None).collect(),
        };
        (snapshot, also())
    }
}

impl LogSnapshot {
    /// The store's id.
    pub(crate) fn store(&self) -> &[u8; 16] {
        &self.store
    }

    /// Total length of the segments in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let sealed = self.sealed.iter().map(|segment| segment.of.length);
        let prefixes = self.prefixes.iter().map(|prefix| prefix.of.length);
        sealed.chain(prefixes).sum()
    }

    /// Copies the snapshot into an empty log created by [`SegmentLog::create`]. `control` is the copy's control store,
    /// whose manifest is adjusted to match. That control store must have been copied at the same point in time as this
    /// snapshot was taken.
    ///
    /// # Errors
    /// Any read or write error.
    pub(crate) fn copy(
        &self,
        disk: Arc<dyn Disk>,
        folder: &Path,
        control: &dyn ManifestStore,
    ) -> Result<(), OpenError> {
        let failed = |error: io::Error| io_error(folder, error);
        let store_failed = |error| failed(io::Error::other(error));
        let files = Files::new(disk, folder);
        let copy_index = |number, index: Arc<dyn DiskFile>| {
            let length = index.length().map_err(failed)?;
            copy(&*files.disk, &*index, length, &files.index_path(number))
        };

        let mut change = Change::default();
        let list = manifest::load(control).map_err(store_failed)?;
        // Sealing and compaction commit the manifest before readers see the change, so the manifest may be ahead of the
        // snapshot. Its entries for segments that are not copied are dropped.
        let listed: HashMap<u64, State> = list.segments.into_iter().collect();
        let is_sealed = |number| matches!(listed.get(&number), Some(State::Sealed { .. }));
        for number in listed.keys() {
            let is_in_sealed = self.sealed.iter().any(|segment| segment.of.number == *number);
            let is_in_prefixes = || self.prefixes.iter().any(|prefix| prefix.of.number == *number);
            // Unsealed segments need no entry. That of a prefix is kept only if it says sealed, and not removed.
            let is_copied = is_in_sealed || (is_sealed(*number) && is_in_prefixes());
            if !is_copied {
                change.forget(*number);
            }
        }

        for segment in &*self.sealed {
            let number = segment.of.number;
            let file = segment.segment().map_err(store_failed)?;
            copy(
                &*files.disk,
                &*file,
                segment.of.length,
                &files.segment_path(number),
            )?;

            // An index that cannot be opened is rebuilt from its segment. If that fails, the second attempt to open it
            // returns the error.
            let index = segment.index().or_else(|_| {
                segment.rebuild_index();
                segment.index()
            });
            copy_index(number, index.map_err(store_failed)?)?;
            if !is_sealed(number) {
                // The copy's manifest does not list this segment as sealed yet, so add it. `REWRITTEN` stands in for
                // the writer's number, which does not matter because a sealed segment is never appended to.
                let state = State::Sealed {
                    writer: REWRITTEN,
                    salt: segment.of.salt,
                    length: segment.of.length,
                    last_lsn: segment.summary.last_lsn,
                };
                change.set(number, state);
            }
        }

        // The copy's `SYNCED` file must record each writer's last commit in the unsealed segments, so that opening the
        // copy treats those commits as acknowledged.
        let (synced, _) = Synced::open(&*files.disk, folder, &self.store)?;
        let mut acknowledged: HashMap<usize, u64> = HashMap::new();
        for prefix in &self.prefixes {
            let path = files.segment_path(prefix.of.number);
            copy(&*files.disk, &*prefix.file, prefix.of.length, &path)?;
            // The manifest can list a segment as sealed just before the view does. Its writer had then ended it before
            // the snapshot, so the prefix is the whole segment and matches the index file.
            if is_sealed(prefix.of.number) {
                let index = self.files.index_path(prefix.of.number);
                copy_index(prefix.of.number, self.files.open(&index).map_err(failed)?)?;
            }
            let last = acknowledged.entry(prefix.writer).or_default();
            *last = prefix.last_lsn.max(*last);
        }
        for (writer, lsn) in acknowledged {
            synced.advance(writer, lsn).map_err(failed)?;
        }
        synced.close();
        files.disk.sync_folder(folder).map_err(failed)?;

        for (realm, usage) in &self.usage {
            change.usage(realm, usage.lsn, usage.bytes);
        }
        // The mark makes the copy skip, at its first opening, the sequence numbers that the original may have assigned.
        change.copied(list.first_seq);
        change.commit(control).map_err(store_failed)
    }
}

/// Copies the first `bytes` of a file into a new file, with pauses, and syncs it.
fn copy(disk: &dyn Disk, from: &dyn DiskFile, bytes: u64, to: &Path) -> Result<(), OpenError> {
    let failed = |error: io::Error| io_error(to, error);
    let file = disk.create(to).map_err(failed)?;
    let mut buffer = vec![0; STEP_BYTES];
    let mut at = 0;
    let mut steps = 0;
    while at < bytes {
        let began = Instant::now();
        let step = (bytes - at).min(STEP_BYTES as u64);
        let piece = &mut buffer[..step as usize];
        from.read_at(piece, at).map_err(failed)?;
        file.write_at(piece, at).map_err(failed)?;

        at += step;
        steps += 1;
        if steps % STEPS_PER_SYNC == 0 {
            file.sync().map_err(failed)?;
        }
        PACE.pause_after(began.elapsed());
    }
    file.sync().map_err(failed)
}
