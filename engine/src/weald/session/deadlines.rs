//! Connection deadlines, idle probes and periodic eviction (docs/protocol/session.md).
//!
//! A connection is closed if it does not authenticate in time, if a reply has waited too long for capacity in its outbox, or
//! if it stays silent after the ping that it gets when idle. One that was admitted by a *grant*, an invite's temporary
//! admission, is checked every minute and evicted once that has ended, unless it is in the access set by then. The same
//! tick starts the collector when it is due, and evicts index pages.

use super::Sessions;
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::ConnId;
use crate::core::{Cause, Effects};
use crate::weald::connection::{Session, State};
use crate::weald::context::env::Env;
use crate::weald::limits::{PROBE_MS, PROVISIONAL_CHECK_MS, STALL_MS};
use crate::weald::objects::collector::Collector;
use crate::weald::realm::tables::RealmTable;
use crate::weald::realm::{Admission, Realm};
use crate::weald::refusal::Refusal;
use crate::weald::{SWEEP_MS, Waiter, Weald};
use drover_media::time::{MonoTime, WallTime};
use drover_wire::weald::error::Code;

/// The most timers that are run in one turn. The others stay due, so the next turn follows at once.
const TIMERS_MAX: usize = 1024;

/// The delay before reconnecting that is suggested to a client that has missed a deadline.
const MISSED_DEADLINE_RETRY_AFTER_S: u32 = 5;

/// Why a session has to end.
enum Expired {
    /// The session has not authenticated in time, or has not answered a ping.
    Deadline(CloseReason, Cause),
    /// The session has not authenticated in time, and its peer does not read. The connection is closed without an
    /// ERROR.
    LoginStalled,
    /// The temporary admission that an invite gave the session's device has ended.
    Grant,
}

impl Weald {
    /// Runs what is due: connections' deadlines, the pings and wakes of devices that have not confirmed a new envelope,
    /// handshake or call with a pong, the collector, and the periodic eviction of index pages.
    pub(crate) fn run_timers(&mut self, fx: &mut dyn Effects) {
        let now = self.env.now.mono;
        for _ in 0..TIMERS_MAX {
            let Some((at, conn)) = self.sessions.timers.pop_due(now) else {
                break;
            };
            // A timer that another has replaced is ignored.
            if let Some(session) = self.sessions.get_mut(conn).filter(|s| s.armed_at == Some(at)) {
                session.armed_at = None;
                if session.awaits_place {
                    self.sessions.retry.push(conn);
                }
                self.deadline(conn, fx);
            }
        }

        self.realtime.run_receipt_timers(&mut self.realms, &self.env, fx);
        self.run(fx, Collector::collect_if_due);

        // The sweep of the indexes may take several turns. `next_sweep` moves only after its last step, so it stays
        // due until then.
        if now >= self.next_sweep && self.log.sweep_indexes(&self.sessions.table, &self.env, fx) {
            self.next_sweep = now + SWEEP_MS;
            self.control.sweep_registered(now);
            self.env.metrics.media_bytes.set(self.realms.media_bytes());
        }
    }

    /// Acts on the connection's expired deadlines, and arms the timer for the next one.
    pub(crate) fn deadline(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let now = self.env.now.mono;
        let stalled = |s: &mut Session| s.stalled_since;
        // The timeout for a slow reader also applies to closed sessions, whose last frames may wait for a peer that has
        // stopped reading.
        if let Some(since) = self.sessions.get_mut(conn).and_then(stalled)
            && now >= since + STALL_MS
        {
            // The peer may have read too little for the transport to report free capacity, so try once more.
            self.use_capacity(conn, fx);
            if self.sessions.get_mut(conn).and_then(stalled) == Some(since) {
                self.detach(conn);
                // The transport flushes for a few seconds at most, so this peer cannot hold the connection open.
                fx.close(conn, CloseHow::Flush, CloseReason::SlowReader, Cause::SlowReader);
                return;
            }
        }

        // The protocol prescribes `quota/rate_limited` for both the login and the idle timeout.
        let late = |cause| Refusal::plain(Code::RateLimited, cause).after(MISSED_DEADLINE_RETRY_AFTER_S);
        match self.sessions.check_deadlines(conn, &self.realms, &self.env, fx) {
            Some(Expired::Deadline(reason, cause)) => self.fail(conn, late(cause), reason, fx),
            // The login has timed out while the peer was not reading, so it would not read an ERROR either.
            Some(Expired::LoginStalled) => {
                self.detach(conn);
                fx.close(
                    conn,
                    CloseHow::Flush,
                    CloseReason::HandshakeDeadline,
                    Cause::SlowReader,
                );
            }
            Some(Expired::Grant) => self.evict_after_grant(conn, fx),
            None => {}
        }
    }
}

impl Sessions {
    /// Schedules a check of the connection's deadlines for `at` at the latest.
    pub(crate) fn arm(&mut self, conn: ConnId, at: MonoTime) {
        if let Some(session) = self.table.get_mut(conn) {
            self.timers.arm(&mut session.armed_at, at, conn);
        }
    }

    /// Checks all deadlines except the timeout for a slow reader, and returns the one that has expired, if any. If the
    /// session goes on, arms the timer for the next one.
    fn check_deadlines(
        &mut self,
        conn: ConnId,
        realms: &RealmTable<Waiter>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Option<Expired> {
        let now = env.now.mono;
        let handshake_ms = env.config.handshake_timeout_ms;
        let idle_ms = env.config.idle_timeout_ms;
        let session = self.get_mut(conn)?;

        let mut next = session
            .stalled_since
            .map_or(MonoTime::MAX, |since| since + STALL_MS);
        match session.state {
            State::Closed => {}
            State::Fresh | State::Challenged | State::Admitting => {
                if now >= session.opened_at + handshake_ms {
                    // The outbox is full because the peer does not read, so an ERROR would only delay the close.
                    if session.stalled_since.is_some() {
                        return Some(Expired::LoginStalled);
                    }
                    return Some(Expired::Deadline(
                        CloseReason::HandshakeDeadline,
                        Cause::LoginTooSlow,
                    ));
                }
                next = next.min(session.opened_at + handshake_ms);
            }
            State::Ready | State::Bootstrapping => {
                // A paused connection does not count as idle.
                if session.paused {
                    session.active_at = now;
                }

                // An idle connection is pinged, and closed if it stays silent after that.
                let probe_timeout_ms = PROBE_MS.min(idle_ms);
                let idle_check_at = match session.answer_by {
                    Some(by) if now >= by => {
                        return Some(Expired::Deadline(CloseReason::IdleDeadline, Cause::PeerSilent));
                    }
                    Some(by) => by,
                    None if now >= session.active_at + idle_ms => {
                        session.answer_by = Some(now + probe_timeout_ms);
                        fx.ping(conn);
                        now + probe_timeout_ms
                    }
                    None => session.active_at + idle_ms,
                };
                next = next.min(idle_check_at);

                if session.provisional {
                    let realm = session.realm.and_then(|realm_idx| realms.get(realm_idx));
                    if session.is_grant_over(realm, env.now.wall) {
                        return Some(Expired::Grant);
                    }
                    next = next.min(now + PROVISIONAL_CHECK_MS);
                }
            }
        }

        if next != MonoTime::MAX {
            self.arm(conn, next);
        }
        None
    }
}

impl Session {
    /// Whether the session was admitted by a grant (an invite's temporary admission) that has since ended, and its
    /// device is not in the realm's access set.
    #[inline]
    pub(super) fn is_grant_over(&mut self, realm: Option<&Realm>, wall: WallTime) -> bool {
        if !self.provisional {
            return false;
        }
        let (Some(realm), Some(entry)) = (realm, &self.entry) else {
            return false;
        };

        let admission = realm.admits_entry(entry, wall);
        // Once the device is in the set, only its removal ends the session.
        self.provisional = admission != Admission::InSet;
        admission == Admission::Refused
    }
}
