//! Memory and CPU time of authenticated connections that do nothing.

use super::{Bench, Scenario, TICK, flag, row};
use crate::base::error::Error;
use crate::base::options::tools::Stack;
use crate::base::options::usage::Flag;
use crate::base::options::{Options, Transport};
use crate::client::blocking::{self, BlockingClient, open_all};
use crate::client::event_loop::{Load, Net};
use crate::client::login::{Device, Logins};
use crate::figure;
use crate::figure::inflight::latencies;
use crate::report::kind::{RowKind, at_most};
use crate::server::baseline::forward::Forwarder;
use crate::server::baseline::quic;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::process::Process;
use crate::server::resources::Demand;
use crate::server::table::RAW;
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const IDLE: Scenario = Scenario {
    name: "idle",
    about: "Memory of idle connections",
    example: "--spawn --connections 5000",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, CONNECTIONS_FLAG, flag::BASELINES],
    run: |args| Ok(vec![run(args)?]),
    // Unless the user has chosen the transports, only ws is measured, so TLS is added.
    expand: Some(|args| {
        if args.is_spawned() && args.transports.is_empty() { vec![IDLE, IDLE_TLS] } else { vec![IDLE] }
    }),
    baselines,
    demand,
    rows: &[RowKind::named(&["idle"])
        .reaching(&[at_most(4.0, figure::KIB_PER_CONNECTION, "KiB per idle connection, plain")])],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const IDLE_TLS: Scenario = Scenario {
    name: "idle-tls",
    about: "Idle, over TLS only",
    example: "--spawn --connections 5000",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, CONNECTIONS_FLAG],
    default_transports: &[Transport::Wss],
    run: |args| Ok(vec![run(args)?]),
    demand,
    rows: &[RowKind::named(&["idle-tls"]).reaching(&[
        at_most(20.0, figure::KIB_PER_CONNECTION, "KiB per idle connection, TLS").over(Transport::Wss),
    ])],
    ..Scenario::DEFAULT
};

const CONNECTIONS_FLAG: Flag = ("connections", "Idle connections [default: 9000]");

/// The default number of connections.
const CONNECTIONS: usize = 9000;
/// The allocator, the kernel and QUIC's path probing get this long to settle.
const SETTLE: Duration = Duration::from_secs(1);

/// Returns the most connections that are open at once: a batch that warms the relay up, and a second one whose memory
/// is measured.
fn demand(args: &Options) -> Demand {
    Demand::with_shared_sockets(connections(args).saturating_mul(2))
}

/// Measures the relay.
fn run(args: &Options) -> Result<Row, Error> {
    let connections = connections(args);
    let runs = (0..args.runs).map(|_| {
        // Each run needs a fresh relay, because a used one would reuse the memory of an earlier run.
        let bench = Bench::enter(args, connections)?;
        let server = bench
            .server
            .as_ref()
            .ok_or_else(|| Error::Usage("idle needs --spawn, --pid or --metrics".into()))?;
        measure_devices(args, &bench, server)
    });

    let (name, over) = match args.transport() {
        Transport::Ws => ("idle", "plain"),
        _ => ("idle-tls", "TLS"),
    };
    Ok(row(
        name,
        format!("{connections} idle authenticated connections, {over}"),
        runs.collect::<Result<_, _>>()?,
    ))
}

/// Measures the bare quinn-proto forwarder, if one of the transports is QUIC.
fn baselines(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.has_transport(|transport| transport.quic().is_some()) {
        return Ok(Vec::new());
    }
    // Each client of the forwarder has its own socket, whereas the relay's QUIC clients can share sockets. So the
    // forwarder gets at most `CONNECTIONS` clients in a batch, to keep this baseline from needing more open files than
    // the measurement of the relay.
    let args = &Options {
        connections: Some(connections(args).min(CONNECTIONS)),
        ..args.clone()
    };

    let runs = (0..args.runs).map(|_| {
        let (forwarder, target) = Forwarder::quic(Stack::Proto)?;
        measure(args, &forwarder.process, |number| quic::join(&target, number))
    });
    let what = format!("{} idle connections, bare quinn-proto", connections(args));
    Ok(vec![Row::of(
        RAW.doing("quinn-idle"),
        what,
        runs.collect::<Result<_, _>>()?,
    )])
}

fn connections(args: &Options) -> usize {
    args.connections.unwrap_or(CONNECTIONS).max(1)
}

/// The load of connections that expect no message.
struct Silence;

impl Load for Silence {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        Err(blocking::unexpected(&blocking::decode(message)?))
    }

    fn settle(&mut self, _: usize, _: u64, _: &mut Vec<u8>) -> Result<(), Error> {
        Ok(())
    }
}

/// Measures the memory per idle connection like [`measure`], with the devices of the bench's workspace. Their
/// connections are served by the bench's event loop, which answers the relay's pings however long the logins take.
fn measure_devices(args: &Options, bench: &Bench, server: &Process) -> Result<MeasuredRun, Error> {
    // The relay finds a connection's workspace by the groups that it names in CONNECT, so `named` adds a known one.
    let group_count = 1;
    let named = bench.workspace.named(bench.workspace.groups(group_count)[0]);
    let describe = |number| Device {
        target: &bench.target,
        key: bench.workspace.device(number),
        named,
        greeting: None,
        subscription: None,
    };
    let rest = |net: &mut Net, length: Duration| {
        let began = Instant::now();
        while began.elapsed() < length {
            net.turn(Some(TICK), &mut Silence)?;
        }
        Ok::<_, Error>(())
    };

    let mut net = Net::new()?;
    let mut grow = || {
        let first = net.connections();
        Logins::in_turn(first..first + connections(args), &describe).finish(&mut net, &mut Silence)?;
        rest(&mut net, SETTLE)?;
        server.resident_bytes()
    };
    // The first batch of connections bears the one-time costs, so only the second is measured.
    let before = grow()?;
    let after = grow()?;

    let window = Window::open(Some(server))?;
    rest(&mut net, window_length(args))?;
    close_with_memory_per_connection(args, window, after.saturating_sub(before))
}

fn window_length(args: &Options) -> Duration {
    Duration::from_secs_f64(args.seconds.min(2.0))
}

/// Closes `window`, and adds the memory per connection to the run. `added_bytes` is by how much the server's memory
/// grew when the measured connections were opened.
fn close_with_memory_per_connection(
    args: &Options,
    window: Window<'_>,
    added_bytes: u64,
) -> Result<MeasuredRun, Error> {
    let mut run = window.close(0, latencies())?;
    let each = added_bytes as f64 / connections(args) as f64 / 1024.0;
    run.extra = vec![(figure::KIB_PER_CONNECTION, each)];
    Ok(run)
}

/// Measures how much memory each idle connection adds to `server`. `open` opens the connection with a given number.
pub(super) fn measure(
    args: &Options,
    server: &Process,
    open: impl Fn(usize) -> Result<BlockingClient, Error> + Sync,
) -> Result<MeasuredRun, Error> {
    let grow = || {
        let mut clients = open_all(connections(args), &open)?;
        for _ in 0..20 {
            for client in &mut clients {
                client.acknowledge()?;
            }
            thread::sleep(SETTLE / 20);
        }
        Ok::<_, Error>((clients, server.resident_bytes()?))
    };

    // The first batch of connections causes the one-time allocations and reuses the memory that the set-up has freed,
    // so the second batch shows the true growth.
    let (_warm, before) = grow()?;
    let (_idle, after) = grow()?;

    let window = Window::open(Some(server))?;
    thread::sleep(window_length(args));
    close_with_memory_per_connection(args, window, after.saturating_sub(before))
}
