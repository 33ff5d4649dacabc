//! A connection's state, the order of what it is sent, and the ways it ends.

use super::context::{Context, NamespaceIdx, Timer};
use super::pipe::PipeEnd;
use super::receipt::Receipt;
use crate::core::outbox::{self, Outbound};
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Flow, PipelineId, Replies};
use drover_media::time::MonoTime;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, Frame};
use drover_wire::ws;

/// The most events, such as presence changes, that are queued for a member that does not read. Further ones are
/// dropped.
const NOTIFICATIONS_MAX: usize = 4096;
/// The length of the window in which a member's frames are counted against its rate limit.
const RATE_WINDOW_MS: u64 = 60_000;

/// The WebSocket close statuses that Skald uses.
mod status {
    pub(super) const NORMAL: u16 = 1000;
    pub(super) const GOING_AWAY: u16 = 1001;
    pub(super) const POLICY_VIOLATION: u16 = 1008;
    pub(super) const TOO_LARGE: u16 = 1009;
    pub(super) const INTERNAL_ERROR: u16 = 1011;
    pub(super) const SERVICE_RESTART: u16 = 1012;
}

pub(super) struct Session {
    pub(super) stage: Stage,
    pub(super) is_pipe: bool,
    /// The connection is closed at this time.
    pub(super) deadline: MonoTime,
    pub(super) armed_at: Option<MonoTime>,
    /// Whether the transport has been told to stop reading.
    pub(super) paused: bool,
}

pub(super) enum Stage {
    Challenged {
        nonce: [u8; 32],
        may_create: bool,
    },
    /// The signature of the first message is valid, and the namespace has yet to admit or refuse the connection.
    Admitting,
    Member(MemberConnection),
    Pipe(Box<PipeEnd>),
}

/// A member's connection.
pub(super) struct MemberConnection {
    pub(super) index: NamespaceIdx,
    pub(super) key: PublicKey,
    pub(super) is_agent: bool,
    /// Whether the connection has sent a valid `Authorize`.
    pub(super) has_authorized: bool,
    pub(super) ping_at: MonoTime,
    /// The start of the rate limit's window.
    pub(super) window_start: MonoTime,
    /// The frames counted in the rate limit's window.
    pub(super) window_frames: u64,
    /// The number of the commit batch that holds the last stored message from this member. Replies wait for that batch,
    /// so any reply acknowledges the messages that the member sent before its request.
    pub(super) batch: u64,
    /// If set, the connection is not read until `batch` is durable.
    pub(super) throttled: bool,
    /// Whether a control frame from this connection is being committed.
    pub(super) busy: bool,
    pub(super) replies: Replies<Outbound>,
    pub(super) receipt: Receipt,
    /// If set, the connection ends in this way once `batch` is durable.
    pub(super) closing: Option<End>,
}

impl MemberConnection {
    /// Counts a frame against the rate limit, whose first window opens at the login.
    pub(super) fn charge(&mut self, mono: MonoTime, limit: u64) -> Result<(), End> {
        if mono >= self.window_start + RATE_WINDOW_MS {
            self.window_start = mono;
            self.window_frames = 0;
        }

        self.window_frames += 1;
        if self.window_frames > limit {
            return Err(End::Error(Code::RateLimited, Cause::MessageRate));
        }
        Ok(())
    }
}

/// Why a connection ends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum End {
    /// The peer has left, or has finished pairing.
    Done,
    Error(Code, Cause),
    Idle(Cause),
    SlowReader,
    /// A newer login has displaced the connection, or its device is no longer a member.
    Evicted(Cause),
    StoreFailed,
    Shutdown,
    /// This node does not serve the namespace, or no longer.
    Moved,
}

impl End {
    fn cause(self) -> Cause {
        match self {
            Self::Error(_, cause) | Self::Idle(cause) | Self::Evicted(cause) => cause,
            Self::Done => Cause::ClientLeft,
            Self::SlowReader => Cause::SlowReader,
            Self::StoreFailed => Cause::StoreUnavailable,
            Self::Shutdown => Cause::RelayStopping,
            Self::Moved => Cause::TenantReloaded,
        }
    }
}

impl Session {
    pub(super) fn new(stage: Stage, is_pipe: bool, deadline: MonoTime) -> Self {
        Self {
            stage,
            is_pipe,
            deadline,
            armed_at: None,
            paused: false,
        }
    }

    pub(super) fn connection(&mut self) -> Option<&mut MemberConnection> {
        match &mut self.stage {
            Stage::Member(connection) => Some(connection),
            _ => None,
        }
    }

    pub(super) fn index(&self) -> Option<NamespaceIdx> {
        match &self.stage {
            Stage::Member(connection) => Some(connection.index),
            Stage::Pipe(end) => Some(end.index),
            _ => None,
        }
    }

    /// Whether the connection must not be read, because it is closing or its earlier messages are still being handled.
    /// That keeps replies in request order and their number bounded.
    fn is_blocked(&self) -> bool {
        match &self.stage {
            Stage::Challenged { .. } => false,
            Stage::Admitting => true,
            Stage::Member(connection) => {
                connection.busy
                    || connection.throttled
                    || connection.closing.is_some()
                    || !connection.replies.is_empty()
            }
            Stage::Pipe(end) => end.held.is_some(),
        }
    }
}

/// Frames each payload as a WebSocket message, and joins them into one outbox entry.
pub(super) fn outbound(payloads: impl IntoIterator<Item = Vec<u8>>) -> Outbound {
    let mut bytes = Vec::new();
    for payload in payloads {
        ws::binary_head(payload.len(), &mut bytes);
        bytes.extend(payload);
    }
    Outbound {
        messages: 1,
        cost: outbox::cost(bytes.len()) as u32,
        bytes: bytes.into(),
    }
}

pub(super) fn encoded(frame: &Frame) -> Outbound {
    outbound([frame.to_vec()])
}

impl Context<'_> {
    pub(super) fn connection(&mut self, conn: ConnId) -> Option<&mut MemberConnection> {
        self.shard.sessions.get_mut(conn)?.connection()
    }

    /// Moves an admitted connection to its final stage and starts reading it.
    pub(super) fn admit(&mut self, conn: ConnId, stage: Stage, timeout_ms: u64, message_bytes_max: usize) {
        if let Some(session) = self.shard.sessions.get_mut(conn) {
            session.stage = stage;
            session.deadline = self.now.mono + timeout_ms;
        }
        self.fx.authenticated(conn);
        self.fx.message_limit(conn, message_bytes_max);
        self.arm(conn);
        self.resume(conn);
    }

    /// Schedules the connection's next timer.
    pub(super) fn arm(&mut self, conn: ConnId) {
        let Some(session) = self.shard.sessions.get_mut(conn) else {
            return;
        };
        let next_due = match &session.stage {
            Stage::Member(connection) => connection.ping_at,
            Stage::Pipe(end) if end.release_at() > self.now.mono => end.release_at(),
            _ => MonoTime::MAX,
        };
        self.shard.timers.arm(
            &mut session.armed_at,
            next_due.min(session.deadline),
            Timer::Session(conn),
        );
    }

    /// What to tell the transport after a message.
    pub(super) fn flow(&mut self, conn: ConnId) -> Flow {
        match self.shard.sessions.get_mut(conn) {
            Some(session) if session.is_blocked() => session.paused = true,
            Some(_) => return Flow::Continue,
            None => {}
        }
        Flow::Pause
    }

    /// Resumes reading if nothing blocks the connection any more.
    pub(super) fn resume(&mut self, conn: ConnId) {
        if let Some(session) = self.shard.sessions.get_mut(conn)
            && session.paused
            && !session.is_blocked()
        {
            session.paused = false;
            self.fx.resume(conn);
        }
    }

    /// Answers a member's frame, after its earlier messages are durable.
    pub(super) fn reply(&mut self, conn: ConnId, reply: Outbound) {
        if let Some(connection) = self.connection(conn) {
            connection.replies.push_after(connection.batch, reply);
            self.release(conn);
        }
    }

    /// Sends a member an event, such as a presence change. It is queued behind waiting replies, so that an older
    /// `PresenceList` or `PeerOffline` cannot arrive later and contradict it.
    pub(super) fn notify(&mut self, conn: ConnId, event: Outbound) {
        let Some(connection) = self.shard.sessions.get_mut(conn).and_then(Session::connection) else {
            return;
        };
        let is_sent = connection.replies.is_empty() && self.fx.send(conn, event.clone());
        if !is_sent && connection.replies.len() < NOTIFICATIONS_MAX {
            connection.replies.push(event);
            self.release(conn);
        }
    }

    /// Sends the held replies that are due. If a close was deferred until the member's messages are durable, and they
    /// now are, returns the `End` with which the caller is to close the connection. A sender that was paused until
    /// that commit is read again, unless it is closing or otherwise blocked.
    pub(super) fn release(&mut self, conn: ConnId) -> Option<End> {
        let connection = self.shard.sessions.get_mut(conn)?.connection()?;
        let durable = self
            .shard
            .commits
            .done(PipelineId::of(connection.index, &self.shard.placement));

        loop {
            let Some(reply) = connection.replies.due(durable).next().cloned() else {
                break;
            };
            if !self.fx.send(conn, reply) {
                self.fx.watch_capacity(conn);
                break;
            }
            connection.replies.pop();
        }
        if connection.replies.is_empty() {
            // This frees the queue's buffer.
            connection.replies = Replies::default();
        }

        // A deferred close waits only for the commit, and not for replies that lack capacity in the outbox.
        let mut end = None;
        let are_messages_durable = connection.batch <= durable;
        if are_messages_durable {
            connection.throttled = false;
            end = connection.closing;
        }
        self.resume(conn);
        end
    }

    /// Closes the socket and forgets the session. The caller updates the namespace.
    pub(super) fn close(&mut self, conn: ConnId, end: End, how: CloseHow) -> Option<Box<Session>> {
        let mut session = self.shard.sessions.remove(conn)?;
        if let End::Error(code, _) = end
            && !session.is_pipe
        {
            self.shard.metrics.errors.add(1);
            // The frame is an `Error` after the login, and an `AuthError` before it.
            let is_logged_in = session.connection().is_some();
            self.fx.send(conn, encoded(&code.frame(is_logged_in)));
        }

        let (reason, mut code) = match end {
            End::Done => (CloseReason::Client, status::NORMAL),
            End::Error(Code::ChallengeTimeout, _) => {
                (CloseReason::HandshakeDeadline, status::POLICY_VIOLATION)
            }
            End::Error(Code::PayloadTooLarge, _) => (CloseReason::Protocol, status::TOO_LARGE),
            End::Error(Code::Internal, _) | End::StoreFailed => {
                (CloseReason::Evicted, status::INTERNAL_ERROR)
            }
            End::Error(..) => (CloseReason::Protocol, status::POLICY_VIOLATION),
            End::Idle(_) => (CloseReason::IdleDeadline, status::GOING_AWAY),
            End::SlowReader => (CloseReason::SlowReader, status::POLICY_VIOLATION),
            End::Evicted(_) => (CloseReason::Evicted, status::NORMAL),
            End::Shutdown => (CloseReason::Shutdown, status::GOING_AWAY),
            End::Moved => (CloseReason::Shutdown, status::SERVICE_RESTART),
        };
        // A pipe (a byte stream between two members) is closed without a reason, whatever ends it. The client only
        // learns that its message was too large, or that it should reconnect because the namespace has moved.
        if session.is_pipe && !matches!(code, status::TOO_LARGE | status::SERVICE_RESTART) {
            code = status::NORMAL;
        }
        self.fx.close_with(conn, how, reason, code, end.cause());
        Some(session)
    }
}
