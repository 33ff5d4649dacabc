//! Tenants on a running relay (docs/hosting.md): the operator's orders, and the background task that has their totals
//! saved and removes those that are being deleted.
//!
//! The task looks for such workspaces at the start, after an order to delete one, and whenever the cluster's map changes.
//! It removes those that this node serves, one at a time, and rests between the steps. It also keeps trying to give the
//! store an [identity](super::identity), if the start could not.

use super::running::{Running, TIMEOUT};
use crate::protocols::weald::blob::removal::delete_objects;
use drover_backends::objects::cause;
use drover_engine::core::Mail;
use drover_engine::weald::removal::{self, Removal};
use drover_engine::weald::tenant::{Order, Refused, State, Tenant};
use drover_storage::cluster::{Owner, Slot};
use drover_storage::control::Names;
use drover_storage::internal::pace::Pace;
use drover_storage::{Generation, RealmId, StoreError, wait};
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The interval between saves of the totals. It leaves time for a save that is slow or fails once, within the minute that a
/// crash may lose.
const SAVE: Duration = Duration::from_secs(25);
/// How often a node looks at the version of the cluster's map, which it has in memory.
const WATCH: Duration = Duration::from_secs(1);
/// The wait before work that has failed is continued.
const AGAIN: Duration = Duration::from_secs(5);
/// A removal has a fifth of the store's time at most. Its pauses are short, so that it soon notices a shutdown.
const REMOVAL_PACE: Pace = Pace::pausing(4).at_most_ms(250);

impl Running {
    /// Carries out an order about a workspace that this node serves.
    ///
    /// # Errors
    /// See [`Refused`].
    pub(crate) async fn tenant(&self, realm: &RealmId, order: Order) -> Result<Tenant, Refused> {
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |answer| drop(sender.send(answer)));
        let is_deletion = order == Order::Delete;
        let (shard, mail) = Mail::tenant(realm.clone(), order, reply, self.config.shards());
        self.with_relay(|relay| relay.post(shard, mail));
        let answer = timeout(TIMEOUT, receiver).await;
        // Also after a failure, whose commit may have been made.
        if is_deletion {
            self.deletions.notify_one();
        }
        answer
            .ok()
            .and_then(Result::ok)
            .unwrap_or(Err(Refused::Unavailable))
    }

    /// Why this relay removes no workspace, if it does not.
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

/// The background task. Dropping this ends it.
pub(super) struct Upkeep(JoinHandle<()>);

impl Upkeep {
    pub(super) fn start(running: Arc<Running>) -> Self {
        Self(tokio::spawn(async move {
            let identify = async {
                while !super::identity::establish(&running).await {
                    sleep(AGAIN).await;
                }
                std::future::pending().await
            };
            // Without media, Weald is not served.
            let has_tenants = running.media.get().is_some();
            tokio::select! {
                () = identify => {}
                () = save_totals(&running), if has_tenants => {}
                () = finish_deletions(&running), if has_tenants => {}
                () = running.deletions.notified(), if !has_tenants => {}
            }
        }))
    }

    /// Waits for a stopping relay's task to release the store.
    pub(super) async fn stop(mut self, running: &Running, patience: Duration) {
        running.deletions.notify_one();
        let _ = timeout(patience, &mut self.0).await;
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
            running.with_relay(|relay| relay.post(shard, Mail::save_totals()));
        }
        sleep(SAVE).await;
    }
}

async fn finish_deletions(running: &Arc<Running>) {
    while !running.is_stopping() {
        let version = running.map_version();
        let is_done = running.why_no_deletion().is_some() || remove_marked(running).await;
        let is_due = async {
            if !is_done {
                return sleep(AGAIN).await;
            }
            while running.map_version() == version {
                match running.member {
                    Some(_) => sleep(WATCH).await,
                    None => std::future::pending().await,
                }
            }
        };
        tokio::select! {
            () = is_due => {}
            () = running.deletions.notified() => {}
        }
    }
}

/// Removes the marked workspaces that this node serves. Returns whether none is left.
async fn remove_marked(running: &Arc<Running>) -> bool {
    let store = running.store.clone();
    let Ok(Ok(entries)) = spawn_blocking(move || wait(|done| store.names(Names::Realms, done))).await else {
        return false;
    };
    let mut is_done = true;
    for entry in entries.iter().filter(|entry| entry.value == removal::DELETING) {
        if running.generation(&entry.realm).is_none() {
            continue;
        }
        match remove(running, &entry.realm).await {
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

async fn remove(running: &Arc<Running>, realm: &RealmId) -> anyhow::Result<()> {
    let tenant = running.tenant(realm, Order::Show).await?;
    anyhow::ensure!(
        tenant.state() == State::Deleting,
        "its name is marked, but its state is not"
    );
    let (relay, id) = (running.clone(), realm.clone());
    spawn_blocking(move || clear(&relay, &id, tenant.generation)).await??;
    running.tenant(realm, Order::Free).await?;
    Ok(())
}

/// Deletes a marked workspace's objects and records. Blocks.
fn clear(running: &Running, realm: &RealmId, generation: Generation) -> anyhow::Result<()> {
    let step_began = Cell::new(Instant::now());
    let pause = || {
        REMOVAL_PACE.pause_after(step_began.get().elapsed());
        step_began.set(Instant::now());
        let goes_on = !running.is_stopping() && running.generation(realm) == Some(generation);
        goes_on.then_some(()).ok_or(StoreError::NotCommitted)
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
        deletes_ranges: running.config.is_embedded(),
    };
    removal.clear()?;
    // A database's directory is too slow to read whole.
    if !running.directory.is_shared() {
        removal.release_strays()?;
    }
    Ok(())
}
