//! The state that all shards of a relay share: their mailboxes, the store, the pool for hashing, and the limits that hold
//! for the whole process. Front ends reach it through [`Shards`].

use super::cluster::ClusterEvent;
use super::connection::Conn;
use super::mailbox::{Mailbox, ShardEvent};
use super::offload::Offload;
use crate::config::{ConnectionPolicy, WakeSink};
use crate::front_end::accept::Shards;
use crate::front_end::forwarder::Peers;
use crate::limits::connections::ConnectionLimit;
use crate::limits::half_open::HalfOpenLimit;
use crate::limits::outbound::OutboundLimit;
use drover_common::prometheus::Durations;
use drover_media::QueueLimit;
use drover_media::time::MonoTime;
use drover_storage::Store;
use std::any::Any;
use std::sync::Arc;

/// What all shards share.
pub(crate) struct Shared {
    pub(crate) mailboxes: Box<[Arc<Mailbox>]>,
    pub(crate) store: Arc<dyn Store>,
    /// How long the store takes to answer an append.
    pub(crate) commits: Arc<Durations>,
    pub(crate) offload: Offload,
    pub(crate) half_open_limit: Arc<HalfOpenLimit>,
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    /// All connection limits: `connection_limit`, and those of other listeners and routes.
    pub(crate) limits: Vec<Arc<ConnectionLimit>>,
    pub(crate) wakes: Option<WakeSink>,
    pub(crate) policy: ConnectionPolicy,
    pub(crate) queue_limit: QueueLimit,
    pub(crate) outbound_limit: OutboundLimit,
    /// The front end that reaches other nodes.
    pub(crate) peers: Option<Arc<dyn Peers>>,
}

impl Shared {
    /// Counts a connection's queued output against the outbound limit, and returns the size of that output.
    pub(crate) fn count_queued<S>(&self, conn: &mut Conn<S>) -> usize {
        let queued = conn.queued() + conn.usage.on_streams as usize;
        self.outbound_limit
            .update(&mut conn.usage, queued, || self.senders());
        queued
    }

    /// The number of admitted connections of all listeners.
    pub(crate) fn connections(&self) -> u64 {
        self.limits.iter().map(|limit| limit.taken()).sum()
    }

    /// The connections that share the outbound limit: this node's clients, and those that others have forwarded to it.
    pub(crate) fn senders(&self) -> u64 {
        self.connections() + self.peers.as_ref().map_or(0, |peers| peers.guests())
    }
}

impl Shards for Shared {
    fn half_open_limit(&self) -> &Arc<HalfOpenLimit> {
        &self.half_open_limit
    }

    fn sockets(&self) -> u64 {
        self.limits.iter().map(|limit| limit.sockets()).sum()
    }

    fn make_room(&self, limit: &Arc<ConnectionLimit>, now: MonoTime) {
        if limit.probe_due(now) {
            for mailbox in &self.mailboxes {
                mailbox.post(ShardEvent::Probe(limit.clone()));
            }
        }
    }

    fn post(&self, shard: usize, multiplexer: u8, message: Box<dyn Any + Send>) {
        self.mailboxes[shard].post(ShardEvent::Multiplexer(multiplexer, message));
    }

    fn post_to_forwarder(&self, shard: usize, message: Box<dyn Any + Send>) {
        self.mailboxes[shard].post(ShardEvent::Cluster(ClusterEvent::Forwarder(message)));
    }
}
