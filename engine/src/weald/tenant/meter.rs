//! Counts what each workspace uses, and saves the totals when the program asks for it.
//!
//! Counting only adds to memory. The stored totals are read at the first save or report, and a save writes them plus all
//! that was counted, so it can be repeated. A node that stops serving a workspace [hands over](super::handover) what it has
//! not saved. So a failure may lose counts, but nothing is ever counted twice.

use super::Tenants;
use crate::core::{Answer, Request};
use crate::weald::context::{Context, Reply};
use crate::weald::ids::RealmIdx;
use crate::weald::metrics::Limit;
use crate::weald::realm::meter::Totals;
use crate::weald::realm::records;
use crate::weald::realm::refusals::Refusals;
use drover_media::time::MonoTime;
use drover_storage::cluster::Owner;
use drover_storage::control::{ControlBatch, Outcome};
pub(super) use drover_storage::workspaces::TOTALS_KEY as TOTALS;
use drover_storage::workspaces::TOTALS_PART;
use drover_storage::{Generation, Partition, RealmId, StoreError};

/// The most workspaces whose totals a shard saves at once.
///
/// No workspace is saved again until all the others have had their turn, so one whose writes to the store are slow
/// takes up only one of these places.
const SAVES_MAX: usize = 16;

pub(crate) fn totals_partition(realm: &RealmId) -> Partition {
    Partition::new(realm.clone(), TOTALS_PART)
}

/// The state of a shard's saving of usage totals. It works in *rounds*, each of which saves every workspace whose
/// totals have changed.
#[derive(Default)]
pub(crate) struct Saves {
    /// Set once the program that embeds the engine has asked for a save. Until then the shard assumes that totals are
    /// not kept, and neither saves them when it drains nor hands them over to other nodes.
    pub(super) is_wanted: bool,
    waiting: Vec<RealmIdx>,
    in_flight: usize,
    /// The callers that wait for the running round of saves. Each is told whether all usage was saved.
    replies: Vec<Reply<bool>>,
    /// The callers that asked for a save after the running round of saves began, and so wait for the next round.
    next_replies: Vec<Reply<bool>>,
    /// Whether the running round has failed to save some workspace's totals.
    has_failed: bool,
}

/// How the save of a workspace's totals has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SaveOutcome {
    Saved,
    /// No commit was made, or it is not known to have been applied.
    NotSaved,
}

impl Tenants {
    /// Drains `refused`, the requests that were refused because a limit was reached, into their workspaces' totals.
    pub(crate) fn count_refusals(&mut self, refused: &mut Vec<(RealmIdx, Limit)>, mono: MonoTime) {
        for (realm_idx, limit) in refused.drain(..) {
            let meter = self.meter(realm_idx);
            meter.counted.refusals.count(limit);
            meter.recent_refusals.add(Refusals::only(limit, 1), mono);
        }
    }

    /// Calls `then` once the stored totals are known, or could not be read.
    pub(super) fn read_totals(
        &mut self,
        realm_idx: RealmIdx,
        generation: Generation,
        cx: &mut Context<'_, Self>,
        then: impl FnOnce(&mut Self, &mut Context<'_, Self>) + Send + 'static,
    ) {
        if self.meter(realm_idx).totals(generation).is_some() {
            then(self, cx);
            return;
        }

        let request = Request::Get(totals_partition(&self.accounts[realm_idx].id), TOTALS.to_vec());
        cx.ask(request, move |tenants, answer, cx| {
            // If another read has finished first, its result stays the base. A save may have followed that read, and
            // this answer would then include usage that is also in `counted`, which is added to the base.
            if let Answer::Get(Ok(record)) = answer
                && let Ok(stored) = Totals::stored(record)
                && cx.serving(&tenants.accounts[realm_idx].id) == Some(generation)
                && tenants.meter(realm_idx).totals(generation).is_none()
            {
                tenants.meter(realm_idx).base = Some((generation, stored));
            }
            then(tenants, cx);
        });
    }

    /// Saves the totals that have changed, unless the last round is still running.
    pub(crate) fn save_totals(&mut self, cx: &mut Context<'_, Self>) {
        self.saves.is_wanted = true;
        if self.saves.in_flight > 0 {
            return;
        }

        self.saves.replies.append(&mut self.saves.next_replies);
        self.saves.has_failed = false;
        let meters = self.accounts.iter();
        let in_use = meters.filter(|(_, account)| account.meter.talking > 0 || account.meter.is_unsaved());
        self.saves.waiting = in_use.map(|(realm_idx, _)| realm_idx).collect();
        self.continue_saves(cx);
    }

    /// As [`Self::save_totals`]. `reply` is told whether all usage was saved, at the end of a round of saves that began
    /// after this call.
    pub(crate) fn save_totals_for(&mut self, reply: Option<Reply<bool>>, cx: &mut Context<'_, Self>) {
        self.saves.next_replies.extend(reply);
        self.save_totals(cx);
    }

    /// Starts a save if the shard is draining, so that the usage of its last commits is not lost.
    #[inline]
    pub(crate) fn save_totals_if_draining(&mut self, cx: &mut Context<'_, Self>) {
        if cx.draining && self.saves.is_wanted {
            self.save_totals(cx);
        }
    }

    fn continue_saves(&mut self, cx: &mut Context<'_, Self>) {
        while self.saves.in_flight < SAVES_MAX
            && let Some(realm_idx) = self.saves.waiting.pop()
        {
            self.meter(realm_idx).count_calls(cx.reads, cx.now.mono);
            if let Some(generation) = cx.serving(&self.accounts[realm_idx].id)
                && self.meter(realm_idx).is_unsaved()
            {
                self.saves.in_flight += 1;
                self.read_totals(realm_idx, generation, cx, move |tenants, cx| {
                    tenants.save(realm_idx, generation, cx)
                });
            }
        }

        if self.saves.in_flight == 0 {
            for reply in std::mem::take(&mut self.saves.replies) {
                cx.reply(reply, !self.saves.has_failed);
            }
            if !self.saves.next_replies.is_empty() {
                self.save_totals(cx);
            }
        }
    }

    /// Commits one workspace's totals, after `read_totals` has tried to read the stored ones.
    fn save(&mut self, realm_idx: RealmIdx, generation: Generation, cx: &mut Context<'_, Self>) {
        let meter = self.meter(realm_idx);
        let totals = match meter.totals(generation) {
            Some(totals) if meter.is_unsaved() => totals,
            // The stored totals could not be read, or nothing is left to save. `save_ended` counts this as a
            // failure only if the meter still has unsaved usage.
            _ => {
                self.save_ended(realm_idx, SaveOutcome::NotSaved, cx);
                return;
            }
        };

        let added = meter.unsubmitted();
        meter.submitted = meter.counted;
        meter.has_failed = false; // this commit retries any failed save, and `save_ended` notes if it fails too

        let batch = ControlBatch {
            writes: vec![records::put(TOTALS.to_vec(), &totals)],
            ..ControlBatch::default()
        };
        let request = Request::Commit(totals_partition(&self.accounts[realm_idx].id), generation, batch);
        cx.ask(request, move |tenants, answer, cx| {
            // After any other failure the save may have been written. `added` then stays submitted, or a handover to
            // another node could count it twice.
            if matches!(answer, Answer::Commit(Err(StoreError::NotCommitted))) {
                tenants.take_back(realm_idx, generation, added, cx);
            }
            let outcome = match answer {
                Answer::Commit(Ok(Outcome::Applied)) => SaveOutcome::Saved,
                _ => SaveOutcome::NotSaved,
            };
            tenants.save_ended(realm_idx, outcome, cx);
        });
    }

    /// Recovers `added`, the new usage in a commit of totals that the store has certainly not written. That is the fate
    /// of every commit that the store still has queued when this node stops serving the workspace. If this node still
    /// serves the workspace under `generation`, the usage counts as unsaved again. Otherwise it goes to the new owner.
    fn take_back(
        &mut self,
        realm_idx: RealmIdx,
        generation: Generation,
        added: Totals,
        cx: &mut Context<'_, Self>,
    ) {
        let account = &mut self.accounts[realm_idx];
        if cx.placement.owner(&account.id) == Owner::Here(generation) {
            account.meter.submitted = account.meter.submitted.combine(added, u64::saturating_sub);
        } else {
            let id = account.id.clone();
            self.send_to_owner(id, added, cx);
        }
    }

    fn save_ended(&mut self, realm_idx: RealmIdx, outcome: SaveOutcome, cx: &mut Context<'_, Self>) {
        self.saves.in_flight -= 1;

        if outcome == SaveOutcome::NotSaved {
            let meter = self.meter(realm_idx);
            if cx.draining {
                // Give up on this usage, so that a failing store does not keep the draining shard from ending.
                meter.submitted = meter.counted;
                meter.has_failed = false;
            } else {
                meter.has_failed = meter.counted != Totals::default();
            }
            if meter.is_unsaved() {
                self.saves.has_failed = true;
            }
        }

        self.continue_saves(cx);
    }
}
