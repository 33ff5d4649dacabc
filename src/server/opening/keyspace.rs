//! Opens a keyspace on ScyllaDB or Cassandra: exclusively, for a command that changes it; read-only, while relays may be
//! running; or as a node of a cluster. A keyspace into which an import did not finish is refused, except for another import.
//!
//! [`Scylla`] itself checks the database, such as its replication and its commit log, as the [options](Keyspace::options)
//! demand.

use crate::base::folder::make_private;
use crate::base::store_lock::{self, Wait};
use crate::config::sections::database as settings;
use crate::config::{Config, Key};
use crate::failure::Failure;
use drover_backends::scylla::{ConnectError, Node, NodeOptions, Options, Scylla};
use drover_storage::Store;
use drover_wire::id::Hash;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

/// A keyspace, which need not exist yet.
pub(crate) struct Keyspace<'a> {
    config: &'a Config,
    /// The database's hosts, separated by commas.
    hosts: String,
    name: String,
}

impl<'a> Keyspace<'a> {
    pub(super) fn new(config: &'a Config, hosts: String, name: String) -> Self {
        Self { config, hosts, name }
    }

    /// How to reach the keyspace. This reads the files of the certificates.
    pub(crate) fn options(&self) -> Result<Options, Failure> {
        Ok(settings::options(self.config, &self.hosts, &self.name)?)
    }

    /// Opens the keyspace for reading, whether or not a relay is serving from it.
    pub(crate) fn read(&self) -> Result<Arc<dyn Store>, Failure> {
        complete(Scylla::open_read_only(self.options()?)?)
    }

    /// Opens the keyspace exclusively, even if an import into it did not finish, and keeps its lock file locked until this
    /// process exits. The inner error lets callers handle a keyspace that is in use.
    pub(crate) fn open(&self) -> Result<Result<Scylla, ConnectError>, Failure> {
        with_identity(self.config, self.options()?, Scylla::open)
    }

    /// Opens a keyspace that was restored from the database's own snapshot, exclusively. It first raises the lower bounds
    /// of sequence numbers, so that no number that was assigned after the snapshot is used again.
    pub(crate) fn open_restored(&self) -> Result<Arc<dyn Store>, Failure> {
        // The keyspace is opened read-only first, to fail if it does not exist. Opening it for writing would create a new
        // keyspace if the name is misspelt.
        drop(self.read()?);
        complete(with_identity(
            self.config,
            self.options()?,
            Scylla::open_restored,
        )??)
    }

    /// Opens the keyspace as a node of its cluster. The store accepts writes once the returned node has joined the cluster.
    pub(crate) fn open_node(&self, node: NodeOptions) -> Result<(Arc<dyn Store>, Arc<Node>), Failure> {
        let open = |options| Scylla::open_node(options, node);
        let (store, node) = with_identity(self.config, self.options()?, open)??;
        Ok((complete(store)?, node))
    }
}

/// Returns the keyspace as a store, unless an import into it did not finish.
pub(super) fn complete(store: Scylla) -> Result<Arc<dyn Store>, Failure> {
    if store.was_interrupted() {
        return Err(Failure::config(
            "the database: an import did not finish: run drover import --replace again",
        ));
    }
    Ok(Arc::new(store))
}

/// Completes `options` with what is specific to this process, and then calls `open`. That includes `identity`, by which
/// a restarted process recognises the lease that it held on the keyspace before. The inner error lets callers handle a
/// keyspace that is in use, whether the file lock or `open` finds that out.
///
/// A file lock in the data directory identifies the process. If another process holds it, the keyspace is in use. A
/// process that acquires the same lock on the same running kernel knows that the previous holder is dead, and so
/// restarts after a crash without waiting for the lease to expire.
fn with_identity<T>(
    config: &Config,
    mut options: Options,
    open: impl FnOnce(Options) -> Result<T, ConnectError>,
) -> Result<Result<T, ConnectError>, Failure> {
    make_private(Key::DataDir, &config.data_dir())?;
    let path = store_lock::keyspace_path(config, &options.keyspace);
    options.set_shards(config.shards());
    options.set_memory_bytes(config.memory_bytes());
    // The witness file records how far the database had advanced, so that a restore from a snapshot is noticed.
    options.set_witness(path.with_extension("seen"));

    let file = File::create(&path)
        .map_err(|error| Failure::unavailable(format!("{}: {error}", path.display())).writing(&error))?;
    let mut wait = Wait::begin();
    let mut locked = file.try_lock();
    while matches!(locked, Err(TryLockError::WouldBlock)) && !store_lock::is_listening(config) && wait.pause()
    {
        locked = file.try_lock();
    }

    match (
        locked,
        file.metadata(),
        fs::read("/proc/sys/kernel/random/boot_id"),
    ) {
        (Err(TryLockError::WouldBlock), ..) => return Ok(Err(ConnectError::InUse)),
        (Ok(()), Ok(metadata), Ok(boot_id)) => {
            let hash = Hash::of(&[
                &boot_id,
                &metadata.dev().to_le_bytes(),
                &metadata.ino().to_le_bytes(),
            ]);
            options.identity = hash.0.first_chunk().copied().map(i64::from_le_bytes);
        }
        // The process goes without an identity, so after a crash it has to wait for its old lease to expire.
        _ => {}
    }

    let opened = open(options);
    if opened.is_ok() {
        // The lock must be held until the process ends, so the file is never closed.
        std::mem::forget(file);
    }
    Ok(opened)
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let message = format!("the database: {error}");
        match error {
            ConnectError::Unusable(_) => Self::config(message),
            _ => Self::unavailable(message),
        }
    }
}
