//! The loop by which a node maintains the cluster's map: joining, fencing silent nodes, assigning free slots, handing
//! slots over and leaving.
//!
//! Each round reads the map and the node rows, and derives at most one change from what it read. A change that fails or
//! has an unknown outcome is therefore not remembered: the next round sees whether it is still needed.

use super::beats::Beats;
use super::detector::Detector;
use super::map::StoredMap;
use super::report::Report;
use super::rows::{Row, Rows};
use super::standing::Standing;
use super::{Node, Request, placement, rows, version};
use crate::scylla::connection::statements::VERSION;
use crate::scylla::connection::{Query, RETRY_EVERY};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::tables::{home, origin};
use drover_storage::StoreError;
use drover_storage::cluster::{MEMBERS_MAX, Member, NodeId, SLOTS, Slot, SlotSet, View};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The longest time between two rounds. It bounds how late a silent node or a new map is noticed, also with a long lease.
const ROUND_EVERY_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two rounds, however often peers ask for one.
const ROUND_EVERY_MIN: Duration = Duration::from_millis(10);
/// How fast slots with connections move during an operator's `drain` or `balance`: all slots move within 4 s.
const ON_REQUEST: Moves = Moves {
    slots: 64,
    every_ms: 250,
};
/// How fast slots with connections move without an operator's `drain` or `balance`: a quarter of all slots in 64 s.
const UNASKED: Moves = Moves {
    slots: 4,
    every_ms: 1000,
};
/// How fast slots move from a node that is cut off from the other members, or is read-only while another is writable.
/// All move at once, because the other nodes' clients get errors from those slots until they have moved.
const AT_ONCE: Moves = Moves {
    slots: SLOTS,
    every_ms: 0,
};
/// A node that is told to drain keeps accepting clients for half a lease, but at least for this long. It reports
/// meanwhile that it is not ready, so a load balancer that checks every second sees two failed checks before clients
/// are refused.
const DRAIN_NOTICE_MIN_MS: u64 = 3_000;
/// A node closes its client connections once it has been without a valid lease for this long.
const LAPSE_MAX_MS: u64 = 60_000;

/// How fast busy slots (those with connections) move: at most `slots` of them every `every_ms`. The clients of all
/// slots in one step reconnect at once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Moves {
    slots: usize,
    every_ms: u64,
}

/// Why a round of reading and changing the cluster's map ended early.
pub(super) enum Stop {
    /// A request failed. The next round may succeed.
    Failed(StoreError),
    /// This membership has been fenced.
    Fenced,
    /// The node cannot join.
    Refused(ConnectError),
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// The loop that maintains the cluster's map under one node id. Each *round* reads the map and the nodes' rows, and
/// makes at most one change.
pub(super) struct Steering<'a> {
    node: &'a Node,
    beats: &'a Beats<'a>,
    me: NodeId,
    /// The map that this node adopted last. If it lists this node, the node's write timestamps are above the map's
    /// `floor`, and so above those of all former owners.
    map: StoredMap,
    rows: Rows,
    detector: Detector,
    standing: Standing,
    /// This node's slots that it has stopped serving in order to hand them over. They are not served again until the
    /// map gives them a new generation.
    stopped: Vec<Slot>,
    /// The earliest time at which this node may give away more busy slots, which are those with connections.
    next_busy_ms: u64,
    /// The time by which load balancers should have seen that this node is draining. The node keeps accepting clients
    /// until then, unless its process is exiting. `None` if the node is not draining.
    accept_clients_until_ms: Option<u64>,
}

impl<'a> Steering<'a> {
    pub(super) fn new(node: &'a Node, beats: &'a Beats<'a>) -> Self {
        Self {
            node,
            beats,
            me: beats.id,
            map: StoredMap::initial(0),
            rows: Rows::default(),
            detector: Detector::default(),
            standing: Standing::default(),
            stopped: Vec::new(),
            next_busy_ms: 0,
            accept_clients_until_ms: None,
        }
    }

    /// Runs rounds until the node is fenced, or is refused as a member. A node that has never joined also gives up if
    /// all rounds fail for the length of one lease.
    pub(super) async fn run(&mut self) -> Stop {
        let mut worked_ms = self.now_ms();
        loop {
            let round = self.round().await;
            let pause = match round {
                Ok(has_more) => {
                    worked_ms = self.now_ms();
                    if has_more { Duration::ZERO } else { self.pause() }
                }
                Err(Stop::Failed(_)) if self.node.may_retry(worked_ms) => RETRY_EVERY,
                Err(stop) => return stop,
            };

            self.publish();
            sleep(ROUND_EVERY_MIN).await;
            let asked = self.node.cql.lease.read_now.notified();
            let _ = timeout(pause.saturating_sub(ROUND_EVERY_MIN), asked).await;
        }
    }

    /// Reads the map and each member's row, and then either fences silent members or writes the map at most once.
    /// Returns whether the next round should follow at once.
    async fn round(&mut self) -> Result<bool, Stop> {
        let map = self.read().await?;
        if self.rows.unfenced(self.me).is_none() {
            return Err(Stop::Fenced);
        }

        // Another node's silence counts only while this node's own beats succeed.
        let own_beats = self.beats.streak();
        let interval_ms = self.interval().as_millis() as u64;
        let read_ms = self.now_ms();
        self.detector.observe(&self.rows, own_beats, read_ms, interval_ms);
        self.follow(map).await?;
        let are_rows_outdated = self.fence(read_ms).await?;
        if are_rows_outdated {
            return Ok(true);
        }

        let mut next = self.without_fenced();
        let must_wait_to_join = !self.map.has(self.me) && !self.join(&mut next).await?;
        if must_wait_to_join {
            return Ok(false);
        }

        // If no other member can take slots, a stopping node keeps its own, and `has_drained` decides when it is done.
        let is_stopping = self.node.request() >= Request::Drain;
        if is_stopping && next.takers().any(|id| id != self.me) {
            next.draining.insert(self.me);
        }

        // This node's weight in `next` becomes 0 if it is cut off, or is read-only while another member is writable.
        let is_suspect = |id| self.detector.is_suspect(id, read_ms);
        self.standing
            .assess(self.node, self.me, &mut next, &self.rows, is_suspect);
        self.report_changes();
        self.assign_free_slots(&mut next);

        // `hand_over` chooses slots and receivers from the adopted map, so any other change has to be written first.
        let is_unchanged = next == self.map.successor();
        let has_nothing_to_write = is_unchanged && !self.hand_over(&mut next).await?;
        if has_nothing_to_write {
            if is_stopping && self.has_drained() {
                self.node.progress.send_modify(|it| it.has_drained = true);
            }
            return Ok(false);
        }

        let is_written = self.write(&next).await?;
        if is_written {
            self.follow(next).await?;
        }
        Ok(true)
    }

    /// Whether a node that is stopping has nothing left to wait for.
    fn has_drained(&self) -> bool {
        if self.map.draining.contains(&self.me) {
            return self.surplus() == 0;
        }

        // This node is stopping but is not marked as draining, because no other member can take its slots. That happens
        // to one node when all stop at once. It must then stop last, because the draining members hand it their slots
        // together with the workspaces' unsaved traffic totals.
        let now_ms = self.now_ms();
        self.map.draining.iter().all(|id| {
            let row = self.rows.unfenced(*id);
            row.is_none_or(|row| row.drained) || self.detector.is_suspect(*id, now_ms)
        })
    }

    /// Reads the map, and then the rows of its members and of this node into `self.rows`. Returns the map without
    /// adopting it.
    async fn read(&mut self) -> Result<StoredMap> {
        let node = self.node;
        let me = self.me;
        let map = node.bounded(rows::read_map(&node.cql, Some(&self.map))).await?;
        // Every write that raises the keyspace's schema version also changes the map's version. So the schema version
        // needs to be read again only when the map has changed.
        if map.version() != self.map.version() {
            node.bounded(version::refresh_version(&node.cql)).await?;
        }

        let ids = map.ids().filter(|id| *id != me).chain([me]).collect();
        self.rows = node.bounded(rows::read_rows(&node.cql, ids)).await?;
        Ok(map)
    }

    /// Makes `map` the current one, and has the shards follow it if this node is a member.
    async fn follow(&mut self, map: StoredMap) -> Result<()> {
        if !map.has(self.me) {
            self.map = map;
            return Ok(());
        }

        // Raise this node's write timestamps before it serves any slot of the map, so that its writes win over those of
        // former owners.
        self.beats.rise_above(map.floor).await?;
        let old = std::mem::replace(&mut self.map, map);
        // A slot's handover is complete once its assignment (its owner and generation) has changed.
        self.stopped
            .retain(|slot| self.map.assignment(*slot) == old.assignment(*slot));
        self.node.metrics.count_moves(&old, &self.map, self.me);

        self.publish();
        if !old.has(self.me) {
            self.beats.begin_serving();
            tracing::info!(node = %self.me, members = self.map.ids().count(), "joined the cluster");
        }

        let is_draining = self.map.draining.contains(&self.me);
        // A node that begins to drain accepts clients until load balancers have had time to see that it is not ready.
        let notice_end_ms = self.now_ms() + DRAIN_NOTICE_MIN_MS.max(self.node.options.lease_ms() / 2);
        self.accept_clients_until_ms =
            is_draining.then(|| self.accept_clients_until_ms.unwrap_or(notice_end_ms));
        self.node.progress.send_modify(|it| {
            it.has_joined = true;
            it.is_draining = is_draining;
            if self.map.version() != old.version() && placement::is_even(&self.map) {
                it.even_version = Some(self.map.version());
            }
        });
        Ok(())
    }

    /// Asks for an early renewal of this node's row if the row is out of date about the node's links, or about whether
    /// it is cut off from the other members. They then learn of the change sooner.
    fn report_changes(&self) {
        let stored = self
            .rows
            .unfenced(self.me)
            .and_then(|row| Report::decode(&row.settings));
        let is_cut_off = self.standing.is_cut_off;
        if stored.is_some_and(|it| it.links != self.node.links(self.me) || it.is_cut_off != is_cut_off) {
            self.node.cql.lease.beat_now.notify_one();
        }
    }

    /// Fences the members whose lease had run out at `read_ms`. If this node is about to join, it also fences the
    /// earlier process that used the same data folder, without waiting for that process's lease. Returns whether the
    /// rows must be read again.
    async fn fence(&self, read_ms: u64) -> Result<bool> {
        let is_joining = !self.map.has(self.me) && self.node.host.get().is_some();
        let mut has_tried = false;
        for (id, row) in &self.rows.0 {
            let is_due = self.detector.deadline_ms(*id).is_some_and(|due| due <= read_ms);
            if *id != self.me && !row.fenced && (is_due || (is_joining && self.is_predecessor(row))) {
                has_tried = true;
                let fence = Query::FenceNode.with((id.0 as i64, row.stored_beat()));
                if self.node.write(fence).await? {
                    self.node.metrics.fences.add(1);
                    tracing::warn!(node = %id, "fenced a node that has stopped renewing its lease");
                }
            }
        }
        Ok(has_tried)
    }

    /// Whether the row is that of a process whose data folder this process now holds, and which has therefore ended.
    fn is_predecessor(&self, row: &Row) -> bool {
        row.identity.is_some() && row.identity == self.node.cql.options.identity
    }

    /// The next map, without the fenced members.
    fn without_fenced(&self) -> StoredMap {
        let mut next = self.map.successor();
        for id in self.map.ids().filter(|id| self.rows.unfenced(*id).is_none()) {
            next.remove(id, self.rows.ceiling(id, &self.map, self.node.cql.time.wall_us()));
        }
        next
    }

    /// Assigns the free slots. It prefers members that the others reach, then members that are not about to be fenced,
    /// and finally uses any member that takes slots. It also ends a balance once every member has its share.
    fn assign_free_slots(&self, next: &mut StoredMap) {
        let now_ms = self.now_ms();
        placement::spread(next, |id| self.standing.is_reached(id));
        placement::spread(next, |id| !self.detector.is_suspect(id, now_ms));
        placement::spread(next, |_| true);
        next.is_balancing = next.is_balancing && !placement::is_even(next);
    }

    /// Adds this node to `next`, and returns true. Returns false if it has to wait, either for [`Node::join`] to be
    /// called or for the lease of a conflicting member to run out. The map's write is conditional on its version, so
    /// nobody can join or import between these checks and that write.
    async fn join(&self, next: &mut StoredMap) -> Result<bool, Stop> {
        let node = self.node;
        let others = self
            .rows
            .0
            .iter()
            .filter(|(id, row)| next.has(**id) && !self.is_predecessor(row));
        let others: Vec<_> = others.collect();

        // A member whose address or settings conflict with this node's makes the join fail only if it has been seen to
        // renew its row. A silent one may be fenced soon, so this node waits.
        let mut must_wait = false;
        for (id, row) in &others {
            match self.conflict(**id, row) {
                Some(error) if self.detector.is_running(**id) => return Err(Stop::Refused(error)),
                conflict => must_wait |= conflict.is_some(),
            }
        }
        let is_full = others.len() >= MEMBERS_MAX;
        if is_full && others.iter().all(|(id, _)| self.detector.is_running(**id)) {
            let full = format!("the cluster is full: it has {MEMBERS_MAX} nodes");
            return Err(Stop::Refused(ConnectError::Unavailable(full)));
        }
        if must_wait || is_full {
            return Ok(false);
        }

        // The keyspace may have been moved, upgraded or imported into since this process opened it.
        self.check_keyspace_unchanged().await?;
        // The node cannot join until the program has supplied the `Host`, the interface to the shards, through
        // `Node::join`. Only then does `fence` deal with the earlier process that used this node's data folder. If the
        // `Host` arrived after `fence` ran in this round, that process is still a member, and the next round fences it.
        let is_predecessor_a_member = others.len() < next.ids().count();
        if node.host.get().is_none() || is_predecessor_a_member {
            return Ok(false);
        }

        next.add(Member {
            id: self.me,
            address: node.options.address,
            weight: node.options.weight,
        });
        if node.progress.borrow().is_draining {
            next.draining.insert(self.me);
        }
        Ok(true)
    }

    /// Why this node cannot run beside a member.
    fn conflict(&self, id: NodeId, row: &Row) -> Option<ConnectError> {
        let options = &self.node.options;
        let member = self.map.map.members.iter().find(|member| member.id == id)?;
        let (Some(ours), Some(theirs)) = (options.address, member.address) else {
            return Some(ConnectError::InUse);
        };

        let policy = self.node.policy.load();
        let laxer = Report::decode(&row.settings).and_then(|report| policy.laxer_than(&report));
        let reason = match (options.difference(id, &row.settings), laxer) {
            (Some(name), _) => {
                let advice = options.advice.iter().find(|(setting, _)| *setting == name);
                let advice = advice.map_or(String::new(), |(_, advice)| format!(": {advice}"));
                format!("{name} differs from that of the running node {id} at {theirs}{advice}")
            }
            (None, Some(name)) => format!(
                "{name} allows what the running node {id} at {theirs} refuses: use that node's value, or stop all nodes to relax it"
            ),
            (None, None) if ours == theirs => {
                format!("the running node {id} advertises {ours} too: set DROVER_NODE_ADVERTISE")
            }
            (None, None) => return None,
        };
        Some(ConnectError::Unusable(reason))
    }

    /// Refuses to join if, since this process opened the keyspace, the keyspace has got another home (the replicas that
    /// decide conditional writes), a schema version that this release does not know, or imported data.
    async fn check_keyspace_unchanged(&self) -> Result<(), Stop> {
        let node = self.node;
        let cql = &node.cql;
        if let Some(refusal) = node.bounded(home::foreign_home(cql)).await? {
            return Err(Stop::Refused(refusal));
        }

        let version = node.bounded(version::stored_version(cql)).await?;
        let origin = node.bounded(origin::load(cql)).await?;
        node.progress
            .send_modify(|it| it.origin = it.origin.or(Some(origin)));

        let is_known = (VERSION..=cql.options.newest_version()).contains(&version);
        if !is_known || node.progress.borrow().origin != Some(origin) {
            let changed = "the keyspace was upgraded or imported into meanwhile: start again";
            return Err(Stop::Refused(ConnectError::Unavailable(changed.into())));
        }
        cql.version.fetch_max(version, Relaxed);
        Ok(())
    }

    /// The members that this node may hand slots to: normally those that both it and the other members have links to.
    ///
    /// If this node is cut off, it needs no link of its own to a receiver. If it must get rid of its slots, because it
    /// is read-only or draining, it falls back to members that the others do not reach yet, such as one that has just
    /// joined.
    fn receivers(&self) -> Vec<NodeId> {
        let standing = &self.standing;
        let now_ms = self.now_ms();
        let takers = |is_fit: &dyn Fn(NodeId) -> bool| {
            let others = self.map.takers().filter(|id| *id != self.me);
            Vec::from_iter(others.filter(|id| !self.detector.is_suspect(*id, now_ms) && is_fit(*id)))
        };

        let reached =
            takers(&|id| standing.is_reached(id) && (standing.is_cut_off || self.node.has_link(id)));
        if !reached.is_empty() {
            reached
        } else if standing.yields_to_writers {
            takers(&|_| true)
        } else if self.map.draining.contains(&self.me) {
            takers(&|id| self.node.has_link(id))
        } else {
            Vec::new()
        }
    }

    /// How many slots this node should give away.
    fn surplus(&self) -> usize {
        let receivers = self.receivers();
        placement::surplus(&self.map, self.me, |id| receivers.contains(&id))
    }

    /// How fast this node may now give away busy slots, which are those with connections. `None` if it may give away
    /// none of them at present.
    fn pace(&self) -> Option<Moves> {
        let now_ms = self.now_ms();
        if self.standing.stands_back() {
            Some(AT_ONCE)
        } else if now_ms < self.next_busy_ms {
            None
        } else if self.map.is_balancing || self.map.draining.contains(&self.me) {
            Some(ON_REQUEST)
        } else {
            self.standing.is_steady(now_ms).then_some(UNASKED)
        }
    }

    /// Chooses at most `count` of this node's slots to give away now. Returns `None` if the shards have ended.
    async fn choose(&mut self, count: usize) -> Option<Vec<Slot>> {
        let busy = self.node.survey().await?.busy;
        let pace = self.pace();
        // A slot in which clients have a voice or video call is spared unless the move is urgent. The other paces are
        // those of a drain, a balance, or a node that is cut off or read-only. Without a pace, no busy slot moves.
        let spared = match pace {
            Some(UNASKED) => self.node.realtime_slots().await?,
            _ => SlotSet::default(),
        };

        let busy_max = pace.map_or(0, |pace| pace.slots);
        let slots = placement::choose(&self.map, self.me, count, &busy, busy_max, &spared);
        if let Some(pace) = pace
            && slots.iter().any(|slot| busy.contains(*slot))
        {
            self.next_busy_ms = self.now_ms() + pace.every_ms;
        }
        Some(slots)
    }

    /// Stops serving the slots that should move, waits for the last writes to them, and gives the slots away in `next`.
    /// Returns false if no slot should move. Fails with `NotCommitted`, so that a later round tries again, if the node
    /// has no lease, or its shards have ended or do not answer in time.
    async fn hand_over(&mut self, next: &mut StoredMap) -> Result<bool> {
        let surplus = self.surplus();
        let step_timeout = self.interval();
        if surplus == 0 && self.stopped.is_empty() {
            return Ok(false);
        }
        if !self.node.cql.has_lease() {
            return Err(StoreError::NotCommitted);
        }

        if self.stopped.is_empty() {
            let chosen = timeout(step_timeout, self.choose(surplus)).await;
            self.stopped = chosen.ok().flatten().ok_or(StoreError::NotCommitted)?;
            if self.stopped.is_empty() {
                return Ok(false);
            }
        }

        // The view lists the stopped slots. The shards answer once they have stopped serving those and their writes to
        // them have ended.
        let Ok(Ok(())) = timeout(step_timeout, self.node.publish(self.view())).await else {
            return Err(StoreError::NotCommitted);
        };

        let receivers = self.receivers();
        placement::hand_over(next, self.me, &self.stopped, |id| receivers.contains(&id));
        // The new owners' write timestamps must be higher than all that this node has used.
        next.floor = next.floor.max(self.node.cql.timestamps.last());
        // The stopped slots all have owners by now, but this call also clears `is_balancing`, an operator's request for
        // even shares, if the handover has fulfilled it.
        self.assign_free_slots(next);
        Ok(true)
    }

    /// Writes the map, and then deletes the rows of the members that it removes. Returns false if another change of the
    /// map was first. The rows are no longer needed, since the map's `floor` is now at least the highest write
    /// timestamp that those members can have used.
    async fn write(&self, next: &StoredMap) -> Result<bool> {
        let is_written = self.node.bounded(rows::write_map(&self.node.cql, next)).await?;
        if !is_written {
            return Ok(false);
        }

        for id in self.map.ids().filter(|id| !next.has(*id) && *id != self.me) {
            // The removed member's row is deleted in the background, so that this node can begin to serve its new slots
            // first. A failure does no harm, because only the rows of members are read.
            let cql = self.node.cql.clone();
            tokio::spawn(async move { cql.conditional(&[Query::RemoveNode.with((id.0 as i64,))]).await });
        }
        Ok(true)
    }

    /// Builds the view that the store and the shards should now act on: the map, the slots that this node has stopped
    /// serving, and whether it accepts clients.
    fn view(&self) -> View {
        let mut stopped = SlotSet::default();
        stopped.extend(self.stopped.iter().copied());

        // A draining node stops accepting clients once it has no slots left and load balancers have had time to see
        // that it is draining. If the program itself has asked the node to drain or leave, the process is exiting and
        // has a deadline, so it does not wait for load balancers.
        let is_noticed = self.node.request() >= Request::Drain
            || self.accept_clients_until_ms.is_some_and(|at| at <= self.now_ms());
        let is_drained =
            is_noticed && self.map.draining.contains(&self.me) && self.map.slots_of(Some(self.me)).is_empty();

        let valid_until_ms = self.node.cql.lease.valid_until_ms();
        let has_given_up = valid_until_ms > 0 && self.now_ms() >= valid_until_ms + LAPSE_MAX_MS;

        View {
            me: self.me,
            map: Arc::clone(&self.map.map),
            stopped,
            has_clients: !is_drained && !has_given_up,
        }
    }

    /// Passes the current view to the store and the shards, if this node is a member and the view has changed.
    fn publish(&self) {
        let view = self.view();
        if self.map.has(self.me) && self.node.view().as_deref() != Some(&view) {
            drop(self.node.publish(view));
        }
    }

    /// Stops serving every slot and closes the client connections. The returned channel fires once the last database
    /// write to those slots has ended. `None` if this node is not a member.
    pub(super) fn stop_all(&mut self) -> Option<oneshot::Receiver<()>> {
        self.stopped = self.map.slots_of(Some(self.me));
        let view = View {
            has_clients: false,
            ..self.view()
        };
        self.map.has(self.me).then(|| self.node.publish(view))
    }

    /// Leaves the cluster: marks this node's row in `nodes` as fenced, so that it cannot be renewed, removes the node
    /// from the cluster's map as another member would, and deletes the row. The first two steps are retried until they
    /// succeed.
    pub(super) async fn withdraw(&mut self) {
        while self.beats.resign().await.is_err() {
            sleep(RETRY_EVERY).await;
        }

        loop {
            match self.read().await {
                Ok(map) if !map.has(self.me) => break,
                Ok(map) => {
                    self.map = map;
                    let mut next = self.without_fenced();
                    self.assign_free_slots(&mut next);
                    if self.write(&next).await == Ok(true) {
                        break;
                    }
                    sleep(ROUND_EVERY_MIN).await;
                }
                Err(_) => sleep(RETRY_EVERY).await,
            }
        }

        let _ = self.node.write(Query::RemoveNode.with((self.me.0 as i64,))).await;
    }

    fn now_ms(&self) -> u64 {
        self.node.cql.time.boot_ms()
    }

    /// The usual time between two rounds of a member.
    fn interval(&self) -> Duration {
        ROUND_EVERY_MAX.min(self.node.options.lease / 8)
    }

    /// The time until the next round.
    fn pause(&self) -> Duration {
        let interval = if self.map.has(self.me) {
            self.interval()
        } else {
            RETRY_EVERY
        };

        let deadlines = self.map.ids().filter_map(|id| self.detector.deadline_ms(id));
        let now_ms = self.now_ms();
        let waits = deadlines
            .chain([self.next_busy_ms])
            .chain(self.accept_clients_until_ms)
            .filter_map(|at| at.checked_sub(now_ms));
        waits.map(Duration::from_millis).fold(interval, Duration::min)
    }
}
