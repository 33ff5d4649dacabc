//! One recipient's messages, stored and live, in the order they were accepted.
//!
//! Messages of one class that arrive in one turn form a *run*: one buffer of outbound WebSocket messages, which is
//! also one record of the queue's stream. The record's index id holds the time of acceptance (8 bytes) and the number
//! of messages (4 bytes), big-endian, so a queue loads without reading any message.
//!
//! The two classes are stored messages and *live* ones, which are never written to the store. A run is *unannounced*
//! until it is handed over for push notifications.

use super::records::QueueKey;
use super::usage::Queued;
use crate::core::outbox::{self, Outbound};
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::log::{IndexEntry, Record};
use drover_storage::stream::{Append, Kind, Stream};
use drover_wire::id::Hash;
use drover_wire::skald::Sealed;
use drover_wire::ws;
use std::collections::VecDeque;

/// The batch number of a run that waits for no commit. Batches are numbered from 1, so it always counts as durable.
const NO_BATCH: u64 = 0;
const RUN_MESSAGES_MAX: usize = 64;
const RUN_BYTES_MAX: usize = 72 << 10;
/// No further run (group of messages) is sent while this many bytes are in the recipient's outbox and not confirmed as
/// written. This bounds what the relay sends again after a connection has broken.
const WINDOW_BYTES: usize = 256 << 10;
/// No further run (group of messages) is sent while this many messages are in the recipient's outbox and not confirmed
/// as written. That leaves a quarter of the outbox to replies.
const WINDOW_MESSAGES: usize = outbox::MESSAGES_MAX * 3 / 4 - RUN_MESSAGES_MAX;
/// The limit on live messages, which are never stored, that wait for a slow recipient. It is measured as an outbox
/// measures: bytes plus a fixed amount per message.
const LIVE_COST_MAX: usize = outbox::COST_MAX;

pub(super) fn stream(key: QueueKey) -> Stream {
    Stream {
        kind: Kind::QUEUE,
        key,
    }
}

/// Where the bytes of a [`MessageRun`], a group of messages for one recipient, are kept.
enum Body {
    /// The bytes are in a buffer to which further messages of this turn may be added.
    Open(Vec<u8>),
    InMemory(Bytes),
    InStore,
}

struct MessageRun {
    /// The run's number in the stream; `None` for live messages.
    seq: Option<u64>,
    /// The number of the commit batch that makes the run durable; `NO_BATCH` if it needs none.
    batch: u64,
    accepted_at: WallTime,
    messages: usize,
    bytes: usize,
    body: Body,
    /// Set until the run has been handed over for push notifications, which happens when its recipient is offline.
    unannounced: bool,
}

impl MessageRun {
    fn cost(&self) -> usize {
        self.bytes + self.messages * outbox::MESSAGE_COST
    }

    fn stored_messages(&self) -> usize {
        if self.seq.is_some() { self.messages } else { 0 }
    }
}

/// The bounds within which stored messages can be delivered now: they must be durable, and must not have expired.
#[derive(Clone, Copy)]
pub(super) struct Horizon {
    /// The number of the last durable commit batch.
    pub(super) durable: u64,
    /// Stored messages that were accepted before this time have expired.
    pub(super) expired_before: WallTime,
}

impl Horizon {
    fn has_expired(self, run: &MessageRun) -> bool {
        run.seq.is_some() && run.accepted_at < self.expired_before
    }
}

#[derive(Default)]
pub(super) struct Queue {
    /// The head of the queue's stream in the store: at least the highest sequence number that the stream has used.
    pub(super) head: u64,
    runs: VecDeque<MessageRun>,
    /// The number of entries at the front of `runs` that are in the recipient's outbox.
    sent: usize,
    stored: Queued,
    live_cost: usize,
    /// The size of the stored messages that have been neither delivered nor handed over for push notifications. Until
    /// one of the two happens, a message keeps the copy in memory that it was accepted with.
    unannounced_bytes: usize,
    /// If set, the stream's records up to and including this number are to be deleted.
    trim: Option<u64>,
    /// The newest run (group) of stored messages that was sent to the connected recipient without a push notification.
    /// [`Self::take_sent_directly`] passes it on, so that a notification can follow if the phone does not read it.
    sent_directly: Option<Bytes>,
}

/// Parses the messages of a run, which is a buffer of WebSocket messages that lie back to back.
pub(super) fn messages_of(run: &[u8]) -> impl Iterator<Item = Sealed<'_>> {
    let mut rest = run;
    let payloads = std::iter::from_fn(move || {
        // The second byte of a WebSocket header says whether 8, 2 or no further bytes of length follow.
        let head = match *rest.get(1)? {
            127 => 10,
            126 => 4,
            _ => 2,
        };
        let (message, after) = rest.split_at(ws::message_len(rest));
        rest = after;
        Some(&message[head..])
    });
    payloads.filter_map(Sealed::parse)
}

impl Queue {
    /// Adds a stored run (group of messages) from its index entry. Its messages are read only when they are to be sent.
    pub(super) fn restore(&mut self, entry: &IndexEntry) {
        let mut id = &entry.id.0[..];
        let accepted_at = WallTime::from_ms(bytes::Buf::get_u64(&mut id));
        let messages = bytes::Buf::get_u32(&mut id) as usize;

        self.stored.messages += messages;
        self.stored.bytes += entry.bytes as usize;
        self.runs.push_back(MessageRun {
            seq: Some(entry.seq),
            batch: NO_BATCH,
            accepted_at,
            messages,
            bytes: entry.bytes as usize,
            body: Body::InStore,
            unannounced: false,
        });
    }

    /// The store-and-forward messages that have not been written to the recipient's socket.
    pub(super) fn stored(&self) -> Queued {
        self.stored
    }

    /// The number of stored messages that are durable, but have not yet been put into the recipient's outbox.
    pub(super) fn backlog(&self, durable: u64) -> usize {
        let waiting = self.runs.range(self.sent..).filter(|run| run.batch <= durable);
        waiting.map(MessageRun::stored_messages).sum()
    }

    /// The memory that the queue's messages have occupied since they were accepted. Messages that were read back from
    /// the store are left out, because `WINDOW_BYTES` bounds them.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.live_cost + self.unannounced_bytes
    }

    pub(super) fn has_live_capacity(&self) -> bool {
        self.live_cost < LIVE_COST_MAX
    }

    /// Whether all stored messages up to the stream's record `seq` have left the queue.
    pub(super) fn has_passed(&self, seq: u64) -> bool {
        self.runs
            .iter()
            .find_map(|run| run.seq)
            .is_none_or(|first| first > seq)
    }

    /// The number of runs (groups of messages) that are in the recipient's outbox.
    pub(super) fn sent(&self) -> usize {
        self.sent
    }

    /// Adds a message to the queue. `batch` is the number of the commit that will store it. A live message is never
    /// stored, and waits for no commit.
    pub(super) fn push(&mut self, message: &Sealed<'_>, batch: u64, wall: WallTime) {
        let frame_bytes = message.encoded_len();
        let bytes = ws::head_len(frame_bytes) + frame_bytes;

        let fits = self.runs.back().is_some_and(|run| {
            let run_is_live = run.seq.is_none();
            matches!(run.body, Body::Open(_))
                && run_is_live == message.live
                && run.messages < RUN_MESSAGES_MAX
                && run.bytes + bytes <= RUN_BYTES_MAX
        });
        if !fits {
            if !message.live {
                self.head += 1;
            }
            self.runs.push_back(MessageRun {
                seq: (!message.live).then_some(self.head),
                batch: if message.live { NO_BATCH } else { batch },
                accepted_at: wall,
                messages: 0,
                bytes: 0,
                body: Body::Open(Vec::with_capacity(bytes)),
                // Only an offline recipient gets push notifications, and by then its live runs have been dropped.
                unannounced: true,
            });
        }

        if let Some(run) = self.runs.back_mut()
            && let Body::Open(buffer) = &mut run.body
        {
            if buffer.capacity() < run.bytes + bytes {
                // The buffer grows to eight times its size, which copies much less during a burst than doubling would.
                buffer.reserve_exact((run.bytes * 7).clamp(bytes, RUN_BYTES_MAX - run.bytes));
            }
            ws::binary_head(frame_bytes, buffer);
            message.encode(buffer);
            run.messages += 1;
            run.bytes += bytes;
        }

        if message.live {
            self.live_cost += bytes + outbox::MESSAGE_COST;
        } else {
            self.stored.messages += 1;
            self.stored.bytes += bytes;
            self.unannounced_bytes += bytes;
        }
    }

    /// Closes the runs (groups of messages) that could still grow. Each run, except those of live messages, is handed
    /// to `append` as one record of the queue's stream.
    pub(super) fn seal(&mut self, key: QueueKey, mut append: impl FnMut(Append)) {
        for run in self.suffix(|run| matches!(run.body, Body::Open(_))) {
            let Body::Open(buffer) = &mut run.body else {
                continue;
            };
            let bytes = Bytes::from(std::mem::take(buffer));
            if let Some(seq) = run.seq {
                let mut id = Hash([0; 32]);
                id.0[..8].copy_from_slice(&run.accepted_at.as_ms().to_be_bytes());
                id.0[8..12].copy_from_slice(&(run.messages as u32).to_be_bytes());
                append(Append {
                    stream: stream(key),
                    seq,
                    id,
                    bytes: bytes.clone(),
                    budget_bytes: 0,
                });
            }
            run.body = Body::InMemory(bytes);
        }
    }

    /// Drops the expired messages at the front of the queue. Does nothing while messages are in the recipient's outbox.
    pub(super) fn expire(&mut self, horizon: Horizon) {
        let is_due = |run: &MessageRun| run.batch <= horizon.durable && horizon.has_expired(run);
        while self.sent == 0 && self.runs.front().is_some_and(is_due) {
            self.pop();
        }
    }

    /// Hands `send` the next runs (groups of messages) that are in memory, durable and not expired, within
    /// [`WINDOW_BYTES`] and [`WINDOW_MESSAGES`]. Returns `false` if `send` refused one.
    pub(super) fn send(&mut self, horizon: Horizon, mut send: impl FnMut(Outbound) -> bool) -> bool {
        // The totals include runs that were sent earlier and are not confirmed as written to the socket yet.
        let mut bytes = 0;
        let mut messages = 0;
        for (at, run) in self.runs.iter().enumerate() {
            if at == self.sent {
                let Body::InMemory(body) = &run.body else { break };
                if bytes >= WINDOW_BYTES
                    || messages >= WINDOW_MESSAGES
                    || run.batch > horizon.durable
                    || horizon.has_expired(run)
                {
                    break;
                }

                let outbound = Outbound {
                    bytes: body.clone(),
                    messages: run.messages as u32,
                    // The charge against the outbox is capped, so that any run can enter an empty outbox.
                    cost: run.cost().min(outbox::COST_MAX) as u32,
                };
                if !send(outbound) {
                    return false;
                }
                self.sent += 1;

                // The newest stored run that has had no push notification is kept. If the phone does not answer the
                // ping that follows, it is notified of that run's last message.
                let is_stored = run.seq.is_some();
                if run.unannounced && is_stored {
                    self.sent_directly = Some(body.clone());
                }
            }
            bytes += run.bytes;
            messages += run.messages;
        }
        true
    }

    /// Takes the newest run (group of stored messages) that [`Self::send`] has sent to the connected recipient without
    /// a push notification, or `None` if there was none since the last call. Older runs are not kept, because a phone
    /// that does not confirm reading is notified only of the newest message.
    pub(super) fn take_sent_directly(&mut self) -> Option<Bytes> {
        self.sent_directly.take()
    }

    /// Whether the queue has stored messages for which no push notification has been considered yet.
    pub(super) fn has_unannounced(&self) -> bool {
        self.unannounced_bytes > 0
    }

    /// Removes the first `runs` runs, which have been written to the socket. Returns the number of their messages.
    pub(super) fn written(&mut self, runs: usize) -> usize {
        self.sent -= runs;
        let mut messages = 0;
        for _ in 0..runs {
            messages += self.pop();
        }
        messages
    }

    /// The sequence number through which the stream's records can be deleted, if it has advanced since the last call.
    pub(super) fn take_trim(&mut self) -> Option<u64> {
        self.trim.take()
    }

    /// The sequence numbers of the runs, each one record in the store, to read before sending can continue. They cover
    /// about as much as may be sent at once ([`WINDOW_BYTES`]).
    pub(super) fn runs_to_read(&self) -> Vec<u64> {
        let mut bytes = 0;
        let mut seqs = Vec::new();
        for run in self.runs.range(self.sent..).take(WINDOW_MESSAGES) {
            let Some(seq) = run.seq else { break };
            if bytes >= WINDOW_BYTES || !matches!(run.body, Body::InStore) {
                break;
            }
            bytes += run.bytes;
            seqs.push(seq);
        }
        seqs
    }

    /// Takes the answer to a read of `requested`. Runs that are damaged, or that a former owner has deleted, are dropped.
    pub(super) fn fill(&mut self, requested: &[u64], records: &[Record]) {
        for &seq in requested {
            let Some(at) = self.runs.iter().position(|run| run.seq == Some(seq)) else {
                continue;
            };
            match records.iter().find(|record| record.seq == seq) {
                Some(record) => self.runs[at].body = Body::InMemory(record.bytes.clone()),
                None => {
                    tracing::warn!("skald: skipping a queue record that is missing or damaged");
                    self.stored.messages -= self.runs[at].messages;
                    self.stored.bytes -= self.runs[at].bytes;
                    self.runs.remove(at);
                }
            }
        }
    }

    /// Resets the queue after the recipient's connection has ended. Live messages are dropped. Stored messages that
    /// were not confirmed as written to the socket will be sent again on the next connection.
    pub(super) fn rewind(&mut self) {
        self.sent = 0;
        self.live_cost = 0;
        self.runs.retain_mut(|run| {
            if !run.unannounced {
                run.body = Body::InStore;
            }
            run.seq.is_some()
        });
    }

    /// Frees the memory of an offline recipient's messages that have become durable. Each is first passed to
    /// `announce`, which sends the push notification.
    pub(super) fn park(&mut self, durable: u64, mut announce: impl FnMut(Sealed<'_>)) {
        let mut freed = 0;
        for run in self
            .suffix(|run| run.unannounced)
            .take_while(|run| run.batch <= durable)
        {
            run.unannounced = false;
            freed += run.bytes;
            let Body::InMemory(body) = std::mem::replace(&mut run.body, Body::InStore) else {
                continue;
            };
            for message in messages_of(&body) {
                announce(message);
            }
        }
        self.unannounced_bytes -= freed;
    }

    /// The longest sequence of runs at the end of the queue that all satisfy `is_part`.
    fn suffix(&mut self, is_part: impl Fn(&MessageRun) -> bool) -> impl Iterator<Item = &mut MessageRun> {
        let from = self
            .runs
            .iter()
            .rposition(|run| !is_part(run))
            .map_or(0, |at| at + 1);
        self.runs.range_mut(from..)
    }

    /// Removes the first run, and has it trimmed from the stream. Returns the number of its messages.
    fn pop(&mut self) -> usize {
        let Some(run) = self.runs.pop_front() else {
            return 0;
        };
        match run.seq {
            Some(_) => {
                self.stored.messages -= run.messages;
                self.stored.bytes -= run.bytes;
                if run.unannounced {
                    self.unannounced_bytes -= run.bytes;
                }
            }
            None => self.live_cost -= run.cost(),
        }
        self.trim = run.seq.or(self.trim);
        if self.runs.is_empty() {
            // An idle member keeps no buffer.
            self.runs = VecDeque::new();
        }
        run.messages
    }
}
