//! A federation edge: it signs what local agents send, verifies what arrives, and loses nothing across restarts.
//!
//! ```no_run
//! use drover_client::federation::{Edge, Options, Visibility, files};
//! use drover_client::wire::federation::body;
//!
//! # async fn run() -> Result<(), drover_client::federation::Error> {
//! let identity = files::read_key("alpha.key".as_ref())?;
//! let trust = files::read_trust("alpha.trust".as_ref())?;
//! let edge = Edge::start(identity, trust, "alpha-data".as_ref(), Options::default()).await?;
//! edge.set_agent("planner", Some(Visibility::Federated)).await?;
//!
//! // On disk when this returns, and retried until the hub has it.
//! edge.send("planner", "builder@beta", "message_sent", &body::message("hello", "key-1"), None).await?;
//!
//! loop {
//!     for entry in edge.receive(0, 100).await? {
//!         println!("for {:?}: {}", entry.agents, entry.envelope);
//!         edge.done(entry.n).await?;
//!     }
//! }
//! # }
//! ```
//!
//! `examples/federation.rs` in the repository runs two edges and a hub in one program.
//!
//! | Item | Purpose |
//! | --- | --- |
//! | [`Edge`] | the edge on tokio, with its own files and connection |
//! | [`Machine`], [`State`], [`Change`] | the same rules without I/O, for another runtime or database |
//! | [`Link`] | a bare connection to a hub, over WebSocket or QUIC |
//! | [`files`] | reading key files and trust files |

mod driver;
mod edge;
pub mod files;
mod journal;
mod link;
mod machine;
mod pipeline;
mod state;

pub use edge::{Edge, Status};
pub use link::Link;
pub use machine::{Event, Machine, Outcome, Output};
pub use state::{Change, Entry, State, Visibility};

use drover_wire::federation::{Code, Limits};
use std::time::Duration;

/// An edge's settings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Agents that get `Visibility::Federated` before the first connection. The hub may already hold envelopes for
    /// them. Those wait while the edge has no agent at all, but once it has one, it rejects envelopes for any other.
    pub agents: Vec<String>,
    /// How the hub's certificate is verified. `None` uses the system's roots.
    pub tls: Option<crate::Tls>,
    /// Permits `ws://` to a host other than loopback.
    pub allow_insecure: bool,
    /// How long a repeated event id is recognised.
    pub seen_retention: Duration,
    /// How long a repeated idempotency key is recognised.
    pub idempotency_retention: Duration,
    /// The time limit for connecting, and for the handshake.
    pub hello_timeout: Duration,
    /// The edge pings a hub that has been silent for this long.
    pub ping_interval: Duration,
    /// The edge reconnects when the hub has been silent for this long.
    pub idle_timeout: Duration,
    /// The longest wait between connection attempts.
    pub reconnect_max: Duration,
    /// The largest envelope that agents may send.
    pub envelope_bytes_max: u64,
    /// The most bytes in the queue of envelopes that wait for the hub's answer, of which one target edge may have seven
    /// eighths. The same limit applies separately to the inbox.
    pub queue_bytes_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            agents: Vec::new(),
            tls: None,
            allow_insecure: false,
            seen_retention: Duration::from_hours(72),
            idempotency_retention: Duration::from_hours(720),
            hello_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(90),
            reconnect_max: Duration::from_secs(30),
            envelope_bytes_max: Limits::default().max_envelope_bytes,
            queue_bytes_max: 64 << 20,
        }
    }
}

/// Why an operation of an edge failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request breaks a rule of the protocol or exceeds a limit.
    #[error("refused: {0}")]
    Refused(#[from] Code),
    /// The key file, the trust file or the hub's URL is unusable.
    #[error("{0}")]
    Config(String),
    /// The edge's journal could not be read or written. The request had no effect.
    #[error("edge storage: {0}")]
    Storage(String),
    /// The edge has stopped.
    #[error("the edge has stopped")]
    Stopped,
}
