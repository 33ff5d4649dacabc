//! TrueSeal on three nodes.

use super::malformed;
use drover_engine::trueseal::{Config, PROTOCOL, TrueSeal, UNVERSIONED};
use drover_storage::cluster::Slot;
use drover_storage::{RealmId, wait};
use drover_test_host::{C, Fault, Hold, Host, Kind, shard_with};
use drover_wire::id::Hash;
use drover_wire::trueseal::{BlobId, Key, Reason, Request, Response};
use std::sync::Arc;

const ACK: u8 = 0;
const UNAVAILABLE: u8 = Reason::UNAVAILABLE.0;
const INTERNAL: u8 = Reason::INTERNAL.0;
const HOUR_MS: u64 = 3_600_000;
const STALL_MS: u64 = 30_000;

fn start(shards: usize) -> Host {
    let config = Arc::new(Config {
        shards,
        first_seq: 1,
        ttl_ms: HOUR_MS / 2,
        reap_interval_ms: HOUR_MS,
        envelope_bytes_max: 60_000,
        inbox_blobs_max: 10_000,
        inbox_bytes_max: 1 << 30,
        store_limit: None,
        push_rate: 10_000.0,
        push_burst: 10_000,
        receive_sessions_max: 2,
        push_deadline_ms: HOUR_MS,
        receive_idle_ms: HOUR_MS,
        write_stall_ms: STALL_MS,
        heartbeat_interval_ms: 1000,
        dev_mode: false,
    });
    Host::cluster(3, shards, |_, shard| {
        shard_with(TrueSeal::new(shard, config.clone(), Arc::default()))
    })
}

fn key(n: usize) -> Key {
    Key(Hash::of(&[&n.to_be_bytes()]).0)
}

fn slot(key: Key) -> Slot {
    Slot::of(&RealmId(format!("trueseal:{key}").into()))
}

fn spread(nodes: &mut Host) {
    for node in 1..3 {
        nodes.assign_slots(Slot::all().filter(|slot| slot.index() % 3 == node), node);
    }
}

fn frame(request: Request<'_>) -> Vec<u8> {
    let mut frame = Vec::new();
    request.encode(&mut frame);
    frame
}

/// What TrueSeal's clients do.
trait Clients {
    fn pusher(&mut self, node: usize) -> C;
    fn receiver(&mut self, node: usize, device: Key) -> C;
    fn push_to(&mut self, conn: C, to: Key, envelope: &str);
    /// [`ACK`] or the reason, for each answer.
    fn answers(&mut self, conn: C) -> Vec<u8>;
    /// Each delivery as `id=envelope`.
    fn blobs(&mut self, conn: C) -> Vec<String>;
}

impl Clients for Host {
    fn pusher(&mut self, node: usize) -> C {
        self.dial(node, PROTOCOL, "", None)
    }

    fn receiver(&mut self, node: usize, device: Key) -> C {
        self.dial(node, PROTOCOL, "", Some(device.0))
    }

    fn push_to(&mut self, conn: C, to: Key, envelope: &str) {
        self.say(conn, frame(Request::Push(to, envelope.as_bytes())));
    }

    fn answers(&mut self, conn: C) -> Vec<u8> {
        let answer = |frame: &bytes::Bytes| match Response::decode(frame) {
            Some(Response::Ack) => ACK,
            Some(Response::Error(Some(reason))) => reason.0,
            other => panic!("{other:?}"),
        };
        self.take_all(conn).iter().map(answer).collect()
    }

    fn blobs(&mut self, conn: C) -> Vec<String> {
        let blob = |frame: &bytes::Bytes| match Response::decode(frame) {
            Some(Response::Deliver(id, envelope)) => {
                format!("{}={}", id.0, str::from_utf8(envelope).unwrap())
            }
            other => panic!("{other:?}"),
        };
        self.take_all(conn).iter().map(blob).collect()
    }
}

#[test]
fn one_session_pushes_to_all_nodes_and_is_answered_in_order() {
    let mut nodes = start(2);
    spread(&mut nodes);
    let devices: Vec<_> = (0..30).map(key).collect();
    let (pusher, late) = (nodes.pusher(0), |device| slot(device).index() % 3 == 1);
    nodes.hold(Hold::Node(1));
    nodes.lapse_lease(2);
    devices
        .iter()
        .for_each(|device| nodes.push_to(pusher, *device, "a"));
    let mut answers = nodes.answers(pusher);
    assert_eq!(
        Some(answers.len()),
        devices.iter().position(|device| late(*device))
    );
    nodes.release(Hold::Node(1));
    nodes.renew_lease(2);
    answers.extend(nodes.answers(pusher));
    assert_eq!(answers.len(), devices.len());
    for (n, (device, answer)) in devices.into_iter().zip(answers).enumerate() {
        let is_stored = slot(device).index() % 3 != 2;
        let receiver = nodes.receiver(n % 3, device);
        assert_eq!(answer, if is_stored { ACK } else { UNAVAILABLE });
        assert_eq!(nodes.blobs(receiver), Vec::from_iter(is_stored.then_some("1=a")));
    }
}

#[test]
fn a_handover_ends_the_commit_refuses_the_rest_and_repeats_no_id() {
    let (mut nodes, device) = (start(2), key(0));
    let (pusher, receiver) = (nodes.pusher(2), nodes.receiver(2, device));
    assert_eq!(
        [0, 2].map(|node| nodes.busy_slots(node)),
        [vec![slot(device)], vec![]]
    );
    nodes.push_to(pusher, device, "acknowledged");
    nodes.say(receiver, frame(Request::DeliverAck(BlobId(1))));
    nodes.hold(Hold::Node(0));
    nodes.push_to(pusher, device, "in flight");
    nodes.push_to(pusher, device, "in the next batch");
    nodes.stop_slots(Slot::all(), 0);
    nodes.push_to(pusher, device, "without an owner");
    assert!(!nodes.is_settled(0) && nodes.close_code(receiver).is_some());
    nodes.release(Hold::Node(0));
    assert!(nodes.is_settled(0) && nodes.busy_slots(0).is_empty());

    // The first owner gets the slot back, and must not remember the inbox.
    for (owner, envelope) in [(1, "second"), (0, "third")] {
        nodes.assign_slots(Slot::all(), owner);
        nodes.push_to(pusher, device, envelope);
    }
    assert_eq!(
        nodes.answers(pusher),
        [ACK, ACK, UNAVAILABLE, UNAVAILABLE, ACK, ACK]
    );
    let receiver = nodes.receiver(1, device);
    assert_eq!(nodes.blobs(receiver), ["2=in flight", "3=second", "4=third"]);
}

#[test]
fn a_push_to_an_owner_that_dies_is_in_doubt_and_its_session_stays() {
    let (mut nodes, device) = (start(1), key(0));
    let (pusher, receiver) = (nodes.pusher(2), nodes.receiver(2, device));
    nodes.push_to(pusher, device, "a");
    nodes.hold(Hold::Node(0));
    nodes.push_to(pusher, device, "in doubt");
    nodes.kill(0);
    nodes.push_to(pusher, device, "without an owner");
    assert!(nodes.close_code(receiver).is_some());
    nodes.assign_slots(Slot::all(), 1);
    nodes.push_to(pusher, device, "b");
    assert_eq!(nodes.answers(pusher), [ACK, INTERNAL, UNAVAILABLE, ACK]);
    let receiver = nodes.receiver(2, device);
    assert_eq!(nodes.blobs(receiver), ["1=a", "2=b"]);
}

#[test]
fn a_push_does_not_overtake_one_that_waits_for_the_former_owner() {
    let (mut nodes, device) = (start(1), key(0));
    let pusher = nodes.pusher(1);
    nodes.push_to(pusher, device, "before");
    nodes.hold(Hold::Node(0));
    nodes.push_to(pusher, device, "fenced");
    nodes.assign_slots(Slot::all(), 1);
    nodes.push_to(pusher, device, "too early");
    nodes.release(Hold::Node(0));
    nodes.push_to(pusher, device, "after");
    assert_eq!(nodes.answers(pusher), [ACK, INTERNAL, UNAVAILABLE, ACK]);
}

#[test]
fn after_an_unknown_outcome_the_inbox_is_taken_again() {
    let (mut nodes, device) = (start(1), key(0));
    let pusher = nodes.pusher(1);
    nodes.store.fail_next(Kind::Append, Fault::UnknownKept);
    nodes.push_to(pusher, device, "written");
    nodes.push_to(pusher, device, "next");
    assert_eq!(nodes.answers(pusher), [INTERNAL, ACK]);
    let receiver = nodes.receiver(0, device);
    assert_eq!(nodes.blobs(receiver), ["1=written", "2=next"]);
}

#[test]
fn a_lapsed_node_admits_and_delivers_nothing_until_it_recovers() {
    let (mut nodes, device) = (start(1), key(0));
    let (pusher, receiver) = (nodes.pusher(0), nodes.receiver(0, device));
    nodes.hold(Hold::Node(0));
    nodes.push_to(pusher, device, "a");
    nodes.lapse_lease(0);
    nodes.release(Hold::Node(0));
    nodes.push_to(pusher, device, "refused");
    let refused = nodes.receiver(0, device);
    assert_eq!(nodes.answers(pusher), [ACK, UNAVAILABLE]);
    assert!(nodes.blobs(receiver).is_empty() && nodes.close_code(refused).is_some());
    nodes.renew_lease(0);
    assert_eq!(nodes.blobs(receiver), ["1=a"]);

    nodes.lapse_lease(1);
    let (pusher, refused) = (nodes.pusher(1), nodes.receiver(1, device));
    nodes.push_to(pusher, device, "not forwarded");
    assert!(nodes.answers(pusher) == [UNAVAILABLE] && nodes.close_code(refused).is_some());
}

#[test]
fn a_forwarded_session_keeps_its_variant_and_counts_at_the_owner() {
    let (mut nodes, device) = (start(2), key(0));
    let sessions = [1, 2, 0].map(|node| nodes.dial(node, PROTOCOL, UNVERSIONED, Some(device.0)));
    assert_eq!(
        sessions.map(|conn| nodes.close_code(conn).is_some()),
        [false, false, true]
    );
    nodes.advance(1000);
    assert_eq!(
        Response::decode(&nodes.take_all(sessions[0])[0]),
        Some(Response::Heartbeat)
    );
}

#[test]
fn pushes_are_bounded_on_the_accepting_node_and_at_the_owner() {
    let mut nodes = start(1);
    let push = bytes::Bytes::from(frame(Request::Push(key(0), &[0; 60_000])));
    nodes.hold(Hold::Node(0));
    let pushers: Vec<_> = (0..80).map(|n| nodes.pusher(1 + n % 2)).collect();
    for pusher in &pushers {
        (0..40).for_each(|_| nodes.push(*pusher, push.clone()));
    }
    nodes.pump();
    // A session's window is 2 MiB.
    assert_eq!(nodes.unread(pushers[0]), 5);
    // Each of two nodes sends a little over 64 MiB, and the owner holds at most 128 MiB.
    nodes.release(Hold::Node(0));
    let answers: Vec<_> = pushers.iter().flat_map(|pusher| nodes.answers(*pusher)).collect();
    assert_eq!(answers.len(), 80 * 40);
    assert!(
        answers.contains(&UNAVAILABLE) && answers.iter().all(|answer| [ACK, UNAVAILABLE].contains(answer))
    );
}

#[test]
fn owners_sweep_what_one_node_lists_also_after_the_first_slot_has_moved() {
    let mut nodes = start(2);
    spread(&mut nodes);
    for lister in [0, 2] {
        nodes.assign_slots([Slot::FIRST], lister);
        nodes.advance(HOUR_MS / 4);
        let pusher = nodes.pusher(1);
        (0..300).for_each(|n| nodes.push_to(pusher, key(n), "expires"));
        nodes.reset_counts();
        nodes.advance(HOUR_MS / 2);
        assert!(
            nodes.store_use().iter().all(|node| node.requests == 0),
            "an idle node asks nothing"
        );
        nodes.advance(HOUR_MS / 2);
        let streams = wait(|done| nodes.store.inner.streams(None, None, usize::MAX, done)).unwrap();
        assert!(streams.iter().all(|listed| listed.is_empty));
        for (node, state) in nodes.store_use().iter().enumerate() {
            assert_eq!(state.listed, if node == lister { 300 } else { 0 });
        }
        assert_eq!(nodes.crossed().calls_max, 16);
    }
}

#[test]
fn malformed_sessions_and_calls_are_refused() {
    let (mut nodes, device) = (start(1), key(0));
    let (pusher, _) = (nodes.pusher(1), nodes.receiver(1, device));
    nodes.push_to(pusher, device, "a");
    for session in malformed(&nodes.crossed().sessions[0]) {
        let conn = nodes.forward_to_node(0, PROTOCOL, session);
        assert!(nodes.close_code(conn).is_some());
    }
    for request in malformed(&nodes.crossed().requests[0]) {
        assert!(nodes.send_rpc(0, PROTOCOL, request).is_empty());
    }
    // A node that is not the owner does not pass a session on.
    let conn = nodes.forward_to_node(2, PROTOCOL, nodes.crossed().sessions[0].clone());
    assert!(nodes.close_code(conn).is_some() && nodes.crossed().sessions.len() == 1);
}

#[test]
fn a_forwarded_receiver_stays_while_its_socket_takes_bytes() {
    let (mut nodes, device) = (start(1), key(0));
    let (pusher, receiver) = (nodes.pusher(1), nodes.receiver(1, device));
    nodes.stop_reading(receiver, 0);
    nodes.push_to(pusher, device, "a");
    for _ in 0..6 {
        nodes.advance(STALL_MS / 2);
        nodes.activity(receiver);
    }
    assert_eq!(nodes.close_code(receiver), None);
    nodes.advance(2 * STALL_MS);
    assert!(nodes.close_code(receiver).is_some());
}

#[test]
fn an_inbox_does_not_wait_for_the_commit_of_another() {
    let mut nodes = start(1);
    let [waiting, served] = [(); 2].map(|()| nodes.pusher(0));
    let stuck = Hold::AppendsOf(RealmId(format!("trueseal:{}", key(0)).into()));
    nodes.hold(stuck.clone());
    for envelope in ["a", "b"] {
        nodes.push_to(waiting, key(0), envelope);
        nodes.push_to(served, key(1), envelope);
        assert_eq!(
            [waiting, served].map(|conn| nodes.answers(conn)),
            [vec![], vec![ACK]]
        );
    }

    nodes.release(stuck);
    assert_eq!(nodes.answers(waiting), [ACK, ACK]);
    let receiver = nodes.receiver(0, key(0));
    assert_eq!(nodes.blobs(receiver), ["1=a", "2=b"]);
}
