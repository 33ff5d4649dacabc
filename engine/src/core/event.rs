//! A shard's input.

use super::{EngineMessage, Migration};
use bytes::{Buf, Bytes};
use drover_media::time::{MonoTime, WallTime};
use drover_wire::ws;

/// Identifies a connection on one shard. Assigned by the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// The connection's index in the shard's table, which is small and is reused.
    pub index: u32,
    /// Distinguishes this connection from earlier ones with the same index.
    pub generation: u32,
}

/// The time at which an event is handled. Each clock is read once per turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The monotonic clock, for timers.
    pub mono: MonoTime,
    /// The wall clock, for budgets, receipt times and expiries.
    pub wall: WallTime,
}

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The client's address as text: that of the socket's peer or, behind trusted proxies, the one that they have
    /// forwarded. It is never logged or stored.
    pub source: Box<str>,
}

/// What a front end knows of a new connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Opening {
    /// The remote end.
    pub peer: Peer,
    /// The path and query of the WebSocket upgrade; empty on other front ends.
    pub target: Box<str>,
    /// The peer's public key, if the front end's handshake proved one.
    pub identity: Option<[u8; 32]>,
    /// How long ago the socket was accepted, if the front end measures it.
    pub age_ms: u64,
}

impl From<Peer> for Opening {
    fn from(peer: Peer) -> Self {
        Self {
            peer,
            target: Box::default(),
            identity: None,
            age_ms: 0,
        }
    }
}

/// One complete inbound message. A transport may overwrite the inbound header and mask with an outbound WebSocket header,
/// so that the message can be forwarded without a copy.
#[derive(Clone, Debug)]
pub struct Inbound {
    /// An outbound WebSocket header of `head_bytes`, which may be 0, followed by the message.
    bytes: Bytes,
    head_bytes: usize,
}

impl Inbound {
    /// Wraps a message that has its header. `bytes` must be an unmasked, final binary WebSocket message whose header is
    /// `head_bytes` long.
    #[inline]
    pub fn framed(bytes: Bytes, head_bytes: usize) -> Self {
        debug_assert_eq!(head_bytes, ws::head_len(bytes.len() - head_bytes));
        Self { bytes, head_bytes }
    }

    /// The message.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.head_bytes..]
    }

    /// The message, without copying.
    pub fn into_payload(mut self) -> Bytes {
        self.bytes.advance(self.head_bytes);
        self.bytes
    }

    /// Returns the message with its WebSocket header, and how many bytes were copied to add one.
    pub fn into_framed(self) -> (Bytes, usize) {
        if self.head_bytes > 0 {
            return (self.bytes, 0);
        }

        let mut framed = Vec::with_capacity(ws::head_len(self.bytes.len()) + self.bytes.len());
        ws::binary_head(self.bytes.len(), &mut framed);
        framed.extend_from_slice(&self.bytes);
        (framed.into(), self.bytes.len())
    }
}

impl PartialEq for Inbound {
    /// Compares payloads and ignores headers.
    fn eq(&self, other: &Self) -> bool {
        self.payload() == other.payload()
    }
}

impl Eq for Inbound {}

impl From<Bytes> for Inbound {
    /// Wraps a message that has no header.
    fn from(bytes: Bytes) -> Self {
        Self { bytes, head_bytes: 0 }
    }
}

/// Whether the transport may deliver the connection's next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// The next message may be delivered.
    Continue,
    /// The next message may be delivered, but this one was answered with an ERROR. The transport's scheduler counts it
    /// as unproductive work of the connection.
    Refused,
    /// The transport stops reading the connection until [`resume`](crate::core::effects::ConnectionEffects::resume) (backpressure).
    Pause,
}

/// Tells a shard which of its requests an answer belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub u64);

/// An event for a shard. Inbound messages are not events: they go to [`crate::Shard::message`], which returns a `Flow`.
pub enum Event {
    /// A WebSocket upgrade, or another front end's handshake, has completed.
    Opened {
        /// The new connection.
        conn: ConnId,
        /// The remote end.
        peer: Peer,
    },
    /// A connection that another shard accepted and moved here, with its state.
    Arrived {
        /// The connection's id on this shard.
        conn: ConnId,
        /// The protocol state that the connection had on the other shard.
        session: Box<Migration>,
    },
    /// The peer showed activity, such as a pong. Pings go to [`crate::Shard::pinged`].
    Activity {
        /// The connection.
        conn: ConnId,
    },
    /// A text message has arrived on a route that takes binary messages ([`crate::Rules::text`]).
    Text {
        /// The connection.
        conn: ConnId,
    },
    /// The peer has closed or half-closed, and no more of its messages are delivered. The engine sends the pending
    /// replies, then closes.
    Left {
        /// The connection.
        conn: ConnId,
    },
    /// The connection is gone; nothing can be sent on it any more.
    Closed {
        /// The connection.
        conn: ConnId,
    },
    /// The outbox has drained after [`watch_capacity`](crate::core::effects::ConnectionEffects::watch_capacity).
    Capacity {
        /// The connection.
        conn: ConnId,
    },
    /// An offloaded computation is done ([`offload`](crate::core::effects::ThreadEffects::offload)).
    Offloaded {
        /// The computation's request id.
        request_id: RequestId,
        /// Whether the invite code matched its hash.
        matches: bool,
    },
    /// A message from a shard or another thread.
    Posted(EngineMessage),
    /// Time has passed: [`crate::Shard::next_wake`] is reached.
    Tick,
    /// There is time for one step of computing an expensive answer, such as that to a RECON
    /// ([`crate::Shard::is_answering`]).
    Answer,
    /// Shut down: refuse new connections, finish work in flight, and send every client `retry/failover`. The transport
    /// stops once [`crate::Shard::drained`] returns `true`.
    Drain,
}
