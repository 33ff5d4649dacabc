//! Shards, realms and sessions: every decision Drover takes, as plain state machines. No socket, no clock, no thread:
//! time and completions come in as values, and what is to be done goes out through [`Effects`] (architecture.md §4).
//!
//! | Module | Story |
//! | --- | --- |
//! | [`shard`] | one core's worth of realms and connections: events in, effects out |
//! | [`event`] | what comes in |
//! | [`effects`] | what goes out |
//! | [`outbox`] | one connection's bounded outbound queue |
//! | [`code`] | one-time codes |
//! | [`collector`] | what the collector reports |
//! | [`config`] | what an operator can choose |
//! | [`bootstrap`] | minting a workspace: its genesis key and first invite |
//! | [`inspect`] | what an operator may see of a workspace |
//! | [`directory`] | which realm owns a name, for all shards |
//! | [`metrics`] | what a shard counts |
//! | [`wake`] | handles, and whom an event wakes |

pub mod core;
pub mod weald;

pub use crate::core::{effects, event, outbox};
pub use config::Config;
pub use directory::Directory;
pub use effects::Effects;
pub use event::{ConnId, Event, Flow, Inbound, Now, Peer};
pub use shard::Shard;
pub use weald as shard;
pub use weald::{bootstrap, code, collector, config, directory, inspect, metrics, wake};
