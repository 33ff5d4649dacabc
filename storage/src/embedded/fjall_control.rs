//! The embedded store's control store: control records and the directory in a fjall database, with `SYNCED`
//! ([`super::synced`]) beside it. This file creates, opens and closes it and keeps its health flags. Opening audits the
//! files first, and refuses a database that lacks an acknowledged commit. Writes then queue for one
//! [committer](super::committer) thread and reads for the [`readers`]; a request that finds its queue full
//! fails as not committed.

use super::committer::{Committer, Request, State};
use super::guard::Guard;
use super::marker::Marker;
use super::name_counts::NameCounts;
use super::readers::{self, Job};
use super::reserve::Urgency;
use super::synced::Synced;
use super::tables::{self, GroupMark, Tables};
use super::{OpenError, RESTORE, audit, format, rewrite};
use crate::answer::Responder;
use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use crate::folder::{Anchor, MOVED};
use crate::internal::pace::Pace;
use crate::internal::pools::Pools;
use crate::internal::space::{Gauge, Purpose, Refusals};
use crate::internal::threads::{self, Thread};
use crate::segments::ManifestStore;
use crate::wake_queue::{Parked, WakeQueue};
use crate::{Done, RealmId, StoreError};
use bytes::Bytes;
use fjall::PersistMode;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::thread::{self, JoinHandle};

/// The control store. Dropping it completes and answers the accepted requests, then joins the threads.
pub(super) struct FjallControl {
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

/// The open database. It is closed and reopened after a failed write, and is `None` while reopening fails.
pub(super) struct Handle(pub(super) RwLock<Option<Tables>>);

impl Handle {
    /// Calls `f` with the database, under a read lock.
    pub(super) fn with<R>(&self, f: impl FnOnce(Option<&Tables>) -> R) -> R {
        f(self.0.read().unwrap_or_else(PoisonError::into_inner).as_ref())
    }
}

/// The control store's health flags.
pub(super) struct Health {
    /// A write failed, and no retry has succeeded yet.
    down: AtomicBool,
    pub(super) commits: crate::health::Health,
    /// A read met a damaged record. Never cleared.
    damaged: AtomicBool,
    /// The control store's folder, for checking free space and noticing a move.
    pub(super) folder: Anchor,
    /// The disk space that the store keeps free. The free space that each kind of write must leave is derived from it.
    reserve_bytes: u64,
    /// Records may have been deleted since the last attempt to free their space.
    pub(super) has_deleted: AtomicBool,
    pub(super) refusals: Refusals,
}

impl Health {
    fn new(folder: Anchor, reserve_bytes: u64) -> Self {
        Self {
            down: AtomicBool::new(false),
            commits: crate::health::Health::new(),
            damaged: AtomicBool::new(false),
            folder,
            reserve_bytes,
            has_deleted: AtomicBool::new(true),
            refusals: Refusals::default(),
        }
    }

    pub(super) fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::Relaxed);
    }

    /// The pace for copying the open database, when other background work has the pace `usual`. The copy is urgent on a
    /// disk that is short of space, and after a failed write, because the database cannot be reopened until it has ended.
    pub(super) fn pace_of_copy(&self, usual: Pace) -> Pace {
        if usual.pauses() && (self.down.load(Ordering::Relaxed) || self.gauge().is_short()) {
            return Pace::Urgent;
        }
        usual
    }

    pub(super) fn found_damage(&self) {
        self.damaged.store(true, Ordering::Relaxed);
    }

    /// Reads the gauge of the disk. It is not cached: a relay that reports a full disk is taken out of rotation, and then
    /// gets no writes that would show that space is free again.
    pub(super) fn gauge(&self) -> Gauge {
        Gauge::new(
            self.folder.space().map(|space| space.free_bytes),
            self.reserve_bytes,
        )
    }

    /// Describes the current fault for an operator, if there is one.
    pub(super) fn problem(&self) -> Option<&'static str> {
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        if self.commits.has_failed() {
            Some("a sync failed: writes are refused until it is restarted")
        } else if !self.folder.is_in_place() {
            Some(MOVED)
        } else if is(&self.down) {
            Some("a write failed: writes are refused until one succeeds")
        } else if self.commits.is_stuck() {
            Some("a commit is stuck")
        } else if !self.gauge().allows(Purpose::Control, 0) {
            Some("too little free space on its disk")
        } else if is(&self.damaged) {
            Some("a record is damaged")
        } else {
            None
        }
    }
}

impl FjallControl {
    /// Flushes the memtable to fjall's table files.
    #[cfg(test)]
    pub(super) fn flush(&self) {
        self.shared.database.with(|tables| {
            let tables = tables.expect("open");
            tables.control.rotate_memtable_and_wait().expect("flushes");
        });
    }

    /// Creates an empty control store in a folder that has none.
    pub(super) fn create(folder: &Path, store: &[u8; 16]) -> Result<(), OpenError> {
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
    pub(super) fn open(
        folder: &Path,
        store: &[u8; 16],
        reserve_bytes: u64,
        pools: Pools,
    ) -> Result<Self, OpenError> {
        let (synced, synced_group) = Synced::open(folder)?;
        let (tables, last_commit_group) = open_checked(folder, store, synced_group)?;
        rewrite::remove_leftovers(folder)?;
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
    pub(super) fn mark_with(&self, marker: Arc<Marker>) {
        self.shared.marker.get_or_init(|| marker);
    }

    /// Describes the current fault for an operator, if there is one.
    pub(super) fn problem(&self) -> Option<&'static str> {
        self.shared.health.problem()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.shared.health.commits.has_failed()
    }

    /// Calls `f` with the database, or with `None` while it is closed.
    pub(super) fn with_tables<R>(&self, f: impl FnOnce(Option<&Tables>) -> R) -> R {
        self.shared.database.with(f)
    }

    pub(super) fn health(&self) -> &Health {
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
    pub(super) fn ask<T: 'static>(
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
    pub(super) fn owns_unlisted_names(&self, realm: &RealmId) -> Result<bool, StoreError> {
        let counts = &self.shared.name_counts;
        self.with_tables(|tables| counts.owns_any(tables.ok_or(StoreError::NotCommitted)?, realm))
    }

    /// [`crate::Store::claim`].
    pub(super) fn claim(&self, realm: RealmId, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        self.submit(Request::Claim(realm, keys, Responder::new(done)));
    }
}

/// Audits and opens the database, and checks that it holds every commit group up to the number `synced`. Also returns
/// the number of its last commit group.
pub(super) fn open_checked(folder: &Path, store: &[u8; 16], synced: u64) -> Result<(Tables, u64), OpenError> {
    rewrite::finish_switch(folder)?;
    open_guarded(folder, store, synced, tables::KEYSPACES)
}

/// Like [`open_checked`], but does not finish an interrupted rewrite, and checks that `keyspaces` keyspaces exist. A
/// `Guard` restores the database's files if opening fails.
pub(super) fn open_guarded(
    folder: &Path,
    store: &[u8; 16],
    synced: u64,
    keyspaces: usize,
) -> Result<(Tables, u64), OpenError> {
    audit::before_open(folder, store, synced, keyspaces)?;

    let guard = Guard::new(folder)?;
    let opened = open_tables(folder).and_then(|tables| {
        let group = last_group(folder, &tables, store, synced)?;
        Ok((tables, group))
    });
    match &opened {
        Ok(_) => guard.end()?,
        Err(_) => guard.roll_back()?,
    }
    opened
}

/// Opens the database without checks, and turns fjall's errors and panics into an [`OpenError`].
pub(super) fn open_tables(folder: &Path) -> Result<Tables, OpenError> {
    let db = folder.join(format::DB);
    match catch_unwind(|| Tables::open(&db)) {
        Ok(Ok(tables)) => Ok(tables),
        Ok(Err(error)) => Err(open_failed(folder, &error)),
        Err(_) => Err(OpenError::Unusable {
            file: db,
            reason: format!("the database can't be read: its contents contradict each other. {RESTORE}"),
        }),
    }
}

/// Classifies an error of fjall as a held lock, an I/O error or damage.
fn open_failed(folder: &Path, error: &fjall::Error) -> OpenError {
    use std::io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof, WouldBlock};
    let file = folder.join(format::DB);
    let io = match error {
        fjall::Error::Locked => return OpenError::Locked(file),
        fjall::Error::Io(e) | fjall::Error::Storage(fjall::LsmError::Io(e)) => Some(e),
        _ => None,
    };
    match io {
        // `WouldBlock` never comes from a file operation. It means that the system has refused fjall a thread.
        Some(e) if e.kind() == WouldBlock => format::io(folder, threads::refusal(threads::FJALL_WORKER, e)),
        // The excluded kinds mean damage: fjall's own files are missing, cut short, or hold invalid data or offsets.
        Some(e) if !matches!(e.kind(), NotFound | UnexpectedEof | InvalidData | InvalidInput) => {
            let error = std::io::Error::new(e.kind(), e.to_string());
            OpenError::Io { file, error }
        }
        _ => OpenError::Unusable {
            file,
            reason: format!("the database can't be read ({error}). {RESTORE}"),
        },
    }
}

/// Returns the number of the database's last commit group. Fails if an acknowledged group is missing.
fn last_group(folder: &Path, tables: &Tables, store: &[u8; 16], synced: u64) -> Result<u64, OpenError> {
    let damaged = |what: String| OpenError::Unusable {
        file: folder.join(format::DB),
        reason: format!("{what}. {RESTORE}"),
    };

    let value = catch_unwind(AssertUnwindSafe(|| tables.get(tables::GROUP_KEY)))
        .unwrap_or(Err(StoreError::Damaged))
        .map_err(|e| damaged(format!("the number of the last commit can't be read ({e})")))?
        .ok_or_else(|| {
            damaged("the number of the last commit is missing; a journal (*.jnl) is gone".into())
        })?;
    let group = GroupMark::decode(&value, store)
        .ok_or_else(|| damaged("this is the database of another store than FORMAT says".into()))?
        .group;

    if group < synced {
        return Err(damaged(format!(
            "commits are missing: {synced} were acknowledged, the last one found is {group}; a journal \
             (*.jnl) is gone or cut short{}",
            audit::TRY_REPAIR
        )));
    }
    Ok(group)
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
