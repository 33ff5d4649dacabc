//! A shard's output. The transport implements it with sockets and stores; the simulator has its own.

use crate::cause::Cause;
use crate::core::event::{ConnId, RequestId};
use crate::core::outbox::{Capacity, Outbound};
use crate::core::refused::{ConnPhase, RefusedRequest};
use crate::core::streams::{StreamNumber, TrafficClass};
use crate::core::wake::Wake;
use crate::core::{Caller, Destination, EngineMessage, Migration, Request, invariant};
use bytes::Bytes;
use drover_storage::RealmId;
use std::any::Any;

/// How a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseHow {
    /// Flushes the outbox for at most 5 s, then sends a close frame without a status.
    Flush,
    /// Like `Flush`, with status 1012 (shutdown).
    Restart,
    /// Discards the outbox and closes the socket at once, without an ERROR.
    Evict,
}

/// Why the engine ended a connection, for the counters of docs/reference/monitoring.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum CloseReason {
    Client,
    HandshakeDeadline,
    IdleDeadline,
    Evicted,
    Protocol,
    SlowReader,
    Shutdown,
}

/// A check that is too expensive for a shard's thread, such as that of a password's hash.
pub trait SlowCheck: Any + Send {
    /// Does the work, and returns whether the check has passed.
    fn run(&self) -> bool;
}

/// The operations that a shard can request of its host. Whatever implements the trait of each job implements this one.
pub trait Effects:
    ConnectionEffects + StreamEffects + TenantEffects + StoreEffects + ThreadEffects + ClusterEffects
{
}

impl<T: ConnectionEffects + StreamEffects + TenantEffects + StoreEffects + ThreadEffects + ClusterEffects>
    Effects for T
{
}

/// What a shard can do with a connection.
pub trait ConnectionEffects {
    /// Free capacity in the connection's outbox; none if the connection is gone. A transport that is short of capacity first
    /// writes until the socket blocks, so a full outbox means that the peer is not reading.
    fn capacity(&mut self, conn: ConnId) -> Capacity;

    /// Queues messages in the connection's outbox, where they are never dropped. Returns `false`, and queues nothing, if
    /// they don't fit.
    fn send(&mut self, conn: ConnId, out: Outbound) -> bool;

    /// Queues one framed MEDIA message in the connection's media queue ([`crate::core::outbox::Outbox::push_media`]). It
    /// is sent ahead of the durable queue, or dropped. Does nothing if the connection is gone.
    fn media(&mut self, conn: ConnId, message: &Bytes);

    /// Asks for one [`crate::Event::Capacity`] once at least a quarter of the outbox is free.
    fn watch_capacity(&mut self, conn: ConnId);

    /// Asks for one [`super::Rules::written`] once everything queued so far has been handed to the kernel. If the peer
    /// is gone and the connection only stays open for its remaining input, [`crate::Event::Capacity`] comes instead.
    fn watch_written(&mut self, conn: ConnId);

    /// Closes the connection; no more of its messages are delivered. [`crate::Event::Closed`] follows. The operator
    /// sees `cause`, and the client does not.
    fn close(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, cause: Cause);

    /// As [`ConnectionEffects::close`], with a close code that the protocol defines.
    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: u16, cause: Cause);

    /// Sends a WebSocket ping with an empty payload, even if the outbox is full.
    fn ping(&mut self, conn: ConnId);

    /// Resumes delivery of the connection's messages after [`crate::Flow::Pause`].
    fn resume(&mut self, conn: ConnId);

    /// Marks the connection as authenticated, so it no longer counts against its source's limit of unauthenticated
    /// connections.
    fn authenticated(&mut self, conn: ConnId);

    /// Sets the size limit of the connection's next inbound messages.
    fn message_limit(&mut self, conn: ConnId, bytes_max: usize);

    /// Whether the peer is known to be gone. Its remaining input is still delivered, but its output is discarded.
    fn is_lost(&self, _conn: ConnId) -> bool {
        false
    }

    /// Reserves outbound memory for reading up to `bytes` from the store, replacing the connection's previous
    /// reservation. Returns how many bytes may be read; if none, ask again after [`ConnectionEffects::watch_written`]. Reserve 0
    /// once the read completes.
    fn reserve(&mut self, _conn: ConnId, bytes: usize) -> usize {
        bytes
    }
}

/// The further streams and the datagrams of a connection, as on QUIC. The defaults are those of a connection without any.
pub trait StreamEffects: ConnectionEffects {
    /// Opens a transport stream for `stream`, labelled `name`, and sends `first` on it. Does nothing on a connection
    /// without streams.
    fn open_stream(&mut self, _conn: ConnId, _stream: StreamNumber, _name: [u8; 32], _first: Outbound) {}

    /// [`ConnectionEffects::capacity`] for one stream.
    fn capacity_on(&mut self, conn: ConnId, _stream: StreamNumber) -> Capacity {
        self.capacity(conn)
    }

    /// [`ConnectionEffects::send`] on one stream. Messages keep their order within a stream only.
    fn send_on(&mut self, conn: ConnId, _stream: StreamNumber, _class: TrafficClass, out: Outbound) -> bool {
        self.send(conn, out)
    }

    /// Drops the messages queued for `stream`, except for [`TrafficClass::Essential`], and restarts it with `first`. Returns
    /// `false` and does nothing if its messages travel on the connection itself, and not on a separate QUIC stream.
    fn restart_stream(&mut self, _conn: ConnId, _stream: StreamNumber, _first: Outbound) -> bool {
        false
    }

    /// Sends one framed message as an unreliable datagram. Returns `false`, and sends nothing, if the connection cannot
    /// carry the message as a datagram.
    fn datagram(&mut self, _conn: ConnId, _message: &Bytes) -> bool {
        false
    }
}

/// What the host counts for each tenant. The defaults are those of a host that counts nothing.
pub trait TenantEffects {
    /// Tells the operator of a refused request. It sends nothing to the client.
    fn refused(&mut self, _conn: ConnId, _request: RefusedRequest) {}

    /// Counts a refusal for a tenant that this node serves, when the client is connected to another node. That other
    /// node reports the refusal itself.
    fn refused_elsewhere(&mut self, _tenant: &RealmId, _phase: ConnPhase, _cause: Cause) {}

    /// Names the tenant under which the connection's refusals and its end are reported.
    fn belongs_to(&mut self, _conn: ConnId, _tenant: &RealmId) {}

    /// Adds a connection that is logging in to the tenant's count of connections on this node. Returns `false` if that
    /// count is too high for the number that the node has left. This can happen only if the node is nearly out of
    /// connections and the relay has other tenants (`has_neighbours`).
    fn count_for(&mut self, _conn: ConnId, _tenant: &RealmId, _has_neighbours: bool) -> bool {
        true
    }
}

/// Requests to the store.
pub trait StoreEffects {
    /// Hands a request to a store. It is answered through [`crate::Shard::stored`], never within the call.
    fn request(&mut self, request_id: RequestId, request: Request);

    /// As [`StoreEffects::request`], for a read that serves `realm` but need not name it, such as one of a stream. A database
    /// counts the read against that realm's shares.
    fn read_for(&mut self, _realm: &RealmId, request_id: RequestId, request: Request) {
        self.request(request_id, request);
    }
}

/// Work for the other shards and threads of this node.
pub trait ThreadEffects {
    /// Moves the connection to another shard with its socket, TLS and framing state. Its id on this shard becomes
    /// invalid.
    fn migrate(&mut self, conn: ConnId, shard: usize, session: Box<Migration>);

    /// Posts a message to another shard (or to this one, to be handled in a later turn).
    fn post(&mut self, shard: usize, message: EngineMessage);

    /// Queues push notifications for absent devices, without waiting for their delivery. Called only if push is on.
    fn wake(&mut self, wakes: Vec<Wake>);

    /// Runs a check on another thread; answered by [`crate::Event::Offloaded`]. Returns `false` if too many checks are
    /// running.
    fn offload(&mut self, request_id: RequestId, check: Box<dyn SlowCheck>) -> bool;
}

/// Work for other nodes. A host without a cluster implements [`SingleNode`] instead.
pub trait ClusterEffects {
    /// Has another node serve the connection, starting with [`super::Rules::joined`] for `session`. The protocol on
    /// this shard forgets the connection. If no owning node is reached, or that node goes away without closing the
    /// connection, [`super::Rules::stranded`] is called on this shard. Called only for a realm that, according to the
    /// [`Placement`](crate::core::Placement), this node does not serve.
    fn forward(&mut self, conn: ConnId, to: Destination, session: Bytes);

    /// Sends a request to another node, for the protocol that `request_id` names. [`super::Rules::on_rpc_reply`] follows
    /// exactly once, within a bounded time and never within this call. A shard's RPCs for one slot arrive in order, if they
    /// arrive.
    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes);

    /// Answers another node's request. It must be called on the shard whose [`super::Rules::on_rpc`] got the request.
    fn reply(&mut self, caller: Caller, reply: Bytes);
}

/// A host that is no part of a cluster. It never gives a protocol a [`Placement`](crate::core::Placement), so every
/// realm is its own, and no protocol has work for another node.
pub trait SingleNode {}

impl<T: SingleNode> ClusterEffects for T {
    fn forward(&mut self, _: ConnId, _: Destination, _: Bytes) {
        invariant::violated("a single node has forwarded a connection");
    }

    fn rpc(&mut self, _: RequestId, _: Destination, _: Bytes) {
        invariant::violated("a single node has sent an RPC");
    }

    fn reply(&mut self, _: Caller, _: Bytes) {
        invariant::violated("a single node has answered another");
    }
}
