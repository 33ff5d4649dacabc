//! DROP: deletes a group's envelopes below a checkpoint, except for anchors (docs/protocol/retention.md). The
//! *checkpoint* is an envelope that the request names, and its sequence number is the *barrier*. The *anchors* are the
//! checkpoints and snapshots that this or any earlier DROP has named. The request must be signed with the group's current
//! retention key and be covered by a policy or destruction that is due, the envelopes that it names must be stored, and
//! the group must not be frozen.
//!
//! A request is validated in one step, in memory. Only a DROP changes what is below its barrier, and a group runs one
//! at a time, so it needs no place in the realm's operation queue. It deletes in *parts* of bounded size, each
//! committed with that turn's SENDs and the new log usage. After a crash the counts are correct, and repeating the
//! request finishes it. A *run* is one DROP in progress.
//!
//! Anchors are stored permanently, in one partition per group, before anything is deleted. If a request is valid except
//! that envelopes which it names are not stored yet, it *announces* them: a log that is at its limit then still accepts
//! those envelopes.

mod anchors;
mod validation;

pub(crate) use anchors::{anchor_key, anchors_of, anchors_partition, imported_checkpoint};

use super::parts::Parts;
use super::{Log, Pending};
use crate::core::event::{ConnId, Ticket};
use crate::core::internal::Effects;
use crate::core::outbox::Outbound;
use crate::core::{Track, store};
use crate::weald::connection::{Member, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::limits::DELETES_PER_COMMIT;
use crate::weald::message;
use crate::weald::realm::group::Loaded;
use crate::weald::realm::loads::Loads;
use crate::weald::realm::records;
use crate::weald::realm::tables::RealmTable;
use crate::weald::refusal::Refusal;
use anchors::{Checkpoint, checkpoint_key, read_anchors};
use bytes::Bytes;
use drover_storage::control::{Outcome, Write};
use drover_storage::log::IndexEntry;
use drover_storage::stream::{Delete, Kind, Stream};
use drover_storage::{Generation, Partition};
use drover_wire::id::Hash;
use drover_wire::weald::drop::{Request, Response, Verdict};
use drover_wire::weald::frame::Frame;
use hashbrown::{HashMap, HashSet};
use std::collections::VecDeque;
use validation::{named, validate};

/// The envelopes that a DROP deletes, and its progress.
#[derive(Debug, Default)]
pub(crate) struct Deletion {
    /// The envelopes to delete, in ascending order of sequence number.
    entries: Vec<IndexEntry>,
    /// How many of `entries` have been submitted to the store.
    taken: usize,
    /// How many of `entries` are durably deleted.
    deleted: usize,
    /// How many envelopes below the DROP's checkpoint are kept because they are anchors: checkpoints or snapshots that
    /// a DROP has named.
    kept: u64,
}

impl Deletion {
    /// Selects for deletion the entries with a sequence number below `barrier`, except those in `anchors` (sequence
    /// numbers, ascending). This runs on the shard's thread, so it makes one pass over the list, and none if no anchor
    /// is below `barrier`.
    pub(crate) fn below(barrier: u64, mut entries: Vec<IndexEntry>, anchors: &[u64]) -> Self {
        entries.truncate(entries.partition_point(|entry| entry.seq < barrier));

        let listed = entries.len();
        let mut kept = anchors.iter().copied().peekable();
        if kept.peek().is_some_and(|&first| first < barrier) {
            entries.retain(|entry| {
                while kept.next_if(|&seq| seq < entry.seq).is_some() {}
                kept.peek() != Some(&entry.seq)
            });
        }
        Self {
            kept: (listed - entries.len()) as u64,
            entries,
            ..Self::default()
        }
    }

    pub(crate) fn entries(&self) -> &[IndexEntry] {
        &self.entries
    }

    fn bytes(&self) -> u64 {
        self.entries.iter().map(|e| u64::from(e.budget_bytes)).sum()
    }
}

/// The store operation that a DROP in progress is waiting for.
#[derive(Debug)]
enum Stage {
    /// Reading the group's anchors: the checkpoints and snapshots that earlier DROPs have named, which are never
    /// deleted.
    Anchors,
    /// Listing the group's stored envelopes, to find those to delete.
    Listing {
        /// The sequence numbers of the envelopes that must be kept (the group's anchors), ascending.
        anchors: Vec<u64>,
        /// The records of the checkpoint and of the new anchors, to be committed before anything is deleted.
        writes: Vec<Write>,
    },
    /// Committing the record of the DROP's checkpoint, and the records that mark the checkpoint and its snapshots as
    /// envelopes to keep.
    StoringAnchors(Deletion),
    /// Deleting envelopes, a bounded number with each write batch.
    Deleting(Deletion),
    /// Committing the checkpoint's record with the new totals of deleted envelopes and bytes. The response is sent
    /// afterwards.
    StoringTotals(Response),
}

/// A validated DROP in progress.
#[derive(Debug)]
struct RunningDrop {
    conn: ConnId,
    /// The partition that records the group's checkpoints and the envelopes that must be kept. Writes to it carry
    /// `generation`.
    partition: Partition,
    generation: Generation,
    named: HashSet<Hash>,
    checkpoint: Hash,
    progress: Checkpoint,
    stage: Stage,
    /// The ticket of this DROP's latest store read. An answer with another ticket belongs to an earlier DROP of the
    /// group, and is ignored.
    ticket: Ticket,
    /// Connections whose DROP for the same group is parked until this one ends.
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
    pub(crate) ticket: Ticket,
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
        deletion.taken -= part.entries;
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
    /// Connections whose parked DROP can be dispatched again.
    pub(crate) waiting: Vec<ConnId>,
    /// The connection that sent the DROP, and its answer. `None` if the DROP was abandoned because its realm left
    /// memory.
    pub(crate) answer: Option<(ConnId, Result<Response, Refusal>)>,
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
    ) -> Result<Option<Verdict>, Refusal> {
        // A group runs one DROP at a time.
        if let Some(run) = self.drops.runs.get_mut(&group) {
            run.waiting.push(member.conn);
            member.session.park(message);
            return Ok(None);
        }

        // If any of the index is missing, `has_all_pages` requests it and parks the frame.
        if !self.has_all_pages(member, group, message, env, fx) {
            return Ok(None);
        }

        let now_s = env.now_s();
        let Loaded::Warm(index) = &self.groups[group].envelopes else {
            return Err(Refusal::STORE_UNAVAILABLE); // not expected: `has_all_pages` has just found the index
        };
        let barrier = match validate(member.realm, index, request, now_s) {
            Ok(barrier) => barrier,
            Err(verdict) => {
                // The checkpoint or a snapshot is not stored yet, perhaps because the log is full. Only a DROP can
                // shrink the log, so these envelopes may exceed its limit when the client sends them.
                if let Verdict::IncompleteManifest(_) = verdict {
                    member.realm.allowances.announced = named(request);
                }
                return Ok(Some(verdict));
            }
        };

        // The anchors of earlier DROPs must be kept too, so the first stage loads them.
        let partition = anchors_partition(&member.realm.id, &request.group);
        member.session.waiting = Waiting::Working;
        let ticket = self.tickets.issue(Pending::Drop { group });
        let run = RunningDrop {
            conn: member.conn,
            partition: partition.clone(),
            generation: member.realm.generation,
            named: named(request),
            checkpoint: request.checkpoint,
            progress: Checkpoint {
                barrier,
                epoch: request.epoch,
                ..Checkpoint::default()
            },
            stage: Stage::Anchors,
            ticket,
            waiting: Vec::new(),
            abandoned: false,
        };
        self.drops.runs.insert(group, run);
        self.store_queue
            .submit(member.realm.index, ticket, store::Request::Load(partition), fx);
        Ok(None)
    }

    /// Advances a group's DROP with the store's answer to its current stage, or with the refusal of its commit.
    pub(crate) fn drop_stored(
        &mut self,
        ticket: Ticket,
        group: GroupIdx,
        answer: Result<store::Answer, Refusal>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let Some(mut run) = self.drops.runs.remove(&group) else {
            return;
        };
        if run.ticket != ticket {
            self.drops.runs.insert(group, run); // the answer belongs to an earlier DROP of the group
            return;
        }
        // The realm has left memory, so the sender gets no response. The DROPs that wait for this one can start.
        if run.abandoned {
            self.drops.ended.push_back(Ended {
                waiting: run.waiting,
                answer: None,
            });
            return;
        }
        let answer = match answer {
            Ok(answer) => answer,
            Err(refusal) => {
                self.end_run(group, run, Err(refusal));
                return;
            }
        };

        // The stage is moved out. `Stage::Anchors` only fills its place until the next step sets another.
        // `Stage::Deleting` gets no answer here, because its batches end in `part_deleted` or `part_failed`.
        let stage = std::mem::replace(&mut run.stage, Stage::Anchors);
        match (stage, answer) {
            (Stage::Anchors, store::Answer::Load(result)) => {
                match result.and_then(|stored| read_anchors(&stored, &run.checkpoint)) {
                    Ok((anchors, progress)) => self.anchors_read(group, run, anchors, progress, env, fx),
                    Err(_) => self.end_run(group, run, Err(Refusal::STORE_UNAVAILABLE)),
                }
            }
            (Stage::Listing { anchors, writes }, store::Answer::Index(Ok(entries))) => {
                let deletion = Deletion::below(run.progress.barrier, entries, &anchors);
                self.store_anchors(group, run, deletion, writes, env);
            }
            (Stage::StoringAnchors(deletion), store::Answer::Commit(Ok(Outcome::Applied))) => {
                self.begin_deleting(group, run, deletion, env);
            }
            // The envelopes are deleted, so the client gets its response even if the checkpoint's record, which sums up
            // what its DROPs have deleted, could not be updated.
            (Stage::StoringTotals(response), store::Answer::Commit(_)) => {
                self.end_run(group, run, Ok(response))
            }
            _ => self.end_run(group, run, Err(Refusal::STORE_UNAVAILABLE)),
        }
    }

    /// Continues a DROP once the group's stored anchors (the envelopes that must be kept) are known. Prepares the
    /// records of the DROP's checkpoint and of its new anchors, and asks the store to list the group's envelopes.
    fn anchors_read(
        &mut self,
        group: GroupIdx,
        mut run: RunningDrop,
        mut anchors: HashSet<Hash>,
        progress: Option<Checkpoint>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let mut writes: Vec<Write> = Vec::new();
        for hash in &run.named {
            if anchors.insert(*hash) {
                writes.push(records::put_raw(anchor_key(hash), Bytes::new()));
            }
        }
        // If this checkpoint has a record already, the DROP is a repeat. It goes on with that record's sequence number
        // and totals.
        match progress {
            Some(progress) => run.progress = progress,
            None => writes.push(records::put(checkpoint_key(&run.checkpoint), &run.progress)),
        }

        // Find the sequence numbers of the envelopes that must be kept. The index is not evicted while a DROP runs, so
        // it is expected to be in memory with all its pages.
        let Loaded::Warm(index) = &self.groups[group].envelopes else {
            self.end_run(group, run, Err(Refusal::STORE_UNAVAILABLE));
            return;
        };
        if index.first_evicted().is_some() {
            let refusal = self.broken_group(group, "a running DROP lost a page of its index");
            self.end_run(group, run, Err(refusal));
            return;
        }
        // An anchor that the index does not list has no envelope to keep.
        let mut anchor_seqs: Vec<u64> = index.find_all(&anchors).into_values().collect();
        anchor_seqs.sort_unstable();

        let barrier = run.progress.barrier;
        let below = index.rank(barrier);
        // If every envelope below the checkpoint must be kept, there is nothing to delete, and the store need not list
        // them.
        if below == anchor_seqs.partition_point(|&seq| seq < barrier) {
            let deletion = Deletion {
                kept: below as u64,
                ..Deletion::default()
            };
            self.store_anchors(group, run, deletion, writes, env);
            return;
        }

        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: self.groups[group].id.0,
        };
        let stage = Stage::Listing {
            anchors: anchor_seqs,
            writes,
        };
        let request = store::Request::Index {
            stream,
            from: 0,
            max: usize::MAX,
        };
        self.await_store(group, run, stage, request, fx);
    }

    /// Commits `writes`, which record the checkpoint and the envelopes that must be kept, and then starts deleting.
    /// Without writes, the deleting starts at once.
    fn store_anchors(
        &mut self,
        group: GroupIdx,
        run: RunningDrop,
        deletion: Deletion,
        writes: Vec<Write>,
        env: &Env,
    ) {
        if writes.is_empty() {
            self.begin_deleting(group, run, deletion, env);
        } else {
            self.commit_anchors(group, run, Stage::StoringAnchors(deletion), writes);
        }
    }

    /// Queues a DROP's deletions for the next write batches, or ends the DROP if it has none.
    fn begin_deleting(&mut self, group: GroupIdx, mut run: RunningDrop, deletion: Deletion, env: &Env) {
        if deletion.entries.is_empty() {
            let answer = Response::Ran {
                deleted: 0,
                bytes: 0,
                kept: deletion.kept,
            };
            self.end_run(group, run, Ok(answer));
            return;
        }

        run.stage = Stage::Deleting(deletion);
        self.drops.runs.insert(group, run);
        self.drops.queue.push_back(group);
        if env.draining {
            self.abandon_drops();
        }
    }

    /// Adds a track's queued deletions to its batch that is being submitted, and subtracts their bytes from their
    /// realms' log usage.
    pub(crate) fn add_deletions<W>(
        &mut self,
        track: Track<RealmIdx>,
        parts: &mut Parts,
        realms: &mut RealmTable<W>,
        loads: &Loads,
        env: &Env,
    ) -> Vec<Part> {
        let mut deletions = Vec::new();
        let mut room = DELETES_PER_COMMIT;
        let is_on_track = |group: &GroupIdx| Track::of(self.groups[*group].realm, &env.placement) == track;
        while room > 0
            && let Some(at) = self.drops.queue.iter().position(is_on_track)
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
            let rest = &deletion.entries[deletion.taken..];
            let entries = rest[..rest.len().min(room)].to_vec();
            deletion.taken += entries.len();
            room -= entries.len();
            if deletion.taken < deletion.entries.len() {
                self.drops.queue.push_back(group_idx);
            }

            let group = &self.groups[group_idx];
            let realm = group.realm;
            let stream = Stream {
                kind: Kind::ENVELOPES,
                key: group.id.0,
            };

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

    /// Removes the envelopes that one batch has deleted in a group from its index. If the DROP has no more to delete,
    /// adds the number and bytes of all that it has deleted to the stored record of its checkpoint.
    pub(crate) fn part_deleted(&mut self, part: &Part, env: &Env) {
        let Some(RunningDrop {
            stage: Stage::Deleting(deletion),
            ..
        }) = self.drops.runs.get_mut(&part.group)
        else {
            return;
        };

        if let Loaded::Warm(index) = &mut self.groups[part.group].envelopes {
            index.remove(&deletion.entries[deletion.deleted..][..part.entries]);
        }
        deletion.deleted += part.entries;
        if deletion.deleted < deletion.entries.len() {
            // A shutdown does not wait for the remaining deletions. The DROP ends, and the client can repeat it.
            if env.draining {
                self.part_failed(part.group);
            }
            return;
        }

        let Some(mut run) = self.drops.runs.remove(&part.group) else {
            return;
        };
        // `Stage::Anchors` is only a placeholder until `commit_anchors` sets the next stage.
        if let Stage::Deleting(deletion) = std::mem::replace(&mut run.stage, Stage::Anchors) {
            // Everything below the barrier, anchors included, is treated as sent, so that deleted envelopes stop
            // counting against their writers' limit on undelivered bytes. Envelopes are numbered from 1.
            let barrier = run.progress.barrier;
            let except_writer = None;
            self.groups[part.group]
                .backlog
                .sent(0, barrier - 1, except_writer);

            let deleted = deletion.entries.len() as u64;
            let bytes = deletion.bytes();
            let kept = deletion.kept;
            // The totals include earlier DROPs with this checkpoint. Each counts the same anchors, so `kept` is no sum.
            let progress = Checkpoint {
                deleted: run.progress.deleted + deleted,
                bytes: run.progress.bytes + bytes,
                kept,
                ran_ms: env.now.wall_ms,
                ..run.progress
            };
            let writes = vec![records::put(checkpoint_key(&run.checkpoint), &progress)];
            let answer = Response::Ran { deleted, bytes, kept };
            self.commit_anchors(part.group, run, Stage::StoringTotals(answer), writes);
        }
    }

    /// Ends the group's DROP with `retry/backpressure`, because a batch with some of its deletions has failed or the
    /// relay is shutting down. What earlier batches have deleted stays deleted, and the client can repeat the DROP.
    pub(crate) fn part_failed(&mut self, group: GroupIdx) {
        self.drops.queue.retain(|queued| *queued != group);
        if let Some(run) = self.drops.runs.remove(&group) {
            self.end_run(group, run, Err(Refusal::STORE_UNAVAILABLE));
        }
    }

    /// On shutdown, ends the DROPs whose deletions are not all submitted yet. If such a DROP has deletions in the batch
    /// in flight, it ends with that batch, and otherwise at once.
    pub(crate) fn abandon_drops(&mut self) {
        for group in std::mem::take(&mut self.drops.queue) {
            let is_in_flight =
                |run: &RunningDrop| matches!(&run.stage, Stage::Deleting(d) if d.deleted < d.taken);
            if !self.drops.runs.get(&group).is_some_and(is_in_flight) {
                self.part_failed(group);
            }
        }
    }

    /// Asks for a commit in the partition that records the group's checkpoints and the envelopes to keep. The DROP
    /// stays in `stage` until the commit has ended.
    fn commit_anchors(&mut self, group: GroupIdx, mut run: RunningDrop, stage: Stage, writes: Vec<Write>) {
        self.drops.commits.push_back(AnchorCommit {
            ticket: run.ticket,
            group,
            partition: run.partition.clone(),
            generation: run.generation,
            writes,
            adds: matches!(stage, Stage::StoringAnchors(_)),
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
        let ticket = self.tickets.issue(Pending::Drop { group });
        run.stage = stage;
        run.ticket = ticket;
        self.drops.runs.insert(group, run);
        self.store_queue
            .submit(self.groups[group].realm, ticket, request, fx);
    }

    fn end_run(&mut self, group: GroupIdx, run: RunningDrop, result: Result<Response, Refusal>) {
        debug_assert!(!self.drops.runs.contains_key(&group), "it was taken out");
        self.drops.ended.push_back(Ended {
            waiting: run.waiting,
            answer: Some((run.conn, result)),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(seq: u64) -> IndexEntry {
        IndexEntry {
            seq,
            id: Hash::of(&[&seq.to_be_bytes()]),
            bytes: 1,
            budget_bytes: 2,
        }
    }

    #[test]
    fn envelopes_below_the_barrier_are_deleted_except_anchors() {
        let below = |barrier, anchors: &[u64]| {
            let deletion = Deletion::below(barrier, [1, 2, 4, 5, 9].map(entry).to_vec(), anchors);
            let seqs: Vec<u64> = deletion.entries.iter().map(|e| e.seq).collect();
            (seqs, deletion.kept, deletion.bytes())
        };
        assert_eq!(below(5, &[]), (vec![1, 2, 4], 0, 6));
        assert_eq!(below(5, &[5]), (vec![1, 2, 4], 0, 6));
        assert_eq!(below(9, &[1, 4, 9]), (vec![2, 5], 2, 4));
        assert_eq!(below(10, &[3, 9]), (vec![1, 2, 4, 5], 1, 8), "3 is not there");
        assert_eq!(below(1, &[1]), (vec![], 0, 0));
    }
}
