//! The types for writing to streams. A stream is a sequence of records with rising numbers, named by a [`Kind`] and a
//! 32-byte key. Its *head* is the highest number that it has used, which outlives the record, so that no number is used
//! twice. An append batch has a [`Part`] for each realm, with its new records, its deletions and its usage in bytes.

use crate::log::IndexEntry;
use crate::{Generation, RealmId};
use bytes::Bytes;
use drover_wire::id::Hash;
use std::ops::RangeInclusive;

/// What a stream holds. The number is stored, so it never changes; 0 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(pub u8);

impl Kind {
    /// A group's envelopes.
    pub const ENVELOPES: Self = Self(1);
    /// A group's handshake messages.
    pub const HANDSHAKES: Self = Self(2);
    /// A store-and-forward queue.
    pub const QUEUE: Self = Self(3);
    /// A device's inbox.
    pub const INBOX: Self = Self(4);
    /// A journal from which other state is derived.
    pub const JOURNAL: Self = Self(5);
    /// Internal to the store: a stream that records the [floor](Self::floor) of another kind. It holds no records; only
    /// its head (its highest used number) matters.
    pub const FLOOR: Self = Self(6);

    /// The kinds whose streams a store may remove once they are empty.
    pub const TRANSIENT: [Self; 2] = [Self::QUEUE, Self::INBOX];

    /// The *floor* of a [transient](Self::TRANSIENT) kind, or `None` for other kinds. The floor is an internal stream
    /// whose head is at least the highest number that any removed stream of the kind has used. The store reports no
    /// lower [head](crate::Store::head) for any stream of the kind, so a stream that is removed and later written again
    /// repeats no number.
    pub fn floor(self) -> Option<Stream> {
        Self::TRANSIENT.contains(&self).then_some(Stream {
            kind: Self::FLOOR,
            key: [self.0; 32],
        })
    }
}

/// The name of a stream, unique in the whole store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stream {
    /// What the stream holds.
    pub kind: Kind,
    /// The key that tells the stream from others of its kind.
    pub key: [u8; 32],
}

/// A record to append.
#[derive(Clone, Debug)]
pub struct Append {
    /// The stream.
    pub stream: Stream,
    /// The record's number, which must be above the stream's [head](crate::Store::head). Gaps are allowed.
    pub seq: u64,
    /// 32 opaque bytes that the index returns, such as a content address or an expiry time.
    pub id: Hash,
    /// The payload.
    pub bytes: Bytes,
    /// Bytes charged to its realm's usage. The index returns this, so a deletion need not read the payload.
    pub budget_bytes: u32,
}

impl Append {
    /// The id of a [journal's](Kind::JOURNAL) record that holds a message. Its other records have an id of zeros.
    pub const JOURNAL_MESSAGE_ID: Hash = Hash([1; 32]);

    /// Whether the record holds what a client has sent. Only a journal also has records that the relay writes by itself.
    pub fn is_message(&self) -> bool {
        self.stream.kind != Kind::JOURNAL || self.id == Self::JOURNAL_MESSAGE_ID
    }
}

/// Records to delete. Missing records are no error. A deleted number counts as used: deleting above a stream's head
/// raises the head.
#[derive(Clone, Debug)]
pub enum Delete {
    /// The records with these index entries, as [`crate::Store::index`] has returned them.
    Entries(Stream, Vec<IndexEntry>),
    /// Every record with a number in the range. `0..=seq` trims a queue and is the cheapest form.
    Range(Stream, RangeInclusive<u64>),
}

impl Delete {
    /// The stream that the records are deleted from.
    pub fn stream(&self) -> Stream {
        match self {
            Self::Entries(stream, _) | Self::Range(stream, _) => *stream,
        }
    }

    /// The numbers of the records to delete, as non-empty ranges.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u64>> {
        let (entries, range) = match self {
            Self::Entries(_, entries) => (&entries[..], None),
            Self::Range(_, range) => (&[][..], Some(range.clone()).filter(|range| !range.is_empty())),
        };
        let runs = entries.chunk_by(|a, b| a.seq.checked_add(1) == Some(b.seq));
        runs.map(|run| run[0].seq..=run[run.len() - 1].seq).chain(range)
    }
}

/// One realm's share of an [append batch](crate::Store::append).
#[derive(Clone, Debug)]
pub struct Part {
    /// The realm whose streams this part changes. A stream is always written by the same realm.
    pub realm: RealmId,
    /// The generation under which this node owns the realm. A store that several nodes share refuses the part if it has
    /// seen a newer one.
    pub generation: Generation,
    /// New records, ascending within each stream.
    pub appends: Vec<Append>,
    /// Deletions, applied after the appends.
    pub deletes: Vec<Delete>,
    /// The realm's *usage*: the total bytes that it holds after this part. `None` leaves the stored value unchanged, as
    /// for a realm that does not keep this count in the store.
    pub usage: Option<u64>,
}

impl Part {
    /// An empty part.
    pub fn new(realm: RealmId, generation: Generation) -> Self {
        Self {
            realm,
            generation,
            appends: Vec::new(),
            deletes: Vec::new(),
            usage: None,
        }
    }

    /// Whether the part changes nothing.
    pub fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.deletes.is_empty() && self.usage.is_none()
    }
}

/// A stream in a [listing](crate::Store::streams).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The stream's name.
    pub stream: Stream,
    /// The highest number that the stream has used. Unlike the result of [`crate::Store::head`], it may be lower than
    /// the [floor](Kind::floor) of the stream's kind.
    pub head: u64,
    /// Whether all records of the stream were deleted.
    pub is_empty: bool,
}
