//! Sends answers and errors in request order, and ends sessions (docs/protocol/frames.md).
//!
//! A reply goes straight to the outbox if nothing is ahead of it. Otherwise it joins the session's queue, whose front may
//! wait for a commit or for outbox capacity. A full outbox pauses the connection and starts the *stall timeout*: after 10 s
//! without progress it is closed as a slow reader. Short of that, a session that ends with an error, or whose peer has
//! stopped sending, is closed only once this queue is empty.

use super::Sessions;
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::{ConnId, Flow};
use crate::core::outbox::{MESSAGE_COST, Outbound};
use crate::core::streams::TrafficClass;
use crate::core::{Cause, Effects, RefusedRequest, Replies};
use crate::weald::connection::Session;
use crate::weald::connection::{FetchedPackages, Queued, State, Waiting, flow_of};
use crate::weald::context::env::Env;
use crate::weald::control::keys::forget_packages;
use crate::weald::ids::GroupIdx;
use crate::weald::limits::STALL_MS;
use crate::weald::refusal::{FrameTag, Refusal};
use crate::weald::{Weald, message};
use drover_media::time::MonoTime;
use std::sync::Arc;

/// Sends a reply on a group's stream, or on the connection itself if `group` is `None`.
fn send(conn: ConnId, group: Option<GroupIdx>, out: &Outbound, fx: &mut dyn Effects) -> bool {
    match group {
        Some(group) => fx.send_on(conn, group.stream_number(), TrafficClass::Essential, out.clone()),
        None => fx.send(conn, out.clone()),
    }
}

/// The counter from which the jitter of retry intervals is derived.
pub(crate) struct Jitter(pub(crate) u64);

impl Jitter {
    /// If a `retry/*` error has no retry delay, sets a delay of 1 to 5 seconds. The delay varies, so that clients do
    /// not all retry at once.
    pub(crate) fn apply(&mut self, refusal: Refusal) -> Refusal {
        if refusal.code.class() != drover_wire::weald::error::Class::Retry || refusal.retry_after_s != 0 {
            return refusal;
        }

        // Multiplying by 2^64 divided by the golden ratio spreads consecutive counts evenly.
        self.0 = self.0.wrapping_add(1);
        let spread = self.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        refusal.after(1 + (spread % 5) as u32)
    }
}

/// The result of moving a connection's queued replies into its outbox.
struct Flushed {
    /// A reply that is due has found no room.
    full: bool,
    /// At least one reply was sent.
    progress: bool,
    /// Fetched key packages whose reply has reached the outbox. They are now to be deleted from the store.
    delivered: Vec<Arc<FetchedPackages>>,
    /// Fetched key packages whose reply is discarded because the peer is gone. They return to their device's stored
    /// packages.
    discarded: Vec<Arc<FetchedPackages>>,
    /// The group of each HANDSHAKE that had waited among the replies for outbox capacity, and has now been sent.
    released: Vec<GroupIdx>,
}

impl Sessions {
    /// Counts an error, reports it to the operator, and encodes it for this connection.
    #[cold]
    fn error(&mut self, conn: ConnId, refusal: Refusal, env: &Env, fx: &mut dyn Effects) -> Outbound {
        self.report(conn, refusal.for_operator(), fx);
        let refusal = self.jitter.apply(refusal);
        env.note_error(&refusal);
        message::refusal(&refusal, self.get(conn).is_some_and(|s| s.map))
    }

    /// Tells the operator of a refused request, under the workspace that it was sent to.
    pub(super) fn report(&mut self, conn: ConnId, mut request: RefusedRequest, fx: &mut dyn Effects) {
        if let Some(session) = self.get_mut(conn) {
            request.tenant = session.awaited_realm.take();
            fx.refused(conn, request);
        }
    }

    /// Returns whether the transport should keep reading the connection, and records that in `paused`.
    pub(crate) fn flow(&mut self, conn: ConnId) -> Flow {
        let Some(session) = self.get_mut(conn) else {
            return Flow::Pause;
        };
        let flow = flow_of(session);
        session.paused = flow == Flow::Pause;
        flow
    }

    /// Closes the connection now, or once its queued replies have been sent.
    pub(crate) fn close_when_flushed(
        &mut self,
        conn: ConnId,
        how: CloseHow,
        reason: CloseReason,
        cause: Cause,
        fx: &mut dyn Effects,
    ) {
        if let Some(session) = self.get_mut(conn) {
            if session.replies.is_empty() {
                session.closing = None;
                fx.close(conn, how, reason, cause);
            } else {
                session.closing = Some((how, reason, cause));
            }
        }
    }

    /// Resumes reading a paused connection if nothing blocks it any more. If frames were buffered during a BLOB
    /// request, they are scheduled to be served first.
    pub(crate) fn update_flow(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let Some(session) = self.table.get_mut(conn) else {
            return;
        };
        if session.may_serve_held_frames() {
            self.retry.push(conn);
        } else if session.paused && flow_of(session) == Flow::Continue {
            session.paused = false;
            fx.resume(conn);
        }
    }

    /// Sends queued replies in order, as far as the outbox has room. Sending stops at a reply that waits for a
    /// write batch after `done`.
    #[inline]
    fn send_due(&mut self, conn: ConnId, done: u64, now: MonoTime, fx: &mut dyn Effects) -> Option<Flushed> {
        let session = self.get_mut(conn)?;
        let mut full = false;
        let mut progress = false;
        let mut delivered = Vec::new();
        let mut released = Vec::new();
        let mut discarded = Vec::new();

        loop {
            let Some(front) = session.replies.due(done).next() else {
                break;
            };
            match front {
                Queued::Ack { .. } => {
                    // Consecutive SEND_ACKs are encoded together, as many as there is room for. An ack is counted as
                    // having no payload, so each takes only `MESSAGE_COST` of the outbox's byte budget.
                    let capacity = fx.capacity(conn);
                    let acks_max = capacity.messages.min(capacity.cost / MESSAGE_COST);
                    full =
                        acks_max == 0 || !fx.send(conn, message::acks(&mut session.replies, done, acks_max));
                }
                Queued::Ready(out)
                | Queued::Bundles { out, .. }
                | Queued::Published { out, .. }
                | Queued::Live { out, .. }
                | Queued::OfGroup { out, .. } => {
                    let group = match front {
                        Queued::Live { group, .. } | Queued::OfGroup { group, .. } => Some(*group),
                        _ => None,
                    };
                    full = !send(conn, group, out, fx);
                    if !full {
                        match session.replies.pop() {
                            // The transport discards the output of a peer that is gone, so the key packages that were
                            // taken for this reply have reached nobody.
                            Some(Queued::Bundles { taken, .. }) if fx.is_lost(conn) => discarded.push(taken),
                            Some(Queued::Bundles { taken, .. }) => delivered.push(taken),
                            // This HANDSHAKE has held up the group's live delivery, which may now resume.
                            Some(Queued::Live { group, .. }) => released.push(group),
                            _ => {}
                        }
                    }
                }
            }
            if full {
                break;
            }
            progress = true;
        }

        if full {
            // Any progress restarts the timeout after which the connection is closed as a slow reader.
            if progress || session.stalled_since.is_none() {
                session.stalled_since = Some(now);
            }
            // A deadline that has already passed needs no new timer: the earlier timer is due, or has led to this call
            // through `Weald::deadline`.
            let due = session.stalled_since.map(|since| since + STALL_MS);
            if let Some(due) = due.filter(|due| *due > now) {
                self.arm(conn, due);
            }
            fx.watch_capacity(conn);
        }

        Some(Flushed {
            full,
            progress,
            delivered,
            discarded,
            released,
        })
    }

    /// Called when a connection has been sent all replies that were due. If no reply is left, it carries out a pending
    /// close, or else schedules the parked frame. Otherwise it resumes reading, unless something blocks that.
    #[inline]
    fn after_flush(&mut self, conn: ConnId, progress: bool, fx: &mut dyn Effects) {
        let Some(session) = self.get_mut(conn) else { return };
        // Stop the timeout for slow readers. It keeps running only if no reply was sent just now and a replay of stored
        // envelopes is still waiting for capacity in the outbox.
        if progress || !matches!(session.waiting, Waiting::Replay(_)) {
            session.stalled_since = None;
        }

        if session.replies.is_empty() {
            session.replies.shrink();
            if let Some((how, reason, cause)) = session.closing.take() {
                fx.close(conn, how, reason, cause);
                return;
            }
            if matches!(session.waiting, Waiting::Parked(_)) {
                self.retry.push(conn);
                return;
            }
        }
        self.update_flow(conn, fx);
    }
}

impl Weald {
    /// Sends a reply, or queues it behind earlier ones.
    pub(crate) fn reply(&mut self, conn: ConnId, out: Outbound, fx: &mut dyn Effects) {
        self.reply_on(conn, None, out, fx);
    }

    fn reply_on(&mut self, conn: ConnId, group: Option<GroupIdx>, out: Outbound, fx: &mut dyn Effects) {
        let out = self.env.metrics.check_sizes(out);
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        if session.replies.is_empty() && send(conn, group, &out, fx) {
            return;
        }

        session.replies.push(match group {
            Some(group) => Queued::OfGroup { out, group },
            None => Queued::Ready(out),
        });
        self.flush_replies(conn, fx);
    }

    /// Sends an ERROR as the next reply. The connection stays open.
    pub(crate) fn refuse(&mut self, conn: ConnId, refusal: Refusal, fx: &mut dyn Effects) {
        let out = self.sessions.error(conn, refusal, &self.env, fx);
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        session.refused = true;
        self.reply(conn, out, fx);
    }

    /// Sends an ERROR, and closes the connection once it is flushed.
    pub(crate) fn fail(&mut self, conn: ConnId, refusal: Refusal, reason: CloseReason, fx: &mut dyn Effects) {
        let closed = self.sessions.get(conn).is_none_or(|s| s.state == State::Closed);
        if closed {
            return;
        }

        self.detach(conn);
        self.refuse(conn, refusal, fx);
        self.sessions
            .close_when_flushed(conn, CloseHow::Flush, reason, refusal.cause, fx);
    }

    /// Handles a peer that has stopped sending but may still read. Sends all pending replies, including those that wait
    /// for a commit, then closes.
    pub(crate) fn on_left(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let is_over = self.sessions.get(conn).is_none_or(|s| s.state == State::Closed);
        if !is_over && !self.sessions.end_read_ahead(conn) {
            self.close_as_client_left(conn, fx);
        }
    }

    /// Ends a session at the client's wish, and closes the connection once its replies are flushed.
    pub(super) fn close_as_client_left(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        self.detach(conn);
        self.sessions
            .close_when_flushed(conn, CloseHow::Flush, CloseReason::Client, Cause::ClientLeft, fx);
    }

    /// Discards replies that were never sent. Fetched key packages among them return to their device's stored packages.
    pub(crate) fn undelivered(&mut self, mut replies: Replies<Queued>, fx: &mut dyn Effects) {
        while let Some(owed) = replies.pop() {
            if let Queued::Bundles { taken, .. } = owed {
                self.put_back(taken, fx);
            }
        }
    }

    /// Sends queued replies in order, until one waits for a commit or the outbox is full.
    pub(crate) fn flush_replies(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        if let Some(session) = self.sessions.get(conn) {
            let done = self.log.ingest.done(session.pipeline);
            self.flush_replies_up_to(conn, done, fx);
        }
    }

    /// Sends queued replies in order, until one waits for a batch after `done` or the outbox is full.
    pub(super) fn flush_replies_up_to(&mut self, conn: ConnId, done: u64, fx: &mut dyn Effects) {
        let now = self.env.now.mono;
        let Some(flushed) = self.sessions.send_due(conn, done, now, fx) else {
            return;
        };

        for taken in flushed.delivered {
            self.run_in(taken.realm, fx, |_, realm, cx| forget_packages(realm, &taken, cx));
        }
        for taken in flushed.discarded {
            self.put_back(taken, fx);
        }
        self.sessions
            .release_live(conn, &flushed.released, &mut self.log.groups);

        if !flushed.full {
            self.sessions.after_flush(conn, flushed.progress, fx);
        }
    }

    /// Completes a frame that was handled asynchronously: sends its reply and resumes the connection.
    pub(crate) fn answered(&mut self, conn: ConnId, out: Outbound, fx: &mut dyn Effects) {
        self.answered_on(conn, None, out, fx);
    }

    /// Like [`Self::answered`], but sends the reply on the stream of `group`, if one is given.
    pub(crate) fn answered_on(
        &mut self,
        conn: ConnId,
        group: Option<GroupIdx>,
        out: Outbound,
        fx: &mut dyn Effects,
    ) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.waiting = Waiting::No;
            self.reply_on(conn, group, out, fx);
            if self.env.draining {
                self.fail_over(conn, fx);
            } else {
                self.sessions.update_flow(conn, fx);
            }
        }
    }

    /// Sends an ERROR as the reply to a frame that was parked or handled asynchronously, and resumes the connection.
    pub(crate) fn answered_refusal(&mut self, conn: ConnId, refusal: Refusal, fx: &mut dyn Effects) {
        let frame = match self.sessions.get(conn) {
            Some(Session {
                waiting: Waiting::Parked(message) | Waiting::Lookup(message),
                ..
            }) => FrameTag::of(message),
            Some(session) => session.awaited_frame,
            None => FrameTag::UNKNOWN,
        };
        let out = self.sessions.error(conn, refusal.about(frame), &self.env, fx);
        self.answered(conn, out, fx);
    }

    /// Continues a connection's replies and its replay when its outbox has room again.
    pub(crate) fn use_capacity(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        self.flush_replies(conn, fx);
        let replaying = self
            .sessions
            .get(conn)
            .is_some_and(|s| matches!(s.waiting, Waiting::Replay(_)));
        if replaying {
            self.advance_replay(conn, fx);
        }
    }
}
