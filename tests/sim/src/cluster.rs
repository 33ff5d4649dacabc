//! Simulates a cluster: several nodes that run the real membership, CQL store and engine, over the [model of the
//! database](crate::database).
//!
//! One event loop owns the time, in milliseconds. Each process has a tokio runtime with a paused clock, which runs only
//! when that loop runs it, on the same thread. To kill a process is to drop its runtime, and to pause it is to skip it.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `io` | the events, and the clients' connections |
//! | `process` | a process's runtime and clocks, and what its store and membership ask of the outside |
//! | `turn` | a shard's turn |
//! | `links` | the shards' effects, with forwarding and RPCs between nodes |
//! | `server` | the way to the database: delays, lost requests, lost answers and outages |
//! | `nemesis` | the faults of processes, clocks and links |
//! | `progress` | the check that every realm is served again in time |
//! | `partitions` | one realm's partitions that are slow or fail, and the check that no other realm notices |
//! | `trials` | a lasting fault, nodes with other policies, and a node that joins a busy cluster |
//! | `sabotage` | deliberate faults that the checks must detect |
//! | `workload` | the clients of each protocol, and the checks of what they see |
//! | `deletions` | the check that a deleted record is never read again |

mod deletions;
mod io;
mod links;
mod nemesis;
mod partitions;
mod process;
mod progress;
mod sabotage;
mod server;
mod trials;
mod turn;
mod workload;

pub use sabotage::SABOTEURS;

use crate::harness::{Summary, report};
use crate::plan::{Plan, Seed};
use crate::trace::Text;
use drover_engine::Shard;
use io::{At, Client, Delivery, Event, Io, Phase};
use std::collections::BTreeMap;
use workload::Workload;

/// The cluster simulation's name on the command line.
pub const NAME: &str = "cluster";

/// How long faults strike.
const FAULTY_MS: u64 = 30_000;
/// The limit on each wait for the cluster to reach an expected state. It must allow for the last faults, which can
/// outlast the phase `Faulty` by up to four leases.
const PHASE_MS_MAX: u64 = 90_000;
const POLL_MS: u64 = 200;

/// Runs one seed.
pub fn run(seed: &Seed, saboteur: Option<&str>, text: Text) -> Summary {
    report::guarded(|| {
        let mut io = Io::new(Plan::draw(seed), saboteur, text);
        let mut world = World {
            workloads: workload::draw(&mut io),
            engines: BTreeMap::new(),
            io,
        };
        world.run();
        world.io.into_summary()
    })
}

struct World {
    io: Io,
    engines: BTreeMap<At, Shard>,
    workloads: Vec<Box<dyn Workload>>,
}

impl World {
    fn run(&mut self) {
        for (workload, clients) in self.workloads.iter().map(|it| it.clients()).enumerate() {
            for number in 0..clients {
                self.io.after(1, Event::Acts(self.io.clients.len()));
                self.io.clients.push(Client::new(workload, number));
            }
        }

        let machines = self.io.wall_offsets_ms.len();
        for machine in 0..machines {
            self.io.after(0, Event::Start(machine));
        }
        self.io.after(POLL_MS, Event::Check);
        self.await_workloads("a new cluster serves");

        self.io.enter(Phase::Faulty);
        self.io.after(0, Event::Strike);
        self.pass(FAULTY_MS);

        self.io.enter(Phase::Healed);
        self.await_workloads("everything is served again once the faults stop");
        self.run_trials();

        self.io.enter(Phase::Audit);
        // Each kill schedules the start of a new process on the same machine.
        for process in self.io.running() {
            self.io.kill(process);
        }
        self.await_workloads("a restarted cluster serves everything that was acknowledged");
    }

    /// Runs until every workload has seen all that it needs in the current phase. If that takes too long, the run fails
    /// with `rule`.
    fn await_workloads(&mut self, rule: &'static str) {
        self.wait(rule, |world| {
            world.workloads.iter().find_map(|it| it.missing(world.io.phase))
        });
    }

    /// Runs until `missing` reports nothing. If that takes too long, the run fails with `rule`.
    fn wait(&mut self, rule: &'static str, missing: impl Fn(&Self) -> Option<String>) {
        let deadline_ms = self.io.now_ms + PHASE_MS_MAX;
        while self.io.violation.is_none() {
            self.pass(POLL_MS);
            match missing(self) {
                None => return,
                Some(missing) if self.io.now_ms > deadline_ms => self.io.fail(rule, missing),
                Some(_) => {}
            }
        }
    }

    /// Lets `ms` of simulated time pass.
    fn pass(&mut self, ms: u64) {
        let end_ms = self.io.now_ms + ms;
        while let Some(event) = self.io.next_event(end_ms) {
            self.dispatch(event);
            for line in crate::log::lines() {
                self.io.note(0, || format!("log: {line}"));
            }
        }
    }

    fn dispatch(&mut self, event: Event) {
        let io = &mut self.io;
        match event {
            Event::Start(machine) => io.start(machine),
            Event::Run(process) => self.run_process(process),
            Event::Arrives(request) => io.serve(request),
            Event::Answered(process, reply, response) => {
                // This fails if the process has died or has given up the request.
                drop(reply.send(response));
                io.wake_soon(process);
            }
            Event::Delivered(line, Delivery::Message(message)) => {
                if let Some(client) = io.receive(line, &message) {
                    self.workloads[client.workload].received(client.number, message, io);
                }
            }
            // This marker is for the engine, which waits to hear that the messages before it have been written.
            Event::Delivered(line, Delivery::Written) => io.report_written(line),
            Event::Delivered(line, Delivery::End) => {
                io.write_failed(line);
                io.disconnect(line);
            }
            Event::Acts(client) => {
                let Client { workload, number, .. } = io.begin_action(client);
                self.workloads[workload].act(number, io);
            }
            Event::CallExpires(call) => io.abandon_call(call),
            // The peers of a dead or paused process time out their links to it.
            Event::Silence(process) => {
                for peer in 0..io.processes.len() {
                    io.sever(process, peer);
                }
            }
            Event::Check => {
                io.check_progress();
                io.check_writes();
                io.after(POLL_MS, Event::Check);
            }
            Event::Strike => io.strike(),
        }
    }
}
