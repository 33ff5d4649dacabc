//! The limits on sockets that connect and never upgrade. It has its own process, because the limit on open files applies
//! to the whole process.

#![expect(clippy::unwrap_used)]

use drover_engine::Config;
use drover_storage::embedded::Embedded;
use drover_test_features::http::{self, Answer};
use drover_test_features::wait::Wait;
use drover_transport::{Bound, Io, PublicListener, Relay, RelayOptions, Snapshot};
use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use std::assert_matches;
use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// `DROVER_IO` selects the driver, as it does for the relay.
fn io() -> Io {
    std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap())
}

struct Served {
    relay: Relay,
    _dir: tempfile::TempDir,
}

impl Served {
    /// A relay that was created under a limit of `open_files`.
    fn new(open_files: Option<u64>, max_connections: u64, trusted_proxy_hops: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Embedded::open(&dir.path().join("store")).unwrap();
        let engine = Config {
            shards: 2,
            handshake_timeout_ms: 600_000,
            ..Config::default()
        };
        let mut options = RelayOptions::new(Arc::new(store), Arc::default(), engine);
        options.io = io();
        options.turn_us_max = 0;
        options.max_connections = Some(max_connections);
        options.trusted_proxy_hops = trusted_proxy_hops;
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = open_files.or(limit.maximum);
        setrlimit(Resource::Nofile, limit).unwrap();
        let mut bound = Bound::new(options).unwrap();
        bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
        // The clients are in this process too.
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).unwrap();
        Self {
            relay: bound.start().unwrap(),
            _dir: dir,
        }
    }

    /// A connection from `127.0.0.<from>`.
    fn connect(&self, from: u8) -> TcpStream {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from(([127, 0, 0, from], 0)).into())
            .unwrap();
        socket.connect(&self.relay.local_addr().into()).unwrap();
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream
    }

    fn connect_many(&self, from: u8, count: usize) -> Vec<TcpStream> {
        (0..count).map(|_| self.connect(from)).collect()
    }

    /// Whether a new connection from that address gets a response, instead of being closed.
    fn answers(&self, from: u8) -> bool {
        let mut stream = self.connect(from);
        let _ = stream.write_all(&http::request("relay", "GET /healthz", "", ""));
        match Answer::read(stream) {
            Ok(answer) => answer.status == 200,
            Err(error) => {
                assert_matches!(
                    error.kind(),
                    ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
                );
                false
            }
        }
    }

    fn upgrade(&self, from: u8) -> tungstenite::WebSocket<TcpStream> {
        tungstenite::client("ws://localhost/relay", self.connect(from))
            .unwrap()
            .0
    }

    /// Waits until the metrics satisfy `what`; fails after ten seconds.
    fn until(&self, what: impl Fn(&Snapshot) -> bool) {
        Wait::USUAL
            .at_most_s(10)
            .every_ms(5)
            .until(|| match self.relay.metrics() {
                snapshot if what(&snapshot) => Ok(()),
                snapshot => Err(Box::new(snapshot)),
            });
    }
}

fn an_address_is_turned_away_beyond_its_share() {
    let served = Served::new(None, 1_000, 0);
    // Upgraded connections do not count as half-open.
    let upgraded: Vec<_> = (0..80).map(|_| served.upgrade(1)).collect();
    let mut idle = served.connect_many(1, 256);
    served.until(|m| m.sockets == 336);
    for _ in 0..3 {
        assert!(!served.answers(1));
    }
    assert_eq!(served.relay.metrics().accept_half_open, 3);
    assert!(served.answers(2), "another address has its own share");

    served.until(|m| m.sockets == 336);
    idle.pop();
    served.until(|m| m.sockets == 335);
    assert!(served.answers(1));
    served.until(|m| m.sockets == 335);

    // Three more full shares use up all permits.
    let others: Vec<_> = [(1, 1), (2, 256), (3, 256), (4, 256)]
        .into_iter()
        .flat_map(|(from, count)| served.connect_many(from, count))
        .collect();
    served.until(|m| m.sockets == 80 + 1_024);
    assert!(!served.answers(5));
    drop(others);
    served.until(|m| m.sockets == 335);
    assert!(served.answers(5));
    assert_eq!(served.relay.metrics().accept_descriptor_limit, 0);
    drop((upgraded, idle));
}

fn a_trusted_proxy_has_no_share_but_the_places_are_bounded() {
    let served = Served::new(None, 1_000, 1);
    let idle = served.connect_many(1, 1_024);
    served.until(|m| m.sockets == 1_024);
    assert!(!served.answers(1));
    assert_eq!(served.relay.metrics().accept_half_open, 1);
    drop(idle);
    served.until(|m| m.sockets == 0);
    assert!(served.answers(1));
}

fn descriptors_of_the_store_are_not_given_to_sockets() {
    // With so low a limit, half of it is reserved.
    let served = Served::new(Some(100), 1_000, 0);
    let upgraded: Vec<_> = (0..20).map(|_| served.upgrade(1)).collect();
    let idle = served.connect_many(1, 30);
    served.until(|m| m.sockets == 50);
    for from in [1, 2] {
        assert!(!served.answers(from));
    }
    let m = served.relay.metrics();
    assert_eq!((m.accept_descriptor_limit, m.accept_half_open), (2, 0));
    drop(upgraded);
    served.until(|m| m.sockets == 30);
    assert!(served.answers(2));
    drop(idle);
}

#[test]
fn half_open_sockets_do_not_lock_out_other_clients() {
    an_address_is_turned_away_beyond_its_share();
    a_trusted_proxy_has_no_share_but_the_places_are_bounded();
    descriptors_of_the_store_are_not_given_to_sockets();
}
