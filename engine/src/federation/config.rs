//! The hub's settings.

use drover_wire::federation::{Identity, Limits};

const HOUR_MS: u64 = 3_600_000;

/// The hub's identity and limits.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Signs the handshake and the hub's own events.
    pub identity: Identity,
    /// The number of shards in the process.
    pub shards: usize,
    /// The value of [`drover_storage::Store::first_seq`]. It changes when a store is copied or repaired. Each outbox is
    /// then numbered anew (a new epoch) when its edge next connects.
    pub first_seq: u64,
    /// The limits that the hub announces to each edge: the largest sizes, and how many submits and deliveries may be
    /// unacknowledged.
    pub limits: Limits,
    /// How long after accepting an envelope the hub answers a repeat of it as a duplicate, without queueing it again.
    pub seen_retention_ms: u64,
    /// How long the routing log keeps a row.
    pub routing_log_retention_ms: u64,
    /// How long an envelope waits for its edge.
    pub outbox_retention_ms: u64,
    /// The most entries that one outbox holds.
    pub outbox_count_max: u64,
    /// The most envelope bytes that one outbox holds.
    pub outbox_bytes_max: u64,
    /// The number of `submit` frames that each edge may send per second.
    pub submit_rate: u64,
    /// The number of `submit` frames that an edge may send in a burst after it has been idle.
    pub submit_burst: u64,
    /// How long a new connection may take to send a valid `edge_hello`.
    pub hello_timeout_ms: u64,
    /// The time between the hub's pings.
    pub ping_interval_ms: u64,
    /// How long an edge may send no frame before its connection is closed.
    pub idle_timeout_ms: u64,
    /// Whether the hub verifies envelopes. Edges always do.
    pub verify_signatures: bool,
}

impl Config {
    /// The default settings, for a process with a single shard.
    pub fn new(identity: Identity) -> Self {
        Self {
            identity,
            shards: 1,
            first_seq: 1,
            limits: Limits::default(),
            seen_retention_ms: 72 * HOUR_MS,
            routing_log_retention_ms: 168 * HOUR_MS,
            outbox_retention_ms: 168 * HOUR_MS,
            outbox_count_max: 10_000,
            outbox_bytes_max: 64 << 20,
            submit_rate: 50,
            submit_burst: 500,
            hello_timeout_ms: 10_000,
            ping_interval_ms: 30_000,
            idle_timeout_ms: 90_000,
            verify_signatures: true,
        }
    }

    /// The shard that owns the hub. Every connection moves there.
    pub fn home(&self) -> usize {
        crate::core::shard_of(&super::records::realm(), self.shards)
    }
}
