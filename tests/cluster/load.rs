//! Clients of all four protocols that keep working through faults, and the check of what they saw.
//!
//! Each stream has one writer, which sends the ids 0, 1, 2 and so on. Every client moves from one node to another.

use crate::clients::{self, EDGES, Edge, HUB, Home, PACE, Target, Team, Temporary, number};
use crate::nodes::Cluster;
use crate::{WAIT, until};
use drover_client::skald::{Agent, Event};
use drover_client::trueseal::{Keypair, PushSession, Reason, ReceiveSession};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long a client stays on one node, whether or not that answers.
const VISIT: Duration = Duration::from_secs(4);
/// The number of workspaces, of namespaces, of inboxes that are read, and of inboxes that are read only at the end.
const REALMS: usize = 3;

/// What the clients of one stream saw.
#[derive(Default)]
struct History {
    /// The ids below this were sent.
    sent: u64,
    acknowledged: BTreeSet<u64>,
    /// Ids of which the relay said that they are not stored.
    refused: BTreeSet<u64>,
    /// The ids that readers got, in the order of their first arrival.
    delivered: Vec<u64>,
    /// Every pair of a number, such as a sequence number or a blob id, and an id that anybody was told.
    numbers: BTreeSet<(u64, u64)>,
    /// The number of the latest delivery.
    cursor: u64,
    /// The epoch of the hub's outbox.
    epoch: Option<Value>,
    has_reader: bool,
    last_failure: String,
}

impl History {
    fn new_id(&mut self) -> u64 {
        self.sent += 1;
        self.sent - 1
    }

    /// The latest id again if it was not acknowledged, for protocols that recognise a repeat.
    fn pending_id(&mut self) -> u64 {
        let pending = self
            .sent
            .checked_sub(1)
            .filter(|id| !self.acknowledged.contains(id));
        pending.unwrap_or_else(|| self.new_id())
    }

    fn acknowledge(&mut self, id: u64, number: Option<u64>) {
        self.acknowledged.insert(id);
        self.numbers.extend(number.map(|number| (number, id)));
    }

    fn deliver(&mut self, id: u64, number: Option<u64>) {
        if !self.delivered.iter().rev().any(|earlier| *earlier == id) {
            self.delivered.push(id);
        }
        self.numbers.extend(number.map(|number| (number, id)));
        self.cursor = number.unwrap_or_default();
    }

    /// What a correct relay cannot have shown.
    fn faults(&self) -> Vec<String> {
        let delivered = BTreeSet::from_iter(self.delivered.iter().copied());
        let mut faults = Vec::new();
        faults.extend(
            self.acknowledged
                .difference(&delivered)
                .map(|id| format!("{id} is lost")),
        );
        faults.extend(
            self.refused
                .intersection(&delivered)
                .map(|id| format!("{id} was refused and delivered")),
        );
        faults.extend(
            delivered
                .range(self.sent..)
                .map(|id| format!("{id} was never sent")),
        );
        if !self
            .delivered
            .iter()
            .filter(|id| self.acknowledged.contains(id))
            .is_sorted()
        {
            faults.push("acknowledged messages changed their order".into());
        }
        let (numbers, ids): (BTreeSet<_>, BTreeSet<_>) = self.numbers.iter().copied().unzip();
        if numbers.len() < self.numbers.len() {
            faults.push("a number was given twice".into());
        }
        if ids.len() < self.numbers.len() {
            faults.push("a message has two numbers".into());
        }
        faults
    }
}

#[derive(Clone, Default)]
struct Stream(Arc<Mutex<History>>);

impl Stream {
    fn get(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap()
    }
}

/// Running clients.
pub(crate) struct Load {
    pub(crate) teams: Vec<Team>,
    devices: Vec<Keypair>,
    streams: BTreeMap<String, Stream>,
    offered: watch::Receiver<BTreeMap<usize, Target>>,
    writers: JoinSet<()>,
    readers: JoinSet<()>,
}

impl Load {
    /// Returns when every client has got through.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let mut load = Self {
            teams: Vec::new(),
            devices: (0..2 * REALMS).map(|_| Keypair::generate()).collect(),
            streams: BTreeMap::new(),
            offered: cluster.offered.subscribe(),
            writers: JoinSet::new(),
            readers: JoinSet::new(),
        };
        for n in 0..REALMS {
            let team = Team::found(cluster.any()).await;
            load.writer(format!("envelopes {n}"), team.clone(), send);
            load.reader(format!("envelopes {n}"), team.clone(), subscribe);
            load.writer(format!("handshakes {n}"), team.clone(), publish);
            load.teams.push(team);
            let home = Home::found(&cluster.any().target, &cluster.any().target).await;
            load.writer(format!("queue {n}"), home.clone(), tell);
            load.reader(format!("queue {n}"), home, listen);
            load.reader(format!("inbox {n}"), load.devices[n].clone(), receive);
        }
        for (n, device) in load.devices.clone().into_iter().enumerate() {
            load.writer(format!("inbox {n}"), device, push);
        }
        load.writer("outbox".into(), (), submit);
        load.reader("outbox".into(), (), fetch);
        load.progress();
        load
    }

    fn writer<T, F>(&mut self, name: String, realm: T, visit: fn(Target, T, Stream) -> F)
    where
        T: Clone + Send + 'static,
        F: Future<Output = Result<(), Temporary>> + Send + 'static,
    {
        let stream = self.streams.entry(name).or_default().clone();
        self.writers.spawn(client(
            self.offered.clone(),
            realm,
            stream,
            move |at, realm, stream| during_a_visit(visit(at, realm, stream)),
        ));
    }

    /// A reader ends its visits by itself.
    fn reader<T, F>(&mut self, name: String, realm: T, visit: fn(Target, T, Stream) -> F)
    where
        T: Clone + Send + 'static,
        F: Future<Output = Result<(), Temporary>> + Send + 'static,
    {
        let stream = self.streams.entry(name).or_default().clone();
        stream.get().has_reader = true;
        self.readers
            .spawn(client(self.offered.clone(), realm, stream, visit));
    }

    /// Fails the test if a client has.
    fn check_clients(&mut self) {
        if let Some(ended) = self
            .writers
            .try_join_next()
            .or_else(|| self.readers.try_join_next())
        {
            ended.unwrap();
        }
    }

    /// Waits until each writer and each reader has got a message through that was sent after now.
    pub(crate) fn progress(&mut self) {
        let marks = self
            .streams
            .iter()
            .map(|(name, stream)| (name.clone(), stream.clone(), stream.get().sent));
        let mut behind = Vec::from_iter(marks);
        WAIT.every_ms(PACE.as_millis() as u64).until(|| {
            self.check_clients();
            behind.retain(|(_, stream, mark)| {
                let history = stream.get();
                history.acknowledged.last() < Some(mark)
                    || history.has_reader && history.delivered.last() < Some(mark)
            });
            behind.first().map_or(Ok(()), |(name, stream, _)| {
                Err(format!("{name} is not served: {}", stream.get().last_failure))
            })
        });
    }

    /// Stops the writers, restarts all nodes, reads everything back, and checks each stream.
    pub(crate) async fn finish(mut self, cluster: &mut Cluster) {
        self.progress();
        self.writers.shutdown().await;
        cluster.restart();
        for n in REALMS..2 * REALMS {
            self.reader(format!("inbox {n}"), self.devices[n].clone(), receive);
        }
        // Deliveries are in order, so whatever is missing after the last one is lost.
        for (name, stream) in self.streams.clone() {
            until(&format!("the last message of {name} arrives"), || {
                self.check_clients();
                let history = stream.get();
                !history.has_reader || history.delivered.iter().max() >= history.acknowledged.last()
            });
        }
        self.readers.shutdown().await;
        let mut faults = Vec::new();
        for (n, team) in self.teams.iter().enumerate() {
            let at = &cluster.any().target;
            let ([envelopes, _], [_, handshakes]) = (
                team.log(at, team.groups[0]).await,
                team.log(at, team.groups[1]).await,
            );
            assert!(
                handshakes.keys().copied().eq(0..handshakes.len() as u64),
                "handshake numbers have a gap"
            );
            for (name, log) in [
                (format!("envelopes {n}"), envelopes),
                (format!("handshakes {n}"), handshakes),
            ] {
                let mut history = self.streams[&name].get();
                let gone = history
                    .numbers
                    .iter()
                    .filter(|(seq, id)| log.get(seq) != Some(id));
                faults.extend(gone.map(|(seq, id)| format!("{name}: the log lacks {id} at {seq}")));
                if !history.has_reader {
                    log.iter().for_each(|(seq, id)| history.deliver(*id, Some(*seq)));
                }
            }
        }
        for (name, stream) in &self.streams {
            let history = stream.get();
            println!(
                "{name}: {} of {} acknowledged",
                history.acknowledged.len(),
                history.sent
            );
            faults.extend(history.faults().iter().map(|fault| format!("{name}: {fault}")));
        }
        assert!(faults.is_empty(), "{faults:#?}");
    }
}

/// Visits one offered node after another, for ever.
async fn client<T: Clone, F: Future<Output = Result<(), Temporary>>>(
    offered: watch::Receiver<BTreeMap<usize, Target>>,
    realm: T,
    stream: Stream,
    visit: impl Fn(Target, T, Stream) -> F,
) {
    loop {
        let at = fastrand::choice(offered.borrow().values()).cloned();
        if let Some(at) = at {
            let visited = visit(at, realm.clone(), stream.clone());
            if let Err(Temporary(cause)) = visited.await {
                stream.get().last_failure = cause;
            }
        }
        sleep(PACE).await;
    }
}

async fn during_a_visit(work: impl Future<Output = Result<(), Temporary>>) -> Result<(), Temporary> {
    timeout(VISIT, work).await.unwrap_or(Ok(()))
}

async fn send(at: Target, team: Team, stream: Stream) -> Result<(), Temporary> {
    let mut connection = team.connect(&at, &team.members[0]).await?;
    loop {
        let id = stream.get().pending_id();
        let ack = connection.send_envelope(&team.envelope(id)).await?;
        stream.get().acknowledge(id, Some(ack.seq));
        sleep(PACE).await;
    }
}

async fn subscribe(at: Target, team: Team, stream: Stream) -> Result<(), Temporary> {
    during_a_visit(async {
        let mut connection = team.connect(&at, &team.members[1]).await?;
        let (from_seq, known) = {
            let history = stream.get();
            (history.cursor, history.numbers.last().map_or(0, |(seq, _)| *seq))
        };
        let head = connection.subscribe(team.groups[0], from_seq).await?;
        assert!(
            head >= known,
            "SUB_ACK names {head} after {known} was acknowledged"
        );
        // A replay ends after some hundred envelopes, and live ones follow.
        for _ in 0..100 {
            if let Some((seq, id)) = clients::pushed(&clients::next(&mut connection).await?) {
                stream.get().deliver(id, Some(seq));
            }
        }
        Ok(())
    })
    .await
}

async fn publish(at: Target, team: Team, stream: Stream) -> Result<(), Temporary> {
    let mut connection = team.connect(&at, &team.members[2]).await?;
    loop {
        let id = stream.get().new_id();
        let seq = connection
            .publish_handshake(team.groups[1], &id.to_be_bytes())
            .await?;
        stream.get().acknowledge(id, Some(seq));
        // 120 a minute are allowed.
        sleep(5 * PACE).await;
    }
}

/// The reply to a presence request acknowledges the messages before it.
async fn tell(at: Target, home: Home, stream: Stream) -> Result<(), Temporary> {
    let mut agent = Agent::connect(&at.endpoint(), &home.agent).await?;
    loop {
        let id = stream.get().new_id();
        agent.send(&home.message(id, false)).await?;
        agent.presence().await?;
        if let Some(Event::Error(code)) = agent.received().find(|event| matches!(event, Event::Error(_))) {
            return Err(drover_client::skald::Error::Refused(code).into());
        }
        stream.get().acknowledge(id, None);
        sleep(PACE).await;
    }
}

/// The phone reads to the end of the connection, because the relay deletes what it has written.
async fn listen(at: Target, home: Home, stream: Stream) -> Result<(), Temporary> {
    let mut phone = home.login(&at).await?;
    let take = |event| {
        if let Event::Message(message) = event {
            stream.get().deliver(number(&message.ciphertext), None);
        }
    };
    let visited = during_a_visit(async {
        loop {
            take(phone.next().await?);
        }
    })
    .await;
    phone.close().await.into_iter().for_each(take);
    visited
}

async fn push(at: Target, device: Keypair, stream: Stream) -> Result<(), Temporary> {
    let mut session = PushSession::connect(&at.trueseal).await?;
    loop {
        let id = stream.get().new_id();
        let reply = session.push(device.public(), &clients::blob(&device, id)).await?;
        if reply == Err(Reason::UNAVAILABLE) {
            stream.get().refused.insert(id);
        }
        reply?;
        stream.get().acknowledge(id, None);
        sleep(2 * PACE).await;
    }
}

async fn receive(at: Target, device: Keypair, stream: Stream) -> Result<(), Temporary> {
    during_a_visit(async {
        let mut session = ReceiveSession::connect(&at.trueseal, &device).await?;
        loop {
            let blob = session.next().await?;
            stream.get().deliver(clients::blob_number(&blob), Some(blob.id.0));
            session.ack(blob.id).await?;
        }
    })
    .await
}

async fn submit(at: Target, (): (), stream: Stream) -> Result<(), Temporary> {
    let (mut edge, _) = Edge::join(&at, EDGES[0], Value::Null).await?;
    loop {
        let id = stream.get().pending_id();
        edge.send(json!({ "type": "submit", "id": "1", "envelope": clients::event(id) }))
            .await?;
        edge.expect("submit_ack").await?;
        stream.get().acknowledge(id, None);
        sleep(PACE).await;
    }
}

async fn fetch(at: Target, (): (), stream: Stream) -> Result<(), Temporary> {
    during_a_visit(async {
        let cursor = {
            let history = stream.get();
            let epoch = history.epoch.as_ref().filter(|_| history.cursor > 0);
            epoch.map(|epoch| json!({ "epoch": epoch, "seq": history.cursor }))
        };
        let (mut edge, epoch) = Edge::join(&at, EDGES[1], cursor.into()).await?;
        assert_eq!(*stream.get().epoch.get_or_insert(epoch.clone()), epoch);
        loop {
            let frame = edge.expect("deliver").await?;
            let (seq, envelope) = (frame["seq"].as_u64().unwrap(), &frame["envelope"]);
            assert!(seq > stream.get().cursor, "a delivery is not above the cursor");
            if envelope["origin_edge"] != HUB {
                let id = envelope["event_body"]["content"]
                    .as_str()
                    .unwrap()
                    .parse()
                    .unwrap();
                stream.get().deliver(id, Some(seq));
            }
            edge.send(json!({ "type": "deliver_ack", "epoch": epoch, "up_to": seq }))
                .await?;
        }
    })
    .await
}

#[test]
fn the_check_finds_each_kind_of_fault() {
    let faults = |deliveries: &[(u64, u64)]| {
        let mut history = History {
            sent: 4,
            acknowledged: [0, 1].into(),
            refused: [3].into(),
            ..History::default()
        };
        deliveries
            .iter()
            .for_each(|&(id, number)| history.deliver(id, Some(number)));
        history.faults().join("; ")
    };
    assert_eq!(faults(&[(0, 1), (2, 2), (1, 3), (0, 1)]), "");
    assert_eq!(faults(&[(0, 1)]), "1 is lost");
    assert_eq!(faults(&[(0, 1), (1, 2), (3, 3)]), "3 was refused and delivered");
    assert_eq!(faults(&[(0, 1), (1, 2), (4, 3)]), "4 was never sent");
    assert_eq!(
        faults(&[(1, 1), (0, 2)]),
        "acknowledged messages changed their order"
    );
    assert_eq!(faults(&[(0, 1), (1, 1)]), "a number was given twice");
    assert_eq!(faults(&[(0, 1), (1, 2), (1, 3)]), "a message has two numbers");
}
