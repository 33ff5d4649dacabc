//! The open store, which passes each [`crate::Store`] request to the part that serves it.

use super::backup::{frozen, snapshot};
use super::closed::migrate;
use super::layout::format;
use super::parts::{Parts, create_parts};
use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use crate::formats::{Formats, Version};
use crate::log::{IndexEntry, Outline, Record, Snapshot};
use crate::report::OpenError;
use crate::segments::{ManifestStore, Options};
use crate::stream::{Delete, Kind, Listed, Part, Stream};
use crate::{Appended, Done, Generation, Health, Partition, RealmId, Records, StoreError, Timelines, wait};
use bytes::Bytes;
use drover_common::prometheus::{Page, counter, gauge, histogram};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// The embedded store. Cheap to clone. Dropping the last clone completes and answers the accepted requests, then joins
/// the threads. Drop it outside completion callbacks: they run on these threads, and a thread cannot join itself.
#[derive(Clone)]
pub struct Embedded {
    pub(super) inner: Arc<Parts>,
}

impl Embedded {
    /// Opens the store in `folder`, after creating or migrating it if necessary.
    pub(super) fn open_or_create(folder: &Path, options: Options) -> Result<Self, OpenError> {
        let entered = migrate::enter(folder)?;
        if entered.is_new {
            create_parts(folder, &entered.format.store)?;
            format::finish(folder, &entered.format)?;
        }
        let store = Self::open_parts(folder, entered, options)?;

        // Remove the unfinished store that a killed import may have left.
        let _ = format::remove_folder(&folder.join(format::STAGED));
        Ok(store)
    }

    /// Opens the store in a folder that the caller has locked, even if it is not yet marked as complete.
    pub(super) fn open_parts(
        folder: &Path,
        locked: format::Folder,
        options: Options,
    ) -> Result<Self, OpenError> {
        let inner = Arc::new(Parts::open(folder, locked, options)?);
        Ok(Self { inner })
    }

    /// A function that reads the log's manifest as [`crate::Store::scan`] does, and blocks.
    fn manifest_scanner(&self) -> impl Fn(Vec<u8>, usize) -> Result<Records, StoreError> + Send + use<> {
        let control = self.inner.control.clone();
        let manifest = RealmId(crate::segments::PARTITION.into());
        move |from: Vec<u8>, bytes_max| {
            control.with_tables(|db| {
                db.ok_or(StoreError::NotCommitted)?
                    .now()
                    .scan(&manifest, &from, bytes_max)
            })
        }
    }

    #[cfg(test)]
    pub(super) fn open_with(
        folder: &Path,
        reserve_bytes: u64,
        segment_bytes: u64,
    ) -> Result<Self, OpenError> {
        Self::open_or_create(folder, Options::new(segment_bytes, reserve_bytes))
    }
}

impl crate::Store for Embedded {
    fn append(&self, mut parts: Vec<Part>, done: Appended) {
        self.inner.renames.apply(&mut parts);
        let count = parts.len();
        self.inner
            .log
            .append_parts(parts, Box::new(move |result| done(vec![result; count])));
    }

    fn head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.inner.log.head(self.inner.renames.other(stream), done);
    }

    fn reset(&self, realm: &RealmId, stream: Stream, generation: Generation) -> Result<(), StoreError> {
        let log = &self.inner.log;
        let old = self.inner.renames.other(stream);
        let Some(head) = wait(|done| log.own_head(old, done))? else {
            return Ok(());
        };

        // The log never reuses a number, so the old records are deleted and the stream continues under a new key.
        let mut part = Part::new(realm.clone(), generation);
        part.deletes.push(Delete::Range(old, 0..=head));
        wait(|done| log.append_parts(vec![part], done))?;
        self.inner.renames.renew(&*self.inner.control, stream)
    }

    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        self.inner
            .log
            .index(self.inner.renames.other(stream), from, max, done);
    }

    fn read(&self, stream: Stream, from: u64, records_max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
        self.inner.log.read(
            self.inner.renames.other(stream),
            from,
            records_max,
            bytes_max,
            done,
        );
    }

    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
        self.inner
            .log
            .read_seqs(self.inner.renames.other(stream), seqs, bytes_max, done);
    }

    fn usage(&self, realm: RealmId, done: Done<u64>) {
        self.inner.log.usage(realm, done);
    }

    fn first_seq(&self) -> u64 {
        self.inner.log.first_seq().max(1)
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
        snapshot::take(&self.inner)
    }

    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>) {
        let renames = self.inner.renames.clone();
        let after = after.map(|stream| renames.other(stream));
        let renamed = move |mut page: Vec<Listed>| {
            for listed in &mut page {
                listed.stream = renames.other(listed.stream);
            }
            page
        };
        self.inner
            .log
            .streams(kind, after, max, Box::new(move |page| done(page.map(renamed))));
    }

    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>) {
        self.inner.log.usages(after, max, self.manifest_scanner(), done);
    }

    fn timelines(&self) -> Result<Timelines, StoreError> {
        self.inner.log.timelines(&self.manifest_scanner())
    }

    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>) {
        self.inner
            .control
            .ask(move |db| db.now().scan(&partition.name(), &from, bytes_max), done);
    }

    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.inner.control.get(partition.name(), key, done);
    }

    // The lock on the folder excludes a second owner, so generations need no check.
    fn commit(&self, partition: Partition, _: Generation, batch: ControlBatch, done: Done<Outcome>) {
        let name = partition.name();
        self.inner
            .groups
            .note(&name, batch.directory.iter().map(|(key, _)| key));
        self.inner.control.commit(name, batch, done);
    }

    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>) {
        self.inner
            .control
            .ask(move |db| db.now().partitions(&prefix, after, max), done);
    }

    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        let name = owner.name();
        self.inner.groups.note(&name, &keys);
        self.inner.control.claim(name, keys, done);
    }

    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>) {
        self.inner.control.ask(|db| db.now().lookup(keys), done);
    }

    fn names(&self, names: Names, done: Done<Vec<DirectoryEntry>>) {
        let candidates = match &names {
            Names::GroupsOf(realm) => self.inner.groups.candidates(realm),
            Names::Realms => None,
        };
        let kind = names.kind();
        let filter = move |mut entries: Vec<DirectoryEntry>| {
            entries.retain(|entry| names.contains(entry));
            entries
        };

        match candidates {
            Some(keys) => {
                let found = move |entries: Vec<Option<_>>| filter(entries.into_iter().flatten().collect());
                self.lookup(keys, Box::new(move |entries| done(entries.map(found))));
            }
            None => done(self.directory(kind).map(filter)),
        }
    }

    fn reclaim(&self) {
        self.inner.log.reclaim();
        self.inner.eraser.reclaim();
    }

    fn erase(&self) -> Result<(), StoreError> {
        self.inner.eraser.erase()
    }

    fn request_erasure(&self, done: Done<()>) {
        self.inner.eraser.request(done);
    }

    fn erased_through(&self) -> Option<Instant> {
        self.inner.eraser.erased_through()
    }

    fn health(&self) -> Health {
        match self.inner.problem() {
            None => Health::Ready,
            Some(reason) if self.inner.has_failed() => Health::Failed(reason),
            Some(reason) => Health::Degraded(reason),
        }
    }

    fn metrics(&self, page: &mut Page) {
        let log = &self.inner.log;
        #[rustfmt::skip]
        page.add([
            histogram("drover_store_sync_seconds", log.syncs().read(), "Time that the disk takes to sync one commit of the embedded store's log."),
            counter("drover_store_direct_bytes_total", log.direct_bytes(), "Bytes of the embedded store's log that were written with direct I/O, past the page cache."),
        ]);
        log.metrics(page);

        let eraser = &self.inner.eraser;
        #[rustfmt::skip]
        page.add([
            gauge("drover_store_erasure_age_seconds", eraser.age().as_secs(), "Time since the embedded store's last complete erasure pass began, or else since the start. Erasure is behind if this is far above DROVER_ERASE_INTERVAL."),
            gauge("drover_store_erasure_interval_seconds", eraser.interval().as_secs(), "The value of DROVER_ERASE_INTERVAL, on the embedded store."),
        ]);
    }

    fn cause(&self) -> Option<String> {
        crate::health::LAST_FAILURE.beside(self.inner.problem())
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        let all = self.inner.control.directory(kind)?;
        if kind == DirectoryKind::Group {
            self.inner.groups.fill(&all);
        }
        Ok(all)
    }

    fn may_own_unlisted_names(&self, realm: &RealmId) -> bool {
        self.inner.control.owns_unlisted_names(realm).unwrap_or(true)
    }

    fn own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.inner.log.own_head(self.inner.renames.other(stream), done);
    }

    fn outline(&self, stream: Stream, last: u64, done: Done<Option<Outline>>) {
        self.inner
            .log
            .outline(self.inner.renames.other(stream), last, done);
    }

    fn freeze(&self) -> Result<Box<dyn crate::Store>, StoreError> {
        frozen::freeze(&self.inner)
    }

    fn note_clients(&self) {
        self.inner.log.note_clients();
    }

    fn note_refusal(&self, needed_bytes: u64) {
        self.inner.log.note_refusal(needed_bytes);
    }

    fn version(&self) -> Option<Version> {
        Some(Version {
            current: self.inner.marker.version(),
            newest: Formats::RELEASE.newest(),
        })
    }
}
