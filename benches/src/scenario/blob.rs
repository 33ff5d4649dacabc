//! Measures blob transfers on a relay that keeps its blobs in a local folder: an upload compared with `dd`, a download
//! compared with nginx, and the latency of SENDs during transfers. An operation of a transfer is one MiB.

pub(super) mod upkeep;

use super::steady::{self, Steady};
use super::{Bench, Scenario, flag, joined, row};
use crate::base::children;
use crate::base::error::{Doing, Error};
use crate::base::keys::random;
use crate::base::options::heading::SPAWNED;
use crate::base::options::{Options, Transport};
use crate::client::blocking::BlockingClient;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::latencies;
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::ports::free_address;
use crate::server::table::{DD, NGINX};
use drover_wire::id::Hash;
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::frame::Frame;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const BLOB: Scenario = Scenario {
    name: "blob",
    about: "Media transfers beside dd and nginx (needs --spawn)",
    example: "--spawn",
    headings: &[SPAWNED],
    flags: &[("size", "Bytes of the object, rounded up to whole MiB [default: 1073741824]")],
    transports: &[Transport::Ws],
    run,
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const BLOB_SEND: Scenario = Scenario {
    name: "blob-send",
    about: "SEND latency during media transfers (needs --spawn)",
    example: "--spawn --seconds 2 --runs 5",
    headings: flag::OWN_PLAIN_RELAY,
    flags: &[flag::SECONDS],
    transports: &[Transport::Ws],
    run: sends,
    rows: &[RowKind::named(&["blob-send"]).showing(&[figure::P99_TIMES, figure::P99_MS, figure::P99_MS_IDLE])],
    ..Scenario::DEFAULT
};

const MIB: usize = 1 << 20;
const PART_MIB: u64 = 64;
/// The default size of the object that is uploaded and downloaded.
const OBJECT_BYTES: usize = 1 << 30;
const TRANSFERS: usize = 8;
/// Time for the disk to discard the files of the previous run. That work would slow the SENDs that are measured without
/// transfers, for comparison.
const SETTLE: Duration = Duration::from_secs(3);

/// One device's connection.
struct Device<'a> {
    bench: &'a Bench,
    client: BlockingClient,
}

impl<'a> Device<'a> {
    fn connect(bench: &'a Bench, number: usize) -> Result<Self, Error> {
        let client = bench
            .workspace
            .connect(&bench.target, number, bench.workspace.root())?;
        Ok(Self { bench, client })
    }

    /// Sends a BLOB request, and returns the URL or the id of the multipart upload that the answer contains. The answer
    /// to `MultipartComplete` has neither, so the result is then empty.
    fn ask(&mut self, request: &Request<'_>) -> Result<Vec<u8>, Error> {
        self.client.send(&encoded(&Frame::Blob {
            payload: &request.encode(),
        }))?;
        self.client.answer(|frame| {
            let Frame::Blob { payload } = frame else {
                return None;
            };
            match Response::decode(payload).ok()? {
                Response::Upload { url, .. }
                | Response::PartUpload { url, .. }
                | Response::Download { url, .. } => Some(url.into()),
                Response::Multipart { session, .. } => Some(session.into()),
                other => (other == Response::Completed).then(Vec::new),
            }
        })
    }

    fn put(&mut self, hash: Hash, mib: u64) -> Result<Vec<u8>, Error> {
        self.ask(&Request::Put {
            workspace: b"",
            group: self.bench.workspace.root(),
            hash,
            ciphertext_bytes: mib << 20,
        })
    }

    /// Uploads an object, and returns its download URL.
    fn upload(&mut self, mib: u64) -> Result<Vec<u8>, Error> {
        let hash = Hash(random());
        if mib > PART_MIB {
            self.upload_parts(hash, mib)?;
        } else {
            transfer(&self.put(hash, mib)?, mib, || true).doing("upload an object")?;
        }

        self.ask(&Request::Get {
            workspace: b"",
            group: self.bench.workspace.root(),
            hash,
        })
    }

    /// Uploads an object that is too large for one request, one part after another.
    fn upload_parts(&mut self, hash: Hash, mib: u64) -> Result<(), Error> {
        let session = &self.put(hash, mib)?[..];

        let mut parts = Vec::new();
        for (part_number, from) in (1..).zip((0..mib).step_by(PART_MIB as usize)) {
            let part_mib = PART_MIB.min(mib - from);
            let url = self.ask(&Request::MultipartPart {
                session,
                part_number,
                part_bytes: part_mib << 20,
            })?;
            transfer(&url, part_mib, || true).doing("upload a part")?;
            parts.push((part_number, &b""[..]));
        }

        self.ask(&Request::MultipartComplete { session, parts })?;
        Ok(())
    }
}

/// Uploads `mib` MiB of random data, or downloads if `mib` is 0. Calls `goes_on` after each MiB to ask
/// whether to continue. Returns the MiB received.
fn transfer(url: &[u8], mib: u64, mut goes_on: impl FnMut() -> bool) -> io::Result<u64> {
    static PAYLOAD: std::sync::LazyLock<Vec<u8>> =
        std::sync::LazyLock::new(|| (0..MIB).map(|_| fastrand::u8(..)).collect());

    let url = String::from_utf8_lossy(url);
    let (host, path) = url
        .trim_start_matches("http://")
        .split_once('/')
        .unwrap_or_default();

    let mut stream = TcpStream::connect(host)?;
    let method = if mib > 0 { "PUT" } else { "GET" };
    let head = format!(
        "{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        mib << 20
    );
    stream.write_all(head.as_bytes())?;

    for _ in 0..mib {
        stream.write_all(&PAYLOAD)?;
        if !goes_on() {
            return Ok(0);
        }
    }

    let mut stream = BufReader::new(stream);
    let mut status = String::new();
    stream.read_line(&mut status)?;
    if !status.starts_with("HTTP/1.1 200") {
        return Err(io::Error::other(status));
    }

    // Only whole MiB are counted, so the rest of the header can be read as part of the body. The end of the stream and
    // any other read error both end the count.
    let mut buffer = vec![0; MIB];
    let mut received = 0;
    while stream.read_exact(&mut buffer).is_ok() && goes_on() {
        received += 1;
    }
    Ok(received)
}

/// The file behind an object's URL.
fn object_path(bench: &Bench, url: &[u8]) -> Result<PathBuf, Error> {
    let url = String::from_utf8_lossy(url);
    let name = url
        .split_once("/blob/")
        .and_then(|(_, rest)| rest.split('?').next());
    Ok(bench
        .spawned()?
        .data_dir()
        .join("blobs")
        .join(name.unwrap_or_default()))
}

fn timed<T>(ops: u64, work: impl FnOnce() -> Result<T, Error>) -> Result<(MeasuredRun, T), Error> {
    let window = Window::open(None)?;
    let value = work()?;
    Ok((window.close(ops, latencies())?, value))
}

/// Downloads the object twice, and measures the second time, when the file is in the page cache.
fn download(url: &[u8], mib: u64) -> Result<MeasuredRun, Error> {
    let once = || match transfer(url, 0, || true).doing("download")? {
        received if received == mib => Ok(()),
        short => Err(Error::Unexpected(format!("a download of {short} MiB"))),
    };
    once()?;
    let (run, ()) = timed(mib, once)?;
    Ok(run)
}

/// Measures the upload and the download beside `dd` and, if it is installed, nginx. `sends` measures the SENDs.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let devices = 1;
    let bench = Bench::enter(args, devices)?;
    let scratch = bench.spawned()?.data_dir();
    let device_number = 0;
    let mut device = Device::connect(&bench, device_number)?;

    let mib = args.size_or(OBJECT_BYTES).div_ceil(MIB).max(1) as u64;
    let size = if mib.is_multiple_of(1024) {
        format!("{} GiB", mib / 1024)
    } else {
        format!("{mib} MiB")
    };

    let (up, url) = timed(mib, || device.upload(mib))?;
    let file = object_path(&bench, &url)?;
    let mut rows = vec![
        row("blob-upload", format!("MiB of a {size} upload, synced"), vec![up]),
        row(
            "blob-download",
            format!("MiB of a {size} download"),
            vec![download(&url, mib)?],
        ),
    ];

    rows.extend(
        nginx(&file, mib, &scratch)?
            .map(|run| Row::of(NGINX.doing(""), "the same file from nginx".into(), vec![run])),
    );

    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", file.display()))
        .args(["of=copy", "bs=1M", "conv=fsync"])
        .current_dir(&scratch);
    let (run, done) = timed(mib, || dd.output().doing("run dd"))?;
    if !done.status.success() {
        return Err(Error::Spawn(String::from_utf8_lossy(&done.stderr).into()));
    }
    rows.push(Row::of(
        DD.doing(""),
        "the same bytes, dd conv=fsync".into(),
        vec![run],
    ));
    Ok(rows)
}

/// Measures the latency of SENDs during eight concurrent blob transfers, which go as fast as the relay lets them.
fn sends(args: &Options) -> Result<Vec<Row>, Error> {
    let bench = Bench::enter(args, steady::WRITERS)?;
    let mut device = Device::connect(&bench, 0)?;
    let url = device.upload(PART_MIB + 1)?;
    thread::sleep(SETTLE);

    let mut rows = Vec::new();
    for uploads in [0, TRANSFERS / 2, TRANSFERS] {
        let mut jobs = vec![(url.clone(), 0); TRANSFERS];
        for job in &mut jobs[..uploads] {
            *job = (device.put(Hash(random()), PART_MIB)?, PART_MIB);
        }
        let what = format!(
            "SEND during {uploads} uploads and {} downloads",
            TRANSFERS - uploads
        );
        let mut row = row("blob-send", what, vec![sends_beside(args, &bench, &jobs)?]);
        row.settings.insert("uploads".into(), uploads.into());
        rows.push(row);
    }
    Ok(rows)
}

/// Measures a download of `file` from nginx. Returns `None` if nginx is not installed.
fn nginx(file: &Path, mib: u64, scratch: &Path) -> Result<Option<MeasuredRun>, Error> {
    let address = free_address()?;
    // nginx creates these folders when it starts. Their default places may be writable only by root.
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path nginx;"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; sendfile on; tcp_nopush on; \
         {temporary} server {{ listen {address}; location = /object {{ alias {file:?}; }} }} }}"
    );
    fs::write(scratch.join("nginx.conf"), config).doing("configure nginx")?;

    let mut command = Command::new("nginx");
    command
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(scratch)
        .stdin(Stdio::null());
    let Ok(mut child) = command.spawn() else {
        crate::tell!("NOT MEASURED: nginx is not installed (Debian: apt-get install nginx-light)");
        return Ok(None);
    };
    let folder_to_remove = None;
    children::remember(child.id(), folder_to_remove);

    let listening = crate::server::spawn::wait_for_listener(&address, Instant::now() + super::DRAIN_TIMEOUT);
    let run = listening
        .map_err(|what| Error::Spawn(what.into()))
        .and_then(|()| download(format!("http://{address}/object").as_bytes(), mib));

    let _ = child.kill().and_then(|()| child.wait());
    children::forget(child.id());
    run.map(Some)
}

/// Measures SENDs at a fixed rate, first alone and then while each of the `jobs` repeats its transfer. A job is a URL
/// and the MiB to upload to it, or 0 for a download.
fn sends_beside(args: &Options, bench: &Bench, jobs: &[(Vec<u8>, u64)]) -> Result<MeasuredRun, Error> {
    let mut steady = Steady::connect(bench)?;
    let stop = AtomicBool::new(false);
    let transferred_mib = AtomicU64::new(0);
    let mut measure = || {
        steady.warm_up()?;
        transferred_mib.store(0, Relaxed);
        let no_server_cpu = None;
        let window = Window::open(no_server_cpu)?;
        steady.send_for(Duration::from_secs_f64(args.seconds))?;
        let latencies = steady.take_latencies();
        Ok::<_, Error>((window.close(latencies.len(), latencies)?, bench.memory_mib()?))
    };

    let repeat = |(url, mib): &(Vec<u8>, u64)| {
        // These threads stand for clients on other machines, so they yield the CPU.
        let _ = rustix::process::nice(19);
        while !stop.load(Relaxed) {
            transfer(url, *mib, || {
                transferred_mib.fetch_add(1, Relaxed);
                !stop.load(Relaxed)
            })?;
        }
        io::Result::Ok(())
    };

    let (idle, idle_memory_mib) = measure()?;
    let (mut busy, busy_memory_mib) = thread::scope(|scope| {
        let threads: Vec<_> = jobs.iter().map(|job| scope.spawn(|| repeat(job))).collect();
        let measured = measure();
        stop.store(true, Relaxed);
        threads.into_iter().try_for_each(joined).doing("transfer")?;
        measured
    })?;

    busy.extra = steady::p99_figures(
        &idle.latencies,
        &busy.latencies,
        figure::P99_MS_IDLE,
        figure::P99_TIMES,
    );
    busy.extra.extend([
        (
            figure::TRANSFER_MIB_PER_S,
            transferred_mib.into_inner() as f64 / args.seconds,
        ),
        (
            figure::MEMORY_MIB_EACH,
            (busy_memory_mib - idle_memory_mib) / jobs.len() as f64,
        ),
    ]);
    Ok(busy)
}
