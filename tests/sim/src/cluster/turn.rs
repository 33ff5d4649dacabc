//! Runs a simulated process for one step: a turn of each shard, in the order that the real transport uses, and then the
//! async tasks of its store and membership.

use super::World;
use super::io::{At, Delivery, Io};
use super::links::{ShardEffects, conn_id};
use super::process::{Input, Output, PendingSurvey};
use crate::harness::Line;
use drover_backends::scylla::NodeState;
use drover_engine::core::effects::ConnectionEffects as _;
use drover_engine::core::{Caller, CloseHow, CloseReason, Placement};
use drover_engine::{Cause, Event, Flow, Now, Shard};
use drover_storage::cluster::Survey;
use std::cell::Cell;
use std::mem;
use std::rc::Rc;

/// An idle process runs this often, so its timers fire up to this much late.
const TICK_MS: u64 = 50;

impl World {
    pub(super) fn run_process(&mut self, process: usize) {
        let io = &mut self.io;
        let now = io.now(process);
        let state = &mut io.processes[process];
        // Rescheduling a process to an earlier time leaves its old `Event::Run` in the queue. Ignore such an event, and
        // those of a dead process.
        if state.runtime.is_none() || state.due_ms != io.now_ms {
            return;
        }
        state.due_ms = u64::MAX;
        if io.now_ms < state.paused_until_ms {
            // This postpones the run to the end of the pause.
            io.wake_soon(process);
            return;
        }
        io.wake(process, TICK_MS);

        // Give the process's tasks the current time, and the nodes that the process has links to.
        io.processes[process].observe(now, io.reachable(process));
        for (&at, shard) in self.engines.range_mut((process, 0)..(process + 1, 0)) {
            // A shard that a fault has made hang misses its turn.
            if io.is_turning(at) {
                Turn {
                    shard,
                    now,
                    fx: ShardEffects { io, at },
                }
                .run();
            }
        }

        io.processes[process].run_tasks(now.mono.as_ms());
        while let Some(output) = self.io.processes[process].next_output() {
            self.carry_out(process, output);
        }
        if self.io.processes[process].state() == Some(NodeState::Left) {
            self.io.kill(process);
        }
    }

    fn carry_out(&mut self, process: usize, output: Output) {
        let io = &mut self.io;
        let post_to_all = |io: &mut Io, input: &dyn Fn() -> Input| {
            for shard in 0..io.plan.shards {
                io.post((process, shard), input());
            }
        };

        match output {
            Output::Request(request, reply) => io.submit(process, request, reply),
            Output::Opened(store, node) => {
                io.processes[process].store = Some((store, node));
                self.start_shards(process);
            }
            Output::Publish(view, settled) => {
                io.partitions.view_changed(io.now_ms);

                // Each shard holds the callback until it has stopped using the slots that the view takes away, and the
                // last one calls it.
                let settled = Rc::new(settled);
                post_to_all(io, &|| Input::View(view.clone(), settled.clone()));
                // The simulated links follow the view too: those to former members are closed.
                io.follow(process, view);
            }
            Output::Renew(until_ms) => post_to_all(io, &|| Input::Renew(until_ms)),
            // A hanging shard should leave the survey unanswered, which stops the node's heartbeats. This saboteur
            // answers anyway, so that the node keeps its lease.
            Output::Survey(done)
                if io.server.saboteur.is("beat-while-hung") && !io.are_all_turning(process) =>
            {
                done(Survey::default());
            }
            Output::Survey(done) => {
                let connections = io
                    .open
                    .iter()
                    .filter(|line| io.conns[**line].accepted.0 == process)
                    .count() as u64;
                // The shards add their own busy slots to those that the trial `join_a_crowd` makes up.
                let so_far = Cell::new(Survey {
                    connections,
                    busy: io.crowded_slots(),
                });
                // The last shard to answer calls `done`.
                let survey = Rc::new(PendingSurvey { so_far, done });
                post_to_all(io, &|| Input::Survey(survey.clone()));
            }
            // No simulated client makes voice calls, so only `join_a_crowd` reports slots that have one.
            Output::Calls(done) => done(io.reported_calls()),
            Output::Stored(shard, request_id, answer) => {
                io.check_answer((process, shard), request_id, &answer);
                io.post((process, shard), Input::Stored(request_id, answer));
            }
            Output::Exited(reason) => {
                io.note(process, || format!("process {process} exits: {reason}"));
                io.kill(process);
            }
        }
    }

    fn start_shards(&mut self, process: usize) {
        let io = &mut self.io;
        self.engines.retain(|at, _| io.processes[at.0].runtime.is_some());

        let mut shards = Vec::from_iter((0..io.plan.shards).map(|_| Shard::default()));
        for workload in &self.workloads {
            for (shard, rules) in shards.iter_mut().zip(workload.rules(io)) {
                shard.add(rules);
            }
        }

        for (index, mut shard) in shards.into_iter().enumerate() {
            let at = (process, index);
            let now = io.now(process);
            Turn {
                shard: &mut shard,
                now,
                fx: ShardEffects { io, at },
            }
            .place();
            self.engines.insert(at, shard);
        }
    }
}

impl Io {
    pub(super) fn are_all_turning(&self, process: usize) -> bool {
        (0..self.plan.shards).all(|shard| self.is_turning((process, shard)))
    }

    fn lines(&self, is_chosen: impl Fn(&super::io::Conn) -> bool) -> Vec<Line> {
        Vec::from_iter(
            self.open
                .iter()
                .copied()
                .filter(|line| is_chosen(&self.conns[*line])),
        )
    }
}

struct Turn<'a> {
    shard: &'a mut Shard,
    now: Now,
    fx: ShardEffects<'a>,
}

impl Turn<'_> {
    fn run(&mut self) {
        let at: At = self.fx.at;
        self.check_lease();
        for input in mem::take(&mut self.fx.io.shard(at).mailbox) {
            self.handle(input);
        }

        let has_input = |conn: &super::io::Conn| conn.has_left || !conn.unread.is_empty();
        for line in self
            .fx
            .io
            .lines(|conn| conn.holder == Some(at) && has_input(conn))
        {
            self.read(line);
        }

        if self.shard.next_wake().is_some_and(|at| at <= self.now.mono) {
            self.shard.handle(self.now, Event::Tick, &mut self.fx);
        }
        if self.shard.is_answering() {
            self.shard.handle(self.now, Event::Answer, &mut self.fx);
        }
        self.shard.end_of_turn(self.now, &mut self.fx);

        let io = &mut *self.fx.io;
        io.route(at);
        // Once this shard has stopped using the slots that it lost, it lets go of the views' callbacks. Each shard has
        // a reference, so `Rc::into_inner` succeeds only for the last one, which reports to the membership.
        if !io.shard(at).unsettled.is_empty() && self.shard.is_settled() {
            for settled in io.shard(at).unsettled.drain(..).filter_map(Rc::into_inner) {
                settled();
            }
        }

        // A long computation, such as the answer to a RECON, takes one step in each turn. Otherwise the process runs
        // again at the engine's next timer, or at the tick that even an idle process gets.
        let (process, _) = at;
        if self.shard.is_answering() {
            io.wake_soon(process);
        } else if let Some(at) = self.shard.next_wake() {
            io.wake(process, at.ms_since(self.now.mono).min(TICK_MS));
        }
    }

    /// Tells the engine the shard's current view of the cluster, and whether the node's lease has lapsed.
    fn place(&mut self) {
        let state = self.fx.io.shard(self.fx.at);
        let placement = Placement::new(state.view.clone(), state.is_lapsed);
        self.shard.placed(self.now, &placement, &mut self.fx);
    }

    fn check_lease(&mut self) {
        let state = self.fx.io.shard(self.fx.at);
        let is_lapsed = self.now.mono.as_ms() >= state.lease_until_ms;
        if mem::replace(&mut state.is_lapsed, is_lapsed) != is_lapsed {
            self.fx.io.coverage.add("lapses", is_lapsed.into());
            self.place();
        }
    }

    fn handle(&mut self, input: Input) {
        let shard = &mut *self.shard;
        let now = self.now;
        let at = self.fx.at;
        let (process, _) = at;
        let fx = &mut self.fx;

        match input {
            Input::View(view, on_settled) => {
                let has_clients = view.has_clients;
                let state = fx.io.shard(at);
                state.view = view;
                // The callback waits here until this shard has stopped using the slots that the view takes away.
                state.unsettled.push(on_settled);
                self.place();

                // A node that no longer takes clients sends away those that it has accepted. For a forwarded
                // connection, the forwarding is ended first. A session without a holder is on its way to this shard.
                for line in self.fx.io.lines(|conn| !has_clients && conn.accepted == at) {
                    let conn = &self.fx.io.conns[line];
                    match (conn.is_forwarded, conn.holder) {
                        (true, _) => self.fx.io.close_for_retry(line),
                        (false, Some(_)) => self.send_away(line),
                        (false, None) => {}
                    }
                }
            }
            Input::Renew(until_ms) => {
                fx.io.shard(at).lease_until_ms = until_ms;
                self.check_lease();
            }
            Input::Survey(survey) => {
                let mut all = survey.so_far.get();
                all.busy.extend(shard.busy_slots().iter());
                survey.so_far.set(all);
                // Each shard that has yet to answer holds a reference, so only the last one reports.
                if let Some(PendingSurvey { done, .. }) = Rc::into_inner(survey) {
                    done(all);
                }
            }
            Input::Opened(line, _) if !fx.io.shard(at).view.has_clients => {
                fx.io.open.remove(&line);
                fx.io.deliver(line, Delivery::End);
            }
            Input::Opened(line, opening) => {
                fx.io.conns[line].holder = Some(at);
                shard.open(now, conn_id(line), fx.io.conns[line].protocol, opening, fx);
            }
            Input::Arrived(line, session) => {
                fx.io.conns[line].holder = Some(at);
                shard.handle(
                    now,
                    Event::Arrived {
                        conn: conn_id(line),
                        session,
                    },
                    fx,
                );
            }
            // Ignore a forwarded session if the link that carried it has ended in the meantime, which clears `owner`,
            // the process that it was forwarded to.
            Input::Joined(line, ..) if fx.io.conns[line].owner != Some(process) => {}
            Input::Joined(line, to, _) if !fx.io.serves(at, to) => {
                // This node does not serve the slot, so the node that forwarded the session rereads the cluster map.
                let (forwarder, _) = fx.io.conns[line].accepted;
                fx.io.refresh(forwarder);
                fx.io.close_for_retry(line);
            }
            Input::Joined(line, _, session) => {
                fx.io.conns[line].holder = Some(at);
                fx.io.coverage.add("forwarded connections", 1);
                shard.joined(now, conn_id(line), fx.io.conns[line].protocol, session, fx);
            }
            Input::Orphaned(line) => self.send_away(line),
            Input::Written(line) if fx.io.conns[line].holder == Some(at) => {
                shard.written(now, conn_id(line), fx)
            }
            Input::Written(_) => {}
            Input::RpcReceived(_, Caller(call), to, _) if !fx.io.serves(at, to) => fx.io.refuse_call(call),
            Input::RpcReceived(protocol, caller, _, request) => {
                shard.on_rpc(now, protocol, caller, request, fx)
            }
            Input::Replied(request_id, reply) => shard.on_rpc_reply(now, request_id, reply, fx),
            Input::Stored(request_id, answer) => shard.stored(now, request_id, answer, fx),
            Input::Event(event) => shard.handle(now, event, fx),
        }
    }

    /// Has the protocol tell the client to try again, and closes the connection.
    fn send_away(&mut self, line: Line) {
        if self.fx.io.open.contains(&line) {
            self.fx.io.conns[line].holder = Some(self.fx.at);
            self.shard.stranded(self.now, conn_id(line), &mut self.fx);
            self.fx.close(
                conn_id(line),
                CloseHow::Restart,
                CloseReason::Shutdown,
                Cause::OwnerUnreachable,
            );
        }
    }

    fn read(&mut self, line: Line) {
        let accepted = self.fx.io.conns[line].accepted;
        if !self.fx.io.is_turning(accepted) {
            return;
        }
        loop {
            let conn = &mut self.fx.io.conns[line];
            let is_readable = conn.holder == Some(self.fx.at) && !conn.is_paused;
            let Some(message) = conn.unread.pop_front_if(|_| is_readable) else {
                break;
            };
            let flow = self.shard.message(self.now, conn_id(line), message, &mut self.fx);
            // Like the real transport, ignore `Flow::Pause` if this message has made the connection migrate to another
            // shard.
            let conn = &mut self.fx.io.conns[line];
            conn.is_paused |= flow == Flow::Pause && conn.accepted == accepted;
        }

        if self.fx.io.conns[line].has_left {
            self.fx.close(
                conn_id(line),
                CloseHow::Evict,
                CloseReason::Client,
                Cause::ClientLeft,
            );
        }
    }
}
