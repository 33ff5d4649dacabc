//! The simulator finds faults that need a rare order of events, and replays each from its seed (docs/internals/testing.md). It runs
//! the real engine on one thread. The network, the clock, the store and the clients are simulated at the boundaries that
//! production uses; nothing inside the engine is replaced.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`harness`] | the event loop, network, clock and faults that every protocol runs on |
//! | [`weald`], [`skald`], [`trueseal`], [`federation`] | each protocol's clients, model and saboteurs |
//! | [`greedy`] | a Weald workspace that stores all it can, against its limits |
//! | [`cluster`] | several nodes with the real membership and CQL store, and clients of every protocol |
//! | [`database`] | the model of the CQL database that they run on, and a simulation of its own faults |
//! | [`plan`] | the size and fault rates that a seed selects |
//! | [`store`] | an in-memory store whose requests complete when the simulation says so |
//! | [`coverage`] | counts of the situations that occurred |
//! | [`trace`] | the events of a run, as a hash and as text |
//! | [`rng`] | seeded randomness |
//! | `log` | captures the engine's log lines |

#![forbid(unsafe_code)]

pub mod cluster;
pub mod coverage;
pub mod database;
pub mod federation;
pub mod greedy;
pub mod harness;
mod log;
pub mod plan;
pub mod rng;
pub mod skald;
pub mod store;
pub mod trace;
pub mod trueseal;
pub mod weald;

// The program has this dependency only for its features.
use drover_test_features as _;

pub use harness::report;
pub use plan::{Plan, Seed};
pub use weald::{client, codes, model, sabotage};

/// The protocols that `drover-sim --protocol` knows, besides [`cluster`] and [`database::faults`].
pub const SIMULATIONS: &[harness::Simulation] = &[
    weald::SIMULATION,
    skald::SIMULATION,
    trueseal::SIMULATION,
    federation::SIMULATION,
    greedy::SIMULATION,
];
