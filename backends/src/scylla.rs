//! The store on ScyllaDB or Apache Cassandra. docs/internals/scylladb.md describes the tables and the guarantees.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `schema` | tables, statements, and the checks at start |
//! | `dialect` | what differs between the two databases |
//! | `connect`, `probe` | opening a session, without waiting for a silent node |
//! | `commit_log` | warning of a database that acknowledges writes before it syncs them |
//! | `session` | sending requests, retries, classifying errors |
//! | `coordinators` | which node of the database gets a request, and avoiding a silent one |
//! | `simulated` | where the simulator replaces the database |
//! | `upgrade` | from the schemas that had one writer per keyspace |
//! | `membership` | the nodes that share the keyspace, and which owns which slot |
//! | `lease` | whether this node may write, the database's health, reconnecting |
//! | `home` | the datacenter in which conditional writes are decided |
//! | `history` | noticing that the database has gone back in time |
//! | `clock` | system clocks and write timestamps |
//! | `origin` | the state of an import, and where sequence numbers start |
//! | `owner` | which realms this node may write to, and confirming that after a write |
//! | `buckets` | the partitions of a stream: opening, sealing, dropping |
//! | `log` | appending, deleting and reading records |
//! | `usage` | the bytes that each realm holds |
//! | `index` | reading ids and sizes, from packed rows where possible |
//! | `erase` | removing empty queues and inboxes |
//! | `control` | conditional commits |
//! | `totals` | saving a workspace's totals without a conditional write |
//! | `tombstones` | deleting control records so that tombstones do not pile up |
//! | `listing`, `ranges` | reading tables and partitions in ranges with few tombstones |
//! | `directory` | unique names, changed together with a commit |
//! | `names` | the lists of workspaces and of their groups, and the notes in the same table |
//! | `queue` | bounds and order of waiting requests |
//! | `threads` | the threads that run requests, and their sessions |
//! | `cache` | per-stream and per-partition state |
//! | `metrics` | counters and latency histograms |

mod buckets;
mod cache;
mod clock;
mod commit_log;
mod connect;
mod control;
mod coordinators;
mod dialect;
mod directory;
mod erase;
mod history;
mod home;
mod index;
mod lease;
mod listing;
mod log;
pub(crate) mod membership;
mod metrics;
mod names;
mod origin;
mod owner;
mod probe;
mod queue;
mod ranges;
mod replication;
mod schema;
mod session;
#[doc(hidden)]
pub mod simulated;
mod threads;
mod tombstones;
mod totals;
mod upgrade;
mod usage;

pub use membership::{Admin, AdminError, Node, NodeInfo, NodeOptions, NodeState};
pub use replication::Replication;

use self::cache::Cache;
use self::home::Home;
use self::origin::Import;
use self::queue::{Lane, Pool, Queue};
use self::session::Cql;
use self::threads::Thread;
use bytes::Bytes;
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use drover_storage::internal::formats::{Formats, Version};
use drover_storage::log::{IndexEntry, Record};
use drover_storage::stream::{Kind, Listed, Part, Stream};
use drover_storage::{
    Appended, Done, Generation, Health, Partition, RealmId, Records, Store, StoreError, wait,
};
use futures_util::future::{join, select, try_join_all};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::sync::oneshot;

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Attempts of a conditional write whose condition was read just before. A late or rival write can come in between.
const ATTEMPTS: usize = 4;

/// Where the database is and how to use it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Contact points, as `host` or `host:port`.
    pub hosts: Vec<String>,
    /// The keyspace: letters, digits and underscores. Capitals count, unless only the lower-case keyspace exists or holds a store.
    pub keyspace: String,
    /// User and password.
    pub credentials: Option<(String, String)>,
    /// Encrypts connections. Certificates are checked against each node's IP address.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The local datacenter.
    pub datacenter: Option<String>,
    /// Uses `QUORUM` and `SERIAL` in place of `LOCAL_QUORUM` and `LOCAL_SERIAL`.
    pub global_quorum: bool,
    /// Replication of a new keyspace. `None`: one replica per node, at most three.
    pub replication: Option<Replication>,
    /// A keyspace with fewer replicas in a datacenter is refused.
    pub replicas_min: usize,
    /// How long one request may take.
    pub timeout: Duration,
    /// A value that no two running processes can have at once. A member with the same value is fenced at once; any other
    /// only when its lease has run out.
    pub identity: Option<i64>,
    /// A bucket is rotated at this many records.
    pub bucket_records: usize,
    /// The kinds of records that raise the keyspace's version. Changed only to test a later release beside this one.
    #[doc(hidden)]
    pub formats: Formats,
    /// Has no effect: the version does not rise with time. The field remains for programs that set it.
    #[doc(hidden)]
    pub raise_after: Duration,
    /// The file in which a writer remembers how far the keyspace has come.
    witness: Option<PathBuf>,
    /// How many threads run requests.
    threads: usize,
    /// A writer raises the floors before it joins.
    is_restored: bool,
    /// Every request waits for all replicas in all datacenters.
    needs_all_replicas: bool,
    /// Set only by the simulator.
    simulated: Option<simulated::Simulated>,
}

impl Options {
    /// The defaults.
    pub fn new(hosts: Vec<String>, keyspace: &str) -> Self {
        Self {
            hosts,
            keyspace: keyspace.to_owned(),
            credentials: None,
            tls: None,
            datacenter: None,
            global_quorum: false,
            replication: None,
            replicas_min: 1,
            timeout: Duration::from_secs(5),
            identity: None,
            bucket_records: 16_384,
            formats: Formats::RELEASE,
            raise_after: Duration::MAX,
            witness: None,
            threads: 1,
            is_restored: false,
            needs_all_replicas: false,
            simulated: None,
        }
    }

    /// Names the file by which the next start notices that the database has gone back in time.
    #[doc(hidden)]
    pub fn internal_set_witness(&mut self, file: PathBuf) {
        self.witness = Some(file);
    }

    /// Starts as many threads as this many shards can keep busy.
    #[doc(hidden)]
    pub fn internal_set_shards(&mut self, shards: usize) {
        self.threads = drover_storage::internal::threads_for(shards);
    }

    /// The newest version of a keyspace that this node can use.
    fn newest_version(&self) -> i32 {
        schema::PLAIN_COUNTS.max(self.formats.newest() as i32)
    }
}

/// Why the store could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The database did not answer. Trying again may help.
    #[error("{0}")]
    Unavailable(String),
    /// The keyspace or the settings cannot be used. The text says what to change.
    #[error("{0}")]
    Unusable(String),
    /// A running process uses the keyspace, and one of the two does not share it.
    #[error(
        "another process is using this keyspace: stop it first, or all nodes of a cluster. To join a cluster, a relay needs its DROVER_NODE_SECRET"
    )]
    InUse,
}

impl From<StoreError> for ConnectError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Write,
    Read,
    Migrate,
}

/// What the requests share.
struct Database {
    cql: Arc<Cql>,
    /// `None` unless it is open for writing.
    node: Option<Arc<Node>>,
    first_seq: u64,
    was_interrupted: bool,
    streams: Cache<Stream, buckets::CachedStream>,
    partitions: Cache<RealmId, control::CachedHeader>,
    counts: Cache<RealmId, usage::CachedCount>,
    confirmations: owner::Confirmations,
}

impl Database {
    /// A writer without `node` options is a cluster of one that has no host.
    async fn open(options: Options, mode: Mode, node: Option<NodeOptions>) -> Result<Self, ConnectError> {
        let mut db = Self::new(Cql::connect(options, mode, node.is_some()).await?);
        let entered = db.enter(node.unwrap_or_default()).await;
        entered.map_err(|error| db.explain(error))?;
        Ok(db)
    }

    /// Adds the database's reason to a failure.
    fn explain(&self, error: ConnectError) -> ConnectError {
        match (error, self.cql.cause()) {
            (ConnectError::Unavailable(error), Some(cause)) => {
                ConnectError::Unavailable(format!("{error}: {cause}"))
            }
            (error, _) => error,
        }
    }

    /// Makes the home of the options the keyspace's, and describes it.
    async fn move_home(&self) -> Result<String, ConnectError> {
        if self.cql.is_old_schema {
            let advice =
                "the keyspace has an old schema and no home yet: the first relay that starts sets it";
            return Err(ConnectError::Unusable(advice.into()));
        }
        let home = Home::of(&self.cql.options);
        let moved = self.cql.move_home(&home).await;
        moved
            .map(|()| home.to_string())
            .map_err(|error| self.explain(error))
    }

    async fn enter(&mut self, options: NodeOptions) -> Result<(), ConnectError> {
        let origin = if self.cql.is_writer {
            if self.cql.is_old_schema {
                self.upgrade().await?;
            }
            if let Some(refusal) = self.cql.foreign_home().await? {
                return Err(refusal);
            }
            match self.cql.options.is_restored {
                true => self.cql.raise_floors(None).await?,
                false => self.cql.check_witness().await?,
            }
            let (node, origin) = Node::start(self.cql.clone(), options).await?;
            self.cql.history.note_first_seq(origin.first_seq);
            self.node = Some(node);
            origin
        } else {
            self.cql.origin().await?
        };
        (self.first_seq, self.was_interrupted) = (origin.first_seq, origin.import == Import::Unfinished);
        Ok(())
    }

    fn new(cql: Cql) -> Self {
        Self {
            cql: Arc::new(cql),
            node: None,
            first_seq: 1,
            was_interrupted: false,
            streams: Cache::default(),
            partitions: Cache::default(),
            counts: Cache::default(),
            confirmations: owner::Confirmations::default(),
        }
    }
}

/// The store. It runs on threads of its own. Dropping it answers every request and then leaves the cluster.
pub struct Scylla {
    db: Arc<Database>,
    queue: Arc<Queue>,
    /// Dropping the sender ends the thread.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Scylla {
    /// Connects, creates or upgrades the schema, and takes the whole keyspace as a cluster of one. Blocks.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn open(options: Options) -> Result<Self, ConnectError> {
        Self::start(options, Mode::Write, None)
    }

    /// Connects, creates or upgrades the schema, and checks that the node can run beside the members. The store can be read
    /// at once, and written after [`Node::join`]. Blocks, for up to the lease of a member that differs and has died.
    ///
    /// # Errors
    /// [`ConnectError::Unusable`] names a setting that differs from that of a running member. [`ConnectError::InUse`] if
    /// either is a cluster of one.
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

    /// Creates the keyspace, tables and columns that are missing, and raises the keyspace to the newest version, also beside
    /// running relays. Schemas 1 and 2 keep their version, and stay usable by their release, until the next writer opens them.
    /// Blocks.
    ///
    /// # Errors
    /// See [`ConnectError`]. [`ConnectError::Unavailable`] also names a member that does not know the newest version.
    pub fn migrate(options: Options) -> Result<(), ConnectError> {
        Self::internal_migrate(options).map(drop)
    }

    /// As [`Self::migrate`]. Returns the number of the version that the keyspace had before, and its version now.
    ///
    /// # Errors
    /// As [`Self::migrate`].
    #[doc(hidden)]
    pub fn internal_migrate(options: Options) -> Result<(u32, Version), ConnectError> {
        let store = Self::start(options, Mode::Migrate, None)?;
        let before = store.db.cql.known_version().current;
        wait(|done| store.query(done, |db| async move { Ok(db.cql.migrate().await) }))??;
        Ok((before, store.db.cql.known_version()))
    }

    /// As [`Self::open`], after the database's own snapshot was restored: numbers continue above all that were given before.
    ///
    /// # Errors
    /// As [`Self::open`].
    #[doc(hidden)]
    pub fn internal_open_restored(mut options: Options) -> Result<Self, ConnectError> {
        options.is_restored = true;
        Self::open(options)
    }

    /// Makes the datacenter and the consistency of `options` the keyspace's home, and describes that. Blocks.
    ///
    /// # Errors
    /// [`ConnectError::InUse`] while a node runs, and [`ConnectError::Unavailable`] while any replica is down.
    #[doc(hidden)]
    pub fn internal_move_home(mut options: Options) -> Result<String, ConnectError> {
        options.needs_all_replicas = true;
        let store = Self::open_read_only(options)?;
        wait(|done| store.query(done, |db| async move { Ok(db.move_home().await) }))?
    }

    /// Removes all data and lets `fill` write new data. `fill` returns its source's [`Store::first_seq`]; the next
    /// [`Self::open`] continues above every number that the source can have used. Blocks.
    ///
    /// # Errors
    /// That of `fill`, or if a node of the database is down. See [`Self::was_interrupted`].
    pub fn replace(self, fill: impl FnOnce(&dyn Store) -> io::Result<u64>) -> io::Result<()> {
        self.refill(fill)
    }

    /// As [`Self::replace`], but it can be repeated after a failure. What a failed `fill` wrote is removed again if the
    /// database allows it.
    ///
    /// # Errors
    /// As [`Self::replace`].
    pub fn refill(&self, fill: impl FnOnce(&dyn Store) -> io::Result<u64>) -> io::Result<()> {
        let failed = |error: StoreError| io::Error::other(error.explain(self));
        let clear = |db: Arc<Database>| async move {
            db.cql.set_origin(db.first_seq, Import::Unfinished).await?;
            db.streams.clear();
            db.partitions.clear();
            db.counts.clear();
            db.cql.truncate().await
        };
        let clear = || wait(|done| self.query(done, clear));
        clear().map_err(failed)?;
        let first_seq = fill(self).inspect_err(|_| _ = clear())?.max(self.db.first_seq);
        let finish = |db: Arc<Database>| async move { db.cql.set_origin(first_seq, Import::Finished).await };
        wait(|done| self.query(done, finish)).map_err(failed)
    }

    /// Whether a [`Self::replace`] began and did not finish. Such a store must not be served.
    pub fn was_interrupted(&self) -> bool {
        self.db.was_interrupted
    }

    fn start(options: Options, mode: Mode, node: Option<NodeOptions>) -> Result<Self, ConnectError> {
        let system = |error: io::Error| ConnectError::Unavailable(error.to_string());
        let (report, opened) = mpsc::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            let further = (1..options.threads)
                .map(|_| Thread::start())
                .collect::<io::Result<_>>();
            let (further, runtime) = match further.and_then(|further| Ok((further, threads::runtime()?))) {
                Ok(started) => started,
                Err(error) => return drop(report.send(Err(system(error)))),
            };
            runtime.block_on(async {
                let db = match Database::open(options, mode, node).await {
                    Ok(db) => Arc::new(db),
                    Err(error) => return drop(report.send(Err(error))),
                };
                let queue = Arc::new(Queue::new(further));
                drop(report.send(Ok((db.clone(), queue.clone()))));
                let background = join(db.erase_periodically(), db.unmark_idle_realms());
                select(stopped, Box::pin(background)).await;
                queue.drained().await;
                if let Some(node) = &db.node {
                    node.leave().await;
                }
            });
            // A name lookup may still be blocked.
            runtime.shutdown_background();
        };
        let thread = thread::Builder::new()
            .name(threads::NAME.into())
            .spawn(run)
            .map_err(system)?;
        let (db, queue) = opened.recv().map_err(|_| StoreError::Unknown)??;
        Ok(Self {
            db,
            queue,
            thread: Some((stop, thread)),
        })
    }

    /// Runs a request that waits for no other.
    fn query<T: Send + 'static, F>(&self, done: Done<T>, run: impl FnOnce(Arc<Database>) -> F)
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.queue.read(Pool::Readers, done, run(self.db.clone()));
    }
}

impl Drop for Scylla {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.thread.take() else {
            return;
        };
        drop(stop);
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the database thread panicked");
        }
    }
}

impl Store for Scylla {
    fn append(&self, parts: Vec<Part>, done: Appended) {
        let (db, count) = (self.db.clone(), parts.len());
        let lanes = parts.iter().map(|part| Lane::Log(part.realm.clone())).collect();
        let bytes = parts
            .iter()
            .flat_map(|part| &part.appends)
            .map(|it| it.bytes.len())
            .sum();
        let done: Done<_> =
            Box::new(move |result| done(result.unwrap_or_else(|error| vec![Err(error); count])));
        self.queue
            .write(lanes, bytes, done, async move { Ok(db.append(&parts).await) });
    }

    fn head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.query(done, |db| async move { db.head(stream).await });
    }

    fn internal_own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.query(done, |db| async move { Ok(db.view(stream).await?.layout.head) });
    }

    fn take(&self, realm: RealmId, stream: Stream, generation: Generation, done: Done<Option<u64>>) {
        let db = self.db.clone();
        let take = async move { db.take(&realm, stream, generation).await };
        self.queue.read(Pool::Takers, done, take);
    }

    fn reset(&self, realm: &RealmId, stream: Stream, generation: Generation) -> Result<()> {
        let (db, realm, lane) = (self.db.clone(), realm.clone(), Lane::Log(realm.clone()));
        let reset = async move { db.reset(&realm, stream, generation).await };
        wait(|done| self.queue.write(vec![lane], 0, done, reset))
    }

    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        self.query(done, |db| async move {
            db.index(&db.view(stream).await?, from, max).await
        });
    }

    fn read(&self, stream: Stream, from: u64, max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
        self.query(
            done,
            |db| async move { db.read(stream, from, max, bytes_max).await },
        );
    }

    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
        self.query(
            done,
            |db| async move { db.read_seqs(stream, &seqs, bytes_max).await },
        );
    }

    fn usage(&self, realm: RealmId, done: Done<u64>) {
        self.query(done, |db| async move { db.usage(&realm).await });
    }

    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>) {
        self.query(done, |db| async move { db.list_streams(kind, after, max).await });
    }

    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>) {
        self.query(done, |db| async move { db.list_usages(after, max).await });
    }

    fn first_seq(&self) -> u64 {
        self.db.first_seq
    }

    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>) {
        self.query(
            done,
            |db| async move { db.scan(&partition, &from, bytes_max).await },
        );
    }

    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.query(done, |db| async move { db.get(&partition, &key).await });
    }

    fn commit(&self, partition: Partition, generation: Generation, batch: ControlBatch, done: Done<Outcome>) {
        let (db, lane) = (self.db.clone(), Lane::Control(partition.realm.clone()));
        let bytes = batch
            .writes
            .iter()
            .flat_map(|write| &write.value)
            .map(Bytes::len)
            .sum();
        let commit = async move { db.commit(&partition, generation, batch).await };
        self.queue.write(vec![lane], bytes, done, commit);
    }

    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>) {
        self.query(
            done,
            |db| async move { db.list_partitions(&prefix, after, max).await },
        );
    }

    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        let (db, lane) = (self.db.clone(), Lane::Control(owner.realm.clone()));
        let claim = async move { db.claim(&owner, &keys).await };
        self.queue.write(vec![lane], 0, done, claim);
    }

    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>) {
        let (db, queue) = (self.db.clone(), self.queue.clone());
        self.queue.read(Pool::Lookups, done, async move {
            let (db, queue) = (&db, &queue);
            let lookups = keys.iter().map(|key| async move {
                let _permit = queue.names.acquire().await;
                db.lookup(key).await
            });
            try_join_all(lookups).await
        });
    }

    fn names(&self, names: Names, done: Done<Vec<DirectoryEntry>>) {
        self.query(done, |db| async move { db.names(&names).await });
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>> {
        wait(|done| self.query(done, |db| async move { db.directory(kind).await }))
    }

    fn erase(&self) -> Result<()> {
        wait(|done| self.query(done, |db| async move { db.erase().await }))
    }

    fn health(&self) -> Health {
        self.db.cql.health()
    }

    fn cause(&self) -> Option<String> {
        let busy = || self.queue.last_failure.recent();
        self.db.cql.cause().or_else(busy)
    }

    fn internal_version(&self) -> Option<Version> {
        Some(self.db.cql.known_version())
    }

    fn metrics(&self, out: &mut String) {
        out.push_str(&self.db.cql.metrics.render().0);
        out.extend(self.db.node.as_deref().map(Node::render_metrics));
    }

    fn connections(&self) -> (usize, usize) {
        self.db.cql.connections()
    }
}

/// The outcome of several writes as one: not committed only if none was.
fn all_or_unknown<T>(results: Vec<Result<T>>) -> Result<Vec<T>> {
    let is_untouched = results
        .iter()
        .all(|it| matches!(it, Err(StoreError::NotCommitted)));
    let error = if is_untouched {
        StoreError::NotCommitted
    } else {
        StoreError::Unknown
    };
    results.into_iter().map(|it| it.or(Err(error))).collect()
}
