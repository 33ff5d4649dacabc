//! The transport's settings, and the errors of setting it up. [`RelayOptions`] is what a relay is created with;
//! [`ConnectionPolicy`] has defaults that may be changed until it starts.

use crate::driver::choice::Io;
use crate::pages::PublicPages;
use drover_engine::core::wake::Wake;
use drover_engine::{Config, Directory};
use drover_media::QueueLimit;
use drover_storage::Store;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The settings of a relay's shards, and those that its listeners share.
#[derive(Clone)]
#[non_exhaustive]
pub struct RelayOptions {
    /// The store of all shards and protocols.
    pub store: Arc<dyn Store>,
    /// Maps relay-wide names, such as group ids and invite tokens, to the realms that own them.
    pub directory: Arc<Directory>,
    /// The engine's settings. The relay runs one thread for each of `engine.shards`.
    pub engine: Arc<Config>,
    /// The longest time for which a busy shard batches work before it writes, in µs; about twice that if it is busy
    /// with QUIC or with calls. 0 turns batching off.
    pub turn_us_max: u64,
    /// The I/O driver.
    pub io: Io,
    /// On a WebSocket without TLS, adjacent queued messages shorter than this many bytes are copied into one buffer
    /// before they are written. MEDIA frames never are. 0 turns the copying off.
    pub copy_below: usize,
    /// The certificate of the public listener.
    pub tls: TlsSource,
    /// The most open connections. `None` removes this limit, and also the limit on unauthenticated connections from one
    /// client address.
    pub max_connections: Option<u64>,
    /// How many proxies in front of the relay are trusted to have written `X-Forwarded-For`.
    pub trusted_proxy_hops: usize,
    /// Extra HTTP pages that the public listener serves.
    pub pages: Option<Arc<dyn PublicPages>>,
    /// The callback that is given the devices to be woken by a push notification. It is called on shard threads, and
    /// must not block.
    pub wakes: Option<WakeSink>,
}

impl RelayOptions {
    /// Creates options with the defaults: no TLS, no connection limit and no trusted proxy.
    pub fn new(store: Arc<dyn Store>, directory: Arc<Directory>, engine: Config) -> Self {
        Self {
            store,
            directory,
            engine: Arc::new(engine),
            turn_us_max: TURN_US_MAX,
            io: Io::Auto,
            copy_below: COPY_BELOW,
            tls: TlsSource::Off,
            max_connections: None,
            trusted_proxy_hops: 0,
            pages: None,
            wakes: None,
        }
    }

    /// What bounds a recipient's queue of MEDIA. Only calls without caps can carry video.
    pub(crate) fn queue_limit(&self) -> QueueLimit {
        if self.directory.calls().is_uncapped() {
            QueueLimit::Lab
        } else {
            QueueLimit::Frames
        }
    }
}

/// See [`RelayOptions::wakes`].
pub type WakeSink = Arc<dyn Fn(Vec<Wake>) + Send + Sync>;

/// Default of [`RelayOptions::turn_us_max`].
pub const TURN_US_MAX: u64 = 500;

/// Default of [`RelayOptions::copy_below`].
///
/// Copying messages into one buffer was measured to be faster than a vectored write for sizes up to 1540 B, and slower
/// at 4096 B. One write took these times in ns, given as vectored/copied: 1102/907 for 4 messages of 200 B, 1737/1054
/// for 16, and 4425/1750 for 64. With 1540 B, it took 1188/1032 for 4 messages and 2236/1913 for 16. With 4096 B, it
/// took 1548/1626 for 4 messages and 4326/5400 for 16.
pub const COPY_BELOW: usize = 2048;

/// Where the certificate comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TlsSource {
    /// No TLS, for example because a proxy terminates it.
    #[default]
    Off,
    /// PEM files, read again when they change.
    File {
        /// The certificate chain, leaf first.
        cert: PathBuf,
        /// The certificate's private key.
        key: PathBuf,
    },
    /// A self-signed certificate for the hostname, `localhost` and the loopback addresses, made in this directory.
    /// It is valid for 13 days, so that browsers can pin it, and is reissued before it expires. The key never changes.
    Dev {
        /// The data directory.
        dir: PathBuf,
    },
}

/// Settings for the connections of all listeners. See [`Bound::policy`](crate::Bound::policy).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionPolicy {
    /// TCP connections from these addresses must begin with a PROXY protocol header.
    pub proxy_protocol_from: Vec<crate::limits::source::Network>,
    /// An authenticated WebSocket that was sent nothing for this long is pinged.
    pub ping_interval_ms: u64,
    /// The soft limit on bytes queued for all connections together: it slows senders, and drops nothing that is queued.
    pub outbound_bytes_max: usize,
    /// While the relay is also carrying messages, all bulk transfers (file uploads and downloads over HTTP) together
    /// are limited to this rate times the number of shards. 0 means no limit.
    pub transfer_bytes_per_s: u64,
    /// An existing folder in which listeners keep state across restarts, namely the key for QUIC's stateless resets.
    /// Set it before adding the listeners. Without a folder, the reset key changes whenever the TLS key does.
    pub state_dir: Option<PathBuf>,
    /// How long a shard that is short of time may delay a recipient's MEDIA frames, so that several leave together. 0
    /// turns the delay off.
    pub media_hold_ms: u64,
    /// The fraction of their longest waits that calls get even on an idle shard. Only tests change it.
    pub(crate) pressure_min: f64,
    /// Silence after which a peer counts as dead. Only tests change it.
    pub(crate) dead_after_ms: u64,
}

impl Default for ConnectionPolicy {
    fn default() -> Self {
        Self {
            proxy_protocol_from: Vec::new(),
            ping_interval_ms: 45_000,
            outbound_bytes_max: 512 << 20,
            transfer_bytes_per_s: 64 << 20,
            state_dir: None,
            media_hold_ms: 8,
            pressure_min: 0.0,
            dead_after_ms: crate::limits::timeouts::DEAD_AFTER_MS,
        }
    }
}

/// Why the relay can't start serving.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address can't be listened on.
    #[error("cannot listen on {listen}: {source}")]
    Listen {
        /// The configured address.
        listen: String,
        /// The system's error.
        source: io::Error,
    },
    /// The certificate or key can't be used.
    #[error("cannot use the TLS certificate: {0}")]
    Tls(#[from] TlsError),
    /// The driver that was asked for does not work here.
    #[error("DROVER_IO asks for io_uring, which does not work here: {0}")]
    Io(String),
    /// Another resource that a shard needs is unavailable.
    #[error("cannot set up the shards: {0}")]
    System(#[from] io::Error),
}

/// What is wrong with a certificate or key. Never carries their content.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file lacks the expected PEM section.
    #[error("{path} holds no {what} in PEM form")]
    Missing {
        /// The file.
        path: PathBuf,
        /// What is missing: a certificate or a private key.
        what: &'static str,
    },
    /// The certificate and key do not match, or are of an unsupported type.
    #[error("the certificate and the key can't be used together: {0}")]
    Unusable(#[from] rustls::Error),
    /// The development certificate could not be made.
    #[error("the development certificate can't be made: {0}")]
    Dev(#[from] rcgen::Error),
}
