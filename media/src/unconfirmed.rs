//! Limits how long a call's bytes may stay unconfirmed, wherever they wait: in a socket, a proxy or the network. It has no
//! I/O and no clock. The relay keeps one for each listener, and the client library one for its uplink.
//!
//! A ping waits in the same queues as the bytes before it, so its answer confirms them. While answers come in time, pings
//! are rare and nothing is limited. When one is overdue, the sender waits until the path is empty, and measures the round
//! trip with a ping that travels alone, a *probe*. From then on, only as many bytes may be unconfirmed as the path delivers
//! in that round trip and a short queue. The sender drops the frames that this holds back for too long.

use std::collections::VecDeque;

/// The time between pings on a path that keeps up. Each answer costs the sender a read.
const PING_MS: u64 = 500;
/// While the window applies, a ping follows each quarter of the window's bytes, or fewer bytes after this time.
const WINDOW_PING_MS: u64 = 100;
/// The most unanswered pings. A peer that has this many gets no more.
const PINGS_MAX: usize = 64;
/// A ping that confirms at most this many bytes, which is a ping's own size, is a probe.
const PROBE_BYTES_MAX: u64 = 16;
/// The queueing delay that the window aims at on a short path.
const QUEUE_MS_MIN: u64 = 100;
/// The smallest window and write. With less, packet headers would take more than a tenth of a narrow path.
const WINDOW_BYTES_MIN: u64 = 600;
/// Up to this many unconfirmed bytes do not show that a path is narrow, however late they are confirmed.
const HARMLESS_BYTES: u64 = 4096;
/// How long a probe's result is used. A path's own delay can rise, and a window for the old one would starve the call.
const WINDOW_FOR_MS: u64 = 5_000;
/// One late pong leaves at least this share of the window. A short queue loses many segments, and TCP holds the pongs up
/// behind each, which says little about the path's rate.
const WINDOW_KEPT_PERCENT: u64 = 85;
/// A window that has held nothing back for this long is not renewed, and a call without frames for this long has ended.
const QUIET_MS: u64 = 2_000;
/// A peer that answers nothing for this long after a ping was due is not waited for, so that it still hears its call.
const PATIENCE_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Nothing is limited.
    #[default]
    Free,
    /// Nothing but pings is sent until everything is confirmed.
    Draining,
    /// The probe has just been sent. Bytes in the same packet would lengthen its round trip.
    Probing { at_ms: u64 },
    /// The window applies until `until_ms`. `full_ms` is when it began, or last held bytes back.
    Windowed { until_ms: u64, full_ms: u64 },
}

/// How much of the sent bytes a peer had confirmed, and when.
#[derive(Clone, Copy, Debug, Default)]
struct Confirmed {
    bytes: u64,
    at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ping {
    number: u8,
    at_ms: u64,
    /// The total of sent bytes that the ping's answer confirms.
    bytes: u64,
    /// What the peer had confirmed when the ping was sent.
    confirmed_before: Confirmed,
}

/// What one sender has sent to one peer. Times are monotonic milliseconds.
///
/// Before each write, the sender calls [`Self::advance`], sends a ping if [`Self::wants_ping`], and then writes what
/// [`Self::allowance`] lets it.
#[derive(Debug, Default)]
pub struct Unconfirmed {
    state: State,
    sent_bytes: u64,
    confirmed: Confirmed,
    /// The unanswered pings, oldest first.
    pings: VecDeque<Ping>,
    last_ping: Option<Ping>,
    /// The round trip of the empty path. Until the peer has answered a ping it is unknown, and nothing is limited.
    round_trip_ms: Option<u64>,
    /// The most bytes that may be unconfirmed in [`State::Windowed`].
    window_bytes: u64,
    /// When the call counts as ended, unless another frame is sent.
    call_until_ms: u64,
    /// Set if the answers are pongs, which TCP holds up behind each lost segment. QUIC's acknowledgements pass a loss.
    has_pongs: bool,
}

/// The queueing delay that the window aims at. It grows with the round trip, because a long path's delay varies more: a
/// lost packet or a full congestion window costs a round trip.
fn queue_ms(round_trip_ms: u64) -> u64 {
    QUEUE_MS_MIN + round_trip_ms / 2
}

impl Unconfirmed {
    /// Notes that a MEDIA frame is to be sent. Outside a call there are no pings and no limit.
    #[inline]
    pub fn note_media(&mut self, now_ms: u64) {
        self.call_until_ms = now_ms + QUIET_MS;
    }

    /// Counts bytes of any kind that were sent, since all of them share the path's queues.
    #[inline]
    pub fn sent(&mut self, bytes: usize) {
        self.sent_bytes += bytes as u64;
    }

    /// The bytes that are sent and not yet confirmed.
    fn bytes(&self) -> u64 {
        self.sent_bytes.saturating_sub(self.confirmed.bytes)
    }

    /// The most bytes of the next write. A frame may exceed any allowance but 0.
    #[inline]
    pub fn allowance(&self) -> usize {
        match self.state {
            State::Free => usize::MAX,
            // A window is written in parts with pings between them, so that the answers do not come all at once.
            State::Windowed { .. } if self.bytes() < self.window_bytes => {
                (self.window_bytes / 3).max(WINDOW_BYTES_MIN) as usize
            }
            _ => 0,
        }
    }

    /// Whether the sender has to wait for an answer.
    #[inline]
    pub fn is_holding(&self) -> bool {
        self.allowance() == 0
    }

    /// Changes the state if an answer is overdue, the probe has left, the window has expired or the call has ended.
    #[inline]
    pub fn advance(&mut self, now_ms: u64) {
        if self.state == State::Free && self.pings.is_empty() {
            return;
        }
        let Some(round_trip_ms) = self.round_trip_ms else {
            return;
        };

        let limit_ms = round_trip_ms + 2 * queue_ms(round_trip_ms);
        let due_ms = self.pings.front().map_or(now_ms, |ping| ping.at_ms + limit_ms);
        let is_abandoned = now_ms > due_ms.max(self.confirmed.at_ms) + PATIENCE_MS;

        self.state = match self.state {
            _ if is_abandoned || now_ms >= self.call_until_ms => State::Free,
            State::Free if self.bytes() <= HARMLESS_BYTES => State::Free,
            _ if now_ms > due_ms => State::Draining,
            State::Probing { at_ms } if now_ms > at_ms => State::Windowed {
                // Draining leaves the path idle for a round trip, so a long one is measured less often.
                until_ms: now_ms + WINDOW_FOR_MS + 5 * round_trip_ms,
                full_ms: now_ms,
            },
            State::Windowed { until_ms, .. } if now_ms < until_ms && self.is_holding() => State::Windowed {
                until_ms,
                full_ms: now_ms,
            },
            State::Windowed { until_ms, full_ms } if now_ms >= until_ms => {
                if now_ms < full_ms + QUIET_MS {
                    State::Draining
                } else {
                    State::Free
                }
            }
            state => state,
        };
    }

    /// Whether a ping should be sent now, ahead of the next write and whatever the allowance.
    #[inline]
    pub fn wants_ping(&self, now_ms: u64) -> bool {
        if now_ms >= self.call_until_ms || self.pings.len() >= PINGS_MAX {
            return false;
        }
        let Some(last) = &self.last_ping else {
            return true;
        };

        let new_bytes = self.sent_bytes.saturating_sub(last.bytes);
        match self.state {
            State::Free => now_ms >= last.at_ms + PING_MS,
            State::Draining => new_bytes > 0 || self.pings.is_empty(),
            State::Probing { .. } => false,
            // If an answer is on its way, the ping can share a packet with the write that follows it.
            State::Windowed { .. } if self.is_holding() => self.pings.is_empty(),
            State::Windowed { .. } => {
                new_bytes >= self.window_bytes / 4 || (new_bytes > 0 && now_ms >= last.at_ms + WINDOW_PING_MS)
            }
        }
    }

    /// The number of the next ping. Numbers wrap around.
    pub fn next_number(&self) -> u8 {
        self.last_ping.map_or(0, |last| last.number.wrapping_add(1))
    }

    /// Notes a ping. Its answer also confirms the next `queued_bytes` that will be counted as [sent](Self::sent).
    pub fn pinged(&mut self, queued_bytes: usize, now_ms: u64) {
        if self.bytes() + queued_bytes as u64 <= PROBE_BYTES_MAX {
            // The time for which the path was idle says nothing about its rate.
            self.confirmed.at_ms = now_ms;
            if self.state == State::Draining {
                self.state = State::Probing { at_ms: now_ms };
            }
        }

        let ping = Ping {
            number: self.next_number(),
            at_ms: now_ms,
            bytes: self.confirmed.bytes.max(self.sent_bytes + queued_bytes as u64),
            confirmed_before: self.confirmed,
        };
        self.pings.push_back(ping);
        self.last_ping = Some(ping);
    }

    /// Whether a ping has not been answered yet.
    pub fn awaits_answer(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Takes the answer to the ping with this number, which stands for those before it too. Other numbers are ignored.
    pub fn answer_number(&mut self, number: u8, now_ms: u64) {
        if let Some(place) = self.pings.iter().position(|ping| ping.number == number) {
            self.has_pongs = true;
            for _ in 0..=place {
                self.answer_oldest(now_ms);
            }
        }
    }

    /// Takes the acknowledgement of a packet that was sent at `sent_ms`, which answers the pings until then.
    pub fn answer_until(&mut self, sent_ms: u64, now_ms: u64) {
        while self.pings.front().is_some_and(|ping| ping.at_ms <= sent_ms) {
            self.answer_oldest(now_ms);
        }
    }

    /// Takes the answer to the oldest ping.
    pub fn answer_oldest(&mut self, now_ms: u64) {
        let Some(ping) = self.pings.pop_front() else {
            return;
        };
        self.confirmed = Confirmed {
            bytes: ping.bytes,
            at_ms: now_ms,
        };

        let taken_ms = now_ms.saturating_sub(ping.at_ms);
        let known_ms = self.round_trip_ms.unwrap_or(taken_ms);
        let delivered_bytes = ping.bytes.saturating_sub(ping.confirmed_before.bytes);
        if delivered_bytes <= PROBE_BYTES_MAX {
            // The ping was a probe, so it has measured the empty path.
            self.round_trip_ms = Some(taken_ms);
            if taken_ms > known_ms + queue_ms(known_ms) / 2 {
                // The delay is not our queue, so holding frames back would gain nothing.
                self.state = State::Free;
            }
            return;
        }

        // The window is what the path delivers in the target time, at the rate that this answer shows.
        let round_trip_ms = known_ms.min(taken_ms);
        let target_ms = round_trip_ms + queue_ms(round_trip_ms);
        let elapsed_ms = now_ms.saturating_sub(ping.confirmed_before.at_ms).max(1);
        let mut window_bytes = (delivered_bytes * target_ms / elapsed_ms).max(WINDOW_BYTES_MIN);
        if self.has_pongs {
            window_bytes = window_bytes.max(self.window_bytes * WINDOW_KEPT_PERCENT / 100);
        }

        // An answer in time shows only that the path carries at least this much.
        if taken_ms > target_ms || window_bytes > self.window_bytes {
            self.window_bytes = window_bytes;
        }
        self.round_trip_ms = Some(round_trip_ms);
    }
}

#[cfg(test)]
mod tests;
