//! The nodes of a cluster, who owns which slot, and the RPCs between them.

use crate::database::Database;
use crate::store::Store;
use bytes::Bytes;
use drover_engine::core::{Caller, Destination, RequestId};
use drover_storage::Generation;
use drover_storage::cluster::{Map, Member, NodeId, Owner, SLOTS, Slot, SlotSet, Tenure, View};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) struct Node {
    pub view: View,
    pub is_lapsed: bool,
    pub is_dead: bool,
}

/// An RPC without a reply.
pub(crate) struct Rpc {
    /// The calling shard and its request id. `None` if the test has sent the RPC.
    pub from: Option<(usize, RequestId)>,
    pub to: usize,
}

/// What nodes have sent to each other.
#[derive(Clone, Default)]
pub struct Crossed {
    /// The sessions of forwarded connections.
    pub sessions: Vec<Bytes>,
    pub requests: Vec<Bytes>,
    pub replies: Vec<Bytes>,
    /// The most RPCs that were in flight at once.
    pub calls_max: usize,
}

pub(crate) struct Cluster {
    pub nodes: Vec<Node>,
    pub database: Database,
    pub calls: BTreeMap<u64, Rpc>,
    callers: u64,
    pub crossed: Crossed,
    /// Replaces every reply to a node.
    pub forged: Option<Bytes>,
    pub reply_to_test: Option<Bytes>,
}

impl Cluster {
    /// Node 0 owns every slot.
    pub(crate) fn new(count: usize, store: Arc<Store>) -> Self {
        let ids = (0..count as u64).map(NodeId);
        let member = |id| Member {
            id,
            address: None,
            weight: 1,
        };
        let tenure = Tenure {
            node: Some(NodeId(0)),
            generation: Generation(2),
        };
        let map = Arc::new(Map {
            version: 2,
            members: ids.clone().map(member).collect(),
            slots: Box::new([tenure; SLOTS]),
        });

        let node = |me| Node {
            view: View {
                me,
                map: map.clone(),
                stopped: SlotSet::default(),
                has_clients: true,
            },
            is_lapsed: false,
            is_dead: false,
        };
        Self {
            nodes: ids.map(node).collect(),
            database: Database::new(store),
            calls: BTreeMap::new(),
            callers: 0,
            crossed: Crossed::default(),
            forged: None,
            reply_to_test: None,
        }
    }

    /// Gives the slots to the node under a new generation, in every node's view.
    pub(crate) fn assign(&mut self, slots: impl IntoIterator<Item = Slot>, node: usize) {
        let mut map = (*self.nodes[0].view.map).clone();
        map.version += 1;
        for slot in slots {
            map.slots[slot.index()] = Tenure {
                node: Some(NodeId(node as u64)),
                generation: Generation(map.version),
            };
        }

        let map = Arc::new(map);
        for node in &mut self.nodes {
            node.view.map = map.clone();
            node.view.stopped = SlotSet::default();
        }
    }

    /// The shard that a link to this destination reaches, if any.
    pub(crate) fn resolve(&self, to: Destination, shards_per_node: usize) -> Option<usize> {
        let (node, shard) = match to {
            Destination::Node(node) => (node.0 as usize, 0),
            Destination::Owner { slot, shard_key } => {
                let serves = |node: &Node| matches!(node.view.owner(slot), Owner::Here(_));
                let node = self.nodes.iter().position(serves)?;
                (node, (shard_key % shards_per_node as u64) as usize)
            }
        };
        (!self.nodes[node].is_dead).then_some(node * shards_per_node + shard)
    }

    pub(crate) fn add_call(&mut self, rpc: Rpc) -> Caller {
        // All 64 bits must find their way back.
        self.callers += (1 << 32) + 1;
        self.calls.insert(self.callers, rpc);
        self.crossed.calls_max = self.crossed.calls_max.max(self.calls.len());
        Caller(self.callers)
    }
}
