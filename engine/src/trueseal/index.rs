//! The live blobs of an inbox, and their stored form.
//!
//! An inbox is one stream, keyed by the device's key. A record holds the envelope alone; its sequence number is the blob
//! id, and its index entry carries the expiry time. Totals are recomputed from the index on load, so they cannot drift.

use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::log::IndexEntry;
use drover_storage::stream::{Append, Kind, Stream};
use drover_wire::id::Hash;
use drover_wire::trueseal::Key;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

pub(super) fn stream(key: Key) -> Stream {
    Stream {
        kind: Kind::INBOX,
        key: key.0,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Blob {
    pub(super) seq: u64,
    /// When the blob expires.
    pub(super) expires_at: WallTime,
    pub(super) bytes: u32,
}

impl Blob {
    pub(super) fn record(self, recipient: Key, envelope: Bytes) -> Append {
        let mut id = Hash([0; 32]);
        id.0[..8].copy_from_slice(&self.expires_at.as_ms().to_be_bytes());
        Append {
            stream: stream(recipient),
            seq: self.seq,
            id,
            bytes: envelope,
            budget_bytes: 0,
        }
    }
}

impl From<&IndexEntry> for Blob {
    fn from(entry: &IndexEntry) -> Self {
        Self {
            seq: entry.seq,
            expires_at: WallTime::from_ms(u64::from_be_bytes(entry.id.0.as_chunks().0[0])),
            bytes: entry.bytes,
        }
    }
}

/// Blobs in arrival order, including those not yet durable. While an inbox is loaded this is authoritative: a stored
/// record that is not listed here is not delivered, and its deletion is in progress.
#[derive(Debug, Default)]
pub(super) struct Index {
    blobs: VecDeque<Blob>,
    bytes: u64,
    /// The earliest expiry time among the blobs that expire out of order, if there are any. That happens after the TTL was
    /// lowered or the clock was turned back.
    unordered_expiry: Option<WallTime>,
    /// The numbers of the blobs that were removed here, and whose deletion has not been handed to the store yet.
    pub(super) deletions: Vec<RangeInclusive<u64>>,
    /// The greatest expiry time of the blobs added so far. A new blob with a lower one expires out of order.
    latest_expiry: WallTime,
}

impl Index {
    pub(super) fn len(&self) -> u64 {
        self.blobs.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, blob: Blob) {
        if blob.expires_at < self.latest_expiry {
            self.unordered_expiry = Some(
                self.unordered_expiry
                    .unwrap_or(WallTime::MAX)
                    .min(blob.expires_at),
            );
        }
        self.latest_expiry = self.latest_expiry.max(blob.expires_at);
        self.bytes += u64::from(blob.bytes);
        self.blobs.push_back(blob);
    }

    /// The blobs numbered `seq` or higher.
    pub(super) fn starting_at(&self, seq: u64) -> impl Iterator<Item = &Blob> {
        self.blobs
            .range(self.blobs.partition_point(|blob| blob.seq < seq)..)
    }

    pub(super) fn remove(&mut self, seq: u64) -> Option<Blob> {
        let at = self.blobs.binary_search_by_key(&seq, |blob| blob.seq).ok()?;
        let blob = self.blobs.remove(at)?;
        self.bytes -= u64::from(blob.bytes);
        self.delete(at, seq);
        if self.blobs.is_empty() {
            self.blobs = VecDeque::new();
            self.latest_expiry = WallTime::ZERO;
            self.unordered_expiry = None;
        }
        Some(blob)
    }

    /// Removes the expired blobs and returns their number.
    pub(super) fn expire(&mut self, wall: WallTime) -> u64 {
        let before = self.len();
        while let Some(blob) = self.blobs.front().filter(|blob| blob.expires_at <= wall) {
            self.remove(blob.seq);
        }

        // If a blob has expired before one that arrived earlier, the index is rebuilt from the live ones.
        if self.unordered_expiry.take_if(|at| *at <= wall).is_some() {
            self.bytes = 0;
            self.latest_expiry = WallTime::ZERO;
            for blob in std::mem::take(&mut self.blobs) {
                if blob.expires_at > wall {
                    self.push(blob);
                } else {
                    self.delete(self.blobs.len(), blob.seq);
                }
            }
        }
        before - self.len()
    }

    /// Adds blob `seq`, which was at index `at` of `blobs`, to `deletions`. Its range reaches back to the previous live
    /// blob, so that consecutive deletions merge into one range.
    fn delete(&mut self, at: usize, seq: u64) {
        let range = at.checked_sub(1).map_or(0, |before| self.blobs[before].seq + 1)..=seq;
        self.deletions
            .pop_if(|last| range.contains(last.start()) && range.contains(last.end()));
        self.deletions.push(range);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blobs_expire_in_any_order_and_deletions_spare_the_live_ones() {
        let mut index = Index::default();
        for (seq, expires_at) in (1..).zip([10, 10, 50, 20, 30, 60]) {
            index.push(Blob {
                seq,
                expires_at: WallTime::from_ms(expires_at),
                bytes: 2,
            });
        }
        assert_eq!(
            [9, 10, 20, 29, 30].map(|now| index.expire(WallTime::from_ms(now))),
            [0, 2, 1, 0, 1]
        );
        assert_eq!((index.bytes(), &index.deletions[..]), (4, &[0..=2, 4..=5][..]));
        assert!(index.remove(4).is_none() && index.remove(6).is_some());
        assert_eq!(index.deletions, [0..=2, 4..=6]);
    }
}
