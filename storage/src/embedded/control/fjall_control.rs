//! The embedded store's control store: control records and the directory in a fjall database, with
//! [`SYNCED`](crate::embedded::layout::synced) beside it. This file creates it, and starts and ends its threads.
//! Writes queue for one [committer](super::committer) thread and reads for the [`readers`]; a request that finds its
//! queue full fails as not committed.

use super::committer::{Committer, Request, State};
use super::name_counts::NameCounts;
use super::open::{open_checked, open_failed, open_tables, remove_leftovers};
use super::readers::{self, Job};
use super::reserve::Urgency;
use super::state::{Handle, Health};
use crate::anchor::Anchor;
use crate::answer::Responder;
use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use crate::embedded::layout::format;
use crate::embedded::layout::marker::Marker;
use crate::embedded::layout::synced::Synced;
use crate::embedded::layout::tables::{self, GroupMark, Tables};
use crate::report::OpenError;
use crate::segments::ManifestStore;
use crate::{Done, RealmId, StoreError};
use bytes::Bytes;
use drover_common::process::pools::Pools;
use drover_common::process::threads::Thread;
use drover_common::wake_queue::{Parked, WakeQueue};
use fjall::PersistMode;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::thread::{self, JoinHandle};

/// The control store. Dropping it completes and answers the accepted requests, then joins the threads.
pub(crate) struct FjallControl {
    pub(super) folder: PathBuf,
    pub(super) store: [u8; 16],
    shared: Arc<Shared>,
    committer: Option<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
}

/// State shared by the committer and the readers.
struct Shared {
    database: Handle,
    requests: WakeQueue<Request, Parked>,
    requests_closed: AtomicBool,
    jobs: WakeQueue<Job, Parked>,
    jobs_closed: AtomicBool,
    health: Health,
    name_counts: NameCounts,
    /// The store's `FORMAT` file, through which a commit can raise the format version. It is unset while a store is
    /// only being checked or copied.
    marker: OnceLock<Arc<Marker>>,
}

impl FjallControl {
    /// Flushes the memtable to fjall's table files.
    #[cfg(test)]
    pub(crate) fn flush(&self) {
        self.shared.database.with(|tables| {
            let tables = tables.expect("open");
            tables.control.rotate_memtable_and_wait().expect("flushes");
        });
    }

    /// Creates an empty control store in a folder that has none.
    pub(crate) fn create(folder: &Path, store: &[u8; 16]) -> Result<(), OpenError> {
        Synced::create(folder)?;
        let tables = open_tables(folder)?;
        let mut batch = tables.db.batch().durability(Some(PersistMode::SyncAll));
        let mark = GroupMark {
            group: 0,
            store: *store,
            seqno_min: 0,
        };
        batch.insert(&tables.control, tables::GROUP_KEY, mark.encode());
        batch.commit().map_err(|e| open_failed(folder, &e))
    }

    /// Checks and opens the control store, and starts its threads. `store` is the store's id.
    pub(crate) fn open(
        folder: &Path,
        store: &[u8; 16],
        reserve_bytes: u64,
        pools: Pools,
    ) -> Result<Self, OpenError> {
        let (synced, synced_group) = Synced::open(folder)?;
        let (tables, last_commit_group) = open_checked(folder, store, synced_group)?;
        remove_leftovers(folder)?;
        // The health checks use the anchor to read the disk's free space, and to notice if the folder is moved.
        let anchor = Anchor::new(folder).map_err(|e| format::io(folder, e))?;

        let shared = Arc::new(Shared {
            database: Handle(RwLock::new(Some(tables))),
            requests: WakeQueue::new(pools.store_requests, [Parked::default()]),
            requests_closed: AtomicBool::new(false),
            jobs: WakeQueue::new(
                pools.store_requests,
                (0..pools.control_readers).map(|_| Parked::default()),
            ),
            jobs_closed: AtomicBool::new(false),
            health: Health::new(anchor, reserve_bytes),
            name_counts: NameCounts::default(),
            // `mark_with` supplies the store's `FORMAT` file later.
            marker: OnceLock::new(),
        });

        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            Thread::needed(name).spawn(run).map_err(|e| format::io(folder, e))
        };
        // From here on, dropping `control` ends the threads that were started.
        let mut control = Self {
            folder: folder.to_owned(),
            store: *store,
            shared: shared.clone(),
            committer: None,
            readers: Vec::new(),
        };

        for reader in 0..pools.control_readers {
            let shared = shared.clone();
            control.readers.push(spawn(
                "drover-lookup",
                Box::new(move || {
                    readers::run(&shared.jobs, reader, &shared.database, &shared.health, || {
                        shared.jobs_closed.load(Ordering::Acquire)
                    });
                }),
            )?);
        }

        let store = *store;
        let path = folder.to_owned();
        control.committer = Some(spawn(
            "drover-commit",
            Box::new(move || {
                let committer = Committer {
                    database: &shared.database,
                    health: &shared.health,
                    name_counts: &shared.name_counts,
                    marker: &shared.marker,
                    group: last_commit_group,
                    store,
                    synced,
                    folder: path,
                    state: State::Accepting,
                    full: [false; Urgency::COUNT],
                };
                committer.run(&shared.requests, || {
                    shared.requests_closed.load(Ordering::Acquire)
                });
            }),
        )?);
        Ok(control)
    }

    /// Gives the committer the store's `FORMAT` file. From now on, a commit first raises the format version if its
    /// records need a later one.
    pub(crate) fn mark_with(&self, marker: Arc<Marker>) {
        self.shared.marker.get_or_init(|| marker);
    }

    /// Describes the current fault for an operator, if there is one.
    pub(crate) fn problem(&self) -> Option<&'static str> {
        self.shared.health.problem()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.shared.health.commits.has_failed()
    }

    /// Calls `f` with the database, or with `None` while it is closed.
    pub(crate) fn with_tables<R>(&self, f: impl FnOnce(Option<&Tables>) -> R) -> R {
        self.shared.database.with(f)
    }

    pub(crate) fn health(&self) -> &Health {
        &self.shared.health
    }

    /// Queues a request for the committer, or refuses it if the queue is full.
    pub(super) fn submit(&self, request: Request) {
        if let Err(request) = self.shared.requests.push(request) {
            crate::health::LAST_FAILURE.note("too many commits are waiting for the disk");
            request.refuse();
        }
    }

    /// Queues a read for the reader threads. If the queue is full, `done` is called at once with an error.
    pub(crate) fn ask<T: 'static>(
        &self,
        read: impl FnOnce(&Tables) -> Result<T, StoreError> + Send + 'static,
        done: Done<T>,
    ) {
        let shared = &self.shared;
        if let Err(job) = shared.jobs.push(readers::job(read, done)) {
            crate::health::LAST_FAILURE.note("too many reads are waiting for the disk");
            job(None, &shared.health);
        }
    }

    /// Whether `realm` owns an invite token, a wrap tag or a push handle. Blocks.
    pub(crate) fn owns_unlisted_names(&self, realm: &RealmId) -> Result<bool, StoreError> {
        let counts = &self.shared.name_counts;
        self.with_tables(|tables| counts.owns_any(tables.ok_or(StoreError::NotCommitted)?, realm))
    }

    /// [`crate::Store::claim`].
    pub(crate) fn claim(&self, realm: RealmId, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        self.submit(Request::Claim(realm, keys, Responder::new(done)));
    }
}

impl Drop for FjallControl {
    fn drop(&mut self) {
        let join = |handle: JoinHandle<()>| {
            // A thread that drops the store from a callback cannot join itself; it exits on its own.
            if handle.thread().id() != thread::current().id() && handle.join().is_err() {
                tracing::error!("a thread of the store panicked");
            }
        };

        self.shared.requests_closed.store(true, Ordering::Release);
        self.shared.requests.wake_all();
        if let Some(committer) = self.committer.take() {
            join(committer);
        }

        self.shared.jobs_closed.store(true, Ordering::Release);
        self.shared.jobs.wake_all();
        for reader in self.readers.drain(..) {
            join(reader);
        }
    }
}

impl ManifestStore for FjallControl {
    fn load(&self, realm: RealmId, done: Done<Vec<(Vec<u8>, Bytes)>>) {
        self.ask(move |tables| tables.now().scan(&realm, &[], usize::MAX), done);
    }

    fn get(&self, realm: RealmId, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.ask(move |tables| tables.get(&tables::record_key(&realm, &key)), done);
    }

    fn commit(&self, realm: RealmId, batch: ControlBatch, done: Done<Outcome>) {
        self.submit(Request::Commit(realm, batch, Responder::new(done)));
    }

    fn take_refusal(&self) -> Option<u64> {
        self.health().refusals.take()
    }

    fn group_owner(&self, group: &[u8; 32]) -> Result<Option<RealmId>, StoreError> {
        let key = DirectoryKey {
            kind: DirectoryKind::Group,
            name: group.to_vec(),
        };
        let mut entries = crate::wait(|done| self.ask(move |tables| tables.now().lookup(vec![key]), done))?;
        Ok(entries.pop().flatten().map(|entry| entry.realm))
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        let read = |tables: Option<&Tables>| tables.ok_or(StoreError::NotCommitted)?.now().directory(kind);
        self.shared.database.with(read)
    }
}
