//! Reads a relay's items a bounded number at a time, from a source that may hold only some of them in memory.

use super::{Item, begin_fingerprint, end_fingerprint, first_from, item_seq};
use crate::id::Hash;
use blake3::Hasher;
use std::ops::Range;

/// Starting a range uses up as much of a step's budget as reading this many items. That accounts for computing a short
/// hash and for finding the range's end.
const RANGE_ITEMS: usize = 8;

/// Items in ascending order, addressed by position. Their sequence numbers are always in memory; their ids may not be.
pub trait Items {
    /// The number of items with a sequence number below `seq`.
    fn rank(&self, seq: u64) -> usize;

    /// The sequence number of the item at this position.
    fn seq(&self, at: usize) -> u64;

    /// Returns one or more consecutive items, starting at position `at`. Returns `None` if they have to be loaded
    /// first; the current step of the answer then ends, and a later step asks again.
    fn run(&mut self, at: usize) -> Option<&[Item]>;

    /// The fingerprint of these positions, if it is cached.
    fn cached(&self, _positions: Range<usize>) -> Option<Hash> {
        None
    }

    /// Offers a fingerprint for the cache.
    fn cache(&mut self, _positions: Range<usize>, _fingerprint: Hash) {}
}

impl Items for &[Item] {
    fn rank(&self, seq: u64) -> usize {
        first_from(self, seq)
    }

    fn seq(&self, at: usize) -> u64 {
        item_seq(&self[at])
    }

    fn run(&mut self, at: usize) -> Option<&[Item]> {
        self.get(at..)
    }
}

/// A copy of the items at these positions, if they are in memory.
pub(crate) fn copy(items: &mut impl Items, positions: Range<usize>) -> Option<Vec<Item>> {
    let mut copied = Vec::with_capacity(positions.len());
    while copied.len() < positions.len() {
        let run = items.run(positions.start + copied.len())?;
        copied.extend(run.iter().take(positions.len() - copied.len()));
    }
    Some(copied)
}

/// Splits these positions into at most `parts` buckets of about equal size, and returns each bucket's upper bound. The
/// last is `upper`. Items with the same sequence number stay together.
pub(crate) fn bucket_bounds(
    items: &impl Items,
    positions: Range<usize>,
    parts: usize,
    upper: u64,
) -> Vec<u64> {
    let size = positions.len().div_ceil(parts);
    let mut bounds = Vec::new();
    let mut at = positions.start;
    while at + size < positions.end {
        // A bound is a sequence number, so the bucket takes every item that shares the number of its last one.
        let last_seq = items.seq(at + size - 1);
        at = items.rank(last_seq + 1);
        if at < positions.end {
            bounds.push(items.seq(at));
        }
    }
    bounds.push(upper);
    bounds
}

/// How many items the current step may still read, and where to resume an unfinished range.
///
/// A method that returns `None` must be called again with the same range. Progress is kept as a sequence number, not a
/// position, since items may be deleted between steps.
#[derive(Debug)]
pub(crate) struct ScanBudget {
    /// The number of items that this step may still read.
    pub(crate) left: usize,
    /// The sequence number at which the scan ends. Items from there on arrived after the request and are ignored.
    end: u64,
    /// The sequence number at which an interrupted [`Self::visit`] continues.
    resume_at: Option<u64>,
    hashing: Option<PartialFingerprint>,
}

/// A fingerprint whose items have not all been hashed yet.
#[derive(Debug)]
struct PartialFingerprint {
    hasher: Box<Hasher>,
    /// The number of items that the range had when hashing began.
    count: usize,
}

impl PartialFingerprint {
    fn begin(count: usize) -> Self {
        let mut hasher = Box::<Hasher>::default();
        begin_fingerprint(&mut hasher, count);
        Self { hasher, count }
    }
}

impl ScanBudget {
    /// Creates an empty budget for scanning the items with sequence numbers up to `head`. Each step sets `left` anew.
    pub(crate) fn new(head: u64) -> Self {
        Self {
            left: 0,
            end: head.saturating_add(1),
            resume_at: None,
            hashing: None,
        }
    }

    /// Deducts the fixed cost of starting a range, [`RANGE_ITEMS`], from this step's budget. Returns `None` if the
    /// budget was already used up.
    pub(crate) fn begin_range(&mut self) -> Option<()> {
        if self.left == 0 {
            return None;
        }
        self.left = self.left.saturating_sub(RANGE_ITEMS);
        Some(())
    }

    /// The positions of the items with these sequence numbers.
    pub(crate) fn positions(&self, items: &impl Items, seqs: Range<u64>) -> Range<usize> {
        items.rank(seqs.start.min(self.end))..items.rank(seqs.end.min(self.end))
    }

    /// Passes the items with these sequence numbers to `each`. Returns `None` if the step's budget is used up or items
    /// must be loaded first. A later step must then call it with the same range, and it continues where it stopped.
    pub(crate) fn visit(
        &mut self,
        items: &mut impl Items,
        seqs: Range<u64>,
        mut each: impl FnMut(&[Item]),
    ) -> Option<()> {
        let mut rest = self.positions(items, self.resume_at.unwrap_or(seqs.start)..seqs.end);
        while !rest.is_empty() {
            self.resume_at = Some(items.seq(rest.start));
            if self.left == 0 {
                return None;
            }
            let run = items.run(rest.start)?;

            // A scan resumes at a sequence number, so it must not stop between items with the same number, even if that
            // exceeds the budget. This assumes that the source keeps any such items in one run, as a slice does.
            let last = self.left.min(rest.len()).min(run.len()) - 1;
            let same_seq = |item: &&Item| item_seq(item) == item_seq(&run[last]);
            let count = last + run[last..].iter().take_while(same_seq).count();
            each(&run[..count]);

            rest.start += count;
            self.left = self.left.saturating_sub(count);
        }
        self.resume_at = None;
        Some(())
    }

    /// The fingerprint of the items with these sequence numbers. Returns `None` if the step's budget is used up or
    /// items must be loaded first. A later step must then call it with the same range, to resume the hashing.
    pub(crate) fn fingerprint(&mut self, items: &mut impl Items, seqs: Range<u64>) -> Option<Hash> {
        let positions = self.positions(items, seqs.clone());
        if let Some(cached) = items.cached(positions.clone()) {
            self.resume_at = None;
            self.hashing = None;
            return Some(cached);
        }

        let mut partial = match self.hashing.take() {
            Some(partial) => partial,
            None => PartialFingerprint::begin(positions.len()),
        };
        let visited = self.visit(items, seqs, |run| {
            partial.hasher.update(run.as_flattened());
        });
        if visited.is_none() {
            self.hashing = Some(partial);
            return None;
        }

        let fingerprint = end_fingerprint(&partial.hasher);
        // The hash began with the number of items. If items were deleted between steps, that number is wrong, so the
        // fingerprint matches nothing and the peer asks again. Such a fingerprint must not be cached.
        if partial.count == positions.len() {
            items.cache(positions, fingerprint);
        }
        Some(fingerprint)
    }
}
