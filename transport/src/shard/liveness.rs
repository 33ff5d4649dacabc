//! Detects dead peers. TCP keep-alive (see [`crate::front_end::listen`]) finds most of them, and this module the rest,
//! including those on the channels of a multiplexer. It also pings quiet connections so that proxies keep them open, and
//! probes silent ones when the connection limit is reached.

use super::deferred::ConnEvent;
use crate::driver::Driver;
use crate::driver::tcp_state;
use crate::limits::connections::ConnectionLimit;
use crate::shard::io::ShardIo;
use crate::shard::sockets::Socket;
use crate::shard::timers::Deadline;
use drover_engine::core::effects::ConnectionEffects as _;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::{Cause, ConnId};
use drover_media::time::MonoTime;
use std::mem;
use std::num::NonZeroU64;
use std::sync::Arc;

/// The most connections that one shard pings at a time to find dead ones when a connection limit is reached.
const PROBES_MAX: usize = 32;
/// The most connections that a shard examines when it chooses which to probe, so that the choice takes no longer on a
/// large shard.
const PROBE_CANDIDATES_MAX: usize = 4096;
/// The ping interval is divided into this many steps. A keep-alive deadline is rounded up to a whole step, so that the
/// deadlines of many connections fall into the same turn.
const KEEP_ALIVE_STEPS: u64 = 256;
/// How long a peer has to answer a probe, which is a ping that tests whether it is alive, before it is dropped.
const PROBE_MS: u64 = 2_500;
/// The shortest time between two probes (pings that test whether the peer is alive) of one connection. A connection is
/// also spared for this long after its full socket has accepted bytes again, since that shows that the peer is reading.
const PROBE_AGAIN_MS: u64 = 10_000;
/// How often a write is retried on an authenticated connection whose socket is full. The kernel reports a socket as
/// writable only once a third of its buffer is free. A slow reader needs longer for that than the protocols' timeouts
/// allow.
const RETRY_WRITE_MS: u64 = 500;
/// A ping may have to wait behind other bytes in the kernel's send buffer. The shard then watches whether that buffer
/// drains, but only if it may hold at least this many bytes. Fewer bytes delay the ping too little to be worth a system
/// call.
const BACKLOG_BYTES_MIN: usize = 16 << 10;
/// How often the kernel's send buffer is sampled while a ping waits in it. A shorter interval notices sooner that the
/// peer is reading, and costs more system calls.
const BACKLOG_SAMPLE_MS: u64 = 250;

/// The times and flags that track whether a connection's peer is alive.
#[derive(Default)]
pub(crate) struct Liveness {
    pub(super) received_at: MonoTime,
    /// Time of the last known TCP acknowledgement from the peer or its proxy.
    acked_at: MonoTime,
    pub(super) written_at: MonoTime,
    /// The earliest time at which the connection may be probed.
    probe_from: MonoTime,
    /// The unsent bytes in the kernel's send buffer at the last sample, plus the bytes written since.
    unsent: usize,
    /// A [`Deadline::Backlog`] is pending.
    sampling: bool,
    /// The time by which the peer must answer a probe. `None` if no probe is outstanding. It is not a [`MonoTime`],
    /// whose `Option` would take another word in every connection.
    probe_deadline_ms: Option<NonZeroU64>,
    /// A [`Deadline::Silence`] is pending, to check whether the peer acknowledges the data that was written to its TCP
    /// socket.
    watching: bool,
    /// The last write filled the socket.
    was_blocked: bool,
    /// A [`Deadline::RetryWrite`] is pending.
    retrying: bool,
    /// The next pong answers a ping of the transport's own, so it is not reported to the protocol as activity.
    pub(crate) own_ping: bool,
}

impl Liveness {
    pub(crate) fn wrote(&mut self, bytes: usize) {
        self.unsent = self.unsent.saturating_add(bytes);
    }

    /// The time of the next check for unacknowledged TCP data. It is normally when the peer will have been silent for
    /// `dead_after_ms`, but between a sixth and a half of `dead_after_ms` from now. The upper bound lets the check turn
    /// off `TCP_USER_TIMEOUT` before that timeout drops a live peer whose receive window stays closed.
    fn next_check(&self, now: MonoTime, dead_after_ms: u64) -> MonoTime {
        (self.received_at.max(self.acked_at) + dead_after_ms)
            .clamp(now + dead_after_ms / 6, now + dead_after_ms / 2)
    }

    pub(crate) fn on_receive(&mut self, now: MonoTime) {
        self.received_at = now;
        self.probe_deadline_ms = None;
    }
}

impl<D: Driver> ShardIo<D> {
    /// Updates a connection's liveness after a flush, and starts the timers that check whether written data is
    /// acknowledged and that retry waiting output.
    pub(crate) fn note_flush(&mut self, id: ConnId, has_written: bool) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let life = &mut conn.liveness;
        let now = self.now.mono;

        if has_written {
            // TCP keep-alive does not run while data is unacknowledged, so a write starts a check of our own. Before
            // authentication the protocol's deadlines suffice, and `check_channel` covers sockets other than TCP.
            if conn.authenticated
                && matches!(conn.socket, Socket::Stream(_))
                && !mem::replace(&mut life.watching, true)
            {
                let at = life.next_check(now, self.shared.policy.dead_after_ms);
                self.timers.start(Deadline::Silence, at, id);
            }

            life.written_at = now;
            // A full socket that takes bytes again shows that its peer reads, so the peer needs no probe for a while.
            // The protocol is told too, with `ClientEvent::Progress`, so that its timeouts spare a slow reader.
            if life.was_blocked {
                life.on_receive(now);
                life.probe_from = now + PROBE_AGAIN_MS;
                self.deferred.push(ConnEvent::Progressed, id);
            }
        }
        life.was_blocked = conn.blocked;

        // The kernel reports a full socket as writable too late for the timeouts of a session with a slow reader.
        // Output that waits for a pong to confirm earlier output needs the timer too, since the pong may never come.
        let is_waiting = (conn.blocked && conn.authenticated) || conn.awaits_confirmation();
        if is_waiting && !conn.liveness.retrying {
            conn.liveness.retrying = true;
            self.timers.start(Deadline::RetryWrite, now + RETRY_WRITE_MS, id);
        }

        // The frames that a pause holds back must leave after it, even if no further frame comes.
        if let Some(limit) = &conn.unsent_limit
            && let Some(due_at) = limit.unconfirmed.pause_due_at()
        {
            self.timers.start(Deadline::RetryWrite, due_at.max(now + 1), id);
        }
    }

    /// Schedules another write to a connection whose output is waiting, although the socket has not been reported
    /// writable. See [`RETRY_WRITE_MS`].
    pub(crate) fn retry_write(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        conn.liveness.retrying = false;
        // Flush again if the socket was full, or if the connection carries MEDIA and has output. Such output may be
        // held back until a pong confirms that earlier output has arrived. That wait also ends on a timeout or when the
        // connection's input is paused, and neither of those starts a flush by itself.
        if mem::take(&mut conn.blocked) || (conn.unsent_limit.is_some() && conn.has_output()) {
            self.mark_dirty(id);
        }
    }

    /// Starts to sample the unsent bytes in the kernel's send buffer, before a ping is sent. A slow reader cannot
    /// answer the ping while megabytes wait ahead of it, so a shrinking buffer counts as activity.
    pub(crate) fn watch_backlog(&mut self, id: ConnId) {
        if self
            .conns
            .get(id)
            .is_some_and(|conn| !conn.liveness.sampling && conn.liveness.unsent >= BACKLOG_BYTES_MIN)
        {
            self.sample_backlog(id);
        }
    }

    /// Samples the unsent bytes in the kernel's send buffer. If there are fewer than at the last sample, the peer
    /// counts as active. Schedules another sample unless none are left.
    pub(crate) fn sample_backlog(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let Socket::Stream(socket) = conn.socket else {
            return;
        };
        let state = self
            .sockets
            .driver
            .with_descriptor(socket, tcp_state::of)
            .flatten();
        let unsent = state.map_or(0, |state| state.unsent);

        let life = &mut conn.liveness;
        if life.sampling && unsent < life.unsent {
            life.on_receive(self.now.mono);
            // The protocol has timeouts of its own, and learns of this through `ClientEvent::Progress`.
            self.deferred.push(ConnEvent::Progressed, id);
        }

        life.unsent = unsent;
        life.sampling = unsent > 0;
        if life.sampling {
            self.timers
                .start(Deadline::Backlog, self.now.mono + BACKLOG_SAMPLE_MS, id);
        }
    }

    /// Drops a peer that has been silent for too long, or schedules the next check.
    pub(crate) fn check_silence(&mut self, id: ConnId) {
        let next_due = match self.conns.get(id).map(|conn| conn.socket) {
            Some(Socket::Stream(socket)) => self.check_tcp(id, socket),
            Some(Socket::Channel(_)) => self.check_channel(id),
            None => None,
        };
        if let Some(at) = next_due {
            self.timers.start(Deadline::Silence, at, id);
        }
    }

    /// Drops the connection if its TCP peer has left data unacknowledged and has been silent for too long. Returns when
    /// to check again, or `None` if no further check is needed. The kernel's `TCP_USER_TIMEOUT` cannot do this job,
    /// because that timeout restarts at a write. That timeout would also wrongly drop a live reader whose receive
    /// window stays closed, as happens behind a proxy with a large buffer.
    fn check_tcp(&mut self, id: ConnId, socket: D::Socket) -> Option<MonoTime> {
        let now = self.now.mono;
        let dead_after_ms = self.shared.policy.dead_after_ms;
        let state = self.sockets.driver.with_descriptor(socket, |socket| {
            let state = tcp_state::of(socket)?;
            if state.unsent > 0 {
                tcp_state::allow_slow_reader(socket, dead_after_ms / 3);
            }
            Some(state)
        });
        let state = state.flatten().unwrap_or_default();

        let life = &mut self.conns.get_mut(id)?.liveness;
        if state.is_unacknowledged && state.silent_ms >= dead_after_ms {
            self.drop_dead(id);
            return None;
        }

        life.watching = state.is_unacknowledged || state.unsent > 0;
        life.acked_at = now.saturating_sub(state.silent_ms);
        life.watching.then(|| life.next_check(now, dead_after_ms))
    }

    /// Checks a channel: a connection that is carried by a UDP listener or a link from another node. Pings the peer if
    /// it has been silent for half of the allowed time, and returns when to check again. The kernel sends no
    /// keep-alives for a channel, so these checks begin as soon as it has authenticated.
    fn check_channel(&mut self, id: ConnId) -> Option<MonoTime> {
        let now = self.now.mono;
        let half_ms = self.shared.policy.dead_after_ms / 2;
        let ask_at = self.conns.get(id)?.liveness.received_at + half_ms;
        if now < ask_at {
            return Some(ask_at);
        }
        self.drop_unless_ping_answered(id, half_ms);
        Some(now + half_ms)
    }

    fn drop_dead(&mut self, id: ConnId) {
        self.close(id, CloseHow::Evict, CloseReason::IdleDeadline, Cause::PeerSilent);
        self.end(id, Cause::PeerSilent);
    }

    /// Sends a ping whose pong is not reported to the protocol as activity.
    fn own_ping(&mut self, id: ConnId) {
        if let Some(channel) = self.channel(id) {
            self.sockets.of(channel).ping(channel.id, false);
            return;
        }
        self.ping(id);
        if let Some(conn) = self.conns.get_mut(id) {
            conn.liveness.own_ping = true;
        }
    }

    /// Pings the peer, and drops it unless something arrives in time.
    fn drop_unless_ping_answered(&mut self, id: ConnId, within_ms: u64) {
        self.own_ping(id);
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };

        // An earlier probe that is still unanswered keeps its deadline.
        let by = self.now.mono + within_ms;
        let life = &mut conn.liveness;
        life.probe_deadline_ms = life
            .probe_deadline_ms
            .into_iter()
            .chain(NonZeroU64::new(by.as_ms()))
            .min();
        self.timers.start(Deadline::Probe, by, id);
    }

    /// Schedules [`Self::keep_alive`] for one ping interval after the connection was last written to.
    pub(crate) fn schedule_keep_alive(&mut self, id: ConnId, written_at: MonoTime) {
        let interval_ms = self.shared.policy.ping_interval_ms;
        let step_ms = (interval_ms / KEEP_ALIVE_STEPS).max(1);
        let at = MonoTime::from_ms((written_at + interval_ms).as_ms().next_multiple_of(step_ms));
        self.timers.start(Deadline::KeepAlive, at, id);
    }

    /// Pings the connection if it was sent nothing for the ping interval and has nothing queued, and schedules the next check.
    pub(crate) fn keep_alive(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get(id) else {
            return;
        };
        let now = self.now.mono;
        let written_at = conn.liveness.written_at;
        if now < written_at + self.shared.policy.ping_interval_ms {
            self.schedule_keep_alive(id, written_at);
            return;
        }

        if !conn.has_output() {
            self.own_ping(id);
        }
        self.schedule_keep_alive(id, now);
    }

    /// Looks for dead connections among those that count against `limit`. Examines [`PROBE_CANDIDATES_MAX`] of the
    /// shard's connections, continuing where the last call stopped, and pings up to [`PROBES_MAX`] authenticated ones
    /// that have been silent the longest.
    pub(crate) fn probe(&mut self, limit: &Arc<ConnectionLimit>) {
        let now = self.now.mono;
        let examined = self
            .conns
            .next_ids(&mut self.next_probed_index, PROBE_CANDIDATES_MAX);

        let candidate = |id| {
            let conn = self.conns.get(id)?;
            let can_ping = matches!(conn.socket, Socket::Channel(_)) || conn.framer.ping_frame().is_some();
            // A ping would wait behind queued output. A connection with output is therefore probed only if its peer has
            // shown no sign of life for `dead_after_ms`.
            let is_stalled = conn.liveness.received_at + self.shared.policy.dead_after_ms <= now;
            let can_answer = can_ping && conn.accepts_input() && (!conn.has_output() || is_stalled);
            let is_due = conn.authenticated && conn.liveness.probe_from <= now;
            (can_answer && is_due && conn.permit.as_ref()?.belongs_to(limit))
                .then_some((conn.liveness.received_at, id))
        };

        let mut silent: Vec<_> = examined.into_iter().filter_map(candidate).collect();
        if silent.len() > PROBES_MAX {
            silent.select_nth_unstable(PROBES_MAX);
        }

        for (_, id) in silent.into_iter().take(PROBES_MAX) {
            self.drop_unless_ping_answered(id, PROBE_MS);
            if let Some(conn) = self.conns.get_mut(id) {
                conn.liveness.probe_from = now + PROBE_AGAIN_MS;
            }
        }
    }

    /// Drops the connection if it has not answered its probe. It is spared if its input is paused or postponed, since
    /// the answer may then be unread.
    pub(crate) fn probe_expired(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get(id)
            && conn
                .liveness
                .probe_deadline_ms
                .is_some_and(|by_ms| MonoTime::from_ms(by_ms.get()) <= self.now.mono)
            && conn.accepts_input()
            && !conn.account.backlogged
        {
            self.drop_dead(id);
        }
    }
}
