//! A connection's progress in searching the id files for the originals of its frames.

use crate::core::RequestId;
use crate::weald::ids::GroupIdx;
use bytes::Bytes;
use drover_storage::stream::Kind;
use drover_wire::id::Hash;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::map::{self, MapFrame};
use std::collections::VecDeque;

/// An id, and the stream in which a record may already have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sought {
    pub(crate) group: GroupIdx,
    pub(crate) kind: Kind,
    pub(crate) id: Hash,
}

/// A search of one version of a stream's id files. It says nothing about a later version, because another connection
/// may have sent the same record since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Search {
    pub(crate) sought: Sought,
    pub(crate) version: u64,
}

/// What a [`Search`] has found.
#[derive(Debug)]
pub(crate) enum Finding {
    /// The numbers of the records that may have the id, and that the store has not been asked about.
    Candidates(Vec<u64>),
    /// The store has the id under this number.
    Confirmed(u64),
    /// The store could not be asked about a candidate.
    StoreFailed,
}

/// What a connection's searches wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SearchStage {
    #[default]
    Idle,
    /// The parked frame needs a search, which starts at the end of the turn.
    Due(Sought),
    /// The files or the store have been asked.
    Asked(RequestId),
}

/// The searches for a connection's parked frame, and for those that have been read behind it.
#[derive(Debug, Default)]
pub(crate) struct Searches {
    pub(crate) stage: SearchStage,
    /// The results that have not been used yet, in the order of the frames.
    pub(crate) findings: VecDeque<(Search, Finding)>,
}

impl Searches {
    /// Whether to read on behind the frames that are `held`. Only SENDs gain from that, so any other frame ends it.
    pub(super) fn wants_more(&self, held: &VecDeque<Bytes>) -> bool {
        self.stage != SearchStage::Idle && held.back().is_none_or(|last| sent_envelope(last).is_some())
    }
}

/// The envelope of a SEND in either encoding, or `None` for any other message.
pub(crate) fn sent_envelope(message: &[u8]) -> Option<Envelope<'_>> {
    if map::is_map(message) {
        let MapFrame::Send(envelope) = MapFrame::decode(message).ok()? else {
            return None;
        };
        return Some(envelope);
    }

    let Frame::Send { envelope } = Frame::decode(message).ok()? else {
        return None;
    };
    Envelope::decode(envelope).ok()
}
