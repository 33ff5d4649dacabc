//! Point-in-time copies of a log in use.
//!
//! Written bytes never change, so a snapshot is the sealed segments and a prefix of each open one. They are pinned
//! until the snapshot is dropped.
//!
//! Clients may have seen higher numbers from the original than the copy holds, so the copy skips past them.

use crate::RealmId;
use crate::report::OpenError;
use crate::segments::layout::disk::{Appender, Disk, DiskFile};
use crate::segments::layout::files::Files;
use crate::segments::layout::format::SEGMENT_HEAD;
use crate::segments::layout::index::SegmentVersion;
use crate::segments::layout::manifest::{self, Change, REWRITTEN, State, Usage};
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::parse::io_error;
use crate::segments::layout::synced::Synced;
use crate::segments::read::view::Sealed;
use crate::segments::state::Core;
use crate::segments::state::pins::{self, PinGuard};
use drover_common::pace::{PacedWriter, Pacer};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Bytes copied in one step.
const STEP_BYTES: usize = 256 << 10;
/// Bytes copied between two fsyncs, so that no fsync occupies the disk for long.
const SYNC_BYTES: usize = 2 << 20;

/// A point-in-time view of a log.
pub(crate) struct LogSnapshot {
    /// The live log from which the snapshot was taken.
    core: Arc<Core>,
    sealed: Arc<Vec<Arc<Sealed>>>,
    prefixes: Vec<Prefix>,
    /// The usages that are not yet saved in the manifest.
    usage: BTreeMap<RealmId, Usage>,
    pin: PinGuard,
}

/// The committed prefix of an unsealed segment.
struct Prefix {
    of: SegmentVersion,
    writer: usize,
    last_lsn: u64,
    file: Arc<dyn DiskFile>,
}

impl LogSnapshot {
    /// Takes a snapshot, and calls `also` at the same point in time. No commit becomes visible while `also` runs, so
    /// it must be quick.
    pub(crate) fn of<T>(core: &Arc<Core>, also: impl FnOnce() -> T) -> (Self, T) {
        let view = core.view.read();
        let unsealed = view.lock_hot();
        let prefixes = unsealed.iter().filter(|hot| hot.of.length > SEGMENT_HEAD as u64);
        let snapshot = Self {
            core: core.clone(),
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
            pin: core.pins.pin(&view),
        };
        (snapshot, also())
    }

    /// The store's id.
    pub(crate) fn store(&self) -> &[u8; 16] {
        &self.core.store
    }

    /// Total length of the segments in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let sealed = self.sealed.iter().map(|segment| segment.of.length);
        let prefixes = self.prefixes.iter().map(|prefix| prefix.of.length);
        sealed.chain(prefixes).sum()
    }

    /// Copies the snapshot into an empty log created by [`crate::segments::SegmentLog::create`]. `control` is the copy's control store,
    /// whose manifest is adjusted to match. That control store must have been copied at the same point in time as this
    /// snapshot was taken.
    ///
    /// # Errors
    /// Any read or write error, and if the log has ended this backup.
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
            self.copy_file(&*files.disk, &*index, length, &files.index_path(number))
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
            self.copy_file(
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
        let (synced, _) = Synced::open(&*files.disk, folder, &self.core.store)?;
        let mut acknowledged: HashMap<usize, u64> = HashMap::new();
        for prefix in &self.prefixes {
            let path = files.segment_path(prefix.of.number);
            self.copy_file(&*files.disk, &*prefix.file, prefix.of.length, &path)?;
            // The manifest can list a segment as sealed just before the view does. Its writer had then ended it before
            // the snapshot, so the prefix is the whole segment and matches the index file.
            if is_sealed(prefix.of.number) {
                let index = self.core.files.index_path(prefix.of.number);
                copy_index(prefix.of.number, self.core.files.open(&index).map_err(failed)?)?;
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

    /// Copies the first `bytes` of a file into a new file, and fsyncs it.
    fn copy_file(
        &self,
        disk: &dyn Disk,
        from: &dyn DiskFile,
        bytes: u64,
        to: &Path,
    ) -> Result<(), OpenError> {
        let failed = |error: io::Error| io_error(to, error);
        let file = disk.create(to).map_err(failed)?;
        let mut writer = PacedWriter::new(Appender::new(file.clone(), 0), SYNC_BYTES);
        let pacer = Pacer::new(|| self.core.pace(|| false));

        let mut buffer = vec![0; STEP_BYTES];
        for at in (0..bytes).step_by(STEP_BYTES) {
            if self.pin.is_ended() {
                return Err(failed(io::Error::other(pins::ENDED)));
            }
            let piece = &mut buffer[..(bytes - at).min(STEP_BYTES as u64) as usize];
            from.read_at(piece, at).map_err(failed)?;
            pacer.write_all(&mut writer, piece).map_err(failed)?;
        }
        file.sync().map_err(failed)
    }
}
