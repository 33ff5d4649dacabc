//! Creating the keyspace and its tables, and checking at a start that they can be used.

use super::fault::{decode, startup_error};
use super::statements::{PLAIN_COUNTS, TABLES, VERSION, qualified};
use super::{RETRY_EVERY, connect, dialect};
use crate::scylla::error::ConnectError;
use crate::scylla::options::{Mode, Options};
use crate::scylla::replication::Replication;
use scylla::client::session::Session;
use scylla::deserialize::row::DeserializeRow;
use scylla::policies::load_balancing::{NodeIdentifier, SingleTargetLoadBalancingPolicy};
use scylla::statement::{Consistency, Statement};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a starting node retries reading or initializing the keyspace's schema version. Nodes that start together
/// compete for that write.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Schema changes and `TRUNCATE` are much slower than other requests.
const DDL_TIMEOUT: Duration = Duration::from_secs(60);
/// The replication factor of a new keyspace, if none is configured and there are enough nodes.
const DEFAULT_REPLICAS: usize = 3;

/// Whether a keyspace exists, and whether it has Drover's tables. The order is: absent, without a store, with a store.
/// It decides between the configured name and its lower-case form.
#[derive(PartialEq, PartialOrd)]
struct KeyspaceState {
    exists: bool,
    holds_store: bool,
}

/// How an existing keyspace keeps its data.
struct Durability {
    replication: Replication,
    /// Whether its writes go through the commit log.
    has_durable_writes: bool,
}

/// Inspects and changes the keyspace and its tables. It sends plain CQL text instead of prepared statements, in which
/// `$` stands for the keyspace's name.
pub(crate) struct Schema<'a> {
    session: &'a Session,
    options: &'a Options,
}

impl<'a> Schema<'a> {
    pub(crate) fn new(session: &'a Session, options: &'a Options) -> Self {
        Self { session, options }
    }

    /// Returns the name of the keyspace to use, which is normally the configured one. Earlier releases turned capitals
    /// into lower case, as CQL does without quotes. So the lower-case name is used if only that keyspace exists, or
    /// only that one holds a store.
    pub(crate) async fn resolve_keyspace_name(&self) -> Result<String, ConnectError> {
        let named = &self.options.keyspace;
        let folded = named.to_ascii_lowercase();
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

    async fn keyspace_state(&self, keyspace: &str) -> Result<KeyspaceState, ConnectError> {
        let rows = |table: &str| {
            format!("SELECT keyspace_name FROM system_schema.{table} WHERE keyspace_name = '{keyspace}'")
        };
        let found = self.select::<(String,)>(&rows("keyspaces")).await?;
        let meta = self
            .select::<(String,)>(&(rows("tables") + " AND table_name = 'meta'"))
            .await?;
        Ok(KeyspaceState {
            exists: !found.is_empty(),
            holds_store: !meta.is_empty(),
        })
    }

    /// Whether the keyspace exists, and has Drover's tables.
    pub(super) async fn holds_store(&self) -> Result<bool, ConnectError> {
        Ok(self.keyspace_state(&self.options.keyspace).await?.holds_store)
    }

    /// The datacenters whose replicas can form a write's quorum: the relay's own, or with a global quorum all that hold
    /// replicas. For a keyspace that does not exist yet, they are those in which it would be created.
    pub(super) async fn datacenters_of_quorum(&self) -> Result<Vec<String>, ConnectError> {
        let options = self.options;
        let all = connect::datacenters(self.session);
        let all = Vec::from_iter(all.keys().map(String::as_str));

        let replication = if options.global_quorum {
            let stored = self.durability().await?.map(|durability| durability.replication);
            stored.or_else(|| options.replication.clone())
        } else {
            options
                .datacenter
                .clone()
                .map(|local| Replication(vec![(local, 1)]))
        };
        let replication = replication.unwrap_or(Replication::uniform(1)).named(&all);
        let in_use = replication.0.into_iter().filter(|(_, replicas)| *replicas > 0);
        Ok(in_use.map(|(name, _)| name).collect())
    }

    /// Creates what `mode` allows, and checks that the keyspace can be used. Returns its version. `is_relay` says
    /// whether a relay is starting, which normally finds a store.
    pub(crate) async fn ensure(&self, mode: Mode, is_relay: bool) -> Result<i32, ConnectError> {
        let keyspace = &self.options.keyspace;
        let refuse = |what: String| Err(ConnectError::Unusable(format!("keyspace {keyspace} {what}")));

        let columns = self.columns().await?;
        let is_new = !columns.iter().any(|(table, ..)| table == "meta");
        if is_new && mode == Mode::Read {
            return refuse("holds no store yet: no relay ever ran on it".into());
        }
        // For a reader the keyspace exists by now, so this only checks it.
        self.ensure_keyspace().await?;

        let mut version = if is_new {
            None
        } else {
            self.version(IfMissing::Leave).await?
        };
        let newest = self.options.newest_version();
        if let Some(version) = version.filter(|version| *version > newest) {
            return refuse(format!(
                "has schema version {version}, and this release knows {newest}: upgrade Drover"
            ));
        }

        // `VERSION` is the last version that changed the tables; later ones only add kinds of records. An older
        // keyspace is expected to lack tables and columns, which `upgrade::run` adds when a node starts.
        let is_old = |version: Option<i32>| version.is_some_and(|version| version < VERSION);
        match missing(&columns)?.first() {
            Some(_) if is_new || mode == Mode::Migrate => self.add_missing().await?,
            Some(Missing { what, .. }) if !is_old(version) => {
                return refuse(format!("lacks {what}: run drover migrate"));
            }
            _ => {}
        }
        // An import, in contrast, is expected to fill a new keyspace.
        if is_new && is_relay {
            tracing::warn!(%keyspace,
                "no store found: created a new, empty one. If this relay has run before, stop it and check WEALD_RELAY_DATABASE_URL");
        }

        if version.is_none() && mode != Mode::Read {
            // This is a conditional write, so a keyspace that does not support conditional writes fails here, at
            // start-up.
            version = self.version(IfMissing::Initialize).await?;
        }

        // A reader finds no version if the first writer has not stored it yet. The tables were found complete above.
        Ok(version.unwrap_or(VERSION))
    }

    /// The keyspace's stored version.
    async fn version(&self, if_missing: IfMissing) -> Result<Option<i32>, ConnectError> {
        let initialize = if_missing == IfMissing::Initialize;
        let attempt = || async {
            if initialize {
                let set =
                    format!("UPDATE $.meta SET version = {PLAIN_COUNTS} WHERE id = 0 IF version = null");
                self.select::<scylla::value::Row>(&set).await?;
            }
            let mut rows = self
                .select::<(Option<i32>,)>("SELECT version FROM $.meta WHERE id = 0")
                .await?;
            Ok(rows.pop().and_then(|(version,)| version))
        };

        let began = Instant::now();
        loop {
            match attempt().await {
                // The first database node has the table, so this one has yet to learn of it.
                Err(ConnectError::Unusable(message)) if dialect::is_about_unknown_table(&message) => {
                    if began.elapsed() >= DDL_TIMEOUT {
                        let message = format!("the schema has not reached all database nodes: {message}");
                        return Err(ConnectError::Unavailable(message));
                    }
                }
                // A busy replica may be slow to learn of a new table, so it gets as much time as a schema change.
                Err(ConnectError::Unavailable(_)) if initialize && began.elapsed() < DDL_TIMEOUT => {}
                Err(_) if began.elapsed() < VERSION_TIMEOUT => {}
                version => return version,
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Adds the tables and columns that an old schema lacks.
    pub(crate) async fn extend(&self) -> Result<(), ConnectError> {
        self.add_missing().await.map_err(|error| match error {
            ConnectError::Unusable(reason) => ConnectError::Unusable(format!(
                "keyspace {} cannot be upgraded ({reason}): run drover migrate under a role that may change it",
                self.options.keyspace
            )),
            error => error,
        })
    }

    /// Creates the missing tables and columns. Another process may be doing the same.
    async fn add_missing(&self) -> Result<(), ConnectError> {
        for item in missing(&self.columns().await?)? {
            let added = match item.new_table {
                Some(_) => self.create_table(&item.statement).await,
                None => self.execute(&item.statement).await,
            };
            if added.is_err() && missing(&self.columns().await?)?.contains(&item) {
                return added;
            }

            // A statement that has timed out may have created the table too, so this does not depend on `added`.
            if let Some(table) = item.new_table {
                self.check_erasing_options(table).await;
            }
        }
        Ok(())
    }

    /// Creates a missing table with the first of [`dialect::TABLE_OPTIONS`] that the server accepts.
    async fn create_table(&self, statement: &str) -> Result<(), ConnectError> {
        let mut created = Ok(());
        for options in dialect::TABLE_OPTIONS {
            created = self.execute(&format!("{statement}{options}")).await;
            if !matches!(created, Err(ConnectError::Unusable(_))) {
                break;
            }
        }
        created
    }

    /// Warns unless a new table is found to have the options that erase deleted data. Once another relay has created
    /// the table, `CREATE TABLE` succeeds with any options, so only the table itself shows which ones it has.
    async fn check_erasing_options(&self, table: &str) {
        let keyspace = &self.options.keyspace;
        let query = format!(
            "SELECT compaction FROM system_schema.tables WHERE keyspace_name = '{keyspace}' AND table_name = '{table}'"
        );
        let found = match self.select::<(Option<BTreeMap<String, String>>,)>(&query).await {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error,
                    "the compaction options of table {table} could not be checked. Without them, deleted data can stay in its files: see docs/operating/scylladb.md");
                return;
            }
        };

        let mut compactions = found.iter().filter_map(|(compaction,)| compaction.as_ref());
        if !compactions.any(|options| options.contains_key(dialect::ERASING_OPTION)) {
            tracing::warn!(
                "the database has refused the compaction options of table {table}, so deleted data can stay in its files: see docs/operating/scylladb.md"
            );
        }
    }

    /// Whether every table and column is there.
    pub(crate) async fn is_complete(&self) -> Result<bool, ConnectError> {
        Ok(missing(&self.columns().await?).is_ok_and(|missing| missing.is_empty()))
    }

    /// Creates the keyspace if it is missing, and otherwise checks that it is as durable as the options require.
    async fn ensure_keyspace(&self) -> Result<(), ConnectError> {
        let options = self.options;
        let keyspace = &options.keyspace;
        let nodes = connect::datacenters(self.session);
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
        let Some(found) = self.durability().await? else {
            return self.create_keyspace(&nodes, &datacenters).await;
        };

        // `named` expands a bare `replication_factor` into one entry for each datacenter.
        let present = found.replication.named(&datacenters);
        let required_increase = present.required_increase(
            options.replication.as_ref(),
            options.replicas_min,
            options.datacenter.as_deref(),
        );
        let remedy = match (found.has_durable_writes, required_increase) {
            (false, _) => "durable_writes = true; then repair it".to_owned(),
            (true, Some(goal)) => format!(
                "{}; then repair it. Add one replica at a time in this way until it has {}. \
                 If the database refuses, see docs/reference/cluster.md#raising-the-replication",
                present.step_towards(&goal).cql(),
                goal.cql()
            ),
            (true, None) => return Ok(()),
        };
        Err(ConnectError::Unusable(format!(
            "keyspace {keyspace} is less durable than required. Run: ALTER KEYSPACE {} WITH {remedy}",
            dialect::quoted(keyspace)
        )))
    }

    /// Reads how the keyspace keeps its data. `None` if it does not exist.
    async fn durability(&self) -> Result<Option<Durability>, ConnectError> {
        let keyspace = &self.options.keyspace;
        let query = format!(
            "SELECT replication, durable_writes FROM system_schema.keyspaces WHERE keyspace_name = '{keyspace}'"
        );
        let mut rows = self.select::<(BTreeMap<String, String>, bool)>(&query).await?;
        let Some((factors, has_durable_writes)) = rows.pop() else {
            return Ok(None);
        };

        // The map also has the entry `class`, which is dropped because its value is not a number. Where a keyspace
        // has a list of racks, ScyllaDB gives their number in this column.
        let factors = factors
            .into_iter()
            .filter_map(|(name, count)| Some((name, count.parse().ok()?)));
        Ok(Some(Durability {
            replication: Replication(factors.collect()),
            has_durable_writes,
        }))
    }

    /// Creates the keyspace, given the number of nodes in each datacenter and the datacenters' names.
    async fn create_keyspace(
        &self,
        nodes: &BTreeMap<String, usize>,
        datacenters: &[&str],
    ) -> Result<(), ConnectError> {
        let options = self.options;
        let keyspace = &options.keyspace;
        let replicas_min = options.replicas_min;

        // By default all datacenters get the same number of replicas, so the smallest one limits it.
        let smallest = nodes.values().copied().min().unwrap_or(1);
        let replication = options
            .replication
            .clone()
            .unwrap_or(Replication::uniform(
                smallest.min(DEFAULT_REPLICAS).max(replicas_min),
            ))
            .named(datacenters);
        for (name, count) in &replication.0 {
            let available = nodes.get(name.as_str()).copied().unwrap_or(0);
            if !(replicas_min..=available).contains(count) {
                return Err(ConnectError::Unusable(format!(
                    "cannot create keyspace {keyspace} with {count} replicas: at least {replicas_min} are required, and datacenter {name} has {available} node(s)"
                )));
            }
        }

        // `$` stands for the keyspace's name. Tablets are turned off because ScyllaDB before 2025.4 has no conditional
        // writes on them.
        let create = format!("CREATE KEYSPACE IF NOT EXISTS $ WITH {}", replication.cql());
        match self
            .execute(&format!("{create}{}", dialect::WITHOUT_TABLETS))
            .await
        {
            Err(ConnectError::Unusable(_)) => self.execute(&create).await,
            created => created,
        }
    }

    async fn columns(&self) -> Result<Vec<Column>, ConnectError> {
        let keyspace = &self.options.keyspace;
        self.select(&format!("SELECT table_name, column_name, type FROM system_schema.columns WHERE keyspace_name = '{keyspace}'")).await
    }

    pub(super) async fn select<R: for<'r> DeserializeRow<'r, 'r>>(
        &self,
        text: &str,
    ) -> Result<Vec<R>, ConnectError> {
        let mut statement = Statement::new(qualified(text, self.options));
        if text.contains("system_schema") {
            statement.set_consistency(Consistency::One);
            self.send_to_first_node(&mut statement);
        }

        let result = self.session.query_unpaged(statement, ()).await;
        let result = result.map_err(|error| startup_error(&error, self.options))?;
        Ok(decode(result)?)
    }

    /// Executes a change of the schema, or a `TRUNCATE`.
    pub(crate) async fn execute(&self, text: &str) -> Result<(), ConnectError> {
        let mut statement = Statement::new(qualified(text, self.options));
        statement.set_request_timeout(Some(DDL_TIMEOUT));
        self.send_to_first_node(&mut statement);
        let result = self.session.query_unpaged(statement, ()).await;
        result
            .map(drop)
            .map_err(|error| startup_error(&error, self.options))
    }

    /// Directs the statement to the connected database node with the lowest host id, so that all relays pick the same
    /// one. If two Cassandra nodes each created the same table, they would give it different ids.
    fn send_to_first_node(&self, statement: &mut Statement) {
        let cluster = self.session.get_cluster_state();
        let connected = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
        let first = connected
            .min_by_key(|node| node.host_id)
            .cloned()
            .map(NodeIdentifier::Node);
        statement
            .set_load_balancing_policy(first.map(|node| SingleTargetLoadBalancingPolicy::new(node, None)));
    }
}

/// What a read of the version does with a keyspace that has none.
#[derive(PartialEq)]
enum IfMissing {
    Leave,
    /// The version of a new keyspace is stored, and then read back.
    Initialize,
}

/// A column's table, name and type.
type Column = (String, String, String);

/// A table or a column that the keyspace lacks.
#[derive(PartialEq)]
struct Missing {
    /// Its description, for the operator.
    what: String,
    /// The statement that adds it.
    statement: String,
    /// The table's name, if the whole table is missing.
    new_table: Option<&'static str>,
}

/// What a keyspace with these columns lacks. Fails if a column has another type than Drover's. In the returned
/// statements, `$` stands for the keyspace's name.
fn missing(found: &[Column]) -> Result<Vec<Missing>, ConnectError> {
    let mut missing = Vec::new();
    for (table, columns, key) in TABLES {
        if !found.iter().any(|(found_table, ..)| found_table == table) {
            let create = format!("CREATE TABLE IF NOT EXISTS $.{table} ({columns}, PRIMARY KEY ({key}))");
            missing.push(Missing {
                what: format!("table {table}"),
                statement: create,
                new_table: Some(table),
            });
            continue;
        }

        for (name, kind) in columns.split(", ").filter_map(|column| column.split_once(' ')) {
            match found
                .iter()
                .find(|(found_table, found_name, _)| found_table == table && found_name == name)
            {
                None => missing.push(Missing {
                    what: format!("column {table}.{name}"),
                    statement: format!("ALTER TABLE $.{table} ADD {name} {kind}"),
                    new_table: None,
                }),
                // The database reports a column's type without `static`.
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
