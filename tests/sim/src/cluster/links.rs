//! Carries out the shards' effects, and simulates the links between nodes. A forwarded connection or an RPC (a request
//! to another node) goes to the node that owns its slot in the sender's view of the cluster. It ends when the link
//! between the two nodes does.

use super::io::{At, Delivery, Event, Io};
use super::process::{Input, Output};
use crate::harness::{Line, messages};
use bytes::Bytes;
use drover_engine::core::effects::{
    ClusterEffects, ConnectionEffects, SlowCheck, StoreEffects, StreamEffects, TenantEffects, ThreadEffects,
};
use drover_engine::core::outbox::{Capacity, Outbound};
use drover_engine::core::wake::Wake;
use drover_engine::core::{
    Caller, CloseHow, CloseReason, Destination, EngineMessage, Migration, Request, RequestId, RpcError,
};
use drover_engine::{Cause, ConnId, Event as ShardEvent};
use drover_storage::cluster::{Membership, NodeId, Owner, View};
use drover_storage::{RealmId, Store as _};
use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

/// How long a shard keeps trying to reach another node, in order to forward a connection or send a request to it.
const RETRY_MS: u64 = 1_000;
/// How long a request to another node may go without a reply before its outcome is reported as unknown.
const CALL_MS: u64 = 20_000;

/// The engine's id for a connection. In this simulation it is the same on every shard.
pub(super) fn conn_id(line: Line) -> ConnId {
    ConnId {
        index: line as u32,
        generation: 0,
    }
}

enum Cargo {
    Session(Line),
    Rpc(RequestId),
}

/// A forwarded session, or a request to another node, that waits until its destination can be reached.
pub(super) struct Route {
    cargo: Cargo,
    to: Destination,
    bytes: Bytes,
    until_ms: u64,
}

/// A request from one node to another that has been sent and awaits its reply.
struct Rpc {
    from: At,
    request_id: RequestId,
    to: usize,
}

#[derive(Default)]
pub(super) struct Links {
    calls: BTreeMap<u64, Rpc>,
    last_call_id: u64,
    cuts: Vec<Cut>,
}

/// A period in which the link that the process `from` dials to the process `to` does not work. `None` stands for every
/// process, including those that start later.
struct Cut {
    from: Option<usize>,
    to: Option<usize>,
    during: Range<u64>,
}

impl Cut {
    fn parts(&self, from: usize, to: usize) -> bool {
        self.from.is_none_or(|it| it == from) && self.to.is_none_or(|it| it == to)
    }
}

impl Io {
    /// Whether the link that `a` dials to `b` works.
    pub(super) fn is_linked(&self, a: usize, b: usize) -> bool {
        self.seems_linked(a, b, 0)
    }

    /// Whether the link that `a` dials to `b` seems to work, if a cut is noticed only after `delay_ms`.
    fn seems_linked(&self, a: usize, b: usize, delay_ms: u64) -> bool {
        let is_noticed = |cut: &Cut| (cut.during.start + delay_ms..cut.during.end).contains(&self.now_ms);
        let is_broken = self
            .links
            .cuts
            .iter()
            .any(|cut| cut.parts(a, b) && is_noticed(cut));
        let is_unlinked = |process: usize| self.processes[process].unlinked.contains(&self.now_ms);
        a == b || !(is_broken || is_unlinked(a) || is_unlinked(b))
    }

    pub(super) fn has_cuts(&self) -> bool {
        self.links.cuts.iter().any(|cut| self.now_ms < cut.during.end)
    }

    /// Ends the links from `from` to `to`, with their connections and RPCs, for `ms`. `None` stands for every process.
    pub(super) fn cut(&mut self, from: Option<usize>, to: Option<usize>, ms: u64) {
        let now_ms = self.now_ms;
        let during = now_ms..now_ms + ms;
        let cut = Cut { from, to, during };
        self.sever_where(|from, to| cut.parts(from, to));
        self.links.cuts.retain(|cut| now_ms < cut.during.end);
        self.links.cuts.push(cut);
    }

    /// The nodes for which the simulation answers yes when this process's membership task calls `Host::reaches`. A cut
    /// link still counts until it has been silent for half a lease.
    pub(super) fn reachable(&self, process: usize) -> Vec<NodeId> {
        let is_claimed = self.server.saboteur.is("claimed-links");
        let peers = (0..self.processes.len())
            .filter(|peer| is_claimed || self.seems_linked(process, *peer, self.lease_ms / 2));
        peers.map(|peer| self.processes[peer].view.me).collect()
    }

    /// The process that runs as `node`, if `from` has a link to it.
    fn find(&self, from: usize, node: NodeId) -> Option<usize> {
        (0..self.processes.len())
            .find(|peer| self.processes[*peer].view.me == node && self.is_linked(from, *peer))
    }

    /// Asks a process's membership to reread the cluster map from the database soon.
    pub(super) fn refresh(&self, process: usize) {
        if let Some((_, node)) = &self.processes[process].store {
            node.refresh();
        }
    }

    /// Records the new view of the cluster that a process has published, and closes that process's links to the nodes
    /// that are no longer members.
    pub(super) fn follow(&mut self, process: usize, view: Arc<View>) {
        self.note(process, || {
            let members = view.map.members.len();
            let stopped = view.stopped.iter().count();
            format!(
                "process {process} as {}: map {}, {members} members, {stopped} stopped",
                view.me, view.map.version
            )
        });

        let old = mem::replace(&mut self.processes[process].view, view.clone());
        // A node gets a new id each time it joins, and its map has version 0 until the first time.
        let has_rejoined = old.me != view.me && old.map.version > 0;
        self.coverage.add("rejoins", has_rejoined.into());

        for member in old
            .map
            .members
            .iter()
            .filter(|member| view.map.members.iter().all(|it| it.id != member.id))
        {
            if let Some(peer) = self.find(process, member.id) {
                self.sever(process, peer);
                // Tell the peer that it was fenced. If it cannot reach the database, it has no other way to find out.
                if let Some((_, membership)) = &self.processes[peer].store {
                    membership.removed(member.id);
                }
            }
        }
    }

    pub(super) fn serves(&mut self, at: At, to: Destination) -> bool {
        match to {
            Destination::Owner { slot, .. } => matches!(self.shard(at).view.owner(slot), Owner::Here(_)),
            Destination::Node(_) => true,
        }
    }

    /// The shard that serves a destination in the view of the process `from`, if that process can reach it.
    fn resolve(&self, from: usize, to: Destination) -> Option<At> {
        let (slot, shard_key) = match to {
            Destination::Node(node) => return Some((self.find(from, node)?, 0)),
            Destination::Owner { slot, shard_key } => (slot, shard_key),
        };
        let process = match self.processes[from].view.owner(slot) {
            Owner::Here(_) => from,
            Owner::There(node) => self.find(from, node)?,
            Owner::Nobody => return None,
        };
        Some((process, (shard_key % self.plan.shards as u64) as usize))
    }

    /// Sends those of the shard's waiting sessions and RPCs whose destination can be reached. The others keep waiting,
    /// and fail once `RETRY_MS` has passed. A session fails by being orphaned, which sends its client away to retry.
    pub(super) fn route(&mut self, from: At) {
        let (from_process, _) = from;
        for route in mem::take(&mut self.shard(from).routes) {
            match (self.resolve(from_process, route.to), &route.cargo) {
                // `forward` set the flag when it queued this session, so the connection has been orphaned since.
                (_, &Cargo::Session(line)) if !self.conns[line].is_forwarded => {}
                (None, _) if self.now_ms < route.until_ms => self.shard(from).routes.push(route),
                (None, &Cargo::Session(line)) => self.close_for_retry(line),
                (None, &Cargo::Rpc(request_id)) => {
                    self.post(from, Input::Replied(request_id, Err(RpcError::NotDelivered)))
                }
                (Some(to @ (to_process, _)), &Cargo::Session(line)) => {
                    self.conns[line].owner = Some(to_process);
                    self.post(to, Input::Joined(line, route.to, route.bytes));
                }
                (Some(to @ (to_process, _)), &Cargo::Rpc(request_id)) => {
                    self.links.last_call_id += 1;
                    let rpc = self.links.last_call_id;
                    self.links.calls.insert(
                        rpc,
                        Rpc {
                            from,
                            request_id,
                            to: to_process,
                        },
                    );
                    self.coverage.add("calls", 1);
                    self.after(CALL_MS, Event::CallExpires(rpc));
                    self.post(
                        to,
                        Input::RpcReceived(request_id.protocol(), Caller(rpc), route.to, route.bytes),
                    );
                }
            }
        }
    }

    /// Passes the reply to the calling shard. Returns that shard's process, unless the RPC has already ended.
    fn end_call(&mut self, rpc: u64, reply: Result<Bytes, RpcError>) -> Option<usize> {
        let rpc = self.links.calls.remove(&rpc)?;
        self.post(rpc.from, Input::Replied(rpc.request_id, reply));
        Some(rpc.from.0)
    }

    pub(super) fn abandon_call(&mut self, rpc: u64) {
        self.end_call(rpc, Err(RpcError::Unknown));
    }

    /// Fails an RPC that reached a node which does not serve its slot, and has the calling node reread the cluster map.
    pub(super) fn refuse_call(&mut self, rpc: u64) {
        if let Some(caller) = self.end_call(rpc, Err(RpcError::NotDelivered)) {
            self.refresh(caller);
        }
    }

    /// Ends the forwarding of a connection. The node that held its session is told that it has closed, and the shard
    /// that accepted it is told to send the client away to try again.
    pub(super) fn close_for_retry(&mut self, line: Line) {
        let conn = &mut self.conns[line];
        let holder = conn.holder.take();
        let accepted = conn.accepted;
        conn.is_forwarded = false;
        conn.owner = None;
        conn.is_paused = true;

        if let Some(holder) = holder {
            self.post(holder, Input::Event(ShardEvent::Closed { conn: conn_id(line) }));
        }
        self.coverage.add("stranded connections", 1);
        self.post(accepted, Input::Orphaned(line));
        if self.processes[accepted.0].runtime.is_none() {
            self.open.remove(&line);
        }
    }

    /// Ends the connections and RPCs between two processes.
    pub(super) fn sever(&mut self, a: usize, b: usize) {
        self.sever_where(|from, to| [(a, b), (b, a)].contains(&(from, to)));
    }

    fn sever_where(&mut self, is_ended: impl Fn(usize, usize) -> bool) {
        let crosses = |from: usize, to: usize| from != to && is_ended(from, to);
        for line in self.open.clone() {
            let conn = &self.conns[line];
            if conn.owner.is_some_and(|owner| crosses(conn.accepted.0, owner)) {
                self.close_for_retry(line);
            }
        }

        let calls = self
            .links
            .calls
            .iter()
            .filter(|(_, rpc)| crosses(rpc.from.0, rpc.to));
        for rpc in Vec::from_iter(calls.map(|(number, _)| *number)) {
            self.abandon_call(rpc);
        }
    }
}

pub(super) struct ShardEffects<'a> {
    pub(super) io: &'a mut Io,
    pub(super) at: At,
}

impl ShardEffects<'_> {
    /// Hands a request to the process's store, on behalf of `realm` if one is given.
    fn submit(&mut self, realm: Option<&RealmId>, request_id: RequestId, request: Request) {
        self.io.partitions.asked(&request);
        self.io.deletions.asked(self.at, request_id, &request);

        let (process, shard) = self.at;
        let process = &self.io.processes[process];
        let outputs = process.sender();
        let (store, _) = process.store.as_ref().expect("shards follow the store");
        let of_realm = realm.and_then(|realm| store.for_realm(realm));
        request.submit(of_realm.as_deref().unwrap_or(&**store), move |answer| {
            drop(outputs.send(Output::Stored(shard, request_id, answer)))
        });
    }

    /// The connection, if this shard has its session.
    fn line(&self, conn: ConnId) -> Option<Line> {
        Some(conn.index as Line).filter(|line| self.io.conns[*line].holder == Some(self.at))
    }

    fn notify(&mut self, event: ShardEvent) {
        self.io.post(self.at, Input::Event(event));
    }

    fn add_route(&mut self, cargo: Cargo, to: Destination, bytes: Bytes) {
        let until_ms = self.io.now_ms + RETRY_MS;
        self.io.shard(self.at).routes.push(Route {
            cargo,
            to,
            bytes,
            until_ms,
        });
    }

    /// Detaches a connection from this shard before it migrates or is forwarded. Fails the run if the connection has
    /// been forwarded already, because only the node that accepted it may move it.
    fn release(&mut self, conn: ConnId) -> Option<Line> {
        let line = self.line(conn)?;
        self.io.conns[line].holder = None;
        self.io.require(
            !self.io.conns[line].is_forwarded,
            "a connection makes one hop",
            || format!("connection {line}"),
        );
        Some(line)
    }
}

/// Clients read at once, so an outbox always has room.
impl ConnectionEffects for ShardEffects<'_> {
    fn capacity(&mut self, conn: ConnId) -> Capacity {
        self.line(conn).map_or(Capacity::NONE, |_| Capacity::ALL)
    }

    fn send(&mut self, conn: ConnId, out: Outbound) -> bool {
        let Some(line) = self.line(conn) else {
            return false;
        };
        for message in messages(&out.bytes) {
            self.io
                .deliver(line, Delivery::Message(out.bytes.slice_ref(message)));
        }
        true
    }

    fn media(&mut self, _: ConnId, _: &Bytes) {}

    fn watch_capacity(&mut self, conn: ConnId) {
        if self.line(conn).is_some() {
            self.notify(ShardEvent::Capacity { conn });
        }
    }

    fn watch_written(&mut self, conn: ConnId) {
        if let Some(line) = self.line(conn) {
            self.io.deliver(line, Delivery::Written);
        }
    }

    fn close(&mut self, conn: ConnId, _: CloseHow, _: CloseReason, _: Cause) {
        if let Some(line) = self.line(conn) {
            self.io.conns[line].holder = None;
            self.io.open.remove(&line);
            self.io.deliver(line, Delivery::End);
            self.notify(ShardEvent::Closed { conn });
        }
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, _: u16, cause: Cause) {
        self.close(conn, how, reason, cause);
    }

    fn ping(&mut self, _: ConnId) {}

    fn resume(&mut self, conn: ConnId) {
        if let Some(line) = self.line(conn) {
            self.io.conns[line].is_paused = false;
            self.io.wake_soon(self.at.0);
        }
    }

    fn authenticated(&mut self, _: ConnId) {}

    fn message_limit(&mut self, _: ConnId, _: usize) {}
}

impl StreamEffects for ShardEffects<'_> {}

impl TenantEffects for ShardEffects<'_> {}

impl StoreEffects for ShardEffects<'_> {
    fn request(&mut self, request_id: RequestId, request: Request) {
        self.submit(None, request_id, request);
    }

    fn read_for(&mut self, realm: &RealmId, request_id: RequestId, request: Request) {
        self.submit(Some(realm), request_id, request);
    }
}

impl ThreadEffects for ShardEffects<'_> {
    fn migrate(&mut self, conn: ConnId, shard: usize, session: Box<Migration>) {
        if let Some(line) = self.release(conn) {
            self.io.conns[line].accepted = (self.at.0, shard);
            self.io.post((self.at.0, shard), Input::Arrived(line, session));
        }
    }

    fn post(&mut self, shard: usize, message: EngineMessage) {
        self.io
            .post((self.at.0, shard), Input::Event(ShardEvent::Posted(message)));
    }

    fn wake(&mut self, _: Vec<Wake>) {}

    fn offload(&mut self, request_id: RequestId, check: Box<dyn SlowCheck>) -> bool {
        let matches = crate::weald::codes::matches(&crate::harness::code_check(check));
        self.notify(ShardEvent::Offloaded { request_id, matches });
        true
    }
}

impl ClusterEffects for ShardEffects<'_> {
    fn forward(&mut self, conn: ConnId, to: Destination, session: Bytes) {
        if let Some(line) = self.release(conn) {
            self.io.conns[line].is_forwarded = true;
            self.add_route(Cargo::Session(line), to, session);
        }
    }

    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes) {
        self.add_route(Cargo::Rpc(request_id), to, request);
    }

    fn reply(&mut self, caller: Caller, reply: Bytes) {
        self.io.end_call(caller.0, Ok(reply));
    }
}
