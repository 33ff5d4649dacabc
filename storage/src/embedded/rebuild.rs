//! Building a new store from the data of another. Each way opens the new store to write to it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `repair` | building a new store from the intact parts of a damaged one |
//! | `replace` | replacing a stopped store with a new one |
//! | `memory_snapshot` | writing an in-memory store as an embedded one |

pub(crate) mod memory_snapshot;
pub(crate) mod repair;
pub(crate) mod replace;
