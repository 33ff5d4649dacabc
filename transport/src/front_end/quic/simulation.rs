//! A real [`QuicConnection`] and a quinn client on a simulated network, in virtual time. A script of bytes decides
//! everything that happens, so seeded tests and the fuzzer run the same scenarios.

#[cfg(test)]
mod assumptions;
#[cfg(test)]
mod bottleneck;
mod delivery;
mod hostile;
#[cfg(test)]
mod outages;
#[cfg(test)]
mod pacing;
#[cfg(test)]
mod paths;

pub use delivery::{Coverage, delivery};
pub use hostile::hostile;

use super::connection::{Input, QuicConnection};
use super::{Application, QuicListener, Tuning, port};
use crate::config::TlsSource;
use bytes::BytesMut;
use drover_engine::ConnId;
use drover_media::time::MonoTime;
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionError, DatagramEvent, EcnCodepoint, Endpoint, Event, ServerConfig,
    Transmit, TransportConfig,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

const START: MonoTime = MonoTime::from_ms(60_000);
const STEP: Duration = Duration::from_millis(5);
/// The two ends, as positions in `Pair::endpoints` and as the receivers of `Pair::packets`.
const CLIENT: usize = 0;
const SERVER: usize = 1;
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The server's certificate and key. They use Ed25519, whose signatures, and so all packets, have the same length in every run.
static IDENTITY: LazyLock<(CertificateDer<'static>, PrivateKeyDer<'static>)> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    let cert = rcgen::CertificateParams::new(["localhost".into()])
        .and_then(|params| params.self_signed(&key))
        .expect("a certificate");
    (cert.into(), key.into())
});

static TLS: LazyLock<(rustls::ServerConfig, rustls::ClientConfig)> = LazyLock::new(|| {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(IDENTITY.0.clone()).expect("a root");
    let mut client =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider covers the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
    client.resumption = rustls::client::Resumption::disabled();
    (server_tls(vec![IDENTITY.0.clone()]), client)
});

fn server_tls(chain: Vec<CertificateDer<'static>>) -> rustls::ServerConfig {
    let config =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider covers the default versions")
            .with_no_client_auth();
    config
        .with_single_cert(chain, IDENTITY.1.clone_key())
        .expect("a matching key")
}

/// The bytes from which a simulation takes all its decisions. Once they are used up, every decision is 0.
struct Script<'a>(&'a [u8]);

impl<'a> Script<'a> {
    /// Takes the next byte as a number below `end`.
    fn below(&mut self, end: usize) -> usize {
        self.0
            .split_off_first()
            .map_or(0, |byte| usize::from(*byte) % end)
    }

    /// Takes a length, and then up to that many bytes.
    fn bytes(&mut self) -> &'a [u8] {
        let len = self.below(256).min(self.0.len());
        self.0.split_off(..len).unwrap_or_default()
    }
}

/// Both ends and the packets between them.
struct Pair {
    now: Instant,
    connection: Box<QuicConnection>,
    client: Connection,
    /// The client's endpoint, then the server's.
    endpoints: [Endpoint; 2],
    /// The packets on their way, each with its arrival time, receiving side, ECN mark and bytes.
    packets: Vec<(Instant, usize, Option<EcnCodepoint>, BytesMut)>,
    /// Where the server sees the client's packets come from.
    client_address: SocketAddr,
    /// Whether the path drops a packet of the server.
    drops: Box<dyn FnMut(&Transmit) -> bool>,
    inputs: Vec<Input>,
    /// How the client's connection ended.
    closed: Option<ConnectionError>,
}

impl Pair {
    fn connect(alpn: &[u8], transport: TransportConfig) -> Self {
        let mut pair = Self::start(alpn, transport, &TLS.0);
        pair.run_undisturbed(10);
        assert_eq!(pair.inputs.pop(), Some(Input::Connected));
        pair
    }

    /// Starts a handshake, up to the point where the server has accepted the client's first packet.
    fn start(alpn: &[u8], transport: TransportConfig, server_tls: &rustls::ServerConfig) -> Self {
        Self::start_tuned(alpn, transport, server_tls, Tuning::default())
    }

    fn start_tuned(
        alpn: &[u8],
        mut transport: TransportConfig,
        server_tls: &rustls::ServerConfig,
        tuning: Tuning,
    ) -> Self {
        // The packets stay at 1200 bytes unless a scenario sets a bound of its own.
        let discovers_mtu = tuning.mtu_max != Tuning::default().mtu_max;
        let mut listener = QuicListener::new("", TlsSource::Off, Application::weald());
        listener.webtransport = Some("/v1");
        listener.tuning = tuning;
        let mut server = ServerConfig::with_crypto(port::crypto(&listener, server_tls));
        server.transport_config(Arc::new(listener.transport()));

        let mut tls = TLS.1.clone();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("TLS 1.3")));
        transport.max_idle_timeout(None);
        config.transport_config(Arc::new(transport));

        // The relay rounds times to milliseconds, so every run begins at the same point of its clock.
        let now = crate::clock::instant(START);
        let buffer = &mut Vec::new();
        let mut endpoints = [None, Some(Arc::new(server))]
            .map(|server| Endpoint::new(Arc::default(), server, discovers_mtu, Some([0; 32])));
        let (_, mut client) = endpoints[CLIENT]
            .connect(now, config, ADDRESS, "localhost")
            .expect("a client");
        let _ = client.poll_transmit(now, 1, buffer).expect("an Initial packet");
        let Some(DatagramEvent::NewConnection(incoming)) =
            endpoints[SERVER].handle(now, ADDRESS, None, None, buffer[..].into(), buffer)
        else {
            panic!("no new connection");
        };
        let (_, quic) = endpoints[SERVER]
            .accept(incoming, now, buffer, None)
            .expect("accepted");

        let mut connection = QuicConnection::new(quic, Arc::new(listener), 0, now);
        connection.conn = Some(ConnId {
            index: 0,
            generation: 0,
        });
        Self {
            now,
            connection,
            client,
            endpoints,
            packets: Vec::new(),
            client_address: ADDRESS,
            inputs: Vec::new(),
            closed: None,
            drops: Box::new(|_| false),
        }
    }

    /// Takes `steps` steps in which no script drops, duplicates or delays a packet.
    fn run_undisturbed(&mut self, steps: usize) {
        for _ in 0..steps {
            self.step(&mut Script(&[]));
        }
    }

    /// Sends, lets time pass and receives. The script drops, duplicates and delays packets.
    fn step(&mut self, script: &mut Script<'_>) {
        self.step_by(STEP, script);
    }

    fn step_by(&mut self, step: Duration, script: &mut Script<'_>) {
        let buffer = &mut Vec::new();
        self.connection.advance(self.now);
        self.connection.quic.handle_timeout(self.now);
        self.client.handle_timeout(self.now);

        for to in [CLIENT, SERVER] {
            while let Some(transmit) = match to {
                CLIENT => self.connection.transmit(self.now, 1, buffer),
                _ => self.client.poll_transmit(self.now, 1, buffer),
            } {
                // One copy of the packet arrives after each of these numbers of steps.
                let delays: &[u32] = match script.below(16) {
                    _ if to == CLIENT && (self.drops)(&transmit) => &[],
                    1 => &[],
                    2 => &[1, 4],
                    3 => &[7],
                    _ => &[1],
                };
                self.packets.extend(
                    delays
                        .iter()
                        .map(|steps| (self.now + step * *steps, to, transmit.ecn, buffer[..].into())),
                );
                buffer.clear();
            }
        }

        self.connection.has_made_room();
        self.now += step;
        self.deliver();
    }

    /// Gives both ends the packets that have arrived.
    fn deliver(&mut self) {
        let buffer = &mut Vec::new();
        for (_, to, ecn, packet) in self.packets.extract_if(.., |(at, ..)| *at <= self.now) {
            let from = if to == SERVER {
                self.client_address
            } else {
                ADDRESS
            };
            match self.endpoints[to].handle(self.now, from, None, ecn, packet, buffer) {
                Some(DatagramEvent::ConnectionEvent(_, event)) if to == CLIENT => {
                    self.client.handle_event(event)
                }
                Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.handle(event),
                _ => panic!("a packet of no connection"),
            }
        }

        self.inputs.extend(std::iter::from_fn(|| self.connection.poll()));
        while let Some(event) = self.client.poll() {
            if let Event::ConnectionLost { reason } = event {
                self.closed = Some(reason);
            }
        }
    }

    /// Closes the connection, which must be gone within its deadlines. `each` runs after every step.
    fn close(&mut self, mut each: impl FnMut(&mut Self)) {
        let deadline = self.now + self.connection.grace + Duration::from_secs(3);
        self.connection.close(self.now);
        while !self.connection.is_finished(self.now) {
            assert!(self.now < deadline, "the connection never ends");
            self.step(&mut Script(&[]));
            assert!(
                self.connection.timeout().is_some() || self.connection.is_finished(self.now),
                "no timer would end the connection"
            );
            each(self);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeded_runs_keep_the_rules_and_reach_every_path() {
        let (mut script, mut coverage) = ([0; 1500], super::Coverage::default());
        let seeds = drover_test_features::runs::run_length(100);
        for seed in 0..seeds as u32 {
            blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof()
                .fill(&mut script);
            println!("seed {seed}");
            super::delivery(&script, &mut coverage);
        }
        let counts = [
            coverage.restarts,
            coverage.on_control,
            coverage.on_streams,
            coverage.moves,
        ];
        assert!(counts.iter().all(|count| *count >= seeds / 5), "{counts:?}");
    }
}
