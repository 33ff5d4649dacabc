//! Carries out the operator's requests that need the workspace in memory. A workspace that is loaded only for a request
//! is unloaded again, and its [`Tenant`] is cached to answer the next request.

use super::first_invite::ReplaceInvite;
use super::operator::quota_record;
use super::request::{Answered, Request};
use super::{Change, Notice, Refused, Tenant, Tenants, deletion};
use crate::core;
use crate::core::{Answer, invariant};
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::{Context, Operation};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::Realm;
use crate::weald::realm::inspect::RealmReport;
use crate::weald::realm::ledger::Usage;
use crate::weald::realm::tenant_policy::State;
use drover_storage::control::{ControlBatch, Outcome};
use drover_storage::{Generation, Partition};

impl Tenants {
    /// Begins a request about a workspace that is served here under `generation`. It first reads the stored usage
    /// totals, which a [`Tenant`] includes. It then answers a `Show` from the cache, or has the workspace loaded.
    pub(crate) fn take_request(
        &mut self,
        realm_idx: RealmIdx,
        generation: Generation,
        request: Request,
        cx: &mut Context<'_, Self>,
    ) {
        self.read_totals(realm_idx, generation, cx, move |tenants, cx| {
            let account = &tenants.accounts[realm_idx];
            let is_served = cx.serving(&account.id) == Some(generation);
            let totals = match account.meter.totals(generation) {
                Some(totals) if is_served => totals,
                _ => {
                    // Like any reply, the refusal calls the operator's callback, which has to happen in an effect.
                    cx.effect(|_| request.refuse(Refused::Unavailable));
                    return;
                }
            };

            match (request, tenants.unloaded(realm_idx, generation)) {
                // A cached copy may lack the size of the control records, which is measured only after a load.
                (Request::Show(reply), Some(tenant)) if tenant.control_bytes.is_some() => {
                    let tenant = Tenant {
                        totals,
                        ..tenant.clone()
                    };
                    cx.reply(reply, Ok(tenant));
                }
                (request, _) => cx.tell(Notice::LoadFor(account.id.clone(), request)),
            }
        });
    }

    /// Carries out a request once the realm is loaded.
    pub(crate) fn serve(&mut self, realm: &Realm, request: Request, cx: &mut Context<'_, Self>) {
        let is_deleting = realm.tenant_policy.state == State::Deleting;
        match request {
            Request::Change(_, reply) if is_deleting => cx.reply(reply, Err(Refused::Deleting)),
            Request::Change(change, reply) => cx.enqueue(realm.index, ChangeTenantPolicy { change, reply }),
            Request::ReplaceInvite(_, reply) if is_deleting => cx.reply(reply, Err(Refused::Deleting)),
            Request::ReplaceInvite(minted, reply) => cx.enqueue(realm.index, ReplaceInvite { minted, reply }),
            Request::SetQuota(limit, reply) => cx.enqueue(realm.index, SetQuota { limit, reply }),
            Request::Delete(reply) if !is_deleting => {
                let change = Change {
                    state: Some(State::Deleting),
                    limits: Vec::new(),
                };
                cx.enqueue(realm.index, ChangeTenantPolicy { change, reply });
            }
            Request::Free(reply) if is_deleting => self.free(realm, reply, cx),
            Request::Free(reply) => cx.reply(reply, Err(Refused::Unavailable)),
            Request::Show(reply) | Request::Delete(reply) => cx.reply(reply, self.tenant(realm, cx)),
            Request::Report(reply) => {
                let groups = cx.directory.group_count(&realm.id);
                cx.reply(reply, Ok(RealmReport::of(realm, groups)));
            }
            Request::Create(..) | Request::Log(_) => invariant::violated("a needless load for a request"),
        }
    }

    fn tenant(&mut self, realm: &Realm, cx: &Context<'_, Self>) -> Result<Tenant, Refused> {
        let meter = self.meter(realm.index);
        meter.count_calls(cx.reads, cx.now.mono);
        Ok(Tenant {
            totals: meter.totals(realm.generation).ok_or(Refused::Unavailable)?,
            ..Tenant::of(realm, cx.directory.group_count(&realm.id), realm.generation)
        })
    }

    /// Makes the last commit of a workspace's deletion, which frees its name. Unlike the removal's other commits, this
    /// one is made by the shard, so that it is ordered with the creation of a new workspace of the same name.
    fn free(&mut self, realm: &Realm, reply: Answered<Tenant>, cx: &mut Context<'_, Self>) {
        let last_seen = self.tenant(realm, cx);
        let batch = deletion::last_batch(&realm.id);
        let request = core::Request::Commit(Partition::main(realm.id.clone()), realm.generation, batch);

        let realm = realm.index;
        cx.ask(request, move |_, answer, cx| {
            let is_applied = matches!(answer, Answer::Commit(Ok(Outcome::Applied)));
            cx.tell(Notice::Freed { realm, is_applied });
            if is_applied {
                cx.reply(reply, last_seen);
            } else {
                cx.reply(reply, Err(Refused::Unavailable));
            }
        });
    }
}

/// The operation that applies the operator's [`Change`] of state or limits, in the realm's queue.
struct ChangeTenantPolicy {
    change: Change,
    reply: Answered<Tenant>,
}

impl Operation for ChangeTenantPolicy {
    type Part = Tenants;

    fn requester(&self) -> Requester {
        Requester::Background
    }

    fn decide(self: Box<Self>, _: &mut Tenants, realm: &mut Realm, cx: &mut Context<'_, Tenants>) {
        let Self { change, reply } = *self;
        let mut tenant_policy = realm.tenant_policy;
        tenant_policy.state = change.state.unwrap_or(tenant_policy.state);
        // The media limit is not part of the policy. It is the ledger's quota record, which takes a write of its own.
        let quota_write = tenant_policy.set_limits(&change.limits);

        let is_deleting = tenant_policy.state == State::Deleting;
        let mut batch = if is_deleting {
            deletion::mark(&realm.id)
        } else {
            ControlBatch::default()
        };
        batch.writes.push(tenant_policy.record());
        batch.writes.extend(quota_write.clone());

        // If the commit fails, `reply` is dropped without a call, which is how the operator learns of the failure.
        cx.commit(
            realm.index,
            Commit::new(Requester::Background, batch),
            move |_, realm, cx| {
                realm.tenant_policy = tenant_policy;
                realm.ledger.committed(quota_write.as_slice());
                cx.tell(Notice::TenantPolicyChanged(realm.index));
                // The answer must show the change in force, so it waits until that notice has closed the connections
                // that the new policy does not allow.
                cx.afterwards(realm.index, move |tenants, realm, cx| {
                    let tenant = tenants.tenant(realm, cx);
                    if is_deleting {
                        // The removal needs the shard to stop writing, so no more usage is saved and the realm is
                        // dropped. A later request loads it again only once its last write has ended, and that load
                        // skips the records that are being deleted.
                        tenants.meter(realm.index).is_closed = true;
                        cx.tell(Notice::Drop(realm.index));
                    } else {
                        // Unload the realm if it was loaded for this request, and not for a client.
                        cx.tell(Notice::UnloadIfVisited(realm.index));
                    }
                    cx.reply(reply, tenant);
                });
            },
        );
    }
}

/// The operation that sets a workspace's media quota. It runs in the realm's queue of control operations.
struct SetQuota {
    limit: Option<u64>,
    reply: Answered<Usage>,
}

impl Operation for SetQuota {
    type Part = Tenants;

    fn requester(&self) -> Requester {
        Requester::Background
    }

    fn decide(self: Box<Self>, _: &mut Tenants, realm: &mut Realm, cx: &mut Context<'_, Tenants>) {
        let record = quota_record(self.limit);
        let reply = self.reply;
        cx.commit(
            realm.index,
            Commit::writes(Requester::Background, vec![record.clone()]),
            move |_, realm, cx| {
                realm.ledger.committed(&[record]);
                cx.reply(reply, Ok(realm.ledger.usage));
            },
        );
    }
}
