//! The order in which a shard serves handshakes, when more clients log in than it has time for.
//!
//! A connection's *opening* is its input up to the relay's first reply, such as a TLS ClientHello. Answering it is the
//! expensive step of a login, and is wasted if the client or the deadline does not wait for the rest. So:
//!
//! - Handshakes that have begun are served before any opening. They wait in the queue of [`Class::Fresh`].
//! - Openings are served oldest first. Once the oldest has waited for [`OVERLOADED_AFTER_MS`], the shard is *overloaded*
//!   and serves the newest first. In a long queue, the oldest is always the one whose client is about to give up.
//! - The time for which an opening waits does not count against its client's deadline.
//! - An opening is dropped unanswered if its client leaves after a long wait, and at twice the handshake's timeout. Until
//!   then it keeps its place, since a client that is turned away only comes back, which costs more than its waiting.
//!
//! Nothing limits how many handshakes have begun. A slow or silent client takes no time, and so keeps nobody out.

use super::connection::{Conn, PendingHandshake, Phase};
use super::io::ShardIo;
use super::schedule::Class;
use super::turn::Turn;
use crate::driver::Driver;
use drover_engine::{Cause, ConnId};
use drover_media::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Instant;

/// A shard is overloaded while an opening has waited for this long. Every client waits much longer for an answer.
const OVERLOADED_AFTER_MS: u64 = 500;
/// The socket of a waiting opening is still read, to notice that its client has left, until it has brought this many
/// bytes. A post-quantum ClientHello has about 2 KiB.
const OPENING_BYTES_MAX: usize = 4 << 10;

/// How far a handshake has come.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    /// The relay has not replied yet, and has handled all input so far.
    Unanswered,
    /// The connection is among the shard's [`Openings`], with this much input.
    Waiting { since: MonoTime, bytes: usize },
    /// The relay has replied.
    Begun,
}

/// The connections whose opening waits to be served, each with the time since when.
#[derive(Default)]
pub(crate) struct Openings(BTreeSet<(MonoTime, ConnId)>);

impl Openings {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn is_overloaded(&self, now: MonoTime) -> bool {
        let oldest = self.0.first();
        oldest.is_some_and(|(since, _)| now >= *since + OVERLOADED_AFTER_MS)
    }

    /// Takes out the opening to serve next.
    fn pop(&mut self, now: MonoTime) -> Option<(MonoTime, ConnId)> {
        if self.is_overloaded(now) {
            self.0.pop_last()
        } else {
            self.0.pop_first()
        }
    }

    /// Takes a connection out of the queue, if it is in it.
    pub(crate) fn remove<S>(&mut self, id: ConnId, conn: &Conn<S>) {
        if let Some(since) = conn.opening_waits_since() {
            self.0.remove(&(since, id));
        }
    }
}

impl PendingHandshake {
    /// When the connection is to be closed, if nothing else happens. It can be later than the connection's timer.
    pub(crate) fn ends_at(&self) -> MonoTime {
        match self.progress {
            Progress::Waiting { .. } => self.wait_until,
            Progress::Unanswered | Progress::Begun => self.deadline,
        }
    }
}

impl<S> Conn<S> {
    fn opening_waits_since(&self) -> Option<MonoTime> {
        let Phase::Handshake(pending) = &self.phase else {
            return None;
        };
        match pending.progress {
            Progress::Waiting { since, .. } => Some(since),
            Progress::Unanswered | Progress::Begun => None,
        }
    }

    /// Whether the client has left while an overloaded shard kept its opening waiting. After a short wait its input is
    /// served all the same, since it may have closed only its own direction, and await an answer.
    pub(crate) fn has_given_up(&self, now: MonoTime) -> bool {
        let waits_since = self.opening_waits_since();
        self.has_eof && waits_since.is_some_and(|since| now >= since + OVERLOADED_AFTER_MS)
    }
}

impl<D: Driver> ShardIo<D> {
    /// The cause to report for a socket that is refused at accept. An overloaded shard fills the limits on unfinished
    /// logins with clients that are not at fault.
    pub(crate) fn blame_overload(&self, cause: Cause) -> Cause {
        let is_limit_on_logins = matches!(cause, Cause::TooManyHandshakes | Cause::TooManyLoginsFromAddress);
        if is_limit_on_logins && self.openings.is_overloaded(self.now.mono) {
            return Cause::RelayOverloaded;
        }
        cause
    }

    /// Ends a connection whose handshake has missed its deadline.
    pub(crate) fn end_late_handshake(&mut self, id: ConnId) {
        if let Some(cause) = self.conns.get_mut(id).map(|conn| conn.why_handshake_is_late()) {
            // This counts every late handshake. Its name, which is public, mentions only a late request head.
            self.metrics.head_deadline.add(1);
            self.end(id, cause);
        }
    }
}

impl<D: Driver> Turn<D> {
    /// Queues a connection in its handshake, which has just buffered `new_bytes` of input.
    pub(crate) fn queue_handshake(&mut self, id: ConnId, new_bytes: usize) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        let Phase::Handshake(pending) = &mut conn.phase else {
            return;
        };
        conn.account.backlogged = true;

        let (since, old_bytes) = match pending.progress {
            Progress::Unanswered => (self.io.now.mono, 0),
            Progress::Waiting { since, bytes } => (since, bytes),
            Progress::Begun => {
                self.io.sockets.pause(conn.socket);
                let no_tenant = None;
                self.schedule
                    .enqueue(Class::Fresh, no_tenant, id, &mut conn.account);
                return;
            }
        };

        let bytes = old_bytes + new_bytes;
        pending.progress = Progress::Waiting { since, bytes };
        self.io.openings.0.insert((since, id));
        if bytes >= OPENING_BYTES_MAX {
            self.io.sockets.pause(conn.socket);
        }
    }

    /// Serves the handshakes that have begun, and then openings for the rest of their common time budget. One opening
    /// is served in any case, so that clients who keep sending pieces of a handshake cannot keep new ones out.
    pub(crate) fn serve_handshakes(&mut self) {
        let has_openings = !self.io.openings.is_empty();
        let until = has_openings.then(|| Instant::now() + self.schedule.queue(Class::Fresh).budget());
        self.serve_queue(Class::Fresh);

        while let Some((since, id)) = self.io.openings.pop(self.io.now.mono) {
            self.serve_opening(id, since);
            self.run_deferred();
            if until.is_none_or(|until| Instant::now() >= until) {
                break;
            }
        }

        let waiting = self.schedule.queue(Class::Fresh).len() + self.io.openings.0.len();
        Class::Fresh.deferred(&self.io.metrics).add(waiting as u64);
    }

    /// Handles an opening that has waited from `since` on, unless its login can no longer finish.
    fn serve_opening(&mut self, id: ConnId, since: MonoTime) {
        let now = self.io.now.mono;
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        if conn.has_given_up(now) {
            self.io.end(id, Cause::RelayOverloaded);
            return;
        }

        let Phase::Handshake(pending) = &mut conn.phase else {
            return;
        };
        if now >= pending.wait_until {
            self.io.end_late_handshake(id);
            return;
        }

        let waited_ms = now - since;
        pending.accepted_at += waited_ms;
        pending.deadline += waited_ms;
        pending.progress = Progress::Unanswered;
        self.share(id);

        // Without a reply the opening is incomplete, and its rest must wait like any other.
        let Some(conn) = self.io.conns.get_mut(id).filter(|conn| conn.has_output()) else {
            return;
        };
        if let Phase::Handshake(pending) = &mut conn.phase {
            pending.progress = Progress::Begun;
        }
    }
}
