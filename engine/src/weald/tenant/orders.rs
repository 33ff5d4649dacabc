//! Carries out the operator's [`Order`]s on the workspace's shard. A workspace that is loaded only for an order is
//! unloaded again, and what it showed is kept for the next one.

use super::{Change, Notice, Order, Refused, Tenant, Tenants, removal};
use crate::core;
use crate::core::Answer;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::{Context, Operation, Reply};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::Realm;
use crate::weald::realm::terms::State;
use drover_storage::control::{ControlBatch, Outcome};
use drover_storage::{Generation, Partition};

type Answered = Reply<Result<Tenant, Refused>>;

/// An order and who waits for it.
pub(crate) struct Request {
    pub(crate) order: Order,
    pub(crate) reply: Answered,
}

impl Request {
    pub(crate) fn refuse(self, why: Refused) {
        (self.reply)(Err(why));
    }
}

impl Tenants {
    /// Takes an order for a workspace that is served here under `generation`.
    pub(crate) fn take_order(
        &mut self,
        realm_idx: RealmIdx,
        generation: Generation,
        request: Request,
        cx: &mut Context<'_, Self>,
    ) {
        self.read_totals(realm_idx, generation, cx, move |tenants, cx| {
            let account = &tenants.accounts[realm_idx];
            let is_served = cx.serving(&account.id) == Some(generation);
            let Some(totals) = account.meter.totals(generation).filter(|_| is_served) else {
                return cx.reply(request.reply, Err(Refused::Unavailable));
            };
            match tenants.unloaded(realm_idx, generation) {
                Some(tenant) if request.order == Order::Show && tenant.control_bytes.is_some() => cx.reply(
                    request.reply,
                    Ok(Tenant {
                        totals,
                        ..tenant.clone()
                    }),
                ),
                _ => cx.tell(Notice::Order(account.id.clone(), request)),
            }
        });
    }

    /// Carries out an order once the realm is loaded.
    pub(crate) fn serve_order(
        &mut self,
        realm: &Realm,
        Request { order, reply }: Request,
        cx: &mut Context<'_, Self>,
    ) {
        let is_deleting = realm.terms.state == State::Deleting;
        match order {
            Order::Change(_) if is_deleting => cx.reply(reply, Err(Refused::Deleting)),
            Order::Change(change) => cx.enqueue(realm.index, Changing { change, reply }),
            Order::Delete if !is_deleting => {
                let change = Change {
                    state: Some(State::Deleting),
                    limits: Vec::new(),
                };
                cx.enqueue(realm.index, Changing { change, reply });
            }
            Order::Free if is_deleting => self.free(realm, reply, cx),
            Order::Free => cx.reply(reply, Err(Refused::Unavailable)),
            Order::Show | Order::Delete => cx.reply(reply, self.tenant(realm, cx)),
        }
    }

    fn tenant(&mut self, realm: &Realm, cx: &Context<'_, Self>) -> Result<Tenant, Refused> {
        let meter = self.meter(realm.index);
        meter.count_calls(cx.reads, cx.now.mono_ms, None);
        Ok(Tenant {
            totals: meter.totals(realm.generation).ok_or(Refused::Unavailable)?,
            ..Tenant::of(realm, cx.directory.group_count(&realm.id), realm.generation)
        })
    }

    /// Makes a removal's last commit. Doing that here keeps it in order with a new workspace of the same name.
    fn free(&mut self, realm: &Realm, reply: Answered, cx: &mut Context<'_, Self>) {
        let (last_seen, batch) = (self.tenant(realm, cx), removal::last_batch(&realm.id));
        let request = core::Request::Commit(Partition::main(realm.id.clone()), realm.generation, batch);
        let realm = realm.index;
        cx.ask(request, move |_, answer, cx| {
            let is_applied = matches!(answer, Answer::Commit(Ok(Outcome::Applied)));
            cx.tell(Notice::Freed { realm, is_applied });
            cx.reply(
                reply,
                if is_applied {
                    last_seen
                } else {
                    Err(Refused::Unavailable)
                },
            );
        });
    }
}

/// A [`Change`] in the realm's queue.
struct Changing {
    change: Change,
    reply: Answered,
}

impl Operation for Changing {
    type Part = Tenants;

    fn requester(&self) -> Requester {
        Requester::Background
    }

    fn decide(self: Box<Self>, _: &mut Tenants, realm: &mut Realm, cx: &mut Context<'_, Tenants>) {
        let Self { change, reply } = *self;
        let mut terms = realm.terms;
        terms.state = change.state.unwrap_or(terms.state);
        let quota = terms.set_limits(&change.limits);
        let is_deleting = terms.state == State::Deleting;
        let mut batch = match is_deleting {
            true => removal::mark(&realm.id),
            false => ControlBatch::default(),
        };
        batch.writes.push(terms.record());
        batch.writes.extend(quota.clone());
        cx.commit(
            realm.index,
            Commit::new(Requester::Background, batch),
            move |_, realm, cx| {
                realm.terms = terms;
                realm.ledger.committed(quota.as_slice());
                cx.tell(Notice::TermsChanged(realm.index));
                cx.afterwards(realm.index, move |tenants, realm, cx| {
                    let tenant = tenants.tenant(realm, cx);
                    if is_deleting {
                        tenants.meter(realm.index).is_closed = true;
                        // It is loaded again, without its contents, once its last write has ended.
                        cx.tell(Notice::Drop(realm.index));
                    } else {
                        cx.tell(Notice::UnloadIfVisited(realm.index));
                    }
                    cx.reply(reply, tenant);
                });
            },
        );
    }
}
