//! The TrueSeal relay: anonymous pushes into per-device inboxes, delivered until the device acknowledges them.
//!
//! An inbox is a realm. A receive session moves to the shard of its inbox. A push session stays where it was accepted;
//! its pushes travel to their inboxes and the outcomes travel back, one engine message per shard and turn. To an inbox on
//! another node, a receive session is forwarded and each push is an RPC.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `session` | frames in, ordered replies out, deadlines |
//! | `push` | routing and admitting a push |
//! | `commit` | group commit of blobs and deletions |
//! | `deliver` | subscribing, paging through an inbox, acknowledgements |
//! | `load`, `sweep` | loading and unloading inboxes; deleting what has expired |
//! | `placement`, `remote` | which inboxes this node serves; what is exchanged with other nodes |
//! | `inbox`, `index` | an inbox in memory, and its live blobs |
//! | `recover` | dropping an inbox whose memory cannot be trusted, or whose slot has gone |
//! | [`import`] | the stored form of what another relay held |
//! | [`transfer`], `blocking` | the names and marks of inboxes; adding one to a store that is in use |
//! | `config` | settings and counters |
//! | `store_limit` | the limit on all inboxes together |

pub mod blocking;
mod commit;
mod config;
mod deliver;
pub mod import;
mod inbox;
mod index;
mod load;
mod placement;
mod push;
mod recover;
mod remote;
mod session;
mod store_limit;
mod sweep;
pub mod transfer;

pub use config::{Config, Metrics};
pub use store_limit::StoreLimit;

use crate::core::budget::LogThrottle;
use crate::core::disk_budget::DiskBudget;
use crate::core::refusal_log::RefusalLog;
use crate::core::slot_counts::SlotCounts;
use crate::core::{
    Answer, Caller, Cause, CloseHow, CloseReason, CommitPipelines, ConnId, Connections, Effects,
    EngineMessage, Flow, Inbound, LockReply, Migration, Now, Opening, PendingRequests, PipelineId, Placement,
    Protocol, RequestId, RpcError, Rules, Timers,
};
use bytes::Bytes;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::{Slot, SlotSet};
use drover_wire::trueseal::{Key, Variant};
use hashbrown::HashMap;
use std::mem;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// TrueSeal's number among the protocols.
pub const PROTOCOL: Protocol = Protocol(2);
/// The [`Opening::target`] of a device that sent no version.
pub const UNVERSIONED: &str = "unversioned";
const TSP: &str = "tsp";

/// The [`Opening::target`] that selects this variant's rules for a session. Whatever its variant, a session with an
/// [`Opening::identity`] is a receive session, and one without is a push session.
pub fn target(variant: Variant) -> &'static str {
    match variant {
        Variant::Tsp => TSP,
        Variant::Unversioned => UNVERSIONED,
        _ => "",
    }
}

/// Builds the engine message that replaces the limits of the shard that receives it.
/// Send it to every shard. `config` must have as many shards as the settings that it replaces, and either their store
/// limit or a [resized](StoreLimit::resized) clone of it.
pub fn reconfigure(config: Arc<Config>) -> EngineMessage {
    let transfer = push::Transfer {
        settings: Some(config),
        ..push::Transfer::default()
    };
    EngineMessage::new(PROTOCOL, transfer)
}

/// What an outstanding request to the store or to another node is for.
enum Pending {
    Commit(PipelineId<Key>),
    Load(Key),
    /// A read of the next blobs to deliver to this session, within this range of sequence numbers.
    Page(ConnId, RangeInclusive<u64>),
    Sweep,
    RemotePush(push::Origin, Slot),
    RemoteSweep,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Session(ConnId),
    Inbox(Key),
}

/// TrueSeal's state on one shard.
pub struct TrueSeal {
    shard: usize,
    config: Arc<Config>,
    disk_budget: Option<Arc<DiskBudget>>,
    metrics: Arc<Metrics>,
    sessions: Connections<session::Session>,
    /// Sessions that may have something to send at the end of the turn.
    dirty: Vec<ConnId>,
    inboxes: HashMap<Key, Box<inbox::Inbox>>,
    /// This turn's engine messages, by destination shard.
    outgoing: Vec<push::Transfer>,
    /// This turn's replies to other nodes.
    replies: Vec<(Caller, push::Outcome)>,
    /// The size of the pushes that have no outcome yet, in bytes plus a fixed amount for each. It covers those that
    /// this shard's sessions have read and those that other nodes have sent.
    unanswered_bytes: usize,
    commits: CommitPipelines<Key, Vec<commit::Change>>,
    placement: Placement,
    /// The number of this shard's receive sessions in each slot.
    receivers: SlotCounts,
    /// The number of pushes in each slot that wait for the reply of another node.
    remote_pushes: SlotCounts,
    sweep: sweep::Sweep,
    pending_requests: PendingRequests<Pending>,
    timers: Timers<Timer>,
    recovery: recover::Recovery,
    failure_log: LogThrottle,
    refusals: RefusalLog,
    draining: bool,
}

impl TrueSeal {
    /// The state of shard number `shard`, with nothing loaded.
    pub fn new(shard: usize, config: Arc<Config>, metrics: Arc<Metrics>) -> Self {
        Self {
            shard,
            sweep: sweep::Sweep::new(shard, &config),
            outgoing: (0..config.shards).map(|_| push::Transfer::default()).collect(),
            disk_budget: None,
            config,
            metrics,
            sessions: Connections::default(),
            dirty: Vec::new(),
            inboxes: HashMap::new(),
            unanswered_bytes: 0,
            commits: CommitPipelines::default(),
            replies: Vec::new(),
            placement: Placement::default(),
            receivers: SlotCounts::default(),
            remote_pushes: SlotCounts::default(),
            pending_requests: PendingRequests::new(PROTOCOL),
            timers: Timers::default(),
            recovery: recover::Recovery::default(),
            failure_log: LogThrottle::default(),
            refusals: RefusalLog::default(),
            draining: false,
        }
    }

    /// Refuses the pushes that `budget` has no room for.
    #[must_use]
    pub fn with_disk_budget(mut self, budget: Arc<DiskBudget>) -> Self {
        self.disk_budget = Some(budget);
        self
    }

    /// Whether [`Rules::end_of_turn`] has anything to do.
    fn has_output(&self) -> bool {
        !self.dirty.is_empty()
            || !self.replies.is_empty()
            || self.recovery.is_due()
            || self.can_commit()
            || self.outgoing.iter().any(|message| !message.is_empty())
    }

    /// Counts and logs a store failure. For privacy, the line names no inbox, and is throttled so that the log does not
    /// show when messages arrive.
    fn store_failed(&mut self, now: Now, error: drover_storage::StoreError) {
        self.metrics.store_failures.add(1);
        if self.failure_log.due(now.mono).is_some() {
            tracing::error!(%error, "trueseal: a store request failed");
        }
    }
}

impl Rules for TrueSeal {
    fn protocol(&self) -> Protocol {
        PROTOCOL
    }

    fn opened(&mut self, now: Now, conn: ConnId, opening: Opening, fx: &mut dyn Effects) {
        // This is the inverse of `target`. The variants differ by the prefix that the connection began with, and
        // `Tseal` has the empty target.
        let variant = match &*opening.target {
            TSP => Variant::Tsp,
            UNVERSIONED => Variant::Unversioned,
            _ => Variant::Tseal,
        };

        // Only a receive session has a device, since pushes are anonymous. A node whose cluster lease is overdue may
        // be wrong about who owns the inbox, so it forwards nothing, and closes such a session in `establish`.
        let device = opening.identity.map(Key);
        if let Some(device) = device
            && !self.placement.is_lapsed()
            && !self.owns(device)
        {
            remote::forward(conn, device, variant, fx);
            return;
        }

        let session = Box::new(session::Session::new(
            now,
            variant,
            device,
            opening.age_ms,
            &self.config,
        ));
        match device.map(|device| self.config.shard_of(device)) {
            Some(owner) if owner != self.shard => fx.migrate(conn, owner, Migration::new(PROTOCOL, session)),
            _ => self.establish(now, conn, session, fx),
        }
    }

    fn arrived(&mut self, now: Now, conn: ConnId, migration: Migration, fx: &mut dyn Effects) {
        self.establish(now, conn, migration.open(), fx);
    }

    fn joined(&mut self, now: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        self.join(now, conn, &session, fx);
    }

    fn stranded(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        // Before it is closed, a session that has sent pushes gets the replies to those whose outcome is known.
        self.flush(now, conn, fx);
        self.close(
            now,
            conn,
            CloseHow::Flush,
            CloseReason::Shutdown,
            Cause::OwnerUnreachable,
            fx,
        );
    }

    fn placed(&mut self, now: Now, placement: &Placement, fx: &mut dyn Effects) {
        self.follow_placement(now, placement, fx);
    }

    fn lock(&mut self, now: Now, realm: RealmId, reply: LockReply, fx: &mut dyn Effects) {
        let is_locked = match transfer::key_of(&realm) {
            Some(key) => self.lock_inbox(now, key, fx),
            None => false,
        };
        reply(is_locked);
    }

    fn release(&mut self, _: Now, realm: RealmId, _: &mut dyn Effects) {
        if let Some(key) = transfer::key_of(&realm) {
            self.recovery.release(key);
        }
    }

    fn is_settled(&self) -> bool {
        self.recovery.is_settled()
    }

    fn busy_slots(&self, slots: &mut SlotSet) {
        slots.extend(self.receivers.slots());
    }

    fn on_rpc(&mut self, now: Now, caller: Caller, request: Bytes, fx: &mut dyn Effects) {
        self.serve_call(now, caller, &request, fx);
    }

    fn on_rpc_reply(
        &mut self,
        now: Now,
        request_id: RequestId,
        reply: Result<Bytes, RpcError>,
        _: &mut dyn Effects,
    ) {
        match self.pending_requests.redeem(request_id) {
            Some(Pending::RemotePush(origin, slot)) => {
                self.remote_pushes.remove(slot);
                self.answer(origin, remote::outcome(reply));
            }
            Some(Pending::RemoteSweep) => self.sweep.lister.rpc_done(now),
            _ => self.recovery.report("a reply without a call"),
        }
    }

    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        self.frame(now, conn, message.into_payload(), fx)
    }

    fn left(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.finish(now, conn, CloseReason::Client, Cause::ClientLeft, fx);
    }

    fn closed(&mut self, now: Now, conn: ConnId, _: &mut dyn Effects) {
        self.forget(now, conn);
    }

    fn activity(&mut self, now: Now, conn: ConnId, _: &mut dyn Effects) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.active(now);
        }
    }

    fn on_capacity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.written(now, conn, fx);
    }

    fn written(&mut self, _: Now, conn: ConnId, _: &mut dyn Effects) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.written();
            session.mark(conn, &mut self.dirty);
        }
    }

    fn stored(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        match (self.pending_requests.redeem(request_id), answer) {
            (Some(Pending::Commit(pipeline)), Answer::Append(outcomes))
                if self.commits.in_flight(pipeline).map(Vec::len) == Some(outcomes.len()) =>
            {
                self.committed(now, pipeline, outcomes)
            }
            (Some(Pending::Load(key)), _) if self.recovery.is_dropped(key) => {}
            (Some(Pending::Load(key)), Answer::Head(head)) => self.head_loaded(now, key, head, fx),
            (Some(Pending::Load(key)), Answer::Index(page)) => self.index_loaded(now, key, page, fx),
            (Some(Pending::Page(conn, seqs)), Answer::Read(page)) => {
                self.page_read(now, conn, seqs, page, fx)
            }
            (Some(Pending::Sweep), Answer::Streams(page)) => self.sweep_listed(now, page),
            (pending, _) => self.unexpected_answer(now, pending, fx),
        }
    }

    fn posted(&mut self, now: Now, message: EngineMessage, fx: &mut dyn Effects) {
        let push::Transfer {
            pushes,
            outcomes,
            sweep,
            settings,
        } = message.open();
        if let Some(config) = settings {
            self.config = config;
        }

        for note in sweep {
            self.sweep_note(now, note, fx);
        }
        for push in pushes {
            self.admit(now, push, fx);
        }
        for (origin, outcome) in outcomes {
            self.answer(origin, outcome);
        }
    }

    fn next_wake(&self) -> Option<MonoTime> {
        if self.has_output() {
            Some(MonoTime::ZERO)
        } else {
            [self.timers.next_due(), self.sweep.lister.next_due()]
                .into_iter()
                .flatten()
                .min()
        }
    }

    fn tick(&mut self, now: Now, fx: &mut dyn Effects) {
        while let Some((at, timer)) = self.timers.pop_due(now.mono) {
            match timer {
                Timer::Session(conn) => self.session_due(now, at, conn, fx),
                Timer::Inbox(key) => self.inbox_due(now, at, key),
            }
        }
        self.advance_listing(now, fx);
    }

    fn end_of_turn(&mut self, now: Now, fx: &mut dyn Effects) {
        self.commit(fx);

        for (shard, message) in self
            .outgoing
            .iter_mut()
            .enumerate()
            .filter(|(_, message)| !message.is_empty())
        {
            fx.post(shard, EngineMessage::new(PROTOCOL, mem::take(message)));
        }
        for (caller, outcome) in mem::take(&mut self.replies) {
            fx.reply(caller, remote::reply(outcome));
        }
        for conn in mem::take(&mut self.dirty) {
            self.flush(now, conn, fx);
        }

        self.recover(now, fx);
    }

    fn drain(&mut self, now: Now, fx: &mut dyn Effects) {
        self.draining = true;
        self.sweep.lister.stop();
        for conn in self.sessions.ids() {
            self.finish(now, conn, CloseReason::Shutdown, Cause::RelayStopping, fx);
        }
    }

    fn drained(&self) -> bool {
        self.unanswered_bytes == 0 && self.pending_requests.is_empty() && !self.has_output()
    }
}
