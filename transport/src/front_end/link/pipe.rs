//! Passes one forwarded connection's records between its shard and the link thread, which has its QUIC stream.
//!
//! Both nodes always read the stream, so that a close or a window update is never stuck behind data. What is sent is
//! bounded by the forwarded connection's own flow control (`Record::Window`) instead. Records that may be lost, such as
//! media, are dropped while the link is [behind](BEHIND_MS), so that they do not grow old in quinn's buffers.

use super::record::{HEAD_BYTES, Record};
use super::state::{Command, Writer, lock};
use crate::clock;
use crate::front_end::quic::quinn_internals::fence::{Fence, fenced};
use bytes::{Bytes, BytesMut};
use drover_media::time::MonoTime;
use std::collections::VecDeque;
use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use tokio::sync::mpsc::{self, UnboundedReceiver};

/// The size of each datagram's prefix, which names the forwarded connection that the datagram belongs to by the index
/// of its QUIC stream.
pub(super) const INDEX_BYTES: usize = 8;
/// Records that may be lost, such as media, are dropped while this many bytes of the connection wait to be sent on the
/// link, or to be read by the shard.
const BACKLOG_BYTES_MAX: usize = 2 << 20;
/// A record that is too large for a datagram is sent on the ordered stream. For this long afterwards, the records that
/// could be datagrams are sent on the stream too, so that they do not overtake it.
const STREAM_FOR_MS: u64 = 1_000;
/// A link counts as behind, and media for it is dropped, once data has waited this long to be sent. This is half of the
/// age at which a MEDIA frame is discarded.
const BEHIND_MS: u64 = 100;
/// How long the other node may delay an acknowledgement.
const ACK_DELAY_MS: u64 = 25;
/// The least time between two tracked writes, whose acknowledgements are watched to detect that the link is behind.
const TRACK_PAUSE_MS: u64 = 10;

/// Sends the datagrams of one link.
pub(super) struct Datagrams {
    connection: quinn::Connection,
    /// The largest datagram that fitted when it was last measured. The shards read it without taking the connection's lock.
    bytes_max: AtomicUsize,
    /// The room in quinn's send buffer for datagrams when it is empty.
    buffer_bytes: usize,
    /// When the datagram buffer was last seen empty.
    empty_at_ms: AtomicU64,
    /// Set when the datagram buffer has held data for longer than [`BEHIND_MS`]. New datagrams are dropped until it drains.
    is_behind: AtomicBool,
}

impl Datagrams {
    pub(super) fn new(connection: quinn::Connection) -> Self {
        Self {
            buffer_bytes: connection.datagram_send_buffer_space(),
            empty_at_ms: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            connection,
            bytes_max: AtomicUsize::new(0),
        }
    }

    /// Updates `bytes_max` to the largest datagram that fits now. That depends on the path's MTU, which grows after the
    /// handshake and can shrink at any time.
    pub(super) fn measure(&self) {
        let bytes_max = self.connection.max_datagram_size().unwrap_or(0);
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// Sends a datagram. If it no longer fits the path, it is lost and `bytes_max` is updated, so that later records of
    /// that size are sent on their connection's QUIC stream instead.
    pub(super) fn send(&self, datagram: Bytes, now: MonoTime) {
        if !self.is_empty(now) && now > MonoTime::from_ms(self.empty_at_ms.load(Relaxed)) + BEHIND_MS {
            self.is_behind.store(true, Relaxed);
        }
        if self.connection.send_datagram(datagram).is_err() {
            self.measure();
        }
    }

    /// Whether quinn has sent every datagram in its buffer. If so, this also notes the time and clears `is_behind`.
    fn is_empty(&self, now: MonoTime) -> bool {
        let is_empty = self.connection.datagram_send_buffer_space() == self.buffer_bytes;
        if is_empty {
            self.empty_at_ms.store(now.as_ms(), Relaxed);
            self.is_behind.store(false, Relaxed);
        }
        is_empty
    }

    /// Whether new datagrams may be sent. After a backlog has set `is_behind`, quinn's buffer must drain first. Only
    /// then does this check lock the QUIC connection.
    fn has_room(&self, now: MonoTime) -> bool {
        !self.is_behind.load(Relaxed) || self.is_empty(now)
    }
}

/// What is needed to send datagrams for a forwarded connection: the link's datagram sender, and the index of the
/// connection's QUIC stream.
pub(super) struct Route {
    pub(super) datagrams: Arc<Datagrams>,
    pub(super) index: u64,
}

/// The records that have arrived for a connection. They wait here and not in a shard's mailbox, so that they keep their
/// order when it migrates.
pub(super) struct Inbox {
    /// The id by which the shard knows the forwarded connection.
    pub(super) key: u64,
    /// The index of the link's thread that has the connection's stream.
    pub(super) thread: usize,
    received: Mutex<Received>,
    /// Bytes that the shard has sent and QUIC has not taken yet.
    pub(super) unsent: AtomicUsize,
    /// How to send the connection's datagrams. It is set once the connection's QUIC stream is open.
    pub(super) route: OnceLock<Route>,
}

#[derive(Default)]
struct Received {
    records: BytesMut,
    is_ended: bool,
    shard: usize,
    /// Set when the shard has been notified of new records and has not taken them yet, so that it is notified only
    /// once.
    is_announced: bool,
}

impl Inbox {
    /// Adds whole records. Returns the shard to notify of them, or `None` if it has a notice pending already.
    pub(super) fn push(&self, records: BytesMut) -> Option<usize> {
        self.change(|received| received.records.unsplit(records))
    }

    /// Like [`Self::push`], but drops the record if too much is waiting.
    pub(super) fn push_datagram(&self, record: &[u8]) -> Option<usize> {
        self.change(|received| {
            if received.records.len() < BACKLOG_BYTES_MAX {
                received.records.extend_from_slice(record);
            }
        })
    }

    /// Notes that nothing more will arrive. Returns the shard to notify, or `None` if it has a notice pending already.
    pub(super) fn end(&self) -> Option<usize> {
        self.change(|received| received.is_ended = true)
    }

    fn change(&self, change: impl FnOnce(&mut Received)) -> Option<usize> {
        let mut received = lock(&self.received);
        change(&mut received);
        let was_announced = mem::replace(&mut received.is_announced, true);
        (!was_announced).then_some(received.shard)
    }
}

/// The shard's end of a forwarded connection's stream. Dropping it ends the stream.
pub(super) struct Pipe {
    pub(super) inbox: Arc<Inbox>,
    writer: Writer,
    /// The records that were queued for the other node and not yet passed to the link's thread.
    out: Vec<u8>,
    /// Until this time, droppable records such as media are sent on the ordered stream instead of as datagrams, so that
    /// they do not overtake an earlier record on that stream.
    stream_until: MonoTime,
    /// Until this time, writes to the stream are tracked, which shows whether the link is falling behind. Tracking
    /// starts when a record that may be dropped, such as media, is sent on the stream. 0 while nothing is tracked.
    track_until: MonoTime,
    /// For each tracked write, oldest first: when it was made, and a fence whose reference count
    /// falls to 1 once the other node has acknowledged it.
    tracked: VecDeque<(MonoTime, Fence)>,
}

impl Pipe {
    /// A pipe, and the receiver of what it writes.
    pub(super) fn new(key: u64, shard: usize, thread: usize) -> (Self, UnboundedReceiver<Bytes>) {
        let (writer, receiver) = mpsc::unbounded_channel();
        let inbox = Inbox {
            key,
            thread,
            received: Mutex::new(Received {
                shard,
                ..Received::default()
            }),
            unsent: AtomicUsize::new(0),
            route: OnceLock::new(),
        };
        let pipe = Self {
            inbox: Arc::new(inbox),
            writer,
            out: Vec::new(),
            stream_until: MonoTime::ZERO,
            track_until: MonoTime::ZERO,
            tracked: VecDeque::new(),
        };
        (pipe, receiver)
    }

    /// Takes the records that have arrived, and tells whether they are the last.
    pub(super) fn receive(&self) -> (BytesMut, bool) {
        let mut received = lock(&self.inbox.received);
        received.is_announced = false;
        (mem::take(&mut received.records), received.is_ended)
    }

    /// Makes `shard` the one that is notified of new records, because the connection migrates there. That shard must
    /// call [`Self::receive`] once without being notified, since a notice may already have gone to the old shard.
    pub(super) fn move_to(&self, shard: usize) {
        lock(&self.inbox.received).shard = shard;
    }

    /// Queues a record for the stream. Returns its length.
    pub(super) fn put(&mut self, record: Record<'_>) -> usize {
        record.put(&mut self.out)
    }

    /// Until `at`, records that would normally be datagrams are sent on the ordered stream instead. They then cannot
    /// overtake what was just queued on that stream.
    pub(super) fn use_stream_until(&mut self, at: MonoTime) {
        self.stream_until = self.stream_until.max(at);
    }

    /// Sends a record that may be lost, such as media: as a datagram if possible, and otherwise on the stream.
    /// Marked video always takes the stream, because one lost piece would spoil a group of pictures.
    ///
    /// `body_bytes` is the length of the record's body. Returns `false` if the record was dropped because the link is congested.
    pub(super) fn put_unreliable(
        &mut self,
        record: Record<'_>,
        body_bytes: usize,
        is_video: bool,
        now: MonoTime,
        commands: &mut Vec<Command>,
    ) -> bool {
        let bytes = INDEX_BYTES + HEAD_BYTES + body_bytes;
        let route = self.inbox.route.get();
        let fits_datagram = route.is_some_and(|route| bytes <= route.datagrams.bytes_max.load(Relaxed));
        if !fits_datagram && !is_video {
            // Smaller records follow this one on the stream for a while, because as datagrams they could overtake it.
            self.use_stream_until(now + STREAM_FOR_MS);
        }

        if now >= self.stream_until && !is_video {
            let route = self.inbox.route.get();
            if route.is_some_and(|route| !route.datagrams.has_room(now)) {
                return false;
            }
            let mut datagram = Vec::with_capacity(bytes);
            // Leave room for the index of the connection's QUIC stream, which the link's thread fills in.
            datagram.resize(INDEX_BYTES, 0);
            record.put(&mut datagram);
            commands.push(Command::Datagram {
                inbox: self.inbox.clone(),
                datagram,
            });
            return true;
        }

        // While droppable records use the stream, watch its acknowledgements, from which `is_behind` detects
        // congestion.
        self.track_until = now + STREAM_FOR_MS;
        let backlog_bytes = self.inbox.unsent.load(Relaxed) + self.out.len();
        let has_room = backlog_bytes < BACKLOG_BYTES_MAX && !self.is_behind(now);
        if has_room {
            self.put(record);
        }
        has_room
    }

    /// Whether the oldest tracked write is still unacknowledged [`BEHIND_MS`] after its acknowledgement was expected,
    /// which is one round trip and [`ACK_DELAY_MS`] after the write.
    fn is_behind(&mut self, now: MonoTime) -> bool {
        // Forget the acknowledged writes.
        while let Some((_, fence)) = self.tracked.front()
            && Arc::strong_count(fence) == 1
        {
            self.tracked.pop_front();
        }

        let Some((oldest_at, _)) = self.tracked.front() else {
            return false;
        };
        let due_at = *oldest_at + ACK_DELAY_MS + BEHIND_MS;
        if now < due_at {
            return false;
        }

        let route = self.inbox.route.get();
        let rtt = route.map(|route| route.datagrams.connection.rtt());
        u128::from(now - due_at) > rtt.unwrap_or_default().as_millis()
    }

    /// Takes the queued records for one write. Until `track_until`, at most one write per [`TRACK_PAUSE_MS`] is
    /// tracked, so that `is_behind` can see how late its acknowledgement is.
    fn take_out(&mut self, now: MonoTime) -> Bytes {
        let records = mem::take(&mut self.out);
        if now >= self.track_until {
            self.track_until = MonoTime::ZERO;
            self.tracked = VecDeque::new();
        } else if self
            .tracked
            .back()
            .is_none_or(|(at, _)| now >= *at + TRACK_PAUSE_MS)
        {
            let fence = Fence::default();
            self.tracked.push_back((now, fence.clone()));
            return fenced(records, vec![fence]);
        }
        records.into()
    }

    /// Moves the queued records into a [`Command::Write`] for the link's thread, and appends that to `commands`.
    pub(super) fn transmit(&mut self, commands: &mut Vec<Command>) {
        if !self.out.is_empty() {
            self.inbox.unsent.fetch_add(self.out.len(), Relaxed);
            let records = match self.track_until {
                MonoTime::ZERO => mem::take(&mut self.out).into(),
                _ => self.take_out(clock::mono(Instant::now())),
            };
            commands.push(Command::Write {
                thread: self.inbox.thread,
                writer: self.writer.clone(),
                records,
            });
        }
    }

    /// Ends the stream after the queued records.
    pub(super) fn finish(self, commands: &mut Vec<Command>) {
        self.inbox.unsent.fetch_add(self.out.len(), Relaxed);
        commands.push(Command::Write {
            thread: self.inbox.thread,
            writer: self.writer,
            records: self.out.into(),
        });
    }
}
