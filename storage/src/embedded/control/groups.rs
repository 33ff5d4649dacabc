//! The group ids of each realm, in memory, so that listing one realm's does not read the whole directory.
//!
//! An id is noted before it is claimed in the directory, and is never removed. A list may therefore hold ids that its
//! realm does not own, so callers look each one up in the directory.

use crate::RealmId;
use crate::control::{DirectoryEntry, DirectoryKey, DirectoryKind};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

#[derive(Default)]
pub(crate) struct Groups {
    by_owner: Mutex<HashMap<RealmId, Vec<Box<[u8]>>>>,
    /// Whether `fill` has added the group ids that the directory already held when the store was opened.
    is_filled: AtomicBool,
}

impl Groups {
    /// Adds the group ids among these directory keys to the list of `owner`.
    pub(crate) fn note<'a>(&self, owner: &RealmId, keys: impl IntoIterator<Item = &'a DirectoryKey>) {
        for key in keys.into_iter().filter(|key| key.kind == DirectoryKind::Group) {
            let mut by_owner = self.by_owner.lock().unwrap_or_else(PoisonError::into_inner);
            by_owner
                .entry(owner.clone())
                .or_default()
                .push(key.name[..].into());
        }
    }

    /// Adds the group ids that the directory already holds. `all` must be all of its group entries. Only the first call
    /// has an effect.
    pub(crate) fn fill(&self, all: &[DirectoryEntry]) {
        if !self.is_filled.load(Ordering::Acquire) {
            for entry in all {
                self.note(&entry.realm, [&entry.key]);
            }
            self.is_filled.store(true, Ordering::Release);
        }
    }

    /// The group ids that were recorded for `owner`. A claim may have failed or been released since, so the caller must
    /// look each id up in the directory. Returns `None` before [`Self::fill`].
    pub(crate) fn candidates(&self, owner: &RealmId) -> Option<Vec<DirectoryKey>> {
        if !self.is_filled.load(Ordering::Acquire) {
            return None;
        }
        let mut by_owner = self.by_owner.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(names) = by_owner.get_mut(owner) else {
            return Some(Vec::new());
        };

        names.sort_unstable();
        names.dedup();
        let key = |name: &[u8]| DirectoryKey {
            kind: DirectoryKind::Group,
            name: name.into(),
        };
        Some(names.iter().map(|name| key(name)).collect())
    }
}
