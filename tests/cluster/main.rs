//! Several relay processes on one database. The tests that need it are ignored by default;
//! `tests/services/cql-tests` runs them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `nodes` | starting, watching and harming nodes |
//! | `gate` | the UDP proxy before a node's port for other nodes |
//! | `clients` | single steps of clients that expect a failover |
//! | `load` | clients of all four protocols that run through faults, and the check of what they saw |
//! | `members` | tests: joining, refusals, draining, the upgrade |
//! | `partial` | tests: nodes that lack links or have another policy, and two releases side by side |
//! | `forwarding` | tests: clients of one realm on different nodes |
//! | `routes` | tests: operator routes, pages, blob URLs and archives through every node |
//! | `fencing` | tests: a former owner that still has clients |
//! | `faults` | tests: each fault under load, and faults at random |
//! | `database` | tests: a restored snapshot, another datacenter, a damaged row |
//! | `versions` | tests: the last release on this one's data, and raising a keyspace's version |
//! | `way_back` | test: both releases write, delete and erase in one embedded store |
//! | `totals` | test: stopping all nodes at once |
//! | `balancer` | tests: `/hostnames`, and HAProxy following it |
//! | `bench` | tests: `drover bench` |
#![expect(clippy::unwrap_used)] // A test that can't go on should stop.

mod adding;
mod balancer;
mod bench;
#[expect(dead_code)] // Shared with the suite of the console.
#[path = "../operations/browser.rs"]
mod browser;
mod clients;
mod database;
mod faults;
mod fencing;
mod forwarding;
mod gate;
mod load;
mod members;
mod nodes;
mod partial;
mod routes;
mod totals;
mod versions;
mod way_back;

use drover_test_support::wait::Wait;

/// Failovers take long, and many conditions run a command.
const WAIT: Wait = Wait::USUAL.at_most_s(120).every_ms(100);

/// Blocks until the condition holds. Tasks on the runtime's workers keep running.
#[track_caller]
fn until(what: &str, mut condition: impl FnMut() -> bool) {
    WAIT.until(|| condition().then_some(()).ok_or(what));
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    WAIT.soon(future).await
}
