//! Publishes access sets of the maximum size, each replacing some connected devices with new ones. An operation is one
//! publication, including its response and the closing of the removed devices' connections.

use super::{Bench, Scenario, flag, row};
use crate::base::error::Error;
use crate::base::keys::new_key;
use crate::base::options::Options;
use crate::client::blocking::BlockingClient;
use crate::client::workspace::DEVICES_MAX;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::report::kind::{RowKind, at_most};
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_wire::id::Hash;
use drover_wire::weald::frame::Frame;
use ed25519_dalek::SigningKey;
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const ACCESS: Scenario = Scenario {
    name: "access",
    about: "Publishing an access set that evicts devices",
    example: "--spawn",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, ("connections", "Connections that each publication evicts [default: 100]")],
    run: |args| Ok(vec![run(args)?]),
    rows: &[RowKind::named(&["access"])
        .showing(&[figure::P50_MS, figure::CPU_MS_EACH, figure::LAST_EVICTION_MS_MAX])
        .reaching(&[
            at_most(5.0, figure::CPU_MS_EACH, "CPU ms per publication of 4096 entries"),
            at_most(0.0, figure::OPEN_AT_ANSWER_MAX, "dropped connections open at the answer"),
        ])],
    ..Scenario::DEFAULT
};

/// The default number of connected devices that one publication removes.
const DROPPED: usize = 100;
/// A run ends early after this many publications, because it uses one connection and the relay limits ACCESS frames per
/// connection and minute.
const PUBLICATIONS_PER_CONNECTION_MAX: usize = 25;
/// Idle time before reading the relay's CPU time, because the counter of a running thread lags.
const SETTLE: Duration = Duration::from_millis(5);
/// How long a removed device may stay connected.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the scenario.
fn run(args: &Options) -> Result<Row, Error> {
    let dropped = args.connections.unwrap_or(DROPPED).clamp(1, DEVICES_MAX);
    let mut bench = Bench::enter(args, DEVICES_MAX)?;
    let entries = bench.workspace.authority()?.entries();

    let mut runs = Vec::new();
    for _ in 0..args.runs {
        runs.push(measure(args, &mut bench, dropped)?);
    }
    let what = format!("publication of {entries} entries that drops {dropped} connections");
    Ok(row("access", what, runs))
}

fn measure(args: &Options, bench: &mut Bench, dropped: usize) -> Result<MeasuredRun, Error> {
    let mut publisher = bench.workspace.connect_founder(&bench.target, &[])?;

    let started = Instant::now();
    let mut windows = Vec::new();
    let mut still_connected_max = 0;
    let mut eviction_delay_max = Duration::ZERO;
    while windows.is_empty()
        || (windows.len() < PUBLICATIONS_PER_CONNECTION_MAX && started.elapsed().as_secs_f64() < args.seconds)
    {
        let first_device = windows.len() * dropped;
        let one = publication(bench, &mut publisher, first_device, dropped)?;
        still_connected_max = still_connected_max.max(one.open_at_answer);
        eviction_delay_max = eviction_delay_max.max(one.eviction_delay);
        windows.push(one.run);
    }

    // The loop has made at least one window, so the merge cannot fail and this error is never shown.
    let mut run =
        MeasuredRun::merged(windows).ok_or_else(|| Error::Usage("--runs has to be above 0".into()))?;
    run.extra = vec![
        (figure::OPEN_AT_ANSWER_MAX, still_connected_max as f64),
        (
            figure::LAST_EVICTION_MS_MAX,
            eviction_delay_max.as_secs_f64() * 1e3,
        ),
    ];
    if let Some(server) = run.server {
        run.extra
            .push((figure::CPU_MS_EACH, server.ran_ns as f64 / run.ops as f64 / 1e6));
    }
    Ok(run)
}

struct Publication {
    run: MeasuredRun,
    /// How many of the removed devices were still connected when the relay's answer to the publication was read.
    open_at_answer: usize,
    /// The time from the relay's answer until the last removed device was seen disconnected. The connections are polled
    /// in turn.
    eviction_delay: Duration,
}

/// Connects `dropped` devices starting at `first`, publishes a set without them, and waits until they are disconnected.
fn publication(
    bench: &mut Bench,
    publisher: &mut BlockingClient,
    first: usize,
    dropped: usize,
) -> Result<Publication, Error> {
    let places = first..first + dropped;
    let root = bench.workspace.root();
    let old: Vec<SigningKey> = places
        .clone()
        .map(|place| bench.workspace.device(place).clone())
        .collect();
    let mut connections: Vec<BlockingClient> = old
        .iter()
        .map(|device| BlockingClient::authenticated(&bench.target, device, &[root]))
        .collect::<Result<_, _>>()?;

    let new: Vec<SigningKey> = places.clone().map(|_| new_key()).collect();
    let set = bench.workspace.authority()?.replacing(&old, &new);
    let frame = encoded(&Frame::Access { body: &set.encode() });
    let digest = set.digest();
    // Let the relay's CPU counter catch up with the logins, so that they are not measured.
    thread::sleep(SETTLE);

    let mut latencies: Latencies = latencies();
    let window = Window::open(bench.server.as_ref())?;
    publisher.send(&frame)?;
    let answer = publisher.answer(|frame| match frame {
        Frame::Access { body } => Hash::from_slice(body),
        _ => None,
    })?;
    let answered = Instant::now();
    let publications = 1;
    record(&mut latencies, window.elapsed().as_nanos() as u64, publications);

    let open_at_answer = still_open(&mut connections)?;
    let pause_ms = 0;
    crate::base::wait::poll(EVICTION_TIMEOUT, pause_ms, || {
        still_open(&mut connections).map(|open| (open == 0).then_some(()))
    })?
    .ok_or_else(|| Error::Unexpected("a dropped device keeps its connection".into()))?;
    let eviction_delay = answered.elapsed();

    // Let the relay's CPU counter catch up. The pause lowers the run's rate, but is not part of its latency.
    thread::sleep(SETTLE);
    let run = window.close(1, latencies)?;

    if answer != digest {
        return Err(Error::Unexpected("another access set was accepted".into()));
    }
    bench.workspace.authority()?.accepted(set);
    for (place, device) in places.zip(new) {
        bench.workspace.replace_device(place, device);
    }
    Ok(Publication {
        run,
        open_at_answer,
        eviction_delay,
    })
}

/// Removes the closed connections and returns how many are left.
fn still_open(connections: &mut Vec<BlockingClient>) -> Result<usize, Error> {
    let mut open = Vec::new();
    for mut connection in connections.drain(..) {
        if !connection.has_ended()? {
            open.push(connection);
        }
    }
    *connections = open;
    Ok(connections.len())
}
