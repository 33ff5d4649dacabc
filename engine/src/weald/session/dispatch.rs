//! Decodes a message, checks it against the session's state and gates, and passes it to its flow
//! (docs/protocol/session.md). A frame that must wait is parked and dispatched again.
//!
//! A *gate* is a precondition such as a rate limit or the relay being writable, and a *flow* is the handler of one kind
//! of frame. A frame that the session's state does not allow closes the connection. While a frame is parked, its
//! connection is not read.

use super::incoming::{Incoming, Unserved, is_read_only};
use super::{auth, control, invites, log, objects, realtime};
use crate::core::effects::CloseReason;
use crate::core::event::ConnId;
use crate::core::refusal_log::FIXED;
use crate::core::{Cause, Effects};
use crate::weald::connection::{
    Allowed, Budget, Gate, Waiting, allowed, gates, needs_its_answer, why_not_allowed,
};
use crate::weald::context::env::Env;
use crate::weald::log::ingest::Acknowledge;
use crate::weald::log::replay::Wanted;
use crate::weald::realtime::calls;
use crate::weald::refusal::{FrameTag, Refusal};
use crate::weald::{Weald, message};
use bytes::Bytes;
use drover_media::MediaFrame;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{DecodeError, Frame, Wake};

/// The index in `frames_in` that counts the messages which are not decoded as a frame.
pub(super) const UNDECODED_TAG: usize = 0;

/// Counts a message that does not decode as a frame, in either form.
pub(super) fn undecodable(error: DecodeError, env: &Env) -> Unserved {
    env.metrics.frames_in[UNDECODED_TAG].add(1);
    let refusal = Refusal::undecodable(error.refusal);
    if error.closes {
        Unserved::Fatal(refusal)
    } else {
        Unserved::Refused(refusal)
    }
}

/// The error for a write while the relay or the workspace is read-only. If both are, it names the relay as the cause.
#[cold]
fn read_only(env: &Env) -> Refusal {
    let cause = if env.config.read_only {
        Cause::RelayReadOnly
    } else {
        Cause::WorkspaceReadOnly
    };
    Refusal::plain(Code::ServiceReadOnly, cause)
}

impl Incoming<'_> {
    /// Counts the frame in the `frames_in` metric, unless it has been dispatched before.
    #[inline]
    pub(super) fn count(&self, frame: &Frame<'_>) {
        if !self.session.charged {
            self.env.metrics.frames_in[usize::from(frame.tag())].add(1);
        }
    }

    /// Checks that the session's state allows the frame. If it does not, the connection is to be closed.
    #[inline]
    pub(super) fn require_allowed(&self, frame: &Frame<'_>) -> Result<(), Unserved> {
        if allowed(self.session.state, frame) == Allowed::No {
            let cause = why_not_allowed(self.session.state, frame);
            return Err(Unserved::Fatal(Refusal::malformed(cause)));
        }
        Ok(())
    }

    /// Checks the node's lease, and then the frame's [`gates`].
    #[inline]
    pub(super) fn pass_gates_of(&mut self, frame: &Frame<'_>) -> Result<(), Unserved> {
        if self.env.is_lease_overdue() {
            self.pass_without_lease(frame)?;
        }
        self.pass(gates(frame))
    }

    /// Decides whether a frame may be served while this cluster node's lease is overdue. Only frames that need no realm
    /// may. The others are refused as in an outage of the store.
    #[cold]
    fn pass_without_lease(&mut self, frame: &Frame<'_>) -> Result<(), Unserved> {
        let wall = self.env.now.wall;
        match frame {
            Frame::Connect { .. } | Frame::Bye { .. } | Frame::Wake(Wake::Query) => Ok(()),
            Frame::Auth { .. } => Err(Unserved::Fatal(Refusal::LAPSED)),
            Frame::Wake(_) => Err(Refusal::plain(Code::PushBackpressure, Cause::NodeNotServing).into()),
            Frame::Media { .. } if !self.session.media.get_or_insert_default().may_complain(wall) => {
                Err(Unserved::Ignored)
            }
            _ => Err(Refusal::LAPSED.into()),
        }
    }

    /// Checks the frame against these preconditions, in order, and stops at the first that it does not meet.
    pub(super) fn pass(&mut self, gates: &[Gate]) -> Result<(), Unserved> {
        let wall = self.env.now.wall;
        for gate in gates {
            let realm = self.realm.as_deref();
            let is_founded = || realm.is_some_and(|realm| realm.chain.head.is_some());
            match *gate {
                Gate::Writable if is_read_only(realm, self.env) => return Err(read_only(self.env).into()),
                Gate::RelayWritable if self.env.config.read_only => return Err(read_only(self.env).into()),
                Gate::Granted if self.session.is_grant_over(realm, wall) => {
                    return Err(Unserved::GrantOver);
                }
                // A grant is an invite's temporary admission. A founder whose grant has ended stays connected, and the
                // ACCESS handler refuses its access set instead.
                Gate::GrantedIfFounded if is_founded() && self.session.is_grant_over(realm, wall) => {
                    return Err(Unserved::GrantOver);
                }
                Gate::Rate(budget, limit) => self.charge_frame(budget, limit)?,
                Gate::InOrder => {
                    // The frame waits until all earlier ones have been answered. Its handler may then wait too, and
                    // refuse it when its bytes are gone, so its type is kept even if it is not parked here.
                    self.session.awaited_frame = FrameTag::of(self.message);
                    if self.session.park_behind_replies(self.message) {
                        return Err(Unserved::Parked);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Counts the frame against one of the connection's fixed per-minute limits. A refusal is logged.
    pub(super) fn charge_frame(&mut self, pick: Budget, limit: u32) -> Result<(), Refusal> {
        let charged = self.charge_window(pick, limit, Cause::FrameRate);
        if charged.is_err() {
            self.env.log_limit("connection_frames", FIXED);
        }
        charged
    }

    /// Counts the frame against one of the connection's per-minute limits. It is for the caller to log a refusal.
    pub(super) fn charge_window(&mut self, pick: Budget, limit: u32, cause: Cause) -> Result<(), Refusal> {
        if self.session.charge(pick, self.env.now.wall, limit) {
            Ok(())
        } else {
            Err(Refusal::number(Code::RateLimited, u64::from(limit), cause).after(60))
        }
    }
}

impl Weald {
    /// Does the work that an event has made possible: dispatches the waiting frames that are ready, unloads realms with
    /// a broken invariant, and starts queued store reads for replays and RECONs.
    pub(crate) fn settle(&mut self, fx: &mut dyn Effects) {
        while let Some(conn) = self.sessions.retry.pop() {
            let Some(session) = self.sessions.get_mut(conn) else {
                continue;
            };
            if let Waiting::Parked(_) = session.waiting
                && let Waiting::Parked(message) = std::mem::take(&mut session.waiting)
            {
                self.dispatch(conn, message, fx);
            }
            self.serve_held_frames(conn, fx);
            self.sessions.update_flow(conn, fx);
        }

        while let Some(realm_idx) = self.log.broken.pop() {
            self.drop_realm(realm_idx, fx);
        }

        if !self.log.history.is_empty() {
            self.log.read_pages(&mut self.sessions.table, &self.env, fx);
        }
    }

    /// Serves one message, encoded as a CBOR array or map. It may be new, or have waited since an earlier attempt.
    pub(crate) fn dispatch(&mut self, conn: ConnId, message: Bytes, fx: &mut dyn Effects) {
        let served = if drover_wire::weald::map::is_map(&message) {
            self.serve_map(conn, &message, fx)
        } else {
            self.serve_frame(conn, &message, fx)
        };
        if let Err(why) = served {
            self.unserved(conn, why, &message, fx);
        }
    }

    /// Acts on the reason why a frame was not served.
    pub(super) fn unserved(&mut self, conn: ConnId, why: Unserved, message: &Bytes, fx: &mut dyn Effects) {
        match why {
            Unserved::Refused(refusal) => self.refuse(conn, refusal.about(FrameTag::of(message)), fx),
            Unserved::Fatal(refusal) => self.fail(
                conn,
                refusal.about(FrameTag::of(message)),
                CloseReason::Protocol,
                fx,
            ),
            Unserved::GrantOver => self.evict_after_grant(conn, fx),
            Unserved::Lookup(keys) => self.await_names(conn, keys, message, fx),
            Unserved::Parked | Unserved::Ignored => {}
        }
    }

    /// Decodes a message that is a CBOR array, checks it, and passes it to the handler of its frame type.
    fn serve_frame(&mut self, conn: ConnId, message: &Bytes, fx: &mut dyn Effects) -> Result<(), Unserved> {
        let frame = Frame::decode(message).map_err(|error| undecodable(error, &self.env))?;
        let realms = &mut self.realms;
        let tenants = &mut self.tenants;
        let log = &mut self.log;
        let incoming = &mut self
            .sessions
            .incoming(conn, message, realms, tenants, &self.env)?;

        incoming.count(&frame);
        incoming.require_allowed(&frame)?;
        // If the peer has reset the connection, it will read no answer, so a request that is of no use without one is
        // skipped.
        if needs_its_answer(&frame) && fx.is_lost(conn) {
            return Err(Unserved::Ignored);
        }
        incoming.pass_gates_of(&frame)?;

        match frame {
            Frame::Send { envelope } => {
                let acknowledge = log::send(incoming, log, envelope, fx)?;
                if acknowledge == Acknowledge::Now {
                    self.flush_replies(conn, fx);
                }
            }
            Frame::Connect { version, groups, .. } => {
                for out in auth::connect(incoming, version, groups, auth::Form::Array)? {
                    self.reply(conn, out, fx);
                }
            }
            Frame::Auth {
                device_key,
                signature,
            } => self.auth(conn, device_key, &signature, fx),
            Frame::Sub { group, from_seq } => {
                let wanted = Wanted {
                    from_seq,
                    first_handshake: 0,
                    no_backfill: false,
                };
                self.begin_sub(conn, group, wanted, message, fx)?;
            }
            Frame::ResumeSub {
                group,
                from_seq,
                first_handshake,
            } => {
                let wanted = Wanted {
                    from_seq,
                    first_handshake: first_handshake.get(),
                    no_backfill: false,
                };
                self.begin_sub(conn, group, wanted, message, fx)?;
            }
            Frame::Recon { group, payload } => {
                let reconciled = log::recon(incoming, log, group, payload, fx)?;
                self.reconciled(conn, reconciled, fx);
            }
            Frame::Handshake {
                group, message: body, ..
            } => {
                let acknowledge = log::handshake(incoming, log, group, body, fx)?;
                if acknowledge == Acknowledge::Now {
                    self.flush_replies(conn, fx);
                }
            }
            Frame::Live { group, ct, .. } => realtime::live(incoming, &mut log.groups, group, ct, fx)?,
            Frame::Access { body } => {
                let next = control::access(incoming, body)?;
                self.follow_up(conn, next, fx);
            }
            Frame::Join { body } => {
                let next = control::join(incoming, body)?;
                self.follow_up(conn, next, fx);
            }
            Frame::Invite { body } => {
                let next = invites::invite(incoming, body)?;
                self.follow_up(conn, next, fx);
            }
            Frame::Keys(keys) => {
                let next = control::keys(incoming, &keys)?;
                self.follow_up(conn, next, fx);
            }
            Frame::Wrap { body } => {
                let next = control::wrap(incoming, &mut log.groups, body)?;
                self.follow_up(conn, next, fx);
            }
            Frame::Blob { payload } => {
                let (realm_idx, op) = objects::blob(incoming, &mut log.groups, payload, fx)?;
                // A BLOB request may take long, and must not interrupt a voice call on the same connection.
                self.sessions.read_ahead_for_call(conn);
                self.begin_operation(conn, realm_idx, op, fx);
            }
            Frame::Drop { payload } => {
                if let Some(out) = log::drop_below(incoming, log, payload, fx)? {
                    self.reply(conn, out, fx);
                }
            }
            Frame::Bye { .. } => {
                self.reply(conn, message::frame(&Frame::Bye { reason: &[] }), fx);
                self.close_as_client_left(conn, fx);
            }
            Frame::Wake(wake) => {
                let next = control::wake(incoming, &mut self.control, &wake)?;
                self.follow_up(conn, next, fx);
            }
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
                let was_in_call = self.realtime.is_in_call(conn, call_id);
                let served = realtime::call(incoming, &mut self.realtime, &mut log.groups, &call, fx);
                if was_in_call {
                    return served;
                }
                self.check_places(conn, call_id, message, served, fx)?;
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
            // Only the relay sends the others, and `require_allowed` has refused them.
            _ => {}
        }
        Ok(())
    }
}
