//! Runs each realm's [operations](crate::weald::context::operation) one at a time, and makes their commits.

use super::parts::Routed;
use crate::core::{Answer, Cause, ConnId, Effects, PendingRequests, Request};
use crate::weald::connection::Waiting;
use crate::weald::context::Operation;
use crate::weald::context::env::Env;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::ids::RealmIdx;
use crate::weald::objects::collector::Collector;
use crate::weald::realm::Realm;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::footprint::Sizes;
use crate::weald::realm::loads::Loads;
use crate::weald::realm::tables::RealmTable;
use crate::weald::realm::tenant_policy::State;
use crate::weald::refusal::Refusal;
use crate::weald::{Pending, Waiter, Weald};
use bytes::Bytes;
use drover_storage::control::{ControlBatch, Outcome, Write};
use drover_storage::{Partition, StoreError};

impl<W> RealmTable<W> {
    fn set_busy(&mut self, realm_idx: RealmIdx, busy: bool) {
        if let Some(realm) = self.get_mut(realm_idx) {
            debug_assert_ne!(realm.busy, busy, "a realm has one operation in flight");
            realm.busy = busy;
        }
    }
}

impl Weald {
    /// Queues a connection's operation. The connection's next frame waits until the operation has been answered.
    pub(crate) fn begin_operation<P: Routed>(
        &mut self,
        conn: ConnId,
        realm_idx: RealmIdx,
        op: Box<dyn Operation<Part = P>>,
        fx: &mut dyn Effects,
    ) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.waiting = Waiting::Working;
        }
        self.enqueue(realm_idx, op, fx);
    }

    /// Queues an operation behind the realm's others.
    pub(crate) fn enqueue<P: Routed>(
        &mut self,
        realm_idx: RealmIdx,
        op: Box<dyn Operation<Part = P>>,
        fx: &mut dyn Effects,
    ) {
        let takes_operations = !matches!(self.realms.state(realm_idx), None | Some(State::Deleting));
        if !takes_operations || self.env.is_lease_overdue() {
            self.operation_failed(realm_idx, op.requester(), fx);
            return;
        }

        self.operations[realm_idx].push_back(Box::new(op));
        self.run_ops(realm_idx, fx);
    }

    /// Starts operations until one waits for the store.
    fn run_ops(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        while let Some(realm) = self.realms.get_mut(realm_idx)
            && !realm.busy
            && let Some(op) = self.operations[realm_idx].pop_front()
        {
            realm.is_charged = false;
            op.start(self, realm_idx, fx);
        }
    }

    /// Checks a commit against the workspace's limits, sends it to the store, and calls `answer` once it is durable. On
    /// failure, or at a limit, the requester is notified instead. `answer` may commit again, and no other operation
    /// runs between the two commits.
    pub(crate) fn commit(
        &mut self,
        realm_idx: RealmIdx,
        mut commit: Commit,
        fx: &mut dyn Effects,
        answer: impl FnOnce(&mut Self, &mut dyn Effects) + Send + 'static,
    ) {
        let requester = commit.requester;
        let on_conflict = commit.conflict;
        let main = Partition::main(self.realms[realm_idx].id.clone());
        let partition = commit.partition.clone().unwrap_or_else(|| main.clone());

        // A commit without a purpose is exempt from the workspace's limits.
        if let Some(purpose) = commit.purpose {
            // Once one of an operation's commits has added bytes within the limits, `charge` only counts the later
            // ones, so that the operation is not left half done. That needs no census.
            let is_operation_charged = self.realms.get(realm_idx).is_some_and(|realm| realm.is_charged);
            if !is_operation_charged && self.realms.needs_census(realm_idx) {
                // The limits need the total size of the realm's control records, so this function starts over once they
                // have been measured.
                self.realms.set_busy(realm_idx, true);
                self.after_census(realm_idx, fx, move |weald, is_counted, fx| {
                    weald.resume(realm_idx, requester, fx, |weald, fx| {
                        if is_counted {
                            weald.commit(realm_idx, commit, fx, answer);
                        } else {
                            weald.operation_failed(realm_idx, requester, fx);
                        }
                    });
                });
                return;
            }

            let sizes = Sizes::of(&partition, &commit.batch.writes);
            if let Err(refusal) = charge(self.realms.get_mut(realm_idx), &sizes, purpose, &self.env) {
                self.refuse_operation(requester, refusal, fx);
                return;
            }
        }

        if let Some(name) = commit.claim.take() {
            // The directory name is claimed first, and this function starts over once the realm owns it. The commit has
            // been counted against the limits above, so it is exempt from them the second time.
            let request = Request::Claim(main.clone(), vec![name]);
            let then = move |weald: &mut Self, claimed, fx: &mut dyn Effects| match (claimed, on_conflict) {
                (Answer::Claim(Ok(owners)), _) if owners.first() == Some(&main.realm) => {
                    weald.commit(realm_idx, commit.exempt(), fx, answer)
                }
                (Answer::Claim(Ok(_)), Some(refusal)) => weald.refuse_operation(requester, refusal, fx),
                _ => weald.operation_failed(realm_idx, requester, fx),
            };
            self.pending
                .await_answer(&mut self.realms, realm_idx, requester, request, fx, then);
            return;
        }

        let request = Request::Commit(partition, self.loads.generation(realm_idx), commit.batch);
        let then = move |weald: &mut Self, stored, fx: &mut dyn Effects| {
            match (stored, on_conflict, requester) {
                (Answer::Commit(Ok(Outcome::Applied)), ..) => answer(weald, fx),
                (Answer::Commit(Ok(Outcome::Refused)), Some(refusal), _) => {
                    weald.refuse_operation(requester, refusal, fx)
                }
                (Answer::Commit(Err(StoreError::NotCommitted)), ..) => {
                    weald.operation_failed(realm_idx, requester, fx)
                }
                // The outcome is unknown, or the store has refused a commit that expected no conflict. Memory and store
                // may now disagree, so the realm is dropped from memory. The order depends on the requester. The
                // collector is told after the drop, so that it finds the realm gone. A client is told before the drop,
                // because the drop closes its connection.
                (.., Requester::Collector(_)) => {
                    weald.drop_realm(realm_idx, fx);
                    weald.operation_failed(realm_idx, requester, fx);
                }
                _ => {
                    weald.operation_failed(realm_idx, requester, fx);
                    weald.drop_realm(realm_idx, fx);
                }
            }
        };
        self.pending
            .await_answer(&mut self.realms, realm_idx, requester, request, fx, then);
    }

    /// Sends `refusal` to the requester, if that is a client.
    fn refuse_operation(&mut self, requester: Requester, refusal: Refusal, fx: &mut dyn Effects) {
        if let Requester::Client(origin, _) = requester {
            self.send_response(origin, Err(refusal), fx);
        }
    }

    /// Reads records that an operation needs for its decision.
    pub(crate) fn read_records(
        &mut self,
        realm_idx: RealmIdx,
        origin: Origin,
        partition: &Partition,
        keys: Vec<Vec<u8>>,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Vec<Option<Bytes>>, &mut dyn Effects) + Send + 'static,
    ) {
        self.realms.set_busy(realm_idx, true);
        self.multi_get(partition, keys, fx, move |weald, values, fx| {
            weald.resume(realm_idx, origin.into(), fx, |weald, fx| match values {
                Ok(values) => then(weald, values, fx),
                Err(_) => weald.operation_failed(realm_idx, origin.into(), fx),
            });
        });
    }

    /// Continues the running operation, or fails it if its realm was dropped in the meantime.
    fn resume(
        &mut self,
        realm_idx: RealmIdx,
        requester: Requester,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, &mut dyn Effects),
    ) {
        if std::mem::take(&mut self.loads.io[realm_idx].is_committing) {
            // The realm was dropped from memory while this store request was in flight. Its next load was deferred
            // until the store's answer, and can start now.
            self.operation_failed(realm_idx, requester, fx);
            self.load_deferred(fx);
            return;
        }

        self.realms.set_busy(realm_idx, false);
        then(self, fx);
        self.run_ops(realm_idx, fx);
    }

    /// Notifies the requester that its operation failed. Its write may still have been committed.
    pub(crate) fn operation_failed(
        &mut self,
        realm_idx: RealmIdx,
        requester: Requester,
        fx: &mut dyn Effects,
    ) {
        match requester {
            Requester::Client(origin, code) => {
                let cause = if self.env.is_lease_overdue() {
                    Cause::NodeNotServing
                } else {
                    Cause::StoreUnavailable
                };
                self.send_response(origin, Err(Refusal::plain(code, cause)), fx)
            }
            Requester::Collector(step) => {
                let is_loaded = self.realms.get(realm_idx).is_some();
                let realm = is_loaded.then_some(realm_idx);
                self.run(fx, |collector: &mut Collector, cx| {
                    collector.sweep_uncommitted(realm, step, cx)
                });
            }
            Requester::Background => {}
        }
    }
}

/// Checks a commit of the running operation against the workspace's limits, and counts its bytes. Once one of the
/// operation's commits has added something, the later ones are not refused, so that it is not left half done.
fn charge(realm: Option<&mut Realm>, commit: &Sizes, purpose: Purpose, env: &Env) -> Result<(), Refusal> {
    let realm = realm.ok_or(Refusal::STORE_UNAVAILABLE)?;
    if !realm.is_charged {
        env.require_control_room(realm, commit, purpose)?;
        realm.is_charged = realm.footprint.growth(commit) > 0;
    }
    env.charge_ingress(realm, commit);
    Ok(())
}

impl PendingRequests<Pending> {
    /// Sends a store request for the running operation. The realm's other operations wait until it completes.
    pub(crate) fn await_answer(
        &mut self,
        realms: &mut RealmTable<Waiter>,
        realm_idx: RealmIdx,
        requester: Requester,
        request: Request,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Weald, Answer, &mut dyn Effects) + Send + 'static,
    ) {
        realms.set_busy(realm_idx, true);
        self.submit(realms, request, fx, move |weald, answer, fx| {
            weald.resume(realm_idx, requester, fx, |weald, fx| then(weald, answer, fx));
        });
    }

    /// Deletes unreferenced records in the background. A failure only wastes their space.
    pub(crate) fn discard(
        &mut self,
        realms: &mut RealmTable<Waiter>,
        loads: &Loads,
        realm_idx: RealmIdx,
        partition: Partition,
        writes: Vec<Write>,
        fx: &mut dyn Effects,
    ) {
        if loads.io[realm_idx].is_stopped {
            return;
        }

        let batch = ControlBatch {
            writes,
            ..ControlBatch::default()
        };
        let request = Request::Commit(partition, loads.generation(realm_idx), batch);
        self.submit(realms, request, fx, |_, answer, _| {
            if !matches!(answer, Answer::Commit(Ok(_))) {
                tracing::warn!("records that nobody needs any more could not be deleted from the store");
            }
        });
    }
}

/// A control operation in a realm's queue, with the type of its component erased so that all kinds share one queue.
pub(crate) trait Queued: Send {
    fn requester(&self) -> Requester;
    fn start(self: Box<Self>, weald: &mut Weald, realm_idx: RealmIdx, fx: &mut dyn Effects);
}

impl<P: Routed> Queued for Box<dyn Operation<Part = P>> {
    fn requester(&self) -> Requester {
        Operation::requester(&**self)
    }

    fn start(self: Box<Self>, weald: &mut Weald, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        weald.run_in(realm_idx, fx, |part: &mut P, realm, cx| {
            (*self).decide(part, realm, cx)
        });
    }
}
