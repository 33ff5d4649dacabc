//! Paths that drop particular packets.

use super::super::tuning::{Congestion, Recovery};
use super::*;
use drover_media::time::MonoTime;
use quinn_proto::Dir;

fn start(tls: &rustls::ServerConfig, drops: impl FnMut(&Transmit) -> bool + 'static) -> Pair {
    let mut pair = Pair::start(drover_wire::quic::ALPN, TransportConfig::default(), tls);
    pair.drops = Box::new(drops);
    pair
}

/// Whether `is_done` comes true within `seconds` of virtual time.
fn within(seconds: u64, pair: &mut Pair, mut is_done: impl FnMut(&mut Pair) -> bool) -> bool {
    let deadline = pair.now + Duration::from_secs(seconds);
    while pair.now < deadline {
        if is_done(pair) {
            return true;
        }
        pair.step(&mut Script(&[]));
    }
    false
}

fn connects(pair: &mut Pair) -> bool {
    within(5, pair, |pair| pair.inputs.contains(&Input::Connected))
}

/// Whether a new stream of the relay reaches the client.
fn delivers(pair: &mut Pair) -> bool {
    let stream = pair.connection.quic.streams().open(Dir::Uni).unwrap();
    pair.connection.quic.send_stream(stream).write(b"frame").unwrap();
    within(10, pair, |pair| pair.client.streams().accept(Dir::Uni).is_some())
}

fn is_marked(transmit: &Transmit) -> bool {
    transmit.ecn.is_some()
}

#[test]
fn a_path_that_drops_marked_packets_connects() {
    let mut pair = start(&TLS.0, is_marked);
    assert!(connects(&mut pair) && delivers(&mut pair));
}

#[test]
fn ecn_marking_continues_until_the_path_drops_marked_packets() {
    let mut pair = start(&TLS.0, |transmit| !is_marked(transmit));
    assert!(connects(&mut pair));
    for _ in 0..4 {
        assert!(delivers(&mut pair));
        within(2, &mut pair, |_| false);
    }
    pair.drops = Box::new(is_marked);
    assert!(delivers(&mut pair));
}

#[test]
fn a_long_chain_survives_the_loss_of_any_packet() {
    for chain_bytes in [4_000, 7_500, 9_000, 14_000] {
        let mut chain = vec![IDENTITY.0.clone()];
        // The client trusts the leaf, and so never parses the rest.
        chain.push(vec![0; chain_bytes].into());
        let tls = server_tls(chain);
        for lost in 1..=8 {
            let mut sent = 0;
            let mut pair = start(&tls, move |transmit| {
                sent += usize::from(transmit.size >= 1200);
                transmit.size >= 1200 && sent == lost
            });
            assert!(connects(&mut pair), "{chain_bytes} bytes, packet {lost} lost");
            let window = pair.connection.quic.congestion_state().window();
            assert!(
                window < 50_000,
                "the window is still {window} after the handshake"
            );
        }
    }
}

/// What a listener's recovery changes beside the probes: each of these is true for calls, and false for RFC 9002.
#[test]
fn the_rfcs_recovery_has_none_of_the_other_departures() {
    for recovery in [Recovery::Calls, Recovery::Rfc9002] {
        let start = |congestion| {
            let tuning = Tuning {
                recovery,
                congestion,
                mtu_max: 1400,
                ..Tuning::default()
            };
            Pair::start_tuned(
                drover_wire::quic::ALPN,
                TransportConfig::default(),
                &TLS.0,
                tuning,
            )
        };
        let window = |pair: &Pair| pair.connection.quic.congestion_state().window();

        let mut pair = start(Congestion::Cubic);
        pair.drops = Box::new(is_marked);
        let stops_marking = connects(&mut pair);

        let pair = start(Congestion::Cubic);
        let mut controller = pair.connection.quic.congestion_state().clone_box();
        controller.on_congestion_event(pair.now, pair.now, false, 1200);
        let lifts_handshake_window = controller.window() > window(&pair);

        // quinn's BBR adds each acknowledged byte to the window of a connection that does not fill its path.
        let mut pair = start(Congestion::Bbr);
        assert!(connects(&mut pair));
        within(1, &mut pair, |_| false);
        let bounds_bbr = window(&pair) <= Tuning::default().initial_window_bytes.into();
        let probes_mtu_coarsely = pair.connection.quic.stats().path.sent_plpmtud_probes <= 2;

        let QuicConnection { output, quic, .. } = &mut *pair.connection;
        output.carry_media(quic, MonoTime::ZERO);
        let caps_slow_path = output.scheduler.as_ref().unwrap().caps_slow_path();

        assert_eq!(
            [
                stops_marking,
                lifts_handshake_window,
                bounds_bbr,
                probes_mtu_coarsely,
                caps_slow_path
            ],
            [recovery == Recovery::Calls; 5],
            "{recovery:?}"
        );
    }
}
