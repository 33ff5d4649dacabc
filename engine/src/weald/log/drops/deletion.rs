//! A DROP's progress through the envelopes below its barrier, of which one page is in memory at a time.

use crate::core::Request;
use crate::weald::limits::DELETES_PER_COMMIT;
use drover_storage::log::IndexEntry;
use drover_storage::stream::Stream;
use drover_wire::id::Hash;
use hashbrown::HashSet;

/// The most envelopes that a DROP lists at a time.
const PAGE_ENTRIES: usize = 2 * DELETES_PER_COMMIT;

/// The page that a DROP is deleting, and the totals of all its pages.
#[derive(Debug, Default)]
pub(super) struct Deletion {
    /// The page's envelopes that are to be deleted, ascending.
    page: Vec<IndexEntry>,
    /// How many of `page` have been submitted to the store.
    submitted: usize,
    /// How many of `page` are durably deleted.
    committed: usize,
    /// The number at which the next page begins.
    next_seq: u64,
    /// How many envelopes are durably deleted.
    pub(super) deleted: u64,
    /// The bytes of ciphertext in the envelopes that are durably deleted.
    pub(super) bytes: u64,
    /// How many envelopes below the barrier are kept because they are anchors.
    pub(super) kept: u64,
}

impl Deletion {
    /// The request for the next page, or `None` if the barrier has been reached.
    pub(super) fn next_listing(&self, stream: Stream, barrier: u64) -> Option<Request> {
        (self.next_seq < barrier).then(|| Request::Index {
            stream,
            from: self.next_seq,
            max: self.entries_max(barrier),
        })
    }

    fn entries_max(&self, barrier: u64) -> usize {
        (barrier - self.next_seq).min(PAGE_ENTRIES as u64) as usize
    }

    /// Takes the answer to [`Self::next_listing`], and selects the entries below `barrier` that are not `anchors`.
    pub(super) fn take_page(&mut self, mut page: Vec<IndexEntry>, barrier: u64, anchors: &HashSet<Hash>) {
        // Only a full page can be followed by another.
        let is_full = page.len() >= self.entries_max(barrier);
        self.next_seq = match page.last() {
            Some(last) if is_full => last.seq + 1,
            _ => barrier,
        };

        page.truncate(page.partition_point(|entry| entry.seq < barrier));
        let listed = page.len();
        page.retain(|entry| !anchors.contains(&entry.id));
        self.kept += (listed - page.len()) as u64;

        self.page = page;
        self.submitted = 0;
        self.committed = 0;
    }

    /// Returns up to `max` further entries to delete, and counts them as submitted.
    pub(super) fn submit(&mut self, max: usize) -> &[IndexEntry] {
        let first = self.submitted;
        self.submitted = self.page.len().min(first + max);
        &self.page[first..self.submitted]
    }

    /// Notes that the deletion of the last `count` submitted entries has to be submitted again.
    pub(super) fn put_back(&mut self, count: usize) {
        self.submitted -= count;
    }

    /// Notes that the next `count` submitted entries are durably deleted, and returns them.
    pub(super) fn committed(&mut self, count: usize) -> &[IndexEntry] {
        let entries = &self.page[self.committed..][..count];
        self.committed += count;
        self.deleted += count as u64;
        self.bytes += entries
            .iter()
            .map(|entry| u64::from(entry.budget_bytes))
            .sum::<u64>();
        entries
    }

    /// The entries whose deletion has been submitted, and has not ended.
    pub(super) fn in_flight(&self) -> &[IndexEntry] {
        &self.page[self.committed..self.submitted]
    }

    pub(super) fn has_unsubmitted(&self) -> bool {
        self.submitted < self.page.len()
    }

    pub(super) fn is_page_deleted(&self) -> bool {
        self.committed == self.page.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(seq: u64) -> IndexEntry {
        IndexEntry {
            seq,
            id: Hash::of(&[&seq.to_be_bytes()]),
            bytes: 1,
            budget_bytes: 2,
        }
    }

    #[test]
    fn envelopes_below_the_barrier_are_deleted_except_anchors() {
        let below = |barrier, anchors: &[u64]| {
            let anchors = anchors.iter().map(|seq| entry(*seq).id).collect();
            let mut deletion = Deletion::default();
            deletion.take_page([1, 2, 4, 5, 9].map(entry).to_vec(), barrier, &anchors);
            let count = deletion.submit(100).len();
            let seqs: Vec<u64> = deletion.committed(count).iter().map(|e| e.seq).collect();
            (seqs, deletion.kept, deletion.bytes)
        };
        assert_eq!(below(5, &[]), (vec![1, 2, 4], 0, 6));
        assert_eq!(below(5, &[5]), (vec![1, 2, 4], 0, 6));
        assert_eq!(below(9, &[1, 4, 9]), (vec![2, 5], 2, 4));
        assert_eq!(below(10, &[3, 9]), (vec![1, 2, 4, 5], 1, 8), "3 is not there");
        assert_eq!(below(1, &[1]), (vec![], 0, 0));
    }
}
