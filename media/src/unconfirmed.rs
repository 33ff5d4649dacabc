//! Limits how long the bytes of a voice call may be in flight without the peer confirming them, wherever they wait: in
//! a socket, a proxy or the network. The module has no I/O and no clock. The relay keeps one `Unconfirmed` for each
//! connection that receives a call, and the client library keeps one for what it sends to the relay.
//!
//! A ping waits in the same queues as the bytes before it, so its answer confirms them. A late answer is no reason to
//! drop a frame, because it may have been delayed on the way back. When answers stay late, the sender therefore
//! [checks](check) whether its own bytes are the cause. If they are, it waits until the network path is empty, and
//! measures the round trip with a ping that travels alone, a *probe*. From then on, only as many bytes may be
//! unconfirmed as the path delivers in that round trip plus a short queueing delay. This limit is the *window*. The
//! sender drops the frames that the window holds back for too long.
//!
//! `client/web/src/relay/unconfirmed.ts` is the same algorithm, without what only the relay uses. Both are tested
//! against `media/tests/uplink-cases.txt`.

mod check;

use crate::time::MonoTime;
use check::{Checks, Finding, LATE_MS, Mark};
use std::collections::VecDeque;

/// The time between the relay's pings while answers come in time and sending is not limited. Pings are this rare because
/// each answer costs the relay a read.
const PING_MS: u64 = 500;
/// The time between pings while an answer is late, so that a narrow path is recognised sooner. A client always pings
/// this often, because its socket takes many seconds of speech.
const PROMPT_PING_MS: u64 = 200;
/// The longest time between pings while the send window limits the bytes in flight, provided that new bytes were sent.
/// A ping is sent sooner once a quarter of the window has been written since the last ping.
const WINDOW_PING_MS: u64 = 100;
/// Such an early ping follows at least this many bytes, so that pings take little of a slow path.
const PING_GAP_BYTES_MIN: u64 = 450;
/// The most pings that may be unanswered at once. At this number, no further ping is sent until the peer answers.
const PINGS_MAX: usize = 64;
/// An upper bound for the size of a ping. An answer confirms the bytes up to the end of its ping, so if it confirms no
/// more than this, the ping travelled alone. Such a ping is a *probe*: it measures the round trip of the path when none
/// of our bytes are queued on it.
const PROBE_BYTES_MAX: u64 = 16;
/// The queueing delay that the send window allows on top of the round trip, when the round trip is near zero.
/// [`queue_ms`] adds to it for longer round trips.
const QUEUE_MS_MIN: u64 = 100;
const QUEUE_MS_MAX: u64 = 250;
/// The lower bound for the send window, and for the bytes allowed in one write. With smaller writes, packet headers
/// would take more than a tenth of a slow path's bandwidth.
const WINDOW_BYTES_MIN: u64 = 600;
/// While at most this many bytes are unconfirmed, late or missing answers have no effect on a sender that is not
/// limited. With this little data in flight, even a long delay does not show that the path lacks bandwidth.
const HARMLESS_BYTES: u64 = 2048;
/// The send window applies for this long plus five round trips, and then the round trip is measured again. A path's own
/// delay can rise, and a window sized for the old delay would starve the call.
const WINDOW_FOR_MS: u64 = 5_000;
/// One late WebSocket pong may shrink the send window to no less than this percentage of its size. A late pong says
/// little about the path's rate: a path with a short queue loses many TCP segments, and each loss delays the pongs
/// behind it.
const WINDOW_KEPT_PERCENT: u64 = 85;
/// If no MEDIA frame is sent for this long, the call counts as ended. Likewise, if the send window has held nothing
/// back for this long when `State::Windowed` reaches its `until`, it is no longer needed and sending becomes
/// unlimited.
const QUIET_MS: u64 = 2_000;
/// A video counts as having a backlog for this long after one of its frames was found to have waited [`LATE_MS`]. That
/// bridges the time after it has skipped to a key frame.
const BACKLOG_FOR_MS: u64 = 2_000;
/// If an answer is overdue for this long and nothing else arrives from the peer either, the path counts as down. A
/// shorter silence may be a large message on the way back, with the answers behind it.
const SILENCE_MS: u64 = 4_000;
/// How long the sender waits for an overdue answer to a ping. If the peer answers nothing for this long, the sender
/// stops limiting itself, so that the peer still hears its call.
const ANSWER_TIMEOUT_MS: u64 = 8_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The sender may write without limit.
    #[default]
    Free,
    /// The path seems to be down. Nothing but pings is sent until something arrives from the peer.
    Silent,
    /// Nothing but pings is sent until the peer's answers have confirmed all bytes in flight.
    Draining,
    /// The probe, a ping that measures the round trip of the empty path, was sent at `at`. Nothing else is sent in
    /// that millisecond, because bytes in the same packet would lengthen the measured round trip.
    Probing { at: MonoTime },
    /// At most `Unconfirmed::window_bytes` may be unconfirmed, until the time `until`. `full_at` is when this state
    /// began, or when the limit last held bytes back.
    Windowed { until: MonoTime, full_at: MonoTime },
}

/// How much of the sent bytes a peer had confirmed, and when.
#[derive(Clone, Copy, Debug, Default)]
struct Confirmed {
    bytes: u64,
    at: MonoTime,
}

#[derive(Clone, Copy, Debug)]
struct Ping {
    number: u8,
    at: MonoTime,
    /// The total of sent bytes that the ping's answer confirms.
    bytes: u64,
    /// What the peer had confirmed when the ping was sent.
    confirmed_before: Confirmed,
    mark: Option<Mark>,
}

/// Flow control for a voice call: tracks the bytes that one end of a connection, the relay or a client, has sent and
/// that its peer has not confirmed by answering a ping, and limits them if the path is too slow. Times are monotonic
/// milliseconds.
///
/// Before each write, the sender calls [`Self::advance`], sends a ping if [`Self::wants_ping`], and then writes what
/// [`Self::budget`] allows.
#[derive(Debug, Default)]
pub struct Unconfirmed {
    state: State,
    sent_bytes: u64,
    confirmed: Confirmed,
    /// The unanswered pings, oldest first.
    pings: VecDeque<Ping>,
    last_ping: Option<Ping>,
    is_uplink: bool,
    /// The round-trip time of the network path when none of our bytes are queued on it. It is `None` until the peer has
    /// answered a ping, and until then sending is not limited.
    round_trip_ms: Option<u64>,
    /// When the peer last sent something that an answer may be waiting behind.
    heard_at: MonoTime,
    checks: Checks,
    /// Whether the latest probe was slow, so that the next one has to confirm it.
    is_probe_repeated: bool,
    /// The most bytes that may be unconfirmed in [`State::Windowed`].
    window_bytes: u64,
    /// When the call counts as ended, unless another frame is sent.
    call_until: MonoTime,
    /// Until this time, a video counts as having a [backlog](BACKLOG_FOR_MS).
    backlog_until: MonoTime,
    /// Whether pings are answered by WebSocket pongs rather than by QUIC acknowledgements. TCP delays a pong behind
    /// each lost segment, so one late pong is allowed to shrink the window only a little. A loss does not delay
    /// QUIC's acknowledgements.
    has_pongs: bool,
}

/// The queueing delay that the send window allows on top of the round trip. It grows with the round trip, because a
/// long path's delay varies more: a lost packet or a full congestion window costs a round trip.
fn queue_ms(round_trip_ms: u64) -> u64 {
    (QUEUE_MS_MIN + round_trip_ms / 2).min(QUEUE_MS_MAX)
}

impl Unconfirmed {
    /// The flow control for what a client sends to the relay. The default is that for the other direction.
    pub fn for_uplink() -> Self {
        Self {
            is_uplink: true,
            ..Self::default()
        }
    }

    /// Notes that a MEDIA frame is to be sent. Outside a call there are no pings and no limit.
    #[inline]
    pub fn note_media(&mut self, now: MonoTime) {
        self.call_until = now + QUIET_MS;
    }

    /// Whether a MEDIA frame was sent so recently that the call still counts as going on.
    #[inline]
    pub fn is_in_call(&self, now: MonoTime) -> bool {
        now < self.call_until
    }

    /// Counts bytes of any kind that were sent, since all of them share the path's queues.
    #[inline]
    pub fn sent(&mut self, bytes: usize) {
        self.sent_bytes += bytes as u64;
    }

    /// Notes that the peer was sending something else at this time, behind which its answers may be waiting.
    #[inline]
    pub fn heard(&mut self, at: MonoTime) {
        self.heard_at = at;
    }

    /// Notes that so many frames were dropped because they had waited too long. Only the relay has such a queue.
    #[inline]
    pub fn note_shed(&mut self, frames: usize, now: MonoTime) {
        match &mut self.state {
            _ if frames == 0 => {}
            State::Free => self.checks.note_shed(now),
            // The path is still too narrow, even if the transport's own limit happens to be below the window.
            State::Windowed { full_at, .. } => *full_at = now,
            _ => {}
        }
    }

    /// Notes for how long the oldest frame of marked video has been waiting. Only the relay has such a queue.
    #[inline]
    pub fn note_video_wait(&mut self, waited_ms: u64, now: MonoTime) {
        if waited_ms >= LATE_MS {
            self.backlog_until = now + BACKLOG_FOR_MS;
        }
    }

    /// Notes that a long transfer is being sent beside the call. That fills any queue on the path faster than a check
    /// could show it, so a late answer is enough to limit the sender.
    pub fn note_download(&mut self, now: MonoTime) {
        if self.state == State::Free && now < self.call_until && self.is_answer_late(now) {
            self.state = State::Draining;
            self.checks.stop();
        }
    }

    /// The bytes that are sent and not yet confirmed.
    fn bytes(&self) -> u64 {
        self.sent_bytes.saturating_sub(self.confirmed.bytes)
    }

    /// How many bytes the sender may write next. At 0 it must wait. Any other budget may be exceeded to write a
    /// whole frame.
    #[inline]
    pub fn budget(&self) -> usize {
        match self.state {
            State::Free if !self.is_pausing() => usize::MAX,
            // A window's worth of bytes is written in parts with pings between them, so that room in the window is
            // freed gradually rather than all at once.
            State::Windowed { .. } if self.bytes() < self.window_bytes => {
                (self.window_bytes / 3).max(WINDOW_BYTES_MIN) as usize
            }
            _ => 0,
        }
    }

    /// Whether the sender must hold back its data for now, because the [budget](Self::budget) is 0.
    #[inline]
    pub fn is_holding(&self) -> bool {
        self.budget() == 0
    }

    /// Whether the sender [holds back](Self::is_holding) its data only for a check. It must then keep its frames, and
    /// send them as soon as the pause is over.
    #[inline]
    pub fn is_pausing(&self) -> bool {
        self.pause_due_at().is_some()
    }

    /// During a [pause](Self::is_pausing), when the sender has to try a write again even if it has no new frame.
    #[inline]
    pub fn pause_due_at(&self) -> Option<MonoTime> {
        self.checks.pause_due_at()
    }

    /// Whether the path is known to be too narrow, so that the send window applies or is being measured.
    fn is_narrow(&self) -> bool {
        !matches!(self.state, State::Free | State::Silent)
    }

    /// Starts, continues or ends checks and the limiting of the sender as time passes. Limiting ends when the call
    /// does, when the peer stops answering, or when the send window has expired without having been needed lately.
    #[inline]
    pub fn advance(&mut self, now: MonoTime) {
        if self.state == State::Free && self.pings.is_empty() && !self.checks.is_running() {
            return;
        }
        let Some(round_trip_ms) = self.round_trip_ms else {
            return;
        };

        // A full window is meant to cause one queueing delay, so twice that leaves a margin for a timely answer.
        let limit_ms = round_trip_ms + 2 * queue_ms(round_trip_ms);
        let due_at = self.pings.front().map_or(now, |ping| ping.at + limit_ms);
        let unanswered_ms = now.ms_since(due_at.max(self.confirmed.at));
        let is_silent = unanswered_ms > SILENCE_MS && now > self.heard_at + SILENCE_MS;

        self.state = match self.state {
            // A peer that has stopped answering pings would otherwise never hear its call again.
            _ if unanswered_ms > ANSWER_TIMEOUT_MS || now >= self.call_until => State::Free,
            State::Free | State::Silent if is_silent && self.bytes() > HARMLESS_BYTES => State::Silent,
            State::Free | State::Silent => State::Free,
            _ if now > due_at => State::Draining,
            // `pinged` ended the draining by sending the probe. Bytes written in a later millisecond queue behind it
            // in packets of their own, so they need not await its answer.
            State::Probing { at } if now > at => State::Windowed {
                // Before each probe, nothing is sent for a round trip while the bytes in flight are confirmed. Five
                // round trips between probes keep that pause a small share of the time on a long path too.
                until: now + WINDOW_FOR_MS + 5 * round_trip_ms,
                full_at: now,
            },
            State::Windowed { until, .. } if now < until && self.is_holding() => {
                State::Windowed { until, full_at: now }
            }
            State::Windowed { until, full_at } if now >= until => {
                // A window that is still needed is renewed, which begins with draining the path for a new probe.
                let was_full_lately = now < full_at + QUIET_MS;
                if was_full_lately {
                    State::Draining
                } else {
                    State::Free
                }
            }
            state => state,
        };

        self.advance_check(round_trip_ms, now);
    }

    /// Starts, continues or gives up a check. Checks are needed only while a call is sent without limit.
    fn advance_check(&mut self, round_trip_ms: u64, now: MonoTime) {
        if self.is_narrow() {
            self.checks.note_narrow(now);
        }
        if self.state != State::Free || now >= self.call_until || self.pings.len() >= PINGS_MAX {
            self.checks.stop();
            return;
        }

        self.checks.advance(now);
        if self.is_answer_late(now) && self.bytes() > HARMLESS_BYTES {
            self.checks.start_if_late(round_trip_ms, now);
        }
    }

    /// Whether a ping should be sent now, before any other data. A ping is sent even if `budget` is 0.
    #[inline]
    pub fn wants_ping(&self, now: MonoTime) -> bool {
        if now >= self.call_until || self.pings.len() >= PINGS_MAX {
            return false;
        }
        let Some(last) = &self.last_ping else {
            return true;
        };
        if self.checks.is_running() {
            return self.checks.wants_ping(now);
        }

        let new_bytes = self.sent_bytes.saturating_sub(last.bytes);
        match self.state {
            State::Free | State::Silent if self.is_uplink || self.is_answer_late(now) => {
                now >= last.at + PROMPT_PING_MS
            }
            State::Free | State::Silent => now >= last.at + PING_MS,
            State::Draining => new_bytes > 0 || self.pings.is_empty(),
            State::Probing { .. } => false,
            // The window is full. If an earlier ping is still unanswered, the next ping waits for that answer, so that
            // it can share a packet with the held frames for which the answer makes room.
            State::Windowed { .. } if self.is_holding() => self.pings.is_empty(),
            State::Windowed { .. } => {
                new_bytes >= (self.window_bytes / 4).max(PING_GAP_BYTES_MIN)
                    || (new_bytes > 0 && now >= last.at + WINDOW_PING_MS)
            }
        }
    }

    /// Whether the oldest unanswered ping should have been answered by now.
    fn is_answer_late(&self, now: MonoTime) -> bool {
        let awaited = self.pings.front().zip(self.round_trip_ms);
        awaited.is_some_and(|(ping, round_trip_ms)| now > ping.at + round_trip_ms + LATE_MS)
    }

    /// The number of the next ping. Numbers wrap around.
    pub fn next_number(&self) -> u8 {
        self.last_ping.map_or(0, |last| last.number.wrapping_add(1))
    }

    /// Records that a ping is being sent. `queued_bytes` counts what is still to be written up to the end of the ping.
    /// The ping's answer confirms those bytes too, but they must still be passed to [`Self::sent`] once written.
    pub fn pinged(&mut self, queued_bytes: usize, now: MonoTime) {
        if self.bytes() + queued_bytes as u64 <= PROBE_BYTES_MAX {
            // The path is empty. Restart the interval over which its delivery rate is measured, because idle time says
            // nothing about that rate.
            self.confirmed.at = now;
            if self.state == State::Draining {
                self.state = State::Probing { at: now };
            }
        }

        let ping = Ping {
            number: self.next_number(),
            at: now,
            bytes: self.confirmed.bytes.max(self.sent_bytes + queued_bytes as u64),
            confirmed_before: self.confirmed,
            mark: self.checks.pinged(now),
        };
        self.pings.push_back(ping);
        self.last_ping = Some(ping);
    }

    /// Whether a ping has not been answered yet.
    pub fn awaits_answer(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Handles a WebSocket pong for the ping with this number. It also counts as the answer to all earlier pings. A
    /// number that belongs to no unanswered ping is ignored.
    pub fn answer_number(&mut self, number: u8, now: MonoTime) {
        if let Some(place) = self.pings.iter().position(|ping| ping.number == number) {
            self.has_pongs = true;
            for _ in 0..=place {
                self.answer_oldest(now);
            }
        }
    }

    /// Handles QUIC's acknowledgement of a packet that was sent at `sent_at`. It counts as the answer to every ping
    /// that was recorded at or before that time.
    pub fn answer_until(&mut self, sent_at: MonoTime, now: MonoTime) {
        while self.pings.front().is_some_and(|ping| ping.at <= sent_at) {
            self.answer_oldest(now);
        }
    }

    /// Handles the answer to the oldest unanswered ping: confirms the bytes sent before it, and updates the round trip,
    /// the send window and the running check.
    pub fn answer_oldest(&mut self, now: MonoTime) {
        let Some(ping) = self.pings.pop_front() else {
            return;
        };
        self.confirmed = Confirmed {
            bytes: ping.bytes,
            at: now,
        };

        let taken_ms = now.ms_since(ping.at);
        self.measure(&ping, taken_ms, now);

        let round_trip_ms = self.round_trip_ms.unwrap_or(taken_ms);
        let finding = self.checks.answered(ping.mark, taken_ms, round_trip_ms, now);
        match finding {
            // The result of a check that overlapped an earlier one comes too late to matter.
            _ if self.is_narrow() => {}
            Some(Finding::OwnQueue) => self.state = State::Draining,
            // A video's backlog fills the congestion window, behind which a check cannot show the sender's own queue.
            // So the checks go on. Speech alone needs them to end, since each of them pauses it.
            Some(Finding::LongerPath) if now < self.backlog_until => {}
            Some(Finding::LongerPath) => self.round_trip_ms = Some(taken_ms),
            None => {}
        }
    }

    /// Updates the round trip and the send window with the answer to `ping`.
    fn measure(&mut self, ping: &Ping, taken_ms: u64, now: MonoTime) {
        let known_ms = self.round_trip_ms.unwrap_or(taken_ms);
        let delivered_bytes = ping.bytes.saturating_sub(ping.confirmed_before.bytes);
        if delivered_bytes <= PROBE_BYTES_MAX {
            // No data of ours was in flight ahead of this ping, so it has measured the path's own round trip.
            // Half of the allowed queueing delay is tolerated as ordinary variation of the round trip.
            let has_slowed = taken_ms > known_ms + queue_ms(known_ms) / 2;

            // One slow probe may have been lost, or have waited for the transport to repair earlier losses.
            self.is_probe_repeated = has_slowed && self.is_narrow() && !self.is_probe_repeated;
            if self.is_probe_repeated {
                self.state = State::Draining;
                return;
            }

            self.round_trip_ms = Some(taken_ms);
            if has_slowed {
                // Even the empty path has become slower, so our own queued bytes did not cause the delay. Holding
                // frames back would gain nothing.
                self.state = State::Free;
            }
            return;
        }

        // The window is what the path delivers in the target time, at the rate that this answer shows.
        let round_trip_ms = known_ms.min(taken_ms);
        let target_ms = round_trip_ms + queue_ms(round_trip_ms);
        let elapsed_ms = now.ms_since(ping.confirmed_before.at).max(1);
        let mut window_bytes = (delivered_bytes * target_ms / elapsed_ms).max(WINDOW_BYTES_MIN);
        // Unlike a QUIC acknowledgement, a WebSocket pong is delayed by each lost TCP segment, so a late one says
        // little about the path's rate. The first pong sets `has_pongs`, which thus marks a WebSocket connection.
        if self.has_pongs {
            window_bytes = window_bytes.max(self.window_bytes * WINDOW_KEPT_PERCENT / 100);
        }

        // A timely answer shows only a lower bound of the path's rate, so it can only grow the window. It takes a late
        // answer to shrink it.
        if taken_ms > target_ms || window_bytes > self.window_bytes {
            self.window_bytes = window_bytes;
        }
        self.round_trip_ms = Some(round_trip_ms);
    }
}

#[cfg(test)]
mod tests;
