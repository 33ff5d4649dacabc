//! Calls in virtual time, over a path whose queue has no end.

use super::*;
use crate::time::MonoTime;
use std::ops::Range;

const FRAME_BYTES: u64 = 200;
/// A call of five: four speakers with 50 frames a second each.
const FRAME_GAP_MS: u64 = 5;
const CALL_BYTES_PER_MS: u64 = FRAME_BYTES / FRAME_GAP_MS;
const WIDE: u64 = 250;

/// The point that lies `ms` after the start of a test's call.
fn at(ms: u64) -> MonoTime {
    MonoTime::from_ms(ms)
}

/// A path at one moment.
#[derive(Clone, Copy)]
struct Path {
    bytes_per_ms: u64,
    round_trip_ms: u64,
    answers: bool,
}

fn path(bytes_per_ms: u64, round_trip_ms: u64) -> Path {
    Path {
        bytes_per_ms,
        round_trip_ms,
        answers: true,
    }
}

#[derive(Default)]
struct Outcome {
    /// Of each frame that was sent: when, and how long it queued.
    frames_ms: Vec<(u64, u64)>,
    pings: u64,
}

impl Outcome {
    fn queued_ms(&self, times_ms: &Range<u64>) -> Vec<u64> {
        let frames = self
            .frames_ms
            .iter()
            .filter(|(at_ms, _)| times_ms.contains(at_ms));
        frames.map(|(_, queued_ms)| *queued_ms).collect()
    }

    fn longest_ms(&self, times_ms: Range<u64>) -> u64 {
        self.queued_ms(&times_ms).into_iter().max().unwrap()
    }

    /// The frames sent, in per cent of what this rate carries.
    fn percent_of(&self, bytes_per_ms: u64, times_ms: Range<u64>) -> u64 {
        let bytes = self.queued_ms(&times_ms).len() as u64 * FRAME_BYTES;
        100 * bytes / (bytes_per_ms * (times_ms.end - times_ms.start))
    }
}

/// A minute of a call whose sender drops each frame that it may not send at once, except in a pause.
fn call(path_at: impl Fn(u64) -> Path) -> Outcome {
    let mut unconfirmed = Unconfirmed::default();
    let mut outcome = Outcome::default();
    let mut answers = VecDeque::new();
    let mut empty_at_us = 0;
    let mut held = 0;
    for now_ms in (0..60_000).step_by(FRAME_GAP_MS as usize) {
        let path = path_at(now_ms);
        empty_at_us = empty_at_us.max(now_ms * 1000);
        while let Some((_, number)) = answers.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            unconfirmed.answer_number(number, at(now_ms));
        }

        unconfirmed.note_media(at(now_ms));
        unconfirmed.advance(at(now_ms));
        if unconfirmed.wants_ping(at(now_ms)) {
            if path.answers {
                answers.push_back((empty_at_us / 1000 + path.round_trip_ms, unconfirmed.next_number()));
            }
            unconfirmed.pinged(0, at(now_ms));
            outcome.pings += 1;
        }

        held += u64::from(unconfirmed.is_pausing() || !unconfirmed.is_holding());
        while held > 0 && !unconfirmed.is_pausing() {
            held -= 1;
            unconfirmed.sent(FRAME_BYTES as usize);
            empty_at_us += FRAME_BYTES * 1000 / path.bytes_per_ms;
            outcome.frames_ms.push((now_ms, empty_at_us / 1000 - now_ms));
        }
    }
    outcome
}

#[test]
fn a_narrow_path_stays_full_and_its_queue_short() {
    for (bytes_per_ms, round_trip_ms, queued_ms_max) in
        [(30, 2, 200), (30, 40, 250), (8, 40, 250), (30, 600, 700)]
    {
        let outcome = call(|_| path(bytes_per_ms, round_trip_ms));
        // The slowest path has a fifth of the call's rate, so what was sent before it was recognised takes long to leave.
        let longest_ms = outcome.longest_ms(25_000..60_000);
        let percent = outcome.percent_of(bytes_per_ms, 25_000..60_000);
        assert!(
            longest_ms <= queued_ms_max && percent >= 85,
            "{bytes_per_ms} B/ms, {round_trip_ms} ms: {longest_ms} ms, {percent} %"
        );
    }
}

#[test]
fn a_wide_path_of_any_length_loses_nothing_and_has_two_pings_a_second() {
    for round_trip_ms in [0, 40, 600, 3000] {
        let outcome = call(|_| path(WIDE, round_trip_ms));
        assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 0..60_000), 100);
        assert_eq!(outcome.pings, 120);
    }
}

#[test]
fn the_window_follows_the_rate_down_and_is_lifted_when_it_is_back() {
    let outcome = call(|now_ms| match now_ms {
        10_000..30_000 => path(20, 40),
        _ => path(WIDE, 40),
    });
    assert!(outcome.longest_ms(16_000..30_000) <= 250);
    assert!(outcome.percent_of(20, 16_000..30_000) >= 85);
    assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 38_000..60_000), 100);
    assert!(outcome.pings < 600, "{}", outcome.pings);
}

#[test]
fn a_path_that_becomes_longer_is_not_taken_for_a_narrow_one() {
    for round_trip_ms in [150, 250, 600, 2000] {
        // The narrow start makes the window apply when the delay rises.
        let outcome = call(|now_ms| match now_ms {
            ..10_000 => path(30, 40),
            _ => path(WIDE, round_trip_ms),
        });
        let percent = outcome.percent_of(CALL_BYTES_PER_MS, 20_000..60_000);
        assert_eq!(percent, 100, "{round_trip_ms} ms");
    }
}

#[test]
fn a_retransmission_does_not_collapse_the_window() {
    let mut unconfirmed = Unconfirmed {
        state: State::Windowed {
            until: at(WINDOW_FOR_MS),
            full_at: at(0),
        },
        round_trip_ms: Some(40),
        window_bytes: 5000,
        ..Unconfirmed::default()
    };
    unconfirmed.note_media(at(0));
    unconfirmed.sent(1000);
    unconfirmed.pinged(0, at(0));

    unconfirmed.answer_number(0, at(400));
    unconfirmed.sent(4000);
    assert!(!unconfirmed.is_holding());
}

#[test]
fn a_peer_that_never_answers_gets_every_frame() {
    let outcome = call(|_| Path {
        answers: false,
        ..path(WIDE, 40)
    });
    assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 0..60_000), 100);
    assert_eq!(outcome.pings, PINGS_MAX as u64);
}

#[test]
fn a_peer_that_stops_answering_is_waited_for_only_once() {
    let outcome = call(|now_ms| Path {
        answers: now_ms < 10_000,
        ..path(WIDE, 40)
    });
    assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 0..14_000), 100);
    assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 15_000..18_000), 0);
    assert_eq!(outcome.percent_of(CALL_BYTES_PER_MS, 19_000..60_000), 100);
}

/// A sender in a call whose second ping, sent at 500 ms, is unanswered at `now_ms`.
fn unanswered(now_ms: u64) -> Unconfirmed {
    let mut unconfirmed = Unconfirmed::default();
    unconfirmed.pinged(0, at(0));
    unconfirmed.answer_number(0, at(40));
    unconfirmed.sent(10_000);
    unconfirmed.pinged(0, at(500));
    unconfirmed.note_media(at(now_ms));
    unconfirmed
}

#[test]
fn the_limit_ends_with_the_call_and_an_unknown_answer_does_not_lift_it() {
    let mut unconfirmed = unanswered(5000);
    unconfirmed.answer_number(0, at(5000));
    unconfirmed.answer_number(2, at(5000));
    unconfirmed.advance(at(5000));
    assert!(unconfirmed.is_holding());

    unconfirmed.advance(at(5000 + QUIET_MS));
    assert!(!unconfirmed.is_holding() && !unconfirmed.wants_ping(at(5000 + QUIET_MS)));
}

#[test]
fn answers_may_wait_behind_a_message_of_any_length() {
    for now_ms in (1000..30_000).step_by(500) {
        let mut unconfirmed = unanswered(now_ms);
        unconfirmed.heard(at(now_ms - 100));
        unconfirmed.advance(at(now_ms));
        assert!(!unconfirmed.is_holding(), "at {now_ms} ms");
    }
}

/// Whether a sender finds its path narrow whose answers take 1 s longer from the fifth second on, and whose transport
/// makes it drop frames during `shedding_ms`.
fn is_found_narrow(shedding_ms: Range<u64>) -> bool {
    let mut unconfirmed = Unconfirmed::default();
    let mut answers_ms = VecDeque::new();
    (0..10_000).step_by(20).any(|now_ms| {
        while answers_ms.pop_front_if(|at_ms| *at_ms <= now_ms).is_some() {
            unconfirmed.answer_oldest(at(now_ms));
        }
        unconfirmed.note_media(at(now_ms));
        unconfirmed.note_shed(usize::from(shedding_ms.contains(&now_ms)), at(now_ms));
        unconfirmed.advance(at(now_ms));
        if unconfirmed.wants_ping(at(now_ms)) {
            unconfirmed.pinged(0, at(now_ms));
            answers_ms.push_back(now_ms + if now_ms < 5_000 { 40 } else { 1_040 });
        }
        unconfirmed.sent(FRAME_BYTES as usize);
        unconfirmed.is_narrow()
    })
}

#[test]
fn late_answers_need_no_check_only_if_frames_keep_being_dropped_anyway() {
    assert!(is_found_narrow(5_000..10_000));
    assert!(!is_found_narrow(6_000..6_800));
    assert!(!is_found_narrow(0..4_000));
}
