//! Shares the store's queues between workspaces.
//!
//! Each connection can have a few small reads at the store, such as those of an index, of key packages or of a group's
//! owner. The store refuses requests once its queues are full, so a workspace with thousands of connections could make
//! those of its neighbours fail. Such reads therefore wait on the shard, and only a workspace's share is at the store
//! at a time. No read is refused here, but a workspace whose queue is long gets no new connections.

use crate::core::{Effects, Request, RequestId};
use crate::weald::ids::{RealmIdx, Table};
use drover_common::shares::{Bounds, Shares};
use drover_storage::RealmId;
use hashbrown::HashMap;

/// The most requests that are at the embedded store at once, for the whole shard and for one workspace.
const ON_DISK: Bounds = Bounds::Fixed {
    total: 128,
    tenant: 32,
};
/// The same for a database, where the reads of any number of workspaces may hang.
const ON_DATABASE: Bounds = Bounds::Elastic { size: 128 };

/// A workspace's queue counts as long from this many waiting requests on.
const LONG_QUEUE: usize = 4096;

/// The small reads that a shard makes on behalf of individual connections, from their submission until their answer.
#[derive(Default)]
pub(crate) struct StoreQueue {
    /// Whether the store is a database.
    pub(crate) is_shared: bool,
    /// The id of each of the shard's workspaces, by which the store knows whose read it gets.
    pub(crate) realm_ids: Table<RealmIdx, RealmId>,
    shares: Shares<RealmIdx, (RequestId, Request)>,
    /// The workspace of each request that is at the store.
    in_flight: HashMap<RequestId, RealmIdx>,
}

impl StoreQueue {
    /// Sends the request to the store, now or when it is the workspace's turn.
    pub(crate) fn submit(
        &mut self,
        realm: RealmIdx,
        request_id: RequestId,
        request: Request,
        fx: &mut dyn Effects,
    ) {
        self.shares.push(realm, (request_id, request));
        self.send_next(fx);
    }

    /// Frees the place of a request that the store has answered. Does nothing if the request was not submitted here.
    pub(crate) fn answered(&mut self, request_id: RequestId, fx: &mut dyn Effects) {
        if let Some(realm) = self.in_flight.remove(&request_id) {
            self.shares.release(&realm, 1);
            self.send_next(fx);
        }
    }

    /// Whether so many of the workspace's requests wait that its clients should not add to them.
    pub(crate) fn is_long_for(&self, realm: RealmIdx) -> bool {
        self.shares.len_of(&realm) >= LONG_QUEUE
    }

    fn send_next(&mut self, fx: &mut dyn Effects) {
        let bounds = if self.is_shared { ON_DATABASE } else { ON_DISK };
        while let Some((realm, (request_id, request))) = self.shares.pop_within(bounds) {
            self.shares.take(&realm, 1);
            self.in_flight.insert(request_id, realm);
            fx.read_for(&self.realm_ids[realm], request_id, request);
        }
    }
}
