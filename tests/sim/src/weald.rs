//! Simulates Weald: runs the real engine against simulated clients and one operator for each workspace, who creates it.
//! This file connects the harness's events to the clients, the model and the saboteur, if the run has one.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`client`], `population` | the kinds of client, and which of them a seed selects |
//! | [`model`] | the expected state, where every invariant is checked |
//! | `observe`, `output` | report the engine's input and output to the model |
//! | `environment` | what clients and observers work with |
//! | `stages` | how a run ends |
//! | [`sabotage`] | deliberate faults that the model must detect |
//! | [`codes`], `describe`, `tag` | workspaces and their invite codes; frames as text; the frames' tags |

pub mod client;
pub mod codes;
mod describe;
mod environment;
pub mod model;
mod observe;
mod output;
mod population;
pub mod sabotage;
mod stages;
mod tag;

pub(crate) use describe::is_media;
pub use describe::tag_of;
pub use environment::{Environment, State};

use crate::harness::{Call, Host, Line, Progress, Scenario, Simulation, Violation};
use crate::plan::Feature;
use bytes::Bytes;
use client::Client;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::wake::Wake;
use drover_engine::core::{Answer, CloseHow, Request};
use drover_engine::weald::Challenges;
use drover_engine::weald::code::CodeCheck;
use drover_engine::weald::config::{Config, Push};
use drover_engine::weald::directory::Directory;
use drover_engine::weald::metrics::Metrics;
use drover_engine::{Rules, weald as engine};
use model::Model;
use stages::Stage;
use std::sync::Arc;

/// Weald's simulation.
pub const SIMULATION: Simulation = Simulation {
    name: "weald",
    saboteurs: &sabotage::NAMES,
    new: |host| Box::new(Weald::new(host)),
};

/// How often an idle client looks for something to do.
const IDLE_US: u64 = 5_000_000;
/// How long an operator waits before it repeats its request to create a workspace.
const MINT_RETRY_US: u64 = 2_000_000;
/// The shortest pause of a disconnected client, so that time advances even if its next attempt is due already.
const DOWN_PAUSE_US_MIN: u64 = 1_000;
/// The bounds of a busy client's pause between two actions, which is drawn log-uniformly.
const BUSY_PAUSE_US_MIN: u64 = 200;
const BUSY_PAUSE_US_MAX: u64 = 300_000;

struct Weald {
    config: Arc<Config>,
    /// The clients, by actor number. The actors with higher numbers are the operators, one for each workspace.
    clients: Vec<Client>,
    model: Model,
    state: State,
    stage: Stage,
    /// Whether the message that the engine is handling is a CALL or MEDIA.
    is_handling_call_frame: bool,
}

impl Weald {
    fn new(host: &mut Host) -> Self {
        let plan = &host.plan;
        let config = Arc::new(Config {
            shards: plan.shards,
            index_bytes_max: plan.index_bytes,
            // Far below the default, so that even a short log takes several steps to reconcile, or has id files.
            recon_piece_items: if plan.has_id_files { 4 } else { 16 },
            // High enough that the clients do not reach it.
            live_frames_per_minute: 100_000,
            max_concurrent_calls: Some(plan.calls_max),
            push: plan.has(Feature::Wakes).then(|| Push {
                register_url: "https://ringer.example/v1/handles".into(),
                // The model requires wakes on the assumption that the relay merges them for this long.
                coalesce_ms: model::WINDOW_MS,
            }),
            ..Config::default()
        });

        let saboteur = sabotage::ALL.iter().find(|(name, _)| host.sabotaged(name));
        let mut weald = Self {
            config,
            clients: Vec::new(),
            model: Model::new(host.store.clone(), plan.workspaces, plan.calls_max),
            state: State::new(host, saboteur.map(|(_, new)| new())),
            stage: Stage::Faulty,
            is_handling_call_frame: false,
        };

        host.describe = describe::describe;
        // The run fails if the invite code or a client's address appears in a log line.
        host.secret(codes::CODE);
        host.secret(client::SOURCES);

        weald.clients = population::draw(&mut weald.environment(host));
        let pause_us = 0;
        for workspace in 0..host.plan.workspaces {
            // The operators are the actors numbered after the clients.
            let operator = weald.clients.len() + workspace;
            host.act_in(operator, pause_us);
        }
        for client in &mut weald.clients {
            client.schedule(pause_us, host);
        }
        weald
    }

    /// Borrows the clients and their environment at the same time.
    fn split<'a>(&'a mut self, host: &'a mut Host) -> (&'a mut [Client], Environment<'a>) {
        let Self {
            clients,
            model,
            state,
            ..
        } = self;
        (clients, Environment { host, model, state })
    }

    /// Borrows the host, the model and the clients' shared state as an `Environment`.
    fn environment<'a>(&'a mut self, host: &'a mut Host) -> Environment<'a> {
        let (_, environment) = self.split(host);
        environment
    }

    /// Ends the run if the model has found a broken rule.
    fn report(&mut self, host: &mut Host) {
        if let Some(broken) = self.model.violation.clone().or_else(|| self.model.calls.broken()) {
            host.fail(broken.rule, broken.what);
        }
    }
}

impl Scenario for Weald {
    fn start(&mut self, host: &mut Host) -> Vec<Box<dyn Rules>> {
        if let Some(saboteur) = &mut self.state.saboteur {
            host.store
                .tamper(|disk| saboteur.restarts(disk, &mut self.state.sabotage));
        }
        if host.is_healed() && self.stage == Stage::Faulty {
            self.next_stage(host);
        }

        let directory = Arc::new(Directory::load(&host.store.caller(0)).expect("the directory is readable"));
        if host.plan.has_id_files {
            directory.set_id_files(host.id_files());
        }
        let challenges = Arc::new(Challenges::with_secret(host.rng.bytes()));
        self.state.directory = Some(directory.clone());

        let shard = |index| {
            let config = self.config.clone();
            let metrics = Arc::<Metrics>::default();
            self.state.metrics.push(metrics.clone());
            let rules = engine::Weald::new(index, config, directory.clone(), metrics, challenges.clone());
            Box::new(rules) as Box<dyn Rules>
        };
        (0..host.plan.shards).map(shard).collect()
    }

    fn act(&mut self, actor: usize, host: &mut Host) {
        let (clients, mut out) = self.split(host);
        let Some(client) = clients.get_mut(actor) else {
            // This actor is an operator, not a client. It repeats its request to create the workspace until the
            // workspace exists.
            let workspace = actor - clients.len();
            let workspace_exists = out.mint(workspace);
            if !workspace_exists {
                host.act_in(actor, MINT_RETRY_US);
            }
            return;
        };

        // This is the action that was scheduled, so `schedule` below may add the next one.
        client.acts_due = false;
        if out.host.is_healed() && !out.model.access[client.session.workspace].lists(&client.device()) {
            // The access set does not list the client. Once faults have stopped, admins start no new changes, so the
            // client stops retrying writes that the relay would refuse.
            client.session.give_up_writes();
            client.was_idle = true;
        } else {
            client.was_idle = client.act(&mut out);
        }

        let pause_us = match client.session.state {
            _ if client.was_idle => IDLE_US,
            client::State::Down => client
                .session
                .retry_at_us
                .saturating_sub(out.host.now_us())
                .clamp(DOWN_PAUSE_US_MIN, IDLE_US),
            _ => out.host.rng.skewed(BUSY_PAUSE_US_MIN, BUSY_PAUSE_US_MAX),
        };
        client.schedule(pause_us, out.host);
    }

    fn received(&mut self, client: usize, line: Line, message: Bytes, host: &mut Host) {
        let (clients, mut out) = self.split(host);
        if clients[client].session.line == Some(line) {
            clients[client].receive(&message, &mut out);
        }
    }

    fn disconnected(&mut self, client: usize, line: Line, host: &mut Host) {
        let (clients, mut out) = self.split(host);
        if clients[client].session.line == Some(line) {
            clients[client].lost(&mut out);
        }
    }

    fn workload_done(&mut self, host: &mut Host) -> bool {
        self.is_workload_done(host)
    }

    fn settled(&mut self, host: &mut Host) -> Result<(), Violation> {
        self.advance(host)
    }

    /// Allows six hours. A refusal can make a client wait an hour before it retries, and that can happen in several of
    /// the run's final stages.
    fn timeout_us(&self) -> u64 {
        6 * 3_600_000_000
    }

    fn crashed(&mut self, host: &mut Host) {
        self.environment(host).collect_metrics();
        self.model.restarts();
        self.state.directory = None;
        self.state.appends.clear();
        self.state.concerned.clear();
    }

    fn turn_began(&mut self, host: &mut Host) {
        self.model.wakes.observe_wall_clock(host.now().wall.as_ms());
    }

    fn turn_ended(&mut self, shard: usize, host: &mut Host) {
        let judged = self.model.wakes.turn_ends(shard);
        self.model.judge(judged);

        for client in self.state.woken.drain(..) {
            let session = &mut self.clients[client].session;
            if session.state == client::State::Down {
                session.retry_at_us = host.now_us();
            }
        }
    }

    fn engine_returned(&mut self, host: &mut Host) {
        self.environment(host).count_sessions();
    }

    fn event_ended(&mut self, host: &mut Host) {
        self.report(host);
    }

    fn pinged(&mut self, line: Line, host: &mut Host) {
        let (workspace, device) = self.environment(host).device_on(line);
        self.model
            .wakes
            .pinged(workspace, &device, host.now().mono.as_ms());
    }

    fn ponged(&mut self, line: Line, host: &mut Host) {
        let (workspace, device) = self.environment(host).device_on(line);
        self.model
            .wakes
            .ponged(workspace, &device, line, host.now().mono.as_ms());
    }

    fn authenticated(&mut self, line: Line, host: &mut Host) {
        let out = self.environment(host);
        let (workspace, device) = out.device_on(line);
        let sessions = out.sessions();

        self.model.calls.admitted(line, sessions);
        let shard = host.net.conns[line].shard;
        self.model
            .wakes
            .connects(shard, workspace, &device, line, host.now_us());
    }

    fn closes(&mut self, line: Line, how: CloseHow, _: Option<u16>, host: &mut Host) -> bool {
        let mut out = self.environment(host);
        out.ended(line);
        out.count_sessions();

        let closes = self
            .state
            .saboteur
            .as_mut()
            .is_none_or(|saboteur| saboteur.closes(line, how));
        if closes && how == CloseHow::Evict {
            self.model.calls.clears(line);
        }
        closes
    }

    fn reports_end(&mut self, line: Line) -> bool {
        self.state
            .saboteur
            .as_mut()
            .is_none_or(|saboteur| saboteur.reports_end(line))
    }

    fn forgotten(&mut self, line: Line, host: &mut Host) {
        self.environment(host).ended(line);
    }

    fn inbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Option<Bytes> {
        let shard = host.net.conns[line].shard;
        let now = host.now();
        let mut out = self.environment(host);
        out.taken(line, &message);
        self.is_handling_call_frame = out.call_begins(shard, line, now, &message);
        Some(match &mut self.state.saboteur {
            Some(saboteur) => saboteur.rewrites(line, message),
            None => message,
        })
    }

    fn handled(&mut self, shard: usize, host: &mut Host) {
        if self.is_handling_call_frame {
            self.environment(host).call_ends(shard);
        }
    }

    fn queue(&mut self, line: Line, out: Outbound, host: &mut Host) -> bool {
        self.environment(host).send(line, out)
    }

    fn queue_media(&mut self, line: Line, message: &Bytes, host: &mut Host) {
        self.environment(host).send_media(line, message);
    }

    fn flushes(&mut self, line: Line, host: &mut Host) {
        self.environment(host).expire_media(line);
    }

    fn progress(&mut self, line: Line, mono_ms: u64, progress: Progress<'_>) {
        match progress {
            Progress::Started(message) => self.model.calls.starts(line, mono_ms, message),
            Progress::Finished => self.model.calls.finishes(line),
        }
    }

    fn wakes(&mut self, shard: usize, wakes: Vec<Wake>, host: &mut Host) {
        self.environment(host).wake(shard, wakes);
    }

    fn code_matches(&mut self, check: &CodeCheck) -> bool {
        codes::matches(check)
    }

    fn request(&mut self, call: Call, request: &mut Request, host: &mut Host) -> Option<Answer> {
        self.environment(host).asked(call, request);
        self.state.saboteur.as_mut()?.requests(request)
    }

    fn answer(&mut self, call: Call, answer: &mut Answer, host: &mut Host) {
        self.environment(host).answered(call, answer);
    }
}
