//! The way of one forwarded connection between its shard and the link's thread.
//!
//! Both nodes always read the stream, so that a close or a window is never stuck behind data. Windows of the connection's
//! own bound what is sent.

use super::record::{HEAD_BYTES, Record};
use super::state::{Command, Writer, lock};
use bytes::{Bytes, BytesMut};
use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::mpsc::{self, UnboundedReceiver};

/// The index of the stream, at the start of a datagram.
pub(super) const INDEX_BYTES: usize = 8;
/// Records that may be lost are dropped while this much waits for the link or for the shard.
const BACKLOG_BYTES_MAX: usize = 2 << 20;
/// After a record that was too large for a datagram, the next ones follow it on the stream for this long, to keep their order.
const STREAM_FOR_MS: u64 = 1_000;

/// Sends the datagrams of one link.
pub(super) struct Datagrams {
    connection: quinn::Connection,
    /// What fitted when it was last measured. The shards read it without taking the connection's lock.
    bytes_max: AtomicUsize,
}

impl Datagrams {
    pub(super) fn new(connection: quinn::Connection) -> Self {
        Self {
            connection,
            bytes_max: AtomicUsize::new(0),
        }
    }

    /// Follows the path's MTU, which grows after the handshake and can shrink at any time.
    pub(super) fn measure(&self) {
        let bytes_max = self.connection.max_datagram_size().unwrap_or(0);
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// One that no longer fits is lost, and the next of its size take the stream.
    pub(super) fn send(&self, datagram: Bytes) {
        if self.connection.send_datagram(datagram).is_err() {
            self.measure();
        }
    }
}

/// How to send datagrams for a stream.
pub(super) struct Route {
    pub(super) datagrams: Arc<Datagrams>,
    pub(super) index: u64,
}

/// The records that have arrived for a connection. They wait here and not in a shard's mailbox, so that they keep their
/// order when it migrates.
pub(super) struct Inbox {
    /// Names the connection to its shard.
    pub(super) key: u64,
    received: Mutex<Received>,
    /// Bytes that the shard has sent and QUIC has not taken yet.
    pub(super) unsent: AtomicUsize,
    /// Set once the stream is open.
    pub(super) route: OnceLock<Route>,
}

#[derive(Default)]
struct Received {
    records: BytesMut,
    is_ended: bool,
    shard: usize,
    /// The shard was told, and has not looked yet.
    is_announced: bool,
}

impl Inbox {
    /// Adds whole records. Returns the shard that must be told, if any.
    pub(super) fn push(&self, records: BytesMut) -> Option<usize> {
        self.change(|received| received.records.unsplit(records))
    }

    /// Like [`Self::push`], unless too much waits.
    pub(super) fn push_datagram(&self, record: &[u8]) -> Option<usize> {
        self.change(|received| {
            if received.records.len() < BACKLOG_BYTES_MAX {
                received.records.extend_from_slice(record);
            }
        })
    }

    /// Nothing more arrives. Returns the shard that must be told, if any.
    pub(super) fn end(&self) -> Option<usize> {
        self.change(|received| received.is_ended = true)
    }

    fn change(&self, change: impl FnOnce(&mut Received)) -> Option<usize> {
        let mut received = lock(&self.received);
        change(&mut received);
        (!mem::replace(&mut received.is_announced, true)).then_some(received.shard)
    }
}

/// The shard's end. Dropping it ends the stream.
pub(super) struct Pipe {
    pub(super) inbox: Arc<Inbox>,
    writer: Writer,
    /// This turn's records.
    out: Vec<u8>,
    /// Until then, records that may be lost use the stream too.
    stream_until_ms: u64,
}

impl Pipe {
    /// A pipe, and the receiver of what it writes.
    pub(super) fn new(key: u64, shard: usize) -> (Self, UnboundedReceiver<Bytes>) {
        let (writer, receiver) = mpsc::unbounded_channel();
        let inbox = Inbox {
            key,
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
            stream_until_ms: 0,
        };
        (pipe, receiver)
    }

    /// Takes the records that have arrived, and tells whether they are the last.
    pub(super) fn receive(&self) -> (Bytes, bool) {
        let mut received = lock(&self.inbox.received);
        received.is_announced = false;
        (mem::take(&mut received.records).freeze(), received.is_ended)
    }

    /// Announces further records to another shard, which must call [`Self::receive`] once by itself.
    pub(super) fn move_to(&self, shard: usize) {
        lock(&self.inbox.received).shard = shard;
    }

    /// Queues a record for the stream. Returns its length.
    pub(super) fn put(&mut self, record: Record<'_>) -> usize {
        record.put(&mut self.out)
    }

    /// Keeps datagrams from overtaking what was just queued.
    pub(super) fn use_stream_until(&mut self, at_ms: u64) {
        self.stream_until_ms = self.stream_until_ms.max(at_ms);
    }

    /// Sends a record with a body of `body_bytes` that may be lost, as a datagram if it fits. `false` if it was dropped.
    pub(super) fn put_unreliable(
        &mut self,
        record: Record<'_>,
        body_bytes: usize,
        now_ms: u64,
        commands: &mut Vec<Command>,
    ) -> bool {
        let bytes = INDEX_BYTES + HEAD_BYTES + body_bytes;
        if self
            .inbox
            .route
            .get()
            .is_none_or(|route| bytes > route.datagrams.bytes_max.load(Relaxed))
        {
            self.use_stream_until(now_ms + STREAM_FOR_MS);
        }
        if now_ms >= self.stream_until_ms {
            let mut datagram = Vec::with_capacity(bytes);
            datagram.resize(INDEX_BYTES, 0);
            record.put(&mut datagram);
            commands.push(Command::Datagram(self.inbox.clone(), datagram));
        } else if self.inbox.unsent.load(Relaxed) + self.out.len() < BACKLOG_BYTES_MAX {
            self.put(record);
        } else {
            return false;
        }
        true
    }

    /// Turns the queued records into a command.
    pub(super) fn transmit(&mut self, commands: &mut Vec<Command>) {
        if !self.out.is_empty() {
            self.inbox.unsent.fetch_add(self.out.len(), Relaxed);
            commands.push(Command::Write(
                self.writer.clone(),
                mem::take(&mut self.out).into(),
            ));
        }
    }

    /// Ends the stream after the queued records.
    pub(super) fn finish(self, commands: &mut Vec<Command>) {
        self.inbox.unsent.fetch_add(self.out.len(), Relaxed);
        commands.push(Command::Write(self.writer, self.out.into()));
    }
}
