//! A point in time that threads share without a lock.

use crate::time::MonoTime;
use std::sync::atomic::{AtomicU64, Ordering};

/// A [`MonoTime`] in an atomic. It guards no other data, so every access is relaxed.
#[derive(Debug, Default)]
pub(crate) struct AtomicTime(AtomicU64);

impl AtomicTime {
    pub(crate) fn new(at: MonoTime) -> Self {
        Self(AtomicU64::new(at.as_ms()))
    }

    #[inline]
    pub(crate) fn load(&self) -> MonoTime {
        MonoTime::from_ms(self.0.load(Ordering::Relaxed))
    }

    #[inline]
    pub(crate) fn store(&self, at: MonoTime) {
        self.0.store(at.as_ms(), Ordering::Relaxed);
    }

    /// Stores `at` if it is earlier than the present value.
    pub(crate) fn store_if_earlier(&self, at: MonoTime) {
        self.0.fetch_min(at.as_ms(), Ordering::Relaxed);
    }

    /// Stores `at` if the present value is `expected`. Returns whether it did so.
    #[inline]
    pub(crate) fn store_if_still(&self, expected: MonoTime, at: MonoTime) -> bool {
        self.0
            .compare_exchange(expected.as_ms(), at.as_ms(), Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }
}
