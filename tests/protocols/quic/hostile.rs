//! Misbehaving clients, each with a bound on the memory it may cost. `--nocapture` prints the figures.

use crate::quic::peer::*;
use drover_test_support::faults::until;
use drover_test_support::memory::{Gauge, bound};
use drover_wire::quic::{Features, put_varint};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::FRAME_BYTES_MAX;

/// A fresh process: memory freed after the founding would hide what a client costs.
async fn start(settings: &[(&str, &str)]) -> (drover_test_support::relay::Relay, Dialer) {
    let (mut relay, dialer) = crate::quic::peer::start(settings).await;
    relay.kill_and_restart();
    (relay, dialer)
}

/// Each ends the connection, and what the peer goes on to send is not kept.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_frames_and_forbidden_streams_close_with_1() {
    let (relay, dialer) = start(&[]).await;
    let (gauge, flood) = (Gauge::start(&relay), vec![0; 4 << 20]);
    for length in [FRAME_BYTES_MAX as u64 + 1, 1 << 61].repeat(5) {
        let (mut peer, mut prefix) = (dialer.session(Features::ALL).await, Vec::new());
        put_varint(length, &mut prefix);
        peer.write(&prefix).await;
        let _ = soon(peer.writer.write_all(&flood)).await;
        peer.fails_with(Code::EnvelopeTooLarge).await;
    }
    for is_uni in [true, false].repeat(5) {
        let mut peer = dialer.session(Features::ALL).await;
        let mut stream = if is_uni {
            peer.quic.open_uni().await.unwrap()
        } else {
            peer.quic.open_bi().await.unwrap().0
        };
        assert!(soon(stream.write_all(&flood)).await.is_err());
        peer.fails_with(Code::MalformedHeader).await;
    }
    gauge.judge(&bound("QUIC violations", 16), "20 peers, 4 MiB each");
}

/// 48 MiB are published to a peer that reads nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_credit_is_downgraded() {
    let unlimited = [
        "WEALD_RELAY_SEND_BYTES_PER_MINUTE",
        "WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE",
        "WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE",
    ];
    let (relay, dialer) = start(&unlimited.map(|name| (name, "1000000000"))).await;
    let (mut writer, mut stuck) = (
        dialer.session(Features::NONE).await,
        dialer.narrow().session(Features::ALL).await,
    );
    let mut old = stuck.follow(A, 0).await;
    let gauge = Gauge::start(&relay);
    for _ in 0..192 {
        writer.put(A, 1, 256 << 10).await;
    }
    gauge.judge(&bound("QUIC without credit", 32), "48 MiB published");
    assert!(soon(old.stream.received_reset()).await.unwrap().is_some());
    stuck.sync().await;
    stuck.group(A, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_datagrams_is_not_kept() {
    let (relay, dialer) = start(&[]).await;
    let (flooder, mut other) = (
        dialer.caller(Features::ALL).await,
        dialer.caller(Features::ALL).await,
    );
    let (gauge, frame) = (Gauge::start(&relay), bytes::Bytes::from(media(0, 1, 1000)));
    for _ in 0..40 {
        for _ in 0..1000 {
            soon(flooder.quic.send_datagram_wait(frame.clone()))
                .await
                .unwrap();
        }
        other.sync().await;
    }
    gauge.judge(&bound("QUIC datagram flood", 16), "40 MB of MEDIA");
    assert!(count(&relay, "received_bytes") > 20_000_000);
}

/// Handshakes that never finish: first Retry, then refusal at the source's limit, and no TLS work beyond it.
#[tokio::test(flavor = "multi_thread")]
async fn unfinished_handshakes_are_limited() {
    let (relay, dialer) = start(&[("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "600000")]).await;
    let (gauge, path, endpoint) = (
        Gauge::start(&relay),
        Proxy::start(dialer.address).await,
        dialer.endpoint(),
    );
    // Of the relay's packets only Retry gets through.
    path.filter(|is_up, packet| is_up || packet[0] & 0xb0 == 0xb0);
    let mut attempts = Vec::new();
    while attempts.len() < 288 {
        attempts.extend((0..16).map(|_| endpoint.connect(path.address, "localhost").unwrap()));
        let judged = || count(&relay, "handshakes") + count(&relay, "handshakes_refused");
        until("they are started or refused", || {
            judged() >= attempts.len() as u64
        })
        .await;
    }
    assert_eq!(count(&relay, "handshakes"), 256);
    assert!(count(&relay, "retries") >= 288 - 65);
    dialer.at(2).session(Features::ALL).await;
    gauge.judge(&bound("QUIC handshakes", 40), "288 unfinished from one address");
}
