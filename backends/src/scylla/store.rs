//! [`Scylla`], which implements [`Store`]: it queues each request, and runs the request's operation on a database thread.
//!
//! | Module | Job |
//! | --- | --- |
//! | `database` | opens the keyspace, and holds the parts that all requests share |
//! | `upgrade` | upgrades the schemas that had one writer per keyspace |
//! | `queue` | divides the waiting requests between tenants, and keeps each realm's writes in order |

pub(super) mod database;
mod queue;
mod upgrade;

use self::database::Database;
use self::queue::{OrderingKey, Queue};
use super::connection::in_flight::tenant_of;
use super::connection::threads::{self, Thread};
use super::error::{ConnectError, Result};
use super::membership::{Node, NodeOptions, version};
use super::operations::log::pins::Pins;
use super::operations::log::{erase, read};
use super::options::{Mode, Options};
use super::tables::index;
use super::tables::origin::{self, Import};
use crate::permits::Tenant;
use crate::runtimes::keep_blocking_thread;
use bytes::Bytes;
use drover_common::prometheus::Page;
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use drover_storage::formats::Version;
use drover_storage::log::{IndexEntry, Record};
use drover_storage::stream::{Kind, Listed, Part, Stream};
use drover_storage::{
    Appended, Done, Generation, Health, IsWanted, Partition, RealmId, Records, Store, StoreError, wait,
};
use drover_wire::id::Hash;
use futures_util::future::{join, select, try_join_all};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use tokio::sync::oneshot;

/// The most bytes that one append counts against a thread's queue of writes, which therefore takes about 250 appends of any
/// size. A shard has already limited its batches, so refusing a large one would free no memory.
const APPEND_COUNTED_BYTES_MAX: usize = 1 << 20;

/// The store. It runs on threads of its own. Dropping it answers every request and then leaves the cluster.
pub struct Scylla {
    db: Arc<Database>,
    queue: Arc<Queue>,
    /// Whose shares are used by the reads that name no realm. Only [`Store::for_realm`] sets it.
    tenant: Tenant,
    /// The layouts by which this handle reads. Only [`Store::pinned`] makes it keep any.
    pins: Pins,
    /// `None` in the simulator, which runs the store on its own runtime, and in a further handle on the store.
    thread: Option<FirstThread>,
}

/// The first of the store's threads. It starts the others, opens the keyspace, and runs the tasks that keep this node a
/// member of the cluster.
struct FirstThread {
    /// Dropping this sender ends the thread.
    stop: oneshot::Sender<()>,
    handle: JoinHandle<()>,
}

impl Scylla {
    /// Connects, creates or upgrades the schema, and takes the whole keyspace as a cluster of one. Blocks.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn open(options: Options) -> Result<Self, ConnectError> {
        Self::start(options, Mode::Write, None)
    }

    /// Connects, creates or upgrades the schema, and checks that this node's settings let it run beside the cluster's
    /// members. The store can be read at once, and written after [`Node::join`]. Blocks. If a member with conflicting
    /// settings has died, the call waits until that member's lease has run out.
    ///
    /// # Errors
    /// [`ConnectError::Unusable`] names a setting that differs from that of a running member. [`ConnectError::InUse`]
    /// if another relay is running, and either it or this one is not configured for a cluster.
    pub fn open_node(options: Options, node: NodeOptions) -> Result<(Self, Arc<Node>), ConnectError> {
        let store = Self::start(options, Mode::Write, Some(node))?;
        let node = store.db.node.clone().expect("a writer has a node");
        Ok((store, node))
    }

    /// Connects to an existing store, which a relay may be using. Every write is refused. Blocks.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn open_read_only(options: Options) -> Result<Self, ConnectError> {
        Self::start(options, Mode::Read, None)
    }

    /// Creates the keyspace, tables and columns that are missing, and raises the keyspace to the newest schema version,
    /// also beside running relays. The exception is a keyspace of version 1 or 2. It keeps its version, and stays
    /// usable by the release that wrote it, until this release opens it for writing. On ScyllaDB, this also turns off the
    /// tables' compression dictionaries. Blocks.
    ///
    /// Returns the number of the version that the keyspace had before, and its version now.
    ///
    /// # Errors
    /// See [`ConnectError`]. [`ConnectError::Unavailable`] also names a member that does not know the newest version.
    pub fn migrate(options: Options) -> Result<(u32, Version), ConnectError> {
        let store = Self::start(options, Mode::Migrate, None)?;
        let before = store.db.cql.known_version().current;
        wait(|done| store.query(done, |db| async move { Ok(version::migrate(&db.cql).await) }))??;
        Ok((before, store.db.cql.known_version()))
    }

    /// As [`Self::open`], for use after the database was restored from one of its own snapshots. Sequence numbers,
    /// generations and write timestamps continue above all that were used before the restore.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_restored(mut options: Options) -> Result<Self, ConnectError> {
        options.is_restored = true;
        Self::open(options)
    }

    /// Changes the keyspace's home, the replicas whose quorum decides conditional writes, to what the datacenter and
    /// the consistency of `options` imply. Returns a description of the new home. Blocks.
    ///
    /// # Errors
    /// [`ConnectError::InUse`] while a node runs, and [`ConnectError::Unavailable`] while any replica is down.
    pub fn move_home(mut options: Options) -> Result<String, ConnectError> {
        options.needs_all_replicas = true;
        let store = Self::open_read_only(options)?;
        wait(|done| store.query(done, |db| async move { Ok(db.move_home().await) }))?
    }

    /// Removes all data, and calls `fill` to copy in the data of another store. `fill` returns that store's
    /// [`Store::first_seq`]. After the next [`Self::open`], sequence numbers continue above every number that the other
    /// store can have used. Blocks.
    ///
    /// # Errors
    /// Returns the error of `fill`, or fails if a node of the database is down. [`Self::was_interrupted`] then tells
    /// the next process that the data is incomplete.
    pub fn replace(self, fill: impl FnOnce(&dyn Store) -> io::Result<u64>) -> io::Result<()> {
        self.refill(fill)
    }

    /// As [`Self::replace`], but it can be repeated after a failure. If `fill` fails, this tries at once to remove what
    /// `fill` wrote, and ignores a failure of that removal.
    ///
    /// # Errors
    /// As [`Self::replace`].
    pub fn refill(&self, fill: impl FnOnce(&dyn Store) -> io::Result<u64>) -> io::Result<()> {
        let failed = |error: StoreError| io::Error::other(error.explain(self));
        let clear = |db: Arc<Database>| async move {
            origin::set_origin(&db.cql, db.first_seq, Import::Unfinished).await?;
            db.log.clear_caches();
            db.control.clear_cache();
            db.cql.truncate().await
        };
        let clear = || wait(|done| self.query(done, clear));

        clear().map_err(failed)?;
        let source_first_seq = match fill(self) {
            Ok(first_seq) => first_seq,
            Err(error) => {
                let _ = clear();
                return Err(error);
            }
        };

        let first_seq = source_first_seq.max(self.db.first_seq);
        let finish =
            |db: Arc<Database>| async move { origin::set_origin(&db.cql, first_seq, Import::Finished).await };
        wait(|done| self.query(done, finish)).map_err(failed)
    }

    /// Whether a [`Self::replace`] began and did not finish. Such a store must not be served.
    pub fn was_interrupted(&self) -> bool {
        self.db.was_interrupted
    }

    /// A store without threads of its own, for the simulator.
    pub(super) fn on_current_runtime(db: Arc<Database>) -> Self {
        let tended = db.clone();
        tokio::spawn(async move { tended.log.usage.unmark_idle_realms().await });
        Self {
            db,
            queue: Arc::new(Queue::new(Vec::new())),
            tenant: None,
            pins: Pins::default(),
            thread: None,
        }
    }

    /// A handle whose reads use the shares of `realm`.
    fn of(&self, realm: &RealmId) -> Self {
        self.handle(tenant_of(realm), Pins::default())
    }

    fn handle(&self, tenant: Tenant, pins: Pins) -> Self {
        Self {
            db: self.db.clone(),
            queue: self.queue.clone(),
            tenant,
            pins,
            thread: None,
        }
    }

    /// Starts the threads, and waits until the first of them has opened the keyspace.
    fn start(options: Options, mode: Mode, node: Option<NodeOptions>) -> Result<Self, ConnectError> {
        let system = |error: io::Error| ConnectError::Unavailable(error.to_string());
        let (report, opened) = mpsc::channel();
        let (stop, stopped) = oneshot::channel::<()>();

        let run = move || {
            let start = || {
                let further = Thread::start_further(options.threads)?;
                let runtime = threads::runtime()?;
                // The runtime needs a thread for blocking work, which runs DNS lookups and writes the witness file.
                keep_blocking_thread(threads::NAME, runtime.handle(), runtime.handle())?;
                Ok((further, runtime))
            };
            let (further, runtime) = match start() {
                Ok(started) => started,
                Err(error) => {
                    drop(report.send(Err(system(error))));
                    return;
                }
            };

            runtime.block_on(async {
                let db = match Database::open(options, mode, node).await {
                    Ok(db) => Arc::new(db),
                    Err(error) => {
                        drop(report.send(Err(error)));
                        return;
                    }
                };
                let queue = Arc::new(Queue::new(further));
                drop(report.send(Ok((db.clone(), queue.clone()))));

                let background = join(
                    erase::erase_periodically(&db.log.streams),
                    db.log.usage.unmark_idle_realms(),
                );
                select(stopped, Box::pin(background)).await;

                queue.drained().await;
                if let Some(node) = &db.node {
                    node.leave().await;
                }
            });

            // Do not wait for the runtime's blocking threads, because one may be stuck in a DNS lookup.
            runtime.shutdown_background();
        };

        let handle = drover_common::process::threads::Thread::needed(threads::NAME)
            .spawn(run)
            .map_err(system)?;
        // The channel closes without a report only if the thread has panicked, and how far it got is then unknown.
        let (db, queue) = opened.recv().map_err(|_| StoreError::Unknown)??;
        Ok(Self {
            db,
            queue,
            tenant: None,
            pins: Pins::default(),
            thread: Some(FirstThread { stop, handle }),
        })
    }

    /// Runs a request as a read, which is not ordered behind any realm's writes, and passes its result to `done`.
    pub(super) fn query<T: Send + 'static, F>(&self, done: Done<T>, run: impl FnOnce(Arc<Database>) -> F)
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.queue.read(self.tenant.clone(), done, run(self.db.clone()));
    }
}

impl Drop for Scylla {
    fn drop(&mut self) {
        let Some(FirstThread { stop, handle }) = self.thread.take() else {
            return;
        };

        drop(stop);
        // A thread cannot wait for its own end.
        if handle.thread().id() != thread::current().id() && handle.join().is_err() {
            tracing::error!("the database thread panicked");
        }
    }
}

impl Store for Scylla {
    fn append(&self, parts: Vec<Part>, done: Appended) {
        let db = self.db.clone();
        let count = parts.len();
        let keys = parts
            .iter()
            .map(|part| OrderingKey::Log(part.realm.clone()))
            .collect();

        let appends = parts.iter().flat_map(|part| &part.appends);
        let bytes: usize = appends.map(|append| append.bytes.len()).sum();
        let counted_bytes = bytes.min(APPEND_COUNTED_BYTES_MAX);

        let done: Done<_> =
            Box::new(move |result| done(result.unwrap_or_else(|error| vec![Err(error); count])));
        self.queue.write(keys, counted_bytes, done, async move {
            Ok(db.log.append(&parts).await)
        });
    }

    fn head(&self, stream: Stream, done: Done<Option<u64>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            let own = pins.view(&db.log.streams, stream).await?.layout.head;
            db.log.streams.above_floor(stream, own).await
        });
    }

    fn take(&self, realm: RealmId, stream: Stream, generation: Generation, done: Done<Option<u64>>) {
        self.of(&realm).query(done, |db| async move {
            db.log.streams.take(&realm, stream, generation).await
        });
    }

    fn reset(&self, realm: &RealmId, stream: Stream, generation: Generation) -> Result<()> {
        let db = self.db.clone();
        let realm = realm.clone();
        let key = OrderingKey::Log(realm.clone());
        let reset = async move { db.log.streams.reset(&realm, stream, generation).await };
        wait(|done| self.queue.write(vec![key], 0, done, reset))
    }

    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            let view = pins.view(&db.log.streams, stream).await?;
            index::entries(&db.cql, &view.layout, from, max).await
        });
    }

    fn read(&self, stream: Stream, from: u64, max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            let view = pins.view(&db.log.streams, stream).await?;
            read::read(&db.log.streams, view, from, max, bytes_max).await
        });
    }

    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            let view = pins.view(&db.log.streams, stream).await?;
            read::read_seqs(&db.log.streams, view, &seqs, bytes_max).await
        });
    }

    fn usage(&self, realm: RealmId, done: Done<u64>) {
        self.of(&realm)
            .query(done, |db| async move { db.log.usage.usage(&realm).await });
    }

    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            read::list_streams(&db.log.streams, &pins, kind, after, max).await
        });
    }

    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>) {
        self.query(
            done,
            |db| async move { db.log.usage.list_usages(after, max).await },
        );
    }

    fn first_seq(&self) -> u64 {
        self.db.first_seq
    }

    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>) {
        self.of(&partition.realm).query(done, |db| async move {
            db.control.scan(&partition, &from, bytes_max).await
        });
    }

    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.of(&partition.realm)
            .query(done, |db| async move { db.control.get(&partition, &key).await });
    }

    fn commit(&self, partition: Partition, generation: Generation, batch: ControlBatch, done: Done<Outcome>) {
        let db = self.db.clone();
        let key = OrderingKey::Control(partition.realm.clone());
        let bytes = batch
            .writes
            .iter()
            .flat_map(|write| &write.value)
            .map(Bytes::len)
            .sum();

        let commit = async move { db.control.commit(&partition, generation, batch).await };
        self.queue.write(vec![key], bytes, done, commit);
    }

    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>) {
        self.wanted_partitions(prefix, Arc::new(|_| true), after, max, done);
    }

    fn wanted_partitions(
        &self,
        prefix: String,
        is_wanted: IsWanted,
        after: Option<Partition>,
        max: usize,
        done: Done<Vec<Partition>>,
    ) {
        self.query(done, |db| async move {
            let is_wanted = |name: &str| name.starts_with(&prefix) && is_wanted(name);
            db.control.list_partitions(&is_wanted, after, max).await
        });
    }

    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        let db = self.db.clone();
        let key = OrderingKey::Control(owner.realm.clone());
        let claim = async move { db.control.claim(&owner, &keys).await };
        self.queue.write(vec![key], 0, done, claim);
    }

    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>) {
        if self.tenant.is_some() {
            self.query(done, |db| async move {
                try_join_all(keys.iter().map(|key| db.control.directory.lookup(key))).await
            });
            return;
        }

        let db = self.db.clone();
        self.queue.look_up_unauthenticated(keys, done, move |key| {
            let db = db.clone();
            async move { db.control.directory.lookup(&key).await }
        });
    }

    fn names(&self, names: Names, done: Done<Vec<DirectoryEntry>>) {
        let tenant = match &names {
            Names::GroupsOf(realm) => tenant_of(realm),
            Names::Realms => None,
        };
        let db = self.db.clone();
        let read = async move { db.control.directory.names(&names).await };
        self.queue.read(tenant, done, read);
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>> {
        wait(|done| self.query(done, |db| async move { db.control.directory.all(kind).await }))
    }

    fn erase(&self) -> Result<()> {
        wait(|done| self.query(done, |db| async move { erase::erase(&db.log.streams).await }))
    }

    fn health(&self) -> Health {
        self.db.cql.health()
    }

    fn cause(&self) -> Option<String> {
        let busy = || self.queue.last_failure.recent();
        self.db.cql.cause().or_else(busy)
    }

    fn metrics(&self, page: &mut Page) {
        self.db.cql.metrics.add_to(page);
        self.db.cql.commit_logs.load().metrics(page);
        if let Some(node) = &self.db.node {
            node.add_metrics(page);
        }
    }

    fn connections(&self) -> (usize, usize) {
        self.db.cql.connections()
    }

    fn own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            Ok(pins.view(&db.log.streams, stream).await?.layout.head)
        });
    }

    /// A record that is written anew goes to a new bucket, whose id is random. A snapshot of the database brings old
    /// buckets back, but its restore raises `first_seq`.
    fn origin_of(&self, stream: Stream, seq: u64, done: Done<Option<Hash>>) {
        let pins = self.pins.clone();
        self.query(done, |db| async move {
            let view = pins.view(&db.log.streams, stream).await?;
            let bucket = view.layout.buckets().find(|it| it.clip(&(seq..=seq)).is_some());
            Ok(bucket.map(|bucket| Hash::of(&[&bucket.id.to_be_bytes(), &db.first_seq.to_be_bytes()])))
        });
    }

    fn pinned(&self) -> Option<Box<dyn Store>> {
        // A writer has the layouts of its own streams at hand.
        if self.db.cql.is_writer {
            return None;
        }
        Some(Box::new(self.handle(self.tenant.clone(), Pins::keeping())))
    }

    fn version(&self) -> Option<Version> {
        Some(self.db.cql.known_version())
    }

    fn trains_dictionaries(&self) -> bool {
        self.db.cql.trains_dictionaries.load(Relaxed)
    }

    fn for_realm(&self, realm: &RealmId) -> Option<Box<dyn Store>> {
        Some(Box::new(self.of(realm)))
    }
}
