//! A bounded map of shared per-key state that can be loaded again.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How many entries are added between two sweeps of the cache. A sweep drops the entries that nobody holds and that
/// were not used since the previous sweep.
///
/// The cache grows with what is in use, so one workspace's entries cannot push out those that another is using.
const SWEEP_EVERY: usize = 32_768;
/// The least that one part of the cache gets of [`SWEEP_EVERY`].
const SWEEP_EVERY_MIN: usize = 4096;

/// Shared state by key. Entries that nobody uses are dropped.
pub(super) struct Cache<K, V> {
    /// The entries, divided by their keys' hashes so that threads rarely meet at a lock. Each part is swept by itself.
    parts: Vec<Mutex<Entries<K, V>>>,
    hasher: RandomState,
    sweep_every: usize,
}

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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: Hash + Eq, V: Default> Cache<K, V> {
    /// An empty cache that this many threads use.
    pub(super) fn new(threads: usize) -> Self {
        let sweep_every = (SWEEP_EVERY / threads).max(SWEEP_EVERY_MIN);
        let part = |_| {
            Mutex::new(Entries {
                map: HashMap::new(),
                sweep_at: sweep_every,
            })
        };
        Self {
            parts: (0..threads).map(part).collect(),
            hasher: RandomState::new(),
            sweep_every,
        }
    }

    fn part_of(&self, key: &K) -> MutexGuard<'_, Entries<K, V>> {
        match &self.parts[..] {
            [only] => lock(only),
            parts => lock(&parts[self.hasher.hash_one(key) as usize % parts.len()]),
        }
    }

    /// The key's state. Everybody gets the same value for as long as anybody holds it.
    pub(super) fn get(&self, key: K) -> Arc<V> {
        let mut entries = self.part_of(&key);
        if entries.map.len() >= entries.sweep_at {
            entries.map.retain(|_, entry| {
                let was_used = std::mem::take(&mut entry.is_used);
                was_used || Arc::strong_count(&entry.value) > 1
            });
            entries.sweep_at = entries.map.len() + self.sweep_every;
        }

        let entry = entries.map.entry(key).or_default();
        entry.is_used = true;
        entry.value.clone()
    }

    /// The key's state, if there is any. This does not count as a use.
    pub(super) fn find(&self, key: &K) -> Option<Arc<V>> {
        let entries = self.part_of(key);
        entries.map.get(key).map(|entry| entry.value.clone())
    }

    /// Every key with its state. This does not count as a use.
    pub(super) fn entries(&self) -> Vec<(K, Arc<V>)>
    where
        K: Clone,
    {
        let mut all = Vec::new();
        for part in &self.parts {
            let entries = lock(part);
            all.extend(
                entries
                    .map
                    .iter()
                    .map(|(key, entry)| (key.clone(), entry.value.clone())),
            );
        }
        all
    }

    pub(super) fn clear(&self) {
        for part in &self.parts {
            lock(part).map.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_entries_are_dropped_and_held_ones_are_not() {
        let cache = Cache::<usize, u8>::new(4);
        let (held, idle) = (cache.get(0), Arc::downgrade(&cache.get(1)));
        (2..3 * SWEEP_EVERY).for_each(|key| drop(cache.get(key)));
        assert!(Arc::ptr_eq(&held, &cache.get(0)));
        assert!(idle.upgrade().is_none());
    }
}
