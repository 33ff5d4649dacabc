//! The tables, every statement on them, and the checks at start.
//!
//! `records`, `usage` and `names` take only plain writes, the other tables only conditional ones: the databases do not order
//! the two kinds against each other.

use super::lease::RETRY_EVERY;
use super::session::startup_error;
use super::{ConnectError, Mode, Options, Replication, connect, dialect};
use futures_util::future::try_join_all;
use scylla::client::session::Session;
use scylla::deserialize::row::DeserializeRow;
use scylla::policies::load_balancing::{NodeIdentifier, SingleTargetLoadBalancingPolicy};
use scylla::statement::prepared::PreparedStatement;
use scylla::statement::{Consistency, Statement};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The last version that changed the tables: 2 added index packs, and 3 the cluster. Later ones only
/// add [kinds of records](drover_storage::internal::formats).
pub(super) const VERSION: i32 = 3;
/// The version of a new keyspace. From it on, notes in `names` can be newer than the table `usage` and than the record of a workspace's totals.
pub(super) const PLAIN_COUNTS: i32 = drover_storage::internal::formats::PLAIN_COUNTS as i32;
/// How long a start repeats its requests for the version. Nodes that start together contend for it, and the table that one
/// has just created may not be known everywhere yet.
const VERSION_PATIENCE: Duration = Duration::from_secs(2);
/// Schema changes and `TRUNCATE` are much slower than other requests.
const DDL_TIMEOUT: Duration = Duration::from_secs(60);

/// Name, columns, primary key. `meta` is created last, so it marks a complete schema.
#[rustfmt::skip]
pub(super) const TABLES: [(&str, &str, &str); 8] = [
    ("directory", "kind tinyint, name blob, owner text, value blob, pending bigint, pending_value blob, \
                   version bigint, slot bigint, tenure bigint", "(kind, name)"),
    ("names", "kind tinyint, realm text, name blob, owner text, value blob", "(kind, realm), name, owner"),
    ("control", "name text, key blob, value blob, version bigint static, generation bigint static, \
                 tenure bigint static, committed_on bigint static, prepared blob static", "name, key"),
    ("streams", "stream blob, bucket bigint, first_seq bigint, last_seq bigint, head bigint static, \
                 version bigint static, generation bigint static, slot bigint static, tenure bigint static", "stream, bucket"),
    ("records", "stream blob, bucket bigint, position int, id blob, size int, budget int, data blob, \
                 confirmed int static", "(stream, bucket), position"),
    ("usage", "realm text, bytes bigint", "realm"),
    ("nodes", "id bigint, fenced boolean, beat bigint, lease_ms bigint, ceiling bigint, identity bigint, settings text, \
               release text, schema_version int, connections bigint, drained boolean", "id"),
    // `holder`, `identity` and `beat` are the lease of schema 2, which only the upgrade takes.
    ("meta", "id int, version int, holder bigint, identity bigint, beat bigint, first_seq bigint, origin tinyint, \
              map_version bigint, map_data blob", "id"),
];

macro_rules! statements {
    ($($name:ident $text:literal)*) => {
        /// A prepared statement.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Query { $($name),* }
        /// `$` stands for the keyspace.
        pub(super) const STATEMENTS: &[(Query, &str)] = &[$((Query::$name, $text)),*];
    };
}

statements! {
    Lease "SELECT version, holder, identity, beat FROM $.meta WHERE id = 0"
    TakeLease "UPDATE $.meta SET holder = ?, identity = ?, beat = ? WHERE id = 0 IF holder = ? AND beat = ? AND version = ?"
    RenewLease "UPDATE $.meta SET holder = ?, beat = ? WHERE id = 0 IF holder = ?"
    RaiseVersion "UPDATE $.meta SET version = ? WHERE id = 0 IF holder = ?"
    SchemaVersion "SELECT version FROM $.meta WHERE id = 0"
    Origin "SELECT first_seq, origin FROM $.meta WHERE id = 0"
    SetOrigin "UPDATE $.meta SET first_seq = ?, origin = ? WHERE id = 0 IF map_version = ?"
    ServeImport "UPDATE $.meta SET first_seq = ?, origin = 0 WHERE id = 0 IF origin = 2 AND first_seq = ?"
    MarkOrigin "UPDATE $.meta SET origin = ? WHERE id = 0 IF first_seq = ?"
    RaiseFloors "UPDATE $.meta SET first_seq = ?, origin = ?, map_version = ?, map_data = ? WHERE id = 0 IF map_version = ?"
    Home "SELECT map_data FROM $.meta WHERE id = 1"
    GlobalHome "SELECT map_data FROM $.meta WHERE id = 1"
    ClaimHome "UPDATE $.meta SET map_data = ? WHERE id = 1 IF map_data = null"
    // The condition always holds.
    SetHome "UPDATE $.meta SET map_data = ? WHERE id = 1 IF version = null"
    MapVersion "SELECT map_version, origin FROM $.meta WHERE id = 0"
    Map "SELECT map_version, map_data, beat FROM $.meta WHERE id = 0"
    SetMap "UPDATE $.meta SET map_version = ?, map_data = ? WHERE id = 0 IF map_version = ?"
    RaiseSchema "UPDATE $.meta SET version = ?, map_version = ?, map_data = ? WHERE id = 0 IF map_version = ?"
    Nodes "SELECT id, fenced, beat, lease_ms, ceiling, identity, settings, release, connections, drained, schema_version \
           FROM $.nodes WHERE id IN ?"
    AddNode "INSERT INTO $.nodes (id, lease_ms, ceiling, identity, settings, release, schema_version, fenced, beat, \
             connections, drained) VALUES (?, ?, ?, ?, ?, ?, ?, false, 0, 0, false) IF NOT EXISTS"
    Beat "UPDATE $.nodes SET beat = ?, lease_ms = ?, ceiling = ?, connections = ?, drained = ?, settings = ? \
          WHERE id = ? IF fenced = false AND beat <= ? AND beat >= ?"
    FenceNode "UPDATE $.nodes SET fenced = true WHERE id = ? IF fenced = false AND beat = ?"
    Resign "UPDATE $.nodes SET fenced = true, ceiling = ? WHERE id = ? IF fenced = false"
    RemoveNode "DELETE FROM $.nodes WHERE id = ? IF fenced = true"
    // The membership's statements end with this one.
    IsFenced "SELECT fenced, beat FROM $.nodes WHERE id = ?"

    Buckets "SELECT bucket, first_seq, last_seq, version, head FROM $.streams WHERE stream = ?"
    Layout "SELECT bucket, first_seq, last_seq, version, head, generation, slot, tenure FROM $.streams WHERE stream = ?"
    FenceStream "UPDATE $.streams SET version = ?, generation = ?, slot = ?, tenure = ?, head = ? \
                 WHERE stream = ? IF version = ?"
    PutBucket "INSERT INTO $.streams (stream, bucket, first_seq, last_seq) VALUES (?, ?, ?, ?)"
    RemoveStream "DELETE FROM $.streams WHERE stream = ?"
    RemoveBuckets "DELETE FROM $.streams WHERE stream = ? AND bucket >= ? AND bucket <= ?"
    Streams "SELECT DISTINCT token(stream), stream FROM $.streams WHERE token(stream) > ? AND token(stream) <= ? LIMIT ?"
    StreamSlots "SELECT DISTINCT token(stream), stream, slot FROM $.streams \
                 WHERE token(stream) > ? AND token(stream) <= ? LIMIT ?"

    Insert "INSERT INTO $.records (stream, bucket, position, id, size, budget, data) VALUES (?, ?, ?, ?, ?, ?, ?)"
    InsertFirst "INSERT INTO $.records (stream, bucket, position, id, size, budget, data, confirmed) \
                 VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
    InsertPack "INSERT INTO $.records (stream, bucket, position, data) VALUES (?, ?, ?, ?)"
    Confirm "UPDATE $.records SET confirmed = ? WHERE stream = ? AND bucket = ?"
    Confirmed "SELECT DISTINCT stream, bucket, confirmed FROM $.records WHERE stream = ? AND bucket = ?"
    Tail "SELECT position, id, size, budget, data FROM $.records WHERE stream = ? AND bucket = ? AND position > ?"
    Index "SELECT position, id, size, budget FROM $.records \
           WHERE stream = ? AND bucket = ? AND position >= ? AND position <= ? LIMIT ?"
    Read "SELECT position, data FROM $.records \
          WHERE stream = ? AND bucket = ? AND position >= ? AND position <= ? LIMIT ?"
    ReadSome "SELECT position, data FROM $.records WHERE stream = ? AND bucket = ? AND position IN ?"
    DeleteRange "DELETE FROM $.records WHERE stream = ? AND bucket = ? AND position >= ? AND position <= ?"
    DeleteBucket "DELETE FROM $.records WHERE stream = ? AND bucket = ?"

    Usage "SELECT bytes FROM $.usage WHERE realm = ?"
    SetUsage "UPDATE $.usage SET bytes = ? WHERE realm = ?"
    Usages "SELECT token(realm), realm FROM $.usage WHERE token(realm) > ? AND token(realm) <= ? LIMIT ?"

    Version "SELECT version FROM $.control WHERE name = ? LIMIT 1"
    Header "SELECT version, tenure, generation, committed_on, prepared FROM $.control WHERE name = ? LIMIT 1"
    Fence "UPDATE $.control SET version = ?, tenure = ? WHERE name = ? IF version = ?"
    Commit "UPDATE $.control SET version = ?, generation = ?, committed_on = ?, prepared = ? WHERE name = ? IF version = ?"
    Get "SELECT value FROM $.control WHERE name = ? AND key = ?"
    Scan "SELECT key, value FROM $.control WHERE name = ? AND key >= ? AND key < ? LIMIT ?"
    Keys "SELECT key FROM $.control WHERE name = ? AND key >= ? AND key < ? LIMIT ?"
    KeyBefore "SELECT key FROM $.control WHERE name = ? AND key >= ? AND key < ? ORDER BY key DESC LIMIT 1"
    PutFront "INSERT INTO $.control (name, key) VALUES (?, ?) IF NOT EXISTS"
    Put "INSERT INTO $.control (name, key, value) VALUES (?, ?, ?)"
    Remove "DELETE FROM $.control WHERE name = ? AND key >= ? AND key < ?"
    Partitions "SELECT DISTINCT token(name), name FROM $.control WHERE token(name) > ? AND token(name) <= ? LIMIT ?"

    Entry "SELECT owner, value, pending, pending_value, version, slot, tenure FROM $.directory WHERE kind = ? AND name = ?"
    Lookup "SELECT kind, name, owner, value, pending FROM $.directory WHERE kind = ? AND name = ?"
    Entries "SELECT kind, name, owner, value, pending FROM $.directory \
             WHERE token(kind, name) > ? AND token(kind, name) <= ?"
    SetEntry "UPDATE $.directory SET owner = ?, value = ?, pending = ?, pending_value = ?, \
              version = ?, slot = ?, tenure = ? WHERE kind = ? AND name = ? IF version = ? AND owner = ?"
    Names "SELECT name, owner, value FROM $.names WHERE kind = ? AND realm = ?"
    AllNames "SELECT kind, realm, name, owner FROM $.names WHERE token(kind, realm) > ? AND token(kind, realm) <= ?"
    PutName "INSERT INTO $.names (kind, realm, name, owner, value) VALUES (?, ?, ?, ?, ?)"
    RemoveName "DELETE FROM $.names WHERE kind = ? AND realm = ? AND name = ? AND owner = ?"

    // Last, because it is prepared only when it is needed: a guardrail may forbid filtering.
    PartitionsInSlice "SELECT token(name), name FROM $.control WHERE token(name) > ? AND token(name) <= ? \
                       AND key >= ? AND key < ? PER PARTITION LIMIT 1 ALLOW FILTERING"
}

impl Query {
    /// Whether it concerns the membership or the upgrade, and not stored data.
    pub(super) fn is_membership(self) -> bool {
        self as usize <= Self::IsFenced as usize
    }

    /// Whether it needs a quorum of all datacenters, whatever the settings say.
    pub(super) fn is_global(self) -> bool {
        matches!(self, Self::GlobalHome | Self::ClaimHome)
    }

    /// Whether an operator's command may write it without being a writer.
    pub(super) fn is_for_commands(self) -> bool {
        matches!(
            self,
            Self::SetMap | Self::FenceNode | Self::SetHome | Self::RaiseSchema
        )
    }

    /// Whether the conditional write that begins with it may be sent twice: a second copy changes nothing, or finds that the
    /// first has replaced the version in its condition.
    pub(super) fn may_be_copied(self) -> bool {
        use Query::*;
        matches!(
            self,
            Beat | FenceNode | SetMap | Fence | Commit | FenceStream | PutBucket | RemoveBuckets
        )
    }

    pub(super) fn statement(self, options: &Options) -> Statement {
        let mut statement = Statement::new(qualified(STATEMENTS[self as usize].1, options));
        if self.is_global() {
            statement.set_consistency(Consistency::Quorum);
        }
        statement
    }
}

/// Prepares every statement but the last, in the order of [`Query`]. On an old schema, those that the database rejects are
/// left out.
pub(super) async fn prepare(
    session: &Session,
    options: &Options,
    is_old_schema: bool,
) -> Result<Vec<Option<PreparedStatement>>, ConnectError> {
    let prepare = |query: Query| async move {
        let prepared = session.prepare(query.statement(options)).await;
        match prepared.map_err(|error| startup_error(&error.into(), options)) {
            Err(ConnectError::Unusable(_)) if is_old_schema => Ok(None),
            prepared => prepared.map(Some),
        }
    };
    let common = STATEMENTS[..Query::PartitionsInSlice as usize].iter();
    try_join_all(common.map(|(query, _)| prepare(*query))).await
}

fn qualified(text: &str, options: &Options) -> String {
    text.replace('$', &format!("\"{}\"", options.keyspace))
}

/// Unprepared requests about the keyspace as a whole.
pub(super) struct Schema<'a>(pub(super) &'a Session, pub(super) &'a Options);

impl Schema<'_> {
    /// The keyspace to use: the one that is named. Earlier releases folded capitals, as CQL does without quotes, so the
    /// lower-case keyspace is used if it alone exists, or alone holds a store.
    pub(super) async fn resolve_keyspace_name(&self) -> Result<String, ConnectError> {
        let (named, folded) = (&self.1.keyspace, self.1.keyspace.to_ascii_lowercase());
        if !named.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(ConnectError::Unusable(format!(
                "keyspace {named} must be named with letters, digits and underscores"
            )));
        }
        if *named == folded || self.keyspace_state(named).await? >= self.keyspace_state(&folded).await? {
            return Ok(named.clone());
        }
        tracing::warn!(
            "keyspace {named} holds no store: using {folded}. Spell it so in WEALD_RELAY_DATABASE_URL"
        );
        Ok(folded)
    }

    /// Whether a keyspace exists, and whether it holds a store.
    async fn keyspace_state(&self, keyspace: &str) -> Result<(bool, bool), ConnectError> {
        let rows = |table: &str| {
            format!("SELECT keyspace_name FROM system_schema.{table} WHERE keyspace_name = '{keyspace}'")
        };
        let found = self.select::<(String,)>(&rows("keyspaces")).await?;
        let meta = self
            .select::<(String,)>(&(rows("tables") + " AND table_name = 'meta'"))
            .await?;
        Ok((!found.is_empty(), !meta.is_empty()))
    }

    /// Creates what `mode` allows, and checks that the keyspace can be used. Returns its version.
    pub(super) async fn ensure(&self, mode: Mode) -> Result<i32, ConnectError> {
        let keyspace = &self.1.keyspace;
        let refuse = |what: String| Err(ConnectError::Unusable(format!("keyspace {keyspace} {what}")));
        let columns = self.columns().await?;
        let is_new = !columns.iter().any(|(table, ..)| table == "meta");
        if is_new && mode == Mode::Read {
            return refuse("holds no store yet: no relay ever ran on it".into());
        }
        self.ensure_keyspace().await?;
        let mut version = if is_new { None } else { self.version(false).await? };
        let newest = self.1.newest_version();
        if let Some(version) = version.filter(|version| *version > newest) {
            return refuse(format!(
                "has schema version {version}, and this release knows {newest}: upgrade Drover"
            ));
        }
        let is_old = |version: Option<i32>| version.is_some_and(|version| version < VERSION);
        match missing(&columns)?.first() {
            Some(_) if is_new || mode == Mode::Migrate => self.add_missing().await?,
            Some((what, _)) if !is_old(version) => {
                return refuse(format!("lacks {what}: run drover migrate"));
            }
            _ => {}
        }
        if is_new && mode == Mode::Write {
            tracing::warn!(%keyspace,
                "no store found: created a new, empty one. If this relay has run before, stop it and check WEALD_RELAY_DATABASE_URL");
        }
        if version.is_none() && mode != Mode::Read {
            // Also shows whether conditional writes work here.
            version = self.version(true).await?;
        }
        Ok(version.unwrap_or(VERSION))
    }

    /// The stored version. With `initialize`, a keyspace that has none gets the current one first.
    async fn version(&self, initialize: bool) -> Result<Option<i32>, ConnectError> {
        let attempt = || async {
            if initialize {
                let set =
                    format!("UPDATE $.meta SET version = {PLAIN_COUNTS} WHERE id = 0 IF version = null");
                self.select::<scylla::value::Row>(&set).await?;
            }
            let mut rows = self
                .select::<(Option<i32>,)>("SELECT version FROM $.meta WHERE id = 0")
                .await?;
            Ok(rows.pop().and_then(|row| row.0))
        };
        let began = Instant::now();
        loop {
            match attempt().await {
                // A busy replica can take as long to learn of a new table as its creation may.
                Err(ConnectError::Unavailable(_)) if initialize && began.elapsed() < DDL_TIMEOUT => {}
                Err(_) if began.elapsed() < VERSION_PATIENCE => {}
                version => return version,
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Adds what the current schema has more than an old one.
    pub(super) async fn extend(&self) -> Result<(), ConnectError> {
        self.add_missing().await.map_err(|error| match error {
            ConnectError::Unusable(reason) => ConnectError::Unusable(format!(
                "keyspace {} cannot be upgraded ({reason}): run drover migrate under a role that may change it",
                self.1.keyspace
            )),
            error => error,
        })
    }

    /// Creates the missing tables and columns. Another process may be doing the same.
    async fn add_missing(&self) -> Result<(), ConnectError> {
        for item in missing(&self.columns().await?)? {
            let added = match item.1.starts_with("CREATE") {
                true => self.create(&item.1, dialect::KEEP_TOMBSTONES).await,
                false => self.execute(&item.1).await,
            };
            if added.is_err() && missing(&self.columns().await?)?.contains(&item) {
                return added;
            }
        }
        Ok(())
    }

    /// Whether every table and column is there.
    pub(super) async fn is_complete(&self) -> Result<bool, ConnectError> {
        Ok(missing(&self.columns().await?).is_ok_and(|missing| missing.is_empty()))
    }

    async fn ensure_keyspace(&self) -> Result<(), ConnectError> {
        let Self(session, options) = self;
        let (keyspace, replicas_min) = (&options.keyspace, options.replicas_min);
        let nodes = connect::datacenters(session);
        let is_located = match &options.datacenter {
            Some(name) => nodes.contains_key(name.as_str()),
            None => nodes.len() == 1 || options.global_quorum,
        };
        if !is_located {
            return Err(ConnectError::Unusable(format!(
                "set DROVER_SCYLLA_DATACENTER to one of {:?}",
                nodes.keys()
            )));
        }
        let datacenters: Vec<_> = nodes.keys().map(String::as_str).collect();
        let query = format!(
            "SELECT replication, durable_writes FROM system_schema.keyspaces WHERE keyspace_name = '{keyspace}'"
        );
        if let Some((factors, is_durable)) = self
            .select::<(BTreeMap<String, String>, bool)>(&query)
            .await?
            .pop()
        {
            let factors = factors
                .into_iter()
                .filter_map(|(name, count)| Some((name, count.parse().ok()?)));
            let required_increase = Replication(factors.collect())
                .named(&datacenters)
                .required_increase(
                    options.replication.as_ref(),
                    replicas_min,
                    options.datacenter.as_deref(),
                );
            let change = match (is_durable, required_increase) {
                (false, _) => "durable_writes = true".to_owned(),
                (true, Some(required_increase)) => required_increase.cql(),
                (true, None) => return Ok(()),
            };
            return Err(ConnectError::Unusable(format!(
                "keyspace {keyspace} is less durable than required. Run: ALTER KEYSPACE {} WITH {change}; then repair it. On tablets, add one replica at a time",
                dialect::quoted(keyspace)
            )));
        }
        let smallest = nodes.values().copied().min().unwrap_or(1);
        let replication = options
            .replication
            .clone()
            .unwrap_or(Replication::uniform(smallest.min(3).max(replicas_min)))
            .named(&datacenters);
        for (name, count) in &replication.0 {
            let available = nodes.get(name.as_str()).copied().unwrap_or(0);
            if !(replicas_min..=available).contains(count) {
                return Err(ConnectError::Unusable(format!(
                    "cannot create keyspace {keyspace} with {count} replicas: at least {replicas_min} are required, and datacenter {name} has {available} node(s)"
                )));
            }
        }
        let create = format!("CREATE KEYSPACE IF NOT EXISTS $ WITH {}", replication.cql());
        self.create(&create, dialect::WITHOUT_TABLETS).await
    }

    /// Executes a statement with an option of ScyllaDB's, or without it if the server rejects that.
    async fn create(&self, statement: &str, option: &str) -> Result<(), ConnectError> {
        match self.execute(&format!("{statement}{option}")).await {
            Err(ConnectError::Unusable(_)) => self.execute(statement).await,
            created => created,
        }
    }

    async fn columns(&self) -> Result<Vec<Column>, ConnectError> {
        let keyspace = &self.1.keyspace;
        self.select(&format!("SELECT table_name, column_name, type FROM system_schema.columns WHERE keyspace_name = '{keyspace}'")).await
    }

    async fn select<R: for<'a> DeserializeRow<'a, 'a>>(&self, text: &str) -> Result<Vec<R>, ConnectError> {
        let mut statement = Statement::new(qualified(text, self.1));
        if text.contains("system_schema") {
            statement.set_consistency(Consistency::One);
            self.send_to_first_node(&mut statement);
        }
        let result = self.0.query_unpaged(statement, ()).await;
        Ok(super::session::decode(
            result.map_err(|error| startup_error(&error, self.1))?,
        )?)
    }

    pub(super) async fn execute(&self, text: &str) -> Result<(), ConnectError> {
        let mut statement = Statement::new(qualified(text, self.1));
        statement.set_request_timeout(Some(DDL_TIMEOUT));
        self.send_to_first_node(&mut statement);
        let result = self.0.query_unpaged(statement, ()).await;
        result.map(drop).map_err(|error| startup_error(&error, self.1))
    }

    /// Every relay picks the same node of the database. Two nodes of Cassandra that each create a table give it different ids.
    fn send_to_first_node(&self, statement: &mut Statement) {
        let cluster = self.0.get_cluster_state();
        let connected = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
        let first = connected
            .min_by_key(|node| node.host_id)
            .cloned()
            .map(NodeIdentifier::Node);
        statement
            .set_load_balancing_policy(first.map(|node| SingleTargetLoadBalancingPolicy::new(node, None)));
    }
}

/// Table, name and type.
type Column = (String, String, String);

/// What the keyspace lacks, with the statement that adds it.
fn missing(found: &[Column]) -> Result<Vec<(String, String)>, ConnectError> {
    let mut missing = Vec::new();
    for (table, columns, key) in TABLES {
        if !found.iter().any(|column| column.0 == table) {
            let create = format!("CREATE TABLE IF NOT EXISTS $.{table} ({columns}, PRIMARY KEY ({key}))");
            missing.push((format!("table {table}"), create));
            continue;
        }
        for (name, kind) in columns.split(", ").filter_map(|column| column.split_once(' ')) {
            match found.iter().find(|column| column.0 == table && column.1 == name) {
                None => missing.push((
                    format!("column {table}.{name}"),
                    format!("ALTER TABLE $.{table} ADD {name} {kind}"),
                )),
                Some((.., found)) if found == kind.trim_end_matches(" static") => {}
                Some(_) => {
                    return Err(ConnectError::Unusable(format!(
                        "column {table}.{name} is not {kind}: give Drover a keyspace of its own"
                    )));
                }
            }
        }
    }
    Ok(missing)
}
