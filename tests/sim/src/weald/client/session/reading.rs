//! A client's input. Every frame is checked against the expected answer and reported to the model.
//!
//! `Session::due` lists the expected answers in order. A replay and a burst of CALL and MEDIA have no closing answer,
//! so the session follows them with a WAKE query, whose answer marks their end (`Due::Replayed` and `Due::Said`). An
//! acknowledged SEND or SUB *proves* that the connection may use the group. The *map form* is the alternative encoding
//! of frames as CBOR maps (docs/reference/map-form.md).

use super::held::Reconciling;
use super::{Due, LISTS_MAX, Notice, Session, State};
use crate::weald::Environment;
use crate::weald::model::{Subscription, envelopes, handshakes};
use bytes::Bytes;
use drover_client::recon::Next;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::{Class, Code};
use drover_wire::weald::frame::{Frame, Wake};
use drover_wire::weald::map::{self, MapFrame, Span};
use drover_wire::weald::recon;

/// The lowest protocol version that receives CALL and MEDIA.
const CALLS_VERSION_MIN: u16 = 3;
/// The pause before a write that was refused for a quota is sent again. If it is too short, the write is merely refused
/// once more.
const QUOTA_PAUSE_US: u64 = 20_000_000;

impl Session {
    /// Handles one message from the current connection, `self.line`.
    pub fn receive(&mut self, message: &Bytes, out: &mut Environment) {
        self.waits_since_us = out.host.now_us();
        if map::is_map(message) {
            self.receive_map(message, out);
            return;
        }

        let frame = match Frame::decode(message) {
            Ok(frame) => frame,
            Err(error) => {
                out.model
                    .fail("what is sent decodes", || format!("{}: {error:?}", self.name));
                return;
            }
        };

        match (frame, self.due.front()) {
            (Frame::ConnectAck { .. }, Some(Due::Connect)) => {}
            (Frame::AuthChallenge { challenge }, Some(Due::Connect)) => {
                self.due.pop_front();
                self.state = State::Authenticating;
                let auth = Frame::Auth {
                    device_key: self.identity.public(),
                    signature: self.identity.sign(challenge),
                };
                self.send_frame(&auth, Some(Due::Auth), out);
            }
            (Frame::AuthAck { .. }, Some(Due::Auth)) => {
                self.due.pop_front();
                self.state = State::Ready;
                self.refused = None;
                self.notices.push(Notice::Admitted);
            }
            (Frame::SendAck { hash, seq }, Some(Due::Send(group, id))) if hash == *id => {
                let group = *group;
                self.due.pop_front();
                self.unacked.remove(&hash);
                self.proved.insert(group);
                out.model.acknowledged(envelopes(group), seq, hash);
                if let Some(held) = self.held.get_mut(&group) {
                    held.insert(seq, hash);
                }
            }
            (Frame::Push { envelope }, _) => match Envelope::decode(envelope) {
                Ok(envelope) => self.pushed(&envelope, out),
                Err(_) => out.model.fail("what is sent decodes", || self.name.clone()),
            },
            (Frame::Handshake { group, seq, message }, _) => self.handshake_pushed(group, seq, message, out),
            (Frame::SubAck { group, head_seq }, _) => self.sub_acked(group, head_seq, out),
            (Frame::Wake(Wake::Capability { .. }), Some(Due::Replayed(group))) => {
                let group = *group;
                self.due.pop_front();
                if let Some(subscription) = self.held.get_mut(&group).and_then(|h| h.subscription.as_mut()) {
                    subscription.replayed(out.model);
                }
            }
            (Frame::Recon { group, payload }, Some(Due::Recon(asked))) if group == *asked => {
                self.due.pop_front();
                self.reconciling(group, payload, out);
            }
            (Frame::Wake(Wake::Capability { .. }), Some(Due::Said)) => {
                self.due.pop_front();
            }
            (Frame::Call { group, .. }, _) => {
                let asked = |due: &Due| matches!(due, Due::Sub { group: g, .. } if *g == group);
                let listens = self.held.get(&group).is_some_and(|h| h.subscription.is_some());
                let may_get_calls =
                    self.version >= CALLS_VERSION_MIN && (listens || self.due.iter().any(asked));
                if !may_get_calls {
                    out.model.fail("only what was asked for is delivered", || {
                        format!("{}: CALL in {group:?}", self.name)
                    });
                }
            }
            (Frame::Media { .. }, _) => {
                if let Some(line) = self.line {
                    out.model.calls.hears(line, self.version, &frame);
                }
            }
            (Frame::Live { group, ct, .. }, _) => {
                // `beats` holds the payloads of all LIVE frames sent so far.
                if !out.model.beats.contains(&(group, ct.to_vec())) {
                    out.model.fail("LIVE carries what was sent", || {
                        format!("{}: {group:?}", self.name)
                    });
                }
            }
            (Frame::Error { code, detail, .. }, _) => {
                // In this refusal of a WRAP, `detail` is the stored recovery wrap's epoch, which the model checks.
                if code == Code::WrapNotNewer
                    && let Some(line) = self.line
                {
                    let judged = out.model.wraps.refused(line, detail);
                    out.model.judge(judged);
                }
                self.refused_with(code, out);
            }
            (frame, Some(Due::Ask(_))) => {
                if let Some(Due::Ask(ask)) = self.due.pop_front() {
                    let mut bytes = Vec::new();
                    frame.encode(&mut bytes);
                    self.notices.push(Notice::Answered(ask, bytes.into()));
                }
            }
            // The relay sends BYE only in answer to a BYE, which no simulated client sends.
            (Frame::Bye { .. }, _) => {}
            (frame, due) => {
                let due = format!("{due:?}");
                out.model.fail("answers come in the order of the frames", || {
                    format!("{}: {} while {due} was due", self.name, frame.name())
                });
            }
        }
    }

    /// Handles one message in the map form.
    fn receive_map(&mut self, message: &Bytes, out: &mut Environment) {
        let frame = match MapFrame::decode(message) {
            Ok(frame) if self.map => frame,
            other => {
                let other = format!("{other:?}");
                out.model
                    .fail("what is sent decodes", || format!("{}: {other}", self.name));
                return;
            }
        };

        match (frame, self.due.front()) {
            // CONNECT is answered by a CONNECT and then an AUTH, whose `key` field holds the challenge. A second AUTH
            // acknowledges the client's proof.
            (MapFrame::Connect { .. }, Some(Due::Connect)) => {}
            (MapFrame::Auth { key: challenge, .. }, Some(Due::Connect)) => {
                self.due.pop_front();
                self.state = State::Authenticating;
                let auth = Frame::Auth {
                    device_key: self.identity.public(),
                    signature: self.identity.sign(challenge),
                };
                self.send_frame(&auth, Some(Due::Auth), out);
            }
            (MapFrame::Auth { .. }, Some(Due::Auth)) => {
                self.due.pop_front();
                self.state = State::Ready;
                self.refused = None;
                out.host.coverage.add("sessions in the map form", 1);
                self.notices.push(Notice::Admitted);
            }
            (MapFrame::Push(envelope), Some(Due::Send(group, id))) if envelope.hash == *id => {
                let group = *group;
                let id = *id;
                self.due.pop_front();
                let earlier = self.unacked.remove(&id).is_some_and(|write| write.earlier);
                self.proved.insert(group);
                // The acknowledgement carries the whole envelope, which must equal the stored one.
                out.model.same(&envelope);
                out.model.acknowledged(envelopes(group), envelope.seq, id);

                let Some(held) = self.held.get_mut(&group) else {
                    return;
                };
                held.insert(envelope.seq, id);
                if earlier && held.subscription.is_some() {
                    // The envelope was also sent on an earlier connection, so this PUSH may be a delivery to the
                    // subscription, with the acknowledgement still to come. The client cannot tell whether a second
                    // PUSH will follow, so it starts afresh on a new connection.
                    self.hang_up(out);
                }
            }
            (MapFrame::Push(envelope), _) => self.pushed(&envelope, out),
            (MapFrame::Recon { group, payload }, Some(Due::Recon(asked))) if group == *asked => {
                self.due.pop_front();
                self.reconciling(group, payload, out);
            }
            (MapFrame::ReconList { group, spans }, Some(Due::Recon(asked))) if group == *asked => {
                self.due.pop_front();
                self.listed(group, &spans, out);
            }
            (MapFrame::Error { code, .. }, _) => self.refused_with(code, out),
            (frame, due) => {
                let what = format!("{frame:?} while {due:?} was due");
                out.model.fail("answers come in the order of the frames", || {
                    format!("{}: {what}", self.name)
                });
            }
        }
    }

    /// Checks that a pushed envelope equals the stored one, matches its hash, keeps its sequence number and was asked
    /// for. Then adds it to what the client holds.
    fn pushed(&mut self, envelope: &Envelope<'_>, out: &mut Environment) {
        out.model.same(envelope);
        let group = envelope.group;
        let seq = envelope.seq;
        let id = envelope.content_hash();
        if id != envelope.hash {
            out.model.fail("what is pushed verifies", || {
                format!("{}: {group:?} {seq}", self.name)
            });
        }
        let stream = envelopes(group);
        out.model.number(stream, seq, id);

        let reconciling = self
            .due
            .iter()
            .any(|due| matches!(due, Due::Recon(g) if *g == group));
        let Some(held) = self.held.get_mut(&group) else {
            out.model
                .fail("only what was asked for is pushed", || self.name.clone());
            return;
        };

        match &mut held.subscription {
            // The order of a PUSH is not checked in two cases. During a reconciliation, it may be part of the relay's
            // answer. In the map form, a PUSH of the client's own envelope may be the acknowledgement of its SEND,
            // if the session has mistaken an earlier delivery of that envelope for the acknowledgement.
            Some(subscription) if reconciling || (self.map && self.sent_here.contains(&id)) => {
                subscription.pushed_meanwhile(seq);
            }
            Some(subscription) => subscription.pushed(seq, &self.sent_here, out.model),
            None if reconciling => {}
            None => out
                .model
                .fail("only what was asked for is pushed", || self.name.clone()),
        }
        held.insert(seq, id);
    }

    /// Handles a HANDSHAKE, which either acknowledges the client's own or delivers one to a subscription.
    fn handshake_pushed(&mut self, group: GroupId, seq: u64, message: &[u8], out: &mut Environment) {
        let id = Hash::of(&[&group.0, message]);
        out.model.number(handshakes(group), seq, id);
        self.check_handshake_order(group, seq, id, out);

        if matches!(self.due.front(), Some(Due::Handshake(g, due)) if *g == group && *due == id) {
            self.due.pop_front();
            self.unacked.remove(&id);
            out.model.acknowledged(handshakes(group), seq, id);
            return;
        }

        match self.held.get_mut(&group).and_then(|h| h.subscription.as_mut()) {
            Some(subscription) => subscription.handshake(seq, id, &self.sent_here, out.model),
            None => out
                .model
                .fail("only what was asked for is delivered", || self.name.clone()),
        }
    }

    /// Checks that a HANDSHAKE has a higher number than all of its group that have arrived on this connection. Only a
    /// replay, and the acknowledgement of a message that the relay had already, may go back.
    fn check_handshake_order(&mut self, group: GroupId, seq: u64, id: Hash, out: &mut Environment) {
        let may_go_back = if self.sent_here.contains(&id) {
            !self.new_handshakes.remove(&id)
        } else {
            self.due
                .iter()
                .any(|due| matches!(due, Due::Replayed(g) if *g == group))
        };

        let highest = self.highest_handshakes.entry(group).or_default();
        if seq < *highest && !may_go_back {
            out.model.fail("handshakes rise, acknowledgements included", || {
                format!("{}, {group:?}: handshake {seq} after {highest}", self.name)
            });
        }
        *highest = seq.max(*highest);
    }

    /// Handles a SUB_ACK. If its head is 0 and the group has a subscription, the frame announces that the relay has
    /// skipped envelopes. Otherwise it answers a SUB.
    fn sub_acked(&mut self, group: GroupId, head: u64, out: &mut Environment) {
        let Some(held) = self.held.get_mut(&group) else {
            return;
        };
        match (self.due.front(), &mut held.subscription) {
            (_, Some(subscription)) if head == 0 => {
                out.host.coverage.add("notices", 1);
                subscription.notice();
            }
            (Some(Due::Sub { group: g, from }), subscription) if *g == group => {
                // The new subscription replaces the old one. If the old one skipped envelopes, the client still has to
                // reconcile.
                held.behind |= subscription.as_ref().is_some_and(|s| s.behind);
                *subscription = Some(Subscription::new(group, *from, head, out.model));
                self.due.pop_front();
                self.proved.insert(group);
            }
            (due, _) => {
                let due = format!("{due:?}");
                out.model.fail("answers come in the order of the frames", || {
                    format!("{}: SUB_ACK {head} while {due} was due", self.name)
                });
            }
        }
    }

    /// Handles the relay's answer to a RECON payload, and sends the next round if one is needed.
    fn reconciling(&mut self, group: GroupId, payload: &[u8], out: &mut Environment) {
        let Some(held) = self.held.get_mut(&group) else {
            return;
        };
        // The relay answers in the form in which it was asked, so no other kind of reconciliation is expected here.
        // `owed` holds the envelopes that the client must have when the reconciliation ends.
        let Some((Reconciling::Payload(mut reconciler), owed)) = held.recon.take() else {
            return;
        };
        let Ok(ranges) = recon::decode(payload) else {
            out.model.fail("what is sent decodes", || self.name.clone());
            return;
        };

        let mut next = reconciler.answered(&held.items, ranges);
        if let Next::Offer(ids) = &next {
            // The relay lacks these envelopes. It acknowledged or delivered each, so the model checks that a DROP
            // covered them. Envelopes that arrived after the request are left out, because the answer could not know of
            // them.
            let lacking: Vec<Hash> = ids
                .iter()
                .filter(|id| !held.fresh.contains(*id))
                .copied()
                .collect();
            out.model.missing(group, &lacking);
            held.drop_envelopes(&lacking);
            next = reconciler.offered(&held.items);
        }

        match next {
            Next::Round(payload) => {
                held.recon = Some((Reconciling::Payload(reconciler), owed));
                held.fresh.clear();
                let frame = Frame::Recon {
                    group,
                    payload: &payload,
                };
                self.send_frame(&frame, Some(Due::Recon(group)), out);
            }
            Next::Done => held.mark_whole(group, &owed, out),
            Next::Offer(_) | Next::GiveUp => out
                .model
                .fail("reconciliation ends", || format!("{}: {group:?}", self.name)),
        }
    }

    /// Handles the answer to a RECON with a list of ranges (docs/reference/map-form.md). `theirs` holds the ranges in
    /// which the relay differed, with its fingerprints. The client asks again about those that still differ.
    fn listed(&mut self, group: GroupId, theirs: &[Span], out: &mut Environment) {
        let Some(held) = self.held.get_mut(&group) else {
            return;
        };
        let Some((Reconciling::Lists(round), owed)) = held.recon.take() else {
            return;
        };

        out.host.coverage.add("RECON lists", 1);
        let mut mine = held.spans(theirs.iter().map(|span| (span.lower, span.upper)));
        mine.retain(|span| !theirs.contains(span));
        if mine.is_empty() {
            held.mark_whole(group, &owed, out);
        } else if round < LISTS_MAX {
            held.recon = Some((Reconciling::Lists(round + 1), owed));
            self.ask_by_list(group, mine, out);
        } else {
            // The remaining differences may be envelopes that a DROP deleted and the client still holds. The lists of
            // ranges used so far (`Reconciling::Lists`) cannot name single envelopes, so switch to RECON payloads.
            self.ask_by_payload(group, owed, out);
        }
    }

    /// Handles an ERROR, which usually answers the oldest unanswered frame.
    fn refused_with(&mut self, code: Code, out: &mut Environment) {
        // The relay closes the connection after a `Failover` error, and `lost` cleans up then.
        if code == Code::Failover {
            out.host.coverage.add("failovers", 1);
            return;
        }

        // A burst of call frames ends with a WAKE query. This error refuses one of those frames, so keep waiting for the
        // query's answer. The model checks the refusal at the relay.
        if let Some(Due::Said) = self.due.front() {
            return;
        }

        // The store failed during a replay. The subscription continues.
        if let Some(Due::Replayed(group)) = self.due.front() {
            if self.map {
                // The map form has no SUB_ACK, so the error may also mean that the SUB was refused. The client cannot
                // tell whether it is subscribed, so it reconnects.
                self.hang_up(out);
                return;
            }
            if let Some(subscription) = self.held.get_mut(group).and_then(|h| h.subscription.as_mut()) {
                out.host.coverage.add("replays cut short", 1);
                // The rest of the replay is missing, so the error counts as the relay's notice of a gap. Reconciling
                // recovers the envelopes, but the handshakes take another SUB.
                subscription.notice();
                subscription.handshakes_cut = true;
            }
            return;
        }

        let pause = match code.class() {
            Class::Quota | Class::Limit => QUOTA_PAUSE_US,
            _ => out.host.rng.skewed(10_000, 2_000_000),
        };
        let not_before_us = out.host.now_us() + pause;
        match self.due.pop_front() {
            Some(Due::Send(_, id) | Due::Handshake(_, id)) => {
                // The write is sent again after the pause, once none of its copies is unanswered. `repeat_one` can put
                // several in flight.
                if let Some(write) = self.unacked.get_mut(&id) {
                    write.in_flight = write.in_flight.saturating_sub(1);
                    write.not_before_us = not_before_us;
                }
                if !matches!(code.class(), Class::Retry | Class::Quota) {
                    out.model
                        .fail("a valid SEND is accepted", || format!("{}: {code:?}", self.name));
                }
            }
            Some(Due::Connect | Due::Auth) => self.refused = Some(code),
            Some(Due::Sub { group, .. }) => {
                // The refused SUB started no subscription, so the client must reconcile. The WAKE query that followed
                // the SUB is still answered, so its `Due::Replayed` stays in the queue.
                if let Some(held) = self.held.get_mut(&group) {
                    held.behind = true;
                }
            }
            Some(Due::Recon(group)) => {
                if let Some(held) = self.held.get_mut(&group) {
                    held.recon = None;
                    held.behind = true;
                }
            }
            Some(Due::Ask(ask)) => self.notices.push(Notice::Refused(ask, code)),
            // No request was waiting for an answer, so the error reports a timeout or refuses a LIVE. Neither needs
            // handling.
            Some(Due::Replayed(_) | Due::Said) | None => {}
        }
    }
}
