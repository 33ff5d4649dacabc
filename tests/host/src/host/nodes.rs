//! Several nodes over one store. The test plays the membership.

use super::{Host, StoreUse};
use crate::cluster::{Cluster, Crossed, Rpc};
use crate::conn::{C, Conn, Phase};
use crate::outside::{FromPeer, Outside, ShardEvent};
use crate::store::Store;
use bytes::Bytes;
use drover_engine::core::{Placement, RpcError, shard_of};
use drover_engine::{Protocol, Shard};
use drover_storage::RealmId;
use drover_storage::cluster::{Slot, SlotSet};
use drover_storage::memory::Memory;
use std::sync::Arc;

impl Host {
    /// Nodes of `shards` shards each, over a store in memory. `make` is given a node and the number of one of its
    /// shards. Node 0 owns every slot.
    pub fn cluster(nodes: usize, shards: usize, make: impl Fn(usize, usize) -> Shard) -> Self {
        let mut host = Self::new(Store::over(Memory::default()), Vec::new());
        host.replace_with_nodes(nodes, shards, make);
        host.pump();
        host
    }

    /// Replaces the relay, which must have no connections, with nodes on the same store. See [`Host::cluster`].
    pub fn replace_with_nodes(&mut self, nodes: usize, shards: usize, make: impl Fn(usize, usize) -> Shard) {
        self.shards = Vec::from_iter((0..nodes * shards).map(|at| make(at / shards, at % shards)));
        self.out = Outside::new(nodes, shards);
        self.out.cluster = Some(Cluster::new(nodes, self.store.clone()));
        self.store_use = vec![StoreUse::default(); nodes];
        for node in 0..nodes {
            self.publish_view(node);
        }
    }

    /// A write that is in flight when its slot moves takes effect from now on. Until then it is fenced.
    pub fn let_late_writes_land(&mut self) {
        self.out.cluster().database.fences = false;
    }

    fn publish_view(&mut self, node: usize) {
        let state = &self.out.cluster().nodes[node];
        let placement = Placement::new(Arc::new(state.view.clone()), state.is_lapsed);
        for shard in self.out.shards_of(node) {
            self.on(shard, |shard, now, fx| shard.placed(now, &placement, fx));
        }
        self.settle();
    }

    /// Gives the realm's slot to the node under a new generation. Every node learns of it at once.
    pub fn assign(&mut self, realm: &RealmId, node: usize) {
        self.assign_slots([Slot::of(realm)], node);
    }

    /// Like [`Host::assign`], for these slots.
    pub fn assign_slots(&mut self, slots: impl IntoIterator<Item = Slot>, node: usize) {
        self.out.cluster().assign(slots, node);
        for node in 0..self.out.cluster().nodes.len() {
            self.publish_view(node);
        }
        self.pump();
    }

    /// The first step of a handover: the node stops the realm's slot.
    pub fn stop(&mut self, realm: &RealmId, node: usize) {
        self.stop_slots([Slot::of(realm)], node);
    }

    /// Like [`Host::stop`], for these slots.
    pub fn stop_slots(&mut self, slots: impl IntoIterator<Item = Slot>, node: usize) {
        self.out.cluster().nodes[node].view.stopped.extend(slots);
        self.publish_view(node);
        self.pump();
    }

    /// Like [`Host::stop`], while only the realm's shard has learnt of it.
    pub fn stop_on_its_shard(&mut self, realm: &RealmId, node: usize) {
        let mut view = self.out.cluster().nodes[node].view.clone();
        view.stopped.insert(Slot::of(realm));
        let placement = Placement::new(Arc::new(view), false);
        let shard = self.out.shards_of(node).start + shard_of(realm, self.out.shards_per_node);
        self.on(shard, |shard, now, fx| shard.placed(now, &placement, fx));
        self.pump();
    }

    /// Stops all slots of the node, expects it to settle at once, and gives every slot to `successor`.
    #[track_caller]
    pub fn hand_over_all(&mut self, node: usize, successor: usize) {
        self.stop_slots(Slot::all(), node);
        assert!(self.is_settled(node));
        self.assign_slots(Slot::all(), successor);
    }

    pub fn lapse_lease(&mut self, node: usize) {
        self.set_lapsed(node, true);
    }

    pub fn renew_lease(&mut self, node: usize) {
        self.set_lapsed(node, false);
    }

    fn set_lapsed(&mut self, node: usize, is_lapsed: bool) {
        self.out.cluster().nodes[node].is_lapsed = is_lapsed;
        self.publish_view(node);
        self.pump();
    }

    /// Ends the node's process. Its slots stay unserved until they are assigned.
    pub fn kill(&mut self, node: usize) {
        let shards = self.out.shards_of(node);
        self.out.cluster().nodes[node].is_dead = true;
        self.shards[shards.clone()].fill_with(Shard::default);
        self.out.jobs.retain(|job| !shards.contains(&job.shard));
        self.out.letters[shards.clone()].fill_with(Default::default);

        let conns = self.out.conns.iter_mut().enumerate();
        for (at, conn) in conns.filter(|(_, conn)| conn.is_open()) {
            let accepted = conn.accepted.map_or(conn.shard, |(shard, _)| shard);
            if shards.contains(&accepted) {
                conn.phase = Phase::Gone;
                conn.close_code = Some(1006);
                self.out.closed.push_back(at);
            } else if shards.contains(&conn.shard) {
                conn.phase = Phase::Gone;
                self.out.letters[accepted].push_back(ShardEvent::FromPeer(FromPeer::Orphaned(at)));
            }
        }

        let calls = &mut self.out.cluster().calls;
        let lost = Vec::from_iter(calls.extract_if(.., |_, call| shards.contains(&call.to)));
        for (shard, request_id) in lost.into_iter().filter_map(|(_, call)| call.from) {
            self.out
                .send_to(shard, FromPeer::Replied(request_id, Err(RpcError::Unknown)));
        }
        self.pump();
    }

    /// The node gives up this client, as when it has drained.
    pub fn close_for_retry(&mut self, c: C) {
        let Conn { shard, id, .. } = self.out.conns[c.0];
        self.on(shard, |shard, now, fx| shard.stranded(now, id, fx));
        self.pump();
    }

    pub fn is_settled(&self, node: usize) -> bool {
        self.shards[self.out.shards_of(node)]
            .iter()
            .all(Shard::is_settled)
    }

    pub fn busy_slots(&self, node: usize) -> Vec<Slot> {
        let mut busy = SlotSet::default();
        for shard in &self.shards[self.out.shards_of(node)] {
            busy.extend(shard.busy_slots().iter());
        }
        busy.iter().collect()
    }

    pub fn realtime_slots(&self, node: usize) -> Vec<Slot> {
        let shards = self.shards[self.out.shards_of(node)].iter();
        shards
            .flat_map(|shard| Vec::from_iter(shard.realtime_slots(self.now).iter()))
            .collect()
    }

    /// The node that serves the connection.
    pub fn node_of(&self, c: C) -> usize {
        self.out.node_of(self.out.conns[c.0].shard)
    }

    /// What has crossed the links between the nodes.
    pub fn crossed(&self) -> &Crossed {
        &self
            .out
            .cluster
            .as_ref()
            .expect("a single relay has no peers")
            .crossed
    }

    /// Nodes get these bytes in place of every reply.
    pub fn forge_replies(&mut self, reply: Option<Bytes>) {
        self.out.cluster().forged = reply;
    }

    /// What a shard replies to an RPC with these bytes.
    pub fn call_shard(&mut self, shard: usize, protocol: Protocol, request: Bytes) -> Bytes {
        let caller = self.out.cluster().add_call(Rpc {
            from: None,
            to: shard,
        });
        self.receive(shard, FromPeer::RpcReceived(protocol, caller, request));
        self.pump();

        let cluster = self.out.cluster();
        assert!(cluster.calls.is_empty(), "every call is answered");
        cluster.reply_to_test.take().expect("a reply")
    }

    /// Like [`Host::call_shard`], for the node's first shard.
    pub fn send_rpc(&mut self, node: usize, protocol: Protocol, request: Bytes) -> Bytes {
        self.call_shard(self.out.shards_of(node).start, protocol, request)
    }

    /// A connection that another node has forwarded to this shard with these bytes as its session.
    pub fn forward_to_shard(&mut self, shard: usize, protocol: Protocol, session: Bytes) -> C {
        let at = self.out.conns.len();
        self.out.conns.push(Conn::new(shard, protocol));
        self.receive(shard, FromPeer::Joined(at, session));
        self.pump();
        C(at)
    }

    /// Like [`Host::forward_to_shard`]. The node's shards take turns.
    pub fn forward_to_node(&mut self, node: usize, protocol: Protocol, session: Bytes) -> C {
        let shard = self.out.shards_of(node).start + self.shard_in_turn();
        self.forward_to_shard(shard, protocol, session)
    }

    pub(super) fn receive(&mut self, shard: usize, event: FromPeer) {
        match event {
            FromPeer::Joined(at, session) => {
                let id = self.out.attach(at, shard);
                let protocol = self.out.conns[at].protocol;
                self.on(shard, |shard, now, fx| {
                    shard.joined(now, id, protocol, session, fx)
                });
            }
            FromPeer::Orphaned(at) => {
                let (_, id) = self.out.conns[at].accepted.expect("it was forwarded");
                self.out.attach_as(at, shard, id);
                self.on(shard, |shard, now, fx| shard.stranded(now, id, fx));
            }
            FromPeer::RpcReceived(protocol, caller, request) => {
                self.on(shard, |shard, now, fx| {
                    shard.on_rpc(now, protocol, caller, request, fx)
                });
            }
            FromPeer::Replied(request_id, reply) => {
                self.on(shard, |shard, now, fx| {
                    shard.on_rpc_reply(now, request_id, reply, fx)
                });
            }
        }
        self.settle();
    }
}
