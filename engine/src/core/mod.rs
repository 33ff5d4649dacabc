//! What every protocol needs.

pub(crate) mod budget;
pub mod effects;
pub mod event;
pub mod outbox;
