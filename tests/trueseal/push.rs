//! Push sessions: replies, bad frames, rate limits and quotas.

use crate::device::*;
use crate::fixture::*;
use std::time::{Duration, Instant};

/// TS.11, TS.12: the inboxes are on both shards, and some refusals are decided there, others at once.
#[test]
fn pipelined_pushes_are_answered_in_order() {
    let relay = Fixture::start("MAX_INBOX_BLOBS=20");
    let (devices, mut counts) = ([(); 40].map(|()| Device::new()), [0; 40]);
    let mut random = fastrand::Rng::with_seed(11);
    let exchange = |_| match random.usize(..44) {
        40.. => (frame(1, b"short"), error(2)),
        to => {
            counts[to] += 1;
            (
                push(devices[to], "x"),
                if counts[to] <= 20 {
                    ACK.to_vec()
                } else {
                    error(0x81)
                },
            )
        }
    };
    let (frames, replies): (Vec<_>, Vec<_>) = (0..1500).map(exchange).unzip();
    let mut session = relay.pusher();
    session.send(&frames);
    session.socket.stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(
        std::iter::from_fn(|| session.frame()).collect::<Vec<_>>(),
        replies
    );
}

/// TS.9, TS.13, TS.14, TS.32: the settings are at their ceilings.
#[test]
fn envelopes_from_empty_to_the_size_limit_arrive_intact() {
    for limit in [65_482, 100] {
        let (relay, device) = (
            Fixture::start(&format!("TTL=720h MAX_ENVELOPE_BYTES={limit}")),
            Device::new(),
        );
        let largest: String = std::iter::repeat_with(fastrand::alphanumeric)
            .take(limit)
            .collect();
        assert_eq!(relay.pusher().ask(frame(1, &device.public[..31])), error(2));
        if limit == 100 {
            assert_eq!(relay.pusher().ask(push(device, [b'x'; 101])), error(1));
        }
        relay.store(device, &["", &largest]);
        assert_eq!(relay.inbox(device), ["", &largest]);
    }
}

/// TS.15, TS.16, TS.17
#[test]
fn bad_frames_get_one_error_and_have_no_effect() {
    let (relay, device) = (Fixture::start(""), Device::new());
    relay.store(device, &["kept"]);
    let (mut pusher, mut receiver) = (relay.pusher(), relay.receiver(device));
    let deliver_ack = frame(6, &receiver.blob().0.to_be_bytes());
    for length in [0, 7, 9, 32, 34].into_iter().chain(0xffff_fffb..=u32::MAX) {
        let misstate = |frame: &[u8]| [&frame[..1], &length.to_be_bytes(), &frame[5..]].concat();
        assert_eq!(pusher.ask(misstate(&push(device, "x"))), error(2));
        assert_eq!(receiver.ask(misstate(&deliver_ack)), error(0));
    }
    for bad in [
        vec![],
        vec![1, 0, 0, 0],
        frame(0x7f, b"text"),
        frame(6, &[0; 7]),
        ACK.to_vec(),
    ] {
        assert_eq!([pusher.ask(&bad), receiver.ask(&bad)], [0, 0].map(error));
    }
    assert_eq!(pusher.pipeline(&[&deliver_ack, HEARTBEAT]), [0, 0].map(error));
    assert_eq!(receiver.ask(push(device, "astray")), error(0));
    assert_eq!(pusher.ask(push(device, "next")), ACK);
    assert_eq!(relay.inbox(device), ["kept", "next"]);
}

/// TS.18
#[test]
fn a_recipient_takes_a_burst_of_500_and_then_20_a_second() {
    let (relay, device, began) = (Fixture::start(""), Device::new(), Instant::now());
    let mut session = relay.pusher();
    let replies = session.pipeline(&vec![push(device, ""); 1000]);
    assert_eq!(replies[..500], [ACK; 500]);
    assert!(replies.contains(&error(0x82)));
    relay.store(Device::new(), &[""; 500]);
    let mut accepted = replies.iter().filter(|reply| *reply == ACK).count();
    eventually(|| {
        accepted += usize::from(session.ask(push(device, "")) == ACK);
        accepted >= 520
    });
    assert!(accepted as f64 <= 501.0 + 20.0 * began.elapsed().as_secs_f64());
}

/// TS.19
#[test]
fn quotas_are_exact_survive_a_crash_and_are_freed_by_an_ack() {
    let mut relay = Fixture::start("PUSH_BURST=20000 MAX_INBOX_BYTES=6");
    let (by_count, by_bytes) = (Device::new(), Device::new());
    relay.store(by_count, &[""; 10_000]);
    relay.store(by_bytes, &["a", "bcdef"]);
    let more = [push(by_count, ""), push(by_bytes, "g")];
    assert_eq!(relay.pusher().pipeline(&more), [0x81; 2].map(error));
    relay.restart();
    let mut pusher = relay.pusher();
    assert_eq!(pusher.pipeline(&more), [0x81; 2].map(error));
    for (device, push) in [by_count, by_bytes].into_iter().zip(&more) {
        let mut receiver = relay.receiver(device);
        let (id, _) = receiver.blob();
        receiver.ack(id);
        eventually(|| pusher.ask(push) == ACK);
        assert_eq!(pusher.ask(push), error(0x81));
    }
}

#[test]
fn the_store_limit_counts_all_inboxes_across_a_crash() {
    let (mut relay, devices) = (
        Fixture::start("MAX_STORE_BYTES=8"),
        [(); 8].map(|()| Device::new()),
    );
    assert_eq!(
        relay.pusher().pipeline(&devices.map(|device| push(device, "x"))),
        [ACK; 8]
    );
    relay.restart();
    assert_eq!(relay.pusher().ask(push(Device::new(), "x")), error(0x83));
    let mut receiver = relay.receiver(devices[0]);
    let (id, _) = receiver.blob();
    receiver.ack(id);
    receiver.beat();
    let more = push(Device::new(), "x");
    assert_eq!(relay.pusher().pipeline(&[&more, &more]), [ACK, &error(0x83)]);
}

/// TS.20
#[test]
fn a_busy_push_session_ends_at_its_deadline() {
    let (relay, began) = (Fixture::start("PUSH_DEADLINE=2s"), Instant::now());
    let (mut session, device) = (relay.pusher(), Device::new());
    eventually(|| session.ask(push(device, "")).is_empty());
    assert!((Duration::from_millis(1900)..Duration::from_secs(29)).contains(&began.elapsed()));
}
