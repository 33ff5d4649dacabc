//! A map from names to the realms that own them, which can also list one realm's names without visiting the others.

use drover_storage::RealmId;
use hashbrown::{HashMap, HashSet};
use std::hash::Hash;

/// The owner of each name of one kind, such as group ids.
pub(super) struct Owners<Name> {
    by_name: HashMap<Name, RealmId>,
    by_owner: HashMap<RealmId, HashSet<Name>>,
}

impl<Name> Default for Owners<Name> {
    fn default() -> Self {
        Self {
            by_name: HashMap::new(),
            by_owner: HashMap::new(),
        }
    }
}

impl<Name: Copy + Eq + Hash> Owners<Name> {
    pub(super) fn get(&self, name: &Name) -> Option<&RealmId> {
        self.by_name.get(name)
    }

    /// Gives the name to `owner`, and takes it from any former one.
    pub(super) fn insert(&mut self, name: Name, owner: RealmId) {
        self.remove(&name);
        self.by_owner.entry(owner.clone()).or_default().insert(name);
        self.by_name.insert(name, owner);
    }

    pub(super) fn remove(&mut self, name: &Name) {
        if let Some(owner) = self.by_name.remove(name)
            && let Some(names) = self.by_owner.get_mut(&owner)
        {
            names.remove(name);
            if names.is_empty() {
                self.by_owner.remove(&owner);
            }
        }
    }

    /// Removes and returns the names of `owner` for which `is_taken` returns true.
    pub(super) fn take_from(&mut self, owner: &RealmId, is_taken: impl Fn(&Name) -> bool) -> Vec<Name> {
        let taken = Vec::from_iter(self.names_of(owner).filter(is_taken));
        for name in &taken {
            self.remove(name);
        }
        taken
    }

    /// The names of `owner`, in no order.
    pub(super) fn names_of(&self, owner: &RealmId) -> impl Iterator<Item = Name> {
        self.by_owner.get(owner).into_iter().flatten().copied()
    }

    pub(super) fn count_of(&self, owner: &RealmId) -> usize {
        self.by_owner.get(owner).map_or(0, HashSet::len)
    }

    /// The realms that own any name.
    pub(super) fn realms(&self) -> impl Iterator<Item = &RealmId> {
        self.by_owner.keys()
    }
}
