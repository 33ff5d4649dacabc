//! A QUIC listener as the binary configures it, and what its shards share.

use super::port::Port;
use super::serve::Quic;
use super::stats::Stats;
use super::udp::Udp;
use super::{QlogFilter, Tuning, reset_key, webtransport};
use crate::config::{BindError, TlsSource};
use crate::front_end::bound::{Bound, Transport};
use crate::front_end::framed_listener::FramedService;
use crate::front_end::framing::NewFraming;
use crate::front_end::listen;
use crate::front_end::tls::Certificates;
use crate::limits::connections::ConnectionLimit;
use crate::limits::half_open::{Clients, HalfOpenLimit};
use drover_engine::Protocol;
use quinn_proto::{TransportConfig, VarInt};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// QUIC's own idle timeout exceeds the application protocol's by this much, which leaves that protocol time to ping an
/// idle peer before QUIC drops the connection.
const IDLE_MARGIN_MS: u64 = 10_000;
/// The most connections of a port that have not logged in. That is fewer than over TCP, since each takes more memory.
const UNAUTHENTICATED_MAX: u64 = 4_096;

/// A protocol on QUIC. Its messages travel on the first bidirectional stream that the client opens.
#[derive(Clone)]
pub struct Application {
    /// The ALPN identifier.
    pub alpn: &'static [u8],
    /// The protocol that serves the connections.
    pub protocol: Protocol,
    /// Creates the framing of the stream that carries the protocol's messages.
    pub framing: NewFraming,
    /// The application's own connection limit. With `None`, the relay's limit applies.
    pub limit: Option<Arc<ConnectionLimit>>,
    /// How many streams of each kind (bidirectional and unidirectional) a client may open besides the one for messages.
    /// The relay resets them. With 0, opening one is a protocol error.
    pub spare_streams: u32,
}

/// A QUIC listener: a UDP port with one application and one profile, which is a named set of transport settings.
#[non_exhaustive]
pub struct QuicListener {
    /// Host and port.
    pub listen: String,
    /// The listener's certificate. [`TlsSource::Off`] is an error.
    pub tls: TlsSource,
    /// The application that the listener serves.
    pub application: Application,
    /// The profile's name in metrics and reports.
    pub name: String,
    /// The profile's settings.
    pub tuning: Tuning,
    /// The path on which the listener also serves the application over WebTransport.
    pub webtransport: Option<&'static str>,
    /// Which connections are traced.
    pub qlog: Option<QlogFilter>,
    /// Time from the first packet to the end of the framing's handshake.
    pub handshake_timeout_ms: u64,
    /// The close code for missing the handshake's deadline, and for other errors that the listener handles without the
    /// application protocol, such as too much unreadable data before authentication.
    pub error_code: u32,
    /// The application protocol's idle timeout. QUIC's own is set slightly longer.
    pub idle_timeout_ms: u64,
}

impl QuicListener {
    /// A listener with default settings, named after its ALPN identifier.
    pub fn new(listen: impl Into<String>, tls: TlsSource, application: Application) -> Self {
        Self {
            listen: listen.into(),
            tls,
            name: String::from_utf8_lossy(application.alpn).into_owned(),
            application,
            tuning: Tuning::default(),
            webtransport: None,
            qlog: None,
            handshake_timeout_ms: 10_000,
            error_code: drover_wire::quic::CloseCode::Protocol.code(),
            idle_timeout_ms: 300_000,
        }
    }

    pub(super) fn transport(&self) -> TransportConfig {
        // Allow enough streams for WebTransport if the listener offers it, even to clients that will not use it. The
        // stream limits are announced before the client's ALPN identifier is known.
        let (bidi, uni) = self.webtransport.map_or((1, 0), |_| webtransport::CLIENT_STREAMS);
        let spare = self.application.spare_streams;
        let idle = VarInt::from_u64(self.idle_timeout_ms.saturating_add(IDLE_MARGIN_MS));

        let mut config = self.tuning.transport();
        config
            .max_concurrent_bidi_streams((bidi + spare).into())
            .max_concurrent_uni_streams((uni + spare).into())
            .max_idle_timeout(idle.ok().map(Into::into));
        config
    }
}

impl Transport for QuicListener {
    fn bind(self, relay: &mut Bound) -> Result<SocketAddr, BindError> {
        let failed = |source| BindError::Listen {
            listen: format!("{} (UDP)", self.listen),
            source,
        };
        let certificates = relay.certificates(&self.tls)?;
        let certificates =
            certificates.ok_or_else(|| failed(io::Error::other("QUIC needs a certificate")))?;

        let shards = relay.shards();
        let bind = |address| Udp::bind(address, shards, self.tuning.packet_bytes_max());
        let (sockets, address) = listen::bind_with(&self.listen, bind)?;
        // A name such as `localhost` may resolve to further addresses. Skip those that cannot be bound, since this
        // machine may not have them all.
        let other_addresses = listen::other_addresses(&self.listen, address).flat_map(bind);
        // Each port needs a stateless reset key of its own that survives a restart. The secret behind those keys is
        // kept in the state folder, and at first derived from the TLS key.
        let keyed = [(sockets, address)]
            .into_iter()
            .chain(other_addresses)
            .map(|(sockets, address)| {
                Ok((
                    sockets,
                    reset_key::of(address, &self.tls, relay.policy().state_dir.as_deref())?,
                ))
            });
        let bound = keyed.collect::<io::Result<Vec<_>>>().map_err(failed)?;

        let Application {
            protocol,
            framing,
            limit,
            ..
        } = self.application.clone();
        let service = FramedService {
            handshake_timeout_ms: self.handshake_timeout_ms,
            ..FramedService::new(
                protocol,
                limit.unwrap_or_else(|| relay.connection_limit()),
                framing,
            )
        };

        // QUIC clients are seen under their own addresses, and their connections take no file descriptors.
        let sockets_max = u64::MAX;
        let connections_max = service.limit.ceiling().unwrap_or(u64::MAX);
        let unauthenticated_max = connections_max.min(UNAUTHENTICATED_MAX);
        let profile = Arc::new(Profile {
            address,
            certificates,
            half_open: HalfOpenLimit::new(Some(unauthenticated_max), Clients::Direct, sockets_max),
            // This limit has no ceiling, because it serves only as a counter.
            handshakes: ConnectionLimit::new(None),
            service: Arc::new(service),
            stats: (0..shards).map(|_| Stats::default()).collect(),
            // These count the packets and events that each shard has yet to read from other shards.
            forwarded: (0..shards).map(|_| AtomicUsize::new(0)).collect(),
            config: Arc::new(self),
        });

        let queue_limit = relay.options.queue_limit();
        for (sockets, key) in bound {
            for (shard, udp) in sockets.into_iter().enumerate() {
                let quic = relay.multiplexer(shard, |multiplexer_index| {
                    Quic::new(multiplexer_index, shard, shards, queue_limit)
                });
                quic.connections
                    .ports
                    .push(Port::new(profile.clone(), shard, udp, &key));
            }
        }
        Ok(address)
    }
}

/// What the shards of one listener share.
pub(crate) struct Profile {
    pub(super) config: Arc<QuicListener>,
    pub(super) address: SocketAddr,
    pub(super) certificates: Arc<Certificates>,
    /// Holds the connection limit, and the settings for the framing's handshake on the control stream.
    pub(super) service: Arc<FramedService>,
    /// Limits the number of unauthenticated connections. Each counts from its first packet until it is authenticated
    /// or its state is dropped.
    pub(super) half_open: Arc<HalfOpenLimit>,
    /// Counts TLS handshakes in progress.
    pub(super) handshakes: Arc<ConnectionLimit>,
    /// The counters of each shard.
    pub(super) stats: Box<[Stats]>,
    /// For each shard, how many packets and events (`ShardMessage`s) other shards have sent it that it has not read.
    pub(super) forwarded: Box<[AtomicUsize]>,
}
