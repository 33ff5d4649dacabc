//! Checks CALL, MEDIA and LIVE against their session, and hands them to [`realtime`](crate::weald::realtime).

use crate::core::{ConnId, Effects, Inbound};
use crate::weald::Weald;
use crate::weald::limits::CALL_PER_MINUTE;
use crate::weald::realtime::calls::Call;
use crate::weald::realtime::live;
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_wire::id::GroupId;
use drover_wire::weald::error::{Code, Refusal};

impl Weald {
    pub(super) fn call(
        &mut self,
        conn: ConnId,
        call: &Call,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        let calls_max = call.check(&self.env.config)?;
        self.charge_frame(conn, |b| &mut b.call, CALL_PER_MINUTE)?;
        let Some(group) = self.authorize_or_wait(conn, &call.group, message, fx)? else {
            return Ok(());
        };
        let (mut member, log, realtime, env) = self.member(conn).ok_or(Code::Backpressure)?;
        realtime.call(&mut member, call, calls_max, env)?;
        realtime.forward_call(
            &mut member,
            (group, &mut log.groups[group]),
            call,
            message,
            env,
            fx,
        );
        Ok(())
    }

    #[inline]
    pub(crate) fn media(&mut self, conn: ConnId, frame: &MediaFrame, message: Inbound, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        match (
            self.realtime.media(conn, session, frame, message, &self.env, fx),
            session.realm,
        ) {
            (Ok(bytes), Some(realm)) => self.tenants.meter(realm).sent(bytes),
            (Ok(_), None) => {}
            (Err(refusal), _) => self.refuse(conn, refusal, fx),
        }
    }

    pub(super) fn live(
        &mut self,
        conn: ConnId,
        group: GroupId,
        ct: &[u8],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        live::check(ct, &self.env.config)?;
        self.charge_window(conn, |b| &mut b.live, self.env.config.live_frames_per_minute)
            .inspect_err(|_| {
                self.env
                    .log_limit("live_frames", "WEALD_RELAY_LIVE_FRAMES_PER_MINUTE")
            })?;
        let Some(group) = self.authorize_or_wait(conn, &group, message, fx)? else {
            return Ok(());
        };
        let (mut member, log, _, env) = self.member(conn).ok_or(Code::Backpressure)?;
        live::forward(
            &mut member,
            (group, &mut log.groups[group]),
            ct.len(),
            message,
            env,
            fx,
        );
        Ok(())
    }
}
