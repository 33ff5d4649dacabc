//! Applies the relay's QUIC settings to the clients of `drover bench`, with the relay's own parser and code.

use crate::config::Config;
use crate::config::Key;
use crate::config::sections::quic as settings;
use drover_benches::{HandleEvent, QuicClient, QuicPacer, QuicRepeater};
use drover_transport::quic::quinn_proto::{Connection, Side, Transmit, TransportConfig};
use drover_transport::quic::{Call, Pacer, QlogFilter, Repeats, Tuning, carry_video};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

/// The values that the bench's clients use for settings that the user has not given. They are quinn's defaults, listed
/// wherever the relay's differ. Without them, giving one setting would switch all others to the relay's defaults.
const UNSTATED: [(&str, &str); 8] = [
    ("DROVER_QUIC_MIN_WINDOW", "0"),
    ("DROVER_QUIC_PACKET_THRESHOLD", "3"),
    ("DROVER_QUIC_TIME_THRESHOLD", "1125"),
    ("DROVER_QUIC_ACK_FREQUENCY", "0"),
    ("DROVER_QUIC_DATAGRAM_SEND_BUFFER", "1048576"),
    ("DROVER_QUIC_DATAGRAM_RECEIVE_BUFFER", "1250000"),
    ("DROVER_QUIC_SEND_WINDOW", "8388608"),
    ("DROVER_QUIC_STREAM_WINDOW", "1250000"),
];

struct Client {
    tuning: Tuning,
    qlog: Option<QlogFilter>,
}

/// The client for these `DROVER_QUIC_*` settings.
pub(super) fn client(stated: &[(&str, &str)]) -> Result<Arc<dyn QuicClient>, String> {
    let pairs = UNSTATED.iter().chain(stated);
    let environment = pairs.map(|(name, value)| (name.into(), value.into())).collect();
    let config = Config::without_file(&environment).map_err(|error| error.to_string())?;
    Ok(Arc::new(Client {
        tuning: settings::tuning(&config),
        qlog: settings::qlog(&config)
            .map_err(|error| format!("{}: {error}", Key::QuicQlogDir.name()))?
            .map(|qlog| QlogFilter {
                source: None,
                ..settings::qlog_filter(&config, qlog)
            }),
    }))
}

impl QuicClient for Client {
    fn connection(&self, now: Instant, id: u64) -> (TransportConfig, Option<HandleEvent>) {
        let mut transport = self.tuning.transport();
        let chosen = self
            .qlog
            .as_ref()
            .filter(|qlog| qlog.chooses(Ipv4Addr::UNSPECIFIED.into()));
        let handle = chosen.map(|qlog| -> HandleEvent {
            let trace = qlog.trace(Side::Client, "client", id, now, &mut transport);
            Box::new(move |connection, event| trace.handle_event(connection, event))
        });
        (transport, handle)
    }

    fn pacer(&self) -> Option<Box<dyn QuicPacer>> {
        let pacer = Pacer::for_controller(self.tuning.congestion)?;
        Some(Box::new(ClientPacer(*pacer)))
    }

    fn carry_video(&self, connection: &Connection) {
        carry_video(connection);
    }

    fn repeater(&self, connection: &Connection) -> Option<Box<dyn QuicRepeater>> {
        if !self.tuning.repeats(Call::Video) {
            return None;
        }
        Some(Box::new(ClientRepeater(Repeats::new(connection))))
    }
}

/// Adapts the relay's repeating of packets for use by the bench's senders of video.
struct ClientRepeater(Repeats);

impl QuicRepeater for ClientRepeater {
    fn sent(&mut self, connection: &Connection, transmit: &Transmit, buffer: &[u8], now: Instant) {
        let path = connection.stats().path;
        self.0.sent(connection, &path, Call::Video, transmit, buffer, now);
    }

    fn transmit(&mut self, connection: &Connection, now: Instant, buffer: &mut Vec<u8>) -> Option<Transmit> {
        self.0.transmit(connection, now, buffer)
    }

    fn timeout(&self) -> Option<Instant> {
        self.0.timeout()
    }
}

/// Adapts the relay's QUIC packet pacer for use by the bench's clients.
struct ClientPacer(Pacer);

impl QuicPacer for ClientPacer {
    fn transmit(
        &mut self,
        connection: &mut Connection,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        self.0
            .transmit(connection, now, segments, |connection, segments| {
                connection.poll_transmit(now, segments, buffer)
            })
    }

    fn timeout(&self) -> Option<Instant> {
        self.0.timeout()
    }
}
