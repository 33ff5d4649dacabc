//! The federation hub: it accepts signed envelopes from edges and queues each for its target.
//!
//! The hub is one realm. It decides in memory, appends one journal record per envelope, and acknowledges and delivers once
//! that record is durable.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `session` | the handshake, frame dispatch, keep-alive and closing |
//! | `submit`, `control` | accepting an envelope; envelopes to and from the hub itself |
//! | `directory` | the agents of all edges, and sending the list at a limited rate |
//! | `deliver` | sending replies and outbox entries; acknowledgements |
//! | `commit`, `load` | finishing or undoing a batch; rebuilding the state from the store |
//! | `placement` | forwarding connections to the node that serves the hub, and stopping when it moves |
//! | `edge`, `outbox`, `journal`, `records` | the state, in memory and stored |
//! | `blocking` | the operator's work on the stored state, outside the shards |

mod blocking;
mod commit;
mod config;
mod control;
mod deliver;
mod directory;
mod edge;
mod journal;
mod load;
mod metrics;
mod outbox;
mod placement;
mod records;
mod session;
mod submit;

pub use blocking::{mark_restored, routing_log};
pub use config::Config;
pub use metrics::{EdgeMetrics, Metrics};
pub use records::{Route, Row};

use crate::core::budget::LogThrottle;
use crate::core::disk_budget::DiskBudget;
use crate::core::refusal_log::RefusalLog;
use crate::core::{
    Answer, Cause, ConnId, Connections, Effects, EngineMessage, Flow, Inbound, Migration, Now, Opening,
    PendingRequests, Placement, Protocol, RequestId, Rules, Timers, codec,
};
use bytes::Bytes;
use directory::Directory;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::cluster::{Slot, SlotSet};
use drover_storage::{Generation, StoreError};
use drover_wire::federation::{Code, Trust, Uuid, close};
use edge::{EdgeId, Edges};
use journal::Journal;
use session::Session;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The hub's number among the protocols of a shard.
pub const PROTOCOL: Protocol = Protocol(3);

/// The interval of expiry, compaction and retries after a storage failure.
const SWEEP_MS: u64 = 1000;

/// The body of the hub's engine messages.
enum Posted {
    Trust(Arc<Trust>),
    Config(Arc<Config>),
}

/// A message for the hub's shard ([`Config::home`]) that replaces the set of trusted edges and their keys.
pub fn trust_update(trust: Arc<Trust>) -> EngineMessage {
    EngineMessage::new(PROTOCOL, Posted::Trust(trust))
}

/// A message for the hub's shard ([`Config::home`]) that replaces the settings. Only the limits on outboxes and submits may
/// differ from the old settings. [`Config::limits`] must not, because the edges were told those when they connected.
pub fn reconfigure(config: Arc<Config>) -> EngineMessage {
    EngineMessage::new(PROTOCOL, Posted::Config(config))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Another shard owns the hub.
    OtherShard,
    Unloaded,
    Loading,
    Serving,
}

/// What a store request is for.
enum Purpose {
    Load(load::Step),
    Commit,
    /// A read of an edge's outbox entries, starting at this journal position.
    Fetch(EdgeId, u64),
}

/// The hub's state on one shard. On every shard but [`Config::home`], it only passes new connections on to the shard
/// that serves the hub.
pub struct Hub {
    config: Arc<Config>,
    trust: Arc<Trust>,
    metrics: Arc<Metrics>,
    random: blake3::OutputReader,
    phase: Phase,
    draining: bool,
    placement: Placement,
    /// The generation (fencing token) of the hub's cluster slot, under which this node writes. `None` while the node
    /// does not own that slot.
    generation: Option<Generation>,
    /// Set from a change in the owner or generation of the hub's slot until the hub's connections and store requests
    /// have ended.
    stopping: bool,
    edges: Edges,
    journal: Journal,
    disk_budget: Option<Arc<DiskBudget>>,
    sessions: Connections<Session>,
    /// Connections that may have something to send at the end of the turn.
    writable: BTreeSet<ConnId>,
    /// Connections with replies or entries that are not durable yet.
    awaiting_commit: BTreeSet<ConnId>,
    directory: Directory,
    /// When a commit last failed.
    failed_at: Option<MonoTime>,
    /// Set after a failed commit, so that the hub does not commit again before `sweep_at`.
    backing_off: bool,
    /// When the periodic work is next due, which also loads a hub that is unloaded. 0 means at once.
    sweep_at: MonoTime,
    timers: Timers<ConnId>,
    pending_requests: PendingRequests<Purpose>,
    warnings: LogThrottle,
    refusals: RefusalLog,
}

impl Hub {
    /// Creates the hub's state for one shard. Nonces and ids are derived from `seed`, which must be secret and different at
    /// every start.
    pub fn new(
        config: Arc<Config>,
        trust: Arc<Trust>,
        metrics: Arc<Metrics>,
        shard: usize,
        seed: [u8; 32],
    ) -> Self {
        Self {
            phase: if shard == config.home() {
                Phase::Unloaded
            } else {
                Phase::OtherShard
            },
            config,
            trust,
            metrics,
            random: blake3::Hasher::new_keyed(&seed).finalize_xof(),
            draining: false,
            placement: Placement::default(),
            // This matches the default placement, in which this node owns every slot.
            generation: Some(Generation::FIRST),
            stopping: false,
            edges: Edges::default(),
            journal: Journal::default(),
            disk_budget: None,
            sessions: Connections::default(),
            writable: BTreeSet::new(),
            awaiting_commit: BTreeSet::new(),
            directory: Directory::default(),
            failed_at: None,
            backing_off: false,
            sweep_at: MonoTime::ZERO,
            timers: Timers::default(),
            pending_requests: PendingRequests::new(PROTOCOL),
            warnings: LogThrottle::default(),
            refusals: RefusalLog::default(),
        }
    }

    fn random<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.random.fill(&mut bytes);
        bytes
    }

    fn new_id(&mut self, now: Now) -> Uuid {
        Uuid::new(now.wall.as_ms(), self.random())
    }

    /// Returns the cutoff time for duplicate detection. A repeat of an envelope that was accepted at or before the
    /// cutoff is no longer recognised.
    fn seen_since(&self, now: Now) -> WallTime {
        now.wall.saturating_sub(self.config.seen_retention_ms)
    }

    /// The periodic work: expiry, health reports, another try for stalled connections, and scheduling a compaction.
    fn sweep(&mut self, now: Now) {
        let since = self.seen_since(now);
        for id in self.edges.ids() {
            self.edges[id].seen.expire(since.as_ms());
            self.expire(now, id);
            self.report_health(now, id);

            // A flush retries a failed read of the outbox, and resumes an edge that was paused for flooding.
            let edge = &mut self.edges[id];
            if let Some(conn) = edge.conn
                && (edge.outbox.bytes > 0 || edge.is_flooding())
            {
                self.writable.insert(conn);
            }
            edge.excess_bytes = 0;
        }

        // When the hub is loaded, it rebuilds the sets that detect duplicates from the routing log. A row must
        // therefore stay for `seen_retention_ms` even if `routing_log_retention_ms` is shorter.
        let log_since = now.wall.saturating_sub(self.config.routing_log_retention_ms);
        self.journal.compact_before = Some(since.min(log_since));
    }

    /// Has messages to absent recipients refused while `budget` has no room for them.
    #[must_use]
    pub fn with_disk_budget(mut self, budget: Option<Arc<DiskBudget>>) -> Self {
        self.disk_budget = budget;
        self
    }
}

impl Rules for Hub {
    fn protocol(&self) -> Protocol {
        PROTOCOL
    }

    fn opened(&mut self, now: Now, conn: ConnId, _: Opening, fx: &mut dyn Effects) {
        self.route(now, conn, fx);
    }

    fn arrived(&mut self, now: Now, conn: ConnId, _: Migration, fx: &mut dyn Effects) {
        self.route(now, conn, fx);
    }

    fn joined(&mut self, now: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        match codec::decode(&session, placement::SESSION_BYTES_MAX) {
            Some(placement::Forwarded {}) if self.is_open() => self.open(now, conn),
            _ => self.close_now(conn, close::INTERNAL, Cause::OwnerUnreachable, fx),
        }
    }

    fn stranded(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.close_now(conn, close::INTERNAL, Cause::OwnerUnreachable, fx);
    }

    fn placed(&mut self, now: Now, placement: &Placement, _: &mut dyn Effects) {
        self.placement = placement.clone();
        if self.phase != Phase::OtherShard {
            self.follow_placement(now);
        }
    }

    fn is_settled(&self) -> bool {
        !self.stopping
    }

    fn busy_slots(&self, slots: &mut SlotSet) {
        let has_sessions = self.sessions.iter().next().is_some();
        slots.extend(has_sessions.then_some(Slot::FIRST));
    }

    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        self.receive(now, conn, message.payload(), fx)
    }

    /// Rejects a WebSocket message of the wrong type. The method is named for the protocols that expect binary
    /// messages. The hub expects text, so here the offending message is binary.
    fn text(&mut self, now: Now, conn: ConnId, _: &mut dyn Effects) {
        self.fail(now, conn, Code::BadFrame, Cause::WrongMessageType);
    }

    fn oversize(&mut self, _: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.close_now(conn, close::TOO_LARGE, Cause::MessageTooLarge, fx);
    }

    fn left(&mut self, now: Now, conn: ConnId, _: &mut dyn Effects) {
        self.close(now, conn, close::NORMAL, Cause::ClientLeft);
    }

    fn closed(&mut self, _: Now, conn: ConnId, _: &mut dyn Effects) {
        self.detach(conn);
        self.sessions.remove(conn);
        self.awaiting_commit.remove(&conn);
    }

    fn on_capacity(&mut self, _: Now, conn: ConnId, _: &mut dyn Effects) {
        self.writable.insert(conn);
    }

    fn stored(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        match (self.pending_requests.redeem(request_id), answer) {
            (Some(Purpose::Load(step)), answer) => self.loaded(now, step, answer, fx),
            // The realm was dropped while the request was in flight.
            _ if self.phase != Phase::Serving => {}
            (Some(Purpose::Commit), Answer::Append(mut outcomes)) if outcomes.len() == 1 => {
                self.committed(now, outcomes.remove(0))
            }
            // In a cluster, this error can mean that another node has taken over the hub, so the state in memory is
            // dropped.
            (Some(Purpose::Fetch(..)), Answer::Read(Err(StoreError::Unknown)))
                if self.placement.is_shared() =>
            {
                self.drop_realm(now)
            }
            (Some(Purpose::Fetch(id, first)), Answer::Read(records)) => self.fetched(id, first, records),
            _ => self.broken(now, "an answer does not match its request"),
        }
    }

    fn posted(&mut self, now: Now, message: EngineMessage, _: &mut dyn Effects) {
        let old = match message.open() {
            Posted::Trust(trust) => std::mem::replace(&mut self.trust, trust),
            Posted::Config(config) => {
                self.config = config;
                return;
            }
        };

        for id in self.edges.ids() {
            let edge = &self.edges[id];
            let key = |trust: &Trust| trust.active(&edge.name).map(|peer| peer.key);
            if let Some(conn) = edge.conn
                && key(&old) != key(&self.trust)
            {
                self.close(now, conn, close::REVOKED, Cause::EdgeKeyChanged);
            }
        }
    }

    fn next_wake(&self) -> Option<MonoTime> {
        let others = [self.timers.next_due(), self.next_slice()].into_iter().flatten();
        (self.phase != Phase::OtherShard).then(|| others.fold(self.sweep_at, MonoTime::min))
    }

    fn tick(&mut self, now: Now, fx: &mut dyn Effects) {
        while let Some((at, conn)) = self.timers.pop_due(now.mono) {
            self.timer(now, conn, at, fx);
        }

        if now.mono >= self.sweep_at {
            self.sweep_at = now.mono + SWEEP_MS;
            self.backing_off = false;
            match self.phase {
                _ if self.draining || !self.is_open() => {}
                Phase::Unloaded if self.pending_requests.is_empty() => self.load(fx),
                Phase::Serving => self.sweep(now),
                _ => {}
            }
        }
    }

    fn end_of_turn(&mut self, now: Now, fx: &mut dyn Effects) {
        if self.stopping {
            self.refuse_open_batch(now);
        }
        while let Some(conn) = self.writable.pop_first() {
            self.flush(now, conn, fx);
        }
        if self.stopping {
            self.finish_stopping();
        }
        self.commit(now, fx);
    }

    fn drain(&mut self, now: Now, _: &mut dyn Effects) {
        self.draining = true;
        self.say_bye(now);
    }

    fn drained(&self) -> bool {
        let stored = self.phase != Phase::Serving || self.backing_off || self.journal.is_idle();
        stored && self.sessions.iter().next().is_none()
    }
}
