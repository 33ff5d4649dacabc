//! The interface between a shard and a protocol.

use super::Effects;
use crate::cause::Cause;
use crate::core::outbox::Outbound;
use crate::core::{
    Answer, Caller, CloseHow, CloseReason, ConnId, EngineMessage, Flow, Inbound, LockReply, Migration, Now,
    Opening, Placement, Protocol, RequestId, RpcError,
};
use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;
use std::sync::Arc;

/// Makes a protocol's state for the shard with the given index.
pub type RulesFactory = Arc<dyn Fn(usize) -> Box<dyn Rules> + Send + Sync>;

/// One protocol's state on one shard. It does no I/O and reads no clock.
///
/// A protocol is called only for its own connections, requests and engine messages. An event may name a connection that has
/// already closed or moved; [`crate::core::Connections`] then finds no session.
///
/// A *realm* is the unit of state that one shard owns, such as a tenant's workspace. In a cluster, realms are hashed to
/// *slots*. Each slot has one owning node, and a *generation* that rises when that owner changes.
///
/// A new protocol needs only the seven methods without a default. The others are grouped by the feature that needs them.
#[expect(unused_variables)]
pub trait Rules: Send {
    // Every protocol needs these.
    // ---------------------------

    /// This protocol's id, by which the shard routes connections, engine messages and the answers to requests to it.
    fn protocol(&self) -> Protocol;

    /// A front end has finished its handshake.
    fn opened(&mut self, now: Now, conn: ConnId, opening: Opening, fx: &mut dyn Effects);

    /// Handles one whole inbound message.
    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow;

    /// The connection is gone.
    fn closed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects);

    /// The answer to [`request`](crate::core::effects::StoreEffects::request).
    fn stored(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut dyn Effects);

    /// The relay shuts down: finish what is in flight and close every connection.
    fn drain(&mut self, now: Now, fx: &mut dyn Effects);

    /// After [`Rules::drain`]: whether nothing is left to wait for.
    fn drained(&self) -> bool;

    // Timers, batches and long computations: most protocols need the first three.
    // ---------------------------------------------------------------------------

    /// The monotonic time at which [`Rules::tick`] is due.
    fn next_wake(&self) -> Option<MonoTime> {
        None
    }

    /// Runs the timers that are due. May be called early.
    fn tick(&mut self, now: Now, fx: &mut dyn Effects) {}

    /// Called once per turn, before the outboxes are written: the time to commit the writes that it has collected.
    fn end_of_turn(&mut self, now: Now, fx: &mut dyn Effects) {}

    /// Whether a long computation waits for [`Rules::work`].
    fn has_work(&self) -> bool {
        false
    }

    /// Does one short slice of a long computation.
    fn work(&mut self, now: Now, fx: &mut dyn Effects) {}

    /// The answer to [`offload`](crate::core::effects::ThreadEffects::offload): whether the check has passed.
    fn offloaded(&mut self, now: Now, request_id: RequestId, has_passed: bool, fx: &mut dyn Effects) {}

    // Further events of a connection. The defaults suit a protocol that ignores them.
    // -------------------------------------------------------------------------------

    /// Handles a ping. `pong` is the answer to send, with its WebSocket header. By default the pong is dropped if the
    /// outbox is full.
    fn pinged(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut dyn Effects) -> Flow {
        self.activity(now, conn, fx);
        fx.send(
            conn,
            Outbound {
                bytes: pong,
                messages: 1,
                cost: 0,
            },
        );
        Flow::Continue
    }

    /// A sign of life that is not a message: a pong, part of a message, or a full socket that drains.
    fn activity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {}

    /// Reports a sign of life other than a pong, such as part of a message or a full socket that drains. It does not
    /// show that the peer's application has read anything, because a socket also drains into the receive buffer of the
    /// peer's kernel. A transport that cannot distinguish such signs from pongs calls [`Rules::activity`] instead.
    fn progressed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.activity(now, conn, fx);
    }

    /// A WebSocket text message on a route that takes binary messages.
    fn text(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.close(
            conn,
            CloseHow::Flush,
            CloseReason::Protocol,
            Cause::WrongMessageType,
        );
    }

    /// Reports a message that exceeds the size limit, which ends the connection. If this call does not close it, the
    /// transport does so or, on QUIC, calls [`Rules::left`].
    fn oversize(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {}

    /// The peer sends no more, but may still read. The protocol must close the connection, now or later.
    fn left(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.close(conn, CloseHow::Flush, CloseReason::Client, Cause::ClientLeft);
    }

    /// The outbox has capacity again, after [`watch_capacity`](crate::core::effects::ConnectionEffects::watch_capacity).
    fn on_capacity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {}

    /// What was queued before [`watch_written`](crate::core::effects::ConnectionEffects::watch_written) has been handed to the kernel.
    fn written(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {}

    /// Shows the protocol short messages that will probably be the connection's next, so that it can prepare for them
    /// together. This must affect nothing but speed.
    fn preview(&mut self, conn: ConnId, messages: &[&[u8]]) {}

    // Only for a protocol whose connections or realms span shards.
    // ------------------------------------------------------------

    /// A connection has moved here after [`migrate`](crate::core::effects::ThreadEffects::migrate).
    fn arrived(&mut self, now: Now, conn: ConnId, migration: Migration, fx: &mut dyn Effects) {}

    /// A message from a shard or from another thread.
    fn posted(&mut self, now: Now, message: EngineMessage, fx: &mut dyn Effects) {}

    // Only for a protocol whose realms the operator can list, restore or import while the relay runs.
    // -----------------------------------------------------------------------------------------------

    /// The realm of a connection, if it has one that the operator may see.
    fn realm_of(&self, conn: ConnId) -> Option<RealmId> {
        None
    }

    /// Adds the connections for which [`Rules::realm_of`] gives this realm.
    fn connections_of(&self, realm: &RealmId, conns: &mut Vec<ConnId>) {}

    /// Keeps a realm out of memory until [`Rules::release`], so that another thread can write to it. Calls `reply` with
    /// `true` once none of the realm's writes is in flight, or with `false` if the caller has to ask again.
    fn lock(&mut self, now: Now, realm: RealmId, reply: LockReply, fx: &mut dyn Effects) {
        reply(false);
    }

    /// Ends a [`Rules::lock`], if there is one. The realm is read from the store on its next use.
    fn release(&mut self, now: Now, realm: RealmId, fx: &mut dyn Effects) {}

    // Only for a protocol that runs in a cluster.
    // -------------------------------------------

    /// Reports a change in which realms this node serves. On a shared store it is also called at the start, before any
    /// other event. A realm that is no longer served here under the same generation stops: it starts no further write,
    /// closes its connections and leaves memory.
    fn placed(&mut self, now: Now, placement: &Placement, fx: &mut dyn Effects) {}

    /// Whether the realms that this node has stopped serving ([`Rules::placed`]) are finished: none of them has a
    /// connection or a write in flight.
    fn is_settled(&self) -> bool {
        true
    }

    /// Adds to `slots` the cluster slots of the realms that have a connection, or whose owning node has yet to confirm
    /// data that this shard has sent to it, such as usage totals.
    fn busy_slots(&self, slots: &mut SlotSet) {}

    /// Adds to `slots` the cluster slots of the realms in which clients have a realtime call.
    fn realtime_slots(&self, now: Now, slots: &mut SlotSet) {}

    /// Another node has [forwarded](crate::core::effects::ClusterEffects::forward) a connection, for a slot that is served here. `session` may be
    /// malformed.
    fn joined(&mut self, now: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        fx.close(
            conn,
            CloseHow::Restart,
            CloseReason::Shutdown,
            Cause::OwnerUnreachable,
        );
    }

    /// Reports that `conn`, which this shard has forwarded, is not being served: no owning node was reached, or that
    /// node has gone away. The protocol tells the client to try again, and closes the connection.
    fn stranded(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.close(
            conn,
            CloseHow::Restart,
            CloseReason::Shutdown,
            Cause::OwnerUnreachable,
        );
    }

    /// An RPC from another node ([`rpc`](crate::core::effects::ClusterEffects::rpc)), to be answered once with
    /// [`reply`](crate::core::effects::ClusterEffects::reply). One for a slot arrives only while that is served here.
    /// `request` may be malformed.
    fn on_rpc(&mut self, now: Now, caller: Caller, request: Bytes, fx: &mut dyn Effects) {
        fx.reply(caller, Bytes::new());
    }

    /// The outcome of [`rpc`](crate::core::effects::ClusterEffects::rpc). An empty reply means that the other node could
    /// not decode the request, or does not handle it.
    fn on_rpc_reply(
        &mut self,
        now: Now,
        request_id: RequestId,
        reply: Result<Bytes, RpcError>,
        fx: &mut dyn Effects,
    ) {
    }
}
