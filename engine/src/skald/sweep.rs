//! The periodic visit to every stored namespace that frees the storage of expired data. The [`Lister`] lists the
//! namespaces a page at a time, and posts to each shard those that it owns (its *share*). The shard visits them one at a
//! time.

use super::context::{Context, Pending};
use super::records::{REALM_PREFIX, namespace_of, realm_of};
use super::remote::{self, Rpc};
use super::{PROTOCOL, Posted};
use crate::core::lister::{LISTER, Lister};
use crate::core::{Caller, Destination, EngineMessage, Request, codec, shard_of};
use drover_media::time::MonoTime;
use drover_storage::cluster::Owner;
use drover_storage::{Partition, StoreError};
use drover_wire::skald::NamespaceId;

const PAGE: usize = 256;

pub(super) struct Sweep {
    pub(super) lister: Lister<NamespaceId, Partition>,
    /// The namespaces that this shard was given for the sweep, and has yet to visit. `None` once it has reported to
    /// the listing shard that it is done.
    pub(super) unvisited: Option<Vec<NamespaceId>>,
    /// Whether a visit to a namespace that was taken from `unvisited` is in progress.
    busy: bool,
}

impl Sweep {
    /// Creates a shard's sweep state. On the embedded store, the first sweep runs as soon as the relay starts.
    pub(super) fn new(shard: usize, interval_ms: u64) -> Self {
        Self {
            lister: Lister::new(shard, MonoTime::ZERO, interval_ms),
            unvisited: None,
            busy: false,
        }
    }

    pub(super) fn next_due(&self) -> Option<MonoTime> {
        (self.unvisited.is_some() && !self.busy)
            .then_some(MonoTime::ZERO)
            .or(self.lister.next_due())
    }
}

/// Returns the namespace to visit now, if any. When that is due, it also lists the next page of stored namespaces, and
/// asks other nodes to visit the listed ones that they own.
pub(super) fn next(cx: &mut Context) -> Option<NamespaceId> {
    if cx.shard.draining {
        return None;
    }

    if let Some(after) = cx.shard.sweep.lister.next_page(cx.now) {
        let request = Request::Partitions {
            prefix: REALM_PREFIX.into(),
            after,
            max: PAGE,
        };
        cx.ask(Pending::List, request);
    }
    while let Some(id) = cx.shard.sweep.lister.next_rpc() {
        let request_id = cx.shard.pending_requests.issue(Pending::RemoteSweep);
        let request = codec::encode(&Rpc::Sweep(id.0.into()));
        cx.fx.rpc(request_id, Destination::owner(&realm_of(&id)), request);
    }

    let sweep = &mut cx.shard.sweep;
    if sweep.busy {
        return None;
    }
    let next = sweep.unvisited.as_mut()?.pop();
    sweep.busy = next.is_some();
    if next.is_none() {
        sweep.unvisited = None;
        cx.fx.post(LISTER, EngineMessage::new(PROTOCOL, Posted::Swept));
    }
    next
}

/// Divides a page of stored namespaces among this node's shards and the other nodes, which are to visit them. If the
/// page could not be read, this sweep ends.
pub(super) fn listed(page: Result<Vec<Partition>, StoreError>, cx: &mut Context) {
    if page.is_err() {
        cx.log_store_failure();
    }
    let page = page.unwrap_or_default();

    let mut shares = vec![Vec::new(); cx.shard.shards];
    let mut remote = Vec::new();
    for Partition { realm, .. } in &page {
        let names = match cx.shard.placement.owner(realm) {
            Owner::Here(_) => &mut shares[shard_of(realm, cx.shard.shards)],
            _ => &mut remote,
        };
        // Only realms with Skald's prefix are listed, so this skips nothing but a malformed name.
        names.extend(namespace_of(realm));
    }

    let mut posted_to = 0;
    for (shard, share) in shares.into_iter().enumerate() {
        if !share.is_empty() {
            posted_to += 1;
            cx.fx
                .post(shard, EngineMessage::new(PROTOCOL, Posted::Sweep(share)));
        }
    }

    // Only a full page can be followed by another.
    let after = page.get(PAGE - 1).cloned();
    cx.shard.sweep.lister.listed(cx.now, after, posted_to, remote);
}

/// Reports that the sweep's visit to a namespace has ended or was refused. If another node asked for the visit,
/// `caller` is answered. Otherwise this shard may visit its next namespace.
pub(super) fn visited(caller: Option<Caller>, cx: &mut Context) {
    match caller {
        Some(caller) => cx.fx.reply(caller, remote::done()),
        None => cx.shard.sweep.busy = false,
    }
}
