//! What the hub reports to its operator.

use crate::core::Counter;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The hub's figures. Its shard writes them, and any thread may read them.
#[derive(Debug, Default)]
pub struct Metrics {
    /// 1 while the state is loaded and the latest commit has not failed.
    pub ready: Counter,
    /// Handshakes refused.
    pub auth_failures: Counter,
    /// Commits that failed.
    pub commit_failures: Counter,
    /// 1 while another node serves the hub, or none does.
    pub(super) elsewhere: Counter,
    /// 1 while the cluster has other members.
    pub(super) has_peers: Counter,
    edges: Mutex<BTreeMap<Arc<str>, Arc<EdgeMetrics>>>,
}

/// The figures of one edge. Counters start at 0 with the process.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct EdgeMetrics {
    /// 1 while the edge is connected.
    pub connected: Counter,
    /// Submits made durable.
    pub accepted: Counter,
    /// Submits of an envelope that the hub had accepted before.
    pub duplicate: Counter,
    /// Submits refused.
    pub refused: Counter,
    /// Envelope signatures checked.
    pub verifications: Counter,
    /// Deliveries sent, including repeats.
    pub delivered: Counter,
    /// Deliveries that the edge rejected.
    pub rejected: Counter,
    /// Entries dropped: expired, replaced, unreadable or from a revoked origin.
    pub dropped: Counter,
    /// Entries in the edge's outbox.
    pub outbox_count: Counter,
    /// Envelope bytes in the edge's outbox.
    pub outbox_bytes: Counter,
}

impl Metrics {
    /// Whether this node serves the hub. If not, the figures describe only the time when it did.
    pub fn is_served_here(&self) -> bool {
        self.elsewhere.get() == 0
    }

    /// Whether the node may report itself ready, as far as the hub is concerned. In a cluster it always may. Otherwise
    /// a load balancer would turn away the node's other clients too, just because the hub is loading.
    pub fn is_node_ready(&self) -> bool {
        self.ready.get() == 1 || !self.is_served_here() || self.has_peers.get() == 1
    }

    /// Every edge that has connected or has stored state, by id.
    pub fn edges(&self) -> BTreeMap<Arc<str>, Arc<EdgeMetrics>> {
        self.edges.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn edge(&self, id: &Arc<str>) -> Arc<EdgeMetrics> {
        let mut edges = self.edges.lock().unwrap_or_else(PoisonError::into_inner);
        edges.entry(id.clone()).or_default().clone()
    }
}
