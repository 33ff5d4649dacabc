//! Starting nodes, giving them views, and their WebSocket clients.

use crate::cluster::script::{LIMITS, Order, PROTOCOL, Script};
use bytes::Bytes;
use drover_engine::core::EngineMessage;
use drover_engine::{Config, Directory};
use drover_storage::Generation;
use drover_storage::cluster::{Host, Map, Member, Membership, NodeId, SLOTS, SlotSet, Tenure, View};
use drover_storage::memory::Memory;
use drover_test_features::wait::Wait;
use drover_transport::link::Link;
use drover_transport::{Bound, Io, PublicListener, Relay, RelayOptions, Route};
use rustix::process::{Resource, getrlimit, setrlimit};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use tungstenite::{Message, WebSocket};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const SECRET: &str = "a secret that all nodes have in common";
/// Long enough that a slow machine breaks no link.
pub(crate) const LEASE: Duration = Duration::from_secs(60);
/// For a state that has no event. It ends before a lease does.
pub(crate) const WAIT: Wait = Wait::USUAL.at_most_s(TIMEOUT.as_secs()).every_ms(5);

/// Logs that it was asked to read the map.
struct Refreshes(Sender<String>);

impl Membership for Refreshes {
    fn refresh(&self) {
        let _ = self.0.send("refresh".into());
    }

    fn removed(&self, me: NodeId) {
        let _ = self.0.send(format!("removed {}", me.0));
    }
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) relay: Relay,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) link: Link,
    /// What other nodes dial.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) log: Receiver<String>,
}

impl Node {
    /// A node with two shards and no view. Without secrets it has no links.
    pub(crate) fn start(id: u64, secrets: &[&str], lease: Duration, add: impl FnOnce(&mut Bound)) -> Self {
        Self::start_on(Memory::default(), 2, id, secrets, lease, add)
    }

    pub(crate) fn start_on(
        store: Memory,
        shards: usize,
        id: u64,
        secrets: &[&str],
        lease: Duration,
        add: impl FnOnce(&mut Bound),
    ) -> Self {
        let (directory, (logger, log)) = (Arc::new(Directory::shared()), mpsc::channel());
        // The nodes are a lab's, in which marked video has rules of its own.
        directory.calls().lift_caps();
        let config = Config {
            shards,
            ..Config::default()
        };
        let mut options = RelayOptions::new(Arc::new(store), directory, config);
        options.io = std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap());
        let mut bound = Bound::new(options).unwrap();
        bound.share_store();
        bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
        bound.route(Route {
            message_bytes_max: LIMITS[0],
            ..Route::new("/script", PROTOCOL)
        });
        let link = Link::new(
            &secrets
                .iter()
                .map(|secret| secret.to_string())
                .collect::<Vec<_>>(),
            lease,
        );
        link.set_membership(Arc::new(Refreshes(logger.clone())));
        bound.add_protocol(move |shard| Box::new(Script::new(id, shard, logger.clone())));
        let address = (!secrets.is_empty()).then(|| bound.listen(link.listener("127.0.0.1:0")).unwrap());
        add(&mut bound);
        let relay = bound.start().unwrap();
        Self {
            id: NodeId(id),
            host: relay.host().unwrap(),
            relay,
            link,
            address,
            log,
        }
    }

    pub(crate) fn new(id: u64) -> Self {
        Self::start(id, &[SECRET], LEASE, |_| {})
    }

    /// A node whose nine link threads have sockets of their own.
    pub(crate) fn large(id: u64) -> Self {
        // The pools stay small under a low limit on open files.
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).unwrap();
        Self::start_on(Memory::default(), 9, id, &[SECRET], LEASE, |_| {})
    }

    pub(crate) fn view(&self, map: &Arc<Map>) -> View {
        View {
            me: self.id,
            map: map.clone(),
            stopped: SlotSet::default(),
            has_clients: true,
        }
    }

    /// Publishes a view. The receiver gets a value when it has settled.
    pub(crate) fn publish(&self, view: View) -> Receiver<()> {
        let (done, settled) = mpsc::channel();
        self.host
            .publish(Arc::new(view), Box::new(move || _ = done.send(())));
        settled
    }

    pub(crate) fn follow(&self, map: &Arc<Map>) {
        self.publish(self.view(map)).recv_timeout(TIMEOUT).unwrap();
        self.host.renew(u64::MAX);
    }

    pub(crate) fn order(&self, shard: usize, order: Order) {
        self.relay.post(shard, EngineMessage::new(PROTOCOL, order));
    }

    /// Skips the log up to a line that begins with `start`, and returns its rest.
    #[track_caller]
    pub(crate) fn logged(&self, start: &str) -> String {
        loop {
            if let Some(rest) = self.log.recv_timeout(TIMEOUT).unwrap().strip_prefix(start) {
                return rest.into();
            }
        }
    }

    /// Resumes a paused connection each time that it pauses, until it is closed. Returns what was logged of it meanwhile.
    pub(crate) fn resume_until_closed(&self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            (0..2).for_each(|shard| self.order(shard, Order::ResumeAll));
            loop {
                match self.log.recv_timeout(TIMEOUT).unwrap() {
                    line if line == "closed" => return lines,
                    line if line == "paused" => break lines.push(line),
                    line if line == "written" => lines.push(line),
                    _ => {}
                }
            }
        }
    }

    /// A client, or the status that refuses it.
    pub(crate) fn try_connect(&self) -> Result<Client, u16> {
        let socket = TcpStream::connect(self.relay.local_addr()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        match tungstenite::client("ws://localhost/script", socket) {
            Err(tungstenite::HandshakeError::Failure(tungstenite::Error::Http(response))) => {
                Err(response.status().as_u16())
            }
            other => Ok(Client(other.unwrap().0)),
        }
    }

    pub(crate) fn connect(&self) -> Client {
        self.try_connect().unwrap()
    }

    /// A client that has joined the first slot.
    pub(crate) fn join(&self) -> Client {
        let mut client = self.connect();
        assert!(client.ask("join 0").starts_with("on "));
        client
    }
}

/// A map in which `owner` has every slot.
pub(crate) fn map(version: u64, members: &[&Node], owner: &Node) -> Arc<Map> {
    let member = |node: &&Node| Member {
        id: node.id,
        address: node.address,
        weight: 1,
    };
    let assignment = Tenure {
        node: Some(owner.id),
        generation: Generation::FIRST,
    };
    Arc::new(Map {
        version,
        members: members.iter().map(member).collect(),
        slots: Box::new([assignment; SLOTS]),
    })
}

/// Gives all nodes a map in which the last has every slot, and waits for their links.
pub(crate) fn form(nodes: &[&Node]) {
    let map = map(1, nodes, nodes[nodes.len() - 1]);
    nodes.iter().for_each(|node| node.follow(&map));
    WAIT.until(|| {
        nodes
            .iter()
            .all(|from| nodes.iter().all(|to| from.host.reaches(to.id)))
    });
}

/// Node 1, which only forwards, and node 2, which has every slot.
pub(crate) fn pair() -> (Node, Node) {
    let (first, owner) = (Node::new(1), Node::new(2));
    form(&[&first, &owner]);
    (first, owner)
}

#[derive(Debug)]
pub(crate) struct Client(pub(crate) WebSocket<TcpStream>);

impl Client {
    pub(crate) fn send(&mut self, message: impl Into<Bytes>) {
        self.0.send(Message::Binary(message.into())).unwrap();
    }

    #[track_caller]
    pub(crate) fn bytes(&mut self) -> Bytes {
        loop {
            match self.0.read().unwrap() {
                Message::Binary(bytes) => return bytes,
                // A connection in a call gets numbered pings.
                Message::Ping(payload) if !payload.is_empty() => {}
                other => panic!("{other:?}"),
            }
        }
    }

    #[track_caller]
    pub(crate) fn text(&mut self) -> String {
        String::from_utf8(self.bytes().into()).unwrap()
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, command: &'static str) -> String {
        self.send(command);
        self.text()
    }

    /// The status of the close frame that comes next.
    #[track_caller]
    pub(crate) fn close_code(&mut self) -> Option<u16> {
        match self.0.read().unwrap() {
            Message::Close(frame) => frame.map(|frame| frame.code.into()),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn assert_told_to_retry(&mut self) {
        assert_eq!((self.text(), self.close_code()), ("stranded".into(), Some(1012)));
    }
}
