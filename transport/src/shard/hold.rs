//! Decides which MEDIA frames wait, so that several leave in one write or packet. It has no I/O and no clock.
//!
//! A write costs the kernel far more than a frame's bytes do, and the frames of a call's senders arrive a few milliseconds
//! apart. A longer turn ([`crate::clock::Batching`]) would delay every message, and would cut between a recipient's frames
//! at arbitrary times. So each recipient has a deadline of its own, which its first frame starts. The shard's
//! [pressure](super::pressure) decides how far off that is.

use bytes::Bytes;
use drover_engine::ConnId;
use drover_media::time::MonoTime;
use hashbrown::HashMap;
use std::collections::VecDeque;
use std::mem;

/// How long a recipient is remembered after its last frame, and after the last two that could have shared a write.
const MEMORY_MS: u64 = 100;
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

/// The MEDIA frames that one shard holds back, so that several for one recipient leave in one write.
pub(crate) struct MediaHold {
    /// The longest time for which a frame is held at full pressure.
    budget_ms_max: u64,
    /// The longest time for which a frame is held at present.
    budget_ms: u64,
    /// When idle recipients were last forgotten.
    swept_at: MonoTime,
    /// The connections for which a frame was offered recently while the shard was loaded, whether or not it was held.
    recipients: HashMap<ConnId, Recipient>,
    /// When each recipient's held frames are due, in the order of their arrival. Just after the budget has fallen, a
    /// frame may thus wait for the former one. An entry is not removed if its frames are sent early, so it may be stale.
    deadlines: VecDeque<(MonoTime, ConnId)>,
}

#[derive(Default)]
struct Recipient {
    last_frame_at: Option<MonoTime>,
    /// Frames for this recipient are held back only until this time. It is extended whenever two frames arrive within
    /// `budget_ms` of each other, since those could share a write. In a call with two participants, frames never arrive
    /// that close together, so holding one would gain nothing.
    gains_until: MonoTime,
    due_at: MonoTime,
    frames: Vec<Bytes>,
}

impl MediaHold {
    /// Creates a hold that delays a frame by at most `budget_ms_max`, and by nothing until there is pressure.
    pub(crate) fn new(budget_ms_max: u64) -> Self {
        Self {
            budget_ms_max,
            budget_ms: 0,
            swept_at: MonoTime::ZERO,
            recipients: HashMap::new(),
            deadlines: VecDeque::new(),
        }
    }

    /// Holds further frames for this fraction of the longest time.
    pub(crate) fn set_pressure(&mut self, fraction: f64) {
        self.budget_ms = (self.budget_ms_max as f64 * fraction).round() as u64;
    }

    /// Offers a frame for recipient `id`, and returns whether it is held. If not, the caller must first send the frames
    /// that [`Self::take`] returns, and then this one.
    pub(crate) fn offer(&mut self, id: ConnId, frame: &Bytes, now: MonoTime) -> bool {
        self.forget_idle(now);
        if self.budget_ms == 0 {
            return false;
        }

        let recipient = self.recipients.entry(id).or_default();
        let due_at = now.saturating_add(self.budget_ms);
        let last_frame_at = recipient.last_frame_at.replace(now);
        if last_frame_at.is_some_and(|last_at| now - last_at <= self.budget_ms) {
            recipient.gains_until = due_at.saturating_add(MEMORY_MS);
        }
        if now >= recipient.gains_until || recipient.frames.len() == FRAMES_MAX {
            return false;
        }

        if recipient.frames.is_empty() {
            recipient.due_at = due_at;
            self.deadlines.push_back((due_at, id));
        }
        recipient.frames.push(frame.clone());
        true
    }

    /// Once in [`MEMORY_MS`], forgets the recipients that have had no frame since the last time.
    fn forget_idle(&mut self, now: MonoTime) {
        if now - self.swept_at >= MEMORY_MS {
            let since = mem::replace(&mut self.swept_at, now);
            self.recipients.retain(|_, recipient| {
                !recipient.frames.is_empty() || recipient.last_frame_at >= Some(since)
            });
        }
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
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        self.deadlines.front().map(|(due_at, _)| *due_at)
    }

    /// Takes the frames of one recipient whose deadline has passed. `released` is the number of recipients already
    /// taken in this turn; from [`RELEASES_MAX`] on, only frames that are [`OVERDUE_MS`] late are taken.
    pub(crate) fn take_due(&mut self, now: MonoTime, released: usize) -> Option<(ConnId, Vec<Bytes>)> {
        let due_by = if released < RELEASES_MAX {
            now
        } else {
            now.checked_sub(OVERDUE_MS)?
        };

        while let Some((_, id)) = self.deadlines.pop_front_if(|(due_at, _)| *due_at <= due_by) {
            if let Some(recipient) = self.recipients.get_mut(&id)
                && recipient.due_at <= due_by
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
    use std::ops::Range;

    const BUDGET_MS: u64 = 5;

    fn conn(index: u64) -> ConnId {
        ConnId {
            index: index as u32,
            generation: 0,
        }
    }

    /// Runs calls whose senders take turns within each 20 ms, one turn of the loop per millisecond. Returns the frames
    /// per write and the longest wait. Each recipient must get its frames in order.
    fn run(hold: &mut MediaHold, calls: u64, size: u64, times_ms: Range<u64>) -> (f64, u64) {
        let (mut frames, mut writes, mut longest_ms) = (0, 0, 0);
        let mut newest = HashMap::new();
        for now in times_ms.map(MonoTime::from_ms) {
            let mut write = |id, written: Vec<Bytes>| {
                writes += 1;
                for frame in written {
                    let sent_at = MonoTime::from_ms(u64::from_be_bytes(frame[..].try_into().unwrap()));
                    assert!(newest.insert(id, sent_at) < Some(sent_at));
                    longest_ms = longest_ms.max(now - sent_at);
                    frames += 1;
                }
            };
            let frame = Bytes::copy_from_slice(&now.as_ms().to_be_bytes());
            for call in (0..calls).filter(|call| (now.as_ms() + call) % (20 / size) == 0) {
                let sender = (now.as_ms() + call) / (20 / size) % size;
                for place in (0..size).filter(|place| *place != sender) {
                    let id = conn(call * size + place);
                    if !hold.offer(id, &frame, now) {
                        write(id, [hold.take(id), vec![frame.clone()]].concat());
                    }
                }
            }
            while let Some((id, held)) = hold.take_due(now, 0) {
                write(id, held);
            }
        }
        (f64::from(frames) / f64::from(writes), longest_ms)
    }

    fn under_pressure(budget_ms_max: u64, fraction: f64) -> MediaHold {
        let mut hold = MediaHold::new(budget_ms_max);
        hold.set_pressure(fraction);
        hold
    }

    #[test]
    fn under_pressure_frames_share_writes_and_wait_no_longer_than_its_part_of_the_budget() {
        for mut hold in [under_pressure(BUDGET_MS, 1.0), under_pressure(2 * BUDGET_MS, 0.5)] {
            run(&mut hold, 80, 5, 0..300);
            let (per_write, longest_ms) = run(&mut hold, 80, 5, 300..600);
            assert!(per_write > 1.9, "{per_write}");
            assert_eq!(longest_ms, BUDGET_MS);
        }
    }

    #[test]
    fn nothing_is_held_without_pressure_in_calls_of_two_or_without_a_budget() {
        for (budget_ms, fraction, size) in [(BUDGET_MS, 0.0, 5), (BUDGET_MS, 1.0, 2), (0, 1.0, 5)] {
            let mut hold = under_pressure(budget_ms, fraction);
            assert_eq!(run(&mut hold, 80, size, 0..400), (1.0, 0));
            assert_eq!(hold.next_due(), None);
        }
    }

    #[test]
    fn holding_ends_with_the_pressure_and_its_recipients_are_forgotten() {
        let mut hold = under_pressure(BUDGET_MS, 1.0);
        run(&mut hold, 80, 5, 0..300);

        hold.set_pressure(0.0);
        assert!(run(&mut hold, 20, 5, 300..600).1 <= BUDGET_MS);
        assert_eq!(run(&mut hold, 20, 5, 600..700), (1.0, 0));
        assert!(hold.recipients.is_empty() && hold.next_due().is_none());
    }

    #[test]
    fn frames_that_leave_early_take_their_deadline_along() {
        let (mut hold, id, frame) = (under_pressure(BUDGET_MS, 1.0), conn(1), Bytes::new());
        assert!(
            !hold.offer(id, &frame, MonoTime::from_ms(10)),
            "nothing is known of its frames yet"
        );
        assert!((0..FRAMES_MAX).all(|_| hold.offer(id, &frame, MonoTime::from_ms(10))));
        assert!(!hold.offer(id, &frame, MonoTime::from_ms(11)));
        assert_eq!(hold.take(id).len(), FRAMES_MAX);
        assert!(hold.offer(id, &frame, MonoTime::from_ms(12)));
        assert_eq!(
            (hold.take_due(MonoTime::from_ms(16), 0), hold.next_due()),
            (None, Some(MonoTime::from_ms(17)))
        );
        assert_eq!(hold.take_due(MonoTime::from_ms(17), 0), Some((id, vec![frame])));
    }

    #[test]
    fn a_turn_releases_a_limited_number_unless_they_are_overdue() {
        let mut hold = under_pressure(BUDGET_MS, 1.0);
        for index in (0..200).flat_map(|index| [index; 2]) {
            hold.offer(conn(index), &Bytes::new(), MonoTime::from_ms(10));
        }
        let mut turn = |now| (0..).map_while(|n| hold.take_due(now, n)).count();
        let due_at = MonoTime::from_ms(10) + BUDGET_MS;
        assert_eq!(turn(due_at), RELEASES_MAX);
        assert_eq!(turn(due_at + OVERDUE_MS - 1), RELEASES_MAX);
        assert_eq!(turn(due_at + OVERDUE_MS), 200 - 2 * RELEASES_MAX);
    }
}
