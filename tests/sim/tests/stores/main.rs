//! The simulator's stores keep the contract of all stores, and the CQL store makes few requests and divides its pools
//! between workspaces.
#![expect(clippy::unwrap_used)]

mod costs;
mod database;
mod neighbours;
mod relay;
mod simulated;
