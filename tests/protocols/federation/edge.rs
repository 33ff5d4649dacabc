//! An edge's rules, against a hub whose frames the test writes.

use crate::federation::*;
use drover_client::federation::{Event, Machine, Options, State, Visibility};
use drover_wire::federation::{Code, Draft, Frame, Limits, Trust, body};

pub(crate) struct Beta {
    machine: Machine,
    epoch: &'static str,
    seq: u64,
}

impl Beta {
    pub(crate) fn start(configure: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options::default();
        configure(&mut options);
        let trust = Trust::of(&[ALPHA, GAMMA].map(identity)).with_hub(HUB, identity(HUB).public_key(), "");
        let mut machine = Machine::new(identity(BETA), trust, options, State::default());
        machine.set_time(0, 1);
        for (name, visibility) in [
            ("builder", Visibility::Federated),
            ("builder-1", Visibility::Federated),
            ("private", Visibility::Local),
        ] {
            machine.set_agent(name, Some(visibility)).unwrap();
        }
        let mut edge = Self {
            machine,
            epoch: "first",
            seq: 0,
        };
        edge.greet(HUB);
        edge
    }

    fn frames(&mut self) -> Vec<Value> {
        self.machine
            .poll()
            .frames
            .iter()
            .map(|frame| frame.parse().unwrap())
            .collect()
    }

    fn exchange(&mut self, frame: impl ToString) -> Vec<Value> {
        self.machine.receive(frame.to_string().as_bytes());
        self.frames()
    }

    /// A handshake in which `signer` signs for the hub. Returns what the edge sends after it.
    fn greet(&mut self, signer: &str) -> Vec<Value> {
        let handshake = Handshake {
            hub_edge: HUB,
            edge_id: BETA,
            hub_nonce: [1; 32],
            edge_nonce: [2; 32],
        };
        self.machine.dialed(handshake.edge_nonce);
        let hello = Frame::HubHello {
            hub_edge: HUB.into(),
            hub_nonce: handshake.hub_nonce,
            limits: Limits::default(),
        };
        assert_eq!(self.exchange(hello).len(), 1);
        let signature = identity(signer).sign(&handshake.transcript(Role::Hub));
        self.exchange(Frame::Welcome {
            session_id: "s".into(),
            signature,
            epoch: self.epoch.into(),
            acked_seq: 0,
            next_seq: 1,
        })
    }

    /// `acked`, `unacked`, or the code of the rejection.
    pub(crate) fn deliver(&mut self, envelope: impl ToString) -> String {
        self.seq += 1;
        let frames = self.exchange(Frame::Deliver {
            epoch: self.epoch.into(),
            seq: self.seq,
            envelope: &envelope.to_string(),
        });
        let ack = frames
            .iter()
            .find(|ack| ack["epoch"] == self.epoch && ack["up_to"] == self.seq);
        ack.map_or("unacked", |ack| {
            ack["rejected"][0]["code"].as_str().unwrap_or("acked")
        })
        .into()
    }

    fn applied(&self) -> Vec<Value> {
        self.machine
            .state()
            .inbox(0)
            .map(|entry| entry.envelope.parse().unwrap())
            .collect()
    }

    fn send(&mut self, sender_agent: &str, target_edge: &str) -> Result<String, Code> {
        let draft = Draft {
            target_edge,
            sender_agent,
            recipient_agent: "x",
            event_type: "message_sent",
            body: body::message("", ""),
            causal_refs: None,
        };
        self.machine
            .send(draft, fastrand::u128(..).to_le_bytes())
            .map(|id| id.to_string())
    }
}

#[test]
fn nothing_is_exchanged_with_a_hub_that_has_the_wrong_key() {
    let mut edge = Beta::start(|_| ());
    let id = edge.send("builder", ALPHA).unwrap();
    assert!(edge.greet(GAMMA).is_empty());
    assert_eq!(edge.deliver(message(ALPHA, BETA)), "unacked");
    assert_eq!(edge.greet(HUB)[0]["id"], id);
}

#[test]
fn a_rejected_envelope_does_not_block_the_genuine_one() {
    let mut edge = Beta::start(|_| ());
    let genuine = custom(ALPHA, BETA, json!({ "causal_refs": [new_id()] }));
    let mut without_refs = genuine.clone();
    without_refs.as_object_mut().unwrap().remove("causal_refs");
    for (envelope, code) in [
        (
            with(&genuine, json!({ "recipient_agent": "builder-1" })),
            "BAD_SIGNATURE",
        ),
        (with(&genuine, json!({ "via": HUB })), "UNKNOWN_FIELD"),
        (without_refs, "BAD_SIGNATURE"),
        (message(ALPHA, GAMMA), "WRONG_TARGET"),
        (message("nobody", BETA), "UNTRUSTED_ORIGIN"),
        (
            event(
                ALPHA,
                BETA,
                "task_updated",
                json!({ "task_id": "t", "action": "undo" }),
            ),
            "BAD_BODY",
        ),
        (genuine.clone(), "acked"),
    ] {
        assert_eq!(edge.deliver(envelope), code);
    }
    assert_eq!(edge.applied(), [genuine]);
}

#[test]
fn unknown_types_and_opaque_bodies_are_acknowledged_without_effect() {
    let mut edge = Beta::start(|_| ());
    assert_eq!(edge.deliver(event(ALPHA, BETA, "future", json!({}))), "acked");
    assert_eq!(
        edge.deliver(event(ALPHA, BETA, "message_sent", json!("e2e:AAAA"))),
        "acked"
    );
    assert!(edge.applied().is_empty());
}

#[test]
fn gaps_and_new_epochs_neither_lose_nor_repeat_anything() {
    let mut edge = Beta::start(|_| ());
    let sent = [(); 2].map(|()| event(ALPHA, BETA, "agent_unregistered", json!({})));
    edge.seq = 50;
    assert_eq!(edge.deliver(&sent[0]), "acked");
    (edge.epoch, edge.seq) = ("second", 0);
    edge.greet(HUB);
    assert_eq!(
        sent.each_ref().map(|envelope| edge.deliver(envelope)),
        ["acked"; 2]
    );
    assert_eq!(
        (edge.applied(), edge.machine.cursor().unwrap().seq),
        (sent.to_vec(), 2)
    );
}

#[test]
fn an_idempotency_key_has_one_effect_per_origin_for_30_days() {
    let mut edge = Beta::start(|_| ());
    let body = message(ALPHA, BETA)["event_body"].take();
    for (hours, origin, effects) in [(0, ALPHA, 1), (0, GAMMA, 2), (719, ALPHA, 2), (720, ALPHA, 3)] {
        edge.machine.set_time(0, 1 + hours * HOUR_MS);
        assert_eq!(
            edge.deliver(event(origin, BETA, "message_sent", body.clone())),
            "acked"
        );
        assert_eq!(edge.applied().len(), effects);
    }
}

#[test]
fn a_local_agent_looks_like_an_absent_one() {
    let mut edge = Beta::start(|_| ());
    for name in ["private", "absent"] {
        assert_eq!(
            edge.deliver(custom(ALPHA, BETA, json!({ "recipient_agent": name }))),
            "UNKNOWN_RECIPIENT"
        );
        assert_eq!(edge.send(name, ALPHA), Err(Code::UnknownSender));
    }
    edge.deliver(custom(
        ALPHA,
        BETA,
        json!({ "recipient_agent": "*", "event_type": "broadcast_sent" }),
    ));
    assert_eq!(
        edge.machine.state().inbox(0).next().unwrap().agents,
        ["builder", "builder-1"]
    );
}

/// An edge whose application has removed all its agents.
fn without_agents() -> Beta {
    let mut edge = Beta::start(|_| ());
    for name in ["builder", "builder-1", "private"] {
        edge.machine.set_agent(name, None).unwrap();
    }
    edge
}

#[test]
fn envelopes_stay_at_the_hub_until_the_edge_has_an_agent() {
    let broadcast = json!({ "recipient_agent": "*", "event_type": "broadcast_sent" });
    for first in [message(ALPHA, BETA), custom(ALPHA, BETA, broadcast)] {
        let mut edge = without_agents();
        let waiting = [first, message(ALPHA, BETA)];
        for envelope in &waiting {
            assert_eq!(edge.deliver(envelope), "unacked");
        }
        // A cursor beyond a waiting envelope would acknowledge that too.
        assert_eq!(edge.deliver(event(ALPHA, BETA, "future", json!({}))), "unacked");
        edge.machine.done(0);
        assert_eq!(edge.machine.poll().close, None);
        assert_eq!(edge.machine.cursor().unwrap().seq, 0);

        edge.machine
            .set_agent("builder", Some(Visibility::Federated))
            .unwrap();
        assert_eq!(edge.machine.poll().close, Some(1000));
        edge.seq = 0;
        edge.greet(HUB);
        for envelope in &waiting {
            assert_eq!(edge.deliver(envelope), "acked");
        }
        assert_eq!(edge.applied(), waiting);
    }
}

#[test]
fn an_edge_without_agents_takes_the_hubs_events_and_keeps_its_connection_if_nothing_waits() {
    let mut edge = without_agents();
    let health = event(HUB, BETA, "hub_health", json!({ "status": "ok" }));
    assert_eq!(edge.deliver(health), "acked");

    edge.machine
        .set_agent("builder", Some(Visibility::Federated))
        .unwrap();
    assert_eq!(edge.machine.poll().close, None);
    assert_eq!(edge.deliver(message(ALPHA, BETA)), "acked");
}

#[test]
fn the_application_is_told_once_that_envelopes_wait_for_an_agent() {
    let mut edge = without_agents();
    for seq in [1, 2] {
        let delivery = Frame::Deliver {
            epoch: edge.epoch.into(),
            seq,
            envelope: &message(ALPHA, BETA).to_string(),
        };
        edge.machine.receive(delivery.to_string().as_bytes());
    }
    assert_eq!(edge.machine.poll().events, [Event::WaitingForAgent]);
}

#[test]
fn a_retry_keeps_its_place_and_delays_only_its_own_target() {
    let mut edge = Beta::start(|_| ());
    let ids = [(); 2].map(|()| edge.send("builder", ALPHA).unwrap());
    assert_eq!(edge.frames()[1]["after"], ids[0]);
    let refusal =
        json!({ "type": "submit_err", "code": "OUTBOX_FULL", "retryable": true, "retry_after_ms": 700 });
    for id in &ids {
        assert!(edge.exchange(with(&refusal, json!({ "id": id }))).is_empty());
    }
    let other = edge.send("builder", GAMMA).unwrap();
    for (ms, id) in [(699, &other), (700, &ids[0])] {
        edge.machine.set_time(ms, 1);
        assert_eq!(
            Vec::from_iter(edge.frames().iter().map(|frame| &frame["id"])),
            [id]
        );
    }
}

#[test]
fn full_queues_push_back_without_losing_anything() {
    let mut edge = Beta::start(|options| options.queue_bytes_max = 1);
    assert_eq!(
        [(); 2].map(|()| edge.send("builder", ALPHA).err()),
        [None, Some(Code::QueueFull)]
    );
    assert_eq!(
        [(); 2].map(|()| edge.deliver(message(ALPHA, BETA))),
        ["acked", "unacked"]
    );
    edge.machine.done(1);
    assert_eq!(
        (edge.machine.poll().close, edge.machine.cursor().unwrap().seq),
        (Some(1000), 1)
    );
}

#[test]
fn absent_edges_leave_room_in_the_queue_for_the_others() {
    let mut edge = Beta::start(|options| options.queue_bytes_max = 40_000);
    let mut fill = |target: &str| {
        (0..1000)
            .take_while(|_| edge.send("builder", target).is_ok())
            .count()
    };

    let first = fill(GAMMA);
    let second = fill(ALPHA);
    assert!(
        (first / 10..=first / 6).contains(&second) && second > 5,
        "{first}, {second}"
    );

    // However many are absent, a further edge gets an envelope through, until the queue has twice its size.
    let further = Vec::from_iter((0..200).map(|n| fill(&format!("edge-{n:05}"))));
    assert!(!further[..first].contains(&0) && further[199] == 0, "{further:?}");
}
