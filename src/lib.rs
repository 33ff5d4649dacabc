//! The `drover` program as a library, used by `main.rs` and the fuzz targets: command line, configuration and wiring. It
//! has no protocol logic (docs/internals/architecture.md). A module imports only from those below it in this table.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`cli`] | the command line and its commands |
//! | [`server`] | the relay process: startup, shutdown and the private listener |
//! | [`protocols`] | what attaches each protocol to the process |
//! | [`base`] | settings, errors, output, logging, and opening the store |

#![cfg_attr(test, allow(clippy::unwrap_used))] // A test that can't go on should stop.

mod base;
mod cli;
mod protocols;
mod server;

pub use base::config::{Environment, check_settings};
pub use cli::main;
