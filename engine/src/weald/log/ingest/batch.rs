//! What a batch holds until its commit ends: the records, the connections that wait for them, and each realm's usage.

use crate::core::event::ConnId;
use crate::core::outbox::Outbound;
use crate::core::wake::Category;
use crate::core::{Batched, CommitPipelines, PipelineId};
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::limits::{ALL_BATCHES_BYTES_MAX, UNCOMMITTED_BYTES_MAX, UNCOMMITTED_RESERVE_BYTES};
use crate::weald::log::drops::Part;
use crate::weald::realm::group::SealedRun;
use crate::weald::realm::tables::GroupTable;
use bytes::Bytes;
use drover_wire::id::Hash;

/// A handshake that waits for its commit.
pub(crate) struct NewHandshake {
    pub(crate) group: GroupIdx,
    pub(crate) seq: u64,
    pub(super) id: Hash,
    pub(super) message: Bytes,
    /// The HANDSHAKE frame, which is both the publisher's acknowledgement and what subscribers receive.
    pub(crate) out: Outbound,
    pub(crate) publisher: ConnId,
}

/// What one commit makes durable.
#[derive(Default)]
pub(crate) struct Batch {
    /// The groups that have envelopes in this batch, in the order of their first ones.
    pub(super) groups: Vec<GroupIdx>,
    pub(crate) runs: Vec<SealedRun>,
    pub(crate) handshakes: Vec<NewHandshake>,
    /// Connections that wait for this batch, each with its realm.
    pub(crate) waiting: Vec<(ConnId, Option<RealmIdx>)>,
    /// The store's request has one part for each realm, and its answer one outcome for each. These are the realms, in
    /// that order.
    pub(super) realms: Vec<RealmIdx>,
    /// Log bytes added per realm, not counting deletions.
    pub(super) usage: Vec<(RealmIdx, u64)>,
    /// The deletions of running DROPs: for each group, the part of its DROP that this batch carries out.
    pub(crate) parts: Vec<Part>,
    /// Wakes to send after the commit, for realms that left memory while the batch was in flight.
    pub(super) orphaned_wakes: Vec<(RealmIdx, Category)>,
    /// How many envelopes the batch has of each realm that left memory while it was in flight. They are still
    /// acknowledged, and so count as usage.
    pub(crate) orphaned_envelopes: Vec<(RealmIdx, u64)>,
    /// The size of the batch's records, which `UNCOMMITTED_BYTES_MAX` limits.
    pub(super) bytes: usize,
}

impl Batched for Batch {
    fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.handshakes.is_empty()
    }
}

impl Batch {
    /// Splits off what belongs to `realms`. Their waiting connections are copied, not moved. That answers nobody twice,
    /// because each reply is queued once, in its session, and the list only says whose replies to flush.
    pub(super) fn split_off(&mut self, groups: &GroupTable, realms: &[RealmIdx]) -> Self {
        let of_realms = |group: GroupIdx| realms.contains(&groups[group].realm);
        let waiting = self.waiting.iter().copied();
        let share = Self {
            groups: self.groups.extract_if(.., |group| of_realms(*group)).collect(),
            runs: self.runs.extract_if(.., |run| of_realms(run.group)).collect(),
            handshakes: self.handshakes.extract_if(.., |h| of_realms(h.group)).collect(),
            parts: self.parts.extract_if(.., |part| of_realms(part.group)).collect(),
            usage: self
                .usage
                .extract_if(.., |(realm, _)| realms.contains(realm))
                .collect(),
            orphaned_envelopes: self
                .orphaned_envelopes
                .extract_if(.., |(realm, _)| realms.contains(realm))
                .collect(),
            waiting: waiting
                .filter(|(_, realm)| realm.is_some_and(|r| realms.contains(&r)))
                .collect(),
            ..Self::default()
        };

        // `bytes` is not kept per realm, so it stays too high unless no record is left.
        if self.is_empty() {
            self.bytes = 0;
        }
        share
    }

    /// Whether the batch refuses further records of this realm. Once the batch holds `UNCOMMITTED_BYTES_MAX`, it
    /// refuses the realms that have at least as many bytes in it as the average realm. Once it has grown by another
    /// `UNCOMMITTED_RESERVE_BYTES`, it refuses every realm.
    #[inline]
    fn is_full_for(&self, realm: RealmIdx) -> bool {
        if self.bytes < UNCOMMITTED_BYTES_MAX {
            return false;
        }
        if self.bytes >= UNCOMMITTED_BYTES_MAX + UNCOMMITTED_RESERVE_BYTES {
            return true;
        }

        let total: u64 = self.usage.iter().map(|(_, bytes)| bytes).sum();
        let own = self.usage.iter().find(|(holder, _)| *holder == realm);
        own.is_some_and(|(_, own_bytes)| own_bytes * self.usage.len() as u64 >= total)
    }
}

/// Adds `bytes` to the realm's entry in a batch's `usage`, and creates the entry if there is none.
pub(super) fn charge(usage: &mut Vec<(RealmIdx, u64)>, realm: RealmIdx, bytes: u64) {
    match usage.iter_mut().find(|(r, _)| *r == realm) {
        Some((_, sum)) => *sum += bytes,
        None => usage.push((realm, bytes)),
    }
}

/// A shard's write batches. Each pipeline has an open one, which collects new records, and one that the store is committing.
pub(crate) type Ingest = CommitPipelines<RealmIdx, Batch>;

impl Ingest {
    /// Whether the realm's further records are refused, because too many bytes wait for their commit.
    #[inline]
    pub(super) fn is_full_for(&self, pipeline: PipelineId<RealmIdx>, realm: RealmIdx) -> bool {
        self.has_used_its_share(pipeline, ALL_BATCHES_BYTES_MAX)
            || self.get(pipeline).is_some_and(|it| it.open.is_full_for(realm))
    }

    /// The open batch, after counting a new record in it. The record takes `bytes` of memory, and adds `log_bytes` to its
    /// realm's usage.
    #[inline]
    pub(super) fn count_record(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        realm: RealmIdx,
        bytes: usize,
        log_bytes: u64,
    ) -> &mut Batch {
        let batch = self.charge(pipeline, bytes);
        batch.bytes += bytes;
        charge(&mut batch.usage, realm, log_bytes);
        batch
    }

    /// The realm's connections that wait for the open batch.
    pub(crate) fn writers(&self, pipeline: PipelineId<RealmIdx>, realm: RealmIdx) -> Vec<ConnId> {
        let waiting = self.get(pipeline).into_iter().flat_map(|it| &it.open.waiting);
        let of_realm = waiting.filter(|(_, waiter_realm)| *waiter_realm == Some(realm));
        of_realm.map(|(conn, _)| *conn).collect()
    }

    /// Removes the records of a realm that has left memory from both batches of its pipeline. The store may still commit the
    /// records that are in flight. They are then acknowledged and counted as usage, but are not pushed to subscribers:
    /// other devices only get a wake. Returns whether the batch in flight involves the realm.
    pub(crate) fn forget(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        realm: RealmIdx,
        groups: &GroupTable,
    ) -> bool {
        self.open(pipeline).split_off(groups, &[realm]);

        let Some(batch) = self.in_flight_mut(pipeline) else {
            return false;
        };
        let share = batch.split_off(groups, &[realm]);
        if !share.runs.is_empty() {
            let envelopes = share.runs.iter().map(|run| run.items.len() as u64).sum();
            batch.orphaned_envelopes.push((realm, envelopes));
            batch.orphaned_wakes.push((realm, Category::Message));
        }
        if !share.handshakes.is_empty() {
            batch.orphaned_wakes.push((realm, Category::Handshake));
        }
        !share.usage.is_empty()
    }

    /// Ends the open batch without a commit if it has waiting connections but no records, and returns those
    /// connections. They have sent only duplicates of records in the batch that has just become durable, so they can be
    /// acknowledged now.
    pub(crate) fn skip_duplicates(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
    ) -> Vec<(ConnId, Option<RealmIdx>)> {
        let open = self.open(pipeline);
        if open.is_empty() && !open.waiting.is_empty() {
            self.skip(pipeline).waiting
        } else {
            Vec::new()
        }
    }
}
