//! Carries out what a shard's engine asks of the transport (its `Effects`) on the simulated host. The scenario gets to
//! observe or alter these requests.

use super::agenda::Scheduled;
use super::host::{Host, Queued};
use super::net::Phase;
use super::{Line, Scenario};
use bytes::Bytes;
use drover_engine::Cause;
use drover_engine::core::effects::{
    ConnectionEffects, SingleNode, SlowCheck, StoreEffects, StreamEffects, TenantEffects, ThreadEffects,
};
use drover_engine::core::outbox::{Capacity, Outbound};
use drover_engine::core::wake::Wake;
use drover_engine::core::{CloseHow, CloseReason, ConnId, EngineMessage, Migration, Request, RequestId};

/// How long the output of a closed connection may take to leave, as in the transport.
const FLUSH_US: u64 = 5_000_000;
const CLOSE_FRAME: &[u8] = &[0x88, 0];
const PING_FRAME: &[u8] = &[0x89, 0];

pub(super) struct ShardEffects<'a> {
    pub(super) shard: usize,
    pub(super) host: &'a mut Host,
    pub(super) scenario: &'a mut dyn Scenario,
}

impl ShardEffects<'_> {
    /// Writes a connection's outbox as far as its socket takes it.
    pub(super) fn flush(&mut self, line: Line) {
        let Self { host, scenario, .. } = self;
        scenario.flushes(line, host);
        let latency_us = host.latency_us();
        let mono_ms = host.now().mono.as_ms();
        host.net.flush(line, latency_us, &mut host.agenda, |progress| {
            scenario.progress(line, mono_ms, progress)
        });

        if !host.net.is_backed_up(line) && host.watched.remove(&line) {
            host.written.push_back(line);
        }
    }

    /// Translates this shard's id of a connection into the simulator's number for it. Returns `None` unless the
    /// connection is open.
    fn line_if_open(&self, conn: ConnId) -> Option<Line> {
        self.host.net.find(self.shard, conn)
    }

    /// Queues a WebSocket ping or close frame, even if the outbox is full.
    fn control(&mut self, line: Line, frame: &'static [u8]) {
        self.host.net.conns[line].outbox.force(Outbound {
            bytes: Bytes::from_static(frame),
            messages: 1,
            cost: 0,
        });
        self.host.net.mark_dirty(line);
    }

    /// Closes a connection for the engine, unless the scenario prevents it.
    fn end(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: Option<u16>) {
        let Some(line) = self.line_if_open(conn) else {
            return;
        };
        if !self.scenario.closes(line, how, code, self.host) {
            return;
        }
        let no_message = &[];
        self.host.note(
            &format!("closed ({how:?}, {reason:?}): connection"),
            line,
            no_message,
        );
        self.host.coverage.add(closed_for(reason), 1);

        let conn = &mut self.host.net.conns[line];
        if how == CloseHow::Evict {
            let keep_partial = true;
            conn.outbox.clear(keep_partial);
        }
        conn.phase = Phase::Closing;
        // The engine no longer waits for capacity in this outbox.
        conn.watched = false;
        conn.inbox.clear();
        self.control(line, CLOSE_FRAME);
        self.host.net.closed.push_back(line);

        // If the outbox has not drained after `FLUSH_US`, which is both bounds of the delay, these resets end the
        // connection on both sides. They have no effect on a connection that has ended by then.
        self.host
            .after(FLUSH_US, FLUSH_US, Scheduled::RelaySeesReset(line));
        self.host
            .after(FLUSH_US, FLUSH_US, Scheduled::ClientSeesReset(line));

        // An eviction does not wait for the end of the turn, when other outboxes are written.
        if how == CloseHow::Evict {
            self.flush(line);
        }
    }
}

impl ConnectionEffects for ShardEffects<'_> {
    fn capacity(&mut self, conn: ConnId) -> Capacity {
        let Some(line) = self.line_if_open(conn) else {
            return Capacity::NONE;
        };
        if !self.host.net.conns[line].outbox.capacity().is_half() {
            self.flush(line);
        }
        self.host.net.conns[line].outbox.capacity()
    }

    fn send(&mut self, conn: ConnId, out: Outbound) -> bool {
        let Some(line) = self.line_if_open(conn) else {
            return false;
        };
        self.scenario.queue(line, out, self.host)
    }

    fn media(&mut self, conn: ConnId, message: &Bytes) {
        if let Some(line) = self.host.net.by_id_any_phase(self.shard, conn) {
            self.scenario.queue_media(line, message, self.host);
        }
    }

    fn watch_capacity(&mut self, conn: ConnId) {
        if let Some(line) = self.line_if_open(conn) {
            self.host.net.conns[line].watched = true;
            self.host.net.mark_dirty(line);
        }
    }

    fn watch_written(&mut self, conn: ConnId) {
        if let Some(line) = self.line_if_open(conn) {
            self.host.watched.insert(line);
            self.host.net.mark_dirty(line);
        }
    }

    fn close(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, _: Cause) {
        self.end(conn, how, reason, None);
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: u16, _: Cause) {
        self.end(conn, how, reason, Some(code));
    }

    fn ping(&mut self, conn: ConnId) {
        let Some(line) = self.line_if_open(conn) else {
            return;
        };
        self.scenario.pinged(line, self.host);
        if self.host.net.conns[line].outbox.capacity().messages > 0 {
            self.control(line, PING_FRAME);
        }
    }

    fn resume(&mut self, conn: ConnId) {
        if let Some(line) = self.line_if_open(conn)
            && std::mem::take(&mut self.host.net.conns[line].paused)
        {
            self.host.net.resumed.push_back(line);
        }
    }

    fn authenticated(&mut self, conn: ConnId) {
        if let Some(line) = self.host.net.by_id_any_phase(self.shard, conn) {
            self.scenario.authenticated(line, self.host);
        }
    }

    fn message_limit(&mut self, _: ConnId, _: usize) {}
}

impl StreamEffects for ShardEffects<'_> {}

impl TenantEffects for ShardEffects<'_> {}

impl StoreEffects for ShardEffects<'_> {
    fn request(&mut self, request_id: RequestId, mut request: Request) {
        let early_answer = self
            .scenario
            .request((self.shard, request_id), &mut request, self.host);

        // The request goes to the store even if the scenario has already answered it. In that case it goes without a
        // request id, so that the store's answer is dropped and the engine gets only one.
        let store_request_id = early_answer.is_none().then_some(request_id);
        self.host.ask_store(self.shard, store_request_id, request);
        if let Some(answer) = early_answer {
            self.host.queue(self.shard, Queued::Stored(request_id, answer));
        }
    }
}

impl ThreadEffects for ShardEffects<'_> {
    fn migrate(&mut self, conn: ConnId, shard: usize, session: Box<Migration>) {
        if let Some(line) = self.line_if_open(conn) {
            self.host.net.conns[line].phase = Phase::Migrating(shard, session);
            self.host.net.migrating.push_back(line);
        }
    }

    fn post(&mut self, shard: usize, message: EngineMessage) {
        self.host.post(shard, message);
    }

    fn wake(&mut self, wakes: Vec<Wake>) {
        self.scenario.wakes(self.shard, wakes, self.host);
    }

    fn offload(&mut self, request_id: RequestId, check: Box<dyn SlowCheck>) -> bool {
        // Sometimes refuse, as if too many checks were in progress.
        if self.host.faults.chance(0.05) {
            return false;
        }

        let hashed = Scheduled::Hashed {
            shard: self.shard,
            request_id,
            matches: self.scenario.code_matches(&crate::harness::code_check(check)),
            process: self.host.process,
        };
        self.host.after(10_000, 500_000, hashed);
        true
    }
}

impl SingleNode for ShardEffects<'_> {}

/// The name under which the coverage counts a close for this reason.
const fn closed_for(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Client => "closed after the peer left",
        CloseReason::HandshakeDeadline => "closed for the handshake's deadline",
        CloseReason::IdleDeadline => "closed for silence",
        CloseReason::Evicted => "evicted",
        CloseReason::Protocol => "closed by a refusal",
        CloseReason::SlowReader => "closed for slow reading",
        CloseReason::Shutdown => "closed with their workspace",
    }
}
