//! A connection's call goes on while its BLOB request waits for the object store.

use super::*;
use drover_wire::id::CallId;
use std::assert_matches;

const CALL: CallId = CallId([0xc1; 16]);
const ANSWER: u8 = 2;

fn audio(seq: u64) -> Bytes {
    media(CALL, 1, seq, &[0x11; 80])
}

impl Media {
    /// Its client is in a call with the connection returned, and has a Put that waits for the object store.
    fn calling() -> (Self, C) {
        let mut m = Self::new();
        let listener = m.w.login(&Device::new(7), &[group(1)]);
        for c in [m.c, listener] {
            m.w.say(c, call(CALL, group(1), ANSWER, b""));
        }
        m.w.say(m.c, put(1, 100));
        (m, listener)
    }
}

#[test]
fn media_passes_requests_that_wait_and_these_keep_their_order() {
    let (mut m, listener) = Media::calling();
    let unknown_call = media(CallId([2; 16]), 1, 0, b"x");
    for (seq, request) in (0..).zip([send(group(1), b"text"), put(2, 100), unknown_call]) {
        m.w.say(m.c, request);
        m.w.say(m.c, audio(seq));
        assert_eq!(m.w.take_all(listener), [audio(seq)]);
    }
    assert_eq!(m.w.got(m.c), []);

    m.w.push_close(m.c);
    m.run();
    let got = m.w.got(m.c);
    let [Got::Blob(_), ack, Got::Blob(_), error] = &got[..] else {
        panic!("{got:?}")
    };
    assert_eq!(
        (ack.ack_seq(), error.code()),
        (Some(1), Some(WriterNotInAccessSet))
    );
    assert!(!m.w.is_open(m.c));
}

#[test]
fn media_above_its_rate_is_not_answered_ahead_of_the_request() {
    let (mut m, listener) = Media::calling();
    (0..70).for_each(|seq| m.w.say(m.c, audio(seq)));
    assert_eq!(m.w.take_all(listener).len(), 60);
    m.run();
    assert_matches!(only(m.w.got(m.c)), Got::Blob(_));
}

#[test]
fn held_frames_are_bounded() {
    for (bytes, held) in [(10, 64), (100_000, 3)] {
        let (mut m, _) = Media::calling();
        for n in 0..70 {
            m.w.say(m.c, send(group(1), &vec![n; bytes]));
        }
        assert_eq!(m.w.unread(m.c), 70 - held);
        m.run();
        let acks: Vec<u64> = m.w.got(m.c).iter().filter_map(Got::ack_seq).collect();
        assert_eq!(acks, Vec::from_iter(1..=70));
    }
}

#[test]
fn a_held_send_outlasts_a_reset() {
    let (mut m, listener) = Media::calling();
    m.w.stored(listener, group(1), b"first");
    m.w.say(m.c, send(group(1), b"last words"));
    m.w.hang_up(m.c);
    assert_eq!(m.w.stored(listener, group(1), b"third"), 3);
}

#[test]
fn a_peer_that_is_gone_reserves_nothing() {
    let mut m = Media::new();
    m.w.lose(m.c);
    m.w.push(m.c, put(1, 100));
    m.run();
    m.c = m.login();
    m.uses(0, 0);
}
