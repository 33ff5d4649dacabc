//! The limit on the live blobs of all inboxes. They are summed by expiry time, so that expired blobs stop counting
//! without their inbox being loaded. This is the only lock on the push path, and exists only if the limit is set.

use super::index::Blob;
use crate::core::disk_budget::RECORD_OVERHEAD_BYTES;
use drover_media::time::WallTime;
use drover_storage::log::IndexEntry;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The width of the periods into which blobs are grouped by expiry time. A blob counts against the limit for at most
/// this long after it has expired.
const PERIOD_MS: u64 = 2_000;
/// The blobs' overhead ([`RECORD_OVERHEAD_BYTES`] each) has a separate budget, as large as the limit but at least this
/// large, so that a very small limit does not refuse every blob.
const OVERHEAD_BYTES_MIN: u64 = 64 << 10;

/// A limit on the size of all inboxes together, shared by all shards. The envelope bytes must fit in it, and so must,
/// separately, the store's overhead for their blobs and inboxes. Live blobs therefore take at most twice the limit,
/// however small they are. Clones share one count of what is used.
#[derive(Clone, Debug)]
pub struct StoreLimit {
    max: Usage,
    used: Arc<Mutex<Used>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    blobs: u64,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Used {
    total: Usage,
    by_period: BTreeMap<u64, Usage>,
}

impl Usage {
    fn subtract(&mut self, other: Self) {
        self.blobs -= other.blobs;
        self.bytes -= other.bytes;
    }
}

impl Used {
    fn add(&mut self, blob: Blob) {
        for usage in [
            &mut self.total,
            self.by_period
                .entry(blob.expires_at.as_ms() / PERIOD_MS)
                .or_default(),
        ] {
            usage.blobs += 1;
            usage.bytes += u64::from(blob.bytes);
        }
    }
}

impl StoreLimit {
    /// Creates a limit of `bytes_max` against which nothing is counted yet.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            max: Usage {
                blobs: bytes_max.max(OVERHEAD_BYTES_MIN) / RECORD_OVERHEAD_BYTES,
                bytes: bytes_max,
            },
            used: Arc::default(),
        }
    }

    /// A clone with another limit.
    #[must_use]
    pub fn resized(&self, bytes_max: u64) -> Self {
        Self {
            used: self.used.clone(),
            ..Self::new(bytes_max)
        }
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.max.bytes
    }

    /// Counts a stored blob. Call it for every record of every inbox before the shards start.
    pub fn restore(&self, entry: &IndexEntry) {
        self.used().add(entry.into());
    }

    /// Counts a new blob if it fits.
    pub(super) fn reserve(&self, wall: WallTime, blob: Blob) -> bool {
        let used = &mut *self.used();
        while let Some(expired) = used
            .by_period
            .first_entry()
            .filter(|period| *period.key() < wall.as_ms() / PERIOD_MS)
        {
            used.total.subtract(expired.remove());
        }

        let fits =
            used.total.blobs < self.max.blobs && used.total.bytes + u64::from(blob.bytes) <= self.max.bytes;
        if fits {
            used.add(blob);
        }
        fits
    }

    /// Stops counting a blob before it expires.
    pub(super) fn release(&self, blob: Blob) {
        let used = &mut *self.used();
        if let Some(period) = used.by_period.get_mut(&(blob.expires_at.as_ms() / PERIOD_MS)) {
            let freed = Usage {
                blobs: period.blobs.min(1),
                bytes: period.bytes.min(blob.bytes.into()),
            };
            period.subtract(freed);
            used.total.subtract(freed);
        }
    }

    fn used(&self) -> MutexGuard<'_, Used> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
