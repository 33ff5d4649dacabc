//! The real CQL store keeps the contract of all stores on the model of the database, as it does on Cassandra.

use bytes::Bytes;
use drover_backends::scylla::Scylla;
use drover_backends::scylla::simulated::{self, Columns, Environment, Request, Response};
use drover_sim::database::{self, Database};
use drover_storage::contract::{self, Subject};
use scylla::errors::ExecutionError;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

/// A database that answers at once. The clocks stand still, so no lease runs out on a slow machine.
#[derive(Default)]
struct Immediate(Mutex<Database>);

impl Environment for Immediate {
    fn boot_ms(&self) -> u64 {
        1
    }

    fn wall_us(&self) -> i64 {
        1 << 50
    }

    fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    fn columns(&self, statement: usize) -> &Columns {
        database::columns(statement)
    }

    fn token(&self, statement: usize, values: Bytes) -> i64 {
        database::token(statement, values)
    }

    fn send(
        &self,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, ExecutionError>> + Send>> {
        let response = self.0.lock().unwrap().answer(request);
        Box::pin(async move {
            tokio::task::yield_now().await;
            response
        })
    }
}

#[derive(Default)]
struct Keyspace(Arc<Immediate>);

impl Subject for Keyspace {
    type Store = Scylla;

    fn open(&self) -> Scylla {
        let mut options = simulated::options(self.0.clone());
        (options.bucket_records, options.identity) = (100, Some(1));
        Scylla::open(options).unwrap()
    }
}

drover_storage::contract!(@rules Keyspace::default);
drover_storage::store_contract!(Keyspace::default);

#[test]
fn empty_transient_streams_are_removed() {
    contract::empty_transient_streams_are_removed(&Keyspace::default());
}

/// Only the first death of a thread or task is reported in a process, so the test runs itself in a child process.
/// `FAULTS_PANIC` works only in a debug build.
#[cfg(debug_assertions)]
#[test]
fn the_panic_of_the_memberships_task_is_a_death() {
    if std::env::var_os("FAULTS_PANIC").is_some() {
        drover_common::process::threads::watch(|death| {
            println!("{death}");
            std::process::exit(0);
        });
        Keyspace::default().open();
        panic!("the store has opened");
    }

    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command.args(["the_panic_of_the_memberships_task", "--nocapture"]);
    let ended = command.env("FAULTS_PANIC", "membership").output().unwrap();
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(said.contains("the task membership has died"), "{ended:?}");
}
