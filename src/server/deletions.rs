//! Finds the workspaces that are marked for deletion, while listing all workspaces as rarely as possible.
//!
//! A node notes each request to delete a workspace. It can learn only from a listing what an earlier process or another
//! node has marked, so it lists once when it has gained slots.

use drover_engine::weald::bootstrap::realm_key;
use drover_engine::weald::removal::DELETING;
use drover_storage::control::{DirectoryEntry, Names};
use drover_storage::{Generation, RealmId, Store, StoreError, wait};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A node that has gained slots lists all workspaces once it has gained no further slot for this long, even if the
/// nodes' shares of the slots are still uneven. They can stay uneven for hours, since slots with calls do not move.
/// This time is longer than a node waits before it moves slots with connections.
const QUIET: Duration = Duration::from_secs(60);

/// Which workspaces are checked for a mark of deletion: all, or only those that have been noted.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    All,
    Requested,
}

/// The workspaces whose deletion has been requested of this node or found by a listing, and which may still exist.
#[derive(Default)]
pub(super) struct Deletions {
    requested: Mutex<BTreeSet<RealmId>>,
    /// Wakes the task that removes the marked workspaces.
    pub(super) wake: tokio::sync::Notify,
}

impl Deletions {
    pub(super) fn request(&self, realm: &RealmId) {
        self.requested().insert(realm.clone());
        self.wake.notify_one();
    }

    /// The directory entries of the workspaces in `scope` that are marked for deletion. Blocks.
    pub(super) fn marked(&self, store: &dyn Store, scope: Scope) -> Result<Vec<DirectoryEntry>, StoreError> {
        let mut entries = match scope {
            Scope::All => wait(|done| store.names(Names::Realms, done))?,
            Scope::Requested => self.look_up_requested(store)?,
        };
        entries.retain(|entry| entry.value == DELETING);

        // The marked workspaces are noted, so that a removal that fails can be continued without another listing.
        self.requested()
            .extend(entries.iter().map(|entry| entry.realm.clone()));
        Ok(entries)
    }

    /// The directory entries of the noted workspaces. Those that have none are forgotten.
    fn look_up_requested(&self, store: &dyn Store) -> Result<Vec<DirectoryEntry>, StoreError> {
        let requested = std::mem::take(&mut *self.requested());
        let found = wait(|done| store.lookup(requested.iter().map(realm_key).collect(), done));
        let found = found.inspect_err(|_| self.requested().extend(requested))?;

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

/// What the schedule of listings needs to know of the slots that a node serves.
#[derive(Clone, Copy)]
pub(super) struct Served {
    /// The highest generation among the served slots, if there are any. A newly gained slot has a higher generation
    /// than all slots that were gained before it.
    pub(super) newest: Option<Generation>,
    /// Whether every node has its share, so that no further slots are on their way.
    pub(super) is_even: bool,
}

/// Decides when all workspaces are listed. A node gains slots in many steps, and lists after the last.
#[derive(Default)]
pub(super) struct Listings {
    /// The highest generation that the node has served, and when it was first seen.
    gained: Option<(Generation, Instant)>,
    /// The highest generation that the node had served when its last successful listing began.
    listed: Option<Generation>,
}

impl Listings {
    /// Notes the slots that the node serves now, and returns whether a listing is due.
    pub(super) fn is_due(&mut self, served: Served, now: Instant) -> bool {
        if served.newest > self.newest_gained() {
            self.gained = served.newest.map(|generation| (generation, now));
        }

        let is_quiet = self.gained.is_some_and(|(_, at)| now >= at + QUIET);
        served.newest > self.listed && (served.is_even || is_quiet)
    }

    /// Notes the success of a listing that began after the last call of [`Self::is_due`].
    pub(super) fn note_listed(&mut self) {
        self.listed = self.newest_gained();
    }

    fn newest_gained(&self) -> Option<Generation> {
        self.gained.map(|(generation, _)| generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_follows_the_last_gain_even_if_the_shares_stay_uneven() {
        let start = Instant::now();
        let mut listings = Listings::default();
        let mut listed_at = Vec::new();
        for second in 0..400 {
            let (newest, is_even) = match second {
                // Idle slots arrive, then a hundred steps of busy ones, and the rest is held back by calls.
                0..30 => (1, false),
                30..130 => (second, false),
                130..300 => (130, false),
                300..310 => (131, true),
                // The newest slots are lost again.
                _ => (50, true),
            };
            let served = Served {
                newest: Some(Generation(newest)),
                is_even,
            };
            if listings.is_due(served, start + Duration::from_secs(second)) {
                listings.note_listed();
                listed_at.push(second);
            }
        }
        assert_eq!(listed_at, [190, 300]);
    }
}
