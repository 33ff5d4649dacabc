//! Measures opening and authenticating connections, `--connections` of them at a time. An operation is the TCP (and
//! TLS) handshake, the WebSocket upgrade, CONNECT, AUTH up to AUTH_ACK, and the close after it.

use super::{Bench, DRAIN_TIMEOUT, Scenario, TICK, flag, ramp, row};
use crate::base::error::{Doing, Error};
use crate::base::options::Options;
use crate::client::blocking::{self, auth_frame, connect_frame, upgrade_request, upgraded};
use crate::client::connection::ByteStream;
use crate::client::wsframe::{self, Inbound};
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::measure::{Row, Window};
use drover_wire::id::GroupId;
use drover_wire::weald::frame::Frame;
use ed25519_dalek::SigningKey;
use mio::{Events, Poll};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const OPEN: Scenario = Scenario {
    name: "open",
    about: "Opening and authenticating connections",
    example: "--spawn --transports ws,wss,quic-control",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, ("connections", "Connections that are being opened at once [default: 64]")],
    run: |args| Ok(vec![run(args)?]),
    ..Scenario::DEFAULT
};

/// The default number of connections.
const CONNECTIONS: usize = 64;
/// Bytes asked for by one read.
const READ_BYTES: usize = 4096;

/// Runs the scenario.
fn run(args: &Options) -> Result<Row, Error> {
    let connections = args.connections.unwrap_or(CONNECTIONS).max(1);
    let bench = Bench::enter(args, connections)?;
    let mut opener = Opener::new(&bench, connections)?;

    let runs = super::repeat(args, |args| {
        link::ramp_begins();
        opener.work(ramp())?;
        opener.opened = 0;
        opener.latencies.reset();
        let window = Window::open(bench.server.as_ref())?;
        let outcome = opener.work(Duration::from_secs_f64(args.seconds));
        let mut run = window.close_after(args, outcome, opener.opened, latencies())?;
        // Wait for the connections that are still being opened, and include their latencies, because they may be the
        // slowest.
        if run.cut_short.is_none() {
            opener.finish().unwrap_or_else(|error| run.fail(args, error));
        }
        run.latencies += &opener.latencies;
        Ok(run)
    })?;

    let what = format!("open, authenticate, close; {connections} at a time");
    Ok(row("open", what, runs))
}

/// Clients that log in over and over.
pub(super) struct Opener<'a> {
    bench: &'a Bench,
    connect_groups: [GroupId; 2],
    poll: Poll,
    attempts: Vec<Attempt>,
    pub(super) opened: u64,
    latencies: Latencies,
}

/// One connection on its way to AUTH_ACK.
struct Attempt {
    stream: ByteStream,
    started: Instant,
    inbound: Vec<u8>,
    out: Vec<u8>,
    upgraded: bool,
    ready: bool,
}

impl<'a> Opener<'a> {
    /// Begins to open this many connections.
    pub(super) fn new(bench: &'a Bench, connections: usize) -> Result<Self, Error> {
        let group = bench.workspace.groups(1)[0];
        let mut opener = Self {
            bench,
            connect_groups: bench.workspace.named(group),
            poll: Poll::new().doing("make an epoll instance")?,
            attempts: Vec::new(),
            opened: 0,
            latencies: latencies(),
        };

        for index in 0..connections {
            let attempt = opener.attempt(index)?;
            opener.attempts.push(attempt);
        }
        Ok(opener)
    }

    /// Begins to open the connection of this index.
    fn attempt(&self, index: usize) -> Result<Attempt, Error> {
        let started = Instant::now();
        let mut stream = self.bench.target.connect()?;
        stream.register(&self.poll, index)?;

        // A QUIC connection needs no WebSocket upgrade, so it counts as upgraded from the start.
        let upgraded = matches!(stream, ByteStream::Quic(_));
        let mut out = Vec::new();
        if upgraded {
            wsframe::put_message(&connect_frame(&self.connect_groups), &mut out);
        } else {
            out.extend(upgrade_request(&self.bench.target).into_bytes());
        }

        let mut attempt = Attempt {
            stream,
            started,
            inbound: Vec::new(),
            out,
            upgraded,
            ready: false,
        };
        attempt.write()?;
        Ok(attempt)
    }

    /// Runs the event loop until every connection that is being opened now has received its AUTH_ACK.
    pub(super) fn finish(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        while self.attempts.iter().any(|attempt| attempt.started < now) {
            if now.elapsed() > DRAIN_TIMEOUT {
                return Err(Error::Unexpected(format!("no AUTH_ACK within {DRAIN_TIMEOUT:?}")));
            }
            self.work(TICK)?;
        }
        Ok(())
    }

    /// Opens one connection after another for this long.
    pub(super) fn work(&mut self, length: Duration) -> Result<(), Error> {
        let mut events = Events::with_capacity(1024);
        let deadline = Instant::now() + length;
        while Instant::now() < deadline {
            crate::base::interruption::check()?;
            match self.poll.poll(&mut events, Some(TICK)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result.doing("wait for sockets")?,
            }

            let now = Instant::now();
            // A QUIC connection also needs a turn without a socket event, when a timer fires or frames wait to be read.
            let due = (0..self.attempts.len()).filter(|index| {
                self.attempts[*index]
                    .stream
                    .deadline()
                    .is_some_and(|at| at <= now)
            });
            let indexes: Vec<usize> = events.iter().map(|event| event.token().0).chain(due).collect();

            for index in indexes {
                let device = self.bench.workspace.device(index);
                let attempt = &mut self.attempts[index];
                attempt.advance(device, &self.connect_groups)?;
                if attempt.ready {
                    let latency = attempt.started.elapsed();
                    record(&mut self.latencies, latency.as_nanos() as u64, 1);
                    self.opened += 1;
                    // Replacing the connection closes it.
                    self.attempts[index] = self.attempt(index)?;
                }
            }
        }
        Ok(())
    }
}

impl Attempt {
    /// Reads the available input, answers it, and writes as much as the socket accepts.
    fn advance(&mut self, device: &SigningKey, connect_groups: &[GroupId]) -> Result<(), Error> {
        self.write()?;

        let mut buffer = [0; READ_BYTES];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(Error::Unexpected("the relay ended a connection".into())),
                Ok(count) => self.inbound.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).doing("receive"),
            }
        }

        if !self.upgraded {
            let Some(end) = upgraded(&self.inbound)? else {
                return Ok(());
            };
            self.inbound.drain(..end);
            self.upgraded = true;
            wsframe::put_message(&connect_frame(connect_groups), &mut self.out);
        }

        while let Some((inbound, len)) = wsframe::first(&self.inbound)? {
            if let Inbound::Message(message) = inbound {
                match blocking::decode(message)? {
                    Frame::ConnectAck { .. } => (),
                    Frame::AuthChallenge { challenge } => {
                        wsframe::put_message(&auth_frame(device, challenge), &mut self.out);
                    }
                    Frame::AuthAck { .. } => self.ready = true,
                    frame => return Err(blocking::unexpected(&frame)),
                }
            }
            self.inbound.drain(..len);
        }
        self.write()
    }

    fn write(&mut self) -> Result<(), Error> {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(count) => drop(self.out.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error).doing("send"),
            }
        }
        match self.stream.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error).doing("send"),
            _ => Ok(()),
        }
    }
}
