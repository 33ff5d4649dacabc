//! Media objects, the retention records that decide how long they are kept, and the collector.

pub mod blob;
pub mod collector;
pub(crate) mod retention;
