//! The settings with which the store is opened.

use super::environment::Environment;
use super::replication::Replication;
use drover_common::process::pools::Pools;
use drover_common::process::resources::Resources;
use drover_storage::formats::{Formats, PLAIN_COUNTS};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Where the database is and how to use it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Contact points, as `host` or `host:port`.
    pub hosts: Vec<String>,
    /// The name of the keyspace, made of letters, digits and underscores. The name is case-sensitive, with one
    /// exception: the lower-case spelling is used if, of the two spellings, it alone exists as a keyspace or it alone
    /// holds a store.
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
    /// Identifies this relay across restarts. No two running processes may have the same value, so a member with this
    /// value must have ended, and is fenced at once. Any other member is fenced only when its lease has run out.
    pub identity: Option<i64>,
    /// The most records in one bucket, which is a partition of the table `records`. A stream then continues in a new
    /// bucket.
    pub bucket_records: usize,
    /// The table of record kinds that may be written only once the keyspace has reached a certain schema version. Only
    /// tests change it, to imitate a later release that runs beside this one.
    #[doc(hidden)]
    pub formats: Formats,
    /// The file in which a writer records the highest version and beat numbers that it has seen in the keyspace, so
    /// that its next start can notice a restored snapshot.
    pub(crate) witness: Option<PathBuf>,
    /// How many threads run requests.
    pub(crate) threads: usize,
    /// The memory of the whole process. A part of it holds the layouts of the streams that this node serves.
    pub(crate) memory_bytes: usize,
    /// Whether the database was restored from a snapshot. Before it joins, a writer must then raise sequence numbers,
    /// generations and write timestamps above all that were used before the restore.
    pub(crate) is_restored: bool,
    /// Whether every request waits for all replicas in all datacenters.
    pub(crate) needs_all_replicas: bool,
    /// Whether a relay's start, and the creation of a store, are refused on a database with mostly periodic commit logs.
    pub(crate) needs_synced_commit_log: bool,
    /// What stands in for the database, the clocks and the randomness. Only the simulator sets it.
    pub(crate) simulated: Option<Arc<dyn Environment>>,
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
            witness: None,
            threads: 1,
            memory_bytes: Resources::of_process().memory_bytes,
            is_restored: false,
            needs_all_replicas: false,
            needs_synced_commit_log: false,
            simulated: None,
        }
    }

    /// The newest version of a keyspace that this node can use.
    pub(crate) fn newest_version(&self) -> i32 {
        (PLAIN_COUNTS as i32).max(self.formats.newest() as i32)
    }

    /// Sets the path of the witness file, in which the node records the highest version and beat numbers that it has
    /// seen in the database. If its next start finds lower ones there, the database has been restored from a snapshot.
    pub fn set_witness(&mut self, file: PathBuf) {
        self.witness = Some(file);
    }

    /// Sets the number of database threads to what this many shards can keep busy.
    pub fn set_shards(&mut self, shards: usize) {
        self.threads = Pools::for_shards(shards).database_threads;
    }

    /// Says how much memory the process has, where that is less than the kernel reports.
    pub fn set_memory_bytes(&mut self, bytes: usize) {
        self.memory_bytes = bytes;
    }

    /// Refuses to open a cluster node, or to create a store, if most nodes of the database that answer have a periodic
    /// commit log. Otherwise that is only a warning.
    pub fn require_synced_commit_log(&mut self) {
        self.needs_synced_commit_log = true;
    }
}

/// What a process opens the keyspace for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// To read and write the keyspace, as a member of the cluster of relays that share it.
    Write,
    /// To read the keyspace without joining the relays' cluster, or to run an operator's command, which may write.
    Read,
    /// To add the tables and columns that the keyspace lacks, turn off compression dictionaries, and raise its schema
    /// version.
    Migrate,
}
