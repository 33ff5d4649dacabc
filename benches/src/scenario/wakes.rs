//! Measures wakes, the push notifications that the relay sends for devices that are offline. The push gateway takes 100
//! ms to answer, and the relay has its default push settings.
//!
//! The relay merges the wakes for one device within a coalescing window (`WEALD_RELAY_PUSH_COALESCE_MS`). Each
//! workspace gets its next message only after that window has passed, so that every message wakes all its devices. An
//! operation is one wake, and its latency runs from the SEND to the gateway, including that window.

use super::cluster::tenants::FOUNDERS;
use super::{Bench, Scenario, flag, row, stamped};
use crate::base::error::{Doing, Error};
use crate::base::options::{Options, Transport};
use crate::base::threads::in_parallel;
use crate::base::wait;
use crate::client::authority::exchange;
use crate::client::blocking::BlockingClient;
use crate::client::workspace::Workspace;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::report::kind::RowKind;
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_client::clock::now_ms;
use drover_client::wake::{WakeFor, WakeHandle, register_wake};
use drover_wire::id::GroupId;
use drover_wire::weald::frame::Frame;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};

#[rustfmt::skip]
pub(super) const WAKES: Scenario = Scenario {
    name: "wakes",
    about: "Wakes of absent devices, through a push gateway that answers in 100 ms",
    example: "--spawn --runs 1",
    headings: flag::OWN_PLAIN_RELAY,
    flags: &[flag::SECONDS, ("connections", "Absent devices [default: 15000]")],
    notes: &["Use an idle machine. A wake that is so late that it merges with the next one counts as lost."],
    transports: &[Transport::Ws],
    run: |args| Ok(vec![run(args)?]),
    rows: &[RowKind::named(&["wakes"]).showing(&[
        figure::RATE_PER_S, figure::LOST_PERCENT, figure::P50_MS, figure::P99_MS, figure::CPU_MS_PER_1000,
    ])],
    ..Scenario::DEFAULT
};

/// The default number of devices. With one message per [`ROUND`] in each workspace, they need 6000 wakes a second.
const DEVICES: usize = 15_000;
const WORKSPACES: usize = 25;
/// The time between a workspace's messages: the relay's coalescing window, and a margin for late wakes.
const ROUND: Duration = Duration::from_millis(2_500);
/// The fewest rounds in a run, in each of which every workspace gets one message. The gateway gets nothing for most of
/// the first round, so that round must be a small part of the run.
const ROUNDS_MIN: usize = 8;
const GATEWAY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for outstanding wakes after the last message of a run.
const LAST_WAKES_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL_MS: u64 = 10;
const MESSAGE_BYTES: usize = 256;
const REGISTRATION_MS: u64 = 86_400_000;

/// A workspace whose devices are registered for wakes and offline, and the connection that writes to it.
struct Tenant {
    writer: BlockingClient,
    group: GroupId,
}

/// What the gateway has received.
struct Received {
    /// When each workspace's messages were sent.
    messages: Vec<Vec<Instant>>,
    /// The number of wakes that each workspace has had.
    wakes: Vec<usize>,
    devices_each: usize,
    latencies: Latencies,
    first: Option<Instant>,
    last: Option<Instant>,
}

impl Received {
    fn new(devices_each: usize) -> Self {
        Self {
            messages: vec![Vec::new(); WORKSPACES],
            wakes: vec![0; WORKSPACES],
            devices_each,
            latencies: latencies(),
            first: None,
            last: None,
        }
    }

    /// Records that a wake has arrived for this workspace. Each message should cause one wake per device, so the latency
    /// counts from the oldest message that has not yet had all its wakes. Returns `None` if no wake was expected.
    fn add_wake(&mut self, workspace: usize) -> Option<()> {
        let now = Instant::now();
        let wakes = self.wakes.get_mut(workspace)?;
        let sent = self.messages[workspace].get(*wakes / self.devices_each)?;
        *wakes += 1;
        record(&mut self.latencies, (now - *sent).as_nanos() as u64, 1);
        self.first.get_or_insert(now);
        self.last = Some(now);
        Some(())
    }
}

/// The push gateway. It speaks HTTP/1.1, which needs a connection for each request in flight.
struct Gateway {
    url: String,
    received: Arc<Mutex<Received>>,
    _runtime: Runtime,
}

fn lock(received: &Mutex<Received>) -> MutexGuard<'_, Received> {
    received.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Gateway {
    fn start(devices_each: usize) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = runtime.block_on(async {
            let socket = TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, 1], 0).into())?;
            socket.listen(4096)
        })?;
        let url = format!("http://{}/v1/wake", listener.local_addr()?);
        let received = Arc::new(Mutex::new(Received::new(devices_each)));
        runtime.spawn(accept(listener, received.clone()));
        Ok(Self {
            url,
            received,
            _runtime: runtime,
        })
    }
}

async fn accept(listener: TcpListener, received: Arc<Mutex<Received>>) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(answer(stream, received.clone()));
    }
}

/// Answers one connection's requests until it ends.
async fn answer(mut stream: TcpStream, received: Arc<Mutex<Received>>) -> Option<()> {
    let mut request = Vec::with_capacity(512);
    loop {
        request.clear();
        while !request.ends_with(b"}") {
            let read_bytes = stream.read_buf(&mut request).await.ok()?;
            if read_bytes == 0 {
                return None;
            }
        }

        // The first byte of a handle is its workspace's number.
        let (_, handle) = str::from_utf8(&request).ok()?.split_once(r#""handle":""#)?;
        let workspace = usize::from_str_radix(handle.get(..2)?, 16).ok()?;
        lock(&received).add_wake(workspace);

        tokio::time::sleep(GATEWAY_DELAY).await;
        let accepted = b"HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(accepted).await.ok()?;
    }
}

/// Registers the devices with a spawned relay, and measures the rate and latency of their wakes.
fn run(args: &Options) -> Result<Row, Error> {
    if !args.is_spawned() {
        return Err(Error::Usage(
            "wakes sets the relay's push gateway: --spawn is needed".into(),
        ));
    }

    let devices_each = args.connections.unwrap_or(DEVICES).div_ceil(WORKSPACES).max(1);
    let gateway = Gateway::start(devices_each).doing("start the push gateway")?;
    let mut args = args.clone();
    // These go first, so that the user's `--env` overrides them.
    args.env.insert(0, "WEALD_RELAY_PUSH=on".into());
    args.env
        .insert(0, format!("WEALD_RELAY_PUSH_URL={}", gateway.url));

    let devices = devices_each * WORKSPACES;
    tell!("registering {devices} devices");
    // The relay's first workspace is not used, so one device is enough for it.
    let bench = Bench::enter(&args, 1)?;
    // A relay queues only a few invite codes for hashing, so only `FOUNDERS` threads found workspaces. Registering has
    // no such limit, and takes one thread per workspace.
    let mut workspaces = in_parallel(WORKSPACES, FOUNDERS, |number| found(&bench, number, devices_each))?;
    in_parallel(WORKSPACES, WORKSPACES, |number| {
        register(&bench, &workspaces[number], number, devices_each)
    })?;
    let mut tenants = Vec::new();
    for workspace in &mut workspaces {
        tenants.push(Tenant {
            writer: workspace.connect_founder(&bench.target, &[])?,
            group: workspace.root(),
        });
    }

    let runs = super::repeat(&args, |args| {
        *lock(&gateway.received) = Received::new(devices_each);
        measure(args, &bench, &mut tenants, &gateway.received)
    })?;
    let what = format!("wakes of {devices} absent devices in {WORKSPACES} workspaces");
    Ok(row("wakes", what, runs))
}

fn found(bench: &Bench, number: usize, devices: usize) -> Result<Workspace, Error> {
    let (link, code) = bench.spawned()?.mint_by_request(&format!("tenant-{number}"))?;
    Workspace::join(&bench.target, &link, &code, devices)
}

/// Registers a workspace's devices. The first byte of each handle is the workspace's number.
fn register(bench: &Bench, workspace: &Workspace, number: usize, devices: usize) -> Result<(), Error> {
    let expires_ms = now_ms() + REGISTRATION_MS;
    for device in 0..devices {
        let mut handle = [number as u8; 16];
        handle[8..].copy_from_slice(&(device as u64).to_be_bytes());
        let mut peer = workspace.connect(&bench.target, device, workspace.root())?;
        exchange(&mut peer, async |peer| {
            register_wake(peer, WakeHandle(handle), WakeFor::ANYTHING, expires_ms).await
        })?;
    }
    Ok(())
}

fn measure(
    args: &Options,
    bench: &Bench,
    tenants: &mut [Tenant],
    received: &Mutex<Received>,
) -> Result<MeasuredRun, Error> {
    let rounds = ((args.seconds / ROUND.as_secs_f64()) as usize).max(ROUNDS_MIN);
    let messages = rounds * WORKSPACES;

    let window = Window::open(bench.server.as_ref())?;
    let began = Instant::now();
    for message in 0..messages {
        let due = ROUND * message as u32 / WORKSPACES as u32;
        thread::sleep(due.saturating_sub(began.elapsed()));
        crate::base::interruption::check()?;

        let Tenant { writer, group } = &mut tenants[message % WORKSPACES];
        lock(received).messages[message % WORKSPACES].push(Instant::now());
        let unused_stamp_ns = 0;
        writer.send(&stamped::send(*group, MESSAGE_BYTES, unused_stamp_ns))?;
        writer.answer(|frame| matches!(frame, Frame::SendAck { .. }).then_some(()))?;
    }

    let expected = (messages * lock(received).devices_each) as u64;
    wait::until(LAST_WAKES_TIMEOUT, POLL_INTERVAL_MS, || {
        lock(received).latencies.len() >= expected
    });

    let received = lock(received);
    let wakes = received.latencies.len();
    let mut run = window.close(wakes, received.latencies.clone())?;
    // Compute the rate from the first wake to the last, because the gateway gets nothing during the relay's first
    // coalescing window.
    if let Some((first, last)) = received.first.zip(received.last) {
        run.elapsed_ns = ((last - first).as_nanos() as u64).max(1);
    }
    // If a wake is a whole `ROUND` late, the relay merges it with the device's wake for the next message. That second
    // wake then counts as lost.
    let lost = expected.saturating_sub(wakes);
    run.extra
        .push((figure::LOST_PERCENT, 100.0 * lost as f64 / expected as f64));
    Ok(run)
}
