//! The transport and the real engine together, over real sockets.

use drover_client::Identity;
use drover_engine::weald::bootstrap::{Banner, mint};
use drover_engine::{Config, Directory};
use drover_media::time::WallTime;
use drover_storage::control::Outcome;
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, RealmId, Store};
use drover_test_features::wait::Wait;
use drover_test_support::login;
use drover_transport::{Bound, Io, PublicListener, Relay, RelayOptions, TlsSource};
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tempfile::TempDir;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::{Message, WebSocket};

/// `DROVER_IO` selects the driver, as it does for the relay.
fn io() -> Io {
    std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap())
}

struct Served {
    relay: Relay,
    banner: Banner,
    dir: TempDir,
}

fn serve(shards: usize, tls: bool, change: impl FnOnce(&mut Config)) -> Served {
    let dir = tempfile::tempdir().unwrap();
    let store = Embedded::open(&dir.path().join("store")).unwrap();
    let realm = RealmId("ws:localhost".into());
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let minted = mint(&realm, WallTime::from_ms(now.as_millis() as u64), true).unwrap();
    let banner = minted.banner.clone();
    let (done, committed) = mpsc::channel();
    store.commit(
        Partition::main(realm),
        Generation::FIRST,
        minted.into_batch(),
        Box::new(move |outcome| done.send(outcome).unwrap()),
    );
    assert_matches!(committed.recv().unwrap(), Ok(Outcome::Applied));
    let mut engine = Config {
        shards,
        ..Config::default()
    };
    change(&mut engine);
    let directory = Arc::new(Directory::load(&store).unwrap());
    let mut options = RelayOptions::new(Arc::new(store), directory, engine);
    options.io = io();
    options.max_connections = Some(256);
    if tls {
        options.tls = TlsSource::Dev {
            dir: dir.path().into(),
        };
    }
    let mut bound = Bound::new(options).unwrap();
    bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
    Served {
        relay: bound.start().unwrap(),
        banner,
        dir,
    }
}

impl Served {
    fn tcp(&self) -> TcpStream {
        let tcp = TcpStream::connect(self.relay.local_addr()).unwrap();
        tcp.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        tcp
    }

    fn plain(&self) -> WebSocket<TcpStream> {
        tungstenite::client("ws://localhost/relay", self.tcp()).unwrap().0
    }

    fn sealed(&self) -> WebSocket<StreamOwned<ClientConnection, TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(self.dir.path().join("dev-cert.pem")).unwrap())
            .unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("localhost").unwrap();
        let tls = ClientConnection::new(Arc::new(config), name).unwrap();
        tungstenite::client("wss://localhost/relay", StreamOwned::new(tls, self.tcp()))
            .unwrap()
            .0
    }

    /// Takes the founder's reservation on the bootstrap invite.
    fn reserve(&self, device: &Identity) {
        let mut client = self.plain();
        let body = join::Request::Reserve {
            token: &self.banner.token.0,
            code: &self.banner.code,
            nonce: &[1; 16],
            device: &device.public().0,
        }
        .encode();
        client.send(message(&Frame::Join { body: &body })).unwrap();
        let answer = client.read().unwrap().into_data();
        let Ok(Frame::Join { body }) = Frame::decode(&answer) else {
            panic!("{answer:?}")
        };
        assert_matches!(
            join::Response::decode(0, body),
            Some(join::Response::Reserved { .. })
        );
    }
}

fn message(frame: &Frame<'_>) -> Message {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    Message::binary(bytes)
}

fn connect_frame() -> Message {
    Message::binary(login::connect(&[GroupId([9; 32])]))
}

fn error(client: &mut WebSocket<impl Read + Write>) -> Code {
    let bytes = client.read().unwrap().into_data();
    match Frame::decode(&bytes) {
        Ok(Frame::Error { code, .. }) => code,
        other => panic!("{other:?}"),
    }
}

/// Authenticates, with more requests pipelined after AUTH, and expects every response in order.
fn talk<S: Read + Write>(client: &mut WebSocket<S>, device: &Identity, token: &[u8]) {
    client.send(connect_frame()).unwrap();
    let ack = client.read().unwrap().into_data();
    assert_matches!(Frame::decode(&ack), Ok(Frame::ConnectAck { .. }));
    let challenge = client.read().unwrap().into_data();
    client
        .write(Message::binary(login::auth(device, &challenge)))
        .unwrap();
    let body = join::Request::Record { token }.encode();
    for _ in 0..5 {
        client.write(message(&Frame::Join { body: &body })).unwrap();
    }
    client.write(Message::Ping("still here".into())).unwrap();
    client.flush().unwrap();
    let (mut acked, mut records, mut pongs) = (false, 0, 0);
    while records < 5 || pongs < 1 {
        match client.read().unwrap() {
            Message::Binary(bytes) => match Frame::decode(&bytes).unwrap() {
                Frame::AuthAck { .. } => acked = true,
                Frame::Join { .. } => {
                    assert!(acked, "an answer before AUTH_ACK");
                    records += 1;
                }
                other => panic!("{other:?}"),
            },
            Message::Pong(payload) => {
                assert_eq!(payload, b"still here"[..]);
                pongs += 1;
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_connection_migrates_with_its_buffered_input() {
    let served = serve(4, false, |_| {});
    let device = Identity::from_seed(&[3; 32]);
    served.reserve(&device);
    let mut clients: Vec<_> = (0..16).map(|_| served.plain()).collect();
    for client in &mut clients {
        talk(client, &device, &served.banner.token.0);
    }
    let m = served.relay.metrics();
    assert!(m.migrated > 0 && m.migrated < 17, "{}", m.migrated);
    // The connection that made the reservation has closed.
    WAIT.until(|| served.relay.metrics().connections == 16);
    drop(clients);
    WAIT.until(|| served.relay.metrics().sockets == 0 && served.relay.metrics().connections == 0);
}

#[test]
fn a_tls_connection_migrates() {
    let served = serve(4, true, |_| {});
    let device = Identity::from_seed(&[3; 32]);
    {
        let mut client = served.sealed();
        let body = join::Request::Reserve {
            token: &served.banner.token.0,
            code: &served.banner.code,
            nonce: &[1; 16],
            device: &device.public().0,
        }
        .encode();
        client.send(message(&Frame::Join { body: &body })).unwrap();
        client.read().unwrap();
    }
    let mut clients: Vec<_> = (0..16).map(|_| served.sealed()).collect();
    for client in &mut clients {
        talk(client, &device, &served.banner.token.0);
    }
    assert!(served.relay.metrics().migrated > 0);
}

/// Shorter than the default deadlines, so that none of those can be what ends a connection.
const WAIT: Wait = Wait::USUAL.at_most_s(10).every_ms(5);

/// The handshake deadline ends a connection with an ERROR, then a close frame without status.
#[test]
fn silence_before_authentication_ends_with_an_error() {
    let served = serve(2, false, |config| config.handshake_timeout_ms = 4_000);
    let mut silent = served.plain();
    let mut halfway = served.plain();
    halfway.send(connect_frame()).unwrap();
    halfway.read().unwrap();
    halfway.read().unwrap();
    for client in [&mut silent, &mut halfway] {
        assert_eq!(error(client), Code::RateLimited);
        assert_eq!(client.read().unwrap(), Message::Close(None));
    }
    WAIT.until(|| served.relay.metrics().sockets == 0);
    assert_eq!(served.relay.metrics().closed[1], 2);
}

#[test]
fn text_is_refused_and_closed() {
    let served = serve(1, false, |_| {});
    let mut client = served.plain();
    client.send(Message::text("hello")).unwrap();
    assert_eq!(error(&mut client), Code::MalformedHeader);
    assert_eq!(client.read().unwrap(), Message::Close(None));
    assert_matches!(client.read(), Err(tungstenite::Error::ConnectionClosed));
}

/// A client that half-closes right after a request still gets the response, and then the close frame.
#[test]
fn a_request_before_a_half_close_is_answered() {
    let served = serve(2, false, |_| {});
    let mut client = served.plain();
    let token = served.banner.token.0;
    let body = join::Request::Record { token: &token }.encode();
    client.send(message(&Frame::Join { body: &body })).unwrap();
    client.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    let answer = client.read().unwrap().into_data();
    assert_matches!(Frame::decode(&answer), Ok(Frame::Join { .. }));
    assert_eq!(client.read().unwrap(), Message::Close(None));
    WAIT.until(|| served.relay.metrics().sockets == 0);
}

/// Shutdown is announced with an ERROR and a close frame with status 1012.
#[test]
fn shutdown_is_announced() {
    let served = serve(3, false, |_| {});
    let device = Identity::from_seed(&[3; 32]);
    served.reserve(&device);
    let mut clients: Vec<_> = (0..6).map(|_| served.plain()).collect();
    for client in &mut clients {
        talk(client, &device, &served.banner.token.0);
    }
    let mut fresh = served.plain();
    let relay = served.relay;
    // The deadline is a day away: draining must finish without it.
    let stopper = std::thread::spawn(move || relay.drain(Duration::from_secs(86_400)));
    for client in clients.iter_mut().chain([&mut fresh]) {
        assert_eq!(error(client), Code::Failover);
        match client.read().unwrap() {
            Message::Close(Some(close)) => assert_eq!(close.code, CloseCode::Restart),
            other => panic!("{other:?}"),
        }
        assert_matches!(client.read(), Err(tungstenite::Error::ConnectionClosed));
    }
    drop((clients, fresh));
    stopper.join().unwrap();
}
