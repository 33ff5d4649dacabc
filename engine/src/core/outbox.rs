//! One connection's bounded outbound queue (docs/internals/architecture.md). It does no I/O; the transport or the simulator drains
//! it.
//!
//! It has two queues, both in memory. The *durable* queue is so called because it drops nothing. It is bounded, and
//! [`Capacity`] says how much still fits in it. The MEDIA queue ([`MediaQueue`]) is short, drops its oldest message when
//! full, and goes first, waiting at most for the rest of one partly written message.
//!
//! The unit of queueing is a *run*: whole WebSocket binary messages, back to back in one refcounted buffer. All
//! recipients share the same bytes, and one turn's PUSHes are one slice in one write.

use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_media::{Drops, MediaQueue, QueueLimit};
use drover_wire::ws;
use std::collections::VecDeque;

/// The most messages that one outbox holds.
pub const MESSAGES_MAX: usize = 256;
/// The largest total [`cost`] that one outbox holds. A message costs its payload bytes plus [`MESSAGE_COST`].
pub const COST_MAX: usize = 8_388_608;
/// The bytes that each message counts against [`COST_MAX`] in addition to its payload.
pub const MESSAGE_COST: usize = 256;
/// The most slots for runs that an empty outbox keeps allocated. It trades idle memory against reallocations.
const IDLE_RUN_SLOTS_MAX: usize = 32;

/// How much one message counts against an outbox's limit, [`COST_MAX`]: its payload bytes plus [`MESSAGE_COST`]. The
/// result is capped, so that a single oversized frame can always enter an empty queue.
pub const fn cost(payload_bytes: usize) -> usize {
    let cost = MESSAGE_COST + payload_bytes;
    if cost > COST_MAX { COST_MAX } else { cost }
}

/// One or more whole messages, framed as unmasked WebSocket binary messages. A transport with other framing replaces the
/// headers with its own.
#[derive(Clone, Debug)]
pub struct Outbound {
    /// The messages back to back, each as its WebSocket header followed by its payload.
    pub bytes: Bytes,
    /// The number of messages in `bytes`.
    pub messages: u32,
    /// The sum of the messages' [`cost`].
    pub cost: u32,
}

/// The free capacity of an outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The number of messages that still fit.
    pub messages: usize,
    /// The [`cost`] units that still fit.
    pub cost: usize,
}

impl Capacity {
    /// No capacity at all.
    pub const NONE: Capacity = Capacity { messages: 0, cost: 0 };
    /// The capacity of an empty outbox.
    pub const ALL: Capacity = Capacity {
        messages: MESSAGES_MAX,
        cost: COST_MAX,
    };

    /// Whether at least a quarter of the outbox is free: what
    /// [`watch_capacity`](crate::core::effects::ConnectionEffects::watch_capacity) waits for.
    pub fn is_quarter(self) -> bool {
        self.messages >= MESSAGES_MAX / 4 && self.cost >= COST_MAX / 4
    }

    /// Whether at least half of the outbox is free. With less, the transport writes to the socket before it answers
    /// `ConnectionEffects::capacity`.
    pub fn is_half(self) -> bool {
        self.messages >= MESSAGES_MAX / 2 && self.cost >= COST_MAX / 2
    }
}

/// The capacity that a partly written [`Outbound`] has already given back to its outbox, as a number of messages and a
/// [`cost`].
#[derive(Debug, Default)]
struct ReleasedCapacity {
    messages: usize,
    cost: usize,
}

/// One connection's outbound messages, in a durable queue and a MEDIA queue.
#[derive(Debug, Default)]
pub struct Outbox {
    runs: VecDeque<Outbound>,
    /// The number of bytes of the first entry of `runs` that are already written.
    written: usize,
    /// How much of the first entry of `runs` no longer counts in `messages` and `cost`. It grows in proportion to the
    /// bytes of that entry that are written.
    released: ReleasedCapacity,
    /// The number of queued messages that count against `MESSAGES_MAX`.
    messages: usize,
    /// The total cost of those messages, which counts against `COST_MAX`.
    cost: usize,
    /// The MEDIA queue, which is allocated when MEDIA is first queued.
    media: Option<Box<MediaQueue>>,
}

impl Outbox {
    /// The free capacity. A queued [`Outbound`] releases its capacity message by message as it is written, so a slow peer
    /// shows progress without first reading megabytes.
    pub fn capacity(&self) -> Capacity {
        Capacity {
            messages: MESSAGES_MAX.saturating_sub(self.messages),
            cost: COST_MAX.saturating_sub(self.cost),
        }
    }

    /// Whether nothing waits in either queue.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.waiting_media().is_none()
    }

    /// The MEDIA queue, if anything waits in it.
    fn waiting_media(&self) -> Option<&MediaQueue> {
        self.media
            .as_deref()
            .filter(|media_queue| !media_queue.is_empty())
    }

    /// Whether anything waits in the durable queue.
    #[inline]
    pub fn has_durable(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Whether marked video waits, even if it is [held back](MediaQueue::share_path).
    #[inline]
    pub fn has_video(&self) -> bool {
        self.media
            .as_ref()
            .is_some_and(|media_queue| media_queue.has_video())
    }

    /// Calls [`MediaQueue::share_path`] for the MEDIA queue, if there is one.
    #[inline]
    pub fn share_path(&mut self, written_bytes: usize, do_stored_wait: bool) {
        if let Some(media_queue) = &mut self.media {
            media_queue.share_path(written_bytes, do_stored_wait);
        }
    }

    /// Whether the outbox has a MEDIA queue, which it gets with its first MEDIA frame.
    pub fn carries_media(&self) -> bool {
        self.media.is_some()
    }

    /// Queues one framed MEDIA message. Returns the frames that were dropped.
    pub fn push_media(&mut self, mono: MonoTime, message: Bytes) -> Drops {
        self.media.get_or_insert_default().push(mono, message)
    }

    /// Drops MEDIA that is too old to send. Call it before [`Outbox::pieces`].
    pub fn expire_media(&mut self, mono: MonoTime) -> Drops {
        self.media
            .as_mut()
            .map_or(Drops::NONE, |media_queue| media_queue.expire(mono))
    }

    /// Clears the way for the durable queue's messages until [`Self::share_path`] ([`MediaQueue::give_way`]), if it has
    /// any. Returns the frames that were dropped for that.
    pub fn give_way(&mut self) -> Drops {
        match &mut self.media {
            Some(media_queue) if !self.runs.is_empty() => media_queue.give_way(),
            _ => Drops::NONE,
        }
    }

    /// The MEDIA queue, if the outbox [has one](Self::carries_media).
    #[inline]
    pub fn media_queue(&mut self) -> Option<&mut MediaQueue> {
        self.media.as_deref_mut()
    }

    /// Queues the messages of `out` in the durable queue if all of them fit. Returns whether they did.
    pub fn push(&mut self, out: Outbound) -> bool {
        let capacity = self.capacity();
        if out.messages as usize > capacity.messages || out.cost as usize > capacity.cost {
            return false;
        }
        self.force(out);
        true
    }

    /// Queues `out` regardless of the limits, for control messages such as the last ERROR before a close.
    pub fn force(&mut self, out: Outbound) {
        self.messages += out.messages as usize;
        self.cost += out.cost as usize;
        self.runs.push_back(out);
    }

    /// The slices to write, in order: the rest of a partly written message, then MEDIA, then everything else.
    pub fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let media = self.waiting_media();
        let lead = if media.is_some() { self.lead() } else { 0 };
        let from = self.written + lead;

        // MEDIA must not land in the middle of a message, so the rest of a partly written one comes before it.
        let begun = match self.runs.front() {
            Some(run) if lead > 0 => Some(&run.bytes[self.written..from]),
            _ => None,
        };
        let rest = self.runs.iter().enumerate().map(move |(at, run)| match at {
            0 => &run.bytes[from..],
            _ => &run.bytes[..],
        });
        let rest = rest.filter(|piece| !piece.is_empty());

        begun
            .into_iter()
            .chain(media.into_iter().flat_map(MediaQueue::pieces))
            .chain(rest)
    }

    /// The number of bytes that remain of a partly written message in `runs`, or 0 if there is none. They must be
    /// written before anything else.
    fn lead(&self) -> usize {
        if self.written == 0 {
            return 0;
        }
        let Some(run) = self.runs.front() else {
            return 0;
        };

        if run.messages <= 1 {
            // A single message, or the HTTP upgrade response, which has no WebSocket header.
            return run.bytes.len() - self.written;
        }

        let mut end = 0;
        while end < self.written {
            end += ws::message_len(&run.bytes[end..]);
        }
        end - self.written
    }

    /// Takes `bytes` written bytes off the front. Nothing may have been queued since [`Outbox::pieces`].
    pub fn advance(&mut self, mut bytes: usize) {
        // The bytes are taken in the order in which `pieces` gave them.
        if self.waiting_media().is_some() {
            let lead = self.lead().min(bytes);
            self.advance_durable(lead);
            bytes -= lead;
            if let Some(media_queue) = &mut self.media {
                bytes = media_queue.advance(bytes);
            }
        }
        self.advance_durable(bytes);
    }

    /// Takes `bytes` written bytes off the front of the durable queue, and releases their capacity.
    fn advance_durable(&mut self, mut bytes: usize) {
        if bytes == 0 {
            return;
        }

        while let Some(run) = self.runs.front() {
            let left = run.bytes.len() - self.written;
            let messages = run.messages as usize;
            let cost = run.cost as usize;

            if bytes < left {
                // A partly written run frees capacity in the outbox in proportion to its written bytes, as if its messages
                // were all of one size.
                self.written += bytes;
                let gone = (messages as u64 * self.written as u64 / run.bytes.len() as u64) as usize;
                // Both are totals for this run so far. `max` only guards the division.
                let gone_cost = cost / messages.max(1) * gone;
                self.release_up_to(gone, gone_cost);
                return;
            }

            bytes -= left;
            self.release_up_to(messages, cost);
            self.written = 0;
            self.released = ReleasedCapacity::default();
            self.runs.pop_front();
        }

        debug_assert_eq!(bytes, 0, "more was written than was queued");
        if self.runs.capacity() > IDLE_RUN_SLOTS_MAX {
            // Free the buffer, so that an idle connection stays small.
            self.runs = VecDeque::new();
        }
    }

    /// Releases the capacity of the written part of the first entry of `runs`. `messages` and `cost` cover all that has been
    /// written of that entry; what earlier calls have freed is not freed again.
    fn release_up_to(&mut self, messages: usize, cost: usize) {
        self.messages -= messages - self.released.messages;
        self.cost -= cost - self.released.cost;
        self.released = ReleasedCapacity { messages, cost };
    }

    /// Discards everything queued. With `keep_partial`, the rest of a partly written run stays, so that the peer does not
    /// see a truncated message followed by another.
    pub fn clear(&mut self, keep_partial: bool) {
        let first = if keep_partial && self.written > 0 {
            self.runs.pop_front()
        } else {
            None
        };

        if let Some(media_queue) = &mut self.media {
            media_queue.clear(keep_partial);
        }
        self.runs.clear();
        self.messages = 0;
        self.cost = 0;

        match first {
            Some(run) => {
                self.messages = run.messages as usize - self.released.messages;
                self.cost = run.cost as usize - self.released.cost;
                self.runs.push_back(run);
            }
            None => {
                self.written = 0;
                self.released = ReleasedCapacity::default();
            }
        }
    }

    /// Whether anything waits in the MEDIA queue.
    #[inline]
    pub fn has_media(&self) -> bool {
        self.waiting_media().is_some()
    }

    /// What waits in the MEDIA queue, in order. It is for a writer that takes only whole messages, since a partly
    /// written one is included whole.
    pub fn media(&self) -> impl Iterator<Item = &Bytes> + Clone {
        self.media.as_deref().into_iter().flat_map(MediaQueue::messages)
    }

    /// Chooses what bounds the MEDIA queue. From then on, the outbox [carries media](Outbox::carries_media).
    pub fn limit_media(&mut self, limit: QueueLimit) {
        self.media.get_or_insert_default().set_limit(limit);
    }

    /// Queues a message ahead of the MEDIA queue and the durable queue. It does not count against the outbox's
    /// limits, and is never dropped to make room.
    pub fn put_first(&mut self, message: Bytes) {
        self.media.get_or_insert_default().put_first(message);
    }

    /// The number of bytes to write until every message queued with [`Self::put_first`] is out, or 0 if there
    /// is no such message.
    pub fn first_bytes(&self) -> usize {
        match self.waiting_media().map_or(0, MediaQueue::first_bytes) {
            0 => 0,
            bytes => self.lead() + bytes,
        }
    }

    /// Lets short runs at the front of the durable queue overtake MEDIA, by queueing them with `put_first`. It
    /// stops before the bytes that go first ([`Self::first_bytes`]) would exceed `bytes_max`. Does nothing
    /// while the first run is partly written.
    pub fn advance_short_runs(&mut self, bytes_max: usize) {
        while self.written == 0
            && let Some(run) = self.runs.front()
            && self.first_bytes() + run.bytes.len() <= bytes_max
            && !run.bytes.is_empty()
        {
            let bytes = run.bytes.clone();
            self.advance_durable(bytes.len());
            self.put_first(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(messages: u32, bytes: usize, cost: u32) -> Outbound {
        Outbound {
            bytes: Bytes::from(vec![0; bytes]),
            messages,
            cost,
        }
    }

    #[test]
    fn room_grows_by_whole_messages_as_a_run_is_written() {
        let mut outbox = Outbox::default();
        assert!(outbox.push(run(10, 1_000, 5_000)) && outbox.push(run(1, 100, 300)));
        outbox.advance(99);
        assert_eq!(outbox.capacity().messages, MESSAGES_MAX - 11);
        outbox.advance(1);
        assert_eq!(
            (outbox.capacity().messages, outbox.capacity().cost),
            (MESSAGES_MAX - 10, COST_MAX - 4_800)
        );
        outbox.advance(850);
        assert_eq!(outbox.capacity().messages, MESSAGES_MAX - 2);
        outbox.advance(100); // into the second run, a single message
        assert_eq!(
            (outbox.capacity().messages, outbox.capacity().cost),
            (MESSAGES_MAX - 1, COST_MAX - 300)
        );
        outbox.advance(50);
        assert_eq!(outbox.capacity(), Capacity::ALL);
    }

    /// The bytes that a socket receives in `pieces` writes of at most `chunk` bytes.
    fn written(outbox: &mut Outbox, chunk: usize, pieces: usize) -> Vec<u8> {
        let mut all = Vec::new();
        for _ in 0..pieces {
            let bytes: Vec<u8> = outbox.pieces().take(8).flatten().copied().collect();
            let taken = bytes.len().min(chunk);
            all.extend(&bytes[..taken]);
            outbox.advance(taken);
        }
        all
    }

    /// A message of `n`s.
    fn message(n: u8, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        ws::binary_head(len, &mut bytes);
        bytes.resize(bytes.len() + len, n);
        bytes
    }

    /// MEDIA waits only for the rest of one message, whatever the size of the writes.
    #[test]
    fn media_leaves_at_the_next_end_of_a_message() {
        let durable: Vec<Vec<u8>> = (1..=4).map(|n| message(n, 200)).collect();
        for chunk in (1..=700).step_by(drover_test_features::runs::usual_or_long(7, 1)) {
            for before in 0..6 {
                let mut outbox = Outbox::default();
                let run = |range: std::ops::Range<usize>| Outbound {
                    messages: range.len() as u32,
                    cost: 0,
                    bytes: durable[range].concat().into(),
                };
                outbox.force(run(0..3));
                outbox.force(run(3..4));
                let mut got = written(&mut outbox, chunk, before);
                let media = message(9, 50);
                assert_eq!(
                    outbox.push_media(MonoTime::ZERO, media.clone().into()),
                    Drops::NONE
                );
                let whole = got.len().div_ceil(204);
                got.extend(written(&mut outbox, chunk, 900));
                let mut expected = durable[..whole].concat();
                expected.extend(media);
                expected.extend(durable[whole..].concat());
                assert_eq!(got, expected, "chunk {chunk}, after {before}");
                assert!(outbox.is_empty());
                assert_eq!(outbox.capacity(), Capacity::ALL);
            }
        }
    }

    #[test]
    fn media_takes_no_room_and_leaves_with_what_is_cleared() {
        let mut outbox = Outbox::default();
        for _ in 0..64 {
            assert_eq!(
                outbox.push_media(MonoTime::ZERO, message(9, 50).into()),
                Drops::NONE
            );
        }
        assert_eq!(
            outbox.push_media(MonoTime::ZERO, message(9, 50).into()).total(),
            1
        );
        assert_eq!(outbox.capacity(), Capacity::ALL);
        written(&mut outbox, 10, 1);
        outbox.clear(true);
        assert_eq!(written(&mut outbox, 100, 1).len(), 42, "the rest of the first");
        assert!(outbox.is_empty());
        outbox.push_media(MonoTime::ZERO, message(9, 50).into());
        assert_eq!(outbox.expire_media(MonoTime::from_ms(201)).total(), 1);
        assert!(outbox.is_empty());
    }

    #[test]
    fn cleared_outbox_keeps_at_most_the_rest_of_a_run() {
        let mut outbox = Outbox::default();
        outbox.push(run(10, 1_000, 5_000));
        outbox.push(run(1, 100, 300));
        outbox.advance(500);
        outbox.clear(true);
        assert_eq!(outbox.capacity().messages, MESSAGES_MAX - 5);
        outbox.advance(500);
        assert_eq!(outbox.capacity(), Capacity::ALL);
        outbox.push(run(4, 40, 400));
        outbox.advance(20);
        outbox.clear(false);
        assert!(outbox.is_empty() && outbox.capacity() == Capacity::ALL);
    }
}
