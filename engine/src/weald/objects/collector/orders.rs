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

/// The leader that waits for the answer to a sweep order: this node or another.
pub(crate) enum Asker {
    ThisNode,
    Node(Caller),
}

struct Order {
    realm: RealmId,
    depth: Depth,
    /// Who waits for the answer. It is `None` after the leader was told [`Outcome::Running`], until it repeats the
    /// order.
    asker: Option<Asker>,
    /// If the order came from another node and is still unfinished at this monotonic time, it is answered with
    /// [`Outcome::Running`].
    answer_ms: u64,
}

/// The orders that a shard has received. An order is a request from the leader of a pass to sweep one workspace.
#[derive(Default)]
pub(super) struct Orders {
    /// The orders in the sequence of their arrival. The first one is running.
    queue: VecDeque<Order>,
    /// The generation under which the running order began.
    pub(super) generation: Option<Generation>,
    /// The counts of what was deleted by sweeps that ended while no leader was waiting for them. They are added to the
    /// answer to the next order.
    unreported: Collected,
}

impl Orders {
    /// The workspace that is being swept.
    pub(super) fn current(&self) -> Option<&RealmId> {
        self.queue.front().map(|order| &order.realm)
    }

    /// The earliest monotonic time at which an order from another node must be answered.
    pub(super) fn next_ms(&self) -> Option<u64> {
        let called = |order: &&Order| matches!(order.asker, Some(Asker::Node(_)));
        self.queue
            .iter()
            .filter(called)
            .map(|order| order.answer_ms)
            .min()
    }

    pub(super) fn answer_due_calls(&mut self, now_ms: u64, cx: &mut Context<'_, Collector>) {
        for order in self.queue.iter_mut().filter(|order| now_ms >= order.answer_ms) {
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
    /// Queues an order to sweep `realm`. A leader that was told that its sweep is still running sends the same order
    /// again. Such a repeat starts no new sweep, and `asker` is answered when the earlier one ends.
    pub(crate) fn take_order(
        &mut self,
        realm: RealmId,
        depth: Depth,
        asker: Asker,
        cx: &mut Context<'_, Self>,
    ) {
        let queue = &mut self.orders.queue;
        let answer_ms = cx.now.mono_ms + ANSWER_MS;

        let is_repeated =
            |order: &&mut Order| order.asker.is_none() && order.realm == realm && order.depth == depth;
        if let Some(order) = queue.iter_mut().find(is_repeated) {
            order.asker = Some(asker);
            order.answer_ms = answer_ms;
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
            answer_ms,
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
            self.open_share(depth, vec![realm], cx);
            collect_later(cx);
        }
    }

    /// Whether this node has served the running order's workspace ever since the order began, and is not draining.
    pub(super) fn is_order_served(&self, env: &Env) -> bool {
        let orders = &self.orders;
        let generation = orders.current().and_then(|realm| env.serving(realm));
        generation.is_some() && generation == orders.generation && !env.draining
    }

    pub(super) fn end_order(&mut self, sum: Collected, cx: &mut Context<'_, Self>) {
        let is_served = self.is_order_served(cx);
        let orders = &mut self.orders;
        let Some(order) = orders.queue.pop_front() else {
            return;
        };

        // The leader learns that the sweep is complete only if this node still serves the workspace and the leader is
        // waiting. Otherwise it may order another sweep, which would count the same things again. Only the counts of
        // deletions are kept then, because nothing is deleted twice.
        orders.unreported += if is_served && order.asker.is_some() {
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
                counts: std::mem::take(&mut orders.unreported),
            };
            answer(asker, order.realm, progress, cx);
        }
        self.begin_order(cx);
    }
}
