//! Group commit. A batch has one part per inbox; each part succeeds or fails alone. On a database each
//! inbox has batches of its own ([`PipelineId`]).
//!
//! The blobs of a failed part are deleted like acknowledged ones, and a failed deletion is retried. The store therefore
//! comes to match the index in memory even after an unknown outcome, and no inbox needs reloading. On a store that a
//! cluster shares, an unknown outcome can mean that another node has taken over, so there the inbox is dropped from
//! memory.

use super::deliver::{PAGE_BLOBS, PAGE_BYTES};
use super::inbox::Inbox;
use super::index::stream;
use super::push::{Origin, RefusedPush};
use super::{Pending, Timer, TrueSeal};
use crate::core::{Cause, CommitPipelines, Effects, Now, PipelineId, Placement, Request};
use drover_storage::log::Record;
use drover_storage::stream::{Append, Delete, Part};
use drover_storage::{Generation, StoreError};
use drover_wire::trueseal::{Key, Reason};
use std::mem;
use std::ops::RangeInclusive;

/// The pause before a failed deletion is retried.
pub(super) const RETRY_MS: u64 = 1000;

const NOT_LOADED: &str = "a batch changes an inbox that is not loaded";

/// The new blobs and the deletions of one inbox in a commit batch.
pub(super) struct Change {
    pub(super) key: Key,
    appends: Vec<Append>,
    envelope_bytes: usize,
    /// Each new blob's number, and who pushed it.
    pushers: Vec<(u64, Origin)>,
    deletions: Vec<RangeInclusive<u64>>,
    /// The first of this change's new blobs, as many as fit in one page of delivery. A session that is up to date takes
    /// them from here, and reads only the rest from the store.
    first_page: Vec<Record>,
}

impl Change {
    pub(super) fn add(&mut self, record: Append, origin: Origin) {
        self.pushers.push((record.seq, origin));
        self.envelope_bytes += record.bytes.len();
        self.appends.push(record);
    }

    /// Builds the inbox's part of the store request from the new blobs and the inbox's pending deletions.
    fn part(&mut self, inbox: &mut Inbox, generation: Generation) -> Part {
        if !inbox.sessions.is_empty() {
            let page = self.appends.iter().take(PAGE_BLOBS).scan(0, |bytes, append| {
                *bytes += append.bytes.len();
                (*bytes <= PAGE_BYTES).then(|| Record {
                    seq: append.seq,
                    bytes: append.bytes.clone(),
                })
            });
            self.first_page = page.collect();
        }

        self.deletions = mem::take(&mut inbox.index.deletions);
        let mut part = Part::new(inbox.realm(self.key), generation);
        part.appends = mem::take(&mut self.appends);
        part.deletes.extend(
            self.deletions
                .iter()
                .map(|range| Delete::Range(stream(self.key), range.clone())),
        );
        part
    }
}

/// Puts the inbox, and with it its pending deletions, in the open batch.
pub(super) fn change<'a>(
    commits: &'a mut CommitPipelines<Key, Vec<Change>>,
    placement: &Placement,
    key: Key,
    inbox: &mut Inbox,
) -> &'a mut Change {
    let pipeline = PipelineId::of(key, placement);
    let open_number = commits.open_number(pipeline);
    let open = commits.open(pipeline);

    let is_in_batch = inbox.batch == open_number
        && open
            .get(inbox.position as usize)
            .is_some_and(|change| change.key == key);
    if !is_in_batch {
        inbox.batch = open_number;
        inbox.position = open.len() as u32;
        open.push(Change {
            key,
            appends: Vec::new(),
            envelope_bytes: 0,
            pushers: Vec::new(),
            deletions: Vec::new(),
            first_page: Vec::new(),
        });
    }
    &mut open[inbox.position as usize]
}

impl TrueSeal {
    pub(super) fn can_commit(&self) -> bool {
        self.commits.ready().next().is_some()
    }

    /// Submits each open batch, unless it is empty or its pipeline has another in flight.
    pub(super) fn commit(&mut self, fx: &mut dyn Effects) {
        for pipeline in self.commits.due(|_| true) {
            self.submit(pipeline, fx);
        }
    }

    fn submit(&mut self, pipeline: PipelineId<Key>, fx: &mut dyn Effects) {
        let open = self.commits.open(pipeline);

        // A change is rejected, and removed from the batch, if its inbox is no longer loaded or no longer this node's.
        let mut parts = Vec::with_capacity(open.len());
        let add_part_or_reject = |change: &mut Change| {
            let inbox = self
                .inboxes
                .get_mut(&change.key)
                .filter(|inbox| inbox.is_loaded());
            let part = inbox.and_then(|inbox| {
                let generation = Self::generation(&self.placement, inbox.slot)?;
                Some(change.part(inbox, generation))
            });
            let Some(part) = part else { return true };
            parts.push(part);
            false
        };
        // A change that was computed from an inbox's discarded state must not reach the store, so its pushes are
        // refused. Its inbox should be marked as dropped, as it also is when its slot leaves this node. `drop_inbox`
        // does nothing in that case, and reports a broken invariant otherwise.
        for change in open.extract_if(.., add_part_or_reject).collect::<Vec<_>>() {
            self.drop_inbox(change.key, NOT_LOADED);
            self.answer_pushers(change, Err(StoreError::NotCommitted));
        }

        if !parts.is_empty() {
            self.commits.submit(pipeline);
            self.pending_requests
                .request(Pending::Commit(pipeline), Request::Append(parts), fx);
        }
    }

    /// Takes the store's answer to a pipeline's batch in flight, which has one outcome for each change.
    pub(super) fn committed(
        &mut self,
        now: Now,
        pipeline: PipelineId<Key>,
        outcomes: Vec<Result<(), StoreError>>,
    ) {
        for (change, outcome) in self.commits.finish(pipeline).into_iter().flatten().zip(outcomes) {
            let Some(inbox) = self
                .inboxes
                .get_mut(&change.key)
                .filter(|inbox| inbox.is_loaded())
            else {
                // The inbox was dropped during the commit, so only the pushers are left to answer. `drop_inbox` is
                // only a check: it reports a broken invariant unless the inbox is still marked as dropped.
                self.drop_inbox(change.key, NOT_LOADED);
                self.answer_pushers(change, outcome);
                continue;
            };

            if outcome == Err(StoreError::Unknown) && self.placement.is_shared() {
                // Another node may have taken the inbox over, so its state in memory is dropped.
                self.store_failed(now, StoreError::Unknown);
                self.distrust_inbox(change.key);
            } else if let Err(error) = outcome {
                // The commit has failed. Its deletions are queued again, and its new blobs are removed from the inbox.
                inbox.index.deletions.extend_from_slice(&change.deletions);
                let deletions_to_restore =
                    (error == StoreError::NotCommitted).then(|| mem::take(&mut inbox.index.deletions));
                for (seq, _) in &change.pushers {
                    inbox.remove(*seq, &self.config);
                }
                // `remove` has just queued a deletion for each new blob. After `NotCommitted` those blobs were never
                // written, so these deletions are discarded. On a full disk they would fail again and again, and every
                // inbox that had a push refused would stay in memory.
                if let Some(deletions) = deletions_to_restore {
                    inbox.index.deletions = deletions;
                }

                self.timers
                    .arm(&mut inbox.armed_at, now.mono + RETRY_MS, Timer::Inbox(change.key));
                self.store_failed(now, error);
            } else if let Some((last, _)) = change.pushers.last() {
                inbox.durable = *last;
                self.metrics.stored.add(change.pushers.len() as u64);
                // The inbox's receive sessions get the first new blobs from memory, which saves a read.
                self.notify(change.key, &change.first_page);
            }
            self.answer_pushers(change, outcome);
        }
    }

    fn answer_pushers(&mut self, change: Change, outcome: Result<(), StoreError>) {
        if let Some(budget) = &self.disk_budget {
            budget.settle(change.pushers.len(), change.envelope_bytes);
        }
        let outcome = outcome.map_err(|error| match error {
            StoreError::NotCommitted => RefusedPush::new(Reason::UNAVAILABLE, Cause::StoreUnavailable),
            _ => RefusedPush::new(Reason::INTERNAL, Cause::StoreUnavailable),
        });
        for (_, origin) in change.pushers {
            self.answer(origin, outcome);
        }
    }
}
