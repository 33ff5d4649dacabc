//! A Weald app gets every envelope of the others once and every commit in order, and undoes no DROP.

use super::*;
use drover_client::wire::id::{GroupId, Hash, Signature};
use drover_client::wire::weald::drop::{Request, Response};
use drover_client::wire::weald::frame::Frame;
use drover_client::wire::weald::retention::{Control, Policy};
use drover_client::{
    Client, Connection, Cursor, Error, Event, Hello, Identity, MemoryStore, SealedEnvelope, Store,
    Subscription, retention,
};
use drover_test_support::relay::Relay;
use ed25519_dalek::SigningKey;
use std::collections::HashSet;
use std::sync::Arc;

const UNSIGNED: Signature = Signature([0; 64]);
pub(super) const QUIC: [(&str, &str); 2] = [("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC", "on")];

/// A relay with a workspace, and a connection of its founder, who may delete.
pub(super) struct Team {
    pub(super) relay: Relay,
    pub(super) group: GroupId,
    pub(super) founder: Identity,
    pub(super) connection: Connection,
    written: u64,
}

impl Team {
    pub(super) async fn found(settings: &[(&str, &str)]) -> Self {
        let relay = Relay::start(settings);
        let (mut workspace, founder) = relay.found(&[]).await;
        let group = workspace.root();
        let mut connection = Connection::connect(&relay.endpoint(), &founder, &Hello::groups([group]))
            .await
            .unwrap();

        // The policy of two authorizers is due at once.
        let second = Identity::generate();
        let set = workspace
            .draft()
            .add_authorizer(&second.public())
            .sign(&founder)
            .unwrap();
        workspace.publish(&mut connection, set).await.unwrap();

        let control = Control {
            group,
            epoch: 0,
            verifier: founder.public(),
            prev: None,
            sig: UNSIGNED,
        };
        retention::publish_control(&mut connection, &control.signed(&key(&founder)))
            .await
            .unwrap();
        let policy = Policy {
            group,
            version: 1,
            media_after_days: 30,
            text_after_days: 0,
            not_before_s: 1,
            authorizers: vec![founder.public(), second.public()],
            sigs: vec![],
        };
        let policy = policy.signed(&key(&founder)).signed(&key(&second));
        retention::publish_policy(&mut connection, &policy).await.unwrap();

        Self {
            relay,
            group,
            founder,
            connection,
            written: 0,
        }
    }

    pub(super) async fn connect(&self, groups: &[GroupId]) -> Connection {
        let hello = Hello::groups([&[self.group], groups].concat());
        Connection::connect(&self.relay.endpoint(), &self.founder, &hello)
            .await
            .unwrap()
    }

    pub(super) fn quic(&self) -> Endpoint {
        Endpoint {
            url: format!("quic://{}", self.relay.address()).parse().unwrap(),
            ..self.relay.endpoint()
        }
    }

    pub(super) fn client(&self, endpoint: Endpoint, store: Arc<dyn Store>) -> Client {
        let builder = Client::builder(endpoint, self.founder.clone());
        builder.groups([self.group]).store(store).start().unwrap()
    }

    fn envelope(&mut self) -> SealedEnvelope {
        self.written += 1;
        SealedEnvelope::new(self.group, 0, self.written.to_string()).unwrap()
    }

    pub(super) async fn write(&mut self, count: usize) -> Vec<Hash> {
        let mut hashes = Vec::new();
        for _ in 0..count {
            let envelope = self.envelope();
            let frame = Frame::Send {
                envelope: &envelope.encode(),
            };
            self.connection.send(&frame).await.unwrap();
            hashes.push(envelope.hash());
        }
        self.connection.sync().await.unwrap();
        hashes
    }

    pub(super) async fn commit(&mut self, text: &str) -> u64 {
        self.connection
            .publish_handshake(self.group, text.as_bytes())
            .await
            .unwrap()
    }

    /// Deletes the whole log. Returns the checkpoint, and the number of deleted envelopes.
    pub(super) async fn drop_all(&mut self) -> (Hash, usize) {
        let checkpoint = self.write(1).await[0];
        let request = Request {
            group: self.group,
            checkpoint,
            snapshots: vec![],
            epoch: 0,
            policy_version: Some(1),
            destruction_digest: None,
            sig: UNSIGNED,
        };
        match retention::drop_before(&mut self.connection, &request.signed(&key(&self.founder))).await {
            Ok(Response::Ran { deleted, .. }) => (checkpoint, deleted as usize),
            other => panic!("{other:?}"),
        }
    }
}

fn key(identity: &Identity) -> SigningKey {
    SigningKey::from_bytes(&identity.seed())
}

/// What the relay has stored, and the app has still to get.
#[derive(Default)]
struct Owed {
    envelopes: HashSet<Hash>,
    commits: std::ops::Range<u64>,
}

impl Owed {
    fn take(&mut self, event: Result<Event, Error>) {
        match event.unwrap() {
            Event::Envelope(envelope) => assert!(self.envelopes.remove(&envelope.hash()), "repeated or own"),
            Event::Handshake { seq, .. } => assert_eq!(Some(seq), self.commits.next(), "the next commit"),
            _ => {}
        }
    }

    async fn take_all(&mut self, rng: &mut Rng, events: &mut Subscription) {
        while !self.envelopes.is_empty() || !self.commits.is_empty() {
            self.take(insist(rng, async || events.next().await).await);
        }
    }
}

async fn play(rng: &mut Rng, mut team: Team, endpoint: Endpoint, cut: impl Fn()) {
    let group = team.group;
    let store = Arc::new(MemoryStore::new());
    let mut client = team.client(endpoint.clone(), store.clone());
    let mut events = client.subscribe(group, Cursor::Stored).await.unwrap();
    let mut owed = Owed::default();

    for round in 0..4 {
        let before = team.written;
        for step in 0..30 {
            match rng.u8(..8) {
                0 => {
                    let count = rng.choice([1, 1, 3, 3, 20, 20, 300]).unwrap();
                    owed.envelopes.extend(team.write(count).await);
                }
                1 => owed.commits.end = team.commit(&format!("{round} {step}")).await + 1,
                2 => {
                    let envelope = team.envelope();
                    impatiently(rng, client.send(envelope.clone())).await;
                    soon(client.send(envelope)).await.unwrap();
                }
                3 => {
                    drop(events);
                    if rng.bool() {
                        soon(client.close()).await;
                        client = team.client(endpoint.clone(), store.clone());
                    }
                    events = insist(rng, async || client.subscribe(group, Cursor::Stored).await)
                        .await
                        .unwrap();
                }
                4 => {
                    cut();
                    // This spares the test the client's back-off. Over QUIC, it makes the connection migrate.
                    client.dialer().network_changed();
                }
                5 => {
                    // The refusal of a cancelled request must not become the answer to the next.
                    impatiently(rng, team.connection.subscribe(GroupId([0; 32]), 0)).await;
                    retention::position(&mut team.connection, group).await.unwrap();
                }
                _ => {
                    for _ in 0..rng.u8(..12) {
                        if let Some(event) = impatiently(rng, events.next()).await {
                            owed.take(event);
                        }
                    }
                }
            }
        }

        owed.take_all(rng, &mut events).await;
        let done = soon(client.reconcile(group)).await.unwrap();
        assert_eq!((done.sent, done.fell_back), (0, false));
        assert!(done.rounds < 10, "{done:?}");

        let written = team.written - before;
        let (checkpoint, deleted) = team.drop_all().await;
        assert_eq!(deleted as u64, written, "the last DROP was not undone");
        owed.envelopes.insert(checkpoint);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_promises_hold_over_websocket() {
    for mut rng in seeds() {
        let team = Team::found(&[]).await;
        let proxy = Proxy::start(team.relay.address());
        play(&mut rng, team, endpoint_of(&proxy), || proxy.close_connections()).await;
    }
}

#[tokio::test]
async fn the_promises_hold_over_quic() {
    for mut rng in seeds() {
        let team = Team::found(&QUIC).await;
        let endpoint = team.quic();
        play(&mut rng, team, endpoint, || ()).await;
    }
}
