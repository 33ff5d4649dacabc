//! Checks SEND, HANDSHAKE, SUB, RECON and DROP against their session, hands them to the [`Log`], and acts on what it
//! returns.

use super::incoming::{Incoming, Unserved};
use crate::core::outbox::Outbound;
use crate::core::refusal_log::FIXED;
use crate::core::{Answer, Cause, ConnId, Effects, Request, RequestId};
use crate::weald::connection::{Computation, Search, Waiting};
use crate::weald::ids::GroupIdx;
use crate::weald::limits::{GROUPS_PER_CONNECTION, STALL_MS, SUB_PER_MINUTE};
use crate::weald::log::drops::{AnchorCommit, Ended, Ending};
use crate::weald::log::indexes::FinishedRead;
use crate::weald::log::ingest::Acknowledge;
use crate::weald::log::reconcile::Reconciled;
use crate::weald::log::replay::{Replayed, Wanted};
use crate::weald::log::{Log, drops};
use crate::weald::metrics::Limit;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::footprint::Sizes;
use crate::weald::refusal::{FrameTag, Refusal};
use crate::weald::{Weald, message};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::control::ControlBatch;
use drover_storage::ids::Fault;
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_wire::id::GroupId;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::Code;
use drover_wire::weald::map::{ListAnswering, Span};
use drover_wire::weald::recon::Answering;
use drover_wire::weald::{drop, recon};

/// Handles SEND. The order of the checks, here and in `accept_envelope`, determines which error is returned.
pub(super) fn send(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    bytes: &[u8],
    fx: &mut dyn Effects,
) -> Result<Acknowledge, Unserved> {
    let seen_before = charge_send(incoming)?;
    let envelope = Envelope::decode(bytes).map_err(|e| Refusal::of(e.refusal, Cause::EnvelopeMalformed))?;
    accept_envelope(incoming, log, &envelope, seen_before, fx)
}

/// Counts a SEND against the device's frames per minute, before its envelope is decoded. Returns `true`, and counts
/// nothing, if the frame was counted earlier and is being dispatched again after a wait.
pub(super) fn charge_send(incoming: &mut Incoming<'_>) -> Result<bool, Refusal> {
    let env = incoming.env;
    let realm_idx = incoming.session.realm;

    let seen_before = std::mem::replace(&mut incoming.session.charged, true);
    if !seen_before
        && let Some(device) = incoming.device()
        && let Err(refusal) = device.charge_frame(&env.config, env.now.wall)
    {
        env.reached(realm_idx, Limit::SendFrames);
        return Err(refusal);
    }
    Ok(seen_before)
}

/// Counts a decoded envelope against the device's bytes per minute, and passes it to the log for the next commit.
pub(super) fn accept_envelope(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    envelope: &Envelope<'_>,
    seen_before: bool,
    fx: &mut dyn Effects,
) -> Result<Acknowledge, Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let realm_idx = incoming.session.realm;

    // A frame that is being dispatched again after a wait was charged the first time.
    if !seen_before
        && let Some(device) = incoming.device()
        && let Err(refusal) = device.charge_bytes(envelope.ct.len() as u64, &env.config, env.now.wall)
    {
        env.reached(realm_idx, Limit::SendBytes);
        return Err(refusal.into());
    }

    let group = incoming.authorize_or_wait(&envelope.group, &mut log.groups)?;
    Ok(log.accept_envelope(&mut incoming.member()?, group, envelope, message, env, fx)?)
}

/// Handles HANDSHAKE.
pub(super) fn handshake(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    group: GroupId,
    body: &[u8],
    fx: &mut dyn Effects,
) -> Result<Acknowledge, Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let group = incoming.authorize_or_wait(&group, &mut log.groups)?;
    Ok(log.handshake(&mut incoming.member()?, group, body, message, env, fx)?)
}

/// Checks a SUB, and returns its group's index. The frame is made to wait until it is known which workspace owns the
/// group, and the highest sequence numbers of the group's envelopes and handshakes are in memory.
fn check_sub(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    group: GroupId,
    fx: &mut dyn Effects,
) -> Result<GroupIdx, Unserved> {
    let Incoming { message, env, .. } = *incoming;

    let known = log.groups.find(&group);
    let subscribed = &incoming.session.subscribed;
    if subscribed.len() >= GROUPS_PER_CONNECTION
        && known.is_none_or(|group_idx| !subscribed.contains(&group_idx))
    {
        env.log_limit("connection_groups", FIXED); // no setting raises this limit
        return Err(Refusal::number(
            Code::RateLimited,
            GROUPS_PER_CONNECTION as u64,
            Cause::TooManyGroups,
        )
        .into());
    }
    incoming.charge_frame(|b| &mut b.sub, SUB_PER_MINUTE)?;
    // If this node's lease in the cluster is overdue, another node may own the workspace by now.
    if env.is_lease_overdue() {
        return Err(Refusal::LAPSED.into());
    }

    let group_idx = incoming.authorize_or_wait(&group, &mut log.groups)?;
    let member = &mut incoming.member()?;
    // If a head is not in memory, `has_head` requests it from the store and parks the frame.
    if !log.has_head(member, group_idx, Kind::ENVELOPES, message, env, fx)
        || !log.has_head(member, group_idx, Kind::HANDSHAKES, message, env, fx)
    {
        return Err(Unserved::Parked);
    }
    Ok(group_idx)
}

/// Handles RECON with a payload of ranges.
pub(super) fn recon(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    group: GroupId,
    payload: &[u8],
    fx: &mut dyn Effects,
) -> Result<Reconciled, Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let group = incoming.authorize_or_wait(&group, &mut log.groups)?;
    let ranges = recon::decode(payload).map_err(Refusal::undecodable)?;
    let begin = |head, sends| Computation::Payload(Answering::up_to(head, ranges, sends));
    Ok(log.begin_recon(&mut incoming.member()?, group, message, env, fx, begin))
}

/// Handles a RECON with a list of fingerprints, which only frames encoded as CBOR maps can carry
/// (docs/reference/map-form.md).
pub(super) fn recon_list(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    group: GroupId,
    spans: Vec<Span>,
    fx: &mut dyn Effects,
) -> Result<Reconciled, Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let group = incoming.authorize_or_wait(&group, &mut log.groups)?;
    let begin = |head, sends| Computation::List(ListAnswering::up_to(head, spans, sends));
    Ok(log.begin_recon(&mut incoming.member()?, group, message, env, fx, begin))
}

/// Handles DROP. Returns the reply if it is decided at once.
pub(super) fn drop_below(
    incoming: &mut Incoming<'_>,
    log: &mut Log,
    payload: &[u8],
    fx: &mut dyn Effects,
) -> Result<Option<Outbound>, Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let request = drop::Request::decode(payload).map_err(Refusal::undecodable)?;
    let group = incoming.authorize_or_wait(&request.group, &mut log.groups)?;

    let verdict = log.drop_below(&mut incoming.member()?, group, &request, message, env, fx);
    if verdict.is_some() {
        fx.refused(incoming.conn, FrameTag::DROP.declined(Cause::DropRefused));
    }
    Ok(verdict.map(|verdict| drops::frame(&drop::Response::Against(verdict))))
}

impl Weald {
    /// Subscribes and starts the replay.
    pub(super) fn begin_sub(
        &mut self,
        conn: ConnId,
        group: GroupId,
        wanted: Wanted,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Unserved> {
        let realms = &mut self.realms;
        let tenants = &mut self.tenants;
        let log = &mut self.log;
        let incoming = &mut self
            .sessions
            .incoming(conn, message, realms, tenants, &self.env)?;
        let group_idx = check_sub(incoming, log, group, fx)?;

        // A session that encodes frames as CBOR maps gets no SUB_ACK, since that encoding has none. It gets no group
        // stream either, because such a stream begins with a SUB_ACK.
        if !incoming.session.map {
            // The protocol prescribes the larger of the head and the client's cursor (docs/protocol/session.md).
            let ack = message::sub_ack(group, log.groups[group_idx].head().max(wanted.from_seq));
            // On a connection with streams, the client gets the SUB_ACK twice: as the reply, and as the first frame of
            // the group's stream.
            fx.open_stream(conn, group_idx.stream_number(), group.0, ack.clone());
            self.reply(conn, ack, fx);
        }

        if let Some((mut member, log, _)) = self.member(conn) {
            log.subscribe(&mut member, group_idx, wanted);
        }
        self.advance_replay(conn, fx);
        Ok(())
    }

    /// Continues a connection's replay. Called when the replay begins, and when the outbox has room.
    pub(crate) fn advance_replay(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        if let Some((mut member, log, env)) = self.member(conn) {
            let replayed = log.advance_replay(&mut member, env, fx);
            self.replayed(conn, replayed, fx);
        }
    }

    /// Passes a page that the store has read to the connection's replay.
    pub(crate) fn replay_read(
        &mut self,
        conn: ConnId,
        result: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        if let Some((mut member, log, env)) = self.member(conn) {
            let replayed = log.replay_read(&mut member, result, env, fx);
            self.replayed(conn, replayed, fx);
        }
    }

    /// Acts on a replay's progress. A SUB in the CBOR map encoding can name several groups, so when the replay has
    /// ended, the next of them is subscribed.
    fn replayed(&mut self, conn: ConnId, replayed: Replayed, fx: &mut dyn Effects) {
        let (group, needs_recon) = match replayed {
            Replayed::Waiting => return,
            Replayed::Stalled => {
                self.sessions.arm(conn, self.env.now.mono + STALL_MS);
                return;
            }
            Replayed::Ended { group, needs_recon } => (group, needs_recon),
            Replayed::Failed(group) => {
                self.refuse(conn, Refusal::STORE_UNAVAILABLE, fx);
                (group, false)
            }
        };

        if let Some((mut member, log, env)) = self.member(conn) {
            log.end_replay(&mut member, group, needs_recon, env, fx);
        }
        self.next_sub(conn, &Bytes::new(), fx);
        self.sessions.update_flow(conn, fx);
    }

    /// Computes one step of the next RECON answer in the queue of unfinished ones.
    pub(crate) fn continue_recon(&mut self, fx: &mut dyn Effects) {
        while let Some((_, conn)) = self.log.answering.pop() {
            let Some((mut member, log, env)) = self.member(conn) else {
                continue;
            };
            match std::mem::take(&mut member.session.waiting) {
                Waiting::ReconJob(job) => {
                    let reconciled = log.step_recon(&mut member, job, env.config.recon_piece_items, env, fx);
                    self.reconciled(conn, reconciled, fx);
                    return;
                }
                other => member.session.waiting = other,
            }
        }
    }

    /// Passes a page that the store has read to the connection's RECON round.
    pub(crate) fn recon_read(
        &mut self,
        conn: ConnId,
        result: Result<Vec<Record>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        if let Some((mut member, log, env)) = self.member(conn) {
            let reconciled = log.recon_read(&mut member, result, env, fx);
            self.reconciled(conn, reconciled, fx);
        }
    }

    /// Sends a RECON round's answer or error, if the round has ended.
    pub(super) fn reconciled(&mut self, conn: ConnId, reconciled: Reconciled, fx: &mut dyn Effects) {
        match reconciled {
            Reconciled::Waiting => {}
            Reconciled::Answer(group, out) => self.answered_on(conn, Some(group), out, fx),
            Reconciled::Failed => self.answered_refusal(conn, Refusal::STORE_UNAVAILABLE, fx),
        }
    }

    /// Resumes the frames and RECON answers that have waited for an index read.
    pub(crate) fn index_read(
        &mut self,
        request_id: RequestId,
        group: GroupIdx,
        answer: Answer,
        fx: &mut dyn Effects,
    ) {
        // This raises the estimate of the indexes' memory, and evicts pages if it is over budget.
        if let Answer::Index(Ok(entries)) = &answer {
            self.log
                .indexes_grew(entries.len(), &self.sessions.table, &self.env, fx);
        }

        let realm_idx = self.log.groups[group].realm;
        let realm = self.realms.get(realm_idx);
        // A realm that was restored by an import numbers its new envelopes from `first_seq`. If the realm has left
        // memory, the log has forgotten the read and does not use the value.
        let restored_seq = realm.map_or(0, |realm| realm.first_seq);
        let Some(FinishedRead {
            waiters,
            has_succeeded,
        }) = self
            .log
            .index_read(request_id, group, answer, restored_seq, &self.env, fx)
        else {
            return;
        };

        for conn in waiters {
            match self.sessions.get(conn).map(|session| &session.waiting) {
                Some(Waiting::Parked(_)) if has_succeeded => self.sessions.retry.push(conn),
                Some(Waiting::ReconJob(_)) if has_succeeded => self.log.answering.push(realm_idx, conn),
                Some(Waiting::Parked(_) | Waiting::ReconJob(_)) => {
                    self.answered_refusal(conn, Refusal::STORE_UNAVAILABLE, fx)
                }
                _ => {}
            }
        }
    }

    /// Resumes the frame that has waited for a search of the id files.
    pub(crate) fn files_searched(
        &mut self,
        conn: ConnId,
        request_id: RequestId,
        results: impl Iterator<Item = (Search, Result<Vec<u64>, Fault>)>,
        fx: &mut dyn Effects,
    ) {
        if let Some((mut member, log, env)) = self.member(conn)
            && log.files_searched(&mut member, request_id, results, env, fx)
        {
            self.sessions.retry.push(conn);
        }
    }

    /// Passes the store's answer to a running DROP, and acts on what follows from it.
    pub(crate) fn drop_stored(
        &mut self,
        request_id: RequestId,
        group: GroupIdx,
        answer: Result<Answer, Refusal>,
        fx: &mut dyn Effects,
    ) {
        self.log.drop_stored(request_id, group, answer, &self.env, fx);
        self.answer_drops(fx);
    }

    /// Submits a DROP's commit of its checkpoint and anchors (the envelopes to keep) to the store. A commit that adds
    /// records is first checked and counted against the workspace's limits. `drop_stored` gets the outcome, whether
    /// that is the store's answer or a refusal.
    fn commit_anchors(&mut self, commit: AnchorCommit, fx: &mut dyn Effects) {
        let AnchorCommit {
            request_id, group, ..
        } = commit;
        let realm_idx = self.log.groups[group].realm;

        // The checkpoint and anchors that a DROP adds count against the limit on control records, so the size of the
        // workspace's existing control records has to be measured first.
        if commit.adds && self.realms.needs_census(realm_idx) {
            self.after_census(realm_idx, fx, move |weald, is_counted, fx| {
                if is_counted {
                    weald.commit_anchors(commit, fx);
                } else {
                    weald.drop_stored(request_id, group, Err(Refusal::STORE_UNAVAILABLE), fx);
                }
            });
            return;
        }

        if commit.adds {
            let sizes = Sizes::of(&commit.partition, &commit.writes);
            // The limits of a realm that has left memory cannot be checked, so the client has to retry.
            let Some(realm) = self.realms.get_mut(realm_idx) else {
                self.drop_stored(request_id, group, Err(Refusal::STORE_UNAVAILABLE), fx);
                return;
            };
            if let Err(refusal) = self.env.require_control_room(realm, &sizes, Purpose::Drop) {
                self.drop_stored(request_id, group, Err(refusal), fx);
                return;
            }
            self.env.charge_ingress(realm, &sizes);
        }

        let batch = ControlBatch {
            writes: commit.writes,
            ..ControlBatch::default()
        };
        let request = Request::Commit(commit.partition, commit.generation, batch);
        self.pending
            .submit(&mut self.realms, request, fx, move |weald, answer, fx| {
                weald.drop_stored(request_id, group, Ok(answer), fx)
            });
    }

    /// Submits the commits that DROPs have just asked for, and answers the DROPs that have ended. Connections whose own
    /// DROP has waited for an ended DROP are resumed.
    pub(crate) fn answer_drops(&mut self, fx: &mut dyn Effects) {
        while let Some(commit) = self.log.drops.commits.pop_front() {
            self.commit_anchors(commit, fx);
        }

        while let Some(Ended {
            waiting,
            conn,
            ending,
        }) = self.log.drops.ended.pop_front()
        {
            self.sessions.retry.extend(waiting);
            match ending {
                Ending::Ran(response) => self.answered(conn, drops::frame(&response), fx),
                Ending::Refused(refusal) => self.answered_refusal(conn, refusal, fx),
                Ending::Incomplete {
                    realm,
                    named,
                    missing,
                } => {
                    // The checkpoint or a snapshot is not stored yet, perhaps because the log is full. Only a DROP can
                    // shrink the log, so these envelopes may exceed its limit when the client sends them.
                    if let Some(realm) = self.realms.get_mut(realm) {
                        realm.allowances.announced = named;
                    }
                    let response = drop::Response::Against(drop::Verdict::IncompleteManifest(missing));
                    let request = FrameTag::DROP.declined(Cause::DropRefused);
                    self.declined(conn, drops::frame(&response), request, fx);
                }
                Ending::Again(message) => {
                    if let Some(session) = self.sessions.get_mut(conn)
                        && matches!(session.waiting, Waiting::Working)
                    {
                        session.park(&message);
                        self.sessions.retry.push(conn);
                    }
                }
                Ending::Abandoned => {}
            }
        }
    }
}
