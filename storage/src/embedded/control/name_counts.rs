//! How many invite tokens, wrap tags and push handles each realm owns.
//!
//! The directory is ordered by name, so finding a realm's entries means reading everybody's. The counts spare the removal
//! of a realm that search. They are made when they are first needed, and from then on follow each commit.

use crate::control::DirectoryKind;
use crate::embedded::layout::tables::{self, Tables, read_failed};
use crate::store::UNLISTED_KINDS;
use crate::{RealmId, StoreError};
use bytes::Bytes;
use fjall::Readable;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The number of names of each realm that has any.
#[derive(Default)]
pub(super) struct Counts(HashMap<RealmId, i64>);

impl Counts {
    /// Counts the names that a commit group claims and releases. `writes` must not be in `tables` yet.
    pub(super) fn follow(
        &mut self,
        tables: &Tables,
        writes: &HashMap<Vec<u8>, Option<Bytes>>,
    ) -> Result<(), StoreError> {
        for (key, value) in writes {
            let is_of = |kind: DirectoryKind| key.starts_with(&tables::directory_prefix(kind));
            if !UNLISTED_KINDS.into_iter().any(is_of) {
                continue;
            }
            if let Some(former) = tables.get(key)? {
                self.add(owner_in(&former)?, -1);
            }
            if let Some(value) = value {
                self.add(owner_in(value)?, 1);
            }
        }
        Ok(())
    }

    fn add(&mut self, owner: RealmId, change: i64) {
        let count = self.0.remove(&owner).unwrap_or(0) + change;
        if count != 0 {
            self.0.insert(owner, count);
        }
    }
}

/// The [`Counts`] of a control store, shared between its committer and those who ask.
#[derive(Default)]
pub(super) struct NameCounts {
    /// `None` before the first question, and after a failure. While the directory is being read, it holds only the
    /// changes since that began.
    counts: Mutex<Option<Counts>>,
    /// Whether the last reading of the directory has come to its end. Its lock is held during each question.
    is_complete: Mutex<bool>,
}

impl NameCounts {
    /// Locks the counts. The committer holds the lock until its group is visible, so that each write is either in the
    /// snapshot that is counted, or among the changes since.
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Counts>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether `realm` owns any such name. The first call reads them all, while commits go on.
    pub(super) fn owns_any(&self, tables: &Tables, realm: &RealmId) -> Result<bool, StoreError> {
        let mut is_complete = self.is_complete.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_complete || self.lock().is_none() {
            *is_complete = false;
            self.count(tables)?;
            *is_complete = true;
        }

        let counts = self.lock();
        Ok(counts.as_ref().ok_or(StoreError::Unknown)?.0.contains_key(realm))
    }

    /// Counts all names, without holding up the committer meanwhile.
    fn count(&self, tables: &Tables) -> Result<(), StoreError> {
        // From here on, the committer collects in the empty counts what the snapshot lacks.
        let snapshot = {
            let mut counts = self.lock();
            *counts = Some(Counts::default());
            tables.db.snapshot()
        };

        let mut total = Counts::default();
        for kind in UNLISTED_KINDS {
            for item in snapshot.prefix(&tables.control, tables::directory_prefix(kind)) {
                let (_, entry) = item.into_inner().map_err(|e| read_failed(&e))?;
                total.add(owner_in(&entry.into())?, 1);
            }
        }

        // A failed commit has discarded the changes, and then the total is of no use either.
        let mut counts = self.lock();
        let Some(changes) = counts.take() else {
            return Ok(());
        };
        for (owner, change) in changes.0 {
            total.add(owner, change);
        }
        *counts = Some(total);
        Ok(())
    }
}

fn owner_in(entry: &Bytes) -> Result<RealmId, StoreError> {
    tables::directory_entry(entry).map(|(owner, _)| owner)
}
