//! Simulates a greedy tenant: one Weald workspace with low limits, whose founder sends every kind of frame that makes
//! the relay store something, and ignores all refusals.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `frames` | what the founder sends |
//! | `bucket` | the object store, and the upload URLs that the founder keeps |
//! | `recount` | what the stores hold, and the two rules about it |
//!
//! Two saboteurs inject faults that the checks must detect. `lax-limits` gives the engine ten times the limits, and
//! `unseen-record` stores an extra record, which the engine does not count, beside each recovery wrap.

mod bucket;
mod frames;
mod recount;

pub use recount::{BOUNDED, COUNTED};

use crate::harness::{Call, Host, Line, Scenario, Simulation, Violation};
use crate::weald::codes;
use bucket::Bucket;
use bytes::Bytes;
use drover_engine::Rules;
use drover_engine::core::{Answer, Opening, Peer, Request};
use drover_engine::weald::code::CodeCheck;
use drover_engine::weald::config::{Config, Push};
use drover_engine::weald::directory::Directory;
use drover_engine::weald::tenant::{Limit, Tenant};
use drover_engine::weald::{Challenges, Weald, tenant};
use drover_storage::Partition;
use drover_storage::control::Write;
use frames::Founder;
use recount::{Limits, Recount};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

/// The greedy tenant's simulation and its saboteurs.
pub const SIMULATION: Simulation = Simulation {
    name: "greedy",
    saboteurs: &["lax-limits", "unseen-record"],
    new: |host| Box::new(World::new(host)),
};

/// The number of the founder's actions in a run.
const ACTIONS: u32 = 600;
/// How long the founder waits for an answer.
const TIMEOUT_US: u64 = 60_000_000;

struct World {
    limits: Limits,
    founder: Founder,
    bucket: Bucket,
    line: Option<Line>,
    /// Until when the founder waits for the answer to its request, or 0 if it has none outstanding.
    waits_until_us: u64,
    actions_left: u32,
    /// Every partition of the tenant that the engine has written to.
    partitions: BTreeSet<Partition>,
    /// The shard and request id of each write in flight.
    writing: BTreeSet<(usize, u64)>,
    /// Receives the answer to the operator's pending query for the workspace's usage. It is dropped when a write
    /// begins, because the reported usage may then differ from what is on disk.
    shown: Option<Receiver<Tenant>>,
    is_compared_at_end: bool,
}

impl World {
    fn new(host: &mut Host) -> Self {
        host.act_in(0, 0);
        Self {
            limits: Limits {
                log_bytes: host.rng.between(100_000, 1_200_000),
                media_bytes: host.rng.between(100, 400) << 20,
            },
            founder: Founder::new(),
            bucket: Bucket::default(),
            line: None,
            waits_until_us: 0,
            actions_left: ACTIONS,
            partitions: BTreeSet::new(),
            writing: BTreeSet::new(),
            shown: None,
            is_compared_at_end: false,
        }
    }

    fn mint(&self, host: &mut Host) {
        let factor = if host.sabotaged("lax-limits") { 10 } else { 1 };
        let limits = [
            (Limit::LogBytes, Some(self.limits.log_bytes * factor)),
            (Limit::MediaBytes, Some(self.limits.media_bytes * factor)),
            (Limit::IngressBytesPerMinute, Some(500_000 * factor)),
        ];
        let request = tenant::Request::Create(
            Box::new(codes::minted(0).expect("a workspace").with_limits(&limits)),
            Box::new(|_| {}),
        );
        let (shard, message) = request.into_message(codes::realm(0), host.plan.shards);
        host.post(shard, message);
    }

    fn ask_usage(&mut self, host: &mut Host) {
        let (sender, receiver) = channel();
        let reply = Box::new(move |shown: Result<Tenant, _>| {
            if let Ok(tenant) = shown {
                let _ = sender.send(tenant);
            }
        });
        let (shard, message) = tenant::Request::Show(reply).into_message(codes::realm(0), host.plan.shards);
        host.post(shard, message);
        self.shown = Some(receiver);
    }

    fn send(&mut self, message: Bytes, host: &mut Host) {
        if let Some(line) = self.line {
            self.waits_until_us = host.now_us() + TIMEOUT_US;
            host.send(line, message);
        }
    }

    fn reconnect(&mut self, host: &mut Host) {
        if let Some(line) = self.line.take() {
            host.hang_up(line);
        }
        let source = "192.0.2.7".into();
        self.line = host.connect(0, Opening::from(Peer { source }));
        let first = self.founder.first(host);
        self.send(first, host);
    }
}

impl Scenario for World {
    fn start(&mut self, host: &mut Host) -> Vec<Box<dyn Rules>> {
        let config = Arc::new(Config {
            shards: host.plan.shards,
            // The collector, which deletes expired records and media, makes several passes in a run.
            janitor_interval_ms: 120_000,
            push: Some(Push {
                register_url: "https://ringer.example/v1/handles".into(),
                coalesce_ms: 0,
            }),
            ..Config::default()
        });

        // This only reads, so any shard's handle to the store will do.
        let directory = Arc::new(Directory::load(&host.store.caller(0)).expect("the directory is readable"));
        directory.attach_blobs(self.bucket.attach());
        let challenges = Arc::new(Challenges::with_secret(host.rng.bytes()));

        let shard = |index| {
            let config = config.clone();
            let directory = directory.clone();
            let unread_metrics = Arc::default();
            Box::new(Weald::new(
                index,
                config,
                directory,
                unread_metrics,
                challenges.clone(),
            )) as _
        };
        (0..host.plan.shards).map(shard).collect()
    }

    fn act(&mut self, _: usize, host: &mut Host) {
        let pause_us = host.rng.skewed(10_000, 20_000_000);
        host.act_in(0, pause_us);
        Recount::of(&self.partitions, &self.bucket, host).check_bounds(self.limits, host);

        let is_waiting = host.now_us() < self.waits_until_us;
        if is_waiting || self.actions_left == 0 {
            return;
        }

        self.actions_left -= 1;
        self.bucket.upload(host);
        if !host.store.on_disk(|disk| disk.is_minted(&codes::realm(0))) {
            self.mint(host);
        } else if self.line.is_none() || std::mem::take(&mut self.waits_until_us) > 0 || host.rng.chance(0.03)
        {
            // There is no connection, the last request was never answered, or the founder reconnects at random.
            self.reconnect(host);
        } else if self.writing.is_empty() && host.rng.chance(0.1) {
            self.ask_usage(host);
        } else {
            let next = self.founder.next(host);
            self.send(next, host);
        }
    }

    fn received(&mut self, _: usize, line: Line, message: Bytes, host: &mut Host) {
        if self.line == Some(line) {
            match self.founder.follow(&message, host) {
                frames::Next::Wait => {}
                frames::Next::Done => self.waits_until_us = 0,
                frames::Next::Send(next) => self.send(next, host),
            }
        }
    }

    fn disconnected(&mut self, _: usize, line: Line, _: &mut Host) {
        if self.line.take_if(|own| *own == line).is_some() {
            self.waits_until_us = 0;
        }
    }

    fn workload_done(&mut self, _: &mut Host) -> bool {
        self.actions_left == 0
    }

    fn settled(&mut self, host: &mut Host) -> Result<(), Violation> {
        self.actions_left = 0;
        if self.is_compared_at_end || !host.store.on_disk(|disk| disk.is_minted(&codes::realm(0))) {
            return Ok(());
        }

        if self.writing.is_empty() {
            self.ask_usage(host);
        }
        Err(Violation {
            rule: "the operator is answered",
            what: "no usage was shown".into(),
        })
    }

    fn crashed(&mut self, _: &mut Host) {
        self.writing.clear();
        self.shown = None;
    }

    fn event_ended(&mut self, host: &mut Host) {
        self.bucket.run_jobs(host);
        let shown = self.shown.as_ref().and_then(|shown| shown.try_recv().ok());
        if let Some(tenant) = shown.filter(|tenant| tenant.control_bytes.is_some()) {
            Recount::of(&self.partitions, &self.bucket, host).check_usage(&tenant, host);
            self.is_compared_at_end = host.is_healed();
        }
    }

    fn code_matches(&mut self, check: &CodeCheck) -> bool {
        codes::matches(check)
    }

    fn request(
        &mut self,
        (shard, request_id): Call,
        request: &mut Request,
        host: &mut Host,
    ) -> Option<Answer> {
        if matches!(
            request,
            Request::Append(_) | Request::Commit(..) | Request::Claim(..)
        ) {
            self.writing.insert((shard, request_id.0));
            self.shown = None;
        }

        if let Request::Commit(partition, _, batch) = request
            && partition.realm == codes::realm(0)
        {
            self.partitions.insert(partition.clone());
            if partition.part == "wraps" && host.sabotaged("unseen-record") {
                let copies = Vec::from_iter(batch.writes.iter().map(|write| Write {
                    key: [&write.key[..], b"2"].concat(),
                    value: write.value.as_ref().map(|_| Bytes::from_static(&[0x80])),
                }));
                batch.writes.extend(copies);
            }
        }
        None
    }

    fn answer(&mut self, (shard, request_id): Call, _: &mut Answer, _: &mut Host) {
        self.writing.remove(&(shard, request_id.0));
    }
}
