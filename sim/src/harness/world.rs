//! The event loop of a run, and a shard's turn in the order that the transport uses.

use super::effects::ShardEffects;
use super::host::{Host, Queued};
use super::{Line, Scenario};
use crate::plan::Fault;
use crate::world::net::{Input, Output, Phase};
use crate::world::{Happening, Summary};
use drover_engine::{ConnId, Event, Flow, Now, Protocol, Shard};
use std::collections::BTreeMap;
use std::mem;

/// Faults stop after this many events, even if they have kept the workload from finishing.
const FAULTY_EVENTS_MAX: u64 = 100_000;
/// The simulated time and the events within which a scenario must then settle.
const SETTLE_US: u64 = 3_600_000_000;
const EVENTS_MAX: u64 = 3_000_000;
const POLL_US: u64 = 1_000_000;

struct World {
    scenario: Box<dyn Scenario>,
    host: Host,
    shards: Vec<Shard>,
    protocol: Protocol,
    events: u64,
}

pub(super) fn run(scenario: Box<dyn Scenario>, host: Host) -> Summary {
    let mut world = World {
        scenario,
        host,
        shards: Vec::new(),
        protocol: Protocol::default(),
        events: 0,
    };
    world.start();
    while world.events < FAULTY_EVENTS_MAX && world.step() && !world.scenario.workload_done(&mut world.host) {
        world.inject_faults();
    }
    if world.host.violation.is_none() {
        world.heal();
    }
    let Host {
        coverage,
        trace,
        violation,
        ..
    } = world.host;
    Summary {
        happened: world.events,
        coverage,
        hash: trace.hash(),
        violation,
        lines: trace.into_lines(),
    }
}

impl World {
    fn heal(&mut self) {
        self.host.is_healed = true;
        self.host.clock.heal();
        self.crash();
        self.start();
        let deadline_us = self.host.agenda.now_us() + SETTLE_US;
        loop {
            let (poll_us, mut is_running) = (self.host.agenda.now_us() + POLL_US, true);
            while is_running && self.host.agenda.now_us() < poll_us {
                is_running = self.step() && self.events < EVENTS_MAX;
            }
            match self.scenario.settled(&mut self.host) {
                Ok(()) => return,
                Err(_) if is_running && poll_us < deadline_us => {}
                Err(missing) => return self.host.fail(missing.rule, missing.what),
            }
        }
    }

    fn inject_faults(&mut self) {
        let host = &mut self.host;
        if host.strikes(Fault::Clock) {
            let what = host.clock.fault(&mut host.faults);
            host.note(&what, 0, &[]);
            (0..self.shards.len()).for_each(|shard| host.wake(shard));
        }
        for fault in [Fault::Cut, Fault::Deaf] {
            let held = if host.strikes(fault) {
                host.held()
            } else {
                Vec::new()
            };
            let Some(&line) = host.faults.pick(&held) else {
                continue;
            };
            if fault == Fault::Cut {
                host.sever(line);
                host.after(10, 400_000_000, Happening::Notices(line));
            } else {
                host.net.conns[line].reading = false;
                host.after(1_000, 60_000_000, Happening::ReadsAgain(line));
            }
        }
        if !self.shards.is_empty() && host.strikes(Fault::Crash) {
            host.after(1_000, 5_000_000, Happening::Starts);
            self.crash();
        }
    }

    fn start(&mut self) {
        self.host.clock.restart();
        self.host
            .mailboxes
            .resize_with(self.host.plan.shards, std::sync::mpsc::channel);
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
        host.store.crash(|waiting| host.faults.below(waiting + 1));
        host.held().into_iter().for_each(|line| host.sever(line));
        host.net.restart();
        self.scenario.crashed(host);
    }

    /// Runs the next event; whether there was one and it broke no rule.
    fn step(&mut self) -> bool {
        let Some(event) = self.host.agenda.next() else {
            return false;
        };
        self.events += 1;
        self.host.clock.now_us = self.host.agenda.now_us();
        self.dispatch(event);
        for line in crate::log::lines() {
            if self.host.secrets.iter().any(|secret| line.contains(secret)) {
                self.host.fail("logs carry no client data", line);
            }
        }
        for complaint in self.host.store.complaints() {
            self.host.fail("the store's rules are kept", complaint);
        }
        self.host.violation.is_none()
    }

    fn dispatch(&mut self, event: Happening) {
        let host = &mut self.host;
        let now_us = host.agenda.now_us();
        // A turn or action that was moved forward leaves its old event behind.
        let take_due =
            |due: &mut BTreeMap<usize, u64>, of| due.get(&of) == Some(&now_us) && due.remove(&of).is_some();
        match event {
            Happening::Turn { shard, .. } if take_due(&mut host.turns, shard) => self.turn(shard),
            Happening::Acts(client) if take_due(&mut host.actions, client) => self.scenario.act(client, host),
            Happening::Writes { caller, process } if process == host.process => host.end_write(caller),
            Happening::ReadEnds { read, failure, .. } => {
                host.store.read(read, failure);
                (0..self.shards.len()).for_each(|shard| host.wake(shard));
            }
            Happening::Arrives(line) => host
                .net
                .arrive(line)
                .into_iter()
                .for_each(|shard| host.wake(shard)),
            Happening::Reads(line) => self.client_reads(line),
            Happening::ReadsAgain(line) => {
                host.net.conns[line].reading = true;
                host.schedule_read(line);
            }
            Happening::Hears(line) => {
                self.client_reads(line);
                let conn = &mut self.host.net.conns[line];
                if mem::take(&mut conn.held) {
                    self.scenario.disconnected(conn.client, line, &mut self.host);
                }
            }
            Happening::Notices(line) if matches!(host.net.conns[line].phase, Phase::Travelling) => {
                host.after(1_000, 100_000, event)
            }
            Happening::Notices(line) => {
                if matches!(
                    mem::replace(&mut host.net.conns[line].phase, Phase::Gone),
                    Phase::Open
                ) {
                    host.net.closed.push_back(line);
                    host.wake(host.net.conns[line].shard);
                    self.notify();
                }
            }
            Happening::Starts if self.shards.is_empty() => self.start(),
            _ => {}
        }
    }

    fn client_reads(&mut self, line: Line) {
        let host = &mut self.host;
        for output in host.net.read(line, usize::MAX) {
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
        if host.net.is_backed_up(line) {
            host.net.mark_dirty(line);
            host.wake(host.net.conns[line].shard);
        }
    }

    fn on_shard<R>(
        &mut self,
        shard: usize,
        call: impl FnOnce(&mut Shard, Now, &mut ShardEffects<'_>) -> R,
    ) -> R {
        let now = self.host.now();
        call(
            &mut self.shards[shard],
            now,
            &mut ShardEffects {
                shard,
                host: &mut self.host,
                scenario: &mut *self.scenario,
            },
        )
    }

    fn on_line<R>(
        &mut self,
        line: Line,
        call: impl FnOnce(&mut Shard, Now, ConnId, &mut ShardEffects<'_>) -> R,
    ) -> R {
        let (shard, conn) = (self.host.net.conns[line].shard, self.host.net.conns[line].id);
        self.on_shard(shard, |shard, now, fx| call(shard, now, conn, fx))
    }

    fn tell(&mut self, line: Line, event: impl FnOnce(ConnId) -> Event) {
        self.on_line(line, |shard, now, conn, fx| shard.handle(now, event(conn), fx));
    }

    fn turn(&mut self, shard: usize) {
        for event in self.host.mailboxes[shard].1.try_iter().collect::<Vec<_>>() {
            match event {
                Queued::Opened(line, _) if !self.host.net.conns[line].is_open() => {}
                Queued::Opened(line, opening) => {
                    let protocol = self.protocol;
                    self.on_line(line, |shard, now, conn, fx| {
                        shard.open(now, conn, protocol, opening, fx)
                    });
                }
                Queued::Arrived(line, session) => {
                    self.host.net.settle_on(line, shard);
                    self.host.net.mark_readable(line);
                    self.tell(line, |conn| Event::Arrived { conn, session });
                }
                Queued::Posted(mail) => {
                    self.on_shard(shard, |shard, now, fx| shard.handle(now, Event::Posted(mail), fx))
                }
                Queued::Stored(ticket, mut answer) => {
                    self.scenario.answer(&mut answer, &mut self.host);
                    self.on_shard(shard, |shard, now, fx| shard.stored(now, ticket, answer, fx));
                }
            }
            self.notify();
        }
        for line in mem::take(&mut self.host.net.readable[shard]) {
            if self.host.net.conns[line].shard == shard {
                self.read(line);
                self.notify();
            }
        }
        self.on_shard(shard, |shard, now, fx| {
            if shard.next_wake_ms().is_some_and(|at_ms| at_ms <= now.mono_ms) {
                shard.handle(now, Event::Tick, fx);
            }
            if shard.is_answering() {
                shard.handle(now, Event::Answer, fx);
            }
        });
        self.notify();
        self.on_shard(shard, |shard, now, fx| shard.end_of_turn(now, fx));
        for line in mem::take(&mut self.host.net.dirty[shard]) {
            if self.host.net.conns[line].shard == shard {
                self.host.net.conns[line].dirty = false;
                self.host.flush(line);
            }
        }
        if self.notify() || self.shards[shard].is_answering() {
            self.host.wake(shard);
        }
        if let Some(at_ms) = self.shards[shard].next_wake_ms() {
            self.host.wake_at(shard, self.host.clock.when_mono(at_ms) + 1);
        }
        self.scenario.turn_ended(shard, &mut self.host);
    }

    /// Hands some of a connection's messages to the engine.
    fn read(&mut self, line: Line) {
        for _ in 0..self.host.faults.skewed(1, 64) {
            let conn = &mut self.host.net.conns[line];
            if !conn.is_open() || conn.paused {
                return;
            }
            match conn.inbox.pop_front() {
                None => return,
                Some(Input::Activity) => self.tell(line, |conn| Event::Activity { conn }),
                Some(Input::End) => self.tell(line, |conn| Event::Left { conn }),
                Some(Input::Message(message)) => {
                    let Some(message) = self.scenario.inbound(line, message, &mut self.host) else {
                        continue;
                    };
                    let flow =
                        self.on_line(line, |shard, now, conn, fx| shard.message(now, conn, message, fx));
                    self.host.net.conns[line].paused = flow == Flow::Pause;
                }
            }
        }
        self.host.net.mark_readable(line);
        self.host.wake(self.host.net.conns[line].shard);
    }

    /// Tells the engine the results of its effects; whether there were any.
    fn notify(&mut self) -> bool {
        let mut told = false;
        loop {
            let Host { net, written, .. } = &mut self.host;
            written.retain(|line| net.conns[*line].is_open());
            net.roomy.retain(|line| net.conns[*line].is_open());
            if let Some(line) = written.pop_front() {
                self.on_line(line, |shard, now, conn, fx| shard.written(now, conn, fx));
            } else if let Some(line) = net.closed.pop_front() {
                self.tell(line, |conn| Event::Closed { conn });
                self.host.net.forget(line);
            } else if let Some(line) = net.resumed.pop_front() {
                self.read(line);
            } else if let Some(line) = net.roomy.pop_front() {
                self.tell(line, |conn| Event::Room { conn });
            } else {
                return told;
            }
            told = true;
        }
    }
}
