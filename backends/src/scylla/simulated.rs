//! Where `drover-sim` replaces the database, the clocks and the randomness. It is no part of this crate's interface.
//!
//! Values and rows cross in the encoding of the CQL protocol, so the driver checks their types as it does in production.

use super::clock::Time;
use super::coordinators::Route;
use super::queue::Queue;
use super::schema::{self, STATEMENTS};
use super::session::Bound;
use super::{ConnectError, Database, Mode, Node, NodeOptions, Options, Result, Scylla};
use bytes::Bytes;
use drover_storage::StoreError;
use futures_util::future::BoxFuture;
use scylla::deserialize::FrameSlice;
use scylla::deserialize::row::{ColumnIterator, DeserializeRow};
use scylla::errors::ExecutionError;
use scylla::frame::response::result::ColumnSpec;
use scylla::serialize::row::{RowSerializationContext, SerializeRow};
use scylla::serialize::writers::RowWriter;
use std::sync::Arc;
use tokio::time::timeout;

/// Each table's name, columns and primary key.
pub const TABLES: &[(&str, &str, &str)] = &schema::TABLES;
/// The oldest schema version that the simulated keyspace may hold.
pub const VERSION: i32 = schema::VERSION;
/// The schema version of a new keyspace.
pub const NEWEST_VERSION: i32 = schema::PLAIN_COUNTS;

/// The name and the text of each statement, in the order of their numbers.
pub fn statements() -> impl Iterator<Item = (String, &'static str)> {
    STATEMENTS
        .iter()
        .map(|(query, text)| (format!("{query:?}"), *text))
}

/// What a database says of a statement that it has prepared.
#[derive(Default)]
pub struct Columns {
    /// Of its bind markers.
    pub values: Vec<ColumnSpec<'static>>,
    /// Of the rows that it returns.
    pub results: Vec<ColumnSpec<'static>>,
}

/// One query, or one batch of changes.
pub struct Request {
    /// The number and the values of each statement.
    pub statements: Vec<(usize, Bytes)>,
    /// The timestamp of a plain write.
    pub timestamp: Option<i64>,
    /// The node of the database that it is sent to.
    pub coordinator: usize,
    /// Whether it needs replicas of other datacenters than the local one.
    pub is_global: bool,
}

/// The result of a [`Request`].
pub struct Response {
    /// Whether its conditions held.
    pub is_applied: bool,
    /// The rows of a query.
    pub rows: Vec<Bytes>,
}

/// What surrounds one process. Its keyspace has the current schema.
pub trait Environment: Send + Sync {
    /// `CLOCK_BOOTTIME`.
    fn boot_ms(&self) -> u64;
    /// Microseconds since 1970.
    fn wall_us(&self) -> i64;
    /// A random number.
    fn random(&self) -> u64;
    /// The columns of the statement with this number.
    fn columns(&self, statement: usize) -> &Columns;
    /// The token of the partition that a query reads.
    fn token(&self, statement: usize, values: Bytes) -> i64;
    /// The names of the database's datacenters.
    fn datacenters(&self) -> Vec<String> {
        vec!["simulated".into()]
    }
    /// How many nodes of the database can coordinate a request.
    fn coordinators(&self) -> usize {
        1
    }
    /// Sends a request. The answer may never come.
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Response, ExecutionError>>;
}

/// A session with a simulated database.
#[derive(Clone)]
pub(super) struct Simulated(pub(super) Arc<dyn Environment>);

impl Time for Simulated {
    fn boot_ms(&self) -> u64 {
        self.0.boot_ms()
    }

    fn wall_us(&self) -> i64 {
        self.0.wall_us()
    }
}

impl Simulated {
    #[allow(clippy::result_large_err, reason = "the driver's error type")]
    fn encode(&self, statement: &Bound<'_>) -> Result<(usize, Bytes), ExecutionError> {
        let (number, mut values) = (statement.0 as usize, Vec::new());
        let context = RowSerializationContext::from_specs(&self.0.columns(number).values);
        statement.serialize(&context, &mut RowWriter::new(&mut values))?;
        Ok((number, values.into()))
    }

    pub(super) fn token(&self, query: &Bound<'_>) -> Result<i64> {
        let (number, values) = self.encode(query).or(Err(StoreError::NotCommitted))?;
        Ok(self.0.token(number, values))
    }

    /// One attempt of a request.
    #[allow(clippy::result_large_err, reason = "the driver's error type")]
    pub(super) async fn execute(
        &self,
        route: Arc<Route>,
        statements: &[Bound<'_>],
        timestamp: Option<i64>,
        options: &Options,
    ) -> Result<Response, ExecutionError> {
        let is_global = options.global_quorum || options.needs_all_replicas || statements[0].0.is_global();
        let statements: Vec<_> = statements
            .iter()
            .map(|it| self.encode(it))
            .collect::<Result<_, _>>()?;
        // Any order will do that differs between requests.
        let (count, (number, values)) = (self.0.coordinators(), &statements[0]);
        let first = values.iter().fold(*number, |sum, byte| sum + usize::from(*byte));
        let nodes = Vec::from_iter((first..first + count).map(|node| (node % count) as u128));
        let coordinator = nodes[route.choose(&nodes).ok_or(ExecutionError::EmptyPlan)?] as usize;
        let response = timeout(
            options.timeout,
            self.0.send(Request {
                statements,
                timestamp,
                coordinator,
                is_global,
            }),
        )
        .await;
        response.unwrap_or(Err(ExecutionError::RequestTimeout(options.timeout)))
    }

    pub(super) fn decode<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        query: &Bound<'_>,
        response: &Response,
    ) -> Result<Vec<R>> {
        let columns = &self.0.columns(query.0 as usize).results;
        R::type_check(columns).or(Err(StoreError::Damaged))?;
        let decode = |row| R::deserialize(ColumnIterator::new(columns, FrameSlice::new(row)));
        response
            .rows
            .iter()
            .map(|row| decode(row).or(Err(StoreError::Damaged)))
            .collect()
    }
}

/// The default options, for a store in this environment.
pub fn options(environment: Arc<dyn Environment>) -> Options {
    Options {
        simulated: Some(Simulated(environment)),
        ..Options::new(Vec::new(), "simulated")
    }
}

/// As [`Scylla::open_node`], on the current runtime in place of a thread. The store's blocking methods must not be used.
///
/// # Errors
/// As [`Scylla::open_node`].
pub async fn open_node(options: Options, node: NodeOptions) -> Result<(Scylla, Arc<Node>), ConnectError> {
    let db = Arc::new(Database::open(options, Mode::Write, Some(node)).await?);
    let node = db.node.clone().expect("a writer has a node");
    let (queue, thread) = (Arc::new(Queue::new(Vec::new())), None);
    Ok((Scylla { db, queue, thread }, node))
}

/// As [`Scylla::internal_open_restored`], but it leaves again.
///
/// # Errors
/// As [`Scylla::open`].
pub async fn raise_floors(mut options: Options) -> Result<(), ConnectError> {
    options.is_restored = true;
    let db = Database::open(options, Mode::Write, None).await?;
    db.node.expect("a writer has a node").leave().await;
    Ok(())
}

/// As [`Scylla::migrate`].
///
/// # Errors
/// As [`Scylla::migrate`].
pub async fn migrate(options: Options) -> Result<(), ConnectError> {
    let db = Database::open(options, Mode::Migrate, None).await?;
    db.cql.migrate().await
}

/// As [`Scylla::internal_move_home`].
///
/// # Errors
/// As [`Scylla::open`].
pub async fn move_home(mut options: Options) -> Result<(), ConnectError> {
    options.needs_all_replicas = true;
    Database::open(options, Mode::Read, None)
        .await?
        .move_home()
        .await
        .map(drop)
}

/// As [`Admin::balance`](super::Admin::balance), through a node's session.
pub async fn balance(node: Arc<Node>) -> bool {
    node.balance().await.is_ok()
}
