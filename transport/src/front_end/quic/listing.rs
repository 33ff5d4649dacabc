//! The operator's list of a shard's QUIC connections, which is made over several turns.

use super::links::{LinkId, Links};
use super::stats::PathReport;
use std::sync::mpsc;

/// Links that are reported in one turn. Each takes a few cache misses.
const LINKS_PER_TURN: usize = 1024;

/// A list of the shard's QUIC connections that is being collected for the operator. It leaves out the connections that
/// open or close meanwhile.
pub(super) struct Listing {
    unlisted: Vec<LinkId>,
    paths: Vec<PathReport>,
    reply: mpsc::Sender<Vec<PathReport>>,
}

impl Listing {
    pub(super) fn new(links: &Links, reply: mpsc::Sender<Vec<PathReport>>) -> Self {
        let unlisted = links.ids();
        Self {
            paths: Vec::with_capacity(unlisted.len()),
            unlisted,
            reply,
        }
    }

    /// Collects the reports of up to `LINKS_PER_TURN` connections. Returns `self` if more remain. Otherwise it sends
    /// all reports to the requester, and returns `None`.
    pub(super) fn advance(mut self, links: &mut Links) -> Option<Self> {
        let shard = links.me;
        let remaining = self.unlisted.len().saturating_sub(LINKS_PER_TURN);
        for id in self.unlisted.drain(remaining..) {
            if let Some(link) = links.get(id)
                && link.conn.is_some()
                && !link.broken
            {
                self.paths.push(PathReport::of(link, shard));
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
