//! The QUIC front end through real sockets, with a client that can also break the rules.
#![allow(missing_docs, clippy::unwrap_used)]

#[path = "hostile/bounds.rs"]
#[allow(dead_code, reason = "only the measurement is used here")]
mod bounds;
#[path = "quic/datagrams.rs"]
mod datagrams;
#[path = "chaos/faults.rs"]
#[allow(dead_code, reason = "only its waiting is used here")]
mod faults;
#[path = "quic/hostile.rs"]
mod hostile;
#[path = "quic/operation.rs"]
mod operation;
#[path = "quic/panic.rs"]
mod panic;
#[path = "quic/peer.rs"]
mod peer;
#[path = "e2e/relay.rs"]
mod relay;
#[path = "quic/session.rs"]
mod session;
#[path = "quic/streams.rs"]
mod streams;
