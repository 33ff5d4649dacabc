//! One iteration of a shard's event loop, in the order that the real transport uses: read the mailbox, read the
//! sockets, fire the timers, advance long computations by a step, submit the writes to the store, then flush each
//! connection's outbox once.

use super::Line;
use super::effects::ShardEffects;
use super::host::Queued;
use super::net::{Input, Phase};
use super::world::World;
use crate::plan::Fault;
use drover_engine::{ConnId, Event, Flow, Now, Shard};
use std::mem;

impl World {
    pub(super) fn turn(&mut self, shard: usize) {
        self.host.note("turn of shard", shard, &[]);
        self.scenario.turn_began(&mut self.host);
        self.read_engine_message(shard);
        self.deliver_follow_ups();

        self.read_sockets(shard);

        let now = self.host.now().mono;
        if self.shards[shard].next_wake().is_some_and(|at| at <= now) {
            self.handle(shard, Event::Tick);
        }
        // A long computation, such as the answer to a RECON, takes one step in each turn.
        if self.shards[shard].is_answering() {
            self.handle(shard, Event::Answer);
        }

        self.on_shard(shard, |shard, now, fx| shard.end_of_turn(now, fx));
        self.scenario.turn_ended(shard, &mut self.host);
        self.deliver_follow_ups();

        for line in mem::take(&mut self.host.net.dirty[shard]) {
            let conn = &mut self.host.net.conns[line];
            if conn.shard == shard && mem::take(&mut conn.dirty) {
                self.on_shard(shard, |_, _, fx| fx.flush(line));
            }
        }

        // Events that follow the flush may make the engine queue more work, which takes another turn.
        let had_follow_ups = self.deliver_follow_ups();
        if had_follow_ups || self.shards[shard].is_answering() {
            self.host.wake(shard);
        }
        if let Some(at) = self.shards[shard].next_wake() {
            // The extra microsecond makes time advance even if the timer is due already.
            self.host
                .wake_at(shard, self.host.clock.when_mono(at.as_ms()) + 1);
        }
    }

    /// Reads the shard's readable connections, in a random order.
    fn read_sockets(&mut self, shard: usize) {
        let mut readable = mem::take(&mut self.host.net.readable[shard]);
        for at in (1..readable.len()).rev() {
            readable.swap(at, self.host.faults.below(at + 1));
        }

        for line in readable {
            // A connection may have migrated since it became readable.
            if self.host.net.conns[line].shard == shard {
                self.read(line);
            }
        }
    }

    /// Hands the engine the events that are in the shard's mailbox when its turn begins. If `Fault::Order` strikes, a
    /// random number of the newest events are put back for another turn.
    fn read_engine_message(&mut self, shard: usize) {
        let mut message: Vec<Queued> = self.host.mailboxes[shard].receiver.try_iter().collect();
        if message.len() > 1 && self.host.strikes(Fault::Order) {
            for later in message.split_off(1 + self.host.faults.below(message.len())) {
                self.host.queue(shard, later);
            }
        }

        for event in message {
            match event {
                Queued::Opened(line, _) if !self.host.net.conns[line].is_open() => {}
                Queued::Opened(line, opening) => {
                    let protocol = self.protocol;
                    self.host.net.mark_readable(line);
                    self.host.net.conns[line].paused = false;
                    self.on_line(line, |shard, now, conn, fx| {
                        shard.open(now, conn, protocol, opening, fx)
                    });
                }
                Queued::Arrived(line, session) => {
                    self.host.net.migrate_in(line, shard);
                    self.host.net.mark_readable(line);
                    self.notify_engine(line, |conn| Event::Arrived { conn, session });
                }
                Queued::Posted(message) => self.handle(shard, Event::Posted(message)),
                Queued::Offloaded(request_id, matches) => {
                    self.handle(shard, Event::Offloaded { request_id, matches })
                }
                Queued::Stored(request_id, mut answer) => {
                    // The scenario sees the answer first, and may change it.
                    self.scenario
                        .answer((shard, request_id), &mut answer, &mut self.host);
                    self.on_shard(shard, |shard, now, fx| shard.stored(now, request_id, answer, fx));
                }
            }
            self.deliver_follow_ups();
        }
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
                // Simulated clients send no pings, so all activity is a pong.
                Some(Input::Activity) => {
                    self.scenario.ponged(line, &mut self.host);
                    self.notify_engine(line, |conn| Event::Activity { conn });
                }
                Some(Input::End) => {
                    conn.paused = true;
                    self.notify_engine(line, |conn| Event::Left { conn });
                }
                Some(Input::Message(message)) => {
                    let shard = conn.shard;
                    self.host.note("read on connection", line, &message);
                    let Some(message) = self.scenario.inbound(line, message, &mut self.host) else {
                        // The scenario has dropped the message, so the engine has not run.
                        continue;
                    };
                    let flow =
                        self.on_line(line, |shard, now, conn, fx| shard.message(now, conn, message, fx));
                    self.host.net.conns[line].paused |= flow == Flow::Pause;
                    self.scenario.handled(shard, &mut self.host);
                }
            }
            self.deliver_follow_ups();
        }

        if !self.host.net.conns[line].inbox.is_empty() {
            self.host.net.mark_readable(line);
            self.host.wake(self.host.net.conns[line].shard);
        }
    }

    /// Delivers the events that follow from the engine's own effects, such as a closed connection or room in an outbox,
    /// until none is left. Returns whether there were any.
    fn deliver_follow_ups(&mut self) -> bool {
        let mut notified = false;
        loop {
            // Each pass follows a call of the engine, whose result the model may want to check.
            self.scenario.engine_returned(&mut self.host);
            let net = &mut self.host.net;
            // Only an open connection is reported as written or as having capacity. For `resumed`, `read` checks that.
            self.host.written.retain(|line| net.conns[*line].is_open());
            net.has_room.retain(|line| net.conns[*line].is_open());

            // This connection's outbox has become empty, and the engine had asked to be told of that.
            if let Some(line) = self.host.written.pop_front() {
                self.on_line(line, |shard, now, conn, fx| shard.written(now, conn, fx));
            } else if let Some(line) = net.closed.pop_front() {
                // Only a saboteur hides the end of a connection from the engine.
                if self.scenario.reports_end(line) {
                    self.notify_engine(line, |conn| Event::Closed { conn });
                }
                self.host.net.forget(line);
                self.scenario.forgotten(line, &mut self.host);
            } else if let Some(line) = net.migrating.pop_front() {
                // The phase is still `Migrating`, since the engine can close only open connections.
                if let Phase::Migrating(to, session) =
                    mem::replace(&mut net.conns[line].phase, Phase::InTransit)
                {
                    // This frees only the connection's id on its old shard.
                    net.forget(line);
                    self.host.coverage.add("moves between shards", 1);
                    self.host.queue(to, Queued::Arrived(line, session));
                }
            } else if let Some(line) = net.resumed.pop_front() {
                self.read(line);
            } else if let Some(line) = net.has_room.pop_front() {
                self.notify_engine(line, |conn| Event::Capacity { conn });
            } else {
                return notified;
            }
            notified = true;
        }
    }

    fn handle(&mut self, shard: usize, event: Event) {
        self.on_shard(shard, |shard, now, fx| shard.handle(now, event, fx));
        self.deliver_follow_ups();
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
        let shard = self.host.net.conns[line].shard;
        let conn = self.host.net.conns[line].id;
        self.on_shard(shard, |shard, now, fx| call(shard, now, conn, fx))
    }

    fn notify_engine(&mut self, line: Line, event: impl FnOnce(ConnId) -> Event) {
        self.on_line(line, |shard, now, conn, fx| shard.handle(now, event(conn), fx));
    }
}
