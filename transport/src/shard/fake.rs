//! A fake engine shard for the unit tests. It treats the text of each message as a command, so that a test can trigger
//! any effect. Tests against the real engine are in `tests/`.

use bytes::Bytes;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::core::event::RequestId;
use drover_engine::core::outbox::{Outbound, cost};
use drover_engine::core::{Answer, Request};
use drover_engine::core::{Caller, Opening, Placement, Protocol, RpcError};
use drover_engine::weald::code::CodeCheck;
use drover_engine::{Cause, ConnId, Effects, Event, Flow, Inbound, Now, Rules};
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;
use drover_wire::ws::binary_head;
use std::assert_matches;
use std::collections::HashMap;

/// Frames a payload as one binary WebSocket message.
pub(crate) fn framed(payload: &[u8]) -> Outbound {
    let mut bytes = Vec::new();
    binary_head(payload.len(), &mut bytes);
    bytes.extend_from_slice(payload);
    Outbound {
        bytes: bytes.into(),
        messages: 1,
        cost: cost(payload.len()) as u32,
    }
}

/// A command is read from this many bytes at the start of a message, so that a large payload is not copied. A longer
/// command is cut short.
const COMMAND_BYTES_MAX: usize = 64;

#[derive(Default)]
struct FakeSession {
    /// Messages of a flood that are still to be sent.
    flood: u32,
    /// How many pings, pongs and other signs of life the transport has reported.
    activity: u32,
    /// A pong that waits for room in the outbox.
    pong: Option<Outbound>,
}

#[derive(Default)]
pub(crate) struct Shard {
    sessions: HashMap<ConnId, FakeSession>,
    asked: HashMap<RequestId, ConnId>,
    pending_requests: u64,
    draining: bool,
}

impl Shard {
    pub(crate) fn add(&mut self, _rules: Box<dyn Rules>) {}

    pub(crate) fn open<E: Effects>(
        &mut self,
        now: Now,
        conn: ConnId,
        _: Protocol,
        opening: Opening,
        fx: &mut E,
    ) {
        let peer = opening.peer;
        self.handle(now, Event::Opened { conn, peer }, fx);
    }

    pub(crate) fn preview(&mut self, _conn: ConnId, _messages: &[&[u8]]) {}

    pub(crate) fn message<E: Effects>(
        &mut self,
        _now: Now,
        conn: ConnId,
        message: impl Into<Inbound>,
        fx: &mut E,
    ) -> Flow {
        let message: Bytes = message.into().into_payload();
        assert!(
            self.sessions.contains_key(&conn),
            "a message of a connection that is not open"
        );
        let text = String::from_utf8_lossy(&message[..message.len().min(COMMAND_BYTES_MAX)]).into_owned();
        match text.split_once(' ').unwrap_or((&text, "")) {
            ("close", _) => {
                fx.send(conn, framed(b"bye"));
                fx.close(
                    conn,
                    CloseHow::Flush,
                    CloseReason::Client,
                    Cause::ClosedByExtension,
                );
            }
            ("restart", _) => fx.close(
                conn,
                CloseHow::Restart,
                CloseReason::Shutdown,
                Cause::ClosedByExtension,
            ),
            ("evict", _) => fx.close(
                conn,
                CloseHow::Evict,
                CloseReason::Evicted,
                Cause::ClosedByExtension,
            ),
            // Evicts all other connections.
            ("evictothers", _) => {
                let others: Vec<_> = self
                    .sessions
                    .keys()
                    .filter(|other| **other != conn)
                    .copied()
                    .collect();
                for other in others {
                    fx.close(
                        other,
                        CloseHow::Evict,
                        CloseReason::Evicted,
                        Cause::ClosedByExtension,
                    );
                }
            }
            ("authenticated", _) => {
                fx.authenticated(conn);
                fx.send(conn, framed(b"done"));
            }
            ("ping", _) => fx.ping(conn),
            ("written", _) => fx.watch_written(conn),
            ("limit", bytes) => fx.message_limit(conn, bytes.parse().unwrap()),
            ("code", code) => fx.close_with(
                conn,
                CloseHow::Flush,
                CloseReason::Protocol,
                code.parse().unwrap(),
                Cause::ClosedByExtension,
            ),
            // Sends each word as a MEDIA frame.
            ("media", words) => {
                for word in words.split(' ') {
                    fx.media(conn, &framed(word.as_bytes()).bytes);
                }
            }
            // Sends so many MEDIA frames, each with its number.
            ("burst", frames) => {
                for number in 0..frames.parse::<u32>().unwrap() {
                    fx.media(conn, &framed(number.to_string().as_bytes()).bytes);
                }
            }
            // Sends a message of this size to every connection.
            ("toall", bytes) => {
                let out = framed(&vec![7; bytes.parse().unwrap()]);
                for recipient in self.sessions.keys() {
                    fx.send(*recipient, out.clone());
                }
            }
            ("noop", _) => {}
            ("refuse", _) => return Flow::Refused,
            // Replies with the number of pings, pongs and other signs of life so far.
            ("activity", _) => {
                let activity = self.sessions[&conn].activity;
                fx.send(conn, framed(&[activity.min(255) as u8]));
            }
            // Pauses the connection until a store request completes, then replies and resumes it.
            ("pause", _) => {
                let request_id = self.request_id(conn);
                fx.request(request_id, Request::Usage(RealmId("ws:test".into())));
                return Flow::Pause;
            }
            ("hash", _) => {
                let request_id = self.request_id(conn);
                let check = CodeCheck {
                    code: [0; 12],
                    token: [0; 16],
                    code_hash: [0; 32],
                };
                if !fx.offload(request_id, Box::new(check)) {
                    fx.send(conn, framed(b"busy"));
                }
            }
            // Sends this many large messages. Those that do not fit wait in the session for `Event::Capacity`.
            ("flood", count) => {
                if let Some(session) = self.sessions.get_mut(&conn) {
                    session.flood += count.parse::<u32>().unwrap();
                }
                self.flood(conn, fx);
            }
            _ => {
                // Echoes the message. Asking for the capacity makes the transport flush an outbox that is over half full.
                fx.capacity(conn);
                fx.send(conn, framed(&message));
            }
        }
        Flow::Continue
    }

    pub(crate) fn progressed<E: Effects>(&mut self, now: Now, conn: ConnId, fx: &mut E) {
        self.handle(now, Event::Activity { conn }, fx);
    }

    pub(crate) fn pinged<E: Effects>(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut E) -> Flow {
        self.handle(now, Event::Activity { conn }, fx);
        let out = Outbound {
            bytes: pong,
            messages: 1,
            cost: 0,
        };
        if fx.send(conn, out.clone()) {
            return Flow::Continue;
        }
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.pong = Some(out);
            fx.watch_capacity(conn);
        }
        Flow::Pause
    }

    fn request_id(&mut self, conn: ConnId) -> RequestId {
        self.pending_requests += 1;
        self.asked.insert(RequestId(self.pending_requests), conn);
        RequestId(self.pending_requests)
    }

    /// Sends pending flood messages of 10,000 bytes until the outbox is full.
    fn flood<E: Effects>(&mut self, conn: ConnId, fx: &mut E) {
        let out = framed(&[7; 10_000]);
        let Some(session) = self.sessions.get_mut(&conn) else {
            return;
        };
        while session.flood > 0 {
            let capacity = fx.capacity(conn);
            if capacity.messages == 0 || capacity.cost < out.cost as usize {
                fx.watch_capacity(conn);
                return;
            }
            assert!(fx.send(conn, out.clone()), "there was room");
            session.flood -= 1;
        }
    }

    pub(crate) fn stored(&mut self, _: Now, request_id: RequestId, answer: Answer, fx: &mut impl Effects) {
        assert_matches!(answer, Answer::Usage(Ok(0)));
        if let Some(conn) = self.asked.remove(&request_id) {
            fx.send(conn, framed(b"stored"));
            fx.resume(conn);
        }
    }

    pub(crate) fn handle<E: Effects>(&mut self, _now: Now, event: Event, fx: &mut E) {
        match event {
            Event::Opened { conn, peer } => {
                assert!(!peer.source.is_empty());
                assert!(
                    self.sessions.insert(conn, FakeSession::default()).is_none(),
                    "opened twice"
                );
            }
            // A connection arrives from another shard only with a session for migration, which the fake never makes.
            Event::Arrived { .. } => unreachable!("the fake makes no sessions"),
            Event::Activity { conn } => {
                if let Some(session) = self.sessions.get_mut(&conn) {
                    session.activity += 1;
                }
            }
            Event::Text { conn } => {
                fx.send(conn, framed(b"text"));
                fx.close(
                    conn,
                    CloseHow::Flush,
                    CloseReason::Protocol,
                    Cause::ClosedByExtension,
                );
            }
            Event::Left { conn } => fx.close(
                conn,
                CloseHow::Flush,
                CloseReason::Client,
                Cause::ClosedByExtension,
            ),
            Event::Closed { conn } => {
                assert!(
                    self.sessions.remove(&conn).is_some(),
                    "closed twice or never opened"
                );
            }
            // Continues what found the outbox full: the reply to a ping, and the rest of a `flood` command, if any.
            Event::Capacity { conn } => {
                if let Some(pong) = self
                    .sessions
                    .get_mut(&conn)
                    .and_then(|session| session.pong.take())
                {
                    assert!(fx.send(conn, pong), "there was room");
                    fx.resume(conn);
                }
                self.flood(conn, fx);
            }
            Event::Offloaded { request_id, matches } => {
                if let Some(conn) = self.asked.remove(&request_id) {
                    fx.send(conn, framed(if matches { b"match" } else { b"other" }));
                }
            }
            Event::Posted(_) | Event::Tick | Event::Answer => {}
            Event::Drain => {
                self.draining = true;
                for conn in self.sessions.keys() {
                    fx.send(*conn, framed(b"failover"));
                    fx.close(
                        *conn,
                        CloseHow::Restart,
                        CloseReason::Shutdown,
                        Cause::ClosedByExtension,
                    );
                }
            }
        }
    }

    pub(crate) fn oversize<E: Effects>(&mut self, _now: Now, _conn: ConnId, _fx: &mut E) {}

    pub(crate) fn written<E: Effects>(&mut self, _now: Now, conn: ConnId, fx: &mut E) {
        fx.send(conn, framed(b"written"));
    }

    pub(crate) fn end_of_turn<E: Effects>(&mut self, _now: Now, _fx: &mut E) {}

    pub(crate) fn next_wake(&self) -> Option<MonoTime> {
        None
    }

    pub(crate) fn is_answering(&self) -> bool {
        false
    }

    pub(crate) fn drained(&self) -> bool {
        self.draining && self.sessions.is_empty()
    }
}

/// These methods are stubs. A cluster is tested with the real shard, in `tests/cluster`.
impl Shard {
    pub(crate) fn placed(&mut self, _: Now, _: &Placement, _: &mut impl Effects) {}

    pub(crate) fn is_settled(&self) -> bool {
        true
    }

    pub(crate) fn realtime_slots(&self, _: Now) -> SlotSet {
        SlotSet::default()
    }

    pub(crate) fn busy_slots(&self) -> SlotSet {
        SlotSet::default()
    }

    pub(crate) fn realm_of(&self, _: ConnId) -> Option<RealmId> {
        None
    }

    pub(crate) fn connections_of(&self, _: &RealmId) -> Vec<ConnId> {
        Vec::new()
    }

    pub(crate) fn speaks(&self, _: ConnId) -> Protocol {
        Protocol::default()
    }

    pub(crate) fn joined(&mut self, _: Now, _: ConnId, _: Protocol, _: Bytes, _: &mut impl Effects) {}

    pub(crate) fn stranded(&mut self, _: Now, _: ConnId, _: &mut impl Effects) {}

    pub(crate) fn on_rpc(&mut self, _: Now, _: Protocol, _: Caller, _: Bytes, _: &mut impl Effects) {}

    pub(crate) fn on_rpc_reply(
        &mut self,
        _: Now,
        _: RequestId,
        _: Result<Bytes, RpcError>,
        _: &mut impl Effects,
    ) {
    }
}
