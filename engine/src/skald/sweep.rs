//! The periodic visit to every stored namespace, one at a time, that frees the storage of expired data.

use super::context::{Context, Pending};
use super::records::{REALM_PREFIX, namespace_of};
use crate::core::{Request, shard_of};
use drover_storage::{Partition, StoreError};
use drover_wire::skald::NamespaceId;

const PAGE: usize = 256;

#[derive(Default)]
pub(super) struct Sweep {
    /// When the next page is listed. The first sweep runs at the start.
    due_ms: u64,
    after: Option<Partition>,
    unvisited: Vec<NamespaceId>,
    /// A listing or a visit is in progress.
    pub(super) busy: bool,
}

impl Sweep {
    pub(super) fn next_ms(&self) -> Option<u64> {
        (!self.busy).then_some(if self.unvisited.is_empty() { self.due_ms } else { 0 })
    }
}

/// The namespace to visit now, if any. Lists the next page when that is due.
pub(super) fn next(cx: &mut Context) -> Option<NamespaceId> {
    let sweep = &mut cx.shard.sweep;
    sweep
        .next_ms()
        .filter(|due_ms| *due_ms <= cx.now.mono_ms && !cx.shard.draining)?;
    sweep.busy = true;
    let next = sweep.unvisited.pop();
    if next.is_none() {
        let after = sweep.after.take();
        cx.ask(
            Pending::List,
            Request::Partitions {
                prefix: REALM_PREFIX.into(),
                after,
                max: PAGE,
            },
        );
    }
    next
}

/// Takes a page of the listing. A failure ends this sweep.
pub(super) fn listed(page: Result<Vec<Partition>, StoreError>, cx: &mut Context) {
    let page = page.inspect_err(|_| cx.log_store_failure()).unwrap_or_default();
    let owned = page
        .iter()
        .filter(|partition| shard_of(&partition.realm, cx.shard.shards) == cx.shard.index);
    let after = page.get(PAGE - 1).cloned();
    cx.shard.sweep = Sweep {
        due_ms: if after.is_some() {
            0
        } else {
            cx.now.mono_ms + cx.shard.config.gc_interval_ms
        },
        after,
        unvisited: owned
            .filter_map(|partition| namespace_of(&partition.realm))
            .collect(),
        busy: false,
    };
}
