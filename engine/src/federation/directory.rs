//! The directory of agents, and sending it to the edges.
//!
//! Each edge needs a signed copy of its own, and a copy grows with the number of edges. Copies are therefore sent at a
//! fixed rate, to one edge after the other. The copies that are made in one turn of the event loop are called a
//! *slice*. An edge gets the directory as it is when the edge is reached, which covers all changes since its last copy.

use super::Hub;
use super::edge::{Agent, Edge, EdgeId};
use super::records::{Change, Hint, Route};
use crate::core::Now;
use crate::core::budget::TokenBucket;
use drover_wire::federation::json::Value;
use std::time::Duration;

/// The largest total size of the directory entries of one edge's agents. A registration beyond it has no effect.
const LISTINGS_BYTES_MAX: usize = 256 << 10;
/// An upper bound for the fields of a hub event other than its body.
const ENVELOPE_OVERHEAD_BYTES: usize = 640;
/// The rate at which copies of the agent directory are signed and journalled: about 2 MB a second. A copy counts as at
/// least one millisecond.
const BYTES_PER_MS: usize = 2000;
/// How many milliseconds' worth of [`BYTES_PER_MS`] one turn of the event loop may spend on copies of the agent
/// directory. That is 128 KB or 64 signatures, and at least one copy.
const SLICE_MS: u64 = 64;

/// Tracks whether edges are owed a copy of the agent directory, and when the rate limit lets the copies be sent.
#[derive(Default)]
pub(super) struct Directory {
    /// The journal position of the latest change.
    pub(super) revision: u64,
    /// Whether a connected edge may be waiting for a copy of the directory.
    due: bool,
    /// Whether the rate limit stopped the last pass over the edges before each had its copy.
    backlog: bool,
    /// The rate limit, charged with the copies sent so far.
    bucket: TokenBucket,
    /// The edge that was last sent a copy in a pass over the edges. The next pass starts after it.
    last: Option<EdgeId>,
}

impl Directory {
    fn may_send(&self, now: Now) -> bool {
        self.bucket.full_ms() < now.mono_ms + SLICE_MS
    }
}

/// What an edge knows of the directory.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DirectoryState {
    /// The edge is offline, and no copy of the directory of agents is due to it.
    #[default]
    Offline,
    /// The edge knows this revision, and needs a copy once the directory has another.
    Revision(u64),
    /// The edge needs a copy now or, if it is offline, when it returns.
    Outdated,
}

impl DirectoryState {
    fn is_outdated(self, revision: u64) -> bool {
        self != Self::Offline && self != Self::Revision(revision)
    }
}

/// An edge's row in the directory, as JSON.
fn row(edge: &Edge) -> String {
    let agents = edge.agents.values().map(|agent| Value::Raw(&agent.listing));
    let fields = [
        ("edge_id", (*edge.name).into()),
        ("connected", edge.conn.is_some().into()),
        ("agents", agents.collect()),
    ];
    Value::object(fields).to_string()
}

/// The length of an edge's row with its separator, without writing it. At most two bytes too high.
fn row_bytes(edge: &Edge) -> usize {
    r#"{"agents":[],"connected":false,"edge_id":""},"#.len()
        + edge.name.len()
        + edge.listings_bytes
        + edge.agents.len()
}

impl Hub {
    /// Journals an agent's registration, or its removal if `listing` is `None`. If that changes nothing or exceeds
    /// [`LISTINGS_BYTES_MAX`], only the envelope's route is journalled.
    pub(super) fn set_agent(&mut self, origin: EdgeId, route: Route, name: &str, listing: Option<String>) {
        let edge = &mut self.edges[origin];
        let old = edge.agents.get(name).map(|agent| &*agent.listing);
        let new = listing.as_deref();
        let old_bytes = old.map_or(0, str::len);
        let new_bytes = new.map_or(0, str::len);
        if old == new || edge.listings_bytes + new_bytes > LISTINGS_BYTES_MAX + old_bytes {
            self.journal.push(Some(route), None);
            return;
        }

        let change = Change::Agent {
            edge: &edge.name,
            name,
            listing: new,
        };
        let (position, _) = self.journal.push(Some(route), Some(change));

        let batch = &mut self.journal.commits.open;
        if listing.is_none() {
            batch.tombstones.push(position);
        }
        let previous = edge.set_agent(name, listing.map(|listing| Agent { position, listing }));
        if let Some(previous) = &previous {
            batch.obsolete.push(previous.position);
        }
        batch.agents.push((origin, name.into(), previous));

        // An edge is not told of its own change.
        if edge.directory_state == DirectoryState::Revision(self.directory.revision) {
            edge.directory_state = DirectoryState::Revision(position);
        }
        self.directory.revision = position;
        self.directory.due = true;
    }

    /// Answers an edge's request for the directory: at once if the rate limit allows it, and otherwise when a pass over
    /// the edges reaches this one.
    pub(super) fn request_directory(&mut self, now: Now, id: EdgeId) {
        if !self.directory.backlog && self.directory.may_send(now) {
            self.send_directory(now, id, &self.directory_body());
        } else {
            self.mark_directory_outdated(id);
        }
    }

    pub(super) fn mark_directory_outdated(&mut self, id: EdgeId) {
        self.edges[id].directory_state = DirectoryState::Outdated;
        self.directory.due = true;
    }

    /// Updates the directory state of an edge that has connected or disconnected. If the directory of agents changed
    /// while the edge was connected and the edge has not had a copy since, that copy stays due.
    pub(super) fn reset_directory_state(&mut self, id: EdgeId) {
        let edge = &mut self.edges[id];
        let revision = self.directory.revision;
        if edge.directory_state.is_outdated(revision) {
            self.mark_directory_outdated(id);
        } else if edge.conn.is_some() {
            edge.directory_state = DirectoryState::Revision(revision);
        } else {
            edge.directory_state = DirectoryState::Offline;
        }
    }

    /// When the rate limit lets further copies of the directory be sent. `None` if it holds none back, or if the hub
    /// cannot commit now.
    pub(super) fn next_slice_ms(&self) -> Option<u64> {
        (self.directory.backlog && self.can_commit()).then_some(self.directory.bucket.full_ms())
    }

    /// Adds a copy of the directory to the open batch for each connected edge that needs one, as far as the rate limit
    /// allows.
    pub(super) fn publish_directory(&mut self, now: Now) {
        let directory = &self.directory;
        if !directory.due || (directory.backlog && now.mono_ms < directory.bucket.full_ms()) {
            return;
        }

        let mut body = None;
        for id in self.edges.ids_after(self.directory.last) {
            let edge = &self.edges[id];
            if edge.conn.is_none() || !edge.directory_state.is_outdated(self.directory.revision) {
                continue;
            }
            if !self.directory.may_send(now) {
                self.directory.backlog = true;
                return;
            }
            let body = body.get_or_insert_with(|| self.directory_body());
            self.send_directory(now, id, body);
            self.directory.last = Some(id);
        }

        self.directory.due = false;
        self.directory.backlog = false;
    }

    fn send_directory(&mut self, now: Now, id: EdgeId, body: &str) {
        let cost_ms = (body.len() + ENVELOPE_OVERHEAD_BYTES).div_ceil(BYTES_PER_MS) as u64;
        let at = Duration::from_millis(now.mono_ms);
        self.directory.bucket.spend(at, Duration::from_millis(cost_ms));

        self.edges[id].directory_state = DirectoryState::Revision(self.directory.revision);
        self.journal.commits.open.directories.push(id);
        self.originate(now, id, Hint::Directory, Value::Raw(body));
    }

    /// The JSON body of a `hub_directory` event. It lists the trusted edges that are connected or have agents. If they
    /// do not fit one envelope, the largest are left out.
    fn directory_body(&self) -> String {
        let edges = self.edges.ids().map(|id| &self.edges[id]);
        let mut edges: Vec<_> = edges
            .filter(|edge| {
                (edge.conn.is_some() || !edge.agents.is_empty()) && self.trust.active(&edge.name).is_some()
            })
            .collect();

        edges.sort_by_key(|edge| row_bytes(edge));
        let total = edges.len();
        let mut bytes = ENVELOPE_OVERHEAD_BYTES;
        edges.retain(|edge| {
            bytes += row_bytes(edge);
            bytes as u64 <= self.config.limits.max_envelope_bytes
        });

        edges.sort_by_key(|edge| &edge.name);
        let rows: Vec<_> = edges.into_iter().map(row).collect();
        let fields = [
            ("revision", self.directory.revision.to_string().into()),
            ("edges", rows.iter().map(|row| Value::Raw(row)).collect()),
        ];
        let truncated = (rows.len() < total).then_some(("truncated", true.into()));
        Value::object(fields.into_iter().chain(truncated)).to_string()
    }
}
