//! Sweeps one realm. Each step is a control operation with its own commit, so steps fail independently.

use super::steps::{Change, StepCommit};
use super::{Collector, Notice, collect_later, steps};
use crate::core::{Answer, Request};
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::{Context, Operation};
use crate::weald::control::bundles::delete_bundles;
use crate::weald::control::keys::delete_packages;
use crate::weald::ids::RealmIdx;
use crate::weald::realm::Realm;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::sweep::Sweep;
use bytes::Bytes;
use drover_storage::{Partition, StoreError};
use std::collections::VecDeque;

/// What to apply to memory, count and commit next, once one commit of a sweep's step is durable.
#[derive(Debug)]
pub(crate) struct Swept {
    step: Sweep,
    change: Change,
    found: Collected,
    /// The step's remaining commits. All were computed from one read of the partition, so no other operation may run
    /// before them and make them stale.
    rest: VecDeque<StepCommit>,
}

/// Queues the realm's next step, or goes on with the pass if there is none.
pub(crate) fn continue_sweep(realm: RealmIdx, step: Option<Sweep>, cx: &mut Context<'_, Collector>) {
    match step {
        Some(step) => cx.enqueue(realm, step),
        None => collect_later(cx),
    }
}

impl Collector {
    /// Starts a realm's sweep. `realm` is `None` if it could not be loaded.
    pub(crate) fn sweep_realm(&mut self, realm: Option<RealmIdx>, cx: &mut Context<'_, Self>) {
        match realm {
            Some(realm) => cx.enqueue(realm, Sweep::ALL[0]),
            None => self.skip_realm(cx),
        }
    }

    /// Handles a failed step. If the realm is still loaded, the sweep continues with the next step. If it was dropped because
    /// a commit's outcome is unknown, `realm` is `None`, and its sweep ends.
    pub(crate) fn sweep_uncommitted(
        &mut self,
        realm: Option<RealmIdx>,
        step: Sweep,
        cx: &mut Context<'_, Self>,
    ) {
        match realm {
            Some(realm) => self.sweep_failed(realm, step, cx),
            None => self.skip_realm(cx),
        }
    }

    /// Skips a realm that was dropped or could not be loaded. The next pass retries it.
    fn skip_realm(&mut self, cx: &mut Context<'_, Self>) {
        self.step_failed();
        collect_later(cx);
    }

    /// Continues a step once its partition has been read. The step is still the realm's running operation, so no other
    /// operation has changed the records since.
    fn sweep_read(
        &mut self,
        realm: &Realm,
        step: Sweep,
        records: Result<Vec<(Vec<u8>, Bytes)>, StoreError>,
        cx: &mut Context<'_, Self>,
    ) {
        let wall = cx.now.wall;
        let in_use = cx.reads.of_realm(realm.index);
        let found = records.and_then(|records| steps::in_partition(realm, step, &records, &in_use, wall));
        match found {
            Ok(mut rest) => match rest.pop_front() {
                Some(first) => Self::commit_sweep(realm, step, first, rest, cx),
                None => continue_sweep(realm.index, step.next(), cx),
            },
            Err(_) => self.sweep_failed(realm.index, step, cx),
        }
    }

    fn commit_sweep(
        realm: &Realm,
        step: Sweep,
        found: StepCommit,
        rest: VecDeque<StepCommit>,
        cx: &mut Context<'_, Self>,
    ) {
        let partition = found
            .partition
            .unwrap_or_else(|| Partition::main(realm.id.clone()));
        let swept = Swept {
            step,
            change: found.change,
            found: found.counts,
            rest,
        };
        let commit = Commit::new(Requester::Collector(step), found.batch).in_partition(partition);
        cx.commit(realm.index, commit, move |collector, realm, cx| {
            collector.swept(realm, swept, cx)
        });
    }

    /// Applies a step's durable commit to memory and continues the sweep.
    pub(crate) fn swept(&mut self, realm: &mut Realm, swept: Swept, cx: &mut Context<'_, Self>) {
        let Swept {
            step,
            change,
            found: counts,
            mut rest,
        } = swept;
        self.tally(&counts);

        // Where a change extends a map, its records replace those with the same keys. The directory keeps a copy of the
        // sealed bootstrap invite (the handoff) and of that invite's seats. `note_founders` refreshes both.
        match change {
            Change::Nothing => {}
            Change::Wakes(entries) => {
                for entry in &entries {
                    realm.wakes.remove(entry);
                }
            }
            Change::Handoff => {
                realm.handoff = None;
                realm.note_founders(&cx.directory, cx.now.wall);
            }
            Change::PackageLists {
                package_lists,
                packages,
            } => {
                realm.package_lists.extend(package_lists);
                // If deleting the key packages fails, the `Orphans` step deletes them later.
                delete_packages(realm, packages, cx);
            }
            Change::Seats { seats, invites } => {
                realm.seats.extend(seats);
                realm.invites.extend(invites);
                realm.note_founders(&cx.directory, cx.now.wall);
            }
            Change::Invites(invites) => {
                for (token, invite) in invites {
                    // The invite has just expired, and only its previous record still lists its bundles.
                    if let Some(previous) = realm.invites.insert(token, invite) {
                        delete_bundles(realm, &token, &previous, cx);
                    }
                }
            }
            Change::Tombstones(tokens) => {
                realm.invites.retain(|token, _| !tokens.contains(token));
                realm.seats.retain(|(token, _), _| !tokens.contains(token));
                realm.commits.retain(|(token, _, _)| !tokens.contains(token));
                realm.attempts.retain(|(token, _), _| !tokens.contains(token));
                cx.directory.released_tokens(&tokens);
            }
            Change::Attempts(attempts) => {
                for attempt in &attempts {
                    realm.attempts.remove(attempt);
                }
            }
        }

        match rest.pop_front() {
            Some(next_commit) => Self::commit_sweep(realm, step, next_commit, rest, cx),
            // A step that reads no partition computes one commit of limited size at a time. It runs again until it
            // finds nothing left to do.
            None if steps::whole_partition(step, &realm.id).is_none() => {
                continue_sweep(realm.index, Some(step), cx);
            }
            None => continue_sweep(realm.index, step.next(), cx),
        }
    }

    fn sweep_failed(&mut self, realm_idx: RealmIdx, step: Sweep, cx: &mut Context<'_, Self>) {
        tracing::warn!(?step, "a step of the collector failed");
        self.step_failed();
        continue_sweep(realm_idx, step.next(), cx);
    }
}

impl Operation for Sweep {
    type Part = Collector;

    fn requester(&self) -> Requester {
        Requester::Collector(*self)
    }

    /// Runs the first step, from this one on, that has work to do. If none has, the pass goes on to the next realm.
    fn decide(
        self: Box<Self>,
        collector: &mut Collector,
        realm: &mut Realm,
        cx: &mut Context<'_, Collector>,
    ) {
        let first = *self;
        let wall = cx.now.wall;
        // Only the infrequent listing passes run the steps that read a whole partition.
        let is_listing_pass = collector.shard_pass.as_ref().is_some_and(|s| s.depth.listing);

        let mut next = if cx.draining { None } else { Some(first) };
        while let Some(step) = next {
            if step == Sweep::Blobs
                && let Some(object_store) = cx.directory.blobs()
            {
                // Media belongs to the `Objects` component, which runs this step and then continues the sweep.
                cx.tell(Notice::SweepBlobs(realm.index, object_store));
                return;
            }

            if let Some(partition) = steps::whole_partition(step, &realm.id) {
                if is_listing_pass {
                    cx.await_answer(
                        realm.index,
                        Requester::Collector(step),
                        Request::Load(partition),
                        move |collector, realm, answer, cx| match answer {
                            Answer::Load(records) => collector.sweep_read(realm, step, records, cx),
                            _ => collector.sweep_failed(realm.index, step, cx),
                        },
                    );
                    return;
                }
            } else if let Some(found) = steps::in_memory(realm, step, wall) {
                let further_commits = VecDeque::new();
                Collector::commit_sweep(realm, step, found, further_commits, cx);
                return;
            }
            next = step.next();
        }
        collect_later(cx);
    }
}
