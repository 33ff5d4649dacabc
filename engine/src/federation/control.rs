//! The control plane: envelopes addressed to `hub`, and the events that the hub signs itself.

use super::Hub;
use super::edge::EdgeId;
use super::outbox::Source;
use super::records::{Hint, Route};
use crate::core::Now;
use drover_wire::federation::json::Value;
use drover_wire::federation::text::format_time;
use drover_wire::federation::{CONTROL_PLANE, Draft, Envelope, body};

/// The hub counts as degraded for this long after a failed commit, and tells an edge at most this often.
const HEALTH_MS: u64 = 60_000;

impl Hub {
    /// Journals an envelope for the hub and acts on it. An unknown type or unusable body has no effect.
    pub(super) fn control(&mut self, now: Now, origin: EdgeId, route: Route, envelope: &Envelope) {
        let name = &*envelope.sender_agent;
        let request = envelope.body();
        let usable =
            request.as_object().is_some() && body::matches(&envelope.event_type, request) != Some(false);
        let event_type = if usable { &*envelope.event_type } else { "" };

        // `set_agent` journals the route together with the change to the directory.
        match event_type {
            "agent_registered" => {
                let fields = ["role", "capabilities"]
                    .into_iter()
                    .filter_map(|key| Some((key, request.get(key)?.clone())));
                let listing = Value::object(fields.chain([("name", name.into())])).to_string();
                self.set_agent(origin, route, name, Some(listing));
                return;
            }
            "agent_unregistered" => {
                self.set_agent(origin, route, name, None);
                return;
            }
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
            ("hub_directory_request", _) => self.request_directory(now, origin),
            ("hub_telemetry_request", _) => {
                self.originate(now, origin, Hint::Telemetry, self.telemetry(origin))
            }
            _ => {}
        }
    }

    /// Builds the body of a `hub_telemetry` event for an edge. Submits that are not committed yet are counted as
    /// accepted, because the event is delivered only if they do commit.
    fn telemetry(&self, id: EdgeId) -> Value<'static> {
        let edge = &self.edges[id];
        let commits = &self.journal.commits;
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

    /// Tells a connected edge if the hub's health has changed. The report goes through the journal like any event, so
    /// none is made while commits fail.
    pub(super) fn report_health(&mut self, now: Now, id: EdgeId) {
        let degraded = self
            .failed_ms
            .is_some_and(|failed_ms| now.mono_ms < failed_ms + HEALTH_MS);
        let edge = &mut self.edges[id];
        let due = edge.reported_degraded != degraded && now.mono_ms >= edge.health_due_ms;

        if due && edge.conn.is_some() && self.metrics.ready.get() == 1 {
            edge.reported_degraded = degraded;
            edge.health_due_ms = now.mono_ms + HEALTH_MS;

            let status = if degraded { "degraded" } else { "ok" };
            let health = [
                ("status", status.into()),
                ("hub_time", format_time(now.wall_ms).into()),
            ];
            self.originate(now, id, Hint::Health, Value::object(health));
        }
    }

    /// Signs an event of the hub and queues it.
    pub(super) fn originate(&mut self, now: Now, target: EdgeId, hint: Hint, body: Value) {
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
