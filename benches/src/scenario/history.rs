//! What a long history costs after a restart: the first SEND to the group, its memory, reconciliation, and how long
//! SENDs to other groups wait meanwhile.

use super::ingest::Ingest;
use super::steady::{Steady, quantile_ms};
use super::{Bench, DRAIN_TIMEOUT, FILL_TIMEOUT, LOADERS, RAMP, Scenario, flag, recon, row, turn_until};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::event_loop::Net;
use crate::figure;
use crate::figure::inflight::latencies;
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_wire::id::GroupId;
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const HISTORY: Scenario = Scenario {
    name: "history",
    about: "First use of a long log after a restart (needs --spawn)",
    example: "--spawn --envelopes 300000",
    headings: flag::OWN_RELAY,
    flags: &[
        flag::SECONDS, flag::SIZE_256, flag::MISSING,
        ("envelopes", "Envelopes in the log [default: 300000, and then 3000000]"),
    ],
    run,
    rows: &[
        RowKind::named(&["history-send"])
            .showing(&[figure::P50_MS.worded("latency", 1), figure::OTHERS_MAX_MS, figure::MEMORY_MIB]),
        RowKind::named(&["history-recon"])
            .showing(&[figure::CPU_MS_EACH, figure::REPEAT_CPU_MS, figure::OTHERS_MAX_MS]),
    ],
    ..Scenario::DEFAULT
};

/// The default numbers of envelopes that are stored in the measured group. Each number is measured separately.
const ENVELOPES: [usize; 2] = [300_000, 3_000_000];
const SIZE_BYTES: usize = 256;
const SETTLE: Duration = Duration::from_millis(1500);

/// Measures each length of history on a relay of its own.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.is_spawned() {
        return Err(Error::Usage(
            "history restarts the relay: --spawn is needed".into(),
        ));
    }

    let mut rows = Vec::new();
    for envelopes in args.envelopes.map_or(ENVELOPES.to_vec(), |stated| vec![stated]) {
        let mut bench = Bench::enter(args, LOADERS)?;
        let group = bench.workspace.groups(1)[0];
        let items = recon::stored(&bench, group, args.size_or(SIZE_BYTES), envelopes)?;
        let mut client = recon::Client::new(group, items, args.missing);
        let reconcile = |client: &mut recon::Client, bench: &Bench| {
            bench.counting_turns(|| {
                // Connect and reconcile exactly once.
                let length = Duration::ZERO;
                let reconciliations_max = 1;
                let (run, _rounds) = client.connection(bench, length, reconciliations_max)?;
                Ok(run)
            })
        };

        // The first RECON after a restart is measured twice: during SENDs to other groups, to see how long those wait,
        // and alone, for its CPU time.
        bench.restart()?;
        let waits = beside_sends(args, &bench, |bench| reconcile(&mut client, bench))?.extra;

        bench.restart()?;
        // Let the restarted relay settle. After the other restarts, `beside_sends` waits by itself.
        thread::sleep(RAMP);
        let mut first = reconcile(&mut client.clone(), &bench)?;

        // Before each reconciliation, the client forgets some pseudo-random envelopes. `first` ran on a clone, so in
        // `repeat` the client forgets the same ones, and the relay can use its cached fingerprints. In `other` it
        // forgets different ones, which shifts the bounds of every range and so misses that cache.
        let repeat = reconcile(&mut client, &bench)?;
        let other = reconcile(&mut client, &bench)?;

        // `cpu_ms_each` is the report's figure for CPU time per reconciliation, of which `first` has only one.
        let cpu_ms = |run: &MeasuredRun| run.server.map_or(f64::NAN, |time| time.ran_ns as f64 / 1e6);
        let cpu = [
            (figure::CPU_MS_EACH, cpu_ms(&first)),
            (figure::REPEAT_CPU_MS, cpu_ms(&repeat)),
            (figure::OTHER_CPU_MS, cpu_ms(&other)),
        ];
        first.extra.extend(waits.into_iter().chain(cpu));

        bench.restart()?;
        let send = beside_sends(args, &bench, |bench| first_send(bench, group))?;
        for (name, what, run) in [("history-send", "SEND", send), ("history-recon", "RECON", first)] {
            let mut row = row(
                name,
                format!("first {what} after a restart, {envelopes} envelopes"),
                vec![run],
            );
            row.settings.insert("envelopes".into(), envelopes.into());
            rows.push(row);
        }
    }
    Ok(rows)
}

fn first_send(bench: &Bench, group: GroupId) -> Result<MeasuredRun, Error> {
    let mut net = Net::new()?;
    let mut load = Ingest::new(1);
    net.add(bench.workspace.connect(&bench.target, 0, group)?)?;
    load.add_writer(group, SIZE_BYTES);
    load.left = 1;

    let window = Window::open(bench.server.as_ref())?;
    load.start(&mut net)?;
    turn_until(&mut net, &mut load, FILL_TIMEOUT, "SEND_ACK", |load| {
        load.acknowledged == 1
    })?;
    window.close(1, std::mem::replace(&mut load.latencies, latencies()))
}

/// Runs `work` while new groups, which it does not use, get SENDs at a fixed rate. Returns its run, with the extra
/// figures replaced by the longest latency of those SENDs, with and without `work`, and the memory the relay gained.
fn beside_sends(
    args: &Options,
    bench: &Bench,
    work: impl FnOnce(&Bench) -> Result<MeasuredRun, Error> + Send,
) -> Result<MeasuredRun, Error> {
    let mut steady = Steady::connect(bench)?;
    let length = Duration::from_secs_f64(args.seconds);
    // Recovery after a restart takes memory, which the relay gives back to the system only after a delay. Wait until
    // its memory has stopped falling, so that this does not hide what `work` adds.
    let mut settled_mib = f64::INFINITY;
    while let mib = bench.memory_mib()?
        && mib < settled_mib - 1.0
    {
        settled_mib = mib;
        steady.send_for(SETTLE)?;
    }
    let alone = steady.alone(length)?;

    let before_mib = bench.memory_mib()?;
    let started = Instant::now();
    let mut run = steady.during(|| work(bench))?;
    // A maximum grows with the number of samples, so the SENDs go on for at least as long as they did alone.
    steady.send_for(length.saturating_sub(started.elapsed()))?;
    steady.drain(DRAIN_TIMEOUT)?;

    run.extra = vec![
        (figure::OTHERS_MAX_MS, quantile_ms(&steady.take_latencies(), 1.0)),
        (figure::OTHERS_IDLE_MAX_MS, quantile_ms(&alone, 1.0)),
        (figure::MEMORY_MIB, bench.memory_mib()? - before_mib),
    ];
    Ok(run)
}
