//! The state of the connection to the database: how it starts, which session a thread uses, and whether it is healthy.

use super::clock::{SystemClocks, Time, Timestamps};
use super::commit_log::Survey;
use super::coordinators::Coordinators;
use super::history::History;
use super::in_flight::InFlight;
use super::lease::{Lease, OUTSIDE};
use super::metrics::Metrics;
use super::prepared::Connection;
use super::schema::Schema;
use super::simulation::Simulated;
use super::statements::VERSION;
use super::{commit_log, connect, dictionaries, threads};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::options::{Mode, Options};
use arc_swap::{ArcSwap, ArcSwapOption};
use drover_storage::answer::LastFailure;
use drover_storage::cluster::View;
use drover_storage::formats::Version;
use drover_storage::{Health, StoreError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::Relaxed};

/// The connection to the database, which all threads share. Its reads and writes are in [`super::requests`].
pub(crate) struct Cql {
    pub(crate) options: Options,
    pub(crate) is_writer: bool,
    /// Whether the store has a cluster `Host`, that is, shards that are told which slots this node owns. It is true
    /// after `Scylla::open_node`. Without a host, a writer owns the whole keyspace, and its callers know nothing of
    /// slots.
    pub(crate) has_host: bool,
    /// Whether the keyspace had schema 1 or 2 when it was opened. If this process is a writer, it upgrades the keyspace
    /// during its start, and this stays true.
    pub(crate) is_old_schema: bool,
    /// The highest schema version that this process knows the keyspace to have. Another process may have raised it
    /// since.
    pub(crate) version: AtomicI32,
    /// Whether the database is known to train compression dictionaries on any table. Only a writer finds that out.
    pub(crate) trains_dictionaries: AtomicBool,
    /// What the database's nodes have last said of their commit logs. Only a writer asks them.
    pub(crate) commit_logs: ArcSwap<Survey>,
    /// The driver session, with its prepared statements, of the first database thread, which also runs the membership.
    /// The other threads open further ones (see `threads`). `None` in the simulator.
    connection: ArcSwapOption<Connection>,
    pub(super) coordinators: Arc<Coordinators>,
    /// How many datacenters the database had at the start.
    pub(crate) datacenters: usize,
    pub(crate) history: History,
    pub(crate) time: Box<dyn Time>,
    pub(crate) timestamps: Timestamps,
    pub(crate) lease: Lease,
    pub(crate) metrics: Metrics,
    pub(crate) last_failure: LastFailure,
    pub(crate) in_flight: InFlight,
    /// How many requests were given up without any answer since the driver session was opened.
    pub(super) abandoned: AtomicUsize,
}

impl Cql {
    /// Connects, checks the keyspace, creates what `mode` allows, and prepares the statements. `has_host` says whether
    /// the store serves a cluster node, whose shards are told which slots it owns.
    pub(crate) async fn connect(
        mut options: Options,
        mode: Mode,
        has_host: bool,
    ) -> Result<Self, ConnectError> {
        let mut trains_dictionaries = false;
        let mut commit_logs = Survey::default();
        let (time, connection, version): (Box<dyn Time>, _, _) = match options.simulated.clone() {
            Some(simulated) => (Box::new(Simulated(simulated)), None, VERSION),
            None => {
                let session = connect::session(&options).await?;
                options.keyspace = Schema::new(&session, &options).resolve_keyspace_name().await?;
                // This check comes first, so that a refused start creates nothing.
                if mode != Mode::Read {
                    commit_logs = commit_log::check(&session, &options, has_host).await?;
                }
                let version = Schema::new(&session, &options).ensure(mode, has_host).await?;
                trains_dictionaries = dictionaries::at_start(&session, &options, mode).await?;
                let connection = Connection::new(session, &options, version < VERSION).await?;
                (Box::new(SystemClocks), Some(connection), version)
            }
        };

        let datacenters = match (&connection, &options.simulated) {
            (Some(connection), _) => connect::datacenters(&connection.session).into_keys().collect(),
            (None, simulated) => simulated.as_ref().map_or(Vec::new(), |it| it.datacenters()),
        };
        // Pin the datacenter. There is only one, or `Schema::ensure` would have failed. If another were added later, a
        // `LOCAL_QUORUM` request sent to it would use its replicas, whose quorum does not overlap with this one's.
        if !options.global_quorum && options.datacenter.is_none() {
            options.datacenter = datacenters.first().cloned();
        }

        Ok(Self {
            coordinators: Coordinators::new(options.datacenter.clone(), options.timeout),
            datacenters: datacenters.len(),
            history: History::default(),
            in_flight: InFlight::new(options.threads),
            abandoned: AtomicUsize::new(0),
            options,
            is_writer: mode == Mode::Write,
            has_host,
            is_old_schema: version < VERSION,
            version: AtomicI32::new(version),
            trains_dictionaries: AtomicBool::new(trains_dictionaries),
            commit_logs: ArcSwap::from_pointee(commit_logs),
            connection: ArcSwapOption::from_pointee(connection),
            time,
            timestamps: Timestamps::default(),
            lease: Lease::default(),
            metrics: Metrics::default(),
            last_failure: LastFailure::new(),
        })
    }

    /// The calling thread's session. The simulator calls nothing that needs one.
    pub(crate) fn connection(&self) -> Arc<Connection> {
        let first = self.connection.load();
        let first = first.as_ref().expect("a real database");
        threads::session(first, || {
            let options = self.options.clone();
            async move {
                let opened = Connection::open(&options).await.ok();
                if opened.is_none() {
                    tokio::time::sleep(options.timeout).await;
                }
                opened
            }
        })
    }

    /// A version, bucket id or node id that nobody has used.
    pub(crate) fn unique(&self) -> Result<i64> {
        match &self.options.simulated {
            Some(simulated) => Ok(simulated.random() as i64),
            None => Ok(getrandom::u64().or(Err(StoreError::NotCommitted))? as i64),
        }
    }

    /// Replaces the session. A new one connects at once, while the old one's pool backs off for up to 10 s.
    pub(super) async fn reconnect(&self) -> Result<(), ConnectError> {
        self.prepare_all().await?;
        self.abandoned.store(0, Relaxed);
        self.metrics.reconnects.add(1);
        Ok(())
    }

    /// Prepares every statement of the current schema, on a new session.
    pub(crate) async fn prepare_all(&self) -> Result<(), ConnectError> {
        let connection = Connection::open(&self.options).await?;
        self.connection.store(Some(Arc::new(connection)));
        Ok(())
    }

    /// Estimates the numbers of open and of busy connections, since the driver does not expose its pools. Each request
    /// in flight is taken to occupy one of them.
    pub(crate) fn connections(&self) -> (usize, usize) {
        let connection = self.connection();
        let cluster = connection.session.get_cluster_state();

        let nodes = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
        let cores: usize = nodes.map(|node| connect::cores_of(node)).sum();

        let open = cores * self.options.threads.min(threads::SESSIONS_MAX);
        (open, open.min(self.in_flight.held()))
    }

    /// Whether the keyspace is known to have reached this version.
    pub(crate) fn is_known_to_have(&self, version: i32) -> bool {
        version <= self.version.load(Relaxed)
    }

    pub(crate) fn known_version(&self) -> Version {
        Version {
            current: self.version.load(Relaxed) as u32,
            newest: self.options.newest_version() as u32,
        }
    }

    /// Whether the columns and tables of schema 3 may be missing. That is so only for a reader, because a writer
    /// upgrades an old keyspace when it opens it.
    pub(crate) fn reads_old_schema(&self) -> bool {
        self.is_old_schema && !self.is_writer
    }

    /// This node's view of the cluster: the map, and which slots it serves. `None` for a reader, and before the node
    /// has joined. Once the node has been fenced, its view serves no slot.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.lease.view.load_full()
    }

    /// Whether the node is a member and has not lapsed.
    pub(crate) fn has_lease(&self) -> bool {
        self.time.boot_ms() < self.lease.valid_until_ms()
    }

    pub(crate) fn health(&self) -> Health {
        self.lease
            .health(|valid_until_ms| !self.is_writer || self.time.boot_ms() < valid_until_ms)
    }

    /// Whether the store's health allows a request to be sent. Normally the store must be ready, but a node that has
    /// not joined the cluster yet may send reads.
    pub(super) fn admits(&self, is_read: bool) -> bool {
        match self.health() {
            OUTSIDE => is_read && self.lease.view.load().is_none(),
            health => health == Health::Ready,
        }
    }

    /// Why requests have failed lately, as [`drover_storage::Store::cause`] reports it.
    pub(crate) fn cause(&self) -> Option<String> {
        // `OUTSIDE` is reported as a problem only once the node has joined, because it is the normal state before.
        let problem = Some(self.health()).filter(|health| *health != OUTSIDE || self.view().is_some());
        self.last_failure.beside(problem.and_then(Health::problem))
    }

    /// Fails if the database has lost writes that this process had seen, as after the restore of a snapshot.
    /// `is_behind` says whether the caller's read has just shown that. The finding is remembered, and the store accepts
    /// nothing from then on.
    pub(crate) fn check_history(&self, is_behind: bool) -> Result<()> {
        if is_behind {
            self.history.note_went_back();
            self.lease.note_went_back();
        }
        if self.history.seen().went_back {
            Err(StoreError::Unknown)
        } else {
            Ok(())
        }
    }
}
