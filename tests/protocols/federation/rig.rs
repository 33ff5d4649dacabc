//! The hub's engine on a store in memory and a virtual clock.

use crate::federation::*;
use drover_engine::Flow;
use drover_engine::core::disk_budget::DiskBudget;
use drover_engine::federation::{Config, Hub, Metrics, PROTOCOL, trust_update};
use drover_media::time::WallTime;
use drover_storage::memory::Memory;
use drover_test_host::{C, Host, Store, shard_with};
use drover_wire::federation::Trust;
use std::collections::HashMap;
use std::sync::Arc;

pub(crate) struct Rig {
    pub(crate) host: Host,
    /// The hub's room on the disk, until it restarts.
    pub(crate) disk_budget: Arc<DiskBudget>,
    pub(crate) config: Config,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) store: Memory,
    /// The frames that each edge has read and the test has not taken.
    frames: HashMap<C, Vec<Value>>,
    /// The outbox of each connection, as its `welcome` stated it.
    outbox: HashMap<C, Value>,
    trust: Trust,
}

fn boot(config: &Config, trust: &Trust, metrics: &Arc<Metrics>) -> Hub {
    Hub::new(
        config.clone().into(),
        trust.clone().into(),
        metrics.clone(),
        0,
        std::array::from_fn(|_| fastrand::u8(..)),
    )
}

/// A hub with alpha and beta connected.
pub(crate) fn start(configure: impl FnOnce(&mut Config)) -> (Rig, C, C) {
    let (mut config, metrics) = (Config::new(identity(HUB)), Arc::default());
    configure(&mut config);
    let trust = Trust::of(&[ALPHA, BETA, GAMMA].map(identity));
    let disk_budget = Arc::new(DiskBudget::default());
    disk_budget.measure(|| u64::MAX);

    let hub = boot(&config, &trust, &metrics).with_disk_budget(Some(disk_budget.clone()));
    let store = Memory::default();
    let mut host = Host::new(Store::over(store.clone()), vec![shard_with(hub)]);
    host.set_wall(WallTime::from_ms(500_000 * HOUR_MS));

    let mut rig = Rig {
        host,
        disk_budget,
        config,
        metrics,
        store,
        frames: HashMap::new(),
        outbox: HashMap::new(),
        trust,
    };
    let (alpha, beta) = (rig.join(ALPHA), rig.join(BETA));
    (rig, alpha, beta)
}

impl Rig {
    /// Advances both clocks in one step, and runs the hub until it is idle.
    pub(crate) fn pass(&mut self, ms: u64) {
        self.host.jump(ms);
    }

    pub(crate) fn crash(&mut self) {
        let hub = boot(&self.config, &self.trust, &self.metrics);
        self.host.restart_as(vec![shard_with(hub)]);
    }

    pub(crate) fn trust_also(&mut self, ids: &[String]) {
        self.trust.peers.extend(
            ids.iter()
                .map(|id| (id.clone(), identity(id).public_key().into())),
        );
        self.retrust(ALPHA, |_| ());
    }

    pub(crate) fn retrust(&mut self, id: &str, change: impl FnOnce(&mut drover_wire::federation::Peer)) {
        change(self.trust.peers.get_mut(id).unwrap());
        self.host.post_to(0, 0, trust_update(self.trust.clone().into()));
        self.host.pump();
    }

    /// A new connection and its `hub_hello`.
    pub(crate) fn dial(&mut self) -> (C, Value) {
        let conn = self.host.dial(0, PROTOCOL, "", None);
        (conn, self.take(conn, "hub_hello").remove(0))
    }

    pub(crate) fn join(&mut self, id: &str) -> C {
        self.join_at(id, Value::Null)
    }

    pub(crate) fn join_at(&mut self, id: &str, cursor: Value) -> C {
        let (conn, hello) = self.dial();
        self.send(
            conn,
            with(&edge_hello(&hello, id, id), json!({ "cursor": cursor })),
        );
        let welcome = self.take(conn, "welcome");
        self.outbox
            .extend(welcome.first().map(|frame| (conn, frame["outbox"].clone())));
        conn
    }

    pub(crate) fn cursor(&self, conn: C, seq: u64) -> Value {
        json!({ "epoch": self.outbox[&conn]["epoch"], "seq": seq })
    }

    /// Sends a frame. Returns whether the hub goes on reading the connection.
    pub(crate) fn send(&mut self, conn: C, frame: impl ToString) -> Flow {
        self.host.say(conn, frame.to_string());
        if self.host.is_paused(conn) {
            Flow::Pause
        } else {
            Flow::Continue
        }
    }

    /// Removes the received frames whose type starts with `prefix`.
    pub(crate) fn take(&mut self, conn: C, prefix: &str) -> Vec<Value> {
        let frames = self.frames.entry(conn).or_default();
        for message in self.host.take_all(conn) {
            frames.push(serde_json::from_slice(&message).unwrap());
        }
        frames
            .extract_if(.., |frame| frame["type"].as_str().unwrap().starts_with(prefix))
            .collect()
    }

    /// The status or code of each new reply, separated by spaces.
    pub(crate) fn verdicts(&mut self, conn: C) -> String {
        let replies = self.take(conn, "submit_");
        Vec::from_iter(
            replies
                .iter()
                .filter_map(|reply| reply["status"].as_str().or(reply["code"].as_str())),
        )
        .join(" ")
    }

    pub(crate) fn submit(&mut self, conn: C, envelope: impl std::fmt::Display) -> String {
        self.send(conn, submit_frame(envelope));
        self.verdicts(conn)
    }

    #[track_caller]
    pub(crate) fn accepted(&mut self, conn: C, envelope: Value) -> Value {
        assert_eq!(self.submit(conn, &envelope), "accepted");
        envelope
    }

    /// Has `count` messages from alpha accepted.
    pub(crate) fn fill(&mut self, alpha: C, target: &str, count: usize) -> Vec<Value> {
        (0..count)
            .map(|_| self.accepted(alpha, message(ALPHA, target)))
            .collect()
    }

    pub(crate) fn envelopes(&mut self, conn: C) -> Vec<Value> {
        self.take(conn, "deliver")
            .iter()
            .map(|frame| frame["envelope"].clone())
            .collect()
    }

    pub(crate) fn seqs(&mut self, conn: C) -> Vec<u64> {
        self.take(conn, "deliver")
            .iter()
            .map(|frame| frame["seq"].as_u64().unwrap())
            .collect()
    }

    pub(crate) fn ack(&mut self, conn: C, up_to: u64) {
        self.send(
            conn,
            json!({ "type": "deliver_ack", "epoch": self.outbox[&conn]["epoch"], "up_to": up_to }),
        );
    }

    pub(crate) fn closed(&self, conn: C) -> Option<u16> {
        self.host.close_code(conn)
    }
}
