//! A push or receive session: its frames, the replies it is owed in frame order, and its deadlines.

use super::deliver::Receiver;
use super::push::{Origin, Outcome, Push, RefusedPush, ReplyTo};
use super::{Config, Metrics, Timer, TrueSeal};
use crate::core::outbox::{MESSAGES_MAX, Outbound};
use crate::core::refusal_log::FIXED;
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, Flow, Now, RefusedRequest, Timers, outbox};
use bytes::{Buf, Bytes};
use drover_media::time::MonoTime;
use drover_wire::trueseal::frame::ENVELOPE_OFFSET;
use drover_wire::trueseal::variant::Refusal;
use drover_wire::trueseal::{BlobId, Key, Port, Reason, Request, Response, Variant};
use drover_wire::ws;
use std::collections::VecDeque;
use std::mem;

/// The relay stops reading from a session while this many replies to it are pending.
const WINDOW_REPLIES: usize = 256;
/// The relay stops reading from a session while this many bytes of its pushes are neither stored nor refused yet.
const WINDOW_BYTES: usize = 2 << 20;
/// Once this many bytes of pushes on a shard are neither stored nor refused yet, a session is read only while it has no
/// such push. Senders are anonymous, so the limit is divided among sessions and not among senders.
const SHARD_WINDOW_BYTES: usize = 64 << 20;
/// Once this many bytes of pushes on a shard are neither stored nor refused yet, further pushes are refused. Pausing at
/// `SHARD_WINDOW_BYTES` is no bound by itself: every session can still add one push, and other nodes any number.
pub(super) const SHARD_UNANSWERED_BYTES_MAX: usize = 2 * SHARD_WINDOW_BYTES;
/// How many times a session's queued output is checked for progress within `Config::write_stall_ms`.
const STALL_CHECKS: u64 = 16;

const NO_INBOX: &str = "a receive session without its inbox";

#[derive(Clone, Copy)]
enum Reply {
    /// The outcome of a push is not known yet.
    Waiting,
    Ack,
    Heartbeat,
    Refused(RefusedPush),
}

/// Output that the socket has not taken yet.
#[derive(Clone, Copy)]
struct Backlog {
    /// The number of messages that were in the outbox at `progress_at`, plus those queued since. If the outbox holds
    /// fewer, the output has made progress.
    messages: usize,
    progress_at: MonoTime,
}

pub(super) struct Session {
    variant: Variant,
    pub(super) receiver: Option<Receiver>,
    /// The replies that the session is owed, in frame order. Outcomes come from several shards in any order, so each push
    /// reserves its place here.
    replies: VecDeque<Reply>,
    /// How many entries have left `replies`. Subtracting it from a push's number gives the push's index in that queue.
    replied: u64,
    unanswered_bytes: usize,
    backlog: Option<Backlog>,
    /// When the session is closed. It is fixed for a push session, and each frame of a receive session postpones it.
    deadline: MonoTime,
    armed_at: Option<MonoTime>,
    /// If set, the session is no longer read, and closes after its last reply.
    ending: Option<(CloseReason, Cause)>,
    is_paused: bool,
    is_dirty: bool,
    /// Whether the session's socket is on another node.
    pub(super) is_forwarded: bool,
}

/// Frames for one [`send`](crate::core::effects::ConnectionEffects::send).
#[derive(Default)]
pub(super) struct FrameBatch {
    bytes: Vec<u8>,
    messages: usize,
}

impl FrameBatch {
    pub(super) fn reserve(&mut self, frames: usize, envelope_bytes: usize) {
        let overhead = ws::head_len(u16::MAX.into()) + Response::Deliver(BlobId(0), &[]).encoded_len();
        self.bytes.reserve(frames * overhead + envelope_bytes);
    }

    pub(super) fn push(&mut self, frame: Response<'_>) {
        ws::binary_head(frame.encoded_len(), &mut self.bytes);
        frame.encode(&mut self.bytes);
        self.messages += 1;
    }
}

impl Session {
    /// Creates a receive session if there is a `device`, and a push session otherwise. `age_ms` is the time since the
    /// socket was accepted, which counts only against a push session's deadline.
    pub(super) fn new(now: Now, variant: Variant, device: Option<Key>, age_ms: u64, config: &Config) -> Self {
        let heartbeats = variant.heartbeats(now.mono.as_ms(), config.heartbeat_interval_ms);
        let life_ms = match device {
            Some(_) => config.receive_idle_ms,
            None => config.push_deadline_ms.saturating_sub(age_ms),
        };
        Self {
            variant,
            receiver: device.map(|key| Receiver::new(key, heartbeats)),
            replies: VecDeque::new(),
            replied: 0,
            unanswered_bytes: 0,
            backlog: None,
            deadline: now.mono + life_ms,
            armed_at: None,
            ending: None,
            is_paused: false,
            is_dirty: false,
            is_forwarded: false,
        }
    }

    /// Schedules the session to be flushed at the end of the turn.
    pub(super) fn mark(&mut self, conn: ConnId, dirty: &mut Vec<ConnId>) {
        if !mem::replace(&mut self.is_dirty, true) {
            dirty.push(conn);
        }
    }

    /// Records the outcome of push `number`. Returns whether that push was waiting for one. If not, the session ends,
    /// because the client matches replies to frames by their order, which can no longer be trusted.
    pub(super) fn answered(&mut self, number: u64, cost: usize, outcome: Outcome) -> bool {
        let place = number.checked_sub(self.replied);
        let Some(reply @ Reply::Waiting) = place.and_then(|place| self.replies.get_mut(place as usize))
        else {
            self.ending = Some((CloseReason::Shutdown, Cause::InternalError));
            self.replies.clear();
            return false;
        };
        *reply = outcome.map_or_else(Reply::Refused, |()| Reply::Ack);
        self.unanswered_bytes -= cost;
        true
    }

    pub(super) fn written(&mut self) {
        self.backlog = None;
    }

    /// Notes a sign of life, which keeps a forwarded session from being closed as a slow reader. Such a session's
    /// output is queued on the node that has the socket, so the outbox here does not show whether the peer reads. That
    /// node therefore sends a sign of life when the output makes progress.
    pub(super) fn active(&mut self, now: Now) {
        if self.is_forwarded
            && let Some(backlog) = &mut self.backlog
        {
            backlog.progress_at = now.mono;
        }
    }

    /// Whether the session must not be read for now, because it is owed too many replies or has too many bytes of
    /// unanswered pushes. `shard_bytes` is the size of the unanswered pushes on the whole shard.
    fn is_window_full(&self, shard_bytes: usize) -> bool {
        let bytes_max = if shard_bytes < SHARD_WINDOW_BYTES {
            WINDOW_BYTES
        } else {
            1
        };
        self.replies.len() >= WINDOW_REPLIES || self.unanswered_bytes >= bytes_max
    }

    /// Encodes the session's replies into `run`, the frames for the next send. It goes in order, and stops when `run`
    /// has `capacity` messages or a push still awaits its outcome.
    fn send_replies(
        &mut self,
        conn: ConnId,
        run: &mut FrameBatch,
        capacity: usize,
        metrics: &Metrics,
        fx: &mut dyn Effects,
    ) {
        while run.messages < capacity
            && let Some(reply) = self.replies.front()
        {
            match *reply {
                Reply::Waiting => return,
                Reply::Ack => run.push(Response::Ack),
                Reply::Heartbeat => run.push(Response::Heartbeat),
                Reply::Refused(RefusedPush { reason, cause }) => {
                    metrics.refused.add(1);
                    fx.refused(conn, RefusedRequest::new(cause));
                    match self.variant.refusal(reason) {
                        Refusal::Reply(error) => run.push(error),
                        Refusal::Ignore => {}
                        Refusal::Close => {
                            self.ending = Some((CloseReason::Protocol, cause));
                            self.replies.clear();
                            return;
                        }
                    }
                }
            }
            // An ignored refusal is counted too, because `answered` uses the count to find a push's place in the queue.
            self.replies.pop_front();
            self.replied += 1;
        }
    }

    /// Sets the session's timer to the earliest of its deadline, its next heartbeat and the next check for a stalled write.
    fn arm(&mut self, now: Now, conn: ConnId, config: &Config, timers: &mut Timers<Timer>) {
        let heartbeat_at = self
            .receiver
            .as_ref()
            .map(|receiver| MonoTime::from_ms(receiver.heartbeats.due_ms()));
        let check_at = self
            .backlog
            .map(|_| now.mono + config.write_stall_ms.div_ceil(STALL_CHECKS));
        let at = [heartbeat_at, check_at]
            .into_iter()
            .flatten()
            .fold(self.deadline, MonoTime::min);
        timers.arm(&mut self.armed_at, at, Timer::Session(conn));
    }
}

impl TrueSeal {
    /// Takes on a session that stays on this shard.
    pub(super) fn establish(
        &mut self,
        now: Now,
        conn: ConnId,
        mut session: Box<Session>,
        fx: &mut dyn Effects,
    ) {
        if self.draining {
            fx.close(conn, CloseHow::Flush, CloseReason::Shutdown, Cause::RelayStopping);
            return;
        }

        if let Some(receiver) = &mut session.receiver {
            if !self.serves(receiver.key) {
                // The session ends in the same way as an established one whose inbox leaves this node (`turn_away`).
                fx.close(
                    conn,
                    CloseHow::Evict,
                    CloseReason::Shutdown,
                    Cause::NodeNotServing,
                );
                return;
            }

            let sessions_max = self.config.receive_sessions_max;
            let inbox = self.inbox(receiver.key, fx);
            if inbox.sessions.len() >= sessions_max {
                self.refusals.refused(
                    now.mono,
                    "receivers",
                    "DROVER_TRUESEAL_MAX_RECEIVE_SESSIONS_PER_DEVICE",
                );
                fx.close(
                    conn,
                    CloseHow::Flush,
                    CloseReason::Protocol,
                    Cause::TooManyReceiveSessions,
                );
                return;
            }

            inbox.sessions.push(conn);
            // Receive sessions are counted by cluster slot, so that `busy_slots` can tell which slots have connections.
            receiver.slot = inbox.slot;
            self.receivers.add(receiver.slot);
        }

        fx.authenticated(conn);
        session.mark(conn, &mut self.dirty);
        session.arm(now, conn, &self.config, &mut self.timers);
        self.sessions.insert(conn, session);
    }

    /// Handles one frame: routes a push, applies an acknowledgement, or queues a heartbeat's echo or a refusal.
    pub(super) fn frame(&mut self, now: Now, conn: ConnId, mut frame: Bytes, fx: &mut dyn Effects) -> Flow {
        let Some(session) = self
            .sessions
            .get_mut(conn)
            .filter(|session| session.ending.is_none())
        else {
            return Flow::Pause;
        };
        let port = if session.receiver.is_some() {
            Port::Receive
        } else {
            Port::Push
        };
        // A push session's deadline is fixed.
        if port == Port::Receive {
            session.deadline = now.mono + self.config.receive_idle_ms;
        }

        let reply = match (
            Request::parse(&frame, port, session.variant),
            &mut session.receiver,
        ) {
            (Ok(Request::Push(_, envelope)), _)
                if self.config.setting_exceeded_by(envelope.len()).is_some() =>
            {
                // The guard has found a setting, so the fallback is never used.
                let setting = self.config.setting_exceeded_by(envelope.len()).unwrap_or(FIXED);
                self.refusals.refused(now.mono, "envelope_bytes", setting);
                Reply::Refused(RefusedPush::new(Reason::TOO_LARGE, Cause::PushTooLarge))
            }
            (Ok(Request::Push(recipient, envelope)), _)
                if !session.variant.accepts_envelope(recipient, envelope) =>
            {
                Reply::Refused(RefusedPush::new(Reason::MALFORMED, Cause::PushRecipientMismatch))
            }
            (Ok(Request::Push(..)), _) if self.unanswered_bytes >= SHARD_UNANSWERED_BYTES_MAX => {
                let no_setting = FIXED;
                self.refusals.refused(now.mono, "uncommitted_bytes", no_setting);
                Reply::Refused(RefusedPush::new(Reason::UNAVAILABLE, Cause::StoreOverloaded))
            }
            (Ok(Request::Push(recipient, envelope)), _) => {
                let number = session.replied + session.replies.len() as u64;
                let cost = outbox::cost(frame.len());
                // The frame's buffer is cut down to the envelope, which saves a copy.
                frame.truncate(ENVELOPE_OFFSET + envelope.len());
                frame.advance(ENVELOPE_OFFSET);

                session.replies.push_back(Reply::Waiting);
                session.unanswered_bytes += cost;
                session.is_paused = session.is_window_full(self.unanswered_bytes);
                let flow = if session.is_paused {
                    Flow::Pause
                } else {
                    Flow::Continue
                };

                let shard = self.shard as u32;
                let origin = Origin {
                    to: ReplyTo::Session { shard, conn, number },
                    cost,
                };
                self.route(
                    now,
                    Push {
                        origin,
                        recipient,
                        envelope: frame,
                    },
                    fx,
                );
                return flow;
            }
            (Ok(Request::DeliverAck(id)), Some(receiver)) => {
                let key = receiver.key;
                let Some(inbox) = self.inboxes.get(&key) else {
                    // An inbox stays in memory while it has sessions. This reports the broken invariant and has them
                    // closed.
                    self.drop_inbox(key, NO_INBOX);
                    return Flow::Pause;
                };

                // The session is paused while its inbox loads, so that at most one of its acknowledgements waits for
                // the load.
                session.is_paused = !inbox.is_loaded();
                let flow = if session.is_paused {
                    Flow::Pause
                } else {
                    Flow::Continue
                };
                self.acknowledge(key, id, fx);
                return flow;
            }
            (Ok(Request::Heartbeat), Some(receiver)) => {
                // A heartbeat that answers one of the relay's own is not echoed.
                let needs_echo = receiver.heartbeats.received();
                if !needs_echo {
                    return Flow::Continue;
                }
                Reply::Heartbeat
            }
            // Only errors get here, because `parse` refuses a request on the wrong port.
            (refused, _) => {
                let reason = refused.err().unwrap_or(Reason::GENERIC);
                Reply::Refused(RefusedPush::new(reason, Cause::FrameMalformed))
            }
        };

        session.replies.push_back(reply);
        session.mark(conn, &mut self.dirty);
        session.is_paused = session.is_window_full(self.unanswered_bytes);
        match reply {
            _ if session.is_paused => Flow::Pause,
            Reply::Refused(_) => Flow::Refused,
            _ => Flow::Continue,
        }
    }

    /// Queues the session's next page of blobs and its replies for sending, then resumes or closes the session if that
    /// is due.
    pub(super) fn flush(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        session.is_dirty = false;

        let mut run = FrameBatch::default();
        let capacity = fx.capacity(conn).messages;
        let mut is_loading = false;
        if let Some(receiver) = &mut session.receiver {
            let key = receiver.key;
            let Some(inbox) = self.inboxes.get(&key) else {
                // An inbox stays in memory while it has sessions. This reports the broken invariant and has them
                // closed.
                self.drop_inbox(key, NO_INBOX);
                return;
            };
            is_loading = !inbox.is_loaded();
            // While this node's lease is overdue, another node may have taken the inbox over.
            let may_deliver = !self.placement.is_lapsed();
            // A page of blobs may need almost the whole outbox, so it is sent only when the outbox is empty.
            if capacity == MESSAGES_MAX && may_deliver {
                receiver.send_page(now, inbox, &mut run);
                self.metrics.delivered.add(run.messages as u64);
            }
            // The next page is read ahead, and a later flush sends it.
            if !is_loading && may_deliver {
                receiver.read_page(conn, inbox, &mut self.pending_requests, fx);
            }
        }

        session.send_replies(conn, &mut run, capacity, &self.metrics, fx);
        let FrameBatch { bytes, messages } = run;
        if messages > 0 {
            fx.send(
                conn,
                Outbound {
                    cost: bytes.len() as u32,
                    messages: messages as u32,
                    bytes: bytes.into(),
                },
            );
        }

        if let Some((reason, cause)) = session.ending
            && session.replies.is_empty()
        {
            self.close(now, conn, CloseHow::Flush, reason, cause, fx);
            return;
        }

        // Queued output is watched for a stall. A push session ends at a fixed deadline anyway, so it is watched only
        // when its outbox is full.
        let queued = MESSAGES_MAX - capacity + messages;
        if queued == MESSAGES_MAX || (queued > 0 && session.receiver.is_some()) {
            // A new backlog starts with what was in the outbox already. New or not, it grows by what was just sent.
            let before = Backlog {
                messages: queued - messages,
                progress_at: now.mono,
            };
            session.backlog.get_or_insert(before).messages += messages;
            session.arm(now, conn, &self.config, &mut self.timers);
            fx.watch_written(conn);
        }

        // A session stays paused while its inbox loads, so that at most one of its acknowledgements waits.
        if session.is_paused
            && !is_loading
            && session.ending.is_none()
            && !session.is_window_full(self.unanswered_bytes)
        {
            session.is_paused = false;
            fx.resume(conn);
        }
    }

    /// Handles a session's timer: closes it after its deadline or a stalled write, and sends a heartbeat that is due.
    pub(super) fn session_due(&mut self, now: Now, at: MonoTime, conn: ConnId, fx: &mut dyn Effects) {
        // A timer for any time other than `armed_at` has been superseded, and is ignored.
        let Some(session) = self
            .sessions
            .get_mut(conn)
            .filter(|session| session.armed_at == Some(at))
        else {
            return;
        };
        session.armed_at = None;

        if session.deadline <= now.mono {
            let cause = match session.receiver {
                Some(_) => Cause::PeerSilent,
                None => Cause::PushSessionTooLong,
            };
            self.close(now, conn, CloseHow::Evict, CloseReason::IdleDeadline, cause, fx);
            return;
        }

        // `flush` adds to the backlog, and `written` clears it once the outbox has drained.
        if let Some(backlog) = &mut session.backlog {
            let unsent = MESSAGES_MAX - fx.capacity(conn).messages;
            let has_progressed = unsent < backlog.messages;
            if has_progressed {
                *backlog = Backlog {
                    messages: unsent,
                    progress_at: now.mono,
                };
            } else if backlog.progress_at + self.config.write_stall_ms <= now.mono {
                self.close(
                    now,
                    conn,
                    CloseHow::Evict,
                    CloseReason::SlowReader,
                    Cause::SlowReader,
                    fx,
                );
                return;
            }
        }

        // `start` returns whether a heartbeat is due, and if so counts it as sent.
        if let Some(receiver) = &mut session.receiver
            && receiver.heartbeats.start(now.mono.as_ms())
        {
            session.replies.push_back(Reply::Heartbeat);
            session.mark(conn, &mut self.dirty);
        }
        session.arm(now, conn, &self.config, &mut self.timers);
    }

    /// Closes a receive session at once, and a push session after its outstanding replies.
    pub(super) fn finish(
        &mut self,
        now: Now,
        conn: ConnId,
        reason: CloseReason,
        cause: Cause,
        fx: &mut dyn Effects,
    ) {
        match self.sessions.get_mut(conn) {
            Some(session) if session.receiver.is_none() => {
                session.ending = Some((reason, cause));
                session.mark(conn, &mut self.dirty);
            }
            _ => self.close(now, conn, CloseHow::Evict, reason, cause, fx),
        }
    }

    pub(super) fn close(
        &mut self,
        now: Now,
        conn: ConnId,
        how: CloseHow,
        reason: CloseReason,
        cause: Cause,
        fx: &mut dyn Effects,
    ) {
        fx.close(conn, how, reason, cause);
        self.forget(now, conn);
    }

    pub(super) fn forget(&mut self, now: Now, conn: ConnId) {
        let Some(receiver) = self.sessions.remove(conn).and_then(|session| session.receiver) else {
            return;
        };
        self.receivers.remove(receiver.slot);
        if let Some(inbox) = self.inboxes.get_mut(&receiver.key) {
            inbox.sessions.retain(|other| *other != conn);
            self.maintain(now, receiver.key);
        }
    }
}
