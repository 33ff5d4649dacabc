//! The [`View`]: the segments that readers see, both hot (indexed in memory) and sealed (indexed in a file). It holds
//! only durable data. The list of segments changes under one lock, when one is begun, sealed or compacted. A commit locks
//! only its own segment. A replaced segment's files stay until its last reader lets go.

use crate::report::OpenError;
use crate::segments::layout::disk::DiskFile;
use crate::segments::layout::files::Files;
use crate::segments::layout::format::Contents;
use crate::segments::layout::index::{MemoryIndex, SegmentVersion, Summary, Table, read_failed};
use crate::segments::layout::manifest::Usage;
use crate::segments::layout::parse::reindex;
use crate::segments::layout::ranges::Ranges;
use crate::segments::layout::trie::Placement;
use crate::stream::Stream;
use crate::{RealmId, StoreError};
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

/// A segment whose index is in memory: it is being written, or waits to be sealed.
pub(crate) struct HotSegment {
    pub(crate) number: u64,
    /// The writer's number.
    pub(crate) writer: usize,
    /// A thread that also needs the view's lock takes that first.
    content: RwLock<Hot>,
}

impl HotSegment {
    pub(crate) fn new(content: Hot) -> Arc<Self> {
        Arc::new(Self {
            number: content.of.number,
            writer: content.writer,
            content: RwLock::new(content),
        })
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Hot> {
        self.content.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Hot> {
        self.content.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a [`HotSegment`] holds as of its last commit.
#[derive(Clone)]
pub(crate) struct Hot {
    pub(crate) of: SegmentVersion,
    /// The writer's number.
    pub(crate) writer: usize,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The segment's in-memory index. The `Arc` is shared while the index file is written, and with a frozen log,
    /// which makes the next commit copy it.
    pub(crate) held: Arc<MemoryIndex>,
    /// The usages that its commits have set, except those for which the manifest has a later one.
    pub(crate) usage: Usages,
}

/// Each realm's usage, which is the total of its stored bytes.
pub(crate) type Usages = BTreeMap<RealmId, Usage>;

impl Hot {
    /// Makes a durable commit visible. `length` is the segment's new length.
    pub(crate) fn add(&mut self, length: u64, contents: &Contents) {
        Arc::make_mut(&mut self.held).add(contents);
        self.of.length = length;
        for (realm, bytes) in &contents.usage {
            let known = self.usage.entry(realm.clone()).or_default();
            known.update(contents.lsn, *bytes);
        }
    }
}

/// All hot segments at one moment. No commit becomes visible while this exists.
pub(crate) struct HotView<'a>(Vec<RwLockReadGuard<'a, Hot>>);

impl HotView<'_> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Hot> {
        self.0.iter().map(|hot| &**hot)
    }

    /// A realm's usage, unless the manifest has the latest.
    pub(crate) fn usage(&self, realm: &RealmId) -> Option<Usage> {
        let known = self.iter().filter_map(|hot| hot.usage.get(realm));
        known.max_by_key(|usage| usage.lsn).copied()
    }

    /// The usages that are not yet saved in the manifest, in the order of their realms, beginning behind `after`.
    pub(crate) fn usages(&self, after: Option<&RealmId>) -> impl Iterator<Item = (RealmId, Usage)> {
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
pub(crate) struct Sealed {
    pub(crate) of: SegmentVersion,
    pub(crate) summary: Summary,
    /// Whether a compaction or an import wrote the segment, so that each stream's records lie together.
    pub(crate) is_rewritten: bool,
    /// Whether the segment holds any deletions.
    pub(crate) has_deletions: bool,
    /// Whether the segment holds deletions of a queue or an inbox. Those name their stream, so an erasure may have to
    /// remove them.
    pub(crate) has_transient_deletions: bool,
    /// Where the segment belongs in the trie. The compactor works that out when it first needs it.
    pub(crate) placement: OnceLock<Placement>,
    files: Arc<Files>,
    /// The file handle that the segment had before it was sealed. Reads and snapshots from that time may still hold it,
    /// and the file must not be shrunk while they do.
    pub(crate) hot_file: Option<Weak<dyn DiskFile>>,
    /// Bytes of deleted records counted so far. An empty record counts as one byte.
    pub(crate) dead_bytes: AtomicU64,
    /// For each stream, the sequence numbers that are already counted in `dead_bytes`. Successive deletions from a
    /// queue cover overlapping ranges, and no record may be counted twice.
    counted: Mutex<HashMap<Stream, Ranges>>,
    /// Set when compacting the segment has failed, so that it is no candidate before the next erasure pass.
    pub(crate) is_passed_over: AtomicBool,
    /// For how many more days the segment is kept apart from others, because its records will be dropped soon.
    pub(crate) apart_days: AtomicU32,
    /// Set when it is unknown whether the manifest has replaced the segment. Only the next start can tell.
    pub(crate) is_undecided: AtomicBool,
    /// The state of the index file: [`INTACT`], [`DAMAGED`] or [`LOST`].
    index: AtomicU8,
    /// Set when a compaction has replaced the segment. Its files are removed when the last reference is dropped.
    removed: AtomicBool,
}

impl Sealed {
    pub(crate) fn new(of: SegmentVersion, summary: Summary, table: &Table, files: Arc<Files>) -> Self {
        let mut deleting = table.deletions.iter();
        Self {
            of,
            summary,
            is_rewritten: false,
            has_deletions: !table.deletions.is_empty(),
            has_transient_deletions: deleting.any(|(stream, _)| stream.kind.floor().is_some()),
            placement: OnceLock::new(),
            files,
            hot_file: None,
            dead_bytes: AtomicU64::new(0),
            counted: Mutex::default(),
            is_passed_over: AtomicBool::new(false),
            apart_days: AtomicU32::new(0),
            is_undecided: AtomicBool::new(false),
            index: AtomicU8::new(INTACT),
            removed: AtomicBool::new(false),
        }
    }

    /// The bytes of the segment's records that are not known to be deleted.
    pub(crate) fn live_bytes(&self) -> u64 {
        let dead = self.dead_bytes.load(Ordering::Relaxed);
        self.summary.record_bytes.saturating_sub(dead)
    }

    /// The bytes that wait to be sorted. They are the segment's live bytes, or 0 if it has been rewritten already or
    /// sorting it would gain nothing.
    pub(crate) fn unsorted_bytes(&self) -> u64 {
        let is_final = self.placement.get().is_some_and(|placement| placement.is_final);
        if self.is_rewritten || is_final {
            0
        } else {
            self.live_bytes()
        }
    }

    /// About how many bytes of the file a rewrite would free. That includes the metadata of the deleted records.
    pub(crate) fn freeable_bytes(&self) -> u64 {
        let all_bytes = self.summary.record_bytes;
        let dead_bytes = all_bytes - self.live_bytes();
        // A segment is below 4 GiB, so the product fits.
        (self.of.length * dead_bytes).checked_div(all_bytes).unwrap_or(0)
    }

    /// Adds to `dead_bytes` the stream's records in `first..=last` that are in `deleted` and were not counted before.
    /// `measure` returns the bytes of the records in ascending ranges. If it fails, they stay uncounted.
    pub(crate) fn count_dead<E>(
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
    pub(crate) fn table(&self) -> Result<Table, StoreError> {
        self.read_index(|index| self.summary.table(index))
    }

    pub(crate) fn segment(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let path = self.files.segment_path(self.of.number);
        self.files.open(&path).map_err(read_failed)
    }

    /// Opens the index file.
    pub(crate) fn index(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let path = self.files.index_path(self.of.number);
        self.files.open(&path).map_err(read_failed)
    }

    /// Runs a read on the index file, and flags any damage for [`Sealed::rebuild_index`].
    pub(crate) fn read_index<T>(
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
    pub(crate) fn wants_index(&self) -> bool {
        self.index.load(Ordering::Relaxed) == DAMAGED
    }

    /// Rebuilds the index from the segment, and returns whether that worked. If the segment is damaged too, there is no
    /// retry and its records stay unreachable. After an I/O error, such as a full disk, the next read retries.
    pub(crate) fn rebuild_index(&self) -> bool {
        let made = reindex(&self.files, &self.of);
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
    pub(crate) fn remove(&self) {
        self.removed.store(true, Ordering::Release);
    }

    /// Whether a compaction has replaced the segment.
    fn is_replaced(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }
}

impl Drop for Sealed {
    fn drop(&mut self) {
        if self.is_replaced() {
            self.files.remove(self.of.number);
        }
    }
}

/// The segments that readers see.
#[derive(Default)]
pub(crate) struct View {
    /// The segments that are not sealed yet, and so are indexed in memory. Each writer has only a few.
    pub(crate) hot: Vec<Arc<HotSegment>>,
    /// The sealed segments, in ascending order of their numbers.
    pub(crate) sealed: Arc<Vec<Arc<Sealed>>>,
}

impl View {
    /// Locks all hot segments for reading. Writers may take turns on a stream, so a read that looked at one segment
    /// after the other could find a record without its predecessor.
    pub(crate) fn lock_hot(&self) -> HotView<'_> {
        HotView(self.hot.iter().map(|hot| hot.read()).collect())
    }

    /// Replaces the segments in `gone`, hot or sealed, with new sealed ones.
    pub(crate) fn switch(&mut self, gone: &[u64], new: impl IntoIterator<Item = Arc<Sealed>>) {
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
pub(crate) struct Shared(RwLock<View>);

impl Shared {
    pub(crate) fn new(view: View) -> Self {
        Self(RwLock::new(view))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, View> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, View> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
