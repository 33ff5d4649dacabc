//! The protocol-neutral simulator: real shards between a simulated network, clock and store, with every fault of the
//! [`Plan`]. A protocol adds a [`Scenario`] (clients, model, saboteurs) and one line to [`SIMULATIONS`].
//!
//! A run has two phases. Faults strike until the workload is done. Then they stop, the process crashes once more, and
//! the scenario must settle.

mod effects;
mod host;
mod world;

pub use crate::model::Violation;
pub use crate::world::Line;
pub use host::Host;

use crate::report::{self, Totals};
use crate::world::Summary;
use crate::{Plan, Seed};
use bytes::Bytes;
use drover_engine::core::{Answer, Request, Rules};
use std::ops::Range;

/// The protocols that `drover-sim --protocol` knows.
#[rustfmt::skip]
pub const SIMULATIONS: &[Simulation] = &[
    crate::skald::SIMULATION,
    crate::trueseal::SIMULATION,
    crate::federation::SIMULATION,
];

/// One protocol's simulation.
#[derive(Clone, Copy)]
pub struct Simulation {
    /// Its name on the command line.
    pub name: &'static str,
    /// The names that its scenario passes to [`Host::sabotaged`].
    pub saboteurs: &'static [&'static str],
    /// Draws the scenario, and schedules each client's first action.
    pub new: fn(&mut Host) -> Box<dyn Scenario>,
}

impl Simulation {
    /// Runs one seed.
    pub fn run(&self, seed: &Seed, saboteur: Option<&str>, with_text: bool) -> Summary {
        report::guarded(|| {
            let mut host = Host::new(Plan::draw(seed), saboteur, with_text);
            world::run((self.new)(&mut host), host)
        })
    }

    /// Runs seeds in order, up to the first that fails.
    pub fn run_all(&self, seeds: Range<u64>, saboteur: Option<&str>) -> Totals {
        report::run_all_with(seeds, 1, &Seed::default(), &|seed, text| {
            self.run(seed, saboteur, text)
        })
    }
}

/// A protocol's clients and model. The last four methods sit on the engine's borders, where a model observes and a
/// saboteur interferes.
#[allow(unused_variables)]
pub trait Scenario {
    /// The process starts: the rules of each shard.
    fn start(&mut self, host: &mut Host) -> Vec<Box<dyn Rules>>;

    /// The time that [`Host::act_in`] set has come.
    fn act(&mut self, client: usize, host: &mut Host);

    /// A client reads a message.
    fn received(&mut self, client: usize, line: Line, message: Bytes, host: &mut Host);

    /// A client learns that its connection has ended. Not called after [`Host::hang_up`].
    fn disconnected(&mut self, client: usize, line: Line, host: &mut Host);

    /// Whether faults may stop. They also stop after a fixed number of events.
    fn workload_done(&mut self, host: &mut Host) -> bool;

    /// Polled once faults have stopped; the run ends with the first `Ok`.
    ///
    /// # Errors
    /// What is still missing. It becomes the run's failure after a simulated hour.
    fn settled(&mut self, host: &mut Host) -> Result<(), Violation>;

    /// The process has died.
    fn crashed(&mut self, host: &mut Host) {}

    /// A shard has finished a turn.
    fn turn_ended(&mut self, shard: usize, host: &mut Host) {}

    /// The engine closes a connection.
    fn closed(&mut self, line: Line, code: Option<u16>, host: &mut Host) {}

    /// A message on its way into the engine.
    fn inbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Option<Bytes> {
        Some(message)
    }

    /// A message that the engine queues.
    fn outbound(&mut self, line: Line, message: Bytes, host: &mut Host) -> Vec<Bytes> {
        vec![message]
    }

    /// A request on its way to the store. An answer returned here is given at once, in place of the store's.
    fn request(&mut self, request: &mut Request, host: &mut Host) -> Option<Answer> {
        None
    }

    /// An answer on its way into the engine.
    fn answer(&mut self, answer: &mut Answer, host: &mut Host) {}
}
