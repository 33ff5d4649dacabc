//! The relay as a member of its keyspace's cluster. Without a secret it is the only one.

use drover_backends::scylla::{Node, NodeState};
use drover_storage::RealmId;
use drover_storage::cluster::{Owner, Slot};
use drover_transport::link::Link;
use std::sync::Arc;

/// The membership, and the way to the other nodes.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) node: Arc<Node>,
    /// `None` without a secret.
    pub(crate) link: Option<Link>,
}

impl Member {
    /// Whether it takes new clients: it has joined, has not lapsed, is not cut off, and does not drain.
    pub(crate) fn is_ready(&self) -> bool {
        self.node.state() == NodeState::Live
    }

    /// Whether this node serves the realm.
    pub(crate) fn owns(&self, realm: &RealmId) -> bool {
        let owner = self.node.view().map(|view| view.owner(Slot::of(realm)));
        matches!(owner, Some(Owner::Here(_)))
    }

    /// Its state, for the readiness document.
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
