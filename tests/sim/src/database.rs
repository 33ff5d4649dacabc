//! A model of the CQL database, which the real store of `drover-backends` runs on. It interprets the store's own tables and
//! statements, so it follows them when they change.
//!
//! The model holds one copy of the data, which is what quorum reads and writes of a replicated keyspace amount to. It
//! answers at once, so the caller must add any delays and failures. It has no paging, no limit on tombstones, and no
//! schema changes.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `schema` | the tables, the statements' columns, and the encoding of values |
//! | `statement` | the parser |
//! | `partition` | cells with write timestamps, static columns and tombstones |
//! | [`faults`] | a simulation of the database's own faults, and its checks |
//! | `site` | for that: two datacenters, silent coordinators and snapshots |
//! | `relays` | for that: nodes that write, and what they have acknowledged |

pub mod faults;
mod partition;
mod relays;
mod schema;
mod site;
mod statement;

pub(crate) use schema::Value;
pub use schema::{columns, token};

use bytes::Bytes;
use drover_backends::scylla::simulated::{NEWEST_VERSION, Request, Response};
use partition::Partition;
use schema::{SCHEMA, token_of};
use scylla::errors::{DbError, ExecutionError, RequestAttemptError};
use statement::{Operand, Statement, Verb};
use std::collections::BTreeMap;

/// A parsed statement, with the values of its bind markers.
#[derive(Clone, Copy)]
struct Bound<'a>(&'a Statement, &'a [Value]);

/// One of the CQL store's prepared statements, identified by its number, with the values of its bind markers.
#[derive(Clone)]
pub(crate) struct Call {
    number: usize,
    pub(crate) values: Vec<Value>,
}

impl Call {
    /// The name that the CQL store gives this prepared statement.
    pub(crate) fn name(&self) -> &'static str {
        &SCHEMA.prepared[self.number].name
    }

    fn bound(&self) -> Bound<'_> {
        Bound(&SCHEMA.prepared[self.number].statement, &self.values)
    }
}

/// A decoded [`Request`].
#[derive(Clone)]
pub(crate) struct Batch {
    pub(crate) calls: Vec<Call>,
    pub(crate) timestamp: Option<i64>,
}

impl Batch {
    pub(crate) fn decode(request: Request) -> Self {
        let call = |(number, values)| Call {
            number,
            values: schema::decode(&columns(number).values, values),
        };
        Self {
            calls: request.statements.into_iter().map(call).collect(),
            timestamp: request.timestamp,
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        self.calls[0].bound().0.verb == Verb::Select
    }

    /// Encodes the outcome of this batch as the response that the driver reads.
    pub(crate) fn encode(&self, outcome: &Outcome) -> Response {
        let results = &columns(self.calls[0].number).results;
        let rows = outcome
            .rows
            .iter()
            .map(|row| Bytes::from(schema::encode(results, row)));
        Response {
            is_applied: outcome.is_applied,
            rows: rows.collect(),
        }
    }
}

/// The result of a valid request.
pub(crate) struct Outcome {
    pub(crate) is_applied: bool,
    pub(crate) rows: Vec<Vec<Value>>,
}

impl Outcome {
    pub(crate) fn of_write(is_applied: bool) -> Self {
        let rows = Vec::new();
        Self { is_applied, rows }
    }
}

/// An error that the database answers with.
pub(crate) fn error(error: DbError, message: &str) -> ExecutionError {
    RequestAttemptError::DbError(error, message.into()).into()
}

/// A keyspace.
#[derive(Clone)]
pub struct Database {
    /// Each table's partitions, by token and partition key.
    tables: Vec<BTreeMap<(i64, Vec<Value>), Partition>>,
    /// The number of batches of writes applied so far. A conditional write carries no timestamp, and gets this number
    /// as one.
    ballot: i64,
}

impl Default for Database {
    /// An empty keyspace with the current schema.
    fn default() -> Self {
        let mut database = Self {
            tables: SCHEMA.tables.iter().map(|_| BTreeMap::new()).collect(),
            ballot: 0,
        };
        let initialize = "UPDATE $.meta SET version = ? WHERE id = 0 IF version = null";
        database.run(initialize, &[Value::Int(NEWEST_VERSION.into())], None);
        database
    }
}

impl Database {
    /// Carries out a request of the store's at once.
    ///
    /// # Errors
    /// If the request is invalid.
    #[expect(clippy::result_large_err, reason = "the driver's error type")]
    pub fn answer(&mut self, request: Request) -> Result<Response, ExecutionError> {
        let batch = Batch::decode(request);
        let outcome = self.execute(&batch).map_err(|why| error(DbError::Invalid, why))?;
        Ok(batch.encode(&outcome))
    }

    /// Carries out a batch. Fails, with the reason, if the batch is invalid.
    pub(crate) fn execute(&mut self, batch: &Batch) -> Result<Outcome, &'static str> {
        self.apply(
            &Vec::from_iter(batch.calls.iter().map(Call::bound)),
            batch.timestamp,
        )
    }

    /// Parses and runs the CQL statement `text`, and returns its rows. This is for statements other than the store's
    /// prepared ones. Panics if the statement is invalid.
    pub(crate) fn run(&mut self, text: &str, values: &[Value], timestamp: Option<i64>) -> Vec<Vec<Value>> {
        let statement = Statement::parse(text, &SCHEMA.tables);
        let outcome = self.apply(&[Bound(&statement, values)], timestamp);
        outcome.expect("a valid statement").rows
    }

    /// Replaces the tables listed in `names` with copies from `other`.
    fn copy_tables(&mut self, other: &Self, names: &[&str]) {
        for (at, table) in SCHEMA.tables.iter().enumerate() {
            if names.contains(&table.name) {
                self.tables[at] = other.tables[at].clone();
            }
        }
    }

    /// Runs one query, or a batch of writes to one partition.
    fn apply(&mut self, batch: &[Bound<'_>], timestamp: Option<i64>) -> Result<Outcome, &'static str> {
        for bound in batch {
            bound.validate()?;
        }

        let first = batch[0];
        let Bound(statement, _) = first;
        if statement.verb == Verb::Select {
            return Ok(Outcome {
                is_applied: true,
                rows: self.select(first),
            });
        }

        let key = first
            .partition_keys()
            .pop()
            .ok_or("a write names its partition")?;
        let is_elsewhere =
            |it: &Bound<'_>| it.0.table != statement.table || it.partition_keys() != [key.clone()];
        if batch.iter().any(is_elsewhere) {
            return Err("only a batch within one partition is atomic");
        }
        let is_conditional = batch.iter().any(|Bound(statement, _)| statement.is_conditional());
        if is_conditional == timestamp.is_some() {
            return Err("plain writes carry a timestamp, and conditional ones do not");
        }

        let partition = self.tables[statement.table]
            .entry((token_of(&key), key))
            .or_default();
        let is_applied = batch.iter().all(|bound| partition.satisfies(*bound));
        if is_applied {
            self.ballot += 1;
            // A ballot is far below the store's timestamps, which are Unix microseconds. In the model a conditional
            // write therefore never replaces what a plain write has put into a cell. The store must not mix the two,
            // because real databases do not order them against each other.
            for bound in batch {
                partition.write(*bound, timestamp.unwrap_or(self.ballot));
            }
        }
        Ok(Outcome::of_write(is_applied))
    }

    /// Runs a `SELECT`. It either names its partitions by their keys, or scans a range of tokens (the hashes of
    /// partition keys).
    fn select(&self, query: Bound<'_>) -> Vec<Vec<Value>> {
        let Bound(statement, _) = query;
        let table = &self.tables[statement.table];
        let keys = query.partition_keys();
        let named = keys
            .into_iter()
            .filter_map(|key| table.get_key_value(&(token_of(&key), key)));

        let is_scan = statement
            .filters
            .iter()
            .any(|filter| filter.operand == Operand::Token);
        let scanned_table = is_scan.then_some(table);
        let scanned = scanned_table
            .into_iter()
            .flatten()
            .filter(|((token, _), _)| query.admits_token(*token));

        let rows = named
            .chain(scanned)
            .flat_map(|((token, key), partition)| partition.read(query, *token, key));
        rows.take(query.limit()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &str = "INSERT INTO $.records (stream, bucket, position, size) VALUES (?, 1, ?, ?)";
    const ALL: &str = "SELECT position, size, confirmed FROM $.records WHERE stream = ? AND bucket = 1";

    fn run(
        database: &mut Database,
        text: &str,
        numbers: &[i64],
        timestamp: Option<i64>,
    ) -> Vec<Vec<Option<i64>>> {
        let numbers = numbers.iter().map(|number| Value::Int(*number));
        let values = Vec::from_iter([Value::Bytes("s".into())].into_iter().chain(numbers));
        let rows = database.run(text, &values, timestamp);
        rows.iter()
            .map(|row| row.iter().map(Value::int).collect())
            .collect()
    }

    #[test]
    fn timestamps_order_writes_and_a_tombstone_covers_what_arrives_later() {
        let database = &mut Database::default();
        run(database, PUT, &[0, 7], Some(20));
        run(database, PUT, &[0, 8], Some(10));
        let beyond =
            "DELETE FROM $.records WHERE stream = ? AND bucket = 1 AND position >= 0 AND position <= 5";
        run(database, beyond, &[], Some(15));
        for (position, timestamp) in [(1, 14), (2, 15), (3, 16), (6, 14)] {
            run(database, PUT, &[position, 9], Some(timestamp));
        }
        let expected = [(0, 7), (3, 9), (6, 9)].map(|(position, size)| [Some(position), Some(size), None]);
        assert_eq!(run(database, ALL, &[], None), expected);
    }

    #[test]
    fn static_columns_make_a_row_unless_the_query_restricts_rows() {
        let database = &mut Database::default();
        run(
            database,
            "UPDATE $.records SET confirmed = 4 WHERE stream = ? AND bucket = 1",
            &[],
            Some(1),
        );
        assert_eq!(run(database, ALL, &[], None), [[None, None, Some(4)]]);
        assert!(run(database, &format!("{ALL} AND position > 0"), &[], None).is_empty());
        run(
            database,
            "DELETE FROM $.records WHERE stream = ? AND bucket = 1",
            &[],
            Some(1),
        );
        assert!(run(database, ALL, &[], None).is_empty());
    }
}
