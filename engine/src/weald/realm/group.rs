//! One group in memory: its indexes, subscribers and uncommitted envelopes (docs/internals/architecture.md).
//!
//! A *run* is the envelopes that one commit adds to a group, encoded as consecutive PUSH messages in one buffer.

use super::handshake_cache::CachedHandshakes;
use crate::core::RequestId;
use crate::core::event::ConnId;
use crate::core::index::{Evicted, Index};
use crate::core::outbox::Outbound;
use crate::weald::ids::{DeviceIdx, GroupIdx, RealmIdx};
use crate::weald::limits::{BACKLOG_ENTRIES_MAX, BACKLOG_MINUTES, PUSH_HEADS_BYTES_MAX};
use bytes::Bytes;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::ids::Summary;
use drover_storage::stream::{Kind, Stream};
use drover_wire::id::{GroupId, Hash};
use hashbrown::HashMap;
use prefetch_index::prefetch_index;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The most envelopes for which an [`EnvelopeRun`] allocates room in advance.
const RESERVED_ENVELOPES_MAX: usize = 128;
/// The most bytes that an [`EnvelopeRun`] allocates in advance.
const RESERVED_BYTES_MAX: usize = 64 << 10;
const CACHE_LINE_BYTES: usize = 64;
const MINUTE_MS: u64 = 60_000;

/// How much of a stream's index is in memory.
#[derive(Debug, Default)]
pub(crate) enum Loaded {
    /// The index is only in the store.
    #[default]
    Cold,
    /// Only the highest number is in memory, which is all that a subscription needs.
    Head(Option<u64>),
    /// The index is in memory.
    Warm(Box<Index>),
}

impl Loaded {
    pub(crate) fn index(&self) -> Option<&Index> {
        match self {
            Self::Warm(index) => Some(index),
            _ => None,
        }
    }

    /// The highest committed number, if it is known and there is one.
    pub(crate) fn head(&self) -> Option<u64> {
        match self {
            Self::Cold => None,
            Self::Head(head) => *head,
            Self::Warm(index) => index.head(),
        }
    }
}

/// A connection's subscription to a group.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) conn: ConnId,
    /// Set while stored envelopes are still being replayed to the subscriber. The replay then delivers new envelopes
    /// and handshakes too. Meanwhile the subscriber gets CALL frames, but no LIVE frames.
    pub(crate) replaying: bool,
    /// A PUSH did not fit in the subscriber's outbox, and it is still owed the downgrade notice (SUB_ACK with head 0)
    /// that tells it to reconcile. The notice must precede any other frame of this group.
    pub(crate) needs_recon: bool,
    /// Set while a HANDSHAKE for this subscriber waits among the connection's replies. No frame of this group may
    /// overtake it.
    pub(crate) held: bool,
    /// The session encodes frames as CBOR maps instead of arrays (docs/reference/map-form.md).
    pub(crate) map: bool,
    /// The connection's protocol version. LIVE needs 2, CALL needs 3.
    pub(crate) version: u16,
}

/// One envelope of an [`EnvelopeRun`], with its position in the run's buffer.
#[derive(Debug)]
pub(crate) struct RunItem {
    pub(crate) seq: u64,
    pub(crate) id: Hash,
    /// Offset of the envelope's framed PUSH in the run.
    pub(crate) start: u32,
    /// Offset of the envelope itself, which is the part that is stored.
    pub(crate) envelope: u32,
    /// The offset in the run's buffer at which both the framed PUSH and the envelope in it end.
    pub(crate) end: u32,
    /// Length of the ciphertext, which counts against the workspace's limit on stored bytes.
    pub(crate) ct_bytes: u32,
    pub(crate) cost: u32,
    /// The writer's connection, which is not sent this envelope.
    pub(crate) writer: ConnId,
}

/// The envelopes that one commit adds to one group. Each is encoded as a PUSH message that is ready to be sent, and
/// they lie back to back in one buffer. The store and all subscribers share that buffer.
#[derive(Debug, Default)]
pub(crate) struct EnvelopeRun {
    pub(crate) buffer: Vec<u8>,
    pub(crate) items: Vec<RunItem>,
    /// The connections that wrote these envelopes, each once. A subscriber that is not among them, which is the common
    /// case, gets the whole buffer as one slice.
    pub(crate) writers: Vec<ConnId>,
    /// The number of envelopes in the group's previous run, capped at [`RESERVED_ENVELOPES_MAX`].
    previous_envelopes: usize,
    /// The size of the group's previous `EnvelopeRun`, capped at [`RESERVED_BYTES_MAX`]. It is a hint for the next
    /// allocation.
    previous_bytes: usize,
}

impl EnvelopeRun {
    /// Makes room for an envelope. At the second envelope it also reserves as much as the group's previous
    /// `EnvelopeRun` held, to avoid repeated reallocation in a busy group. A run of only one envelope thus stays small.
    pub(crate) fn reserve(&mut self, envelope_bytes: usize) {
        if self.items.len() == 1 {
            self.items.reserve(self.previous_envelopes);
            self.buffer.reserve(self.previous_bytes);
        }
        self.buffer.reserve(PUSH_HEADS_BYTES_MAX + envelope_bytes);
    }

    /// Moves the envelopes into a [`SealedRun`], which takes no more of them. `self` is left empty for the next batch.
    pub(crate) fn seal(&mut self, group: GroupIdx) -> SealedRun {
        let Self {
            mut buffer,
            items,
            writers,
            ..
        } = std::mem::take(self);
        self.previous_envelopes = items.len().min(RESERVED_ENVELOPES_MAX);
        self.previous_bytes = buffer.len().min(RESERVED_BYTES_MAX);

        // Outbox limits count a buffer's length and not its capacity, so release a large unused capacity.
        if buffer.capacity() > 2 * buffer.len() {
            buffer.shrink_to_fit();
        }

        SealedRun {
            group,
            bytes: buffer.into(),
            cost: items.iter().map(|item| item.cost).sum(),
            items,
            writers,
        }
    }
}

/// An [`EnvelopeRun`] that takes no more envelopes. Its buffer goes to the store, and then to the subscribers.
#[derive(Debug)]
pub(crate) struct SealedRun {
    pub(crate) group: GroupIdx,
    pub(crate) bytes: Bytes,
    pub(crate) items: Vec<RunItem>,
    pub(crate) writers: Vec<ConnId>,
    pub(crate) cost: u32,
}

impl SealedRun {
    /// The messages `from..to` as one outbox entry, without copying them.
    pub(crate) fn slice(&self, from: usize, to: usize) -> Outbound {
        if from == 0 && to == self.items.len() {
            return Outbound {
                bytes: self.bytes.clone(),
                messages: to as u32,
                cost: self.cost,
            };
        }

        let part = &self.items[from..to];
        let (start, end) = match (part.first(), part.last()) {
            (Some(first), Some(last)) => (first.start as usize, last.end as usize),
            _ => (0, 0),
        };
        Outbound {
            bytes: self.bytes.slice(start..end),
            messages: part.len() as u32,
            cost: part.iter().map(|i| i.cost).sum(),
        }
    }
}

/// A group's undelivered bytes, summed for each writing device. An envelope is undelivered until it is pushed live to
/// another connection, fetched by another device, or deleted. A SEND that would take its device's sum over the backlog
/// limit is refused. Only the newest [`BACKLOG_ENTRIES_MAX`] envelopes count.
///
/// Each minute, counted from the first undelivered byte, a tenth of the limit is subtracted from the sum (*forgiven*).
/// Otherwise a device that writes to a group which nobody reads would be refused for good.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The undelivered envelopes, ascending by number.
    entries: VecDeque<BacklogEntry>,
    by_device: HashMap<DeviceIdx, Undelivered>,
}

/// An envelope that counts in a [`Backlog`].
#[derive(Debug)]
struct BacklogEntry {
    seq: u64,
    bytes: u32,
    writer: DeviceIdx,
}

/// One device's part of a [`Backlog`].
#[derive(Debug)]
struct Undelivered {
    bytes: u64,
    /// Each minute, a tenth of the backlog limit is subtracted from `bytes`. This is the wall time up to which that has
    /// been done.
    since: WallTime,
}

impl Backlog {
    /// Updates and returns the device's undelivered bytes. A tenth of `limit` is subtracted for each full minute that
    /// has not been accounted for yet, so that a writer to a group which nobody reads is not refused for good.
    pub(crate) fn of(&mut self, device: DeviceIdx, wall: WallTime, limit: u64) -> u64 {
        let Some(sum) = self.by_device.get_mut(&device) else {
            return 0;
        };

        let has_clock_stepped_back = wall < sum.since;
        if wall >= sum.since + MINUTE_MS || has_clock_stepped_back {
            let minutes = wall.ms_since(sum.since) / MINUTE_MS;
            let forgiven = limit.div_ceil(BACKLOG_MINUTES).saturating_mul(minutes);
            sum.bytes = sum.bytes.saturating_sub(forgiven);
            sum.since = match sum.bytes {
                0 => wall,
                _ => wall.min(sum.since + minutes * MINUTE_MS),
            };
        }
        sum.bytes
    }

    pub(crate) fn add(&mut self, seq: u64, bytes: u32, device: DeviceIdx, wall: WallTime) {
        self.entries.push_back(BacklogEntry {
            seq,
            bytes,
            writer: device,
        });
        let first = Undelivered {
            bytes: 0,
            since: wall,
        };
        self.by_device.entry(device).or_insert(first).bytes += u64::from(bytes);

        while self.entries.len() > BACKLOG_ENTRIES_MAX {
            if let Some(oldest) = self.entries.pop_front() {
                self.release_backlog(oldest.bytes, oldest.writer);
            }
        }
    }

    /// Removes the envelopes numbered `from..=to` from the backlog, because they were sent to a reader or deleted.
    /// Those that `reader` wrote itself stay, because no other device has received them. With `None`, all are removed.
    pub(crate) fn sent(&mut self, from: u64, to: u64, reader: Option<DeviceIdx>) {
        let start = self.entries.partition_point(|entry| entry.seq < from);
        let end = self.entries.partition_point(|entry| entry.seq <= to);
        if start == end {
            return;
        }

        let mut kept = Vec::new();
        for entry in self.entries.drain(start..end) {
            if Some(entry.writer) == reader {
                kept.push(entry);
            } else if let Some(sum) = self.by_device.get_mut(&entry.writer) {
                sum.bytes = sum.bytes.saturating_sub(u64::from(entry.bytes));
            }
        }

        for (i, entry) in kept.into_iter().enumerate() {
            self.entries.insert(start + i, entry);
        }
        self.by_device.retain(|_, sum| sum.bytes > 0);
    }

    /// Removes the envelope numbered `seq` from the backlog, because its commit failed.
    pub(crate) fn roll_back(&mut self, seq: u64) {
        if let Some(at) = self.entries.iter().rposition(|entry| entry.seq == seq)
            && let Some(entry) = self.entries.remove(at)
        {
            self.release_backlog(entry.bytes, entry.writer);
        }
    }

    fn release_backlog(&mut self, bytes: u32, device: DeviceIdx) {
        if let Some(sum) = self.by_device.get_mut(&device) {
            sum.bytes = sum.bytes.saturating_sub(u64::from(bytes));
            if sum.bytes == 0 {
                self.by_device.remove(&device);
            }
        }
    }
}

/// One group of a realm on this shard.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    /// The owning realm's index in this shard's realm table.
    pub(crate) realm: RealmIdx,
    pub(crate) envelopes: Loaded,
    pub(crate) handshakes: Loaded,
    pub(crate) cached_handshakes: CachedHandshakes,
    pub(crate) subscribers: Vec<Subscriber>,
    /// The group's envelopes in the batch that is still being filled, and has not gone to the store yet.
    pub(crate) run: EnvelopeRun,
    pub(crate) backlog: Backlog,
    /// Ciphertext bytes that each device sent to this group in the current minute, for the rate limit.
    pub(crate) ingress: HashMap<DeviceIdx, crate::core::budget::Minute>,
    /// When either of the group's two indexes was last used, on the monotonic clock. The longest unused are evicted
    /// first.
    pub(crate) used_at: MonoTime,
    /// Monotonic time until which index pages that a request needed stay cached, if the memory budget allows.
    pub(crate) cached_until: MonoTime,
    /// The reads of the group's indexes that are in flight.
    pub(crate) reads: Vec<IndexRead>,
    /// Set from the loss of the group's id files until the new ones have been searched with success.
    pub(crate) has_lost_files: bool,
}

impl Group {
    pub(crate) fn new(id: GroupId, realm: RealmIdx, now: MonoTime) -> Self {
        Self {
            id,
            realm,
            envelopes: Loaded::Cold,
            handshakes: Loaded::Cold,
            cached_handshakes: CachedHandshakes::default(),
            subscribers: Vec::new(),
            run: EnvelopeRun::default(),
            backlog: Backlog::default(),
            ingress: HashMap::new(),
            used_at: now,
            cached_until: MonoTime::ZERO,
            reads: Vec::new(),
            has_lost_files: false,
        }
    }

    pub(crate) fn stream(&mut self, kind: Kind) -> &mut Loaded {
        match kind {
            Kind::ENVELOPES => &mut self.envelopes,
            _ => &mut self.handshakes,
        }
    }

    /// The name in the store of the group's envelopes or handshakes.
    pub(crate) fn stream_name(&self, kind: Kind) -> Stream {
        Stream { kind, key: self.id.0 }
    }

    /// The read in flight that meets this need.
    pub(crate) fn read(&mut self, kind: Kind, need: Need) -> Option<&mut IndexRead> {
        self.reads
            .iter_mut()
            .find(|read| read.kind == kind && read.need == need)
    }

    /// Prefetches into the CPU cache the part of the duplicate filter that covers `id`, so that it loads while the
    /// envelope is hashed.
    #[inline]
    pub(crate) fn prefetch_id(&self, id: &Hash) {
        if let Some(index) = self.envelopes.index() {
            index.prefetch(id);
        }
    }

    /// Prefetches into the CPU cache the spare capacity of `run`, where the next envelopes will be written.
    pub(crate) fn prefetch_run(&self) {
        let EnvelopeRun { buffer, items, .. } = &self.run;
        let spare_lines = (buffer.len()..buffer.capacity()).step_by(CACHE_LINE_BYTES);
        for at in spare_lines.skip(8).take(8) {
            prefetch_index(buffer, at);
        }
        prefetch_index(items, items.len() + 1);
    }

    /// The subscriber with this connection.
    pub(crate) fn subscriber(&mut self, conn: ConnId) -> Option<&mut Subscriber> {
        self.subscribers.iter_mut().find(|s| s.conn == conn)
    }
}

/// What a frame can wait for in a stream's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The highest number.
    Head,
    /// Enough of the index to find duplicates and to number new records.
    Index,
    /// The numbers of the older records, which a load from id files has left out.
    Older,
    /// One evicted page.
    Page(Evicted),
    /// The end of a write to the id files.
    Filing,
}

/// An index read in flight, shared by all connections that need it.
#[derive(Debug)]
pub(crate) struct IndexRead {
    pub(crate) kind: Kind,
    pub(crate) need: Need,
    pub(crate) request_id: RequestId,
    pub(crate) waiters: Vec<ConnId>,
    /// The part of the index that has been read so far, while the whole index is being loaded.
    pub(crate) partial: Option<Box<Index>>,
    /// Set if a waiting connection will go through every page of the index. The pages then stay cached, as far as the
    /// memory budget allows.
    pub(crate) is_for_scan: bool,
    /// The id files that a load is comparing with the store, and the number of the probe in flight.
    pub(crate) probe: Option<(Arc<Summary>, usize)>,
    /// Whether a load may write id files.
    pub(crate) may_file: bool,
    /// The step that a load is at.
    pub(crate) step: LoadStep,
    /// Set once a load has had to wait for a turn.
    pub(crate) has_queued: bool,
}

/// The steps by which a load reads a stream's index, once it has dealt with the id files that it has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadStep {
    /// The load has a turn, and reads a whole page.
    Page,
    /// The load reads a few entries from the number `from` on, for which it needs no turn. Most groups have no more
    /// than those.
    Glance { from: u64 },
    /// The load reads one entry a page further on, to learn whether the rest of the stream is short or long. It then
    /// continues at `from`.
    Measure { from: u64 },
    /// The stream has been read to its end, and the load ends when its ids are filed.
    LastFiling,
}

impl IndexRead {
    /// A read that has made its first request, and has no waiter yet.
    pub(crate) fn new(kind: Kind, need: Need, request_id: RequestId) -> Self {
        Self {
            kind,
            need,
            request_id,
            waiters: Vec::new(),
            partial: None,
            is_for_scan: false,
            probe: None,
            may_file: true,
            step: LoadStep::Page,
            has_queued: false,
        }
    }
}

/// What all shards together count about the groups' indexes.
#[derive(Debug, Default)]
pub struct IndexCounts {
    /// Indexes that were loaded.
    pub loads: AtomicU64,
    /// Entries that were read from the store into indexes.
    pub entries_read: AtomicU64,
    /// Ids that were searched for in the id files.
    pub searches: AtomicU64,
    /// Streams whose id files were discarded, to be built again.
    pub rebuilds: AtomicU64,
    /// Writes of id files that have failed.
    pub failed_writes: AtomicU64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weald::ids::Idx;

    #[test]
    fn backlog_counts_what_no_other_subscriber_was_sent() {
        let [five, six] = [5, 6].map(DeviceIdx::from_position);
        let mut backlog = Backlog::default();
        backlog.add(1, 10, five, WallTime::ZERO);
        backlog.add(2, 20, six, WallTime::ZERO);
        backlog.add(3, 30, five, WallTime::ZERO);
        backlog.sent(1, 2, Some(six));
        assert_eq!(
            [five, six].map(|device| backlog.of(device, WallTime::ZERO, 100)),
            [30, 20]
        );
        backlog.sent(0, 9, None);
        assert_eq!(
            [five, six].map(|device| backlog.of(device, WallTime::ZERO, 100)),
            [0, 0]
        );
    }

    #[test]
    fn each_minute_from_the_first_byte_forgives_a_tenth_of_the_limit() {
        let (mut backlog, device) = (Backlog::default(), DeviceIdx::from_position(5));
        backlog.add(1, 95, device, WallTime::from_ms(1_000));
        let sums =
            [60_999, 61_000, 150_000, 181_000].map(|wall| backlog.of(device, WallTime::from_ms(wall), 100));
        assert_eq!(sums, [95, 85, 75, 65]);
        let sums = [0, 60_000].map(|wall| backlog.of(device, WallTime::from_ms(wall), 100));
        assert_eq!(sums, [65, 55], "a clock that stepped back starts a new minute");
        assert_eq!(backlog.of(device, WallTime::from_ms(9_000_500), 100), 0);
        backlog.add(2, 100, device, WallTime::from_ms(9_000_500));
        assert_eq!(
            backlog.of(device, WallTime::from_ms(9_060_499), 100),
            100,
            "idle time gives no credit"
        );
    }
}
