//! The event loop: many connections on one thread, driven by a [`Load`].
//!
//! Each turn reads every readable socket, passes the messages to the load without copying them, and then
//! writes the load's output with one write per socket.

use crate::error::{Doing, Error};
use crate::link::Link;
use crate::peer::Peer;
use crate::wsframe::{self, Inbound};
use drover_wire::id::GroupId;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// The size of one read. It is large enough to drain a socket, and fits the CPU cache.
const READ_BYTES: usize = 256 << 10;
/// The largest incomplete frame that the previous read can leave behind.
const CARRY_BYTES_MAX: usize = drover_wire::weald::frame::FRAME_BYTES_MAX + 16;
/// Sockets reported by one wait.
const EVENTS_MAX: usize = 1024;

/// A workload that drives the connections of a [`Net`].
pub(crate) trait Load {
    /// A message arrived.
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error>;

    /// Called after all messages of a read were delivered, and by [`Net::nudge`]. Accounts for them and appends the bytes
    /// to send.
    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error>;
}

struct Conn {
    link: Link,
    /// The start of an incomplete frame.
    carry: Vec<u8>,
    out: Vec<u8>,
    /// Bytes of `out` that were written.
    written: usize,
    /// The connection's current entry in [`Net::deadlines`].
    deadline: Option<Instant>,
    /// Whether messages are left unread.
    is_stalled: bool,
}

/// An epoll loop and its connections.
pub(crate) struct Net {
    poll: Poll,
    events: Events,
    conns: Vec<Conn>,
    buffer: Vec<u8>,
    epoch: Instant,
    /// Ends a wait with microsecond precision.
    timer: OwnedFd,
    /// QUIC timers, earliest first.
    deadlines: BinaryHeap<Reverse<(Instant, usize)>>,
    /// The connections to serve in this turn, and whether to read them.
    ready: Vec<(usize, bool)>,
    messages: u64,
}

/// The token of [`Net::timer`].
const TIMER: Token = Token(usize::MAX);

impl Net {
    /// A loop without connections.
    pub(crate) fn new() -> Result<Self, Error> {
        let poll = Poll::new().doing("make an epoll instance")?;
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)
            .map_err(io::Error::from)
            .doing("make a timer")?;
        poll.registry()
            .register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)
            .doing("watch a timer")?;
        Ok(Self {
            poll,
            timer,
            deadlines: BinaryHeap::new(),
            ready: Vec::new(),
            messages: 0,
            events: Events::with_capacity(EVENTS_MAX),
            conns: Vec::new(),
            buffer: vec![0; CARRY_BYTES_MAX + READ_BYTES],
            epoch: Instant::now(),
        })
    }

    /// Adds a connection. Connections are numbered from 0.
    pub(crate) fn add(&mut self, peer: Peer) -> Result<usize, Error> {
        let (mut link, carry) = peer.into_parts();
        let number = self.conns.len();
        link.register(&self.poll, number)?;
        self.conns.push(Conn {
            link,
            carry,
            out: Vec::new(),
            written: 0,
            deadline: None,
            is_stalled: false,
        });
        self.flush(number)?;
        Ok(number)
    }

    /// The number of connections.
    pub(crate) fn connections(&self) -> usize {
        self.conns.len()
    }

    /// The number of messages received so far.
    pub(crate) fn messages(&self) -> u64 {
        self.messages
    }

    /// Nanoseconds since the loop was made.
    pub(crate) fn now_ns(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    /// Like [`Net::turn`], but the timeout has microsecond precision, whereas epoll's has millisecond
    /// precision.
    pub(crate) fn turn_until(&mut self, due_ns: u64, load: &mut impl Load) -> Result<(), Error> {
        let wait_ns = due_ns.saturating_sub(self.now_ns());
        if wait_ns == 0 {
            return self.turn(Some(Duration::ZERO), load);
        }
        let once = Itimerspec {
            it_interval: Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            },
            it_value: Timespec {
                tv_sec: (wait_ns / 1_000_000_000) as i64,
                tv_nsec: (wait_ns % 1_000_000_000) as i64,
            },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)
            .map_err(io::Error::from)
            .doing("set a timer")?;
        self.turn(None, load)
    }

    /// Waits for at most this long, then serves every socket that is ready.
    pub(crate) fn turn(&mut self, timeout: Option<Duration>, load: &mut impl Load) -> Result<(), Error> {
        crate::interruption::check()?;
        let next = self
            .deadlines
            .peek()
            .map(|Reverse((at, _))| at.saturating_duration_since(Instant::now()));
        match self
            .poll
            .poll(&mut self.events, timeout.into_iter().chain(next).min())
        {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            result => result.doing("wait for sockets")?,
        }
        self.ready.clear();
        let events = self.events.iter().filter(|event| event.token() != TIMER);
        self.ready
            .extend(events.map(|event| (event.token().0, event.is_readable() || event.is_read_closed())));
        while let Some(&Reverse((at, number))) = self.deadlines.peek()
            && at <= Instant::now()
        {
            self.deadlines.pop();
            let conn = &mut self.conns[number];
            if conn.deadline.take_if(|deadline| *deadline == at).is_some() {
                // The link may have postponed its timer since.
                self.ready.push((
                    number,
                    conn.link.deadline().is_some_and(|at| at <= Instant::now()),
                ));
            }
        }
        for at in 0..self.ready.len() {
            match self.ready[at] {
                (number, true) => self.serve(number, load)?,
                (number, false) => self.flush(number)?,
            }
        }
        Ok(())
    }

    /// Stops reading a group's messages, or resumes with `None`. Without group streams that stops the whole connection.
    pub(crate) fn stall(
        &mut self,
        number: usize,
        group: Option<GroupId>,
        load: &mut impl Load,
    ) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        let has_streams = match &mut conn.link {
            Link::Quic(quic) => quic.stall(group),
            _ => false,
        };
        conn.is_stalled = group.is_some() && !has_streams;
        self.serve(number, load)
    }

    fn serve(&mut self, number: usize, load: &mut impl Load) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        if conn.is_stalled {
            return conn.link.acknowledge();
        }
        self.messages += conn.receive(number, &mut self.buffer, load)?;
        self.nudge(number, load)
    }

    fn flush(&mut self, number: usize) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        conn.flush()?;
        if let Some(at) = conn.link.deadline()
            && conn.deadline.is_none_or(|known| at < known)
        {
            conn.deadline = Some(at);
            self.deadlines.push(Reverse((at, number)));
        }
        Ok(())
    }

    /// Sends one frame, outside of a read.
    pub(crate) fn send(&mut self, number: usize, frame: &[u8]) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        wsframe::put_message(frame, &mut conn.out);
        self.flush(number)
    }

    /// Lets the load send on this connection without waiting for a read.
    pub(crate) fn nudge(&mut self, number: usize, load: &mut impl Load) -> Result<(), Error> {
        let now_ns = self.now_ns();
        let conn = &mut self.conns[number];
        load.settle(number, now_ns, &mut conn.out)?;
        self.flush(number)
    }
}

impl Conn {
    /// Passes the messages that have arrived to `load`, and returns their number.
    fn receive(&mut self, number: usize, buffer: &mut [u8], load: &mut impl Load) -> Result<u64, Error> {
        let mut messages = 0;
        loop {
            let held = self.carry.len();
            buffer[..held].copy_from_slice(&self.carry);
            let read = match self.link.read(&mut buffer[held..held + READ_BYTES]) {
                Ok(0) => return Err(Error::Unexpected("the relay ended a connection".into())),
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(messages),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error).doing("receive"),
            };
            let bytes = &buffer[..held + read];
            let mut at = 0;
            while let Some((inbound, len)) = wsframe::first(&bytes[at..])? {
                match inbound {
                    Inbound::Message(message) => {
                        messages += 1;
                        load.message(number, message)?;
                    }
                    Inbound::Ping(payload) => wsframe::put_pong(payload, &mut self.out),
                    Inbound::Pong => (),
                    Inbound::Close => return Err(Error::Unexpected("the relay closed a connection".into())),
                }
                at += len;
            }
            self.carry.clear();
            self.carry.extend_from_slice(&bytes[at..]);
            if read < READ_BYTES && self.link.short_read_is_last() {
                return Ok(messages);
            }
        }
    }

    fn flush(&mut self) -> Result<(), Error> {
        while self.written < self.out.len() {
            match self.link.write(&self.out[self.written..]) {
                Ok(count) => self.written += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
                Err(error) => return Err(error).doing("send"),
            }
        }
        self.out.clear();
        self.written = 0;
        match self.link.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error).doing("send"),
            _ => Ok(()),
        }
    }
}
