//! The [`Store`] trait, in which the client keeps what it has received in each group, and an in-memory implementation.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::recon::{self, Item};

use crate::weald::envelope::SealedEnvelope;

/// A store's own failure.
pub type StoreError = Arc<dyn std::error::Error + Send + Sync>;

/// A client's durable state. It is called on the client's task and in [`crate::Subscription::next`], so it must not block
/// for long, and it is shared, so it must do its own locking. An envelope is stored as the app takes its event, and is
/// never delivered again.
pub trait Store: Send + Sync {
    /// Lists the group's stored envelopes that have a cursor (a sequence number from the relay), in ascending order.
    /// Reconciliation compares this list with the relay's.
    fn items(&self, group: GroupId) -> Vec<Item>;

    /// The highest cursor held; 0 when nothing is. A fresh subscription starts here.
    fn cursor(&self, group: GroupId) -> u64 {
        self.items(group).last().map_or(0, recon::item_seq)
    }

    /// The cursor (the relay's sequence number) of the stored envelope with this hash; `None` if the store lacks it.
    fn seq_of(&self, group: GroupId, hash: &Hash) -> Option<u64>;

    /// Whether this envelope is held.
    fn contains(&self, group: GroupId, hash: &Hash) -> bool {
        self.seq_of(group, hash).is_some()
    }

    /// The envelope with this hash, if the store still has its bytes. Reconciliation sends it to a relay that has lost it.
    fn envelope(&self, group: GroupId, hash: &Hash) -> Option<SealedEnvelope>;

    /// Keeps an envelope under its `seq`; one already held under another `seq` is renumbered.
    ///
    /// # Errors
    /// Any failure stops the client ([`crate::Error::Store`]).
    fn put(&self, envelope: SealedEnvelope) -> Result<(), StoreError>;

    /// How many handshake messages of the group were delivered, which is the number of the next one.
    fn handshakes(&self, group: GroupId) -> u64;

    /// Records that the handshake messages below `next` were delivered. After a restore of the relay, `next` can be lower
    /// than before.
    ///
    /// # Errors
    /// Any failure stops the client.
    fn set_handshakes(&self, group: GroupId, next: u64) -> Result<(), StoreError>;
}

/// An in-memory [`Store`] for tests, tools and short-lived agents. It keeps every envelope, so it grows with the log.
#[derive(Debug, Default)]
pub struct MemoryStore {
    groups: Mutex<HashMap<GroupId, HeldGroup>>,
}

#[derive(Debug, Default)]
struct HeldGroup {
    items: BTreeSet<Item>,
    envelopes: HashMap<Hash, SealedEnvelope>,
    handshakes: u64,
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many envelopes of the group are held.
    pub fn len(&self, group: GroupId) -> usize {
        self.lock().get(&group).map_or(0, |held| held.envelopes.len())
    }

    /// Whether no envelope of the group is held.
    pub fn is_empty(&self, group: GroupId) -> bool {
        self.len(group) == 0
    }

    // A poisoned lock is used anyway: every change is a single call, so a panic cannot have left one half made.
    fn lock(&self) -> MutexGuard<'_, HashMap<GroupId, HeldGroup>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for MemoryStore {
    fn items(&self, group: GroupId) -> Vec<Item> {
        self.lock()
            .get(&group)
            .map_or_else(Vec::new, |held| held.items.iter().copied().collect())
    }

    fn cursor(&self, group: GroupId) -> u64 {
        self.lock()
            .get(&group)
            .and_then(|held| held.items.last().map(recon::item_seq))
            .unwrap_or(0)
    }

    fn seq_of(&self, group: GroupId, hash: &Hash) -> Option<u64> {
        self.lock()
            .get(&group)?
            .envelopes
            .get(hash)
            .map(SealedEnvelope::seq)
    }

    fn envelope(&self, group: GroupId, hash: &Hash) -> Option<SealedEnvelope> {
        self.lock().get(&group)?.envelopes.get(hash).cloned()
    }

    fn put(&self, envelope: SealedEnvelope) -> Result<(), StoreError> {
        let mut groups = self.lock();
        let held = groups.entry(envelope.group()).or_default();
        let seq = envelope.seq();
        let hash = envelope.hash();

        if let Some(old) = held.envelopes.insert(hash, envelope) {
            held.items.remove(&recon::item(old.seq(), &hash));
        }
        // Sequence number 0 means that the relay has assigned none yet. Such an envelope is kept, but not reconciled.
        if seq > 0 {
            held.items.insert(recon::item(seq, &hash));
        }
        Ok(())
    }

    fn handshakes(&self, group: GroupId) -> u64 {
        self.lock().get(&group).map_or(0, |held| held.handshakes)
    }

    fn set_handshakes(&self, group: GroupId, next: u64) -> Result<(), StoreError> {
        self.lock().entry(group).or_default().handshakes = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renumbered_envelope_is_held_once() {
        let store = MemoryStore::new();
        let group = GroupId([1; 32]);
        let envelope = SealedEnvelope::new(group, 0, vec![1]).expect("valid");
        store.put(envelope.clone().with_seq(5)).expect("memory");
        store.put(envelope.clone().with_seq(9)).expect("memory");
        assert_eq!(store.items(group), vec![recon::item(9, &envelope.hash())]);
        assert_eq!((store.cursor(group), store.len(group)), (9, 1));
    }
}
