//! What the QUIC front end counts, per listener (profile) and per connection. No report holds a peer's address.

use super::connection::QuicConnection;
use super::listener::Profile;
use crate::metrics::histogram::{Buckets, Scale};
use drover_common::prometheus::Histogram;
use drover_engine::core::Counter;
use std::net::SocketAddr;
use std::ops::Index;
use std::time::{Duration, Instant};

/// An active connection's path is sampled this often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

macro_rules! counters {
    ($($count:ident $name:literal $help:literal,)*) => {
        #[derive(Clone, Copy)]
        pub(super) enum Count { $($count),* }

        /// Name and description of each of [`ProfileReport::counters`].
        pub const COUNTERS: &[(&str, &str)] = &[$(($name, $help)),*];
    };
}

counters! {
    Handshakes "handshakes" "TLS handshakes started.",
    Retries "retries" "Retry packets sent to validate an address.",
    HandshakesRefused "handshakes_refused" "Handshakes refused at the handshake limit, or after waiting too long to be started.",
    WebTransport "webtransport_connections" "Connections that negotiated HTTP/3.",
    PacketsReceived "packets_received" "UDP packets received.",
    PacketsSent "packets_sent" "UDP packets sent.",
    PacketsRepeated "packets_repeated" "Sent UDP packets that were copies of earlier ones, by `DROVER_QUIC_REPEATS`.",
    PacketsLost "packets_lost" "Sent packets declared lost.",
    PacketsForwarded "packets_forwarded" "Received packets passed to another shard.",
    PacketsDropped "packets_dropped" "Packets dropped because sending failed or a shard's queue was full.",
    SocketFull "socket_full" "Sends that found a UDP socket's buffer full. Their packets wait for room.",
    BytesReceived "received_bytes" "Bytes of UDP payload received.",
    BytesSent "sent_bytes" "Bytes of UDP payload sent.",
    CongestionEvents "congestion_events" "Congestion signals, by loss or ECN.",
    DatagramsReceived "datagrams_received" "Well-formed datagrams received.",
    DatagramsMalformed "datagrams_malformed" "Malformed datagrams received.",
    DatagramsUnread "datagrams_unread" "Datagrams dropped from a receive buffer, counted when the connection ends.",
    DatagramsSent "datagrams_sent" "Datagrams queued for sending.",
    DatagramsShed "datagrams_shed" "Datagrams dropped because they were too old or the send buffer was full.",
    Violations "violations" "Protocol violations by peers: forbidden streams and repeated malformed datagrams.",
    Panics "panics" "Panics caught in the QUIC library.",
}

const MICROSECONDS: Scale = Scale(
    [
        1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    ],
    1e6,
);
const WINDOWS: Scale = Scale(
    [
        4 << 10,
        8 << 10,
        16 << 10,
        32 << 10,
        64 << 10,
        128 << 10,
        256 << 10,
        1 << 20,
        4 << 20,
        16 << 20,
    ],
    1.0,
);

/// Name and description of each of [`ProfileReport::histograms`].
pub const HISTOGRAMS: &[(&str, &str)] = &[
    (
        "handshake_seconds",
        "Time from the first packet to the end of the TLS handshake.",
    ),
    (
        "rtt_seconds",
        "Smoothed round-trip time, sampled once a second per active connection.",
    ),
    (
        "congestion_window_bytes",
        "Congestion window, sampled once a second per active connection.",
    ),
];
const SCALES: [Scale; 3] = [MICROSECONDS, MICROSECONDS, WINDOWS];

#[derive(Clone, Copy)]
enum Measure {
    Handshake,
    Rtt,
    Window,
}

/// One shard's counters and histograms for one QUIC listener.
#[derive(Default)]
#[repr(align(128))] // Shards share no cache line.
pub(super) struct Stats {
    pub(super) connections: Counter,
    /// The shard's sockets that send without segmentation offload.
    pub(super) sockets_without_offload: Counter,
    counters: [Counter; COUNTERS.len()],
    histograms: [Buckets; SCALES.len()],
}

/// When a connection's path statistics are sampled next, and its loss counters at the last sample.
#[derive(Default)]
pub(super) struct Sampled {
    /// When the next sample is due. `None` during the handshake, when the path has not been measured.
    next: Option<Instant>,
    lost_packets: u64,
    congestion_events: u64,
}

impl Index<Count> for Stats {
    type Output = Counter;

    fn index(&self, count: Count) -> &Counter {
        &self.counters[count as usize]
    }
}

impl Stats {
    fn observe(&self, measure: Measure, value: u64) {
        SCALES[measure as usize].observe(&self.histograms[measure as usize], value);
    }

    pub(super) fn connected(&self, connection: &mut QuicConnection) {
        self.observe(Measure::Handshake, connection.began.elapsed().as_micros() as u64);
        if connection.web.is_some() {
            self[Count::WebTransport].add(1);
        }
        connection.sampled.next = Some(connection.began);
    }

    /// Samples a connection's path if that is due.
    pub(super) fn sample(&self, connection: &mut QuicConnection, now: Instant) {
        if connection.sampled.next.is_some_and(|next| now >= next) {
            connection.sampled.next = Some(now + SAMPLE_INTERVAL);
            self.observe(Measure::Rtt, connection.quic.rtt().as_micros() as u64);
            self.observe(Measure::Window, connection.quic.congestion_state().window());
            self.count_losses(connection);
        }
    }

    /// Takes the last sample of a QUIC connection that is ending. Counts the packets lost since the previous sample,
    /// and the datagrams that were received but never read.
    pub(super) fn sample_last(&self, connection: &mut QuicConnection) {
        self.count_losses(connection);
        let datagrams_received = connection.quic.stats().frame_rx.datagram;
        self[Count::DatagramsUnread].add(datagrams_received.saturating_sub(connection.datagrams_read));
    }

    fn count_losses(&self, connection: &mut QuicConnection) {
        let path = connection.quic.stats().path;
        let last = &mut connection.sampled;
        self[Count::PacketsLost].add(path.lost_packets - last.lost_packets);
        self[Count::CongestionEvents].add(path.congestion_events - last.congestion_events);
        last.lost_packets = path.lost_packets;
        last.congestion_events = path.congestion_events;
    }
}

/// The figures of one QUIC listener (a profile), over all shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProfileReport {
    /// The listener's name, as set in `QuicListener::name`.
    pub name: String,
    /// The address that the listener is bound to.
    pub address: SocketAddr,
    /// Connections in any state, from handshake to closing.
    pub connections: u64,
    /// Whether all of the listener's sockets send with segmentation offload.
    pub has_offload: bool,
    /// The counters' values, in the order of [`COUNTERS`].
    pub counters: Vec<u64>,
    /// The histograms, in the order of [`HISTOGRAMS`].
    pub histograms: Vec<Histogram>,
}

impl Profile {
    pub(crate) fn report(&self) -> ProfileReport {
        let sum =
            |of: &dyn Fn(&Stats) -> &Counter| self.stats.iter().map(|stats| of(stats).get()).sum::<u64>();
        let histogram =
            |(at, scale): (usize, Scale)| scale.sum(self.stats.iter().map(|stats| &stats.histograms[at]));
        ProfileReport {
            name: self.config.name.clone(),
            address: self.address,
            connections: sum(&|stats| &stats.connections),
            has_offload: sum(&|stats| &stats.sockets_without_offload) == 0,
            counters: (0..COUNTERS.len())
                .map(|at| sum(&|stats| &stats.counters[at]))
                .collect(),
            histograms: SCALES.into_iter().enumerate().map(histogram).collect(),
        }
    }
}

/// The current state of one connection's path.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PathReport {
    /// The name of the listener that accepted the connection.
    pub profile: String,
    /// The connection's serial number within its listener, as in the name of its qlog file.
    pub id: u64,
    /// The shard that the connection lives on.
    pub shard: usize,
    /// Whether the connection is a WebTransport session.
    pub webtransport: bool,
    /// The feature bits granted in the hello.
    pub features: u8,
    /// The time since the connection's first packet.
    pub age: Duration,
    /// The smoothed round-trip time.
    pub rtt: Duration,
    /// The congestion window.
    pub congestion_window_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// The largest UDP payload that the path is known to carry.
    pub mtu: u16,
}

impl PathReport {
    pub(super) fn of(connection: &QuicConnection, shard: usize) -> Self {
        let path = connection.quic.stats().path;
        Self {
            profile: connection.config.name.clone(),
            id: connection.serial,
            shard,
            webtransport: connection.web.is_some(),
            features: connection.output.features.bits(),
            age: connection.began.elapsed(),
            rtt: path.rtt,
            congestion_window_bytes: path.cwnd,
            sent_packets: path.sent_packets,
            lost_packets: path.lost_packets,
            mtu: path.current_mtu,
        }
    }
}
