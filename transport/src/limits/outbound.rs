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
//! | above half | a connection that holds more than an equal share of what is free gets nothing new, and a page is that share |
//!
//! The last row spares the connections of a workspace that holds little in all. Otherwise a neighbour's thousands of
//! slow connections would make every share tiny (docs/reference/limits.md).

use drover_storage::RealmId;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// A workspace's connections are not throttled while the free part of the outbound limit is more than this many times
/// what they hold together. The factor is high because connections are throttled only at a flush, and may each queue a
/// whole outbox until then.
const FREE_PER_HELD_MIN: usize = 8;
/// The upper bound of a *page*, which is how much one connection may read ahead from the store once more than an
/// eighth of the outbound limit is in use. Up to half of the limit, a page has this size. Beyond that, it is an equal
/// share of the free memory, though never smaller than `PAGE_BYTES_MIN` or larger than this.
const PAGE_BYTES_MAX: usize = 512 << 10;
const PAGE_BYTES_MIN: usize = 16 << 10;

pub(crate) struct OutboundLimit {
    bytes_max: AtomicUsize,
    used: AtomicUsize,
    /// For each workspace that has a connection, the bytes that its connections count against the limit.
    tenants: Mutex<HashMap<RealmId, Arc<TenantUsage>>>,
}

/// The bytes that all connections of one workspace count against the [`OutboundLimit`].
struct TenantUsage {
    tenant: RealmId,
    bytes: AtomicUsize,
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
    /// changes only at a flush, so that outbox capacity that was reported to a protocol does not vanish.
    pub(crate) throttled: bool,
    /// The usage of the connection's workspace, which includes the connection's own.
    tenant: Option<Arc<TenantUsage>>,
}

impl OutboundUsage {
    fn bytes(&self) -> usize {
        self.queued as usize + self.reserved as usize
    }
}

impl OutboundLimit {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max: bytes_max.into(),
            used: AtomicUsize::new(0),
            tenants: Mutex::default(),
        }
    }

    pub(crate) fn set_max(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// Counts the connection's bytes for this workspace too, from now until [`Self::release`].
    pub(crate) fn count_for(&self, usage: &mut OutboundUsage, tenant: RealmId) {
        let mut tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        let tenant_usage = tenants.entry(tenant.clone()).or_insert_with(|| {
            let bytes = AtomicUsize::new(0);
            Arc::new(TenantUsage { tenant, bytes })
        });

        tenant_usage.bytes.fetch_add(usage.bytes(), Relaxed);
        usage.tenant = Some(tenant_usage.clone());
    }

    /// Changes a connection's counts, and the totals with them.
    fn set(&self, usage: &mut OutboundUsage, queued: usize, reserved: usize) {
        let growth = (queued + reserved).wrapping_sub(usage.bytes());
        usage.queued = queued as u32;
        usage.reserved = reserved as u32;

        // A flush nearly always empties the queue, so the connection's bytes stay at zero and shards rarely touch the
        // shared counters.
        if growth != 0 {
            self.used.fetch_add(growth, Relaxed);
            if let Some(tenant) = &usage.tenant {
                tenant.bytes.fetch_add(growth, Relaxed);
            }
        }
    }

    /// The most bytes that the connection may have queued, which is an equal share of the free memory. `None` if it is
    /// not limited, because at most half of the memory is in use or its workspace holds little.
    fn share(&self, usage: &OutboundUsage, connections: impl FnOnce() -> u64) -> Option<usize> {
        let bytes_max = self.bytes_max.load(Relaxed);
        let used = self.used.load(Relaxed);
        if used <= bytes_max / 2 {
            return None;
        }

        let free = bytes_max.saturating_sub(used);
        if let Some(tenant) = &usage.tenant
            && tenant.bytes.load(Relaxed) < free / FREE_PER_HELD_MIN
        {
            return None;
        }
        Some(free / connections().max(1) as usize)
    }

    /// Whether more than an eighth of the limit is in use. Reading ahead and QUIC's buffers are cut back this early,
    /// well before connections are throttled at half of the limit.
    pub(crate) fn is_short(&self) -> bool {
        self.used.load(Relaxed) > self.bytes_max.load(Relaxed) / 8
    }

    /// Records the bytes still queued after a flush, and decides whether the connection is throttled.
    pub(crate) fn update(&self, usage: &mut OutboundUsage, queued: usize, connections: impl FnOnce() -> u64) {
        self.set(usage, queued, usage.reserved as usize);
        usage.throttled = queued > 0 && self.share(usage, connections).is_some_and(|share| queued > share);
    }

    /// Reserves memory for reading up to `wanted` bytes from the store for a connection, in place of its earlier
    /// reservation. Returns the bytes granted. See [`reserve`](drover_engine::core::effects::ConnectionEffects::reserve).
    pub(crate) fn reserve(
        &self,
        usage: &mut OutboundUsage,
        queued: usize,
        wanted: usize,
        connections: impl FnOnce() -> u64,
    ) -> usize {
        let used = self.used.load(Relaxed);
        let page = match self.share(usage, connections) {
            Some(share) => share.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX),
            None => PAGE_BYTES_MAX,
        };

        let is_ample = used.saturating_add(wanted) <= self.bytes_max.load(Relaxed) / 8;
        let granted = if is_ample {
            wanted.min(u32::MAX as usize)
        } else if queued < page / 2 {
            wanted.min(page)
        } else {
            0
        };

        self.set(usage, queued + usage.on_streams as usize, granted);
        granted
    }

    /// Stops counting a connection that has closed or moves to another shard.
    pub(crate) fn release(&self, usage: &mut OutboundUsage) {
        self.set(usage, 0, 0);

        let Some(tenant_usage) = usage.tenant.take() else {
            return;
        };
        // References are only made and dropped under the lock, so their count is exact. If this one and the table's
        // own are the last, the workspace has no other connection.
        let mut tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        if Arc::strong_count(&tenant_usage) == 2 {
            tenants.remove(&tenant_usage.tenant);
        }
        drop(tenant_usage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: usize = 1000;

    /// Queues messages for one of 100 connections until it is throttled, and returns its bytes.
    fn fill(limit: &OutboundLimit, usage: &mut OutboundUsage) -> usize {
        while !usage.throttled {
            limit.update(usage, usage.queued as usize + MESSAGE, || 100);
        }
        usage.queued as usize
    }

    #[test]
    fn greedy_connections_stay_within_the_limit_and_the_last_gets_a_share() {
        let limit = OutboundLimit::new(10_000_000);
        let mut all: Vec<_> = (0..100).map(|_| OutboundUsage::default()).collect();
        for usage in &mut all {
            assert!(fill(&limit, usage) >= 18_000);
        }
        assert!(limit.used.load(Relaxed) <= 10_000_000);

        let queued = all[0].queued as usize;
        assert_eq!(limit.reserve(&mut all[0], queued, 1 << 20, || 100), 0);
        let free = 10_000_000 - limit.used.load(Relaxed);
        assert_eq!(limit.reserve(&mut all[1], 0, 1 << 20, || 100), free / 100);
        assert_eq!(limit.reserve(&mut all[1], 0, 1 << 20, || 2), PAGE_BYTES_MAX);

        all.iter_mut().for_each(|usage| limit.release(usage));
        assert_eq!(limit.used.load(Relaxed), 0);
        assert_eq!(limit.reserve(&mut all[0], 0, 1 << 20, || 100), 1 << 20);
    }

    #[test]
    fn the_workspace_that_holds_most_is_throttled_first() {
        let limit = OutboundLimit::new(10_000_000);
        let connection_of = |tenant: &str| {
            let mut usage = OutboundUsage::default();
            limit.update(&mut usage, 100, || 100);
            limit.count_for(&mut usage, RealmId(tenant.into()));
            usage
        };
        let mut busy = ["busy"; 2].map(connection_of);
        let mut quiet = connection_of("quiet");
        fill(&limit, &mut busy[0]);

        assert!(fill(&limit, &mut busy[1]) <= 50_000 + MESSAGE);
        assert_eq!(limit.reserve(&mut quiet, 0, 1 << 20, || 100), PAGE_BYTES_MAX);
        limit.reserve(&mut quiet, 0, 0, || 100);
        assert!(fill(&limit, &mut quiet) >= 500_000);

        for usage in busy.iter_mut().chain([&mut quiet]) {
            limit.release(usage);
        }
        assert!(limit.tenants.lock().unwrap().is_empty());
    }
}
