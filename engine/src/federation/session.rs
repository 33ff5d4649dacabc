//! One connection: the handshake, frame dispatch, keep-alive and closing.

use super::edge::{EdgeId, Edges};
use super::submit::Refusal;
use super::{Hub, Phase};
use crate::core::budget::Window;
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, Flow, Now, Replies};
use drover_media::time::MonoTime;
use drover_wire::federation::{Code, Cursor, Frame, FrameError, Handshake, Role, Uuid, close};

/// How long a closing connection may wait for its outstanding replies.
const CLOSE_TIMEOUT_MS: u64 = 5000;
/// How long a hub that moves to another node waits for outbox capacity to send its last replies on a connection. It is short
/// because all other edges wait for the move too.
const HANDOVER_TIMEOUT_MS: u64 = 250;
/// The batch number for a reply that waits for no commit. Batches are numbered from 1.
pub(super) const NO_BATCH: u64 = 0;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    /// The hub is loading and has not sent its challenge.
    #[default]
    Waiting,
    /// The hub has sent `hub_hello` with this nonce, and waits for `edge_hello`.
    Challenged([u8; 32]),
    Open(EdgeId),
    /// The connection closes with this code after the last reply.
    Closing(u16, Cause),
}

#[derive(Clone)]
pub(super) enum Reply {
    Ack {
        id: String,
        event_id: Uuid,
        duplicate: bool,
    },
    /// The `welcome` frame. Deliveries start once it has been sent.
    Welcome {
        text: String,
        /// Whether the edge's cursor has named the outbox's epoch, which shows that the epoch is durable.
        is_epoch_known: bool,
    },
    /// An error that leaves the connection open. The refusal is reported to the operator when this reply is sent.
    Refused(String, Refusal),
    Other(String),
}

#[derive(Default)]
pub(super) struct Session {
    pub(super) state: State,
    pub(super) replies: Replies<Reply>,
    pub(super) welcomed: bool,
    pub(super) paused: bool,
    /// The highest sequence number delivered on this connection.
    pub(super) sent: u64,
    /// Counts the submits per minute that were refused with an error that is not retryable. Too many close the
    /// connection.
    pub(super) refusals: Window,
    /// The hello, idle or close deadline, depending on the state.
    deadline: MonoTime,
    ping_at: MonoTime,
    armed_at: Option<MonoTime>,
}

impl Session {
    /// Whether to stop reading the connection. One reason is that more than `window` replies wait to be sent. The other
    /// is that its edge is far over the rate limit.
    pub(super) fn must_pause(&self, window: u64, edges: &Edges) -> bool {
        self.replies.len() as u64 > window || matches!(self.state, State::Open(id) if edges[id].is_flooding())
    }

    fn is_closing(&self) -> bool {
        matches!(self.state, State::Closing(..))
    }
}

impl Hub {
    pub(super) fn open(&mut self, now: Now, conn: ConnId) {
        let deadline = now.mono + self.config.hello_timeout_ms;
        self.sessions.insert(
            conn,
            Session {
                deadline,
                ping_at: MonoTime::MAX,
                ..Session::default()
            },
        );
        self.arm_timer(conn);
        if self.draining {
            self.close(now, conn, close::SHUTDOWN, Cause::RelayStopping);
        } else if self.phase == Phase::Serving {
            self.challenge(conn);
        }
    }

    pub(super) fn challenge(&mut self, conn: ConnId) {
        let hub_nonce = self.random();
        let config = self.config.clone();
        if let Some(session) = self
            .sessions
            .get_mut(conn)
            .filter(|session| session.state == State::Waiting)
        {
            session.state = State::Challenged(hub_nonce);
            self.reply(
                conn,
                &Frame::HubHello {
                    hub_edge: config.identity.edge_id().into(),
                    hub_nonce,
                    limits: config.limits,
                },
            );
        }
    }

    /// Handles one message: any frame once the connection is open, and only `edge_hello` before that.
    pub(super) fn receive(&mut self, now: Now, conn: ConnId, message: &[u8], fx: &mut dyn Effects) -> Flow {
        let Some(session) = self.sessions.get_mut(conn).filter(|s| !s.is_closing()) else {
            return Flow::Refused;
        };

        match (session.state, Frame::parse(message)) {
            (State::Open(edge), Ok(frame)) => {
                session.deadline = now.mono + self.config.idle_timeout_ms;
                self.dispatch(now, conn, edge, frame);
            }
            // Before the login, well-formed JSON that is not a valid hello counts as a failed handshake, below.
            (State::Open(_), Err(_)) | (_, Err(FrameError::Syntax)) => {
                self.fail(now, conn, Code::BadFrame, Cause::FrameMalformed)
            }
            // A node whose cluster heartbeat is overdue admits no edge. Open connections stay, but their submits are
            // refused and their deliveries wait.
            _ if self.placement.is_lapsed() => self.close(now, conn, close::INTERNAL, Cause::NodeNotServing),
            (
                State::Challenged(hub_nonce),
                Ok(Frame::EdgeHello {
                    edge_id,
                    edge_nonce,
                    signature,
                    cursor,
                }),
            ) => {
                let config = self.config.clone();
                let handshake = Handshake {
                    hub_edge: config.identity.edge_id(),
                    edge_id: &edge_id,
                    hub_nonce,
                    edge_nonce,
                };
                let transcript = handshake.transcript(Role::Edge);
                // The hub originates envelopes under an edge id of its own, which no edge may use.
                let poses_as_hub = edge_id == handshake.hub_edge;
                if !poses_as_hub
                    && self
                        .trust
                        .authenticates(&edge_id, now.wall.as_ms(), &transcript, &signature)
                {
                    fx.authenticated(conn);
                    self.welcome(now, conn, handshake, cursor);
                } else {
                    let cause = self.why_not_authenticated(now, &edge_id);
                    self.fail(now, conn, Code::AuthFailed, cause);
                }
            }
            _ => self.fail(now, conn, Code::AuthFailed, Cause::HelloExpected),
        }

        match self.sessions.get_mut(conn) {
            Some(session) if session.must_pause(self.config.limits.submit_window, &self.edges) => {
                session.paused = true;
                Flow::Pause
            }
            _ => Flow::Continue,
        }
    }

    /// Why the hello of an edge was not accepted.
    fn why_not_authenticated(&self, now: Now, edge_id: &str) -> Cause {
        match self.trust.active(edge_id) {
            _ if edge_id == self.config.identity.edge_id() => Cause::EdgeNotTrusted,
            None => Cause::EdgeNotTrusted,
            Some(peer) if !peer.is_current(now.wall.as_ms()) => Cause::EdgeKeyExpired,
            Some(_) => Cause::BadLoginSignature,
        }
    }

    fn dispatch(&mut self, now: Now, conn: ConnId, edge: EdgeId, frame: Frame) {
        match frame {
            Frame::Submit { id, after, envelope } => self.submit(now, conn, edge, id.into(), after, envelope),
            Frame::DeliverAck {
                epoch,
                up_to,
                rejected,
            } => self.acknowledge(now, conn, edge, &epoch, up_to, rejected.len()),
            Frame::Ping { n } => {
                // The pong is sent only after the edge's earlier acknowledgements are committed. An edge can therefore
                // ping to learn that they are durable.
                let pong = Reply::Other(Frame::Pong { n }.to_string());
                self.reply_after(conn, self.edges[edge].numbered_in, pong);
            }
            Frame::Pong { .. } | Frame::Error { .. } => {}
            Frame::Bye { .. } => self.close(now, conn, close::NORMAL, Cause::ClientLeft),
            _ => {
                let error = Frame::error(Code::UnknownFrame).to_string();
                self.reply_after(conn, NO_BATCH, Reply::Refused(error, Code::UnknownFrame.into()));
            }
        }
    }

    /// Makes an authenticated connection its edge's only one, and queues the `welcome` that says where deliveries resume.
    fn welcome(&mut self, now: Now, conn: ConnId, handshake: Handshake, cursor: Option<Cursor>) {
        let id = self.edges.intern(handshake.edge_id, &self.metrics);
        if let Some(old) = self.edges[id].conn {
            self.close(now, old, close::SUPERSEDED, Cause::ReplacedByNewerLogin);
        }
        let known_epoch = cursor.as_ref().and_then(|cursor| Uuid::parse(&cursor.epoch));
        self.resume_from(now, id, cursor);

        let session_id = self.new_id(now).to_string().into();
        // The caller has found this session, and nothing above removes it.
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        session.state = State::Open(id);
        session.deadline = now.mono + self.config.idle_timeout_ms;
        session.ping_at = now.mono + self.config.ping_interval_ms;

        let edge = &mut self.edges[id];
        edge.conn = Some(conn);
        edge.metrics.connected.set(1);
        tracing::debug!(edge = %edge.name, "federation edge connected");

        // The `welcome` states the outbox's epoch and sequence numbers, so it waits for the batch that stores them.
        // The edge counts from the start of the epoch, which is `base` in the stored numbers.
        let numbering = edge.outbox.numbering;
        let batch = edge.numbered_in;
        let welcome = Frame::Welcome {
            session_id,
            signature: self.config.identity.sign(&handshake.transcript(Role::Hub)),
            epoch: edge.outbox.epoch().to_string().into(),
            acked_seq: numbering.acked - numbering.base,
            next_seq: edge.outbox.last_durable(self.journal.durable) + 1 - numbering.base,
        };
        let reply = Reply::Welcome {
            text: welcome.to_string(),
            is_epoch_known: known_epoch == Some(edge.outbox.epoch()),
        };
        self.reply_after(conn, batch, reply);

        // From here on, this edge is owed a new copy of the directory of agents whenever that changes.
        self.reset_directory_state(id);
        self.arm_timer(conn);
    }

    pub(super) fn reply(&mut self, conn: ConnId, frame: &Frame) {
        self.reply_after(conn, NO_BATCH, Reply::Other(frame.to_string()));
    }

    /// Queues a reply that is sent once `batch` is durable.
    pub(super) fn reply_after(&mut self, conn: ConnId, batch: u64, reply: Reply) {
        if let Some(session) = self.sessions.get_mut(conn).filter(|s| !s.is_closing()) {
            session.replies.push_after(batch, reply);
            self.writable.insert(conn);
        }
    }

    /// Sets the connection's timer for its deadline or its next ping, whichever is earlier.
    fn arm_timer(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn) {
            self.timers
                .arm(&mut session.armed_at, session.deadline.min(session.ping_at), conn);
        }
    }

    /// Closes a connection whose deadline has passed, or pings it. A timer that has been replaced is ignored.
    pub(super) fn timer(&mut self, now: Now, conn: ConnId, at: MonoTime, fx: &mut dyn Effects) {
        let Some(session) = self.sessions.get_mut(conn).filter(|s| s.armed_at == Some(at)) else {
            return;
        };
        session.armed_at = None;

        if now.mono >= session.deadline {
            let (code, cause) = match session.state {
                // The hub has not been loaded from the store in time to send its challenge.
                State::Waiting => (close::INTERNAL, Cause::StoreUnavailable),
                State::Challenged(_) => (close::TIMEOUT, Cause::LoginTooSlow),
                State::Open(_) => (close::TIMEOUT, Cause::PeerSilent),
                State::Closing(code, cause) => (code, cause),
            };
            self.close_now(conn, code, cause, fx);
            return;
        }

        if now.mono >= session.ping_at {
            session.ping_at = now.mono + self.config.ping_interval_ms;
            self.reply(
                conn,
                &Frame::Ping {
                    n: now.mono.as_ms().into(),
                },
            );
        }
        self.arm_timer(conn);
    }

    /// Closes every connection in the way that tells an edge to come back soon.
    pub(super) fn say_bye(&mut self, now: Now) {
        for conn in self.sessions.ids() {
            self.reply(
                conn,
                &Frame::Bye {
                    reason: "shutdown".into(),
                },
            );
            self.close(now, conn, close::SHUTDOWN, Cause::RelayStopping);
        }
    }

    /// Sends a fatal error and closes.
    pub(super) fn fail(&mut self, now: Now, conn: ConnId, code: Code, cause: Cause) {
        let close_code = if code == Code::AuthFailed {
            self.metrics.auth_failures.add(1);
            close::AUTHENTICATION
        } else {
            close::PROTOCOL
        };
        self.reply(conn, &Frame::error(code));
        self.close(now, conn, close_code, cause);
    }

    /// Stops reading and delivering, and closes after the outstanding replies.
    pub(super) fn close(&mut self, now: Now, conn: ConnId, code: u16, cause: Cause) {
        self.detach(conn);
        if let Some(session) = self.sessions.get_mut(conn).filter(|s| !s.is_closing()) {
            session.state = State::Closing(code, cause);
            session.deadline = now.mono + CLOSE_TIMEOUT_MS;
            session.ping_at = MonoTime::MAX;
            self.writable.insert(conn);
            self.arm_timer(conn);
        }
    }

    /// Gives a closing connection that is not reading its replies at most `HANDOVER_TIMEOUT_MS` more. Its edge will
    /// submit the unanswered envelopes again.
    pub(super) fn close_soon(&mut self, now: Now, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.deadline = session.deadline.min(now.mono + HANDOVER_TIMEOUT_MS);
            self.arm_timer(conn);
        }
    }

    pub(super) fn close_now(&mut self, conn: ConnId, code: u16, cause: Cause, fx: &mut dyn Effects) {
        self.detach(conn);
        let welcomed = self.sessions.remove(conn).is_some_and(|session| session.welcomed);
        let reason = match code {
            close::NORMAL => CloseReason::Client,
            close::SHUTDOWN | close::INTERNAL => CloseReason::Shutdown,
            close::REVOKED | close::SUPERSEDED => CloseReason::Evicted,
            close::TIMEOUT if welcomed => CloseReason::IdleDeadline,
            close::TIMEOUT => CloseReason::HandshakeDeadline,
            _ => CloseReason::Protocol,
        };
        fx.close_with(conn, CloseHow::Flush, reason, code, cause);
    }

    /// Marks the connection's edge as offline, and stores how much it can have received.
    pub(super) fn detach(&mut self, conn: ConnId) {
        if let Some(State::Open(id)) = self.sessions.get(conn).map(|session| session.state) {
            let edge = &mut self.edges[id];
            edge.conn = None;
            edge.metrics.connected.set(0);
            for entry in &mut edge.outbox.entries {
                entry.record = None;
            }
            tracing::debug!(edge = %edge.name, "federation edge disconnected");

            edge.outbox.numbering.sent_max = Some(edge.outbox.cursor_max());
            self.save_numbering(id);
            self.reset_directory_state(id);
        }
    }
}
