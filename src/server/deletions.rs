//! Notes the requests to delete a workspace, so that its removal need not look through all the others.

use drover_engine::weald::bootstrap::realm_key;
use drover_storage::control::{DirectoryEntry, Names};
use drover_storage::{RealmId, Store, StoreError, wait};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Which workspaces may be marked for deletion.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    All,
    Requested,
}

/// The workspaces whose deletion has been requested of this node, and which may still exist.
#[derive(Default)]
pub(super) struct Deletions {
    requested: Mutex<BTreeSet<RealmId>>,
    /// Wakes the task that removes them.
    pub(super) wake: tokio::sync::Notify,
}

impl Deletions {
    pub(super) fn request(&self, realm: &RealmId) {
        self.requested().insert(realm.clone());
        self.wake.notify_one();
    }

    /// The directory entries of the workspaces in `scope`. Blocks.
    pub(super) fn candidates(
        &self,
        store: &dyn Store,
        scope: Scope,
    ) -> Result<Vec<DirectoryEntry>, StoreError> {
        if let Scope::All = scope {
            return wait(|done| store.names(Names::Realms, done));
        }

        let requested = std::mem::take(&mut *self.requested());
        let found = wait(|done| store.lookup(requested.iter().map(realm_key).collect(), done))?;
        let entries = Vec::from_iter(found.into_iter().flatten());
        // The mark of a request that has timed out may still be committed, so a workspace stays noted until it is gone.
        self.requested()
            .extend(entries.iter().map(|entry| entry.realm.clone()));
        Ok(entries)
    }

    fn requested(&self) -> MutexGuard<'_, BTreeSet<RealmId>> {
        self.requested.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
