//! Weald on a [`Host`]: its settings and directory, and what its clients and its operator do.

mod access;
mod cbor;
mod chain;
mod collector;
mod control;
mod drive;

pub use crate::invites::reuse_invites;
pub use crate::{C, EPOCH, EPOCH_MS, Fault, Hold, Kind, Process, Store};
pub use access::*;
pub use cbor::*;
pub use chain::*;
pub use collector::Pass;
pub use control::*;
pub use drive::*;

use crate::host::{Host, shard_with};
use bytes::Bytes;
use drover_engine::core::{Answer, EngineMessage, Request};
use drover_engine::weald::directory::Directory;
use drover_engine::weald::metrics::Metrics;
use drover_engine::weald::{Challenges, PROTOCOL, Weald};
use drover_engine::{Config, Peer, Shard};
use drover_storage::control::{ControlBatch, Outcome};
use drover_storage::ids::{Folder, IdFiles};
use drover_storage::memory::Memory;
use drover_storage::{Generation, Partition, RealmId};
use std::assert_matches;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::Arc;

/// A host whose shards serve Weald. It also has all methods and fields of [`Host`].
pub struct World {
    host: Host,
    pub config: Arc<Config>,
    /// The metrics of each shard.
    pub metrics: Vec<Arc<Metrics>>,
    /// The directory of the node that the test talks to.
    pub directory: Arc<Directory>,
    node: usize,
    /// The directory of each node of a cluster.
    directories: Vec<Arc<Directory>>,
    _folder: Option<tempfile::TempDir>,
}

impl Deref for World {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Host {
        &mut self.host
    }
}

/// The default configuration with `change` applied.
pub fn config(change: impl FnOnce(&mut Config)) -> Config {
    let mut config = Config::default();
    change(&mut config);
    config
}

/// The shards of a single relay, and their metrics.
fn start_shards(config: &Arc<Config>, directory: &Arc<Directory>) -> (Vec<Shard>, Vec<Arc<Metrics>>) {
    let challenges = Arc::new(Challenges::new().expect("randomness"));
    let start = |index| {
        let metrics = Arc::<Metrics>::default();
        let weald = Weald::new(
            index,
            config.clone(),
            directory.clone(),
            metrics.clone(),
            challenges.clone(),
        );
        (shard_with(weald), metrics)
    };
    (0..config.shards).map(start).unzip()
}

impl World {
    /// One shard, default settings.
    pub fn new() -> Self {
        Self::with(Config::default())
    }

    /// A single relay on a new embedded store.
    pub fn with(config: Config) -> Self {
        let folder = tempfile::tempdir_in(drover_test_features::folders::quickest()).expect("a folder");
        let mut world = Self::on(Store::open(folder.path()), config);
        world._folder = Some(folder);
        world
    }

    /// A single relay on the given store, which may already hold data.
    pub fn on(store: Store, config: Config) -> Self {
        let config = Arc::new(config);
        let directory = Arc::new(Directory::load(&*store.inner).expect("the directory"));
        let (shards, metrics) = start_shards(&config, &directory);
        Self {
            host: Host::new(store, shards),
            config,
            metrics,
            directory,
            node: 0,
            directories: Vec::new(),
            _folder: None,
        }
    }

    /// Nodes of `config.shards` shards each. Node 0 owns every slot, and every one-time code is right.
    pub fn cluster(nodes: usize, config: Config) -> Self {
        let mut world = Self::on(Store::over(Memory::default()), config);
        world.code_verdict = Some(true);
        world.start_nodes(nodes);
        world
    }

    /// Replaces the relay, which must have no connections, with nodes on the same store. The writes that a node has in
    /// flight when it loses a slot take effect.
    pub fn start_nodes(&mut self, count: usize) {
        let shards = self.config.shards;
        let challenges = Arc::new(Challenges::new().expect("randomness"));
        self.directories = (0..count).map(|_| Arc::new(Directory::shared())).collect();
        self.metrics = (0..count * shards).map(|_| Arc::default()).collect();

        self.host.replace_with_nodes(count, shards, |node, shard| {
            shard_with(Weald::new(
                shard,
                self.config.clone(),
                self.directories[node].clone(),
                self.metrics[node * shards + shard].clone(),
                challenges.clone(),
            ))
        });
        self.host.let_late_writes_land();
        self.on_node(0);
    }

    /// New connections and the operator's requests go to this node from now on, and `directory` is its directory.
    pub fn on_node(&mut self, node: usize) -> &mut Self {
        self.node = node;
        self.directory = self.directories[node].clone();
        self
    }

    /// Gives the relay id files, until it restarts.
    pub fn keep_ids_in(&self, folder: &Path) -> IdFiles {
        let files = IdFiles::without_threads(Arc::new(Folder(folder.into())), 1);
        self.directory.set_id_files(files.clone());
        files
    }

    /// The process dies and starts again on the same store: connections and requests not yet run are lost.
    pub fn restart(&mut self) {
        self.restart_with(|_| {});
    }

    /// Like `restart`, with changed settings.
    pub fn restart_with(&mut self, change: impl FnOnce(&mut Config)) {
        let mut config = (*self.config).clone();
        change(&mut config);
        self.config = Arc::new(config);

        self.directory = Arc::new(Directory::load(&*self.store.inner).expect("the directory"));
        let (shards, metrics) = start_shards(&self.config, &self.directory);
        self.metrics = metrics;
        self.node = 0;
        self.host.restart_as(shards);

        // One turn submits the loads with which a start begins. A test can still hold or fail them.
        self.turn();
    }

    /// A connection accepted on this shard.
    pub fn open_on(&mut self, shard: usize, source: &str) -> C {
        let peer = Peer {
            source: source.into(),
        };
        self.host.accept_on(self.node, shard, PROTOCOL, peer.into())
    }

    pub fn open(&mut self) -> C {
        self.open_on(0, "203.0.113.7")
    }

    /// Posts a message to a shard, as the operator API does.
    pub fn post(&mut self, shard: usize, message: EngineMessage) {
        self.host.post_to(self.node, shard, message);
    }

    /// Applies the oldest waiting append, and answers it only after `meanwhile`.
    pub fn answer_append_after(&mut self, meanwhile: impl FnOnce(&mut Self)) {
        let answer = self.host.apply_one(Kind::Append);
        meanwhile(self);
        answer(&mut self.host);
    }

    /// Commits directly to the store, bypassing the shards, as another process would.
    pub fn commit_behind(&self, realm: &RealmId, batch: ControlBatch) {
        let partition = Partition::from_name(realm.clone());
        let answer = self
            .store
            .run(Request::Commit(partition, Generation::FIRST, batch));
        assert_matches!(answer, Answer::Commit(Ok(Outcome::Applied)));
    }

    /// What the store holds of a realm.
    pub fn records(&self, realm: &RealmId) -> Vec<(Vec<u8>, Bytes)> {
        match self.store.run(Request::Load(Partition::from_name(realm.clone()))) {
            Answer::Load(Ok(records)) => records,
            other => panic!("{other:?}"),
        }
    }
}
