//! One shard on the in-memory store, whose state the tests corrupt.

use super::super::sweep::SweepNote;
use super::super::{Config, TrueSeal};
use crate::core::effects::{
    ConnectionEffects, SingleNode, SlowCheck, StoreEffects, StreamEffects, TenantEffects, ThreadEffects,
};
use crate::core::outbox::{Capacity, MESSAGES_MAX, Outbound};
use crate::core::wake::Wake;
use crate::core::{
    Answer, Cause, CloseHow, CloseReason, ConnId, EngineMessage, Migration, Now, Opening, Peer, Request,
    RequestId, Rules,
};
use bytes::Bytes;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::memory::Memory;
use drover_wire::trueseal::{self as wire, BlobId, Key, Reason, Response};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};

const NOW: Now = Now {
    mono: MonoTime::from_ms(1),
    wall: WallTime::from_ms(1),
};
const BROKEN: Key = Key([1; 32]);
const OTHER: Key = Key([2; 32]);

#[derive(Default)]
struct Recorder {
    sent: Vec<(ConnId, Bytes)>,
    closed: Vec<ConnId>,
    requests: VecDeque<(RequestId, Request)>,
}

impl ConnectionEffects for Recorder {
    fn capacity(&mut self, _: ConnId) -> Capacity {
        Capacity {
            messages: MESSAGES_MAX,
            cost: usize::MAX,
        }
    }

    fn send(&mut self, conn: ConnId, out: Outbound) -> bool {
        // Frames this short have a head of two bytes, the second of which is their length.
        let mut run = out.bytes;
        while !run.is_empty() {
            self.sent
                .push((conn, run.split_to(2 + usize::from(run[1])).slice(2..)));
        }
        true
    }

    fn media(&mut self, _: ConnId, _: &Bytes) {}

    fn watch_capacity(&mut self, _: ConnId) {}

    fn watch_written(&mut self, _: ConnId) {}

    fn close(&mut self, conn: ConnId, _: CloseHow, _: CloseReason, _: Cause) {
        self.closed.push(conn);
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, _: u16, cause: Cause) {
        self.close(conn, how, reason, cause);
    }

    fn ping(&mut self, _: ConnId) {}

    fn resume(&mut self, _: ConnId) {}

    fn authenticated(&mut self, _: ConnId) {}

    fn message_limit(&mut self, _: ConnId, _: usize) {}
}

impl StreamEffects for Recorder {}

impl TenantEffects for Recorder {}

impl StoreEffects for Recorder {
    fn request(&mut self, request_id: RequestId, request: Request) {
        self.requests.push_back((request_id, request));
    }
}

impl ThreadEffects for Recorder {
    fn migrate(&mut self, _: ConnId, _: usize, _: Box<Migration>) {}

    fn post(&mut self, _: usize, _: EngineMessage) {}

    fn wake(&mut self, _: Vec<Wake>) {}

    fn offload(&mut self, _: RequestId, _: Box<dyn SlowCheck>) -> bool {
        false
    }
}

impl SingleNode for Recorder {}

struct Shard {
    rules: TrueSeal,
    fx: Recorder,
    store: Memory,
    connections: u32,
    /// Turns that reported a violation. Only a debug build shows them, by a panic.
    reports: usize,
}

impl Shard {
    fn new() -> Self {
        let config = Config {
            shards: 1,
            first_seq: 1,
            ttl_ms: 1000,
            reap_interval_ms: 1000,
            envelope_bytes_max: 100,
            inbox_blobs_max: 100,
            inbox_bytes_max: 100,
            store_limit: None,
            push_rate: 100.0,
            push_burst: 100,
            receive_sessions_max: 4,
            push_deadline_ms: 1000,
            receive_idle_ms: 1000,
            write_stall_ms: 1000,
            heartbeat_interval_ms: 1000,
            dev_mode: false,
        };
        Self {
            rules: TrueSeal::new(0, Arc::new(config), Arc::default()),
            fx: Recorder::default(),
            store: Memory::default(),
            connections: 0,
            reports: 0,
        }
    }

    fn open(&mut self, device: Option<Key>) -> ConnId {
        self.connections += 1;
        let conn = ConnId {
            index: self.connections,
            generation: 0,
        };
        let mut opening = Opening::from(Peer { source: "".into() });
        opening.identity = device.map(|key| key.0);
        self.rules.opened(NOW, conn, opening, &mut self.fx);
        conn
    }

    fn send(&mut self, conn: ConnId, request: wire::Request<'_>) {
        let mut frame = Vec::new();
        request.encode(&mut frame);
        self.rules
            .message(NOW, conn, Bytes::from(frame).into(), &mut self.fx);
    }

    fn push(&mut self, conn: ConnId, to: Key, envelope: &str) {
        self.send(conn, wire::Request::Push(to, envelope.as_bytes()));
    }

    fn end_turn(&mut self) {
        let ended = catch_unwind(AssertUnwindSafe(|| self.rules.end_of_turn(NOW, &mut self.fx)));
        self.reports += usize::from(ended.is_err());
    }

    fn execute(&self, request: Request) -> Answer {
        let (done, answer) = mpsc::channel();
        request.submit(&self.store, move |answer| drop(done.send(answer)));
        answer.recv().expect("the store answers")
    }

    /// Runs until nothing is left to do. The newest request is answered first, so a read overtakes a commit.
    fn settle(&mut self) {
        self.end_turn();
        while !self.rules.drained() {
            if let Some((request_id, request)) = self.fx.requests.pop_back() {
                let answer = self.execute(request);
                self.rules.stored(NOW, request_id, answer, &mut self.fx);
            } else {
                assert_eq!(
                    self.rules.next_wake(),
                    Some(MonoTime::ZERO),
                    "work is left, and nothing will do it"
                );
            }
            self.end_turn();
        }
    }

    fn frames(&self, conn: ConnId) -> Vec<Response<'_>> {
        let sent = self.fx.sent.iter().filter(|(to, _)| *to == conn);
        sent.filter_map(|(_, frame)| Response::decode(frame)).collect()
    }

    /// Checks what a new session gets, and that one violation was reported.
    #[track_caller]
    fn assert_recovered(&mut self, blobs: &[&str]) {
        let reader = self.open(Some(BROKEN));
        self.settle();
        let expected = (1..)
            .zip(blobs)
            .map(|(id, blob)| Response::Deliver(BlobId(id), blob.as_bytes()));
        assert_eq!(self.frames(reader), expected.collect::<Vec<_>>());
        assert_eq!(self.reports, usize::from(cfg!(debug_assertions)));
    }
}

/// A pusher, and a reader each of `BROKEN` and `OTHER`. `BROKEN` holds "a", and the commit of "b" is in flight.
fn busy() -> (Shard, [ConnId; 3]) {
    let mut shard = Shard::new();
    let conns = [None, Some(BROKEN), Some(OTHER)].map(|device| shard.open(device));
    shard.push(conns[0], BROKEN, "a");
    shard.settle();
    shard.push(conns[0], BROKEN, "b");
    shard.end_turn();
    (shard, conns)
}

#[test]
fn an_inbox_that_vanishes_is_loaded_again_after_its_commit_and_others_go_on() {
    let (mut shard, [pusher, reader, bystander]) = busy();
    shard.push(pusher, BROKEN, "built on the lost state");
    shard.rules.inboxes.remove(&BROKEN);
    shard.send(reader, wire::Request::DeliverAck(BlobId(7)));
    shard.push(pusher, BROKEN, "c");
    shard.push(pusher, OTHER, "x");
    shard.settle();
    let (ack, refused) = (Response::Ack, Response::Error(Some(Reason::UNAVAILABLE)));
    assert_eq!(shard.frames(pusher), [ack, ack, refused, ack, ack]);
    assert_eq!(shard.fx.closed, [reader]);
    assert_eq!(shard.frames(bystander), [Response::Deliver(BlobId(1), b"x")]);
    shard.assert_recovered(&["a", "b", "c"]);
}

#[test]
fn every_use_of_an_inbox_notices_that_it_is_missing() {
    let uses: [fn(&mut Shard, ConnId); 2] = [
        |_, _| {}, // the answer to its commit
        |shard, reader| shard.send(reader, wire::Request::Heartbeat),
    ];
    for use_it in uses {
        let (mut shard, [_, reader, _]) = busy();
        shard.rules.inboxes.remove(&BROKEN);
        use_it(&mut shard, reader);
        shard.settle();
        assert_eq!(shard.fx.closed, [reader]);
        shard.assert_recovered(&["a", "b"]);
    }
}

#[test]
fn a_commit_with_a_mismatched_answer_has_an_unknown_outcome() {
    for senseless in [Answer::Append(Vec::new()), Answer::Head(Ok(None))] {
        let (mut shard, [pusher, reader, _]) = busy();
        let (request_id, request) = shard.fx.requests.pop_back().expect("the commit");
        shard.execute(request);
        shard.rules.stored(NOW, request_id, senseless, &mut shard.fx);
        shard.settle();
        assert_eq!(
            shard.frames(pusher),
            [Response::Ack, Response::Error(Some(Reason::INTERNAL))]
        );
        assert_eq!(shard.fx.closed, [reader]);
        shard.assert_recovered(&["a", "b"]);
    }
}

#[test]
fn a_sweep_loads_many_inboxes_at_once_and_reports_once_although_one_is_dropped() {
    let (mut shard, keys) = (Shard::new(), Vec::from_iter((0..128).map(|n| Key([n; 32]))));
    let pusher = shard.open(None);
    keys.iter().for_each(|key| shard.push(pusher, *key, "expires"));
    shard.settle();
    shard.rules.inboxes.clear();
    let later = Now {
        mono: MonoTime::from_ms(5000),
        wall: WallTime::from_ms(5000),
    };
    shard
        .rules
        .sweep_note(later, SweepNote::Share(keys), &mut shard.fx);
    shard.rules.distrust_inbox(Key([127; 32]));
    let mut rounds = Vec::new();
    while !shard.fx.requests.is_empty() {
        assert!(shard.rules.outgoing[0].sweep.is_empty());
        rounds.push(shard.fx.requests.len());
        for (request_id, request) in std::mem::take(&mut shard.fx.requests) {
            let answer = shard.execute(request);
            shard.rules.stored(later, request_id, answer, &mut shard.fx);
        }
        shard.rules.recover(later, &mut shard.fx);
    }
    assert!(
        rounds.len() <= 10 && rounds.iter().all(|count| *count <= 32),
        "{rounds:?}"
    );
    assert!(matches!(shard.rules.outgoing[0].sweep[..], [SweepNote::Done]));
    shard.settle();
    assert!(shard.store.state().listing().all(|listed| listed.is_empty));
}
