//! Connection deadlines, idle probes and periodic eviction (docs/protocol/session.md).
//!
//! A connection is closed if it does not authenticate in time, if a reply has waited too long for room in its outbox, or
//! if it stays silent after the ping that it gets when idle. One that was admitted by a *grant*, an invite's temporary
//! admission, is checked every minute and evicted once that has ended, unless it is in the access set by then. The same
//! tick starts the collector when it is due, and evicts index pages.

use crate::core::effects::{CloseHow, CloseReason, Effects};
use crate::core::event::ConnId;
use crate::weald::connection::{Session, State};
use crate::weald::limits::{PROBE_MS, PROVISIONAL_CHECK_MS, STALL_MS};
use crate::weald::objects::collector::Collector;
use crate::weald::realm::Admission;
use crate::weald::{SWEEP_MS, Weald};
use drover_wire::weald::error::{Code, Refusal};

impl Weald {
    /// Schedules a check of the connection's deadlines for `at_ms` at the latest.
    pub(crate) fn arm(&mut self, conn: ConnId, at_ms: u64) {
        if let Some(session) = self.sessions.get_mut(conn) {
            self.timers.arm(&mut session.armed_ms, at_ms, conn);
        }
    }

    pub(crate) fn run_timers(&mut self, fx: &mut dyn Effects) {
        let now = self.env.now.mono_ms;
        while let Some((at, conn)) = self.timers.pop_due(now) {
            if let Some(session) = self.session(conn).filter(|s| s.armed_ms == Some(at)) {
                session.armed_ms = None;
                self.deadline(conn, fx);
            }
        }
        self.run(fx, Collector::collect_if_due);
        if now >= self.next_sweep_ms {
            self.next_sweep_ms = now + SWEEP_MS;
            self.log.groups.evict_unused_pages(&self.log.drops, now);
            self.log.evict_indexes(&self.sessions, &self.env);
            self.control.sweep_registered(now);
            self.env.limit_metrics.media_bytes.set(self.realms.media_bytes());
        }
    }

    /// Acts on the connection's expired deadlines, and arms the timer for the next one.
    pub(crate) fn deadline(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let now = self.env.now.mono_ms;
        let (handshake_ms, idle_ms) = (
            self.env.config.handshake_timeout_ms,
            self.env.config.idle_timeout_ms,
        );
        let stalled = |s: &mut Session| s.stalled_ms;
        // This includes closed sessions, whose last frames may wait for a peer that has stopped reading.
        if let Some(since) = self.session(conn).and_then(stalled)
            && now >= since + STALL_MS
        {
            // The peer may have read too little for the transport to report room, so try once more.
            self.on_room(conn, fx);
            if self.session(conn).and_then(stalled) == Some(since) {
                self.detach(conn);
                fx.close(conn, CloseHow::Flush, CloseReason::SlowReader);
                return;
            }
        }
        let Some(session) = self.session(conn) else { return };
        let late = Refusal::plain(Code::RateLimited).after(5);
        let mut next = session.stalled_ms.map_or(u64::MAX, |since| since + STALL_MS);
        match session.state {
            State::Closed => {}
            State::Fresh | State::Challenged | State::Admitting => {
                if now >= session.opened_ms + handshake_ms {
                    if session.stalled_ms.is_some() {
                        // An unauthenticated peer that does not read is closed without an ERROR.
                        self.detach(conn);
                        return fx.close(conn, CloseHow::Flush, CloseReason::HandshakeDeadline);
                    }
                    return self.fail(conn, late, CloseReason::HandshakeDeadline, fx);
                }
                next = next.min(session.opened_ms + handshake_ms);
            }
            State::Ready | State::Bootstrapping => {
                // A paused connection does not count as idle.
                if session.paused {
                    session.active_ms = now;
                }
                next = next.min(match session.probe_ms {
                    Some(sent) if now >= sent + PROBE_MS.min(idle_ms) => {
                        return self.fail(conn, late, CloseReason::IdleDeadline, fx);
                    }
                    Some(sent) => sent + PROBE_MS.min(idle_ms),
                    None if now >= session.active_ms + idle_ms => {
                        session.probe_ms = Some(now);
                        fx.ping(conn);
                        now + PROBE_MS.min(idle_ms)
                    }
                    None => session.active_ms + idle_ms,
                });
                if session.provisional {
                    if self.is_grant_over(conn) {
                        return self.evict(conn, fx);
                    }
                    next = next.min(now + PROVISIONAL_CHECK_MS);
                }
            }
        }
        if next != u64::MAX {
            self.arm(conn, next);
        }
    }

    /// Whether the session was admitted by a grant that has since lapsed, and its device is not in the access set.
    pub(crate) fn is_grant_over(&mut self, conn: ConnId) -> bool {
        let wall_ms = self.env.now.wall_ms;
        let Some(session) = self.session(conn).filter(|s| s.provisional) else {
            return false;
        };
        let (Some(realm_idx), Some(entry)) = (session.realm, session.entry) else {
            return false;
        };
        let admission = self
            .realms
            .get_mut(realm_idx)
            .map(|r| r.admits_entry(&entry, wall_ms));
        if let Some(session) = self.session(conn) {
            // Once the device is in the set, only its removal ends the session.
            session.provisional = admission != Some(Admission::InSet);
        }
        admission == Some(Admission::Refused)
    }
}
