//! Which shard owns a realm, and which of a shard's realms are in memory.

use drover_storage::RealmId;
use hashbrown::HashMap;
use std::ops::{Index, IndexMut};

/// The shard that owns this realm, of `shards` in all.
pub fn shard_of(realm: &RealmId, shards: usize) -> usize {
    (shard_key(realm) % shards.max(1) as u64) as usize
}

/// The number from which every node derives the realm's shard, however many shards it has.
pub fn shard_key(realm: &RealmId) -> u64 {
    realm.shard_key()
}

/// Whether a realm `R` is in memory. `W` is a request that waits for the realm to be loaded.
#[derive(Debug)]
pub enum RealmState<R, W> {
    /// The realm is in the store only.
    Absent,
    /// The realm is being loaded, and these requests wait for it.
    Loading(Vec<W>),
    /// The realm is in memory.
    Ready(Box<R>),
}

/// One entry of [`Realms`].
#[derive(Debug)]
pub struct RealmSlot<R, W> {
    /// The realm's name.
    pub id: RealmId,
    /// Whether the realm is in memory.
    pub state: RealmState<R, W>,
}

/// A shard's realms. Each has an index, so that hot paths need not hash the realm's name. `W` is a request that waits
/// for a load.
#[derive(Debug)]
pub struct Realms<R, W> {
    entries: Vec<RealmSlot<R, W>>,
    by_id: HashMap<RealmId, u32>,
    /// Indexes that were released, and are used again before `entries` grows.
    free: Vec<u32>,
}

impl<R, W> Default for Realms<R, W> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            by_id: HashMap::new(),
            free: Vec::new(),
        }
    }
}

impl<R, W> Realms<R, W> {
    /// The realm's index, if it has one.
    pub fn find(&self, id: &RealmId) -> Option<u32> {
        self.by_id.get(id).copied()
    }

    /// Returns the realm's index. A realm that has none is added, as [`RealmState::Absent`].
    pub fn find_or_add(&mut self, id: &RealmId) -> u32 {
        if let Some(index) = self.find(id) {
            return index;
        }

        let index = self.free.pop().unwrap_or(self.entries.len() as u32);
        match self.entries.get_mut(index as usize) {
            Some(reused) => reused.id = id.clone(),
            None => self.entries.push(RealmSlot {
                id: id.clone(),
                state: RealmState::Absent,
            }),
        }
        self.by_id.insert(id.clone(), index);
        index
    }

    /// The realm, if it is in memory.
    pub fn get(&self, index: u32) -> Option<&R> {
        match &self.entries.get(index as usize)?.state {
            RealmState::Ready(realm) => Some(realm),
            _ => None,
        }
    }

    /// The realm, mutably, if it is in memory.
    pub fn get_mut(&mut self, index: u32) -> Option<&mut R> {
        match &mut self.entries.get_mut(index as usize)?.state {
            RealmState::Ready(realm) => Some(realm),
            _ => None,
        }
    }

    /// Marks an absent realm as loading. Returns whether it was absent: the caller then asks the store.
    pub fn begin_load(&mut self, index: u32) -> bool {
        let is_absent = matches!(self[index].state, RealmState::Absent);
        if is_absent {
            self[index].state = RealmState::Loading(Vec::new());
        }
        is_absent
    }

    /// Keeps `waiter` until the load ends. Gives it back if the realm is not loading.
    pub fn wait(&mut self, index: u32, waiter: W) -> Option<W> {
        let RealmState::Loading(waiters) = &mut self[index].state else {
            return Some(waiter);
        };
        waiters.push(waiter);
        None
    }

    /// Ends a load, with `None` if it failed. Returns the waiters in order.
    pub fn end_load(&mut self, index: u32, realm: Option<R>) -> Vec<W> {
        let state = realm.map_or(RealmState::Absent, |realm| RealmState::Ready(Box::new(realm)));
        match std::mem::replace(&mut self[index].state, state) {
            RealmState::Loading(waiters) => waiters,
            _ => Vec::new(),
        }
    }

    /// Takes a loaded realm out of memory. Its index stays valid.
    pub fn unload(&mut self, index: u32) -> Option<Box<R>> {
        // This returns unless the realm is `Ready`, because replacing a `Loading` state would lose its waiters.
        self.get(index)?;
        match std::mem::replace(&mut self[index].state, RealmState::Absent) {
            RealmState::Ready(realm) => Some(realm),
            _ => None,
        }
    }

    /// Frees an index for another realm. No session, batch or pending request may still hold it.
    pub fn release(&mut self, index: u32) {
        if self.find(&self[index].id) == Some(index) {
            self[index].state = RealmState::Absent;
            self.by_id.remove(&self.entries[index as usize].id);
            self.free.push(index);
        }
    }

    /// The realms in memory, by index.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &R)> {
        (0..self.entries.len() as u32).filter_map(|index| Some((index, self.get(index)?)))
    }
}

impl<R, W> Index<u32> for Realms<R, W> {
    type Output = RealmSlot<R, W>;

    fn index(&self, index: u32) -> &Self::Output {
        &self.entries[index as usize]
    }
}

impl<R, W> IndexMut<u32> for Realms<R, W> {
    fn index_mut(&mut self, index: u32) -> &mut Self::Output {
        &mut self.entries[index as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_realm_is_loaded_once_and_again_after_a_failure() {
        let mut realms = Realms::<char, u8>::default();
        let index = realms.find_or_add(&RealmId("a".into()));
        assert!(realms.begin_load(index) && !realms.begin_load(index));
        assert_eq!([1, 2].map(|waiter| realms.wait(index, waiter)), [None, None]);
        assert_eq!(realms.unload(index), None);
        assert_eq!(realms.end_load(index, None), [1, 2]);
        assert!(realms.begin_load(index));
        realms.end_load(index, Some('a'));
        assert_eq!((realms.wait(index, 3), realms.get(index)), (Some(3), Some(&'a')));
    }

    #[test]
    fn a_released_index_is_reused_once_and_empty() {
        let [a, b, c] = ["a", "b", "c"].map(|name| RealmId(name.into()));
        let mut realms = Realms::<char, u8>::default();
        let index = realms.find_or_add(&a);
        realms.end_load(index, Some('a'));
        realms.release(index);
        realms.release(index);
        assert_eq!(
            (realms.find_or_add(&b), realms.find_or_add(&c)),
            (index, index + 1)
        );
        assert_eq!((realms.find(&a), realms.get(index)), (None, None));
    }
}
