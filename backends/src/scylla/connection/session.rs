//! Sending requests. The driver's own retries are off: they would hide whether an earlier attempt reached a node.

use super::clock::{SystemClocks, Time, Timestamps};
use super::coordinators::{Coordinators, Route};
use super::history::History;
use super::lease::Lease;
use super::metrics::Metrics;
use super::schema::{self, Query, Schema};
use super::{ConnectError, Mode, Options, Result, commit_log, connect, dialect, threads};
use arc_swap::ArcSwapOption;
use drover_storage::StoreError;
use drover_storage::answer::LastFailure;
use scylla::client::session::Session;
use scylla::deserialize::row::DeserializeRow;
use scylla::errors::{DbError, ExecutionError, PrepareError, RequestAttemptError};
use scylla::response::query_result::QueryResult;
use scylla::serialize::SerializationError;
use scylla::serialize::row::{RowSerializationContext, SerializeRow};
use scylla::serialize::writers::RowWriter;
use scylla::statement::batch::{Batch, BatchType};
use scylla::statement::prepared::PreparedStatement;
use scylla::statement::{Consistency, SerialConsistency};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::Relaxed};
use std::time::Instant;
use tokio::sync::Semaphore;

/// Requests in flight at once, for each thread.
///
/// Further ones wait and are never refused. The store's queue bounds what a workspace can have among them.
const IN_FLIGHT_MAX: usize = 512;
/// Attempts of an idempotent request.
const ATTEMPTS: usize = 2;

/// A driver session with its prepared statements.
pub(super) struct Connection {
    pub(super) session: Session,
    /// By [`Query`]. `None` for those that an old schema lacks the columns for.
    statements: Vec<Option<PreparedStatement>>,
}

impl Connection {
    async fn new(session: Session, options: &Options, is_old_schema: bool) -> Result<Self, ConnectError> {
        let statements = schema::prepare(&session, options, is_old_schema).await?;
        Ok(Self { session, statements })
    }

    /// A new session for the current schema.
    async fn open(options: &Options) -> Result<Self, ConnectError> {
        Self::new(connect::session(options).await?, options, false).await
    }

    fn prepared(&self, query: Query) -> Option<&PreparedStatement> {
        self.statements.get(query as usize)?.as_ref()
    }
}

/// A statement with its values.
pub(super) struct Bound<'a>(pub(super) Query, Box<dyn SerializeRow + Send + Sync + 'a>);

impl Query {
    pub(super) fn with<'a>(self, values: impl SerializeRow + Send + Sync + 'a) -> Bound<'a> {
        Bound(self, Box::new(values))
    }
}

impl SerializeRow for Bound<'_> {
    fn serialize(
        &self,
        context: &RowSerializationContext<'_>,
        writer: &mut RowWriter<'_>,
    ) -> Result<(), SerializationError> {
        self.1.serialize(context, writer)
    }

    fn is_empty(&self) -> bool {
        self.1.is_empty()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    Conditional,
}

/// The way to the database.
pub(super) struct Cql {
    pub(super) options: Options,
    pub(super) is_writer: bool,
    /// Whether shards follow this node's view. Otherwise the callers know nothing of slots and generations.
    pub(super) has_host: bool,
    /// Whether the keyspace had schema 1 or 2 when it was opened. A writer has upgraded it since.
    pub(super) is_old_schema: bool,
    /// A version that the keyspace is known to have reached.
    pub(super) version: AtomicI32,
    /// That of the first thread. `None` in the simulator.
    connection: ArcSwapOption<Connection>,
    coordinators: Arc<Coordinators>,
    /// How many datacenters the database had at the start.
    pub(super) datacenters: usize,
    pub(super) history: History,
    pub(super) time: Box<dyn Time>,
    pub(super) timestamps: Timestamps,
    pub(super) lease: Lease,
    pub(super) metrics: Metrics,
    pub(super) last_failure: LastFailure,
    in_flight: Semaphore,
}

impl Cql {
    pub(super) async fn connect(
        mut options: Options,
        mode: Mode,
        has_host: bool,
    ) -> Result<Self, ConnectError> {
        let (time, connection, version): (Box<dyn Time>, _, _) = match options.simulated.clone() {
            Some(simulated) => (Box::new(simulated), None, schema::VERSION),
            None => {
                let session = connect::session(&options).await?;
                options.keyspace = Schema(&session, &options).resolve_keyspace_name().await?;
                let version = Schema(&session, &options).ensure(mode).await?;
                if mode != Mode::Read {
                    commit_log::warn_if_periodic(&session).await;
                }
                let connection = Connection::new(session, &options, version < schema::VERSION).await?;
                (Box::new(SystemClocks), Some(connection), version)
            }
        };
        let datacenters = match (&connection, &options.simulated) {
            (Some(connection), _) => connect::datacenters(&connection.session).into_keys().collect(),
            (None, simulated) => simulated.as_ref().map_or(Vec::new(), |it| it.0.datacenters()),
        };
        // A datacenter that is added later must get no request with a local level.
        if !options.global_quorum && options.datacenter.is_none() {
            options.datacenter = datacenters.first().cloned();
        }
        Ok(Self {
            coordinators: Coordinators::new(options.datacenter.clone(), options.timeout),
            datacenters: datacenters.len(),
            history: History::default(),
            in_flight: Semaphore::new(IN_FLIGHT_MAX * options.threads),
            options,
            is_writer: mode == Mode::Write,
            has_host,
            is_old_schema: version < schema::VERSION,
            version: AtomicI32::new(version),
            connection: ArcSwapOption::from_pointee(connection),
            time,
            timestamps: Timestamps::default(),
            lease: Lease::default(),
            metrics: Metrics::default(),
            last_failure: LastFailure::new(),
        })
    }

    /// The calling thread's session. The simulator calls nothing that needs one.
    pub(super) fn connection(&self) -> Arc<Connection> {
        threads::session(self.connection.load_full().expect("a real database"), || {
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
    pub(super) fn unique(&self) -> Result<i64> {
        match &self.options.simulated {
            Some(simulated) => Ok(simulated.0.random() as i64),
            None => Ok(getrandom::u64().or(Err(StoreError::NotCommitted))? as i64),
        }
    }

    /// Replaces the session. A new one connects at once, while the old one's pool backs off for up to 10 s.
    pub(super) async fn reconnect(&self) -> Result<(), ConnectError> {
        self.prepare_all().await?;
        self.metrics.reconnects.add(1);
        Ok(())
    }

    /// Prepares every statement of the current schema, on a new session.
    pub(super) async fn prepare_all(&self) -> Result<(), ConnectError> {
        let connection = Connection::open(&self.options).await?;
        self.connection.store(Some(Arc::new(connection)));
        Ok(())
    }

    /// Open and busy connections. The driver does not publish its pools, so this derives both: a thread keeps one connection per
    /// shard of each connected node, and each request in flight is taken to occupy one of them.
    pub(super) fn connections(&self) -> (usize, usize) {
        let cluster = self.connection().session.get_cluster_state();
        let connected = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
        let shards = connected.map(|node| {
            node.sharder()
                .map_or(1, |sharder| usize::from(sharder.nr_shards.get()))
        });
        let (threads, free) = (self.options.threads, self.in_flight.available_permits());
        let open = shards.sum::<usize>() * threads;
        (open, open.min(IN_FLIGHT_MAX * threads - free))
    }

    /// Every row of a query, and whether the database warned of the tombstones among them.
    pub(super) async fn read<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        query: Bound<'_>,
    ) -> Result<(Vec<R>, bool), Failed> {
        if let Some(simulated) = &self.options.simulated {
            let attempt = |route| simulated.execute(route, std::slice::from_ref(&query), None, &self.options);
            let response = self.send(query.0, Access::Read, attempt, |_| true).await?;
            return Ok((simulated.decode(&query, &response)?, false));
        }
        let connection = self.connection();
        let (query, session, was_crowded) = (&query, &connection.session, &AtomicBool::new(false));
        let rare;
        let statement = match connection.prepared(query.0) {
            Some(statement) => statement,
            None => {
                let prepare = |_| async { Ok(session.prepare(query.0.statement(&self.options)).await?) };
                rare = self.send(query.0, Access::Read, prepare, |_| true).await?;
                &rare
            }
        };
        let rows = dialect::all_pages(|state| async move {
            let fetch = |route: Arc<Route>| {
                let (mut statement, state) = (statement.clone(), state.clone());
                statement.set_load_balancing_policy(Some(route));
                async move { session.execute_single_page(&statement, query, state).await }
            };
            let (result, next) = self.send(query.0, Access::Read, fetch, |_| true).await?;
            was_crowded.fetch_or(result.warnings().any(dialect::is_about_tombstones), Relaxed);
            Ok::<_, Failed>((decode(result)?, next))
        });
        Ok((rows.await?, was_crowded.load(Relaxed)))
    }

    /// Every row of a query.
    pub(super) async fn rows<R: for<'a> DeserializeRow<'a, 'a>>(&self, query: Bound<'_>) -> Result<Vec<R>> {
        Ok(self.read(query).await?.0)
    }

    /// As [`Self::rows`]; `None` if the database refuses to pass over the tombstones among them.
    pub(super) async fn try_rows<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        query: Bound<'_>,
    ) -> Result<Option<Vec<R>>> {
        match self.read(query).await {
            Ok((rows, _)) => Ok(Some(rows)),
            Err(failed) if failed.hit_tombstone_limit() => Ok(None),
            Err(failed) => Err(failed.outcome),
        }
    }

    /// The row of a query that has at most one.
    pub(super) async fn row<R: for<'a> DeserializeRow<'a, 'a>>(&self, query: Bound<'_>) -> Result<Option<R>> {
        Ok(self.rows(query).await?.pop())
    }

    /// The token of the partition that a query reads.
    pub(super) fn token(&self, query: Bound<'_>) -> Result<i64> {
        if let Some(simulated) = &self.options.simulated {
            return simulated.token(&query);
        }
        let connection = self.connection();
        let statement = connection.prepared(query.0).ok_or(StoreError::NotCommitted)?;
        let token = statement.calculate_token(&query);
        Ok(token.ok().flatten().ok_or(StoreError::NotCommitted)?.value())
    }

    /// Idempotent statements on one partition, atomically.
    pub(super) async fn write(&self, statements: &[Bound<'_>]) -> Result<()> {
        self.batch(Access::Write, statements).await.map(drop)
    }

    /// Statements on one partition, atomically and only if their conditions hold. Never retried after a failure.
    pub(super) async fn conditional(&self, statements: &[Bound<'_>]) -> Result<bool> {
        self.batch(Access::Conditional, statements).await
    }

    /// Empties every table but those of the membership.
    pub(super) async fn truncate(&self) -> Result<()> {
        if !self.has_lease() {
            return Err(StoreError::NotCommitted);
        }
        let connection = self.connection();
        for (table, ..) in schema::TABLES {
            if !["meta", "nodes"].contains(&table) {
                let schema = Schema(&connection.session, &self.options);
                schema
                    .execute(&format!("TRUNCATE $.{table}"))
                    .await
                    .inspect_err(|error| self.last_failure.note(error))
                    .or(Err(StoreError::Unknown))?;
            }
        }
        Ok(())
    }

    /// Returns whether the batch was applied.
    async fn batch(&self, access: Access, statements: &[Bound<'_>]) -> Result<bool> {
        let query = statements[0].0;
        if !self.is_writer && !query.is_for_commands() {
            self.last_failure.note("the keyspace is open for reading only");
            return Err(StoreError::NotCommitted);
        }
        // The same for every attempt.
        let next = || {
            self.timestamps
                .next(self.time.wall_us())
                .ok_or(StoreError::NotCommitted)
        };
        let timestamp = (access == Access::Write).then(next).transpose()?;
        if let Some(simulated) = &self.options.simulated {
            let attempt = |route| simulated.execute(route, statements, timestamp, &self.options);
            return Ok(self
                .send(query, access, attempt, |it| it.is_applied)
                .await?
                .is_applied);
        }
        let connection = &*self.connection();
        if statements.iter().any(|it| connection.prepared(it.0).is_none()) {
            return Err(StoreError::NotCommitted);
        }
        let attempt = |route: Arc<Route>| async move {
            let mut prepared = statements.iter().filter_map(|it| connection.prepared(it.0));
            // A batch of one costs both sides more.
            if let (Access::Write, [values]) = (access, statements)
                && let Some(mut statement) = prepared.next().cloned()
            {
                statement.set_timestamp(timestamp);
                statement.set_load_balancing_policy(Some(route));
                connection.session.execute_unpaged(&statement, values).await?;
                return Ok(Some(true));
            }
            let prepared = prepared.map(|it| it.clone().into()).collect();
            let mut batch = Batch::new_with_statements(BatchType::Unlogged, prepared);
            batch.set_timestamp(timestamp);
            batch.set_load_balancing_policy(Some(route));
            if query.is_global() {
                batch.set_consistency(Consistency::Quorum);
                batch.set_serial_consistency(Some(SerialConsistency::Serial));
            }
            let result = connection.session.batch(&batch, statements).await?;
            Ok(if access == Access::Write {
                Some(true)
            } else {
                applied(result)
            })
        };
        let is_applied = self.send(query, access, attempt, |it| *it == Some(true)).await?;
        is_applied.ok_or(StoreError::Unknown)
    }

    /// `has_effect` tells whether a write was applied.
    async fn send<T, F>(
        &self,
        query: Query,
        access: Access,
        attempt: impl Fn(Arc<Route>) -> F,
        has_effect: fn(&T) -> bool,
    ) -> Result<T, Failed>
    where
        F: Future<Output = Result<T, ExecutionError>>,
    {
        // The membership does not queue behind the load, and is what finds out that the database is back.
        let is_membership = query.is_membership();
        let _permit = if is_membership {
            None
        } else {
            Some((self.in_flight.acquire().await, threads::InFlight::begin()))
        };
        let metrics = &self.metrics;
        let (attempts, latency) = match access {
            Access::Read => (ATTEMPTS, &metrics.read_us),
            Access::Write => (ATTEMPTS, &metrics.write_us),
            Access::Conditional => (1, &metrics.conditional_us),
        };
        let (mut outcome, mut last) = (StoreError::NotCommitted, None);
        for number in 0..attempts {
            if !is_membership && !self.admits(access == Access::Read) {
                break;
            }
            metrics.retries.add((number > 0).into());
            let began = Instant::now();
            let on_silence = || {
                let is_copied = access != Access::Conditional || query.may_be_copied();
                metrics.retries.add(is_copied.into());
                let cause = "a database node does not answer, so others are used";
                self.lease.report(query, Fault::Timeout, cause);
                is_copied
            };
            let result = self
                .coordinators
                .send(access, &attempt, has_effect, on_silence)
                .await;
            let elapsed = began.elapsed();
            latency.record(elapsed.as_micros() as u64);
            threads::note_latency(elapsed);
            let error = match result {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let fault = Fault::of(&error);
            metrics.errors.add(1);
            metrics.timeouts.add((fault == Fault::Timeout).into());
            let cause = cause(&error);
            self.lease.report(query, fault, &cause);
            self.last_failure.note(cause);
            last = Some(fault);
            let may_have_happened = match fault {
                Fault::Timeout | Fault::Interrupted => access != Access::Read,
                // Replicas can go missing between the rounds of a transaction.
                Fault::NoQuorum => access == Access::Conditional,
                Fault::NotSent | Fault::Rejected => false,
                Fault::Tombstones => access != Access::Read,
            };
            if may_have_happened {
                outcome = StoreError::Unknown;
            }
            if matches!(fault, Fault::NotSent | Fault::Rejected | Fault::Tombstones) {
                break;
            }
        }
        metrics.unknown.add((outcome == StoreError::Unknown).into());
        Err(Failed { outcome, fault: last })
    }
}

/// A request that failed.
pub(super) struct Failed {
    pub(super) outcome: StoreError,
    /// That of the last attempt, if there was one.
    fault: Option<Fault>,
}

impl Failed {
    pub(super) fn hit_tombstone_limit(&self) -> bool {
        self.fault == Some(Fault::Tombstones)
    }

    /// Whether a smaller range may succeed. Cassandra does not count deleted partitions, which only cost time.
    pub(super) fn may_be_too_wide(&self) -> bool {
        matches!(self.fault, Some(Fault::Tombstones | Fault::Timeout))
    }
}

impl From<StoreError> for Failed {
    fn from(outcome: StoreError) -> Self {
        Self { outcome, fault: None }
    }
}

impl From<Failed> for StoreError {
    fn from(failed: Failed) -> Self {
        failed.outcome
    }
}

/// How a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// There is no connection.
    NotSent,
    /// The coordinator knows that too few replicas are alive.
    NoQuorum,
    /// The statement is invalid or not permitted.
    Rejected,
    Timeout,
    /// Cassandra gave up at its `tombstone_failure_threshold`.
    Tombstones,
    /// The connection broke or a replica failed.
    Interrupted,
}

impl Fault {
    pub(super) fn of(error: &ExecutionError) -> Self {
        match (error, database_error(error).map(|it| it.0)) {
            (ExecutionError::ConnectionPoolError(_) | ExecutionError::EmptyPlan, _) => Self::NotSent,
            (ExecutionError::BadQuery(_), _)
            | (
                _,
                Some(DbError::Invalid | DbError::SyntaxError | DbError::Unauthorized | DbError::ConfigError),
            ) => Self::Rejected,
            (ExecutionError::RequestTimeout(_), _)
            | (_, Some(DbError::ReadTimeout { .. } | DbError::WriteTimeout { .. })) => Self::Timeout,
            (_, Some(DbError::Unavailable { .. })) => Self::NoQuorum,
            (_, Some(DbError::ReadFailure { .. }))
                if database_error(error).is_some_and(|it| dialect::is_about_tombstones(it.1)) =>
            {
                Self::Tombstones
            }
            _ => Self::Interrupted,
        }
    }
}

/// Whether a conditional write was applied, if its result says so.
fn applied(result: QueryResult) -> Option<bool> {
    let result = result.into_rows_result().ok()?;
    dialect::applied(
        result.column_specs().iter().map(|column| column.name()),
        &[result.first_row().ok()?],
    )
}

fn database_error(error: &ExecutionError) -> Option<(&DbError, &str)> {
    match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(error, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(error, message),
        }) => Some((error, message)),
        _ => None,
    }
}

/// Why a request failed, for the operator.
fn cause(error: &ExecutionError) -> String {
    match (database_error(error), Fault::of(error)) {
        (None, _) => error.to_string(),
        (_, Fault::Tombstones) => {
            "a query met more tombstones than tombstone_failure_threshold allows".into()
        }
        // It names a role and a table.
        (Some((DbError::Unauthorized, message)), _) => message.into(),
        (Some((error, message)), _) => match redacted(message).as_str() {
            "" => error.to_string(),
            words => format!("{words} ({error})"),
        },
    }
}

/// A server's message up to where it may begin to quote a key or a value.
fn redacted(message: &str) -> String {
    let mut words = Vec::new();
    for word in message.split(' ') {
        let plain = word.trim_end_matches([':', ',', '.']);
        if !plain.chars().all(|c| c.is_ascii_alphabetic() || c == '_') {
            break;
        }
        words.push(plain);
        if plain != word {
            break;
        }
    }
    words.join(" ")
}

/// The failure of a request at start. No stored data is involved, so the server's message is shown.
pub(super) fn startup_error(error: &ExecutionError, options: &Options) -> ConnectError {
    match (Fault::of(error), database_error(error)) {
        (Fault::Rejected, Some((_, message))) => ConnectError::Unusable(
            dialect::tablets_advice(message, &options.keyspace).unwrap_or(message.to_owned()),
        ),
        (_, Some((_, message))) => ConnectError::Unavailable(message.to_owned()),
        _ => ConnectError::Unavailable(error.to_string()),
    }
}

pub(super) fn decode<R: for<'a> DeserializeRow<'a, 'a>>(result: QueryResult) -> Result<Vec<R>> {
    let result = result.into_rows_result().or(Err(StoreError::Damaged))?;
    let rows = result.rows::<R>().or(Err(StoreError::Damaged))?;
    rows.map(|row| row.or(Err(StoreError::Damaged))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_quotes_no_key() {
        for (message, shown) in [
            (
                "Guardrail replica_disk_usage violated: Write request failed",
                "Guardrail replica_disk_usage violated",
            ),
            (
                "Rejected an oversized mutation (9/8) for keyspace: k. Top keys are: control.ws:a",
                "Rejected an oversized mutation",
            ),
            ("Key ws:acme.example is too long", "Key"),
            ("Invalid value 0xabcd", "Invalid value"),
        ] {
            assert_eq!(redacted(message), shown);
        }
    }
}
