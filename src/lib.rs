//! This crate is the `drover` program as a library: its command line, its settings, and the wiring of the other crates. Call
//! [`main`] to run the program from an executable of your own, or [`check_settings`] to check settings without starting a relay.
//! To write a client, use `drover-client` instead.
//!
//! **Only the items that the programs in the `examples` folders use are promised**, as listed in `tests/api/`. All
//! others may change with any release.
//!
//! ```
//! let environment: drover::Environment = vec![("WEALD_RELAY_HOSTNAME".into(), "relay.example".into())];
//!
//! // The report has a line for each setting, with its value and its source.
//! let report = drover::check_settings(&environment, b"[relay]\nmax_connections = 5000")?;
//! let expected = ["WEALD_RELAY_MAX_CONNECTIONS", "5000", "relay.toml"];
//! assert!(report.lines().any(|line| line.split_whitespace().eq(expected)));
//!
//! // A misspelt setting is an error, which names it.
//! let error = drover::check_settings(&environment, b"[relay]\nmax_conections = 5000").unwrap_err();
//! assert!(error.contains("max_conections"));
//! # Ok::<(), String>(())
//! ```
//!
//! The crate has no protocol logic (docs/internals/architecture.md). A module imports only from those below it in this table.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`cli`] | the command line and its commands |
//! | [`backup`] | exports, imports, and the deletion of old backups |
//! | [`server`] | the relay process: opening the store, startup, shutdown and the private listener |
//! | [`protocols`] | what attaches each protocol to the process |
//! | [`base`] | output, logging and HTTP |
//! | [`config`] | the settings |
//! | [`os`] | small wrappers around the operating system |
//! | [`failure`] | errors and exit codes |

#![cfg_attr(test, expect(clippy::unwrap_used))] // A test that can't go on should stop.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backup;
mod base;
mod cli;
mod config;
mod failure;
mod os;
mod protocols;
mod server;

pub use cli::main;
pub use config::{Environment, check_settings};

/// The manual's rate controller is compiled as a test of the documentation.
#[cfg(all(doctest, feature = "bench"))]
#[doc = include_str!("../docs/lab/quic-experiments.md")]
struct Experiments;
