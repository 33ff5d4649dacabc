//! The Skald relay. A namespace is a realm: one shard owns its members, queues and pipes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `router` | takes each event to its namespace |
//! | `handshake`, `session`, `frames` | one connection: its challenge, its state and replies, its frames |
//! | `namespace` | members, their connections, presence |
//! | `control` | logins, pairing, authorization and expiry, each as one commit |
//! | `delivery`, `queue` | store-and-forward and live messages |
//! | `receipt` | whether a connected phone has read its messages |
//! | `pipe` | spliced connections |
//! | `records`, `load`, `sweep` | the stored form, reading it, and freeing what has expired |
//! | [`import`], `blocking` | the stored form of what another relay held; adding a namespace to a store that is in use |
//! | `usage` | how much the queues store |
//! | `remote` | what is sent to other nodes |
//! | `config`, `context` | settings and counters; what a shard's namespaces share |

pub mod blocking;
mod config;
mod context;
mod control;
mod delivery;
mod frames;
mod handshake;
pub mod import;
mod load;
mod namespace;
mod pipe;
mod queue;
mod receipt;
pub(crate) mod records;
mod remote;
mod router;
mod session;
mod sweep;
mod usage;

pub use config::{Config, Metrics, Push, PushSink};
pub use records::{HEADER_KEY, is_namespace, namespace_of, purge_mark, queue_of};

use crate::core::disk_budget::DiskBudget;
use crate::core::outbox::Outbound;
use crate::core::{
    Answer, Caller, Cause, CloseHow, CloseReason, ConnId, Effects, EngineMessage, Flow, Inbound, LockReply,
    Migration, Now, Opening, PendingRequests, Placement, Protocol, Realms, RequestId, RpcError, Rules,
    shard_of,
};
use bytes::Bytes;
use context::{Common, Context, Pending};
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::SlotSet;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, NamespaceId};
use handshake::Admission;
use router::{Arrival, Router};
use session::{End, Session, Stage};
use std::sync::Arc;

/// Skald's number among the protocols of a shard.
pub const PROTOCOL: Protocol = Protocol(1);

/// The internal messages that are posted to a shard's Skald state.
enum Posted {
    /// Moves a connection to the shard with this index. A shard posts this to itself, which delays the move until
    /// the handler of the connection's first message has returned `Flow::Pause`.
    Migrate(ConnId, usize, Box<Admission>),
    ForgetToken(NamespaceId, PublicKey, String),
    /// Reports that the pipe end `conn` has begun to wait on `shard`. A namespace lives on one shard, so an end that
    /// waits here under the same id is in another namespace. Such ends are a mismatch, and both are closed.
    PipeWaiting {
        id: [u8; 32],
        shard: usize,
        conn: ConnId,
    },
    /// Closes this waiting pipe end. Another end has used its connection id, but the two are in different namespaces or
    /// do not name each other.
    PipeMismatch(ConnId),
    /// The namespaces that this shard is to visit for the periodic sweep.
    Sweep(Vec<NamespaceId>),
    /// Tells the shard that runs the sweep that the sender has visited all namespaces that it was given.
    Swept,
    Reconfigure(Arc<Config>),
}

/// Returns the engine message that replaces a shard's settings. It is to be posted to every shard. A larger frame size
/// applies to new connections only, and the sweep keeps its interval.
pub fn reconfigure(config: Arc<Config>) -> EngineMessage {
    EngineMessage::new(PROTOCOL, Posted::Reconfigure(config))
}

/// Returns a shard's index and the engine message to post there, which removes a dead push token unless the device has
/// replaced the token. `shards` is the number of shards. If another node serves the namespace, the shard passes the request
/// on.
pub fn forget_token(
    namespace: NamespaceId,
    device: PublicKey,
    token: String,
    shards: usize,
) -> (usize, EngineMessage) {
    let message = EngineMessage::new(PROTOCOL, Posted::ForgetToken(namespace, device, token));
    (shard_of(&records::realm_of(&namespace), shards), message)
}

/// Skald's state on one shard.
pub struct Skald {
    namespaces: Realms<namespace::Namespace, control::Job>,
    shard: Common,
}

impl Skald {
    /// The state of shard `index` of `shards`. Challenges and queue names derive from `seed`, which must be secret
    /// and never used again.
    pub fn new(
        config: Arc<Config>,
        index: usize,
        shards: usize,
        seed: [u8; 32],
        push: PushSink,
        metrics: Arc<Metrics>,
    ) -> Self {
        let shard = Common {
            sweep: sweep::Sweep::new(index, config.gc_interval_ms),
            usage: usage::Usage::new(metrics.clone()),
            disk_budget: None,
            config,
            metrics,
            push,
            index,
            shards,
            random: blake3::Hasher::new_keyed(&seed)
                .update(&index.to_be_bytes())
                .finalize_xof(),
            sessions: Default::default(),
            pending_requests: PendingRequests::new(PROTOCOL),
            timers: Default::default(),
            commits: Default::default(),
            dirty: Vec::new(),
            rendezvous: Default::default(),
            backed_up_bytes: 0,
            placement: Placement::default(),
            busy: Default::default(),
            // No namespace is being stopped, or locked out of memory for an import.
            stopping: 0,
            locked: Vec::new(),
            failure_log: Default::default(),
            refusals: Default::default(),
            draining: false,
        };
        Self {
            namespaces: Realms::default(),
            shard,
        }
    }

    fn router<'a>(&'a mut self, now: Now, fx: &'a mut dyn Effects) -> Router<'a> {
        Router {
            namespaces: &mut self.namespaces,
            cx: Context {
                now,
                fx,
                shard: &mut self.shard,
            },
        }
    }

    /// Has messages to absent recipients refused while `budget` has no room for them.
    #[must_use]
    pub fn with_disk_budget(mut self, budget: Option<Arc<DiskBudget>>) -> Self {
        self.shard.disk_budget = budget;
        self
    }
}

impl Rules for Skald {
    fn protocol(&self) -> Protocol {
        PROTOCOL
    }

    fn opened(&mut self, now: Now, conn: ConnId, opening: Opening, fx: &mut dyn Effects) {
        let mut router = self.router(now, fx);
        handshake::challenge(conn, &opening.target, &mut router.cx);
        if router.cx.shard.draining {
            router.close(conn, End::Shutdown);
        }
    }

    fn arrived(&mut self, now: Now, conn: ConnId, migration: Migration, fx: &mut dyn Effects) {
        self.router(now, fx)
            .admit(conn, *migration.open(), Arrival::Migrated);
    }

    fn joined(&mut self, now: Now, conn: ConnId, session: Bytes, fx: &mut dyn Effects) {
        match Admission::decode(&session) {
            Some(admission) => self.router(now, fx).admit(conn, admission, Arrival::Forwarded),
            None => self.stranded(now, conn, fx),
        }
    }

    fn stranded(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        match self.shard.sessions.get(conn) {
            Some(_) => self.router(now, fx).close(conn, End::Moved),
            None => fx.close(
                conn,
                CloseHow::Restart,
                CloseReason::Shutdown,
                Cause::OwnerUnreachable,
            ),
        }
    }

    fn message(&mut self, now: Now, conn: ConnId, message: Inbound, fx: &mut dyn Effects) -> Flow {
        self.router(now, fx).message(conn, message)
    }

    fn pinged(&mut self, now: Now, conn: ConnId, pong: Bytes, fx: &mut dyn Effects) -> Flow {
        self.progressed(now, conn, fx);
        self.router(now, fx).close_if_holding_while_lapsed(conn);

        let mut cx = self.router(now, fx).cx;
        let pong = Outbound {
            bytes: pong,
            messages: 1,
            cost: 0,
        };
        if cx.connection(conn).is_some() {
            // Like any reply, the pong waits until the messages that the member sent before the ping are durable.
            cx.reply(conn, pong);
        } else {
            cx.fx.send(conn, pong);
        }
        cx.flow(conn)
    }

    /// Handles a pong. Besides being a sign of life, it confirms that the phone has read what was sent before the ping.
    fn activity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.progressed(now, conn, fx);
        if let Some(connection) = self.shard.sessions.get_mut(conn).and_then(Session::connection)
            && connection.receipt.confirm(now.mono)
        {
            fx.ping(conn);
        }
    }

    fn progressed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        match self.shard.sessions.get_mut(conn) {
            Some(session) if matches!(session.stage, Stage::Member(_)) => {
                session.deadline = now.mono + self.shard.config.idle_timeout_ms;
            }
            _ => {
                self.router(now, fx).cx.pipe_activity(conn);
            }
        }
    }

    fn text(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.progressed(now, conn, fx);
        let mut router = self.router(now, fx);
        if router.cx.connection(conn).is_none() {
            router.close(conn, End::Error(Code::BadRequest, Cause::WrongMessageType));
        }
    }

    fn oversize(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        let mut router = self.router(now, fx);
        let setting = match router.cx.shard.sessions.get(conn).map(|session| &session.stage) {
            Some(Stage::Member(_)) => Some("DROVER_SKALD_MAX_LIVE_FRAME_BYTES"),
            Some(Stage::Pipe(_)) => Some("DROVER_SKALD_PIPE_MAX_FRAME_BYTES"),
            _ => None,
        };
        if let Some(setting) = setting {
            router.cx.log_limit("frame_bytes", setting);
        }
        router.close(conn, End::Error(Code::PayloadTooLarge, Cause::MessageTooLarge));
    }

    fn left(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        if let Some(connection) = self.shard.sessions.get_mut(conn).and_then(Session::connection) {
            connection.receipt.left(now.mono);
        }
        self.router(now, fx).close_when_durable(conn, End::Done);
    }

    fn closed(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.router(now, fx).close(conn, End::Done);
    }

    fn on_capacity(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.router(now, fx).with_conn(conn, |namespace, cx| {
            match cx.pipe_end(conn).and_then(|end| end.peer) {
                Some(sender) => {
                    cx.forward(sender);
                }
                None => namespace.release(conn, cx),
            }
        });
    }

    fn written(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        self.router(now, fx)
            .with_conn(conn, |namespace, cx| match namespace.owner(conn, cx) {
                Some(at) => namespace.written(at, cx),
                // `watch_written` is called for a pipe end only after the other end has closed. Everything that was
                // forwarded to this end is now written, so it closes too.
                None => namespace.close(conn, End::Done, cx),
            });
    }

    fn stored(&mut self, now: Now, request_id: RequestId, answer: Answer, fx: &mut dyn Effects) {
        if let Some(pending) = self.shard.pending_requests.redeem(request_id) {
            self.router(now, fx).stored(pending, answer);
        }
    }

    fn posted(&mut self, now: Now, message: EngineMessage, fx: &mut dyn Effects) {
        self.router(now, fx).posted(message.open());
    }

    fn placed(&mut self, now: Now, placement: &Placement, fx: &mut dyn Effects) {
        self.shard.placement = placement.clone();
        self.shard.sweep.lister.placed(now, placement);
        self.shard.usage.forget_moved(|realm| placement.is_here(realm));
        self.router(now, fx).stop_moved();
    }

    fn lock(&mut self, now: Now, realm: RealmId, reply: LockReply, fx: &mut dyn Effects) {
        if let Some(index) = self.namespaces.find(&realm) {
            self.router(now, fx).stop(index);
        }
        let is_absent = self.namespaces.find(&realm).is_none();
        if !self.shard.locked.contains(&realm) {
            self.shard.locked.push(realm);
        }
        reply(is_absent);
    }

    fn release(&mut self, _: Now, realm: RealmId, _: &mut dyn Effects) {
        self.shard.locked.retain(|locked| *locked != realm);
    }

    fn is_settled(&self) -> bool {
        let is_stale = |pending: &Pending| match pending {
            Pending::Load(loading) => !loading.namespace.is_served(&self.shard.placement),
            _ => false,
        };
        self.shard.stopping == 0
            && self
                .shard
                .locked
                .iter()
                .all(|realm| self.shard.placement.is_here(realm))
            && !self.shard.pending_requests.values().any(is_stale)
    }

    fn busy_slots(&self, slots: &mut SlotSet) {
        slots.extend(self.shard.busy.slots());
    }

    fn on_rpc(&mut self, now: Now, caller: Caller, request: Bytes, fx: &mut dyn Effects) {
        match remote::Rpc::decode(&request) {
            Some(rpc) => self.router(now, fx).on_rpc(caller, rpc),
            None => fx.reply(caller, Bytes::new()),
        }
    }

    fn on_rpc_reply(
        &mut self,
        now: Now,
        request_id: RequestId,
        _: Result<Bytes, RpcError>,
        _: &mut dyn Effects,
    ) {
        if let Some(Pending::RemoteSweep) = self.shard.pending_requests.redeem(request_id) {
            self.shard.sweep.lister.rpc_done(now);
        }
    }

    fn next_wake(&self) -> Option<MonoTime> {
        let shard = &self.shard;
        let flush = (!shard.dirty.is_empty()).then_some(MonoTime::ZERO);
        let submit = shard.commits.ready().filter_map(|batch| batch.due_at).min();
        let sweep = if shard.draining {
            None
        } else {
            shard.sweep.next_due()
        };
        [flush, submit, sweep, shard.timers.next_due()]
            .into_iter()
            .flatten()
            .min()
    }

    fn tick(&mut self, now: Now, fx: &mut dyn Effects) {
        self.router(now, fx).tick();
    }

    fn end_of_turn(&mut self, now: Now, fx: &mut dyn Effects) {
        self.router(now, fx).end_of_turn();
    }

    fn drain(&mut self, now: Now, fx: &mut dyn Effects) {
        self.shard.draining = true;
        for conn in self.shard.sessions.ids() {
            self.router(now, fx).close_when_durable(conn, End::Shutdown);
        }
    }

    fn drained(&self) -> bool {
        self.shard.pending_requests.is_empty()
            && self.shard.dirty.is_empty()
            && self.shard.commits.batches().all(|batch| batch.due_at.is_none())
    }
}
