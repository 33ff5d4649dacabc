//! What a node does for a collector pass in a cluster. The node that leads the pass sends an *order* to sweep each
//! workspace to the node that owns it. A shard runs one order at a time.
//!
//! The leader sends the order, and gets back what was deleted. If another node's order takes long, it is answered as
//! still running, and the leader repeats it to keep waiting. An order for a workspace that is not served here throughout,
//! or that finds the queue full, is answered as missed.

use super::{Collector, Note, collect_later};
use crate::core::{Caller, codec};
use crate::weald::context::Context;
use crate::weald::context::env::Env;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::sweep::Depth;
use drover_media::time::MonoTime;
use drover_storage::{Generation, RealmId};
use minicbor::{Decode, Encode};
use std::collections::VecDeque;

/// When another node orders a workspace to be swept, it gets an answer after this long even if the sweep is still
/// running. The link between nodes would give up on the request after 20 s.
const ANSWER_MS: u64 = 10_000;
/// Orders that may wait on one shard.
const ORDERS_MAX: usize = 256;

#[derive(Clone, Copy, Encode, Decode)]
#[cbor(index_only)]
pub(super) enum Outcome {
    #[n(0)]
    Swept,
    /// The sweep is still running. The leader repeats the order, to wait for its end.
    #[n(1)]
    Running,
    /// The workspace is not served here, or stopped being served in mid-sweep.
    #[n(2)]
    Missed,
}

/// The answer to an order.
#[derive(Encode, Decode)]
pub(crate) struct Progress {
    #[n(0)]
    pub(super) outcome: Outcome,
    #[n(1)]
    pub(super) counts: Collected,
}

impl Progress {
    pub(super) fn of(outcome: Outcome) -> Self {
        let counts = Collected::default();
        Self { outcome, counts }
    }
}

/// The node that leads a collector pass, and waits for the result of a sweep that it has requested.
pub(crate) enum Asker {
    ThisNode,
    Node(Caller),
}

/// A request from the leader of a collector pass to sweep one workspace.
struct Order {
    realm: RealmId,
    depth: Depth,
    /// The leader of the pass, while it waits for an answer. The field is `None` from when the leader is told
    /// [`Outcome::Running`] until the leader repeats the order.
    asker: Option<Asker>,
    /// When a leader on another node is told [`Outcome::Running`], unless the sweep has ended by then. Monotonic time.
    answer_at: MonoTime,
}

/// The orders that a shard has received. An order is a request from the leader of a pass to sweep one workspace.
#[derive(Default)]
pub(super) struct Orders {
    /// The orders in the sequence of their arrival. The first one is running.
    queue: VecDeque<Order>,
    /// The cluster generation under which this node served the workspace when the current sweep began.
    pub(super) generation: Option<Generation>,
    /// The counts of what was deleted by sweeps that ended while the leader of their pass was not waiting for an
    /// answer. They are added to the result of the next sweep.
    unreported: Collected,
}

impl Orders {
    /// The workspace that is being swept.
    pub(super) fn current(&self) -> Option<&RealmId> {
        self.queue.front().map(|order| &order.realm)
    }

    /// The nearest deadline for answering another node that waits for a sweep, in monotonic time.
    pub(super) fn next_due(&self) -> Option<MonoTime> {
        let called = |order: &&Order| matches!(order.asker, Some(Asker::Node(_)));
        self.queue
            .iter()
            .filter(called)
            .map(|order| order.answer_at)
            .min()
    }

    pub(super) fn answer_due_calls(&mut self, now: MonoTime, cx: &mut Context<'_, Collector>) {
        for order in self.queue.iter_mut().filter(|order| now >= order.answer_at) {
            if let Some(asker) = order.asker.take_if(|asker| matches!(asker, Asker::Node(_))) {
                answer(asker, order.realm.clone(), Progress::of(Outcome::Running), cx);
            }
        }
    }
}

fn answer(asker: Asker, realm: RealmId, progress: Progress, cx: &mut Context<'_, Collector>) {
    match asker {
        Asker::ThisNode => cx.post(0, Note::Answer(realm, Box::new(progress))),
        Asker::Node(caller) => cx.effect(move |effects| effects.reply(caller, codec::encode(&progress))),
    }
}

impl Collector {
    /// Queues an order to sweep `realm` from `asker`, the leader of a collector pass. A leader that was told that the
    /// sweep is still running sends the same order again. Such a repeat starts no new sweep, and is answered when the
    /// earlier one ends.
    pub(crate) fn take_order(
        &mut self,
        realm: RealmId,
        depth: Depth,
        asker: Asker,
        cx: &mut Context<'_, Self>,
    ) {
        let queue = &mut self.orders.queue;
        let answer_at = cx.now.mono + ANSWER_MS;

        let is_repeated =
            |order: &&mut Order| order.asker.is_none() && order.realm == realm && order.depth == depth;
        if let Some(order) = queue.iter_mut().find(is_repeated) {
            order.asker = Some(asker);
            order.answer_at = answer_at;
            return;
        }

        if queue.len() >= ORDERS_MAX {
            answer(asker, realm, Progress::of(Outcome::Missed), cx);
            return;
        }
        queue.push_back(Order {
            realm,
            depth,
            asker: Some(asker),
            answer_at,
        });
        if queue.len() == 1 {
            self.begin_order(cx);
        }
    }

    fn begin_order(&mut self, cx: &mut Context<'_, Self>) {
        if let Some(Order { realm, depth, .. }) = self.orders.queue.front() {
            let realm = realm.clone();
            let depth = *depth;
            self.orders.generation = cx.serving(&realm);
            self.open_shard_pass(depth, vec![realm], cx);
            collect_later(cx);
        }
    }

    /// Whether this node has served the running order's workspace ever since the order began, and is not draining.
    pub(super) fn is_order_served(&self, env: &Env) -> bool {
        let orders = &self.orders;
        let generation = orders.current().and_then(|realm| env.serving(realm));
        generation.is_some() && generation == orders.generation && !env.draining
    }

    /// Ends the running order, and begins the next. If the leader is not waiting, the order is forgotten, so its repeat
    /// sweeps the workspace again.
    pub(super) fn end_order(&mut self, sum: Collected, cx: &mut Context<'_, Self>) {
        let is_served = self.is_order_served(cx);
        let orders = &mut self.orders;
        let Some(order) = orders.queue.pop_front() else {
            return;
        };

        // If this node has stopped serving the workspace, or the leader of the pass has yet to repeat its order after
        // `Outcome::Running`, the workspace may be swept again. That would count the same things twice. So in those
        // cases only the counts of deletions are kept, since nothing is deleted twice.
        let is_leader_waiting = order.asker.is_some();
        orders.unreported += if is_served && is_leader_waiting {
            sum
        } else {
            sum.deletions()
        };

        if let Some(asker) = order.asker {
            let progress = Progress {
                outcome: if is_served {
                    Outcome::Swept
                } else {
                    Outcome::Missed
                },
                // This may include counts from other workspaces, which is harmless since the leader only sums them.
                counts: std::mem::take(&mut orders.unreported),
            };
            answer(asker, order.realm, progress, cx);
        }
        self.begin_order(cx);
    }
}
