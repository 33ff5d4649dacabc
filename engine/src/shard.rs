//! The engine's state for one event loop thread. It holds one state per protocol and hands each event to the protocol
//! it belongs to.

use crate::core::event::Event;
use crate::core::{
    Answer, Caller, Cause, CloseHow, CloseReason, ConnId, Flow, Inbound, Now, Opening, Placement, Protocol,
    RequestId, RpcError,
};
use crate::core::{Effects, Rules};
use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;

/// The protocols' state on one event loop thread. It is given events, and requests all I/O through [`Effects`]. The
/// default serves no protocol.
#[derive(Default)]
pub struct Shard {
    /// The state of each protocol, indexed by its number.
    protocols: Vec<Option<Box<dyn Rules>>>,
    /// The protocol of each connection, indexed by [`ConnId::index`].
    speaks: Vec<Protocol>,
    draining: bool,
}

impl Shard {
    /// Serves one more protocol.
    ///
    /// # Panics
    /// If a protocol with the same number has been added.
    pub fn add(&mut self, rules: Box<dyn Rules>) {
        let at = usize::from(rules.protocol().0);
        self.protocols
            .resize_with(self.protocols.len().max(at + 1), || None);
        let previous = self.protocols[at].replace(rules);
        assert!(previous.is_none(), "protocol {at} was added twice");
    }

    /// Takes a new connection that speaks `protocol`. The connection is closed if the shard does not serve that
    /// protocol.
    pub fn open<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        protocol: Protocol,
        opening: Opening,
        fx: &mut E,
    ) {
        self.bind(conn, protocol);
        match self.rules(protocol) {
            Some(rules) => rules.opened(now, conn, opening, fx),
            None => fx.close(
                conn,
                CloseHow::Flush,
                CloseReason::Protocol,
                Cause::ProtocolNotOnThisPort,
            ),
        }
    }

    /// Hands one whole inbound message to the connection's protocol.
    pub fn message<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        message: impl Into<Inbound>,
        fx: &mut E,
    ) -> Flow {
        match self.rules(self.speaks(conn)) {
            Some(rules) => rules.message(now, conn, message.into(), fx),
            None => Flow::Pause,
        }
    }

    /// See [`Rules::preview`].
    pub fn preview(&mut self, conn: ConnId, messages: &[&[u8]]) {
        self.with(self.speaks(conn), |r| r.preview(conn, messages));
    }

    /// Hands a ping to the connection's protocol. `pong` is the answer to send, with its WebSocket header.
    pub fn pinged<E: Effects>(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut E) -> Flow {
        match self.rules(self.speaks(conn)) {
            Some(rules) => rules.pinged(now, conn, pong, fx),
            None => Flow::Pause,
        }
    }

    /// See [`Rules::progressed`].
    pub fn progressed<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.with(self.speaks(conn), |r| r.progressed(now, conn, fx));
    }

    /// See [`Rules::oversize`].
    pub fn oversize<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.with(self.speaks(conn), |r| r.oversize(now, conn, fx));
    }

    /// Reports that the output which was queued before [`watch_written`](crate::core::effects::ConnectionEffects::watch_written) has been handed to the kernel.
    pub fn written<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.with(self.speaks(conn), |r| r.written(now, conn, fx));
    }

    /// The answer to [`request`](crate::core::effects::StoreEffects::request).
    pub fn stored<E: Effects>(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut E) {
        self.with(request_id.protocol(), |r| r.stored(now, request_id, answer, fx));
    }

    /// See [`Rules::placed`].
    pub fn placed<E: Effects>(&mut self, now: Now, placement: &Placement, fx: &mut E) {
        for rules in self.all_mut() {
            rules.placed(now, placement, fx);
        }
    }

    /// See [`Rules::is_settled`].
    pub fn is_settled(&self) -> bool {
        self.all().all(|rules| rules.is_settled())
    }

    /// The cluster slots of the realms that have a connection.
    pub fn busy_slots(&self) -> SlotSet {
        let mut slots = SlotSet::default();
        for rules in self.all() {
            rules.busy_slots(&mut slots);
        }
        slots
    }

    /// The cluster slots of the realms in which clients are in a realtime media call, such as a voice call.
    pub fn realtime_slots(&self, now: Now) -> SlotSet {
        let mut slots = SlotSet::default();
        for rules in self.all() {
            rules.realtime_slots(now, &mut slots);
        }
        slots
    }

    /// See [`Rules::realm_of`].
    pub fn realm_of(&self, conn: ConnId) -> Option<RealmId> {
        let rules = self.protocols.get(usize::from(self.speaks(conn).0))?;
        rules.as_ref()?.realm_of(conn)
    }

    /// See [`Rules::connections_of`].
    pub fn connections_of(&self, realm: &RealmId) -> Vec<ConnId> {
        let mut conns = Vec::new();
        for rules in self.all() {
            rules.connections_of(realm, &mut conns);
        }
        conns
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
        self.bind(conn, protocol);
        match self.rules(protocol) {
            Some(rules) => rules.joined(now, conn, session, fx),
            None => fx.close(
                conn,
                CloseHow::Restart,
                CloseReason::Shutdown,
                Cause::ProtocolNotOnThisPort,
            ),
        }
    }

    /// See [`Rules::stranded`].
    pub fn stranded<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.with(self.speaks(conn), |r| r.stranded(now, conn, fx));
    }

    /// See [`Rules::on_rpc`].
    pub fn on_rpc<E: Effects>(
        &mut self,
        now: Now,
        protocol: Protocol,
        caller: Caller,
        request: Bytes,
        fx: &mut E,
    ) {
        match self.rules(protocol) {
            Some(rules) => rules.on_rpc(now, caller, request, fx),
            None => fx.reply(caller, Bytes::new()),
        }
    }

    /// See [`Rules::on_rpc_reply`].
    pub fn on_rpc_reply<E: Effects>(
        &mut self,
        now: Now,
        request_id: RequestId,
        reply: Result<Bytes, RpcError>,
        fx: &mut E,
    ) {
        self.with(request_id.protocol(), |r| {
            r.on_rpc_reply(now, request_id, reply, fx)
        });
    }

    /// Hands an [`Event`] to the protocol that it belongs to, or to all protocols if it concerns the whole shard.
    pub fn handle<E: Effects>(&mut self, now: Now, event: Event, fx: &mut E) {
        match event {
            Event::Opened { conn, peer } => self.open(now, conn, Protocol::default(), peer.into(), fx),
            Event::Arrived { conn, session } => {
                self.bind(conn, session.protocol());
                self.with(session.protocol(), |r| r.arrived(now, conn, *session, fx));
            }
            Event::Activity { conn } => self.with(self.speaks(conn), |r| r.activity(now, conn, fx)),
            Event::Text { conn } => self.with(self.speaks(conn), |r| r.text(now, conn, fx)),
            // After `Left` the peer sends no more but can still be answered. After `Closed` the connection is gone.
            Event::Left { conn } => self.with(self.speaks(conn), |r| r.left(now, conn, fx)),
            Event::Closed { conn } => self.with(self.speaks(conn), |r| r.closed(now, conn, fx)),
            Event::Capacity { conn } => self.with(self.speaks(conn), |r| r.on_capacity(now, conn, fx)),
            // Another thread has checked whether an invite code matches its hash.
            Event::Offloaded { request_id, matches } => {
                self.with(request_id.protocol(), |r| {
                    r.offloaded(now, request_id, matches, fx)
                });
            }
            Event::Posted(message) => self.with(message.protocol(), |r| {
                match message.into_lock_request() {
                    // This is not a failure: every other message is the protocol's own.
                    Err(message) => r.posted(now, message, fx),
                    // A lock keeps a realm out of memory while another thread writes to it. `EngineMessage::lock` carries a
                    // reply callback, and `EngineMessage::release` does not.
                    Ok(request) => match request.reply {
                        Some(reply) => r.lock(now, request.realm, reply, fx),
                        None => r.release(now, request.realm, fx),
                    },
                }
            }),
            Event::Tick => {
                for rules in self.all_mut() {
                    rules.tick(now, fx);
                }
            }
            // The event loop has time for one step of each long computation, such as the answer to a RECON.
            Event::Answer => {
                for rules in self.all_mut() {
                    rules.work(now, fx);
                }
            }
            Event::Drain => {
                self.draining = true;
                for rules in self.all_mut() {
                    rules.drain(now, fx);
                }
            }
        }
    }

    /// Lets each protocol submit the writes that it has batched. Called once per turn of the event loop, before the
    /// outboxes are written.
    pub fn end_of_turn<E: Effects>(&mut self, now: Now, fx: &mut E) {
        for rules in self.all_mut() {
            rules.end_of_turn(now, fx);
        }
    }

    /// The monotonic time at which [`Event::Tick`] is due.
    pub fn next_wake(&self) -> Option<MonoTime> {
        self.all().filter_map(|rules| rules.next_wake()).min()
    }

    /// Whether any protocol has a long computation in progress, such as the answer to a RECON. Each [`Event::Answer`]
    /// lets it take one more step.
    pub fn is_answering(&self) -> bool {
        self.all().any(|rules| rules.has_work())
    }

    /// After [`Event::Drain`]: whether nothing is left to wait for.
    pub fn drained(&self) -> bool {
        self.draining && self.all().all(|rules| rules.drained())
    }

    /// Records which protocol a connection speaks.
    fn bind(&mut self, conn: ConnId, protocol: Protocol) {
        let at = conn.index as usize;
        self.speaks.resize(self.speaks.len().max(at + 1), protocol);
        self.speaks[at] = protocol;
    }

    /// The protocol of a connection.
    #[inline]
    pub fn speaks(&self, conn: ConnId) -> Protocol {
        self.speaks.get(conn.index as usize).copied().unwrap_or_default()
    }

    #[inline]
    fn rules(&mut self, protocol: Protocol) -> Option<&mut Box<dyn Rules>> {
        self.protocols.get_mut(usize::from(protocol.0))?.as_mut()
    }

    /// Runs `call` on a protocol's state. Does nothing if the shard does not serve the protocol.
    fn with(&mut self, protocol: Protocol, call: impl FnOnce(&mut dyn Rules)) {
        if let Some(rules) = self.rules(protocol) {
            call(&mut **rules);
        }
    }

    fn all(&self) -> impl Iterator<Item = &Box<dyn Rules>> {
        self.protocols.iter().flatten()
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut Box<dyn Rules>> {
        self.protocols.iter_mut().flatten()
    }
}
