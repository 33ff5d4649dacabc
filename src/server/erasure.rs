//! Starts the embedded store's erasure pass on request, and notes in each deleted workspace's last bill when a pass has
//! erased it (docs/reference/hosting.md).

use super::removals::Removals;
use super::running::Running;
use crate::protocols::weald::workspace::now_ms;
use drover_engine::weald::removal::DELETING;
use drover_storage::control::{DirectoryKey, Names};
use drover_storage::{Store, StoreError, wait};
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// How often the relay looks whether a pass has ended.
const WATCH: Duration = Duration::from_secs(1);
/// The wait before the bills are tried again after a failure.
const AGAIN: Duration = Duration::from_secs(60);
/// How often a request looks whether the removals that it waits for have ended, or the relay is stopping.
const POLL: Duration = Duration::from_millis(100);
/// A request stops waiting for a removal when none has run for this long. That is shorter than the pause before a
/// failed removal is tried again.
const STALLED: Duration = Duration::from_secs(3);

/// Why a requested erasure is not complete.
#[derive(Debug)]
pub(crate) enum Incomplete {
    /// The pass has ended, but a workspace that is being deleted is not removed yet.
    Removal,
    /// The pass could not erase everything.
    Pass,
    /// The store has failed outside the pass.
    Store(StoreError),
    Stopping,
}

/// The refusal on a database.
pub(crate) const ONLY_EMBEDDED: &str =
    "only the embedded store can be erased on request: a database erases deleted rows by its own compaction";

impl fmt::Display for Incomplete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removal => f.write_str(
                "the removal of a deleted workspace has not ended, so only the other deleted data is erased",
            ),
            Self::Pass => f.write_str(
                "deleted data is left, because a backup is running, the disk is too full or the store is damaged",
            ),
            Self::Store(error) => write!(f, "the store: {error}"),
            Self::Stopping => f.write_str("the relay is stopping"),
        }
    }
}

impl From<StoreError> for Incomplete {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// The directory's keys of the workspaces that are being deleted. Blocks.
fn being_deleted(store: &dyn Store) -> Result<Vec<DirectoryKey>, StoreError> {
    let mut entries = wait(|done| store.names(Names::Realms, done))?;
    entries.retain(|entry| entry.value == DELETING);
    Ok(entries.into_iter().map(|entry| entry.key).collect())
}

/// Runs a pass on a store that no relay has open. Returns when it has ended, in Unix milliseconds. Blocks.
pub(crate) fn erase_stopped(store: &dyn Store) -> Result<u64, Incomplete> {
    store.erase().or(Err(Incomplete::Pass))?;
    Removals::default().note_erased(store)?;
    if !being_deleted(store)?.is_empty() {
        return Err(Incomplete::Removal);
    }
    Ok(now_ms())
}

/// Runs a pass on the running relay's embedded store, after the removals that have been requested so far. Returns when
/// it has ended, in Unix milliseconds.
pub(super) async fn erase(running: Arc<Running>) -> Result<u64, Incomplete> {
    let erased = async {
        let are_removed = await_removals(&running).await?;

        let (sender, ended) = oneshot::channel();
        let done = Box::new(|outcome| _ = sender.send(outcome));
        running.store.request_erasure(done);
        if ended.await != Ok(Ok(())) {
            return Err(Incomplete::Pass);
        }

        note_erased(&running).await?;
        if are_removed {
            Ok(now_ms())
        } else {
            Err(Incomplete::Removal)
        }
    };

    // A pass can take hours, and must not keep the relay from closing its store.
    let stopping = async {
        while !running.is_stopping() {
            sleep(POLL).await;
        }
    };
    tokio::select! {
        erased = erased => erased,
        () = stopping => Err(Incomplete::Stopping),
    }
}

/// Waits for the removal of the workspaces that are being deleted now. Returns `false` if that makes no progress.
async fn await_removals(running: &Arc<Running>) -> Result<bool, StoreError> {
    // A removal frees the name just before it ends, so the directory alone does not show all.
    let mut awaited = blocking(running, |running| being_deleted(&*running.store)).await?;
    awaited.extend(running.removals.running());

    let mut last_progress = Instant::now();
    while !awaited.is_empty() {
        sleep(POLL).await;

        let keys = awaited.clone();
        let entries = blocking(running, |running| wait(|done| running.store.lookup(keys, done))).await?;
        let marked = entries
            .into_iter()
            .flatten()
            .filter(|entry| entry.value == DELETING);
        let marked: HashSet<_> = marked.map(|entry| entry.key).collect();
        let being_removed = running.removals.running();
        let awaited_before = awaited.len();
        awaited.retain(|key| marked.contains(key) || being_removed.contains(key));

        if !being_removed.is_empty() || awaited.len() < awaited_before {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STALLED {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Notes the erasure in the last bills after each complete pass, whether it was requested or not. Never returns.
pub(super) async fn watch_passes(running: &Arc<Running>) {
    let mut noted_through = None;
    loop {
        sleep(WATCH).await;
        let erased_through = running.store.erased_through();
        if erased_through == noted_through {
            continue;
        }

        match note_erased(running).await {
            Ok(()) => noted_through = erased_through,
            Err(error) => {
                tracing::warn!(%error, "the time of an erasure could not be stored in the last bills yet");
                sleep(AGAIN).await;
            }
        }
    }
}

async fn note_erased(running: &Arc<Running>) -> Result<(), StoreError> {
    blocking(running, |running| running.removals.note_erased(&*running.store)).await
}

/// Runs `work`, which waits for the store, on a thread that may block.
async fn blocking<T: Send + 'static>(
    running: &Arc<Running>,
    work: impl FnOnce(&Running) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let running = running.clone();
    let outcome = spawn_blocking(move || work(&running)).await;
    outcome.unwrap_or(Err(StoreError::Unknown))
}
