//! DROP: deletes a group's envelopes below a checkpoint, except for anchors (docs/protocol/retention.md). The
//! *checkpoint* is an envelope that the request names, and its sequence number is the *barrier*. The *anchors* are the
//! checkpoints and snapshots that this or any earlier DROP has named. The request must be signed with the group's current
//! retention key and be covered by a policy or destruction that is due, the envelopes that it names must be stored, and
//! the group must not be frozen.
//!
//! Only a DROP changes what is below its barrier, and a group runs one at a time, so it needs no place in the realm's
//! operation queue. It finds the envelopes that it names as a SEND finds a duplicate ([`search`]). Then it lists a page
//! below the barrier and deletes it, again and again, so its cost follows what it deletes. It deletes in *parts* of
//! bounded size, each committed with that turn's SENDs and the new log usage. After a crash the counts are correct, and
//! repeating the request finishes it. A *run* is one DROP in progress.
//!
//! Anchors are stored permanently, in one partition per group, before anything is deleted. So is the barrier, on which
//! incremental backups rely. If a request is valid except that envelopes which it names are not stored yet, it *announces*
//! them: a log that is at its limit then still accepts those envelopes.

mod anchors;
mod deletion;
mod search;
mod validation;

pub(crate) use anchors::{
    CHECKPOINT, anchor_key, anchors_of, anchors_partition, barrier_in, imported_checkpoint,
};

use super::parts::Parts;
use super::{Log, Pending};
use crate::core::event::{ConnId, RequestId};
use crate::core::outbox::Outbound;
use crate::core::{Effects, PipelineId, store};
use crate::weald::connection::{Member, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::limits::DELETES_PER_COMMIT;
use crate::weald::message;
use crate::weald::realm::group::{Loaded, Need};
use crate::weald::realm::loads::Loads;
use crate::weald::realm::records;
use crate::weald::realm::tables::RealmTable;
use crate::weald::refusal::Refusal;
use anchors::{Checkpoint, checkpoint_key, read_anchors};
use bytes::Bytes;
use deletion::Deletion;
use drover_storage::control::{Outcome, Write};
use drover_storage::log::IndexEntry;
use drover_storage::stream::{Delete, Kind};
use drover_storage::{Generation, Partition};
use drover_wire::id::Hash;
use drover_wire::weald::drop::{Request, Response, Verdict};
use drover_wire::weald::frame::Frame;
use hashbrown::{HashMap, HashSet};
use search::Search;
use std::collections::VecDeque;
use validation::{named, validate};

/// The store operation that a DROP in progress is waiting for.
#[derive(Debug)]
enum Stage {
    /// Reading the group's anchors: the checkpoints and snapshots that earlier DROPs have named, which are never
    /// deleted.
    Anchors,
    /// Looking for the envelopes that the DROP names, in the id files or in the store.
    Searching(Box<Search>),
    /// Committing the record of the DROP's checkpoint, and the records that mark the checkpoint and its snapshots as
    /// envelopes to keep.
    StoringAnchors,
    /// Listing the next page of the envelopes below the barrier.
    Listing(Deletion),
    /// Deleting a page's envelopes, a bounded number with each write batch.
    Deleting(Deletion),
    /// Committing the checkpoint's record with the new totals of deleted envelopes and bytes. The response is sent
    /// afterwards.
    StoringTotals(Response),
}

/// A validated DROP in progress.
#[derive(Debug)]
struct RunningDrop {
    conn: ConnId,
    /// The frame, which is dispatched again if the id files turn out to be lost.
    message: Bytes,
    /// The partition that records the group's checkpoints and the envelopes that must be kept. Writes to it carry
    /// `generation`.
    partition: Partition,
    generation: Generation,
    named: HashSet<Hash>,
    /// The envelopes that must be kept. The named ones are added once they have been found.
    anchors: HashSet<Hash>,
    checkpoint: Hash,
    /// The record of the checkpoint. Its barrier is known once the checkpoint has been found.
    progress: Checkpoint,
    /// Whether `progress` is the record that an earlier DROP with this checkpoint has stored.
    is_repeat: bool,
    stage: Stage,
    /// The request id of this DROP's latest store read. An answer with another id belongs to an earlier DROP of the
    /// group, and is ignored.
    request_id: RequestId,
    /// Connections whose DROP or RECON for the same group is parked until this DROP ends.
    waiting: Vec<ConnId>,
    /// Set if the realm has left memory. This DROP then does nothing more. The group's next DROP can start once the
    /// store has answered this one's pending request.
    abandoned: bool,
}

/// The DROPs of a shard, by group.
#[derive(Debug, Default)]
pub(crate) struct Drops {
    runs: HashMap<GroupIdx, RunningDrop>,
    /// Groups with deletions not yet submitted to the store, served round-robin.
    queue: VecDeque<GroupIdx>,
    /// The DROPs that have just ended. The session code answers them. It empties this queue each time that it has given
    /// the log a store answer or ended a batch.
    pub(crate) ended: VecDeque<Ended>,
    /// The commits that DROPs have just asked for. `Weald::answer_drops` submits them, and they count against the
    /// workspace's limits like any other commit.
    pub(crate) commits: VecDeque<AnchorCommit>,
}

/// A commit that a DROP needs in the partition that records its group's checkpoints and anchors (the envelopes to
/// keep).
#[derive(Debug)]
pub(crate) struct AnchorCommit {
    pub(crate) request_id: RequestId,
    pub(crate) group: GroupIdx,
    pub(crate) partition: Partition,
    pub(crate) generation: Generation,
    pub(crate) writes: Vec<Write>,
    /// Whether the commit adds records, and so counts against the workspace's limits. Otherwise it only updates the
    /// checkpoint's totals of deleted envelopes and bytes.
    pub(crate) adds: bool,
}

impl Drops {
    /// Whether no deletion waits to be submitted.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// The groups whose deletions wait to be submitted.
    pub(crate) fn queued(&self) -> impl Iterator<Item = GroupIdx> {
        self.queue.iter().copied()
    }

    /// Whether a DROP is running on this group. If so, its index must not be evicted.
    pub(crate) fn is_running(&self, group: GroupIdx) -> bool {
        self.runs.contains_key(&group)
    }

    /// Has the connection's parked frame dispatched again when the group's DROP ends. Returns `false` if none is running.
    pub(crate) fn wait_for_end(&mut self, group: GroupIdx, conn: ConnId) -> bool {
        let Some(run) = self.runs.get_mut(&group) else {
            return false;
        };
        run.waiting.push(conn);
        true
    }

    /// Adds the envelopes whose deletion is in flight to entries that were read from the store. The store may have
    /// deleted them already, whereas the index lists them until their batch has ended.
    pub(crate) fn with_deletions_in_flight(
        &self,
        group: GroupIdx,
        kind: Kind,
        mut entries: Vec<IndexEntry>,
    ) -> Vec<IndexEntry> {
        if kind == Kind::ENVELOPES
            && let Some(Stage::Deleting(deletion)) = self.runs.get(&group).map(|run| &run.stage)
        {
            entries.extend_from_slice(deletion.in_flight());
            entries.sort_by_key(|entry| entry.seq);
            entries.dedup_by_key(|entry| entry.seq);
        }
        entries
    }

    /// Abandons the DROPs of a realm that has left memory. Each stays until the store has answered its pending request,
    /// so that the group's next DROP cannot overlap with that request. A DROP in `Stage::Deleting` is removed at once:
    /// the realm is not loaded again, and so starts no DROP, before the batch in flight has ended.
    pub(crate) fn forget(&mut self, is_of_realm: impl Fn(GroupIdx) -> bool) {
        self.queue.retain(|group| !is_of_realm(*group));
        self.runs.retain(|group, run| {
            let concerned = is_of_realm(*group);
            run.abandoned |= concerned;
            !(concerned && matches!(run.stage, Stage::Deleting(_)))
        });
    }

    /// Queues the deletions of a failed batch again, ahead of all others. If the batch has failed because the disk had
    /// no room for its SENDs, the deletions may succeed in a batch without SENDs.
    pub(crate) fn requeue_part(&mut self, part: &Part) {
        let Some(RunningDrop {
            stage: Stage::Deleting(deletion),
            ..
        }) = self.runs.get_mut(&part.group)
        else {
            return;
        };
        deletion.put_back(part.entries);
        self.queue.retain(|queued| *queued != part.group);
        self.queue.push_front(part.group);
    }
}

/// One batch's deletions in one group.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) group: GroupIdx,
    pub(crate) realm: RealmIdx,
    /// The number of envelopes that the batch deletes in this group.
    entries: usize,
    /// The bytes by which these deletions have reduced the realm's log usage.
    pub(crate) bytes: u64,
}

/// A DROP that has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// Connections whose parked frame can be dispatched again.
    pub(crate) waiting: Vec<ConnId>,
    /// The connection that sent the DROP.
    pub(crate) conn: ConnId,
    pub(crate) ending: Ending,
}

/// How a DROP has ended.
#[derive(Debug)]
pub(crate) enum Ending {
    Ran(Response),
    Refused(Refusal),
    /// The DROP names the envelopes in `named`, and `missing` of them are not stored.
    Incomplete {
        realm: RealmIdx,
        named: HashSet<Hash>,
        missing: u64,
    },
    /// The id files could not be searched, so this frame has to be dispatched again.
    Again(Bytes),
    /// The realm has left memory, so the sender gets no response.
    Abandoned,
}

impl Ending {
    const STORE_UNAVAILABLE: Self = Self::Refused(Refusal::STORE_UNAVAILABLE);
}

pub(crate) fn frame(response: &Response) -> Outbound {
    message::frame(&Frame::Drop {
        payload: &response.encode(),
    })
}

impl Log {
    /// Starts a DROP, or parks the frame until the group's index is in memory and no other DROP runs on it. Returns the
    /// reason, as a verdict for the client, if the DROP is not allowed.
    pub(crate) fn drop_below(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        request: &Request,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Option<Verdict> {
        // A group runs one DROP at a time.
        if self.drops.wait_for_end(group, member.conn) {
            member.session.park(message);
            return None;
        }
        if let Err(verdict) = validate(member.realm, request, env.now_s()) {
            return Some(verdict);
        }

        if self.waits_for_files(member.conn, group, Kind::ENVELOPES, env, fx) {
            member.session.park(message);
            return None;
        }
        // If the index is not in memory, this requests it and parks the frame.
        self.with_index(member, (group, Kind::ENVELOPES), message, env, fx, |_| Ok(()))?;
        // The DROP waits for a RECON's load of the older records. That load could otherwise add envelopes to the index
        // after the DROP has deleted them.
        if self.groups[group].read(Kind::ENVELOPES, Need::Older).is_some() {
            self.wait_for(member, group, Kind::ENVELOPES, Need::Older, env, fx);
            member.session.park(message);
            return None;
        }

        // The anchors of earlier DROPs must be kept too, so the first stage loads them.
        let partition = anchors_partition(&member.realm.id, &request.group);
        member.session.waiting = Waiting::Working;
        let request_id = self.pending_requests.issue(Pending::Drop { group });
        let run = RunningDrop {
            conn: member.conn,
            message: message.clone(),
            partition: partition.clone(),
            generation: member.realm.generation,
            named: named(request),
            anchors: HashSet::new(),
            checkpoint: request.checkpoint,
            progress: Checkpoint {
                epoch: request.epoch,
                ..Checkpoint::default()
            },
            is_repeat: false,
            stage: Stage::Anchors,
            request_id,
            waiting: Vec::new(),
            abandoned: false,
        };
        self.drops.runs.insert(group, run);
        self.store_queue.submit(
            member.realm.index,
            request_id,
            store::Request::Load(partition),
            fx,
        );
        None
    }

    /// Advances a group's DROP with the store's answer to its current stage, or with the refusal of its commit.
    pub(crate) fn drop_stored(
        &mut self,
        request_id: RequestId,
        group: GroupIdx,
        answer: Result<store::Answer, Refusal>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let Some(mut run) = self.drops.runs.remove(&group) else {
            return;
        };
        if run.request_id != request_id {
            self.drops.runs.insert(group, run); // the answer belongs to an earlier DROP of the group
            return;
        }
        if run.abandoned {
            self.end_run(group, run, Ending::Abandoned);
            return;
        }
        let answer = match answer {
            Ok(answer) => answer,
            Err(refusal) => {
                self.end_run(group, run, Ending::Refused(refusal));
                return;
            }
        };

        // The stage is moved out. `Stage::Anchors` only fills its place until the next step sets another.
        // `Stage::Deleting` gets no answer here, because its batches end in `part_deleted` or `part_failed`.
        let stage = std::mem::replace(&mut run.stage, Stage::Anchors);
        match (stage, answer) {
            (Stage::Anchors, store::Answer::Load(result)) => {
                let Ok((anchors, progress)) =
                    result.and_then(|stored| read_anchors(&stored, &run.checkpoint))
                else {
                    self.end_run(group, run, Ending::STORE_UNAVAILABLE);
                    return;
                };
                run.anchors = anchors;
                // A repeat goes on with the sequence number and the totals of the checkpoint's record.
                run.is_repeat = progress.is_some();
                run.progress = progress.unwrap_or(run.progress);
                self.begin_search(group, run, env, fx);
            }
            (Stage::Searching(search), answer) => self.continue_search(group, run, search, answer, env, fx),
            (Stage::StoringAnchors, store::Answer::Commit(Ok(Outcome::Applied))) => {
                self.list_on(group, run, Deletion::default(), env, fx);
            }
            (Stage::Listing(mut deletion), store::Answer::Index(Ok(page))) => {
                deletion.take_page(page, run.progress.barrier, &run.anchors);
                self.delete_page(group, run, deletion, env, fx);
            }
            // The envelopes are deleted, so the client gets its response even if the checkpoint's record, which sums up
            // what its DROPs have deleted, could not be updated.
            (Stage::StoringTotals(response), store::Answer::Commit(_)) => {
                self.end_run(group, run, Ending::Ran(response))
            }
            _ => self.end_run(group, run, Ending::STORE_UNAVAILABLE),
        }
    }

    /// Continues a DROP whose named envelopes have been looked for. `found` has the numbers of those that are stored.
    /// The records of the checkpoint and of the new anchors are committed before anything is deleted.
    fn named_found(
        &mut self,
        group: GroupIdx,
        mut run: RunningDrop,
        found: &HashMap<Hash, u64>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let missing = (run.named.len() - found.len()) as u64;
        let Some(&barrier) = found.get(&run.checkpoint).filter(|_| missing == 0) else {
            let ending = Ending::Incomplete {
                realm: self.groups[group].realm,
                named: std::mem::take(&mut run.named),
                missing,
            };
            self.end_run(group, run, ending);
            return;
        };

        let mut writes: Vec<Write> = Vec::new();
        for hash in &run.named {
            if run.anchors.insert(*hash) {
                writes.push(records::put_raw(anchor_key(hash), Bytes::new()));
            }
        }
        if !run.is_repeat {
            run.progress.barrier = barrier;
            writes.push(records::put(checkpoint_key(&run.checkpoint), &run.progress));
        }

        if writes.is_empty() {
            self.list_on(group, run, Deletion::default(), env, fx);
        } else {
            self.commit_anchors(group, run, Stage::StoringAnchors, writes);
        }
    }

    /// Asks for the next page of the envelopes below the barrier, or finishes the DROP if there is none.
    fn list_on(
        &mut self,
        group: GroupIdx,
        run: RunningDrop,
        deletion: Deletion,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let stream = self.groups[group].stream_name(Kind::ENVELOPES);
        match deletion.next_listing(stream, run.progress.barrier) {
            None => self.finish_run(group, run, &deletion, env),
            // A shutdown does not wait for the remaining pages. The DROP ends, and the client can repeat it.
            Some(_) if env.draining => self.end_run(group, run, Ending::STORE_UNAVAILABLE),
            Some(request) => self.await_store(group, run, Stage::Listing(deletion), request, fx),
        }
    }

    /// Queues the deletions of the page that has been listed for the next write batches.
    fn delete_page(
        &mut self,
        group: GroupIdx,
        mut run: RunningDrop,
        deletion: Deletion,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        if deletion.is_page_deleted() {
            self.list_on(group, run, deletion, env, fx);
            return;
        }

        run.stage = Stage::Deleting(deletion);
        self.drops.runs.insert(group, run);
        self.drops.queue.push_back(group);
        if env.draining {
            self.abandon_drops();
        }
    }

    /// Adds a pipeline's queued deletions to its batch that is being submitted, and subtracts their bytes from their
    /// realms' log usage.
    pub(crate) fn add_deletions<W>(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        parts: &mut Parts,
        realms: &mut RealmTable<W>,
        loads: &Loads,
        env: &Env,
    ) -> Vec<Part> {
        let mut deletions = Vec::new();
        let mut room = DELETES_PER_COMMIT;
        let is_on_pipeline =
            |group: &GroupIdx| PipelineId::of(self.groups[*group].realm, &env.placement) == pipeline;
        while room > 0
            && let Some(at) = self.drops.queue.iter().position(is_on_pipeline)
            && let Some(group_idx) = self.drops.queue.remove(at)
        {
            let Some(RunningDrop {
                stage: Stage::Deleting(deletion),
                ..
            }) = self.drops.runs.get_mut(&group_idx)
            else {
                continue;
            };

            // Take as many entries as there is room for. A group that has more goes to the back of the queue.
            let entries = deletion.submit(room).to_vec();
            room -= entries.len();
            if deletion.has_unsubmitted() {
                self.drops.queue.push_back(group_idx);
            }

            let group = &self.groups[group_idx];
            let realm = group.realm;
            let stream = group.stream_name(Kind::ENVELOPES);

            let deleted_bytes = entries.iter().map(|e| u64::from(e.budget_bytes)).sum();
            let mut bytes = 0;
            // The realm is expected to be in memory, because `forget` removes the deletions of one that leaves.
            if let Some(realm) = realms.get_mut(realm) {
                // The usage must not underflow, even if it was counted too low.
                bytes = realm.log_bytes.min(deleted_bytes);
                realm.log_bytes -= bytes;
                // An authorizer in `refused` may exceed the limit to store a checkpoint. Freeing room ends that right.
                realm.allowances.refused.clear();
            }
            env.metrics.log_bytes.sub(bytes);

            deletions.push(Part {
                group: group_idx,
                realm,
                entries: entries.len(),
                bytes,
            });
            parts
                .of(realm, &realms[realm].id, loads)
                .deletes
                .push(Delete::Entries(stream, entries));
        }
        deletions
    }

    /// Removes the envelopes that one batch has deleted in a group from its index. After the last part of a page, the
    /// DROP goes on with the next page.
    pub(crate) fn part_deleted(&mut self, part: &Part, env: &Env, fx: &mut dyn Effects) {
        let Some(RunningDrop {
            stage: Stage::Deleting(deletion),
            ..
        }) = self.drops.runs.get_mut(&part.group)
        else {
            return;
        };

        let deleted = deletion.committed(part.entries);
        if let Loaded::Warm(index) = &mut self.groups[part.group].envelopes {
            index.remove(deleted);
        }
        if !deletion.is_page_deleted() {
            // A shutdown does not wait for the remaining deletions. The DROP ends, and the client can repeat it.
            if env.draining {
                self.part_failed(part.group);
            }
            return;
        }

        let deletion = std::mem::take(deletion);
        if let Some(run) = self.drops.runs.remove(&part.group) {
            self.list_on(part.group, run, deletion, env, fx);
        }
    }

    /// Adds the number and bytes of all that a DROP has deleted to the stored record of its checkpoint, and then answers.
    fn finish_run(&mut self, group: GroupIdx, run: RunningDrop, deletion: &Deletion, env: &Env) {
        let Deletion {
            deleted, bytes, kept, ..
        } = *deletion;
        let response = Response::Ran { deleted, bytes, kept };
        if deleted == 0 {
            self.end_run(group, run, Ending::Ran(response));
            return;
        }

        // Everything below the barrier, anchors included, is treated as sent, so that deleted envelopes stop counting
        // against their writers' limit on undelivered bytes. Envelopes are numbered from 1.
        let except_writer = None;
        self.groups[group]
            .backlog
            .sent(0, run.progress.barrier - 1, except_writer);

        // The totals include earlier DROPs with this checkpoint. `kept` is replaced and not added up, because each of
        // those DROPs counts the same anchors.
        let progress = Checkpoint {
            deleted: run.progress.deleted + deleted,
            bytes: run.progress.bytes + bytes,
            kept,
            ran_ms: env.now.wall.as_ms(),
            ..run.progress
        };
        let writes = vec![records::put(checkpoint_key(&run.checkpoint), &progress)];
        self.commit_anchors(group, run, Stage::StoringTotals(response), writes);
    }

    /// Ends the group's DROP with `retry/backpressure`, because a batch with some of its deletions has failed or the
    /// relay is shutting down. What earlier batches have deleted stays deleted, and the client can repeat the DROP.
    pub(crate) fn part_failed(&mut self, group: GroupIdx) {
        self.drops.queue.retain(|queued| *queued != group);
        if let Some(run) = self.drops.runs.remove(&group) {
            self.end_run(group, run, Ending::STORE_UNAVAILABLE);
        }
    }

    /// On shutdown, ends the DROPs whose deletions are not all submitted yet. If such a DROP has deletions in the batch
    /// in flight, it ends with that batch, and otherwise at once.
    pub(crate) fn abandon_drops(&mut self) {
        for group in std::mem::take(&mut self.drops.queue) {
            let is_in_flight =
                |run: &RunningDrop| matches!(&run.stage, Stage::Deleting(d) if !d.in_flight().is_empty());
            if !self.drops.runs.get(&group).is_some_and(is_in_flight) {
                self.part_failed(group);
            }
        }
    }

    /// Asks for a commit in the partition that records the group's checkpoints and the envelopes to keep. The DROP
    /// stays in `stage` until the commit has ended.
    fn commit_anchors(&mut self, group: GroupIdx, mut run: RunningDrop, stage: Stage, writes: Vec<Write>) {
        self.drops.commits.push_back(AnchorCommit {
            request_id: run.request_id,
            group,
            partition: run.partition.clone(),
            generation: run.generation,
            writes,
            adds: matches!(stage, Stage::StoringAnchors),
        });
        run.stage = stage;
        self.drops.runs.insert(group, run);
    }

    /// Sends a read to the store. The DROP waits for the answer in `stage`.
    fn await_store(
        &mut self,
        group: GroupIdx,
        mut run: RunningDrop,
        stage: Stage,
        request: store::Request,
        fx: &mut dyn Effects,
    ) {
        let request_id = self.pending_requests.issue(Pending::Drop { group });
        run.stage = stage;
        run.request_id = request_id;
        self.drops.runs.insert(group, run);
        self.store_queue
            .submit(self.groups[group].realm, request_id, request, fx);
    }

    fn end_run(&mut self, group: GroupIdx, run: RunningDrop, ending: Ending) {
        debug_assert!(!self.drops.runs.contains_key(&group), "it was taken out");
        self.drops.ended.push_back(Ended {
            waiting: run.waiting,
            conn: run.conn,
            ending,
        });
    }
}
