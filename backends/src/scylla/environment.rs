//! What the simulator supplies in place of the database, the clocks and the randomness.
//!
//! Values and rows cross in the encoding of the CQL protocol, so the driver checks their types as it does in production.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use scylla::errors::ExecutionError;
use scylla::frame::response::result::ColumnSpec;

/// What a database says of a statement that it has prepared.
#[derive(Default)]
pub struct Columns {
    /// The columns of the statement's bind markers.
    pub values: Vec<ColumnSpec<'static>>,
    /// The columns of the rows that the statement returns.
    pub results: Vec<ColumnSpec<'static>>,
}

/// One query, or one batch of changes.
pub struct Request {
    /// Each statement as its index in `simulated::statements()`, with its encoded bind values.
    pub statements: Vec<(usize, Bytes)>,
    /// The timestamp of an unconditional write, in microseconds. `None` for a read or a conditional write.
    pub timestamp: Option<i64>,
    /// The node of the database that the request is sent to.
    pub coordinator: usize,
    /// Whether the request needs replicas of other datacenters than the local one.
    pub is_global: bool,
}

/// The result of a [`Request`].
pub struct Response {
    /// Whether the request's conditions held.
    pub is_applied: bool,
    /// The rows of a query.
    pub rows: Vec<Bytes>,
}

/// The simulated database, clocks and randomness of one process. The simulated keyspace has the current schema.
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
