//! The control plane: envelopes addressed to `hub`, and the events that the hub signs itself.

use super::Hub;
use super::edge::{Agent, EdgeId};
use super::outbox::Source;
use super::records::{Change, Hint, Route};
use crate::core::Now;
use drover_wire::federation::json::Value;
use drover_wire::federation::text::format_time;
use drover_wire::federation::{CONTROL_PLANE, Draft, Envelope, body};

/// The size of one edge's directory listings. A registration beyond it has no effect.
const LISTINGS_BYTES_MAX: usize = 256 << 10;
/// An upper bound for the fields of a hub event other than its body.
const ENVELOPE_OVERHEAD_BYTES: usize = 640;
/// The hub counts as degraded for this long after a failed commit, and tells an edge at most this often.
const HEALTH_MS: u64 = 60_000;

impl Hub {
    /// Journals an envelope for the hub and acts on it. An unknown type or unusable body has no effect.
    pub(super) fn control(&mut self, now: Now, origin: EdgeId, route: Route, envelope: &Envelope) {
        let (name, request) = (&*envelope.sender_agent, envelope.body());
        let usable =
            request.as_object().is_some() && body::matches(&envelope.event_type, request) != Some(false);
        let event_type = if usable { &*envelope.event_type } else { "" };
        match event_type {
            "agent_registered" => {
                let fields = ["role", "capabilities"]
                    .into_iter()
                    .filter_map(|key| Some((key, request.get(key)?.clone())));
                let listing = Value::object(fields.chain([("name", name.into())])).to_string();
                let others = self.edges[origin]
                    .agents
                    .iter()
                    .filter(|(other, _)| *other != name);
                if others.map(|(_, agent)| agent.listing.len()).sum::<usize>() + listing.len()
                    <= LISTINGS_BYTES_MAX
                {
                    return self.set_agent(origin, route, name, Some(listing));
                }
            }
            "agent_unregistered" => return self.set_agent(origin, route, name, None),
            _ => {}
        }
        self.journal.push(Some(route), None);
        match (event_type, request.string("nonce")) {
            ("hub_ping", Some(nonce)) => {
                let pong = [
                    ("nonce", Value::String(nonce)),
                    ("hub_time", format_time(now.wall_ms).into()),
                ];
                self.originate(now, origin, Hint::Pong, Value::object(pong));
            }
            ("hub_directory_request", _) => {
                self.originate(now, origin, Hint::Directory, Value::Raw(&self.directory()))
            }
            ("hub_telemetry_request", _) => {
                self.originate(now, origin, Hint::Telemetry, self.telemetry(origin))
            }
            _ => {}
        }
    }

    fn set_agent(&mut self, origin: EdgeId, route: Route, name: &str, listing: Option<String>) {
        let edge = &mut self.edges[origin];
        let change = Change::Agent {
            edge: &edge.name,
            name,
            listing: listing.as_deref(),
        };
        let (position, _) = self.journal.push(Some(route), Some(change));
        let batch = &mut self.journal.commits.open;
        batch.tombstones.extend(listing.is_none().then_some(position));
        let previous = edge.set_agent(name, listing.map(|listing| Agent { position, listing }));
        batch
            .obsolete
            .extend(previous.as_ref().map(|agent| agent.position));
        batch.agents.push((origin, name.into(), previous));
        self.directory_revision = position;
        let others = self
            .edges
            .ids()
            .filter(|id| *id != origin && self.edges[*id].conn.is_some());
        self.stale_directories.extend(others);
    }

    /// Sends one directory for all the changes in the open batch.
    pub(super) fn publish_directory(&mut self, now: Now) {
        if !self.stale_directories.is_empty() {
            let directory = self.directory();
            while let Some(id) = self.stale_directories.pop_first() {
                self.originate(now, id, Hint::Directory, Value::Raw(&directory));
            }
        }
    }

    /// The trusted edges that are connected or have agents. If they do not fit one envelope, the largest are left out.
    fn directory(&self) -> String {
        let edges = self.edges.ids().map(|id| &self.edges[id]);
        let mut rows: Vec<_> = edges
            .filter(|edge| {
                (edge.conn.is_some() || !edge.agents.is_empty()) && self.trust.active(&edge.name).is_some()
            })
            .map(|edge| {
                let row = Value::object([
                    ("edge_id", (*edge.name).into()),
                    ("connected", edge.conn.is_some().into()),
                    (
                        "agents",
                        edge.agents
                            .values()
                            .map(|agent| Value::Raw(&agent.listing))
                            .collect(),
                    ),
                ]);
                (&edge.name, row.to_string())
            })
            .collect();
        rows.sort_by_key(|(_, row)| row.len());
        let (total, mut bytes) = (rows.len(), ENVELOPE_OVERHEAD_BYTES);
        rows.retain(|(_, row)| {
            bytes += row.len() + 1;
            bytes as u64 <= self.config.limits.max_envelope_bytes
        });
        rows.sort();
        let fields = [
            ("revision", self.directory_revision.to_string().into()),
            ("edges", rows.iter().map(|(_, row)| Value::Raw(row)).collect()),
        ];
        let truncated = (rows.len() < total).then_some(("truncated", true.into()));
        Value::object(fields.into_iter().chain(truncated)).to_string()
    }

    /// The answer is delivered only if the pending submits commit, so it counts them.
    fn telemetry(&self, id: EdgeId) -> Value<'static> {
        let (edge, commits) = (&self.edges[id], &self.journal.commits);
        let rows = commits
            .in_flight()
            .into_iter()
            .chain([&commits.open])
            .flat_map(|batch| &batch.rows);
        let pending = rows.filter(|(_, route)| *route.origin_edge == *edge.name).count() as u64;
        Value::object([
            ("outbox_count", (edge.outbox.entries.len() as u64).into()),
            ("outbox_bytes", edge.outbox.bytes.into()),
            ("submit_accepted", (edge.metrics.accepted.get() + pending).into()),
            ("submit_duplicate", edge.metrics.duplicate.get().into()),
            ("submit_refused", edge.metrics.refused.get().into()),
        ])
    }

    /// Tells a connected edge that the hub's health has changed. Like any event, this needs a working store.
    pub(super) fn report_health(&mut self, now: Now, id: EdgeId) {
        let degraded = self
            .failed_ms
            .is_some_and(|failed_ms| now.mono_ms < failed_ms + HEALTH_MS);
        let edge = &mut self.edges[id];
        let due = edge.told_degraded != degraded && now.mono_ms >= edge.health_due_ms;
        if due && edge.conn.is_some() && self.metrics.ready.get() == 1 {
            (edge.told_degraded, edge.health_due_ms) = (degraded, now.mono_ms + HEALTH_MS);
            let status = if degraded { "degraded" } else { "ok" };
            let health = [
                ("status", status.into()),
                ("hub_time", format_time(now.wall_ms).into()),
            ];
            self.originate(now, id, Hint::Health, Value::object(health));
        }
    }

    fn originate(&mut self, now: Now, target: EdgeId, hint: Hint, body: Value) {
        let event_id = self.new_id(now);
        let draft = Draft {
            target_edge: &self.edges[target].name,
            sender_agent: CONTROL_PLANE,
            recipient_agent: "*",
            event_type: match hint {
                Hint::Pong => "hub_pong",
                Hint::Directory => "hub_directory",
                Hint::Telemetry => "hub_telemetry",
                Hint::Health => "hub_health",
            },
            body,
            causal_refs: None,
        };
        let envelope = draft.sign(&self.config.identity, event_id, now.wall_ms);
        self.enqueue(now, target, Source::Hub(hint), None, &envelope);
    }
}
