//! The groups' logs: SEND and HANDSHAKE, commits, fan-out, replay, RECON, indexes and DROP.

pub(crate) mod blocking;
pub(crate) mod drops;
pub(crate) mod duplicates;
pub(crate) mod fanout;
pub(crate) mod history;
pub(crate) mod indexes;
pub(crate) mod ingest;
pub(crate) mod parts;
pub(crate) mod reconcile;
pub(crate) mod replay;

use crate::core::budget::LogThrottle;
use crate::core::{Cause, ConnId, PendingRequests, PipelineId, RequestId, invariant};
use crate::weald::connection::Search;
use crate::weald::context::store_queue::StoreQueue;
use crate::weald::ids::{GroupIdx, PROTOCOL, RealmIdx};
use crate::weald::realm::tables::GroupTable;
use crate::weald::refusal::Refusal;
use drops::Drops;
use drover_common::shares::Shares;
use drover_media::time::MonoTime;
use drover_storage::log::Record;
use drover_wire::weald::envelope_hashes::EnvelopeHashes;
use drover_wire::weald::error::Code;
use history::{Charge, PageRequest};
use indexes::memory::IndexMemory;
use indexes::turns::Turns;
use ingest::Ingest;

/// A shard's groups, with the batches, index reads, RECON answers and DROPs that are in progress on them.
pub(crate) struct Log {
    pub(crate) groups: GroupTable,
    pub(crate) ingest: Ingest,
    pub(crate) drops: Drops,
    pub(crate) pending_requests: PendingRequests<Pending>,
    /// Connections whose RECON answer is being computed. Workspaces take turns, and so do the connections of each.
    pub(crate) answering: Shares<RealmIdx, ConnId>,
    /// The queued store reads of replays and RECONs, and the places that each workspace holds for such reads.
    pub(crate) history: Shares<RealmIdx, PageRequest>,
    /// Pages of handshakes that were found in memory. The end of the turn hands them over like answers of the store, so
    /// that they too take turns.
    pub(crate) cached_pages: Vec<(RequestId, Vec<Record>)>,
    /// The connection whose page of history was the last to be sent to the store.
    last_reader: Option<ConnId>,
    /// The queue of the store reads that connections cause, except those in `history`. Most are the log's, but lookups
    /// and control requests wait in this queue too.
    pub(crate) store_queue: StoreQueue,
    /// Realms to unload after the current event, because their state in memory cannot be trusted.
    pub(crate) broken: Vec<RealmIdx>,
    /// Content hashes that `preview_sends` has computed ahead, for SENDs that are about to be handled.
    hashes: EnvelopeHashes,
    index_memory: IndexMemory,
    /// The loads of indexes that have a turn, and those that wait for one.
    turns: Turns,
    /// Connections that need a search of the id files at the end of this turn.
    searching: Vec<ConnId>,
    /// Connections whose parked frame needs id files rebuilt, which cannot begin before a further answer of the store.
    pub(crate) awaiting_rebuild: Vec<ConnId>,
    /// The monotonic time until which no id files are written, because a write has failed.
    filing_paused_until: MonoTime,
    /// Throttles the log line about a failed batch.
    failures: LogThrottle,
}

/// An outstanding store request of the log. It is kept under the request's id, and says where the answer goes.
pub(crate) enum Pending {
    /// The batch in flight on this pipeline.
    Batch(PipelineId<RealmIdx>),
    /// A read of a group's index, or of its highest sequence number.
    Index { group: GroupIdx },
    /// A change to a group's id files.
    Files { group: GroupIdx },
    /// A search of the id files for a connection's frames.
    Search { conn: ConnId, searches: Vec<Search> },
    /// A read of the whole id of a record that such a search has found.
    Candidate { conn: ConnId },
    /// A page of a connection's replay.
    Replay { conn: ConnId, charge: Charge },
    /// A read of one page of the envelopes that the answer to a connection's RECON pushes.
    Recon { conn: ConnId, charge: Charge },
    /// A read of the stored envelope that a SEND has duplicated. In a session that encodes frames as CBOR maps, the
    /// SEND is acknowledged by sending that envelope back.
    Duplicate { conn: ConnId },
    /// A stage of a group's DROP.
    Drop { group: GroupIdx },
}

impl Log {
    pub(crate) fn new() -> Self {
        Self {
            groups: GroupTable::default(),
            ingest: Ingest::default(),
            drops: Drops::default(),
            pending_requests: PendingRequests::second(PROTOCOL),
            answering: Shares::default(),
            history: Shares::default(),
            cached_pages: Vec::new(),
            last_reader: None,
            store_queue: StoreQueue::default(),
            broken: Vec::new(),
            hashes: EnvelopeHashes::default(),
            index_memory: IndexMemory::default(),
            turns: Turns::default(),
            searching: Vec::new(),
            awaiting_rebuild: Vec::new(),
            filing_paused_until: MonoTime::ZERO,
            failures: LogThrottle::default(),
        }
    }

    /// Whether nothing waits for the store, or to be handed to it. The id files are only a cache, and do not count.
    pub(crate) fn is_idle(&self) -> bool {
        let is_answered = self
            .pending_requests
            .values()
            .all(|pending| matches!(pending, Pending::Files { .. }));
        self.ingest.ready().next().is_none() && self.drops.is_idle() && is_answered
    }

    /// Reports a broken invariant in this group's realm, which is dropped after the current event. Returns the error to
    /// answer the request with.
    fn broken_group(&mut self, group: GroupIdx, what: &'static str) -> Refusal {
        self.broken.push(self.groups[group].realm);
        invariant::violated(what);
        Refusal::plain(Code::Backpressure, Cause::InternalError)
    }
}
