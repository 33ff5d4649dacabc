//! The pair of traits that [`crate::Store`] replaced, and their types, kept for existing users: [`LogStore`] for numbered
//! streams and [`ControlStore`] for key-value records and the directory. Their public paths are in [`crate::log`] and
//! [`crate::control`].

use crate::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use crate::log::{IndexEntry, Record, Snapshot};
use crate::{Done, RealmId, StoreError};
use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};

/// What a stream of a group holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum StreamKind {
    /// Encoded envelopes, numbered from 1 with gaps allowed.
    Envelopes = 1,
    /// Handshake messages, numbered from 0 without gaps.
    Handshakes = 2,
}

/// Identifies a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// What the stream holds.
    pub kind: StreamKind,
    /// The group that the stream belongs to.
    pub group: GroupId,
}

/// One record to append.
#[derive(Clone, Debug)]
pub struct Append {
    /// The stream to append to.
    pub stream: StreamId,
    /// The record's number, which is higher than every earlier one of the stream.
    pub seq: u64,
    /// The record's content address, unique in the stream.
    pub id: Hash,
    /// The payload. For an envelope, its encoding with seq and receipt time filled in.
    pub bytes: Bytes,
    /// The bytes charged to the realm's storage quota for its log: an envelope's ciphertext, or a whole handshake
    /// message. The amount is stored beside the record, so that a deletion can refund it without reading the payload.
    pub budget_bytes: u32,
}

/// Records to delete from a stream.
#[derive(Clone, Debug)]
pub struct Delete {
    /// The stream to delete from.
    pub stream: StreamId,
    /// The records, as [`LogStore::index`] lists them. Missing ones are no error. Never include the stream's newest
    /// record: numbering continues from it, and numbers must not be reused.
    pub entries: Vec<IndexEntry>,
}

/// Changes that become durable atomically.
#[derive(Clone, Debug, Default)]
pub struct AppendBatch {
    /// Records, in order within each stream.
    pub appends: Vec<Append>,
    /// Deletions of records that were durable before this batch was submitted. Split large deletions into batches of a
    /// few thousand records, so that other callers do not wait long.
    pub deletes: Vec<Delete>,
    /// Each affected realm, with the total bytes charged to its storage quota for the log after this batch.
    pub usage: Vec<(RealmId, u64)>,
}

/// Streams of numbered records. This is one of the two traits that [`crate::Store`] replaced. Every implementation
/// passes `storage/src/contract.rs`.
pub trait LogStore: Send + Sync {
    /// Makes the batch durable atomically, then calls `done`. One caller's batches become durable in the order they were
    /// submitted. Batches of several callers may share a sync.
    ///
    /// `done` may be called on any thread, also from within `append`.
    ///
    /// # Errors
    /// [`crate::StoreError::NotCommitted`] if nothing of it was written, [`crate::StoreError::Unknown`] otherwise.
    fn append(&self, batch: AppendBatch, done: Done<()>);

    /// The stream's records as (seq, id, lengths), ascending. Reads no payload.
    fn index(&self, stream: StreamId, done: Done<Vec<IndexEntry>>);

    /// Records with `from <= seq`, ascending: at most `records_max`, and no further one once `bytes_max` is reached (the
    /// first is always returned). Stops before a damaged record.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the first record is damaged.
    fn read(
        &self,
        stream: StreamId,
        from: u64,
        records_max: usize,
        bytes_max: usize,
        done: Done<Vec<Record>>,
    );

    /// The records with exactly these numbers, in the order asked, without missing and damaged ones. Stops at `bytes_max`
    /// like [`LogStore::read`].
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if a record was left out as damaged and there is no other to return.
    fn read_seqs(&self, stream: StreamId, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>);

    /// The realm's usage in bytes, as set by the last batch that included it.
    fn usage(&self, realm: RealmId, done: Done<u64>);

    /// The lowest number for a group's next envelope. It is 1, except in a repaired or copied store, which skips every
    /// number that the store it was made from may have used. Handshake numbers are never skipped, because the protocol
    /// allows no gaps in them.
    fn first_seq(&self) -> u64 {
        1
    }

    /// Takes a snapshot that holds every batch acknowledged before this call, and each other batch entirely or not at
    /// all. If the store is also a [`crate::control::ControlStore`], it includes those records from the same point in
    /// time. It is quick because nothing is copied; the files that it needs stay on disk until it is dropped.
    ///
    /// # Errors
    /// [`StoreError::NotCommitted`] if the store is not open at the moment.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError>;

    /// The [`crate::Store`] to which `self` forwards its requests. `None` if `self` implements this trait directly.
    fn backing_store(&self) -> Option<&dyn crate::Store> {
        None
    }
}

/// Ordered key-value records for each realm, and the directory of unique names. This is one of the two traits that
/// [`crate::Store`] replaced. Every implementation passes `storage/src/contract.rs`.
pub trait ControlStore: Send + Sync {
    /// Every record of the realm, ascending by key.
    fn load(&self, realm: RealmId, done: Done<Vec<(Vec<u8>, Bytes)>>);

    /// The value of one record, or `None` if there is no such record.
    fn get(&self, realm: RealmId, key: Vec<u8>, done: Done<Option<Bytes>>);

    /// Commits atomically and durably if every check holds.
    ///
    /// # Errors
    /// As [`crate::log::LogStore::append`].
    fn commit(&self, realm: RealmId, batch: ControlBatch, done: Done<Outcome>);

    /// Durably claims each free name for `realm`. Returns the resulting owner of each name, in order.
    fn claim(&self, realm: RealmId, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>);

    /// Every directory entry of a kind, for the cache that is filled at start.
    ///
    /// # Errors
    /// [`crate::StoreError::Damaged`] if one can't be read.
    fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, crate::StoreError>;

    /// The [`crate::Store`] to which `self` forwards its requests. `None` if `self` implements this trait directly.
    fn backing_store(&self) -> Option<&dyn crate::Store> {
        None
    }
}
