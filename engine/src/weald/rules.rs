//! Weald's implementation of [`Rules`]: each event of the shard is passed to the module that handles it. MEDIA has a fast
//! path that skips the general decoder. Most events end with `settle`, which dispatches the frames that no longer have to
//! wait. The end of a turn submits the open batches to the store, and hands over the turn's wakes.

use crate::core::outbox::Outbound;
use crate::core::{
    Answer, Caller, Cause, CloseReason, ConnId, Effects, EngineMessage, Flow, Inbound, LockReply, Migration,
    Now, Opening, Placement, Protocol, RequestId, RpcError, Rules,
};
use crate::weald::connection::{Session, State, Waiting};
use crate::weald::ids::PROTOCOL;
use crate::weald::refusal::Refusal;
use crate::weald::router::placement;
use crate::weald::session::forward::forwarded_session;
use crate::weald::tenant::Tenants;
use crate::weald::{MEDIA_TAG, Pending, Weald};
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;
use drover_wire::weald::error::Code;

/// Whether a connection has come over WebSocket, the only one of Weald's front ends that has a request's path to pass on.
fn is_websocket(opening: &Opening) -> bool {
    !opening.target.is_empty()
}

impl Rules for Weald {
    fn protocol(&self) -> Protocol {
        PROTOCOL
    }

    fn opened(&mut self, now: Now, conn: ConnId, opening: Opening, fx: &mut dyn Effects) {
        self.env.now = now;
        let opened_at = now.mono.saturating_sub(opening.age_ms);
        // On every front end except WebSocket, an oversized message gets an ERROR before the connection is closed.
        let answers_oversize = !is_websocket(&opening);
        let mut session = Session::new(opening.peer, opened_at);
        session.answers_oversize = answers_oversize;

        self.sessions.table.insert(conn, session);
        self.sessions
            .arm(conn, opened_at + self.env.config.handshake_timeout_ms);

        if self.env.draining {
            self.fail_over(conn, fx);
        }
        self.settle(fx);
    }

    fn arrived(&mut self, now: Now, conn: ConnId, migration: Migration, fx: &mut dyn Effects) {
        self.env.now = now;
        let mut session = migration.open::<Session>();
        session.armed_at = None; // its timer is on the previous shard
        self.adopt(conn, session, fx);
        self.settle(fx);
    }

    fn joined(&mut self, now: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        self.env.now = now;
        match forwarded_session(&session, &self.env) {
            Some(session) => self.adopt(conn, Box::new(session), fx),
            None => self.close_for_retry(conn, fx),
        }
        self.settle(fx);
    }

    fn stranded(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.close_for_retry(conn, fx);
        self.settle(fx);
    }

    fn on_rpc(&mut self, now: Now, caller: Caller, request: Bytes, fx: &mut dyn Effects) {
        self.env.now = now;
        if self.on_called(caller, &request, fx).is_none() {
            fx.reply(caller, Bytes::new());
        }
        self.settle(fx);
    }

    fn on_rpc_reply(
        &mut self,
        now: Now,
        request_id: RequestId,
        reply: Result<Bytes, RpcError>,
        fx: &mut dyn Effects,
    ) {
        self.env.now = now;
        if let Some(Pending::Rpc(then)) = self.pending.redeem(request_id) {
            then(self, reply, fx);
        }
        self.settle(fx);
    }

    fn placed(&mut self, now: Now, placement: &Placement, fx: &mut dyn Effects) {
        self.env.now = now;
        self.follow(placement, fx);
        self.run(fx, Tenants::hand_over_totals);
        self.settle(fx);
    }

    fn lock(&mut self, now: Now, realm: RealmId, reply: LockReply, fx: &mut dyn Effects) {
        self.env.now = now;
        self.lock_realm(realm, reply, fx);
        self.settle(fx);
    }

    fn release(&mut self, now: Now, realm: RealmId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.release_realm(&realm, fx);
    }

    fn is_settled(&self) -> bool {
        self.loads.unsettled.is_empty() && self.env.locks.are_served(&self.env.placement)
    }

    fn busy_slots(&self, slots: &mut SlotSet) {
        let is_connected = |realm| {
            self.realms
                .get(realm)
                .is_some_and(|realm| !realm.registry.is_empty())
        };
        let connected = self.loads.io.iter().filter(|(realm, _)| is_connected(*realm));
        slots.extend(connected.filter_map(|(_, io)| io.slot));
        slots.extend(self.tenants.slots_with_handovers());
    }

    fn realtime_slots(&self, now: Now, slots: &mut SlotSet) {
        let calls = &self.realtime.calls;
        let has_call = |realm| self.tenants.has_call(realm, calls, now.mono);
        let calling = self.loads.io.iter().filter(|(realm, _)| has_call(*realm));
        slots.extend(calling.filter_map(|(_, io)| io.slot));
    }

    fn realm_of(&self, conn: ConnId) -> Option<RealmId> {
        let realm_idx = self.sessions.get(conn)?.realm?;
        let realm = self.realms.get(realm_idx)?;
        Some(realm.id.clone())
    }

    fn connections_of(&self, realm: &RealmId, conns: &mut Vec<ConnId>) {
        if let Some(realm_idx) = self.realms.find(realm)
            && let Some(realm) = self.realms.get(realm_idx)
        {
            conns.extend(realm.registry.values().flatten());
        }
    }

    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        self.env.now = now;
        let Some(session) = self.sessions.get_mut(conn) else {
            return Flow::Pause;
        };
        if session.state == State::Closed {
            return Flow::Pause;
        }

        session.active_at = now.mono;
        session.answer_by = None; // any frame answers the ping that an idle connection gets
        session.refused = false;
        if let Some(realm_idx) = session.realm {
            self.tenants
                .meter(realm_idx)
                .received(message.payload().len(), now.wall);
        }

        // A connection in a call is read although its BLOB request is still unanswered. The call's MEDIA is forwarded,
        // but other frames are only buffered, so they must not yet reset `charged`.
        if session.read_ahead.is_some() {
            self.frame_read_ahead(conn, message, fx);
            self.settle(fx);
            return self.sessions.flow(conn);
        }

        // This is a new frame, which has not been counted against the rate limits yet.
        session.charged = false;
        if session.state == State::Admitting {
            // The connection's AUTH is still being checked. Park the frame until that ends.
            session.waiting = Waiting::Parked(message.into_payload());
            session.paused = true;
            return Flow::Pause;
        }

        // MEDIA has a fast path that skips the general decoder. While this node's lease in the cluster is overdue, the
        // frame takes the general path, which refuses it.
        let is_ready = session.state == State::Ready;
        match MediaFrame::parse(message.payload()) {
            Some(frame) if is_ready && !self.env.is_lease_overdue() => {
                self.env.metrics.frames_in[MEDIA_TAG].add(1);
                self.media(conn, &frame, message, fx);
            }
            _ => self.dispatch(conn, message.into_payload(), fx),
        }

        // These are all the queues that `settle` works on. Most frames leave them empty, which saves the call.
        let has_frames_to_retry = !self.sessions.retry.is_empty();
        let has_realms_to_drop = !self.log.broken.is_empty();
        let has_pages_to_read = !self.log.history.is_empty();
        if has_frames_to_retry || has_realms_to_drop || has_pages_to_read {
            self.settle(fx);
        }

        // The transport's scheduler counts a refused frame as unproductive work of the connection.
        match self.sessions.flow(conn) {
            Flow::Continue if self.sessions.get(conn).is_some_and(|session| session.refused) => Flow::Refused,
            flow => flow,
        }
    }

    fn preview(&mut self, conn: ConnId, messages: &[&[u8]]) {
        if self
            .sessions
            .get(conn)
            .is_some_and(|session| !session.refused && session.read_ahead.is_none())
        {
            self.log.preview_sends(messages);
        }
    }

    fn end_of_turn(&mut self, now: Now, fx: &mut dyn Effects) {
        self.env.now = now;
        for (request_id, page) in std::mem::take(&mut self.log.cached_pages) {
            self.on_stored(request_id, Answer::Read(Ok(page)), fx);
            self.settle(fx);
        }

        while let Some((realm_idx, task)) = self.objects.next_unblocked() {
            self.enqueue(realm_idx, Box::new(task), fx);
            self.settle(fx);
        }

        self.collector.begin_schedule(&self.env);
        for realm in std::mem::take(&mut self.loads.preload) {
            self.load_realm(&realm, fx);
        }

        self.tenants
            .count_refusals(self.env.refused.get_mut(), self.env.now.mono);
        self.log.submit_searches(&mut self.sessions.table, &self.env, fx);
        self.log
            .submit_batches(&mut self.realms, &self.loads, &self.env, fx);
        self.realtime.hand_over_wakes(fx);
    }

    fn next_wake(&self) -> Option<MonoTime> {
        let timer = self.sessions.timers.next_due();
        // The periodic sweep evicts pages of the groups' indexes. A shard without groups need not wake up for it.
        let sweep = (!self.log.groups.is_empty()).then_some(self.next_sweep);
        let pages = (!self.log.cached_pages.is_empty()).then_some(MonoTime::ZERO);
        [
            timer,
            sweep,
            pages,
            self.collector.next_due(),
            self.realtime.next_due(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn has_work(&self) -> bool {
        !self.log.answering.is_empty()
    }

    fn drained(&self) -> bool {
        self.env.draining
            && self.log.is_idle()
            && self.pending.is_empty()
            && self.objects.is_idle()
            && !self.realtime.has_wakes()
    }

    /// Sends `pong` at once if there is room, ahead of replies that wait for a commit. Otherwise queues it like any
    /// reply, so a peer that does not read is paused and subject to the stall timeout.
    fn pinged(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut dyn Effects) -> Flow {
        self.env.now = now;
        let out = Outbound {
            bytes: pong,
            messages: 1,
            cost: 0,
        };
        let Some(session) = self.sessions.get_mut(conn) else {
            return Flow::Pause;
        };
        if session.state == State::Closed {
            return Flow::Pause;
        }

        session.active_at = now.mono;
        session.answer_by = None;

        // If the outbox is short of capacity, `fx.capacity` first writes to the socket, so a second attempt can succeed.
        let is_sent =
            fx.send(conn, out.clone()) || (fx.capacity(conn).messages > 0 && fx.send(conn, out.clone()));
        if !is_sent {
            self.reply(conn, out, fx);
        }
        self.sessions.flow(conn)
    }

    /// Notes a pong. Besides being a sign of life, it shows that the device has read what was sent before the ping, so
    /// the device need not be woken for that.
    fn activity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.answer_by = None;
        }
        self.progressed(now, conn, fx);
        if let Some(session) = self.sessions.get(conn)
            && let (Some(realm_idx), Some(entry)) = (session.realm, &session.entry)
            && let Some(realm) = self.realms.get_mut(realm_idx)
        {
            self.realtime.take_receipt(realm, entry, &self.env, fx);
        }
    }

    fn progressed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        if let Some(session) = self.sessions.get_mut(conn) {
            session.active_at = now.mono;
            session.answer_by_progress(now.mono);
            // The relay does not read from a connection whose outbox is full, so progress on such a connection means
            // that the outbox is draining. The timeout for slow readers therefore starts again.
            if session.stalled_since.is_some() {
                session.stalled_since = Some(now.mono);
            }
        }
        self.settle(fx);
    }

    fn written(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.on_capacity(now, conn, fx);
    }

    fn text(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.fail(
            conn,
            Refusal::malformed(Cause::WrongMessageType),
            CloseReason::Protocol,
            fx,
        );
        self.settle(fx);
    }

    fn oversize(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        if self
            .sessions
            .get(conn)
            .is_some_and(|session| session.answers_oversize)
        {
            self.fail(
                conn,
                Refusal::plain(Code::EnvelopeTooLarge, Cause::MessageTooLarge),
                CloseReason::Protocol,
                fx,
            );
        }
        self.settle(fx);
    }

    fn left(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.on_left(conn, fx);
        self.settle(fx);
    }

    fn closed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.serve_last_held_frames(conn, fx);
        self.detach(conn);
        if let Some(session) = self.sessions.table.remove(conn) {
            self.undelivered(session.replies, fx);
        }
        self.settle(fx);
    }

    fn on_capacity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.env.now = now;
        self.use_capacity(conn, fx);
        self.settle(fx);
    }

    fn stored(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        self.env.now = now;
        let answer = if self.env.is_lease_overdue() {
            placement::withhold(answer)
        } else {
            answer
        };
        self.on_stored(request_id, answer, fx);

        self.run(fx, Tenants::save_totals_if_draining);
        self.request_ended(request_id, fx);
        self.settle(fx);
    }

    fn offloaded(&mut self, now: Now, request_id: RequestId, matches: bool, fx: &mut dyn Effects) {
        self.env.now = now;
        self.code_checked(request_id, matches, fx);
        self.request_ended(request_id, fx);
        self.settle(fx);
    }

    fn posted(&mut self, now: Now, message: EngineMessage, fx: &mut dyn Effects) {
        self.env.now = now;
        self.on_engine_message(message.open(), fx);
        self.settle(fx);
    }

    fn tick(&mut self, now: Now, fx: &mut dyn Effects) {
        self.env.now = now;
        self.run_timers(fx);
        self.settle(fx);
    }

    fn work(&mut self, now: Now, fx: &mut dyn Effects) {
        self.env.now = now;
        self.continue_recon(fx);
        self.settle(fx);
    }

    fn drain(&mut self, now: Now, fx: &mut dyn Effects) {
        self.env.now = now;
        self.begin_drain(fx);
        self.settle(fx);
    }
}
