//! Sending requests to the simulator's [`Environment`] in place of the driver.

use super::clock::Time;
use super::coordinators::Route;
use super::statements::Bound;
use crate::scylla::environment::{Environment, Request, Response};
use crate::scylla::error::Result;
use crate::scylla::options::Options;
use bytes::Bytes;
use drover_storage::StoreError;
use scylla::deserialize::FrameSlice;
use scylla::deserialize::row::{ColumnIterator, DeserializeRow};
use scylla::errors::ExecutionError;
use scylla::serialize::row::{RowSerializationContext, SerializeRow};
use scylla::serialize::writers::RowWriter;
use std::sync::Arc;
use tokio::time::timeout;

/// The clocks of a simulated process.
pub(super) struct Simulated(pub(crate) Arc<dyn Environment>);

impl Time for Simulated {
    fn boot_ms(&self) -> u64 {
        self.0.boot_ms()
    }

    fn wall_us(&self) -> i64 {
        self.0.wall_us()
    }
}

#[expect(clippy::result_large_err, reason = "the driver's error type")]
fn encode(environment: &dyn Environment, statement: &Bound<'_>) -> Result<(usize, Bytes), ExecutionError> {
    let number = statement.kind as usize;
    let mut values = Vec::new();
    let context = RowSerializationContext::from_specs(&environment.columns(number).values);
    statement.serialize(&context, &mut RowWriter::new(&mut values))?;
    Ok((number, values.into()))
}

pub(super) fn token(environment: &dyn Environment, query: &Bound<'_>) -> Result<i64> {
    let (number, values) = encode(environment, query).or(Err(StoreError::NotCommitted))?;
    Ok(environment.token(number, values))
}

/// One attempt of a request.
#[expect(clippy::result_large_err, reason = "the driver's error type")]
pub(super) async fn execute(
    environment: &dyn Environment,
    route: Arc<Route>,
    statements: &[Bound<'_>],
    timestamp: Option<i64>,
    options: &Options,
) -> Result<Response, ExecutionError> {
    // A global request needs replicas in other datacenters. As in `Cql::batch`, the first statement stands for all.
    let is_global = options.global_quorum || options.needs_all_replicas || statements[0].kind.is_global();
    let statements: Vec<_> = statements
        .iter()
        .map(|it| encode(environment, it))
        .collect::<Result<_, _>>()?;

    // In place of the driver's load balancing, spread different requests over the simulated coordinators: a sum of the
    // statement's index and its values picks the first candidate, without a random draw.
    let count = environment.coordinators();
    let (statement_index, values) = &statements[0];
    let first = values
        .iter()
        .fold(*statement_index, |sum, byte| sum + usize::from(*byte));
    // The indexes stand in for host ids. The route takes the first that it is not avoiding after a failure.
    let nodes = Vec::from_iter((first..first + count).map(|node| (node % count) as u128));
    let coordinator = nodes[route.choose(&nodes).ok_or(ExecutionError::EmptyPlan)?] as usize;

    let request = Request {
        statements,
        timestamp,
        coordinator,
        is_global,
    };
    let response = timeout(options.timeout, environment.send(request)).await;
    response.unwrap_or(Err(ExecutionError::RequestTimeout(options.timeout)))
}

pub(super) fn decode<R: for<'a> DeserializeRow<'a, 'a>>(
    environment: &dyn Environment,
    query: &Bound<'_>,
    response: &Response,
) -> Result<Vec<R>> {
    let columns = &environment.columns(query.kind as usize).results;
    R::type_check(columns).or(Err(StoreError::Damaged))?;
    let decode = |row| R::deserialize(ColumnIterator::new(columns, FrameSlice::new(row)));
    response
        .rows
        .iter()
        .map(|row| decode(row).or(Err(StoreError::Damaged)))
        .collect()
}
