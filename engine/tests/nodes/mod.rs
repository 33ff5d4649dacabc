//! Several nodes of real shards over one store in memory, on a virtual clock. The test plays the membership.
//!
//! The store's side checks that each stream is taken before its use, and fences the writes of a former owner.

mod io;

use bytes::Bytes;
use drover_engine::core::{Mail, Placement};
use drover_engine::{ConnId, Event, Flow, Now, Opening, Peer, Protocol, Shard};
use drover_storage::Generation;
use drover_storage::cluster::{Map, Member, NodeId, SLOTS, Slot, SlotSet, Tenure, View};
use io::{Client, Input, Io};
use std::sync::Arc;

/// A node, and one of its shards.
pub type At = (usize, usize);

pub struct Nodes {
    pub now: Now,
    pub io: Io,
    shards: Vec<Vec<Shard>>,
}

impl Nodes {
    /// Node 0 owns every slot.
    pub fn new(count: usize, shards: usize, make: impl Fn(At) -> Shard) -> Self {
        let member = |node| Member {
            id: NodeId(node),
            address: None,
            weight: 1,
        };
        let assignment = Tenure {
            node: Some(NodeId(0)),
            generation: Generation(2),
        };
        let map = Map {
            version: 2,
            members: (0..count as u64).map(member).collect(),
            slots: Box::new([assignment; SLOTS]),
        };
        let mut nodes = Self {
            now: Now {
                mono_ms: 0,
                wall_ms: 1 << 41,
            },
            io: Io::new(map, shards),
            shards: (0..count)
                .map(|node| (0..shards).map(|shard| make((node, shard))).collect())
                .collect(),
        };
        (0..count).for_each(|node| nodes.publish(node));
        nodes.run();
        nodes
    }

    fn on<R>(&mut self, at: At, call: impl FnOnce(&mut Shard, Now, &mut Io) -> R) -> R {
        self.io.at = at;
        call(&mut self.shards[at.0][at.1], self.now, &mut self.io)
    }

    fn publish(&mut self, node: usize) {
        let state = &self.io.nodes[node];
        let view = View {
            me: NodeId(node as u64),
            map: Arc::new(self.io.map.clone()),
            stopped: state.stopped,
            has_clients: true,
        };
        let placement = Placement::new(Arc::new(view), state.is_lapsed);
        for shard in 0..self.io.shards {
            self.on((node, shard), |shard, now, io| shard.placed(now, &placement, io));
        }
    }

    /// Changes the map at once, as after a fence.
    pub fn assign(&mut self, slots: impl IntoIterator<Item = Slot>, node: usize) {
        self.io.map.version += 1;
        for slot in slots {
            self.io.map.slots[slot.index()] = Tenure {
                node: Some(NodeId(node as u64)),
                generation: Generation(self.io.map.version),
            };
        }
        for node in self.io.live() {
            self.io.nodes[node].stopped = SlotSet::default();
            self.publish(node);
        }
        self.run();
    }

    /// The first step of a handover: the node stops all its slots.
    pub fn stop(&mut self, node: usize) {
        self.io.nodes[node].stopped.extend(Slot::all());
        self.publish(node);
        self.run();
    }

    /// Stops the node, expects it to settle at once, and gives every slot to `successor`.
    #[track_caller]
    pub fn hand_over(&mut self, node: usize, successor: usize) {
        self.stop(node);
        assert!(self.is_settled(node));
        self.assign(Slot::all(), successor);
    }

    pub fn lapse_lease(&mut self, node: usize) {
        self.set_lapsed(node, true);
    }

    pub fn renew_lease(&mut self, node: usize) {
        self.set_lapsed(node, false);
    }

    fn set_lapsed(&mut self, node: usize, is_lapsed: bool) {
        self.io.nodes[node].is_lapsed = is_lapsed;
        self.publish(node);
        self.run();
    }

    /// Ends the node's process. Its slots stay unserved until they are assigned.
    pub fn kill(&mut self, node: usize) {
        self.io.kill(node);
        self.run();
    }

    /// The store answers nothing to this node until [`Self::release_store`].
    pub fn hold_store(&mut self, node: usize) {
        self.io.nodes[node].is_store_held = true;
        self.run();
    }

    pub fn release_store(&mut self, node: usize) {
        self.io.nodes[node].is_store_held = false;
        self.run();
    }

    pub fn is_settled(&self, node: usize) -> bool {
        self.shards[node].iter().all(Shard::is_settled)
    }

    pub fn busy_slots(&self, node: usize) -> Vec<Slot> {
        let mut busy = SlotSet::default();
        for shard in &self.shards[node] {
            busy.extend(shard.busy_slots().iter());
        }
        busy.iter().collect()
    }

    /// A client connects to the node. Shards take turns.
    pub fn connect(
        &mut self,
        node: usize,
        protocol: Protocol,
        target: &str,
        identity: Option<[u8; 32]>,
    ) -> ConnId {
        let mut opening = Opening::from(Peer {
            source: "192.0.2.1".into(),
        });
        (opening.target, opening.identity) = (target.into(), identity);
        let (conn, at) = self.add_client(node, protocol);
        self.on(at, |shard, now, io| shard.open(now, conn, protocol, opening, io));
        self.run();
        conn
    }

    /// A connection that claims to be forwarded with this session.
    pub fn join(&mut self, node: usize, protocol: Protocol, session: Bytes) -> ConnId {
        let (conn, at) = self.add_client(node, protocol);
        self.io.inputs.push_back((at, Input::Joined(conn, session)));
        self.run();
        conn
    }

    /// What the node's first shard replies to this request.
    pub fn call(&mut self, node: usize, protocol: Protocol, request: Bytes) -> Bytes {
        let caller = self.io.add_call(None, (node, 0));
        self.on((node, 0), |shard, now, io| {
            shard.called(now, protocol, caller, request, io)
        });
        self.run();
        self.io.own_reply.take().expect("a reply")
    }

    fn add_client(&mut self, node: usize, protocol: Protocol) -> (ConnId, At) {
        let slot = self.io.clients.len();
        let at = (node, slot % self.io.shards);
        self.io.clients.push(Client::new(protocol, at));
        (conn_id(slot), at)
    }

    pub fn client(&mut self, conn: ConnId) -> &mut Client {
        &mut self.io.clients[conn.slot as usize]
    }

    pub fn send(&mut self, conn: ConnId, message: impl Into<Bytes>) {
        self.client(conn).unread.push_back(message.into());
        self.run();
    }

    /// The client's full socket has taken some bytes.
    pub fn activity(&mut self, conn: ConnId) {
        let activity = |at| (at, Input::Event(Event::Activity { conn }));
        let input = self.client(conn).at.map(activity);
        self.io.inputs.extend(input);
        self.run();
    }

    /// Posts mail from outside the shards.
    pub fn post(&mut self, at: At, mail: Mail) {
        self.io.inputs.push_back((at, Input::Event(Event::Posted(mail))));
        self.run();
    }

    /// The messages that the client has got since the last call.
    pub fn received(&mut self, conn: ConnId) -> Vec<Bytes> {
        std::mem::take(&mut self.client(conn).received)
    }

    /// The connection's close code, if it has ended. 1005 stands for none, and 1006 for a lost socket.
    pub fn closed(&mut self, conn: ConnId) -> Option<u16> {
        self.client(conn).close_code
    }

    pub fn advance(&mut self, ms: u64) {
        let end_ms = self.now.mono_ms + ms;
        while self.now.mono_ms < end_ms {
            let shards = self.io.live().into_iter().flat_map(|node| &self.shards[node]);
            let next_ms = shards.filter_map(Shard::next_wake_ms).fold(end_ms, u64::min);
            let step_ms = next_ms.saturating_sub(self.now.mono_ms).max(1);
            self.now.mono_ms += step_ms;
            self.now.wall_ms += step_ms;
            self.run();
        }
    }

    /// Runs turns until nothing more happens at this time.
    pub fn run(&mut self) {
        for _ in 0..100_000 {
            let mut is_busy = false;
            while let Some((at, input)) = self.io.next_input() {
                self.handle(at, input);
            }
            (0..self.io.clients.len()).for_each(|slot| self.read(conn_id(slot)));
            for node in self.io.live() {
                for shard in 0..self.io.shards {
                    is_busy |= self.on((node, shard), end_turn);
                }
            }
            if !is_busy && !self.io.has_input() {
                return;
            }
        }
        panic!("the nodes never rest");
    }

    fn read(&mut self, conn: ConnId) {
        while let Some((at, message)) = self.client(conn).next_message() {
            let accepted = self.client(conn).accepted;
            let flow = self.on(at, |shard, now, io| shard.message(now, conn, message, io));
            // The transport ignores the flow of a message that makes its connection migrate.
            let client = self.client(conn);
            client.is_paused |= flow == Flow::Pause && client.accepted == accepted;
        }
    }

    fn handle(&mut self, at: At, input: Input) {
        self.on(at, |shard, now, io| match input {
            Input::Event(event) => {
                if let Event::Arrived { conn, .. } = &event {
                    io.clients[conn.slot as usize].at = Some(at);
                }
                shard.handle(now, event, io);
            }
            Input::Joined(conn, session) => {
                let client = &mut io.clients[conn.slot as usize];
                client.at = Some(at);
                shard.joined(now, conn, client.protocol, session, io);
            }
            Input::Orphaned(conn) => {
                io.clients[conn.slot as usize].at = Some(at);
                shard.stranded(now, conn, io);
            }
            Input::Written(conn) => shard.written(now, conn, io),
            Input::Called(protocol, caller, request) => shard.called(now, protocol, caller, request, io),
            Input::Replied(ticket, reply) => shard.replied(now, ticket, reply, io),
            Input::Request(ticket, request) => {
                let answer = io.execute(request);
                shard.stored(now, ticket, answer, io);
            }
        });
    }
}

/// Returns whether the shard wants another turn at once.
fn end_turn(shard: &mut Shard, now: Now, io: &mut Io) -> bool {
    let is_due = |shard: &Shard| shard.next_wake_ms().is_some_and(|at_ms| at_ms <= now.mono_ms);
    if is_due(shard) {
        shard.handle(now, Event::Tick, io);
    }
    if shard.is_answering() {
        shard.handle(now, Event::Answer, io);
    }
    shard.end_of_turn(now, io);
    is_due(shard) || shard.is_answering()
}

/// A connection has the same id on every shard.
fn conn_id(slot: usize) -> ConnId {
    ConnId {
        slot: slot as u32,
        generation: 0,
    }
}
