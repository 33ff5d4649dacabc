//! When a call was last active. Its shard writes that without a lock, and other threads read it.

use crate::limits::IDLE_MS;
use std::sync::atomic::{AtomicU64, Ordering};

/// The value of [`LastActivity`] for a call that was dropped for being idle.
const DROPPED: u64 = u64::MAX;
/// A call's frames count as flowing until this many ms after the last. It covers the gaps that a codec leaves in silence.
const FLOW_MS: u64 = 2_000;

/// The time of a call's last activity, in monotonic ms. Only the call's own shard refreshes it. Any shard that handles
/// a join drops an idle call by replacing the time with `DROPPED`, after which the call accepts no frame.
#[derive(Debug)]
pub(crate) struct LastActivity {
    mono_ms: AtomicU64,
    /// Until when the call's frames count as flowing. It is 0 before the first.
    has_media_until_ms: AtomicU64,
}

impl LastActivity {
    pub(crate) fn new(mono_ms: u64) -> Self {
        Self {
            mono_ms: AtomicU64::new(mono_ms),
            has_media_until_ms: AtomicU64::new(0),
        }
    }

    /// Records activity. Returns `false` if the call has been dropped.
    #[inline]
    pub(crate) fn refresh(&self, mono_ms: u64) -> bool {
        let seen = self.mono_ms.load(Ordering::Relaxed);
        if seen == mono_ms {
            return true;
        }

        // The exchange needs no retry: only this shard refreshes the call, so the value can have changed since the load
        // only to `DROPPED`.
        seen != DROPPED
            && self
                .mono_ms
                .compare_exchange(seen, mono_ms, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    /// Records a MEDIA frame.
    #[inline]
    pub(crate) fn note_media(&self, mono_ms: u64) {
        self.has_media_until_ms
            .store(mono_ms.saturating_add(FLOW_MS), Ordering::Relaxed);
    }

    /// Whether the call's frames flow.
    pub(crate) fn has_media(&self, mono_ms: u64) -> bool {
        mono_ms < self.has_media_until_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.mono_ms.load(Ordering::Relaxed) == DROPPED
    }

    /// Whether the call has been dropped, or has been idle for so long that the next join of any call would drop it.
    pub(crate) fn is_idle(&self, mono_ms: u64) -> bool {
        let seen = self.mono_ms.load(Ordering::Relaxed);
        seen == DROPPED || mono_ms.saturating_sub(seen) >= IDLE_MS
    }

    /// When the call becomes idle unless it is active again.
    pub(crate) fn idle_at_ms(&self) -> u64 {
        self.mono_ms.load(Ordering::Relaxed).saturating_add(IDLE_MS)
    }

    /// Marks the call as dropped if it has been idle for [`IDLE_MS`]. Returns whether it did so.
    pub(crate) fn drop_if_idle(&self, mono_ms: u64) -> bool {
        let seen = self.mono_ms.load(Ordering::Relaxed);
        mono_ms.saturating_sub(seen) >= IDLE_MS
            && self
                .mono_ms
                .compare_exchange(seen, DROPPED, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}
