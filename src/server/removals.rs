//! Tells which deleted workspaces an erasure pass has covered.
//!
//! A workspace is *erased* once a whole pass has ended that began after its removal, which deletes its objects first.
//! Only the removals of this process need a time, since every pass of this process began after the earlier ones.

use super::last_bills;
use drover_engine::weald::bootstrap::realm_key;
use drover_storage::control::DirectoryKey;
use drover_storage::{RealmId, Store, StoreError};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The latest attempt to remove a workspace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Running,
    Ended(Instant),
}

/// The recent removals of this process, by their workspace's key in the directory.
#[derive(Default)]
pub(super) struct Removals(Mutex<HashMap<DirectoryKey, Attempt>>);

impl Removals {
    /// Awaits `removal`, an attempt to remove this workspace, and notes when it has ended.
    pub(super) async fn track<T>(&self, realm: &RealmId, removal: impl Future<Output = T>) -> T {
        self.attempts().insert(realm_key(realm), Attempt::Running);
        let outcome = removal.await;

        let now = Instant::now();
        let mut attempts = self.attempts();
        attempts.insert(realm_key(realm), Attempt::Ended(now));
        // A bill expires after this time, and so no longer needs the time of its removal.
        let kept = Duration::from_millis(last_bills::KEPT_MS);
        attempts.retain(|_, attempt| !matches!(attempt, Attempt::Ended(at) if now - *at > kept));
        outcome
    }

    /// The directory's keys of the workspaces that are being removed right now.
    pub(super) fn running(&self) -> Vec<DirectoryKey> {
        let attempts = self.attempts();
        let running = attempts
            .iter()
            .filter(|(_, attempt)| **attempt == Attempt::Running);
        running.map(|(key, _)| key.clone()).collect()
    }

    /// Notes the erasure in the bills of the workspaces that were removed before the store's last complete pass began.
    /// Blocks.
    pub(super) fn note_erased(&self, store: &dyn Store) -> Result<(), StoreError> {
        let Some(began) = store.erased_through() else {
            return Ok(());
        };
        let is_covered = |attempt: &Attempt| matches!(attempt, Attempt::Ended(at) if *at < began);

        last_bills::note_erased(store, &|key| self.attempts().get(key).is_none_or(is_covered))
    }

    fn attempts(&self) -> MutexGuard<'_, HashMap<DirectoryKey, Attempt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_storage::control::{ControlBatch, Write};
    use drover_storage::embedded::Embedded;
    use drover_storage::{Generation, wait};

    #[tokio::test]
    async fn only_a_pass_that_began_after_the_removal_counts() {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(&folder.path().join("store")).unwrap();
        let realm = RealmId("ws:gone".into());
        let bill = Write {
            key: realm_key(&realm).name,
            value: Some(format!(r#"{{"expires_ms":{},"document":{{}}}}"#, u64::MAX).into()),
        };
        let batch = ControlBatch {
            writes: vec![bill],
            ..ControlBatch::default()
        };
        let partition = last_bills::bills_partition(&realm);
        wait(|done| store.commit(partition, Generation::FIRST, batch, done)).unwrap();

        let removals = Removals::default();
        let is_erased = || {
            removals.note_erased(&store).unwrap();
            last_bills::find(&store, &realm).unwrap().unwrap()["erased"].is_u64()
        };
        assert!(!is_erased(), "no pass has run");

        let overtaken = async {
            store.erase().unwrap();
            assert!(!is_erased(), "the removal is running");
        };
        removals.track(&realm, overtaken).await;
        assert!(!is_erased(), "the pass began too early");

        store.erase().unwrap();
        assert!(is_erased());
    }
}
