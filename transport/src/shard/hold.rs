//! Decides which MEDIA frames wait, so that several leave in one write or packet. It has no I/O and no clock.
//!
//! A write costs the kernel far more than a frame's bytes do, and the frames of a call's senders arrive a few milliseconds
//! apart. A longer turn ([`crate::clock::Batching`]) would delay every message, and would cut between a recipient's frames
//! at arbitrary times. So each recipient has a deadline of its own, which its first frame starts.

use bytes::Bytes;
use drover_engine::ConnId;
use hashbrown::HashMap;
use std::collections::VecDeque;
use std::mem;

/// The interval over which the rate of outgoing frames is measured. It is long enough that the burst from one video
/// key frame in a large call does not count as load.
const WINDOW_MS: u64 = 100;
/// The most frames that are held back for one recipient. Holding more would save few further writes, and each held
/// frame keeps a read buffer alive.
///
/// The limit is per recipient, so one call cannot use up another's room.
const FRAMES_MAX: usize = 8;
/// The most recipients whose held frames are sent in one turn, unless the frames are overdue. All frames that arrive
/// during a long turn get the same deadline, so sending them at once would make another long turn. Without this limit,
/// a busy shard's turns grow to several milliseconds.
const RELEASES_MAX: usize = 64;
/// A frame that is this far past its deadline is sent even if the turn has reached [`RELEASES_MAX`]. Otherwise calls
/// would starve when other work makes the turns long.
const OVERDUE_MS: u64 = 4;
/// The rate of frames for a [`Load::High`], in percent of that for a [`Load::Medium`].
const HIGH_RATE_PERCENT: u64 = 175;
/// The usual time between a speaker's frames. With another, the predictions are poor, but no frame exceeds its deadline.
const PERIOD_MS: u64 = 20;
/// How much the time between a speaker's frames may differ from that, since the shard reads its clock once in a turn.
const JITTER_MS: u64 = 1;

/// How busy a shard is with MEDIA frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    /// No frame is held.
    Light,
    /// Frames for a multiplexer's clients are held until their deadline, because their packets cost the most. Any other
    /// frame waits only if another is expected by then. That saves nearly as many writes, and the last frame of a
    /// write does not wait at all.
    Medium,
    /// Frames for all clients are held until their deadline, so that the shard carries as many calls as it can.
    High,
}

/// The MEDIA frames that one shard holds back, so that several for one recipient leave in one write. Times are
/// monotonic milliseconds.
pub(crate) struct MediaHold {
    /// The longest time for which a frame is held.
    budget_ms: u64,
    /// The frames per second from which the load is medium.
    from_per_s: u64,
    window_began_ms: u64,
    window_frames: u64,
    load: Load,
    /// The connections for which a frame was offered recently while the shard was loaded, whether or not it was held.
    recipients: HashMap<ConnId, Recipient>,
    /// When each recipient's held frames are due, earliest first. An entry is not removed if its frames are sent early,
    /// so it may be stale.
    deadlines: VecDeque<(u64, ConnId)>,
}

#[derive(Default)]
struct Recipient {
    last_frame_ms: Option<u64>,
    /// Bit `n` is set if a frame arrived `n` ms before `last_frame_ms`.
    arrivals: u64,
    /// Frames for this recipient are held back only until this time. It is extended whenever two frames arrive within
    /// `budget_ms` of each other, since those could share a write. In a call with two participants, frames never arrive
    /// that close together, so holding one would gain nothing.
    gains_until_ms: u64,
    due_ms: u64,
    frames: Vec<Bytes>,
}

impl Recipient {
    /// Notes a frame's arrival, and returns the time since the last one.
    fn note_frame(&mut self, now_ms: u64) -> Option<u64> {
        let gap_ms = self.last_frame_ms.replace(now_ms).map(|last_ms| now_ms - last_ms);
        self.arrivals = match gap_ms {
            Some(gap_ms @ ..PERIOD_MS) => self.arrivals << gap_ms | 1,
            _ => 1,
        };
        gap_ms
    }

    /// Whether another speaker's frame is likely to follow the last one within `wait_ms`, as it did one period earlier.
    fn expects_frame_within(&self, wait_ms: u64) -> bool {
        let mut ages_ms = PERIOD_MS.saturating_sub(wait_ms)..PERIOD_MS - JITTER_MS;
        ages_ms.any(|age_ms| self.arrivals >> age_ms & 1 == 1)
    }
}

impl MediaHold {
    /// Creates a hold that delays a frame by at most `budget_ms`. It delays frames only once the shard sends
    /// `from_per_s` or more of them per second. With a `budget_ms` of 0, no frame is delayed.
    pub(crate) fn new(budget_ms: u64, from_per_s: u64) -> Self {
        Self {
            budget_ms,
            from_per_s,
            window_began_ms: 0,
            window_frames: 0,
            load: if from_per_s == 0 { Load::High } else { Load::Light },
            recipients: HashMap::new(),
            deadlines: VecDeque::new(),
        }
    }

    /// Offers a frame for recipient `id`, and returns whether it is held. If not, the caller must first send the frames
    /// that [`Self::take`] returns, and then this one. At or above the load `in_full_from`, a frame that may be held
    /// waits until its deadline. Below that load, it is held only if another frame is expected by then.
    pub(crate) fn offer(&mut self, id: ConnId, in_full_from: Load, frame: &Bytes, now_ms: u64) -> bool {
        self.count(now_ms);
        if self.load == Load::Light || self.budget_ms == 0 {
            return false;
        }

        let recipient = self.recipients.entry(id).or_default();
        let due_ms = now_ms.saturating_add(self.budget_ms);
        if recipient
            .note_frame(now_ms)
            .is_some_and(|gap_ms| gap_ms <= self.budget_ms)
        {
            recipient.gains_until_ms = due_ms.saturating_add(WINDOW_MS);
        }
        if now_ms >= recipient.gains_until_ms || recipient.frames.len() == FRAMES_MAX {
            return false;
        }

        if recipient.frames.is_empty() {
            recipient.due_ms = due_ms;
        }
        let wait_ms = recipient.due_ms.saturating_sub(now_ms);
        if self.load < in_full_from && !recipient.expects_frame_within(wait_ms) {
            return false;
        }

        if recipient.frames.is_empty() {
            self.deadlines.push_back((due_ms, id));
        }
        recipient.frames.push(frame.clone());
        true
    }

    /// Counts a frame. At the end of a window, judges the load and forgets the idle recipients.
    fn count(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms - self.window_began_ms;
        if elapsed_ms >= WINDOW_MS {
            let per_s = mem::take(&mut self.window_frames) * 1_000 / elapsed_ms;
            self.load = self.load_at(per_s);

            let began_ms = mem::replace(&mut self.window_began_ms, now_ms);
            self.recipients.retain(|_, recipient| {
                !recipient.frames.is_empty() || recipient.last_frame_ms >= Some(began_ms)
            });
        }
        self.window_frames += 1;
    }

    /// The load after a window with this rate of frames.
    fn load_at(&self, per_s: u64) -> Load {
        // Hysteresis: a load lasts until the rate falls below three quarters of its threshold.
        let reaches = |load: Load, threshold: u64| {
            let quarters = if self.load >= load { 3 } else { 4 };
            per_s >= threshold / 4 * quarters
        };
        if !reaches(Load::Medium, self.from_per_s) {
            return Load::Light;
        }

        let high_per_s = self.from_per_s * HIGH_RATE_PERCENT / 100;
        if reaches(Load::High, high_per_s) {
            return Load::High;
        }
        Load::Medium
    }

    /// Takes a recipient's frames, oldest first.
    #[inline]
    pub(crate) fn take(&mut self, id: ConnId) -> Vec<Bytes> {
        if self.deadlines.is_empty() {
            return Vec::new();
        }
        let recipient = self.recipients.get_mut(&id);
        recipient.map_or_else(Vec::new, |recipient| mem::take(&mut recipient.frames))
    }

    /// The earliest time at which frames may be due.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.deadlines.front().map(|(due_ms, _)| *due_ms)
    }

    /// Takes the frames of one recipient whose deadline has passed. `released` is the number of recipients already
    /// taken in this turn; from [`RELEASES_MAX`] on, only frames that are [`OVERDUE_MS`] late are taken.
    pub(crate) fn take_due(&mut self, now_ms: u64, released: usize) -> Option<(ConnId, Vec<Bytes>)> {
        let due_by_ms = if released < RELEASES_MAX {
            now_ms
        } else {
            now_ms.checked_sub(OVERDUE_MS)?
        };

        while let Some((_, id)) = self.deadlines.pop_front_if(|(due_ms, _)| *due_ms <= due_by_ms) {
            if let Some(recipient) = self.recipients.get_mut(&id)
                && recipient.due_ms <= due_by_ms
                && !recipient.frames.is_empty()
            {
                return Some((id, mem::take(&mut recipient.frames)));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::HOLD_FROM_PER_S;
    use std::ops::Range;

    const BUDGET_MS: u64 = 5;

    fn conn(slot: u64) -> ConnId {
        ConnId {
            slot: slot as u32,
            generation: 0,
        }
    }

    /// Runs calls whose senders take turns within each 20 ms, one turn of the loop per millisecond. Returns the frames
    /// per write and the longest wait. Each recipient must get its frames in order.
    fn run(hold: &mut MediaHold, calls: u64, size: u64, times_ms: Range<u64>) -> (f64, u64) {
        let (mut frames, mut writes, mut longest_ms) = (0, 0, 0);
        let mut newest = HashMap::new();
        for now_ms in times_ms {
            let mut write = |id, written: Vec<Bytes>| {
                writes += 1;
                for frame in written {
                    let sent_ms = u64::from_be_bytes(frame[..].try_into().unwrap());
                    assert!(newest.insert(id, sent_ms) < Some(sent_ms));
                    longest_ms = longest_ms.max(now_ms - sent_ms);
                    frames += 1;
                }
            };
            let frame = Bytes::copy_from_slice(&now_ms.to_be_bytes());
            for call in (0..calls).filter(|call| (now_ms + call) % (20 / size) == 0) {
                let sender = (now_ms + call) / (20 / size) % size;
                for place in (0..size).filter(|place| *place != sender) {
                    let id = conn(call * size + place);
                    if !hold.offer(id, Load::Medium, &frame, now_ms) {
                        write(id, [hold.take(id), vec![frame.clone()]].concat());
                    }
                }
            }
            while let Some((id, held)) = hold.take_due(now_ms, 0) {
                write(id, held);
            }
        }
        (f64::from(frames) / f64::from(writes), longest_ms)
    }

    /// 80 calls of five, 80 000 frames a second, for 300 ms.
    fn loaded(budget_ms: u64) -> MediaHold {
        let mut hold = MediaHold::new(budget_ms, HOLD_FROM_PER_S);
        run(&mut hold, 80, 5, 0..300);
        hold
    }

    #[test]
    fn under_load_frames_share_writes_and_wait_no_longer_than_the_budget() {
        let (per_write, longest_ms) = run(&mut loaded(BUDGET_MS), 80, 5, 300..600);
        assert!(per_write > 1.9, "{per_write}");
        assert_eq!(longest_ms, BUDGET_MS);
    }

    #[test]
    fn nothing_is_held_at_a_light_load_in_calls_of_two_or_without_a_budget() {
        for (budget_ms, calls, size) in [(BUDGET_MS, 35, 5), (BUDGET_MS, 800, 2), (0, 80, 5)] {
            let mut hold = MediaHold::new(budget_ms, HOLD_FROM_PER_S);
            assert_eq!(run(&mut hold, calls, size, 0..400), (1.0, 0), "{calls} calls");
            assert_eq!(hold.next_ms(), None);
        }
    }

    #[test]
    fn the_load_follows_the_rate_and_falls_later_than_it_rises() {
        let mut hold = MediaHold::new(BUDGET_MS, HOLD_FROM_PER_S);
        let mut now_ms = 0;
        for (calls, load) in [
            (20, Load::Light),
            (60, Load::Medium),
            (80, Load::High),
            (60, Load::High),
            (50, Load::Medium),
        ] {
            run(&mut hold, calls, 5, now_ms..now_ms + 2 * WINDOW_MS);
            now_ms += 2 * WINDOW_MS;
            assert_eq!(hold.load, load, "{calls} calls");
        }
    }

    #[test]
    fn at_a_medium_load_a_frame_waits_only_if_another_is_expected() {
        let mut hold = MediaHold::new(BUDGET_MS, HOLD_FROM_PER_S);
        run(&mut hold, 50, 5, 0..310);
        let (id, frame) = (conn(1000), Bytes::new());

        // Three people speak, whose frames arrive 2 ms apart. Then the last two fall silent.
        let written = [310, 312, 314, 330, 332, 334, 350, 370].map(|now_ms| {
            while hold.take_due(now_ms, 0).is_some() {}
            if hold.offer(id, Load::High, &frame, now_ms) {
                return 0;
            }
            hold.take(id).len() + 1
        });
        assert_eq!(written, [1, 1, 1, 0, 0, 3, 0, 1]);
    }

    #[test]
    fn holding_ends_with_the_load_and_its_recipients_are_forgotten() {
        let mut hold = loaded(BUDGET_MS);
        assert_eq!(
            run(&mut hold, 35, 5, 300..600).1,
            BUDGET_MS,
            "just below the threshold"
        );
        run(&mut hold, 20, 5, 600..900);
        assert_eq!(run(&mut hold, 20, 5, 900..1_000), (1.0, 0));
        assert!(hold.recipients.is_empty() && hold.next_ms().is_none());

        let mut hold = loaded(BUDGET_MS);
        run(&mut hold, 0, 5, 300..5_000);
        assert_eq!(run(&mut hold, 1, 5, 5_000..5_050), (1.0, 0), "after a silence");
    }

    #[test]
    fn frames_that_leave_early_take_their_deadline_along() {
        let (mut hold, id, frame) = (MediaHold::new(BUDGET_MS, 0), conn(1), Bytes::new());
        assert!(
            !hold.offer(id, Load::Medium, &frame, 10),
            "nothing is known of its frames yet"
        );
        assert!((0..FRAMES_MAX).all(|_| hold.offer(id, Load::Medium, &frame, 10)));
        assert!(!hold.offer(id, Load::Medium, &frame, 11));
        assert_eq!(hold.take(id).len(), FRAMES_MAX);
        assert!(hold.offer(id, Load::Medium, &frame, 12));
        assert_eq!((hold.take_due(16, 0), hold.next_ms()), (None, Some(17)));
        assert_eq!(hold.take_due(17, 0), Some((id, vec![frame])));
    }

    #[test]
    fn a_turn_releases_a_limited_number_unless_they_are_overdue() {
        let mut hold = MediaHold::new(BUDGET_MS, 0);
        for slot in (0..200).flat_map(|slot| [slot; 2]) {
            hold.offer(conn(slot), Load::Medium, &Bytes::new(), 10);
        }
        let mut turn = |now_ms| (0..).map_while(|n| hold.take_due(now_ms, n)).count();
        let due_ms = 10 + BUDGET_MS;
        assert_eq!(turn(due_ms), RELEASES_MAX);
        assert_eq!(turn(due_ms + OVERDUE_MS - 1), RELEASES_MAX);
        assert_eq!(turn(due_ms + OVERDUE_MS), 200 - 2 * RELEASES_MAX);
    }
}
