//! The relay as a member of its keyspace's cluster. Without a secret it is the only one.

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
    /// Whether this node takes new clients: it has joined, has not lapsed, is not cut off, and does not drain.
    pub(crate) fn is_ready(&self) -> bool {
        self.node.state() == NodeState::Live
    }

    /// Whether this node serves the realm.
    pub(crate) fn owns(&self, realm: &RealmId) -> bool {
        let owner = self.node.view().map(|view| view.owner(Slot::of(realm)));
        matches!(owner, Some(Owner::Here(_)))
    }

    /// This node's state, as the readiness document names it.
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
