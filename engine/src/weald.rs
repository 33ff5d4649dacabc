//! The Weald protocol on one shard (docs/protocol/README.md). [`Weald`] owns the parts and routes events to them
//! (docs/internals/architecture.md). A module imports only those below it in this table, and only the first three see [`Weald`].
//!
//! | Module | Job |
//! | --- | --- |
//! | `rules` | receives the shard's events |
//! | `router` | runs the parts, routes engine messages, RPCs and store answers, and loads and stops realms |
//! | `session` | the connections: CONNECT and AUTH, each frame's checks, replies, deadlines and forwarding |
//! | [`tenant`] | the operator's requests: creation, state, limits, usage, removal, transfer and import |
//! | `realtime` | CALL, MEDIA, LIVE and wakes |
//! | `objects` | BLOB, retention and the collector |
//! | `control` | access sets, invites, joins, key packages, wraps and wake registrations |
//! | `log` | SEND, HANDSHAKE, commits, fan-out, replay, RECON, indexes and DROP |
//! | `context` | what a part is given: time, settings, effects, the store and the checks of limits |
//! | `message`, `connection` | outbound frames; the state of one connection |
//! | `realm` | the state of workspaces and groups, their records, the access chain and the directory |
//! | `refusal` | an error for a client, together with its cause for the operator |
//! | [`metrics`], [`config`], `limits`, `ids` | counters, settings, fixed limits and typed indexes |

pub mod config;
mod connection;
mod context;
mod control;
pub(crate) mod ids;
pub mod inspect;
mod limits;
pub(crate) mod log;
mod message;
pub mod metrics;
mod objects;
pub(crate) mod realm;
mod realtime;
pub(crate) mod refusal;
pub(crate) mod router;
mod rules;
mod session;
pub mod tenant;

pub use context::Reply;
pub use context::env::Challenges;
pub use ids::{PROTOCOL, workspace_id, workspace_name};
pub use log::blocking::{repeat_drops, stored_barrier, workspace_of};
pub use objects::{blob, collector};
pub use realm::{bootstrap, code, directory, wake};

use crate::core::event::{ConnId, Now};
use crate::core::refusal_log::RefusalLog;
use crate::core::wake::{Category, WakeHandle};
use crate::core::{Answer, Effects, PendingRequests, Placement, RequestId, RpcError, shard_of};
use bytes::Bytes;
use config::Config;
use context::env::{Env, ImportLocks};
use context::origin::{ControlResponse, Origin};
use control::Control;
use control::join::CodeAttempt;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::RealmId;
use drover_wire::id::{GroupId, PublicKey};
use ids::{RealmIdx, Table};
use log::Log;
use metrics::{Limit, Metrics};
use objects::blob::task::Objects;
use realm::Verdict;
use realm::directory::Directory;
use realm::loads::Loads;
use realm::tables::RealmTable;
use realtime::Realtime;
use router::codes::Codes;
use router::counting::Censuses;
use router::multi_get::MultiGets;
use router::operations::Queued;
use session::Sessions;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use tenant::Tenants;

/// Adds a workspace to a store that may be in use. Its functions block.
pub mod adding {
    pub use super::tenant::blocking::adding::*;
}

/// Finds handoffs in a cluster's store, from any node. A handoff is a workspace's first invite, encrypted for the
/// operator.
pub mod handoffs {
    pub use super::tenant::blocking::handoffs::*;
}

/// Builds the stored form of a workspace that another relay held. The caller validates what it passes, and passes
/// each thing once. Times are Unix milliseconds.
pub mod import {
    pub use super::tenant::import::*;
}

/// Deletes a workspace from the store, in steps of bounded size. It blocks, so a relay runs it beside its shards.
pub mod removal {
    pub use super::realm::names::{DELETING, REMOVED, is_placeholder, placeholder};
    pub use super::tenant::blocking::removal::*;
}

/// Support for exporting one workspace, and for adding one to a running relay. Functions with a store as a parameter
/// are blocking.
pub mod transfer {
    pub use super::realm::records::{FIRST_SEQ, UNFINISHED};
    pub use super::tenant::blocking::numbering::next_seqs;
    pub use super::tenant::blocking::transfer::*;
}

/// Messages between shards, and to a shard from the operator's routes and background workers.
pub(crate) enum Posted {
    /// Asks whether the realm admits the device.
    AdmissionQuery {
        origin: Origin,
        realm: RealmId,
        device: PublicKey,
    },
    /// The answer to `AdmissionQuery`.
    Verdict {
        conn: ConnId,
        realm: RealmId,
        verdict: Verdict,
    },
    /// A JOIN or ACCESS request from a connection on another shard.
    Remote {
        origin: Origin,
        realm: RealmId,
        request: control::Request,
    },
    /// The answer to a JOIN or ACCESS that was posted as `Posted::Remote`, sent back to the connection's shard.
    Response { conn: ConnId, answer: ControlResponse },
    /// A request from the operator's routes.
    Operator(RealmId, tenant::request::Request),
    /// The push gateway (ringer) does not know this handle, so its registration is deleted.
    ForgetHandle { realm: RealmId, handle: WakeHandle },
    /// This many of the workspace's wakes were lost, because the relay's queue or the push gateway had no room for
    /// them.
    WakesLost { realm: RealmId, count: u64 },
    /// A message between the shards' collectors, which delete expired records and media, or a request for a pass.
    Collector(collector::Note),
    /// From a shard to itself: unload this realm, which was loaded only for a report.
    Unload(RealmId),
    /// The operator is listing workspaces. The shard fills in what it knows of each of these rows, and replies with
    /// them.
    Rows(Vec<tenant::rows::Row>, Reply<Vec<tenant::rows::Row>>),
    /// The object store has finished a job.
    Blob(RequestId, drover_storage::blob::Output),
    /// The operator sets the restore marker, which makes the collector keep unreferenced media objects for this many of
    /// the passes that list the object store.
    SetRestoreMarker(u64, Reply<()>),
    /// The operator has changed settings.
    Reconfigure(Arc<Config>),
    /// A query or reply between shards that are looking for the workspace that a device is founding, that is, joining
    /// as its first member.
    Founders(session::founders::Note),
    /// Code outside the shards has refused a client at this limit, and the shard is to count and log the refusal. The
    /// realm is the client's workspace, if that is known.
    Refused(Option<RealmId>, Limit),
    /// Tells a shard to store its workspaces' changed usage totals. The callback, if any, is told whether that has
    /// worked.
    SaveTotals(Option<Reply<bool>>),
    /// Usage that this node has counted for a workspace outside the shards. It is added to the workspace's totals.
    Used(RealmId, tenant::Totals),
}

/// Work that waits for a realm to be loaded.
pub(crate) enum Waiter {
    /// Answers whether the realm admits the device. The connection that sent the AUTH may be on any shard or node.
    AdmissionQuery { origin: Origin, device: PublicKey },
    /// The final admission check of a connection that is about to be bound to the realm.
    Finish { conn: ConnId },
    /// A JOIN or ACCESS from a connection on any shard or node.
    Remote {
        origin: Origin,
        request: control::Request,
    },
    /// A request from the operator's routes.
    Operator(tenant::request::Request),
    /// Usage to add to the realm's totals. It is either usage that the realm's former node had counted but not saved,
    /// or the bytes of the realm's media uploads and downloads.
    Used(tenant::Totals),
    /// The deletion of a wake registration whose handle the push gateway does not know.
    ForgetHandle(WakeHandle),
    /// Wakes absent devices for a committed record, even if the realm was dropped during the commit.
    Wake(Category),
    /// The collector's sweep of the realm, which deletes its expired records and media.
    Sweep,
    /// Unloads the realm again, because it was loaded only for a report.
    Unload,
    /// Tells the node's first shard that the load has ended. That shard is looking for the workspace that a device is
    /// founding, and a node knows the founders only of the workspaces that it has loaded.
    Survey,
}

/// The Weald state of one shard.
pub struct Weald {
    env: Env,
    sessions: Sessions,
    realms: RealmTable<Waiter>,
    /// For each realm, the queue of control operations that have not started. A realm runs only one at a time.
    operations: Table<RealmIdx, VecDeque<Box<dyn Queued>>>,
    loads: Loads,
    censuses: Censuses,
    log: Log,
    pending: PendingRequests<Pending>,
    multi_gets: MultiGets,
    codes: Codes,
    control: Control,
    collector: collector::Collector,
    objects: Objects,
    tenants: Tenants,
    realtime: Realtime,
    next_sweep: MonoTime,
}

/// The frame tag of MEDIA.
const MEDIA_TAG: usize = 24;
/// Interval of the sweep that evicts unused index pages and prunes wake rate limits.
const SWEEP_MS: u64 = 10_000;

impl Weald {
    /// Creates the state of shard `index` of `config.shards`.
    pub fn new(
        index: usize,
        config: Arc<Config>,
        directory: Arc<Directory>,
        metrics: Arc<Metrics>,
        challenges: Arc<Challenges>,
    ) -> Self {
        // A device's workspace is normally found through its groups. A founder has none yet, so its workspace is found
        // only if it is loaded. Workspaces without groups are therefore loaded at the start. In a cluster, whose
        // directory is shared, `session::founders` loads them on demand instead.
        let is_preloaded = |realm: &RealmId| {
            !directory.is_shared()
                && shard_of(realm, config.shards) == index
                && directory.group_count(realm) == 0
        };
        let preload = directory.realms().into_iter().filter(is_preloaded).collect();

        // This seeds hash tables and jitter. The slice has eight bytes, so the conversion cannot fail.
        let secret = u64::from_le_bytes(challenges.secret[..8].try_into().unwrap_or_default());
        let realtime = Realtime::new(directory.calls().clone());

        Self {
            env: Env {
                shard: index,
                now: Now {
                    mono: MonoTime::ZERO,
                    wall: WallTime::ZERO,
                },
                config,
                directory,
                placement: Placement::default(),
                locks: ImportLocks::default(),
                draining: false,
                challenges,
                secret,
                metrics,
                refusals: RefusalLog::default(),
                refused: RefCell::default(),
            },
            sessions: Sessions::new(secret),
            realms: RealmTable::default(),
            operations: Table::default(),
            loads: Loads::new(preload),
            censuses: Censuses::default(),
            log: Log::new(),
            pending: PendingRequests::new(PROTOCOL),
            multi_gets: MultiGets::default(),
            codes: Codes::default(),
            control: Control::default(),
            collector: collector::Collector::default(),
            objects: Objects::default(),
            tenants: Tenants::default(),
            realtime,
            next_sweep: MonoTime::from_ms(SWEEP_MS),
        }
    }

    /// Begins the shutdown: submits the waiting records to the store, sends every client `retry/failover`, and saves
    /// the workspaces' usage totals.
    fn begin_drain(&mut self, fx: &mut dyn Effects) {
        self.env.draining = true;
        self.log.abandon_drops();
        self.answer_drops(fx);
        self.log
            .submit_batches(&mut self.realms, &self.loads, &self.env, fx);

        let conns: Vec<ConnId> = self.sessions.table.ids();
        for conn in conns {
            self.fail_over(conn, fx);
        }

        self.tenants
            .count_refusals(self.env.refused.get_mut(), self.env.now.mono);
        self.run(fx, Tenants::save_totals_if_draining);
    }
}

/// What to do with a result once it has arrived.
pub(crate) type Then<T> = Box<dyn FnOnce(&mut Weald, T, &mut dyn Effects) + Send>;

/// What to do when the answer to an outstanding request arrives. It is stored under the request's id. The [`Log`]
/// keeps its own requests in a separate table.
pub(crate) enum Pending {
    /// The read of a realm's byte count, which is one step in loading the realm.
    Usage { realm: RealmIdx },
    /// A request to record a connection's workspace as the owner of the groups that it named in CONNECT and that had no
    /// owner.
    Claim {
        conn: ConnId,
        realm: RealmIdx,
        groups: Vec<GroupId>,
    },
    /// A store request whose answer is passed to this callback.
    Then(Then<Answer>),
    /// An RPC to another node.
    Rpc(Then<Result<Bytes, RpcError>>),
    /// An invite code that a worker thread is hashing, to check it for a JOIN.
    Code { realm: RealmIdx, check: CodeAttempt },
}
