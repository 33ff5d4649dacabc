//! The operator's list of a shard's QUIC connections, which is made over several turns.

use super::connections::{ConnectionKey, Connections};
use super::stats::PathReport;
use std::sync::mpsc;

/// Connections that are reported in one turn. Each takes a few cache misses.
const CONNECTIONS_PER_TURN: usize = 1024;

/// A list of the shard's QUIC connections that is being collected for the operator. It leaves out the connections that
/// open or close meanwhile.
pub(super) struct Listing {
    unlisted: Vec<ConnectionKey>,
    paths: Vec<PathReport>,
    reply: mpsc::Sender<Vec<PathReport>>,
}

impl Listing {
    pub(super) fn new(connections: &Connections, reply: mpsc::Sender<Vec<PathReport>>) -> Self {
        let unlisted = connections.ids();
        Self {
            paths: Vec::with_capacity(unlisted.len()),
            unlisted,
            reply,
        }
    }

    /// Collects the reports of up to `CONNECTIONS_PER_TURN` connections. Returns `self` if more remain. Otherwise it
    /// sends all reports to the requester, and returns `None`.
    pub(super) fn advance(mut self, connections: &mut Connections) -> Option<Self> {
        let shard = connections.me;
        let remaining = self.unlisted.len().saturating_sub(CONNECTIONS_PER_TURN);
        for id in self.unlisted.drain(remaining..) {
            if let Some(connection) = connections.get(id)
                && connection.conn.is_some()
                && !connection.broken
            {
                self.paths.push(PathReport::of(connection, shard));
            }
        }

        if remaining > 0 {
            return Some(self);
        }
        // A failure can be ignored: it means that the requester has stopped waiting for the list.
        let _ = self.reply.send(self.paths);
        None
    }
}
