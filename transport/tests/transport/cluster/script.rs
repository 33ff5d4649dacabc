//! A protocol whose messages are commands, so that a client can trigger any effect. Slot `n` is on shard `n` modulo 2.

use bytes::Bytes;
use drover_engine::core::outbox::{Outbound, cost};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{
    Answer, Caller, CloseHow, CloseReason, ConnId, Connections, Destination, EngineMessage, Flow, Inbound,
    Migration, Now, Opening, PendingRequests, Placement, Protocol, RequestId, RpcError,
};
use drover_engine::{Cause, Effects, Rules};
use drover_storage::cluster::{Owner, Slot, SlotSet};
use drover_wire::id::CallId;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::video::Mark;
use std::sync::mpsc::Sender;

pub(crate) const PROTOCOL: Protocol = Protocol(9);
/// The message limit before a client has joined a slot, and after.
pub(crate) const LIMITS: [usize; 2] = [100, 2 << 20];

pub(crate) fn slot(index: usize) -> Destination {
    Destination::Owner {
        slot: Slot::new(index).unwrap(),
        shard_key: index as u64,
    }
}

/// `size` bytes that begin with `number`.
pub(crate) fn numbered(number: usize, size: usize) -> Vec<u8> {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.resize(size, 7);
    bytes
}

fn framed(payload: impl Into<Bytes>) -> Outbound {
    let payload: Bytes = payload.into();
    Outbound {
        cost: cost(payload.len()) as u32,
        bytes: Inbound::from(payload).into_framed().0,
        messages: 1,
    }
}

/// A message from the test to the engine.
pub(crate) enum Order {
    ResumeAll,
    /// What [`Rules::is_settled`] answers from now on.
    Settle(bool),
    /// Blocks the shard until the sender is dropped.
    Hang(std::sync::mpsc::Receiver<()>),
}

#[derive(Default)]
struct Session {
    slot: Option<Slot>,
    /// For a flood: its stream, the numbers that are left, and the size of its messages.
    flood: (u32, std::ops::Range<usize>, usize),
}

pub(crate) struct Script {
    /// The node and the shard.
    name: String,
    shard: usize,
    log: Sender<String>,
    placement: Placement,
    sessions: Connections<Session>,
    rpcs: PendingRequests<(ConnId, usize)>,
    is_settled: bool,
}

impl Script {
    pub(crate) fn new(node: u64, shard: usize, log: Sender<String>) -> Self {
        Self {
            name: format!("{node}.{shard}"),
            shard,
            log,
            placement: Placement::default(),
            sessions: Connections::default(),
            rpcs: PendingRequests::new(PROTOCOL),
            is_settled: true,
        }
    }

    fn log(&self, line: impl Into<String>) {
        let _ = self.log.send(line.into());
    }

    fn serve(&mut self, conn: ConnId, slot: Option<Slot>, fx: &mut dyn Effects) {
        let session = Session {
            slot,
            ..Session::default()
        };
        self.sessions.insert(conn, session);
        fx.authenticated(conn);
        fx.message_limit(conn, LIMITS[1]);
        fx.send(conn, framed(format!("on {}", self.name)));
        fx.resume(conn);
    }

    fn flood(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let Some(Session {
            flood: (stream, numbers, size),
            ..
        }) = self.sessions.get_mut(conn)
        else {
            return;
        };
        while numbers.start < numbers.end {
            let (out, stream) = (framed(numbered(numbers.start, *size)), StreamNumber(*stream));
            let capacity = fx.capacity_on(conn, stream);
            if capacity.messages == 0 || capacity.cost < out.cost as usize {
                let _ = self.log.send(format!("full at {}", numbers.start));
                return fx.watch_capacity(conn);
            }
            assert!(
                fx.send_on(conn, stream, TrafficClass::Live, out),
                "there was room"
            );
            numbers.start += 1;
        }
    }
}

impl Rules for Script {
    fn protocol(&self) -> Protocol {
        PROTOCOL
    }

    fn opened(&mut self, _: Now, conn: ConnId, _: Opening, _: &mut dyn Effects) {
        self.sessions.insert(conn, Session::default());
    }

    fn arrived(&mut self, _: Now, conn: ConnId, migration: Migration, fx: &mut dyn Effects) {
        self.serve(conn, migration.open::<Session>().slot, fx);
    }

    fn joined(&mut self, _: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        self.serve(conn, Slot::new(session[0].into()), fx);
    }

    fn message(&mut self, _: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        assert!(self.sessions.get(conn).is_some(), "a message without a session");
        let message = message.into_payload();
        let text = String::from_utf8_lossy(&message[..message.len().min(40)]).into_owned();
        let (command, rest) = text.split_once(' ').unwrap_or((&text, ""));
        let n: Vec<usize> = rest.split(' ').filter_map(|word| word.parse().ok()).collect();
        match command {
            "join"
                if matches!(
                    self.placement.owner_of(|| Slot::new(n[0]).unwrap()),
                    Owner::Here(_)
                ) =>
            {
                self.serve(conn, Slot::new(n[0]), fx);
            }
            "join" => {
                self.sessions.remove(conn);
                fx.forward(conn, slot(n[0]), vec![n[0] as u8].into());
                return Flow::Pause;
            }
            "migrate" => {
                let session = self.sessions.remove(conn).unwrap();
                fx.migrate(conn, 1 - self.shard, Migration::new(PROTOCOL, session));
            }
            "flood" => {
                self.sessions.get_mut(conn).unwrap().flood = (n[0] as u32, 0..n[1], n[2]);
                self.flood(conn, fx);
            }
            "lost" => {
                self.log(format!("lost {}", fx.is_lost(conn)));
            }
            "fill" => {
                let sent = (0..n[0]).filter(|number| fx.send(conn, framed(numbered(*number, n[1]))));
                assert_eq!(sent.count(), n[0]);
                fx.watch_written(conn);
            }
            "media" => (0..n[0]).for_each(|number| fx.media(conn, &framed(numbered(number, n[1])).bytes)),
            "video" => {
                let mut frame = Vec::new();
                Frame::Media {
                    call_id: CallId([1; 16]),
                    stream: [0; 4],
                    seq: Mark::Other.seq(0),
                    ct: &vec![0; n[0]],
                }
                .encode(&mut frame);
                fx.media(conn, &framed(frame).bytes);
            }
            "open" => fx.open_stream(conn, StreamNumber(n[0] as u32), [n[0] as u8; 32], framed("first")),
            "restart" => {
                self.sessions.get_mut(conn).unwrap().flood.1 = 0..0;
                let is_restarted = fx.restart_stream(conn, StreamNumber(n[0] as u32), framed("again"));
                fx.send(conn, framed(format!("restarted {is_restarted}")));
            }
            "calls" => {
                for number in 0..n[1] {
                    let request_id = self.rpcs.issue((conn, number));
                    fx.rpc(request_id, slot(n[0]), number.to_string().into());
                }
            }
            "unanswered" => fx.rpc(self.rpcs.issue((conn, 0)), slot(n[0]), Bytes::new()),
            "limit" => fx.message_limit(conn, n[0]),
            "ping" => fx.ping(conn),
            "pause" => {
                self.log("paused");
                return Flow::Pause;
            }
            "code" => {
                fx.send(conn, framed("bye"));
                fx.close_with(
                    conn,
                    CloseHow::Flush,
                    CloseReason::Protocol,
                    n[0] as u16,
                    Cause::ClosedByExtension,
                );
            }
            "evict" => fx.close(
                conn,
                CloseHow::Evict,
                CloseReason::Evicted,
                Cause::ClosedByExtension,
            ),
            _ => {
                let out = framed(message);
                fx.capacity(conn);
                assert!(fx.datagram(conn, &out.bytes) || fx.send(conn, out));
            }
        }
        Flow::Continue
    }

    fn activity(&mut self, _: Now, _: ConnId, _: &mut dyn Effects) {
        self.log("activity");
    }

    fn progressed(&mut self, _: Now, _: ConnId, _: &mut dyn Effects) {
        self.log("progress");
    }

    fn text(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.send(conn, framed("text"));
    }

    fn oversize(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.send(conn, framed("oversize"));
    }

    fn left(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.log("left");
        fx.close(
            conn,
            CloseHow::Flush,
            CloseReason::Client,
            Cause::ClosedByExtension,
        );
    }

    fn closed(&mut self, _: Now, conn: ConnId, _: &mut dyn Effects) {
        if self.sessions.remove(conn).is_some() {
            self.log("closed");
        }
    }

    fn on_capacity(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.flood(conn, fx);
    }

    fn written(&mut self, _: Now, _: ConnId, _: &mut dyn Effects) {
        self.log("written");
    }

    fn stored(&mut self, _: Now, _: RequestId, _: Answer, _: &mut dyn Effects) {}

    fn posted(&mut self, _: Now, message: EngineMessage, fx: &mut dyn Effects) {
        match message.open() {
            Order::ResumeAll => self.sessions.ids().into_iter().for_each(|conn| fx.resume(conn)),
            Order::Settle(is_settled) => self.is_settled = is_settled,
            Order::Hang(until) => _ = until.recv(),
        }
    }

    fn placed(&mut self, _: Now, placement: &Placement, _: &mut dyn Effects) {
        self.placement = placement.clone();
        if self.shard == 0 {
            let is_here = matches!(placement.owner_of(|| Slot::FIRST), Owner::Here(_));
            self.log(format!("placed here={is_here} lapsed={}", placement.is_lapsed()));
        }
    }

    fn is_settled(&self) -> bool {
        self.is_settled
    }

    fn busy_slots(&self, slots: &mut SlotSet) {
        slots.extend(self.sessions.iter().filter_map(|(_, session)| session.slot));
    }

    fn stranded(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        fx.send(conn, framed("stranded"));
        fx.close(
            conn,
            CloseHow::Restart,
            CloseReason::Shutdown,
            Cause::ClosedByExtension,
        );
    }

    fn on_rpc(&mut self, _: Now, caller: Caller, request: Bytes, fx: &mut dyn Effects) {
        self.log(format!("called {}", String::from_utf8_lossy(&request)));
        if !request.is_empty() {
            fx.reply(caller, self.name.clone().into());
        }
    }

    fn on_rpc_reply(
        &mut self,
        _: Now,
        request_id: RequestId,
        reply: Result<Bytes, RpcError>,
        fx: &mut dyn Effects,
    ) {
        let (conn, number) = self.rpcs.redeem(request_id).expect("one outcome");
        let reply = reply.map_or_else(
            |error| format!("{error:?}"),
            |name| String::from_utf8_lossy(&name).into(),
        );
        fx.send(conn, framed(format!("{number} {reply}")));
    }

    fn drain(&mut self, _: Now, fx: &mut dyn Effects) {
        for conn in self.sessions.ids() {
            fx.send(conn, framed("drained"));
            fx.close(
                conn,
                CloseHow::Restart,
                CloseReason::Shutdown,
                Cause::ClosedByExtension,
            );
        }
    }

    fn drained(&self) -> bool {
        true
    }
}
