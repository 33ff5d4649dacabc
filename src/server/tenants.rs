//! The upkeep of workspaces on a running relay (docs/reference/hosting.md): a background task that has their usage
//! totals saved, and removes the workspaces that are marked for deletion.
//!
//! The task hears of each request to delete one, and looks through all workspaces at the start and when it has gained slots.
//! It removes those that this node serves, one at a time, and rests between the steps. It also keeps trying to give the
//! store an [identity](super::identity), if the start could not.

use super::deletions::{Deletions, Listings, Scope, Served};
use super::last_bills::{self, LastImport};
use super::running::{Running, TIMEOUT};
use crate::protocols::weald::blob::removal::delete_objects;
use crate::protocols::weald::inspect;
use drover_backends::objects::cause;
use drover_common::pace::{Pace, Pacer};
use drover_common::process::threads::needed_task;
use drover_engine::core::EngineMessage;
use drover_engine::weald::removal::{self, Removal};
use drover_engine::weald::tenant::{Refused, Request, State, Tenant};
use drover_storage::cluster::{Owner, Slot};
use drover_storage::control::DirectoryEntry;
use drover_storage::{Generation, RealmId, StoreError};
use futures_util::future::join_all;
use serde_json::Value;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

/// The interval between saves of the workspaces' usage totals. It is chosen so that a crash loses at most a minute of
/// usage, even if one save is slow or fails.
const SAVE: Duration = Duration::from_secs(25);
/// How often a node looks for new slots in the cluster's map, which it has in memory.
const WATCH: Duration = Duration::from_secs(1);
/// The wait before a failed removal of a workspace, or a failed write of the store's identity, is tried again.
const AGAIN: Duration = Duration::from_secs(5);

impl Running {
    /// Begins the deletion of a workspace that this node serves, and returns its JSON document with the final usage
    /// totals.
    ///
    /// # Errors
    /// See [`Refused`].
    pub(crate) async fn delete(&self, realm: &RealmId) -> Result<Value, Refused> {
        let _removal = WakeOnDrop {
            deletions: &self.deletions,
            realm,
        };
        let tenant = self.ask(realm, Request::Delete).await?;
        // A failure to store the final totals is ignored, because a full disk must not keep the operator from deleting.
        // The background removal tries again to store them.
        let keeping = async { self.keep_bill(&tenant, self.last_import(realm).await.ok()?).await };
        let kept = tokio::time::timeout(TIMEOUT, keeping).await.ok().flatten();
        Ok(kept.unwrap_or_else(|| inspect::document(&tenant)))
    }

    async fn last_import(&self, realm: &RealmId) -> anyhow::Result<LastImport> {
        let store = self.store.clone();
        let realm = realm.clone();
        Ok(spawn_blocking(move || LastImport::read(&*store, &realm)).await??)
    }

    /// Saves the last bill of a workspace that is being deleted in the store, and returns it. The bill is the JSON that
    /// the operator's routes show for the workspace, with its final usage totals. `None` if it could not be saved.
    async fn keep_bill(&self, tenant: &Tenant, last_import: LastImport) -> Option<Value> {
        let store = self.store.clone();
        let tenant = tenant.clone();
        spawn_blocking(move || last_bills::keep(&*store, &tenant, last_import))
            .await
            .ok()?
            .ok()
    }

    /// The JSON document, with the final usage totals, of a deleted workspace. `None` if there is none or it has
    /// expired.
    ///
    /// # Errors
    /// When the store does not answer.
    pub(crate) async fn last_bill(&self, realm: &RealmId) -> anyhow::Result<Option<Value>> {
        let store = self.store.clone();
        let realm = realm.clone();
        Ok(spawn_blocking(move || last_bills::find(&*store, &realm)).await??)
    }

    /// Saves the usage totals that this node has counted so far, so that a copy of the store includes them. Returns
    /// whether that has worked. Callers make the copy even if not, since a relay whose disk is full needs a copy most.
    pub(crate) async fn save_totals(&self) -> bool {
        let is_saved = self.save_totals_within(TIMEOUT).await;
        if !is_saved {
            tracing::warn!("the latest usage could not be saved, so a copy of the store lacks it");
        }
        is_saved
    }

    /// Has every shard save the usage totals that it has counted so far. Returns whether all have done so within
    /// `timeout`.
    pub(super) async fn save_totals_within(&self, timeout: Duration) -> bool {
        if self.media.get().is_none() {
            return true;
        }
        let save = |shard| {
            self.post(timeout, move |reply| {
                (shard, EngineMessage::save_totals(Some(reply)))
            })
        };
        let saved = join_all((0..self.config.shards()).map(save)).await;
        saved.iter().all(|saved| matches!(saved, Ok(true)))
    }

    /// The reason why this relay cannot delete workspaces, or `None` if it can.
    pub(crate) fn why_no_deletion(&self) -> Option<&'static str> {
        if !self.writes() {
            Some("the relay is read-only, and deletes nothing")
        } else if !self.may_delete_objects() {
            Some("another relay runs on this data folder, so this one deletes no media objects")
        } else {
            None
        }
    }

    /// The version of the cluster's map, as this node knows it.
    pub(super) fn map_version(&self) -> Option<u64> {
        Some(self.member.as_ref()?.node.view()?.map.version)
    }

    /// The slots that this node serves. A relay on the embedded store serves all from its start.
    fn served(&self) -> Served {
        let Some(member) = &self.member else {
            return Served {
                newest: Some(Generation::FIRST),
                is_even: true,
            };
        };

        let view = member.node.view();
        let generations = Slot::all().filter_map(|slot| match view.as_ref()?.owner(slot) {
            Owner::Here(generation) => Some(generation),
            _ => None,
        });
        Served {
            newest: generations.max(),
            is_even: view.as_ref().is_some_and(|view| member.node.is_even(view)),
        }
    }

    /// The generation under which this node serves the realm.
    pub(super) fn generation(&self, realm: &RealmId) -> Option<Generation> {
        match &self.member {
            None => Some(Generation::FIRST),
            Some(member) => match member.node.view()?.owner(Slot::of(realm)) {
                Owner::Here(generation) => Some(generation),
                _ => None,
            },
        }
    }
}

/// Wakes the task that removes deleted workspaces when it is dropped. The task is thus woken even if the request to
/// delete fails or its client hangs up, since the mark for deletion may have been committed all the same.
struct WakeOnDrop<'a> {
    deletions: &'a Deletions,
    realm: &'a RealmId,
}

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        self.deletions.request(self.realm);
    }
}

/// The background task that saves usage totals and removes deleted workspaces. If the start could not write the random
/// id by which backups recognise the store, the task retries that too. Dropping this aborts it.
pub(super) struct Upkeep(JoinHandle<()>);

impl Upkeep {
    pub(super) fn start(running: Arc<Running>) -> Self {
        Self(tokio::spawn(needed_task("upkeep", async move {
            let identify = async {
                while !super::identity::establish(&running).await {
                    sleep(AGAIN).await;
                }
                std::future::pending().await
            };
            // `media` is set only if Weald is served, and without Weald there are no workspaces to look after.
            let has_tenants = running.media.get().is_some();
            tokio::select! {
                () = identify => {}
                () = save_totals(&running), if has_tenants => {}
                () = super::erasure::watch_passes(&running), if has_tenants => {}
                () = finish_deletions(&running), if has_tenants => {}
                () = running.deletions.wake.notified(), if !has_tenants => {}
            }
        })))
    }

    /// Wakes the task of a stopping relay, and waits up to `timeout` for it to end and so release the store.
    pub(super) async fn stop(mut self, running: &Running, timeout: Duration) {
        running.deletions.wake.notify_one();
        let _ = tokio::time::timeout(timeout, &mut self.0).await;
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn save_totals(running: &Running) {
    loop {
        for shard in 0..running.config.shards() {
            running.with_relay(|relay| relay.post(shard, EngineMessage::save_totals(None)));
        }
        sleep(SAVE).await;
    }
}

/// Removes the workspaces that are marked for deletion, until the relay stops. It looks for them again after a failure,
/// a gain of slots, or a request to delete one.
async fn finish_deletions(running: &Arc<Running>) {
    let mut listings = Listings::default();
    while !running.is_stopping() {
        let mut is_done = false;
        if running.why_no_deletion().is_none()
            && let Some(marked) = find_marked(running, &mut listings).await
        {
            is_done = remove_served(running, &marked).await;
        }

        let is_due = async {
            if !is_done {
                sleep(AGAIN).await;
                return;
            }
            while !listings.is_due(running.served(), Instant::now()) {
                match running.member {
                    Some(_) => sleep(WATCH).await,
                    None => std::future::pending().await,
                }
            }
        };
        tokio::select! {
            () = is_due => {}
            () = running.deletions.wake.notified() => {}
        }
    }
}

/// The workspaces that this node knows to be marked for deletion, after a listing if one is due. `None` if the store
/// has failed.
async fn find_marked(running: &Arc<Running>, listings: &mut Listings) -> Option<Vec<DirectoryEntry>> {
    let must_list = listings.is_due(running.served(), Instant::now());
    let scope = if must_list { Scope::All } else { Scope::Requested };

    let relay = running.clone();
    let Ok(Ok(marked)) = spawn_blocking(move || relay.deletions.marked(&*relay.store, scope)).await else {
        return None;
    };
    if must_list {
        listings.note_listed();
    }
    Some(marked)
}

/// Removes those of the `marked` workspaces that this node serves. Returns whether none is left.
async fn remove_served(running: &Arc<Running>, marked: &[DirectoryEntry]) -> bool {
    let mut is_done = true;
    for entry in marked {
        if running.generation(&entry.realm).is_none() {
            continue;
        }
        let removal = remove(running, &entry.realm);
        match running.removals.track(&entry.realm, removal).await {
            Ok(()) => tracing::info!("a workspace was removed"),
            Err(_) if running.is_stopping() => return false,
            Err(error) => {
                tracing::warn!(%error, "the removal of a workspace was interrupted, and will be continued");
                is_done = false;
            }
        }
    }
    is_done
}

/// Removes a workspace that is marked for deletion: stores its final usage totals, clears its data, and then frees its
/// name.
async fn remove(running: &Arc<Running>, realm: &RealmId) -> anyhow::Result<()> {
    let tenant = running.ask(realm, Request::Show).await?;
    anyhow::ensure!(
        tenant.state() == State::Deleting,
        "its name is marked, but its state is not"
    );

    // This is read only once, since the second attempt to keep the bill comes after its record is cleared.
    let last_import = running.last_import(realm).await?;
    let is_kept = running.keep_bill(&tenant, last_import).await.is_some();
    let relay = running.clone();
    let id = realm.clone();
    let generation = tenant.generation;
    spawn_blocking(move || clear(&relay, &id, generation)).await??;
    if !is_kept && running.keep_bill(&tenant, last_import).await.is_none() {
        tracing::warn!("the final usage of a deleted workspace could not be stored; the audit log has it");
    }

    running.ask(realm, Request::Free).await?;
    running.with_relay(|relay| relay.causes().forget_tenant(realm));
    Ok(())
}

/// Deletes the objects and records of a workspace that is marked for deletion. Blocks.
fn clear(running: &Running, realm: &RealmId, generation: Generation) -> anyhow::Result<()> {
    let pacer = Pacer::new(|| Pace::beside(!running.is_idle()));
    let pause = || {
        pacer.pause();
        let goes_on = !running.is_stopping() && running.generation(realm) == Some(generation);
        if goes_on {
            Ok(())
        } else {
            Err(StoreError::NotCommitted)
        }
    };

    let store = &*running.store;
    if let Some(media) = running.media.get() {
        let uploads = removal::uploads(store, realm)?;
        delete_objects(&media.objects, realm, &uploads, &|| {
            pause().map_err(io::Error::other)
        })
        .map_err(|error| anyhow::anyhow!("the object store: {}", cause(&error)))?;
    }

    let removal = Removal {
        store,
        realm,
        generation,
        pause: &pause,
        deletes_ranges: running.config.store_deletes_ranges(),
    };
    removal.clear()?;
    // The workspace may still own directory entries that none of its records mention. Only the embedded store
    // can tell without reading the whole directory, which is too slow on a database.
    if !running.directory.is_shared() {
        removal.release_strays()?;
    }
    Ok(())
}
