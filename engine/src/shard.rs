//! The engine's state for one event loop thread, for a host in another program. [`Shard`] is promised, and only adapts
//! the type of the same name in `core/internal/shard.rs`, which Drover's own code uses.

#[doc(hidden)]
pub use crate::compat::shard::*;

use crate::core::compat::effects::ReleasedEffects;
use crate::core::event::Event;
use crate::core::{
    Answer, CallError, Caller, ConnId, Effects, Flow, Inbound, Now, Opening, Placement, Protocol, Rules,
    Ticket, internal,
};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;

/// The protocols' state on one event loop thread. It is given events, and requests all I/O through [`Effects`]. The
/// default serves no protocol.
#[derive(Default)]
pub struct Shard {
    inner: internal::Shard,
}

impl Shard {
    /// Serves one more protocol.
    ///
    /// # Panics
    /// If a protocol with the same number has been added.
    pub fn add(&mut self, rules: Box<dyn Rules>) {
        self.inner.add(rules.into_internal());
    }

    /// Takes a new connection that speaks `protocol`. The connection is closed if the shard does not serve that protocol.
    pub fn open<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        protocol: Protocol,
        opening: Opening,
        fx: &mut E,
    ) {
        self.inner
            .open(now, conn, protocol, opening, &mut ReleasedEffects(fx));
    }

    /// Hands one whole inbound message to the connection's protocol.
    pub fn message<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        message: impl Into<Inbound>,
        fx: &mut E,
    ) -> Flow {
        self.inner.message(now, conn, message, &mut ReleasedEffects(fx))
    }

    /// See [`Rules::preview`].
    pub fn preview(&mut self, conn: ConnId, messages: &[&[u8]]) {
        self.inner.preview(conn, messages);
    }

    /// Hands a ping to the connection's protocol. `pong` is the answer to send, with its WebSocket header.
    pub fn pinged<E: Effects>(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut E) -> Flow {
        self.inner.pinged(now, conn, pong, &mut ReleasedEffects(fx))
    }

    /// See [`Rules::oversize`].
    pub fn oversize<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.inner.oversize(now, conn, &mut ReleasedEffects(fx));
    }

    /// Reports that the output which was queued before [`Effects::watch_written`] has been handed to the kernel.
    pub fn written<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.inner.written(now, conn, &mut ReleasedEffects(fx));
    }

    /// The answer to [`Effects::request`].
    pub fn stored<E: Effects>(&mut self, now: Now, ticket: Ticket, answer: Answer, fx: &mut E) {
        self.inner.stored(now, ticket, answer, &mut ReleasedEffects(fx));
    }

    /// See [`Rules::placed`].
    pub fn placed<E: Effects>(&mut self, now: Now, placement: &Placement, fx: &mut E) {
        self.inner.placed(now, placement, &mut ReleasedEffects(fx));
    }

    /// See [`Rules::is_settled`].
    pub fn is_settled(&self) -> bool {
        self.inner.is_settled()
    }

    /// The cluster slots of the realms that have a connection.
    pub fn busy_slots(&self) -> SlotSet {
        self.inner.busy_slots()
    }

    /// See [`Rules::realm_of`].
    pub fn realm_of(&self, conn: ConnId) -> Option<RealmId> {
        self.inner.realm_of(conn)
    }

    /// See [`Rules::connections_of`].
    pub fn connections_of(&self, realm: &RealmId) -> Vec<ConnId> {
        self.inner.connections_of(realm)
    }

    /// See [`Rules::joined`]. The connection is closed if the shard does not serve `protocol`.
    pub fn joined<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        protocol: Protocol,
        session: Bytes,
        fx: &mut E,
    ) {
        self.inner
            .joined(now, conn, protocol, session, &mut ReleasedEffects(fx));
    }

    /// See [`Rules::stranded`].
    pub fn stranded<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.inner.stranded(now, conn, &mut ReleasedEffects(fx));
    }

    /// See [`Rules::called`].
    pub fn called<E: Effects>(
        &mut self,
        now: Now,
        protocol: Protocol,
        caller: Caller,
        request: Bytes,
        fx: &mut E,
    ) {
        self.inner
            .called(now, protocol, caller, request, &mut ReleasedEffects(fx));
    }

    /// See [`Rules::replied`].
    pub fn replied<E: Effects>(
        &mut self,
        now: Now,
        ticket: Ticket,
        reply: Result<Bytes, CallError>,
        fx: &mut E,
    ) {
        self.inner.replied(now, ticket, reply, &mut ReleasedEffects(fx));
    }

    /// Hands an [`Event`] to the protocol that it belongs to, or to all protocols if it concerns the whole shard.
    pub fn handle<E: Effects>(&mut self, now: Now, event: Event, fx: &mut E) {
        self.inner.handle(now, event, &mut ReleasedEffects(fx));
    }

    /// Lets each protocol submit the writes that it has batched. Called once per turn of the event loop, before the
    /// outboxes are written.
    pub fn end_of_turn<E: Effects>(&mut self, now: Now, fx: &mut E) {
        self.inner.end_of_turn(now, &mut ReleasedEffects(fx));
    }

    /// The monotonic time at which [`Event::Tick`] is due.
    pub fn next_wake_ms(&self) -> Option<u64> {
        self.inner.next_wake_ms()
    }

    /// Whether any protocol has a long computation in progress, such as the answer to a RECON. Each [`Event::Answer`]
    /// lets it take one more step.
    pub fn is_answering(&self) -> bool {
        self.inner.is_answering()
    }

    /// After [`Event::Drain`]: whether nothing is left to wait for.
    pub fn drained(&self) -> bool {
        self.inner.drained()
    }

    /// The protocol of a connection.
    #[inline]
    pub fn speaks(&self, conn: ConnId) -> Protocol {
        self.inner.speaks(conn)
    }
}
