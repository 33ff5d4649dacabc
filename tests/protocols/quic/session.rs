//! From the handshake to the close.

use crate::quic::peer::*;
use drover_client::{Connection, Hello, Identity};
use drover_test_support::faults::until;
use drover_test_support::wait;
use drover_wire::quic::{CloseCode, Features};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use std::fs;
use std::net::UdpSocket;

/// A wrong version or a frame before the hello closes with 1; unknown bits are not granted.
#[tokio::test]
async fn the_hello_is_checked() {
    let (_relay, dialer) = start(&[("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "600000")]).await;
    for wrong in [&[2, 0][..], &[4, 0x82, 14, 0x81, 0x40]] {
        let mut peer = Peer::open(dialer.dial().await).await;
        peer.write(wrong).await;
        assert_eq!(close_code(&peer.quic).await, CloseCode::Protocol);
    }
    let mut peer = Peer::open(dialer.dial().await).await;
    peer.write(&[1, 0x7f, 0xfa]).await;
    assert_eq!(
        peer.control.take(|bytes| Some((*bytes.first_chunk()?, 2))).await,
        Ok([1, 2])
    );
}

/// The deadline holds with and without a hello.
#[tokio::test]
async fn the_handshake_has_a_deadline() {
    let (mut relay, dialer) = start(&[]).await;
    relay.set("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "3000");
    relay.kill_and_restart();
    let (_endpoint, silent) = dialer.dial().await;
    dialer
        .greeted(Features::NONE)
        .await
        .fails_with(Code::RateLimited)
        .await;
    assert_eq!(close_code(&silent).await, CloseCode::Protocol);
}

/// A silent peer stays as long as it answers PINGs.
#[tokio::test]
async fn an_idle_peer_is_probed() {
    let (relay, dialer) = start(&[
        ("WEALD_RELAY_IDLE_TIMEOUT_MS", "2000"),
        ("DROVER_QUIC_MTU_DISCOVERY", "off"),
    ])
    .await;
    let mut peer = dialer.session(Features::ALL).await;
    let pings = peer.quic.stats().frame_rx.ping;
    until("two probes", || peer.quic.stats().frame_rx.ping >= pings + 2).await;
    peer.sync().await;
    // Blocking this thread stops the client.
    let dropped = "\"connections_closed_idle_deadline\":1";
    wait::until(|| relay.private_as(TOKEN, "/readyz").contains(dropped));
    peer.fails_with(Code::RateLimited).await;
}

/// A session whose client sends nothing more, because nobody drives its runtime.
fn vanished(dialer: &Dialer) -> impl Sized + use<> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    (runtime.block_on(dialer.session(Features::ALL)), runtime)
}

#[test]
fn vanished_peers_are_dropped_long_before_the_idle_timeout_and_sooner_at_the_limit() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (mut relay, dialer) = runtime.block_on(start(&[]));
    relay.set("WEALD_RELAY_MAX_CONNECTIONS", "2");
    relay.kill_and_restart();
    let dropped = |count: u8| {
        let report = relay.private_as(TOKEN, "/readyz");
        report.contains(&format!("\"connections_closed_idle_deadline\":{count}"))
    };
    let mut live = runtime.block_on(dialer.session(Features::ALL));
    let (_first, began) = (vanished(&dialer), std::time::Instant::now());
    runtime.block_on(async {
        assert_eq!(close_code(&dialer.dial().await.1).await, CloseCode::AtCapacity);
        // A late packet from the vanished peer can answer the first probe. So try again, as a refused client does.
        let has_room = async || {
            let (_endpoint, next) = dialer.dial().await;
            until("a refusal or room", || {
                next.close_reason().is_some() || dropped(1)
            })
            .await;
            dropped(1)
        };
        wait::Wait::USUAL.every_ms(500).eventually(has_room).await;
        assert!(began.elapsed() < std::time::Duration::from_secs(25));
        until("the end of its closing", || {
            relay.metric("drover_quic_connections{profile=\"default\"}") == 1
        })
        .await;
    });
    let _second = vanished(&dialer);
    runtime.block_on(async {
        // The keep-alive takes half a minute to give up.
        let wait = wait::Wait::USUAL.every_ms(500);
        wait.eventually(async || dropped(2)).await;
        live.sync().await;
    });
}

/// Each feature set carries a session from AUTH to BYE. With four shards most connections move first.
#[tokio::test]
async fn every_feature_set_works_after_a_move_between_shards() {
    let (relay, dialer) = start(&[("DROVER_SHARDS", "4")]).await;
    let mut writer = dialer.caller(Features::NONE).await;
    for seq in 1..=16 {
        let features = Features::from_bits(seq);
        let mut peer = dialer.caller(features).await;
        writer.put(B, 1, 5000).await;
        let mut stream = None;
        if features.contains(Features::GROUP_STREAMS) {
            stream.insert(peer.follow(B, seq).await).pushes(seq..=seq).await;
        } else {
            peer.sub(B, seq).await;
            peer.control.pushes(seq..=seq).await;
        }
        peer.sync().await;
        for frame in [
            media(0, seq, 160),
            encode(&Frame::Live {
                group: B,
                epoch: 1,
                ct: b"typing",
            }),
        ] {
            writer.send_raw(&frame).await;
            if features.is_datagram(&frame) {
                assert_eq!(peer.datagram().await, frame)
            } else {
                assert_eq!(peer.control.frame().await, Ok(frame))
            }
        }
        assert_eq!(peer.ask(&Frame::Bye { reason: &[] }).await.0, "BYE");
        assert_eq!(close_code(&peer.quic).await, CloseCode::Bye);
    }
    assert!(relay.metric("weald_relay_connections_migrated_total") > 0);
    until("closed links are forgotten", || {
        relay.metric("drover_quic_connections{profile=\"default\"}") == 1
    })
    .await;
}

/// Neither the backlog nor anything later reaches an evicted device.
#[tokio::test]
async fn eviction_closes_with_2() {
    let (relay, mut dialer) = start(&[]).await;
    let (mut admin, _) = relay.client(&dialer.workspace, &dialer.device);
    let member = Dialer {
        device: Identity::generate(),
        ..dialer.narrow()
    };
    let mut draft = dialer.workspace.draft();
    draft.add(&member.device.public());
    dialer
        .workspace
        .publish(&mut admin, draft.sign(&dialer.device).unwrap())
        .await
        .unwrap();
    let (mut writer, mut victim) = (
        dialer.session(Features::NONE).await,
        member.session(Features::ALL).await,
    );
    let (mut stalled, mut idle) = (victim.follow(A, 0).await, victim.follow(B, 0).await);
    writer.put(A, 3, 10_000).await;

    let mut draft = dialer.workspace.draft();
    draft.remove(&member.device.public());
    dialer
        .workspace
        .publish(&mut admin, draft.sign(&dialer.device).unwrap())
        .await
        .unwrap();
    writer.put(B, 1, 100).await;
    for reader in [&mut stalled, &mut idle, &mut victim.control] {
        assert!(reader.frame().await.is_err());
    }
    assert_eq!(close_code(&victim.quic).await, CloseCode::Evicted);
}

/// After a crash, the client's next packet is answered with a stateless reset.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_learns_of_a_restart_and_resumes() {
    let (mut relay, dialer) = start(&[]).await;
    let mut peer = dialer.session(Features::ALL).await;
    peer.put(A, 10, 100).await;
    relay.restart_cleanly();
    assert_eq!(close_code(&peer.quic).await, CloseCode::Draining);
    let mut peer = dialer.session(Features::ALL).await;
    let mut stream = peer.follow(A, 6).await;
    stream.pushes(6..=10).await;
    relay.kill_and_restart();
    let _ = peer.writer.write(&[0; 100]).await;
    assert_eq!(soon(peer.quic.closed()).await, quinn::ConnectionError::Reset);
}

/// Covers the per-source limit, Retry above a quarter of the connection limit, and that limit itself. A migrated
/// connection still counts against its first address.
#[tokio::test]
async fn limits_close_with_4_and_a_crowd_gets_a_retry() {
    let (mut relay, dialer) = start(&[("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "600000")]).await;
    relay.set("WEALD_RELAY_MAX_CONNECTIONS", "8");
    relay.kill_and_restart();
    let mut peers = vec![
        dialer.at(2).greeted(Features::NONE).await,
        dialer.at(2).greeted(Features::NONE).await,
    ];
    peers[0]
        .endpoint
        .rebind(UdpSocket::bind("127.0.0.9:0").unwrap())
        .unwrap();
    peers[0].send_raw(&[0xff]).await;
    peers[0].error().await;
    assert_eq!(
        close_code(&dialer.at(2).dial().await.1).await,
        CloseCode::AtCapacity
    );
    peers.push(dialer.at(3).greeted(Features::NONE).await);
    assert_eq!(count(&relay, "retries"), 0);
    while peers.len() < 8 {
        peers.push(dialer.session(Features::NONE).await);
    }
    assert!(count(&relay, "retries") >= 5);
    assert_eq!(close_code(&dialer.dial().await.1).await, CloseCode::AtCapacity);
}

/// The relay's tickets do not allow early data.
#[tokio::test]
async fn there_is_no_early_data() {
    let (_relay, dialer) = start(&[]).await;
    let peer = dialer.session(Features::NONE).await;
    let connecting = peer
        .endpoint
        .connect(dialer.address, "localhost")
        .unwrap()
        .into_0rtt()
        .err()
        .expect("no 0-RTT");
    let resumed = soon(connecting).await.unwrap();
    assert!(resumed.peer_identity().is_some());
}

/// The clients trust only the old certificate, so a full handshake with the new one fails.
#[tokio::test]
async fn sessions_of_quic_and_of_tcp_resume_after_a_renewal() {
    let (relay, dialer) = start(&[]).await;
    let over_tcp = relay.endpoint();
    let without_ticket = relay.endpoint();
    let hello = Hello::groups([dialer.workspace.root()]);
    let log_in = |endpoint| Connection::connect(endpoint, &dialer.device, &hello);
    log_in(&over_tcp).await.unwrap();
    dialer.session(Features::NONE).await;

    // The relay replaces a development certificate that lasts as long as this one, and signs with the new key.
    let renewed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let folder = relay.data.path();
    fs::write(folder.join("dev-key.pem"), renewed.signing_key.serialize_pem()).unwrap();
    fs::write(folder.join("dev-cert.pem"), renewed.cert.pem()).unwrap();
    wait::until(|| relay.has_said("has a new key"));
    assert!(log_in(&without_ticket).await.is_err());

    log_in(&over_tcp).await.unwrap();
    dialer.session(Features::NONE).await;
}

/// The session, its streams and its budget go on.
#[tokio::test]
async fn a_client_may_change_its_port() {
    let (_relay, dialer) = start(&[
        ("DROVER_SHARDS", "4"),
        ("WEALD_RELAY_LIVE_FRAMES_PER_MINUTE", "2"),
    ])
    .await;
    let (mut writer, mut peer) = (
        dialer.session(Features::NONE).await,
        dialer.session(Features::ALL).await,
    );
    let (mut stream, mut refused) = (peer.follow(A, 0).await, 0);
    for seq in 1..=8 {
        peer.endpoint
            .rebind(UdpSocket::bind("127.0.0.1:0").unwrap())
            .unwrap();
        peer.send(&Frame::Live {
            group: A,
            epoch: 1,
            ct: b"typing",
        })
        .await;
        if peer.ask(&Frame::Access { body: &[] }).await.0 == "ERROR" {
            refused += 1;
            peer.control.next().await;
        }
        writer.put(A, 1, 100).await;
        stream.pushes(seq..=seq).await;
    }
    assert!((4..=6).contains(&refused), "{refused}: a minute may have begun");
}
