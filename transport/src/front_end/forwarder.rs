//! The interface of the front end that reaches other nodes of a cluster (docs/concepts/failover.md).
//!
//! A client may connect to a node that does not own its realm. On that *accepting* node, a [`Forwarder`] takes the
//! place of the protocol: it passes the connection's events to the owning node, and applies the effects that come back.
//! On the owner, the connection is a channel of a [`Multiplexer`](super::multiplexer::Multiplexer).

use super::accept::Shards;
use super::framing::Failure;
use crate::metrics::connections::Carrier;
use bytes::Bytes;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{Caller, ConnId, Destination, Flow, Inbound, Protocol, RequestId, RpcError};
use drover_engine::{Cause, Effects};
use drover_media::time::MonoTime;
use drover_storage::cluster::{NodeId, Slot, View};
use drover_wire::quic::Features;
use std::any::Any;
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// The links to the other nodes of a cluster, as the relay starts, stops and queries them. All shards share one
/// instance.
pub(crate) trait Peers: Send + Sync {
    /// Starts dialling the other nodes and accepting their links. Called once, when the shards are running.
    fn start(&self, shards: Arc<dyn Shards + Send + Sync>) -> io::Result<()>;

    /// Passes on a new view of the cluster's map, so that links are kept to the members that it lists.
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
    /// The client is alive: part of a message has arrived, or the client is reading from a socket that was full.
    Progress,
    Left,
    Closed,
}

/// A client connection that its protocol wants another node to serve, with what that node needs to take it over.
pub(crate) struct Forwarding {
    pub(crate) protocol: Protocol,
    pub(crate) to: Destination,
    pub(crate) session: Bytes,
    /// If set, the owning node delivers none of the client's messages until its protocol resumes the connection.
    pub(crate) is_paused: bool,
    pub(crate) client: Client,
}

/// How a forwarded connection's client is connected to the node that accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    /// The client uses a multiplexer's channel, not a stream socket.
    pub(crate) is_channel: bool,
    /// Whether the protocol can change the client's message size limit with [`message_limit`](drover_engine::core::effects::ConnectionEffects::message_limit).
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

/// How much of a connection's output is still waiting after an attempt to write it.
pub(crate) struct Backlog {
    /// The size of what waits in the connection's outbox, as the sum of each entry's `Outbound::cost`.
    pub(crate) cost: usize,
    /// The socket has taken everything.
    pub(crate) is_written: bool,
    /// Whether more than an eighth of the memory allowed for outbound messages is in use.
    pub(crate) is_memory_short: bool,
}

/// A shard's connections, as a [`Forwarder`] uses them.
pub(crate) trait Clients: Effects {
    /// Queues messages regardless of the outbox's limits.
    fn force(&mut self, conn: ConnId, out: Outbound);

    /// Like [`send_on`](drover_engine::core::effects::StreamEffects::send_on), but if the stream's queue is full, first writes what it can to make room. Returns
    /// whether the messages were taken.
    ///
    /// If the client is gone, they count as taken and are discarded. Otherwise only a multiplexer's channel can take
    /// them, since other connections have no extra streams.
    fn offer(&mut self, conn: ConnId, stream: StreamNumber, class: TrafficClass, out: &Outbound) -> bool;

    /// Asks for [`Forwarder::flushed`] as soon as the socket can be written to.
    fn flush_soon(&mut self, conn: ConnId);

    /// The state of a connection's output. `None` unless the connection is open.
    fn backlog(&self, conn: ConnId) -> Option<Backlog>;

    /// Closes the connection in the way that its framing prescribes for `failure`, such as with a WebSocket close
    /// status.
    fn fail(&mut self, conn: ConnId, failure: Failure, cause: Cause);
}

/// An event from another node, which a [`Forwarder`] reports to the shard's protocols.
pub(crate) enum PeerEvent {
    /// No node has taken this forwarded connection, or the node that served it went away without closing it.
    Orphaned(ConnId),
    /// Another node has sent a request. If it names a `slot` that this node does not serve, the shard loop declines it.
    RpcReceived {
        protocol: Protocol,
        slot: Option<Slot>,
        caller: Caller,
        request: Bytes,
    },
    Replied(RequestId, Result<Bytes, RpcError>),
}

/// The part of a shard that forwards client connections to other nodes, and exchanges RPCs with them.
/// No method blocks.
pub(crate) trait Forwarder: Send {
    /// Takes over a connection, which the loop has paused. The forwarder resumes it.
    fn forward(&mut self, conn: ConnId, forwarding: Forwarding);

    /// Whether the forwarder has this connection, which it does from [`Self::forward`] until [`ClientEvent::Closed`].
    fn has(&self, conn: ConnId) -> bool;

    /// Passes an event to the node that serves the connection.
    fn event(&mut self, now: MonoTime, conn: ConnId, event: ClientEvent, clients: &mut dyn Clients) -> Flow;

    /// The connection's framing has failed. The shard loop keeps it paused until the owning node closes it.
    fn failed(&mut self, conn: ConnId, failure: Failure);

    /// Called after the shard loop has tried to write the connection's output, so that the owning node can be told of
    /// the progress.
    fn flushed(&mut self, conn: ConnId, clients: &mut dyn Clients);

    /// See [`rpc`](drover_engine::core::effects::ClusterEffects::rpc).
    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes);

    /// Answers another node's RPC, as [`reply`](drover_engine::core::effects::ClusterEffects::reply) does. `None` declines
    /// the RPC: no protocol has seen it, so the caller may try elsewhere.
    fn reply(&mut self, caller: Caller, reply: Option<Bytes>);

    /// Handles what was sent with [`Shards::post_to_forwarder`].
    fn posted(&mut self, message: Box<dyn Any + Send>, clients: &mut dyn Clients) -> Vec<PeerEvent>;

    /// Passes the queued traffic on towards the other nodes, or holds it briefly to form a larger batch. Called at
    /// least once per turn.
    fn transmit(&mut self);

    /// When [`Self::transmit`] must be called again to send what the forwarder holds back. `None` if it need not be.
    fn due(&self) -> Option<Instant>;

    /// The forwarder's work since this was last called, as an equivalent number of messages. It adds to the load from
    /// which the shard loop derives how long to let events collect between turns.
    fn take_work(&mut self) -> u64;
}
