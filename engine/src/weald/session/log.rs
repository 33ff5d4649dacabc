//! Checks SEND, HANDSHAKE, SUB, RECON and DROP against their session, hands them to the [`Log`](crate::weald::log::Log), and acts on what it
//! returns.

use crate::core::refusal_log::FIXED;
use crate::core::{Answer, ConnId, Effects, Request, Ticket};
use crate::weald::connection::{Computation, Waiting};
use crate::weald::ids::GroupIdx;
use crate::weald::limits::{GROUPS_PER_CONNECTION, STALL_MS, SUB_PER_MINUTE};
use crate::weald::log::drops;
use crate::weald::log::drops::{AnchorCommit, Ended};
use crate::weald::log::ingest::Acknowledge;
use crate::weald::log::reconcile::Reconciled;
use crate::weald::log::replay::Replayed;
use crate::weald::metrics::Limit;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::footprint::Sizes;
use crate::weald::{Weald, message};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::control::ControlBatch;
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_wire::id::GroupId;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::{Code, Refusal};
use drover_wire::weald::map::{ListAnswering, Span};
use drover_wire::weald::recon::Answering;
use drover_wire::weald::{drop, recon};

impl Weald {
    /// Handles SEND. The order of the checks, here and in `accept_envelope`, determines which error is returned.
    pub(crate) fn send(
        &mut self,
        conn: ConnId,
        bytes: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let seen_before = self.charge_send(conn)?;
        let envelope = Envelope::decode(bytes).map_err(|e| e.refusal)?;
        self.accept_envelope(conn, &envelope, seen_before, message, fx)
    }

    /// Charges the device one frame, before the envelope is decoded. Returns whether the frame was charged earlier and
    /// has been parked since.
    pub(crate) fn charge_send(&mut self, conn: ConnId) -> Result<bool, Refusal> {
        let session = self.session(conn).ok_or(Code::Backpressure)?;
        let (bound, device, seen_before) = (session.realm, session.device_idx, session.charged);
        session.charged = true;
        if !seen_before {
            self.realms
                .charge_device_frame(bound, device, &self.env.config, self.env.now.wall_ms)
                .inspect_err(|_| self.env.reached(bound, Limit::SendFrames))?;
        }
        Ok(seen_before)
    }

    /// Charges the device for a decoded envelope of either form, and adds that to the open batch.
    pub(super) fn accept_envelope(
        &mut self,
        conn: ConnId,
        envelope: &Envelope<'_>,
        seen_before: bool,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let session = self.session(conn).ok_or(Code::Backpressure)?;
        let (bound, device) = (session.realm, session.device_idx);
        if !seen_before {
            self.realms
                .charge_device_bytes(
                    bound,
                    device,
                    envelope.ct.len() as u64,
                    &self.env.config,
                    self.env.now.wall_ms,
                )
                .inspect_err(|_| self.env.reached(bound, Limit::SendBytes))?;
        }
        let Some(group) = self.authorize_or_wait(conn, &envelope.group, message, fx)? else {
            return Ok(());
        };
        let (mut member, log, _, env) = self.member(conn).ok_or(Code::Backpressure)?;
        if log.accept_envelope(&mut member, group, envelope, message, env, fx)? == Acknowledge::Now {
            self.flush_replies(conn, fx);
        }
        Ok(())
    }

    pub(super) fn handshake(
        &mut self,
        conn: ConnId,
        group: GroupId,
        body: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let Some(group) = self.authorize_or_wait(conn, &group, message, fx)? else {
            return Ok(());
        };
        let (mut member, log, _, env) = self.member(conn).ok_or(Code::Backpressure)?;
        if log.handshake(&mut member, group, body, message, env, fx)? == Acknowledge::Now {
            self.flush_replies(conn, fx);
        }
        Ok(())
    }

    /// Subscribes and starts the replay. Returns `false` if the frame was parked until the group's owner and heads are in
    /// memory.
    pub(super) fn begin_sub(
        &mut self,
        conn: ConnId,
        group: GroupId,
        from_seq: u64,
        no_backfill: bool,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<bool, Refusal> {
        let known = self.log.groups.find(&group);
        if let Some(session) = self.session(conn)
            && session.subscribed.len() >= GROUPS_PER_CONNECTION
            && known.is_none_or(|group_idx| !session.subscribed.contains(&group_idx))
        {
            self.env.log_limit("connection_groups", FIXED);
            return Err(Refusal::number(Code::RateLimited, GROUPS_PER_CONNECTION as u64));
        }
        self.charge_frame(conn, |b| &mut b.sub, SUB_PER_MINUTE)?;
        if self.env.is_lease_overdue() {
            return Err(Code::Backpressure.into());
        }
        let Some(group_idx) = self.authorize_or_wait(conn, &group, message, fx)? else {
            return Ok(false);
        };
        let (mut member, log, _, env) = self.member(conn).ok_or(Code::Backpressure)?;
        if !log.has_head(&mut member, group_idx, Kind::ENVELOPES, message, env, fx)
            || !log.has_head(&mut member, group_idx, Kind::HANDSHAKES, message, env, fx)
        {
            return Ok(false);
        }
        if !member.session.map {
            let ack = message::sub_ack(group, log.groups[group_idx].head().max(from_seq));
            fx.open_stream(conn, group_idx.stream_number(), group.0, ack.clone());
            self.reply(conn, ack, fx);
        }
        if let Some((mut member, log, ..)) = self.member(conn) {
            log.subscribe(&mut member, group_idx, from_seq, no_backfill);
        }
        self.advance_replay(conn, fx);
        Ok(true)
    }

    /// Called when a replay begins, and when the outbox has room.
    pub(crate) fn advance_replay(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        if let Some((mut member, log, _, env)) = self.member(conn) {
            let replayed = log.advance_replay(&mut member, env, fx);
            self.replayed(conn, replayed, fx);
        }
    }

    pub(crate) fn replay_read(
        &mut self,
        conn: ConnId,
        result: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        if let Some((mut member, log, _, env)) = self.member(conn) {
            let replayed = log.replay_read(&mut member, result, env, fx);
            self.replayed(conn, replayed, fx);
        }
    }

    fn replayed(&mut self, conn: ConnId, replayed: Replayed, fx: &mut dyn Effects) {
        let (group, needs_recon) = match replayed {
            Replayed::Waiting => return,
            Replayed::Stalled => return self.arm(conn, self.env.now.mono_ms + STALL_MS),
            Replayed::Ended { group, needs_recon } => (group, needs_recon),
            Replayed::Failed(group) => {
                self.refuse(conn, Code::Backpressure, fx);
                (group, false)
            }
        };
        if let Some((mut member, log, _, env)) = self.member(conn) {
            log.end_replay(&mut member, group, needs_recon, env, fx);
        }
        self.next_sub(conn, &Bytes::new(), fx);
        self.update_flow(conn, fx);
    }

    pub(crate) fn recon(
        &mut self,
        conn: ConnId,
        group: GroupId,
        payload: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) {
        let Some(admitted) = self.authorize_or_wait(conn, &group, message, fx).transpose() else {
            return;
        };
        match admitted.and_then(|group_idx| Ok((group_idx, recon::decode(payload)?))) {
            Ok((group_idx, incoming)) => self.begin_recon(conn, group_idx, message, fx, |head, sends| {
                Computation::Payload(Answering::up_to(head, incoming, sends))
            }),
            Err(refusal) => self.refuse(conn, refusal, fx),
        }
    }

    /// RECON with a list of fingerprints, which only the map form has (docs/map-form.md).
    pub(crate) fn recon_list(
        &mut self,
        conn: ConnId,
        group: GroupId,
        spans: Vec<Span>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) {
        match self.authorize_or_wait(conn, &group, message, fx) {
            Ok(None) => {}
            Ok(Some(group_idx)) => self.begin_recon(conn, group_idx, message, fx, |head, sends| {
                Computation::List(ListAnswering::up_to(head, spans, sends))
            }),
            Err(refusal) => self.refuse(conn, refusal, fx),
        }
    }

    fn begin_recon(
        &mut self,
        conn: ConnId,
        group: GroupIdx,
        message: &Bytes,
        fx: &mut dyn Effects,
        begin: impl FnOnce(u64, usize) -> Computation,
    ) {
        if let Some((mut member, log, _, env)) = self.member(conn) {
            let reconciled = log.begin_recon(&mut member, group, message, env, fx, begin);
            self.reconciled(conn, reconciled, fx);
        }
    }

    /// Computes one step of the answer at the front of the queue.
    pub(crate) fn continue_recon(&mut self, fx: &mut dyn Effects) {
        while let Some(conn) = self.log.answering.pop_front() {
            let Some((mut member, log, _, env)) = self.member(conn) else {
                continue;
            };
            match std::mem::take(&mut member.session.waiting) {
                Waiting::ReconJob(job) => {
                    let reconciled = log.step_recon(&mut member, job, env.config.recon_piece_items, env, fx);
                    return self.reconciled(conn, reconciled, fx);
                }
                other => member.session.waiting = other,
            }
        }
    }

    pub(crate) fn recon_read(
        &mut self,
        conn: ConnId,
        result: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        if let Some((mut member, log, _, env)) = self.member(conn) {
            let reconciled = log.recon_read(&mut member, result, env, fx);
            self.reconciled(conn, reconciled, fx);
        }
    }

    fn reconciled(&mut self, conn: ConnId, reconciled: Reconciled, fx: &mut dyn Effects) {
        match reconciled {
            Reconciled::Waiting => {}
            Reconciled::Answer(group, out) => self.answered_on(conn, Some(group), out, fx),
            Reconciled::Failed => self.answered_refusal(conn, Code::Backpressure.into(), fx),
        }
    }

    /// Resumes the frames and RECON answers that have waited for an index read.
    pub(crate) fn index_read(
        &mut self,
        ticket: Ticket,
        group: GroupIdx,
        answer: Answer,
        fx: &mut dyn Effects,
    ) {
        if let Answer::Index(Ok(entries)) = &answer {
            self.log.indexes_grew(entries.len(), &self.sessions, &self.env);
        }
        let realm = self.realms.get(self.log.groups[group].realm);
        let restored_seq = realm.map_or(0, |realm| realm.first_seq);
        let Some((waiters, is_read)) =
            self.log
                .index_read(ticket, group, answer, restored_seq, &self.env, fx)
        else {
            return;
        };
        for conn in waiters {
            match self.sessions.get(conn).map(|session| &session.waiting) {
                Some(Waiting::Parked(_)) if is_read => self.retry.push(conn),
                Some(Waiting::ReconJob(_)) if is_read => self.log.answering.push_back(conn),
                Some(Waiting::Parked(_) | Waiting::ReconJob(_)) => {
                    self.answered_refusal(conn, Code::Backpressure.into(), fx)
                }
                _ => {}
            }
        }
    }

    pub(super) fn drop_below(
        &mut self,
        conn: ConnId,
        payload: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let request = drop::Request::decode(payload)?;
        let Some(group) = self.authorize_or_wait(conn, &request.group, message, fx)? else {
            return Ok(());
        };
        let (mut member, log, _, env) = self.member(conn).ok_or(Code::Backpressure)?;
        if let Some(verdict) = log.drop_below(&mut member, group, &request, message, env, fx)? {
            self.reply(conn, drops::frame(&drop::Response::Against(verdict)), fx);
        }
        Ok(())
    }

    /// Passes the answer to a DROP's request on.
    pub(crate) fn drop_stored(
        &mut self,
        ticket: Ticket,
        group: GroupIdx,
        answer: Result<Answer, Refusal>,
        fx: &mut dyn Effects,
    ) {
        self.log.drop_stored(ticket, group, answer, &self.env, fx);
        self.answer_drops(fx);
    }

    /// Charges a DROP's commit to its workspace, and makes it.
    fn commit_anchors(&mut self, commit: AnchorCommit, fx: &mut dyn Effects) {
        let (ticket, group) = (commit.ticket, commit.group);
        let realm_idx = self.log.groups[group].realm;
        if commit.adds && self.realms.needs_census(realm_idx) {
            return self.after_census(realm_idx, fx, move |weald, is_counted, fx| match is_counted {
                true => weald.commit_anchors(commit, fx),
                false => weald.drop_stored(ticket, group, Err(Code::Backpressure.into()), fx),
            });
        }
        if commit.adds {
            let sizes = Sizes::of(&commit.partition, &commit.writes);
            let realm = self.realms.get_mut(realm_idx).ok_or(Code::Backpressure.into());
            let charged = realm.and_then(|realm| {
                self.env.require_control_room(realm, &sizes, Purpose::Drop)?;
                self.env.charge_ingress(realm, &sizes);
                Ok(())
            });
            if let Err(refusal) = charged {
                return self.drop_stored(ticket, group, Err(refusal), fx);
            }
        }
        let batch = ControlBatch {
            writes: commit.writes,
            ..ControlBatch::default()
        };
        let request = Request::Commit(commit.partition, commit.generation, batch);
        self.pending
            .submit(&mut self.realms, request, fx, move |weald, answer, fx| {
                weald.drop_stored(ticket, group, Ok(answer), fx)
            });
    }

    /// Makes the commits that DROPs have just asked for, answers those that have ended, and resumes those that have waited
    /// for them.
    pub(crate) fn answer_drops(&mut self, fx: &mut dyn Effects) {
        while let Some(commit) = self.log.drops.commits.pop_front() {
            self.commit_anchors(commit, fx);
        }
        while let Some(Ended { waiting, answer }) = self.log.drops.ended.pop_front() {
            self.retry.extend(waiting);
            match answer {
                Some((conn, Ok(response))) => self.answered(conn, drops::frame(&response), fx),
                Some((conn, Err(refusal))) => self.answered_refusal(conn, refusal, fx),
                None => {}
            }
        }
    }
}
