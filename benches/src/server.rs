//! The servers that the bench starts or reaches, and the measurement of one.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`table`] | every server, with the names of its rows, their counterparts and its colour |
//! | [`spawn`] | a relay of this binary on a temporary directory |
//! | [`operator`] | a running relay, through its private listener |
//! | [`metrics`] | the relay's page `/metrics` |
//! | [`drops`] | the frames that the relay has dropped, by their reason |
//! | [`peers`] | equivalent workloads on Redis, NATS, coturn and moq-relay |
//! | [`baseline`] | the same work without a relay: echo, fan-out, append, stream, forwarding |
//! | [`competitor`] | bulk transfers that compete for the link |
//! | [`measure`] | the window in which a server is measured, its runs, and their row |
//! | [`process`] | CPU time and memory of a server |
//! | [`cores`] | a core of its own for a spawned server of one shard |
//! | [`ports`] | free ports for the servers that the bench starts |
//! | [`keyspace`] | a temporary keyspace for relays on a database |
//! | [`resources`] | whether the machine has the open files, ports and memory for a measurement |

pub(crate) mod baseline;
pub(crate) mod competitor;
pub(crate) mod cores;
pub(crate) mod drops;
pub(crate) mod keyspace;
pub(crate) mod measure;
pub(crate) mod metrics;
pub(crate) mod operator;
pub(crate) mod peers;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod resources;
pub(crate) mod spawn;
pub(crate) mod table;
