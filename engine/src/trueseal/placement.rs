//! Which inboxes this node serves, and stopping the others. On the embedded store, all are in the first slot.
//!
//! A node is *lapsed* while its lease in the cluster is overdue, so that another node may have taken over its inboxes.

use super::{TrueSeal, config};
use crate::core::{Destination, Effects, Now, Placement};
use drover_storage::cluster::{Owner, Slot};
use drover_storage::{Generation, INBOX_PREFIX, RealmId};
use drover_wire::trueseal::Key;

pub(super) fn realm_of(key: Key) -> RealmId {
    RealmId(format!("{INBOX_PREFIX}{key}").into())
}

pub(super) fn slot_of(key: Key) -> Slot {
    Slot::of(&realm_of(key))
}

pub(super) fn destination(key: Key, slot: Slot) -> Destination {
    let shard_key = config::shard_key(key).into();
    Destination::Owner { slot, shard_key }
}

impl TrueSeal {
    /// The inbox's cluster slot. On the embedded store it is not computed, and is always the first slot.
    pub(super) fn slot(&self, key: Key) -> Slot {
        if self.placement.is_shared() {
            slot_of(key)
        } else {
            Slot::FIRST
        }
    }

    /// The generation under which this node serves a cluster slot, or `None` if the slot is not this node's.
    pub(super) fn generation(placement: &Placement, slot: Slot) -> Option<Generation> {
        match placement.owner_of(|| slot) {
            Owner::Here(generation) => Some(generation),
            _ => None,
        }
    }

    /// Whether the inbox is this node's.
    pub(super) fn owns(&self, key: Key) -> bool {
        Self::generation(&self.placement, self.slot(key)).is_some()
    }

    /// Whether this node may start work on the inbox: it owns the inbox, and its lease in the cluster is not overdue.
    #[inline]
    pub(super) fn serves(&self, key: Key) -> bool {
        if !self.placement.is_shared() {
            return true;
        }
        // An inbox is unloaded when its slot leaves this node, so a loaded one is known to be ours without hashing its
        // name to find the slot.
        !self.placement.is_lapsed() && (self.is_loaded(key) || self.owns(key))
    }

    /// Adopts a new placement, and stops the inboxes whose slot has left this node or changed its generation. If the
    /// node's overdue lease has been renewed, delivery resumes.
    pub(super) fn follow_placement(&mut self, now: Now, placement: &Placement, fx: &mut dyn Effects) {
        let old = std::mem::replace(&mut self.placement, placement.clone());
        // The node that serves the first slot lists the inboxes for the sweep. After taking that slot over, it pauses
        // first, because its clients are reconnecting.
        self.sweep.lister.placed(now, placement);

        let has_gone = |slot| {
            let before = Self::generation(&old, slot);
            before.is_some() && before != Self::generation(placement, slot)
        };
        if Slot::all().any(has_gone) {
            let gone = self.inboxes.iter().filter(|(_, inbox)| has_gone(inbox.slot));
            let mut keys: Vec<Key> = gone.map(|(key, _)| *key).collect();
            // The order of the effects must not depend on the hash table.
            keys.sort_unstable();
            for key in keys {
                self.stop_inbox(now, key, fx);
            }
        }

        // Nothing was delivered while the lease was overdue, so every session is flushed at the end of this turn.
        if old.is_lapsed() && !placement.is_lapsed() {
            for conn in self.sessions.ids() {
                if let Some(session) = self.sessions.get_mut(conn) {
                    session.mark(conn, &mut self.dirty);
                }
            }
        }
    }
}
