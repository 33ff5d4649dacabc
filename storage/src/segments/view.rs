//! The [`View`]: the segments that readers see, both hot (indexed in memory) and sealed (indexed in a file). It holds
//! only durable data, and changes under one lock when a commit completes or segments are sealed or compacted. A replaced
//! segment's files stay until its last reader lets go. [`Files`] names the log's files and caches the open ones.

use super::disk::{Disk, DiskFile};
use super::format::Contents;
use super::index::{MemoryIndex, SegmentVersion, Summary, Table};
use super::manifest::Usage;
use super::placement::Placement;
use super::ranges::Ranges;
use crate::report::OpenError;
use crate::stream::Stream;
use crate::{RealmId, StoreError};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

/// The most files of sealed segments that are kept open. The transport leaves up to 512 descriptors unused by client
/// sockets, and fjall keeps up to 128 of those open for its own files.
///
/// The cache is not divided between workspaces, because a segment holds the records of all of them, and a miss only
/// means opening the file again.
const OPEN_FILES_MAX: usize = 128;

/// A segment whose index is in memory: it is being written, or waits to be sealed.
#[derive(Clone)]
pub(super) struct Hot {
    pub(super) of: SegmentVersion,
    /// The writer's number.
    pub(super) writer: usize,
    pub(super) file: Arc<dyn DiskFile>,
    /// The segment's in-memory index. The `Arc` is shared while the index file is written, and with a frozen log,
    /// which makes the next commit copy it.
    pub(super) held: Arc<MemoryIndex>,
}

/// Index state: no known damage.
const INTACT: u8 = 0;
/// Index state: a read met damage, so it must be rebuilt.
const DAMAGED: u8 = 1;
/// Index state: damaged, and it cannot be rebuilt.
const LOST: u8 = 2;

/// A *sealed* segment: one that is no longer appended to, and whose index is in a file.
pub(super) struct Sealed {
    pub(super) of: SegmentVersion,
    pub(super) summary: Summary,
    /// Whether a compaction or an import wrote the segment, so that each stream's records lie together.
    pub(super) is_rewritten: bool,
    /// Whether it holds deletions of a queue or an inbox, which name a stream that an erasure may have to remove.
    pub(super) has_transient_deletions: bool,
    /// See [`super::placement::of`].
    pub(super) placement: OnceLock<Placement>,
    files: Arc<Files>,
    /// The file handle that the segment had before it was sealed. Reads and snapshots from that time may still hold it,
    /// and the file must not be shrunk while they do.
    pub(super) hot_file: Option<Weak<dyn DiskFile>>,
    /// Bytes of deleted records counted so far. An empty record counts as one byte.
    pub(super) dead_bytes: AtomicU64,
    /// For each stream, the sequence numbers that are already counted in `dead_bytes`. Successive deletions from a
    /// queue cover overlapping ranges, and no record may be counted twice.
    counted: Mutex<HashMap<Stream, Ranges>>,
    /// Set when compacting the segment has failed permanently, so that it is no longer a candidate.
    pub(super) compaction_failed: AtomicBool,
    /// Set when it is unknown whether the manifest has replaced the segment. Only the next start can tell.
    pub(super) is_undecided: AtomicBool,
    /// The state of the index file: [`INTACT`], [`DAMAGED`] or [`LOST`].
    index: AtomicU8,
    /// Set when a compaction has replaced the segment. Its files are removed when the last reference is dropped.
    removed: AtomicBool,
}

impl Sealed {
    pub(super) fn new(of: SegmentVersion, summary: Summary, table: &Table, files: Arc<Files>) -> Self {
        let mut deleting = table.deletions.iter();
        Self {
            of,
            summary,
            is_rewritten: false,
            has_transient_deletions: deleting.any(|(stream, _)| stream.kind.floor().is_some()),
            placement: OnceLock::new(),
            files,
            hot_file: None,
            dead_bytes: AtomicU64::new(0),
            counted: Mutex::default(),
            compaction_failed: AtomicBool::new(false),
            is_undecided: AtomicBool::new(false),
            index: AtomicU8::new(INTACT),
            removed: AtomicBool::new(false),
        }
    }

    /// The bytes of the segment's records that are not known to be deleted.
    pub(super) fn live_bytes(&self) -> u64 {
        let dead = self.dead_bytes.load(Ordering::Relaxed);
        self.summary.record_bytes.saturating_sub(dead)
    }

    /// Adds to `dead_bytes` the stream's records in `first..=last` that are in `deleted` and were not counted before.
    /// `measure` returns the bytes of the records in ascending ranges. If it fails, they stay uncounted.
    pub(super) fn count_dead<E>(
        &self,
        stream: Stream,
        deleted: &Ranges,
        (first, last): (u64, u64),
        measure: impl FnOnce(&[(u64, u64)]) -> Result<u64, E>,
    ) -> Result<(), E> {
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let mut new = Vec::new();
        for (from, to) in deleted
            .ending_from(first)
            .iter()
            .take_while(|(from, _)| *from <= last)
        {
            let counted = counted.entry(stream).or_default();
            new.extend(counted.gaps(first.max(*from), last.min(*to)));
        }

        self.dead_bytes.fetch_add(measure(&new)?, Ordering::Relaxed);
        for (from, to) in new {
            counted.entry(stream).or_default().add(from, to);
        }
        Ok(())
    }

    /// Reads the rows of the index file.
    pub(super) fn table(&self) -> Result<Table, StoreError> {
        self.read_index(|index| self.summary.table(index))
    }

    pub(super) fn segment(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let path = self.files.segment_path(self.of.number);
        self.files.open(&path).map_err(super::index::read_failed)
    }

    /// Opens the index file.
    pub(super) fn index(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let path = self.files.index_path(self.of.number);
        self.files.open(&path).map_err(super::index::read_failed)
    }

    /// Runs a read on the index file, and flags any damage for [`Sealed::rebuild_index`].
    pub(super) fn read_index<T>(
        &self,
        read: impl FnOnce(&dyn DiskFile) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let found = self.index().and_then(|index| read(&*index));
        if matches!(found, Err(StoreError::Damaged)) {
            let _ = self
                .index
                .compare_exchange(INTACT, DAMAGED, Ordering::Relaxed, Ordering::Relaxed);
        }
        found
    }

    /// Whether the index is damaged and waits to be rebuilt.
    pub(super) fn wants_index(&self) -> bool {
        self.index.load(Ordering::Relaxed) == DAMAGED
    }

    /// Rebuilds the index from the segment, and returns whether that worked. If the segment is damaged too, there is no
    /// retry and its records stay unreachable. After an I/O error, such as a full disk, the next read retries.
    pub(super) fn rebuild_index(&self) -> bool {
        let made = super::recover::reindex(&self.files, &self.of);
        self.files.close(&self.files.index_path(self.of.number));
        let state = match &made {
            Ok(_) => INTACT,
            Err(OpenError::Io { .. } | OpenError::Locked(_)) => DAMAGED,
            Err(OpenError::Unusable { .. }) => LOST,
        };
        if let Err(error) = &made {
            tracing::error!(%error, "the index of a segment is damaged and could not be rebuilt");
        }
        self.index.store(state, Ordering::Relaxed);
        made.is_ok()
    }

    /// Marks the files for removal when the last reference is dropped.
    pub(super) fn remove(&self) {
        self.removed.store(true, Ordering::Release);
    }
}

impl Drop for Sealed {
    fn drop(&mut self) {
        if self.removed.load(Ordering::Acquire) {
            self.files.remove(self.of.number);
        }
    }
}

/// The log's file paths, and an LRU cache of open files.
pub(super) struct Files {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) folder: PathBuf,
    open: Mutex<FileCache>,
}

#[derive(Default)]
struct FileCache {
    /// Each open file, with the value of `clock` at its last use.
    files: HashMap<PathBuf, (Arc<dyn DiskFile>, u64)>,
    /// A counter that orders the uses.
    clock: u64,
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, folder: &Path) -> Self {
        Self {
            disk,
            folder: folder.into(),
            open: Mutex::default(),
        }
    }

    pub(super) fn segment_path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:016x}.seg"))
    }

    pub(super) fn index_path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:016x}.idx"))
    }

    /// Opens a file through the cache.
    pub(super) fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.clock += 1;
        let clock = open.clock;
        if let Some((file, used)) = open.files.get_mut(path) {
            *used = clock;
            return Ok(file.clone());
        }

        let file = self.disk.open(path)?;
        if open.files.len() >= OPEN_FILES_MAX {
            // Evict half at once, so that the search for the oldest is rare.
            let mut uses: Vec<u64> = open.files.values().map(|(_, used)| *used).collect();
            uses.sort_unstable();
            let keep_from = uses[uses.len() / 2];
            open.files.retain(|_, (_, used)| *used >= keep_from);
        }
        open.files.insert(path.into(), (file.clone(), clock));
        Ok(file)
    }

    /// Evicts a file from the cache, so that its next use reopens it.
    fn close(&self, path: &Path) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.files.remove(path);
    }

    /// Removes a segment's index and data files. A failure is only logged.
    pub(super) fn remove(&self, number: u64) {
        for path in [self.index_path(number), self.segment_path(number)] {
            self.close(&path);
            if let Err(error) = self.disk.remove(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, file = %path.display(), "a segment that is not needed any more could not be removed");
            }
        }
    }
}

/// The state of the log that readers see: its segments, and the realms' recent usages (their total stored bytes).
#[derive(Clone, Default)]
pub(super) struct View {
    /// The segments that are not sealed yet, and so are indexed in memory. There are only a few.
    pub(super) hot: Vec<Hot>,
    /// The sealed segments, in ascending order of their numbers.
    pub(super) sealed: Arc<Vec<Arc<Sealed>>>,
    /// The usages that are not yet saved in the manifest.
    pub(super) usage: BTreeMap<RealmId, Usage>,
}

impl View {
    /// Makes a durable commit visible. `length` is the new length of segment `number`.
    pub(super) fn add(&mut self, number: u64, length: u64, contents: &Contents) {
        if let Some(hot) = self.hot.iter_mut().find(|hot| hot.of.number == number) {
            Arc::make_mut(&mut hot.held).add(contents);
            hot.of.length = length;
        }
        for (realm, bytes) in &contents.usage {
            let known = self.usage.entry(realm.clone()).or_default();
            known.update(contents.lsn, *bytes);
        }
    }

    /// Replaces the segments in `gone`, hot or sealed, with new sealed ones.
    pub(super) fn switch(&mut self, gone: &[u64], new: impl IntoIterator<Item = Arc<Sealed>>) {
        self.hot.retain(|hot| !gone.contains(&hot.of.number));

        let sealed = Arc::make_mut(&mut self.sealed);
        for number in gone {
            if let Ok(at) = sealed.binary_search_by_key(number, |segment| segment.of.number) {
                sealed.remove(at);
            }
        }
        for segment in new {
            let at = sealed.partition_point(|other| other.of.number < segment.of.number);
            sealed.insert(at, segment);
        }
    }
}

/// The view behind a lock that ignores poisoning.
#[derive(Default)]
pub(super) struct Shared(RwLock<View>);

impl Shared {
    pub(super) fn new(view: View) -> Self {
        Self(RwLock::new(view))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, View> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, View> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
