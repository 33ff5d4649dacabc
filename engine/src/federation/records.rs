//! The stored format: two streams of CBOR records.
//!
//! The journal is the source of truth. The routing log is derived from it, and keeps each [`Route`] after the envelope itself
//! has been delivered and deleted. A record's number in the journal is called its position.

use bytes::Bytes;
use drover_storage::stream::{Append, Kind, Stream};
use drover_storage::{RealmId, StoreError};
use drover_wire::id::Hash;
use minicbor::{Decode, Encode};
use std::sync::Arc;

/// The journal's stream, which holds [`Record`]s.
pub(super) const JOURNAL: Stream = Stream {
    kind: Kind::JOURNAL,
    key: *b"federation/hub/journal..........",
};
/// The routing log's stream, which holds pages of [`Row`]s. A page is numbered by the position of its last row.
pub(super) const ROUTING_LOG: Stream = Stream {
    kind: Kind::JOURNAL,
    key: *b"federation/hub/routing-log......",
};
/// The most records that one read returns.
pub(super) const READ_RECORDS_MAX: usize = 1024;
/// The byte limit of one read.
pub(super) const READ_BYTES_MAX: usize = 1 << 20;

pub(super) fn realm() -> RealmId {
    RealmId(Arc::from(drover_storage::cluster::HUB_REALM))
}

/// One row of the routing log. It has no agent name, body or signature.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Route {
    /// The envelope's id.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub event_id: [u8; 16],
    /// The edge that submitted the envelope.
    #[n(1)]
    pub origin_edge: String,
    /// The edge that the envelope was queued for, or `hub`.
    #[n(2)]
    pub target_edge: String,
    /// The envelope's own timestamp.
    #[n(3)]
    pub created_at: String,
    /// When the hub accepted the envelope, in Unix milliseconds.
    #[n(4)]
    pub logged_ms: u64,
}

/// A route, preceded by the number of the journal record that first held it (its position).
pub type Row = (u64, Route);

/// The kinds of event that the hub originates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(super) enum Hint {
    #[n(0)]
    Pong,
    #[n(1)]
    Directory,
    #[n(2)]
    Telemetry,
    #[n(3)]
    Health,
}

/// The state of an outbox's sequence numbers. Stored numbers never restart. An edge sees them minus `base`, so that
/// they restart with each *epoch*, which the id `epoch` names.
#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub(super) struct Numbering {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(super) epoch: [u8; 16],
    #[n(1)]
    pub(super) base: u64,
    #[n(2)]
    pub(super) acked: u64,
    #[n(3)]
    pub(super) last: u64,
    /// The store's `first_seq` when the current numbering (epoch) began. If the store's value differs, the edge's next
    /// connection starts a new epoch. It is 0 before the first epoch, and an import sets `u64::MAX` to force a new one.
    #[n(4)]
    pub(super) first_seq: u64,
    /// The highest sequence number that the edge may have received. It is stored while the edge is away, so that entries
    /// which are queued meanwhile do not count as sent after a restart.
    ///
    /// It is `None` while the edge is connected, so that a delivery need not wait for a write, and in the records of
    /// release 0.13.0 and earlier. Any entry may then have been sent.
    #[n(5)]
    pub(super) sent_max: Option<u64>,
}

/// One journal record. It holds the routing log's row for an accepted envelope, a change to an edge's state, or both.
#[derive(Encode, Decode)]
pub(super) struct Record<'a> {
    #[n(0)]
    pub(super) route: Option<Route>,
    #[b(1)]
    pub(super) change: Option<Change<'a>>,
    /// Set by [`mark_restored`](super::mark_restored) after a backup was imported. Every outbox that earlier records describe gets a new
    /// epoch when its edge next connects.
    #[n(2)]
    pub(super) restored: bool,
}

/// A change to the state of one edge.
#[derive(Encode, Decode)]
pub(super) enum Change<'a> {
    /// Adds an outbox entry.
    #[n(0)]
    Enqueue {
        #[b(0)]
        edge: &'a str,
        #[n(1)]
        seq: u64,
        #[n(2)]
        at_ms: u64,
        #[b(3)]
        envelope: &'a str,
        #[n(4)]
        hint: Option<Hint>,
        /// For an event of the hub itself, the journal position of an undelivered event of the same kind, which this
        /// one replaces.
        #[n(5)]
        replaces: Option<u64>,
    },
    /// Stores the outbox's epoch, the last sequence number assigned and the highest one acknowledged. It replaces the
    /// previous such record.
    #[n(1)]
    Number {
        #[b(0)]
        edge: &'a str,
        #[n(1)]
        numbering: Numbering,
    },
    /// Sets an agent's directory listing, which is canonical JSON, or removes it.
    #[n(2)]
    Agent {
        #[b(0)]
        edge: &'a str,
        #[b(1)]
        name: &'a str,
        #[b(2)]
        listing: Option<&'a str>,
    },
}

pub(super) fn encode(value: impl Encode<()>, capacity: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(capacity);
    minicbor::encode(value, &mut bytes).expect("writing to a Vec cannot fail");
    bytes.into()
}

pub(super) fn decode<'a, T: Decode<'a, ()>>(bytes: &'a [u8]) -> Result<T, StoreError> {
    minicbor::decode(bytes).map_err(|_| StoreError::Damaged)
}

pub(super) fn append(stream: Stream, seq: u64, bytes: Bytes) -> Append {
    Append {
        stream,
        seq,
        id: Hash([0; 32]),
        bytes,
        budget_bytes: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields that release 0.13.0 has in a [`Numbering`]: the epoch, `base`, `acked`, `last` and `first_seq`.
    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Released(
        #[cbor(n(0), with = "minicbor::bytes")] [u8; 16],
        #[n(1)] u64,
        #[n(2)] u64,
        #[n(3)] u64,
        #[n(4)] u64,
    );

    #[test]
    fn the_last_release_and_this_one_read_each_others_numbering() {
        let released = Released([7; 16], 1, 2, 4, 9);
        let mut numbering: Numbering = decode(&encode(&released, 0)).expect("a numbering");
        assert_eq!((numbering.last, numbering.sent_max), (4, None));

        // The number after it shows that the unknown field is skipped whole.
        numbering.sent_max = Some(3);
        assert_eq!(decode(&encode((numbering, 5), 0)), Ok((released, 5)));
    }
}
