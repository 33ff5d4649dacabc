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
use drover_media::time::MonoTime;
use drover_wire::federation::json::Value;
use std::time::Duration;

/// The largest total size of the directory entries of one edge's agents. A registration beyond it has no effect.
const LISTINGS_BYTES_MAX: usize = 256 << 10;
/// An upper bound for the fields of a hub event other than its body.
const ENVELOPE_OVERHEAD_BYTES: usize = 640;
/// The rate at which copies of the agent directory are signed and journalled: about 2 MB a second. Each copy is charged
/// in whole milliseconds, so at most 1000 are signed a second, however small they are.
const BYTES_PER_MS: usize = 2000;
/// The burst size of the rate limit on copies of the agent directory, as a time at the rate [`BYTES_PER_MS`]. One turn
/// of the event loop may thus sign about 128 KB in at most 64 copies, or a single larger copy.
const SLICE_MS: u64 = 64;

/// Tracks whether edges are owed a copy of the agent directory, and when the rate limit lets the copies be sent.
#[derive(Default)]
pub(super) struct Directory {
    /// The journal position of the latest change.
    pub(super) revision: u64,
    /// Set when a connected edge might need a copy of the agent directory, and cleared once a pass over the edges has
    /// served them all.
    due: bool,
    /// Whether the rate limit stopped the last pass over the edges before each had its copy of the agent directory.
    backlog: bool,
    /// The rate limit on sending the agent directory to edges, which all edges share.
    bucket: TokenBucket,
    /// The last edge to which `publish_directory` has sent the agent directory. Its next pass starts after that edge.
    last: Option<EdgeId>,
}

impl Directory {
    fn may_send(&self, now: Now) -> bool {
        self.bucket.full_by() < now.mono + SLICE_MS
    }
}

/// What an edge knows of the directory.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DirectoryState {
    /// The edge is offline, and no copy of the directory of agents is due to it.
    #[default]
    Offline,
    /// The edge knows this revision of the agent directory, and needs a copy once there is a newer revision.
    Revision(u64),
    /// The edge needs a copy of the agent directory now or, if it is offline, when it returns.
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

/// The length of an edge's JSON row in the agent directory, with its comma, without writing it. It may be two bytes too
/// high, because it assumes `false` for `connected` and a comma after the last agent.
fn row_bytes(edge: &Edge) -> usize {
    r#"{"agents":[],"connected":false,"edge_id":""},"#.len()
        + edge.name.len()
        + edge.listings_bytes
        + edge.agents.len()
}

impl Hub {
    /// Journals an agent's registration, or its removal if `listing` is `None`. `route` is the routing log's row for
    /// the envelope that asked for it. If the request changes nothing or exceeds [`LISTINGS_BYTES_MAX`], it is
    /// acknowledged but has no effect.
    pub(super) fn set_agent(&mut self, origin: EdgeId, route: Route, name: &str, listing: Option<String>) {
        let edge = &mut self.edges[origin];
        let old = edge.agents.get(name).map(|agent| &*agent.listing);
        let new = listing.as_deref();
        let old_bytes = old.map_or(0, str::len);
        let new_bytes = new.map_or(0, str::len);
        if old == new || edge.listings_bytes + new_bytes > LISTINGS_BYTES_MAX + old_bytes {
            // The envelope still counts as accepted, and its route lets a repeat be recognised after a load.
            let change = None;
            self.journal.push(Some(route), change);
            return;
        }

        let change = Change::Agent {
            edge: &edge.name,
            name,
            listing: new,
        };
        let (position, _) = self.journal.push(Some(route), Some(change));

        // Once the batch is durable, the agent's previous record can be deleted. A removal's own record, a tombstone,
        // can be deleted only after that.
        let batch = &mut self.journal.commits.open;
        if listing.is_none() {
            batch.tombstones.push(position);
        }
        let previous = edge.set_agent(name, listing.map(|listing| Agent { position, listing }));
        if let Some(previous) = &previous {
            batch.obsolete.push(previous.position);
        }
        // The previous entry is restored if the batch fails.
        batch.agents.push((origin, name.into(), previous));

        // An edge that was up to date knows its own change, so it counts as having the new revision and gets no copy.
        if edge.directory_state == DirectoryState::Revision(self.directory.revision) {
            edge.directory_state = DirectoryState::Revision(position);
        }
        self.directory.revision = position;
        self.directory.due = true;
    }

    /// Answers an edge's request for the directory: at once if the rate limit allows it, and otherwise when
    /// `publish_directory`, which runs before each commit, reaches the edge.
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

    /// Updates the directory state of an edge that has connected or disconnected. An edge that disconnects while it is
    /// owed a copy of the agent directory gets one when it returns.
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

    /// The time at which the next copies of the agent directory may be sent to edges. `None` if no copy waits for the
    /// rate limit, or if the hub cannot commit now.
    pub(super) fn next_slice(&self) -> Option<MonoTime> {
        (self.directory.backlog && self.can_commit()).then_some(self.directory.bucket.full_by())
    }

    /// Adds a copy of the directory to the open batch for each connected edge that needs one, as far as the rate limit
    /// allows.
    pub(super) fn publish_directory(&mut self, now: Now) {
        let directory = &self.directory;
        if !directory.due || (directory.backlog && now.mono < directory.bucket.full_by()) {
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
        let at = Duration::from_millis(now.mono.as_ms());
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
