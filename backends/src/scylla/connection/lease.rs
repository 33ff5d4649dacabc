//! What the store knows of its right to write and of the database's health. The membership keeps both up to date: a beat
//! is a durable quorum write, so it is the health check too.

use super::history::WENT_BACK;
use super::schema::{Query, Schema};
use super::session::{Cql, Fault};
use super::{Result, connect};
use arc_swap::ArcSwapOption;
use drover_storage::Health;
use drover_storage::cluster::{NodeId, View};
use futures_util::future::select_ok;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two attempts to reach the database.
pub(super) const RETRY_EVERY: Duration = Duration::from_millis(200);
/// How often the schema is read while a statement's rejection is unexplained or a column is missing.
const SCHEMA_EVERY: Duration = Duration::from_millis(500);
/// How long a contact point may take to accept a connection. TCP would repeat a lost SYN at ever longer intervals.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// At most one failed request is logged in this time.
const LOG_EVERY: Duration = Duration::from_secs(10);

const DOWN: Health = Health::Degraded("the database is unreachable or does not accept writes");
const INCOMPLETE: Health = Health::Degraded("a table or a column is missing: run drover migrate");
const OUTSIDE: Health = Health::Degraded("the node is not a member of the cluster at present");
const HUNG: Health = Health::Degraded("a shard does not answer, so the node's lease has run out");
const LOST: Health = Health::Failed("another process has taken over the keyspace");

#[derive(Default)]
pub(super) struct Lease {
    state: Mutex<State>,
    /// The last view that was published.
    pub(super) view: ArcSwapOption<View>,
    /// Asks for a beat now.
    pub(super) beat_now: Notify,
    /// Asks for the map and the node rows to be read now.
    pub(super) read_now: Notify,
    /// Wakes the requests that may hang on a session that has been replaced.
    pub(super) reconnected: Notify,
}

/// Times are those of `CLOCK_BOOTTIME`.
#[derive(Default)]
struct State {
    /// 0 while the node is not a member.
    valid_until_ms: u64,
    /// When the lack of a successful beat suggests an outage.
    overdue_ms: Option<u64>,
    is_down: bool,
    is_incomplete: bool,
    is_lost: bool,
    went_back: bool,
    is_waiting_for_shards: bool,
    /// A statement was rejected, so the schema may have changed.
    check_schema: bool,
    next_log: Option<Instant>,
}

impl State {
    /// The health, leaving aside whether the lease is valid.
    fn health(&self) -> Health {
        match self {
            Self { went_back: true, .. } => Health::Failed(WENT_BACK),
            Self { is_lost: true, .. } => LOST,
            Self { is_down: true, .. } => DOWN,
            Self {
                is_incomplete: true, ..
            } => INCOMPLETE,
            _ => Health::Ready,
        }
    }
}

impl Lease {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and logs a change of health.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        let before = state.health();
        change(&mut state);
        match state.health() {
            health if health == before => {}
            Health::Ready => tracing::info!("the database works again"),
            Health::Degraded(problem) | Health::Failed(problem) => tracing::error!("{problem}"),
        }
    }

    pub(super) fn valid_until_ms(&self) -> u64 {
        self.state().valid_until_ms
    }

    pub(super) fn set_valid_until(&self, boot_ms: u64) {
        self.state().valid_until_ms = boot_ms;
    }

    pub(super) fn set_waiting_for_shards(&self, is_waiting: bool) {
        self.state().is_waiting_for_shards = is_waiting;
    }

    /// Notes a successful beat, and when the next will be overdue.
    pub(super) fn note_up(&self, overdue_ms: u64) {
        self.update(|state| (state.is_down, state.overdue_ms) = (false, Some(overdue_ms)));
    }

    pub(super) fn note_down(&self) {
        self.update(|state| state.is_down = true);
    }

    /// The store accepts nothing from now on.
    pub(super) fn note_lost(&self) {
        self.update(|state| state.is_lost = true);
    }

    /// The same, because the database has gone back in time.
    pub(super) fn note_went_back(&self) {
        self.update(|state| state.went_back = true);
    }

    /// Notes a failed request.
    pub(super) fn report(&self, query: Query, fault: Fault, cause: &str) {
        let mut state = self.state();
        state.check_schema |= fault == Fault::Rejected;
        if state.next_log <= Some(Instant::now()) {
            state.next_log = Some(Instant::now() + LOG_EVERY);
            tracing::warn!(?query, ?fault, error = cause, "a database request failed");
        }
        self.beat_now.notify_one();
    }
}

impl Cql {
    /// This node's view. `None` for a reader, and before the node has joined. After a fence it serves no slot.
    pub(super) fn view(&self) -> Option<Arc<View>> {
        self.lease.view.load_full()
    }

    /// Whether the membership `me` still stands, by one read at quorum. Whoever takes its slots fences it first and reads
    /// afterwards, and so finds every write that had succeeded before this returned true.
    pub(super) async fn is_unfenced(&self, me: NodeId) -> Result<bool> {
        let seen = self.history.seen();
        let row = self.row(Query::IsFenced.with((me.0 as i64,))).await?;
        let (fenced, beat): (Option<bool>, Option<i64>) = row.unwrap_or_default();
        self.check_history(seen.is_ahead_of(me, beat))?;
        let is_unfenced = fenced == Some(false) && beat.is_some();
        if !is_unfenced {
            self.lease.read_now.notify_one();
        }
        Ok(is_unfenced)
    }

    /// Whether the node is a member and has not lapsed.
    pub(super) fn has_lease(&self) -> bool {
        self.time.boot_ms() < self.lease.valid_until_ms()
    }

    pub(super) fn health(&self) -> Health {
        let state = self.lease.state();
        match state.health() {
            Health::Ready if !self.is_writer || self.time.boot_ms() < state.valid_until_ms => Health::Ready,
            Health::Ready if state.valid_until_ms == 0 => OUTSIDE,
            Health::Ready if state.is_waiting_for_shards => HUNG,
            Health::Ready => DOWN,
            health => health,
        }
    }

    /// Whether a request should be sent. Before its first join a node may read.
    pub(super) fn admits(&self, is_read: bool) -> bool {
        match self.health() {
            OUTSIDE => is_read && self.lease.view.load().is_none(),
            health => health == Health::Ready,
        }
    }

    /// [`drover_storage::Store::cause`].
    pub(super) fn cause(&self) -> Option<String> {
        let problem = Some(self.health()).filter(|health| *health != OUTSIDE || self.view().is_some());
        self.last_failure.beside(problem.and_then(Health::problem))
    }

    /// Watches the schema and replaces the session after an outage. Never ends.
    pub(super) async fn maintain(&self) {
        if self.options.simulated.is_some() {
            return std::future::pending().await;
        }
        let reconnect = async {
            loop {
                self.reconnect_after_outage().await;
                self.lease.reconnected.notify_waiters();
                self.lease.beat_now.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = reconnect => {}
            () = self.watch_schema() => {}
        }
    }

    async fn watch_schema(&self) {
        loop {
            sleep(SCHEMA_EVERY).await;
            if !self.lease.state().check_schema {
                continue;
            }
            let connection = self.connection();
            if let Ok(is_complete) = Schema(&connection.session, &self.options).is_complete().await {
                self.lease
                    .update(|state| (state.check_schema, state.is_incomplete) = (!is_complete, !is_complete));
            }
        }
    }

    /// Returns when it has replaced the session. After a silent outage the old connections still look open.
    async fn reconnect_after_outage(&self) {
        let mut was_unreachable = false;
        loop {
            sleep(RETRY_EVERY).await;
            let is_suspect = {
                let state = self.lease.state();
                state.is_down || state.overdue_ms.is_some_and(|at| at < self.time.boot_ms())
            };
            if !is_suspect {
                was_unreachable = false;
            } else if !self.is_reachable().await {
                was_unreachable = true;
            } else {
                let is_connected = connect::is_connected(&self.connection().session);
                if (was_unreachable || !is_connected)
                    && let Ok(Ok(())) = timeout(3 * self.options.timeout, self.reconnect()).await
                {
                    return;
                }
            }
        }
    }

    /// Whether any contact point accepts a TCP connection.
    async fn is_reachable(&self) -> bool {
        let attempts = self.options.hosts.iter().map(|host| {
            Box::pin(async move {
                connect::first_to_accept(&connect::resolve(host).await)
                    .await
                    .ok_or(())
            })
        });
        matches!(timeout(PROBE_TIMEOUT, select_ok(attempts)).await, Ok(Ok(_)))
    }
}
