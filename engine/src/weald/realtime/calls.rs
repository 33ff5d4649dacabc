//! CALL and MEDIA: call membership, signalling and audio (docs/protocol/calls.md). Both frames are forwarded unchanged
//! and never stored.
//!
//! An offer or an answer joins the call, and a decline or a bye leaves it. A CALL goes to all other subscribers of its
//! group, and an offer also wakes absent devices. MEDIA is accepted only from a participant, and goes only to the other
//! participants. A recipient who has no room misses a CALL; a slow one loses its oldest MEDIA. Clients below protocol
//! version 3 receive neither.

use super::Realtime;
use super::live::send_sheddable;
use crate::core::event::{ConnId, Inbound};
use crate::core::refusal_log::FIXED;
use crate::core::wake::Category;
use crate::core::{Cause, Effects};
use crate::weald::config::Config;
use crate::weald::connection::{Member, Session};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::message;
use crate::weald::metrics::Limit;
use crate::weald::realm::group::Group;
use crate::weald::realm::meter::Meter;
use crate::weald::refusal::{FrameTag, Refusal};
use bytes::Bytes;
use drover_common::shares::may_take_more;
use drover_media::limits::{BODY_BYTES_MAX, CT_BYTES_MAX, JOIN_RETRY_S};
use drover_media::time::MonoTime;
use drover_media::{MediaFrame, Participant, check_room};
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::Code;

/// The lowest protocol version whose clients receive CALL and MEDIA.
const CALL_VERSION: u16 = 3;

const OFFER: u8 = 1;
const ANSWER: u8 = 2;
const DECLINE: u8 = 3;
const BYE: u8 = 4;

/// The fields of a CALL that the relay uses.
pub(crate) struct Call {
    pub(crate) call_id: CallId,
    pub(crate) group: GroupId,
    pub(crate) kind: u8,
    pub(crate) body_bytes: usize,
}

impl Call {
    /// Checks that calls are switched on, and that the CALL's kind and size are valid. This comes before any check that
    /// needs state. Returns the relay's limit on concurrent calls.
    pub(crate) fn check(&self, config: &Config) -> Result<usize, Refusal> {
        let Some(calls_max) = config.max_concurrent_calls else {
            return Err(Refusal::plain(Code::ProtocolUnsupported, Cause::CallsOff));
        };
        if !(OFFER..=BYE).contains(&self.kind) {
            return Err(Refusal::malformed(Cause::FrameMalformed));
        }
        if self.body_bytes > BODY_BYTES_MAX {
            return Err(Refusal::number(
                Code::EnvelopeTooLarge,
                BODY_BYTES_MAX as u64,
                Cause::CallFrameTooLarge,
            ));
        }
        Ok(calls_max)
    }
}

impl Realtime {
    /// Handles a CALL that has passed [`Call::check`]. The checks run in the order of docs/protocol/calls.md.
    pub(crate) fn call(
        &mut self,
        member: &mut Member<'_>,
        call: &Call,
        calls_max: usize,
        env: &Env,
    ) -> Result<(), Refusal> {
        let conn = member.conn;
        let mono = env.now.mono;

        if matches!(call.kind, DECLINE | BYE) {
            let left = self.calls.leave(mono, call.call_id, call.group, conn);
            left.map_err(|refused| join_refusal(refused, calls_max))?;
            self.note_participants(call.call_id, Some(&mut *member.meter), mono);
            return Ok(());
        }

        debug_assert!(matches!(call.kind, OFFER | ANSWER));
        self.calls
            .drop_idle(mono, |ended| self.call_index.update(ended, &[]));

        // Having rate limit counters for MEDIA marks the connection as one that may be in a call. Only such a
        // connection is removed from its calls when it ends.
        member.session.media.get_or_insert_default();
        let who = Participant {
            id: conn,
            hears: member.session.version >= CALL_VERSION,
        };

        let entered = self.calls.enter(mono, call.call_id, call.group, who);
        if !entered.map_err(|refused| join_refusal(refused, calls_max))? {
            self.open_call(member, call, who, calls_max, env)?;
        }

        self.calls.locate(call.call_id, conn, &member.session.peer.source);
        self.note_participants(call.call_id, Some(&mut *member.meter), mono);
        Ok(())
    }

    /// Brings the index and the workspace's meter in line with a call's participants.
    fn note_participants(&mut self, call_id: CallId, meter: Option<&mut Meter>, mono: MonoTime) {
        self.call_index.update(call_id, self.calls.participants(call_id));
        if let Some(meter) = meter {
            meter.count_call(&self.calls, mono, call_id);
        }
    }

    /// Opens a call within the limits of the workspace, of the whole relay and of the connection.
    fn open_call(
        &mut self,
        member: &Member<'_>,
        call: &Call,
        who: Participant<ConnId>,
        calls_max: usize,
        env: &Env,
    ) -> Result<(), Refusal> {
        let held = self.require_room_for_call(member, call.call_id, env)?;
        let held_by_conn = self.call_index.count_of_conn(who.id);

        // A workspace's share of the relay's calls depends on how many it leaves free for the others. The only workspace
        // of a relay may use them all.
        let has_neighbours = env.directory.has_neighbours(&member.realm.id);
        let mut is_share_taken = false;
        let may_open = |open: usize| {
            let free = calls_max.checked_sub(open + 1);
            is_share_taken = has_neighbours && free.is_some_and(|free| !may_take_more(held, free as u64));
            if is_share_taken {
                return Err(drover_media::JoinRefused::TableFull);
            }
            check_room(open, held_by_conn, calls_max)
        };

        let opened = self
            .calls
            .open(env.now.mono, call.call_id, call.group, who, may_open);
        if is_share_taken {
            env.reached(member.realm.index, Limit::Calls);
            let refusal = Refusal::number(Code::RateLimited, calls_max as u64, Cause::CallShareTaken);
            return Err(refusal.after(JOIN_RETRY_S));
        }
        if let Err(refused) = opened {
            let is_connection_at_limit = refused == drover_media::JoinRefused::ShareTaken;
            if is_connection_at_limit {
                env.metrics.calls_share_refused.add(1);
            }
            if is_connection_at_limit || refused == drover_media::JoinRefused::TableFull {
                env.reached(member.realm.index, Limit::Calls);
            }
            return Err(join_refusal(refused, calls_max));
        }

        self.call_index.insert(call.call_id, member.realm.index);
        Ok(())
    }

    /// Refuses to open a call beyond the workspace's own limit, and otherwise returns how many calls the workspace has.
    /// A call that is open can always be joined, and is never ended to make room for another.
    fn require_room_for_call(&self, member: &Member<'_>, call_id: CallId, env: &Env) -> Result<u64, Refusal> {
        let realm = &*member.realm;
        let held = self.call_index.count_of_realm(realm.index) as u64;

        if let Some(limit) = realm.tenant_policy.calls.or(env.config.workspace_calls)
            && held >= limit
            && !self.call_index.is_of_realm(call_id, realm.index)
        {
            env.reached(realm.index, Limit::WorkspaceCalls);
            return Err(
                Refusal::number(Code::RateLimited, limit, Cause::WorkspaceCallLimit).after(JOIN_RETRY_S),
            );
        }
        Ok(held)
    }

    /// Forwards a CALL to the group's other subscribers, whether or not they are in a call. An offer also wakes absent devices.
    pub(crate) fn forward_call(
        &mut self,
        member: &mut Member<'_>,
        (group_idx, group): (GroupIdx, &mut Group),
        call: &Call,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let mut out = None;
        let mut sent = 0;
        let mut shed = 0;
        for subscriber in &mut group.subscribers {
            // Replaying subscribers are included: a device that was just woken must get the call that woke it.
            if subscriber.conn == member.conn || subscriber.version < CALL_VERSION {
                continue;
            }
            let out = out.get_or_insert_with(|| message::forwarded(message, call.body_bytes));
            if send_sheddable(subscriber, call.group, group_idx, out, fx) {
                sent += 1;
            } else {
                shed += 1;
            }
        }

        env.metrics.live_shed.add(shed);
        member.meter.sent(sent * message.len());

        if call.kind == OFFER {
            self.announce(member.realm, Category::Call, env, fx);
        }
    }

    /// Handles MEDIA, with checks in the order of docs/protocol/calls.md. `message` is forwarded by reference. Returns the
    /// bytes that were queued for the other participants, or the error that the sender is to be told.
    pub(crate) fn media(
        &mut self,
        conn: ConnId,
        session: &mut Session,
        frame: &MediaFrame,
        message: Inbound,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Result<usize, Refusal> {
        if env.config.max_concurrent_calls.is_none() {
            return Err(Refusal::plain(Code::ProtocolUnsupported, Cause::CallsOff));
        }
        if frame.ct_bytes > CT_BYTES_MAX {
            return Err(Refusal::number(
                Code::EnvelopeTooLarge,
                CT_BYTES_MAX as u64,
                Cause::CallFrameTooLarge,
            ));
        }

        let now = env.now;
        let metrics = &env.metrics;
        let sender = session.media.get_or_insert_default();
        // For experiments, the operator can lift the rate limits. A frame that exceeds them is then forwarded too.
        let refusal = match sender.charge(now.wall, frame) {
            Err(refusal) if !env.directory.calls().is_uncapped() => Refusal::of(refusal, Cause::MediaRate),
            _ => {
                let (message, copied) = message.into_framed();
                let deliver = |to| fx.media(to, &message);
                if let Some(count) = self.calls.forward(now.mono, frame.call_id, conn, deliver) {
                    metrics.media_forwarded.add(count as u64);
                    metrics.media_forwarded_bytes.add((count * message.len()) as u64);
                    metrics.media_copied_bytes.add(copied as u64);
                    return Ok(count * message.len());
                }

                // The sender is no participant of the call.
                metrics.media_denied.add(1);
                Refusal::denied(Cause::NotInCall)
            }
        };

        // Errors about the rate and about not being in the call share one throttle per connection. While it applies,
        // the frame is dropped without an ERROR, and only the operator is told.
        if !sender.may_complain(now.wall) {
            fx.refused(conn, FrameTag::MEDIA.declined(refusal.cause));
            return Ok(0);
        }
        // `charge` reports every rate limit with this code. These limits are fixed, so the log line names no setting.
        let is_over_rate = refusal.code == Code::GroupIngressLimited;
        if is_over_rate {
            env.log_limit("media_rate", FIXED);
        }
        Err(refusal.about(FrameTag::MEDIA))
    }

    pub(crate) fn is_in_call(&self, conn: ConnId, call_id: CallId) -> bool {
        let participants = self.calls.participants(call_id);
        participants.iter().any(|participant| participant.id == conn)
    }

    /// Removes a connection from all its calls. `meter` is that of its realm.
    pub(crate) fn leave_calls(&mut self, conn: ConnId, mut meter: Option<&mut Meter>, mono: MonoTime) {
        for call_id in self.call_index.remove_conn(conn) {
            self.calls.remove(call_id, conn);
            self.note_participants(call_id, meter.as_deref_mut(), mono);
        }
    }
}

/// The error for a connection that may not join or leave a call.
fn join_refusal(refused: drover_media::JoinRefused, calls_max: usize) -> Refusal {
    let cause = match refused {
        drover_media::JoinRefused::OtherGroup => Cause::CallOfOtherGroup,
        drover_media::JoinRefused::CallFull => Cause::CallFull,
        drover_media::JoinRefused::TableFull => Cause::RelayCallLimit,
        drover_media::JoinRefused::ShareTaken => Cause::ConnectionCallLimit,
    };
    Refusal::of(refused.refusal(calls_max), cause)
}
