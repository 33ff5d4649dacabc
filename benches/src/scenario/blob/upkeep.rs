//! Measures the relay's garbage collector on many blobs, and the peak memory of the `export` and `import` commands.

use super::{Device, object_path, timed};
use crate::base::error::{Doing, Error};
use crate::base::keys::random;
use crate::base::options::{Options, Transport};
use crate::client::workspace::Workspace;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{latencies, record};
use crate::report::kind::RowKind;
use crate::scenario::ingest::Ingest;
use crate::scenario::{Bench, LOADERS, Scenario, flag, joined, row};
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::process::parse_kib;
use drover_wire::id::Hash;
use drover_wire::weald::frame::{Frame, Wake};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

#[rustfmt::skip]
pub(in crate::scenario) const BLOB_COLLECT: Scenario = Scenario {
    name: "blob-collect",
    about: "The collector on 100 000 objects (needs --spawn)",
    example: "--spawn --runs 1",
    headings: flag::OWN_RELAY,
    flags: &[("envelopes", "Objects to collect [default: 100000]")],
    run: collect,
    rows: &[RowKind::named(&["blob-collect"]).showing(&[figure::MAX_MS, figure::TURNS_ABOVE_5_MS])],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(in crate::scenario) const ARCHIVE: Scenario = Scenario {
    name: "archive",
    about: "Memory of export and import (needs --spawn)",
    example: "--spawn --runs 1",
    headings: flag::OWN_PLAIN_RELAY,
    flags: &[
        ("envelopes", "Envelopes of 4 KiB in the larger archive, beside an object as large as all of them. Each \
                       takes 24 kB of temporary space [default: 262144]"),
    ],
    transports: &[Transport::Ws],
    run: archive,
    rows: &[RowKind::named(&["export-200m", "import-200m", "export-2g", "import-2g"]).showing(&[figure::MEMORY_MIB])],
    ..Scenario::DEFAULT
};

const OBJECTS: usize = 100_000;
/// The uploads that the relay's budget allows a device in one minute.
const PUTS_PER_DEVICE: usize = 50;
const PROBE_PAUSE: Duration = Duration::from_micros(200);
const ENVELOPE_BYTES: usize = 4096;
const ENVELOPES_PER_MIB: usize = super::MIB / ENVELOPE_BYTES;
/// The default number of envelopes in the larger archive, which hold 1 GiB.
const ARCHIVE_ENVELOPES: usize = 1024 * ENVELOPES_PER_MIB;

/// Times a pass of the garbage collector that loads a workspace after a restart and deletes its `--envelopes` blobs,
/// which were uploaded but never claimed.
///
/// Meanwhile a second workspace on the same shard repeats a request that does not use the store. The run's latencies
/// are those of that request.
fn collect(args: &Options) -> Result<Vec<Row>, Error> {
    let mut args = args.clone();
    args.env
        .extend(["DROVER_SHARDS=1", "WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS=0"].map(String::from));
    let devices = args.envelopes.unwrap_or(OBJECTS).div_ceil(PUTS_PER_DEVICE);
    let mut bench = Bench::enter(&args, devices)?;

    for number in 0..devices {
        let mut device = Device::connect(&bench, number)?;
        for _ in 0..PUTS_PER_DEVICE {
            // The upload is only announced to the relay. An empty file in the object's place stands in for its data.
            let announced_mib = 1;
            let path = object_path(&bench, &device.put(Hash(random()), announced_mib)?)?;
            fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| fs::write(path, ""))
                .doing("create an object")?;
        }
    }

    bench.restart()?;
    let relay = bench.spawned()?;
    let (invite, code) = relay.mint("probe.example")?;
    let probe_devices = 1;
    let other = Workspace::join(&bench.target, &invite, &code, probe_devices)?;
    let connection_number = 0;
    let mut probe = other.connect(&bench.target, connection_number, other.root())?;

    let objects = devices * PUTS_PER_DEVICE;
    let run = bench.counting_turns(|| {
        let no_server_cpu = None;
        let window = Window::open(no_server_cpu)?;
        let mut waits = latencies();
        let summary = thread::scope(|scope| {
            let pass = scope.spawn(|| relay.sweep());
            while !pass.is_finished() {
                let asked = Instant::now();
                probe.send(&encoded(&Frame::Wake(Wake::Query)))?;
                probe.answer(|_| Some(()))?;
                record(&mut waits, asked.elapsed().as_nanos() as u64, 1);
                thread::sleep(PROBE_PAUSE);
            }
            // A failed request gives neither a summary nor a reason. The empty text then fails the check below.
            Ok::<_, Error>(joined(pass).unwrap_or_default())
        })?;

        if !summary.contains(&format!("\"blobs_deleted\":{objects},")) {
            return Err(Error::Unexpected(format!("the pass reported {summary}")));
        }
        let mut run = window.close(objects as u64, waits)?;
        run.extra = vec![(figure::MAX_MS, run.latencies.max() as f64 / 1e6)];
        Ok(run)
    })?;
    Ok(vec![row(
        "blob-collect",
        format!("{objects} objects collected; round trips beside it"),
        vec![run],
    )])
}

/// Exports a running relay and imports the archive, with 200 MiB and with 2 GiB of data. In both cases, half of the
/// data is envelopes and the other half is one object. An operation is one MiB of that data.
///
/// `--envelopes` scales both archives, whose halves are rounded up to whole MiB. The rows keep their names.
fn archive(args: &Options) -> Result<Vec<Row>, Error> {
    let envelopes = args.envelopes.unwrap_or(ARCHIVE_ENVELOPES).max(1);
    let large_half_mib = envelopes.div_ceil(ENVELOPES_PER_MIB);
    let small_half_mib = (large_half_mib * 200).div_ceil(2048);

    let mut rows = Vec::new();
    for (half_mib, names) in [
        (small_half_mib, ["export-200m", "import-200m"]),
        (large_half_mib, ["export-2g", "import-2g"]),
    ] {
        let bench = Bench::enter(args, LOADERS)?;
        Ingest::fill(
            &bench,
            bench.workspace.root(),
            ENVELOPE_BYTES,
            half_mib * ENVELOPES_PER_MIB,
        )?;
        Device::connect(&bench, 0)?.upload(half_mib as u64)?;
        let mib = 2 * half_mib as u64;

        let relay = bench.spawned()?;
        let export = relay.command(&["export", "archive.tar"]);
        let mut import = relay.command(&["import", "archive.tar"]);
        import.env("DROVER_DATA_DIR", relay.data_dir().join("imported"));
        for (name, mut command) in names.into_iter().zip([export, import]) {
            let ops = mib;
            let run = peak_memory(command.current_dir(relay.data_dir()), ops)?;
            rows.push(row(name, format!("MiB of an archive of {mib} MiB"), vec![run]));
        }
    }
    Ok(rows)
}

/// Runs and times a command, which counts as `ops` operations. Reports its peak resident memory as `memory_mib`.
fn peak_memory(command: &mut Command, ops: u64) -> Result<MeasuredRun, Error> {
    let (mut run, bytes) = timed(ops, || {
        let mut child = command.stdout(Stdio::null()).spawn().doing("start the command")?;
        let mut peak = 0;
        loop {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
            peak = parse_kib(&status, "VmHWM:").unwrap_or(peak);
            match child.try_wait().doing("wait for the command")? {
                Some(ended) if ended.success() => return Ok(peak),
                Some(ended) => return Err(Error::Unexpected(ended.to_string())),
                None => thread::sleep(Duration::from_millis(5)),
            }
        }
    })?;
    run.extra = vec![(figure::MEMORY_MIB, bytes as f64 / super::MIB as f64)];
    Ok(run)
}
