//! The CQL store on the real database at `DROVER_TEST_CQL`. `tests/services/cql-tests` runs these tests.
#![expect(clippy::unwrap_used)]

mod access;
mod compression;
mod extensions;
mod faults;
mod index;
mod members;
mod nodes;
mod proxy;
mod takeover;
mod tombstones;
mod upgrade;

use drover_backends::scylla::{Options, Scylla};
use drover_storage::contract::{self, Subject};
use scylla::client::session_builder::SessionBuilder;
use scylla::deserialize::row::DeserializeRow;
use scylla::response::query_result::QueryResult;

/// A keyspace of one test.
struct Keyspace(Options);

impl Keyspace {
    fn new() -> Self {
        let server = std::env::var("DROVER_TEST_CQL").expect("DROVER_TEST_CQL is set");
        let mut options = Options::new(vec![server], &format!("test_{:x}", getrandom::u64().unwrap()));
        // Small, so that every rule crosses buckets.
        options.bucket_records = 100;
        options.identity = Some(1);
        Self(options)
    }

    /// Runs a statement as an administrator would. `$` stands for the keyspace.
    fn execute(&self, statement: &str) -> bool {
        self.query(statement).is_some()
    }

    fn row<R: for<'a> DeserializeRow<'a, 'a>>(&self, statement: &str) -> R {
        self.query(statement)
            .unwrap()
            .into_rows_result()
            .unwrap()
            .single_row()
            .unwrap()
    }

    fn query(&self, statement: &str) -> Option<QueryResult> {
        self.queries(&[statement.into()])
    }

    /// The result of the last.
    fn queries(&self, statements: &[String]) -> Option<QueryResult> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let builder = SessionBuilder::new()
                .known_nodes(&self.0.hosts)
                .fetch_schema_metadata(false)
                .auto_await_schema_agreement(false);
            let session = builder.build().await.ok()?;
            let mut result = None;
            for statement in statements {
                let statement = statement.replace('$', &self.0.keyspace);
                result = Some(session.query_unpaged(statement, ()).await.ok()?);
            }
            // With several nodes, the test's next request may go to one that has yet to learn of a schema change.
            if session.get_cluster_state().get_nodes_info().len() > 1 {
                session.await_schema_agreement().await.ok()?;
            }
            result
        })
    }
}

impl Drop for Keyspace {
    fn drop(&mut self) {
        self.execute("DROP KEYSPACE IF EXISTS \"$\"");
    }
}

impl Subject for Keyspace {
    type Store = Scylla;

    fn open(&self) -> Scylla {
        Scylla::open(self.0.clone()).unwrap()
    }
}

/// Every rule but that of snapshots, which are the database's business. They share a keyspace because creating tables
/// is slow; that also proves that `replace` leaves nothing behind.
#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_keyspace_follows_every_rule_of_the_contract() {
    let mut keyspace = Keyspace::new();
    if let Ok(shards) = std::env::var("DROVER_SHARDS") {
        keyspace.0.set_shards(shards.parse().unwrap());
    }

    for rule in contract::rules() {
        keyspace.open().replace(|_| Ok(1)).unwrap();
        rule(&keyspace);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn empty_queues_and_inboxes_leave_no_rows() {
    let keyspace = Keyspace::new();
    contract::empty_transient_streams_are_removed(&keyspace);
    // Two floors, the journal, and the inbox and the queue that hold a record.
    let streams = keyspace.query("SELECT DISTINCT stream FROM $.streams").unwrap();
    assert_eq!(streams.into_rows_result().unwrap().rows_num(), 5);
}
