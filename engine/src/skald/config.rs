//! What the operator configures, what a shard counts, and what it hands to the push service.

use crate::core::Counter;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Device, NamespaceId, Sealed};
use std::sync::Arc;

const DAY_MS: u64 = 86_400_000;

/// The limits of a Skald relay. The defaults are the protocol's.
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// The largest frame other than a live message.
    pub frame_bytes_max: usize,
    /// The largest frame with a live message.
    pub live_frame_bytes_max: usize,
    /// Time to answer the challenge.
    pub challenge_timeout_ms: u64,
    /// Time between pings.
    pub ping_interval_ms: u64,
    /// How long a member may send nothing, or read nothing, before it is disconnected.
    pub idle_timeout_ms: u64,
    /// Messages and presence requests per connection and minute.
    pub messages_per_minute: u64,
    /// Stored messages per recipient.
    pub queue_max: usize,
    /// Lifetime of a stored message.
    pub queue_ttl_ms: u64,
    /// Lifetime of a namespace without connections.
    pub namespace_ttl_ms: u64,
    /// How long a device that has paired may await the agent's authorization before it is forgotten.
    pub pending_ttl_ms: u64,
    /// Lifetime of a pairing window if the agent names none.
    pub pairing_ttl_default_secs: u32,
    /// The longest pairing window.
    pub pairing_ttl_max_secs: u32,
    /// Time between sweeps for expired data.
    pub gc_interval_ms: u64,
    /// If set, an agent needs `?token=` with this value to create its namespace.
    pub namespace_token: Option<String>,
    /// Waiting and running pipes per namespace.
    pub pipes_max: usize,
    /// The largest pipe message.
    pub pipe_frame_bytes_max: usize,
    /// Bytes per second in each direction of a pipe; 0 is unlimited.
    pub pipe_bytes_per_sec: u64,
    /// How long one end of a pipe waits for the other.
    pub pipe_pending_ttl_ms: u64,
    /// A pipe is closed after both ends sent nothing for this long.
    pub pipe_idle_timeout_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            frame_bytes_max: 64 << 10,
            live_frame_bytes_max: 512 << 10,
            challenge_timeout_ms: 30_000,
            ping_interval_ms: 30_000,
            idle_timeout_ms: 120_000,
            messages_per_minute: 60,
            queue_max: 200,
            queue_ttl_ms: 7 * DAY_MS,
            namespace_ttl_ms: 7 * DAY_MS,
            pending_ttl_ms: DAY_MS,
            pairing_ttl_default_secs: 300,
            pairing_ttl_max_secs: 600,
            gc_interval_ms: 3_600_000,
            namespace_token: None,
            pipes_max: 8,
            pipe_frame_bytes_max: 1 << 20,
            pipe_bytes_per_sec: 0,
            pipe_pending_ttl_ms: 30_000,
            pipe_idle_timeout_ms: 120_000,
        }
    }
}

/// One shard's counters.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// Members that are logged in (a gauge).
    pub members: Counter,
    /// Store-and-forward messages accepted.
    pub stored: Counter,
    /// Live messages accepted.
    pub live: Counter,
    /// Messages written to their recipient's socket.
    pub delivered: Counter,
    /// `AuthError` and `Error` frames.
    pub errors: Counter,
    /// Notifications handed to the push service.
    pub pushes: Counter,
    /// Bytes forwarded through pipes.
    pub pipe_bytes: Counter,
    /// Namespaces removed for inactivity.
    pub namespaces_removed: Counter,
    /// Stored messages that wait for their recipients (a gauge). A namespace counts once it has been used or swept.
    pub queued_messages: Counter,
    /// The size of those messages (a gauge).
    pub queued_bytes: Counter,
}

/// A message that was stored for an offline phone.
pub struct Push<'a> {
    /// The phone's namespace.
    pub namespace: NamespaceId,
    /// The phone's key.
    pub recipient: PublicKey,
    /// The phone's push address; the token is not empty.
    pub device: &'a Device,
    /// The message; its `peer` is the sender.
    pub message: Sealed<'a>,
}

/// Takes notifications on a shard's thread. It must not block.
pub type PushSink = Arc<dyn Fn(Push<'_>) + Send + Sync>;
