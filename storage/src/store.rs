//! [`Store`], the contract between the engine and a store. A store keeps streams of numbered records, control records in
//! [partitions](Partition) with conditional commits, and the directory of relay-wide names. Most requests are answered
//! through a callback, so a shard never waits. The `contract` module tests each implementation against these rules.

use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use crate::log::{IndexEntry, Record, Snapshot};
use crate::stream::{Kind, Listed, Part, Stream};
use crate::version::Version;
use crate::{Done, Generation, RealmId, StoreError};
use bytes::Bytes;
use std::borrow::Cow;
use std::time::Duration;

/// How often a store runs [`Store::erase`] by itself, unless it is told otherwise. A pass can rewrite the whole store.
pub const ERASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The longest time between a store's opening and its first run of [`Store::erase`]. The embedded store also waits this
/// long before it retries a pass that failed, unless damage was the cause.
pub const ERASE_RETRY: Duration = Duration::from_secs(600);

/// A set of ordered control records, and the unit of an atomic commit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition {
    /// The realm that the partition belongs to.
    pub realm: RealmId,
    /// The partition's name within its realm; empty for the main partition.
    pub part: Cow<'static, str>,
}

impl Partition {
    /// A realm's main partition.
    pub fn main(realm: RealmId) -> Self {
        Self::new(realm, "")
    }

    /// The partition that has the name `part` within a realm.
    pub fn new(realm: RealmId, part: impl Into<Cow<'static, str>>) -> Self {
        let part = part.into();
        Self { realm, part }
    }

    /// The name under which the partition is stored and owns directory entries: `realm` or `realm/part`.
    pub fn name(&self) -> RealmId {
        match &*self.part {
            "" => self.realm.clone(),
            part => RealmId(format!("{}/{part}", self.realm.0).into()),
        }
    }

    /// Splits at the first `/`: the inverse of [`Self::name`] if the realm's own name has none.
    pub fn from_name(name: RealmId) -> Self {
        match name.0.split_once('/') {
            Some((realm, part)) if !part.is_empty() => Self::new(RealmId(realm.into()), part.to_owned()),
            _ => Self::main(name),
        }
    }
}

/// Whether a store is working. The reasons are for operators and contain no path and no content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The store accepts commits.
    Ready,
    /// Something is wrong, such as a full disk or a damaged record, but commits work or can work again without a
    /// restart.
    Degraded(&'static str),
    /// The store accepts nothing until it is reopened.
    Failed(&'static str),
}

impl Health {
    /// Why the store is not ready.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Ready => None,
            Self::Degraded(reason) | Self::Failed(reason) => Some(reason),
        }
    }
}

/// Receives one outcome for each part of an append batch, in order. Called like [`Done`].
pub type Appended = Box<dyn FnOnce(Vec<Result<(), StoreError>>) + Send>;

/// Control records as (key, value), ascending by key.
pub type Records = Vec<(Vec<u8>, Bytes)>;

/// Streams, control records and the directory. A method that takes `done` never blocks, except the default
/// [`Self::names`].
///
/// A read sees every write that was answered before it was issued, and may see writes that are not answered yet.
///
/// Listings come in a stable order of the store's choice. Pass the last item as `after` to continue; a page with fewer than
/// `max` items is the last.
pub trait Store: Send + Sync {
    /// Makes the parts durable. A realm's parts are applied and answered in the order they were handed over.
    ///
    /// Each part has its own outcome. After [`StoreError::NotCommitted`] nothing of it was written. After
    /// [`StoreError::Unknown`] or a crash, each stream holds a prefix of the part's records, and what the next read
    /// finds of them is final; on a store that several nodes share, what the next [`Self::take`] finds.
    /// Deletions and the usage may or may not have been applied.
    fn append(&self, parts: Vec<Part>, done: Appended);

    /// The highest number the stream has used, even if that record was deleted. For a transient kind it is at least the
    /// kind's [floor](Kind::floor), so it can be a number that only another stream has used.
    fn head(&self, stream: Stream, done: Done<Option<u64>>);

    /// [`Self::head`] without the floor of the stream's kind, if the store can tell them apart.
    #[doc(hidden)]
    fn internal_own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.head(stream, done);
    }

    /// [`Self::head`] for the owner of the stream's realm, before its first use of the stream under this generation and
    /// again after [`StoreError::Unknown`]. A store that several nodes share first makes the stream's end final, so that
    /// no earlier write lands late. There, no other read changes a stream, and one that follows no `take` can end in
    /// records that are never acknowledged. A former owner's deletion can still land afterwards.
    fn take(&self, _realm: RealmId, stream: Stream, _generation: Generation, done: Done<Option<u64>>) {
        self.head(stream, done);
    }

    /// Deletes a stream's records and forgets its head, so that its numbers can be used again. Only for restoring a realm
    /// that nothing else reads or writes meanwhile. Blocks.
    ///
    /// # Errors
    /// If it may be incomplete, or the store cannot do this. It can be repeated.
    fn reset(&self, _realm: &RealmId, _stream: Stream, _generation: Generation) -> Result<(), StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// The first `max` index entries with `from <= seq`, ascending; fewer only at the end. Returns no payload.
    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>);

    /// Records with `from <= seq`, ascending: at most `records_max`, and no further one once `bytes_max` is reached.
    /// Stops before a damaged record, and fails with [`StoreError::Damaged`] if that is the first.
    fn read(&self, stream: Stream, from: u64, records_max: usize, bytes_max: usize, done: Done<Vec<Record>>);

    /// The records with these numbers, in the order asked, and no further one once `bytes_max` is reached. Missing and
    /// damaged records are left out; fails with [`StoreError::Damaged`] if damage leaves none.
    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>);

    /// The realm's latest [`Part::usage`], or 0.
    fn usage(&self, realm: RealmId, done: Done<u64>);

    /// Lists the streams that were written and have not been removed, of one kind or of all.
    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>);

    /// Lists the realms whose usage is not 0.
    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>);

    /// The lowest number for a new record of a stream that allows gaps. Above 1 in a repaired or copied store, which
    /// cannot know every number that the original has used.
    fn first_seq(&self) -> u64 {
        1
    }

    /// The partition's records with `from <= key`, and no further one once keys and values reach `bytes_max`.
    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>);

    /// Every record of the partition.
    fn load(&self, partition: Partition, done: Done<Records>) {
        self.scan(partition, Vec::new(), usize::MAX, done);
    }

    /// The value of one control record, or `None` if there is no such record.
    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>);

    /// Commits atomically and durably if every check holds. A realm's commits and claims are applied and answered in
    /// the order they were handed over.
    fn commit(&self, partition: Partition, generation: Generation, batch: ControlBatch, done: Done<Outcome>);

    /// Lists the partitions that hold a record and whose name starts with `prefix`.
    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>);

    /// Claims each name that is free, durably. Answers with the [`Partition::name`] of each name's owner, in order.
    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>);

    /// The directory entry of each name, in order.
    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>);

    /// The entries of one part of the directory, in no order. The default filters [`Self::directory`], so a store that does
    /// not keep its directory in memory must replace it.
    fn names(&self, names: Names, done: Done<Vec<DirectoryEntry>>) {
        let all = self.directory(names.kind());
        done(all.map(|all| all.into_iter().filter(|entry| names.contains(entry)).collect()));
    }

    /// Every directory entry of a kind, ascending by name. Blocks: it fills the cache at start.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError>;

    /// Whether the store is working, and if not, why.
    fn health(&self) -> Health;

    /// Why requests have just failed, for an operator; it holds no content. [`StoreError`] says only what became of a
    /// request, and [`StoreError::explain`] joins the two.
    fn cause(&self) -> Option<String> {
        self.health().problem().map(str::to_owned)
    }

    /// Waits for the background work that frees the space of deleted records. Blocks: it is for commands.
    fn reclaim(&self) {}

    /// Removes the empty streams of [transient](Kind::floor) kinds. A store that owns its files also erases from them
    /// everything that was deleted or overwritten before this call. Blocks.
    ///
    /// # Errors
    /// If something is left, or the store cannot do this.
    fn erase(&self) -> Result<(), StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// The store's version, if it has one. Does not ask the database.
    #[doc(hidden)]
    fn internal_version(&self) -> Option<Version> {
        None
    }

    /// Appends the store's own metrics in the Prometheus text format.
    fn metrics(&self, _out: &mut String) {}

    /// The store's connections to its database: how many are open, and how many of those are in use.
    fn connections(&self) -> (usize, usize) {
        (0, 0)
    }

    /// Takes a snapshot of the whole store at this moment. That is quick, because nothing is copied yet.
    ///
    /// # Errors
    /// [`StoreError::NotCommitted`] if the store cannot take one.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
        Err(StoreError::NotCommitted)
    }
}

/// Takes at least one item, and no further one once their sizes reach `bytes_max`.
pub(crate) fn take_bytes<T>(
    items: impl IntoIterator<Item = T>,
    bytes_max: usize,
    size: impl Fn(&T) -> usize,
) -> Vec<T> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    for item in items {
        bytes += size(&item);
        taken.push(item);
        if bytes >= bytes_max {
            break;
        }
    }
    taken
}
