//! The interface of the front end that reaches other nodes of a cluster (docs/internals/cluster.md).
//!
//! On the node that accepted a client, a [`Forwarder`] takes the place of the protocol: it gets the connection's events,
//! and applies the owner's effects. On the owner, the connection is a channel of a
//! [`Multiplexer`](super::multiplexer::Multiplexer).

use super::accept::Shards;
use super::framing::Failure;
use crate::metrics::connections::Carrier;
use bytes::Bytes;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::streams::{Lane, StreamNumber};
use drover_engine::core::{CallError, Caller, ConnId, Destination, Effects, Flow, Inbound, Protocol, Ticket};
use drover_engine::internal::Cause;
use drover_storage::cluster::{NodeId, Slot, View};
use drover_wire::quic::Features;
use std::any::Any;
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// The part of the front end that all shards share.
pub(crate) trait Peers: Send + Sync {
    /// Called once, when the shards run.
    fn start(&self, shards: Arc<dyn Shards + Send + Sync>) -> io::Result<()>;

    /// Follows a new view.
    fn publish(&self, view: Arc<View>);

    /// Whether there is a working link to this member.
    fn reaches(&self, node: NodeId) -> bool;

    /// The number of connections that other nodes have forwarded to this one.
    fn guests(&self) -> u64;

    /// Called when the shards have exited. Gives their last output a moment to leave, and closes every link.
    fn stop(&self);
}

/// What the loop reports about an open connection, to its protocol or to the [`Forwarder`].
pub(crate) enum ClientEvent {
    Message(Inbound),
    /// A message that arrived outside the connection's stream.
    Datagram(Inbound),
    /// A ping, with its payload.
    Ping(Bytes),
    Text,
    /// A pong.
    Activity,
    /// Part of a message has arrived, or a full socket drains.
    Progress,
    Left,
    Closed,
}

/// A connection that a protocol gives to another node.
pub(crate) struct Forwarding {
    pub(crate) protocol: Protocol,
    pub(crate) to: Destination,
    pub(crate) session: Bytes,
    /// The owner delivers no message until its protocol resumes the connection.
    pub(crate) is_paused: bool,
    pub(crate) client: Client,
}

/// What carries a forwarded connection between its client and the accepting node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    /// The client uses a multiplexer's channel, not a stream socket.
    pub(crate) is_channel: bool,
    /// The client's framing follows [`Effects::message_limit`].
    pub(crate) has_variable_limit: bool,
    pub(crate) features: Features,
}

impl Client {
    pub(crate) fn carrier(self) -> Carrier {
        if self.is_channel {
            Carrier::Quic
        } else if self.has_variable_limit {
            Carrier::WebSocket
        } else {
            Carrier::Stream
        }
    }
}

/// A connection's output after a flush.
pub(crate) struct Backlog {
    /// The cost of what is in the connection's outbox.
    pub(crate) cost: usize,
    /// The socket has taken everything.
    pub(crate) is_written: bool,
    /// More than an eighth of the outbound limit is in use.
    pub(crate) is_memory_short: bool,
}

/// A shard's connections, as a [`Forwarder`] uses them.
pub(crate) trait Clients: Effects {
    /// Queues messages regardless of the outbox's limits.
    fn force(&mut self, conn: ConnId, out: Outbound);

    /// Like [`Effects::send_on`], but first writes what it can if there is no room, and has no effect if it fails.
    /// Always fails unless the connection is a channel, or its peer is gone.
    fn offer(&mut self, conn: ConnId, stream: StreamNumber, lane: Lane, out: &Outbound) -> bool;

    /// Asks for [`Forwarder::flushed`] as soon as the socket can be written to.
    fn flush_soon(&mut self, conn: ConnId);

    /// The state of a connection's output. `None` unless the connection is open.
    fn backlog(&self, conn: ConnId) -> Option<Backlog>;

    /// Closes the connection as its framing does after this failure.
    fn fail(&mut self, conn: ConnId, failure: Failure, cause: Cause);
}

/// What a [`Forwarder`] has for the shard's protocols.
pub(crate) enum PeerEvent {
    /// The forwarded connection has no owner.
    Stranded(ConnId),
    /// A call, which the loop declines if it is for a slot that is not served here.
    Called {
        protocol: Protocol,
        slot: Option<Slot>,
        caller: Caller,
        request: Bytes,
    },
    Replied(Ticket, Result<Bytes, CallError>),
}

/// One shard's forwarded connections and calls. No method blocks.
pub(crate) trait Forwarder: Send {
    /// Takes over a connection, which the loop has paused. The forwarder resumes it.
    fn forward(&mut self, conn: ConnId, forwarding: Forwarding);

    /// Whether the forwarder has this connection, which it does from [`Self::forward`] until [`ClientEvent::Closed`].
    fn has(&self, conn: ConnId) -> bool;

    /// Passes an event to the connection's owner.
    fn event(&mut self, now_ms: u64, conn: ConnId, event: ClientEvent, clients: &mut dyn Clients) -> Flow;

    /// The connection's framing has failed. The loop keeps it paused until the owner closes it.
    fn failed(&mut self, conn: ConnId, failure: Failure);

    /// The loop has tried to write the connection's output.
    fn flushed(&mut self, conn: ConnId, clients: &mut dyn Clients);

    /// See [`Effects::call`].
    fn call(&mut self, ticket: Ticket, to: Destination, request: Bytes);

    /// See [`Effects::reply`]. With `None`, no protocol has seen the call, and the caller may try elsewhere.
    fn reply(&mut self, caller: Caller, reply: Option<Bytes>);

    /// Handles what was sent with [`Shards::post_to_forwarder`].
    fn posted(&mut self, message: Box<dyn Any + Send>, clients: &mut dyn Clients) -> Vec<PeerEvent>;

    /// Sends what is queued, or holds it for a moment. Called at least once per turn.
    fn transmit(&mut self);

    /// When the forwarder needs a turn to send what it holds.
    fn due(&self) -> Option<Instant>;

    /// The forwarder's work since the last call, in units of one message. The loop derives the batching delay from it.
    fn take_work(&mut self) -> u64;
}
