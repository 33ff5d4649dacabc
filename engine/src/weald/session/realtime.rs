//! Checks CALL, MEDIA and LIVE against their session, and hands them to [`realtime`](crate::weald::realtime).

use super::incoming::{Incoming, Unserved};
use crate::core::{Cause, ConnId, Effects, Inbound};
use crate::weald::Weald;
use crate::weald::connection::Session;
use crate::weald::limits::CALL_PER_MINUTE;
use crate::weald::realm::tables::GroupTable;
use crate::weald::realtime::calls::Call;
use crate::weald::realtime::{Realtime, live};
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_media::time::MonoTime;
use drover_wire::id::{CallId, GroupId};

/// How long a participant has to show a sign of life, once another connection of its device has joined its call.
const PLACE_PROBE_MS: u64 = 1_500;
/// If the other connection has to wait for the place, the participant's earlier silence counts towards that time. It
/// still gets this long to answer.
const PLACE_PROBE_MS_MIN: u64 = 500;
/// How long a participant whose output has progressed too early to count gets to show further progress.
const FURTHER_PROGRESS_MS: u64 = 800;
/// How often a CALL that waits for a place is tried again.
const PLACE_RETRY_MS: u64 = 50;

/// Handles CALL: updates the call's membership, and forwards the frame to the group.
pub(super) fn call(
    incoming: &mut Incoming<'_>,
    realtime: &mut Realtime,
    groups: &mut GroupTable,
    call: &Call,
    fx: &mut dyn Effects,
) -> Result<(), Unserved> {
    let Incoming { message, env, .. } = *incoming;
    let calls_max = call.check(&env.config)?;
    incoming.charge_frame(|b| &mut b.call, CALL_PER_MINUTE)?;
    let group = incoming.authorize_or_wait(&call.group, groups)?;

    let member = &mut incoming.member()?;
    realtime.call(member, call, calls_max, env)?;
    realtime.forward_call(member, (group, &mut groups[group]), call, message, env, fx);
    Ok(())
}

/// Handles LIVE, which is forwarded to the group and not stored.
pub(super) fn live(
    incoming: &mut Incoming<'_>,
    groups: &mut GroupTable,
    group: GroupId,
    ct: &[u8],
    fx: &mut dyn Effects,
) -> Result<(), Unserved> {
    let Incoming { message, env, .. } = *incoming;
    live::check(ct, &env.config)?;
    let limit = env.config.live_frames_per_minute;
    if let Err(refusal) = incoming.charge_window(|b| &mut b.live, limit, Cause::LiveRate) {
        env.log_limit("live_frames", "WEALD_RELAY_LIVE_FRAMES_PER_MINUTE");
        return Err(refusal.into());
    }
    let group = incoming.authorize_or_wait(&group, groups)?;

    let member = &mut incoming.member()?;
    live::forward(member, (group, &mut groups[group]), ct.len(), message, env, fx);
    Ok(())
}

impl Session {
    /// Takes progress of the output as the answer to a ping, unless it comes too early to prove anything.
    pub(in crate::weald) fn answer_by_progress(&mut self, now: MonoTime) {
        if now >= self.doubts_progress_until {
            self.answer_by = None;
        } else if self.answer_by.is_some() {
            self.answer_by = Some(self.doubts_progress_until + FURTHER_PROGRESS_MS);
        }
    }
}

impl Weald {
    /// Completes the CALL of a connection that was not in the call, and has been `served` with this result.
    ///
    /// A device that changes its network leaves a connection behind whose end may never arrive. So a join makes the
    /// device's other connections in the call prove that they are alive. A join of a full call waits for such a proof.
    pub(super) fn check_places(
        &mut self,
        conn: ConnId,
        call_id: CallId,
        message: &Bytes,
        served: Result<(), Unserved>,
        fx: &mut dyn Effects,
    ) -> Result<(), Unserved> {
        let now = self.env.now.mono;
        let is_full = matches!(&served, Err(Unserved::Refused(refusal)) if refusal.cause == Cause::CallFull);
        let has_waited = self
            .sessions
            .get_mut(conn)
            .is_some_and(|session| std::mem::take(&mut session.awaits_place));
        if !has_waited && (is_full || self.realtime.is_in_call(conn, call_id)) {
            self.probe_other_places(conn, call_id, is_full, fx);
        }

        let participants = self.realtime.calls.participants(call_id).iter();
        let mut deadlines =
            participants.filter_map(|participant| self.sessions.get(participant.id)?.answer_by);
        if is_full
            && deadlines.any(|by| by <= now + PLACE_PROBE_MS + FURTHER_PROGRESS_MS)
            && let Some(session) = self.sessions.get_mut(conn)
        {
            session.park(message);
            session.awaits_place = true;
            self.sessions.arm(conn, now + PLACE_RETRY_MS);
            return Err(Unserved::Parked);
        }
        served
    }

    /// Pings the other connections that the device of `conn` has in the call, and sets the time by which they must answer.
    fn probe_other_places(&mut self, conn: ConnId, call_id: CallId, is_full: bool, fx: &mut dyn Effects) {
        let now = self.env.now.mono;
        let device = self.sessions.get(conn).map(|session| session.device);
        for other in self.realtime.calls.participants(call_id) {
            let Some(session) = self.sessions.get_mut(other.id) else {
                continue;
            };
            // The relay does not read a connection whose request it is serving, so it would miss the answer.
            let is_being_served = session.paused && session.stalled_since.is_none();
            if other.id == conn || Some(session.device) != device || is_being_served {
                continue;
            }

            let counts_from = if is_full { session.active_at } else { now };
            let by = (counts_from + PLACE_PROBE_MS).max(now + PLACE_PROBE_MS_MIN);
            if session.answer_by.is_none_or(|earlier| by < earlier) {
                session.answer_by = Some(by);
                session.doubts_progress_until = by - PLACE_PROBE_MS_MIN;
                self.sessions.arm(other.id, by);
                fx.ping(other.id);
            }
        }
    }

    /// Forwards a MEDIA frame to its call, and counts the bytes sent as the workspace's usage.
    #[inline]
    pub(crate) fn media(&mut self, conn: ConnId, frame: &MediaFrame, message: Inbound, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };

        let forwarded = self.realtime.media(conn, session, frame, message, &self.env, fx);
        match (forwarded, session.realm) {
            (Ok(bytes), Some(realm)) => self.tenants.meter(realm).sent(bytes),
            (Ok(_), None) => {}
            (Err(refusal), _) => self.refuse(conn, refusal, fx),
        }
    }
}
