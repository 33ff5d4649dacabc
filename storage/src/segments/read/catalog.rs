//! The [`Catalog`]: where each stream lies in the sealed segments, and which of its numbers they record as deleted.
//!
//! With it, a read opens only the segments that hold the records it asks for. It exists only in memory. A start fills it
//! from the rows of the index files, and each sealing and compaction updates the streams that it has touched. Its size
//! follows the number of those rows, which [sorting](crate::segments::layout::trie) keeps low.
//!
//! It takes about 110 bytes for each stream, and 50 for each segment in which a stream lies. It is not kept in the control
//! store, because a map in memory costs no read, needs no disk space, and cannot be stale after a rollback.

use super::view::Sealed;
use crate::segments::layout::index::{Row, Table};
use crate::segments::layout::ranges::Ranges;
use crate::stream::{Kind, Stream};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

/// About how much memory each row of an index takes in the catalog.
pub(crate) const ROW_BYTES: u64 = 50;
/// About how much memory each stream takes in the catalog, besides its rows.
pub(crate) const STREAM_BYTES: u64 = 110;
/// The most streams that are changed while the catalog's lock is held once, so that no read waits long for it.
const STEP_STREAMS: usize = 128;

/// A stream's records in one sealed segment.
#[derive(Clone)]
pub(crate) struct Extent {
    pub(crate) segment: Arc<Sealed>,
    pub(crate) row: Row,
    /// The highest number in this extent and in those before it in its [`Route`]. Extents can overlap, because several
    /// writers may take turns on a stream, so a binary search cannot use their own last numbers.
    pub(crate) reach: u64,
}

/// The deletions of one stream that the sealed segments hold.
#[derive(Clone, Default)]
struct Deletions {
    /// Each segment's number, with the ranges that it deletes.
    by_segment: Vec<(u64, Ranges)>,
    /// The union of those ranges.
    all: Ranges,
}

/// All that the sealed segments hold of one stream.
#[derive(Clone, Default)]
pub(crate) struct Route {
    /// In ascending order of their first numbers.
    extents: Vec<Extent>,
    /// Boxed, because most streams have none.
    deletions: Option<Box<Deletions>>,
}

impl Route {
    /// The extents whose last number is `from` or higher, in ascending order of their first numbers.
    pub(crate) fn extents_from(&self, from: u64) -> impl DoubleEndedIterator<Item = &Extent> {
        let begin = self.extents.partition_point(|extent| extent.reach < from);
        self.extents[begin..]
            .iter()
            .filter(move |extent| extent.row.last() >= from)
    }

    /// The numbers that any sealed segment records as deleted.
    pub(crate) fn deleted(&self) -> Option<&Ranges> {
        self.deletions.as_ref().map(|deletions| &deletions.all)
    }

    /// The numbers that these segments record as deleted.
    pub(crate) fn deleted_by(&self, segments: &[u64]) -> Ranges {
        let mut deleted = Ranges::default();
        for (number, ranges) in self.deletions.iter().flat_map(|all| &all.by_segment) {
            if segments.contains(number) {
                deleted.add_all(ranges);
            }
        }
        deleted
    }

    /// The highest number among the records and deletions.
    pub(crate) fn head(&self) -> Option<u64> {
        let appended = self.extents.last().map(|extent| extent.reach);
        appended.max(self.deleted().and_then(Ranges::last))
    }

    fn add_extent(&mut self, segment: &Arc<Sealed>, row: Row) {
        // Grow by a quarter. Left to itself, a `Vec` would double, and leave up to half of the catalog's memory unused.
        if self.extents.len() == self.extents.capacity() {
            self.extents.reserve_exact(1 + self.extents.len() / 4);
        }

        let at = self.extents.partition_point(|other| other.row.first < row.first);
        let extent = Extent {
            segment: segment.clone(),
            row,
            reach: 0,
        };
        self.extents.insert(at, extent);
        self.update_reach(at);
    }

    fn add_deletion(&mut self, segment: u64, ranges: &Ranges) {
        let deletions = self.deletions.get_or_insert_default();
        deletions.all.add_all(ranges);
        deletions.by_segment.reserve_exact(1);
        deletions.by_segment.push((segment, ranges.clone()));
    }

    /// Forgets the records and deletions of these segments.
    fn remove(&mut self, segments: &[u64]) {
        self.extents
            .retain(|extent| !segments.contains(&extent.segment.of.number));
        self.extents.shrink_to_fit();
        self.update_reach(0);

        let Some(deletions) = self.deletions.take() else {
            return;
        };
        for (number, ranges) in &deletions.by_segment {
            if !segments.contains(number) {
                self.add_deletion(*number, ranges);
            }
        }
    }

    /// Computes [`Extent::reach`] for the extents from position `begin` on.
    fn update_reach(&mut self, begin: usize) {
        let mut reach = self.extents[..begin].last().map_or(0, |extent| extent.reach);
        for extent in &mut self.extents[begin..] {
            reach = reach.max(extent.row.last());
            extent.reach = reach;
        }
    }
}

/// One change to a stream's route.
enum Edit<'a> {
    RemoveReplaced,
    AddExtent(&'a Arc<Sealed>, Row),
    AddDeletion(u64, &'a Ranges),
}

/// The name of a bucket of [`Routes`]: a kind, and the first ten bits of the keys. Buckets sort like their streams.
type Bucket = (Kind, u16);

fn bucket_of(stream: &Stream) -> Bucket {
    (
        stream.kind,
        u16::from_be_bytes([stream.key[0], stream.key[1]]) >> 6,
    )
}

/// The route of every stream that has a record or a deletion in a sealed segment.
///
/// A backup works on a clone. That is cheap, because clones share each bucket until it changes.
#[derive(Clone, Default)]
pub(crate) struct Routes(BTreeMap<Bucket, Arc<BTreeMap<Stream, Route>>>);

impl Routes {
    pub(crate) fn get(&self, stream: &Stream) -> Option<&Route> {
        self.0.get(&bucket_of(stream))?.get(stream)
    }

    /// The routes of the streams from this bound on, in ascending order.
    pub(crate) fn range(&self, from: Bound<Stream>) -> impl Iterator<Item = (&Stream, &Route)> {
        let buckets = match &from {
            Bound::Included(stream) | Bound::Excluded(stream) => self.0.range(bucket_of(stream)..),
            Bound::Unbounded => self.0.range(..),
        };
        buckets.flat_map(move |(_, bucket)| bucket.range((from, Bound::Unbounded)))
    }

    /// Changes a stream's route, and removes it if that leaves it empty.
    fn update(&mut self, stream: &Stream, change: impl FnOnce(&mut Route)) {
        let bucket = Arc::make_mut(self.0.entry(bucket_of(stream)).or_default());
        let route = bucket.entry(*stream).or_default();
        change(route);

        if route.head().is_none() {
            bucket.remove(stream);
        }
        if bucket.is_empty() {
            self.0.remove(&bucket_of(stream));
        }
    }
}

/// The [`Routes`] as the log's threads share them.
///
/// It has a lock of its own, because an update can take long, and a writer needs the lock of the
/// [view](super::view::View) to begin a segment. A thread that needs both takes this one first.
#[derive(Default)]
pub(crate) struct Catalog(RwLock<Routes>);

impl Catalog {
    pub(crate) fn new(routes: Routes) -> Self {
        Self(RwLock::new(routes))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Routes> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a sealed segment, whose index has the rows in `table`.
    pub(crate) fn add(&self, segment: &Arc<Sealed>, table: &Table, pause: &dyn Fn()) {
        self.replace(&[], &[], &[(segment, table)], pause);
    }

    /// Replaces the segments numbered `old`, which concern the streams in `old_streams`, with the `new` ones. Each stream
    /// changes atomically, so a read finds it either in the old segments or in the new.
    ///
    /// `pause` is called between the steps. The lock prefers writers, so waiting reads may not get it otherwise.
    pub(crate) fn replace(
        &self,
        old: &[u64],
        old_streams: &[Stream],
        new: &[(&Arc<Sealed>, &Table)],
        pause: &dyn Fn(),
    ) {
        let mut edits = Vec::new();
        for stream in old_streams {
            edits.push((stream, Edit::RemoveReplaced));
        }
        for (segment, table) in new {
            for (stream, row) in &table.records {
                edits.push((stream, Edit::AddExtent(segment, *row)));
            }
            for (stream, ranges) in &table.deletions {
                edits.push((stream, Edit::AddDeletion(segment.of.number, ranges)));
            }
        }

        // A kind's floor remembers the highest number of its removed queues or inboxes, so it must rise before they are
        // removed. Floors have higher kind numbers, so the edits are applied in descending order of kind.
        edits.sort_by_key(|(stream, _)| (Reverse(stream.kind), stream.key));

        let mut by_stream = edits.chunk_by(|(a, _), (b, _)| a == b).peekable();
        while by_stream.peek().is_some() {
            let mut routes = self.0.write().unwrap_or_else(PoisonError::into_inner);
            for edits in by_stream.by_ref().take(STEP_STREAMS) {
                let (stream, _) = edits[0];
                routes.update(stream, |route| {
                    for (_, edit) in edits {
                        match edit {
                            Edit::RemoveReplaced => route.remove(old),
                            Edit::AddExtent(segment, row) => route.add_extent(segment, *row),
                            Edit::AddDeletion(segment, ranges) => route.add_deletion(*segment, ranges),
                        }
                    }
                });
            }
            drop(routes);

            if by_stream.peek().is_some() {
                pause();
            }
        }
    }

    /// The streams that have both records and deletions in the sealed segments.
    pub(crate) fn partly_deleted(&self) -> Vec<Stream> {
        let routes = self.read().clone();
        routes
            .range(Bound::Unbounded)
            .filter(|(_, route)| route.deletions.is_some() && !route.extents.is_empty())
            .map(|(stream, _)| *stream)
            .collect()
    }
}
