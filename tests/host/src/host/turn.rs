//! The order of a turn, which follows the transport's event loop.

use super::Host;
use crate::conn::{Conn, Input, PONG, Phase};
use crate::outside::{ShardEvent, View};
use bytes::Bytes;
use drover_engine::{Event, Flow, Now, Shard};
use drover_wire::weald::envelope_hashes::LANES;
use std::collections::VecDeque;

impl Host {
    /// Runs turns until the host is idle.
    pub fn pump(&mut self) {
        for _ in 0..1_000_000 {
            if !self.turn() {
                return;
            }
        }
        panic!("the shards never become idle");
    }

    /// One turn of every shard; returns whether anything happened.
    pub fn turn(&mut self) -> bool {
        let mut busy = self.deliver_letters();
        busy |= self.run_jobs();
        for at in self.out.retired..self.out.conns.len() {
            busy |= self.read(at, self.reads_per_turn) > 0;
        }
        for shard in 0..self.shards.len() {
            busy |= self.end_turn(shard);
        }
        busy |= self.settle();

        for at in self.out.retired..self.out.conns.len() {
            if std::mem::take(&mut self.out.conns[at].dirty) {
                busy |= self.out.flush(at, self.now.mono);
            }
        }
        busy | self.settle()
    }

    fn deliver_letters(&mut self) -> bool {
        if self.hold_letters {
            return false;
        }

        let mut busy = false;
        for shard in 0..self.shards.len() {
            for _ in 0..self.out.letters[shard].len() {
                let queue = &mut self.out.letters[shard];
                let letter = if self.newest_letter_first {
                    queue.pop_back()
                } else {
                    queue.pop_front()
                };
                if let Some(letter) = letter {
                    self.letter(shard, letter);
                    busy = true;
                }
            }
        }
        busy
    }

    fn run_jobs(&mut self) -> bool {
        let mut busy = false;
        let mut kept = VecDeque::new();
        for job in std::mem::take(&mut self.out.jobs) {
            if self.is_held(&job) {
                kept.push_back(job);
            } else {
                self.run(job);
                busy = true;
            }
        }
        kept.append(&mut self.out.jobs);
        self.out.jobs = kept;
        busy
    }

    /// Fires the shard's timers, and lets it compute and commit. Returns whether it needs another turn.
    fn end_turn(&mut self, shard: usize) -> bool {
        let was_due = self.is_due(shard);
        if was_due {
            self.handle(shard, Event::Tick);
        }
        let was_answering = self.shards[shard].is_answering();
        if was_answering {
            self.handle(shard, Event::Answer);
        }

        let waiting = self.out.jobs_and_letters();
        self.on(shard, |shard, now, fx| shard.end_of_turn(now, fx));
        let has_asked = self.out.jobs_and_letters() > waiting;
        was_due || was_answering || has_asked || self.is_due(shard)
    }

    fn is_due(&self, shard: usize) -> bool {
        let wake_at = self.shards[shard].next_wake();
        wake_at.is_some_and(|at| at <= self.now.mono)
    }

    pub(super) fn letter(&mut self, shard: usize, letter: ShardEvent) {
        match letter {
            ShardEvent::Posted(message) => self.handle(shard, Event::Posted(message)),
            ShardEvent::FromPeer(event) => self.receive(shard, event),
            ShardEvent::Migration(at, session) => {
                let id = self.out.attach(at, shard);
                let conn = &mut self.out.conns[at];
                conn.watched = false;
                conn.moves += 1;
                self.handle(shard, Event::Arrived { conn: id, session });
                self.read(at, usize::MAX);
            }
        }
    }

    /// Lets the engine read up to `most` messages of a connection.
    fn read(&mut self, at: usize, most: usize) -> usize {
        let mut count = 0_usize;
        while count < most && self.out.conns[at].is_open() && !self.out.conns[at].paused {
            let conn = &mut self.out.conns[at];
            if count.is_multiple_of(LANES) && conn.inbox.len() > 1 {
                let next = conn.inbox.iter().take(LANES).map_while(|input| match input {
                    Input::Message(message) => Some(&message[..]),
                    _ => None,
                });
                self.shards[conn.shard].preview(conn.id, &Vec::from_iter(next));
            }
            let Some(input) = conn.inbox.pop_front() else {
                break;
            };
            count += 1;

            // The transport ignores the flow of a message that makes its connection migrate.
            let flow = self.input(at, input);
            let conn = &mut self.out.conns[at];
            if flow == Flow::Pause && !matches!(conn.phase, Phase::Moving(..)) {
                conn.paused = true;
            }
            self.settle();
        }
        count
    }

    fn input(&mut self, at: usize, input: Input) -> Flow {
        let Conn { shard, id, .. } = self.out.conns[at];
        self.on(shard, |shard, now, fx| match input {
            Input::Message(message) => shard.message(now, id, message, fx),
            Input::Ping => shard.pinged(now, id, Bytes::from_static(&[PONG, 0]), fx),
            Input::Text => {
                shard.handle(now, Event::Text { conn: id }, fx);
                Flow::Continue
            }
            Input::Pong => {
                shard.handle(now, Event::Activity { conn: id }, fx);
                Flow::Continue
            }
            Input::Left => {
                shard.handle(now, Event::Left { conn: id }, fx);
                Flow::Pause
            }
        })
    }

    /// Calls a shard with the time and its effects.
    pub(super) fn on<R>(
        &mut self,
        shard: usize,
        call: impl FnOnce(&mut Shard, Now, &mut View<'_>) -> R,
    ) -> R {
        let mut view = View {
            me: shard,
            mono: self.now.mono,
            out: &mut self.out,
        };
        call(&mut self.shards[shard], self.now, &mut view)
    }

    pub(super) fn handle(&mut self, shard: usize, event: Event) {
        self.on(shard, |shard, now, fx| shard.handle(now, event, fx));
        self.settle();
    }

    /// Reports the results of the engine's effects back to it, as the transport does.
    pub(super) fn settle(&mut self) -> bool {
        let mut busy = false;
        loop {
            if let Some(at) = self.out.closed.pop_front() {
                let Conn { shard, id, .. } = self.out.conns[at];
                self.on(shard, |shard, now, fx| {
                    shard.handle(now, Event::Closed { conn: id }, fx)
                });
                self.out.forget(shard, id);
            } else if let Some(at) = self.out.moving.pop_front() {
                let Conn { shard, id, .. } = self.out.conns[at];
                let phase = std::mem::replace(&mut self.out.conns[at].phase, Phase::Gone);
                if let Phase::Moving(to, session) = phase {
                    self.out.forget(shard, id);
                    self.out.letters[to].push_back(ShardEvent::Migration(at, session));
                }
            } else if let Some(at) = self.out.resumed.pop_front() {
                self.read(at, self.reads_per_turn);
            } else if let Some(at) = self.out.with_capacity.pop_front() {
                let Conn { shard, id, .. } = self.out.conns[at];
                if self.out.conns[at].is_open() {
                    self.on(shard, |shard, now, fx| {
                        shard.handle(now, Event::Capacity { conn: id }, fx)
                    });
                }
            } else if let Some(at) = self.out.written.pop_front() {
                let Conn { shard, id, .. } = self.out.conns[at];
                if self.out.conns[at].is_open() {
                    self.on(shard, |shard, now, fx| shard.written(now, id, fx));
                }
            } else {
                return busy;
            }
            busy = true;
        }
    }
}
