//! Push sessions: replies, bad frames and envelopes.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use std::time::{Duration, Instant};

/// The inboxes are on both shards, and some refusals are decided there, others at once.
#[test]
fn pipelined_pushes_are_answered_in_order() {
    let relay = Fixture::start("MAX_BLOBS_PER_INBOX=20");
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

/// The settings are at their ceilings.
#[test]
fn payloads_from_empty_to_the_size_limit_arrive_intact() {
    for limit in [65_482, 100] {
        let (relay, device) = (
            Fixture::start(&format!("TTL=720h MAX_ENVELOPE_BYTES={limit}")),
            Device::new(),
        );
        let largest: String = std::iter::repeat_with(fastrand::alphanumeric)
            .take(limit - OVERHEAD)
            .collect();
        assert_eq!(relay.pusher().ask(frame(1, &device.public[..31])), error(2));
        if limit == 100 {
            assert_eq!(relay.pusher().ask(push(device, [b'x'; 101 - OVERHEAD])), error(1));
        }
        relay.store(device, &["", &largest]);
        assert_eq!(relay.inbox(device), ["", &largest]);
    }
}

#[test]
fn bad_frames_get_one_error_and_have_no_effect() {
    let (relay, device) = (Fixture::start(""), Device::new());
    relay.store(device, &["kept"]);
    let (mut pusher, mut receiver) = (relay.pusher(), relay.receiver(device));
    let deliver_ack = frame(6, &receiver.blob().0.to_be_bytes());
    for length in [0, 7, 32, 65, 72].into_iter().chain(0xffff_fffb..=u32::MAX) {
        let misstate = |frame: &[u8]| [&frame[..1], &length.to_be_bytes(), &frame[5..]].concat();
        assert_eq!(pusher.ask(misstate(&push(device, "x"))), error(2));
        assert_eq!(receiver.ask(misstate(&deliver_ack)), error(2));
    }
    for bad in [
        vec![],
        vec![1, 0, 0, 0],
        frame(0x7f, b"text"),
        frame(6, &[0; 7]),
        ACK.to_vec(),
    ] {
        assert_eq!([pusher.ask(&bad), receiver.ask(&bad)], [2, 2].map(error));
    }
    assert_eq!(pusher.pipeline(&[&deliver_ack, HEARTBEAT]), [2, 2].map(error));
    assert_eq!(receiver.ask(push(device, "astray")), error(2));
    assert_eq!(pusher.ask(push(device, "next")), ACK);
    assert_eq!(relay.inbox(device), ["kept", "next"]);
}

#[test]
fn bytes_after_a_frame_and_after_a_blob_id_are_ignored() {
    let (relay, device) = (Fixture::start(""), Device::new());
    let two_in_one = [push(device, "first"), push(device, "ignored")].concat();
    assert_eq!(
        relay.pusher().pipeline(&[two_in_one, push(device, "second")]),
        [ACK; 2]
    );
    let mut receiver = relay.receiver(device);
    let [first, second] = [(); 2].map(|()| receiver.blob());
    assert_eq!([first.1, second.1], ["first", "second"]);
    receiver.send(&[frame(6, &[first.0, second.0].map(u64::to_be_bytes).concat())]);
    assert_eq!(receiver.ask([HEARTBEAT, HEARTBEAT].concat()), HEARTBEAT);
    assert_eq!(relay.inbox(device), ["second"]);
}

#[test]
fn the_recipient_is_checked_after_the_size_and_before_the_rate() {
    let relay = Fixture::start("MAX_ENVELOPE_BYTES=80 PUSH_RATE_BURST=2 PUSH_RATE_PER_SECOND=0.0001");
    let (device, other, mut pusher) = (Device::new(), Device::new(), relay.pusher());
    let good = envelope(device, "x");
    assert_eq!(pusher.ask(push_raw(device, envelope(other, [0; 43]))), error(1));
    let bad = [
        vec![],
        envelope(other, "x"),
        good.repeat(2),
        good[..good.len() - 1].to_vec(),
    ]
    .map(|bad| push_raw(device, bad));
    assert_eq!(pusher.pipeline(&bad), [2; 4].map(error));
    let smallest = push_raw(device, &good[..34]);
    assert_eq!(
        pusher.pipeline(&[&smallest, &smallest, &smallest, &bad[1]]),
        [ACK, ACK, &error(0x82), &error(2)]
    );
    assert!(relay.inbox(other).is_empty());
}

#[test]
fn a_busy_push_session_ends_at_its_deadline() {
    let (relay, began) = (Fixture::start("PUSH_SESSION_DEADLINE=2s"), Instant::now());
    let (mut session, device) = (relay.pusher(), Device::new());
    until(|| session.ask(push(device, "")).is_empty());
    assert!((Duration::from_millis(1900)..Duration::from_secs(29)).contains(&began.elapsed()));
}
