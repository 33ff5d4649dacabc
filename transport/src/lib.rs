//! Front ends of Drover: sockets, TLS and WebSocket on one side, the engine's shards on the other
//! (docs/architecture.md). One thread per shard runs a loop; nothing on its way takes a lock or meets another thread.
//!
//! | Module | Story |
//! | --- | --- |
//! | `relay` | bind, start, look at, stop: what the binary uses |
//! | `config` | what the binary tells it |
//! | `front_end`, `route`, `framing` | listeners, their WebSocket paths, and other ways to cut a stream into messages |
//! | `accept`, `schedule` | from a new socket to an open connection; fairness between connections |
//! | `turn`, `input`, `write` | the shard loop; from socket to engine; from outbox to socket |
//! | `shard_io` | the engine's effects over real sockets |
//! | `conn`, `slab`, `migration` | one connection, a shard's table of them, one on its way to another shard |
//! | `driver`, `io` | what the loop needs of the system; which driver gives it, and why |
//! | `epoll`, `uring`, `tokio_uring` | the drivers. Unsafe code is in `uring::ring` and nowhere else |
//! | [`http`], [`ws`], `tls` | the request before the WebSocket, its frames, and TLS below, all without I/O |
//! | `bulk` | HTTP requests with large bodies, served off the shards |
//! | [`quic`], `sockets` | the QUIC front end; TCP sockets and QUIC connections behind one interface |
//! | `pages` | what the binary adds to the pages of `http` |
//! | `listen`, `half_open_limit`, `connection_limit` | binding and accepting; how many sockets and connections there may be |
//! | `mailbox`, `offload`, `stop` | how other threads reach a shard, what is computed elsewhere, stopping |
//! | `clock`, `timers`, `chunk`, `metrics`, `histogram` | time, deadlines, the read buffer, what is counted |
//! | [`noise`] | Noise over TCP, as a framing |
//! | [`federation`] | the listeners of the federation hub |
//!
//! A protocol is added with [`Bound::add_protocol`] and reached through a [`Route`] or a [`Transport`] of its own.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod accept;
mod bulk;
mod chunk;
mod clock;
mod config;
mod conn;
mod connection_limit;
mod driver;
mod epoll;
pub mod federation;
mod framing;
mod front_end;
mod half_open_limit;
mod histogram;
pub mod http;
mod input;
mod io;
mod listen;
mod liveness;
#[cfg(target_os = "linux")]
mod locked;
mod mailbox;
mod metrics;
mod migration;
pub mod noise;
mod offload;
mod outbound_limit;
mod pages;
pub mod quic;
mod relay;
mod route;
mod schedule;
mod shard_io;
mod slab;
mod sockets;
pub mod source;
mod stop;
mod tcp_state;
mod timers;
mod tls;
#[cfg(target_os = "linux")]
mod tokio_uring;
mod turn;
#[cfg(target_os = "linux")]
mod uring;
mod write;
pub mod ws;

#[cfg(test)]
mod fake_shard;
#[cfg(test)]
mod tests;

#[cfg(not(test))]
pub(crate) use drover_engine::Shard;
#[cfg(test)]
pub(crate) use fake_shard::Shard;

pub use bulk::{BulkService, HttpExchange, RequestHead};
pub use config::{
    BindError, COPY_BELOW, ConnectionPolicy, RelayConfig, TURN_US_MAX, TlsError, TlsSource, WakeSink,
};
pub use connection_limit::ConnectionLimit;
pub use framing::{Framing, Handshake, NewFraming};
pub use front_end::{FramedListener, Transport, WebSocketListener};
pub use half_open_limit::{DESCRIPTORS_RESERVED, descriptors_of_shards};
pub use histogram::Histogram;
pub use io::{Io, IoDriver};
pub use metrics::{CLOSE_REASON_LABELS, Snapshot};
pub use pages::{Page, PublicPages};
pub use relay::{Bound, Relay};
pub use route::{Gate, Route, Upgrade};
pub use tls::Certificates;
