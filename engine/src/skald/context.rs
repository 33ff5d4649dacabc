//! What the namespaces of a shard share, and the context in which one event is handled.

use super::control::Outcome;
use super::load::Loading;
use super::queue::Horizon;
use super::records::{Change, QueueKey};
use super::session::Session;
use super::sweep::Sweep;
use super::usage::Usage;
use super::{Config, Metrics, PushSink};
use crate::core::budget::LogThrottle;
use crate::core::disk_budget::{DiskBudget, Reservation};
use crate::core::refusal_log::RefusalLog;
use crate::core::slot_counts::SlotCounts;
use crate::core::{
    Batched, CommitPipelines, ConnId, Connections, Effects, Now, PendingRequests, PipelineId, Placement,
    Request, Timers,
};
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::stream::Part;
use drover_wire::id::PublicKey;
use hashbrown::HashMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A namespace's index in its shard's table.
pub(super) type NamespaceIdx = u32;

/// A shard's state outside its namespaces.
pub(super) struct Common {
    pub(super) config: Arc<Config>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) push: PushSink,
    pub(super) index: usize,
    pub(super) shards: usize,
    pub(super) random: blake3::OutputReader,
    pub(super) sessions: Connections<Session>,
    pub(super) pending_requests: PendingRequests<Pending>,
    pub(super) timers: Timers<Timer>,
    pub(super) commits: CommitPipelines<NamespaceIdx, Batch>,
    /// Members whose queues changed in this turn.
    pub(super) dirty: Vec<(NamespaceIdx, PublicKey)>,
    /// The pipe ends that wait for their peer, keyed by the `connection_id` that both ends name in their hello.
    pub(super) rendezvous: HashMap<[u8; 32], ConnId>,
    /// The sum of `backed_up_bytes` over all members on this shard.
    pub(super) backed_up_bytes: usize,
    pub(super) usage: Usage,
    pub(super) disk_budget: Option<Arc<DiskBudget>>,
    pub(super) sweep: Sweep,
    pub(super) placement: Placement,
    /// For each cluster slot, the number of this shard's namespaces that have a connection.
    pub(super) busy: SlotCounts,
    /// The number of namespaces that this node has stopped serving, and that are still in memory.
    pub(super) stopping: usize,
    /// The realms that must not be loaded until they are released. See [`crate::core::Rules::lock`].
    pub(super) locked: Vec<drover_storage::RealmId>,
    pub(super) failure_log: LogThrottle,
    pub(super) refusals: RefusalLog,
    pub(super) draining: bool,
}

impl Common {
    /// The pipeline that a namespace's writes take.
    pub(super) fn pipeline(&self, index: NamespaceIdx) -> PipelineId<NamespaceIdx> {
        PipelineId::of(index, &self.placement)
    }

    /// The number of the last batch that has ended on a namespace's pipeline.
    pub(super) fn done(&self, index: NamespaceIdx) -> u64 {
        self.commits.done(self.pipeline(index))
    }

    /// The open batch on a namespace's pipeline.
    pub(super) fn open_batch(&mut self, index: NamespaceIdx) -> &mut Batch {
        self.commits.open(self.pipeline(index))
    }
}

/// One group commit of queue changes.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) parts: BTreeMap<NamespaceIdx, Part>,
    /// When the batch is to be submitted.
    pub(super) due_at: Option<MonoTime>,
    /// The size of the messages accepted for the batch.
    pub(super) bytes: usize,
    pub(super) disk: Reservation,
    /// The members whose queues the batch appends to.
    pub(super) recipients: Vec<(NamespaceIdx, PublicKey)>,
    /// Connections whose replies or reading wait for the batch.
    pub(super) waiters: Vec<ConnId>,
}

impl Batched for Batch {
    fn is_empty(&self) -> bool {
        self.due_at.is_none() && self.parts.is_empty()
    }
}

/// What an outstanding request to the store or to another node is for.
pub(super) enum Pending {
    Load(Box<Loading>),
    Commit(NamespaceIdx, Vec<Change>, Outcome),
    Append(PipelineId<NamespaceIdx>, Vec<NamespaceIdx>),
    Read(NamespaceIdx, PublicKey, QueueKey, Vec<u64>),
    List,
    RemoteSweep,
    /// An RPC that has another node forget a push token. It needs no retry, because the next push to the dead token
    /// causes the same RPC.
    RemoteForgetToken,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Session(ConnId),
    Unload(NamespaceIdx),
}

/// Everything that handling an event needs besides the namespace.
pub(super) struct Context<'a> {
    pub(super) now: Now,
    pub(super) fx: &'a mut dyn Effects,
    pub(super) shard: &'a mut Common,
}

impl Context<'_> {
    pub(super) fn ask(&mut self, purpose: Pending, request: Request) {
        self.shard.pending_requests.request(purpose, request, self.fx);
    }

    /// As [`Self::ask`], for a read of one of the queues of the namespace whose realm this is.
    pub(super) fn read_for(&mut self, realm: &RealmId, purpose: Pending, request: Request) {
        let request_id = self.shard.pending_requests.issue(purpose);
        self.fx.read_for(realm, request_id, request);
    }

    pub(super) fn random(&mut self) -> [u8; 32] {
        let mut bytes = [0; 32];
        self.shard.random.fill(&mut bytes);
        bytes
    }

    pub(super) fn horizon(&self, index: NamespaceIdx) -> Horizon {
        Horizon {
            durable: self.shard.done(index),
            expired_before: (self.now.wall + 1).saturating_sub(self.shard.config.queue_ttl_ms),
        }
    }

    pub(super) fn log_limit(&self, limit: &'static str, setting: &'static str) {
        self.shard.refusals.refused(self.now.mono, limit, setting);
    }

    pub(super) fn log_store_failure(&mut self) {
        if let Some(suppressed) = self.shard.failure_log.due(self.now.mono) {
            tracing::warn!(suppressed, "skald: the store failed a request");
        }
    }
}
