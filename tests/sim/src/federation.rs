//! Simulates the federation: the real hub and three real edges, which send each other messages and ping the hub. Now and
//! then an altered copy of an envelope (a forgery) is submitted just before the original. Edges crash and restart from
//! what they had stored; when the hub crashes, it is sometimes restored from an earlier backup. `model` judges the
//! outcome.
//!
//! The saboteurs are deliberate faults that the model must detect. They answer an append without storing it, let a
//! forgery into the hub's set of seen ids, make an edge ignore a delivery that follows a gap, deliver an envelope to the
//! wrong edge, keep the epoch after a restore, or strip the `after` field that keeps submits in order.

mod model;

use crate::harness::{Call, Host, Line, Scenario, Simulation, Violation};
use crate::plan::Fault;
use bytes::Bytes;
use drover_client::federation::{Change, Machine, Options, State, Visibility};
use drover_engine::Rules;
use drover_engine::core::{Answer, Peer, Request};
use drover_engine::federation::{Config, Hub, Metrics, mark_restored};
use drover_storage::memory::{Image, Memory};
use drover_wire::federation::json::Value;
use drover_wire::federation::{Code, Draft, Frame, Identity, Trust, body};
use model::Model;
use std::sync::Arc;

/// `drover-sim --protocol federation`.
pub const SIMULATION: Simulation = Simulation {
    name: "federation",
    saboteurs: &[
        "ack-before-durable",
        "poisoned-seen-set",
        "gap-is-loss",
        "wrong-edge",
        "stale-epoch",
        "overtaking",
    ],
    new: |host| Box::new(World::new(host)),
};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const AGENT: &str = "agent";
const CONTENT: &str = "confidential content";
/// The submit id of a forged envelope.
const FORGED: &str = "forged";
/// The most bursts that an edge sends in a run, however many actions the plan allows.
const ACTIONS_MAX: u32 = 20;

struct Edge {
    identity: Identity,
    machine: Machine,
    /// The stored state, which survives a crash of the edge.
    disk: State,
    line: Option<Line>,
    /// The edge's own clock, which advances with its actions.
    clock_ms: u64,
    actions_left: u32,
}

struct World {
    config: Arc<Config>,
    trust: Arc<Trust>,
    metrics: Arc<Metrics>,
    edges: Vec<Edge>,
    model: Model,
    backup: Option<Image>,
    /// The hub's previous `Deliver` frame, which the saboteur `wrong-edge` sends in place of the next one.
    last_delivery: Option<Bytes>,
}

fn boot(identity: &Identity, trust: &Trust, disk: &State) -> Machine {
    Machine::new(identity.clone(), trust.clone(), Options::default(), disk.clone())
}

impl World {
    fn new(host: &mut Host) -> Self {
        let mut identity = |id| Identity::new(id, &host.rng.bytes()).expect("a valid id");
        let hub = identity("main");
        let identities = NAMES.map(identity);
        let unused_url = "";
        let trust = Arc::new(Trust::of(&identities).with_hub("main", hub.public_key(), unused_url));

        let mut config = Config::new(hub);
        config.shards = host.plan.shards;
        config.limits.submit_window = host.rng.skewed(1, 32);
        config.limits.deliver_window = host.rng.skewed(1, 64);
        config.outbox_count_max = host.rng.skewed(2, 200);
        config.submit_burst = host.rng.skewed(2, 500);
        // A forgery has the id of its original. If the hub accepts it, the original is dropped as a duplicate.
        config.verify_signatures = !host.sabotaged("poisoned-seen-set");
        // Retention is unlimited so that no clock jump can expire an envelope. The model can then treat every loss as a
        // failure.
        config.outbox_retention_ms = u64::MAX;
        config.seen_retention_ms = u64::MAX;

        let mut disk = State::default();
        disk.apply(Change::Agent(AGENT.into(), Some(Visibility::Federated)));
        let edges = identities.map(|identity| Edge {
            machine: boot(&identity, &trust, &disk),
            identity,
            disk: disk.clone(),
            line: None,
            clock_ms: 1,
            actions_left: host.plan.actions.min(ACTIONS_MAX),
        });

        for client in 0..edges.len() {
            let pause_us = 1;
            host.act_in(client, pause_us);
        }
        // The hub sees the content of messages, but must never log it.
        host.secret(CONTENT);
        Self {
            config: Arc::new(config),
            trust,
            metrics: Arc::default(),
            edges: edges.into(),
            model: Model::default(),
            backup: None,
            last_delivery: None,
        }
    }

    /// Has the edge `client` send a burst of messages to a random edge. If that random edge is `client` itself, it
    /// sends pings to the hub instead. The pings produce gaps in the sequence numbers of deliveries, because a new pong
    /// replaces an older pong that the hub still holds for the edge.
    fn send(&mut self, client: usize, host: &mut Host) {
        let target = host.rng.below(NAMES.len());
        for _ in 0..host.rng.skewed(1, 5) {
            let key = u128::from_le_bytes(host.rng.bytes()).to_string();
            let (target_edge, event_type, body) = if target == client {
                ("hub", "hub_ping", Value::object([("nonce", CONTENT.into())]))
            } else {
                (NAMES[target], "message_sent", body::message(CONTENT, &key))
            };
            let draft = Draft {
                target_edge,
                sender_agent: AGENT,
                recipient_agent: AGENT,
                event_type,
                body,
                causal_refs: None,
            };
            self.edges[client]
                .machine
                .send(draft, host.rng.bytes())
                .expect("a valid envelope");
        }
    }

    /// Stores the edge's changes and sends its frames. The edge may crash before or between the two steps.
    fn poll(&mut self, client: usize, host: &mut Host) {
        let edge = &mut self.edges[client];
        let output = edge.machine.poll();
        let crashes = !host.is_healed() && host.plan.probability(Fault::Crash) > 0.0 && host.rng.chance(0.02);
        if !crashes || host.rng.chance(0.5) {
            for change in output.changes {
                self.model.stored(client, &change, host);
                edge.disk.apply(change);
            }
        }

        if crashes {
            host.coverage.add("edge crashes", 1);
            edge.machine = boot(&edge.identity, &self.trust, &edge.disk);
        } else if let Some(line) = edge.line {
            for frame in output.frames {
                if let Ok(Frame::Submit { envelope, after, .. }) = Frame::parse(frame.as_bytes())
                    && host.rng.chance(0.05)
                {
                    let forgery = Frame::Submit {
                        id: FORGED.into(),
                        after,
                        envelope: &envelope.replace(CONTENT, "altered"),
                    }
                    .to_string();
                    host.send(line, forgery.into());
                }
                host.send(line, frame.into());
            }
        }

        if (crashes || output.close.is_some())
            && let Some(line) = edge.line.take()
        {
            host.hang_up(line);
        }
    }
}

impl Scenario for World {
    fn start(&mut self, host: &mut Host) -> Vec<Box<dyn Rules>> {
        let shards = 0..host.plan.shards;
        shards
            .map(|shard| {
                Box::new(Hub::new(
                    self.config.clone(),
                    self.trust.clone(),
                    self.metrics.clone(),
                    shard,
                    host.rng.bytes(),
                )) as _
            })
            .collect()
    }

    fn act(&mut self, client: usize, host: &mut Host) {
        let edge = &mut self.edges[client];
        let pause_ms = host.rng.skewed(10, 3000);
        // The edge's clock is both its monotonic and its wall clock. The hub's clock faults do not affect it.
        edge.machine.set_time(edge.clock_ms, edge.clock_ms);
        edge.clock_ms += pause_ms;
        let pause_us = pause_ms * 1000;
        host.act_in(client, pause_us);

        if edge.line.is_none()
            && let Some(line) = host.connect(
                client,
                Peer {
                    source: NAMES[client].into(),
                }
                .into(),
            )
        {
            edge.line = Some(line);
            let nonce = host.rng.bytes();
            edge.machine.dialed(nonce);
            self.model
                .connected(line, client, self.metrics.commit_failures.get());
        }

        if edge.actions_left > 0 && !host.is_healed() {
            edge.actions_left -= 1;
            self.send(client, host);
            // The hub is backed up at a random moment while the edges are sending. `crashed` may restore that backup.
            if host.rng.chance(0.03) {
                self.backup = Some(host.store.on_disk(Image::clone));
                self.model.backed_up();
            }
        }

        self.poll(client, host);
    }

    fn received(&mut self, client: usize, _: Line, message: Bytes, host: &mut Host) {
        let machine = &mut self.edges[client].machine;
        if let Ok(Frame::Deliver { seq, .. }) = Frame::parse(&message)
            && machine.cursor().is_some_and(|cursor| seq > cursor.seq + 1)
        {
            host.coverage.add("gaps", 1);
            if host.sabotaged("gap-is-loss") {
                return;
            }
        }

        machine.receive(&message);
        self.poll(client, host);
    }

    fn disconnected(&mut self, client: usize, _: Line, _: &mut Host) {
        self.edges[client].line = None;
        self.edges[client].machine.disconnected("lost");
    }

    fn workload_done(&mut self, _: &mut Host) -> bool {
        self.edges.iter().all(|edge| edge.actions_left == 0)
    }

    fn settled(&mut self, _: &mut Host) -> Result<(), Violation> {
        self.model
            .settled(self.edges.iter().map(|edge| edge.disk.pending()).sum())
    }

    fn crashed(&mut self, host: &mut Host) {
        self.model
            .crashed(&Memory::holding(host.store.on_disk(Image::clone)), host);

        if let Some(backup) = self.backup.clone()
            && host.rng.chance(0.3)
        {
            let restored = Memory::holding(backup);
            if !host.sabotaged("stale-epoch") {
                mark_restored(&restored).expect("a store in memory does not fail");
            }
            host.store.tamper(|image| *image = restored.state());
            host.coverage.add("restores", 1);
            self.model.restored();
        }
    }

    fn inbound(&mut self, _: Line, message: Bytes, host: &mut Host) -> Option<Bytes> {
        if host.sabotaged("overtaking")
            && let Ok(Frame::Submit { id, envelope, .. }) = Frame::parse(&message)
        {
            return Some(
                Frame::Submit {
                    id,
                    after: None,
                    envelope,
                }
                .to_string()
                .into(),
            );
        }
        Some(message)
    }

    fn outbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Vec<Bytes> {
        let message = match Frame::parse(&message) {
            // This imitates a hub that records an id before it checks the signature. With its check turned off, the hub
            // has accepted the forgery, and will drop the original as a duplicate. The edge is shown a refusal.
            Ok(Frame::SubmitAck { id, .. }) if id == FORGED && host.sabotaged("poisoned-seen-set") => {
                let code = Code::BadSignature.as_str().into();
                Frame::SubmitErr {
                    id,
                    event_id: None,
                    code,
                    retryable: false,
                    retry_after_ms: None,
                }
                .to_string()
                .into()
            }
            // The previous delivery is sent instead, which was often meant for another edge.
            Ok(Frame::Deliver { .. }) if host.sabotaged("wrong-edge") => self
                .last_delivery
                .replace(message.clone())
                .unwrap_or(message.clone()),
            _ => message.clone(),
        };

        self.model.hub_sends(
            line,
            Frame::parse(&message).expect("the hub writes valid frames"),
            self.metrics.commit_failures.get(),
            host,
        );
        vec![message]
    }

    fn request(&mut self, _: Call, request: &mut Request, host: &mut Host) -> Option<Answer> {
        (matches!(request, Request::Append(_)) && host.sabotaged("ack-before-durable"))
            .then(|| Answer::Append(vec![Ok(())]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Seed;
    use crate::trace::Text;
    use drover_test_features::runs::run_length;

    #[test]
    fn the_rules_hold_under_faults() {
        let faults = [Fault::Crash, Fault::FailedWrite, Fault::UnknownWrite].map(Fault::name);
        let outcomes = [
            "applied",
            "duplicates",
            "retries",
            "forgeries",
            "gaps",
            "restores",
            "edge crashes",
        ];
        SIMULATION.assert_reaches(&[&faults[..], &outcomes[..]].concat(), 24);
        let [first, again] = [1, 1].map(|seed| SIMULATION.run(&Seed::new(seed), None, Text::Dropped).hash);
        assert_eq!(first, again);
    }

    #[test]
    fn each_saboteur_breaks_its_rule() {
        use model::{APPLIED, DURABLE, EPOCH, ORDER, ROUTING};
        let rules = [DURABLE, APPLIED, APPLIED, ROUTING, EPOCH, ORDER];
        for (saboteur, rule) in SIMULATION
            .saboteurs
            .iter()
            .zip(rules)
            .take(run_length(rules.len()))
        {
            let broken = |seed| {
                SIMULATION
                    .run(&Seed::new(seed), Some(saboteur), Text::Dropped)
                    .violation
            };
            assert!(
                (0..100).filter_map(broken).any(|broken| broken.rule == rule),
                "{saboteur}"
            );
        }
    }
}
