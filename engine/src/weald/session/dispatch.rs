//! Decodes a message, checks it against the session's state and gates, and passes it to its flow
//! (docs/protocol/session.md). A frame that must wait is parked and dispatched again.
//!
//! A *gate* is a precondition such as a rate limit or the relay being writable, and a *flow* is the handler of one kind
//! of frame. A frame that the session's state does not allow closes the connection. While a frame is parked, its
//! connection is not read.

use crate::core::effects::{CloseHow, CloseReason, Effects};
use crate::core::event::ConnId;
use crate::core::refusal_log::FIXED;
use crate::weald::connection::{Allowed, Budget, Gate, Waiting, allowed, gates};
use crate::weald::realtime::calls;
use crate::weald::{Weald, message};
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_wire::weald::error::{Code, Refusal};
use drover_wire::weald::frame::{DecodeError, Frame};

impl Weald {
    /// Ends an event: dispatches the parked frames that are ready, and drops realms with a broken invariant.
    pub(crate) fn settle(&mut self, fx: &mut dyn Effects) {
        while let Some(conn) = self.retry.pop() {
            let Some(session) = self.session(conn) else {
                continue;
            };
            if let Waiting::Parked(_) = session.waiting
                && let Waiting::Parked(message) = std::mem::take(&mut session.waiting)
            {
                self.dispatch(conn, message, fx);
            }
            self.update_flow(conn, fx);
        }
        while let Some(realm_idx) = self.log.broken.pop() {
            self.drop_realm(realm_idx, fx);
        }
    }

    /// Refuses a message that does not decode as a frame, in either form.
    pub(crate) fn undecodable(&mut self, conn: ConnId, error: DecodeError, fx: &mut dyn Effects) {
        self.env.metrics.frames_in[0].add(1);
        if error.closes {
            self.fail(conn, error.refusal, CloseReason::Protocol, fx);
        } else {
            self.refuse(conn, error.refusal, fx);
        }
    }

    pub(crate) fn dispatch(&mut self, conn: ConnId, message: Bytes, fx: &mut dyn Effects) {
        if drover_wire::weald::map::is_map(&message) {
            return self.dispatch_map(conn, message, fx);
        }
        let frame = match Frame::decode(&message) {
            Ok(frame) => frame,
            Err(error) => return self.undecodable(conn, error, fx),
        };
        let Some(session) = self.session(conn) else { return };
        let (state, first_time) = (session.state, !session.charged);
        if first_time {
            self.env.metrics.frames_in[usize::from(frame.tag())].add(1);
        }
        if allowed(state, &frame) == Allowed::No {
            return self.fail(conn, Code::MalformedHeader.into(), CloseReason::Protocol, fx);
        }
        if self.env.is_lease_overdue() && self.refuse_without_lease(conn, &frame, fx) {
            return;
        }
        if self.passes(conn, gates(&frame), &message, fx)
            && let Err(refusal) = self.serve_frame(conn, frame, &message, fx)
        {
            self.refuse(conn, refusal, fx);
        }
    }

    /// Whether a frame passes these gates. If not, it has been refused or parked, or its device evicted.
    pub(crate) fn passes(
        &mut self,
        conn: ConnId,
        gates: &[Gate],
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> bool {
        for gate in gates {
            match *gate {
                Gate::Writable if self.is_read_only(conn) => self.refuse(conn, Code::ServiceReadOnly, fx),
                Gate::RelayWritable if self.env.config.read_only => {
                    self.refuse(conn, Code::ServiceReadOnly, fx)
                }
                Gate::Granted if self.is_grant_over(conn) => self.evict(conn, fx),
                Gate::GrantedIfFounded if self.is_founded(conn) && self.is_grant_over(conn) => {
                    self.evict(conn, fx)
                }
                Gate::Rate(budget, limit) => match self.charge_frame(conn, budget, limit) {
                    Ok(()) => continue,
                    Err(refusal) => self.refuse(conn, refusal, fx),
                },
                Gate::InOrder if self.session(conn).is_some_and(|s| s.park_behind_replies(message)) => {}
                _ => continue,
            }
            return false;
        }
        true
    }

    fn serve_frame(
        &mut self,
        conn: ConnId,
        frame: Frame<'_>,
        message: &Bytes,
        fx: &mut dyn Effects,
    ) -> Result<(), Refusal> {
        match frame {
            Frame::Send { envelope } => self.send(conn, envelope, message, fx)?,
            Frame::Connect { version, groups, .. } => self.connect(conn, version, groups, false, fx),
            Frame::Auth {
                device_key,
                signature,
            } => self.auth(conn, device_key, &signature, fx),
            Frame::Sub { group, from_seq } => {
                _ = self.begin_sub(conn, group, from_seq, false, message, fx)?
            }
            Frame::Recon { group, payload } => self.recon(conn, group, payload, message, fx),
            Frame::Handshake {
                group, message: body, ..
            } => self.handshake(conn, group, body, message, fx)?,
            Frame::Live { group, ct, .. } => self.live(conn, group, ct, message, fx)?,
            Frame::Access { body } => self.access(conn, body, message, fx)?,
            Frame::Join { body } => self.join(conn, body, message, fx)?,
            Frame::Invite { body } => self.invite(conn, body, message, fx)?,
            Frame::Wrap { body } => self.wrap(conn, body, message, fx)?,
            Frame::Blob { payload } => self.blob(conn, payload, message, fx)?,
            Frame::Drop { payload } => self.drop_below(conn, payload, message, fx)?,
            Frame::Keys(keys) => self.keys(conn, &keys, message, fx)?,
            Frame::Bye { .. } => {
                self.reply(conn, message::frame(&Frame::Bye { reason: &[] }), fx);
                self.detach(conn);
                self.close_when_flushed(conn, CloseHow::Flush, CloseReason::Client, fx);
            }
            Frame::Wake(wake) => self.wake(conn, &wake, message, fx)?,
            Frame::Call {
                call_id,
                group,
                kind,
                body,
                ..
            } => {
                let body_bytes = body.len();
                let call = calls::Call {
                    call_id,
                    group,
                    kind,
                    body_bytes,
                };
                self.call(conn, &call, message, fx)?;
            }
            // A MEDIA that missed the fast path: it is oversized, or was parked during AUTH.
            Frame::Media {
                call_id, stream, ct, ..
            } => {
                let ct_bytes = ct.len();
                let frame = MediaFrame {
                    call_id,
                    stream,
                    ct_bytes,
                };
                self.media(conn, &frame, message.clone().into(), fx);
            }
            // Only the relay sends these; `allowed` has already refused them.
            Frame::ConnectAck { .. }
            | Frame::AuthChallenge { .. }
            | Frame::AuthAck { .. }
            | Frame::SubAck { .. }
            | Frame::Push { .. }
            | Frame::SendAck { .. }
            | Frame::Error { .. } => {}
        }
        Ok(())
    }

    /// Charges a per-connection frame budget whose limit is fixed.
    pub(crate) fn charge_frame(&mut self, conn: ConnId, pick: Budget, limit: u32) -> Result<(), Refusal> {
        self.charge_window(conn, pick, limit)
            .inspect_err(|_| self.env.log_limit("connection_frames", FIXED))
    }

    /// Charges a per-connection frame budget, and leaves the log line to the caller.
    pub(crate) fn charge_window(&mut self, conn: ConnId, pick: Budget, limit: u32) -> Result<(), Refusal> {
        let wall_ms = self.env.now.wall_ms;
        if self
            .session(conn)
            .is_none_or(|session| session.charge(pick, wall_ms, limit))
        {
            Ok(())
        } else {
            Err(Refusal::number(Code::RateLimited, u64::from(limit)).after(60))
        }
    }
}
