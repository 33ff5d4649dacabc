//! What the hub keeps for each edge, across its connections.

use super::directory::DirectoryState;
use super::outbox::Outbox;
use super::{EdgeMetrics, Metrics};
use crate::core::ConnId;
use drover_media::time::MonoTime;
use drover_wire::federation::SeenSet;
use hashbrown::HashMap;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// An edge counts as flooding the hub once its rate-limited submits since the last sweep exceed this size.
const EXCESS_BYTES_MAX: usize = 2 << 20;

/// An index into [`Edges`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EdgeId(u32);

/// An agent that an edge has registered in the hub's directory of agents.
pub(super) struct Agent {
    pub(super) position: u64,
    /// Name, role and capabilities as canonical JSON.
    pub(super) listing: String,
}

#[derive(Default)]
pub(super) struct Edge {
    pub(super) name: Arc<str>,
    pub(super) outbox: Outbox,
    /// The ids of the envelopes accepted from this edge.
    pub(super) seen: SeenSet,
    pub(super) agents: BTreeMap<String, Agent>,
    /// The total length of the listings in `agents`.
    pub(super) listings_bytes: usize,
    pub(super) directory_state: DirectoryState,
    pub(super) bucket: crate::core::budget::TokenBucket,
    /// The total size of the submits that the rate limit has refused, each counted as at least 1 KiB. It decides
    /// `is_flooding`, and `Hub::sweep` resets it every second.
    pub(super) excess_bytes: usize,
    pub(super) conn: Option<ConnId>,
    /// The number of the commit batch that holds the edge's latest accepted envelope.
    pub(super) accepted_in: u64,
    /// The number of the commit batch that stores the outbox's latest epoch and sequence numbers. The edge's welcome
    /// and pongs wait for that batch.
    pub(super) numbered_in: u64,
    /// Whether records of the edge's outbox entries are being read from the journal.
    pub(super) reading: bool,
    /// Whether the last `hub_health` sent to the edge said `degraded`.
    pub(super) reported_degraded: bool,
    /// The earliest time for the next `hub_health`.
    pub(super) health_due_at: MonoTime,
    pub(super) metrics: Arc<EdgeMetrics>,
}

impl Edge {
    /// Whether the edge exceeds the rate limit by so much that its connection is not read until the next sweep. Reading
    /// stops because even a refusal costs CPU.
    pub(super) fn is_flooding(&self) -> bool {
        self.excess_bytes > EXCESS_BYTES_MAX
    }

    /// Sets or removes an agent, and returns the previous entry.
    pub(super) fn set_agent(&mut self, name: &str, agent: Option<Agent>) -> Option<Agent> {
        let bytes = |agent: &Option<Agent>| agent.as_ref().map_or(0, |agent| agent.listing.len());
        self.listings_bytes += bytes(&agent);
        let previous = match agent {
            Some(agent) => self.agents.insert(name.into(), agent),
            None => self.agents.remove(name),
        };
        self.listings_bytes -= bytes(&previous);
        previous
    }
}

/// The table of edges. It is bounded because only names from a trust file are added.
#[derive(Default)]
pub(super) struct Edges {
    edges: Vec<Edge>,
    ids: HashMap<Arc<str>, EdgeId>,
}

impl Edges {
    /// Finds or adds an edge.
    pub(super) fn intern(&mut self, name: &str, metrics: &Metrics) -> EdgeId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }

        let id = EdgeId(self.edges.len() as u32);
        let name: Arc<str> = Arc::from(name);
        let metrics = metrics.edge(&name);
        self.ids.insert(name.clone(), id);
        self.edges.push(Edge {
            name,
            outbox: Outbox::new(metrics.clone()),
            metrics,
            ..Edge::default()
        });
        id
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = EdgeId> + use<> {
        self.ids_after(None)
    }

    /// Every id once, starting after `last` and wrapping around.
    pub(super) fn ids_after(&self, last: Option<EdgeId>) -> impl Iterator<Item = EdgeId> + use<> {
        let first = last.map_or(0, |last| last.0 + 1);
        let count = self.edges.len() as u32;
        (first..first + count).map(move |index| EdgeId(index % count))
    }
}

impl Index<EdgeId> for Edges {
    type Output = Edge;

    fn index(&self, id: EdgeId) -> &Edge {
        &self.edges[id.0 as usize]
    }
}

impl IndexMut<EdgeId> for Edges {
    fn index_mut(&mut self, id: EdgeId) -> &mut Edge {
        &mut self.edges[id.0 as usize]
    }
}
