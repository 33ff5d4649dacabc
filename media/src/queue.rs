//! The MEDIA queue of one recipient: at most 64 frames and 200 ms, dropping the oldest (docs/protocol/calls.md). A slow
//! recipient loses frames and affects nobody else. A relay for benchmarks (the *lab*, `DROVER_LAB=on`) bounds the queue's
//! bytes in place of its frames. Frames that their sender has *marked* as video then wait behind all others, under the rules
//! of the module `videos`.

mod share;
mod videos;

use crate::drops::{Drops, Reason};
use crate::frame::VideoPiece;
use crate::limits::{QUEUE_AGE_MS_MAX, QUEUE_FRAMES_MAX};
use crate::time::MonoTime;
use bytes::Bytes;
use drover_wire::ws;
use share::Share;
use std::collections::VecDeque;
use videos::Videos;

/// The most bytes that wait for one recipient with [`QueueLimit::Lab`]. That is room for key frames of 250 KB from
/// sixteen senders at once, or for 160 Mbit/s up to the age at which frames are dropped.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// A complete wire message that waits in a [`MediaQueue`].
#[derive(Debug)]
struct QueuedFrame {
    queued_at: MonoTime,
    bytes: Bytes,
}

impl QueuedFrame {
    /// The memory that the frame takes, in bytes. Its place in the queue counts too, or tiny frames would be nearly free.
    fn cost(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }
}

/// One recipient's MEDIA queue for a byte stream. It holds references to complete wire messages and never copies them.
#[derive(Debug, Default)]
pub struct MediaQueue {
    /// Everything that leaves ahead of `videos`: a partly written frame of any kind, pinned messages, and unmarked frames.
    frames: VecDeque<QueuedFrame>,
    /// How many bytes of the first frame are already written to the socket. A partly written frame is never shed, that
    /// is, dropped to keep the queue within its limits.
    written: usize,
    /// The number of messages at the front that must not be dropped: those that [`Self::put_first`]
    /// queued, and a partly written frame ahead of them.
    pinned: usize,
    /// The total [cost](QueuedFrame::cost) of `frames`.
    cost: usize,
    limit: QueueLimit,
    videos: Videos,
    share: Share,
}

impl MediaQueue {
    /// An empty queue with this limit.
    pub fn new(limit: QueueLimit) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Whether there is nothing to write now.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty() && (self.share.is_video_held() || self.videos.is_empty())
    }

    /// The number of queued frames.
    pub fn len(&self) -> usize {
        self.frames.len() + self.videos.len()
    }

    /// Whether a frame is partly written. Nothing else may be written to the socket until it is complete.
    pub fn is_begun(&self) -> bool {
        self.written > 0
    }

    /// How many messages at the front cannot be shed.
    fn kept(&self) -> usize {
        if self.is_begun() {
            self.pinned.max(1)
        } else {
            self.pinned
        }
    }

    /// Queues one frame. Returns the frames shed: the expired ones, those that made room for it, and those that
    /// a key frame has made needless. With [`QueueLimit::Lab`], the frame must have its WebSocket header.
    pub fn push(&mut self, now: MonoTime, frame: Bytes) -> Drops {
        let piece = self.limit.video_in(ws::payload(&frame));
        let frame = QueuedFrame {
            queued_at: now,
            bytes: frame,
        };

        let mut shed = Drops::of(Reason::TooOld, self.expire_unmarked(now));
        if let Some(piece) = piece {
            shed.count(Reason::SkippedGroup, self.videos.skip_if_behind(piece, now));
            if self.videos.is_skipping(piece, now) {
                shed.count(Reason::SkippedGroup, 1);
                return shed;
            }
        }
        shed.count(Reason::QueueFull, self.make_room_for(&frame, now));

        match piece {
            // Making room may have given up this very video.
            Some(piece) if self.videos.is_skipping(piece, now) => shed.count(Reason::SkippedGroup, 1),
            Some(piece) if self.videos.has_place_for(piece) => self.videos.push(piece, frame),
            _ => {
                self.cost += frame.cost();
                self.frames.push_back(frame);
            }
        }
        shed
    }

    /// Sheds frames until `frame` fits, and returns their number. Video gives way first.
    fn make_room_for(&mut self, frame: &QueuedFrame, now: MonoTime) -> usize {
        let mut shed = 0;
        while !self.has_room_for(frame) {
            if !self.videos.is_empty() {
                shed += self.videos.give_up_longest(now);
            } else if let Some(oldest) = self.frames.remove(self.kept()) {
                self.cost -= oldest.cost();
                shed += 1;
            } else {
                break;
            }
        }
        shed
    }

    fn has_room_for(&self, frame: &QueuedFrame) -> bool {
        match self.limit {
            QueueLimit::Frames => self.frames.len() < QUEUE_FRAMES_MAX + self.pinned,
            QueueLimit::Lab => self.cost + self.videos.cost() + frame.cost() <= QUEUE_BYTES_MAX,
        }
    }

    /// Sheds the frames that are too old at this time. The limit is [`QUEUE_AGE_MS_MAX`], but seconds for video.
    pub fn expire(&mut self, now: MonoTime) -> Drops {
        let frames = self.expire_unmarked(now) + self.videos.expire(now);
        Drops::of(Reason::TooOld, frames)
    }

    /// How long the oldest frame of marked video has waited, or 0 if none waits.
    #[inline]
    pub fn video_wait_ms(&self, now: MonoTime) -> u64 {
        self.videos.longest_wait_ms(now)
    }

    fn expire_unmarked(&mut self, now: MonoTime) -> usize {
        let first = self.kept();
        let is_old = |frame: &&QueuedFrame| now.ms_since(frame.queued_at) > QUEUE_AGE_MS_MAX;
        let old = self.frames.iter().skip(first).take_while(is_old).count();
        if old > 0 {
            for frame in self.frames.drain(first..first + old) {
                self.cost -= frame.cost();
            }
        }
        old
    }

    /// Lets the connection's other output go first, until [`Self::share_path`]. Unmarked frames are shed for that.
    /// Video only waits, since dropping any of it would spoil a whole group of pictures.
    pub fn give_way(&mut self) -> Drops {
        self.share.hold_video();
        Drops::of(Reason::GaveWay, self.expire_unmarked(MonoTime::MAX))
    }

    /// Holds video back or lets it go on, so that it leaves half of the path to stored messages. Call it after each write,
    /// with all bytes that the connection has written, and whether stored messages still wait for the path.
    #[inline]
    pub fn share_path(&mut self, written_bytes: usize, do_stored_wait: bool) {
        self.share
            .settle(written_bytes, do_stored_wait && self.has_video());
    }

    /// Whether marked video is queued, even if it is held back.
    #[inline]
    pub fn has_video(&self) -> bool {
        !self.videos.is_empty()
    }

    /// The bytes of the messages that leave ahead of video, which are mostly speech. A partly written one counts whole.
    #[inline]
    pub fn bytes_ahead_of_video(&self) -> usize {
        self.cost - self.frames.len() * size_of::<QueuedFrame>()
    }

    /// The unwritten bytes of each frame, in order.
    pub fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        self.messages().enumerate().map(|(at, message)| match at {
            0 => &message[self.written..],
            _ => &message[..],
        })
    }

    /// Removes `bytes` bytes from the front of the queue, after they were written to the socket. If the queue held
    /// fewer, returns how many of `bytes` are left over.
    pub fn advance(&mut self, bytes: usize) -> usize {
        let after_frames = self.advance_frames(bytes);
        let left = self.advance_videos(after_frames);
        self.share.count(bytes - left, after_frames - left);
        left
    }

    /// The part of [`Self::advance`] for what leaves ahead of video.
    fn advance_frames(&mut self, mut bytes: usize) -> usize {
        while let Some(frame) = self.frames.front() {
            let left = frame.bytes.len() - self.written;
            if bytes < left {
                self.written += bytes;
                return 0;
            }

            bytes -= left;
            self.written = 0;
            self.pinned = self.pinned.saturating_sub(1);
            self.cost -= frame.cost();
            self.frames.pop_front();
        }
        bytes
    }

    /// The part of [`Self::advance`] for video.
    fn advance_videos(&mut self, mut bytes: usize) -> usize {
        while bytes > 0
            && !self.share.is_video_held()
            && let Some(frame) = self.videos.pop()
        {
            if bytes < frame.bytes.len() {
                // The rest of the frame must come next, whatever is queued or shed meanwhile.
                self.written = bytes;
                self.cost += frame.cost();
                self.frames.push_back(frame);
                return 0;
            }
            bytes -= frame.bytes.len();
        }
        bytes
    }

    /// Drops all queued frames, but keeps a partly written one if `keep_begun` is set.
    pub fn clear(&mut self, keep_begun: bool) {
        let kept = if keep_begun && self.is_begun() { 1 } else { 0 };
        self.frames.truncate(kept);
        self.cost = self.frames.iter().map(QueuedFrame::cost).sum();
        self.pinned = 0;
        self.drop_video();
        if self.frames.is_empty() {
            self.written = 0;
        }
    }

    /// Drops all video that is not partly written, because the connection is closing.
    pub fn drop_video(&mut self) -> Drops {
        self.share = Share::default();
        Drops::of(Reason::Undeliverable, std::mem::take(&mut self.videos).len())
    }

    /// Chooses what bounds the queue.
    pub fn set_limit(&mut self, limit: QueueLimit) {
        self.limit = limit;
    }

    /// The queued messages in order, each whole even if it is partly written.
    pub fn messages(&self) -> impl Iterator<Item = &Bytes> + Clone {
        let rounds = if self.share.is_video_held() {
            0
        } else {
            self.videos.rounds()
        };
        let frames = self.frames.iter().chain(self.videos.in_turns(rounds));
        frames.map(|frame| &frame.bytes)
    }

    /// Queues a message that is not MEDIA ahead of the waiting MEDIA frames. It is never shed.
    pub fn put_first(&mut self, message: Bytes) {
        let place = self.kept();
        let queued = QueuedFrame {
            queued_at: MonoTime::ZERO,
            bytes: message,
        };
        self.cost += queued.cost();
        self.frames.insert(place, queued);
        self.pinned = place + 1;
    }

    /// The number of unwritten bytes up to the end of the last message that [`Self::put_first`] queued.
    pub fn first_bytes(&self) -> usize {
        self.pieces().take(self.pinned).map(<[u8]>::len).sum()
    }
}

/// What bounds a [`MediaQueue`], besides the age of its frames.
#[derive(Clone, Copy, Debug, Default)]
pub enum QueueLimit {
    /// [`QUEUE_FRAMES_MAX`] frames, which suits voice.
    #[default]
    Frames,
    /// 4 MiB, since a video's key frame is a burst of hundreds of frames, and needs all of them. Only such a queue reads
    /// the mark of video.
    Lab,
}

impl QueueLimit {
    /// The piece of video in a well-formed `frame` without its WebSocket header, if a queue with this limit reads the mark.
    #[inline]
    pub fn video_in(self, frame: &[u8]) -> Option<VideoPiece> {
        match self {
            Self::Lab => VideoPiece::of(frame),
            Self::Frames => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(n: u8) -> Bytes {
        Bytes::from(vec![n; 10])
    }

    fn waiting(queue: &MediaQueue) -> Vec<u8> {
        queue.pieces().map(|piece| piece[0]).collect()
    }

    /// The 65th frame drops the first.
    #[test]
    fn a_full_queue_drops_the_oldest() {
        let mut queue = MediaQueue::default();
        for n in 0..64 {
            assert_eq!(queue.push(MonoTime::ZERO, frame(n)), Drops::NONE);
        }
        assert_eq!(
            queue.push(MonoTime::ZERO, frame(64)),
            Drops::of(Reason::QueueFull, 1)
        );
        assert_eq!(waiting(&queue), (1..=64).collect::<Vec<_>>());
        // A partly written frame is kept.
        assert_eq!(queue.advance(4), 0);
        assert_eq!(queue.push(MonoTime::ZERO, frame(65)).total(), 1);
        assert_eq!(queue.pieces().next().unwrap().len(), 6);
        let rest: Vec<u8> = [1].into_iter().chain(3..=65).collect();
        assert_eq!(waiting(&queue), rest);
    }

    fn for_video() -> MediaQueue {
        MediaQueue::new(QueueLimit::Lab)
    }

    /// Queues pieces of a picture until one is shed, and returns how many the queue held before that.
    fn fill(queue: &mut MediaQueue, now: MonoTime) -> usize {
        let piece = Bytes::from(vec![0; 1100]);
        while queue.push(now, piece.clone()) == Drops::NONE {}
        queue.len()
    }

    #[test]
    fn a_queue_for_video_is_bounded_by_bytes_and_drops_the_oldest() {
        let mut queue = for_video();
        let pieces = fill(&mut queue, MonoTime::ZERO);
        assert!((QUEUE_BYTES_MAX / 1200..QUEUE_BYTES_MAX / 1100).contains(&pieces));

        // A frame of three pieces' size displaces about three.
        let shed = queue.push(MonoTime::ZERO, Bytes::from(vec![9; 3300])).total();
        assert!((2..=3).contains(&shed), "{shed}");
        assert_eq!(waiting(&queue).last(), Some(&9));
    }

    #[test]
    fn empty_frames_do_not_make_a_queue_for_video_grow_without_end() {
        let mut queue = for_video();
        let shed: usize = (0..200_000)
            .map(|_| queue.push(MonoTime::ZERO, Bytes::new()).total())
            .sum();
        assert!(shed > 0);
    }

    #[test]
    fn a_queue_for_video_regains_its_capacity_however_frames_leave() {
        let ways: [fn(&mut MediaQueue); 3] = [
            |queue| _ = queue.advance(usize::MAX),
            |queue| _ = queue.expire(MonoTime::from_ms(QUEUE_AGE_MS_MAX + 1)),
            |queue| queue.clear(false),
        ];
        for empty in ways {
            let mut queue = for_video();
            queue.put_first(frame(1));
            queue.advance(10);
            let pieces = fill(&mut queue, MonoTime::ZERO);

            empty(&mut queue);
            assert!(queue.is_empty());
            assert_eq!(fill(&mut queue, MonoTime::from_ms(1000)), pieces);
        }
    }

    /// The age limit is 200 ms.
    #[test]
    fn old_frames_are_never_sent() {
        let mut queue = MediaQueue::default();
        queue.push(MonoTime::from_ms(100), frame(1));
        queue.push(MonoTime::from_ms(101), frame(2));
        queue.push(MonoTime::from_ms(102), frame(3));
        assert_eq!(queue.expire(MonoTime::from_ms(300)), Drops::NONE);
        assert_eq!(queue.expire(MonoTime::from_ms(301)), Drops::of(Reason::TooOld, 1));
        queue.advance(1);
        assert_eq!(
            queue.push(MonoTime::from_ms(400), frame(4)),
            Drops::of(Reason::TooOld, 1),
            "3 goes, 2 is begun"
        );
        assert_eq!(waiting(&queue), [2, 4]);
        assert_eq!(queue.advance(9 + 10 + 7), 7);
        assert!(queue.is_empty() && !queue.is_begun());
    }

    #[test]
    fn a_message_that_is_put_first_follows_a_begun_frame_and_is_never_shed() {
        let mut queue = MediaQueue::default();
        queue.push(MonoTime::ZERO, frame(1));
        queue.push(MonoTime::ZERO, frame(2));
        queue.advance(4);
        queue.put_first(frame(100));
        queue.put_first(frame(101));
        assert_eq!(waiting(&queue), [1, 100, 101, 2]);

        let shed: usize = (3..=66)
            .map(|n| queue.push(MonoTime::ZERO, frame(n)).total())
            .sum();
        assert_eq!((shed, queue.expire(MonoTime::from_ms(1000)).total()), (1, 64));
        assert_eq!(queue.first_bytes(), 26);
        queue.advance(26);
        queue.push(MonoTime::from_ms(1000), frame(3));
        assert_eq!(
            (queue.first_bytes(), queue.expire(MonoTime::from_ms(2000)).total()),
            (0, 1)
        );
    }

    #[test]
    fn a_cleared_queue_keeps_at_most_the_rest_of_a_frame() {
        for keep in [true, false] {
            let mut queue = MediaQueue::default();
            queue.push(MonoTime::ZERO, frame(1));
            queue.push(MonoTime::ZERO, frame(2));
            queue.clear(keep);
            assert!(queue.is_empty());
            queue.push(MonoTime::ZERO, frame(1));
            queue.push(MonoTime::ZERO, frame(2));
            queue.advance(3);
            queue.clear(keep);
            assert_eq!(queue.len(), usize::from(keep));
            assert_eq!(queue.is_begun(), keep);
        }
    }
}
