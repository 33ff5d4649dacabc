//! What the store knows of its right to write and of the database's health. The membership keeps both up to date: a beat
//! is a durable quorum write, so it is the health check too.

use super::fault::Fault;
use super::history::WENT_BACK;
use super::statements::Query;
use arc_swap::ArcSwapOption;
use drover_storage::Health;
use drover_storage::cluster::View;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// At most one failed request is logged in this time.
const LOG_EVERY: Duration = Duration::from_secs(10);

const DOWN: Health = Health::Degraded("the database is unreachable or does not accept writes");
const INCOMPLETE: Health = Health::Degraded("a table or a column is missing: run drover migrate");
pub(super) const OUTSIDE: Health = Health::Degraded("the node is not a member of the cluster at present");
const HUNG: Health = Health::Degraded("a shard does not answer, so the node's lease has run out");
const LOST: Health = Health::Failed("another process has taken over the keyspace");

/// This node's right to write. It also holds the wake-ups for the membership, the task that sends the node's heartbeats
/// and follows the cluster's map.
#[derive(Default)]
pub(crate) struct Lease {
    state: Mutex<State>,
    /// Whether `state` has a problem. Every request asks for the health, and this spares it the lock.
    has_problem: AtomicBool,
    /// When the right to serve ends, by `CLOCK_BOOTTIME`. It is 0 while the node is not a member.
    valid_until_ms: AtomicU64,
    /// The view of the cluster (its map, and the slots that this node serves) that the membership published last.
    pub(crate) view: ArcSwapOption<View>,
    /// Wakes the membership's beat loop, so that it renews the node's row ahead of schedule.
    pub(crate) beat_now: Notify,
    /// Wakes the membership, so that it reads the cluster's map and the nodes' rows ahead of schedule.
    pub(crate) read_now: Notify,
    /// Signals that the driver's session has been replaced, so that the membership abandons its requests that may be
    /// stuck on the old one.
    pub(crate) reconnected: Notify,
}

/// What decides the store's health. Times are those of `CLOCK_BOOTTIME`.
#[derive(Default)]
struct State {
    /// When the next heartbeat counts as overdue. If none has succeeded by then, `maintenance` checks whether the
    /// database is reachable, and replaces the driver's session after an outage.
    overdue_ms: Option<u64>,
    /// The last beat has failed.
    is_down: bool,
    /// A table or a column is missing.
    is_incomplete: bool,
    /// The node was fenced and cannot join again.
    is_lost: bool,
    /// The database has gone back in time.
    went_back: bool,
    /// The next beat is held up because not every shard has reported its load yet.
    is_waiting_for_shards: bool,
    /// A statement was rejected, so the schema may have changed.
    check_schema: bool,
    /// The earliest time at which another failed database request, of any kind, is logged.
    next_log: Option<Instant>,
}

impl State {
    /// The health, leaving aside whether the lease is valid.
    fn health(&self) -> Health {
        if self.went_back {
            Health::Failed(WENT_BACK)
        } else if self.is_lost {
            LOST
        } else if self.is_down {
            DOWN
        } else if self.is_incomplete {
            INCOMPLETE
        } else {
            Health::Ready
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
        self.has_problem.store(state.health() != Health::Ready, SeqCst);

        match state.health() {
            health if health == before => {}
            Health::Ready => tracing::info!("the database works again"),
            Health::Degraded(problem) | Health::Failed(problem) => tracing::error!("{problem}"),
        }
    }

    /// The store's health. `has_lease` receives the time at which this node's right to serve ends, and returns whether
    /// the store may still be used.
    pub(super) fn health(&self, has_lease: impl FnOnce(u64) -> bool) -> Health {
        let valid_until_ms = self.valid_until_ms();
        let has_lease = has_lease(valid_until_ms);
        if has_lease && !self.has_problem.load(SeqCst) {
            return Health::Ready;
        }

        let state = self.state();
        match state.health() {
            Health::Ready if has_lease => Health::Ready,
            Health::Ready if valid_until_ms == 0 => OUTSIDE,
            Health::Ready if state.is_waiting_for_shards => HUNG,
            Health::Ready => DOWN,
            health => health,
        }
    }

    pub(crate) fn valid_until_ms(&self) -> u64 {
        self.valid_until_ms.load(SeqCst)
    }

    pub(crate) fn set_valid_until(&self, boot_ms: u64) {
        self.valid_until_ms.store(boot_ms, SeqCst);
    }

    pub(crate) fn set_waiting_for_shards(&self, is_waiting: bool) {
        self.state().is_waiting_for_shards = is_waiting;
    }

    /// Notes a successful beat, and when the next will be overdue.
    pub(crate) fn note_up(&self, overdue_ms: u64) {
        self.update(|state| {
            state.is_down = false;
            state.overdue_ms = Some(overdue_ms);
        });
    }

    pub(crate) fn note_down(&self) {
        self.update(|state| state.is_down = true);
    }

    /// Notes that the node was fenced and cannot join again. The store accepts nothing from now on.
    pub(crate) fn note_lost(&self) {
        self.update(|state| state.is_lost = true);
    }

    /// Notes that the database has lost writes, as after the restore of a snapshot. The store accepts nothing from now
    /// on.
    pub(crate) fn note_went_back(&self) {
        self.update(|state| state.went_back = true);
    }

    /// Whether the last beat has failed, or the next one is overdue.
    pub(super) fn suggests_outage(&self, now_ms: impl FnOnce() -> u64) -> bool {
        let state = self.state();
        state.is_down || state.overdue_ms.is_some_and(|at| at < now_ms())
    }

    /// Whether a statement was rejected since the schema was last found complete.
    pub(super) fn needs_schema_check(&self) -> bool {
        self.state().check_schema
    }

    /// Notes the result of a check of the schema. An incomplete one is checked again.
    pub(super) fn note_schema(&self, is_complete: bool) {
        self.update(|state| {
            state.check_schema = !is_complete;
            state.is_incomplete = !is_complete;
        });
    }

    /// Logs a failed request, and wakes the membership for an early heartbeat, whose outcome shows the database's
    /// health.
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
