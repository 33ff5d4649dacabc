//! One limit on the bytes queued for all connections of the process.
//!
//! It is a soft limit: nothing that is queued is dropped for it. As use grows, less is read ahead from the store, and
//! then the connections with the longest queues are *throttled*. A *page* is the small amount that a connection may
//! still read ahead while it has less than half a page queued. "In use" counts queued bytes and those reserved for
//! store reads, as a fraction of the limit.
//!
//! | In use | Effect |
//! | --- | --- |
//! | up to an eighth | stored messages are read a whole batch ahead |
//! | above that | they are read a page at a time, as the socket takes them; QUIC buffers little beyond what is in flight |
//! | above half | a connection that holds more than an equal share of the other half gets nothing new, and a page is that share |
//!
//! The limit is divided among connections, not among workspaces, because a workspace's limit on connections already
//! bounds how much of a node it may use. A connection within its share is never throttled, whatever others hold.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The upper bound of a *page*, which is how much one connection may read ahead from the store while memory is short. A
/// page normally has this size. Once more than half of the outbound limit is in use, half of the limit is divided
/// equally among the connections instead, though a page is never smaller than `PAGE_BYTES_MIN` or larger than this.
const PAGE_BYTES_MAX: usize = 512 << 10;
const PAGE_BYTES_MIN: usize = 16 << 10;

pub(crate) struct OutboundLimit {
    bytes_max: AtomicUsize,
    used: AtomicUsize,
}

/// The bytes that one connection counts against the [`OutboundLimit`].
#[derive(Default)]
pub(crate) struct OutboundUsage {
    queued: u32,
    /// The queued bytes that wait on the connection's own QUIC streams.
    pub(crate) on_streams: u32,
    /// The bytes reserved for a store read in flight.
    reserved: u32,
    /// Whether the connection has more queued than its equal share of the limit, and so accepts no new messages. This
    /// changes only at a flush, so that outbox room that was reported to a protocol does not vanish.
    pub(crate) throttled: bool,
}

impl OutboundLimit {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max: bytes_max.into(),
            used: AtomicUsize::new(0),
        }
    }

    pub(crate) fn set_max(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// Changes one of a connection's counts to `bytes`, and the total with it.
    fn set(&self, part: &mut u32, bytes: usize) {
        // The old and the new count are nearly always zero, so shards rarely touch the shared counter.
        if *part as usize != bytes {
            self.used.fetch_add(bytes.wrapping_sub(*part as usize), Relaxed);
            *part = bytes as u32;
        }
    }

    /// Whether memory is short: more than an eighth of the limit is in use.
    pub(crate) fn is_short(&self) -> bool {
        self.used.load(Relaxed) > self.bytes_max.load(Relaxed) / 8
    }

    /// Records the bytes still queued after a flush, and decides whether the connection is throttled.
    pub(crate) fn update(&self, usage: &mut OutboundUsage, queued: usize, connections: impl FnOnce() -> u64) {
        self.set(&mut usage.queued, queued);
        let half = self.bytes_max.load(Relaxed) / 2;
        usage.throttled =
            queued > 0 && self.used.load(Relaxed) > half && queued > half / connections().max(1) as usize;
    }

    /// Reserves memory for reading up to `wanted` bytes from the store for a connection, in place of its earlier
    /// reservation. Returns the bytes granted. See [`drover_engine::Effects::reserve`].
    pub(crate) fn reserve(
        &self,
        usage: &mut OutboundUsage,
        queued: usize,
        wanted: usize,
        connections: impl FnOnce() -> u64,
    ) -> usize {
        let used = self.used.load(Relaxed);
        let half = self.bytes_max.load(Relaxed) / 2;
        let page = if used > half {
            (half / connections().max(1) as usize).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX)
        } else {
            PAGE_BYTES_MAX
        };

        let is_ample = used.saturating_add(wanted) <= self.bytes_max.load(Relaxed) / 8;
        let granted = if is_ample {
            wanted.min(u32::MAX as usize)
        } else if queued < page / 2 {
            wanted.min(page)
        } else {
            0
        };

        self.set(&mut usage.reserved, granted);
        self.set(&mut usage.queued, queued + usage.on_streams as usize);
        granted
    }

    pub(crate) fn release(&self, usage: &mut OutboundUsage) {
        self.set(&mut usage.queued, 0);
        self.set(&mut usage.reserved, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_connections_stay_within_the_limit_and_the_last_gets_its_share() {
        const MESSAGE: usize = 1000;
        let limit = OutboundLimit::new(10_000_000);
        let mut all: Vec<_> = (0..100).map(|_| OutboundUsage::default()).collect();
        for usage in &mut all {
            while !usage.throttled {
                limit.update(usage, usage.queued as usize + MESSAGE, || 100);
            }
            assert!(usage.queued >= 50_000);
        }
        assert!(limit.used.load(Relaxed) <= 10_000_000 + 100 * MESSAGE);
        assert_eq!(limit.reserve(&mut all[0], 1 << 20, 1 << 20, || 100), 0);
        assert_eq!(limit.reserve(&mut all[1], 0, 1 << 20, || 100), 50_000);
        assert_eq!(limit.reserve(&mut all[1], 0, 1 << 20, || 2), PAGE_BYTES_MAX);
        all.iter_mut().for_each(|usage| limit.release(usage));
        assert_eq!(limit.used.load(Relaxed), 0);
        assert_eq!(limit.reserve(&mut all[0], 0, 1 << 20, || 100), 1 << 20);
    }
}
