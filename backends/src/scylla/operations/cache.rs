//! A bounded map of shared per-key state that can be loaded again.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

/// How many entries are added between two sweeps of the cache. A sweep drops the entries that nobody holds and that
/// were not used since the previous sweep.
///
/// The cache grows with what is in use, so one workspace's entries cannot push out those that another is using.
const SWEEP_EVERY: usize = 32_768;

/// Shared state by key. Entries that nobody uses are dropped.
pub(super) struct Cache<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    map: HashMap<K, Entry<V>>,
    /// The number of entries at which the next sweep is due.
    sweep_at: usize,
}

#[derive(Default)]
struct Entry<V> {
    value: Arc<V>,
    /// Whether the entry was used since the last sweep.
    is_used: bool,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries {
            map: HashMap::new(),
            sweep_at: SWEEP_EVERY,
        }))
    }
}

impl<K: Hash + Eq, V: Default> Cache<K, V> {
    /// The key's state. Everybody gets the same value for as long as anybody holds it.
    pub(super) fn get(&self, key: K) -> Arc<V> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if entries.map.len() >= entries.sweep_at {
            entries.map.retain(|_, entry| {
                let was_used = std::mem::take(&mut entry.is_used);
                was_used || Arc::strong_count(&entry.value) > 1
            });
            entries.sweep_at = entries.map.len() + SWEEP_EVERY;
        }

        let entry = entries.map.entry(key).or_default();
        entry.is_used = true;
        entry.value.clone()
    }

    /// The key's state, if there is any. This does not count as a use.
    pub(super) fn find(&self, key: &K) -> Option<Arc<V>> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.map.get(key).map(|entry| entry.value.clone())
    }

    /// Every key with its state. This does not count as a use.
    pub(super) fn entries(&self) -> Vec<(K, Arc<V>)>
    where
        K: Clone,
    {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries
            .map
            .iter()
            .map(|(key, entry)| (key.clone(), entry.value.clone()))
            .collect()
    }

    pub(super) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).map.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_entries_are_dropped_and_held_ones_are_not() {
        let cache = Cache::<usize, u8>::default();
        let (held, idle) = (cache.get(0), Arc::downgrade(&cache.get(1)));
        (2..3 * SWEEP_EVERY).for_each(|key| drop(cache.get(key)));
        assert!(Arc::ptr_eq(&held, &cache.get(0)));
        assert!(idle.upgrade().is_none());
    }
}
