//! The interface between a host, a shard and a protocol, as Drover's own code uses it. It may change in any release.
//!
//! Other programs get the promised [`Effects`](super::Effects), [`Rules`](super::Rules) and `Shard`, which `compat`
//! adapts to these.

mod effects;
mod rules;
mod shard;

pub use effects::Effects;
pub use rules::{Rules, RulesFactory};
pub use shard::Shard;
