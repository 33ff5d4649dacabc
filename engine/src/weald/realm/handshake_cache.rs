//! Copies of the groups' handshakes. A plain SUB asks for all of them, and a phone sends one each time that it wakes.
//!
//! Handshakes are only appended, so a copy of the first ones stays right for as long as the group is loaded. It is a
//! part of the group, and goes with it when the realm is moved, deleted, imported or in doubt. When memory is short, the
//! largest copy loses its end, so a long log never displaces a short one. What a copy lacks is read from the store.

use crate::weald::ids::GroupIdx;
use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_storage::log::Record;
use std::collections::BTreeSet;

/// The memory that a copied handshake takes besides its bytes: its place in the list, and its reference count.
const OVERHEAD_BYTES: usize = 128;
/// The largest copy of one group. Beyond this size, a SUB costs bytes rather than requests.
const GROUP_BYTES_MAX: usize = 4 << 20;
/// How long a copy stays after its last replay. It outlasts a night in which no phone wakes.
const UNUSED_MS: u64 = 86_400_000;

/// One group's durable handshakes, from number 0 on and without a gap.
#[derive(Debug, Default)]
pub(crate) struct CachedHandshakes {
    messages: Vec<Bytes>,
    bytes: usize,
    /// When a replay last asked for a handshake, on the monotonic clock.
    used_at: MonoTime,
}

impl CachedHandshakes {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(crate) fn is_unused(&self, now: MonoTime) -> bool {
        self.used_at + UNUSED_MS <= now
    }

    /// The page that the store would return, as far as the copy reaches.
    pub(crate) fn page(
        &mut self,
        from: u64,
        records_max: usize,
        bytes_max: usize,
        now: MonoTime,
    ) -> Vec<Record> {
        self.used_at = now;

        let mut page = Vec::new();
        let mut page_bytes = 0;
        for (seq, message) in self
            .messages
            .iter()
            .enumerate()
            .skip(from as usize)
            .take(records_max)
        {
            page.push(Record {
                seq: seq as u64,
                bytes: message.clone(),
            });
            page_bytes += message.len();
            if page_bytes >= bytes_max {
                break;
            }
        }
        page
    }
}

/// The sizes of a shard's copies. Every change of a copy goes through it.
#[derive(Default)]
pub(crate) struct CacheSizes {
    total: usize,
    by_size: BTreeSet<(usize, GroupIdx)>,
}

impl CacheSizes {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// The group with the largest copy.
    pub(super) fn largest(&self) -> Option<GroupIdx> {
        self.by_size.last().map(|(_, group)| *group)
    }

    /// Adds a handshake to the group's copy, if it is the next one and fits.
    pub(super) fn push(&mut self, group: GroupIdx, cached: &mut CachedHandshakes, seq: u64, message: &[u8]) {
        let bytes = cached.bytes + message.len() + OVERHEAD_BYTES;
        if seq == cached.messages.len() as u64 && bytes <= GROUP_BYTES_MAX {
            // The message lies in a larger buffer of the store or the connection, which must not be kept alive.
            cached.messages.push(Bytes::copy_from_slice(message));
            self.resize(group, cached, bytes);
        }
    }

    /// Removes the last handshake of the group's copy.
    pub(super) fn pop(&mut self, group: GroupIdx, cached: &mut CachedHandshakes) {
        let removed = cached.messages.pop();
        let bytes = removed.map_or(0, |message| cached.bytes - message.len() - OVERHEAD_BYTES);
        if cached.messages.capacity() > 3 * cached.messages.len() {
            cached.messages.shrink_to_fit();
        }
        self.resize(group, cached, bytes);
    }

    pub(super) fn clear(&mut self, group: GroupIdx, cached: &mut CachedHandshakes) {
        if !cached.is_empty() {
            cached.messages = Vec::new();
            self.resize(group, cached, 0);
        }
    }

    fn resize(&mut self, group: GroupIdx, cached: &mut CachedHandshakes, bytes: usize) {
        self.by_size.remove(&(cached.bytes, group));
        if bytes > 0 {
            self.by_size.insert((bytes, group));
        }
        self.total = self.total + bytes - cached.bytes;
        cached.bytes = bytes;
    }
}
