//! The marked videos that wait for one recipient (docs/reference/media.md).
//!
//! A picture depends on all before it in its *group*, which begins with a key frame. Dropping one piece would thus freeze
//! the video until the next key frame, and waste the path on pictures that nobody can show. So a video's frames have no
//! age limit of their own. A video that has fallen behind gives up the end of its group when the next key frame arrives.
//!
//! Each video has a queue of its own, and they take turns frame by frame. One sender's key frame then does not hold up
//! the pictures of the others.

use super::QueuedFrame;
use crate::frame::{VideoId, VideoPiece};
use crate::time::MonoTime;
use drover_wire::weald::video::Mark;
use std::collections::VecDeque;

/// A video is behind if its oldest frame has waited this long. Any value from 100 to 500 ms freezes it equally often.
const BEHIND_MS: u64 = 200;
/// How long a video waits for a key frame, both with frames in its queue and after it has given those up. This is the
/// last resort for a sender that sends no further key frame.
const KEY_FRAME_WAIT_MS: u64 = 10_000;
/// The most videos that have a queue at a time. It bounds the search for a frame's queue. The frames of further videos
/// wait as if they had no mark.
const VIDEOS_MAX: usize = 256;

#[derive(Debug)]
struct Queue {
    video: VideoId,
    /// The waiting frames, at least one.
    frames: VecDeque<QueuedFrame>,
}

/// A video that has given up frames before its next key frame has come, so that the rest of its group is of no use.
#[derive(Debug)]
struct Broken {
    video: VideoId,
    until: MonoTime,
}

/// The queues of a recipient's videos.
#[derive(Debug, Default)]
pub(super) struct Videos {
    /// The queues in the order of their next turns.
    queues: VecDeque<Queue>,
    /// The latest [`VIDEOS_MAX`] videos that have broken, oldest first.
    broken: VecDeque<Broken>,
    /// The total [cost](QueuedFrame::cost) of the frames in `queues`.
    cost: usize,
}

impl Videos {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// The number of waiting frames.
    pub(super) fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.frames.len()).sum()
    }

    pub(super) fn cost(&self) -> usize {
        self.cost
    }

    fn place_of(&self, video: VideoId) -> Option<usize> {
        self.queues.iter().position(|queue| queue.video == video)
    }

    /// If `piece` begins a group and its video is behind, drops the frames before it. Returns their number.
    pub(super) fn skip_if_behind(&mut self, piece: VideoPiece, now: MonoTime) -> usize {
        if piece.mark != Mark::KeyFrame {
            return 0;
        }
        self.broken.retain(|broken| broken.video != piece.video);

        match self.place_of(piece.video) {
            Some(place) if self.waited_ms(place, now) >= BEHIND_MS => self.remove(place),
            _ => 0,
        }
    }

    /// Whether `piece` belongs to a group of which earlier frames were given up.
    pub(super) fn is_skipping(&self, piece: VideoPiece, now: MonoTime) -> bool {
        let is_its = |broken: &Broken| broken.video == piece.video && now < broken.until;
        piece.mark != Mark::KeyFrame && self.broken.iter().any(is_its)
    }

    /// Whether the video of `piece` has a queue or can get one.
    pub(super) fn has_place_for(&self, piece: VideoPiece) -> bool {
        self.queues.len() < VIDEOS_MAX || self.place_of(piece.video).is_some()
    }

    pub(super) fn push(&mut self, piece: VideoPiece, frame: QueuedFrame) {
        // Making room for this very frame may have broken its video.
        if piece.mark == Mark::KeyFrame {
            self.broken.retain(|broken| broken.video != piece.video);
        }

        self.cost += frame.cost();
        match self.place_of(piece.video) {
            Some(place) => self.queues[place].frames.push_back(frame),
            None => self.queues.push_back(Queue {
                video: piece.video,
                frames: VecDeque::from([frame]),
            }),
        }
    }

    /// Takes the frame whose turn it is.
    pub(super) fn pop(&mut self) -> Option<QueuedFrame> {
        let queue = self.queues.front_mut()?;
        let frame = queue.frames.pop_front()?;
        self.cost -= frame.cost();

        if queue.frames.is_empty() {
            self.queues.pop_front();
        } else {
            self.queues.rotate_left(1);
        }
        Some(frame)
    }

    /// How many turns the longest queue needs.
    #[inline]
    pub(super) fn rounds(&self) -> usize {
        self.queues
            .iter()
            .map(|queue| queue.frames.len())
            .max()
            .unwrap_or(0)
    }

    /// The frames of so many rounds, in the order in which [`Self::pop`] takes them.
    pub(super) fn in_turns(&self, rounds: usize) -> impl Iterator<Item = &QueuedFrame> + Clone {
        (0..rounds).flat_map(move |round| {
            self.queues
                .iter()
                .filter_map(move |queue| queue.frames.get(round))
        })
    }

    /// Gives up the videos that have waited in vain for a key frame. Returns the number of their frames.
    pub(super) fn expire(&mut self, now: MonoTime) -> usize {
        let mut shed = 0;
        for place in (0..self.queues.len()).rev() {
            if self.waited_ms(place, now) > KEY_FRAME_WAIT_MS {
                shed += self.give_up(place, now);
            }
        }
        shed
    }

    /// Gives up the video with the most frames, and returns their number.
    pub(super) fn give_up_longest(&mut self, now: MonoTime) -> usize {
        let longest = (0..self.queues.len()).max_by_key(|place| self.queues[*place].frames.len());
        longest.map_or(0, |place| self.give_up(place, now))
    }

    /// Drops a video's frames now, and its further ones up to its next key frame. Returns how many were waiting.
    fn give_up(&mut self, place: usize, now: MonoTime) -> usize {
        if self.broken.len() == VIDEOS_MAX {
            self.broken.pop_front();
        }
        self.broken.push_back(Broken {
            video: self.queues[place].video,
            until: now + KEY_FRAME_WAIT_MS,
        });
        self.remove(place)
    }

    /// Drops a queue, and returns the number of its frames.
    fn remove(&mut self, place: usize) -> usize {
        let Some(Queue { frames, .. }) = self.queues.remove(place) else {
            return 0;
        };
        self.cost -= frames.iter().map(QueuedFrame::cost).sum::<usize>();
        frames.len()
    }

    /// How long the oldest frame of all has waited.
    #[inline]
    pub(super) fn longest_wait_ms(&self, now: MonoTime) -> u64 {
        let waits_ms = (0..self.queues.len()).map(|place| self.waited_ms(place, now));
        waits_ms.max().unwrap_or(0)
    }

    /// How long the oldest frame of a queue has waited.
    fn waited_ms(&self, place: usize, now: MonoTime) -> u64 {
        now.ms_since(self.queues[place].frames[0].queued_at)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MediaQueue, QUEUE_BYTES_MAX, QueueLimit};
    use super::*;
    use crate::drops::{Drops, Reason};
    use bytes::Bytes;
    use drover_wire::id::CallId;
    use drover_wire::weald::frame::Frame;
    use drover_wire::weald::video::COUNTER_MASK;
    use drover_wire::ws;

    fn media(stream: u32, seq: u64) -> Bytes {
        let mut frame = Vec::new();
        Frame::Media {
            call_id: CallId([1; 16]),
            stream: stream.to_be_bytes(),
            seq,
            ct: &[0; 1000],
        }
        .encode(&mut frame);

        let mut message = Vec::new();
        ws::binary_head(frame.len(), &mut message);
        message.extend(frame);
        message.into()
    }

    fn key(stream: u32, number: u64) -> Bytes {
        media(stream, Mark::KeyFrame.seq(number))
    }

    fn piece(stream: u32, number: u64) -> Bytes {
        media(stream, Mark::Other.seq(number))
    }

    fn voice(number: u64) -> Bytes {
        media(0, number)
    }

    fn number_of(message: &Bytes) -> u64 {
        match Frame::decode(ws::payload(message)) {
            Ok(Frame::Media { seq, .. }) => seq & COUNTER_MASK,
            other => panic!("{other:?}"),
        }
    }

    fn waiting(queue: &MediaQueue) -> Vec<u64> {
        queue.messages().map(number_of).collect()
    }

    fn skipped(frames: usize) -> Drops {
        Drops::of(Reason::SkippedGroup, frames)
    }

    /// A queue with `QueueLimit::Lab` in which these frames have waited since time 0.
    fn lab(frames: impl IntoIterator<Item = Bytes>) -> MediaQueue {
        let mut queue = MediaQueue::new(QueueLimit::Lab);
        for frame in frames {
            assert_eq!(queue.push(MonoTime::ZERO, frame), Drops::NONE);
        }
        queue
    }

    #[test]
    fn voice_goes_first_and_videos_take_turns() {
        let mut queue = lab([
            key(1, 10),
            piece(1, 11),
            piece(1, 12),
            key(2, 20),
            voice(1),
            piece(2, 21),
        ]);
        assert_eq!(waiting(&queue), [1, 10, 20, 11, 21, 12]);

        // Writing takes the frames in that same order.
        let written: usize = queue.pieces().take(2).map(<[u8]>::len).sum();
        queue.advance(written);
        assert_eq!(waiting(&queue), [20, 11, 21, 12]);
    }

    #[test]
    fn outside_the_lab_the_mark_means_nothing() {
        let mut queue = MediaQueue::default();
        for frame in [key(1, 10), voice(1)] {
            queue.push(MonoTime::ZERO, frame);
        }
        assert_eq!(waiting(&queue), [10, 1]);
        assert_eq!(queue.expire(MonoTime::from_ms(201)), Drops::of(Reason::TooOld, 2));
    }

    #[test]
    fn only_a_video_that_is_behind_skips_and_only_to_a_key_frame() {
        let mut queue = lab([key(1, 10), key(2, 20)]);
        assert_eq!(
            queue.push(MonoTime::from_ms(BEHIND_MS - 1), key(1, 11)),
            Drops::NONE
        );
        assert_eq!(queue.push(MonoTime::from_ms(5000), piece(1, 12)), Drops::NONE);
        assert_eq!(queue.expire(MonoTime::from_ms(5000)), Drops::NONE);

        assert_eq!(queue.push(MonoTime::from_ms(5000), key(1, 13)), skipped(3));
        assert_eq!(waiting(&queue), [20, 13]);
    }

    #[test]
    fn a_partly_written_frame_is_finished_before_voice_and_a_skip() {
        let mut queue = lab([key(1, 10), piece(1, 11)]);
        queue.advance(5);
        queue.push(MonoTime::from_ms(1000), voice(1));
        assert_eq!(queue.push(MonoTime::from_ms(1000), key(1, 12)), skipped(1));

        assert_eq!(waiting(&queue), [10, 1, 12]);
        assert_eq!(queue.pieces().next(), Some(&key(1, 10)[5..]));

        assert_eq!(queue.drop_video(), Drops::of(Reason::Undeliverable, 1));
        assert_eq!(waiting(&queue), [10, 1]);
    }

    #[test]
    fn video_gives_way_without_a_loss() {
        let mut queue = lab([key(1, 10), voice(1)]);
        assert_eq!(queue.give_way(), Drops::of(Reason::GaveWay, 1));
        assert!(queue.is_empty());
        assert_eq!(queue.advance(7), 7);

        queue.share_path(7, false);
        assert_eq!(waiting(&queue), [10]);
    }

    #[test]
    fn a_video_without_key_frames_is_given_up_and_later_goes_on() {
        let mut queue = lab([key(1, 10)]);
        let given_up_at = MonoTime::from_ms(KEY_FRAME_WAIT_MS + 1);
        assert_eq!(queue.expire(given_up_at), Drops::of(Reason::TooOld, 1));
        assert_eq!(queue.push(given_up_at, piece(1, 11)), skipped(1));

        assert_eq!(
            queue.push(given_up_at + KEY_FRAME_WAIT_MS, piece(1, 12)),
            Drops::NONE
        );
        assert_eq!(waiting(&queue), [12]);
    }

    #[test]
    fn a_full_queue_gives_up_its_longest_video_until_the_next_key_frame() {
        let mut queue = lab([voice(1), key(2, 20), key(1, 10)]);
        while queue.push(MonoTime::ZERO, piece(1, 11)) == Drops::NONE {}
        assert_eq!(queue.push(MonoTime::ZERO, piece(1, 12)), skipped(1));
        assert_eq!(waiting(&queue), [1, 20]);

        queue.push(MonoTime::ZERO, key(1, 13));
        queue.push(MonoTime::ZERO, piece(1, 14));
        assert_eq!(waiting(&queue), [1, 20, 13, 14]);
    }

    #[test]
    fn a_piece_that_is_skipped_evicts_no_other_video() {
        let mut queue = lab([key(1, 10)]);
        while queue.push(MonoTime::ZERO, piece(1, 11)) == Drops::NONE {}

        let fitting = QUEUE_BYTES_MAX / (size_of::<QueuedFrame>() + key(2, 20).len());
        for _ in 0..fitting {
            assert_eq!(queue.push(MonoTime::ZERO, key(2, 20)), Drops::NONE);
        }
        assert_eq!(queue.push(MonoTime::ZERO, piece(1, 12)), skipped(1));
        assert_eq!(queue.len(), fitting);
    }

    #[test]
    fn thousands_of_streams_stay_within_the_bounds() {
        let mut queue = lab([]);
        for stream in 0..20_000 {
            queue.push(MonoTime::ZERO, key(stream, 0));
            assert!(queue.videos.queues.len() <= VIDEOS_MAX && queue.videos.broken.len() <= VIDEOS_MAX);
            assert!(queue.cost + queue.videos.cost <= QUEUE_BYTES_MAX);
        }

        queue.advance(usize::MAX);
        assert_eq!(queue.cost + queue.videos.cost, 0);
    }
}
