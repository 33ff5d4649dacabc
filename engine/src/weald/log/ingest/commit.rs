//! Submits the open batches with the turn's deletions, and applies or rolls back each realm's part
//! (docs/internals/architecture.md).
//!
//! Each realm's part succeeds or fails on its own. After a success, its records are delivered to subscribers, absent
//! devices are woken, and the writers are acknowledged. After a failure, the realm's records in this batch and in the
//! open one are undone, and their writers get `retry/backpressure`. If the outcome is unknown, the realm is also dropped
//! from memory, to be reloaded.

use super::batch::{Batch, charge};
use crate::core::wake::Category;
use crate::core::{Effects, PipelineId, Request};
use crate::weald::context::env::Env;
use crate::weald::ids::RealmIdx;
use crate::weald::log::indexes::filing::Occasion;
use crate::weald::log::parts::Parts;
use crate::weald::log::{Log, Pending};
use crate::weald::realm::group::{Loaded, SealedRun};
use crate::weald::realm::loads::Loads;
use crate::weald::realm::tables::RealmTable;
use drover_storage::StoreError;
use drover_storage::stream::{Append, Kind};

/// How a batch has ended.
#[derive(Default)]
pub(crate) struct BatchEnd {
    /// The part of the batch that is durable now.
    pub(crate) committed: Option<Batch>,
    /// The records of the realms whose commit has failed, both from this batch and from the open batch that follows it.
    pub(crate) lost: Vec<Batch>,
    /// Realms whose records may or may not have been stored. They must be dropped from memory, and loaded again.
    pub(crate) unknown: Vec<RealmIdx>,
    /// Whether the failed batch's deletions are to be submitted again, this time without its appends. A full disk may
    /// have refused the batch only because of the appends.
    pub(crate) retries_deletions: bool,
}

impl Log {
    /// Submits a batch on each pipeline that has records or deletions to write, and no batch in flight.
    pub(crate) fn submit_batches<W>(
        &mut self,
        realms: &mut RealmTable<W>,
        loads: &Loads,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let mut pipelines = self.ingest.due(|_| true);
        let deleting = self.drops.queued().map(|group| self.groups[group].realm);
        pipelines.extend(deleting.map(|realm| PipelineId::of(realm, &env.placement)));

        for pipeline in pipelines {
            if self.ingest.in_flight(pipeline).is_none() {
                self.submit_batch(pipeline, realms, loads, env, fx);
            }
        }
    }

    /// Submits the open batch of a pipeline that has none in flight.
    fn submit_batch<W>(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        realms: &mut RealmTable<W>,
        loads: &Loads,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let mut batch = std::mem::take(self.ingest.open(pipeline));
        // A run holds its group's envelopes of this batch. Sealing takes it out, and leaves an empty one.
        let seal = |&group_idx| self.groups[group_idx].run.seal(group_idx);
        batch.runs = batch.groups.iter().map(seal).collect();

        // The request has one part for each realm. `loads` supplies the generation that a new part must carry.
        let mut request = Parts::default();
        let realm_of = |run: &SealedRun| self.groups[run.group].realm;
        for runs in batch.runs.chunk_by(|a, b| realm_of(a) == realm_of(b)) {
            let realm_idx = realm_of(&runs[0]);
            let appends = &mut request.of(realm_idx, &realms[realm_idx].id, loads).appends;
            appends.reserve(runs.iter().map(|run| run.items.len()).sum());

            for run in runs {
                let stream = self.groups[run.group].stream_name(Kind::ENVELOPES);
                appends.extend(run.items.iter().map(|item| Append {
                    stream,
                    seq: item.seq,
                    id: item.id,
                    bytes: run.bytes.slice(item.envelope as usize..item.end as usize),
                    budget_bytes: item.ct_bytes,
                }));
            }
        }

        for handshake in &batch.handshakes {
            let group = &self.groups[handshake.group];
            let part = request.of(group.realm, &realms[group.realm].id, loads);
            part.appends.push(Append {
                stream: group.stream_name(Kind::HANDSHAKES),
                seq: handshake.seq,
                id: handshake.id,
                bytes: handshake.message.clone(),
                budget_bytes: handshake.message.len() as u32,
            });
        }

        let deletions = self.add_deletions(pipeline, &mut request, realms, loads, env);
        for deletion in &deletions {
            // Adding 0 bytes puts a realm that only deletes into `usage`, so that its new log size is stored too.
            charge(&mut batch.usage, deletion.realm, 0);
        }
        // Unlike the request's parts, `batch.parts` are the pieces of DROPs that this batch carries out.
        batch.parts = deletions;

        for &(realm_idx, _) in &batch.usage {
            // The realm's total in memory includes this batch and nothing newer. The 0 is not expected to be used: a
            // realm that leaves memory is taken out of the open batch and loses its queued deletions.
            let total = realms.get_mut(realm_idx).map_or(0, |r| r.log_bytes);
            request.of(realm_idx, &realms[realm_idx].id, loads).usage = Some(total);
        }

        batch.realms = request.realms;
        // `submit` only marks the open batch as in flight, so the batch is put back first.
        *self.ingest.open(pipeline) = batch;
        self.ingest.submit(pipeline);
        self.pending_requests
            .request(Pending::Batch(pipeline), Request::Append(request.parts), fx);
    }

    /// Ends the pipeline's batch in flight, if there is one. The store has answered it with one outcome for each realm.
    pub(crate) fn end_batch(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        outcomes: &[Result<(), StoreError>],
        env: &Env,
    ) -> Option<BatchEnd> {
        let mut batch = self.ingest.finish(pipeline)?;
        let Some(error) = outcomes.iter().find_map(|outcome| outcome.err()) else {
            return Some(BatchEnd {
                committed: Some(batch),
                ..BatchEnd::default()
            });
        };

        env.metrics.commits_failed.add(1);
        // Throttled: every batch fails while the disk is full.
        if let Some(suppressed) = self.failures.due(env.now.mono) {
            tracing::warn!(%error, suppressed, "a commit failed");
        }

        let mut failed = Vec::new();
        let mut unknown = Vec::new();
        // If the store has answered with a single outcome, it applies to every realm. That is why the outcomes are
        // cycled.
        for (&realm, outcome) in batch.realms.iter().zip(outcomes.iter().cycle()) {
            if let Err(error) = outcome {
                failed.push(realm);
                if *error != StoreError::NotCommitted {
                    unknown.push(realm);
                }
            }
        }

        // A full disk fails a batch's deletions together with its appends, so the deletions are submitted again without
        // appends. They are not if a realm's outcome is unknown, because that realm is about to be dropped from memory,
        // nor during a shutdown, which ends all DROPs.
        let has_appends = !(batch.runs.is_empty() && batch.handshakes.is_empty());
        let has_deletions = !batch.parts.is_empty();
        let retries_deletions = unknown.is_empty() && has_appends && has_deletions && !env.draining;

        // The failed realms' writes in the open batch fail too. That batch may be about to acknowledge a SEND as the
        // duplicate of an envelope that has just failed to be stored.
        let (lost, committed) = if failed.len() == batch.realms.len() {
            // No part has succeeded. The pipeline's whole open batch is ended without a commit, whichever realms it holds.
            ([batch, self.ingest.skip(pipeline)], None)
        } else {
            let lost = [&mut batch, self.ingest.open(pipeline)].map(|b| b.split_off(&self.groups, &failed));
            (lost, Some(batch))
        };
        Some(BatchEnd {
            committed,
            lost: lost.into(),
            unknown,
            retries_deletions,
        })
    }

    /// Marks a committed batch's records as durable in their indexes, and returns how many there are.
    pub(crate) fn mark_durable(&mut self, batch: &Batch, env: &Env) -> usize {
        env.metrics.commits.add(1);
        let count: usize = batch.runs.iter().map(|r| r.items.len()).sum();
        env.metrics.envelopes_accepted.add(count as u64);

        for handshake in &batch.handshakes {
            if let Loaded::Warm(index) = &mut self.groups[handshake.group].handshakes {
                index.committed(1);
            } else {
                self.broken_group(handshake.group, "a commit found no index");
            }
            // Only a replay begins a group's copy, because clients that ask for the missing handshakes need none.
            if !self.groups[handshake.group].cached_handshakes.is_empty() {
                self.cache_handshake(handshake.group, handshake.seq, &handshake.message, env);
            }
        }
        for run in &batch.runs {
            if let Loaded::Warm(index) = &mut self.groups[run.group].envelopes {
                index.committed(run.items.len());
            } else {
                self.broken_group(run.group, "a commit found no index");
            }
        }
        count + batch.handshakes.len()
    }

    /// Files the ids of those streams of a committed batch that have gathered enough.
    pub(crate) fn file_grown(&mut self, batch: &Batch, env: &Env, fx: &mut dyn Effects) {
        for run in &batch.runs {
            self.file_if_due(run.group, Kind::ENVELOPES, Occasion::Growth, env, fx);
        }
        for handshake in &batch.handshakes {
            self.file_if_due(handshake.group, Kind::HANDSHAKES, Occasion::Growth, env, fx);
        }
    }

    /// The realms whose absent devices a committed batch wakes, with the kind of record (handshake or message) that
    /// they are woken for. Each pair is listed once.
    pub(crate) fn wakes_after(&self, batch: &Batch, env: &Env) -> Vec<(RealmIdx, Category)> {
        if env.config.push.is_none() {
            return Vec::new();
        }

        let handshakes = batch.handshakes.iter().map(|h| (h.group, Category::Handshake));
        let messages = batch.runs.iter().map(|r| (r.group, Category::Message));
        let mut events: Vec<(RealmIdx, Category)> = handshakes
            .chain(messages)
            .map(|(group, category)| (self.groups[group].realm, category))
            .chain(batch.orphaned_wakes.iter().copied())
            .collect();
        events.sort_unstable();
        events.dedup();
        events
    }

    /// Undoes a failed batch in memory. Its deletions are queued again if `retries_deletions` is set (see `BatchEnd`),
    /// and otherwise their DROPs fail. The caller fails the replies that have waited for the batch.
    pub(crate) fn roll_back<W>(
        &mut self,
        batch: &Batch,
        realms: &mut RealmTable<W>,
        retries_deletions: bool,
        env: &Env,
    ) {
        for &(realm_idx, bytes) in &batch.usage {
            if let Some(realm) = realms.get_mut(realm_idx) {
                realm.log_bytes -= bytes;
            }
            env.metrics.log_bytes.sub(bytes);
        }
        // `batch.parts` are deletions. They have not happened, so the bytes that `add_deletions` took off count again.
        for part in &batch.parts {
            if let Some(realm) = realms.get_mut(part.realm) {
                realm.log_bytes += part.bytes;
            }
            env.metrics.log_bytes.add(part.bytes);
        }

        let handshake_groups = batch.handshakes.iter().map(|handshake| handshake.group);
        for group_idx in batch.groups.iter().copied().chain(handshake_groups) {
            let group = &mut self.groups[group_idx];
            // The open batch's envelopes are still in the group's own buffer. Those of a submitted batch have moved to
            // `batch.runs`. A realm's records in both batches fail together, and the caller rolls back each batch.
            let unsubmitted = std::mem::take(&mut group.run);
            let submitted = batch
                .runs
                .iter()
                .filter(|run| run.group == group_idx)
                .flat_map(|run| run.items.iter());
            for item in unsubmitted.items.iter().chain(submitted) {
                group.backlog.roll_back(item.seq);
            }
            for loaded in [&mut group.envelopes, &mut group.handshakes] {
                if let Loaded::Warm(index) = loaded {
                    index.roll_back();
                }
            }
        }

        for part in &batch.parts {
            if retries_deletions {
                self.drops.requeue_part(part);
            } else {
                self.part_failed(part.group);
            }
        }
    }
}
