//! Receive sessions: order, acknowledgements, heartbeats, several sessions of one key.

use crate::trueseal::device::*;
use crate::trueseal::fixture::*;
use std::time::{Duration, Instant};

#[test]
fn only_whole_messages_keep_a_session_open() {
    let (relay, began) = (Fixture::start("RECEIVE_IDLE_DEADLINE=3s"), Instant::now());
    let [mut beating, mut silent, mut trickling] = [(); 3].map(|()| relay.receiver(Device::new()));
    until(|| {
        beating.beat();
        !trickling.socket.write(&[0xff])
    });
    assert!(began.elapsed() > Duration::from_millis(2900));
    assert_eq!(
        beating.pipeline(&[frame(3, b"ignored"), vec![]]),
        [HEARTBEAT, &error(2)]
    );
    assert_eq!(silent.socket.rest(), b"");
}

/// Nothing is acknowledged, and every blob is answered with a heartbeat.
#[test]
fn a_long_inbox_arrives_in_order_amid_pushes_and_heartbeats() {
    let (relay, device, envelopes) = (
        Fixture::start("PUSH_RATE_BURST=9000"),
        Device::new(),
        numbered(3000, 2000),
    );
    relay.store(device, &envelopes[..2000]);
    let mut session = relay.receiver(device);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            envelopes[2000..]
                .chunks(100)
                .for_each(|some| relay.store(device, some))
        });
        let mut expected = envelopes.iter();
        for _ in 0..2 * envelopes.len() {
            let frame = session.frame().unwrap();
            if frame != HEARTBEAT {
                assert_eq!(&frame[13 + OVERHEAD..], expected.next().unwrap().as_bytes());
                session.send(&[HEARTBEAT]);
            }
        }
        assert_eq!(expected.len(), 0);
    });
    assert_eq!(session.ask(b""), error(2));
}

#[test]
fn each_session_gets_each_blob_once_until_one_acknowledges_it() {
    let (relay, device) = (Fixture::start(""), Device::new());
    let mut first = relay.receiver(device);
    let blobs = [(); 2].map(|()| {
        relay.store(device, &["same"]);
        first.blob()
    });
    assert_ne!(blobs[0].0, blobs[1].0);
    let mut second = relay.receiver(device);
    assert_eq!([second.blob(), second.blob()], blobs);
    blobs.iter().rev().for_each(|(id, _)| second.ack(*id));
    second.beat();
    first.beat();
    assert!(relay.inbox(device).is_empty());
}

#[test]
fn an_ack_deletes_only_that_blob_of_the_own_inbox() {
    let (mut relay, device) = (Fixture::start(""), Device::new());
    relay.store(device, &["a", "b", "c"]);
    let (mut owner, mut other) = (relay.receiver(device), relay.receiver(Device::new()));
    let [a, b, c] = [(); 3].map(|()| owner.blob().0);
    other.ack(a);
    other.beat();
    [b, b, 0, u64::MAX].into_iter().for_each(|id| owner.ack(id));
    owner.beat();
    assert_eq!(relay.inbox(device), ["a", "c"]);
    relay.stop();
    relay.restart();
    let mut early = relay.receiver(device);
    early.send(&[&frame(6, &c.to_be_bytes()), HEARTBEAT]);
    while early.frame().unwrap() != HEARTBEAT {}
    assert_eq!(relay.inbox(device), ["a"]);
}

#[test]
fn a_key_has_at_most_four_sessions() {
    let (relay, device) = (Fixture::start(""), Device::new());
    let mut sessions = [(); 4].map(|()| relay.receiver(device));
    sessions.iter_mut().for_each(Session::beat);
    assert_eq!(relay.receiver(device).socket.rest(), b"");
    sessions.iter_mut().for_each(Session::beat);
    sessions[0]
        .socket
        .stream
        .shutdown(std::net::Shutdown::Write)
        .unwrap();
    assert_eq!(sessions[0].socket.rest(), b"");
    relay.receiver(device).beat();
}

#[test]
fn a_device_that_never_reads_is_dropped() {
    let (relay, device, envelopes) = (
        Fixture::start("WRITE_DEADLINE=3s"),
        Device::new(),
        numbered(300, 60_000),
    );
    relay.store(device, &envelopes);
    let mut stuck = relay.receiver(device);
    assert!(relay.inbox(device) == envelopes);
    until(|| !stuck.send(&[frame(6, &[0; 8])]));
}
