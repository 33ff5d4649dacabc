//! Shares the store's queues between workspaces.
//!
//! Each connection can have a few small reads at the store, such as those of an index, of key packages or of a group's
//! owner. The store refuses requests once its queues are full, so a workspace with thousands of connections could make
//! those of its neighbours fail. Such reads therefore wait on the shard, and only a few of each workspace are at the store
//! at a time. No read is refused here, but a workspace whose queue is long gets no new connections.

use crate::core::internal::Effects;
use crate::core::{Request, Ticket};
use crate::weald::ids::RealmIdx;
use drover_storage::internal::shares::{Bounds, Shares};
use hashbrown::HashMap;

/// The most requests that are at the store at once, for the whole shard and for one workspace. Drover's ScyllaDB store
/// runs 32 reads at a time, so the limit for a workspace does not slow down one that has the store to itself.
const IN_FLIGHT: Bounds = Bounds {
    total: 128,
    tenant: 32,
};

/// A workspace's queue counts as long from this many waiting requests on.
const LONG_QUEUE: usize = 4096;

/// The small reads that a shard makes on behalf of individual connections, from their submission until their answer.
#[derive(Default)]
pub(crate) struct StoreQueue {
    shares: Shares<RealmIdx, (Ticket, Request)>,
    /// The workspace of each request that is at the store.
    in_flight: HashMap<Ticket, RealmIdx>,
}

impl StoreQueue {
    /// Sends the request to the store, now or when it is the workspace's turn.
    pub(crate) fn submit(&mut self, realm: RealmIdx, ticket: Ticket, request: Request, fx: &mut dyn Effects) {
        self.shares.push(realm, (ticket, request));
        self.send_next(fx);
    }

    /// Frees the place of a request that the store has answered. Does nothing if the request was not submitted here.
    pub(crate) fn answered(&mut self, ticket: Ticket, fx: &mut dyn Effects) {
        if let Some(realm) = self.in_flight.remove(&ticket) {
            self.shares.release(&realm, 1);
            self.send_next(fx);
        }
    }

    /// Whether so many of the workspace's requests wait that its clients should not add to them.
    pub(crate) fn is_long_for(&self, realm: RealmIdx) -> bool {
        self.shares.len_of(&realm) >= LONG_QUEUE
    }

    fn send_next(&mut self, fx: &mut dyn Effects) {
        while let Some((realm, (ticket, request))) = self.shares.pop_within(IN_FLIGHT) {
            self.shares.take(&realm, 1);
            self.in_flight.insert(ticket, realm);
            fx.request(ticket, request);
        }
    }
}
