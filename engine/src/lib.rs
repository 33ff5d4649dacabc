//! Every decision that Drover takes, as plain state machines. There is no socket, clock or thread here: time and
//! completions come in as values, and what is to be done goes out through [`Effects`] (docs/internals/architecture.md).
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`shard`] | hands each event to its protocol |
//! | [`core`] | what every protocol needs; imports none of them |
//! | [`weald`] | the Weald protocol |
//! | [`trueseal`] | the TrueSeal relay |
//! | [`federation`] | the federation hub |
//! | [`skald`] | the Skald relay |
//! | `cause` | the list of reasons for which connections end and requests are refused |

mod cause;
mod compat;
pub mod core;
pub mod federation;
#[doc(hidden)]
pub mod internal;
pub mod shard;
pub mod skald;
pub mod trueseal;
pub mod weald;

pub use crate::core::event::Event;
pub use crate::core::{ConnId, Effects, Flow, Inbound, Now, Opening, Peer, Protocol, Rules};
#[doc(hidden)]
pub use compat::*;
pub use shard::Shard;
pub use weald::config::Config;
pub use weald::directory::Directory;
