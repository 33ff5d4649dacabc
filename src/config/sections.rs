//! The settings of each feature: their declarations, their rules, and their conversion to the libraries' options.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`relay`] | the process and Weald |
//! | [`database`] | ScyllaDB and Cassandra |
//! | [`node`] | a node of a cluster |
//! | [`connections`] | the connections of all protocols |
//! | [`tls`] | host names, a folder of certificates, ACME |
//! | [`quic`] | the QUIC front end |
//! | [`trueseal`] | TrueSeal |
//! | [`federation`] | the hub and the edge gateway |
//! | [`skald`] | Skald |

pub(crate) mod connections;
pub(crate) mod database;
pub(crate) mod federation;
pub(crate) mod node;
pub(crate) mod quic;
pub(crate) mod relay;
pub(crate) mod skald;
pub(crate) mod tls;
pub(crate) mod trueseal;
