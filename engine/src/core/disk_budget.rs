//! The room that one protocol's messages may take on a disk that other protocols need too. The limits on each
//! recipient's queue do not bound their sum.
//!
//! The server measures the free disk space now and then. Between two measurements, every message is subtracted from the
//! last result.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The bytes that the embedded store writes in addition to a message, rounded up, if it is alone in its stream and in
/// its commit.
pub const RECORD_OVERHEAD_BYTES: u64 = 300;

/// The disk space that a protocol's messages may still take, shared by all shards. It admits nothing before the first
/// [`DiskBudget::measure`].
#[derive(Debug, Default)]
pub struct DiskBudget {
    /// The bytes of all messages admitted so far, including the store's overhead for each.
    admitted: AtomicU64,
    /// The bytes in `admitted` whose messages have either been written to the disk or failed.
    settled: AtomicU64,
    /// The number of bytes up to which `admitted` may grow until the free disk space is measured again.
    admitted_max: AtomicU64,
    /// The bytes that were admitted beyond the budget, less those that have been delivered since.
    overdraft: AtomicU64,
    overdraft_max: AtomicU64,
}

/// The disk space that this many messages with this many bytes in all can take.
fn cost(messages: usize, bytes: usize) -> u64 {
    bytes as u64 + messages as u64 * RECORD_OVERHEAD_BYTES
}

/// Adds `cost` to `sum`, unless that would exceed `max`.
fn add_within(sum: &AtomicU64, cost: u64, max: u64) -> bool {
    sum.try_update(Relaxed, Relaxed, |sum| (sum + cost <= max).then_some(sum + cost))
        .is_ok()
}

impl DiskBudget {
    /// Renews the budget. `room_bytes` measures how many more bytes the protocol may write to the disk. Messages that
    /// were admitted but not yet answered by the store use up part of that room.
    pub fn measure(&self, room_bytes: impl FnOnce() -> u64) {
        let settled = self.settled.load(Acquire);
        let room_bytes = room_bytes();
        self.admitted_max
            .store(settled.saturating_add(room_bytes), Relaxed);

        // With room again, the measurement covers whatever is left of the overdraft.
        if room_bytes > self.overdraft.load(Relaxed) {
            self.overdraft.store(0, Relaxed);
        }
    }

    /// Counts a message if it fits.
    pub(crate) fn reserve(&self, bytes: usize) -> bool {
        add_within(&self.admitted, cost(1, bytes), self.admitted_max.load(Relaxed))
    }

    /// Notes that messages which were counted are on the disk now, or will never be.
    pub(crate) fn settle(&self, messages: usize, bytes: usize) {
        self.settled.fetch_add(cost(messages, bytes), Release);
    }

    /// Admits a message beyond the budget, because it is expected to leave the disk at once. Recipients can fail to
    /// read, so the overdraft has a limit too. A recipient's `unread_bytes` lower that limit for it, so that one who never
    /// reads takes half of it at most.
    pub(crate) fn overdraw(&self, bytes: usize, unread_bytes: usize) -> bool {
        let max = self
            .overdraft_max
            .load(Relaxed)
            .saturating_sub(unread_bytes as u64);
        add_within(&self.overdraft, cost(1, bytes), max)
    }

    /// Reduces the overdraft by messages that have been delivered.
    pub(crate) fn repay(&self, messages: usize, bytes: usize) {
        let reduce = |owed: u64| (owed > 0).then(|| owed.saturating_sub(cost(messages, bytes)));
        let _ = self.overdraft.try_update(Relaxed, Relaxed, reduce);
    }

    /// Sets by how many undelivered bytes the messages to connected recipients may exceed the budget.
    pub fn allow_overdraft(&self, bytes: u64) {
        self.overdraft_max.store(bytes, Relaxed);
    }
}

/// What one batch has taken of a budget. Dropping it settles that, however the batch has ended.
#[derive(Default)]
pub(crate) struct Reservation {
    budget: Option<Arc<DiskBudget>>,
    messages: usize,
    bytes: usize,
}

impl Reservation {
    /// Counts a message if it fits.
    pub(crate) fn add(&mut self, budget: &Arc<DiskBudget>, bytes: usize) -> bool {
        if !budget.reserve(bytes) {
            return false;
        }
        self.budget.get_or_insert_with(|| budget.clone());
        self.messages += 1;
        self.bytes += bytes;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.settle(self.messages, self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_stays_reserved_until_its_pushes_are_written() {
        let (budget, cost) = (DiskBudget::default(), 100 + RECORD_OVERHEAD_BYTES);
        let admitted = |room| {
            budget.measure(|| room);
            (0..1000).filter(|_| budget.reserve(100)).count()
        };
        assert_eq!([admitted(10 * cost), admitted(10 * cost)], [10, 0]);
        budget.settle(4, 400);
        assert_eq!(admitted(6 * cost), 0);
        assert_eq!(admitted(106 * cost), 100);
    }

    #[test]
    fn the_overdraft_is_limited_until_it_is_delivered_or_the_disk_has_room() {
        let budget = DiskBudget::default();
        budget.allow_overdraft(cost(10, 1000));
        let overdrawn = |room| {
            budget.measure(|| room);
            (0..1000).filter(|_| budget.overdraw(100, 0)).count()
        };
        assert_eq!([overdrawn(0), overdrawn(99)], [10, 0]);
        budget.repay(3, 300);
        assert_eq!([overdrawn(0), overdrawn(1 << 20)], [3, 10]);
    }

    #[test]
    fn a_recipient_who_does_not_read_leaves_half_of_the_overdraft() {
        let budget = DiskBudget::default();
        budget.allow_overdraft(cost(10, 600_000));
        let unread = (0..).take_while(|count| budget.overdraw(60_000, count * 60_000));
        assert_eq!(unread.count(), 5);
        assert!(budget.overdraw(60_000, 0));
    }
}
