//! The queue of envelopes that wait for one edge. Their text is in the journal; this is an index with a small cache.

use super::EdgeMetrics;
use super::edge::EdgeId;
use super::records::{Hint, Numbering};
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_wire::federation::Uuid;
use std::collections::VecDeque;
use std::sync::Arc;

/// Who has sent an outbox entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Edge(EdgeId),
    Hub(Hint),
}

pub(super) struct Entry {
    pub(super) seq: u64,
    /// The number of the entry's record in the journal.
    pub(super) position: u64,
    pub(super) source: Source,
    pub(super) at: WallTime,
    pub(super) bytes: u64,
    /// A cached copy of the entry's journal record, kept while the entry is about to be sent. Without it, the record is
    /// read from the store first.
    pub(super) record: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct Outbox {
    pub(super) numbering: Numbering,
    /// The entries, oldest first. Both their sequence numbers and their journal positions ascend.
    pub(super) entries: VecDeque<Entry>,
    pub(super) bytes: u64,
    /// The highest sequence number sent on any connection since the hub was loaded.
    pub(super) ever_sent: u64,
    /// The highest sequence number that an earlier process or another node may have sent before the hub was loaded.
    pub(super) sent_before_load: u64,
    /// The journal positions of removed entries and of the records with earlier values of `numbering`. A load needs
    /// these records to recover the sequence numbers, so they are kept until `numbering` has been stored again.
    pub(super) released: Vec<u64>,
    /// How many of the journal records at the front of `released` may be deleted once the batch in flight is durable.
    pub(super) releasing: usize,
    metrics: Arc<EdgeMetrics>,
}

impl Outbox {
    pub(super) fn new(metrics: Arc<EdgeMetrics>) -> Self {
        let mut outbox = Self {
            metrics,
            ..Self::default()
        };
        outbox.resize(0);
        outbox
    }

    /// Records the outbox's new size, and updates its gauges.
    fn resize(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.metrics.outbox_bytes.set(bytes);
        self.metrics.outbox_count.set(self.entries.len() as u64);
    }

    pub(super) fn epoch(&self) -> Uuid {
        Uuid(self.numbering.epoch)
    }

    /// Starts a new epoch: the edge will see the outbox numbered anew under the id `epoch`, with the first waiting
    /// entry as number 1. `first_seq` plays no part in the numbers: it is the store's `first_seq`, which is recorded to
    /// detect a later copy or repair of the store.
    pub(super) fn renew(&mut self, epoch: Uuid, first_seq: u64) {
        let last = self.numbering.last;
        let base = self.entries.front().map_or(last, |entry| entry.seq - 1);
        self.numbering = Numbering {
            epoch: epoch.0,
            base,
            acked: base,
            first_seq,
            ..self.numbering
        };
    }

    pub(super) fn push(&mut self, entry: Entry) {
        let bytes = self.bytes + entry.bytes;
        self.numbering.last = entry.seq;
        self.entries.push_back(entry);
        self.resize(bytes);
    }

    pub(super) fn find(&self, position: u64) -> Option<usize> {
        self.entries
            .binary_search_by_key(&position, |entry| entry.position)
            .ok()
    }

    pub(super) fn remove(&mut self, index: usize) {
        if let Some(entry) = self.entries.remove(index) {
            self.released.push(entry.position);
            self.resize(self.bytes - entry.bytes);
        }
    }

    pub(super) fn acknowledge(&mut self, up_to: u64) {
        self.numbering.acked = up_to;
        while self.entries.front().is_some_and(|entry| entry.seq <= up_to) {
            self.remove(0);
        }
    }

    /// The highest sequence number that the edge's cursor can have, unless the store has lost entries that were sent.
    ///
    /// The outbox's present end is no such bound: after the store was rolled back, new entries reuse the lost numbers.
    pub(super) fn cursor_max(&self) -> u64 {
        // A cursor is at `base` when its epoch begins, although the entries up to there may have been dropped unsent.
        self.sent_before_load.max(self.ever_sent).max(self.numbering.base)
    }

    /// The highest sequence number that may be sent. The journal is durable up to the position `durable`, and entries
    /// after that position have to wait.
    pub(super) fn last_durable(&self, durable: u64) -> u64 {
        let pending = self
            .entries
            .iter()
            .rev()
            .take_while(|entry| entry.position > durable);
        pending.last().map_or(self.numbering.last, |entry| entry.seq - 1)
    }

    /// After a failed commit, removes every entry beyond `durable`, the journal's last durable position.
    pub(super) fn roll_back(&mut self, durable: u64) {
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.position > durable) {
            self.numbering.last = entry.seq - 1;
            self.resize(self.bytes - entry.bytes);
        }
        self.released.retain(|position| *position <= durable);
    }
}
