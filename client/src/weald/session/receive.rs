//! What a session does with a received frame: it settles the request that the frame answers or refuses, and passes
//! deliveries on to their group.

use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};

use super::group::{Group, Offer, Operation};
use super::ledger::{Due, Refused, Settled};
use super::outbox::{Content, Reaction, Write, reaction};
use super::{BARRIER_VERSION, Leave, LivePause, Session};
use crate::error::{Error, Refusal};
use crate::limits::CONNECT_GROUPS_MAX;
use crate::weald::connection::{Incoming, refusal};
use crate::weald::envelope::SealedEnvelope;
use crate::weald::events::Event;

/// The tag of WAKE frames.
const WAKE: u8 = 25;

impl Session {
    /// Processes one received message.
    pub(crate) fn receive(&mut self, incoming: &Incoming, now: Instant) -> Result<(), Leave> {
        match incoming.frame()? {
            Frame::Push { envelope } => {
                // An envelope that does not decode, or whose hash is wrong, is skipped. Reconnecting would not help,
                // since the relay would send it again.
                if let Ok(envelope) = SealedEnvelope::from_push(&incoming.share(envelope))
                    && let Some(group) = self.groups.get_mut(&envelope.group())
                {
                    let is_own = self.outbox.awaits_ack(envelope.hash());
                    group.push(envelope, is_own, &self.store)?;
                }
            }
            Frame::SendAck { hash, seq } => self.on_send_ack(hash, seq, now)?,
            Frame::Handshake { group, seq, message } => {
                self.on_handshake(group, seq, incoming.share(message), now)?;
            }
            Frame::SubAck { group, head_seq } => self.on_sub_ack(group, head_seq, now)?,
            Frame::Recon { group, payload } => self.on_recon(group, payload, now)?,
            // A WAKE query is always answered, and in order, so the session sends its own to learn that the relay has
            // handled the frames before it. Such an answer has no caller waiting for it.
            Frame::Wake(Wake::Capability { .. }) => self.on_wake_capability(incoming, now)?,
            Frame::Live { group, epoch, ct } => {
                if let Some(group) = self.groups.get_mut(&group) {
                    group.unstored(Event::Live {
                        epoch,
                        ct: incoming.share(ct),
                    });
                }
            }
            Frame::Call {
                call_id,
                group,
                epoch,
                kind,
                body,
            } => {
                if let Some(group) = self.groups.get_mut(&group) {
                    group.unstored(Event::Call {
                        call_id,
                        epoch,
                        kind,
                        body: incoming.share(body),
                    });
                }
            }
            // CALL frames reach every subscriber, but audio is for those who have joined the call, which `Call` does on
            // a connection of its own.
            Frame::Media { .. } => {}
            Frame::Error { .. } => {
                // `refusal` returns `Some` for every ERROR frame.
                if let Some(refusal) = refusal(incoming) {
                    self.on_error(refusal, now)?;
                }
            }
            Frame::Bye { .. } => return Err(Error::Closed { code: None }.into()),
            other => {
                let answer_tag = other.tag();
                let is_answered = |due: &Due| matches!(due, Due::Request { tag, .. } if *tag == answer_tag);
                let Some(Due::Request { done, .. }) = self.settle(is_answered, now)? else {
                    return Err(Error::Protocol("answer without a request").into());
                };
                let _ = done.send(Ok(incoming.clone()));
            }
        }
        Ok(())
    }

    /// Handles a SUB_ACK. If it answers no SUB, the relay is announcing that it has skipped envelopes because this
    /// client read too slowly.
    fn on_sub_ack(&mut self, id: GroupId, head_seq: u64, now: Instant) -> Result<(), Leave> {
        let barriers = self.version.is_some_and(|version| version >= BARRIER_VERSION);
        let answered = self
            .settle(|due| matches!(due, Due::Sub(asked) if *asked == id), now)?
            .is_some();
        if answered {
            self.subscribed.insert(id);
        }

        if let Some(group) = self.groups.get_mut(&id) {
            if self.group_streams && !answered {
                group.stream_was_reset()?;
            }
            group.sub_ack(answered, head_seq, barriers, &self.store);
        }
        Ok(())
    }

    fn on_recon(&mut self, id: GroupId, payload: &[u8], now: Instant) -> Result<(), Leave> {
        // Answers are matched to the requests in flight by their order. If each group has its own QUIC stream, this
        // answer may arrive out of that order, so it is not matched here. `pass_recon` removes the RECON from the
        // requests in flight instead, when the WAKE query that follows each RECON as a marker is answered.
        if !self.group_streams {
            self.settle(|due| matches!(due, Due::Recon(asked) if *asked == id), now)?
                .ok_or(Error::Protocol("RECON not asked for"))?;
        }

        let ranges =
            drover_wire::weald::recon::decode(payload).map_err(|_| Error::Protocol("undecodable RECON"))?;
        if let Some(group) = self.groups.get_mut(&id)
            && let Some(next_round) = group.recon_answer(ranges, &self.store)
        {
            self.rounds.push_back((group.id, next_round));
        }
        Ok(())
    }

    /// Handles the answer to a WAKE query. The query may have marked the end of a replay (`Due::Barrier`), served to
    /// attribute an ERROR (`Due::Fence`), or been a caller's own request.
    fn on_wake_capability(&mut self, incoming: &Incoming, now: Instant) -> Result<(), Leave> {
        if self.group_streams {
            self.ledger.pass_recon();
        }

        let is_query =
            |due: &Due| matches!(due, Due::Barrier(_) | Due::Fence | Due::Request { tag: WAKE, .. });
        match self.settle(is_query, now)? {
            Some(Due::Barrier(id)) => {
                if let Some(group) = self.groups.get_mut(&id) {
                    group.replayed(self.group_streams, &self.store);
                }
            }
            Some(Due::Request { done, .. }) => {
                let _ = done.send(Ok(incoming.clone()));
            }
            // An answer that matches no query is not an error. If a replay fails, the ledger attributes the ERROR to
            // the WAKE query that marks the replay's end, and removes that query. The relay still answers it later.
            _ => {}
        }
        Ok(())
    }

    /// Removes from the ledger the request that an answer belongs to, and returns it. Also handles the earlier requests
    /// that the answer shows to have been refused.
    fn settle(&mut self, hit: impl Fn(&Due) -> bool, now: Instant) -> Result<Option<Due>, Leave> {
        let settled = self.ledger.settle(hit);
        self.apply_settled(settled, now)
    }

    /// Like [`Session::settle`], for the acknowledgement of a write. The acknowledgement belongs to the oldest write in
    /// flight for which `is_answered` returns `true`.
    fn settle_write(
        &mut self,
        is_answered: impl Fn(&Write) -> bool,
        now: Instant,
    ) -> Result<Option<Due>, Leave> {
        let outbox = &self.outbox;
        let hit = |due: &Due| matches!(due, Due::Write(id) if outbox.get(*id).is_some_and(&is_answered));
        let settled = self.ledger.settle(hit);
        self.apply_settled(settled, now)
    }

    /// Returns the answered request. Answers come in order, so any earlier request that is still unanswered is handled
    /// as refused.
    fn apply_settled(&mut self, settled: Settled, now: Instant) -> Result<Option<Due>, Leave> {
        match settled {
            Settled::Hit(due, refused) => {
                for (due, refusal) in refused {
                    self.request_refused(due, refusal, now)?;
                }
                Ok(Some(due))
            }
            Settled::Unsolicited => Ok(None),
        }
    }

    fn on_send_ack(&mut self, hash: Hash, seq: u64, now: Instant) -> Result<(), Leave> {
        let due = self.settle_write(|write| write.is_envelope(hash), now)?;
        let Some(Due::Write(id)) = due else {
            return Err(Error::Protocol("SEND_ACK without a SEND").into());
        };
        // `settle_write` has just found this write in the outbox, so it is there.
        let Some(write) = self.outbox.take(id) else {
            return Ok(());
        };
        // Any accepted write resets the outbox's backoff.
        self.outbox.accepted();

        // The relay does not push a new envelope to its writer, so it is stored now.
        if let Content::Envelope(envelope) = &write.content {
            self.store.put(envelope.clone().with_seq(seq))?;
        }
        if let Some(group) = self.groups.get_mut(&write.group) {
            group.acknowledged(seq);
        }

        self.report_to_reconciliation(&write, Offer::Accepted);
        write.settle(Ok(seq));
        Ok(())
    }

    /// Handles a HANDSHAKE. The relay uses the same frame to deliver a message and to acknowledge one. It counts as an
    /// acknowledgement if this client has that message in flight.
    fn on_handshake(&mut self, id: GroupId, seq: u64, message: Bytes, now: Instant) -> Result<(), Leave> {
        let is_answered = |write: &Write| {
            write.group == id && matches!(&write.content, Content::Handshake(own) if *own == message)
        };
        let due = self.settle_write(is_answered, now)?;
        if let Some(Due::Write(number)) = due
            && let Some(write) = self.outbox.take(number)
        {
            self.outbox.accepted();
            write.settle(Ok(seq));
        }

        if let Some(group) = self.groups.get_mut(&id) {
            group.handshake(seq, message, now);
        }
        Ok(())
    }

    /// Tells the reconciliation that sent `write`, if one did, whether the relay has accepted or finally refused the
    /// envelope.
    fn report_to_reconciliation(&mut self, write: &Write, offer: Offer) {
        if let Some(hash) = write.offered()
            && let Some(group) = self.groups.get_mut(&write.group)
        {
            group.offer_settled(hash, offer, &self.store);
        }
    }

    // -- refusals

    /// Handles an ERROR frame.
    fn on_error(&mut self, refusal: Refusal, now: Instant) -> Result<(), Leave> {
        if refusal.code == Code::Failover {
            // The error concerns the connection, not a request. A close follows, and everything is resent. The
            // interval is kept even if it is 0, because it replaces the usual backoff.
            self.retry_after_s = Some(refusal.retry_after_s);
            return Ok(());
        }

        match self.ledger.refuse(&refusal) {
            Refused::Request(due) => self.request_refused(due, refusal, now),
            // The ERROR is attributed to a LIVE frame (a beat), so LIVE frames pause for at least a second.
            Refused::Beat { fence } => {
                let until = match refusal.code {
                    // The relay has LIVE disabled, so the pause does not end.
                    Code::ProtocolUnsupported => None,
                    _ => Some(now + Duration::from_secs(u64::from(refusal.retry_after_s).max(1))),
                };
                self.live_pause = Some(LivePause { until, refusal });

                // `fence` is set if the ERROR may refuse a later request instead. A WAKE query settles that: if it is
                // answered before that request, the request was refused. Before `BARRIER_VERSION` there is no WAKE, so
                // the client has to reconnect.
                if fence {
                    if self.version.is_none_or(|version| version < BARRIER_VERSION) {
                        return Err(Error::Protocol("refusal of an unknown frame").into());
                    }
                    self.fence_wanted = true;
                }
                Ok(())
            }
            // No request is in flight, so the ERROR reports that a deadline of the connection has passed. The relay
            // closes the connection next, and its retry interval is kept for the reconnect. An interval of 0 means that
            // it named none.
            Refused::Nobody => {
                self.retry_after_s = Some(refusal.retry_after_s).filter(|seconds| *seconds > 0);
                Ok(())
            }
        }
    }

    /// Handles the refusal of one request.
    fn request_refused(&mut self, due: Due, refusal: Refusal, now: Instant) -> Result<(), Leave> {
        match due {
            Due::Write(id) => self.write_refused(id, refusal, now),
            Due::Sub(id) => self.sub_refused(id, refusal, now),
            Due::Recon(id) => self.group_refused(id, refusal, Operation::Recon, now),
            // The WAKE query that marks the end of a SUB's replay is never refused itself. An ERROR before its answer
            // means that the relay's store failed during the replay, so it counts against the SUB.
            Due::Barrier(id) => self.group_refused(id, refusal, Operation::Sub, now),
            Due::Request { done, .. } => {
                let _ = done.send(Err(Error::Refused(refusal)));
                Ok(())
            }
            Due::Fence | Due::Beat => Ok(()),
        }
    }

    /// Handles the relay's refusal of a write: schedules another attempt, or fails the write.
    fn write_refused(&mut self, id: u64, refusal: Refusal, now: Instant) -> Result<(), Leave> {
        let Some(group) = self.outbox.get(id).map(|write| write.group) else {
            return Ok(());
        };
        match reaction(&refusal) {
            Reaction::Again => self.outbox.again(id, Some(&refusal), now),
            Reaction::NameGroup if self.try_add_to_next_connect(group) => {
                self.outbox.again(id, None, now);
                return Err(Leave::NameGroups);
            }
            Reaction::NameGroup | Reaction::Fail => {
                if let Some(write) = self.outbox.take(id) {
                    self.report_to_reconciliation(&write, Offer::Refused);
                    write.settle(Err(Error::Refused(refusal)));
                }
            }
        }
        Ok(())
    }

    /// Handles the relay's refusal of a SUB. Two causes are peculiar to SUB, and the client can remove both.
    fn sub_refused(&mut self, id: GroupId, refusal: Refusal, now: Instant) -> Result<(), Leave> {
        // The wire has no unsubscribe, so a subscription that the app has dropped counts against the limit on groups
        // until the connection ends.
        let is_wanted = |id| self.groups.get(id).is_some_and(Group::is_wanted);
        let has_dropped_groups = !self.subscribed.iter().all(is_wanted);
        if refusal.names_group_limit() && has_dropped_groups {
            return Err(Leave::FreeGroups);
        }

        // A SUB that resumes the handshake messages has a third field, which is Drover's extension. A relay without it
        // cannot decode the frame and answers `NoncanonicalCbor`, so the client asks again with a plain SUB.
        if refusal.code == Code::NoncanonicalCbor
            && let Some(group) = self.groups.get_mut(&id)
            && group.may_resume
        {
            group.stop_resuming();
            return Ok(());
        }

        self.group_refused(id, refusal, Operation::Sub, now)
    }

    /// Handles the relay's refusal of a SUB or a RECON: schedules another attempt, or gives the group up.
    fn group_refused(
        &mut self,
        id: GroupId,
        refusal: Refusal,
        operation: Operation,
        now: Instant,
    ) -> Result<(), Leave> {
        // `NameGroup` means that the relay does not know the group, which listing it in a new CONNECT creates. If that
        // has been tried, or too many groups are waiting for it, the refusal is final.
        let verdict = match reaction(&refusal) {
            Reaction::NameGroup if self.try_add_to_next_connect(id) => Reaction::NameGroup,
            Reaction::NameGroup => Reaction::Fail,
            verdict => verdict,
        };

        let Some(group) = self.groups.get_mut(&id) else {
            return Ok(());
        };
        match verdict {
            Reaction::Again => group.wait(Some(&refusal), operation, now),
            Reaction::NameGroup => {
                // The error makes the driver reconnect. That removes the cause, so no retry interval is passed on.
                group.wait(None, operation, now);
                return Err(Leave::NameGroups);
            }
            // A denial, or a defect on either side that reconnecting will not fix.
            Reaction::Fail => {
                group.fail(Error::Refused(refusal));
                self.groups.remove(&id);
                self.store.forget_unread(id);
            }
        }
        Ok(())
    }

    /// Adds a group to the next CONNECT. Returns `false`, and adds nothing, if this connection's CONNECT already listed
    /// the group or if too many groups are waiting to be listed.
    fn try_add_to_next_connect(&mut self, group: GroupId) -> bool {
        if self.named.contains(&group) || self.fresh.len() >= CONNECT_GROUPS_MAX / 2 {
            return false;
        }
        if !self.fresh.contains(&group) {
            self.fresh.push(group);
        }
        true
    }
}
