//! Maps groups and invite tokens to the realms that own them. The maps are shared by all shards. No hot path reads them
//! after admission (docs/internals/architecture.md).
//!
//! It also holds what must be readable from outside a realm's shard: the list of workspaces, their *founders* (devices
//! with a seat on the bootstrap invite), *handoffs* (that invite, encrypted for the operator) and frozen groups, and the
//! process's object store and table of calls.
//!
//! On the embedded store the maps of groups, tokens and workspaces are complete: they are loaded at start, and updated
//! whenever a realm registers a name. On a shared store, which other nodes write to as well, they are only a cache of
//! groups and workspaces. A name that is missing may still exist, and one that is found may belong to a removed
//! workspace, which the owning node then detects. A workspace's groups, handoff, founders and frozen groups are exact
//! on such a store only while the workspace is loaded.

mod blocking;

use super::bootstrap::FIRST_WORKSPACE;
use super::disk::DiskRoom;
use super::figures::Cached;
pub use super::group::IndexCounts;
use super::names::{is_placeholder, placeholder};
use super::object_store::Blobs;
use super::owners::Owners;
use super::records::Handoff;
use drover_media::CallTable;
use drover_media::time::WallTime;
use drover_storage::cluster::{Slot, SlotSet};
use drover_storage::control::{DirectoryEntry, DirectoryKind};
use drover_storage::ids::IdFiles;
use drover_storage::{Generation, RealmId};
use drover_wire::id::{EntryHash, GroupId, PublicKey, Salt, Token};
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

/// A workspace that has no access set yet, and who is founding it.
#[derive(Clone, Debug)]
struct Unfounded {
    realm: RealmId,
    salt: Salt,
    /// The devices that hold an unused seat on the bootstrap invite, each with the seat's expiry.
    founders: HashMap<EntryHash, WallTime>,
}

#[derive(Default)]
struct Maps {
    blobs: Option<Arc<Blobs>>,
    groups: Owners<GroupId>,
    tokens: Owners<Token>,
    /// Only the workspaces that somebody has begun to found, since each load of a workspace searches this list.
    unfounded: Vec<Unfounded>,
    /// The workspaces, each with the figures that were last read from the store for the operator's list of workspaces.
    realms: BTreeMap<RealmId, Option<Cached>>,
    /// See [`Directory::realms_version`].
    realms_version: u64,
    /// The workspace that the relay created at its first start.
    first: Option<RealmId>,
    /// Sealed bootstrap invites of workspaces nobody has founded yet.
    handoffs: HashMap<RealmId, Arc<Handoff>>,
    /// The frozen groups of each workspace that has been loaded, and not dropped or stopped since.
    frozen: HashMap<RealmId, Vec<GroupId>>,
    /// For each slot, the highest generation that a shard was serving when it gave up one of the slot's workspaces.
    stopped: HashMap<Slot, Generation>,
}

impl Maps {
    fn add_realm(&mut self, realm: &RealmId, first: bool) {
        self.realms.entry(realm.clone()).or_insert_with(|| {
            self.realms_version += 1;
            None
        });
        if first {
            self.first = Some(realm.clone());
        }
    }

    fn remove_realm(&mut self, realm: &RealmId) {
        if self.realms.remove(realm).is_some() {
            self.realms_version += 1;
        }
        self.first.take_if(|first| first == realm);
    }
}

/// Tells all shards which workspaces exist, and which of them owns a group or an invite token. The methods that take a
/// [`Store`](drover_storage::Store) can block on it, so a shard must not call them. All others are short and may be called from any shard.
#[derive(Default)]
pub struct Directory {
    maps: RwLock<Maps>,
    /// The process's open calls. They exist only in memory.
    calls: Arc<CallTable>,
    /// The bytes of memory that the stream indexes of all shards use.
    index_bytes: AtomicUsize,
    /// The bytes of memory that the cached handshakes of all shards use.
    handshake_bytes: AtomicUsize,
    pub(crate) index_counts: IndexCounts,
    /// Where the ids of long streams are kept. Without id files, they all stay in memory.
    pub(crate) id_files: OnceLock<IdFiles>,
    /// How much the store and the blob folder can still write.
    pub(crate) disk_room: DiskRoom,
    /// See [`Self::shared`].
    is_shared: bool,
}

impl Directory {
    /// An empty directory for a store that other processes write to. The shards fill it on demand, as a cache.
    pub fn shared() -> Self {
        Self {
            is_shared: true,
            ..Self::default()
        }
    }

    /// Whether this directory was made by [`Self::shared`].
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// A number that rises whenever [`Self::realms`] changes, and whenever this node creates a workspace.
    pub fn realms_version(&self) -> u64 {
        self.read(|m| m.realms_version)
    }

    /// The first `max` of [`Self::realms`] that sort after `after` and for which `is_wanted` returns true.
    pub fn realms_after(
        &self,
        after: &RealmId,
        max: usize,
        is_wanted: impl Fn(&RealmId) -> bool,
    ) -> Vec<RealmId> {
        self.read(|m| {
            let later = m
                .realms
                .range((Excluded(after), Unbounded))
                .map(|(realm, _)| realm);
            later
                .filter(|realm| is_wanted(realm))
                .take(max)
                .cloned()
                .collect()
        })
    }

    /// Applies `map` to the first `max` workspaces that sort after `after`, and to their cached figures.
    pub(crate) fn cached_after<T>(
        &self,
        after: &RealmId,
        max: usize,
        map: impl Fn(&RealmId, Option<Cached>) -> T,
    ) -> Vec<T> {
        let mut mapped = Vec::with_capacity(max);
        self.read(|m| {
            let later = m.realms.range((Excluded(after), Unbounded)).take(max);
            mapped.extend(later.map(|(realm, cached)| map(realm, *cached)));
        });
        mapped
    }

    pub(crate) fn cached(&self, realm: &RealmId) -> Option<Cached> {
        self.read(|m| *m.realms.get(realm)?)
    }

    /// Caches the figures that were read from the store for a workspace. Does nothing if the workspace has been
    /// removed.
    pub(crate) fn cache(&self, realm: &RealmId, cached: Cached) {
        self.write(|m| {
            if let Some(place) = m.realms.get_mut(realm) {
                *place = Some(cached);
            }
        });
    }

    /// Replaces the realm's cached groups by `entries`, which were read from a shared store. Returns the cached groups
    /// that are not among them; those belonged to an earlier workspace of the same name.
    pub(crate) fn set_groups(&self, realm: &RealmId, entries: &[DirectoryEntry]) -> Vec<GroupId> {
        self.learn(entries);
        let kept: HashSet<&[u8]> = entries.iter().map(|entry| &entry.key.name[..]).collect();
        self.write(|m| m.groups.take_from(realm, |group| !kept.contains(&group.0[..])))
    }

    /// Forgets a workspace that has been removed, and returns what were its groups.
    pub(crate) fn removed(&self, realm: &RealmId) -> Vec<GroupId> {
        self.set_founders(realm, None);
        self.set_handoff(realm, None);
        self.set_frozen_groups(realm, None);

        let heir = (!self.is_shared).then(|| placeholder(realm));
        self.write(|m| {
            m.remove_realm(realm);
            m.tokens.take_from(realm, |_| true);
            let groups = m.groups.take_from(realm, |_| true);
            if let Some(heir) = heir {
                for group in &groups {
                    m.groups.insert(*group, heir.clone());
                }
            }
            groups
        })
    }

    /// Caches the groups and workspaces among these entries of the store.
    pub(crate) fn learn<'a>(&self, entries: impl IntoIterator<Item = &'a DirectoryEntry>) {
        for entry in entries {
            match (entry.key.kind, GroupId::from_slice(&entry.key.name)) {
                (DirectoryKind::Group, Some(group)) => self.claimed_group(group, &entry.realm),
                (DirectoryKind::Realm, _) => {
                    self.write(|m| m.add_realm(&entry.realm, &entry.value[..] == FIRST_WORKSPACE))
                }
                _ => {}
            }
        }
    }

    /// Forgets a workspace's founders, sealed bootstrap invite and frozen groups, because this node no longer serves it
    /// under `generation` and another node may change them. It records `generation`, so that [`Self::intact`] leaves
    /// out the workspace's slot.
    pub(crate) fn forget_state(&self, realm: &RealmId, generation: Generation) {
        self.write(|m| {
            let stopped = m.stopped.entry(Slot::of(realm)).or_insert(generation);
            *stopped = generation.max(*stopped);
        });
        self.set_founders(realm, None);
        self.set_handoff(realm, None);
        self.set_frozen_groups(realm, None);
    }

    /// Returns those of `slots` for which the directory has discarded no founders, handoffs or frozen groups. A slot is
    /// left out if [`Self::forget_state`] was called for one of its workspaces, under the generation that `slots` pairs
    /// it with or a later one.
    ///
    /// The caller cannot tell this from its own view of the cluster, because another shard may have learned earlier
    /// that this node no longer serves the slot.
    pub(crate) fn intact(&self, slots: impl Iterator<Item = (Slot, Generation)>) -> SlotSet {
        let mut intact = SlotSet::default();
        self.read(|m| {
            let slots = slots.filter(|(slot, generation)| m.stopped.get(slot) < Some(generation));
            intact.extend(slots.map(|(slot, _)| slot));
        });
        intact
    }

    /// Whether the workspace is among [`Self::realms`].
    pub(crate) fn has_realm(&self, realm: &RealmId) -> bool {
        self.read(|m| m.realms.contains_key(realm))
    }

    /// Whether the relay has a workspace other than `realm`. If not, `realm` need not leave a share of the relay's
    /// resources to others. On a shared store, a workspace is considered only once this node has seen its name or one
    /// of its groups.
    pub(crate) fn has_neighbours(&self, realm: &RealmId) -> bool {
        self.read(|m| {
            let mut known = m.realms.keys().chain(m.groups.realms());
            known.any(|other| other != realm && !is_placeholder(other))
        })
    }

    /// Gives the shards an object store. Without one, requests about objects get `retry/backpressure`.
    pub fn attach_blobs(&self, blobs: Blobs) {
        self.write(|maps| maps.blobs = Some(Arc::new(blobs)));
    }

    /// The object store that [`Self::attach_blobs`] was given.
    pub fn blobs(&self) -> Option<Arc<Blobs>> {
        self.read(|maps| maps.blobs.clone())
    }

    /// A workspace's groups that a retention conflict has frozen, ascending. `None` if they are not known: before the
    /// workspace is first loaded or [read](Self::read_frozen_groups), and after its state was discarded or this node
    /// stopped serving it, until it is loaded again. Unloading an unused workspace keeps the list.
    pub fn frozen_groups(&self, realm: &RealmId) -> Option<Vec<GroupId>> {
        self.read(|m| m.frozen.get(realm).cloned())
    }

    /// The [`Self::frozen_groups`] of all workspaces for which they are known, ascending.
    pub fn all_frozen_groups(&self) -> Vec<GroupId> {
        let mut all: Vec<_> = self.read(|m| m.frozen.values().flatten().copied().collect());
        all.sort_unstable();
        all
    }

    /// Records what [`Self::frozen_groups`] returns.
    pub(crate) fn set_frozen_groups(&self, realm: &RealmId, groups: Option<Vec<GroupId>>) {
        self.write(|m| match groups {
            Some(groups) => m.frozen.insert(realm.clone(), groups),
            None => m.frozen.remove(realm),
        });
    }

    /// The memory of all shards' stream indexes and cached handshakes. Each shard counts its own at least every ten
    /// seconds.
    pub fn index_bytes(&self) -> usize {
        self.index_bytes_without_handshakes() + self.handshake_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn index_bytes_without_handshakes(&self) -> usize {
        self.index_bytes.load(Ordering::Relaxed)
    }

    /// Updates [`Self::index_bytes`] for a shard whose cached handshakes have changed in size from `before` to `now`.
    pub(crate) fn count_handshake_bytes(&self, before: usize, now: usize) {
        self.handshake_bytes
            .fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Updates [`Self::index_bytes`] for a shard whose indexes have changed in size from `before` to `now`.
    pub(crate) fn count_index_bytes(&self, before: usize, now: usize) {
        self.index_bytes
            .fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// The open calls of the process.
    pub fn calls(&self) -> &Arc<CallTable> {
        &self.calls
    }

    /// Every workspace of this relay, ascending. On a shared store, those that this node has seen.
    pub fn realms(&self) -> Vec<RealmId> {
        self.read(|m| m.realms.keys().cloned().collect())
    }

    /// The workspace that the relay created at its first start, if any. Its id was stored then, so a later change of
    /// the relay's host name changes the invite links, but not this id.
    pub fn first(&self) -> Option<RealmId> {
        self.read(|m| m.first.clone())
    }

    /// The sealed bootstrap invite of a workspace that nobody has founded yet; it may have expired.
    pub fn handoff(&self, realm: &RealmId) -> Option<Arc<Handoff>> {
        self.read(|m| m.handoffs.get(realm).cloned())
    }

    /// Like [`Self::handoff`], by the genesis key's fingerprint in lower-case hex.
    pub fn handoff_of(&self, fingerprint: &str) -> Option<Arc<Handoff>> {
        self.read(|m| {
            m.handoffs
                .values()
                .find(|handoff| handoff.fingerprint == fingerprint)
                .cloned()
        })
    }

    fn read<R>(&self, f: impl FnOnce(&Maps) -> R) -> R {
        f(&self
            .maps
            .read()
            .unwrap_or_else(std::sync::PoisonError::into_inner))
    }

    fn write<R>(&self, f: impl FnOnce(&mut Maps) -> R) -> R {
        f(&mut self
            .maps
            .write()
            .unwrap_or_else(std::sync::PoisonError::into_inner))
    }

    /// The workspace that owns a group.
    pub(crate) fn group(&self, group: &GroupId) -> Option<RealmId> {
        self.read(|m| m.groups.get(group).cloned())
    }

    /// The distinct owners of these groups, in order of first mention.
    pub(crate) fn owners(&self, groups: &[GroupId]) -> Vec<RealmId> {
        self.read(|m| {
            let mut owners: Vec<RealmId> = Vec::new();
            for realm in groups.iter().filter_map(|g| m.groups.get(g)) {
                if !owners.contains(realm) {
                    owners.push(realm.clone());
                }
            }
            owners
        })
    }

    /// The workspace whose invite has this token.
    pub(crate) fn token(&self, token: &Token) -> Option<RealmId> {
        self.read(|m| m.tokens.get(token).cloned())
    }

    /// Notes that the store has durably registered `group` to `realm`.
    ///
    /// The group ids of a removed workspace belong to a placeholder realm. On a shared store a placeholder's groups are
    /// not cached, because another node may give them to a workspace again.
    pub(crate) fn claimed_group(&self, group: GroupId, realm: &RealmId) {
        if self.is_shared && is_placeholder(realm) {
            return;
        }

        self.write(|m| m.groups.insert(group, realm.clone()));
    }

    /// Notes that the store has durably registered an invite token to `realm`. On a shared store it is not cached,
    /// because another node may release the token.
    pub(crate) fn claimed_token(&self, token: Token, realm: &RealmId) {
        if !self.is_shared {
            self.write(|m| m.tokens.insert(token, realm.clone()));
        }
    }

    /// Forgets invite tokens that have been deleted from the store's directory.
    pub(crate) fn released_tokens(&self, tokens: &HashSet<Token>) {
        self.write(|m| {
            for token in tokens {
                m.tokens.remove(token);
            }
        });
    }

    /// Notes that a workspace exists. `first` says whether it is the one that the relay created at its first start.
    pub(crate) fn claimed_realm(&self, realm: &RealmId, first: bool) {
        self.write(|m| {
            m.add_realm(realm, first);
            m.realms_version += 1;
        });
    }

    /// A workspace's groups, ascending.
    pub(crate) fn groups_of(&self, realm: &RealmId) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.read(|m| m.groups.names_of(realm).collect());
        groups.sort_unstable();
        groups
    }

    /// Sets a workspace's sealed bootstrap invite; `None` once it is redeemed or collected, or if there is none.
    pub(crate) fn set_handoff(&self, realm: &RealmId, handoff: Option<Arc<Handoff>>) {
        self.write(|m| match handoff {
            Some(handoff) => m.handoffs.insert(realm.clone(), handoff),
            None => m.handoffs.remove(realm),
        });
    }

    /// The number of groups that a workspace owns.
    pub(crate) fn group_count(&self, realm: &RealmId) -> usize {
        self.read(|m| m.groups.count_of(realm))
    }

    /// Sets the devices that may found a workspace, each with the expiry of its seat on the bootstrap invite, and the
    /// salt of their entry hashes. `None` once the workspace has an access set.
    pub(crate) fn set_founders(
        &self,
        realm: &RealmId,
        founders: Option<(Salt, HashMap<EntryHash, WallTime>)>,
    ) {
        self.write(|m| {
            m.unfounded.retain(|u| &u.realm != realm);
            if let Some((salt, founders)) = founders
                && !founders.is_empty()
            {
                m.unfounded.push(Unfounded {
                    realm: realm.clone(),
                    salt,
                    founders,
                });
            }
        });
    }

    /// The workspace this device is founding.
    pub(crate) fn founding(&self, device: &PublicKey, wall: WallTime) -> Option<RealmId> {
        self.read(|m| {
            m.unfounded
                .iter()
                .find(|u| {
                    u.founders
                        .get(&EntryHash::of(device, &u.salt))
                        .is_some_and(|&e| wall < e)
                })
                .map(|u| u.realm.clone())
        })
    }

    /// The number of [`Directory::realms`].
    pub fn realm_count(&self) -> usize {
        self.read(|m| m.realms.len())
    }

    /// Tells the shards how many more bytes the embedded store and the blob folder can write. `None` means that the
    /// number is not known, as for a database or a bucket.
    pub fn set_disk_room(&self, store_bytes: Option<u64>, object_bytes: Option<u64>) {
        self.disk_room.set(store_bytes, object_bytes);
    }

    /// If writes were refused at a workspace's share of the store's disk since the last call, returns the least free
    /// space with which one of them would have been accepted.
    pub fn take_disk_refusal(&self) -> Option<u64> {
        self.disk_room.refusals.take()
    }

    /// Gives the shards id files. Only the first call has an effect.
    pub fn set_id_files(&self, files: IdFiles) {
        self.id_files.get_or_init(|| files);
    }

    /// What the shards have counted about their indexes.
    pub fn index_counts(&self) -> &IndexCounts {
        &self.index_counts
    }
}
