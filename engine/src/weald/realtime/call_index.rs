//! The calls of each connection and workspace on a shard, so that neither a limit nor a connection's end needs a search.

use crate::core::ConnId;
use crate::weald::ids::RealmIdx;
use drover_media::Participant;
use drover_wire::id::CallId;
use hashbrown::hash_map::Entry;
use hashbrown::{HashMap, HashSet};
use std::hash::Hash;

/// Under which keys a call is listed.
struct Listing {
    realm: RealmIdx,
    conns: Vec<ConnId>,
}

/// An index of one shard's open calls.
#[derive(Default)]
pub(super) struct CallIndex {
    listings: HashMap<CallId, Listing>,
    by_conn: HashMap<ConnId, HashSet<CallId>>,
    by_realm: HashMap<RealmIdx, HashSet<CallId>>,
}

impl CallIndex {
    /// Lists a call that has just been opened, before its first [`Self::update`].
    pub(super) fn insert(&mut self, call_id: CallId, realm: RealmIdx) {
        // Another shard may have dropped an idle call with this id so recently that it is still listed.
        self.update(call_id, &[]);
        self.listings.insert(
            call_id,
            Listing {
                realm,
                conns: Vec::new(),
            },
        );
        self.by_realm.entry(realm).or_default().insert(call_id);
    }

    /// Takes a call's current participants. A call without any has ended.
    pub(super) fn update(&mut self, call_id: CallId, participants: &[Participant<ConnId>]) {
        let Some(listing) = self.listings.get_mut(&call_id) else {
            return;
        };

        let conns = participants.iter().map(|participant| participant.id);
        if !conns.clone().eq(listing.conns.iter().copied()) {
            for conn in listing.conns.drain(..) {
                unlist(&mut self.by_conn, conn, call_id);
            }
            for conn in conns {
                listing.conns.push(conn);
                self.by_conn.entry(conn).or_default().insert(call_id);
            }
        }

        if participants.is_empty() {
            unlist(&mut self.by_realm, listing.realm, call_id);
            self.listings.remove(&call_id);
        }
    }

    pub(super) fn count_of_conn(&self, conn: ConnId) -> usize {
        self.by_conn.get(&conn).map_or(0, HashSet::len)
    }

    pub(super) fn count_of_realm(&self, realm: RealmIdx) -> usize {
        self.by_realm.get(&realm).map_or(0, HashSet::len)
    }

    pub(super) fn is_of_realm(&self, call_id: CallId, realm: RealmIdx) -> bool {
        self.listings
            .get(&call_id)
            .is_some_and(|listing| listing.realm == realm)
    }

    /// Forgets a connection that has ended, and returns its calls.
    pub(super) fn remove_conn(&mut self, conn: ConnId) -> HashSet<CallId> {
        self.by_conn.remove(&conn).unwrap_or_default()
    }
}

fn unlist<K: Eq + Hash>(index: &mut HashMap<K, HashSet<CallId>>, key: K, call_id: CallId) {
    if let Entry::Occupied(mut calls) = index.entry(key) {
        calls.get_mut().remove(&call_id);
        if calls.get().is_empty() {
            calls.remove();
        }
    }
}
