//! What Drover offers in its handshakes. Much of that comes from the defaults of quinn and rustls, so an update of either
//! can change it. If a test here fails after one, check the change against deployed clients before you accept it.

use super::peer::{Dialer, start};
use drover_transport::quic::quinn_proto::{self, DatagramEvent};
use drover_wire::quic::varint;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use rustls::{ClientConfig, ClientConnection, NamedGroup, RootCertStore, SupportedProtocolVersion};
use std::collections::BTreeMap;
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Instant;

/// The groups for the key exchange, in the order in which a client prefers them.
const GROUPS: [NamedGroup; 4] = [
    NamedGroup::X25519MLKEM768,
    NamedGroup::secp384r1,
    NamedGroup::X25519,
    NamedGroup::secp256r1,
];

/// The transport parameters that the relay sends to a new client, by their ids.
fn transport_parameters(dialer: &Dialer) -> BTreeMap<u64, Vec<u8>> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(dialer.address).unwrap();
    let tls = QuicClientConfig::try_from(dialer.tls.clone()).unwrap();
    let config = quinn_proto::ClientConfig::new(Arc::new(tls));
    let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), None, false, None);
    let now = Instant::now();
    let (_, mut client) = endpoint
        .connect(now, config, dialer.address, "localhost")
        .unwrap();

    let parameters = loop {
        if let Some(parameters) = client.crypto_session().transport_parameters().unwrap() {
            break parameters;
        }
        let mut buffer = Vec::new();
        while client.poll_transmit(now, 1, &mut buffer).is_some() {
            socket.send(&buffer).unwrap();
            buffer.clear();
        }
        let mut packet = [0; 2048];
        let length = socket.recv(&mut packet).unwrap();
        let event = endpoint.handle(
            now,
            dialer.address,
            None,
            None,
            packet[..length].into(),
            &mut buffer,
        );
        if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
            client.handle_event(event);
        }
    };

    // quinn shows the parameters only in their encoding.
    let mut encoded = Vec::new();
    parameters.write(&mut encoded);
    let mut rest = &encoded[..];
    let mut found = BTreeMap::new();
    while let Some((id, id_bytes)) = varint(rest) {
        let (length, length_bytes) = varint(&rest[id_bytes..]).unwrap();
        let (value, others) = rest[id_bytes + length_bytes..].split_at(length as usize);
        found.insert(id, value.to_vec());
        rest = others;
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_sends_these_transport_parameters() {
    let (_relay, dialer) = start(&[]).await;
    let mut parameters = transport_parameters(&dialer);

    // The two connection ids and the token for a stateless reset differ for each connection.
    for id in [0x00, 0x02, 0x0f] {
        assert!(parameters.remove(&id).is_some(), "{id}");
    }
    let grease_quic_bit = parameters.remove(&0x2ab2);
    assert_eq!(grease_quic_bit, Some(Vec::new()));

    // A parameter that is not listed has the default of RFC 9000.
    let numbers = parameters
        .iter()
        .map(|(id, value)| (*id, varint(value).unwrap().0));
    assert_eq!(
        Vec::from_iter(numbers),
        [
            (0x01, 310_000),     // max_idle_timeout
            (0x03, 1472),        // max_udp_payload_size
            (0x04, 8 << 20),     // initial_max_data
            (0x05, 2 << 20),     // initial_max_stream_data_bidi_local
            (0x06, 2 << 20),     // initial_max_stream_data_bidi_remote
            (0x07, 2 << 20),     // initial_max_stream_data_uni
            (0x08, 2),           // initial_max_streams_bidi
            (0x09, 3),           // initial_max_streams_uni
            (0x0e, 5),           // active_connection_id_limit
            (0x20, 65_535),      // max_datagram_frame_size
            (0xff04_de1b, 1000), // min_ack_delay
        ]
    );
}

/// Whether the relay answers a client that offers only this version and this group with a handshake.
fn takes(
    dialer: &Dialer,
    version: &'static SupportedProtocolVersion,
    group: &'static dyn SupportedKxGroup,
) -> bool {
    let provider = CryptoProvider {
        kx_groups: vec![group],
        ..aws_lc_rs::default_provider()
    };
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();

    // This client trusts nobody, so at best it gets as far as the relay's certificate.
    let error = handshake(dialer, config).unwrap_err();
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}

fn handshake(dialer: &Dialer, config: ClientConfig) -> std::io::Result<ClientConnection> {
    let mut client = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    client.complete_io(&mut TcpStream::connect(dialer.address)?)?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_takes_only_tls_1_3_and_these_groups() {
    let (_relay, dialer) = start(&[]).await;
    assert!(!takes(
        &dialer,
        &rustls::version::TLS12,
        aws_lc_rs::kx_group::X25519
    ));

    for &group in aws_lc_rs::ALL_KX_GROUPS {
        let is_taken = takes(&dialer, &rustls::version::TLS13, group);
        assert_eq!(is_taken, GROUPS.contains(&group.name()), "{group:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_takes_only_these_application_protocols() {
    let (_relay, mut dialer) = start(&[]).await;
    for (alpn, expected) in [
        ("http/1.1", (true, false)),
        ("h2", (false, false)),
        ("h3", (false, true)),
        ("weald-relay/1", (false, true)),
    ] {
        dialer.tls.alpn_protocols = vec![alpn.into()];
        let over_tcp = handshake(&dialer, dialer.tls.clone()).is_ok();
        let endpoint = dialer.endpoint();
        let over_quic = endpoint
            .connect(dialer.address, "localhost")
            .unwrap()
            .await
            .is_ok();
        assert_eq!((over_tcp, over_quic), expected, "{alpn}");
    }
}

/// The relay's own clients, for pushes and for the database, have the same provider and versions as the library.
#[tokio::test(flavor = "multi_thread")]
async fn the_library_offers_tls_1_3_and_1_2_with_these_groups_and_no_application_protocol() {
    let (relay, _) = start(&[]).await;
    let config = relay.endpoint().tls.unwrap().config();
    let mut client = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let mut sent = Vec::new();
    client.write_tls(&mut sent).unwrap();

    let mut acceptor = rustls::server::Acceptor::default();
    acceptor.read_tls(&mut &sent[..]).unwrap();
    let accepted = acceptor.accept().ok().flatten().unwrap();
    let hello = accepted.client_hello();
    assert_eq!(hello.named_groups(), Some(&GROUPS[..]));
    assert!(hello.alpn().is_none());

    // The first three suites are those of TLS 1.3. The last only says that TLS 1.2 will not be renegotiated.
    let suites = Vec::from_iter(hello.cipher_suites().iter().map(|suite| u16::from(*suite)));
    assert_eq!(
        suites,
        [
            0x1302, 0x1301, 0x1303, 0xc02c, 0xc02b, 0xcca9, 0xc030, 0xc02f, 0xcca8, 0x00ff
        ]
    );
}
