//! A node's own row: creating it, renewing it, and fencing it at the end.

use super::Node;
use super::detector::Streak;
use crate::scylla::connection::{Query, RETRY_EVERY};
use crate::scylla::error::Result;
use drover_storage::StoreError;
use drover_storage::cluster::{NodeId, SlotSet, Survey};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// How many beats a node sends per lease. It serves for three quarters of a lease after a successful beat, so several
/// in a row can fail before it lapses.
const BEATS_PER_LEASE: u32 = 8;

/// Renews this node's row, and with it its lease, under one node id. A node that joins again gets a new `Beats`.
pub(super) struct Beats<'a> {
    node: &'a Node,
    pub(super) id: NodeId,
    state: watch::Sender<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// When the last successful beat was sent.
    sent_ms: u64,
    streak: Streak,
    /// Whether the node has joined the cluster. Only then does a beat extend the time until which it may serve its
    /// slots.
    is_member: bool,
    /// The write timestamp that this node has to rise above, from the cluster's map. The next beat stores a ceiling
    /// (the highest timestamp that the node may use) that leaves room above it.
    floor: i64,
}

impl<'a> Beats<'a> {
    /// Creates a row under a new id. A failed attempt is never repeated with the same id: arriving late, it could bring
    /// back a row that was fenced and deleted.
    pub(super) async fn register(node: &'a Node) -> Result<Self> {
        let cql = &node.cql;
        let options = &node.options;
        let id = NodeId(cql.unique()? as u64);
        let sent_ms = cql.time.boot_ms();
        let ceiling = cql.timestamps.next_ceiling(cql.time.wall_us(), options.lease);

        let row = (
            id.0 as i64,
            options.lease_ms() as i64,
            ceiling,
            cql.options.identity,
            node.settings(id),
            &options.release,
            cql.options.newest_version(),
        );
        if !node.write(Query::AddNode.with(row)).await? {
            return Err(StoreError::NotCommitted);
        }

        let state = watch::Sender::default();
        let beats = Self { node, id, state };
        beats.note_success(sent_ms, ceiling);
        Ok(beats)
    }

    /// Renews this node's row in `nodes` at regular intervals. Returns when a beat is refused, as it is once the row
    /// has been fenced.
    pub(super) async fn run(&self) {
        let lease = &self.node.cql.lease;
        let period = self.node.options.lease / BEATS_PER_LEASE;
        let mut began = Instant::now();
        let mut number = 0;
        loop {
            // Wait one period, or less if `beat_now` asks for an early beat. Even an early beat waits for a short pause
            // after the previous one.
            sleep_until(began + RETRY_EVERY.min(period)).await;
            let _ = timeout_at(began + period, lease.beat_now.notified()).await;
            began = Instant::now();

            let refuses_clients = self.node.view().is_some_and(|view| !view.has_clients);
            // No beat is sent while a shard hangs or after the shards have ended, so the lease runs out and other nodes
            // take the slots. The flag lets the health check name the shards as the cause.
            lease.set_waiting_for_shards(true);
            let Some(survey) = self.node.survey().await else {
                continue;
            };
            lease.set_waiting_for_shards(false);

            // The node reports itself as drained once it refuses clients and has no busy slot. A slot that was handed
            // over stays busy until its new owner has received the workspaces' unsaved traffic totals. When all nodes
            // stop at once, the one that is left with the slots waits for this report in `Steering::has_drained`, so
            // that it does not exit before those totals arrive.
            let is_drained = refuses_clients && survey.busy == SlotSet::default();

            // A failed beat is retried at once, because the fault may lie with just one database node. Each attempt has
            // its own beat number, so the number advances by two.
            number += 2;
            let renewed = match self.beat(number, &survey, is_drained).await {
                Err(_) => self.beat(number + 1, &survey, is_drained).await,
                renewed => renewed,
            };
            match renewed {
                Ok(true) => {}
                // The row is fenced, or was restored from a snapshot, which may have undone a fence.
                Ok(false) => return,
                Err(_) => lease.note_down(),
            }
        }
    }

    /// Renews the row once, and returns false if its conditions refuse that.
    ///
    /// The beat stores a *ceiling*, the highest write timestamp that this node may use. Whoever takes over the node's
    /// slots continues above it, so a delayed beat must not replace the ceiling of a newer one: the stored beat number
    /// must be at most `number`. The stored number must also be at least that of the last successful beat. A lower one
    /// shows that the row was restored from a snapshot, and overwriting it would hide that.
    async fn beat(&self, number: i64, survey: &Survey, is_drained: bool) -> Result<bool> {
        let cql = &self.node.cql;
        let sent_ms = cql.time.boot_ms();
        // The ceiling must leave room above the floor, the highest timestamp that former owners can have used.
        let floor = self.state.borrow().floor;
        let ceiling = cql
            .timestamps
            .next_ceiling(cql.time.wall_us().max(floor), self.node.options.lease);

        let values = (
            number,
            // The length of the lease never changes. Every beat still writes it, to repair a row that has lost this
            // cell.
            self.node.options.lease_ms() as i64,
            ceiling,
            survey.connections as i64,
            is_drained,
            // This column includes the report on the node's links and policy, which changes.
            self.node.settings(self.id),
            // The row's key.
            self.id.0 as i64,
            // The upper and the lower bound for the stored beat number.
            number,
            cql.history.seen().beat_of(self.id),
        );

        let is_renewed = self.node.write(Query::Beat.with(values)).await?;
        if is_renewed {
            cql.history.note_beat(self.id, number);
            self.note_success(sent_ms, ceiling);
        }
        Ok(is_renewed)
    }

    /// Puts into effect a successful beat that was sent at `sent_ms`: marks the database as healthy, extends the lease,
    /// and allows write timestamps up to `ceiling`, which later owners can now read from the row and rise above.
    fn note_success(&self, sent_ms: u64, ceiling: i64) {
        let cql = &self.node.cql;
        let lease_ms = self.node.options.lease_ms();
        let now_ms = cql.time.boot_ms();

        cql.timestamps.set_ceiling(ceiling);
        cql.lease.note_up(now_ms + lease_ms / 4);
        self.state.send_modify(|state| {
            state.sent_ms = sent_ms;
            state.streak.extend(now_ms, lease_ms);
        });
        self.renew();
    }

    /// If the node is a member, lets it serve its slots until three quarters of a lease after its last successful beat
    /// was sent. The last quarter is a margin for clocks that run at different rates.
    fn renew(&self) {
        let state = *self.state.borrow();
        if state.is_member {
            self.node
                .renew(state.sent_ms + self.node.options.lease_ms() * 3 / 4);
        }
    }

    /// Records that the node has joined the cluster. The last successful beat, and every later one, now extends the
    /// time until which the node may serve its slots.
    pub(super) fn begin_serving(&self) {
        self.state.send_modify(|state| state.is_member = true);
        self.renew();
    }

    pub(super) fn streak(&self) -> Streak {
        self.state.borrow().streak
    }

    /// Makes this node's later write timestamps higher than `floor`. The node may use timestamps only up to the ceiling
    /// stored in its row, so it may have to ask for a beat that raises the ceiling, and wait for that beat.
    pub(super) async fn rise_above(&self, floor: i64) -> Result<()> {
        let cql = &self.node.cql;
        if cql.timestamps.rise_above(floor) {
            return Ok(());
        }

        self.state.send_modify(|state| state.floor = floor);
        cql.lease.beat_now.notify_one();

        let mut beats = self.state.subscribe();
        let risen = beats.wait_for(|_| cql.timestamps.rise_above(floor));
        let has_risen = timeout(self.node.options.lease / 4, risen).await.is_ok();
        has_risen.then_some(()).ok_or(StoreError::NotCommitted)
    }

    /// Fences this node's own row, and stores there the highest write timestamp that the node has used. [`Self::run`]
    /// must have ended.
    pub(super) async fn resign(&self) -> Result<()> {
        let last = self.node.cql.timestamps.close();
        self.node
            .write(Query::Resign.with((last, self.id.0 as i64)))
            .await
            .map(drop)
    }
}
