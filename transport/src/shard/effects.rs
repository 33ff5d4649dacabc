//! The I/O side of an engine shard: its connections, their output queues, and the implementation of the engine's
//! [`Effects`]. An effect never calls back into the engine. Resulting events are queued here and delivered by the loop
//! ([`crate::shard::turn`]).
//!
//! Sending only queues a message and marks the connection *dirty*; dirty connections are flushed together at the end of
//! the turn, though one whose outbox is over half full is flushed as soon as the engine asks for its room. A graceful
//! close writes what is queued, shuts down the write side and briefly discards input, each under a deadline. An
//! eviction drops the queue and does not wait. A failed write does not close the connection: see [`ShardIo::lose`]. Store
//! requests and hash jobs complete through the shard's mailbox.

use crate::driver::Driver;
use crate::front_end::accept::Context;
use crate::limits::timeouts::{FLUSH_MS, LINGER_MS};
use crate::metrics::connections::Meters;
use crate::metrics::{Metrics, position};
use crate::shard::connection::{Conn, Migrating, Phase};
use crate::shard::forward::PeerEffect;
use crate::shard::hold::MediaHold;
use crate::shard::mailbox::ShardEvent;
use crate::shard::output::LargeOutputs;
use crate::shard::shared::Shared;
use crate::shard::slab::Slab;
use crate::shard::sockets::{Socket, Sockets};
use crate::shard::timers::{Deadline, Timers};
use crate::shard::write::{self, Flush};
use bytes::Bytes;
use drover_engine::core::Request;
use drover_engine::core::effects::{CloseHow, CloseReason, CodeCheck, Effects};
use drover_engine::core::event::Ticket;
use drover_engine::core::outbox::{Outbound, Room};
use drover_engine::core::streams::{Lane, StreamNumber};
use drover_engine::core::wake::Wake;
use drover_engine::core::{Caller, Destination, Mail, Migration};
use drover_engine::internal::{Cause, ConnPhase, RefusedRequest};
use drover_engine::weald::code;
use drover_engine::{ConnId, Now};
use drover_storage::RealmId;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

/// Bytes of an incomplete message that an unauthenticated connection may buffer without being counted. Every useful
/// message before AUTH is shorter: a CONNECT with 256 groups has 9 KiB.
const PREAUTH_ALLOWANCE_BYTES: usize = 64 << 10;
/// Limit on what all unauthenticated connections of a shard buffer beyond that allowance. A 1 MiB message is parsed
/// before AUTH too, so that it gets the proper response, but not for hundreds of connections at once.
///
/// Only a connection beyond its allowance is closed at this limit, so it cannot keep a workspace's devices out.
const PREAUTH_BYTES_MAX: usize = 16 << 20;

/// The engine's `Effects` over real sockets and stores.
pub(crate) struct ShardIo<D: Driver> {
    pub(crate) sockets: Sockets<D>,
    pub(crate) conns: Slab<Conn<D::Socket>>,
    pub(crate) meters: Meters,
    pub(crate) timers: Timers,
    pub(crate) hold: MediaHold,
    pub(crate) now: Now,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) shared: Arc<Shared>,
    /// This shard's index.
    pub(crate) me: usize,
    /// Messages received in this turn, which set the next batching delay. Outgoing messages do not count: they are
    /// already batched, and a replay to one reader must not be slowed down by its message count.
    pub(crate) turn_messages: u64,
    /// MEDIA frames sent in this turn, held or not.
    pub(crate) turn_media: u64,
    /// The relay is stopping, and the engine has been told.
    pub(crate) draining: bool,
    /// The node takes no clients at present. See [`drover_storage::cluster::View::has_clients`].
    pub(crate) refuses_clients: bool,
    /// Effects that concern other nodes, and are not carried out yet.
    pub(crate) peer_effects: VecDeque<PeerEffect>,
    /// Forwarded connections that were flushed since the forwarder was last told.
    pub(crate) flushed_forwarded: Vec<ConnId>,
    /// Connections to flush at the end of the turn.
    pub(crate) dirty: Vec<ConnId>,
    pub(crate) large_outputs: LargeOutputs,
    /// Connections whose close has yet to be reported to the engine.
    pub(crate) closed: VecDeque<ConnId>,
    /// Connections to report to the engine as having room in their outbox.
    pub(crate) has_room: VecDeque<ConnId>,
    /// Connections to report to the engine as having written all their output.
    pub(crate) written: VecDeque<ConnId>,
    /// Connections to report to the engine as active, because a transfer is making progress.
    pub(crate) active: VecDeque<ConnId>,
    /// The index in `conns` from which [`ShardIo::probe`] looks next.
    pub(crate) next_probed_index: u32,
    /// Connections that the engine has resumed.
    pub(crate) resumed: VecDeque<ConnId>,
    /// Connections to move to another shard or to hand over to their front end.
    pub(crate) migrating: VecDeque<ConnId>,
    pub(crate) scratch: write::Scratch,
    flushes: Vec<Flush>,
    /// Total of the pre-authentication bytes counted by [`ShardIo::count_preauth_bytes`].
    pub(crate) preauth_bytes: usize,
    /// See [`crate::RelayOptions::copy_below`].
    copy_below: usize,
}

impl<D: Driver> ShardIo<D> {
    pub(crate) fn new(
        sockets: Sockets<D>,
        me: usize,
        copy_below: usize,
        metrics: Arc<Metrics>,
        shared: Arc<Shared>,
        now: Now,
    ) -> Self {
        Self {
            sockets,
            conns: Slab::new(),
            meters: Meters::default(),
            timers: Timers::default(),
            hold: MediaHold::new(shared.policy.media_hold_ms, shared.policy.media_hold_from_per_s),
            now,
            metrics,
            shared,
            me,
            turn_messages: 0,
            turn_media: 0,
            draining: false,
            refuses_clients: false,
            peer_effects: VecDeque::new(),
            flushed_forwarded: Vec::new(),
            dirty: Vec::new(),
            large_outputs: LargeOutputs::default(),
            closed: VecDeque::new(),
            has_room: VecDeque::new(),
            written: VecDeque::new(),
            active: VecDeque::new(),
            next_probed_index: 0,
            resumed: VecDeque::new(),
            migrating: VecDeque::new(),
            scratch: write::Scratch::default(),
            flushes: Vec::new(),
            preauth_bytes: 0,
            copy_below,
        }
    }

    /// Splits the borrow into a front end's context, the sockets and the connection table.
    #[inline]
    pub(crate) fn split(&mut self) -> (Context<'_>, &mut Sockets<D>, &mut Slab<Conn<D::Socket>>) {
        let context = Context {
            shards: &*self.shared,
            metrics: &self.metrics,
            now_ms: self.now.mono_ms,
            draining: self.draining || self.refuses_clients,
            why_draining: self.why_draining(),
        };
        (context, &mut self.sockets, &mut self.conns)
    }

    /// Counts the bytes of an incomplete message that a connection buffers before authentication, beyond its allowance.
    /// Closes it if there are any and the shard's total exceeds [`PREAUTH_BYTES_MAX`].
    pub(crate) fn count_preauth_bytes(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let bytes = match conn.authenticated {
            true => 0,
            false => conn
                .framer
                .buffered_bytes()
                .saturating_sub(PREAUTH_ALLOWANCE_BYTES),
        };
        self.preauth_bytes = self.preauth_bytes - conn.preauth_bytes + bytes;
        conn.preauth_bytes = bytes;
        if bytes > 0 && self.preauth_bytes > PREAUTH_BYTES_MAX {
            self.metrics.oversize.add(1);
            self.end(id, Cause::TooMuchBeforeLogin);
        }
    }

    fn open(&mut self, id: ConnId) -> Option<&mut Conn<D::Socket>> {
        self.conns.get_mut(id).filter(|conn| conn.is_open())
    }

    /// The connection, if it is open and within its share of the outbound limit.
    fn accepting(&mut self, id: ConnId) -> Option<&mut Conn<D::Socket>> {
        self.open(id).filter(|conn| !conn.usage.throttled)
    }

    /// Marks the connection for flushing at the end of the turn.
    pub(crate) fn mark_dirty(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id)
            && !conn.dirty
        {
            conn.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Writes until the socket blocks, then queues the resulting events.
    pub(crate) fn flush(&mut self, id: ConnId) {
        self.release_media(id);
        let mut flushes = Vec::with_capacity(1);
        flushes.extend(self.begin_flush(id));
        self.flush_each(&mut flushes);
    }

    /// Flushes every connection that is marked dirty, or queues it among the [large outputs](super::output).
    pub(crate) fn flush_dirty(&mut self) {
        let mut flushes = mem::take(&mut self.flushes);
        let mut dirty = mem::take(&mut self.dirty);
        for id in dirty.drain(..) {
            // While it is still marked, so that it is not listed again.
            self.release_media(id);
            if let Some(conn) = self.conns.get_mut(id) {
                conn.dirty = false;
                if !self.large_outputs.postpone(id, conn) {
                    flushes.extend(self.begin_flush(id));
                }
            }
        }
        // Restored first: a flush may mark connections dirty again, for the next turn.
        self.dirty = dirty;
        self.flush_each(&mut flushes);
        self.flushes = flushes;
    }

    fn begin_flush(&mut self, id: ConnId) -> Option<Flush> {
        let conn = self.conns.get_mut(id)?;
        if conn.lost {
            self.lose(id);
            return None;
        }
        if let Socket::Channel(channel) = conn.socket {
            self.flush_channel(channel, id);
            return None;
        }
        if conn.blocked {
            let queued = self.shared.count_queued(conn);
            self.meters.queued(id, queued, self.now.mono_ms);
            return None;
        }
        let shed = match &mut conn.unsent_limit {
            Some(limit) => limit.before_write(&mut conn.outbox, self.now.mono_ms),
            None => conn.outbox.expire_media(self.now.mono_ms),
        };
        self.metrics.media_shed.add(shed as u64);
        conn.ask_for_confirmation(self.now.mono_ms);
        Some(Flush::of(id))
    }

    /// Writes in rounds until all are flushed. Each round writes once to every connection that still has output.
    pub(super) fn flush_each(&mut self, flushes: &mut Vec<Flush>) {
        while !flushes.is_empty() {
            let mut rest = &mut flushes[..];
            while !rest.is_empty() {
                let copied = write::write(
                    &mut self.sockets.driver,
                    &mut self.conns,
                    &mut rest,
                    &mut self.scratch,
                    self.copy_below,
                );
                self.metrics.copied_bytes.add(copied as u64);
            }
            flushes.retain(|flush| !self.is_flushed(flush));
        }
    }

    /// Returns whether nothing more can be written to the connection now, and if so queues the resulting events.
    fn is_flushed(&mut self, flush: &Flush) -> bool {
        let Ok(bytes) = flush.taken else {
            self.lose(flush.id);
            return true;
        };
        self.metrics.bytes_out.add(bytes as u64);
        let Some(conn) = self.conns.get_mut(flush.id) else {
            return true;
        };
        conn.liveness.wrote(bytes);
        if let Some(limit) = &mut conn.unsent_limit {
            let is_waiting = conn.blocked || limit.unconfirmed.is_holding();
            limit.sent(bytes, is_waiting, self.now.mono_ms);
            limit.after_write(&conn.outbox, self.now.mono_ms);
            if conn.blocked && limit.rtt_ms.is_none() {
                limit.rtt_ms = Some(self.sockets.rtt_ms(conn.socket).unwrap_or(0));
            }
        }
        self.meters.sent(flush.id, bytes, self.now.mono_ms);
        if !conn.blocked && !conn.outbox.is_empty() {
            conn.ask_for_confirmation(self.now.mono_ms);
        }
        if !conn.blocked && conn.can_write() {
            if flush.bytes_left > 0 {
                return false;
            }
            // The rest waits for a later turn. It says nothing about the reader, so it is not counted as a backlog.
            self.note_flush(flush.id, flush.has_written);
            self.mark_dirty(flush.id);
            return true;
        }
        let moved = flush.has_written || conn.outbox.is_empty();
        self.note_flush(flush.id, flush.has_written);
        self.flushed(flush.id, moved);
        true
    }

    /// The peer is gone, but what it has sent may still be unread. Until that has been handled, the connection stays open
    /// and its output is discarded, so that the engine never waits for room. Nothing is reported as written.
    pub(crate) fn lose(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let is_new = !mem::replace(&mut conn.lost, true);
        self.metrics
            .peer_lost
            .add(u64::from(is_new && !conn.discards_input()));
        if conn.left || conn.discards_input() {
            return self.end_after_peer(id);
        }
        if is_new {
            let at_ms = self.now.mono_ms + self.shared.policy.dead_after_ms;
            self.timers.start(Deadline::Lost, at_ms, id);
        }
        conn.discard_output();
        conn.watched |= mem::take(&mut conn.awaits_written);
        self.flushed(id, true);
    }

    /// Queues the events that follow a flush. `moved`: bytes were written, or the outbox is empty.
    pub(crate) fn flushed(&mut self, id: ConnId, moved: bool) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let queued = self.shared.count_queued(conn);
        self.meters.queued(id, queued, self.now.mono_ms);
        if conn.watched && moved && !conn.usage.throttled && conn.outbox.room().is_quarter() {
            conn.watched = false;
            self.has_room.push_back(id);
        }
        if conn.forwarded {
            self.flushed_forwarded.push(id);
        }
        if conn.awaits_written && conn.is_open() && !conn.has_output() && self.sockets.is_written(conn.socket)
        {
            conn.awaits_written = false;
            self.written.push_back(id);
        }
        if matches!(conn.phase, Phase::Closing) && !conn.has_output() {
            self.linger(id);
        }
    }

    /// Shuts down the write side once all output is written, then discards input until the peer closes or the timer
    /// expires.
    fn linger(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        conn.phase = Phase::Lingering;
        let Socket::Stream(socket) = conn.socket else {
            return self.finish_closing(id);
        };
        if let Some(tls) = &mut conn.tls {
            tls.end();
            // Best effort: if `close_notify` does not fit into the socket, the peer only sees EOF.
            let _ = self
                .sockets
                .driver
                .write(socket, &[IoSlice::new(&tls.take_unsent())]);
        }
        self.sockets.driver.end_write(socket);
        if conn.ended {
            self.finish_closing(id);
        } else {
            self.timers
                .start(Deadline::Linger, self.now.mono_ms + LINGER_MS, id);
        }
    }

    /// Removes a connection from the table, the memory totals and the socket gauge.
    pub(crate) fn remove(&mut self, id: ConnId) -> Option<Box<Conn<D::Socket>>> {
        let mut conn = self.conns.remove(id)?;
        self.hold.take(id);
        self.meters.remove(id);
        self.shared.outbound_limit.release(&mut conn.usage);
        self.preauth_bytes -= conn.preauth_bytes;
        self.metrics.sockets.sub(1);
        Some(conn)
    }

    /// Closes the connection immediately. If it was open, queues the close event for the engine.
    pub(crate) fn end(&mut self, id: ConnId, cause: Cause) {
        self.report_end(id, cause);
        self.finish_closing(id);
    }

    /// [`Self::end`] for a connection that has begun to close, and was given its cause then.
    pub(crate) fn finish_closing(&mut self, id: ConnId) {
        if let Some(conn) = self.remove(id) {
            debug_assert!(conn.reporting.has_ended, "a connection ends without a cause");
            if conn.is_open() {
                self.closed.push_back(id);
            }
            match conn.socket {
                Socket::Stream(socket) => self.sockets.driver.close(socket),
                Socket::Channel(channel) => self.sockets.of(channel).close(channel.id, conn.permit),
            }
        }
    }

    /// Starts a close that the engine requested. If the protocol gives no `code`, the framing chooses one.
    fn begin_close(
        &mut self,
        id: ConnId,
        how: CloseHow,
        reason: CloseReason,
        code: Option<u16>,
        cause: Cause,
    ) {
        match how {
            CloseHow::Evict => drop(self.hold.take(id)),
            _ => self.release_media(id),
        }
        let Some(conn) = self.open(id) else { return };
        if how == CloseHow::Evict {
            conn.outbox.clear(true);
        }

        let last = match conn.close_reply.take() {
            Some(close_reply) => Some(*close_reply),
            None => conn.framer.close_frame(how, code),
        };
        if let Socket::Channel(channel) = conn.socket {
            self.sockets.of(channel).closing(channel.id, how, reason, code);
        }
        self.metrics.closed[position(reason)].add(1);
        self.close_after_flush(id, last, cause);
        if how == CloseHow::Evict {
            self.flush(id);
            if self
                .conns
                .get_mut(id)
                .is_some_and(|conn| matches!(conn.phase, Phase::Closing))
            {
                // The socket is full, so the connection closes without its close frame.
                self.finish_closing(id);
            }
        }
    }

    /// Starts a graceful close: writes the queued output, then `last`, and discards all further input.
    pub(crate) fn close_after_flush(&mut self, id: ConnId, last: Option<Bytes>, cause: Cause) {
        self.report_end(id, cause);
        self.release_media(id);
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        if conn.is_open() {
            self.closed.push_back(id);
        }
        conn.phase = Phase::Closing;
        self.meters.remove(id);
        conn.framer.discard_input();
        self.preauth_bytes -= mem::take(&mut conn.preauth_bytes);
        conn.watched = false;
        conn.account.backlogged = false;
        if conn.unsent_limit.take().is_some() {
            // The last frames and the end of TLS must not be refused for a few unsent bytes.
            self.sockets.allow_unsent(conn.socket);
            conn.blocked = false;
        }
        if let Some(last) = last {
            conn.force(last, 1);
        }
        // Input is discarded, but reading must continue in order to see EOF.
        self.sockets.resume(conn.socket);
        self.timers
            .start(Deadline::Flush, self.now.mono_ms + FLUSH_MS, id);
        self.mark_dirty(id);
    }
}

fn fits(out: &Outbound, room: Room) -> bool {
    out.messages as usize <= room.messages && out.cost as usize <= room.cost
}

impl<D: Driver> Effects for ShardIo<D> {
    fn room(&mut self, id: ConnId) -> Room {
        let Some(conn) = self.accepting(id) else {
            return Room::NONE;
        };
        let room = conn.outbox.room();
        if conn.blocked || (room.is_half() && !conn.is_output_postponed()) {
            return room;
        }
        self.flush(id);
        self.accepting(id).map_or(Room::NONE, |conn| conn.outbox.room())
    }

    fn send(&mut self, id: ConnId, out: Outbound) -> bool {
        let Some(conn) = self.accepting(id) else {
            return false;
        };
        if conn.is_output_postponed() && !fits(&out, conn.outbox.room()) {
            // The flush leaves the outbox empty or the socket blocked, so this call does not get here again.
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

    fn open_stream(&mut self, id: ConnId, stream: StreamNumber, name: [u8; 32], first: Outbound) {
        self.with_channel(id, |multiplexer, channel, _| {
            multiplexer.open_stream(channel, stream, name, first)
        });
    }

    fn room_on(&mut self, id: ConnId, stream: StreamNumber) -> Room {
        if self.accepting(id).is_none() {
            return Room::NONE;
        }
        let room = self.with_channel(id, |multiplexer, channel, _| multiplexer.room_on(channel, stream));
        room.flatten().unwrap_or_else(|| self.room(id))
    }

    fn send_on(&mut self, id: ConnId, stream: StreamNumber, lane: Lane, out: Outbound) -> bool {
        if self.channel(id).is_none() {
            return self.send(id, out);
        }
        let messages = u64::from(out.messages);
        let sent = self.accepting(id).is_some()
            && self.with_channel(id, |multiplexer, channel, outbox| {
                multiplexer.send_on(channel, stream, lane, out, outbox)
            }) == Some(true);
        self.metrics.messages_out.add(messages * u64::from(sent));
        sent
    }

    fn restart_stream(&mut self, id: ConnId, stream: StreamNumber, first: Outbound) -> bool {
        self.with_channel(id, |multiplexer, channel, outbox| {
            multiplexer.restart_stream(channel, stream, first, outbox)
        }) == Some(true)
    }

    fn datagram(&mut self, id: ConnId, message: &Bytes) -> bool {
        self.release_media(id);
        self.channel(id)
            .and_then(|channel| self.channel_datagram(channel, id, message))
            .is_some()
    }

    fn media(&mut self, id: ConnId, message: &Bytes) {
        self.send_media(id, message);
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

    fn watch_room(&mut self, id: ConnId) {
        if let Some(conn) = self.open(id) {
            conn.watched = true;
            self.mark_dirty(id);
        }
    }

    fn watch_written(&mut self, id: ConnId) {
        if let Some(conn) = self.open(id) {
            conn.awaits_written = true;
            if let Socket::Channel(channel) = conn.socket {
                self.sockets.of(channel).watch_written(channel.id);
            }
            self.mark_dirty(id);
        }
    }

    fn internal_is_lost(&self, id: ConnId) -> bool {
        self.conns.get(id).is_none_or(|conn| conn.lost)
    }

    fn message_limit(&mut self, id: ConnId, bytes_max: usize) {
        if let Some(conn) = self.open(id) {
            conn.framer.set_limit(bytes_max);
            if let Socket::Channel(channel) = conn.socket {
                self.sockets.of(channel).set_message_limit(channel.id, bytes_max);
            }
        }
    }

    fn close(&mut self, id: ConnId, how: CloseHow, reason: CloseReason) {
        self.begin_close(id, how, reason, None, Cause::ClosedByExtension);
    }

    fn close_with(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, code: u16) {
        self.begin_close(id, how, reason, Some(code), Cause::ClosedByExtension);
    }

    fn internal_close(&mut self, id: ConnId, how: CloseHow, reason: CloseReason, cause: Cause) {
        self.begin_close(id, how, reason, None, cause);
    }

    fn internal_close_with(
        &mut self,
        id: ConnId,
        how: CloseHow,
        reason: CloseReason,
        code: u16,
        cause: Cause,
    ) {
        self.begin_close(id, how, reason, Some(code), cause);
    }

    fn internal_refused(&mut self, id: ConnId, request: RefusedRequest) {
        self.report_refusal(id, request);
    }

    fn internal_refused_elsewhere(&mut self, tenant: &RealmId, phase: ConnPhase, cause: Cause) {
        self.metrics.causes.count_for_tenant(tenant, phase, cause);
    }

    fn internal_belongs_to(&mut self, id: ConnId, tenant: &RealmId) {
        if let Some(conn) = self.conns.get_mut(id) {
            conn.reporting.facts.tenant = Some(tenant.clone());
        }
    }

    fn ping(&mut self, id: ConnId) {
        self.watch_backlog(id);
        // A channel's ping does not pass through the outbox, and its answer is taken as a receipt for what is queued there.
        if self.channel(id).is_some() {
            self.flush(id);
        }
        if let Some(channel) = self.channel(id) {
            self.sockets.of(channel).ping(channel.id, true);
        }
        let Some(conn) = self.open(id) else { return };
        conn.liveness.own_ping = false;
        // If the outbox is full the ping is skipped, but the probe's deadline still runs.
        if conn.outbox.room().messages > 0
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
            self.resumed.push_back(id);
        }
    }

    fn authenticated(&mut self, id: ConnId) {
        let Some(conn) = self.open(id) else { return };
        let is_new = !mem::replace(&mut conn.authenticated, true);
        if let Some(permit) = conn.permit.as_mut() {
            permit.authenticated();
        }
        let socket = conn.socket;
        let has_ping_frame = conn.framer.ping_frame().is_some();
        self.sockets.mark_authenticated(socket);
        if is_new && matches!(socket, Socket::Channel(_)) {
            let at_ms = self.now.mono_ms + self.shared.policy.dead_after_ms / 2;
            self.timers.start(Deadline::Silence, at_ms, id);
        }
        if is_new && has_ping_frame {
            self.schedule_keep_alive(id, self.now.mono_ms);
        }
    }

    fn migrate(&mut self, id: ConnId, shard: usize, session: Box<Migration>) {
        debug_assert!(shard < self.shared.mailboxes.len());
        if let Some(conn) = self.open(id) {
            conn.phase = Phase::Migrating(Box::new(Migrating { shard, session }));
            self.migrating.push_back(id);
        }
    }

    fn post(&mut self, shard: usize, message: Mail) {
        self.shared.mailboxes[shard].post(ShardEvent::Posted(message));
    }

    fn forward(&mut self, id: ConnId, to: Destination, session: Bytes) {
        let Some(conn) = self.open(id) else { return };
        // No further message may reach the protocol here.
        let (is_paused, socket) = (mem::replace(&mut conn.paused, true), conn.socket);
        self.sockets.pause(socket);
        self.peer_effects.push_back(PeerEffect::Forward {
            conn: id,
            to,
            session,
            is_paused,
        });
    }

    fn call(&mut self, ticket: Ticket, to: Destination, request: Bytes) {
        self.peer_effects.push_back(PeerEffect::Call(ticket, to, request));
    }

    fn reply(&mut self, caller: Caller, reply: Bytes) {
        self.peer_effects.push_back(PeerEffect::Reply(caller, reply));
    }

    fn request(&mut self, ticket: Ticket, request: Request) {
        let mailbox = self.shared.mailboxes[self.me].clone();
        let commit =
            matches!(request, Request::Append(_)).then(|| (self.shared.commits.clone(), Instant::now()));
        request.submit(&*self.shared.store, move |answer| {
            if let Some((commits, began)) = commit {
                commits.observe(began.elapsed());
            }
            mailbox.post(ShardEvent::Stored(ticket, answer))
        });
    }

    fn wake(&mut self, wakes: Vec<Wake>) {
        if let Some(sink) = &self.shared.wakes {
            sink(wakes);
        }
    }

    fn offload(&mut self, ticket: Ticket, check: CodeCheck) -> bool {
        let mailbox = self.shared.mailboxes[self.me].clone();
        self.shared
            .offload
            .run(move || mailbox.post(ShardEvent::Offloaded(ticket, code::matches(&check))))
    }
}
