//! The engine's [`Effects`](drover_engine::Effects) on a shard's connections, the store and other shards.
//!
//! An effect never calls back into the engine. The events that result are queued in [`ShardIo`] and delivered by the loop
//! ([`super::turn`]). Sending only queues a message for a later [flush](super::flush). Store requests and hash jobs complete
//! through the shard's mailbox.

use super::connection::{Migrating, Phase};
use super::deferred::ConnEvent;
use super::forward::PeerEffect;
use super::io::ShardIo;
use super::mailbox::ShardEvent;
use super::sockets::Socket;
use super::timers::Deadline;
use crate::driver::Driver;
use crate::front_end::accept::Shards as _;
use bytes::Bytes;
use drover_engine::core::effects::{
    CloseHow, CloseReason, ClusterEffects, ConnectionEffects, SlowCheck, StoreEffects, StreamEffects,
    TenantEffects, ThreadEffects,
};
use drover_engine::core::event::RequestId;
use drover_engine::core::outbox::{Capacity, Outbound};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::wake::Wake;
use drover_engine::core::{
    Caller, ConnPhase, Destination, EngineMessage, Migration, RefusedRequest, Request,
};
use drover_engine::{Cause, ConnId};
use drover_storage::RealmId;
use std::mem;
use std::time::Instant;

fn fits(out: &Outbound, capacity: Capacity) -> bool {
    out.messages as usize <= capacity.messages && out.cost as usize <= capacity.cost
}

impl<D: Driver> ConnectionEffects for ShardIo<D> {
    fn capacity(&mut self, id: ConnId) -> Capacity {
        let Some(conn) = self.accepting(id) else {
            return Capacity::NONE;
        };
        let capacity = conn.outbox.capacity();
        if conn.blocked || (capacity.is_half() && !conn.is_output_postponed()) {
            return capacity;
        }

        // Flush now and not at the end of the turn, so that the engine does not take the connection for a slow reader.
        self.flush(id);
        self.accepting(id)
            .map_or(Capacity::NONE, |conn| conn.outbox.capacity())
    }

    fn send(&mut self, id: ConnId, out: Outbound) -> bool {
        let Some(conn) = self.accepting(id) else {
            return false;
        };

        if conn.is_output_postponed() && !fits(&out, conn.outbox.capacity()) {
            // The outbox may be full only because its write was postponed in favour of other connections. Write it now
            // and try again. The flush leaves the outbox empty or the socket blocked, so the recursive call cannot
            // reach this branch.
            self.flush(id);
            return self.send(id, out);
        }

        let messages = u64::from(out.messages);
        if !conn.outbox.push(out) {
            return false;
        }
        if !conn.dirty {
            conn.dirty = true;
            self.dirty.push(id);
        }
        self.metrics.messages_out.add(messages);
        true
    }

    fn media(&mut self, id: ConnId, message: &Bytes) {
        self.send_media(id, message);
    }

    fn watch_capacity(&mut self, id: ConnId) {
        if let Some(conn) = self.open(id) {
            conn.awaits_capacity = true;
            self.mark_dirty(id);
        }
    }

    fn watch_written(&mut self, id: ConnId) {
        if let Some(conn) = self.open(id) {
            conn.awaits_written = true;
            let socket = conn.socket;
            if let Some((guests, channel)) = self.sockets.guest(socket) {
                guests.watch_written(channel);
            }
            self.mark_dirty(id);
        }
    }

    fn close(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, cause: Cause) {
        self.begin_close(id, how, reason, None, cause);
    }

    fn close_with(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, code: u16, cause: Cause) {
        self.begin_close(id, how, reason, Some(code), cause);
    }

    fn ping(&mut self, id: ConnId) {
        self.watch_backlog(id);

        // A ping on a multiplexer's channel bypasses the outbox, yet its answer is taken as proof that the peer has
        // read everything queued before it. So flush the outbox first.
        if self.channel(id).is_some() {
            self.flush(id);
        }
        if let Some(channel) = self.channel(id) {
            self.sockets.of(channel).ping(channel.id, true);
        }

        let Some(conn) = self.open(id) else { return };
        conn.liveness.own_ping = false;
        // If the outbox is full the ping is skipped, but the probe's deadline still runs.
        if conn.outbox.capacity().messages > 0
            && let Some(ping) = conn.framer.ping_frame()
        {
            conn.force(ping, 1);
            self.mark_dirty(id);
        }
    }

    fn resume(&mut self, id: ConnId) {
        if let Some(conn) = self.open(id)
            && conn.paused
        {
            conn.paused = false;
            self.deferred.push(ConnEvent::Resumed, id);
        }
    }

    fn authenticated(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_open()) else {
            return;
        };
        let is_new = !mem::replace(&mut conn.authenticated, true);
        if let Some(permit) = conn.permit.as_mut() {
            permit.authenticated();
        }
        if is_new && let Some(tenant) = conn.tenant() {
            self.shared.outbound_limit.count_for(&mut conn.usage, tenant);
        }

        let socket = conn.socket;
        let has_ping_frame = conn.framer.ping_frame().is_some();
        self.sockets.mark_authenticated(socket);
        if is_new && matches!(socket, Socket::Channel(_)) {
            let at = self.now.mono + self.shared.policy.dead_after_ms / 2;
            self.timers.start(Deadline::Silence, at, id);
        }
        if is_new && has_ping_frame {
            self.schedule_keep_alive(id, self.now.mono);
        }
    }

    fn message_limit(&mut self, id: ConnId, bytes_max: usize) {
        if let Some(conn) = self.open(id) {
            conn.framer.set_limit(bytes_max);
            let socket = conn.socket;
            if let Some((guests, channel)) = self.sockets.guest(socket) {
                guests.set_message_limit(channel, bytes_max);
            }
        }
    }

    fn is_lost(&self, id: ConnId) -> bool {
        self.conns.get(id).is_none_or(|conn| conn.is_lost())
    }

    fn reserve(&mut self, id: ConnId, bytes: usize) -> usize {
        let Some(conn) = self.conns.get_mut(id) else {
            return bytes;
        };
        let queued = conn.queued();
        self.shared
            .outbound_limit
            .reserve(&mut conn.usage, queued, bytes, || self.shared.senders())
    }
}

impl<D: Driver> StreamEffects for ShardIo<D> {
    fn open_stream(&mut self, id: ConnId, stream: StreamNumber, name: [u8; 32], first: Outbound) {
        self.with_channel(id, |multiplexer, channel, _| {
            multiplexer.open_stream(channel, stream, name, first)
        });
    }

    fn capacity_on(&mut self, id: ConnId, stream: StreamNumber) -> Capacity {
        if self.accepting(id).is_none() {
            return Capacity::NONE;
        }
        let capacity = self.with_channel(id, |multiplexer, channel, _| {
            multiplexer.capacity_on(channel, stream)
        });
        capacity.flatten().unwrap_or_else(|| self.capacity(id))
    }

    fn send_on(&mut self, id: ConnId, stream: StreamNumber, class: TrafficClass, out: Outbound) -> bool {
        if self.channel(id).is_none() {
            return self.send(id, out);
        }
        if self.accepting(id).is_none() {
            return false;
        }

        let messages = u64::from(out.messages);
        let sent = self.with_channel(id, |multiplexer, channel, outbox| {
            multiplexer.send_on(channel, stream, class, out, outbox)
        }) == Some(true);
        if sent {
            self.metrics.messages_out.add(messages);
        }
        sent
    }

    fn restart_stream(&mut self, id: ConnId, stream: StreamNumber, first: Outbound) -> bool {
        self.with_channel(id, |multiplexer, channel, outbox| {
            multiplexer.restart_stream(channel, stream, first, outbox)
        }) == Some(true)
    }

    fn datagram(&mut self, id: ConnId, message: &Bytes) -> bool {
        self.release_media(id);
        let Some(channel) = self.channel(id) else {
            return false;
        };

        let is_sent = self
            .sockets
            .of(channel)
            .datagram(channel.id, message, self.now.mono);
        if is_sent {
            self.meters.sent(id, message.len(), self.now.mono);
            self.metrics.messages_out.add(1);
        }
        is_sent
    }
}

impl<D: Driver> TenantEffects for ShardIo<D> {
    fn refused(&mut self, id: ConnId, request: RefusedRequest) {
        self.report_refusal(id, request);
    }

    fn refused_elsewhere(&mut self, tenant: &RealmId, phase: ConnPhase, cause: Cause) {
        self.metrics.causes.count_for_tenant(tenant, phase, cause);
    }

    fn belongs_to(&mut self, id: ConnId, tenant: &RealmId) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.reporting.facts.tenant = Some(tenant.clone());
        }
    }

    fn count_for(&mut self, id: ConnId, tenant: &RealmId, has_neighbours: bool) -> bool {
        let Some(permit) = self.conns.get_mut(id).and_then(|conn| conn.permit.as_mut()) else {
            return true;
        };

        let sockets_left = self.shared.half_open_limit.sockets_left(self.shared.sockets());
        let is_within_share = permit.count_for(tenant, sockets_left) || !has_neighbours;
        if !is_within_share {
            // This client is refused. Have the shards probe for dead connections and close them, so that there may be
            // room when it tries again.
            self.shared.make_room(permit.limit(), self.now.mono);
        }
        is_within_share
    }
}

impl<D: Driver> StoreEffects for ShardIo<D> {
    fn request(&mut self, request_id: RequestId, request: Request) {
        let mailbox = self.shared.mailboxes[self.me].clone();
        let commit =
            matches!(request, Request::Append(_)).then(|| (self.shared.commits.clone(), Instant::now()));
        self.commits_in_flight += usize::from(commit.is_some());

        request.submit(&*self.shared.store, move |answer| {
            if let Some((commits, began)) = commit {
                commits.observe(began.elapsed());
            }
            mailbox.post(ShardEvent::Stored(request_id, answer))
        });
    }

    fn read_for(&mut self, realm: &RealmId, request_id: RequestId, request: Request) {
        let Some(store) = self.shared.store.for_realm(realm) else {
            self.request(request_id, request);
            return;
        };

        let mailbox = self.shared.mailboxes[self.me].clone();
        request.submit(&*store, move |answer| {
            mailbox.post(ShardEvent::Stored(request_id, answer))
        });
    }
}

impl<D: Driver> ThreadEffects for ShardIo<D> {
    fn migrate(&mut self, id: ConnId, shard: usize, session: Box<Migration>) {
        debug_assert!(shard < self.shared.mailboxes.len());
        if let Some(conn) = self.open(id) {
            conn.phase = Phase::Migrating(Box::new(Migrating { shard, session }));
            self.deferred.push(ConnEvent::Migrating, id);
        }
    }

    fn post(&mut self, shard: usize, message: EngineMessage) {
        self.shared.mailboxes[shard].post(ShardEvent::Posted(message));
    }

    fn wake(&mut self, wakes: Vec<Wake>) {
        if let Some(sink) = &self.shared.wakes {
            sink(wakes);
        }
    }

    fn offload(&mut self, request_id: RequestId, check: Box<dyn SlowCheck>) -> bool {
        let mailbox = self.shared.mailboxes[self.me].clone();
        self.shared
            .offload
            .run(move || mailbox.post(ShardEvent::Offloaded(request_id, check.run())))
    }
}

impl<D: Driver> ClusterEffects for ShardIo<D> {
    fn forward(&mut self, id: ConnId, to: Destination, session: Bytes) {
        let Some(conn) = self.open(id) else { return };

        // Pause the connection, so that no further message reaches the protocol on this node.
        let is_paused = mem::replace(&mut conn.paused, true);
        let socket = conn.socket;
        self.sockets.pause(socket);

        self.deferred.push_peer_effect(PeerEffect::Forward {
            conn: id,
            to,
            session,
            is_paused,
        });
    }

    fn rpc(&mut self, request_id: RequestId, to: Destination, request: Bytes) {
        self.deferred
            .push_peer_effect(PeerEffect::Rpc(request_id, to, request));
    }

    fn reply(&mut self, caller: Caller, reply: Bytes) {
        self.deferred.push_peer_effect(PeerEffect::Reply(caller, reply));
    }
}
