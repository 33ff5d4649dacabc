//! The one place that is told why a connection ended or a request was refused (docs/operating/troubleshooting.md).
//!
//! It counts each cause, writes the debug line, and remembers the latest failures and each workspace's counts. All of that
//! is in memory only. Each cause has its own throttle and its own recent failures, so a flood of one hides no other.

use super::safe_text::Safe;
use drover_engine::Cause;
use drover_engine::core::{ConnPhase, Protocol, RefusedRequest};
use drover_engine::weald::workspace_name;
use drover_storage::RealmId;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tracing::Level;

/// The most debug lines that are logged for one cause in a [`THROTTLE_WINDOW`]. It is enough for somebody who retries a
/// few times while watching the log.
const LINES_MAX: u32 = 20;
const THROTTLE_WINDOW: Duration = Duration::from_secs(10);
/// Recent failures that are kept for each cause. Repeats in one workspace and phase share an entry.
const RECENT_MAX: usize = 8;

/// The details of a connection that may appear in logs and failure reports. None of them identifies a person or a
/// device.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnFacts {
    /// The connection's number in this process, which stays the same when it moves to another shard.
    pub(crate) number: u64,
    /// The connection's protocol, or `None` until its handshake has chosen one.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) tenant: Option<RealmId>,
}

/// A recent failure. It also stands for earlier ones with the same cause, workspace, phase and protocol.
#[derive(Clone, Debug)]
pub struct RecentFailure {
    /// Why the connection ended or the request was refused.
    pub cause: Cause,
    /// How far the connection had come.
    pub phase: ConnPhase,
    /// The connection's number, as in the log.
    pub conn: u64,
    /// The name of the connection's protocol, if its handshake had chosen one.
    pub protocol: Option<&'static str>,
    /// The workspace, if it is known.
    pub tenant: Option<RealmId>,
    /// The type of the refused request, if it is known.
    pub frame: Option<&'static str>,
    /// The error code that the client got.
    pub code: Option<&'static str>,
    /// When the latest of the failures happened.
    pub at: SystemTime,
    /// How many failures the entry stands for.
    pub times: u64,
}

/// Limits how many debug lines are logged for one cause.
#[derive(Debug, Default)]
struct Throttle {
    window_began: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl Throttle {
    /// If a line may be written now, returns how many were suppressed since the last one.
    fn due(&mut self, now: Instant) -> Option<u64> {
        if self
            .window_began
            .is_none_or(|began| now >= began + THROTTLE_WINDOW)
        {
            self.window_began = Some(now);
            self.lines = 0;
        }

        if self.lines == LINES_MAX {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The count, the log throttle and the recent failures of one cause.
#[derive(Debug, Default)]
struct Tally {
    count: AtomicU64,
    throttle: Mutex<Throttle>,
    /// The latest failures, with the newest at the back.
    recent: Mutex<VecDeque<RecentFailure>>,
}

/// How often a workspace's clients have failed, by phase and cause.
type TenantCounts = Vec<(ConnPhase, Cause, u64)>;

/// What is remembered of one workspace's failures.
#[derive(Debug, Default)]
struct TenantFailures {
    /// The counts include refusals that another node has reported, because the client was connected there.
    counts: TenantCounts,
    /// The latest failure that this node has reported, for each cause, phase and protocol. No other workspace's failures
    /// push these out.
    latest: Vec<RecentFailure>,
}

/// Why this process's connections have ended, and its requests were refused. All threads share it.
#[derive(Debug)]
pub struct CauseLog {
    last_conn: AtomicU64,
    /// One tally for each of [`Cause::ALL`].
    tallies: Box<[Tally]>,
    /// The failures of each workspace. Only workspaces that exist get here, so no client can make the map grow.
    tenants: Mutex<HashMap<RealmId, TenantFailures>>,
}

impl Default for CauseLog {
    fn default() -> Self {
        Self {
            last_conn: AtomicU64::new(0),
            tallies: Cause::ALL.iter().map(|_| Tally::default()).collect(),
            tenants: Mutex::default(),
        }
    }
}

impl CauseLog {
    /// Assigns a new connection its number, and returns the details with which it will be reported.
    pub(crate) fn new_conn(&self, protocol: Option<Protocol>) -> ConnFacts {
        ConnFacts {
            number: self.last_conn.fetch_add(1, Relaxed) + 1,
            protocol,
            tenant: None,
        }
    }

    /// Reports the end of a connection.
    pub(crate) fn ended(&self, conn: &ConnFacts, phase: ConnPhase, cause: Cause) {
        self.report("connection ended", conn, phase, RefusedRequest::new(cause));
    }

    /// Reports a connection that has ended before a shard took it on.
    pub fn turned_away(&self, phase: ConnPhase, cause: Cause) {
        self.ended(&self.new_conn(None), phase, cause);
    }

    /// Reports a refused request. `phase` is that of the connection.
    pub(crate) fn refused(&self, conn: &ConnFacts, phase: ConnPhase, request: RefusedRequest) {
        self.report("request refused", conn, phase, request);
    }

    /// Counts a cause, remembers it if it is a failure, and writes the debug line unless that is throttled.
    fn report(&self, event: &'static str, conn: &ConnFacts, phase: ConnPhase, request: RefusedRequest) {
        let cause = request.cause;
        let phase = request.phase.unwrap_or(phase);
        let tenant = request.tenant.as_ref().or(conn.tenant.as_ref());
        let protocol = conn.protocol.and_then(protocol_name);
        let tally = &self.tallies[cause as usize];

        if cause.is_failure() {
            let failure = RecentFailure {
                cause,
                phase,
                conn: conn.number,
                protocol,
                tenant: tenant.cloned(),
                frame: request.frame,
                code: request.code,
                at: SystemTime::now(),
                times: 1,
            };
            if let Some(tenant) = tenant {
                self.update_tenant(tenant, cause, |failures| {
                    failures.count(phase, cause);
                    failures.remember(failure.clone());
                });
            }
            tally.remember(failure);
        }
        tally.count.fetch_add(1, Relaxed);

        if !tracing::enabled!(Level::DEBUG) {
            return;
        }
        let Some(suppressed) = locked(&tally.throttle).due(Instant::now()) else {
            return;
        };
        let workspace = tenant.and_then(|tenant| workspace_name(&tenant.0));
        let safe = |text| tracing::field::display(Safe(text));
        tracing::debug!(
            cause = %cause.name(),
            phase = %phase.name(),
            conn = conn.number,
            workspace = workspace.map(safe),
            protocol = protocol.map(safe),
            frame = request.frame.map(safe),
            code = request.code.map(safe),
            suppressed = (suppressed > 0).then_some(suppressed),
            "{event}"
        );
    }

    /// Adds a failure to the counts of one workspace, which [`Self::of_tenant`] returns. It is not logged or counted
    /// anywhere else.
    pub(crate) fn count_for_tenant(&self, tenant: &RealmId, phase: ConnPhase, cause: Cause) {
        self.update_tenant(tenant, cause, |failures| failures.count(phase, cause));
    }

    /// Calls `update` with the failures of a workspace, if `cause` counts as one of them.
    fn update_tenant(&self, tenant: &RealmId, cause: Cause, update: impl FnOnce(&mut TenantFailures)) {
        // Attempts to reach a deleted workspace are not counted, so that a new workspace of the same name does not
        // inherit them.
        if cause.is_failure() && cause != Cause::WorkspaceDeleted {
            update(locked(&self.tenants).entry(tenant.clone()).or_default());
        }
    }

    /// How often the cause has occurred since the start.
    pub fn count(&self, cause: Cause) -> u64 {
        self.tallies[cause as usize].count.load(Relaxed)
    }

    /// The latest failures of every cause, newest first.
    pub fn recent(&self) -> Vec<RecentFailure> {
        let mut recent = Vec::new();
        for tally in &self.tallies {
            recent.extend(locked(&tally.recent).iter().cloned());
        }
        recent.sort_by_key(|failure| std::cmp::Reverse(failure.at));
        recent
    }

    /// How often a workspace's clients have failed since the start, by phase and cause.
    pub fn of_tenant(&self, tenant: &RealmId) -> TenantCounts {
        let tenants = locked(&self.tenants);
        tenants
            .get(tenant)
            .map(|failures| failures.counts.clone())
            .unwrap_or_default()
    }

    /// A workspace's latest failure for each cause, phase and protocol, in no order. Together they stand for all of its
    /// failures that this process has reported.
    pub fn recent_of_tenant(&self, tenant: &RealmId) -> Vec<RecentFailure> {
        let tenants = locked(&self.tenants);
        tenants
            .get(tenant)
            .map(|failures| failures.latest.clone())
            .unwrap_or_default()
    }

    /// Forgets a workspace that has been deleted.
    pub fn forget_tenant(&self, tenant: &RealmId) {
        locked(&self.tenants).remove(tenant);
        for tally in &self.tallies {
            locked(&tally.recent).retain(|failure| failure.tenant.as_ref() != Some(tenant));
        }
    }
}

impl RecentFailure {
    /// Whether one entry can stand for both failures.
    fn is_like(&self, other: &Self) -> bool {
        self.cause == other.cause
            && self.tenant == other.tenant
            && self.phase == other.phase
            && self.protocol == other.protocol
    }
}

impl TenantFailures {
    fn count(&mut self, phase: ConnPhase, cause: Cause) {
        let mut counts = self.counts.iter_mut();
        match counts.find(|(known_phase, known_cause, _)| *known_phase == phase && *known_cause == cause) {
            Some((.., count)) => *count += 1,
            None => self.counts.push((phase, cause, 1)),
        }
    }

    fn remember(&mut self, mut failure: RecentFailure) {
        if let Some(at) = self.latest.iter().position(|earlier| earlier.is_like(&failure)) {
            failure.times += self.latest.swap_remove(at).times;
        }
        self.latest.push(failure);
    }
}

impl Tally {
    fn remember(&self, mut failure: RecentFailure) {
        let mut recent = locked(&self.recent);
        let like = recent.iter().position(|earlier| earlier.is_like(&failure));
        if let Some(earlier) = like.and_then(|at| recent.remove(at)) {
            failure.times += earlier.times;
        } else if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(failure);
    }
}

/// Locks a mutex even if it is poisoned: the counts stay usable after a panic of another thread.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A protocol's name in reports, or `None` for one that another program has added.
fn protocol_name(protocol: Protocol) -> Option<&'static str> {
    match protocol {
        drover_engine::weald::PROTOCOL => Some("weald"),
        drover_engine::skald::PROTOCOL => Some("skald"),
        drover_engine::trueseal::PROTOCOL => Some("trueseal"),
        drover_engine::federation::PROTOCOL => Some("federation"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn_of(log: &CauseLog, workspace: &str) -> ConnFacts {
        ConnFacts {
            tenant: Some(RealmId(format!("ws:{workspace}").into())),
            ..log.new_conn(None)
        }
    }

    #[test]
    fn a_flood_of_one_cause_pushes_no_other_out_of_the_recent_failures() {
        let log = CauseLog::default();
        log.ended(&conn_of(&log, "quiet"), ConnPhase::Login, Cause::DeviceRemoved);
        for number in 0..1000 {
            log.ended(
                &conn_of(&log, &format!("loud-{number}")),
                ConnPhase::Join,
                Cause::WrongCode,
            );
        }
        log.ended(&conn_of(&log, "loud-999"), ConnPhase::Join, Cause::WrongCode);

        let recent = log.recent();
        assert_eq!(recent.len(), RECENT_MAX + 1);
        assert!(recent.iter().any(|failure| failure.cause == Cause::DeviceRemoved));
        assert_eq!(recent.iter().map(|failure| failure.times).max(), Some(2));
        assert_eq!(log.count(Cause::WrongCode), 1001);
    }

    #[test]
    fn other_workspaces_push_none_of_a_workspaces_own_failures_out() {
        let log = CauseLog::default();
        let quiet = conn_of(&log, "quiet");
        for number in 0..100 {
            if number < 2 {
                log.ended(&quiet, ConnPhase::Join, Cause::WrongCode);
            }
            let loud = conn_of(&log, &format!("loud-{number}"));
            log.ended(&loud, ConnPhase::Join, Cause::WrongCode);
        }

        // The node that has the client's connection reports this failure, so a sum over the nodes has it once.
        let tenant = quiet.tenant.unwrap();
        log.count_for_tenant(&tenant, ConnPhase::Join, Cause::WrongCode);

        let own = log.recent_of_tenant(&tenant);
        let own = Vec::from_iter(own.iter().map(|failure| (failure.cause, failure.times)));
        assert_eq!(own, [(Cause::WrongCode, 2)]);
    }

    #[test]
    fn a_workspace_counts_only_its_failures_and_only_until_it_is_deleted() {
        let log = CauseLog::default();
        let conn = conn_of(&log, "team");
        let tenant = conn.tenant.clone().unwrap();
        log.ended(&conn, ConnPhase::Session, Cause::ClientLeft);
        log.ended(&conn, ConnPhase::Login, Cause::DeviceRemoved);
        log.ended(&conn, ConnPhase::Login, Cause::DeviceRemoved);
        assert_eq!(
            log.of_tenant(&tenant),
            [(ConnPhase::Login, Cause::DeviceRemoved, 2)]
        );

        log.forget_tenant(&tenant);
        assert!(log.recent().is_empty());
        log.ended(&conn, ConnPhase::Login, Cause::WorkspaceDeleted);
        assert!(log.of_tenant(&tenant).is_empty());
    }

    #[test]
    fn the_first_line_of_a_window_says_how_many_were_suppressed() {
        let mut throttle = Throttle::default();
        let began = Instant::now();
        let written = (0..100).filter_map(|_| throttle.due(began)).count();

        assert_eq!(written, LINES_MAX as usize);
        assert_eq!(
            throttle.due(began + THROTTLE_WINDOW),
            Some(100 - u64::from(LINES_MAX))
        );
        assert_eq!(throttle.due(began + THROTTLE_WINDOW), Some(0));
    }
}
