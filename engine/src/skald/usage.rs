//! Counts the stored messages of a shard's namespaces, for the operator and for the share of the disk.
//!
//! Nothing of this is stored. A namespace is counted when it is loaded, which the periodic sweep does for each.

use super::Metrics;
use drover_storage::RealmId;
use hashbrown::HashMap;
use std::sync::Arc;

/// An amount of stored messages.
#[derive(Clone, Copy, Default)]
pub(super) struct Queued {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// Keeps the gauges of stored messages right while namespaces enter and leave memory.
pub(super) struct Usage {
    metrics: Arc<Metrics>,
    /// What the gauges count for the namespaces that have messages, but are not in memory.
    unloaded: HashMap<RealmId, Queued>,
}

impl Usage {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            unloaded: HashMap::new(),
        }
    }

    /// Replaces `counted`, which is what the gauges have of a queue, with `now`.
    pub(super) fn update(&self, counted: &mut Queued, now: Queued) {
        let Metrics {
            queued_messages,
            queued_bytes,
            ..
        } = &*self.metrics;
        queued_messages.set(queued_messages.get() + now.messages as u64 - counted.messages as u64);
        queued_bytes.set(queued_bytes.get() + now.bytes as u64 - counted.bytes as u64);
        *counted = now;
    }

    /// Goes on counting a queue whose namespace leaves memory.
    pub(super) fn keep(&mut self, realm: &RealmId, counted: Queued) {
        if counted.messages > 0 {
            let sum = self.unloaded.entry(realm.clone()).or_default();
            sum.messages += counted.messages;
            sum.bytes += counted.bytes;
        }
    }

    /// Stops counting what [`Self::keep`] was given for a namespace.
    pub(super) fn forget(&mut self, realm: &RealmId) {
        if let Some(mut counted) = self.unloaded.remove(realm) {
            self.update(&mut counted, Queued::default());
        }
    }

    /// Stops counting the namespaces outside memory that another node serves now.
    pub(super) fn forget_moved(&mut self, is_here: impl Fn(&RealmId) -> bool) {
        let moved = Vec::from_iter(self.unloaded.keys().filter(|realm| !is_here(realm)).cloned());
        for realm in moved {
            self.forget(&realm);
        }
    }
}
