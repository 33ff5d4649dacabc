//! A bounded map of shared per-key state that can be loaded again.
//!
//! An entry is *in use* if somebody holds it, or has used it since the last sweep. A sweep never drops such an entry, so
//! one workspace's entries cannot push out those that another is using. It drops all other entries, unless the cache has an
//! [`Allowance`] for them.

use drover_storage::RealmId;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How many entries are added between two sweeps of the cache.
const SWEEP_EVERY: usize = 32_768;
/// The least that one part of the cache gets of [`SWEEP_EVERY`].
const SWEEP_EVERY_MIN: usize = 4096;
/// The most of an [`Allowance`] that one part of the cache gets. A sweep locks its part and visits every entry, so a large
/// cache has more parts rather than larger ones.
const PART_BYTES_MAX: usize = 128 << 20;

/// Shared state by key. Entries that nobody uses are dropped.
pub(super) struct Cache<K, V> {
    /// The entries, divided by their keys' hashes so that threads rarely meet at a lock. Each part is swept by itself.
    parts: Vec<Mutex<Entries<K, V>>>,
    hasher: RandomState,
    sweep_every: usize,
    allowance: Option<Allowance<V>>,
}

/// Memory in which a cache keeps entries that are costly to load again, even while they are not in use. If it does not
/// suffice, the realm that holds most of it loses first, beginning with the entries that it used least recently.
pub(super) struct Allowance<V> {
    pub(super) bytes: usize,
    pub(super) claim_of: ClaimOf<V>,
}

/// Returns an entry's claim, or `None` if the entry is not worth keeping. It runs during a sweep, so it must not wait.
pub(super) type ClaimOf<V> = Box<dyn Fn(&V) -> Option<Claim> + Send + Sync>;

/// What it takes to keep one entry within an [`Allowance`].
pub(super) struct Claim {
    pub(super) realm: RealmId,
    pub(super) bytes: usize,
}

struct Entries<K, V> {
    map: HashMap<K, Entry<V>>,
    /// The number of entries at which the next sweep is due.
    sweep_at: usize,
}

#[derive(Default)]
struct Entry<V> {
    value: Arc<V>,
    /// How many sweeps the entry has survived since it was last used.
    idle_sweeps: u32,
    /// Whether the entry fitted the [`Allowance`] at the latest sweep.
    is_allowed: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: Hash + Eq, V: Default> Cache<K, V> {
    /// An empty cache that this many threads use. It keeps only the entries that are in use.
    pub(super) fn new(threads: usize) -> Self {
        Self::in_parts(threads, None)
    }

    /// As [`Self::new`], but the cache also keeps the entries that fit `allowance`.
    pub(super) fn with_allowance(threads: usize, allowance: Allowance<V>) -> Self {
        let parts = threads.max(allowance.bytes.div_ceil(PART_BYTES_MAX));
        Self::in_parts(parts, Some(allowance))
    }

    fn in_parts(parts: usize, allowance: Option<Allowance<V>>) -> Self {
        let sweep_every = (SWEEP_EVERY / parts).max(SWEEP_EVERY_MIN);
        let part = |_| {
            Mutex::new(Entries {
                map: HashMap::new(),
                sweep_at: sweep_every,
            })
        };
        Self {
            parts: (0..parts).map(part).collect(),
            hasher: RandomState::new(),
            sweep_every,
            allowance,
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
            self.sweep(&mut entries);
        }

        let entry = entries.map.entry(key).or_default();
        entry.idle_sweeps = 0;
        entry.value.clone()
    }

    /// Drops the entries of one part that are neither in use nor within the allowance.
    fn sweep(&self, entries: &mut Entries<K, V>) {
        if let Some(Allowance { bytes, claim_of }) = &self.allowance {
            allot(bytes / self.parts.len(), claim_of, entries.map.values_mut());
        }

        entries.map.retain(|_, entry| {
            let was_used = entry.idle_sweeps == 0;
            entry.idle_sweeps = entry.idle_sweeps.saturating_add(1);
            entry.is_allowed || was_used || Arc::strong_count(&entry.value) > 1
        });
        entries.sweep_at = entries.map.len() + self.sweep_every;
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

/// Divides `bytes_max` between the entries' realms, and marks the entries that fit. Entries that are in use take their share
/// like any other, so they add to the memory only where they exceed it.
fn allot<'a, V: 'a>(
    bytes_max: usize,
    claim_of: &ClaimOf<V>,
    entries: impl Iterator<Item = &'a mut Entry<V>>,
) {
    let mut claims = Vec::new();
    for entry in entries {
        entry.is_allowed = false;
        claims.extend(claim_of(&entry.value).map(|claim| (claim, entry)));
    }

    // An entry's rank is the memory that its realm needs for it, and for all entries that the realm used more recently.
    claims.sort_unstable_by_key(|(_, entry)| entry.idle_sweeps);
    let mut bytes_by_realm = HashMap::<RealmId, usize>::new();
    let mut ranked = Vec::with_capacity(claims.len());
    for (claim, entry) in claims {
        let rank = bytes_by_realm.entry(claim.realm).or_default();
        *rank += claim.bytes;
        ranked.push((*rank, claim.bytes, entry));
    }

    // Taking the lowest ranks first fills all realms' shares at the same pace, until the memory runs out.
    ranked.sort_by_key(|(rank, ..)| *rank);
    let mut total = 0;
    for (_, bytes, entry) in ranked {
        total += bytes;
        entry.is_allowed = total <= bytes_max;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;
    use std::sync::OnceLock;

    /// A cache whose entries name the realm that claims one byte for them, if any does.
    type Claiming = Cache<usize, OnceLock<RealmId>>;

    fn with_room_for(entries: usize) -> Claiming {
        let claim_of = |realm: &OnceLock<RealmId>| {
            let realm = realm.get()?.clone();
            Some(Claim { realm, bytes: 1 })
        };
        let allowance = Allowance {
            bytes: entries,
            claim_of: Box::new(claim_of),
        };
        Cache::with_allowance(1, allowance)
    }

    fn claim(cache: &Claiming, realm: &str, keys: Range<usize>) {
        for key in keys {
            cache.get(key).get_or_init(|| RealmId(realm.into()));
        }
    }

    fn sweep(cache: &Claiming) {
        cache.sweep(&mut lock(&cache.parts[0]));
    }

    fn kept(cache: &Claiming, keys: Range<usize>) -> usize {
        keys.filter(|key| cache.find(key).is_some()).count()
    }

    #[test]
    fn idle_entries_are_dropped_and_held_ones_are_not() {
        let cache = Cache::<usize, u8>::new(4);
        let (held, idle) = (cache.get(0), Arc::downgrade(&cache.get(1)));
        (2..3 * SWEEP_EVERY).for_each(|key| drop(cache.get(key)));
        assert!(Arc::ptr_eq(&held, &cache.get(0)));
        assert!(idle.upgrade().is_none());
    }

    #[test]
    fn an_allowance_keeps_only_entries_with_a_claim() {
        let cache = with_room_for(100);
        claim(&cache, "a", 0..10);
        drop(cache.get(10));
        (0..5).for_each(|_| sweep(&cache));
        assert_eq!([kept(&cache, 0..10), kept(&cache, 10..11)], [10, 0]);
    }

    #[test]
    fn the_realm_that_holds_most_loses_first_and_its_oldest_entries_first() {
        let cache = with_room_for(100);
        claim(&cache, "small", 0..30);
        for keys in [100..200, 200..250, 250..300] {
            sweep(&cache);
            claim(&cache, "large", keys);
        }
        (0..2).for_each(|_| sweep(&cache));

        let left = [0..30, 100..200, 200..250, 250..300].map(|keys| kept(&cache, keys));
        assert_eq!(left, [30, 0, 20, 50]);
    }

    #[test]
    fn entries_in_use_stay_beyond_their_realms_share() {
        let cache = with_room_for(10);
        claim(&cache, "a", 0..20);
        let _held = Vec::from_iter((0..20).map(|key| cache.get(key)));
        sweep(&cache);
        claim(&cache, "b", 20..40);
        sweep(&cache);
        assert_eq!(kept(&cache, 0..40), 40);
    }

    #[test]
    fn a_flood_of_claims_leaves_the_allowance_and_two_sweeps_worth() {
        const ROOM: usize = 3 * SWEEP_EVERY;
        let allowance = Allowance {
            bytes: 2 * PART_BYTES_MAX,
            claim_of: Box::new(|(): &()| {
                let realm = RealmId("a".into());
                let bytes = 2 * PART_BYTES_MAX / ROOM;
                Some(Claim { realm, bytes })
            }),
        };
        let cache = Cache::with_allowance(1, allowance);
        (0..2 * ROOM).for_each(|key| drop(cache.get(key)));

        let left = cache.entries().len();
        assert!((ROOM..ROOM + 2 * SWEEP_EVERY).contains(&left), "{left}");
    }
}
