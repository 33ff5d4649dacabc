//! A forwarded connection's output on the node that serves it. Output is *sent* to the *accepting node*, which has the
//! client's socket, and is *written* once that socket has taken it.
//!
//! Besides the main stream, which the outbox feeds, a client may have *extra streams*, such as a group's QUIC stream.
//! The outbox and each extra stream have a flow-control window of their own, so a stalled extra stream delays no other.

use crate::front_end::framing::messages;
use crate::front_end::link::pipe::Pipe;
use crate::front_end::link::record::{Frames, Record};
use crate::front_end::multiplexer::Flushed;
use bytes::Bytes;
use drover_engine::core::outbox::{Capacity, Outbound, Outbox};
use drover_engine::core::streams::{SHARED_COST_MAX, StreamNumber, StreamQueue, TrafficClass};
use drover_media::Drops;
use hashbrown::HashMap;
use std::collections::VecDeque;

/// The divisor that sets the flow-control window of each stream besides the main one. The bytes in flight on all such
/// streams are subtracted from [`SHARED_COST_MAX`], and the rest is divided by this number. A stream's own bytes count
/// too, so one that sends alone stops at 1/17 of that maximum, or about 700 KiB.
const STREAM_SHARE: u64 = 16;

/// How much of the waiting output is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Amount {
    WithinWindow,
    Everything,
}

/// One of the client's extra outbound streams, such as a group's QUIC stream.
#[derive(Default)]
struct Stream {
    name: [u8; 32],
    queue: StreamQueue,
    /// The messages in `queue` that open or reopen the stream, and so must be sent as [`Record::OpenStream`]. They are
    /// queued as essential and never dropped, so they leave the queue in this order.
    openings: VecDeque<Bytes>,
    /// Bytes that were sent to the accepting node, and that it has not yet passed on to the client.
    in_flight: u64,
}

/// How much is queued and in flight, summed over a connection's extra streams.
#[derive(Default)]
struct Totals {
    /// The size of all messages in the streams' queues, in outbox cost: their payload bytes plus a fixed amount per
    /// message.
    queued: usize,
    in_flight: u64,
}

impl Stream {
    /// Whether the stream may send more, because it has less in flight than [`STREAM_SHARE`] allows.
    fn has_window(&self, totals: &Totals) -> bool {
        let left = (SHARED_COST_MAX as u64).saturating_sub(totals.in_flight);
        self.in_flight < left / STREAM_SHARE
    }

    /// Sends queued messages. Returns the bytes sent.
    fn write(&mut self, stream: StreamNumber, amount: Amount, totals: &mut Totals, pipe: &mut Pipe) -> usize {
        let mut bytes = 0;
        while (amount == Amount::Everything || self.has_window(totals))
            && let Some((message, class)) = self.queue.pop(&mut totals.queued)
        {
            let name = self.name;
            let frames = Frames(&message);
            let is_this =
                |first: &mut Bytes| class == TrafficClass::Essential && first.as_ptr() == message.as_ptr();
            pipe.put(match self.openings.pop_front_if(is_this) {
                Some(_) => Record::OpenStream { stream, name, frames },
                None => Record::SendOn {
                    stream,
                    class,
                    frames,
                },
            });

            self.in_flight += message.len() as u64;
            totals.in_flight += message.len() as u64;
            bytes += message.len();
        }
        bytes
    }
}

/// The output of one forwarded connection, and its windows.
#[derive(Default)]
pub(super) struct Outgoing {
    /// Total bytes of the outbox that were sent.
    sent: u64,
    /// The accepting node's limit on `sent`.
    pub(super) limit: u64,
    /// The part of `sent` that the client's socket is known to have taken.
    pub(super) written: u64,
    /// The value that `written` must reach before the protocol is told that its output was written. The protocol asks
    /// for that report with `watch_written`. `None` until `is_written` fixes the value, which happens once the output
    /// in question has left the outbox.
    pub(super) awaited: Option<u64>,
    streams: HashMap<StreamNumber, Stream>,
    totals: Totals,
    /// Holds back all extra streams from the opening of one until the outbox is empty. If the client allows no new QUIC
    /// stream, the accepting node puts their messages on the main stream, where they must not overtake the outbox's.
    /// This node cannot tell whether that will happen.
    is_behind_outbox: bool,
    /// Bytes that [`Self::capacity`] has sent since the last flush, to make room in a stream's queue. The next flush
    /// reports them to the shard loop in `Flushed::bytes`.
    sent_to_make_room: usize,
}

impl Outgoing {
    pub(super) fn new(limit: u64) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Sends whole messages to the accepting node: first from the outbox, and then from the extra streams.
    pub(super) fn flush(&mut self, outbox: &mut Outbox, amount: Amount, pipe: &mut Pipe) -> Flushed {
        let capacity = match amount {
            Amount::WithinWindow => self.limit.saturating_sub(self.sent),
            Amount::Everything => u64::MAX,
        };

        // Each buffer of the outbox (a run of messages) becomes one record. Messages are never split, so the last one
        // may end beyond `capacity`.
        let mut bytes = 0;
        for run in outbox.pieces() {
            let start = bytes;
            for message in messages(run) {
                if bytes as u64 >= capacity {
                    break;
                }
                bytes += message.len();
            }
            if bytes == start {
                break;
            }
            let frames = Frames(&run[..bytes - start]);
            pipe.put(Record::Send { frames });
        }
        outbox.advance(bytes);
        self.sent += bytes as u64;

        // After an extra stream is opened, all of them wait until the outbox is empty. If the client allows no new QUIC
        // stream, the new one's messages use the main stream, and must not overtake the outbox's there.
        self.is_behind_outbox &= !outbox.is_empty();
        if self.totals.queued > 0 && !self.is_behind_outbox {
            for (number, stream) in &mut self.streams {
                bytes += stream.write(*number, amount, &mut self.totals, pipe);
            }
        }

        // Also report what `Self::capacity` has sent since the last flush, which the shard loop has not counted yet.
        Flushed {
            bytes: bytes + std::mem::take(&mut self.sent_to_make_room),
            media_shed: Drops::NONE,
            queued_on_streams: self.totals.queued,
            has_backlog: self.has_backlog(outbox),
        }
    }

    pub(super) fn has_backlog(&self, outbox: &Outbox) -> bool {
        self.totals.queued > 0 || !outbox.is_empty()
    }

    /// Whether the client's socket has taken the output that the protocol waits for. The first call of a wait sets
    /// `self.awaited` to all that was sent to the accepting node so far. If the socket has not taken that much, the
    /// same call asks the node to report when it has.
    pub(super) fn is_written(&mut self, pipe: &mut Pipe) -> bool {
        if self.awaited.is_none() && self.written < self.sent {
            pipe.put(Record::WatchWritten);
        }
        self.written >= *self.awaited.get_or_insert(self.sent)
    }

    /// Notes that the accepting node has passed `bytes` more of a stream on to the client, which frees that much of the
    /// stream's window. See [`Record::StreamTook`].
    pub(super) fn took(&mut self, number: StreamNumber, bytes: u64) {
        if let Some(stream) = self.streams.get_mut(&number) {
            let bytes = bytes.min(stream.in_flight);
            stream.in_flight -= bytes;
            self.totals.in_flight -= bytes;
        }
    }

    /// Forgets all extra streams, and drops their queued messages.
    pub(super) fn clear(&mut self) {
        self.streams = HashMap::new();
        self.totals = Totals::default();
    }

    pub(super) fn open(&mut self, number: StreamNumber, name: [u8; 32], first: Outbound) {
        self.is_behind_outbox = true;
        let stream = self.streams.entry(number).or_default();
        let opening = first.bytes.clone();
        stream.name = name;
        if stream
            .queue
            .push(first, TrafficClass::Essential, &mut self.totals.queued)
        {
            stream.openings.push_back(opening);
        }
    }

    /// The free capacity of a stream's queue. If the queue is short of room, this sends what the stream's window allows
    /// before it measures.
    ///
    /// `None` if the stream was never opened, so that its messages go to the outbox.
    pub(super) fn capacity(&mut self, number: StreamNumber, pipe: &mut Pipe) -> Option<Capacity> {
        let stream = self.streams.get_mut(&number)?;
        if !self.is_behind_outbox && !stream.queue.capacity(self.totals.queued).is_half() {
            self.sent_to_make_room += stream.write(number, Amount::WithinWindow, &mut self.totals, pipe);
        }
        Some(stream.queue.capacity(self.totals.queued))
    }

    /// Queues a message for an extra stream, or in the outbox if that stream was never opened. Returns `false` if the
    /// message does not fit.
    pub(super) fn send(
        &mut self,
        number: StreamNumber,
        class: TrafficClass,
        out: Outbound,
        outbox: &mut Outbox,
        pipe: &mut Pipe,
    ) -> bool {
        if class == TrafficClass::Essential {
            // Called for its effect: it makes room by sending what the window allows.
            self.capacity(number, pipe);
        }
        match self.streams.get_mut(&number) {
            Some(stream) => stream.queue.push(out, class, &mut self.totals.queued),
            None => outbox.push(out),
        }
    }

    /// Drops a stream's queued messages, except for essential ones, and starts it again with `first`. Returns `false`
    /// if it has done nothing.
    pub(super) fn restart(&mut self, number: StreamNumber, first: &Outbound, pipe: &mut Pipe) -> bool {
        // `first` is sent at once, ahead of the essential messages that stay queued. It must not overtake one that
        // opens the stream or is at the front of the queue, so refuse in those cases.
        let may_restart = |stream: &&mut Stream| {
            stream.openings.is_empty() && !matches!(stream.queue.front(), Some((_, TrafficClass::Essential)))
        };
        let Some(stream) = self.streams.get_mut(&number).filter(may_restart) else {
            return false;
        };

        stream.queue.restart(&mut self.totals.queued);
        pipe.put(Record::RestartStream {
            stream: number,
            frames: Frames(&first.bytes),
        });
        true
    }
}
