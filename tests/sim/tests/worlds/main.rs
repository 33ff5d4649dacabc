//! Whole runs of the simulator. They have a process of their own, because each captures the log of its thread.
#![expect(clippy::unwrap_used)]

mod cluster;
mod database;
mod greedy;
mod relay;
