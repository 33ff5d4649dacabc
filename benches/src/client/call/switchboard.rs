//! The event loop of calls: the [`Mapping`]s of one thread, driven by their [`Participants`].

use super::drops::Drops;
use super::mapping::Mapping;
use super::message::{Message, Picture, Piece};
use crate::base::adapt::Connection;
use crate::base::error::Error;
use crate::client::buffered::BUFFER_BYTES;
use crate::client::connection::Target;
use crate::client::connection::copies::Copies;
use crate::client::poller::{Poller, Ready};
use std::time::Duration;

/// After this long, a turn ends early if the load has something to send. Reading a key frame at each of many viewers
/// takes longer than the time between two pictures, and their sender must not wait for that.
const READING_TIME: Duration = Duration::from_millis(1);

/// Those who send and receive on the numbered connections of a [`Switchboard`].
pub(crate) trait Participants {
    /// Notes a piece that has arrived. [`Self::settle`] follows for the same connection.
    fn piece(&mut self, piece: Piece);

    /// Handles any other frame of the Weald protocol.
    fn frame(&mut self, connection: usize, frame: &[u8]) -> Result<(), Error>;

    /// Accounts for the pieces that have just arrived on `connection`, and says what to send there. It is called after all
    /// messages of a read were delivered, and by [`Switchboard::nudge`].
    fn settle(&mut self, connection: usize, now_ns: u64, outbox: &mut Outbox);

    /// Whether somebody has something to send by now, for which a long turn should end early.
    fn is_due(&self, now_ns: u64) -> bool;

    /// Whether [`Outbox::connection`] is needed, which costs a system call over TCP.
    fn needs_connection(&self, _connection: usize) -> bool {
        false
    }
}

/// What a participant wants to send.
#[derive(Default)]
pub(crate) struct Outbox {
    /// The bytes that are waiting on its connection already.
    pub(crate) backlog_bytes: usize,
    /// The state of its connection, if [that is needed](Participants::needs_connection).
    pub(crate) connection: Option<Connection>,
    pub(crate) pictures: Vec<Picture>,
    /// Other frames of the Weald protocol.
    pub(crate) frames: Vec<Vec<u8>>,
}

/// An epoll loop and its connections, which are numbered from 0.
pub(crate) struct Switchboard {
    poller: Poller,
    mappings: Vec<Box<dyn Mapping>>,
    buffer: Vec<u8>,
    outbox: Outbox,
    /// The connections to serve in this turn. If it [ends early](READING_TIME), the rest stay for the next.
    ready: Vec<Ready>,
    /// The number of messages received so far.
    pub(crate) messages: u64,
    pub(crate) unanswered_probes: usize,
}

impl Switchboard {
    pub(crate) fn new() -> Result<Self, Error> {
        Ok(Self {
            poller: Poller::new()?,
            mappings: Vec::new(),
            buffer: vec![0; BUFFER_BYTES],
            outbox: Outbox::default(),
            ready: Vec::new(),
            messages: 0,
            unanswered_probes: 0,
        })
    }

    pub(crate) fn add(&mut self, mapping: Box<dyn Mapping>) -> Result<(), Error> {
        self.mappings.push(mapping);
        self.watch(self.mappings.len() - 1)
    }

    /// Puts `mapping` in the place of the connection with this number, and closes that.
    pub(crate) fn replace(&mut self, number: usize, mapping: Box<dyn Mapping>) -> Result<(), Error> {
        self.mappings[number] = mapping;
        self.watch(number)
    }

    /// Moves a connection to the source address of `target`. Returns `false` if its transport cannot do that.
    pub(crate) fn migrate(&mut self, number: usize, target: &Target) -> Result<bool, Error> {
        let has_moved = self.mappings[number].migrate(target)?;
        if has_moved {
            self.watch(number)?;
        }
        Ok(has_moved)
    }

    fn watch(&mut self, number: usize) -> Result<(), Error> {
        self.mappings[number].register(&self.poller.poll, number)?;
        self.flush(number)
    }

    /// Nanoseconds since the loop was made.
    pub(crate) fn now_ns(&self) -> u64 {
        self.poller.now_ns()
    }

    /// The totals of the present connections.
    pub(crate) fn drops(&self) -> Drops {
        self.mappings.iter().map(|mapping| mapping.drops()).sum()
    }

    /// The packets that the present connections have sent twice.
    pub(crate) fn copies(&self) -> Copies {
        self.mappings.iter().map(|mapping| mapping.copies()).sum()
    }

    /// Sends a probe on every connection. Returns `false` if the protocol has none.
    pub(crate) fn probe(&mut self) -> Result<bool, Error> {
        for number in 0..self.mappings.len() {
            if !self.mappings[number].probe()? {
                return Ok(false);
            }
            self.unanswered_probes += 1;
            self.flush(number)?;
        }
        Ok(true)
    }

    /// Like [`Self::turn`], but the wait ends at a time that has microsecond precision.
    pub(crate) fn turn_until(&mut self, due_ns: u64, load: &mut impl Participants) -> Result<(), Error> {
        let timeout = self.poller.wake_at(due_ns)?;
        self.turn(timeout, load)
    }

    /// Waits for at most this long, and then serves the connections that are ready, until somebody has to send.
    pub(crate) fn turn(
        &mut self,
        timeout: Option<Duration>,
        load: &mut impl Participants,
    ) -> Result<(), Error> {
        crate::base::interruption::check_load()?;
        if self.ready.is_empty() {
            self.ready.extend(self.poller.wait(timeout)?);
            self.poller
                .add_due(&mut self.ready, &mut |number| self.mappings[number].deadline());
        }

        let may_end_ns = self.now_ns() + READING_TIME.as_nanos() as u64;
        let mut served = 0;
        while let Some(&Ready { number, is_readable }) = self.ready.get(served) {
            served += 1;
            if is_readable {
                self.serve(number, load)?;
            } else {
                self.flush(number)?;
            }

            let now_ns = self.now_ns();
            if now_ns >= may_end_ns && load.is_due(now_ns) {
                break;
            }
        }
        self.ready.drain(..served);
        Ok(())
    }

    fn serve(&mut self, number: usize, load: &mut impl Participants) -> Result<(), Error> {
        // A refusal says more than the end of the connection that may follow it.
        let mut handled = Ok(());
        let received = self.mappings[number].receive(&mut self.buffer, &mut |message| {
            self.messages += 1;
            match message {
                Message::Piece(piece) => load.piece(piece),
                Message::ProbeAnswer => self.unanswered_probes = self.unanswered_probes.saturating_sub(1),
                Message::Frame(frame) if handled.is_ok() => handled = load.frame(number, frame),
                Message::Frame(_) => (),
            }
        });
        handled.and(received)?;
        self.nudge(number, load)
    }

    /// Asks `load` once for what it wants to send on this connection, and sends it. No read is needed.
    pub(crate) fn nudge(&mut self, number: usize, load: &mut impl Participants) -> Result<(), Error> {
        let mapping = &mut self.mappings[number];
        self.outbox.backlog_bytes = mapping.backlog_bytes();
        if load.needs_connection(number) {
            self.outbox.connection = mapping.connection();
        }
        load.settle(number, self.poller.now_ns(), &mut self.outbox);

        for picture in self.outbox.pictures.drain(..) {
            mapping.send(&picture)?;
        }
        for frame in self.outbox.frames.drain(..) {
            mapping.send_frame(&frame);
        }
        self.flush(number)
    }

    /// Writes a connection's output, and schedules its timer.
    fn flush(&mut self, number: usize) -> Result<(), Error> {
        let mapping = &mut self.mappings[number];
        mapping.flush()?;
        self.poller.schedule(number, mapping.deadline());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
