//! A shard's knowledge of which realms its node serves.

use super::remote::Destination;
use super::shard_key;
use drover_storage::cluster::{NodeId, Owner, Slot, View};
use drover_storage::{Generation, RealmId};
use std::sync::Arc;

/// The node's view of the cluster. The default is a relay on the embedded store, which serves every realm and never
/// computes a slot.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    view: Option<Arc<View>>,
    is_lapsed: bool,
}

impl Placement {
    /// The placement of a node with this view. `is_lapsed` says that the node's last successful heartbeat is too old
    /// for it to rely on its lease.
    pub fn new(view: Arc<View>, is_lapsed: bool) -> Self {
        let view = Some(view);
        Self { view, is_lapsed }
    }

    /// Where the realm is served.
    #[inline]
    pub fn owner(&self, realm: &RealmId) -> Owner {
        self.owner_of(|| Slot::of(realm))
    }

    /// Returns where a cluster slot is served. The closure `slot` computes the slot. It is not called on the embedded
    /// store, where this node serves everything.
    #[inline]
    pub fn owner_of(&self, slot: impl FnOnce() -> Slot) -> Owner {
        match &self.view {
            Some(view) => view.owner(slot()),
            None => Owner::Here(Generation::FIRST),
        }
    }

    /// Whether the realm's slot is this node's.
    pub fn is_here(&self, realm: &RealmId) -> bool {
        matches!(self.owner(realm), Owner::Here(_))
    }

    /// Whether this node's last heartbeat is so old that another node may have taken over its realms. The node then
    /// admits, delivers and relays nothing.
    #[inline]
    pub fn is_lapsed(&self) -> bool {
        self.is_lapsed
    }

    /// Whether other processes may write to the store, now or later. If so, a record that is missing from this node's
    /// caches may still exist in the store.
    pub fn is_shared(&self) -> bool {
        self.view.is_some()
    }

    /// The cluster's members, except for this node.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.view.iter().flat_map(|view| {
            let members = view.map.members.iter().map(|member| member.id);
            members.filter(|id| *id != view.me)
        })
    }
}

impl Destination {
    /// The shard that serves this realm.
    pub fn owner(realm: &RealmId) -> Self {
        Self::Owner {
            slot: Slot::of(realm),
            shard_key: shard_key(realm),
        }
    }
}
