//! Decides when queued output is written, and queues the events that follow. [`mod@super::write`] does the writing.
//!
//! Sending only queues a message and marks the connection *dirty*. Dirty connections are flushed together at the end of
//! the turn, though one whose outbox is over half full is flushed as soon as the engine asks for its capacity.

use super::connection::{Node, Phase};
use super::deferred::ConnEvent;
use super::io::ShardIo;
use super::sockets::Socket;
use super::write::{self, Flush};
use crate::driver::Driver;
use drover_engine::ConnId;
use drover_media::Reason;
use std::mem;

impl<D: Driver> ShardIo<D> {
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

    /// Flushes every connection that is marked dirty. One with a [large output](super::output) is queued to be written
    /// in turn with the others instead.
    pub(crate) fn flush_dirty(&mut self) {
        let mut flushes = mem::take(&mut self.flushes);
        let mut dirty = mem::take(&mut self.dirty);
        for id in dirty.drain(..) {
            // Queue the MEDIA frames that were held back for this connection. That marks it dirty, so do it before the
            // flag is cleared, or the connection would be put in the dirty list again.
            self.release_media(id);
            if let Some(conn) = self.conns.get_mut(id) {
                conn.dirty = false;
                if !self.large_outputs.postpone(id, conn) {
                    flushes.extend(self.begin_flush(id));
                }
            }
        }

        // Put the emptied list back before flushing, because a flush may add connections to it for the next turn.
        self.dirty = dirty;
        self.flush_each(&mut flushes);
        self.flushes = flushes;
    }

    /// Prepares a stream socket for writing. Returns `None` if the driver has nothing to do: the connection is gone or
    /// blocked, or it is a channel, which is flushed here.
    fn begin_flush(&mut self, id: ConnId) -> Option<Flush> {
        let conn = self.conns.get_mut(id)?;

        if conn.is_lost() {
            self.lose(id);
            return None;
        }
        if let Socket::Channel(channel) = conn.socket {
            self.flush_channel(channel, id);
            return None;
        }
        if conn.blocked {
            let queued = self.shared.count_queued(conn);
            self.meters.queued(id, queued, self.now.mono);
            return None;
        }

        conn.note_upload(self.now.mono);
        let shed = match &mut conn.unsent_limit {
            Some(limit) => limit.before_write(&mut conn.outbox, self.now.mono),
            None => conn.outbox.expire_media(self.now.mono),
        };
        self.metrics.count_drops(&shed);
        conn.ask_for_confirmation(self.now.mono);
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
            flushes.retain(|flush| !self.finish_round(flush));
        }
    }

    /// Accounts for one round's write. Returns whether the flush is over, and if so queues the resulting events.
    fn finish_round(&mut self, flush: &Flush) -> bool {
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
            // The path limits the output if the socket is full, or if output is held back until a pong confirms that
            // earlier output has arrived.
            limit.waits_for = if limit.unconfirmed.is_holding() {
                Some(Reason::Unconfirmed)
            } else {
                conn.blocked.then_some(Reason::Window)
            };
            limit.sent(bytes, limit.waits_for.is_some(), self.now.mono);
            if limit.had_durable() {
                limit.wrote_durable(bytes, self.now.mono);
            }
            // Note whether durable messages are stalled, in which case media gives way to them in a later write.
            limit.after_write(&conn.outbox, self.now.mono);
            conn.outbox.share_path(bytes, conn.outbox.has_durable());
            // The round-trip time matters only on a slow path and costs system calls, so it is read once, when the
            // socket first fills. If it is unknown, 0 leaves the minimum size of a write at its default.
            if conn.blocked && limit.rtt_ms.is_none() {
                limit.rtt_ms = Some(self.sockets.rtt_ms(conn.socket).unwrap_or(0));
            }
        }
        self.meters.sent(flush.id, bytes, self.now.mono);

        // Put a ping ahead of the next round's write if one is due, which happens only on a connection with MEDIA. Its
        // pong confirms that the output so far has arrived.
        if !conn.blocked && !conn.outbox.is_empty() {
            conn.ask_for_confirmation(self.now.mono);
        }
        if !conn.blocked && conn.can_write() {
            if flush.bytes_left > 0 {
                return false;
            }
            // The flush has used up its byte budget, and the rest waits for a later turn. That does not mean that the
            // peer reads slowly, so the rest is not counted as a backlog.
            self.note_flush(flush.id, flush.has_written);
            self.mark_dirty(flush.id);
            return true;
        }

        // An engine that waits for room must hear of an empty outbox even if this flush had nothing to write.
        let may_have_room = flush.has_written || conn.outbox.is_empty();
        // Update what is known of the peer's liveness, and then queue the events for the engine.
        self.note_flush(flush.id, flush.has_written);
        self.flushed(flush.id, may_have_room);
        true
    }

    /// After a flush, queues the notices that the engine or the forwarder waits for, and lets a closing connection
    /// linger once its output is written. Free capacity is reported only with `moved`, which is `true` both if
    /// bytes were written and if no output is left.
    pub(crate) fn flushed(&mut self, id: ConnId, moved: bool) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let queued = self.shared.count_queued(conn);
        self.meters.queued(id, queued, self.now.mono);

        if conn.awaits_capacity && moved && !conn.usage.throttled && conn.outbox.capacity().is_quarter() {
            conn.awaits_capacity = false;
            self.deferred.push(ConnEvent::HasCapacity, id);
        }
        if conn.serving_node == Node::Other {
            self.flushed_forwarded.push(id);
        }
        if conn.awaits_written && conn.is_open() && !conn.has_output() && self.sockets.is_written(conn.socket)
        {
            conn.awaits_written = false;
            self.deferred.push(ConnEvent::Written, id);
        }

        if matches!(conn.phase, Phase::Closing) && !conn.has_output() {
            self.linger(id);
        }
    }
}
