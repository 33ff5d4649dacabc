//! The event loop of a run: faults, crashes, and what clients read.

use super::agenda::Scheduled;
use super::host::{Host, Mailbox, Queued};
use super::net::{Input, Output, Phase};
use super::{Line, Scenario, Summary};
use crate::plan::Fault;
use drover_engine::core::Answer;
use drover_engine::{Protocol, Shard};
use std::collections::BTreeMap;
use std::mem;

/// Faults stop after this many events, even if they have kept the workload from finishing.
const FAULTY_EVENTS_MAX: u64 = 100_000;
/// The limit on the events of a whole run. If the scenario has not settled by then, the run fails.
const EVENTS_MAX: u64 = 3_000_000;
/// How often the scenario is asked whether it has settled.
const POLL_US: u64 = 1_000_000;
/// The longest that the relay takes to learn of a cut connection. That can be after its idle timeout has closed it.
const CUT_UNNOTICED_US_MAX: u64 = 400_000_000;
const CUT_UNNOTICED_US_MIN: u64 = 10;
/// The longest that a deaf client leaves its socket unread.
const DEAF_US_MAX: u64 = 60_000_000;
const DEAF_US_MIN: u64 = 1_000;
/// The longest that the process stays down after a crash.
const DOWNTIME_US_MAX: u64 = 5_000_000;
const DOWNTIME_US_MIN: u64 = 1_000;
/// The bounds of the delay after which the reset of a migrating connection is tried again.
const RESET_RETRY_US_MIN: u64 = 1_000;
const RESET_RETRY_US_MAX: u64 = 100_000;

pub(super) struct World {
    pub(super) scenario: Box<dyn Scenario>,
    pub(super) host: Host,
    /// The engine's shards. The list is empty while the process is down.
    pub(super) shards: Vec<Shard>,
    pub(super) protocol: Protocol,
}

/// Runs a scenario under faults, and then without them until it has settled.
pub(super) fn run(scenario: Box<dyn Scenario>, host: Host) -> Summary {
    let mut world = World {
        scenario,
        host,
        shards: Vec::new(),
        protocol: Protocol::default(),
    };
    world.start();

    while world.host.events < FAULTY_EVENTS_MAX
        && world.step()
        && !world.scenario.workload_done(&mut world.host)
    {
        world.inject_faults();
    }
    if world.host.violation.is_none() {
        world.heal();
    }

    let Host {
        events,
        coverage,
        trace,
        violation,
        ..
    } = world.host;
    Summary {
        happened: events,
        coverage,
        hash: trace.hash(),
        violation,
        lines: trace.into_lines(),
    }
}

impl World {
    /// Stops the faults, restarts the process, and runs until the scenario settles or its time is up.
    fn heal(&mut self) {
        self.host.is_healed = true;
        self.host.clock.heal();
        self.host
            .note("faults stop after event", self.host.events as usize, &[]);
        for conn in &mut self.host.net.conns {
            conn.reading = true;
        }

        // After a crash, the scenario can settle only on what the store has made durable.
        self.crash();
        self.start();

        let deadline_us = self.host.agenda.now_us() + self.scenario.timeout_us();
        loop {
            let poll_us = self.host.agenda.now_us() + POLL_US;
            let mut is_running = true;
            while is_running && self.host.agenda.now_us() < poll_us {
                is_running = self.step() && self.host.events < EVENTS_MAX;
            }

            match self.scenario.settled(&mut self.host) {
                Ok(()) => return,
                Err(_) if is_running && poll_us < deadline_us => {}
                Err(missing) => {
                    self.host.fail(missing.rule, missing.what);
                    return;
                }
            }
        }
    }

    /// Gives the faults of clocks, sockets and the process their chance to strike between two events.
    fn inject_faults(&mut self) {
        let host = &mut self.host;
        if host.strikes(Fault::Clock) {
            let what = host.clock.fault(&mut host.faults);
            // This entry of the trace has no number and no message to show.
            host.note(&what, 0, &[]);
            for shard in 0..self.shards.len() {
                host.wake(shard);
            }
        }

        for fault in [Fault::Cut, Fault::Deaf] {
            let candidate_connections = if host.strikes(fault) {
                host.held_by_clients()
            } else {
                Vec::new()
            };
            let Some(&line) = host.faults.pick(&candidate_connections) else {
                continue;
            };
            if fault == Fault::Cut {
                host.sever(line);
                host.after(
                    CUT_UNNOTICED_US_MIN,
                    CUT_UNNOTICED_US_MAX,
                    Scheduled::RelaySeesReset(line),
                );
            } else {
                host.net.conns[line].reading = false;
                host.after(DEAF_US_MIN, DEAF_US_MAX, Scheduled::ClientResumes(line));
            }
        }

        let is_relay_up = !self.shards.is_empty();
        if is_relay_up && host.strikes(Fault::Crash) {
            host.after(DOWNTIME_US_MIN, DOWNTIME_US_MAX, Scheduled::Starts);
            self.crash();
        }
    }

    fn start(&mut self) {
        self.host.clock.restart();
        self.host
            .mailboxes
            .resize_with(self.host.plan.shards, Mailbox::new);

        for (index, rules) in self.scenario.start(&mut self.host).into_iter().enumerate() {
            self.protocol = rules.protocol();
            self.shards.push(Shard::default());
            self.shards[index].add(rules);
            self.host.wake(index);
        }
    }

    fn crash(&mut self) {
        let host = &mut self.host;
        host.note("crash of process", host.process as usize, &[]);
        host.process += 1;

        self.shards.clear();
        host.mailboxes.clear();
        host.turns.clear();
        host.syncing.clear();

        host.store.crash(|waiting| host.faults.below(waiting + 1));
        host.id_disk.crash(&mut host.faults);
        for line in host.held_by_clients() {
            host.sever(line);
        }
        host.net.restart();
        self.scenario.crashed(host);
    }

    /// Runs the next event. Returns whether there was one and it broke no rule.
    fn step(&mut self) -> bool {
        let Some(event) = self.host.agenda.next() else {
            return false;
        };
        self.host.events += 1;
        self.host.clock.now_us = self.host.agenda.now_us();
        self.dispatch(event);
        self.scenario.event_ended(&mut self.host);

        for line in crate::log::lines() {
            self.host.coverage.add("log lines", 1);
            if self.host.secrets.iter().any(|secret| line.contains(secret)) {
                self.host.fail("logs carry no client data", line);
            }
        }
        for complaint in self.host.store.violations() {
            self.host.fail("the store's rules are kept", complaint);
        }
        self.host.violation.is_none()
    }

    fn dispatch(&mut self, event: Scheduled) {
        let host = &mut self.host;
        let now_us = host.agenda.now_us();
        // Rescheduling a turn or action to an earlier time leaves its old event in the queue. So an event counts only
        // if its time is still the one recorded as due.
        let take_due =
            |due: &mut BTreeMap<usize, u64>, of| due.get(&of) == Some(&now_us) && due.remove(&of).is_some();
        match event {
            Scheduled::Turn { shard } if take_due(&mut host.turns, shard) => self.turn(shard),
            Scheduled::Acts(client) if take_due(&mut host.actions, client) => self.scenario.act(client, host),
            // Each crash raises `host.process`, so the work of a dead process never completes.
            Scheduled::Writes { shard, process } if process == host.process => host.end_writes(shard),
            Scheduled::Hashed {
                shard,
                request_id,
                matches,
                process,
            } if process == host.process => {
                host.queue(shard, Queued::Offloaded(request_id, matches));
            }
            Scheduled::IdJob {
                shard,
                request_id,
                task,
                process,
            } if process == host.process => host.run_id_job(shard, request_id, *task),
            Scheduled::IdJobDone {
                shard,
                request_id,
                output,
                process,
            } if process == host.process => {
                host.queue(shard, Queued::Stored(request_id, Answer::Ids(output)))
            }
            Scheduled::IdInspection(stream) => host.inspect_id_files(stream),
            Scheduled::IdErasure { inspected, process } if process == host.process => {
                host.erase_ids(&inspected)
            }
            Scheduled::ReadDone { read, failure } => {
                host.store.read(read, failure);
                for shard in 0..self.shards.len() {
                    host.wake(shard);
                }
            }
            // A client's input reaches the relay on the connection `line`.
            Scheduled::Arrives(line) => {
                if let Some(shard) = host.net.arrive(line) {
                    host.wake(shard);
                }
            }
            Scheduled::Reads(line) => {
                let unread = host.net.unread(line);
                let bytes_max = if host.faults.chance(0.2) {
                    host.faults.skewed(1, unread as u64) as usize
                } else {
                    unread
                };
                self.client_reads(line, bytes_max);
            }
            Scheduled::ClientResumes(line) => {
                host.net.conns[line].reading = true;
                host.schedule_read(line);
            }
            Scheduled::ClientSeesReset(line) => {
                self.client_reads(line, usize::MAX);
                let conn = &mut self.host.net.conns[line];
                // A client that has hung up, or has seen a reset before, is not told.
                let client_believed_open = mem::take(&mut conn.held);
                if client_believed_open {
                    self.scenario.disconnected(conn.client, line, &mut self.host);
                }
            }
            // A connection in transit belongs to no shard, so the reset is put off until it has arrived.
            Scheduled::RelaySeesReset(line) if matches!(host.net.conns[line].phase, Phase::InTransit) => {
                host.after(RESET_RETRY_US_MIN, RESET_RETRY_US_MAX, event)
            }
            Scheduled::RelaySeesReset(line) => host.reset(line),
            Scheduled::Starts if self.shards.is_empty() => self.start(),
            _ => {}
        }
    }

    /// Lets a client read up to `bytes_max` bytes, and hands it the messages that are then complete.
    fn client_reads(&mut self, line: Line, bytes_max: usize) {
        let host = &mut self.host;
        for output in host.net.read(line, bytes_max) {
            match output {
                _ if !host.net.conns[line].held => return,
                Output::Message(message) => {
                    host.note("received on connection", line, &message);
                    self.scenario
                        .received(host.net.conns[line].client, line, message, host);
                }
                Output::Ping => host.write(line, Input::Activity),
                Output::Close => {}
            }
        }

        host.schedule_read(line);
        // The read has made room in the socket for what waits in the outbox.
        if host.net.is_backed_up(line) && !host.net.conns[line].is_gone() {
            host.net.mark_dirty(line);
            host.wake(host.net.conns[line].shard);
        }
    }
}
