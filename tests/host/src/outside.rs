//! Everything outside the shards, and what their effects do to it. As in the transport, an effect never calls back into
//! the engine: what results from it is queued for the host's turn.

use crate::cluster::{Cluster, Rpc};
use crate::conn::{Conn, PING, Phase};
use crate::store::Kind;
use bytes::Bytes;
use drover_engine::MonoTime;
use drover_engine::core::effects::{
    ClusterEffects, ConnectionEffects, SlowCheck, StoreEffects, StreamEffects, TenantEffects, ThreadEffects,
};
use drover_engine::core::outbox::{Capacity, Outbound};
use drover_engine::core::wake::Wake;
use drover_engine::core::{
    Caller, CloseHow, CloseReason, Destination, EngineMessage, Migration, Request, RequestId, RpcError,
};
use drover_engine::weald::code::CodeCheck;
use drover_engine::{Cause, ConnId, Protocol};
use drover_storage::RealmId;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;

pub(crate) enum Work {
    Store(Request),
    Code(CodeCheck),
}

impl Work {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Work::Store(request) => Kind::of(request),
            Work::Code(_) => Kind::Code,
        }
    }
}

pub(crate) struct Job {
    pub shard: usize,
    pub request_id: RequestId,
    pub work: Work,
    /// The realm that the engine has named for a read.
    pub reader: Option<RealmId>,
}

/// A letter.
pub(crate) enum ShardEvent {
    Posted(EngineMessage),
    /// A connection with its state.
    Migration(usize, Box<Migration>),
    FromPeer(FromPeer),
}

/// What arrives over a link between nodes.
pub(crate) enum FromPeer {
    Joined(usize, Bytes),
    Orphaned(usize),
    RpcReceived(Protocol, Caller, Bytes),
    Replied(RequestId, Result<Bytes, RpcError>),
}

/// Shards are numbered through all nodes, and a connection is known by its index in `conns`.
#[derive(Default)]
pub(crate) struct Outside {
    pub shards_per_node: usize,
    pub conns: Vec<Conn>,
    /// Turns skip the connections before this index, which have ended.
    pub retired: usize,
    by_id: HashMap<(usize, ConnId), usize>,
    /// Per shard, the freed connection slots with their next generation.
    free: Vec<Vec<ConnId>>,
    slots: Vec<u32>,
    pub jobs: VecDeque<Job>,
    pub letters: Vec<VecDeque<ShardEvent>>,
    pub closed: VecDeque<usize>,
    pub moving: VecDeque<usize>,
    pub resumed: VecDeque<usize>,
    pub with_capacity: VecDeque<usize>,
    pub written: VecDeque<usize>,
    /// Devices to be woken.
    pub wakes: Vec<Wake>,
    pub media_shed: usize,
    /// Codes hashed so far.
    pub hashes: usize,
    pub refuse_offload: bool,
    /// `None` for a single relay.
    pub cluster: Option<Cluster>,
}

impl Outside {
    pub(crate) fn new(nodes: usize, shards_per_node: usize) -> Self {
        let shards = nodes * shards_per_node;
        Self {
            shards_per_node,
            free: vec![Vec::new(); shards],
            slots: vec![0; shards],
            letters: (0..shards).map(|_| VecDeque::new()).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn node_of(&self, shard: usize) -> usize {
        shard / self.shards_per_node
    }

    pub(crate) fn shards_of(&self, node: usize) -> Range<usize> {
        node * self.shards_per_node..(node + 1) * self.shards_per_node
    }

    pub(crate) fn cluster(&mut self) -> &mut Cluster {
        self.cluster.as_mut().expect("a single relay has no peers")
    }

    /// How many of both are waiting.
    pub(crate) fn jobs_and_letters(&self) -> usize {
        self.jobs.len() + self.letters.iter().map(VecDeque::len).sum::<usize>()
    }

    pub(crate) fn send_to(&mut self, shard: usize, event: FromPeer) {
        self.letters[shard].push_back(ShardEvent::FromPeer(event));
    }

    /// Opens the connection on a shard, and returns its id there.
    pub(crate) fn attach(&mut self, at: usize, shard: usize) -> ConnId {
        let id = self.free[shard].pop().unwrap_or_else(|| {
            self.slots[shard] += 1;
            ConnId {
                index: self.slots[shard] - 1,
                generation: 0,
            }
        });
        self.attach_as(at, shard, id);
        id
    }

    pub(crate) fn attach_as(&mut self, at: usize, shard: usize, id: ConnId) {
        let conn = &mut self.conns[at];
        conn.shard = shard;
        conn.id = id;
        conn.phase = Phase::Open;
        conn.dirty = true;
        self.by_id.insert((shard, id), at);
    }

    pub(crate) fn forget(&mut self, shard: usize, id: ConnId) {
        self.by_id.remove(&(shard, id));
        self.free[shard].push(ConnId {
            index: id.index,
            generation: id.generation + 1,
        });
    }

    /// Writes the connection's outbox to its socket. Returns whether any bytes moved.
    pub(crate) fn flush(&mut self, at: usize, mono: MonoTime) -> bool {
        let conn = &mut self.conns[at];
        if matches!(conn.phase, Phase::Gone) {
            return false;
        }

        self.media_shed += conn.outbox.expire_media(mono).total();
        let moved = conn.flush();
        if conn.watched && (moved || conn.outbox.is_empty()) && conn.outbox.capacity().is_quarter() {
            conn.watched = false;
            self.with_capacity.push_back(at);
        }
        if conn.awaits_written && conn.outbox.is_empty() {
            conn.awaits_written = false;
            self.written.push_back(at);
        }
        if matches!(conn.phase, Phase::Leaving) && conn.outbox.is_empty() {
            conn.phase = Phase::Gone;
        }
        moved
    }
}

/// What one shard sees of the outside.
pub(crate) struct View<'a> {
    pub me: usize,
    pub mono: MonoTime,
    pub out: &'a mut Outside,
}

impl View<'_> {
    fn submit(&mut self, reader: Option<&RealmId>, request_id: RequestId, request: Request) {
        let is_weald = request_id.protocol() == drover_engine::weald::PROTOCOL;
        if is_weald {
            assert_ne!(
                Kind::of(&request),
                Kind::Listing,
                "Weald does not ask for {request:?}"
            );
        }

        let node = self.out.node_of(self.me);
        if let Some(Cluster { nodes, database, .. }) = &mut self.out.cluster {
            if is_weald {
                database.check_weald(&nodes[node].view, reader, &request);
            }
            database.check(&nodes[node].view, &request);
        }

        self.out.jobs.push_back(Job {
            shard: self.me,
            request_id,
            work: Work::Store(request),
            reader: reader.cloned(),
        });
    }

    /// The host's number for a shard of this node.
    fn sibling(&self, shard: usize) -> usize {
        self.out.shards_of(self.out.node_of(self.me)).start + shard
    }

    fn resolve(&mut self, to: Destination) -> Option<usize> {
        let shards_per_node = self.out.shards_per_node;
        self.out.cluster().resolve(to, shards_per_node)
    }

    fn open(&mut self, id: ConnId) -> Option<(usize, &mut Conn)> {
        let at = *self.out.by_id.get(&(self.me, id))?;
        let conn = &mut self.out.conns[at];
        conn.is_open().then_some((at, conn))
    }

    /// A connection that the shard passes on, which must be its own. `None` if the client has gone, and the shard has
    /// yet to hear of that.
    fn departing(&mut self, id: ConnId) -> Option<(usize, &mut Conn)> {
        let at = *self.out.by_id.get(&(self.me, id)).expect("an open connection");
        let conn = &mut self.out.conns[at];
        assert!(
            matches!(conn.phase, Phase::Open | Phase::Gone),
            "an open connection"
        );
        assert_eq!(conn.accepted, None, "a second hop");
        conn.is_open().then_some((at, conn))
    }
}

impl ConnectionEffects for View<'_> {
    fn capacity(&mut self, id: ConnId) -> Capacity {
        let Some((at, conn)) = self.open(id) else {
            return Capacity::NONE;
        };
        let capacity = conn.outbox.capacity();
        if capacity.is_half() {
            return capacity;
        }
        self.out.flush(at, self.mono);
        self.out.conns[at].outbox.capacity()
    }

    fn send(&mut self, id: ConnId, out: Outbound) -> bool {
        let Some((_, conn)) = self.open(id) else {
            return false;
        };
        conn.dirty = true;
        conn.outbox.push(out)
    }

    fn media(&mut self, id: ConnId, message: &Bytes) {
        let mono = self.mono;
        if let Some((_, conn)) = self.open(id) {
            conn.dirty = true;
            let shed = conn.outbox.push_media(mono, message.clone());
            self.out.media_shed += shed.total();
        }
    }

    fn watch_capacity(&mut self, id: ConnId) {
        if let Some((_, conn)) = self.open(id) {
            (conn.watched, conn.dirty) = (true, true);
        }
    }

    fn watch_written(&mut self, id: ConnId) {
        if let Some((_, conn)) = self.open(id) {
            (conn.awaits_written, conn.dirty) = (true, true);
        }
    }

    fn close(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, cause: Cause) {
        let code = if how == CloseHow::Restart { 1012 } else { 1005 };
        self.close_with(id, how, reason, code, cause);
    }

    fn close_with(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, code: u16, _: Cause) {
        let Some((at, conn)) = self.open(id) else { return };
        if how == CloseHow::Evict {
            conn.outbox.clear(true);
        }
        conn.closed = Some((how, reason));
        conn.close_code = Some(code);
        conn.phase = Phase::Leaving;
        (conn.watched, conn.dirty) = (false, true);
        conn.inbox.clear();
        self.out.closed.push_back(at);
    }

    fn ping(&mut self, id: ConnId) {
        if let Some((_, conn)) = self.open(id)
            && conn.outbox.capacity().messages > 0
        {
            conn.outbox.force(Outbound {
                bytes: Bytes::from_static(&[PING, 0]),
                messages: 1,
                cost: 0,
            });
            conn.dirty = true;
        }
    }

    fn resume(&mut self, id: ConnId) {
        if let Some((at, conn)) = self.open(id)
            && conn.paused
        {
            conn.paused = false;
            self.out.resumed.push_back(at);
        }
    }

    fn authenticated(&mut self, id: ConnId) {
        if let Some((_, conn)) = self.open(id) {
            conn.authenticated = true;
        }
    }

    fn message_limit(&mut self, _: ConnId, _: usize) {}

    fn is_lost(&self, id: ConnId) -> bool {
        let at = self.out.by_id.get(&(self.me, id));
        at.is_none_or(|at| self.out.conns[*at].lost)
    }
}

impl StreamEffects for View<'_> {}

impl TenantEffects for View<'_> {}

impl StoreEffects for View<'_> {
    fn request(&mut self, request_id: RequestId, request: Request) {
        self.submit(None, request_id, request);
    }

    fn read_for(&mut self, realm: &RealmId, request_id: RequestId, request: Request) {
        self.submit(Some(realm), request_id, request);
    }
}

impl ThreadEffects for View<'_> {
    fn migrate(&mut self, id: ConnId, shard: usize, session: Box<Migration>) {
        let shard = self.sibling(shard);
        if let Some((at, conn)) = self.departing(id) {
            conn.phase = Phase::Moving(shard, session);
            self.out.moving.push_back(at);
        }
    }

    fn post(&mut self, shard: usize, message: EngineMessage) {
        let shard = self.sibling(shard);
        self.out.letters[shard].push_back(ShardEvent::Posted(message));
    }

    fn wake(&mut self, wakes: Vec<Wake>) {
        assert!(!wakes.is_empty(), "a batch of wakes is never empty");
        self.out.wakes.extend(wakes);
    }

    fn offload(&mut self, request_id: RequestId, check: Box<dyn SlowCheck>) -> bool {
        if self.out.refuse_offload {
            return false;
        }
        let work = Work::Code(crate::invites::code_check(check));
        self.out.jobs.push_back(Job {
            shard: self.me,
            request_id,
            work,
            reader: None,
        });
        true
    }
}

impl ClusterEffects for View<'_> {
    fn forward(&mut self, id: ConnId, to: Destination, session: Bytes) {
        let me = self.me;
        let Some((at, conn)) = self.departing(id) else {
            return;
        };
        conn.accepted = Some((me, id));
        conn.phase = Phase::Gone;
        self.out.by_id.remove(&(me, id));

        self.out.cluster().crossed.sessions.push(session.clone());
        match self.resolve(to) {
            Some(owner) => self.out.send_to(owner, FromPeer::Joined(at, session)),
            None => self.out.send_to(me, FromPeer::Orphaned(at)),
        }
    }

    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes) {
        self.out.cluster().crossed.requests.push(request.clone());
        let Some(to) = self.resolve(to) else {
            let failure = FromPeer::Replied(request_id, Err(RpcError::NotDelivered));
            return self.out.send_to(self.me, failure);
        };

        let from = Some((self.me, request_id));
        let caller = self.out.cluster().add_call(Rpc { from, to });
        self.out
            .send_to(to, FromPeer::RpcReceived(request_id.protocol(), caller, request));
    }

    fn reply(&mut self, caller: Caller, reply: Bytes) {
        let cluster = self.out.cluster();
        let rpc = cluster.calls.remove(&caller.0).expect("one reply for each call");
        assert_eq!(rpc.to, self.me, "a reply from another shard");
        let Some((shard, request_id)) = rpc.from else {
            cluster.reply_to_test = Some(reply);
            return;
        };

        cluster.crossed.replies.push(reply.clone());
        let reply = cluster.forged.clone().unwrap_or(reply);
        self.out.send_to(shard, FromPeer::Replied(request_id, Ok(reply)));
    }
}
