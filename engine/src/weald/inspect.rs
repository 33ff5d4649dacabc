//! What an operator may see of a workspace: its counts and its transparency log.

pub use super::compat::{log, report};
pub use super::realm::inspect::*;
