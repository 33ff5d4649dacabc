//! The relay as a member of the cluster that shares its database keyspace. Without `DROVER_NODE_SECRET` the relay is
//! the only member.

use drover_backends::scylla::{Node, NodeState};
use drover_storage::RealmId;
use drover_storage::cluster::{Owner, Slot};
use drover_transport::link::Link;
use std::sync::Arc;

/// This relay's membership in its cluster, and its link to the other nodes.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) node: Arc<Node>,
    /// The link to the other nodes. `None` if the relay has no node secret, and so serves alone.
    pub(crate) link: Option<Link>,
}

impl Member {
    /// Whether this node accepts new clients: it has joined the cluster, has renewed its lease in time, is connected to
    /// a majority of the nodes, and is not draining.
    pub(crate) fn is_ready(&self) -> bool {
        self.node.state() == NodeState::Live
    }

    /// Whether this node serves the realm.
    pub(crate) fn owns(&self, realm: &RealmId) -> bool {
        let owner = self.node.view().map(|view| view.owner(Slot::of(realm)));
        matches!(owner, Some(Owner::Here(_)))
    }

    /// This node's state, as the word that `/readyz` reports.
    pub(crate) fn state(&self) -> &'static str {
        match self.node.state() {
            NodeState::Joining => "joining",
            NodeState::Live => "live",
            NodeState::Lapsed => "lapsed",
            NodeState::Draining => "draining",
            NodeState::CutOff => "cut_off",
            _ => "left",
        }
    }
}
