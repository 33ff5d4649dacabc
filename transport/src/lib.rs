//! This crate connects the engine to the network, over WebSocket, TLS, QUIC and Noise (docs/internals/architecture.md). Use it
//! to run a relay inside your own program, or to give a relay another kind of listener. It runs each shard as a thread with
//! an event loop. The engine handles a Weald message without a lock. From three shards on, the embedded store has several
//! log writers, and handing it a batch takes one of a set of striped mutexes.
//!
//! **Only the items that the programs in the `examples` folders use are promised**, as listed in `tests/api/`. All
//! others may change with any release.
//!
//! A [`Transport`] only binds its sockets. From outside this crate, you can serve them with a [`Framing`] or an [`Acceptor`]
//! of your own, which covers stream sockets. A front end that does its own I/O, such as another QUIC stack, needs the
//! private trait `Multiplexer`, so it has to be added to this crate.
//!
//! The example starts a relay with a store in memory, asks it whether it is alive, and stops it:
//!
//! ```
//! use drover_engine::{Config, Directory};
//! use drover_storage::memory::Memory;
//! use drover_transport::{Bound, PublicListener, RelayOptions};
//! use std::io::Write;
//! use std::net::TcpStream;
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! let store = Memory::default();
//! let directory = Arc::new(Directory::load(&store)?);
//! let mut bound = Bound::new(RelayOptions::new(Arc::new(store), directory, Config::default()))?;
//! let address = bound.listen(PublicListener::new("127.0.0.1:0"))?;
//! let relay = bound.start()?;
//!
//! let mut socket = TcpStream::connect(address)?;
//! socket.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
//! assert!(std::io::read_to_string(socket)?.starts_with("HTTP/1.1 200"));
//!
//! relay.drain(Duration::from_secs(5));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Each module imports only from those below it.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `relay` | [`Relay`]: starting, inspecting and stopping the shards |
//! | `shard` | the shard loop |
//! | `front_end` | [`Transport`], [`framing`] and the listeners: [`http`] and [`ws`], TLS, [`quic`], [`noise`], [`federation`], bulk transfers, the [`link`] to other nodes |
//! | `config`, `pages` | settings; HTTP pages that the program adds |
//! | `metrics` | counters, histograms, the traffic of each connection, and why connections end |
//! | `driver` | the loop's interface to the system: epoll, io_uring, tokio-uring |
//! | `limits` | limits on connections, sockets, memory and time; the [`source`] that a connection counts against |
//! | `clock` | time, and the length of a turn |
//! | `prefetch` | loading values into the CPU cache |
//!
//! All unsafe code is in `driver::uring::ring` with its submodules `pool` and `udp`, in
//! `driver::tcp_state`, and in `driver::steer`.
//!
//! A relay begins as a [`Bound`]. [`Bound::add_protocol`] adds a protocol, which is reached through a [`Route`] of the
//! [`PublicListener`] or through a [`Transport`] of its own. `examples/unix_socket.rs` adds a front end from outside.

#![cfg_attr(test, expect(clippy::unwrap_used))]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod clock;
mod config;
mod driver;
mod front_end;
mod limits;
mod metrics;
mod pages;
mod prefetch;
mod relay;
mod shard;
#[cfg(test)]
mod tests;

pub use config::{
    BindError, COPY_BELOW, ConnectionPolicy, RelayOptions, TURN_US_MAX, TlsError, TlsSource, WakeSink,
};
pub use driver::choice::{Io, IoDriver};
pub use front_end::accept::Acceptor;
pub use front_end::bound::{Bound, Transport};
pub use front_end::bulk::{BulkService, HttpExchange, RequestHead};
pub use front_end::framed_listener::{FramedListener, FramedService};
pub use front_end::framing::{Framing, Handshake, NewFraming};
pub use front_end::inherited::InheritedSockets;
pub use front_end::route::{Gate, Route, Upgrade};
pub use front_end::tls::key_log::log_tls_secrets;
pub use front_end::tls::{Certificates, ChallengeAnswer};
pub use front_end::ws_listener::{PublicListener, WebSocketListener};
pub use front_end::{federation, framing, http, link, noise, quic, ws};
pub use limits::connections::ConnectionLimit;
pub use limits::half_open::{
    DESCRIPTORS_RESERVED, descriptors_of_shards, descriptors_of_shards_min, descriptors_of_threads,
};
pub use limits::source;
pub use metrics::causes::{CauseLog, RecentFailure};
pub use metrics::connections::{
    Carrier, ConnectionPage, ConnectionQuery, ConnectionReport, Ranking, Traffic,
};
pub use metrics::safe_text::{Safe, take_safe_texts};
pub use metrics::{CLOSE_REASON_LABELS, Snapshot};
pub use pages::{Page, PublicPages};
pub use relay::Relay;
