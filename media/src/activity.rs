//! When a call was last active. Its shard writes that without a lock, and other threads read it.

use crate::atomic_time::AtomicTime;
use crate::limits::IDLE_MS;
use crate::time::MonoTime;

/// The value of [`LastActivity`] for a call that was dropped for being idle.
const DROPPED: MonoTime = MonoTime::MAX;
/// A call's frames count as flowing until this many ms after the last. It covers the gaps that a codec leaves in silence.
const FLOW_MS: u64 = 2_000;

/// The time of a call's last activity. Only the call's own shard refreshes it. Any shard that handles
/// a join drops an idle call by replacing the time with `DROPPED`, after which the call accepts no frame.
#[derive(Debug)]
pub(crate) struct LastActivity {
    seen_at: AtomicTime,
    /// Until when the call's frames count as flowing. It is zero before the first.
    has_media_until: AtomicTime,
}

impl LastActivity {
    pub(crate) fn new(now: MonoTime) -> Self {
        Self {
            seen_at: AtomicTime::new(now),
            has_media_until: AtomicTime::default(),
        }
    }

    /// Records activity. Returns `false` if the call has been dropped.
    #[inline]
    pub(crate) fn refresh(&self, now: MonoTime) -> bool {
        let seen = self.seen_at.load();
        if seen == now {
            return true;
        }

        // The exchange needs no retry: only this shard refreshes the call, so the value can have changed since the load
        // only to `DROPPED`.
        seen != DROPPED && self.seen_at.store_if_still(seen, now)
    }

    /// Records a MEDIA frame.
    #[inline]
    pub(crate) fn note_media(&self, now: MonoTime) {
        self.has_media_until.store(now.saturating_add(FLOW_MS));
    }

    /// Whether the call's frames flow.
    pub(crate) fn has_media(&self, now: MonoTime) -> bool {
        now < self.has_media_until.load()
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.seen_at.load() == DROPPED
    }

    /// Whether the call has been dropped, or has been idle for so long that the next join of any call would drop it.
    pub(crate) fn is_idle(&self, now: MonoTime) -> bool {
        let seen = self.seen_at.load();
        seen == DROPPED || now.ms_since(seen) >= IDLE_MS
    }

    /// When the call becomes idle unless it is active again.
    pub(crate) fn idle_at(&self) -> MonoTime {
        self.seen_at.load().saturating_add(IDLE_MS)
    }

    /// Marks the call as dropped if it has been idle for [`IDLE_MS`]. Returns whether it did so.
    pub(crate) fn drop_if_idle(&self, now: MonoTime) -> bool {
        let seen = self.seen_at.load();
        now.ms_since(seen) >= IDLE_MS && self.seen_at.store_if_still(seen, DROPPED)
    }
}
