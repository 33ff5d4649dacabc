//! Measures opening and authenticating connections, `--connections` of them at a time. An operation is the TCP (and
//! TLS) handshake, the WebSocket upgrade, CONNECT, AUTH up to AUTH_ACK, and the close after it.

use super::{Bench, DRAIN_TIMEOUT, Scenario, TICK, flag, ramp, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::blocking::{self, auth_frame, connect_frame};
use crate::client::event_loop::{Load, Net};
use crate::client::workspace::Workspace;
use crate::client::wsframe;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::measure::{Row, Window};
use drover_wire::weald::frame::Frame;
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
    net: Net,
    load: Authentication<'a>,
    connect_frame: Vec<u8>,
    /// When each connection began to open.
    started: Vec<Instant>,
    pub(super) opened: u64,
    latencies: Latencies,
}

/// Answers the relay's challenges. Each connection is that of the workspace's device with the same number.
struct Authentication<'a> {
    workspace: &'a Workspace,
    /// The AUTH to send on the connection that was just read.
    answer: Vec<u8>,
    /// The connections that have received their AUTH_ACK in this turn, and when.
    finished: Vec<(usize, Instant)>,
}

impl<'a> Opener<'a> {
    /// Begins to open this many connections.
    pub(super) fn new(bench: &'a Bench, connections: usize) -> Result<Self, Error> {
        let group = bench.workspace.groups(1)[0];
        let mut opener = Self {
            bench,
            net: Net::new()?,
            load: Authentication {
                workspace: &bench.workspace,
                answer: Vec::new(),
                finished: Vec::new(),
            },
            connect_frame: connect_frame(&bench.workspace.named(group)),
            started: vec![Instant::now(); connections],
            opened: 0,
            latencies: latencies(),
        };

        for number in 0..connections {
            opener.open(number)?;
        }
        Ok(opener)
    }

    /// Begins to open the connection with this number, and closes the one that it replaces.
    fn open(&mut self, number: usize) -> Result<(), Error> {
        self.started[number] = Instant::now();
        let replaced = self.net.open_unshared(number, &self.bench.target)?;
        self.net.send(number, &self.connect_frame)?;
        drop(replaced);
        Ok(())
    }

    /// Runs the event loop until every connection that is being opened now has received its AUTH_ACK.
    pub(super) fn finish(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        while self.started.iter().any(|started| *started < now) {
            if now.elapsed() > DRAIN_TIMEOUT {
                return Err(Error::Unexpected(format!("no AUTH_ACK within {DRAIN_TIMEOUT:?}")));
            }
            self.work(TICK)?;
        }
        Ok(())
    }

    /// Opens one connection after another for this long.
    pub(super) fn work(&mut self, length: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + length;
        while Instant::now() < deadline {
            self.net.turn(Some(TICK), &mut self.load)?;
            for (number, finished) in std::mem::take(&mut self.load.finished) {
                let latency = finished - self.started[number];
                record(&mut self.latencies, latency.as_nanos() as u64, 1);
                self.opened += 1;
                self.open(number)?;
            }
        }
        Ok(())
    }
}

impl Load for Authentication<'_> {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        match blocking::decode(message)? {
            Frame::ConnectAck { .. } => (),
            Frame::AuthChallenge { challenge } => {
                let auth = auth_frame(self.workspace.device(connection), challenge);
                wsframe::put_message(&auth, &mut self.answer);
            }
            Frame::AuthAck { .. } => self.finished.push((connection, Instant::now())),
            frame => return Err(blocking::unexpected(&frame)),
        }
        Ok(())
    }

    fn settle(&mut self, _connection: usize, _now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        out.append(&mut self.answer);
        Ok(())
    }
}
