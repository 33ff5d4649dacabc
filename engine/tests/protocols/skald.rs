//! Skald on three nodes.

use super::malformed;
use drover_engine::core::shard_of;
use drover_engine::skald::{Config, PROTOCOL, Push, Skald, forget_token};
use drover_storage::cluster::Slot;
use drover_storage::{RealmId, wait};
use drover_test_host::{C, Hold, Host, shard_with};
use drover_wire::hex;
use drover_wire::id::{Hash, PublicKey, Signature};
use drover_wire::skald::pipe::{self, Hello};
use drover_wire::skald::{Device, Frame, Login, NamespaceId, Role, Sealed, challenge_bytes, proto};
use ed25519_dalek::{Signer, SigningKey};
use std::sync::{Arc, Mutex};

const AGENT: usize = 0;
const PHONE: usize = 1;
const SHARDS: usize = 2;
const WITH_TOKEN: &str = "/v1/ws?token=secret";
const HOUR_MS: u64 = 3_600_000;

fn signer(n: usize) -> SigningKey {
    SigningKey::from_bytes(&Hash::of(&[&n.to_be_bytes()]).0)
}

fn key(n: usize) -> PublicKey {
    PublicKey(signer(n).verifying_key().to_bytes())
}

fn sign(n: usize, message: &[u8]) -> Signature {
    Signature(signer(n).sign(message).to_bytes())
}

fn namespace() -> NamespaceId {
    NamespaceId::of(&key(AGENT))
}

fn message(to: usize, text: &str) -> Vec<u8> {
    sealed(to, text, false)
}

fn live_message(to: usize, text: &str) -> Vec<u8> {
    sealed(to, text, true)
}

fn sealed(to: usize, text: &str, live: bool) -> Vec<u8> {
    let (ciphertext, mut frame) = (text.as_bytes(), Vec::new());
    let message = Sealed {
        ciphertext,
        nonce: [0; 12],
        peer: key(to),
        live,
    };
    message.encode(&mut frame);
    frame
}

struct Relay {
    nodes: Host,
    /// The node of each push notification.
    pushes: Arc<Mutex<Vec<usize>>>,
}

impl Relay {
    fn empty() -> Self {
        let mut config = Config::default();
        config.namespace_token = Some("secret".into());
        config.namespace_ttl_ms = HOUR_MS / 2;
        let (config, pushes) = (Arc::new(config), Arc::<Mutex<Vec<usize>>>::default());
        let nodes = Host::cluster(3, SHARDS, |node, shard| {
            let pushes = pushes.clone();
            let sink = Arc::new(move |_: Push<'_>| pushes.lock().unwrap().push(node));
            shard_with(Skald::new(
                config.clone(),
                shard,
                SHARDS,
                [node as u8; 32],
                sink,
                Arc::default(),
            ))
        });
        Self { nodes, pushes }
    }

    /// A namespace of node 0 with one phone, which has paired through node 2. Returns the agent's connection to node 1.
    fn paired() -> (Self, C) {
        let mut relay = Self::empty();
        let agent = relay.open_window();
        let phone = relay.pair();
        assert_eq!(relay.events(phone), ["ok"]);
        relay.authorize(agent, &[PHONE]);
        assert_eq!(relay.events(agent), ["ok", "ready", "paired 9 2", "authorized"]);
        (relay, agent)
    }

    fn open_window(&mut self) -> C {
        let agent = self.login(1, WITH_TOKEN, AGENT, Role::Agent);
        let start = proto::PairingStart {
            pairing_token: vec![7; 32],
            ttl: 0,
        };
        self.nodes.say(agent, Frame::PairingStart(start).to_vec());
        agent
    }

    fn pair(&mut self) -> C {
        let pairing = Role::Pairing {
            device: Device::android("token"),
            x25519: [9; 32],
            token: [7; 32],
        };
        self.login(2, "/v1/ws", PHONE, pairing)
    }

    fn authorize(&mut self, agent: C, phones: &[usize]) {
        let clients = phones.iter().map(|n| key(*n).0.to_vec()).collect();
        self.nodes
            .say(agent, Frame::Authorize(proto::Authorize { clients }).to_vec());
    }

    fn login(&mut self, node: usize, target: &str, n: usize, role: Role) -> C {
        self.login_to(namespace(), node, target, n, role)
    }

    fn login_to(&mut self, namespace: NamespaceId, node: usize, target: &str, n: usize, role: Role) -> C {
        let conn = self.nodes.dial(node, PROTOCOL, target, None);
        let Ok(Some(Frame::Challenge(challenge))) = Frame::decode(&self.nodes.take_all(conn)[0]) else {
            panic!("no challenge");
        };
        let signature = sign(n, &challenge_bytes(&challenge.nonce.try_into().unwrap()));
        let key = key(n);
        self.nodes
            .say(conn, Login { namespace, key, role }.frame(signature).to_vec());
        conn
    }

    fn agent(&mut self, node: usize) -> C {
        self.login(node, "/v1/ws", AGENT, Role::Agent)
    }

    fn phone(&mut self, node: usize) -> C {
        self.login(node, "/v1/ws", PHONE, Role::Client(Device::android("")))
    }

    fn pipe(&mut self, node: usize, n: usize, other: usize) -> C {
        let conn = self.nodes.dial(node, PROTOCOL, pipe::PATH, None);
        let nonce = pipe::parse_challenge(&self.nodes.take_all(conn)[0]).unwrap();
        let hello = Hello {
            connection_id: [3; 32],
            key: key(n),
            dest: pipe::dest(&key(other)),
            namespace: namespace(),
        };
        self.nodes
            .say(conn, hello.encode(&sign(n, &hello.challenge_bytes(&nonce))));
        conn
    }

    /// A word for each frame that has come.
    fn events(&mut self, conn: C) -> Vec<String> {
        let word = |bytes: &bytes::Bytes| match Frame::decode(bytes).unwrap().unwrap() {
            Frame::AuthOk(_) => "ok".into(),
            Frame::AuthError(error) => error.code,
            Frame::PairingReady(_) => "ready".into(),
            Frame::ClientPaired(it) => format!("paired {} {}", it.client_x25519_pub[0], it.platform),
            Frame::AuthorizeOk(_) => "authorized".into(),
            Frame::PresenceEvent(event) => format!("{:?}", event.status()),
            Frame::PresenceList(_) => "list".into(),
            Frame::Message(message) => String::from_utf8(message.ciphertext).unwrap(),
            other => panic!("{other:?}"),
        };
        self.nodes.take_all(conn).iter().map(word).collect()
    }
}

#[test]
fn members_on_different_nodes_meet_at_the_owner() {
    let (mut relay, agent) = Relay::paired();
    let phone = relay.phone(2);
    for frame in [message(PHONE, "a"), live_message(PHONE, "b"), message(PHONE, "c")] {
        relay.nodes.say(agent, frame);
    }
    assert_eq!(relay.events(agent), ["Online"]);
    assert_eq!(relay.events(phone), ["ok", "a", "b", "c"]);
    let realm = RealmId(format!("skald:{}", hex::encode(&namespace().0)).into());
    assert_eq!(
        [0, 1].map(|node| relay.nodes.busy_slots(node)),
        [vec![Slot::of(&realm)], vec![]]
    );

    let ends = [relay.pipe(1, AGENT, PHONE), relay.pipe(2, PHONE, AGENT)];
    for [from, to] in [ends, [ends[1], ends[0]]] {
        relay.nodes.say(from, "bytes");
        assert_eq!(relay.nodes.take_all(to), ["bytes"]);
    }

    relay.authorize(agent, &[]);
    assert_eq!(
        [phone, ends[1]].map(|conn| relay.nodes.close_code(conn)),
        [Some(1000); 2]
    );
    for node in 0..3 {
        let refused = relay.phone(node);
        assert_eq!(relay.events(refused), ["unauthorized"]);
    }
}

#[test]
fn the_accepting_node_decides_whether_the_url_allows_a_new_namespace() {
    let mut relay = Relay::empty();
    for (target, answer) in [("/v1/ws", "unauthorized"), (WITH_TOKEN, "ok")] {
        let agent = relay.login(1, target, AGENT, Role::Agent);
        assert_eq!(relay.events(agent), [answer]);
    }
}

/// The connections start on each shard of the owner and of another node.
#[test]
fn a_frame_right_behind_the_login_waits_for_the_admission() {
    let (mut relay, _) = Relay::paired();
    for node in [0, 0, 1, 1] {
        relay.nodes.hand_over_all(0, 0);
        relay.nodes.hold(Hold::Node(0));
        let agent = relay.agent(node);
        relay
            .nodes
            .say(agent, Frame::PresenceRequest(proto::PresenceRequest {}).to_vec());
        relay.nodes.release(Hold::Node(0));
        assert_eq!(relay.events(agent), ["ok", "list"]);
    }
}

#[test]
fn a_handover_closes_with_1012_and_the_queue_goes_on_in_order() {
    let (mut relay, agent) = Relay::paired();
    let end = relay.pipe(2, PHONE, AGENT);
    relay.nodes.say(agent, message(PHONE, "stored"));
    relay.nodes.hold(Hold::Node(0));
    relay.nodes.say(agent, message(PHONE, "in flight"));
    relay.nodes.say(agent, message(PHONE, "in the next batch"));
    relay.nodes.stop_slots(Slot::all(), 0);
    for conn in [agent, end, relay.phone(0), relay.phone(1)] {
        assert_eq!(
            (relay.nodes.close_code(conn), relay.events(conn)),
            (Some(1012), vec![])
        );
    }
    assert!(!relay.nodes.is_settled(0));
    relay.nodes.release(Hold::Node(0));
    assert!(relay.nodes.is_settled(0) && relay.nodes.busy_slots(0).is_empty());

    // The first owner gets the slot back, and must not remember the namespace.
    for (owner, text) in [(1, "second"), (0, "third")] {
        relay.nodes.assign_slots(Slot::all(), owner);
        let agent = relay.agent(2);
        relay.nodes.say(agent, message(PHONE, text));
    }
    let phone = relay.phone(1);
    assert_eq!(
        relay.events(phone),
        ["ok", "stored", "in flight", "second", "third"]
    );
}

#[test]
fn a_login_during_a_load_or_commit_that_loses_its_slot_is_closed_with_1012() {
    let (mut relay, _) = Relay::paired();
    // The first login waits for its commit. That unloads the namespace, so the second waits for a load.
    for _ in 0..2 {
        relay.nodes.hold(Hold::Node(0));
        // A new token needs a commit.
        let phone = relay.login(1, "/v1/ws", PHONE, Role::Client(Device::ios("new")));
        relay.nodes.assign_slots(Slot::all(), 0);
        assert!(!relay.nodes.is_settled(0));
        relay.nodes.release(Hold::Node(0));
        assert!(relay.nodes.is_settled(0));
        assert_eq!(
            (relay.nodes.close_code(phone), relay.events(phone)),
            (Some(1012), vec![])
        );
    }
}

#[test]
fn a_pairing_that_is_committed_during_a_handover_succeeds() {
    let mut relay = Relay::empty();
    relay.open_window();
    relay.nodes.hold(Hold::Node(0));
    let phone = relay.pair();
    relay.nodes.stop_slots(Slot::all(), 0);
    relay.nodes.release(Hold::Node(0));
    assert_eq!(relay.events(phone), ["ok"]);
    relay.nodes.hand_over_all(0, 1);
    let agent = relay.agent(2);
    assert_eq!(relay.events(agent), ["ok", "paired 9 2"]);
}

#[test]
fn a_queue_outlives_the_accepting_node_and_the_owner() {
    let (mut relay, agent) = Relay::paired();
    let phone = relay.phone(2);
    relay.nodes.say(agent, message(PHONE, "written"));
    relay.nodes.stop_reading(phone, 0);
    relay.nodes.say(agent, message(PHONE, "not written"));
    relay.nodes.kill(2);
    relay.nodes.advance(100);
    relay.nodes.kill(0);
    assert_eq!(relay.nodes.close_code(agent), Some(1012));
    relay.nodes.assign_slots(Slot::all(), 1);
    let phone = relay.phone(1);
    assert_eq!(relay.events(phone), ["ok", "not written"]);
}

#[test]
fn a_lapsed_owner_relays_no_message_presence_or_pipe_and_admits_nobody() {
    let uses: [fn(&mut Relay, [C; 4]); 3] = [
        |relay, [agent, ..]| relay.nodes.say(agent, live_message(PHONE, "live")),
        |relay, [.., end]| relay.nodes.say(end, "bytes"),
        |relay, _| relay.nodes.kill(2),
    ];
    for use_it in uses {
        let (mut relay, agent) = Relay::paired();
        let conns = [
            agent,
            relay.phone(2),
            relay.pipe(1, AGENT, PHONE),
            relay.pipe(0, PHONE, AGENT),
        ];
        conns.iter().for_each(|conn| drop(relay.nodes.take_all(*conn)));
        relay.nodes.lapse_lease(0);
        let refused = relay.phone(1);
        assert_eq!(relay.nodes.close_code(refused), Some(1011));
        use_it(&mut relay, conns);
        for conn in conns {
            assert!(relay.nodes.take_all(conn).is_empty() && relay.nodes.close_code(conn).is_some());
        }
    }
}

#[test]
fn idle_members_outlast_a_lapse() {
    let (mut relay, agent) = Relay::paired();
    let phone = relay.phone(2);
    relay.nodes.advance(100);
    relay.nodes.lapse_lease(0);
    relay.nodes.advance(40_000);
    relay.nodes.renew_lease(0);
    relay.nodes.say(agent, live_message(PHONE, "live"));
    assert_eq!(relay.events(phone), ["ok", "live"]);
}

#[test]
fn the_owner_pushes_and_a_dead_token_is_forgotten_after_the_namespace_has_moved() {
    let (mut relay, agent) = Relay::paired();
    relay.nodes.say(agent, message(PHONE, "a"));
    relay.nodes.hand_over_all(0, 2);
    let agent = relay.agent(1);
    relay.nodes.say(agent, message(PHONE, "b"));
    let (shard, engine_message) = forget_token(namespace(), key(PHONE), "token".into(), SHARDS);
    relay.nodes.post_to(0, shard, engine_message);
    relay.nodes.pump();
    relay.nodes.say(agent, message(PHONE, "c"));
    assert_eq!(*relay.pushes.lock().unwrap(), [0, 2]);

    for request in malformed(&relay.nodes.crossed().requests[0]) {
        assert!(relay.nodes.send_rpc(2, PROTOCOL, request).is_empty());
    }
}

#[test]
fn owners_sweep_what_one_node_lists_also_after_the_first_slot_has_moved() {
    let mut relay = Relay::empty();
    for node in 1..3 {
        relay
            .nodes
            .assign_slots(Slot::all().filter(|slot| slot.index() % 3 == node), node);
    }
    for lister in [0, 2] {
        relay.nodes.assign_slots([Slot::FIRST], lister);
        relay.nodes.advance(HOUR_MS / 4);
        for n in 0..12 {
            relay.login(n % 3, WITH_TOKEN, n, Role::Agent);
        }
        // The agents fall silent, and their namespaces leave memory.
        relay.nodes.advance(HOUR_MS / 10);
        relay.nodes.reset_counts();
        relay.nodes.advance(HOUR_MS / 2);
        assert!(
            relay.nodes.store_use().iter().all(|node| node.requests == 0),
            "an idle node asks nothing"
        );
        relay.nodes.advance(HOUR_MS / 2);
        assert_eq!(
            wait(|done| relay.nodes.store.inner.partitions(String::new(), None, 1, done)),
            Ok(vec![])
        );
        for (node, state) in relay.nodes.store_use().iter().enumerate() {
            assert_eq!(state.listed, if node == lister { 12 } else { 0 });
        }
    }
}

#[test]
fn malformed_and_misdirected_sessions_are_closed() {
    let (mut relay, _) = Relay::paired();
    relay.pipe(1, AGENT, PHONE);
    let valid = relay.nodes.crossed().sessions.clone();
    let cases = valid.iter().flat_map(malformed).map(|session| (0, session));
    for (node, session) in cases.chain(valid.iter().map(|session| (1, session.clone()))) {
        let conn = relay.nodes.forward_to_node(node, PROTOCOL, session);
        assert_eq!(
            (relay.nodes.close_code(conn), relay.events(conn)),
            (Some(1012), vec![])
        );
    }
    assert_eq!(relay.nodes.crossed().sessions, valid);
}

#[test]
fn a_namespace_does_not_wait_for_the_commit_of_another() {
    let realm = |agent| RealmId(format!("skald:{}", hex::encode(&NamespaceId::of(&key(agent)).0)).into());
    let is_on_same_shard = |n: &usize| shard_of(&realm(*n), SHARDS) == shard_of(&realm(AGENT), SHARDS);
    let other = (2..).find(is_on_same_shard).unwrap();

    let (mut relay, agent) = Relay::paired();
    let phone = relay.phone(0);
    let neighbour = relay.login_to(NamespaceId::of(&key(other)), 0, WITH_TOKEN, other, Role::Agent);
    assert_eq!([phone, neighbour].map(|conn| relay.events(conn)), [["ok"]; 2]);

    relay.nodes.hold(Hold::AppendsOf(realm(AGENT)));
    for text in ["a", "b"] {
        relay.nodes.say(agent, message(PHONE, text));
        relay.nodes.say(neighbour, message(other, text));
        assert_eq!(relay.events(neighbour), [text]);
        assert!(relay.events(phone).is_empty());
    }

    relay.nodes.release(Hold::AppendsOf(realm(AGENT)));
    assert_eq!(relay.events(phone), ["a", "b"]);
}
