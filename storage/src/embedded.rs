//! The default store, in one folder: a segment log ([`crate::segments`]) and a control store on the fjall database. The
//! log holds the streams. The control store holds the control records, the directory and the log's manifest (its list of
//! segments). This file opens and closes both, and passes each [`crate::Store`] request to the part that serves it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `format` | the folder: lock, version, creation |
//! | `marker` | raising the version of an open store |
//! | `fjall_control` | the control store |
//! | `groups` | each realm's group ids, in memory |
//! | `name_counts` | the number of each realm's other names, in memory |
//! | `migrate` | migration from format 1 |
//! | `audit` | checks for damage that fjall would miss or silently truncate |
//! | `contents` | checks of the counts that fjall trusts before it verifies a checksum |
//! | `synced` | the control store's last durable commit, recorded outside the database |
//! | `tables` | the control store's key layout and fjall settings |
//! | `committer` | the control store's writer thread |
//! | `reserve` | which commits may use how much of a disk that is nearly full |
//! | `guard` | restoring the files that fjall deletes during a failed open |
//! | `recovery` | the committer's recovery after a failed write |
//! | `readers` | the control store's reader threads |
//! | `rewrite` | replacing the control store's database with a copy of its live records |
//! | `eraser` | erasing deleted data from both parts, periodically |
//! | `verification` | checking a closed store without writing to it |
//! | `repair` | building a new store from the intact parts of a damaged one |
//! | `lost_commits` | rolling a repair's copy of the control store back to its last intact commit |
//! | `replace` | replacing a stopped store with a new one |
//! | `snapshot` | point-in-time copies of a store in use |
//! | `frozen` | reading a store in use as it was at one moment |
//! | `memory_snapshot` | writing in-memory data as such a copy |

mod audit;
mod committer;
mod contents;
mod eraser;
#[cfg(test)]
mod erasure_tests;
mod fjall_control;
mod format;
mod frozen;
mod groups;
mod guard;
pub(crate) mod internal;
mod lost_commits;
mod marker;
pub(crate) mod memory_snapshot;
mod migrate;
mod name_counts;
#[cfg(test)]
mod neighbour_tests;
mod readers;
mod recovery;
pub(crate) mod repair;
mod replace;
mod reserve;
#[cfg(test)]
mod reserve_tests;
mod rewrite;
mod snapshot;
mod synced;
mod tables;
#[cfg(test)]
mod tests;
mod verification;

use self::eraser::Eraser;
use self::fjall_control::FjallControl;
use self::marker::Marker;
#[doc(hidden)]
pub use crate::compat::Held;
use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use crate::folder::Anchor;
use crate::internal::formats::{Formats, Version};
use crate::internal::space;
use crate::log::internal::Outline;
use crate::log::{IndexEntry, Record, Snapshot};
use crate::prometheus::Page;
pub use crate::report::{Damage, Findings, OpenError, Saved};
use crate::segments::ManifestStore;
use crate::segments::layout::disk::System;
use crate::segments::layout::renames::Renames;
use crate::segments::{Options, SegmentLog};
use crate::store::internal::StoreExt;
use crate::stream::{Delete, Kind, Listed, Part, Stream};
use crate::{Appended, Done, Generation, Health, Partition, RealmId, Records, StoreError, wait};
use bytes::Bytes;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The advice that ends a message about a damaged database.
const RESTORE: &str = "Restore the folder from a backup, or move it away to start empty; nothing acknowledged in it was changed";
/// The control store's subfolder.
const CONTROL: &str = "control";
/// The log's subfolder.
const LOG: &str = "log";
/// The subfolder in which a repair keeps a temporary copy of the old store's control store.
const OLD_CONTROL: &str = "damaged";
/// Target size of a log segment.
const SEGMENT_BYTES: u64 = 64 << 20;

/// The embedded store. Cheap to clone. Dropping the last clone completes and answers the accepted requests, then joins
/// the threads. Drop it outside completion callbacks: they run on these threads, and a thread cannot join itself.
#[derive(Clone)]
pub struct Embedded {
    inner: Arc<Inner>,
}

/// The fields' order is their drop order. The log must close before the control store, which holds its manifest, and
/// the lock is released last.
struct Inner {
    log: SegmentLog,
    renames: Arc<Renames>,
    groups: groups::Groups,
    eraser: Eraser,
    control: Arc<FjallControl>,
    marker: Arc<Marker>,
    _lock: format::Lock,
}

impl Embedded {
    /// The disk space that the store keeps free. Appends that would leave less are refused. Commits of control records
    /// may use half of this reserve. Deletions, and changes of a workspace's state, may use seven eighths.
    pub const RESERVE_BYTES: u64 = space::RESERVE_BYTES;

    /// Whether `folder` is a store, an unfinished store, or inside a store.
    pub fn is_in(folder: &Path) -> bool {
        format::is_store(folder).unwrap_or(false) || format::is_within_store(folder).unwrap_or(false)
    }

    /// Whether `folder` is a store whose creation or copying has finished.
    pub fn is_complete(folder: &Path) -> bool {
        folder.join(format::FORMAT).is_file()
    }

    /// Opens or creates the store in `folder`.
    ///
    /// # Errors See [`OpenError`]. Unreadable data is left as it is, except a torn commit that was never acknowledged.
    pub fn open(folder: &Path) -> Result<Self, OpenError> {
        Self::open_with(folder, space::RESERVE_BYTES, SEGMENT_BYTES)
    }

    fn open_with(folder: &Path, reserve_bytes: u64, segment_bytes: u64) -> Result<Self, OpenError> {
        Self::open_or_create(folder, Options::new(segment_bytes, reserve_bytes))
    }

    fn open_or_create(folder: &Path, options: Options) -> Result<Self, OpenError> {
        let entered = format::enter(folder)?;
        if entered.is_new {
            create_parts(folder, &entered.format.store)?;
            format::finish(folder, &entered.format)?;
        }
        let store = Self::open_parts(folder, entered, options)?;

        // Remove the unfinished store that a killed import may have left.
        let _ = format::remove_folder(&folder.join(replace::STAGED));
        Ok(store)
    }

    fn open_parts(folder: &Path, locked: format::Folder, options: Options) -> Result<Self, OpenError> {
        let store_id = locked.format.store;
        let control_folder = folder.join(CONTROL);
        let log_folder = folder.join(LOG);

        let control = Arc::new(FjallControl::open(
            &control_folder,
            &store_id,
            options.reserve_bytes,
            options.pools,
        )?);
        // The marker lets a commit raise the store's format version first, if its records need a later one.
        let marker = Arc::new(Marker::new(folder, locked.format));
        control.mark_with(marker.clone());

        // The anchor stops the log from opening or changing files while its folder is moved or replaced, since the path
        // may then name another store.
        let disk = match Anchor::new(&log_folder) {
            // A missing folder is let through here, so that `SegmentLog::open` below reports it as damage.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => System::Plain,
            anchor => System::Anchored(anchor.map_err(|error| format::io(&log_folder, error))?),
        };
        let log = SegmentLog::open(Arc::new(disk), &log_folder, store_id, control.clone(), options)?;

        // A stream that was reset continues in the log under a new key.
        let renames = Renames::load(&*control).map_err(|e| format::io(folder, std::io::Error::other(e)))?;
        let eraser = Eraser::start(log.eraser(), control.clone()).map_err(|e| format::io(folder, e))?;
        Ok(Self {
            inner: Arc::new(Inner {
                log,
                renames: Arc::new(renames),
                groups: groups::Groups::default(),
                eraser,
                control,
                marker,
                _lock: locked.lock,
            }),
        })
    }

    /// Sets how often the store runs [`crate::Store::erase`] by itself. The default is [`crate::ERASE_INTERVAL`].
    pub fn set_erase_interval(&self, interval: Duration) {
        self.inner.eraser.set_interval(interval);
    }

    /// Sets the sustained write rate above which the log's writes bypass the page cache; the default is 32 MiB a second.
    /// Bypassing the cache saves CPU, but the first read of those records comes from the disk. `u64::MAX` keeps every
    /// write in the cache.
    pub fn set_direct_io_rate(&self, bytes_per_s: u64) {
        self.inner.log.set_direct_io_rate(bytes_per_s);
    }

    /// Checks every byte of a closed store's log. The control store gets the same checks as when it is opened, but on a
    /// temporary copy, so nothing in the folder is written.
    ///
    /// # Errors
    /// As [`Embedded::open`]; a store of an earlier format is refused.
    pub fn verify(folder: &Path) -> Result<Findings, OpenError> {
        verification::read_only(folder)
    }

    /// Builds a new store in `to` from the intact data of the closed store in `from`, which is not changed. Each
    /// workspace's usage is recomputed. `complete` is called on the new store before it is marked as finished: if that
    /// fails or the process ends, the new store never opens.
    ///
    /// # Errors
    /// As [`Embedded::open`], for either folder. `to` must be missing or empty. The old control store must be intact,
    /// except that it may have lost its newest commits.
    pub fn repair(
        from: &Path,
        to: &Path,
        complete: impl FnOnce(&Self) -> Result<(), StoreError>,
    ) -> Result<Saved, OpenError> {
        repair::repair(from, to, |store, _| complete(store))
    }

    /// Whether the store is ready for traffic. It is false while the disk is full, after a failed write until one
    /// succeeds, once [`Self::has_failed`], and whenever [`Self::ailment`] reports anything else.
    pub fn healthy(&self) -> bool {
        self.ailment().is_none()
    }

    /// Why the store is not [`Self::healthy`], as a message for operators. The message contains no paths or content.
    /// After a read has met a damaged record, the store counts as unhealthy until it is reopened, although all other
    /// records are still served.
    pub fn ailment(&self) -> Option<&'static str> {
        self.inner.log.problem().or_else(|| self.inner.control.problem())
    }

    /// Whether the store refuses writes until it is reopened. That happens when a sync, a write of a `SYNCED` file
    /// (which records the last durable commit) or the fjall database's background work fails, when a commit panics, or
    /// when the database is found damaged on reopening. A full disk does not cause it.
    pub fn has_failed(&self) -> bool {
        self.inner.log.has_failed() || self.inner.control.has_failed()
    }
}

/// Creates the empty control store and log of a new store.
fn create_parts(folder: &Path, store: &[u8; 16]) -> Result<(), OpenError> {
    let control = folder.join(CONTROL);
    let log = folder.join(LOG);
    for folder in [&control, &log] {
        fs::create_dir(folder).map_err(|e| format::io(folder, e))?;
    }
    FjallControl::create(&control, store)?;
    SegmentLog::create(&System::Plain, &log, store).map_err(|e| format::io(&log, e))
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
        snapshot::take(self)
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
        let control = self.inner.control.clone();
        let manifest = RealmId(crate::segments::PARTITION.into());
        let scan = move |from: Vec<u8>, bytes_max| {
            control.with_tables(|db| {
                db.ok_or(StoreError::NotCommitted)?
                    .now()
                    .scan(&manifest, &from, bytes_max)
            })
        };
        self.inner.log.usages(after, max, scan, done);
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

    fn health(&self) -> Health {
        match self.ailment() {
            None => Health::Ready,
            Some(reason) if self.has_failed() => Health::Failed(reason),
            Some(reason) => Health::Degraded(reason),
        }
    }

    fn metrics(&self, out: &mut String) {
        let mut page = Page::default();

        let name = "drover_store_sync_seconds";
        page.family(
            name,
            "histogram",
            "Time that the disk takes to sync one commit of the embedded store's log.",
        );
        let (buckets, sum) = self.inner.log.syncs().read();
        page.histogram(name, &[], &buckets, sum);

        page.counter(
            "drover_store_direct_bytes_total",
            "Bytes of the embedded store's log that were written with direct I/O, past the page cache.",
            self.inner.log.direct_bytes() as f64,
        );

        self.inner.log.metrics(&mut page);
        page.gauge(
            "drover_store_erasure_age_seconds",
            "Time since the embedded store's last complete erasure pass began, or else since the start. Erasure is behind if this is far above DROVER_ERASE_INTERVAL.",
            self.inner.eraser.age().as_secs() as f64,
        );
        page.gauge(
            "drover_store_erasure_interval_seconds",
            "The value of DROVER_ERASE_INTERVAL, on the embedded store.",
            self.inner.eraser.interval().as_secs() as f64,
        );

        out.push_str(&page.0);
    }

    fn cause(&self) -> Option<String> {
        crate::health::LAST_FAILURE.beside(self.ailment())
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        let all = self.inner.control.directory(kind)?;
        if kind == DirectoryKind::Group {
            self.inner.groups.fill(&all);
        }
        Ok(all)
    }

    fn as_internal(&self) -> Option<&dyn StoreExt> {
        Some(self)
    }
}

impl StoreExt for Embedded {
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
        frozen::freeze(self)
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
