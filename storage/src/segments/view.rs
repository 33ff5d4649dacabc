//! The [`View`]: the segments that readers see, both hot (indexed in memory) and sealed (indexed in a file). It holds
//! only durable data. The list of segments changes under one lock, when one is begun, sealed or compacted. A commit locks
//! only its own segment. A replaced segment's files stay until its last reader lets go.

use super::disk::DiskFile;
use super::files::Files;
use super::format::Contents;
use super::index::{MemoryIndex, SegmentVersion, Summary, Table};
use super::manifest::Usage;
use super::placement::Placement;
use super::ranges::Ranges;
use crate::report::OpenError;
use crate::stream::Stream;
use crate::{RealmId, StoreError};
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

/// A segment whose index is in memory: it is being written, or waits to be sealed.
pub(super) struct HotSegment {
    pub(super) number: u64,
    /// The writer's number.
    pub(super) writer: usize,
    /// A thread that also needs the view's lock takes that first.
    content: RwLock<Hot>,
}

impl HotSegment {
    pub(super) fn new(content: Hot) -> Arc<Self> {
        Arc::new(Self {
            number: content.of.number,
            writer: content.writer,
            content: RwLock::new(content),
        })
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Hot> {
        self.content.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Hot> {
        self.content.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a [`HotSegment`] holds as of its last commit.
#[derive(Clone)]
pub(super) struct Hot {
    pub(super) of: SegmentVersion,
    /// The writer's number.
    pub(super) writer: usize,
    pub(super) file: Arc<dyn DiskFile>,
    /// The segment's in-memory index. The `Arc` is shared while the index file is written, and with a frozen log,
    /// which makes the next commit copy it.
    pub(super) held: Arc<MemoryIndex>,
    /// The usages that its commits have set, except those for which the manifest has a later one.
    pub(super) usage: Usages,
}

/// Each realm's usage, which is the total of its stored bytes.
pub(super) type Usages = BTreeMap<RealmId, Usage>;

impl Hot {
    /// Makes a durable commit visible. `length` is the segment's new length.
    pub(super) fn add(&mut self, length: u64, contents: &Contents) {
        Arc::make_mut(&mut self.held).add(contents);
        self.of.length = length;
        for (realm, bytes) in &contents.usage {
            let known = self.usage.entry(realm.clone()).or_default();
            known.update(contents.lsn, *bytes);
        }
    }
}

/// All hot segments at one moment. No commit becomes visible while this exists.
pub(super) struct HotView<'a>(Vec<RwLockReadGuard<'a, Hot>>);

impl HotView<'_> {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Hot> {
        self.0.iter().map(|hot| &**hot)
    }

    /// A realm's usage, unless the manifest has the latest.
    pub(super) fn usage(&self, realm: &RealmId) -> Option<Usage> {
        let known = self.iter().filter_map(|hot| hot.usage.get(realm));
        known.max_by_key(|usage| usage.lsn).copied()
    }

    /// The usages that are not yet saved in the manifest, in the order of their realms, beginning behind `after`.
    pub(super) fn usages(&self, after: Option<&RealmId>) -> impl Iterator<Item = (RealmId, Usage)> {
        let next = |after: Option<&RealmId>| {
            let rest = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let firsts = self
                .iter()
                .filter_map(|hot| hot.usage.range::<RealmId, _>(rest).next());
            let realm = firsts.map(|(realm, _)| realm).min()?;
            Some((realm.clone(), self.usage(realm)?))
        };
        std::iter::successors(next(after), move |(realm, _)| next(Some(realm)))
    }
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

/// The segments that readers see.
#[derive(Default)]
pub(super) struct View {
    /// The segments that are not sealed yet, and so are indexed in memory. Each writer has only a few.
    pub(super) hot: Vec<Arc<HotSegment>>,
    /// The sealed segments, in ascending order of their numbers.
    pub(super) sealed: Arc<Vec<Arc<Sealed>>>,
}

impl View {
    /// Locks all hot segments for reading. Writers may take turns on a stream, so a read that looked at one segment
    /// after the other could find a record without its predecessor.
    pub(super) fn lock_hot(&self) -> HotView<'_> {
        HotView(self.hot.iter().map(|hot| hot.read()).collect())
    }

    /// Replaces the segments in `gone`, hot or sealed, with new sealed ones.
    pub(super) fn switch(&mut self, gone: &[u64], new: impl IntoIterator<Item = Arc<Sealed>>) {
        self.hot.retain(|hot| !gone.contains(&hot.number));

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
