//! A node's own row: creating it, renewing it, and fencing it at the end.

use super::Node;
use super::detector::Streak;
use crate::scylla::connection::{Query, RETRY_EVERY};
use crate::scylla::error::Result;
use drover_storage::StoreError;
use drover_storage::cluster::{NodeId, SlotSet, Survey};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// The beats of one membership.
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
    /// Whether beats renew the right to serve.
    is_member: bool,
    /// The next ceiling must leave room above this timestamp.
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

    /// Beats until the row turns out to be fenced.
    pub(super) async fn run(&self) {
        let lease = &self.node.cql.lease;
        let period = self.node.options.lease / 8;
        let mut began = Instant::now();
        let mut number = 0;
        loop {
            // A beat that is asked for comes early, but still after a short pause.
            sleep_until(began + RETRY_EVERY.min(period)).await;
            let _ = timeout_at(began + period, lease.beat_now.notified()).await;
            began = Instant::now();

            let refuses_clients = self.node.view().is_some_and(|view| !view.has_clients);
            lease.set_waiting_for_shards(true);
            let Some(survey) = self.node.survey().await else {
                continue;
            };
            lease.set_waiting_for_shards(false);

            // A slot stays busy until its new owner has the unsaved totals. The last node of a cluster waits for that.
            let is_drained = refuses_clients && survey.busy == SlotSet::default();

            // A single failure may be that of a single database node, so each round has numbers for two attempts.
            number += 2;
            let renewed = match self.beat(number, &survey, is_drained).await {
                Err(_) => self.beat(number + 1, &survey, is_drained).await,
                renewed => renewed,
            };
            match renewed {
                Ok(true) => {}
                Ok(false) => return,
                Err(_) => lease.note_down(),
            }
        }
    }

    /// Renews the row once, and returns false if its conditions refuse that.
    ///
    /// The conditions on the number keep a late beat from replacing the ceiling of a newer one, and any beat from hiding
    /// that the row has gone back in time.
    async fn beat(&self, number: i64, survey: &Survey, is_drained: bool) -> Result<bool> {
        let cql = &self.node.cql;
        let sent_ms = cql.time.boot_ms();
        let floor = self.state.borrow().floor;
        let ceiling = cql
            .timestamps
            .next_ceiling(cql.time.wall_us().max(floor), self.node.options.lease);

        let values = (
            number,
            // The lease never changes, but a damaged row would otherwise lack it for as long as the node runs.
            self.node.options.lease_ms() as i64,
            ceiling,
            survey.connections as i64,
            is_drained,
            self.node.settings(self.id),
            self.id.0 as i64,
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

    /// Puts a beat into effect that was sent at `sent_ms` and has stored `ceiling`.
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

    /// Extends a member's right to serve. The last quarter of the lease is left out, for clocks that run at different rates.
    fn renew(&self) {
        let state = *self.state.borrow();
        if state.is_member {
            self.node
                .renew(state.sent_ms + self.node.options.lease_ms() * 3 / 4);
        }
    }

    /// Lets the last beat, and each one from now on, renew the right to serve.
    pub(super) fn begin_serving(&self) {
        self.state.send_modify(|state| state.is_member = true);
        self.renew();
    }

    pub(super) fn streak(&self) -> Streak {
        self.state.borrow().streak
    }

    /// Makes this node's timestamps continue above `floor`, after a beat if the ceiling is too low.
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

    /// Fences the own row, with the last timestamp in use as its ceiling. [`Self::run`] must have ended.
    pub(super) async fn resign(&self) -> Result<()> {
        let last = self.node.cql.timestamps.close();
        self.node
            .write(Query::Resign.with((last, self.id.0 as i64)))
            .await
            .map(drop)
    }
}
