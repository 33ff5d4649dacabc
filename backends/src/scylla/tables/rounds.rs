//! Reading several buckets in one round trip.
//!
//! Each takeover of a stream seals a bucket, so an old stream has many small ones. A bucket's positions say how many
//! records it can hold at most. A reader therefore knows beforehand which buckets it needs, and asks them all at once.

use super::bucket::{Bucket, Span};
use super::layout::Layout;

/// The most buckets that one operation has requests in flight for. Each counts against its workspace's share of the
/// pool, and this leaves room there for the workspace's writes.
pub(crate) const BUCKETS_AT_ONCE: usize = 32;

/// What a round reads from one bucket: the first `limit` records in `span`.
#[derive(Clone, Copy)]
pub(crate) struct BucketRead {
    pub(crate) bucket: Bucket,
    pub(crate) span: Span,
    pub(crate) limit: usize,
}

impl BucketRead {
    /// The sequence number at which the next round starts, given the numbers of the records that this read has `found`.
    /// `None` if there is no higher number.
    pub(crate) fn next_seq(&self, mut found: impl Iterator<Item = u64>) -> Option<u64> {
        // Fewer records than the limit mean that the bucket has no more.
        let read_through = found.nth(self.limit - 1);
        read_through
            .unwrap_or(self.bucket.seq(self.span.last))
            .checked_add(1)
    }
}

/// Plans a round that reads at most `wanted` records, from the number `from` on. It is empty at the stream's end.
///
/// Every read but the last covers the rest of its bucket, so the results follow one another without a gap. Where
/// records were deleted, the round returns fewer than are wanted.
pub(crate) fn plan(layout: &Layout, from: u64, mut wanted: usize) -> Vec<BucketRead> {
    let mut reads = Vec::new();
    for bucket in layout.buckets() {
        if wanted == 0 || reads.len() == BUCKETS_AT_ONCE {
            break;
        }
        if let Some(span) = bucket.clip(&(from..=u64::MAX)) {
            let limit = wanted.min((span.last - span.first) as usize + 1);
            reads.push(BucketRead { bucket, span, limit });
            wanted -= limit;
        }
    }
    reads
}
