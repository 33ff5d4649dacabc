//! Finds a stream's head (its highest number) and lists the log's streams, from the indexes alone: no record is read. A
//! listing merges the sorted [rows](Row) of all sealed segments with the streams of the hot ones, and restarts that merge
//! from its current position if a segment is sealed or rewritten meanwhile.

use super::index::{Position, Row};
use super::reader::{Reader, Route, RouteUse};
use super::view::Sealed;
use crate::StoreError;
use crate::stream::{Kind, Listed, Stream};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

impl Reader {
    /// [`crate::Store::head`].
    pub(super) fn head(&self, stream: Stream) -> Result<Option<u64>, StoreError> {
        // Read the stream's own highest number before the floor of its kind. A compaction may remove the empty stream
        // in between, but it raises the floor to that number in the same step. In this order, at least one of the two
        // reads therefore sees the number.
        let own = self.own_head(stream)?;
        let floor = stream
            .kind
            .floor()
            .map_or(Ok(None), |floor| self.own_head(floor))?;
        Ok(own.max(floor))
    }

    /// The highest sequence number that the stream holds or has deleted. Unlike `head`, it ignores the floor of the
    /// stream's kind, which reflects the numbers of other streams.
    pub(super) fn own_head(&self, stream: Stream) -> Result<Option<u64>, StoreError> {
        self.with_route(stream, |route, view| {
            let sealed = route.rows.iter().map(|(_, row)| row.last);
            let hot = view.hot.iter().filter_map(|hot| {
                let appended = hot.held.streams.get(&stream).and_then(|entries| entries.last());
                let deleted = hot.held.deletes.get(&stream).and_then(|ranges| ranges.last());
                appended.map(|entry| entry.seq).max(deleted)
            });
            sealed.chain(route.deleted.last()).chain(hot).max()
        })
    }

    /// Implements [`crate::Store::streams`], in order of key and then kind. It merges the sorted streams of all
    /// segments, so one page of the listing visits only the streams between its first and its last item.
    pub(super) fn streams(
        &self,
        kind: Option<Kind>,
        after: Option<Stream>,
        max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let mut after = after.map(|stream| (stream.key, stream.kind));
        let mut listed = Vec::new();
        let mut merge: Option<Merge> = None;
        while listed.len() < max {
            let view = self.view.read();
            let generation = view.generation;
            let Some(sealed) = merge.as_mut().filter(|merge| merge.generation == generation) else {
                // Start the merge, or restart it because a segment was sealed or rewritten.
                let segments = view.sealed.clone();
                drop(view);
                merge = Some(Merge::new(generation, &segments, after)?);
                continue;
            };

            // The next stream is the lowest one in any segment, hot or sealed.
            let rest = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let hot = view
                .hot
                .iter()
                .filter_map(|hot| hot.held.order.range(rest).next());
            after = hot.copied().chain(sealed.peek()).min();
            drop(view);
            let Some(position) = after else { break };
            #[cfg(test)]
            self.visited.fetch_add(1, std::sync::atomic::Ordering::Relaxed);

            let rows = sealed.take(position)?;
            let (key, stream_kind) = position;
            let stream = Stream {
                key,
                kind: stream_kind,
            };
            if kind.is_some_and(|kind| kind != stream.kind) {
                continue;
            }

            // The merge has just found the stream's rows in all sealed segments (its route). Caching them saves a
            // lookup in every segment, here and for a caller that reads the stream next.
            self.remember(stream, generation, Route::of(rows)?, RouteUse::Listing);

            // The stream has no head if a compaction has removed it meanwhile.
            // The listed head ignores the floor of the stream's kind.
            if let Some(head) = self.own_head(stream)? {
                let from_seq = 0;
                let entries_max = 1;
                listed.push(Listed {
                    stream,
                    head,
                    is_empty: self.index(stream, from_seq, entries_max)?.is_empty(),
                });
            }
        }
        Ok(listed)
    }
}

/// A sorted merge of the index rows of all sealed segments. It is valid until the set of sealed segments changes, which
/// `generation` detects.
struct Merge {
    generation: u64,
    segments: Vec<Rows>,
    /// A min-heap of the next stream in each segment that has rows left, with that segment's index in `segments`.
    next: BinaryHeap<Reverse<(Position, usize)>>,
}

/// The index rows of one sealed segment that the merge has not consumed yet.
struct Rows {
    segment: Arc<Sealed>,
    page: VecDeque<Row>,
    next_page: usize,
}

impl Rows {
    /// Takes the rows of all streams up to and including `last`. Reads further index pages until a row of a later
    /// stream is in memory, or the index ends.
    fn take_through(&mut self, last: Option<Position>) -> Result<Vec<Row>, StoreError> {
        let summary = &self.segment.summary;
        let mut taken = Vec::new();
        loop {
            let count = self.page.partition_point(|row| Some(row.position()) <= last);
            taken.extend(self.page.drain(..count));
            if !self.page.is_empty() || self.next_page >= summary.pages() {
                return Ok(taken);
            }
            self.page = self
                .segment
                .read_index(|index| summary.page(index, self.next_page))?
                .into();
            self.next_page += 1;
        }
    }
}

impl Merge {
    fn new(generation: u64, sealed: &[Arc<Sealed>], after: Option<Position>) -> Result<Self, StoreError> {
        let rows = |segment: &Arc<Sealed>| Rows {
            segment: segment.clone(),
            page: VecDeque::new(),
            next_page: after.map_or(0, |(key, _)| segment.summary.first_page(&key)),
        };
        let mut merge = Self {
            generation,
            segments: sealed.iter().map(rows).collect(),
            next: BinaryHeap::new(),
        };
        for at in 0..sealed.len() {
            merge.advance(at, after)?;
        }
        Ok(merge)
    }

    fn peek(&self) -> Option<Position> {
        self.next.peek().map(|Reverse((position, _))| *position)
    }

    /// Takes the rows of the stream at `position` from all sealed segments. `position` must not be greater than what
    /// [`Self::peek`] returns.
    fn take(&mut self, position: Position) -> Result<Vec<(Arc<Sealed>, Row)>, StoreError> {
        let mut rows = Vec::new();
        while self.peek() == Some(position)
            && let Some(Reverse((_, at))) = self.next.pop()
        {
            let taken = self.advance(at, Some(position))?;
            rows.extend(
                taken
                    .into_iter()
                    .map(|row| (self.segments[at].segment.clone(), row)),
            );
        }
        Ok(rows)
    }

    /// Takes the rows up to `last` from the segment at index `at`, and queues that segment's next position.
    fn advance(&mut self, at: usize, last: Option<Position>) -> Result<Vec<Row>, StoreError> {
        let rows = &mut self.segments[at];
        let taken = rows.take_through(last)?;
        if let Some(row) = rows.page.front() {
            self.next.push(Reverse((row.position(), at)));
        }
        Ok(taken)
    }
}
