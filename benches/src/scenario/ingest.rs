//! Measures durable SENDs: every connection keeps `--window` of them in flight. An operation is a SEND with its
//! SEND_ACK.

use super::spread::{self, Spread};
use super::writer::Writer;
use super::{Bench, LAST_MESSAGES_TIMEOUT, Scenario, TICK, WARM_UP, await_last, flag, keeping, ramp, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::blocking::{OPENED_AT_ONCE, open_all};
use crate::client::event_loop::{Load, Net};
use crate::client::workspace::Workspace;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies};
use crate::figure::link::DIRECTIONS;
use crate::figure::series::LONG;
use crate::link;
use crate::report::kind::{RowKind, at_least, at_most};
use crate::server::baseline;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::operator::limits::{Held, Needs};
use crate::server::process::Process;
use drover_wire::id::GroupId;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const INGEST: Scenario = Scenario {
    name: "ingest",
    about: "Durable SENDs from many writers",
    example: "--spawn --transports ws,wss",
    headings: flag::ANY_RELAY,
    flags: &[
        flag::SECONDS, flag::WRITERS_GROUPS, flag::SIZE_256, flag::WINDOW, flag::SPREAD, flag::BASELINES,
        ("connections", "Writers [default: 64, and at least 16 for each workspace]"),
    ],
    run,
    baselines: baseline::ingest,
    needs,
    rows: &[RowKind::named(&["ingest"]).reaching(&[
        at_most(3.5, figure::CPU_MS_PER_1000, "CPU ms per 1000 durable SENDs"),
        at_least(250_000.0, figure::RATE_PER_S, "durable SENDs per second"),
        at_most(30.0, figure::P99_MS, "p99 ms of durable SENDs"),
    ])],
    ..Scenario::DEFAULT
};

/// Envelopes are prepared ahead of a run, at the rate seen in the warm-up. Their number is multiplied by this factor,
/// in case the run is faster.
const SPARE: f64 = 1.5;

/// The default number of connections.
const CONNECTIONS: usize = 64;
/// The default size of a ciphertext, in bytes.
pub(super) const SIZE_BYTES: usize = 256;

/// Runs the scenario with each number of workspaces.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    keeping(args, |rows| {
        for count in spread::counts(args)? {
            let shape = Shape::of(args, count);
            let spread = Spread::enter(args, Some(shape.workspaces), |_| shape.connections)?;
            let row = run_in(args, &spread.bench, &spread.workspaces(), shape)?;
            rows.push(spread.labelled(args, row)?);
        }
        Ok(())
    })
}

fn needs(args: &Options, needs: &mut Needs) -> Result<(), Error> {
    for count in spread::counts(args)? {
        let shape = Shape::of(args, count);
        let held = Held {
            in_all: shape.connections,
            in_one: spread::most_in_one(shape.connections, shape.groups, shape.workspaces),
        };
        needs.connections(held, OPENED_AT_ONCE);
    }
    needs.saturated_sends(args.size_or(SIZE_BYTES));
    needs.unread(None);
    Ok(())
}

/// How the writers are divided. They take turns between the groups, and the groups between the workspaces.
#[derive(Clone, Copy)]
struct Shape {
    connections: usize,
    groups: usize,
    workspaces: usize,
}

impl Shape {
    /// The shape for `workspaces` workspaces, or for fewer if some would get no writer.
    fn of(args: &Options, workspaces: usize) -> Self {
        let default = CONNECTIONS.max(workspaces.saturating_mul(spread::CONNECTIONS_EACH_MIN));
        let connections = args.connections.unwrap_or(default).max(1);
        let groups = args.groups.unwrap_or(connections).max(1);
        Self {
            connections,
            groups,
            workspaces: workspaces.min(groups).min(connections),
        }
    }
}

/// The number of writers in a single workspace.
pub(super) fn connections(args: &Options) -> usize {
    Shape::of(args, 1).connections
}

/// Runs the scenario in a single workspace, for comparison with another protocol or store.
pub(super) fn run_alone(args: &Options) -> Result<Row, Error> {
    run_on(args, &Bench::enter(args, connections(args))?)
}

/// Runs the scenario in the bench's workspace.
pub(super) fn run_on(args: &Options, bench: &Bench) -> Result<Row, Error> {
    run_in(args, bench, &[&bench.workspace], Shape::of(args, 1))
}

fn run_in(args: &Options, bench: &Bench, workspaces: &[&Workspace], shape: Shape) -> Result<Row, Error> {
    let connections = shape.connections;
    let size_bytes = args.size_or(SIZE_BYTES);
    let groups = spread::groups(workspaces, shape.groups);

    let mut net = Net::new()?;
    let mut load = Ingest::new(args.window);
    let group = |connection: usize| groups[connection % groups.len()];
    for client in open_all(connections, |number| {
        let (workspace, id) = group(number);
        workspace.connect(&bench.target, number, id)
    })? {
        let (_, id) = group(net.add(client)?);
        load.add_writer(id, size_bytes);
    }

    // Skip the warm-up on the emulated network link, whose recording is meant to show the connections' slow start.
    // Without a known rate, next to no envelopes are hashed ahead.
    let warm_rate = if link::is_emulated() {
        0.0
    } else {
        warm_up(&mut net, &mut load)?
    };
    let runs = super::repeat(args, |args| {
        // Hash the envelopes ahead of a short run. Any further ones are hashed as they are sent. The hashes of a long
        // run would take gigabytes, and having only some of them ready would make its end slower than its beginning.
        if args.seconds < LONG.as_secs_f64() {
            let expected_sends = warm_rate * (args.seconds + ramp().as_secs_f64());
            load.prepare((expected_sends * SPARE) as usize);
        }
        let mut run = measure(args, bench.server.as_ref(), &mut net, &mut load)?;
        bench.add_relay_figures(&mut run);
        if let Some(link) = crate::link::shapes() {
            let round_trip_ms = link.up.delay_ms.lowest() + link.down.delay_ms.lowest();
            run.add_delay_share(DIRECTIONS[0].delay_share, round_trip_ms);
        }
        Ok(run)
    })?;

    let what = format!(
        "durable SEND, {connections} connections, {} groups, {size_bytes} B, window {}",
        groups.len(),
        args.window
    );
    Ok(row("ingest", what, runs))
}

/// Loads the relay for a while; returns SENDs per second.
fn warm_up(net: &mut Net, load: &mut Ingest) -> Result<f64, Error> {
    let started = Instant::now();
    load.start(net)?;
    while started.elapsed() < WARM_UP {
        net.turn(Some(TICK), load)?;
    }
    let rate = load.acknowledged as f64 / started.elapsed().as_secs_f64();
    load.stop(net)?;
    Ok(rate)
}

/// Measures one run of the writers in `load`, including the CPU time of `server` if it is given.
pub(super) fn measure(
    args: &Options,
    server: Option<&Process>,
    net: &mut Net,
    load: &mut Ingest,
) -> Result<MeasuredRun, Error> {
    // An emulated link is recorded from the start of the ramp-up, so that the run's time series shows slow start.
    let recorded_ramp = link::record_ramp();
    load.start(net)?;
    let started = Instant::now();
    while started.elapsed() < ramp() {
        net.turn(Some(TICK), load)?;
    }

    load.latencies.reset();
    load.acknowledged = 0;

    let mut window = Window::open_after(server, recorded_ramp)?;
    let length = Duration::from_secs_f64(args.seconds);
    let mut outcome = Ok(());
    while outcome.is_ok() && window.lasts(length, load.acknowledged, &load.latencies) {
        outcome = net.turn(Some(TICK), load);
    }
    let taken = std::mem::replace(&mut load.latencies, latencies());
    let mut run = window.close_after(args, outcome, load.acknowledged, taken)?;

    if run.cut_short.is_none() {
        load.stop(net).unwrap_or_else(|error| run.fail(args, error));
    }
    // Include the SENDs that were acknowledged after the measurement ended, because they may be the slowest.
    run.latencies += &load.latencies;
    Ok(run)
}

/// Writers that each keep `window` SENDs in flight, sending a new one for each SEND_ACK.
pub(super) struct Ingest {
    writers: Vec<Writer>,
    window: usize,
    /// Whether finished operations are followed by new ones.
    open: bool,
    /// The SENDs that remain to be sent; `usize::MAX` if the run ends by time.
    pub(super) left: usize,
    pub(super) acknowledged: u64,
    pub(super) latencies: Latencies,
    /// The sequence number and the envelope hash of every SEND_ACK. They are collected only if this is set to `Some`.
    pub(super) kept: Option<Vec<(u64, [u8; 32])>>,
}

impl Ingest {
    pub(super) fn new(window: usize) -> Self {
        Self {
            writers: Vec::new(),
            window: window.max(1),
            open: false,
            left: usize::MAX,
            acknowledged: 0,
            latencies: latencies(),
            kept: None,
        }
    }

    /// Adds a writer that sends to `group`. Writer `n` uses connection `n` of the [`Net`], so both must be added in the
    /// same order.
    pub(super) fn add_writer(&mut self, group: GroupId, size_bytes: usize) {
        self.writers.push(Writer::new(group, size_bytes));
    }

    /// Computes the hashes of about `count` envelopes in advance, divided evenly among the writers.
    fn prepare(&mut self, count: usize) {
        let each = count / self.writers.len() + 1;
        for writer in &mut self.writers {
            writer.prepare(each);
        }
    }

    pub(super) fn start(&mut self, net: &mut Net) -> Result<(), Error> {
        self.open = true;
        for writer in 0..self.writers.len() {
            net.nudge(writer, self)?;
        }
        Ok(())
    }

    /// Stops sending, and waits for the outstanding answers.
    pub(super) fn stop(&mut self, net: &mut Net) -> Result<(), Error> {
        self.open = false;
        await_last(net, self, LAST_MESSAGES_TIMEOUT, "SEND_ACK", |load| {
            load.writers.iter().all(|writer| writer.under_way() == 0)
        })
    }
}

impl Load for Ingest {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        let (hash, seq) = self.writers[connection].acknowledged(message)?;
        if let Some(kept) = &mut self.kept {
            kept.push((read_uint(seq).unwrap_or_default(), *hash));
        }
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        let writer = &mut self.writers[connection];
        self.acknowledged += writer.finish(now_ns, &mut self.latencies)? as u64;
        if self.open {
            let count = (self.window - writer.under_way()).min(self.left);
            self.left -= count;
            writer.send(count, now_ns, out);
        }
        Ok(())
    }
}

/// A CBOR uint at the beginning of these bytes.
pub(super) fn read_uint(bytes: &[u8]) -> Option<u64> {
    match *bytes {
        [small @ 0..24, ..] => Some(small.into()),
        [24, a, ..] => Some(a.into()),
        [25, a, b, ..] => Some(u16::from_be_bytes([a, b]).into()),
        [26, a, b, c, d, ..] => Some(u32::from_be_bytes([a, b, c, d]).into()),
        [27, a, b, c, d, e, f, g, h, ..] => Some(u64::from_be_bytes([a, b, c, d, e, f, g, h])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::writer::send_ack;
    use super::*;
    use crate::client::wsframe;
    use drover_wire::id::Hash;
    use drover_wire::weald::frame::Frame;

    #[test]
    fn acknowledgements_are_read_as_the_codec_writes_them() {
        for seq in [1, 23, 24, 255, 256, 65_536, 1 << 40] {
            let frame = wsframe::encoded(&Frame::SendAck {
                hash: Hash([9; 32]),
                seq,
            });
            let (hash, rest) = send_ack(&frame).expect("a SEND_ACK");
            assert_eq!((hash, read_uint(rest)), (&[9; 32], Some(seq)));
        }
        let other = wsframe::encoded(&Frame::Bye { reason: b"x" });
        assert!(send_ack(&other).expect_err("not one").to_string().contains("BYE"));
    }
}
