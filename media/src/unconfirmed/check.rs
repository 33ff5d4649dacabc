//! Finds out, without dropping a frame, whether late answers are due to a queue of the sender's own bytes.
//!
//! The controllers of WebRTC and LEDBAT tell the two directions of a path apart by the receiver's timestamps. An answer
//! to a ping has none, so the sender makes an experiment instead, a *check*. It holds its frames back for a moment, the
//! *pause*, and then sends them all at once. One ping goes before the pause, one at its end, and one behind the burst:
//!
//! | The delay comes from | The second ping's delay | The third ping's delay |
//! | --- | --- | --- |
//! | a queue of the sender's own bytes | falls, because the queue has shrunk in the pause | rises again |
//! | a longer path, or a queue that other traffic fills | stays or follows its trend | does the same |
//! | answers that are held up and then arrive together | falls | falls further |
//!
//! Only the first row shows that sending less makes later frames younger.

use crate::time::MonoTime;
use std::ops::Range;

/// An answer is late if it takes this much longer than the path's round trip.
pub(super) const LATE_MS: u64 = 250;
/// Answers that arrive within this time of each other have arrived together. No check starts between them.
const TOGETHER_MS: u64 = 20;
/// How long the pause lasts. It is well above the 25 ms by which QUIC may delay an acknowledgement, and well below the
/// age at which a waiting frame is dropped.
const PAUSE_MS: u64 = 80;
/// A pause ends after this long even if its second ping could not be sent. The check then has no result.
const PAUSE_MS_MAX: u64 = 2 * PAUSE_MS;
/// The time between the end of the pause and the third ping, in which the burst leaves.
const BURST_MS: u64 = 10;
/// Behind a queue of the sender's own bytes, the second ping is faster than the first by the whole pause. This leaves a
/// margin for a delayed acknowledgement.
const FALL_MS_MIN: u64 = PAUSE_MS - 25;
/// The third ping is then slower than the second by the time that the path takes for the burst. A rise above this range
/// is more likely an answer that was lost and sent again.
const RISE_MS: Range<u64> = 40..500;
/// Behind a long queue, the next check starts after this time without waiting for the result of the last.
const OVERLAP_MS: u64 = 1_500;
/// The wait after a check that has found no queue of the sender's own.
const RECHECK_MS: u64 = 1_000;
/// After so many such checks in a row, the delay counts as the path's round trip, so that the checks end.
const CLEAR_CHECKS_MAX: u64 = 3;
/// Jitter can imitate the result of a check, so it takes a second one within this time to limit the sender.
const SUSPECTED_MS: u64 = 5_000;
/// For this long after a check has found no such queue, a growing delay does not make up for the second check. A transfer
/// on a slow way back makes the delay grow for many seconds, and its large packets imitate the result of some checks.
const DOUBTED_MS: u64 = 5_000;
/// One check is enough for this long after the path was last known to be too narrow.
const REMEMBERED_MS: u64 = 15_000;
/// One check is also enough if the delay has grown with each of the last [`RISES_MIN`] answers, and is this far above the
/// round trip. Waiting for a second one would let the queue grow by seconds.
const RUNAWAY_MS: u64 = 500;
const RISES_MIN: u64 = 4;
/// Where packets are lost, answers arrive in bunches and hide such growth. It still shows in the shortest delay of each
/// span of this length, the span's *floor*. The delay *creeps* if so many floors in a row have risen.
const SPAN_MS: u64 = 1_000;
const FLOOR_RISES_MIN: u64 = 2;
/// One check is enough for a delay that creeps beyond this.
const CREEPING_MS: u64 = 1_500;
/// A delay that grows or creeps beyond this needs no check. Hardly any path has such a queue on the way back, whereas a socket or
/// a proxy holds that much speech.
const HOPELESS_MS: u64 = 3_500;
/// A transfer on the way back at most doubles the time between two answers, which it does in TCP's slow start. So no
/// check is needed either if [`STEEP_RISES_MIN`] answers in a row are this much further apart than their pings, and the
/// delay is [`STEEP_DELAY_MS`] above the round trip, which transfers that start in both directions at once hardly reach.
const STEEP_PERCENT: u64 = 300;
const STEEP_RISES_MIN: u64 = 3;
const STEEP_DELAY_MS: u64 = 2_000;
/// A transport whose congestion window is full takes no burst, so a check shows nothing there. But the sender is then
/// dropping frames anyway. If it has done so for this long while late answers keep coming, no check is needed.
const SHEDDING_MS: u64 = 1_000;
/// Dropped frames that are further apart than this do not count as one stretch.
const SHEDDING_GAP_MS: u64 = 500;

/// Which of a check's three pings a ping is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    BeforePause,
    AfterPause,
    AfterBurst,
}

/// How far the sending of a check has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    /// No check is being sent.
    #[default]
    Idle,
    /// The first ping is due.
    Starting,
    /// The first ping was sent at `since`, and nothing else is sent.
    Pausing { since: MonoTime },
    /// The second ping was sent at `at`. The pause lasts until a later millisecond, because a ping that shared a
    /// packet with the burst would be delayed by it.
    Ending { at: MonoTime },
    /// The held frames may leave since `since`.
    Bursting { since: MonoTime },
}

/// Decides when a sender checks, leads it through each check, and draws the conclusion from the answers.
#[derive(Debug, Default)]
pub(super) struct Checks {
    step: Step,
    /// No check starts before this time.
    next_at: MonoTime,
    /// How long the latest answer took, and when it came.
    delay_ms: u64,
    answered_at: MonoTime,
    /// How many answers in a row have each taken longer than the one before. A check's second ping is left out.
    rises: u64,
    /// The same for rises that are [steep](STEEP_PERCENT).
    steep_rises: u64,
    floors: Floors,
    /// How long the answers to the first two pings of the latest check took.
    before_pause_ms: u64,
    after_pause_ms: u64,
    /// How many checks in a row have found no queue of the sender's own.
    clear_checks: u64,
    /// Until this time, one check that finds such a queue is enough.
    suspected_until: MonoTime,
    /// Until this time, a recent check [speaks against](DOUBTED_MS) such a queue.
    doubted_until: MonoTime,
    /// The latest stretch of time in which the transport has not taken all frames.
    shedding: Range<MonoTime>,
}

/// Follows the shortest delay of the pings in each [span](SPAN_MS).
#[derive(Debug, Default)]
struct Floors {
    /// The number of the current span.
    span: u64,
    current_ms: u64,
    last_ms: u64,
    /// How many spans in a row have had a higher floor than the one before.
    rises: u64,
}

impl Floors {
    fn add(&mut self, pinged_at: MonoTime, taken_ms: u64) {
        let span = pinged_at.as_ms() / SPAN_MS;
        if span == self.span {
            self.current_ms = self.current_ms.min(taken_ms);
            return;
        }

        self.rises = if self.current_ms > self.last_ms {
            self.rises + 1
        } else {
            0
        };
        self.span = span;
        self.last_ms = self.current_ms;
        self.current_ms = taken_ms;
    }

    /// Whether the delay has been growing for seconds, and is still above `delay_ms`.
    fn creep_beyond(&self, delay_ms: u64) -> bool {
        self.rises >= FLOOR_RISES_MIN && self.last_ms.min(self.current_ms) > delay_ms
    }
}

/// What the checks have found out about a delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The sender's own bytes queue, so sending less makes later frames younger.
    OwnQueue,
    /// The sender cannot shorten the delay, which therefore counts as the path's round trip.
    LongerPath,
}

impl Checks {
    /// When the pause next needs the sender to act. `None` outside the pause.
    #[inline]
    pub(super) fn pause_due_at(&self) -> Option<MonoTime> {
        match self.step {
            Step::Pausing { since } => Some(since + PAUSE_MS),
            Step::Ending { at } => Some(at + 1),
            _ => None,
        }
    }

    /// Whether a check still has pings to send.
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        self.step != Step::Idle
    }

    /// Starts a check if the latest answer was late. Called while the next answer is late too.
    pub(super) fn start_if_late(&mut self, round_trip_ms: u64, now: MonoTime) {
        let stays_late = self.delay_ms > round_trip_ms + LATE_MS;
        if stays_late && !self.is_running() && now >= self.next_at.max(self.answered_at + TOGETHER_MS) {
            self.step = Step::Starting;
            self.next_at = now + OVERLAP_MS;
        }
    }

    /// Gives up the running check, if there is one.
    pub(super) fn stop(&mut self) {
        self.step = Step::Idle;
    }

    /// Notes that the path is known to be too narrow.
    pub(super) fn note_narrow(&mut self, now: MonoTime) {
        self.suspected_until = now + REMEMBERED_MS;
    }

    /// Notes that a frame was dropped because the transport did not take it in time.
    pub(super) fn note_shed(&mut self, now: MonoTime) {
        if now >= self.shedding.end {
            self.shedding.start = now;
        }
        self.shedding.end = now + SHEDDING_GAP_MS;
    }

    /// Whether frames have been dropped for [`SHEDDING_MS`], during which an earlier answer has come on its own. After
    /// an outage none has.
    fn sheds_between_answers(&self, now: MonoTime) -> bool {
        let Range { start, end } = self.shedding;
        let is_shedding = now < end && start + SHEDDING_MS + SHEDDING_GAP_MS <= end;
        is_shedding && start < self.answered_at && self.answered_at + TOGETHER_MS <= now
    }

    /// Ends the pause when its time has come.
    pub(super) fn advance(&mut self, now: MonoTime) {
        match self.step {
            Step::Pausing { since } if now > since + PAUSE_MS_MAX => self.stop(),
            Step::Ending { at } if now > at => self.step = Step::Bursting { since: now },
            _ => {}
        }
    }

    /// Whether the running check's next ping is due.
    pub(super) fn wants_ping(&self, now: MonoTime) -> bool {
        match self.step {
            Step::Starting => true,
            Step::Pausing { since } => now >= since + PAUSE_MS,
            Step::Bursting { since } => now >= since + BURST_MS,
            Step::Idle | Step::Ending { .. } => false,
        }
    }

    /// Records that a ping is being sent, and returns its part in a check if it has one.
    pub(super) fn pinged(&mut self, now: MonoTime) -> Option<Mark> {
        let (mark, next) = match self.step {
            Step::Starting => (Mark::BeforePause, Step::Pausing { since: now }),
            Step::Pausing { .. } => (Mark::AfterPause, Step::Ending { at: now }),
            Step::Bursting { .. } => (Mark::AfterBurst, Step::Idle),
            Step::Idle | Step::Ending { .. } => return None,
        };
        self.step = next;
        Some(mark)
    }

    /// Records how long the answer to any ping took.
    pub(super) fn answered(
        &mut self,
        mark: Option<Mark>,
        taken_ms: u64,
        round_trip_ms: u64,
        now: MonoTime,
    ) -> Option<Finding> {
        let stays_late = self.delay_ms.min(taken_ms) > round_trip_ms + LATE_MS;
        let is_overflowing = stays_late && self.sheds_between_answers(now);
        if mark != Some(Mark::AfterPause) {
            self.count_rise(taken_ms, now);
        }
        self.delay_ms = taken_ms;
        self.answered_at = now;
        self.floors.add(now - taken_ms, taken_ms);

        let is_hopeless = self.grows_beyond(HOPELESS_MS.max(round_trip_ms + RUNAWAY_MS));
        let is_steep = self.steep_rises >= STEEP_RISES_MIN && taken_ms > round_trip_ms + STEEP_DELAY_MS;
        if is_overflowing || is_hopeless || is_steep {
            return Some(Finding::OwnQueue);
        }

        match mark? {
            Mark::BeforePause => self.before_pause_ms = taken_ms,
            Mark::AfterPause => self.after_pause_ms = taken_ms,
            Mark::AfterBurst => return self.conclude(round_trip_ms, now),
        }
        None
    }

    /// Whether the delay keeps growing, from answer to answer or from floor to floor, and is above `delay_ms`.
    fn grows_beyond(&self, delay_ms: u64) -> bool {
        (self.rises >= RISES_MIN && self.delay_ms > delay_ms) || self.floors.creep_beyond(delay_ms)
    }

    /// Compares an answer with the one before.
    fn count_rise(&mut self, taken_ms: u64, now: MonoTime) {
        let answer_gap_ms = now.ms_since(self.answered_at);
        let ping_gap_ms = (answer_gap_ms + self.delay_ms).saturating_sub(taken_ms);
        let is_steep = answer_gap_ms * 100 > ping_gap_ms * STEEP_PERCENT;

        self.rises = if taken_ms > self.delay_ms {
            self.rises + 1
        } else {
            0
        };
        self.steep_rises = if is_steep { self.steep_rises + 1 } else { 0 };
    }

    /// Judges a check whose last answer has just come.
    fn conclude(&mut self, round_trip_ms: u64, now: MonoTime) -> Option<Finding> {
        let fall_ms = self.before_pause_ms.saturating_sub(self.after_pause_ms);
        let rise_ms = self.delay_ms.saturating_sub(self.after_pause_ms);
        if fall_ms < FALL_MS_MIN || !RISE_MS.contains(&rise_ms) {
            self.clear_checks = (self.clear_checks + 1) % CLEAR_CHECKS_MAX;
            self.next_at = now + RECHECK_MS;
            self.doubted_until = now + DOUBTED_MS;
            return (self.clear_checks == 0).then_some(Finding::LongerPath);
        }

        let is_runaway = self.rises >= RISES_MIN && self.delay_ms > round_trip_ms + RUNAWAY_MS;
        let is_growing = is_runaway || self.floors.creep_beyond(CREEPING_MS);
        let is_certain = (is_growing && now >= self.doubted_until) || now < self.suspected_until;
        self.suspected_until = now + SUSPECTED_MS;
        self.clear_checks = 0;
        self.next_at = now;
        is_certain.then_some(Finding::OwnQueue)
    }
}
