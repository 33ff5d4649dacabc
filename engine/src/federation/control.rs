//! The control plane: envelopes addressed to `hub`, and the events that the hub signs itself.

use super::Hub;
use super::edge::EdgeId;
use super::outbox::Source;
use super::records::{Hint, Route};
use crate::core::Now;
use drover_wire::federation::json::Value;
use drover_wire::federation::text::format_time;
use drover_wire::federation::{CONTROL_PLANE, Draft, Envelope, body};

/// The hub counts as degraded for this long after a failed commit. It is also the shortest time between two
/// `hub_health` events to one edge.
const HEALTH_MS: u64 = 60_000;

impl Hub {
    /// Acts on an envelope that is addressed to the hub. Its route, which is its row in the routing log, is always
    /// journalled, so that a repeat is recognised. An unknown type or unusable body has no other effect.
    pub(super) fn control(&mut self, now: Now, origin: EdgeId, route: Route, envelope: &Envelope) {
        let name = &*envelope.sender_agent;
        let request = envelope.body();
        // `matches` gives `None` for a type without a schema, for which any object will do.
        let usable =
            request.as_object().is_some() && body::matches(&envelope.event_type, request) != Some(false);
        let event_type = if usable { &*envelope.event_type } else { "" };

        // These two types return early, because `set_agent` journals the route itself, in one record with the change to
        // the directory.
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

        let change = None;
        self.journal.push(Some(route), change);
        match (event_type, request.string("nonce")) {
            ("hub_ping", Some(nonce)) => {
                let pong = [
                    ("nonce", Value::String(nonce)),
                    ("hub_time", format_time(now.wall.as_ms()).into()),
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

    /// Sends `hub_health` to a connected edge when the hub has become degraded or has recovered. The report goes
    /// through the journal like any event, so an edge hears of failed commits only once commits succeed again.
    pub(super) fn report_health(&mut self, now: Now, id: EdgeId) {
        let degraded = self
            .failed_at
            .is_some_and(|failed_at| now.mono < failed_at + HEALTH_MS);
        let edge = &mut self.edges[id];
        let due = edge.reported_degraded != degraded && now.mono >= edge.health_due_at;

        if due && edge.conn.is_some() && self.metrics.ready.get() == 1 {
            edge.reported_degraded = degraded;
            edge.health_due_at = now.mono + HEALTH_MS;

            let status = if degraded { "degraded" } else { "ok" };
            let health = [
                ("status", status.into()),
                ("hub_time", format_time(now.wall.as_ms()).into()),
            ];
            self.originate(now, id, Hint::Health, Value::object(health));
        }
    }

    /// Signs an event of the hub and queues it in the outbox of `target`. `hint` is the kind of event.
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
        let envelope = draft.sign(&self.config.identity, event_id, now.wall.as_ms());
        self.enqueue(now, target, Source::Hub(hint), None, &envelope);
    }
}
