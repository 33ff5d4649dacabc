//! A deterministic host for real shards of any protocol, attached at their production interfaces. It has virtual clocks,
//! connections whose client may stop reading, a real store with injected faults and delays, messages between shards
//! ("letters") whose order a test may choose, and optionally several nodes. Everything runs in [`Host::pump`], on one
//! thread and in a fixed order; nothing sleeps.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `host` | [`Host`]: what a test can do and see, and the order of a turn |
//! | `outside` | what the shards' effects do |
//! | `conn` | both ends of a connection |
//! | `store` | [`Store`]: faults and counts |
//! | `cluster` | the nodes, and the RPCs between them |
//! | `database` | what a store that nodes share demands of them |
//! | `invites` | the results of hashing codes, which tests share |
//! | [`weald`] | [`weald::World`]: a host of Weald, with its clients' frames and flows |
#![expect(missing_docs, clippy::new_without_default, clippy::unwrap_used)]

mod cluster;
mod conn;
mod database;
mod host;
mod invites;
mod outside;
mod store;
pub mod weald;

pub use cluster::Crossed;
pub use conn::C;
pub use host::{EPOCH, EPOCH_MS, Hold, Host, StoreUse, shard_with};
pub use store::{Fault, Kind, Process, Store};
