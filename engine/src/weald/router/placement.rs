//! Follows the node's placement (docs/concepts/failover.md): stops the realms whose slot has gone, and serves nothing while the node
//! has lapsed. None of this runs on the embedded store.
//!
//! The *placement* says which slots this node owns, and under which generation. To *stop* a realm is to drop it from
//! memory, close its connections and fail what waits for it. The shard is *settled*, and a stopped realm may be loaded
//! again, once every store request that was outstanding at the stop, and may be one of its own, has been answered.

use crate::core::{Answer, Effects, LockReply, PipelineId, Placement, RealmState, RequestId};
use crate::weald::ids::workspace_name;
use crate::weald::tenant::Tenants;
use crate::weald::{Pending, Weald, log};
use drover_storage::cluster::{Owner, Slot, SlotSet};
use drover_storage::{RealmId, StoreError};

impl Weald {
    /// Adopts the new assignment of slots to nodes. Each realm that is no longer served here under the same ownership
    /// generation is stopped: it leaves memory, and its connections are closed.
    pub(crate) fn follow(&mut self, placement: &Placement, fx: &mut dyn Effects) {
        let before = std::mem::replace(&mut self.env.placement, placement.clone());
        self.log.store_queue.is_shared = placement.is_shared();

        // A slot is also lost if it is still served here, but under another generation.
        let mut lost = SlotSet::default();
        lost.extend(Slot::all().filter(|&slot| {
            let owner = before.owner_of(|| slot);
            matches!(owner, Owner::Here(_)) && owner != placement.owner_of(|| slot)
        }));
        if lost == SlotSet::default() {
            return;
        }

        let mut stopped = Vec::new();
        // `loads.io` has a row for every realm that this shard knows, whether or not it is being loaded.
        for (realm, io) in self.loads.io.iter_mut() {
            if io.slot.take_if(|slot| lost.contains(*slot)).is_some() {
                io.is_stopped = true;
                stopped.push(realm);
            }
        }

        self.drop_realms(&stopped, fx);
        // The refusals must be in the meters before `stop_meter` sets their usage aside for the next owners.
        self.tenants
            .count_refusals(self.env.refused.get_mut(), self.env.now.mono);
        for realm in stopped {
            // The next owner may change the founders, sealed invite and frozen groups that the directory has cached.
            let ownership_generation = self.loads.generation(realm);
            self.env
                .directory
                .forget_state(&self.realms[realm].id, ownership_generation);
            self.abandon_load(realm, fx);
            self.tenants.stop_meter(realm);
        }

        // A commit that is still in flight may add to a stopped realm's usage. That late usage goes to the new owner
        // once the shard is settled: either now, or in `request_ended`.
        self.await_outstanding(fx);
        if self.loads.unsettled.is_empty() {
            self.run(fx, Tenants::hand_over_late_totals);
        }
    }

    /// Notes that a request's answer has been handled.
    ///
    /// When this shard stops serving a realm, the realm may not be loaded again until all earlier requests have been
    /// answered. Otherwise an answer from its old generation could reach it. The last such answer ends that wait here.
    #[inline]
    pub(crate) fn request_ended(&mut self, request_id: RequestId, fx: &mut dyn Effects) {
        let unsettled = &mut self.loads.unsettled;
        if unsettled.is_empty() {
            return;
        }

        let was_awaited = unsettled.remove(&request_id);
        if was_awaited && unsettled.is_empty() {
            self.env.locks.settled();
            self.run(fx, Tenants::hand_over_late_totals);
            self.load_deferred(fx);
        }
    }

    /// Begins a [lock](crate::core::Rules::lock), which keeps a realm out of memory so that another thread
    /// can write to it. The realm is unloaded and its connections are closed, as if it had moved to another node.
    pub(crate) fn lock_realm(&mut self, id: RealmId, reply: LockReply, fx: &mut dyn Effects) {
        self.env.locks.add(id.clone(), reply);

        if let Some(realm_idx) = self.realms.find(&id) {
            self.drop_realm(realm_idx, fx);
            if matches!(self.realms[realm_idx].state, RealmState::Loading(_)) {
                self.abandon_load(realm_idx, fx);
            }

            let io = &mut self.loads.io[realm_idx];
            io.is_stopped = true;
            io.is_gone = false;
            self.tenants.set_unloaded(realm_idx, None);
            self.env.directory.set_founders(&id, None);
            self.env.directory.set_handoff(&id, None);
            self.env.directory.set_frozen_groups(&id, None);

            self.await_outstanding(fx);
        }

        if self.loads.unsettled.is_empty() {
            self.env.locks.settled();
        }
    }

    /// Ends a [lock](crate::core::Rules::lock), so that the realm may be loaded again. The lock's owner, such as an
    /// import, may have written to the realm, so what is cached about it is discarded.
    pub(crate) fn release_realm(&mut self, id: &RealmId, fx: &mut dyn Effects) {
        self.env.locks.remove(id);
        self.collector.tallies.forget_realm(id);

        // The figures that are cached for the operator's list of workspaces may now be out of date. They are used only
        // while `locks`, the number of locks that have ended, is unchanged, so raising it invalidates them.
        if workspace_name(&id.0).is_some() {
            let realm_idx = self.add_realm(id);
            self.loads.io[realm_idx].locks += 1;
        }

        if self
            .realms
            .find(id)
            .is_none_or(|realm_idx| self.realms.get(realm_idx).is_none())
        {
            // The list of frozen groups may have been read while the lock's owner was still writing, so the list is
            // forgotten. A realm that is in memory keeps its list up to date itself.
            self.env.directory.set_frozen_groups(id, None);
        }

        // A workspace without groups may still await its founder, who can be matched to it only while it is in memory.
        // So such a workspace is loaded now, as it is when the relay starts.
        if self.env.directory.has_realm(id) && self.env.directory.group_count(id) == 0 {
            self.load_realm(id, fx);
        }
    }

    /// Defers the next load of the stopped realms until the store has answered their requests. Not every request names
    /// its realm, so the loads wait for all requests that are outstanding now, except the batches of other realms.
    fn await_outstanding(&mut self, fx: &mut dyn Effects) {
        let requests = self.pending.iter();
        let requests = requests.filter(|(_, pending)| !matches!(pending, Pending::Rpc(_)));
        self.loads
            .unsettled
            .extend(requests.map(|(request_id, _)| request_id));

        let of_log = self
            .log
            .pending_requests
            .iter()
            .filter(|(_, pending)| match pending {
                log::Pending::Batch(PipelineId::Own(realm)) => self.loads.io[*realm].is_stopped,
                _ => true,
            });
        self.loads
            .unsettled
            .extend(of_log.map(|(request_id, _)| request_id));
        self.load_deferred(fx);
    }
}

/// Turns a store answer that would deliver content into a failure, for a node whose lease is overdue: another node may
/// own the realm by now, and may have removed the recipients. An append gets an unknown outcome, which unloads its
/// realm and closes its connections, so no subscriber misses a record unawares.
#[cold]
pub(crate) fn withhold(answer: Answer) -> Answer {
    match answer {
        Answer::Append(outcomes) => {
            let unknown = |outcome: Result<(), StoreError>| outcome.and(Err(StoreError::Unknown));
            Answer::Append(outcomes.into_iter().map(unknown).collect())
        }
        Answer::Read(_) => Answer::Read(Err(StoreError::NotCommitted)),
        Answer::Get(_) => Answer::Get(Err(StoreError::NotCommitted)),
        other => other,
    }
}
