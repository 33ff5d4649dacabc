//! Reads a log that is in use as it was at one moment, without copying it.
//!
//! Written bytes never change, so a second reader on clones of the view and the catalog is enough. The files that a compaction replaces
//! meanwhile stay on the disk until that reader is dropped.

use super::catalog::Catalog;
use super::reader::Reader;
use super::view::{HotSegment, Shared, View};
use super::{Core, SegmentLog, manifest};
use crate::log::internal::Outline;
use crate::log::{IndexEntry, Record};
use crate::stream::{Kind, Listed, Stream};
use crate::{RealmId, Records, StoreError};
use drover_wire::id::Hash;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// A log at one moment. Its methods follow the contracts of [`crate::Store`], but read on the caller's thread, so they
/// take no place in the queue of the clients' reads.
pub(crate) struct FrozenLog {
    reader: Reader,
    origin: Hash,
    _kept_free: Arc<u64>,
}

/// The disk space that compactions leave to clients while a [`FrozenLog`] exists. A compaction then frees nothing, so
/// without this limit an erasure during a long backup would fill the disk.
#[derive(Default)]
pub(super) struct KeptFree(Mutex<Weak<u64>>);

impl KeptFree {
    pub(super) fn bytes(&self) -> u64 {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.upgrade().map_or(0, |bytes| *bytes)
    }
}

/// Keeps the reserve and half of the space above it free of compactions, until the result is dropped.
fn keep_free(core: &Core) -> Arc<u64> {
    let free_bytes = core.files.disk.free_bytes(&core.files.folder).unwrap_or(0);
    let mut kept = core.kept_free.0.lock().unwrap_or_else(PoisonError::into_inner);
    kept.upgrade().unwrap_or_else(|| {
        let bytes = Arc::new(free_bytes.midpoint(core.options.reserve_bytes));
        *kept = Arc::downgrade(&bytes);
        bytes
    })
}

impl SegmentLog {
    /// Returns the log as it is now, and calls `also` at the same moment. No commit becomes visible while `also` runs,
    /// so it must be quick.
    pub(crate) fn freeze<T>(&self, also: impl FnOnce() -> T) -> (FrozenLog, T) {
        let kept_free = keep_free(&self.core);
        let routes = self.core.reader.catalog.read();
        let catalog = Catalog::new(routes.clone());
        let view = self.core.view.read();
        let unsealed = view.lock_hot();
        let copy = View {
            hot: unsealed.iter().cloned().map(HotSegment::new).collect(),
            sealed: view.sealed.clone(),
        };
        let frozen = FrozenLog {
            reader: Reader::new(Arc::new(Shared::new(copy)), catalog),
            origin: self.origin(),
            _kept_free: kept_free,
        };
        (frozen, also())
    }
}

impl FrozenLog {
    pub(crate) fn head(&self, stream: Stream) -> Result<Option<u64>, StoreError> {
        Ok(self.reader.head(stream))
    }

    pub(crate) fn own_head(&self, stream: Stream) -> Result<Option<u64>, StoreError> {
        Ok(self.reader.own_head(stream))
    }

    pub(crate) fn outline(&self, stream: Stream, last: u64) -> Result<Outline, StoreError> {
        self.reader
            .ask(|reader| reader.outline(&self.origin, stream, last))
    }

    pub(crate) fn index(&self, stream: Stream, from: u64, max: usize) -> Result<Vec<IndexEntry>, StoreError> {
        self.reader.ask(|reader| reader.index(stream, from, max))
    }

    pub(crate) fn read(
        &self,
        stream: Stream,
        from: u64,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Record>, StoreError> {
        // Reading ahead would keep the disk busy during the pauses that a backup makes for the clients.
        let (records, _ahead) = self
            .reader
            .ask(|reader| reader.read(stream, from, records_max, bytes_max))?;
        Ok(records)
    }

    pub(crate) fn read_seqs(
        &self,
        stream: Stream,
        seqs: &[u64],
        bytes_max: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.reader
            .ask(|reader| reader.read_seqs(stream, seqs, bytes_max))
    }

    pub(crate) fn streams(
        &self,
        kind: Option<Kind>,
        after: Option<Stream>,
        max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.reader.ask(|reader| reader.streams(kind, after, max))
    }

    /// A realm's usage. `scan` reads the manifest as it was at the same moment.
    pub(crate) fn usage(
        &self,
        realm: &RealmId,
        scan: &dyn Fn(Vec<u8>, usize) -> Result<Records, StoreError>,
    ) -> Result<u64, StoreError> {
        match self.reader.view.read().lock_hot().usage(realm) {
            Some(usage) => Ok(usage.bytes),
            None => manifest::scanned_usage(scan, realm),
        }
    }

    /// Lists the realms' usages. `scan` reads the manifest as it was at the same moment.
    pub(crate) fn usages(
        &self,
        after: Option<&RealmId>,
        max: usize,
        scan: &dyn Fn(Vec<u8>, usize) -> Result<Records, StoreError>,
    ) -> Result<Vec<(RealmId, u64)>, StoreError> {
        let view = self.reader.view.read();
        let unsealed = view.lock_hot();
        let recent = unsealed.usages(after).map(|(realm, usage)| (realm, usage.bytes));
        manifest::usages(scan, recent.collect(), after, max)
    }
}
