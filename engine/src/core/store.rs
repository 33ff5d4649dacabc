//! What a shard asks of a store, and the answers.

pub use super::effects::StoreRequest as Request;
pub use super::event::StoreAnswer as Answer;
