//! Runs a *part* (one of Weald's components, such as `Control` or `Objects`) on its own state. Then carries out the
//! actions that it has listed in its `Context`, and passes its notices on to other parts.

use crate::core::{CloseReason, ConnId, Effects, RealmState};
use crate::weald::context::env::Env;
use crate::weald::context::{Context, Continuation, InRealm, Part, Step};
use crate::weald::control::Control;
use crate::weald::control::keys::TakenPackages;
use crate::weald::ids::RealmIdx;
use crate::weald::objects::blob::task;
use crate::weald::objects::blob::task::Objects;
use crate::weald::objects::collector;
use crate::weald::objects::collector::Collector;
use crate::weald::objects::collector::realm::continue_sweep;
use crate::weald::realm::Realm;
use crate::weald::realm::sweep::Sweep;
use crate::weald::realm::tables::RealmTable;
use crate::weald::tenant::Tenants;
use crate::weald::{Pending, Posted, Waiter, Weald, control, tenant};
use drover_media::Calls;
use drover_storage::blob::Output;

/// A component that [`Weald`] owns. The trait tells the router where its state is, and where its notices go.
pub(crate) trait Routed: Part {
    /// Borrows from `weald` all that is needed to run the component: the component itself, the state of other
    /// components that it reads, the realms and the [`Env`].
    fn split(weald: &mut Weald) -> (&mut Self, &Self::Reads, &mut RealmTable<Waiter>, &Env);

    /// Passes a notice on to whoever it concerns.
    fn pass_on(weald: &mut Weald, notice: Self::Notice, fx: &mut dyn Effects);
}

impl Weald {
    /// Calls `function` with the state of the component `P`, then carries out the actions that it has listed in its
    /// context.
    pub(crate) fn run<P: Routed>(
        &mut self,
        fx: &mut dyn Effects,
        function: impl FnOnce(&mut P, &mut Context<'_, P>),
    ) {
        let (part, reads, _, env) = P::split(self);
        let mut steps = Vec::new();
        function(part, &mut Context::new(env, reads, &mut steps));
        self.carry_out(steps, fx);
    }

    /// Like [`Self::run`], but `function` is also given a realm. It is not called if that realm is not in memory.
    pub(crate) fn run_in<P: Routed>(
        &mut self,
        realm_idx: RealmIdx,
        fx: &mut dyn Effects,
        function: impl FnOnce(&mut P, &mut Realm, &mut Context<'_, P>),
    ) {
        let (part, reads, realms, env) = P::split(self);
        let mut steps = Vec::new();
        if let Some(realm) = realms.get_mut(realm_idx) {
            function(part, realm, &mut Context::new(env, reads, &mut steps));
        }
        self.carry_out(steps, fx);
    }

    /// Carries out the actions that a component has listed in its context, in their order. Each is described at the
    /// method of `Context` that adds it. A continuation in `on_realm`, unlike one in `on_part`, is also given its
    /// realm, and is dropped if that has left memory.
    fn carry_out<P: Routed>(&mut self, steps: Vec<Step<P>>, fx: &mut dyn Effects) {
        for step in steps {
            match step {
                Step::Effect(effect) => effect(fx),
                Step::Tell(notice) => P::pass_on(self, notice, fx),
                // `Answer` and `Refuse` go to a connection of this shard. `Respond` goes to the origin of a request,
                // which may be on another shard or node.
                Step::Answer(conn, out) => self.answered(conn, out, fx),
                Step::Refuse(conn, refusal) => self.answered_refusal(conn, refusal, fx),
                Step::Respond(origin, response) => self.send_response(origin, response, fx),
                Step::Ask(request, then) => self.pending.submit(&mut self.realms, request, fx, on_part(then)),
                Step::ReadFor(realm, request, then) => {
                    let request_id = self.pending.issue(Pending::Then(Box::new(on_part(then))));
                    fx.read_for(&realm, request_id, request);
                }
                Step::MultiGet(partition, keys, then) => self.multi_get(&partition, keys, fx, on_part(then)),
                Step::CallNode(to, call, then) => self.pending.send_rpc(to, call, fx, on_part(then)),
                Step::Enqueue(realm_idx, op) => self.enqueue(realm_idx, op, fx),
                Step::Commit(realm_idx, commit, then) => {
                    self.commit(realm_idx, commit, fx, move |weald, fx| {
                        on_realm(realm_idx, then)(weald, (), fx)
                    })
                }
                Step::AwaitAnswer(realm_idx, requester, request, then) => {
                    let then = on_realm(realm_idx, then);
                    self.pending
                        .await_answer(&mut self.realms, realm_idx, requester, request, fx, then)
                }
                Step::ReadRecords(realm_idx, origin, partition, keys, then) => {
                    self.read_records(realm_idx, origin, &partition, keys, fx, on_realm(realm_idx, then))
                }
                // The steps before this one have been carried out, which is all that `then` waits for.
                Step::Afterwards(realm_idx, then) => on_realm(realm_idx, then)(self, (), fx),
                Step::Fail(realm_idx, requester) => self.operation_failed(realm_idx, requester, fx),
                // The writes delete records that are no longer needed. Nothing waits for their commit.
                Step::Discard(realm_idx, partition, writes) => {
                    self.pending
                        .discard(&mut self.realms, &self.loads, realm_idx, partition, writes, fx)
                }
            }
        }
    }
}

/// Wraps a callback that needs the state of the component `P` in one that takes [`Weald`], which is what the router
/// calls when a result arrives.
fn on_part<P: Routed, T>(then: Continuation<P, T>) -> impl FnOnce(&mut Weald, T, &mut dyn Effects) {
    move |weald, result, fx| weald.run(fx, |part, cx| then(part, result, cx))
}

/// Like [`on_part`], for a continuation that is also given its realm. It is not called if the realm has left memory.
fn on_realm<P: Routed, T>(
    realm_idx: RealmIdx,
    then: InRealm<P, T>,
) -> impl FnOnce(&mut Weald, T, &mut dyn Effects) {
    move |weald, result, fx| weald.run_in(realm_idx, fx, |part, realm, cx| then(part, realm, result, cx))
}

impl Routed for Control {
    fn split(weald: &mut Weald) -> (&mut Self, &(), &mut RealmTable<Waiter>, &Env) {
        (&mut weald.control, &(), &mut weald.realms, &weald.env)
    }

    fn pass_on(weald: &mut Weald, notice: control::Notice, fx: &mut dyn Effects) {
        use control::Notice;
        match notice {
            Notice::Evict(conn, origin) => weald.evict_after_response(conn, origin, fx),
            Notice::Packages(conn, out, taken) => weald.queue_bundles(conn, out, taken, fx),
            Notice::Unread(taken) => weald.put_back(taken, fx),
            Notice::CheckCode(realm, attempt, check) => weald.check_code(realm, attempt, check, fx),
        }
    }
}

impl Routed for Objects {
    fn split(weald: &mut Weald) -> (&mut Self, &(), &mut RealmTable<Waiter>, &Env) {
        (&mut weald.objects, &(), &mut weald.realms, &weald.env)
    }

    fn pass_on(weald: &mut Weald, notice: task::Notice, fx: &mut dyn Effects) {
        use task::Notice;
        match notice {
            Notice::Reserved(realm_idx, bytes) => {
                weald.tenants.meter(realm_idx).counted.url_bytes_in += bytes
            }
            Notice::Downloaded(realm_idx, bytes) => {
                weald.tenants.meter(realm_idx).counted.url_bytes_out += bytes
            }
            Notice::ReadAhead(conn, job) => weald.read_ahead_during_copy(conn, job, fx),
            Notice::JobDone(job) => fx.post(weald.env.shard, Posted::Blob(job, Output::Done).into()),
            Notice::Collected(counts) => weald.collector.tally(&counts),
            Notice::Swept(realm_idx) => {
                weald.run(fx, |_, cx| continue_sweep(realm_idx, Sweep::Blobs.next(), cx))
            }
        }
    }
}

impl Routed for Collector {
    fn split(weald: &mut Weald) -> (&mut Self, &TakenPackages, &mut RealmTable<Waiter>, &Env) {
        (
            &mut weald.collector,
            &weald.control.taken,
            &mut weald.realms,
            &weald.env,
        )
    }

    fn pass_on(weald: &mut Weald, notice: collector::Notice, fx: &mut dyn Effects) {
        use collector::Notice;
        match notice {
            Notice::Load(id) => {
                let state = weald
                    .realms
                    .find(&id)
                    .map(|realm_idx| &weald.realms[realm_idx].state);
                // A realm that is loaded only for this sweep is unloaded again after it.
                if matches!(state, None | Some(RealmState::Absent)) {
                    weald.collector.unload_after_sweep(&id);
                }
                weald.when_loaded(&id, Waiter::Sweep, fx);
            }
            Notice::Unload(id) => {
                if let Some(realm_idx) = weald.realms.find(&id) {
                    weald.unload_unused(realm_idx);
                }
            }
            Notice::SweepBlobs(realm_idx, object_store) => {
                let seeks_unrecorded_objects = weald.collector.lists_objects();
                weald.run_in(realm_idx, fx, |objects: &mut Objects, realm, cx| {
                    objects.collect(realm, object_store, seeks_unrecorded_objects, cx)
                });
            }
        }
    }
}

impl Routed for Tenants {
    fn split(weald: &mut Weald) -> (&mut Self, &Calls<ConnId>, &mut RealmTable<Waiter>, &Env) {
        (
            &mut weald.tenants,
            &weald.realtime.calls,
            &mut weald.realms,
            &weald.env,
        )
    }

    fn pass_on(weald: &mut Weald, notice: tenant::Notice, fx: &mut dyn Effects) {
        use tenant::Notice;
        match notice {
            // `Add` only gives the realm an index, `Load` also loads it, and `Used` loads it temporarily if need be.
            Notice::Add(id) => _ = weald.add_realm(&id),
            Notice::Load(id) => _ = weald.load_realm(&id, fx),
            Notice::LoadFor(id, request) => weald.load_for(&id, request, fx),
            Notice::Used(id, used) => weald.while_loaded(&id, Waiter::Used(used), fx),
            Notice::TenantPolicyChanged(realm_idx) => {
                if let Some(realm) = weald.realms.get_mut(realm_idx) {
                    realm.allowances.policy_changed();
                    for (conn, refusal) in weald.sessions.excess(realm, &weald.env) {
                        weald.fail(conn, refusal, CloseReason::Evicted, fx);
                    }
                }
            }
            Notice::Drop(realm_idx) => weald.drop_realm(realm_idx, fx),
            // A realm counts as visited if it was loaded only for an operator's request or to add usage totals.
            Notice::UnloadIfVisited(realm_idx) => weald.unload_if_visited(realm_idx, fx),
            // The last commit of a workspace's deletion has ended. Whatever its outcome, the state in memory may be out
            // of date. The workspace is known to be gone only if the commit `is_applied`.
            Notice::Freed {
                realm: realm_idx,
                is_applied,
            } => {
                weald.drop_realm(realm_idx, fx);
                weald.abandon_load(realm_idx, fx);
                let no_cached_summary = None;
                weald.tenants.set_unloaded(realm_idx, no_cached_summary);
                if is_applied {
                    weald.forget_removed(realm_idx);
                }
            }
        }
    }
}
