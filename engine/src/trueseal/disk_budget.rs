//! The room that pushes may take on a disk that other protocols need too. Pushes are anonymous, so the limits per inbox
//! do not bound their sum.
//!
//! The server measures the free disk space now and then. Between two measurements, every push is subtracted from the
//! last result.

use super::store_limit::BLOB_OVERHEAD_BYTES;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The disk space that pushes may still take, shared by all shards. It admits nothing before the first
/// [`DiskBudget::measure`].
#[derive(Debug, Default)]
pub struct DiskBudget {
    /// The bytes of all pushes admitted so far, including the store's overhead for each blob.
    admitted: AtomicU64,
    /// The bytes in `admitted` whose pushes have either been written to the disk or failed.
    settled: AtomicU64,
    /// The number of bytes up to which `admitted` may grow until the free disk space is measured again.
    admitted_max: AtomicU64,
}

impl DiskBudget {
    /// Renews the budget. `room_bytes` measures how many more bytes TrueSeal may write to the disk. Pushes that were
    /// admitted but not yet answered by the store use up part of that room.
    pub fn measure(&self, room_bytes: impl FnOnce() -> u64) {
        let settled = self.settled.load(Acquire);
        self.admitted_max
            .store(settled.saturating_add(room_bytes()), Relaxed);
    }

    /// Counts a push if it fits.
    pub(super) fn reserve(&self, envelope_bytes: usize) -> bool {
        let cost = envelope_bytes as u64 + BLOB_OVERHEAD_BYTES;
        let max = self.admitted_max.load(Relaxed);
        let add = |admitted| Some(admitted + cost).filter(|sum| *sum <= max);
        self.admitted.fetch_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Notes that pushes which were counted are on the disk now, or will never be.
    pub(super) fn settle(&self, pushes: usize, envelope_bytes: usize) {
        self.settled.fetch_add(
            envelope_bytes as u64 + pushes as u64 * BLOB_OVERHEAD_BYTES,
            Release,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_stays_reserved_until_its_pushes_are_written() {
        let (budget, cost) = (DiskBudget::default(), 100 + BLOB_OVERHEAD_BYTES);
        let admitted = |room| {
            budget.measure(|| room);
            (0..1000).filter(|_| budget.reserve(100)).count()
        };
        assert_eq!([admitted(10 * cost), admitted(10 * cost)], [10, 0]);
        budget.settle(4, 400);
        assert_eq!(admitted(6 * cost), 0);
        assert_eq!(admitted(106 * cost), 100);
    }
}
