//! Checks CALL, MEDIA and LIVE against their session, and hands them to [`realtime`](crate::weald::realtime).

use super::incoming::{Incoming, Unserved};
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::internal::Effects;
use crate::core::{Cause, ConnId, Inbound};
use crate::weald::Weald;
use crate::weald::limits::CALL_PER_MINUTE;
use crate::weald::realm::tables::GroupTable;
use crate::weald::realtime::calls::Call;
use crate::weald::realtime::{Realtime, live};
use drover_media::MediaFrame;
use drover_wire::id::{CallId, GroupId};

/// A participant must have sent nothing for this long before another connection of its device may take its place. Our
/// clients wait as long before they replace a connection.
const ABANDONED_AFTER_MS: u64 = 1_000;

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

impl Weald {
    /// Closes the participant of a full call that `conn` has come to replace, and returns whether there was one. A device
    /// that returns from an outage would otherwise be locked out by its old connection, whose end may never arrive.
    pub(super) fn close_abandoned_participant(
        &mut self,
        conn: ConnId,
        call_id: CallId,
        fx: &mut dyn Effects,
    ) -> bool {
        let Some(new) = self.sessions.get(conn) else {
            return false;
        };
        let participants = self.realtime.calls.participants(call_id).iter();
        let mut of_device = participants
            .filter_map(|participant| Some((participant.id, self.sessions.get(participant.id)?)))
            .filter(|(_, session)| session.device == new.device);

        // A device that is in the call several times means to add a connection, and so does one that had this one before.
        let (Some((old_conn, old)), None) = (of_device.next(), of_device.next()) else {
            return false;
        };
        if old.paused
            || new.opened_ms < old.active_ms
            || self.env.now.mono_ms < old.active_ms + ABANDONED_AFTER_MS
        {
            return false;
        }

        self.detach(old_conn);
        self.sessions.close_when_flushed(
            old_conn,
            CloseHow::Flush,
            CloseReason::IdleDeadline,
            Cause::PeerSilent,
            fx,
        );
        true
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
