//! The shard loop over TLS: whole sessions, concurrent handshakes and alerts.

use super::*;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::assert_matches;

type TlsClient = WebSocket<StreamOwned<ClientConnection, TcpStream>>;

/// Accepts the one certificate it is given.
#[derive(Debug)]
struct Pinned(CertificateDer<'static>);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        assert_eq!(leaf.as_ref(), self.0.as_ref());
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        unreachable!("TLS 1.3 only")
    }
    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn served() -> Served {
    Served::with(|config, dir| {
        config.tls = TlsSource::Dev {
            dir: dir.path().into(),
        }
    })
}

fn connection(served: &Served, versions: &[&'static rustls::SupportedProtocolVersion]) -> ClientConnection {
    offering(served, versions, &["h2", "http/1.1"])
}

fn offering(
    served: &Served,
    versions: &[&'static rustls::SupportedProtocolVersion],
    alpn: &[&str],
) -> ClientConnection {
    let cert = CertificateDer::from_pem_file(served.dir.path().join("dev-cert.pem")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinned(cert)))
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap()
}

fn client(served: &Served) -> TlsClient {
    let tcp = TcpStream::connect(served.address).unwrap();
    tcp.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let stream = StreamOwned::new(connection(served, &[&rustls::version::TLS13]), tcp);
    tungstenite::client("wss://localhost/relay", stream).unwrap().0
}

#[test]
fn everything_works_over_tls() {
    let served = served();
    let mut client = client(&served);
    {
        let tls = &client.get_ref().conn;
        assert_eq!(tls.alpn_protocol(), Some(&b"http/1.1"[..]));
        let suite = tls.negotiated_cipher_suite().unwrap().suite();
        assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        let group = tls.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(group, rustls::NamedGroup::X25519MLKEM768);
    }
    for size in [0, 1, 20_000, 1_056_768] {
        client.send(Message::binary(vec![b'x'; size])).unwrap();
        assert_eq!(client.read().unwrap().into_data(), vec![b'x'; size]);
    }
    for n in 0..20 {
        client.write(Message::binary("pause")).unwrap();
        client
            .write(Message::binary(format!("after {n}").into_bytes()))
            .unwrap();
    }
    client.send(Message::binary(vec![b'y'; 400_000])).unwrap();
    for n in 0..20 {
        assert_eq!(client.read().unwrap().into_data(), b"stored"[..]);
        assert_eq!(
            client.read().unwrap().into_data(),
            format!("after {n}").as_bytes()
        );
    }
    assert_eq!(client.read().unwrap().into_data().len(), 400_000);
    client.get_mut().conn.refresh_traffic_keys().unwrap();
    client.send(Message::binary("flood 3000")).unwrap();
    for _ in 0..3_000 {
        assert_eq!(client.read().unwrap().into_data().len(), 10_000);
    }
    client.send(Message::binary("close")).unwrap();
    assert_eq!(client.read().unwrap().into_data(), b"bye"[..]);
    assert_eq!(client.read().unwrap(), Message::Close(None));
    assert_matches!(client.read(), Err(tungstenite::Error::ConnectionClosed));
    drop(client);
    assert_eq!(served.until(|m| m.sockets == 0).tls_handshakes, 1);
}

/// A handshake is the most expensive work that an unauthenticated peer can cause. Many at once are spread over turns, and
/// all succeed.
#[test]
fn a_burst_of_handshakes_is_deferred() {
    const COUNT: usize = 128;
    let served = served();
    let mut fresh: Vec<_> = (0..COUNT)
        .map(|_| {
            let mut hello = Vec::new();
            let mut connection = connection(&served, &[&rustls::version::TLS13]);
            connection.write_tls(&mut hello).unwrap();
            let tcp = TcpStream::connect(served.address).unwrap();
            tcp.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            (connection, tcp, hello)
        })
        .collect();
    served.until(|m| m.sockets == COUNT as u64);
    for (_, tcp, hello) in &mut fresh {
        tcp.write_all(hello).unwrap();
    }
    for (connection, tcp, _) in fresh {
        let stream = StreamOwned::new(connection, tcp);
        tungstenite::client("wss://localhost/relay", stream).unwrap();
    }
    let m = served.until(|m| m.sockets == 0);
    assert_eq!((m.tls_handshakes, m.upgraded), (COUNT as u64, COUNT as u64));
    assert!(m.deferred_fresh > 0);
}

#[test]
fn tls_1_2_is_refused_with_an_alert() {
    let served = served();
    let mut tcp = TcpStream::connect(served.address).unwrap();
    let error = connection(&served, &[&rustls::version::TLS12])
        .complete_io(&mut tcp)
        .unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
}

#[test]
fn plain_text_is_refused_with_an_alert() {
    let served = served();
    let mut tcp = TcpStream::connect(served.address).unwrap();
    tcp.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    let _ = tcp.read_to_end(&mut answer);
    assert_eq!(answer.first(), Some(&21));
    assert_eq!(served.until(|m| m.sockets == 0).tls_failures, 1);
}

/// A client that leaves Nagle's algorithm on must not wait for a delayed ACK between its handshake and its request.
#[test]
fn the_handshake_costs_no_delayed_ack() {
    let served = served();
    let took = |nodelay: bool| {
        let tcp = TcpStream::connect(served.address).unwrap();
        tcp.set_nodelay(nodelay).unwrap();
        let began = Instant::now();
        let stream = StreamOwned::new(connection(&served, &[&rustls::version::TLS13]), tcp);
        tungstenite::client("wss://localhost/relay", stream).unwrap();
        began.elapsed()
    };

    // A delayed ACK would add 40 ms to every try, whereas a busy machine slows only some.
    let without_nagle = (0..9).map(|_| took(true)).min().unwrap();
    Wait::USUAL.until(|| took(false) < without_nagle + Duration::from_millis(25));
}

#[test]
fn a_client_without_http_1_1_gets_the_matching_alert() {
    let served = served();
    let mut tcp = TcpStream::connect(served.address).unwrap();
    let error = offering(&served, &[&rustls::version::TLS13], &["h2"])
        .complete_io(&mut tcp)
        .unwrap_err();
    assert!(error.to_string().contains("NoApplicationProtocol"), "{error}");
}
