//! Keeps the id files to a share of their disk, by erasing those of whole streams.
//!
//! The streams of other nodes go first, and then this node's own. Among each, those written longest ago go first.

use super::jobs::Files;
use super::{Disk as _, Folder};
use crate::stream::Stream;
use crate::{Store, StoreError};
use drover_common::folder::Space;
use drover_common::pace::Pace;
use std::fs;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

/// The id files may take 1/`SHARE_PARTS` of their disk.
const SHARE_PARTS: u64 = 4;
/// The files of other nodes' streams are erased while less than 1/`FREE_PARTS` of the disk is free. By default, a
/// kubelet evicts pods once less than a tenth is free.
const FREE_PARTS: u64 = 5;
/// How often the files' sizes are added up while less than 1/`FREE_PARTS` of the disk is free.
const SHORT_DISK_INTERVAL: Duration = Duration::from_secs(600);
/// The usual unit in which a file system gives space to files and folders.
const BLOCK_BYTES: u64 = 4096;

/// Tells whether another node serves a stream. It may block.
pub type IsForeign = Box<dyn Fn(&dyn Store, Stream) -> Result<bool, StoreError> + Send>;

/// The files' limit on disk space, and what is known of their use of it.
pub(super) struct DiskBudget {
    folder: Folder,
    is_foreign: IsForeign,
    /// An upper bound of the files' size: the last count, and all that has been written since.
    bytes_max: u64,
    counted_at: Option<Instant>,
}

/// The disk space that one stream's files take, and when they were last written.
struct Usage {
    stream: Stream,
    bytes: u64,
    written_at: SystemTime,
}

impl DiskBudget {
    pub(super) fn new(folder: Folder, is_foreign: IsForeign) -> Self {
        Self {
            folder,
            is_foreign,
            bytes_max: 0,
            counted_at: None,
        }
    }

    /// Erases files if they take too much of the disk. Usually this costs one system call, because the files' sizes are
    /// added up only if they may exceed their share, or now and then on a disk that is short of space.
    pub(super) fn enforce(&mut self, files: &Files, store: &Weak<dyn Store>) {
        if let Some(space) = Space::of(&self.folder.0) {
            self.enforce_within(space, files, store);
        }
    }

    /// Does [`Self::enforce`] for a disk with this much space.
    pub(super) fn enforce_within(&mut self, space: Space, files: &Files, store: &Weak<dyn Store>) {
        let share = space.total_bytes / SHARE_PARTS;
        let lacking = (space.total_bytes / FREE_PARTS).saturating_sub(space.free_bytes);
        self.bytes_max += files.written_bytes.swap(0, Relaxed);
        let is_count_due = self
            .counted_at
            .is_none_or(|at| lacking > 0 && at.elapsed() >= SHORT_DISK_INTERVAL);
        if self.bytes_max <= share && !is_count_due {
            return;
        }

        let mut usages: Vec<Usage> = files.streams().map(|stream| self.usage(stream)).collect();
        usages.sort_unstable_by_key(|usage| usage.written_at);
        self.bytes_max = usages.iter().map(|usage| usage.bytes).sum();
        self.counted_at = Some(Instant::now());

        // The files shrink to an eighth below their share, so that they can grow before the next count.
        let target = share - share / 8;
        let target_for_foreign = target.min(self.bytes_max.saturating_sub(lacking));
        for usage in &mut usages {
            if self.bytes_max <= target_for_foreign {
                break;
            }
            match store
                .upgrade()
                .map(|store| (self.is_foreign)(&*store, usage.stream))
            {
                Some(Ok(true)) => self.erase(usage, files),
                Some(Ok(false)) => {}
                // After an error, the store is asked about no further streams. Each lookup might wait for a timeout,
                // while the files go on growing.
                Some(Err(_)) => break,
                None => return,
            }
        }

        if self.bytes_max > target {
            tracing::warn!(
                target: "drover_storage::ids::share",
                "the folder ids in DROVER_DATA_DIR has reached a quarter of its disk, so SENDs to long groups may be slow"
            );
        }
        for usage in &mut usages {
            if self.bytes_max > target {
                self.erase(usage, files);
            }
        }
    }

    fn usage(&self, stream: Stream) -> Usage {
        let began = Instant::now();
        let mut usage = Usage {
            stream,
            bytes: BLOCK_BYTES,
            written_at: SystemTime::UNIX_EPOCH,
        };
        for name in self.folder.names(stream) {
            if let Ok(file) = fs::metadata(self.folder.of_file(stream, name)) {
                usage.bytes += file.len().next_multiple_of(BLOCK_BYTES);
                usage.written_at = usage.written_at.max(file.modified().unwrap_or(usage.written_at));
            }
        }
        Pace::Shared.pause_after(began.elapsed());
        usage
    }

    fn erase(&mut self, usage: &mut Usage, files: &Files) {
        let _writing = files.lock(usage.stream);
        if self.folder.erase(usage.stream).is_ok() {
            self.bytes_max -= std::mem::take(&mut usage.bytes);
        }
    }
}
