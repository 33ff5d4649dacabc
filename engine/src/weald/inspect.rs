//! What an operator may see of a workspace: its counts and its transparency log.

pub use super::compat::{log, report};
pub use super::realm::blocking::{invite_has_expired, read_log, read_report};
pub use super::realm::inspect::*;
