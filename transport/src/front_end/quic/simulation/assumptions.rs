//! Checks those assumptions in the table of `quinn_internals` that no scenario would clearly show to be broken.

use super::super::quinn_internals::fence::{Fence, fenced};
use super::super::quinn_internals::hooks::{Observed, observe, with_window_max, without_window};
use super::super::quinn_internals::pacing::ACK_DELAY_MAX;
use super::super::quinn_internals::packet_keys::aes_128_gcm;
use super::super::quinn_internals::qvis::Corrector;
use super::super::quinn_internals::round_trip::Acknowledgement;
use super::super::quinn_internals::stand_in::stand_in;
use super::*;
use drover_wire::quic::ALPN;
use quinn_proto::crypto::ServerConfig as _;
use quinn_proto::crypto::rustls::QuicServerConfig;
use quinn_proto::{ConnectionEvent, ConnectionId, Dir, QlogConfig, Side};
use serde_json::Value;

/// A server's TLS configuration with the relay's own packet keys.
fn relay_tls() -> rustls::ServerConfig {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites = vec![aes_128_gcm()];
    rustls::ServerConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![IDENTITY.0.clone()], IDENTITY.1.clone_key())
        .unwrap()
}

/// An open connection on which nothing is in flight or due.
fn quiet_pair() -> Pair {
    let mut pair = Pair::start(ALPN, TransportConfig::default(), &relay_tls());
    pair.run_undisturbed(100);
    assert!(pair.inputs.contains(&Input::Connected));
    pair
}

/// Has the relay write so many bytes to a new stream.
fn write(pair: &mut Pair, bytes: usize) {
    let stream = pair.connection.quic.streams().open(Dir::Uni).unwrap();
    assert_eq!(
        pair.connection.quic.send_stream(stream).write(&vec![1; bytes]),
        Ok(bytes)
    );
}

/// What came of asking quinn-proto for a packet, and whether it consulted the window.
#[derive(Debug, PartialEq)]
enum Polled {
    Idle,
    Blocked,
    SentWithinWindow,
    SentIgnoringWindow,
}

/// Asks the relay's end for one packet, which is then lost.
fn poll(pair: &mut Pair, window_max: u64) -> Polled {
    let build = || pair.connection.quic.poll_transmit(pair.now, 1, &mut Vec::new());
    let (transmit, seen) = observe(|| with_window_max(window_max, build));
    match transmit {
        None if seen.has_asked_window => Polled::Blocked,
        None => Polled::Idle,
        Some(_) if seen.has_asked_window => Polled::SentWithinWindow,
        Some(_) => Polled::SentIgnoringWindow,
    }
}

/// Gives the client's next packet to `endpoint`, which must know its connection id.
fn route(client: &mut Connection, endpoint: &mut Endpoint, now: Instant) -> ConnectionEvent {
    let mut packet = Vec::new();
    assert!(client.poll_transmit(now, 1, &mut packet).is_some());
    match endpoint.handle(now, ADDRESS, None, None, packet[..].into(), &mut Vec::new()) {
        Some(DatagramEvent::ConnectionEvent(_, event)) => event,
        _ => panic!("the packet has an id of another endpoint"),
    }
}

/// Has the relay's end receive the client's next packet.
fn receive(pair: &mut Pair) -> Observed {
    let event = route(&mut pair.client, &mut pair.endpoints[SERVER], pair.now);
    let ((), seen) = observe(|| pair.connection.quic.handle_event(event));
    seen
}

#[test]
fn the_window_is_consulted_only_while_data_waits() {
    let pair = &mut quiet_pair();
    assert_eq!(poll(pair, u64::MAX), Polled::Idle);

    write(pair, 10);
    assert_eq!(poll(pair, u64::MAX), Polled::SentWithinWindow);
    assert_eq!(poll(pair, u64::MAX), Polled::Idle);

    pair.connection
        .quic
        .datagrams()
        .send("frame".into(), true)
        .unwrap();
    assert_eq!(poll(pair, u64::MAX), Polled::SentWithinWindow);
    assert_eq!(poll(pair, u64::MAX), Polled::Idle);
}

#[test]
fn data_leaves_only_if_the_window_has_room_for_a_full_packet() {
    let pair = &mut quiet_pair();
    let mtu = u64::from(pair.connection.quic.current_mtu());

    write(pair, 10);
    assert_eq!(poll(pair, mtu - 100), Polled::Blocked);
    assert_eq!(poll(pair, mtu + 100), Polled::SentWithinWindow);
}

#[test]
fn two_loss_probes_leave_without_consulting_the_window() {
    let pair = &mut quiet_pair();
    write(pair, 10_000);
    assert_eq!(poll(pair, u64::MAX), Polled::SentWithinWindow);

    pair.now += Duration::from_millis(500);
    pair.connection.quic.handle_timeout(pair.now);
    assert_eq!(poll(pair, 0), Polled::SentIgnoringWindow);
    assert_eq!(poll(pair, 0), Polled::SentIgnoringWindow);
    assert_eq!(poll(pair, 0), Polled::Blocked);
}

#[test]
fn the_controller_hears_of_new_acknowledgements_at_once() {
    let pair = &mut quiet_pair();
    let sent = pair.now;
    pair.connection.quic.ping();
    pair.run_undisturbed(1);

    pair.now += 2 * ACK_DELAY_MAX;
    pair.client.handle_timeout(pair.now);
    let seen = receive(pair);
    assert!(seen.has_acknowledged);
    let packet = seen.acknowledged.unwrap();
    assert_eq!((packet.sent, packet.at), (sent, pair.now));

    pair.client.ping();
    let seen = receive(pair);
    assert!(!seen.has_acknowledged && seen.acknowledged.is_none());
}

#[test]
fn the_smoothed_round_trip_gives_away_a_sample_without_the_peers_delay() {
    let pair = &mut quiet_pair();
    pair.connection.quic.ping();
    pair.run_undisturbed(1);

    // The client delays its acknowledgement, which then takes longer than usual on the way back.
    let way_back = 3 * STEP;
    pair.now += ACK_DELAY_MAX;
    pair.client.handle_timeout(pair.now);
    let mut packet = Vec::new();
    assert!(pair.client.poll_transmit(pair.now, 1, &mut packet).is_some());
    let arrival = pair.endpoints[SERVER].handle(
        pair.now + way_back,
        ADDRESS,
        None,
        None,
        packet[..].into(),
        &mut packet,
    );
    let Some(DatagramEvent::ConnectionEvent(_, event)) = arrival else {
        panic!("the packet has an id of another endpoint");
    };

    let quic = &mut pair.connection.quic;
    let before = quic.rtt();
    let ((), seen) = observe(|| quic.handle_event(event));
    let round_trip = Acknowledgement::of(seen, before, quic.rtt()).unwrap().round_trip;
    assert!(
        round_trip.abs_diff(STEP + way_back) < Duration::from_micros(100),
        "{round_trip:?}"
    );
}

#[test]
fn an_acknowledgement_waits_for_the_announced_delay_and_not_for_the_window() {
    let pair = &mut quiet_pair();
    let mut longest_wait = Duration::ZERO;

    // The client skips a packet number now and then, and the packet after such a gap is acknowledged at once.
    for _ in 0..3 {
        pair.client.ping();
        receive(pair);
        let received_at = pair.now;
        while poll(pair, 0) != Polled::SentIgnoringWindow {
            assert!(pair.now < received_at + ACK_DELAY_MAX);
            pair.now += Duration::from_millis(1);
            pair.connection.quic.handle_timeout(pair.now);
        }
        longest_wait = longest_wait.max(pair.now - received_at);
    }
    assert_eq!(longest_wait, ACK_DELAY_MAX);
}

#[test]
fn without_a_window_nothing_is_paced() {
    let pair = &mut quiet_pair();
    write(pair, 500_000);

    // The largest burst that quinn-proto's pacer allows is 256 packets.
    for _ in 0..300 {
        assert_eq!(without_window(|| poll(pair, 0)), Polled::SentIgnoringWindow);
    }
    assert_eq!(poll(pair, u64::MAX), Polled::Blocked);
}

#[test]
fn a_client_changes_to_the_ids_of_a_stand_in_at_once() {
    let pair = &mut quiet_pair();
    let mut owner = Endpoint::new(Arc::default(), None, false, None);
    let handle = stand_in(
        &mut owner,
        port::crypto(&pair.connection.config, &TLS.0),
        pair.now,
    )
    .unwrap();
    while let Some(request) = pair.connection.quic.poll_endpoint_events() {
        if let Some(ids) = owner.handle_event(handle, request) {
            pair.connection.handle(ids);
        }
    }

    // Frames of several other kinds share the packet with the new ids.
    write(pair, 2000);
    let quic = &mut pair.connection.quic;
    quic.ping();
    quic.datagrams().send("frame".into(), true).unwrap();
    let stream = quic.streams().open(Dir::Uni).unwrap();
    quic.send_stream(stream).reset(0_u32.into()).unwrap();
    pair.run_undisturbed(1);

    pair.client.ping();
    pair.connection
        .handle(route(&mut pair.client, &mut owner, pair.now));
    assert_eq!(pair.connection.quic.stats().frame_rx.retire_connection_id, 1);
    assert!(!pair.connection.quic.is_closed());
}

#[test]
fn padding_never_reaches_the_frame_parser() {
    const PING: u8 = 1;
    const QUIC_VERSION: u32 = 1;
    let id = ConnectionId::new(&[7; 8]);

    let suite = aes_128_gcm().tls13().unwrap().quic_suite().unwrap();
    let client_keys = suite.keys(&id, rustls::Side::Client, rustls::quic::Version::V1);
    let mut payload = BytesMut::from(&[PING, 0, 0, 0][..]);
    let tag = client_keys.local.packet.encrypt_in_place(0, &[], &mut payload);
    payload.extend_from_slice(tag.unwrap().as_ref());

    let server = QuicServerConfig::try_from(relay_tls()).unwrap();
    let server_keys = server.initial_keys(QUIC_VERSION, &id).unwrap();
    server_keys.packet.remote.decrypt(0, &[], &mut payload).unwrap();
    assert_eq!(payload[..], [PING]);
}

#[test]
fn a_chunk_is_dropped_when_it_is_acknowledged() {
    let pair = &mut quiet_pair();
    let fence = Fence::default();
    let chunk = fenced(vec![1; 10], vec![fence.clone()]);
    let stream = pair.connection.quic.streams().open(Dir::Uni).unwrap();
    pair.connection
        .quic
        .send_stream(stream)
        .write_chunks(&mut [chunk])
        .unwrap();

    pair.drops = Box::new(|_| true);
    pair.run_undisturbed(20);
    assert_eq!(Arc::strong_count(&fence), 2);

    pair.drops = Box::new(|_| false);
    pair.run_undisturbed(200);
    assert_eq!(Arc::strong_count(&fence), 1);
}

#[test]
fn a_corrected_trace_has_sizes_and_milliseconds() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut qlog = QlogConfig::default();
    qlog.writer(Box::new(file.reopen().unwrap()));
    let mut transport = TransportConfig::default();
    transport.qlog_stream(qlog.into_stream());
    let client = Pair::connect(ALPN, transport).client;
    let stats = client.stats();

    // The last record is the one that `Trace::received` would add.
    let trace = std::fs::read_to_string(file.path()).unwrap();
    let trace = format!("{trace}\x1e{}\n", stats.udp_rx.bytes);
    let trace = Corrector::new(Side::Client, 0).correct(trace.as_bytes());
    let records = trace.split(|byte| *byte == 0x1e).skip(1);
    let records: Vec<Value> = records
        .map(|record| serde_json::from_slice(record).unwrap())
        .collect();

    let bytes_of = |name: &str| -> Option<u64> {
        let events = records.iter().filter(|record| record["name"] == name);
        events.map(|event| event["data"]["raw"]["length"].as_u64()).sum()
    };
    assert_eq!(bytes_of("transport:packet_sent"), Some(stats.udp_tx.bytes));
    assert_eq!(bytes_of("transport:packet_received"), Some(stats.udp_rx.bytes));

    let min_rtt = records
        .iter()
        .rev()
        .find_map(|record| record["data"]["min_rtt"].as_f64());
    assert_eq!(min_rtt, Some(client.min_rtt().as_millis() as f64));
}

#[test]
fn the_statistics_leave_out_the_first_datagram() {
    let mut pair = Pair::start(ALPN, TransportConfig::default(), &TLS.0);
    let first_bytes = pair.client.stats().udp_tx.bytes;
    pair.run_undisturbed(10);

    let counted_bytes = pair.connection.quic.stats().udp_rx.bytes;
    assert_eq!(first_bytes + counted_bytes, pair.client.stats().udp_tx.bytes);
}
