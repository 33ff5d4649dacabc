//! Fairness in writing. Small outputs, such as chat and calls, are written at the end of every turn. A *large* one waits
//! in a queue, in which tenants take turns, and a turn writes only about [`TURN_BYTES`] for all of them together.
//!
//! The engine must not take a connection that waits here for a slow reader. So its output is written at once when the
//! engine asks for its outbox's capacity, or sends something that does not fit.

use super::connection::Conn;
use super::schedule::Tenant;
use super::sockets::Socket;
use super::turn::Turn;
use super::write::Flush;
use crate::driver::Driver;
use drover_common::shares::Shares;
use drover_engine::ConnId;

/// A connection with at most this many queued bytes is always written at the end of the turn. With more, it may have to
/// wait in the queue of large outputs. The value equals the limit on one connection's input per turn.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The budget for large outputs: a turn begins no further large write after this many bytes, and no single write is
/// longer. Writing this much takes some 300 µs.
const TURN_BYTES: usize = 512 << 10;

/// The connections of a shard that have much output queued, and wait for their turn to write it.
#[derive(Default)]
pub(crate) struct LargeOutputs {
    waiting: Shares<Tenant, ConnId>,
}

impl LargeOutputs {
    /// Puts the connection in the queue if its output is large. Returns whether it is queued, in which case the caller
    /// must not flush it.
    #[inline]
    pub(crate) fn postpone<S>(&mut self, id: ConnId, conn: &mut Conn<S>) -> bool {
        if !conn.has_large_output() {
            return false;
        }

        if !conn.account.awaits_write {
            conn.account.awaits_write = true;
            self.waiting.push(conn.tenant(), id);
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl<S> Conn<S> {
    /// Whether the connection has a large output that could be written now, and so has to take turns with others. Two
    /// kinds of connection are exempt. One that carries MEDIA must not wait, and writes in small quanta anyway. For a
    /// channel, its multiplexer already limits what is sent in a turn.
    #[inline]
    fn has_large_output(&self) -> bool {
        self.queued() > SMALL_BYTES_MAX
            && self.is_open()
            && !self.blocked
            && !self.is_lost()
            && self.unsent_limit.is_none()
            && matches!(self.socket, Socket::Stream(_))
    }

    /// Whether the connection's output is waiting in the queue of large outputs. It then waits only because other
    /// connections are written first, and not because the peer reads slowly.
    #[inline]
    pub(crate) fn is_output_postponed(&self) -> bool {
        self.account.awaits_write && self.has_large_output()
    }
}

impl<D: Driver> Turn<D> {
    /// Writes to the next connections in the queue of those with more than `SMALL_BYTES_MAX` of output, until this
    /// turn's budget of `TURN_BYTES` is spent.
    pub(crate) fn write_large_outputs(&mut self) {
        let mut flushes = Vec::new();
        let mut bytes = 0;
        while bytes < TURN_BYTES
            && let Some((_, id)) = self.io.large_outputs.waiting.pop()
        {
            let Some(conn) = self.io.conns.get_mut(id) else {
                continue;
            };
            conn.account.awaits_write = false;

            // If the output is no longer large, an ordinary flush has written it, or will when the socket has room.
            if conn.has_large_output() {
                bytes += conn.queued();
                flushes.push(Flush::at_most(id, TURN_BYTES));
            }
        }
        self.io.flush_each(&mut flushes);
    }
}
