//! Connects the shard loop to other nodes. A forwarded connection's events go to the [`Forwarder`] instead of its
//! protocol, and RPCs (requests from a protocol on one node to another node) pass in both directions.
//!
//! A node has two roles. It forwards its own clients to the nodes that own their realms. It also serves connections
//! that *join* from other nodes, if it owns their slot and is not stopping. A connection that cannot be forwarded, or
//! whose owning node is gone, is closed after its client has been told to try again.
//!
//! [`Forwarder`]: crate::front_end::forwarder::Forwarder

use super::causes::Reporting;
use super::cluster::ClusterEvent;
use super::connection::{Conn, Node, Phase};
use super::io::ShardIo;
use super::mailbox::ShardEvent;
use super::sockets::{Channel, Socket};
use super::turn::Turn;
use crate::driver::Driver;
use crate::front_end::forwarder::{Backlog, ClientEvent, Clients, Forwarding, PeerEvent};
use crate::front_end::framing::{Failure, Framer};
use crate::front_end::multiplexer::Joining;
use crate::metrics::connections::Meter;
use bytes::Bytes;
use drover_engine::core::effects::ConnectionEffects as _;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{Caller, CloseHow, CloseReason, Destination, RequestId};
use drover_engine::{Cause, ConnId, Event, Flow};
use std::any::Any;
use std::mem;
use std::time::{Duration, Instant};

/// An effect that concerns another node. It is queued, and the loop carries it out after the protocol's handler has
/// returned.
pub(crate) enum PeerEffect {
    Forward {
        conn: ConnId,
        to: Destination,
        session: Bytes,
        /// The protocol has paused the connection.
        is_paused: bool,
    },
    Rpc(RequestId, Destination, Bytes),
    Reply(Caller, Bytes),
}

impl PeerEffect {
    /// If this is the `Forward` effect for connection `id`, returns its flag that makes the connection start out paused
    /// on the other node.
    pub(crate) fn pause_of(&mut self, id: ConnId) -> Option<&mut bool> {
        match self {
            Self::Forward { conn, is_paused, .. } if *conn == id => Some(is_paused),
            _ => None,
        }
    }
}

impl<D: Driver> Turn<D> {
    /// Reports an event to the connection's protocol: on this shard, or on the node that owns its realm if the
    /// connection is forwarded.
    #[inline(always)]
    pub(crate) fn deliver(&mut self, conn: ConnId, event: ClientEvent) -> Flow {
        let now = self.io.now;
        let io = &mut self.io;
        if let Some(forwarder) = &mut self.forwarder
            && forwarder.has(conn)
        {
            return forwarder.event(now.mono, conn, event, io);
        }

        let event = match event {
            ClientEvent::Message(message) | ClientEvent::Datagram(message) => {
                return self.shard.message(now, conn, message, io);
            }
            ClientEvent::Ping(payload) => {
                return self.shard.pinged(now, conn, Framer::pong_frame(&payload), io);
            }
            // The client has sent part of a message or is taking output. Unlike a pong (`Activity`), that does not show
            // that its application has read anything.
            ClientEvent::Progress => {
                self.shard.progressed(now, conn, io);
                return Flow::Continue;
            }
            ClientEvent::Text => Event::Text { conn },
            ClientEvent::Activity => Event::Activity { conn },
            // After `Left` the client sends nothing more, but can still be sent replies until `Closed`.
            ClientEvent::Left => Event::Left { conn },
            ClientEvent::Closed => Event::Closed { conn },
        };
        self.shard.handle(now, event, io);
        Flow::Continue
    }

    /// Gives an effect to the forwarder. On a node without a forwarder, a connection that was to be forwarded is closed
    /// with the advice to try again, and a request to another node fails.
    pub(crate) fn apply_peer_effect(&mut self, effect: PeerEffect) {
        match (effect, &mut self.forwarder) {
            (
                PeerEffect::Forward {
                    conn: id,
                    to,
                    session,
                    is_paused,
                },
                Some(forwarder),
            ) if !self.io.draining => {
                let Some(conn) = self.io.conns.get_mut(id).filter(|conn| conn.is_open()) else {
                    return;
                };
                conn.serving_node = Node::Other;
                // The other node serves the connection from now on. The protocol here needs no more notices about its
                // output, and that node meters its traffic.
                conn.awaits_capacity = false;
                conn.awaits_written = false;
                let client = conn.client();
                self.io.meters.remove(id);

                let forwarding = Forwarding {
                    protocol: self.shard.speaks(id),
                    to,
                    session,
                    is_paused,
                    client,
                };
                forwarder.forward(id, forwarding);
            }
            (PeerEffect::Forward { conn, .. }, _) if self.io.draining => {
                self.close_for_retry(conn, Cause::RelayStopping)
            }
            (PeerEffect::Forward { conn, .. }, _) => self.close_for_retry(conn, Cause::OwnerUnreachable),
            (PeerEffect::Rpc(request_id, to, request), Some(forwarder)) => {
                forwarder.rpc(request_id, to, request)
            }
            (PeerEffect::Rpc(request_id, ..), None) => {
                // Report the failure through the mailbox and not directly, so that a protocol that retries at once
                // cannot keep the turn from ending.
                self.mailbox
                    .post(ShardEvent::Cluster(ClusterEvent::Unreachable(request_id)));
            }
            (PeerEffect::Reply(caller, reply), Some(forwarder)) => forwarder.reply(caller, Some(reply)),
            (PeerEffect::Reply(..), None) => {}
        }
    }

    /// Gives the forwarder a message from the links, and handles the events that result.
    pub(crate) fn post_to_forwarder(&mut self, message: Box<dyn Any + Send>) {
        let Some(forwarder) = &mut self.forwarder else {
            return;
        };
        let now = self.io.now;
        for event in forwarder.posted(message, &mut self.io) {
            match event {
                PeerEvent::Orphaned(conn) => self.close_for_retry(conn, Cause::OwnerUnreachable),
                PeerEvent::RpcReceived {
                    protocol,
                    slot,
                    caller,
                    request,
                } => {
                    if self.serves(slot) {
                        self.shard.on_rpc(now, protocol, caller, request, &mut self.io);
                    } else if let Some(forwarder) = &mut self.forwarder {
                        forwarder.reply(caller, None);
                    }
                }
                PeerEvent::Replied(request_id, reply) => {
                    self.shard.on_rpc_reply(now, request_id, reply, &mut self.io)
                }
            }
            self.run_deferred();
        }
    }

    /// Tells the forwarder which forwarded connections were flushed, so that it can report their progress to the nodes
    /// that serve them. Then has it send what it has collected in this turn.
    #[inline]
    pub(crate) fn flush_forwarder(&mut self) {
        let Some(forwarder) = &mut self.forwarder else {
            return;
        };
        while let Some(id) = self.io.flushed_forwarded.pop() {
            forwarder.flushed(id, &mut self.io);
        }
        forwarder.transmit();
    }

    /// How long after `at` the forwarder needs a turn, if it does.
    #[inline]
    pub(crate) fn forwarder_due_in(&self, at: Instant) -> Option<Duration> {
        Some(self.forwarder.as_ref()?.due()?.saturating_duration_since(at))
    }

    /// Closes an open connection, after its protocol has told the client to try again.
    pub(crate) fn close_for_retry(&mut self, id: ConnId, cause: Cause) {
        let Some(conn) = self.io.conns.get_mut(id).filter(|conn| conn.is_open()) else {
            return;
        };
        let was_forwarded = mem::replace(&mut conn.serving_node, Node::This) == Node::Other;

        // The cause log keeps only a connection's first cause. Report the true one before the protocol, which does not
        // know it, closes the connection with another.
        self.io.report_end(id, cause);
        if was_forwarded {
            self.deliver(id, ClientEvent::Closed);
        }
        self.shard.stranded(self.io.now, id, &mut self.io);
        self.io.close(id, CloseHow::Restart, CloseReason::Shutdown, cause);
    }

    /// Closes the connections that `is_chosen` selects and tells their clients to try again, because this shard takes
    /// no more clients.
    pub(crate) fn close_all_for_retry(&mut self, is_chosen: impl Fn(&Conn<D::Socket>) -> bool) {
        for id in self.io.conns.ids() {
            if self.io.conns.get(id).is_some_and(&is_chosen) {
                self.close_for_retry(id, self.io.why_draining());
            }
        }
    }

    /// Serves a connection that another node has forwarded, or refuses it.
    pub(crate) fn join(&mut self, channel: Channel, joining: Joining) {
        if self.io.draining || !self.serves(joining.slot) {
            self.io.sockets.of(channel).close(channel.id, None);
            return;
        }

        let reporting = Reporting::new(self.io.metrics.causes.new_conn(Some(joining.protocol)));
        let id = self.io.conns.insert(Conn {
            client_node: Node::Other,
            paused: joining.is_paused,
            ..Conn::new(Socket::Channel(channel), joining.framer, Phase::Open, reporting)
        });
        self.io
            .meters
            .insert(id, Meter::new(joining.carrier, self.io.now.mono));
        self.io.metrics.sockets.add(1);

        let multiplexer = self.io.sockets.of(channel);
        multiplexer.attach(channel.id, id);
        multiplexer.set_paused(channel.id, joining.is_paused);
        self.shard
            .joined(self.io.now, id, joining.protocol, joining.session, &mut self.io);
    }
}

impl<D: Driver> Clients for ShardIo<D> {
    fn force(&mut self, id: ConnId, out: Outbound) {
        if let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_open()) {
            self.metrics.messages_out.add(out.messages.into());
            conn.outbox.force(out);
            self.mark_dirty(id);
        }
    }

    fn offer(&mut self, id: ConnId, stream: StreamNumber, class: TrafficClass, out: &Outbound) -> bool {
        if self.conns.get(id).is_some_and(|conn| conn.is_lost()) {
            // The peer is gone, so the message is discarded. The connection is still flushed, because a flush opens the
            // owning node's send window. That node must not wait for room while it handles the peer's last input.
            self.mark_dirty(id);
            return true;
        }

        let Some(channel) = self.channel(id) else {
            return false;
        };
        let Some(conn) = self.conns.get_mut(id) else {
            return false;
        };
        // The connection has more than its share of outbound memory queued. The caller offers the message again later.
        if conn.usage.throttled {
            return false;
        }

        let multiplexer = self.sockets.of(channel);
        // Asking for the capacity makes the multiplexer write first if the stream's queue is over half full.
        multiplexer.capacity_on(channel.id, stream);
        let is_sent = multiplexer.send_on(channel.id, stream, class, out.clone(), &mut conn.outbox);
        if is_sent {
            self.metrics.messages_out.add(out.messages.into());
            self.mark_dirty(id);
        }
        is_sent
    }

    fn flush_soon(&mut self, id: ConnId) {
        self.mark_dirty(id);
    }

    fn backlog(&self, id: ConnId) -> Option<Backlog> {
        let conn = self.conns.get(id).filter(|conn| conn.is_open())?;
        Some(Backlog {
            cost: conn.queued(),
            is_written: !conn.has_output() && !conn.is_lost(),
            is_memory_short: self.shared.outbound_limit.is_short(),
        })
    }

    fn fail(&mut self, id: ConnId, failure: Failure, cause: Cause) {
        if let Some(conn) = self.conns.get(id).filter(|conn| conn.is_open()) {
            match conn.framer.failure_frame(failure) {
                Some(frame) => self.close_after_flush(id, Some(frame), cause),
                None => self.end(id, cause),
            }
        }
    }
}
