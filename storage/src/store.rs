//! [`Store`], the contract between the engine and a store. A store keeps streams of numbered records, control records in
//! [partitions](Partition) with conditional commits, and the directory of relay-wide names. Most requests are answered
//! through a callback, so a shard never waits. The `contract` module tests each implementation against these rules.

use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names, Outcome};
use crate::log::{IndexEntry, Outline, Record, Snapshot};
use crate::stream::{Kind, Listed, Part, Stream};
use crate::version::Version;
use crate::{Done, Generation, RealmId, StoreError};
use bytes::Bytes;
use drover_common::prometheus::Page;
use drover_wire::id::Hash;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a store runs [`Store::erase`] by itself, unless it is told otherwise. A pass can rewrite the whole store.
pub const ERASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The longest time that a store waits to run [`Store::erase`] by itself when a run may be overdue. That is the case
/// after the store is opened and, in the embedded store, after a run has failed for a reason other than damage.
pub const ERASE_RETRY: Duration = Duration::from_secs(600);

/// Says by a partition's [name](Partition::name) whether a listing needs it.
pub type IsWanted = Arc<dyn Fn(&str) -> bool + Send + Sync>;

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
    /// The reason why the store is not ready, or `None` if it is ready.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Ready => None,
            Self::Degraded(reason) | Self::Failed(reason) => Some(reason),
        }
    }
}

/// The completion callback of [`Store::append`]. It receives one outcome for each [`Part`] of the batch, in order. Like
/// [`Done`], it is called once, on any thread, and must not block.
pub type Appended = Box<dyn FnOnce(Vec<Result<(), StoreError>>) + Send>;

/// Control records as (key, value), ascending by key.
pub type Records = Vec<(Vec<u8>, Bytes)>;

/// The openings of a store in which it has stored a [message](crate::stream::Append::is_message). Each has a random name,
/// and comes with the number of the last commit that stored one. Commit numbers rise from one opening to the next.
///
/// A clone of the store's disk has the entries of that moment, and changes none of them afterwards.
pub type Timelines = BTreeMap<String, u64>;

/// A relay's durable storage: streams of numbered records, key-value *control records*, and the *directory* of names
/// that are unique across the relay. A method that takes a `done` callback never blocks, except the default
/// [`Self::names`].
///
/// A read sees every write that was answered before it was issued, and may see writes that are not answered yet.
///
/// Listings come in a stable order of the store's choice. Pass the last item as `after` to continue; a page with fewer than
/// `max` items is the last.
///
/// A new store needs only the 16 methods without a default. The others are grouped by the feature that needs them.
pub trait Store: Send + Sync {
    // Streams: every store needs these.
    // ---------------------------------

    /// Durably writes a batch of stream changes, given as a [`Part`] for each realm. A realm's parts are applied and
    /// answered in the order in which they were submitted.
    ///
    /// Each part has its own outcome. After [`StoreError::NotCommitted`] nothing of the part was written. After
    /// [`StoreError::Unknown`] or a crash, each stream holds a prefix of the part's records, and the part's deletions
    /// and usage may or may not have been applied. The prefix that the next read finds is final. On a store that
    /// several nodes share, only the prefix that the next [`Self::take`] finds is final.
    fn append(&self, parts: Vec<Part>, done: Appended);

    /// The highest number the stream has used, even if that record was deleted. For a queue or an inbox, which a store
    /// may remove once it is empty, the result is at least the kind's [floor](Kind::floor). It can therefore be a
    /// number that only another stream has used.
    fn head(&self, stream: Stream, done: Done<Option<u64>>);

    /// The first `max` index entries with `from <= seq`, ascending; fewer only at the end. Returns no payload.
    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>);

    /// Records with `from <= seq`, ascending: at most `records_max`, and no further one once `bytes_max` is reached.
    /// Stops before a damaged record, and fails with [`StoreError::Damaged`] if that is the first.
    fn read(&self, stream: Stream, from: u64, records_max: usize, bytes_max: usize, done: Done<Vec<Record>>);

    /// The records with these numbers, in the order asked, and no further one once `bytes_max` is reached. Missing and
    /// damaged records are left out; fails with [`StoreError::Damaged`] if damage leaves none.
    fn read_seqs(&self, stream: Stream, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>);

    /// The bytes that the realm holds in its streams, as last set by [`Part::usage`]; 0 if that was never set.
    fn usage(&self, realm: RealmId, done: Done<u64>);

    /// Lists the streams that were written and have not been removed, of one kind or of all.
    fn streams(&self, kind: Option<Kind>, after: Option<Stream>, max: usize, done: Done<Vec<Listed>>);

    /// Lists the realms whose [usage](Self::usage) is not 0, each with its usage in bytes.
    fn usages(&self, after: Option<RealmId>, max: usize, done: Done<Vec<(RealmId, u64)>>);

    // Control records, the directory and health: every store needs these.
    // -------------------------------------------------------------------

    /// The partition's records with `from <= key`, up to and including the one with which the total size of keys and
    /// values reaches `bytes_max`.
    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>);

    /// The value of one control record, or `None` if there is no such record.
    fn get(&self, partition: Partition, key: Vec<u8>, done: Done<Option<Bytes>>);

    /// Applies the batch atomically and durably if every check in it holds. A realm's commits and [claims](Self::claim)
    /// are applied and answered in the order in which they were submitted.
    fn commit(&self, partition: Partition, generation: Generation, batch: ControlBatch, done: Done<Outcome>);

    /// Lists the partitions that hold a record and whose name starts with `prefix`.
    fn partitions(&self, prefix: String, after: Option<Partition>, max: usize, done: Done<Vec<Partition>>);

    /// Durably makes `owner` the owner of each directory name in `keys` that has none yet. Answers with the
    /// [`Partition::name`] of each name's resulting owner, in order.
    fn claim(&self, owner: Partition, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>);

    /// The directory entry of each name, in order.
    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>);

    /// Every directory entry of a kind, ascending by name. This call blocks. It is meant for the relay's start, when it
    /// fills its cache of the directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError>;

    /// Whether the store is working, and if not, why.
    fn health(&self) -> Health;

    // Only for a store that several nodes share, or that asks a database.
    // -------------------------------------------------------------------

    /// Takes over a stream for writing, and returns its [`Self::head`]. The owner of the stream's realm calls this
    /// before its first use of the stream under this generation, and again after [`StoreError::Unknown`].
    ///
    /// A store that several nodes share first makes the stream's end final, so that no earlier write lands late. On
    /// such a store, `take` is the only read that may change a stream. Without a `take` before it, the last records
    /// that a read returns may be ones that are never acknowledged. A former owner's deletion can still land after a
    /// `take`.
    fn take(&self, _realm: RealmId, stream: Stream, _generation: Generation, done: Done<Option<u64>>) {
        self.head(stream, done);
    }

    /// The directory entries that `names` selects, in no order. The default filters [`Self::directory`], which blocks,
    /// so a store that does not keep its directory in memory must override this method.
    fn names(&self, names: Names, done: Done<Vec<DirectoryEntry>>) {
        let all = self.directory(names.kind());
        done(all.map(|all| all.into_iter().filter(|entry| names.contains(entry)).collect()));
    }

    /// As [`Store::partitions`], except that the store may leave out those that the caller does not want. That helps
    /// where each listed partition costs a request.
    fn wanted_partitions(
        &self,
        prefix: String,
        _is_wanted: IsWanted,
        after: Option<Partition>,
        max: usize,
        done: Done<Vec<Partition>>,
    ) {
        self.partitions(prefix, after, max, done);
    }

    /// A handle on the store whose reads count as those of `realm`, even if they name only a stream or a directory
    /// key. `None` if the store does not divide its capacity between realms.
    fn for_realm(&self, _realm: &RealmId) -> Option<Box<dyn Store>> {
        None
    }

    /// A handle that finds out where a stream's records are only once, when it first lists or reads the stream. Its
    /// later reads may therefore miss newer records. It remembers every such stream until it is dropped. `None` if that
    /// would save no request.
    fn pinned(&self) -> Option<Box<dyn Store>> {
        None
    }

    /// The store's connections to its database: how many are open, and how many of those are in use.
    fn connections(&self) -> (usize, usize) {
        (0, 0)
    }

    /// Why requests have just failed, as text for an operator that contains no stored data. A [`StoreError`] says only
    /// whether a request took effect, and [`StoreError::explain`] adds this cause to it.
    fn cause(&self) -> Option<String> {
        self.health().problem().map(str::to_owned)
    }

    /// Whether the database is known to train compression dictionaries on the store's rows. They can keep deleted
    /// text, and a migration turns them off. Answers without a request to the database.
    fn trains_dictionaries(&self) -> bool {
        false
    }

    // Only for backups and restores of a running relay.
    // -------------------------------------------------

    /// Takes a snapshot of the whole store at this moment. That is quick, because nothing is copied yet.
    ///
    /// # Errors
    /// [`StoreError::NotCommitted`] if the store cannot take one.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// The store as it is at this moment. The result refuses writes, and its reads block. Deleted data stays on the
    /// disk until it is dropped. If the store needs that space back, the result's [`Store::health`] says so, and its
    /// reads of records fail.
    ///
    /// # Errors
    /// [`StoreError::NotCommitted`] if the store cannot do that.
    fn freeze(&self) -> Result<Box<dyn Store>, StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// Deletes a stream's records and forgets its head, so that its numbers can be used again. Only for restoring a realm
    /// that nothing else reads or writes meanwhile. Blocks.
    ///
    /// # Errors
    /// If the reset may be incomplete, or the store does not support it. The call can be repeated.
    fn reset(&self, _realm: &RealmId, _stream: Stream, _generation: Generation) -> Result<(), StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// The lowest number for a new record of a stream whose protocol allows gaps in its numbers, such as a group's
    /// envelopes. A repaired or copied store cannot know every number that the original has used, so it derives a
    /// higher one from the clock.
    fn first_seq(&self) -> u64 {
        1
    }

    /// Like [`Store::head`], but counts only the numbers that this stream has used. It ignores the
    /// [floor](Kind::floor), which stands in for removed streams of the same kind. A store that cannot tell the two
    /// apart answers as [`Store::head`] does.
    fn own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.head(stream, done);
    }

    /// The outline of the stream's records up to the number `last`. `None` if the store would have to read the
    /// stream's whole index for it.
    fn outline(&self, _stream: Stream, _last: u64, done: Done<Option<Outline>>) {
        done(Ok(None));
    }

    /// A value that differs once the stream's record with the number `seq` has been written anew, as by a restore.
    /// `None` if the store cannot tell.
    fn origin_of(&self, _stream: Stream, _seq: u64, done: Done<Option<Hash>>) {
        done(Ok(None));
    }

    /// The store's [`Timelines`]. Only the embedded store has any, and not its [frozen](Self::freeze) view. Blocks.
    ///
    /// # Errors
    /// If they cannot be read.
    fn timelines(&self) -> Result<Timelines, StoreError> {
        Ok(Timelines::new())
    }

    // Only for a store that frees or erases deleted data itself.
    // ----------------------------------------------------------

    /// Waits for the background work that frees the space of deleted records. This call blocks, so it is for operators'
    /// commands.
    fn reclaim(&self) {}

    /// Removes the empty queues and inboxes (the [transient](Kind::TRANSIENT) kinds of stream). A store that owns its
    /// files also erases from them everything that was deleted or overwritten before this call. Blocks.
    ///
    /// # Errors
    /// If some deleted data is still left, or the store does not support erasure.
    fn erase(&self) -> Result<(), StoreError> {
        Err(StoreError::NotCommitted)
    }

    /// Has the store run [`Self::erase`] on a thread of its own. Requests that wait together share one pass.
    fn request_erasure(&self, done: Done<()>) {
        done(Err(StoreError::NotCommitted));
    }

    /// When the last complete erasure pass began. Whatever was deleted before then is in none of the store's files.
    /// `None` if no pass has ended since the store was opened, or if the store does not own its files.
    fn erased_through(&self) -> Option<Instant> {
        None
    }

    /// Notes that clients are being served, even if they make no requests to the store. Its background work then
    /// slows down for a few seconds.
    fn note_clients(&self) {}

    /// Notes that the caller has refused a client's write, which it would have accepted with `needed_bytes` free on the
    /// store's disk. The store ends backups if that frees enough.
    fn note_refusal(&self, _needed_bytes: u64) {}

    // Shortcuts and reports, whose defaults suit any store.
    // -----------------------------------------------------

    /// Every record of the partition.
    fn load(&self, partition: Partition, done: Done<Records>) {
        self.scan(partition, Vec::new(), usize::MAX, done);
    }

    /// Returns `false` if `realm` is known to own no directory entry of the [`UNLISTED_KINDS`]. Blocks.
    fn may_own_unlisted_names(&self, _realm: &RealmId) -> bool {
        true
    }

    /// Adds the store's own metrics to the page.
    fn metrics(&self, _page: &mut Page) {}

    /// The store's format or schema version, if it has one. Answers without a request to the database.
    fn version(&self) -> Option<Version> {
        None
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

/// The kinds of directory entries that [`Store::names`] cannot list.
pub const UNLISTED_KINDS: [DirectoryKind; 3] = [
    DirectoryKind::Token,
    DirectoryKind::WrapTag,
    DirectoryKind::WakeHandle,
];
