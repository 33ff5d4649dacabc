//! The limit on live envelope bytes in all inboxes. Bytes are summed by expiry time, so that expired blobs stop counting
//! without their inbox being loaded. This is the only lock on the push path, and exists only if the limit is set.

use super::index::Blob;
use drover_storage::log::IndexEntry;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// An expired blob counts for at most this much longer.
const SLOT_MS: u64 = 2_000;

/// A byte budget shared by all shards.
#[derive(Debug)]
pub struct StoreLimit {
    bytes_max: u64,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    total: u64,
    by_slot: BTreeMap<u64, u64>,
}

impl Used {
    fn add(&mut self, blob: Blob) {
        self.total += u64::from(blob.bytes);
        *self.by_slot.entry(blob.expires_ms / SLOT_MS).or_default() += u64::from(blob.bytes);
    }
}

impl StoreLimit {
    /// An unused budget.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            used: Mutex::default(),
        }
    }

    /// Counts a stored blob. Call it for every record of every inbox before the shards start.
    pub fn restore(&self, entry: &IndexEntry) {
        self.used().add(entry.into());
    }

    /// Counts a new blob if it fits.
    pub(super) fn reserve(&self, wall_ms: u64, blob: Blob) -> bool {
        let used = &mut *self.used();
        while let Some(expired) = used
            .by_slot
            .first_entry()
            .filter(|slot| *slot.key() < wall_ms / SLOT_MS)
        {
            used.total -= expired.remove();
        }
        let fits = used.total + u64::from(blob.bytes) <= self.bytes_max;
        if fits {
            used.add(blob);
        }
        fits
    }

    /// Stops counting a blob before it expires.
    pub(super) fn release(&self, blob: Blob) {
        let used = &mut *self.used();
        if let Some(slot) = used.by_slot.get_mut(&(blob.expires_ms / SLOT_MS)) {
            let bytes = u64::from(blob.bytes).min(*slot);
            *slot -= bytes;
            used.total -= bytes;
        }
    }

    fn used(&self) -> MutexGuard<'_, Used> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
