//! The shards as a node of a cluster: they follow the membership's views, and stop serving when its lease lapses.
//! A relay on the embedded store has none of this.
//!
//! A *view* says which node owns each slot and whether this node takes clients. A shard passes it to its protocols as a
//! *placement*, and reports it *settled* once nothing is left of the realms that it had to stop. The lease is checked at
//! the start of every turn, against a clock that also runs while the machine is suspended. A *survey* asks all shards
//! which slots are in use.

use super::connection::Node;
use super::mailbox::ShardEvent;
use super::shared::Shared;
use super::turn::Turn;
use crate::clock;
use crate::driver::Driver;
use drover_engine::core::{Placement, RequestId, RpcError};
use drover_media::time::MonoTime;
use drover_storage::Generation;
use drover_storage::cluster::{Host, Map, NodeId, Owner, SLOTS, Slot, SlotSet, Survey, Tenure, View};
use std::any::Any;
use std::mem;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// What the cluster's membership and the links to other nodes post to a shard.
pub(crate) enum ClusterEvent {
    /// A new view of which node owns each slot. The shard may have to stop some of its realms as a result. It answers
    /// once they have stopped completely.
    View(Arc<View>, Arc<Answers>),
    /// The node's lease now lasts until this time on the boot clock; see [`Host::renew`]. Renewals and views (of which
    /// node owns each slot) pass through the same mailbox, and so stay in order. A renewed lease therefore never makes
    /// a shard serve by an outdated view.
    Renew(u64),
    /// Asks for the slots that are in use on this shard, for example because one of their realms has a connection.
    Survey(Arc<Answers>),
    /// Asks for the slots in which a realm on this shard has a voice or video call.
    Calls(Arc<Answers>),
    /// A message for the shard's forwarder, which carries connections and requests to other nodes.
    Forwarder(Box<dyn Any + Send>),
    /// A protocol has made an RPC, but this node has no links, so the RPC fails.
    Unreachable(RequestId),
}

type Done = Box<dyn FnOnce(SlotSet) + Send>;

/// Collects a set of slots from each shard, and passes their union to a callback.
pub(crate) struct Answers(Mutex<AnswersSoFar>);

struct AnswersSoFar {
    /// The number of shards that have yet to answer.
    missing: usize,
    slots: SlotSet,
    done: Option<Done>,
}

impl Answers {
    fn new(shards: usize, done: Done) -> Arc<Self> {
        Arc::new(Self(Mutex::new(AnswersSoFar {
            missing: shards,
            slots: SlotSet::default(),
            done: Some(done),
        })))
    }

    fn add(&self, slots: impl Iterator<Item = Slot>) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.slots.extend(slots);
        state.missing -= 1;

        if state.missing == 0
            && let Some(done) = state.done.take()
        {
            done(state.slots);
        }
    }
}

/// The [`Host`] of a relay. It does nothing once the relay is gone.
pub(crate) struct ShardsHost(pub(crate) Weak<Shared>);

fn post_to_all(shared: &Shared, event: impl Fn() -> ClusterEvent) {
    for mailbox in &shared.mailboxes {
        mailbox.post(ShardEvent::Cluster(event()));
    }
}

impl Host for ShardsHost {
    fn publish(&self, view: Arc<View>, settled: Box<dyn FnOnce() + Send>) {
        let Some(shared) = self.0.upgrade() else { return };
        let answers = Answers::new(shared.mailboxes.len(), Box::new(|_| settled()));
        post_to_all(&shared, || ClusterEvent::View(view.clone(), answers.clone()));
        if let Some(peers) = &shared.peers {
            peers.publish(view);
        }
    }

    fn renew(&self, until_boot_ms: u64) {
        if let Some(shared) = self.0.upgrade() {
            post_to_all(&shared, || ClusterEvent::Renew(until_boot_ms));
        }
    }

    fn survey(&self, done: Box<dyn FnOnce(Survey) + Send>) {
        let Some(shared) = self.0.upgrade() else { return };
        let connections = shared.connections();
        let done = Box::new(move |busy| done(Survey { busy, connections }));
        let answers = Answers::new(shared.mailboxes.len(), done);
        post_to_all(&shared, || ClusterEvent::Survey(answers.clone()));
    }

    fn reaches(&self, node: NodeId) -> bool {
        let peers = self.0.upgrade().and_then(|shared| shared.peers.clone());
        peers.is_some_and(|peers| peers.reaches(node))
    }

    fn realtime_slots(&self, done: Box<dyn FnOnce(SlotSet) + Send>) {
        let Some(shared) = self.0.upgrade() else { return };
        let answers = Answers::new(shared.mailboxes.len(), done);
        post_to_all(&shared, || ClusterEvent::Calls(answers.clone()));
    }
}

/// One shard's knowledge of the cluster.
pub(crate) struct ClusterState {
    view: Arc<View>,
    until_boot_ms: u64,
    /// When the node's lease runs out, on the monotonic clock. `None` if it has already run out.
    pub(crate) lapse_at: Option<MonoTime>,
    /// Set once the node has had a lease. Until then, new sockets wait in the listeners' backlog instead of being answered
    /// with errors.
    pub(crate) has_joined: bool,
    /// One entry for each view that this shard has yet to confirm to the cluster's membership. A view may make the
    /// shard stop some realms, and is confirmed only once they have stopped completely.
    unsettled: Vec<Arc<Answers>>,
}

impl ClusterState {
    /// The state of a node that has not joined its cluster yet: it has no lease, and no slot has an owner.
    pub(crate) fn new() -> Box<Self> {
        let free = Tenure {
            node: None,
            generation: Generation::FIRST,
        };
        let map = Map {
            version: 0,
            members: Vec::new(),
            slots: Box::new([free; SLOTS]),
        };
        let view = View {
            me: NodeId(0),
            map: Arc::new(map),
            stopped: SlotSet::default(),
            has_clients: true,
        };
        Box::new(Self {
            view: Arc::new(view),
            until_boot_ms: 0,
            lapse_at: None,
            has_joined: false,
            unsettled: Vec::new(),
        })
    }
}

impl<D: Driver> Turn<D> {
    /// Tells the protocols which node owns each slot, and whether this node's lease is valid.
    pub(crate) fn place(&mut self) {
        if let Some(cluster) = &self.cluster {
            let placement = Placement::new(cluster.view.clone(), cluster.lapse_at.is_none());
            self.shard.placed(self.io.now, &placement, &mut self.io);
        }
    }

    /// Compares the lease with the clock, and tells the protocols if the node has lapsed or recovered.
    #[inline]
    pub(crate) fn check_lease(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        let left_ms = cluster.until_boot_ms.saturating_sub(clock::boot_ms());
        let lapse_at = (left_ms > 0).then(|| self.io.now.mono.saturating_add(left_ms));
        let has_lease = lapse_at.is_some();
        let had_lease = mem::replace(&mut cluster.lapse_at, lapse_at).is_some();

        cluster.has_joined |= has_lease;
        if has_lease != had_lease {
            self.place();
        }
    }

    /// Whether this node owns `slot`, so that another node's request or forwarded connection for it may reach the
    /// protocols. `None` stands for a request to the node itself, which is always served.
    pub(crate) fn serves(&self, slot: Option<Slot>) -> bool {
        let Some(slot) = slot else { return true };
        let Some(cluster) = &self.cluster else {
            return false;
        };
        matches!(cluster.view.owner(slot), Owner::Here(_))
    }

    /// Handles a message from the cluster's membership, or about traffic with other nodes.
    pub(crate) fn cluster_event(&mut self, event: ClusterEvent) {
        match (event, &mut self.cluster) {
            (ClusterEvent::View(view, answers), Some(cluster)) => {
                let may_serve_clients = view.has_clients;
                self.io.refuses_clients = !may_serve_clients;
                cluster.view = view;
                cluster.unsettled.push(answers);
                self.place();

                if self.io.refuses_clients {
                    // `place` may have queued events and effects for the connections. Handle those while they are open.
                    self.run_deferred();
                    self.close_all_for_retry(|conn| conn.client_node == Node::This);
                }
            }
            (ClusterEvent::Renew(until_boot_ms), Some(cluster)) => {
                cluster.until_boot_ms = until_boot_ms;
                self.check_lease();
            }
            (ClusterEvent::View(..) | ClusterEvent::Renew(_), None) => {}
            (ClusterEvent::Survey(answers), _) => answers.add(self.shard.busy_slots().iter()),
            // The membership asks for the slots with voice or video calls so that it can avoid moving them.
            (ClusterEvent::Calls(answers), _) => {
                let slots_with_media_calls = self.shard.realtime_slots(self.io.now);
                answers.add(slots_with_media_calls.iter())
            }
            (ClusterEvent::Forwarder(message), _) => self.post_to_forwarder(message),
            // A request to another node could not be sent.
            (ClusterEvent::Unreachable(request_id), _) => {
                let failed = Err(RpcError::NotDelivered);
                self.shard
                    .on_rpc_reply(self.io.now, request_id, failed, &mut self.io);
            }
        }
    }

    /// Confirms to the cluster's membership that this shard has applied the views that it was sent. Called at the end
    /// of every turn, and does nothing while a realm that the shard must stop has not stopped completely.
    #[inline]
    pub(crate) fn report_settled(&mut self) {
        if let Some(cluster) = &mut self.cluster
            && !cluster.unsettled.is_empty()
            && self.shard.is_settled()
        {
            for answers in cluster.unsettled.drain(..) {
                answers.add(std::iter::empty());
            }
        }
    }
}
