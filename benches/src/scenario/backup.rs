//! Measures backups: an incremental export compared with a full one, and the latency of one workspace's SENDs while
//! another workspace is imported into the same relay.

use super::ingest::Ingest;
use super::steady::{self, Steady};
use super::{Bench, DRAIN_TIMEOUT, LOADERS, Scenario, flag, row};
use crate::base::error::{Doing, Error};
use crate::base::options::{Options, Transport};
use crate::client::workspace::Workspace;
use crate::figure;
use crate::figure::inflight::latencies;
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::spawn::Relay;
use std::fs;
use std::path::Path;
use std::time::Duration;

#[rustfmt::skip]
pub(super) const BACKUP: Scenario = Scenario {
    name: "backup",
    about: "An increment beside a full export; SENDs during import --add (needs --spawn)",
    example: "--spawn --envelopes 100000",
    headings: flag::OWN_PLAIN_RELAY,
    flags: &[
        flag::SECONDS, flag::SIZE_256,
        ("envelopes", "Envelopes in the workspace [default: 1000000]"),
        ("groups", "Groups that they are spread over [default: 50]"),
    ],
    notes: &["The figure p99_ratio divides the p99 of SENDs during the import by their p99 before it."],
    transports: &[Transport::Ws],
    run,
    rows: &[
        RowKind::named(&["backup-increment"]).showing(&[figure::BYTES_PERCENT, figure::TIME_PERCENT]),
        RowKind::named(&["backup-add"]).showing(&[figure::P99_RATIO, figure::P99_MS, figure::RATE_PER_S]),
    ],
    ..Scenario::DEFAULT
};

const ENVELOPES: usize = 1_000_000;
const GROUPS: usize = 50;
const SIZE_BYTES: usize = 256;
const TENANT: &str = "tenant.example";
/// The time for a new relay to finish its own first writes.
const SETTLE: Duration = Duration::from_secs(1);

/// Fills a workspace with `--envelopes` envelopes. Each run then exports the whole relay, adds 1 % more envelopes to
/// every group, makes an incremental export, and imports an archive of the workspace into another relay.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let devices = 1;
    let mut source = Bench::enter(args, devices)?;
    // The workspace that is filled is a new one with a known name, which `export --workspace` needs.
    let (invite, code) = source.spawned()?.mint(TENANT)?;
    source.workspace = Workspace::join(&source.target, &invite, &code, LOADERS)?;
    let groups = source.workspace.groups(args.groups.unwrap_or(GROUPS).max(1));
    let each = args.envelopes.unwrap_or(ENVELOPES).div_ceil(groups.len());

    let fill = |count| {
        let fill = |group: &_| Ingest::fill(&source, *group, args.size_or(SIZE_BYTES), count).map(drop);
        groups.iter().try_for_each(fill)
    };
    fill(each)?;

    let relay = source.spawned()?;
    let envelopes = (each * groups.len()) as u64;
    let [full, increment, tenant] =
        ["full.tar", "increment.tar", "tenant.tar"].map(|name| relay.data_dir().join(name));
    let text = |path: &Path| path.display().to_string();
    let bytes = |path: &Path| {
        fs::metadata(path)
            .map(|meta| meta.len() as f64)
            .doing("measure an archive")
    };
    // This export only prepares the archive for the imports, and is not reported.
    let no_ops = 0;
    command(relay, &["export", "--workspace", TENANT, &text(&tenant)], no_ops)?;

    let mut fulls = Vec::new();
    let mut increments = Vec::new();
    let mut adds = Vec::new();
    for _ in 0..args.runs {
        let mut whole = command(relay, &["export", &text(&full)], envelopes)?;
        fill(each.div_ceil(100))?;
        let mut changed = command(
            relay,
            &["export", "--since", &text(&full), &text(&increment)],
            envelopes,
        )?;

        whole.extra = vec![(figure::ARCHIVE_MIB, bytes(&full)? / f64::from(1 << 20))];
        // Both exports count the same operations, so the ratio of their rates is the inverse ratio of their times.
        changed.extra = vec![
            (figure::BYTES_PERCENT, 100.0 * bytes(&increment)? / bytes(&full)?),
            (figure::TIME_PERCENT, 100.0 * whole.rate() / changed.rate()),
        ];
        fulls.push(whole);
        increments.push(changed);

        adds.push(add_beside_sends(args, &text(&tenant), envelopes)?);
    }

    Ok(vec![
        row(
            "backup-full",
            format!("export of {envelopes} envelopes in {} groups", groups.len()),
            fulls,
        ),
        row(
            "backup-increment",
            "export --since, after 1 % more in each group".into(),
            increments,
        ),
        row(
            "backup-add",
            "import --add of them; latencies of another tenant's SENDs".into(),
            adds,
        ),
    ])
}

/// Runs and times a command of the relay's executable, such as `export`. The result counts as `ops` operations.
fn command(relay: &Relay, arguments: &[&str], ops: u64) -> Result<MeasuredRun, Error> {
    let window = Window::open(None)?;
    let done = relay.command(arguments).output().doing("run the command")?;
    if !done.status.success() {
        return Err(Error::Unexpected(
            String::from_utf8_lossy(&done.stderr).trim().into(),
        ));
    }
    window.close(ops, latencies())
}

/// Imports `archive` into a new relay with `import --add`. Meanwhile a workspace that is already on that relay sends at
/// a fixed rate, and the run's latencies are those of its SENDs. For comparison, they are first measured for
/// `--seconds` without the import.
fn add_beside_sends(args: &Options, archive: &str, envelopes: u64) -> Result<MeasuredRun, Error> {
    let bench = Bench::enter(args, steady::WRITERS)?;
    let relay = bench.spawned()?;
    let mut steady = Steady::connect(&bench)?;

    // The disk may still be writing and freeing the files of the earlier exports. Finish that now, so that it does not
    // slow the SENDs that are measured next for comparison.
    rustix::fs::sync();
    steady.send_for(SETTLE)?;
    let alone = steady.alone(Duration::from_secs_f64(args.seconds))?;

    let mut run = steady.during(|| command(relay, &["import", "--add", archive], envelopes))?;
    steady.drain(DRAIN_TIMEOUT)?;

    run.latencies = steady.take_latencies();
    run.extra = steady::p99_figures(&alone, &run.latencies, figure::ALONE_P99_MS, figure::P99_RATIO);
    Ok(run)
}
