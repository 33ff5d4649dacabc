//! A shard's realms and groups, found by id and then addressed by typed index ([`crate::weald::ids`]).

use super::Realm;
use super::footprint::Census;
use super::group::Group;
use super::handshake_cache::CacheSizes;
use super::tenant_policy::State;
use crate::core::{RealmSlot, Realms};
use crate::weald::ids::{GroupIdx, RealmIdx, Table};
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_wire::id::GroupId;
use hashbrown::HashMap;
use std::ops::{Index, IndexMut};

/// A shard's realms. The methods below are those of [`Realms`], with a typed index. `W` is work that waits for a load.
pub(crate) struct RealmTable<W> {
    realms: Realms<Realm, W>,
}

impl<W> Default for RealmTable<W> {
    fn default() -> Self {
        Self {
            realms: Realms::default(),
        }
    }
}

impl<W> RealmTable<W> {
    pub(crate) fn find(&self, id: &RealmId) -> Option<RealmIdx> {
        self.realms.find(id).map(RealmIdx::from_core)
    }

    pub(crate) fn add(&mut self, id: &RealmId) -> RealmIdx {
        RealmIdx::from_core(self.realms.find_or_add(id))
    }

    #[inline]
    pub(crate) fn get(&self, realm_idx: RealmIdx) -> Option<&Realm> {
        self.realms.get(realm_idx.to_core())
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, realm_idx: RealmIdx) -> Option<&mut Realm> {
        self.realms.get_mut(realm_idx.to_core())
    }

    /// The state of a loaded realm.
    #[inline]
    pub(crate) fn state(&self, realm_idx: RealmIdx) -> Option<State> {
        self.get(realm_idx).map(|realm| realm.tenant_policy.state)
    }

    /// Whether the realm is in memory, but the size of its control records is not known yet and has to be read from the
    /// store.
    pub(crate) fn needs_census(&self, realm_idx: RealmIdx) -> bool {
        let realm = self.get(realm_idx);
        realm.is_some_and(|realm| realm.footprint.census != Census::Complete)
    }

    /// The claimed and reserved media bytes of all realms in memory.
    pub(crate) fn media_bytes(&self) -> u64 {
        self.realms.iter().map(|(_, realm)| realm.ledger.bytes()).sum()
    }

    pub(crate) fn begin_load(&mut self, realm_idx: RealmIdx) -> bool {
        self.realms.begin_load(realm_idx.to_core())
    }

    pub(crate) fn wait(&mut self, realm_idx: RealmIdx, waiter: W) -> Option<W> {
        self.realms.wait(realm_idx.to_core(), waiter)
    }

    pub(crate) fn end_load(&mut self, realm_idx: RealmIdx, realm: Option<Realm>) -> Vec<W> {
        self.realms.end_load(realm_idx.to_core(), realm)
    }

    pub(crate) fn unload(&mut self, realm_idx: RealmIdx) -> Option<Box<Realm>> {
        self.realms.unload(realm_idx.to_core())
    }
}

impl<W> Index<RealmIdx> for RealmTable<W> {
    type Output = RealmSlot<Realm, W>;

    #[inline]
    fn index(&self, realm_idx: RealmIdx) -> &Self::Output {
        &self.realms[realm_idx.to_core()]
    }
}

impl<W> IndexMut<RealmIdx> for RealmTable<W> {
    #[inline]
    fn index_mut(&mut self, realm_idx: RealmIdx) -> &mut Self::Output {
        &mut self.realms[realm_idx.to_core()]
    }
}

/// The groups that have been used on a shard. A group keeps its index when its realm is dropped.
#[derive(Default)]
pub(crate) struct GroupTable {
    groups: Table<GroupIdx, Group>,
    by_id: HashMap<GroupId, GroupIdx>,
    by_realm: HashMap<RealmIdx, Vec<GroupIdx>>,
    cache_sizes: CacheSizes,
}

impl GroupTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    #[inline]
    pub(crate) fn find(&self, id: &GroupId) -> Option<GroupIdx> {
        self.by_id.get(id).copied()
    }

    /// Adds a group that is not in the table yet, and returns its position.
    pub(crate) fn add(&mut self, group: Group) -> GroupIdx {
        let id = group.id;
        let realm = group.realm;
        let group_idx = self.groups.push(group);
        self.by_id.insert(id, group_idx);
        self.by_realm.entry(realm).or_default().push(group_idx);
        group_idx
    }

    /// Makes the ids of a removed workspace's groups unknown again.
    pub(crate) fn forget(&mut self, ids: &[GroupId]) {
        for id in ids {
            self.by_id.remove(id);
        }
    }

    pub(crate) fn get_mut(&mut self, group_idx: GroupIdx) -> Option<&mut Group> {
        self.groups.get_mut(group_idx)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupIdx, &Group)> {
        self.groups.iter()
    }

    /// All groups except the first `skipped`.
    pub(crate) fn iter_mut_from(&mut self, skipped: usize) -> impl Iterator<Item = (GroupIdx, &mut Group)> {
        self.groups.iter_mut_from(skipped)
    }

    /// Discards the state of these realms' groups.
    pub(crate) fn reset_realms(&mut self, realms: &[RealmIdx], now: MonoTime) {
        for &group_idx in realms
            .iter()
            .filter_map(|realm| self.by_realm.get(realm))
            .flatten()
        {
            let group = &mut self.groups[group_idx];
            self.cache_sizes.clear(group_idx, &mut group.cached_handshakes);
            *group = Group::new(group.id, group.realm, now);
        }
    }

    /// The memory of all groups' [cached handshakes](super::handshake_cache).
    pub(crate) fn handshake_bytes(&self) -> usize {
        self.cache_sizes.total()
    }

    /// Caches a durable handshake if all earlier ones are cached, and keeps all groups together within `bytes_max`.
    pub(crate) fn cache_handshake(&mut self, group: GroupIdx, seq: u64, message: &[u8], bytes_max: usize) {
        self.cache_sizes
            .push(group, &mut self.groups[group].cached_handshakes, seq, message);
        self.shrink_handshakes(bytes_max);
    }

    /// Evicts handshakes of the groups that have cached most, until at most `bytes_max` are left.
    pub(crate) fn shrink_handshakes(&mut self, bytes_max: usize) {
        while self.cache_sizes.total() > bytes_max
            && let Some(group) = self.cache_sizes.largest()
        {
            self.cache_sizes
                .pop(group, &mut self.groups[group].cached_handshakes);
        }
    }

    pub(crate) fn evict_unused_handshakes(&mut self, group: GroupIdx, now: MonoTime) {
        let cached = &mut self.groups[group].cached_handshakes;
        if cached.is_unused(now) {
            self.cache_sizes.clear(group, cached);
        }
    }
}

impl Index<GroupIdx> for GroupTable {
    type Output = Group;

    #[inline]
    fn index(&self, group_idx: GroupIdx) -> &Self::Output {
        &self.groups[group_idx]
    }
}

impl IndexMut<GroupIdx> for GroupTable {
    #[inline]
    fn index_mut(&mut self, group_idx: GroupIdx) -> &mut Self::Output {
        &mut self.groups[group_idx]
    }
}
