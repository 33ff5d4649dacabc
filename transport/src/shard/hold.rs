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
use std::time::Duration;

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
/// A [`Load::Medium`] is a high one if the shard needs this percentage of a core, as on a slow machine.
const HIGH_CPU_PERCENT: u64 = 80;

/// How busy a shard is with MEDIA frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    /// No frame is held.
    Light,
    /// Frames for a multiplexer's clients are held until their deadline, because their packets cost the most. Any other
    /// frame waits only for its recipient's next one. Such pairs save a third of the writes of voice calls, while most
    /// frames do not wait at all.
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
    /// The CPU time that the shard had used when the window began.
    window_began_cpu: Duration,
    /// The CPU time that it has used by now.
    cpu: Duration,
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
    /// Frames for this recipient are held back only until this time. It is extended whenever two frames arrive within
    /// `budget_ms` of each other, since those could share a write. In a call with two participants, frames never arrive
    /// that close together, so holding one would gain nothing.
    gains_until_ms: u64,
    due_ms: u64,
    frames: Vec<Bytes>,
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
            window_began_cpu: Duration::ZERO,
            cpu: Duration::ZERO,
            load: if from_per_s == 0 { Load::High } else { Load::Light },
            recipients: HashMap::new(),
            deadlines: VecDeque::new(),
        }
    }

    /// Notes the CPU time that the shard's thread has used so far.
    pub(crate) fn note_cpu(&mut self, used: Duration) {
        self.cpu = used;
    }

    /// Offers a frame for recipient `id`, for whom several may be held from the load `several_from` on. Returns whether
    /// it is held. If not, the caller must first send the frames that [`Self::take`] returns, and then this one.
    pub(crate) fn offer(&mut self, id: ConnId, several_from: Load, frame: &Bytes, now_ms: u64) -> bool {
        self.count(now_ms);
        if self.load == Load::Light || self.budget_ms == 0 {
            return false;
        }

        let recipient = self.recipients.entry(id).or_default();
        let due_ms = now_ms.saturating_add(self.budget_ms);
        let last_ms = recipient.last_frame_ms.replace(now_ms);
        if last_ms.is_some_and(|last_ms| now_ms - last_ms <= self.budget_ms) {
            recipient.gains_until_ms = due_ms.saturating_add(WINDOW_MS);
        }
        let frames_max = if self.load >= several_from { FRAMES_MAX } else { 1 };
        if now_ms >= recipient.gains_until_ms || recipient.frames.len() >= frames_max {
            return false;
        }

        if recipient.frames.is_empty() {
            recipient.due_ms = due_ms;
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
            let used = self.cpu - mem::replace(&mut self.window_began_cpu, self.cpu);
            self.load = self.load_at(per_s, used.as_millis() as u64 * 100 / elapsed_ms);

            let began_ms = mem::replace(&mut self.window_began_ms, now_ms);
            self.recipients.retain(|_, recipient| {
                !recipient.frames.is_empty() || recipient.last_frame_ms >= Some(began_ms)
            });
        }
        self.window_frames += 1;
    }

    /// The load after a window with this rate of frames and this use of a core.
    fn load_at(&self, per_s: u64, cpu_percent: u64) -> Load {
        // Hysteresis: a load lasts until the value falls below three quarters of its threshold.
        let reaches = |load: Load, value: u64, threshold: u64| {
            let quarters = if self.load >= load { 3 } else { 4 };
            value >= threshold / 4 * quarters
        };
        if !reaches(Load::Medium, per_s, self.from_per_s) {
            return Load::Light;
        }

        let high_per_s = self.from_per_s * HIGH_RATE_PERCENT / 100;
        if reaches(Load::High, per_s, high_per_s) || reaches(Load::High, cpu_percent, HIGH_CPU_PERCENT) {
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
    fn the_load_is_high_at_a_high_rate_or_on_a_core_that_is_nearly_full() {
        let mut hold = MediaHold::new(BUDGET_MS, HOLD_FROM_PER_S);
        let (mut now_ms, mut cpu) = (0, Duration::ZERO);
        for (calls, cpu_percent, load) in [
            (20, 100, Load::Light),
            (50, 70, Load::Medium),
            (50, 90, Load::High),
            (50, 70, Load::High),
            (50, 50, Load::Medium),
            (80, 50, Load::High),
            (50, 50, Load::Medium),
        ] {
            for _ in 0..2 * WINDOW_MS {
                cpu += Duration::from_micros(10 * cpu_percent);
                hold.note_cpu(cpu);
                run(&mut hold, calls, 5, now_ms..now_ms + 1);
                now_ms += 1;
            }
            assert_eq!(hold.load, load, "{calls} calls at {cpu_percent} %");
        }
    }

    #[test]
    fn at_a_medium_load_a_frame_waits_only_for_the_next() {
        let mut hold = MediaHold::new(BUDGET_MS, HOLD_FROM_PER_S);
        run(&mut hold, 50, 5, 0..310);
        let (id, frame) = (conn(1000), Bytes::new());

        // Two people speak, and their frames arrive 3 ms apart.
        let written = [310, 313, 330, 333, 350, 353].map(|now_ms| {
            while hold.take_due(now_ms, 0).is_some() {}
            if hold.offer(id, Load::High, &frame, now_ms) {
                return 0;
            }
            hold.take(id).len() + 1
        });
        assert_eq!(written, [1, 0, 0, 2, 0, 2]);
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
