//! Fairness in writing. Small outputs, such as chat and calls, are written at the end of every turn. A *large* one waits
//! in a queue, in which tenants take turns, and a turn writes only about [`TURN_BYTES`] for all of them together.
//!
//! The engine must not take a connection that waits here for a slow reader. So its output is written at once when the
//! engine asks for its room, or sends something that does not fit.

use super::connection::Conn;
use super::schedule::Tenant;
use super::sockets::Socket;
use super::turn::Turn;
use super::write::Flush;
use crate::driver::Driver;
use drover_engine::ConnId;
use drover_storage::internal::shares::Shares;

/// The largest output that is never postponed. It equals a connection's share of input.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// A turn begins no further large write after this many bytes, and no write is longer. Writing them takes some 300 µs.
const TURN_BYTES: usize = 512 << 10;

/// The connections of a shard whose large output waits.
#[derive(Default)]
pub(crate) struct LargeOutputs {
    /// The connections that were postponed in this turn, whose tenants have yet to be looked up.
    new: Vec<ConnId>,
    waiting: Shares<Tenant, ConnId>,
}

impl LargeOutputs {
    /// Queues the connection if its output is large. Returns whether it waits here now.
    #[inline]
    pub(crate) fn postpone<S>(&mut self, id: ConnId, conn: &mut Conn<S>) -> bool {
        if !conn.has_large_output() {
            return false;
        }

        if !conn.account.awaits_write {
            conn.account.awaits_write = true;
            self.new.push(id);
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl<S> Conn<S> {
    /// Whether a large output could be written now. A connection with MEDIA must not wait, and writes in small portions
    /// anyway. A multiplexer limits what each of its channels sends in a turn.
    #[inline]
    fn has_large_output(&self) -> bool {
        self.queued() > SMALL_BYTES_MAX
            && self.is_open()
            && !self.blocked
            && !self.lost
            && self.unsent_limit.is_none()
            && matches!(self.socket, Socket::Stream(_))
    }

    /// Whether the connection's outbox holds output only because other connections go first.
    #[inline]
    pub(crate) fn is_output_postponed(&self) -> bool {
        self.account.awaits_write && self.has_large_output()
    }
}

impl<D: Driver> Turn<D> {
    /// Writes the large outputs whose turn it is.
    pub(crate) fn write_large_outputs(&mut self) {
        let outputs = &mut self.io.large_outputs;
        for id in outputs.new.drain(..) {
            outputs.waiting.push(self.shard.realm_of(id), id);
        }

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
