//! A well-behaved client beside hostile ones. Measures the p99 of its SENDs, divided by the p99 without the
//! attack, and the CPU time that the attack costs the relay.
//!
//! The client sends [`RATE`] envelopes a second on one connection, and a latency counts from the moment its SEND was
//! due. Attackers run on a thread of the lowest priority: on a real network they bring their own cores, and here they
//! must not take the relay's. The relay has its default limits, except for the rate limits that would hold back the
//! well-behaved client.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`attack`] | what each attack does |
//! | [`crowd`] | the attackers' sockets |
//! | [`sink`] | a bare server that is attacked instead of the relay, for comparison |
//!
//! Attacks that stop short of the WebSocket upgrade mostly load the kernel and the attackers themselves, who share the
//! machine with the relay. So they are repeated against the [`sink`]. The figure `sink_times_idle` is the part of the
//! slowdown that the shared machine causes, and `times_sink` is the part that the relay adds.

mod attack;
mod crowd;
mod sink;

use super::writer::Writer;
use super::{Bench, DRAIN_TIMEOUT, Scenario, flag, row, turn_until};
use crate::base::error::{Doing, Error};
use crate::base::options::Attack;
use crate::base::options::Options;
use crate::client::blocking::BlockingClient;
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::figure;
use crate::figure::inflight::{Latencies, latencies};
use crate::report::kind::{RowKind, at_most};
use crate::server::measure::{MeasuredRun, Row, Window};
use attack::Scene;
use crowd::Crowd;
use drover_wire::id::GroupId;
use sink::Sink;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const HOSTILE: Scenario = Scenario {
    name: "hostile",
    about: "A well-behaved client beside hostile ones (needs --spawn)",
    example: "pings fragments --spawn",
    headings: flag::OWN_RELAY,
    flags: &[flag::SECONDS, ("attacks", "Attacks to measure [default: all]")],
    run,
    rows: &[RowKind::named(&Attack::ROWS)
        .reaching(&[at_most(3.0, figure::TIMES_IDLE, "p99 of a SEND beside an attack, times idle")])],
    ..Scenario::DEFAULT
};

/// SENDs of the well-behaved client, per second.
const RATE: f64 = 200.0;
/// The size of each ciphertext, in bytes.
const SIZE_BYTES: usize = 256;
/// The attack runs this long before the measurement starts, so that its sockets are open.
const RAMP: Duration = Duration::from_millis(700);
/// An attack that opens many sockets waits to start until no more than this many sockets are in TIME_WAIT.
const TIME_WAIT_MAX: u64 = 2_000;
/// The longest wait for the sockets in TIME_WAIT to fall to [`TIME_WAIT_MAX`].
const TIME_WAIT: Duration = Duration::from_secs(70);
/// The time that the relay gets to close the sockets of a finished attack.
const CALM: Duration = Duration::from_millis(500);
/// Envelopes in the log that the attackers subscribe to or reconcile.
const LOG: usize = 20_000;

/// Measures the attacks that the options select, or all of them if none is selected.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    if !args.is_spawned() {
        return Err(Error::Usage(
            "hostile attacks a relay of its own only: --spawn is needed".into(),
        ));
    }

    let mut args = args.clone();
    args.env.insert(0, "WEALD_RELAY_MAX_CONNECTIONS=256".into());
    let all = if args.attacks.is_empty() {
        Attack::ALL.to_vec()
    } else {
        args.attacks.clone()
    };
    all.into_iter().map(|attack| measure(&args, attack)).collect()
}

/// Measures one attack on a relay of its own. Each run measures the well-behaved client without the attack and then
/// with it. If the attack stops short of the WebSocket upgrade, the client is measured a third time, while a bare
/// server (`Sink`) is attacked instead of the relay.
fn measure(args: &Options, attack: Attack) -> Result<Row, Error> {
    // Device 0 is the well-behaved client, and device 1 is for the attackers that authenticate.
    let devices = 2;
    let bench = Bench::enter(args, devices)?;
    let group = bench.workspace.groups(1)[0];
    let mut client = Client::new(
        bench.workspace.connect(&bench.target, 0, group)?,
        group,
        SIZE_BYTES,
    )?;
    if attack.needs_log() {
        client.fill(LOG)?;
    }
    let scene = Scene::new(&bench, group, attack)?;

    let length = Duration::from_secs_f64(args.seconds);
    let mut runs = Vec::new();
    client.work(RAMP)?;
    for _ in 0..args.runs {
        if attack.is_before_upgrade() {
            wait_for_ephemeral_ports(&mut client)?;
        }
        let (idle, _) = window(&bench, &mut client, length)?;
        let Beside {
            mut run,
            mb_per_s,
            opens_per_s,
        } = beside(&bench, &mut client, &scene, &bench.target, length)?;

        let cores = |run: &MeasuredRun| {
            run.server
                .map_or(0.0, |time| time.ran_ns as f64 / run.elapsed_ns as f64)
        };
        let p99 = run.latency_ms(0.99);
        let idle_p99 = idle.latency_ms(0.99);
        let ratio = |p99: Option<f64>, to: Option<f64>| p99.zip(to).map_or(f64::NAN, |(p99, to)| p99 / to);
        run.extra = vec![
            (figure::IDLE_P99_MS, idle_p99.unwrap_or(f64::NAN)),
            (figure::TIMES_IDLE, ratio(p99, idle_p99)),
            (figure::ATTACK_CORES, cores(&run) - cores(&idle)),
            (figure::ATTACK_MB_PER_S, mb_per_s),
            (figure::ATTACK_OPENS_PER_S, opens_per_s),
        ];

        if attack.is_before_upgrade() {
            wait_for_ephemeral_ports(&mut client)?;
            let sink = Sink::begin()?;
            let beside = beside(&bench, &mut client, &scene, &sink.target, length)?;
            sink.end()?;
            let sink_p99 = beside.run.latency_ms(0.99);
            run.extra.extend([
                (figure::SINK_P99_MS, sink_p99.unwrap_or(f64::NAN)),
                (figure::SINK_TIMES_IDLE, ratio(sink_p99, idle_p99)),
                (figure::TIMES_SINK, ratio(p99, sink_p99)),
                (figure::SINK_MB_PER_S, beside.mb_per_s),
                (figure::SINK_OPENS_PER_S, beside.opens_per_s),
            ]);
        }
        runs.push(run);
    }
    Ok(row(attack.row(), attack.what(), runs))
}

/// Waits until the previous attack's ports have left TIME_WAIT (a minute on Linux). While most ports are in that state,
/// a connect can make the kernel search for a free one for over 100 ms with interrupts deferred, which would count as
/// latency of the relay. The well-behaved `client` goes on sending, so that its connection does not fall idle.
fn wait_for_ephemeral_ports(client: &mut Client) -> Result<(), Error> {
    let waiting = || {
        let page = std::fs::read_to_string("/proc/net/sockstat").ok()?;
        let (_, rest) = page.split_once(" tw ")?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };

    let begun = Instant::now();
    let is_waiting = || waiting().is_some_and(|sockets| sockets > TIME_WAIT_MAX);
    if is_waiting() {
        tell!("the next attack begins when the ports of the last one are free again: a minute, at most");
    }
    while is_waiting() && begun.elapsed() < TIME_WAIT {
        client.work(RAMP)?;
    }
    Ok(())
}

/// The well-behaved client's results during an attack, and the intensity of that attack.
struct Beside {
    run: MeasuredRun,
    /// The attackers' write throughput and connection rate.
    mb_per_s: f64,
    opens_per_s: f64,
}

/// Measures the well-behaved client for `length`, while the attack `scene` runs against `target`.
fn beside(
    bench: &Bench,
    client: &mut Client,
    scene: &Scene,
    target: &Target,
    length: Duration,
) -> Result<Beside, Error> {
    let assault = Assault::begin(scene.clone(), target.websocket());
    client.work(RAMP)?;

    let (bytes, opened) = assault.counts();
    let (run, attacked) = window(bench, client, length)?;
    let (bytes_after, opened_after) = assault.counts();

    assault.end()?;
    thread::sleep(CALM);

    let seconds = attacked.as_secs_f64();
    Ok(Beside {
        run,
        mb_per_s: (bytes_after - bytes) as f64 / 1e6 / seconds,
        opens_per_s: (opened_after - opened) as f64 / seconds,
    })
}

/// Measures the well-behaved client for `length`. Returns the run, which includes the relay's CPU time, and the
/// wall-clock time that it took.
fn window(bench: &Bench, client: &mut Client, length: Duration) -> Result<(MeasuredRun, Duration), Error> {
    let window = Window::open(bench.server.as_ref())?;
    let (sent, latencies) = client.work(length)?;
    let elapsed = window.elapsed();
    Ok((window.close(sent, latencies)?, elapsed))
}

/// The well-behaved client, which has one connection.
struct Client {
    net: Net,
    load: Sends,
}

impl Client {
    /// The number of the only connection in `net`.
    const CONNECTION: usize = 0;

    fn new(session: BlockingClient, group: GroupId, size_bytes: usize) -> Result<Self, Error> {
        let mut net = Net::new()?;
        net.add(session)?;
        Ok(Self {
            net,
            load: Sends {
                writer: Writer::new(group, size_bytes),
                due_count: 0,
                due_ns: 0,
                acknowledged: 0,
                latencies: latencies(),
            },
        })
    }

    /// Stores this many envelopes.
    fn fill(&mut self, count: usize) -> Result<(), Error> {
        const TOGETHER: usize = 200;
        for _ in 0..count / TOGETHER {
            self.load.due_count = TOGETHER;
            self.load.due_ns = self.net.now_ns();
            self.net.nudge(Self::CONNECTION, &mut self.load)?;
            self.drain()?;
        }
        Ok(())
    }

    fn drain(&mut self) -> Result<(), Error> {
        turn_until(&mut self.net, &mut self.load, DRAIN_TIMEOUT, "SEND_ACK", |load| {
            load.writer.under_way() == 0
        })
    }

    /// Runs an open loop: each SEND is sent when it is due, however many are in flight, and its latency
    /// counts from that time. Waits for all answers, and returns the number of SENDs and their latencies.
    fn work(&mut self, length: Duration) -> Result<(u64, Latencies), Error> {
        let started = Instant::now();
        let pace = Duration::from_secs_f64(1.0 / RATE);
        let started_ns = self.net.now_ns();
        let envelopes_to_hash_ahead = (length.as_secs_f64() * RATE) as usize + 1;
        self.load.writer.prepare(envelopes_to_hash_ahead);
        self.load.latencies.reset();
        self.load.acknowledged = 0;

        let mut sent = 0u32;
        while pace * sent < length {
            let wait = (started + pace * sent).saturating_duration_since(Instant::now());
            if wait.is_zero() {
                self.load.due_count = 1;
                self.load.due_ns = started_ns + (pace * sent).as_nanos() as u64;
                self.net.nudge(Self::CONNECTION, &mut self.load)?;
                sent += 1;
            } else {
                self.net.turn(Some(wait), &mut self.load)?;
            }
        }

        self.drain()?;
        let taken = std::mem::replace(&mut self.load.latencies, latencies());
        Ok((self.load.acknowledged, taken))
    }
}

/// The load on the [`Client`]'s connection.
struct Sends {
    writer: Writer,
    /// The number of SENDs that the next call of `settle` writes.
    due_count: usize,
    /// The time from which the latency of the next SENDs counts.
    due_ns: u64,
    acknowledged: u64,
    latencies: Latencies,
}

impl Load for Sends {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        self.writer.acknowledged(message)?;
        Ok(())
    }

    fn settle(&mut self, _: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        self.acknowledged += self.writer.finish(now_ns, &mut self.latencies)? as u64;
        self.writer
            .send(std::mem::take(&mut self.due_count), self.due_ns, out);
        Ok(())
    }
}

/// The attackers' thread.
struct Assault {
    over: Arc<AtomicBool>,
    bytes: Arc<AtomicU64>,
    opened: Arc<AtomicU64>,
    thread: thread::JoinHandle<Result<(), Error>>,
}

impl Assault {
    fn begin(scene: Scene, target: Target) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let bytes = Arc::new(AtomicU64::new(0));
        let opened = Arc::new(AtomicU64::new(0));

        let until = over.clone();
        let written = bytes.clone();
        let connected = opened.clone();
        let thread = thread::spawn(move || {
            // On Linux this changes only the priority of this thread.
            rustix::process::nice(19)
                .map_err(std::io::Error::from)
                .doing("give way to the relay")?;

            let mut crowd = Crowd::new(scene, target);
            while !until.load(Ordering::Relaxed) {
                crowd.pass(&until);
                written.store(crowd.bytes, Ordering::Relaxed);
                connected.store(crowd.opened, Ordering::Relaxed);
            }
            Ok(())
        });

        Self {
            over,
            bytes,
            opened,
            thread,
        }
    }

    /// The bytes that the relay's sockets accepted, and the number of connections opened.
    fn counts(&self) -> (u64, u64) {
        (
            self.bytes.load(Ordering::Relaxed),
            self.opened.load(Ordering::Relaxed),
        )
    }

    fn end(self) -> Result<(), Error> {
        self.over.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .unwrap_or_else(|_| Err(Error::Unexpected("the attackers' thread panicked".into())))
    }
}
