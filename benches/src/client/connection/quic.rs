//! A client's QUIC connection with its socket, whichever protocol it carries.
//!
//! A connection has its own UDP socket, as a real client does, unless it is opened on a socket that is
//! [shared](super::shared) with other clients.

use super::copies::Copies;
use super::shared::{NumberedIds, SocketShare};
use super::udp::{Sending, Udp};
use super::{SETUP_TIMEOUT, Target};
use crate::base::adapt;
use crate::base::error::Error;
use crate::base::options::quic_client::{HandleEvent, QuicClient};
use crate::client::poller;
use crate::link::{self, Sender};
use bytes::{Bytes, BytesMut};
use drover_wire::quic::CloseCode;
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionError, ConnectionHandle, ConnectionId, DatagramEvent, EcnCodepoint,
    Endpoint, EndpointConfig, Event, TransportConfig,
};
use rustix::event::{PollFd, PollFlags, poll};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A PING that arrives after this much silence is counted as a keep-alive. PINGs that arrive sooner probe the path's
/// MTU or look for lost packets, and are not counted.
const KEEP_ALIVE_SILENCE: Duration = Duration::from_secs(10);

/// What a protocol asks of its connection.
pub(crate) struct Protocol {
    pub(crate) config: ClientConfig,
    /// The largest UDP payload that the client accepts.
    pub(crate) packet_bytes_max: u16,
    /// `None` if the server makes no requests, and opens only a few streams.
    pub(crate) incoming: Option<IncomingStreams>,
}

/// How many streams the server may have open.
#[derive(Clone, Copy)]
pub(crate) struct IncomingStreams {
    pub(crate) bidirectional: u32,
    pub(crate) unidirectional: u32,
}

/// Acts on an event of a connection.
pub(crate) type OnEvent<'a> = &'a mut dyn FnMut(&Event, &mut Connection) -> io::Result<()>;

/// Builds the QUIC client configuration from a TLS configuration, with this ALPN and no idle timeout.
pub(crate) fn config(tls: &rustls::ClientConfig, alpn: &[u8]) -> ClientConfig {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![alpn.to_vec()];
    tls.resumption = rustls::client::Resumption::default();
    let tls = QuicClientConfig::try_from(tls).expect("the provider has the initial cipher suite");
    with_transport(ClientConfig::new(Arc::new(tls)), TransportConfig::default(), None)
}

fn with_transport(
    mut config: ClientConfig,
    mut transport: TransportConfig,
    incoming: Option<IncomingStreams>,
) -> ClientConfig {
    transport
        .max_idle_timeout(None)
        .max_concurrent_bidi_streams(0u8.into());
    if let Some(incoming) = incoming {
        transport
            .max_concurrent_bidi_streams(incoming.bidirectional.into())
            .max_concurrent_uni_streams(incoming.unidirectional.into());
    }
    config.transport_config(Arc::new(transport));
    config
}

/// A client's QUIC connection.
pub(crate) struct Quic {
    udp: Arc<Udp>,
    /// Whether other connections use the socket too. If so, packets arrive through [`Self::deliver`].
    is_shared: bool,
    sending: Sending,
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub(crate) connection: Connection,
    /// What has configured the connection, unless it has quinn's defaults.
    client: Option<Arc<dyn QuicClient>>,
    /// Replaces `Connection::handle_event` if a qlog trace of the connection is written.
    qlog_handler: Option<HandleEvent>,
    /// Where each flush publishes the connection's congestion state for the report. `None` unless the connection runs
    /// over the emulated link.
    published_congestion: Option<Arc<Mutex<Sender>>>,
    /// Received datagrams, which the protocol has yet to take.
    pub(crate) datagrams: Vec<Bytes>,
    /// The number of datagrams that quinn was given to send.
    queued_datagrams: u64,
    /// Why the connection was lost, once it is.
    pub(super) lost: Option<ConnectionError>,
    last_packet_at: Instant,
    /// The number of keep-alives that the relay has sent.
    pub(super) keep_alives: u64,
}

/// Binds a UDP socket for one connection alone, and connects it to the relay at `address`.
fn own_socket(target: &Target, address: SocketAddr) -> io::Result<Udp> {
    let source = target
        .forwarded_for
        .as_deref()
        .and_then(|source| source.parse::<Ipv4Addr>().ok());
    let udp = match (address.ip(), source.map(|source| source.octets())) {
        // QUIC has no `X-Forwarded-For`. To appear as a different client, the socket is bound to a loopback address
        // that is derived from the address to claim.
        (IpAddr::V4(relay), Some([a, _, c, d])) if relay.is_loopback() => {
            Udp::bind(([127, a, c, d], 0).into())?
        }
        _ => match target.source {
            Some(local) => Udp::bind((local, 0).into())?,
            None => Udp::bind_for(address)?,
        },
    };
    udp.socket.connect(address)?;
    Ok(udp)
}

impl Quic {
    /// Creates the connection, on the shared socket of `share` or else on a socket of its own. Nothing is sent until the
    /// first transmission, which begins the handshake.
    pub(crate) fn connect(
        target: &Target,
        protocol: Protocol,
        share: Option<SocketShare>,
    ) -> io::Result<Self> {
        let address = target.address()?;
        let mut endpoint_config = EndpointConfig::default();
        let is_shared = share.is_some();
        let sending = Sending {
            source: share.as_ref().and_then(|share| share.source(address)),
            uses_ecn: link::marks_ecn(),
            pacer: target.quic_client.as_ref().and_then(|client| client.pacer()),
            ..Sending::default()
        };
        let udp = match share {
            Some(SocketShare { udp, number }) => {
                // The shared socket finds a packet's connection by the number in its connection id.
                endpoint_config.cid_generator(move || Box::new(NumberedIds(number)));
                udp
            }
            None => Arc::new(own_socket(target, address)?),
        };

        endpoint_config
            .max_udp_payload_size(protocol.packet_bytes_max)
            .map_err(io::Error::other)?;
        let server_config = None;
        let allow_mtu_discovery = true;
        let rng_seed = None;
        let mut endpoint = Endpoint::new(
            Arc::new(endpoint_config),
            server_config,
            allow_mtu_discovery,
            rng_seed,
        );

        let now = Instant::now();
        // This is the first destination connection id. It appears in the qlog traces of both the client and the relay,
        // so the two can be paired by it.
        let id = crate::base::keys::random();
        // `DROVER_QUIC_*` settings give the connection its own transport configuration, and an event handler if it is
        // traced.
        let tuned = target
            .quic_client
            .as_ref()
            .map(|client| client.connection(now, u64::from_be_bytes(id)));
        let (mut config, qlog_handler) = match tuned {
            None if protocol.incoming.is_none() => (protocol.config, None),
            tuned => {
                let (transport, qlog_handler) = tuned.unwrap_or_default();
                (
                    with_transport(protocol.config, transport, protocol.incoming),
                    qlog_handler,
                )
            }
        };
        config.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&id)));
        let connecting = endpoint.connect(now, config, address, target.host());
        let (handle, connection) = connecting.map_err(io::Error::other)?;
        let port = link::Port::Udp(udp.socket.local_addr()?.port());

        Ok(Self {
            udp,
            is_shared,
            sending,
            endpoint,
            handle,
            connection,
            client: target.quic_client.clone(),
            qlog_handler,
            // The emulated link, if there is one, samples this connection's window and losses for the report.
            published_congestion: link::watch_quic_client(port),
            datagrams: Vec::new(),
            queued_datagrams: 0,
            lost: None,
            last_packet_at: now,
            keep_alives: 0,
        })
    }

    /// Fails if the connection is lost.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.lost.clone().map_or(Ok(()), |reason| Err(reason.into()))
    }

    /// Has `poll` watch the connection's own socket under this number.
    pub(crate) fn register(&self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        poller::watch(poll, self, number, mio::Interest::READABLE)
    }

    /// Gives the connection the minimum window that the relay gives to video, and lets it repeat packets as the relay
    /// does. A change of path undoes both, so call it for each picture.
    pub(crate) fn carry_video(&mut self) {
        let Some(client) = &self.client else { return };
        client.carry_video(&self.connection);
        if self.sending.repeater.is_none() {
            self.sending.repeater = client.repeater(&self.connection);
        }
    }

    /// The round trip and the congestion window.
    pub(crate) fn congestion(&self) -> adapt::Connection {
        adapt::Connection {
            round_trip: self.connection.rtt(),
            window_bytes: self.connection.congestion_state().window(),
        }
    }

    /// Queues a datagram, for which the oldest ones may be dropped. Returns `false` if it is too large.
    pub(crate) fn send_datagram(&mut self, datagram: Vec<u8>) -> bool {
        let drops_oldest = true;
        let is_queued = self
            .connection
            .datagrams()
            .send(datagram.into(), drops_oldest)
            .is_ok();
        self.queued_datagrams += u64::from(is_queued);
        is_queued
    }

    /// Continues the connection on a new socket at the source address of `target`, as quinn's `Endpoint::rebind` does.
    pub(crate) fn migrate(&mut self, target: &Target) -> io::Result<()> {
        self.udp = Arc::new(own_socket(target, self.connection.remote_address())?);
        self.connection.local_address_changed();
        // What it knows is about the old path.
        self.sending.repeater = None;
        Ok(())
    }

    /// Whether the TLS handshake is still in progress.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// The datagrams that quinn has dropped from its full send buffer, or still holds there.
    pub(crate) fn unsent_datagrams(&self) -> u64 {
        self.queued_datagrams
            .saturating_sub(self.connection.stats().frame_tx.datagram)
    }

    /// The batches of packets that the kernel has refused to send.
    pub(crate) fn refused_packets(&self) -> u64 {
        self.sending.refused
    }

    /// The packets that the connection has sent twice.
    pub(crate) fn copies(&self) -> Copies {
        self.sending.copies
    }

    /// When the next timer of quinn, of the pacer or of the repeater fires.
    pub(crate) fn timeout(&mut self) -> Option<Instant> {
        let timers = [self.sending.timeout(), self.connection.poll_timeout()];
        timers.into_iter().flatten().min()
    }

    /// Feeds one received UDP packet to the connection. Call [`Self::receive`] afterwards to read the frames that it
    /// brought.
    pub(crate) fn deliver(
        &mut self,
        now: Instant,
        from: SocketAddr,
        ecn: Option<EcnCodepoint>,
        packet: BytesMut,
    ) {
        let ecn = if self.sending.uses_ecn { ecn } else { None };
        let local_ip = None;
        let mut unsent_response = Vec::new();
        let event = self
            .endpoint
            .handle(now, from, local_ip, ecn, packet, &mut unsent_response);
        // The other events concern packets that belong to no connection of this endpoint, which a client can ignore.
        let Some(DatagramEvent::ConnectionEvent(_, event)) = event else {
            return;
        };

        // Only a PING after a silence is a keep-alive. Earlier ones probe the MTU or look for lost packets.
        let was_silent = now - self.last_packet_at >= KEEP_ALIVE_SILENCE;
        let earlier_pings = was_silent.then(|| self.connection.stats().frame_rx.ping);
        self.last_packet_at = now;
        match &self.qlog_handler {
            Some(handle_event) => handle_event(&mut self.connection, event),
            None => self.connection.handle_event(event),
        }
        if let Some(earlier_pings) = earlier_pings {
            self.keep_alives += self.connection.stats().frame_rx.ping - earlier_pings;
        }

        // The socket can hold more than quinn's receive buffer, which would drop the oldest datagrams of a burst.
        self.datagrams
            .extend(std::iter::from_fn(|| self.connection.datagrams().recv()));
    }

    /// Processes received packets and due timers.
    pub(crate) fn receive(&mut self, on_event: OnEvent<'_>) -> io::Result<()> {
        let now = Instant::now();
        if !self.is_shared {
            let udp = Arc::clone(&self.udp);
            udp.receive(|from, ecn, packet| self.deliver(now, from, ecn, packet))?;
        }

        self.connection.handle_timeout(now);
        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(event);
            }
        }
        while let Some(event) = self.connection.poll() {
            if let Event::ConnectionLost { reason } = event {
                self.lost = Some(reason);
            } else {
                on_event(&event, &mut self.connection)?;
            }
        }
        Ok(())
    }

    /// Blocks until a packet arrives or a timer is due. Fails once [`SETUP_TIMEOUT`] has passed since `began`.
    pub(crate) fn wait(&mut self, began: Instant) -> io::Result<()> {
        let end = began + SETUP_TIMEOUT;
        let now = Instant::now();
        if now >= end {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let wait = self
            .timeout()
            .map_or(end, |at| at.min(end))
            .saturating_duration_since(now);
        let wait = wait.try_into().map_err(io::Error::other)?;
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.udp.socket, PollFlags::IN)], Some(&wait)))?;
        Ok(())
    }

    /// Sends the packets that congestion control allows.
    pub(crate) fn transmit(&mut self) {
        self.udp
            .transmit_as(&mut self.sending, &mut self.connection, Instant::now());
        if let Some(published) = &self.published_congestion {
            let path = self.connection.stats().path;
            *published.lock().unwrap_or_else(PoisonError::into_inner) = Sender {
                sent: path.sent_packets,
                retransmitted: path.lost_packets,
                rtt_us: path.rtt.as_micros() as u64,
                window_bytes: path.cwnd,
                ..Sender::default()
            };
        }
    }

    pub(crate) fn port(&self) -> io::Result<link::Port> {
        Ok(link::Port::Udp(self.udp.socket.local_addr()?.port()))
    }
}

impl AsRawFd for Quic {
    fn as_raw_fd(&self) -> RawFd {
        self.udp.socket.as_raw_fd()
    }
}

impl Drop for Quic {
    fn drop(&mut self) {
        let now = Instant::now();
        self.connection
            .close(now, CloseCode::Bye.code().into(), Bytes::new());
        self.udp.transmit_as(&mut self.sending, &mut self.connection, now);
    }
}
