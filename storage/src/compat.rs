//! Bridges between [`Store`] and the earlier pair of traits, [`LogStore`] and [`ControlStore`]. They keep code that was
//! written for the earlier traits working: [`AsStore`] and [`split`] give a `Store` both of them, and [`Joined`] makes a
//! `Store` of such a pair. New code uses `Store`.

pub(crate) mod traits;

use crate::control::{ControlBatch, ControlStore, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use crate::embedded::{Embedded, Findings, OpenError, memory_snapshot};
use crate::log::{self, AppendBatch, IndexEntry, LogStore, Record, Snapshot, StreamId, StreamKind};
use crate::memory::{Image, Scheduler};
use crate::segments::Batch;
use crate::store::take_bytes;
use crate::stream::{Append, Delete, Kind, Listed, Part, Stream};
use crate::{Appended, Done, Generation, Health, Partition, RealmId, Records, Store, StoreError};
use bytes::Bytes;
use drover_wire::id::GroupId;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

impl From<StreamId> for Stream {
    fn from(old: StreamId) -> Self {
        Self {
            kind: Kind(old.kind as u8),
            key: old.group.0,
        }
    }
}

impl From<log::Append> for Append {
    fn from(old: log::Append) -> Self {
        Self {
            stream: old.stream.into(),
            seq: old.seq,
            id: old.id,
            bytes: old.bytes,
            budget_bytes: old.budget_bytes,
        }
    }
}

/// Converts a stream to the [`StreamId`] that [`LogStore`] uses. Returns `None` unless it holds envelopes or
/// handshakes.
pub fn old_stream(stream: Stream) -> Option<StreamId> {
    let kind = match stream.kind {
        Kind::ENVELOPES => StreamKind::Envelopes,
        Kind::HANDSHAKES => StreamKind::Handshakes,
        _ => return None,
    };
    Some(StreamId {
        kind,
        group: GroupId(stream.key),
    })
}

/// Converts parts to one batch for [`LogStore`]. Returns `None` if they use a range deletion, or a stream that holds
/// neither envelopes nor handshakes, since that trait has no such things.
pub fn old_batch(parts: Vec<Part>) -> Option<AppendBatch> {
    let mut batch = AppendBatch::default();
    for part in parts {
        for new in part.appends {
            let stream = old_stream(new.stream)?;
            batch.appends.push(log::Append {
                stream,
                seq: new.seq,
                id: new.id,
                bytes: new.bytes,
                budget_bytes: new.budget_bytes,
            });
        }

        for delete in part.deletes {
            let Delete::Entries(stream, entries) = delete else {
                return None;
            };
            let stream = old_stream(stream)?;
            batch.deletes.push(log::Delete { stream, entries });
        }

        if let Some(bytes) = part.usage {
            batch.usage.push((part.realm, bytes));
        }
    }
    Some(batch)
}

/// Converts a batch to parts. A batch does not name its records' realm, so they go to a realm with an empty name.
pub fn parts(batch: AppendBatch) -> Vec<Part> {
    let deletes = batch.deletes.into_iter();
    let records = Part {
        appends: batch.appends.into_iter().map(Append::from).collect(),
        deletes: deletes
            .map(|old| Delete::Entries(old.stream.into(), old.entries))
            .collect(),
        ..Part::new(RealmId("".into()), Generation::FIRST)
    };
    let usage = batch.usage.into_iter().map(|(realm, bytes)| Part {
        usage: Some(bytes),
        ..Part::new(realm, Generation::FIRST)
    });
    [records].into_iter().chain(usage).collect()
}

/// The outcome that all parts of a batch share, or [`StoreError::Unknown`] if they differ.
pub fn one_outcome(outcomes: &[Result<(), StoreError>]) -> Result<(), StoreError> {
    match outcomes {
        [] => Ok(()),
        [first, rest @ ..] if rest.iter().all(|other| other == first) => *first,
        _ => Err(StoreError::Unknown),
    }
}

/// Implementing this trait gives a type [`LogStore`] and [`ControlStore`], the two traits that [`Store`] replaced.
pub trait AsStore: Send + Sync {
    /// The store to which the requests of [`LogStore`] and [`ControlStore`] are passed.
    fn as_store(&self) -> &dyn Store;
}

/// Presents a store as a [`LogStore`] and a [`ControlStore`]. [`Joined`] reverses this without loss.
pub fn split(store: Arc<dyn Store>) -> (Arc<dyn LogStore>, Arc<dyn ControlStore>) {
    struct Split(Arc<dyn Store>);
    impl AsStore for Split {
        fn as_store(&self) -> &dyn Store {
            &*self.0
        }
    }
    let split = Arc::new(Split(store));
    (split.clone(), split)
}

impl<T: AsStore> LogStore for T {
    fn append(&self, batch: AppendBatch, done: Done<()>) {
        self.as_store()
            .append(parts(batch), Box::new(|outcomes| done(one_outcome(&outcomes))));
    }

    fn index(&self, stream: StreamId, done: Done<Vec<IndexEntry>>) {
        self.as_store().index(stream.into(), 0, usize::MAX, done);
    }

    fn read(&self, stream: StreamId, from: u64, max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
        self.as_store().read(stream.into(), from, max, bytes_max, done);
    }

    fn read_seqs(&self, stream: StreamId, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
        self.as_store().read_seqs(stream.into(), seqs, bytes_max, done);
    }

    fn usage(&self, realm: RealmId, done: Done<u64>) {
        self.as_store().usage(realm, done);
    }

    fn first_seq(&self) -> u64 {
        self.as_store().first_seq()
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
        self.as_store().snapshot()
    }

    fn backing_store(&self) -> Option<&dyn Store> {
        Some(self.as_store())
    }
}

impl<T: AsStore> ControlStore for T {
    fn load(&self, realm: RealmId, done: Done<Records>) {
        self.as_store().load(Partition::from_name(realm), done);
    }

    fn get(&self, realm: RealmId, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.as_store().get(Partition::from_name(realm), key, done);
    }

    fn commit(&self, realm: RealmId, batch: ControlBatch, done: Done<Outcome>) {
        self.as_store()
            .commit(Partition::from_name(realm), Generation::FIRST, batch, done);
    }

    fn claim(&self, realm: RealmId, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        self.as_store().claim(Partition::from_name(realm), keys, done);
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        self.as_store().directory(kind)
    }

    fn backing_store(&self) -> Option<&dyn Store> {
        Some(self.as_store())
    }
}

/// Presents a [`LogStore`] and a [`ControlStore`], each behind a reference or an `Arc`, as one [`Store`]. Requests that
/// these two traits cannot express (newer kinds of stream, range deletions, listings) go to the `Store` that
/// `backing_store` returns. If there is none, they fail with [`StoreError::NotCommitted`].
pub struct Joined<L, C>(pub L, pub C);

const UNSUPPORTED: StoreError = StoreError::NotCommitted;

impl<L, C> Store for Joined<L, C>
where
    L: Deref<Target: LogStore> + Send + Sync,
    C: Deref<Target: ControlStore> + Send + Sync,
{
    fn append(&self, parts: Vec<Part>, done: Appended) {
        if let Some(store) = self.0.backing_store() {
            store.append(parts, done);
            return;
        }

        let count = parts.len();
        match old_batch(parts) {
            Some(batch) => self
                .0
                .append(batch, Box::new(move |result| done(vec![result; count]))),
            None => done(vec![Err(UNSUPPORTED); count]),
        }
    }

    fn head(&self, stream: Stream, done: Done<Option<u64>>) {
        let last = |index: Vec<IndexEntry>| index.last().map(|entry| entry.seq);
        match self.0.backing_store() {
            Some(store) => store.head(stream, done),
            None => self.index(stream, 0, usize::MAX, Box::new(move |all| done(all.map(last)))),
        }
    }

    fn take(&self, realm: RealmId, stream: Stream, generation: Generation, done: Done<Option<u64>>) {
        match self.0.backing_store() {
            Some(store) => store.take(realm, stream, generation, done),
            None => self.head(stream, done),
        }
    }

    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        let page = move |all: Vec<IndexEntry>| all.into_iter().filter(|e| e.seq >= from).take(max).collect();
        match (self.0.backing_store(), old_stream(stream)) {
            (Some(store), _) => store.index(stream, from, max, done),
            (_, Some(old)) => self.0.index(old, Box::new(move |all| done(all.map(page)))),
            _ => done(Err(UNSUPPORTED)),
        }
    }

    fn read(&self, stream: Stream, from: u64, max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
        match (self.0.backing_store(), old_stream(stream)) {
            (Some(store), _) => store.read(stream, from, max, bytes_max, done),
            (_, Some(old)) => self.0.read(old, from, max, bytes_max, done),
            _ => done(Err(UNSUPPORTED)),
        }
    }

    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
        match (self.0.backing_store(), old_stream(stream)) {
            (Some(store), _) => store.read_seqs(stream, seqs, bytes_max, done),
            (_, Some(old)) => self.0.read_seqs(old, seqs, bytes_max, done),
            _ => done(Err(UNSUPPORTED)),
        }
    }

    fn usage(&self, realm: RealmId, done: Done<u64>) {
        self.0.usage(realm, done);
    }

    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>) {
        match self.0.backing_store() {
            Some(store) => store.streams(kind, after, max, done),
            None => done(Err(UNSUPPORTED)),
        }
    }

    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>) {
        match self.0.backing_store() {
            Some(store) => store.usages(after, max, done),
            None => done(Err(UNSUPPORTED)),
        }
    }

    fn first_seq(&self) -> u64 {
        self.0.first_seq()
    }

    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>) {
        if let Some(store) = self.1.backing_store() {
            store.scan(partition, from, bytes_max, done);
            return;
        }

        let page = move |all: Records| {
            let rest = all.into_iter().filter(|(key, _)| *key >= from);
            take_bytes(rest, bytes_max, |(key, value)| key.len() + value.len())
        };
        self.1
            .load(partition.name(), Box::new(move |all| done(all.map(page))));
    }

    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>) {
        self.1.get(partition.name(), key, done);
    }

    fn commit(&self, partition: Partition, generation: Generation, batch: ControlBatch, done: Done<Outcome>) {
        match self.1.backing_store() {
            Some(store) => store.commit(partition, generation, batch, done),
            None => self.1.commit(partition.name(), batch, done),
        }
    }

    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>) {
        match self.1.backing_store() {
            Some(store) => store.partitions(prefix, after, max, done),
            None => done(Err(UNSUPPORTED)),
        }
    }

    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
        self.1.claim(owner.name(), keys, done);
    }

    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>) {
        let find = |key: &DirectoryKey| Ok(self.1.directory(key.kind)?.into_iter().find(|e| e.key == *key));
        match self.1.backing_store() {
            Some(store) => store.lookup(keys, done),
            None => done(keys.iter().map(find).collect()),
        }
    }

    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        self.1.directory(kind)
    }

    fn health(&self) -> Health {
        self.0.backing_store().map_or(Health::Ready, Store::health)
    }

    fn cause(&self) -> Option<String> {
        self.0.backing_store()?.cause()
    }

    fn metrics(&self, out: &mut String) {
        if let Some(store) = self.0.backing_store() {
            store.metrics(out);
        }
    }

    fn connections(&self) -> (usize, usize) {
        self.0.backing_store().map_or((0, 0), Store::connections)
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
        self.0.snapshot()
    }
}

impl<S: Scheduler> AsStore for S {
    fn as_store(&self) -> &dyn Store {
        self
    }
}

impl AsStore for Embedded {
    fn as_store(&self) -> &dyn Store {
        self
    }
}

/// Re-exports [`crate::wake_queue`] under its former name, and `WakeQueue` as `Handoff`, so that older code still builds.
pub mod handoff {
    pub use crate::wake_queue::{WakeQueue as Handoff, *};
}

/// Everything in a store at one moment.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The log's records, ascending in each stream.
    pub appends: Vec<log::Append>,
    /// Each realm's usage in bytes.
    pub usage: Vec<(RealmId, u64)>,
    /// Control records by realm.
    pub records: Vec<(RealmId, Vec<u8>, Bytes)>,
    /// The entries of the store-wide directory of unique names.
    pub directory: Vec<DirectoryEntry>,
}

impl Snapshot for Held {
    fn copy(&self, to: &Path) -> Result<Findings, OpenError> {
        let log = Batch {
            appends: self.appends.iter().cloned().map(Append::from).collect(),
            deletes: Vec::new(),
            usage: self.usage.clone(),
        };
        memory_snapshot::write(
            to,
            log,
            self.records.iter().cloned(),
            self.directory.iter().cloned(),
        )
    }
}

impl Image {
    /// The envelope and handshake streams that hold a record.
    pub fn streams(&self) -> Vec<StreamId> {
        self.listing()
            .filter(|it| !it.is_empty)
            .filter_map(|it| old_stream(it.stream))
            .collect()
    }
}
