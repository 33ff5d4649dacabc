//! The protocol-neutral simulator: real shards between a simulated network, clock and store, with every fault of the
//! [`Plan`]. A protocol adds a [`Scenario`] (clients, model, saboteurs) and its [`Simulation`].
//!
//! A run has two phases. Faults strike until the workload is done, or for a fixed number of events. Then they stop, the
//! relay process crashes once more, and the scenario must *settle*: reach a state in which nothing that its model
//! expects is missing.

mod agenda;
mod clock;
mod disk;
mod effects;
mod host;
mod id_disk;
mod id_eraser;
mod net;
pub mod report;
mod turn;
mod world;

pub use clock::EPOCH_MS;
pub use host::Host;
pub use net::{Line, Progress, messages};
pub use report::{Summary, Violation};

use crate::plan::{Plan, Seed};
use crate::trace::Text;
use bytes::Bytes;
use drover_engine::Rules;
use drover_engine::core::effects::SlowCheck;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::wake::Wake;
use drover_engine::core::{Answer, CloseHow, Request, RequestId};
use drover_engine::weald::code::CodeCheck;
use drover_wire::ws;
use report::Totals;
use std::any::Any;
use std::ops::Range;

/// Identifies a store request: the shard that made it, and its request id there.
pub type Call = (usize, RequestId);

/// One protocol's simulation.
#[derive(Clone, Copy)]
pub struct Simulation {
    /// The simulation's name on the command line.
    pub name: &'static str,
    /// The names of the saboteurs, the deliberate faults that the model must detect. The scenario passes them to
    /// [`Host::sabotaged`].
    pub saboteurs: &'static [&'static str],
    /// Creates the scenario from the run's plan and random numbers, and schedules each client's first action.
    pub new: fn(&mut Host) -> Box<dyn Scenario>,
}

impl Simulation {
    /// Runs one seed.
    pub fn run(&self, seed: &Seed, saboteur: Option<&str>, text: Text) -> Summary {
        report::guarded(|| {
            let mut host = Host::new(Plan::draw(seed), saboteur, text);
            let scenario = (self.new)(&mut host);
            world::run(scenario, host)
        })
    }

    /// Runs seeds on all cores, up to the first that fails.
    pub fn run_all(&self, seeds: Range<u64>, saboteur: Option<&str>) -> Totals {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        report::run_all(seeds, threads, &Seed::default(), &|seed, text| {
            self.run(seed, saboteur, text)
        })
    }

    /// Asserts that the first seeds break no rule, and together reach all `situations`. The long runs try `seeds_max`
    /// seeds. The default run tries a quarter of them, and more only while a situation is missing.
    #[cfg(test)]
    pub(crate) fn assert_reaches(&self, situations: &[&str], seeds_max: usize) {
        let seeds_min = drover_test_features::runs::run_length(seeds_max);
        let mut missing = situations.to_vec();
        for number in 0..seeds_max {
            if number >= seeds_min && missing.is_empty() {
                break;
            }
            let summary = self.run(&Seed::new(number as u64), None, Text::Dropped);
            assert_eq!(summary.violation, None, "seed {number}");
            missing.retain(|what| summary.coverage.of(what) == 0);
        }
        assert!(missing.is_empty(), "never reached: {missing:?}");
    }
}

/// One protocol's simulated clients, and the model that checks the relay's behaviour.
///
/// The methods with default bodies are hooks. The harness calls them when something enters or leaves the engine, so
/// that the model can observe it and a saboteur (a deliberate fault) can change it.
#[expect(unused_variables)]
pub trait Scenario {
    /// Called each time the simulated relay process starts. Returns the protocol's engine, its `Rules`, for each shard.
    fn start(&mut self, host: &mut Host) -> Vec<Box<dyn Rules>>;

    /// Lets a client act, at the time that [`Host::act_in`] set.
    fn act(&mut self, client: usize, host: &mut Host);

    /// Called when `client` has read a whole message from the connection `line`.
    fn received(&mut self, client: usize, line: Line, message: Bytes, host: &mut Host);

    /// A client learns that its connection has ended. Not called after [`Host::hang_up`].
    fn disconnected(&mut self, client: usize, line: Line, host: &mut Host);

    /// Whether the clients have finished their workload, which ends the phase of faults. That phase also ends after a
    /// fixed number of events.
    fn workload_done(&mut self, host: &mut Host) -> bool;

    /// Polled once faults have stopped; the run ends with the first `Ok`.
    ///
    /// # Errors
    /// Says what the model still waits for. If that lasts longer than [`Scenario::timeout_us`], the run fails with this
    /// error.
    fn settled(&mut self, host: &mut Host) -> Result<(), Violation>;

    /// The simulated time after the faults stop within which `settled` must return `Ok`.
    fn timeout_us(&self) -> u64 {
        3_600_000_000
    }

    /// Called when the simulated relay process has crashed.
    fn crashed(&mut self, host: &mut Host) {}

    /// A shard begins a turn.
    fn turn_began(&mut self, host: &mut Host) {}

    /// Called when a shard has ended its turn and submitted that turn's writes to the store. Its connections' outboxes
    /// are written to their sockets next.
    fn turn_ended(&mut self, shard: usize, host: &mut Host) {}

    /// Called when the engine has returned control to the harness, before it is told the results of its effects.
    fn engine_returned(&mut self, host: &mut Host) {}

    /// Called after each event of the simulation, once everything that the event caused directly has been handled.
    fn event_ended(&mut self, host: &mut Host) {}

    /// The engine pings a connection.
    fn pinged(&mut self, line: Line, host: &mut Host) {}

    /// The engine is about to be handed a connection's pong.
    fn ponged(&mut self, line: Line, host: &mut Host) {}

    /// The engine has admitted a connection.
    fn authenticated(&mut self, line: Line, host: &mut Host) {}

    /// Called when the engine closes a connection. A saboteur can return `false` to keep the connection open.
    fn closes(&mut self, line: Line, how: CloseHow, code: Option<u16>, host: &mut Host) -> bool {
        true
    }

    /// Called when a connection has ended. A saboteur can return `false` to hide that from the engine.
    fn reports_end(&mut self, line: Line) -> bool {
        true
    }

    /// Called when the id of a connection that ended has been freed for reuse.
    fn forgotten(&mut self, line: Line, host: &mut Host) {}

    /// Intercepts a message on its way into the engine. Returns what the engine gets, or `None` to drop it.
    fn inbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Option<Bytes> {
        Some(message)
    }

    /// The engine has handled the last inbound message.
    fn handled(&mut self, shard: usize, host: &mut Host) {}

    /// Intercepts a message that the engine queues. Returns the messages to queue in its place.
    fn outbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Vec<Bytes> {
        vec![message]
    }

    /// Queues the engine's messages; returns whether they fit. The default passes each through [`Scenario::outbound`].
    fn queue(&mut self, line: Line, mut out: Outbound, host: &mut Host) -> bool {
        let capacity = host.net.conns[line].outbox.capacity();
        if out.messages as usize > capacity.messages || out.cost as usize > capacity.cost {
            return false;
        }

        let mut bytes = Vec::with_capacity(out.bytes.len());
        for message in messages(&out.bytes) {
            for message in self.outbound(line, out.bytes.slice_ref(message), host) {
                ws::binary_head(message.len(), &mut bytes);
                bytes.extend_from_slice(&message);
            }
        }

        out.bytes = bytes.into();
        out.bytes.is_empty() || host.net.push(line, out)
    }

    /// Queues a message in the media queue of a connection's outbox. The default fails the run, since only a protocol
    /// with calls may send media.
    fn queue_media(&mut self, line: Line, message: &Bytes, host: &mut Host) {
        host.fail("only a protocol with calls sends media", "");
    }

    /// A connection's outbox is about to be written.
    fn flushes(&mut self, line: Line, host: &mut Host) {}

    /// Called when the relay has written the first byte of a message to the connection's socket, and again after the
    /// last byte.
    fn progress(&mut self, line: Line, mono_ms: u64, progress: Progress<'_>) {}

    /// The engine asks for absent devices to be woken.
    fn wakes(&mut self, shard: usize, wakes: Vec<Wake>, host: &mut Host) {}

    /// Whether an invite code matches its hash.
    fn code_matches(&mut self, check: &CodeCheck) -> bool {
        false
    }

    /// Intercepts a request on its way to the store. An answer returned here goes to the engine at once. The store
    /// still gets the request, but its answer is dropped.
    fn request(&mut self, call: Call, request: &mut Request, host: &mut Host) -> Option<Answer> {
        None
    }

    /// Intercepts an answer of the store on its way into the engine, and may change it.
    fn answer(&mut self, call: Call, answer: &mut Answer, host: &mut Host) {}
}

/// The check of an invite's code that a shard has offloaded. No protocol has another kind.
pub(crate) fn code_check(check: Box<dyn SlowCheck>) -> CodeCheck {
    *(check as Box<dyn Any>).downcast().expect("the check of a code")
}
