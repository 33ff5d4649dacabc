//! The ways in which a connection ends.
//!
//! A graceful close writes what is queued, shuts down the write side and briefly discards input, each under a deadline. An
//! eviction drops the queue and does not wait. A failed write does not close the connection: see [`ShardIo::lose`].

use super::connection::{Conn, PeerState, Phase};
use super::deferred::ConnEvent;
use super::io::ShardIo;
use super::sockets::Socket;
use super::timers::Deadline;
use crate::driver::Driver;
use crate::limits::timeouts::{FLUSH_MS, LINGER_MS};
use crate::metrics::position;
use bytes::Bytes;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::{Cause, ConnId};
use std::io::IoSlice;
use std::mem;

impl<D: Driver> ShardIo<D> {
    /// Marks a connection whose peer is gone. What the peer has sent may still be unread, so the connection stays open
    /// until that input has been handled. Meanwhile its output is discarded, so that the engine never waits for room in
    /// the outbox, but the engine is never told that the output was written.
    pub(crate) fn lose(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };

        let peer_before = mem::replace(&mut conn.peer, PeerState::Lost);
        let is_new = peer_before != PeerState::Lost;
        if is_new && !conn.discards_input() {
            self.metrics.peer_lost.add(1);
        }
        if peer_before == PeerState::Left || conn.discards_input() {
            self.end_after_peer(id);
            return;
        }

        if is_new {
            let at = self.now.mono + self.shared.policy.dead_after_ms;
            self.timers.start(Deadline::Lost, at, id);
        }
        conn.discard_output();
        conn.awaits_capacity |= mem::take(&mut conn.awaits_written);
        self.flushed(id, true);
    }

    /// Shuts down the write side once all output is written, then discards input until the peer closes or the timer
    /// expires.
    pub(super) fn linger(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        conn.phase = Phase::Lingering;
        // Only a socket of its own is reset by unread input. A channel's multiplexer finishes the close itself.
        let Socket::Stream(socket) = conn.socket else {
            self.finish_closing(id);
            return;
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

        if conn.has_eof {
            self.finish_closing(id);
        } else {
            self.timers.start(Deadline::Linger, self.now.mono + LINGER_MS, id);
        }
    }

    /// Removes a connection from the table, the memory totals and the socket gauge.
    pub(crate) fn remove(&mut self, id: ConnId) -> Option<Box<Conn<D::Socket>>> {
        let mut conn = self.conns.remove(id)?;
        self.openings.remove(id, &conn);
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

    /// Like [`Self::end`], for a connection whose cause was already reported when it began to close.
    pub(crate) fn finish_closing(&mut self, id: ConnId) {
        if let Some(conn) = self.remove(id) {
            debug_assert!(conn.reporting.has_ended, "a connection ends without a cause");
            if conn.is_open() {
                self.deferred.push(ConnEvent::Closed, id);
            }
            match conn.socket {
                Socket::Stream(socket) => self.sockets.driver.close(socket),
                Socket::Channel(channel) => self.sockets.of(channel).close(channel.id, conn.permit),
            }
        }
    }

    /// Starts a close that the engine requested. `reason` is the broad category by which closes are counted, and
    /// `cause` is the precise one for the cause log. If the protocol gives no `code`, the framing chooses one.
    pub(super) fn begin_close(
        &mut self,
        id: ConnId,
        how: CloseHow,
        reason: CloseReason,
        code: Option<u16>,
        cause: Cause,
    ) {
        // MEDIA frames that were held back for batching are dropped on an eviction, and otherwise queued for writing.
        match how {
            CloseHow::Evict => drop(self.hold.take(id)),
            _ => self.release_media(id),
        }
        let Some(conn) = self.open(id) else { return };

        if how == CloseHow::Evict {
            // A partly written message must be completed, or the peer would take the close frame for its rest.
            let keep_partial = true;
            conn.outbox.clear(keep_partial);
        }

        // If the peer has sent a close frame first, the answer must echo that frame instead of giving `code`.
        let last = match conn.close_reply.take() {
            Some(close_reply) => Some(*close_reply),
            None => conn.framer.close_frame(how, code),
        };
        // A multiplexer tells the peer of the close by its own means, so it needs the reason too.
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
        // Queue the MEDIA frames that were held back for batching, which only an open connection accepts.
        self.release_media(id);
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };

        // For the engine the connection is closed from now on, although its output is still being written.
        if conn.is_open() {
            self.deferred.push(ConnEvent::Closed, id);
        }
        conn.phase = Phase::Closing;
        self.meters.remove(id);
        conn.framer.discard_input();
        self.preauth_bytes -= mem::take(&mut conn.preauth_bytes);
        // The engine will send nothing more, and the postponed input has just been discarded.
        conn.awaits_capacity = false;
        conn.account.backlogged = false;

        // Seconds of video may wait, and the last answers must arrive before the deadline.
        if let Some(media_queue) = conn.outbox.media_queue() {
            self.metrics.count_drops(&media_queue.drop_video());
        }
        if conn.unsent_limit.take().is_some() {
            // Lift the limit on unsent bytes that MEDIA needed, so that the socket does not refuse the last frames and
            // TLS's `close_notify`.
            self.sockets.allow_unsent(conn.socket);
            conn.blocked = false;
        }
        if let Some(last) = last {
            let message_count = 1;
            conn.force(last, message_count);
        }

        // Input is discarded, but reading must continue in order to see EOF.
        self.sockets.resume(conn.socket);
        self.timers.start(Deadline::Flush, self.now.mono + FLUSH_MS, id);
        self.mark_dirty(id);
    }
}
