//! The federation hub on three nodes.

use super::malformed;
use drover_engine::federation::{Config, Hub, Metrics, PROTOCOL, trust_update};
use drover_storage::cluster::Slot;
use drover_test_host::{C, Fault, Hold, Host, Kind, shard_with};
use drover_wire::federation::{Draft, Frame, Handshake, Identity, Role, Trust, Uuid, json};
use serde_json::Value;
use std::sync::Arc;

const ALPHA: &str = "alpha";
const BETA: &str = "beta";

fn identity(name: &str) -> Identity {
    Identity::new(name, &[name.as_bytes()[0]; 32]).unwrap()
}

struct Cluster {
    nodes: Host,
    metrics: [Arc<Metrics>; 3],
    home: usize,
}

impl Cluster {
    fn new() -> Self {
        let mut config = Config::new(identity("center"));
        config.shards = 2;
        let (config, trust) = (
            Arc::new(config),
            Arc::new(Trust::of(&[ALPHA, BETA].map(identity))),
        );
        let metrics: [Arc<Metrics>; 3] = Default::default();
        let nodes = Host::cluster(3, 2, |node, shard| {
            shard_with(Hub::new(
                config.clone(),
                trust.clone(),
                metrics[node].clone(),
                shard,
                [node as u8; 32],
            ))
        });
        let home = config.home();
        Self { nodes, metrics, home }
    }

    fn connect(&mut self, node: usize) -> C {
        self.nodes.dial(node, PROTOCOL, "", None)
    }

    fn hello(&mut self, conn: C, name: &str) {
        let Ok(Frame::HubHello { hub_nonce, .. }) = Frame::parse(&self.nodes.take_all(conn)[0]) else {
            panic!("no challenge");
        };
        let handshake = Handshake {
            hub_edge: "center",
            edge_id: name,
            hub_nonce,
            edge_nonce: [1; 32],
        };
        let hello = Frame::EdgeHello {
            edge_id: name.into(),
            edge_nonce: [1; 32],
            signature: identity(name).sign(&handshake.transcript(Role::Edge)),
            cursor: None,
        };
        self.nodes.say(conn, hello.to_string());
    }

    fn edge(&mut self, node: usize, name: &str) -> C {
        let conn = self.connect(node);
        self.hello(conn, name);
        conn
    }

    /// Submits alpha's envelope number `n` for beta.
    fn submit(&mut self, conn: C, n: u8) {
        let draft = Draft {
            target_edge: BETA,
            sender_agent: "a",
            recipient_agent: "b",
            event_type: "note",
            body: json::Value::object([("n", u64::from(n).into())]),
            causal_refs: None,
        };
        let submit = Frame::Submit {
            id: n.to_string().into(),
            after: None,
            envelope: &draft.sign(&identity(ALPHA), Uuid::new(1 << 40, [n; 16]), 1 << 40),
        };
        self.nodes.say(conn, submit.to_string());
    }

    /// A few words for each frame that has come.
    fn events(&mut self, conn: C) -> Vec<String> {
        let words = |bytes: &bytes::Bytes| {
            let frame: Value = serde_json::from_slice(bytes).unwrap();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            match frame["type"].as_str().unwrap() {
                "submit_ack" => text(&frame["status"]),
                "submit_err" | "error" => text(&frame["code"]),
                "deliver" => format!("{}={}", frame["seq"], frame["envelope"]["event_body"]["n"]),
                other => other.into(),
            }
        };
        self.nodes.take_all(conn).iter().map(words).collect()
    }

    /// The epoch that beta is welcomed with.
    fn epoch(&mut self, node: usize) -> String {
        let beta = self.edge(node, BETA);
        let welcome: Value = serde_json::from_slice(&self.nodes.take_all(beta)[0]).unwrap();
        welcome["outbox"]["epoch"].as_str().unwrap().into()
    }
}

#[test]
fn a_handover_says_bye_after_the_commit_and_keeps_the_epoch_and_the_numbers() {
    let mut hub = Cluster::new();
    let (epoch, alpha) = (hub.epoch(2), hub.edge(1, ALPHA));
    assert_eq!(
        [0, 1].map(|node| hub.nodes.busy_slots(node)),
        [vec![Slot::FIRST], vec![]]
    );
    hub.submit(alpha, 1);
    hub.nodes.hold(Hold::Node(0));
    hub.submit(alpha, 2);
    hub.submit(alpha, 3);
    hub.nodes.stop_slots(Slot::all(), 0);
    let late = hub.connect(1);
    assert!(!hub.nodes.is_settled(0) && hub.nodes.close_code(late) == Some(1011));
    hub.nodes.release(Hold::Node(0));
    assert_eq!(
        hub.events(alpha),
        ["welcome", "accepted", "accepted", "UNAVAILABLE", "bye"]
    );
    assert_eq!(hub.nodes.close_code(alpha), Some(1001));
    assert!(hub.nodes.is_settled(0) && hub.nodes.busy_slots(0).is_empty());

    // The first owner gets the slot back, and must not remember the hub.
    for (owner, new) in [(1, 3), (0, 4)] {
        hub.nodes.assign_slots(Slot::all(), owner);
        let alpha = hub.edge(2, ALPHA);
        hub.submit(alpha, new - 1);
        hub.submit(alpha, new);
        assert_eq!(hub.events(alpha), ["welcome", "duplicate", "accepted"]);
        assert_eq!(hub.epoch(owner), epoch);
    }
    let beta = hub.edge(1, BETA);
    assert_eq!(hub.events(beta), ["welcome", "1=1", "2=2", "3=3", "4=4"]);
}

#[test]
fn an_edge_that_does_not_read_holds_up_a_handover_only_briefly() {
    let mut hub = Cluster::new();
    let alpha = hub.edge(1, ALPHA);
    hub.nodes.fill_outbox(alpha);
    hub.submit(alpha, 1);
    hub.nodes.stop_slots(Slot::all(), 0);
    assert!(!hub.nodes.is_settled(0));
    hub.nodes.advance(300);
    assert!(hub.nodes.is_settled(0) && hub.nodes.close_code(alpha) == Some(1001));

    hub.nodes.assign_slots(Slot::all(), 1);
    let alpha = hub.edge(2, ALPHA);
    hub.submit(alpha, 1);
    assert_eq!(hub.events(alpha), ["welcome", "duplicate"]);
}

#[test]
fn an_owner_that_is_fenced_or_dies_closes_with_1011_and_acknowledges_nothing_late() {
    let mut hub = Cluster::new();
    let (epoch, alpha) = (hub.epoch(0), hub.edge(2, ALPHA));
    hub.nodes.hold(Hold::Node(0));
    hub.submit(alpha, 1);
    hub.nodes.assign_slots(Slot::all(), 1);
    hub.nodes.release(Hold::Node(0));
    assert_eq!(hub.events(alpha), ["welcome", "INTERNAL"]);
    assert!(hub.nodes.close_code(alpha) == Some(1011) && hub.nodes.is_settled(0));

    let alpha = hub.edge(2, ALPHA);
    hub.nodes.store.fail_next(Kind::Append, Fault::UnknownKept);
    hub.submit(alpha, 1);
    hub.nodes.advance(1000);
    let alpha = hub.edge(2, ALPHA);
    hub.submit(alpha, 2);
    hub.nodes.kill(1);
    assert_eq!(hub.nodes.close_code(alpha), Some(1011));

    hub.nodes.assign_slots(Slot::all(), 2);
    let (alpha, beta) = (hub.edge(0, ALPHA), hub.edge(0, BETA));
    hub.submit(alpha, 1);
    assert_eq!(hub.events(alpha), ["welcome", "duplicate"]);
    assert_eq!(hub.events(beta), ["welcome", "1=1", "2=2"]);
    assert_eq!(hub.epoch(0), epoch);
}

#[test]
fn a_load_that_loses_its_slot_is_not_used() {
    let mut hub = Cluster::new();
    hub.nodes.hold(Hold::Node(1));
    hub.nodes.hand_over_all(0, 1);
    hub.nodes.assign_slots(Slot::all(), 0);
    assert!(!hub.nodes.is_settled(1));
    let alpha = hub.edge(0, ALPHA);
    hub.submit(alpha, 1);
    hub.nodes.assign_slots(Slot::all(), 1);
    hub.nodes.release(Hold::Node(1));
    let beta = hub.edge(2, BETA);
    assert_eq!(hub.events(beta), ["welcome", "1=1"]);
}

#[test]
fn a_lapsed_owner_admits_accepts_and_delivers_nothing_until_it_recovers() {
    let mut hub = Cluster::new();
    let (alpha, beta, challenged) = (hub.edge(1, ALPHA), hub.edge(2, BETA), hub.connect(1));
    hub.nodes.hold(Hold::Node(0));
    hub.submit(alpha, 1);
    hub.nodes.lapse_lease(0);
    hub.nodes.release(Hold::Node(0));
    hub.submit(alpha, 2);
    hub.hello(challenged, ALPHA);
    for conn in [challenged, hub.connect(0), hub.connect(1)] {
        assert_eq!(
            (hub.nodes.close_code(conn), hub.events(conn)),
            (Some(1011), vec![])
        );
    }
    assert_eq!(hub.events(alpha), ["welcome", "accepted", "UNAVAILABLE"]);
    assert_eq!(hub.events(beta), ["welcome"]);
    hub.nodes.renew_lease(0);
    assert_eq!(hub.events(beta), ["1=1"]);
}

#[test]
fn only_the_owner_uses_the_store_and_its_trust_file() {
    let mut hub = Cluster::new();
    let (alpha, home) = (hub.edge(1, ALPHA), hub.home);
    for (node, code) in [(1, None), (0, Some(4403))] {
        hub.nodes
            .post_to(node, home, trust_update(Arc::new(Trust::of([]))));
        hub.nodes.pump();
        assert_eq!(hub.nodes.close_code(alpha), code);
    }
    hub.nodes.advance(5000);
    for (node, metrics) in hub.metrics.iter().enumerate() {
        assert_eq!(hub.nodes.store_use()[node].requests > 0, node == 0);
        assert_eq!(
            (metrics.is_served_here(), metrics.is_node_ready()),
            (node == 0, true)
        );
    }
}

#[test]
fn malformed_and_misdirected_sessions_are_closed() {
    let mut hub = Cluster::new();
    hub.connect(1);
    let valid = hub.nodes.crossed().sessions[0].clone();
    // Twice, for both shards.
    let cases = malformed(&valid).flat_map(|session| [(0, session.clone()), (0, session)]);
    for (node, session) in cases.chain([(1, valid.clone()), (1, valid)]) {
        let conn = hub.nodes.forward_to_node(node, PROTOCOL, session);
        assert_eq!(hub.nodes.close_code(conn), Some(1011));
    }
}
