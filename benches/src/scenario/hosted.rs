//! Measures a relay as a hosting provider would run it: many workspaces of skewed sizes, with chat, presence, calls,
//! reconnects and catch-up at once. This load is called the mixed traffic.
//!
//! The total rate of each kind of traffic and the distribution of sizes do not depend on the number of workspaces, so
//! the CPU time per operation shows what more workspaces and connections cost. An operation is one frame delivered.
//! [`operating`] and [`scale`] have the measurements that `--parts` selects, and [`routed`] runs the mixed traffic on a
//! cluster. [`declaration`] has the scenario's flags and kinds of row.

pub(super) mod declaration;
mod dump;
mod operating;
pub(super) mod routed;
mod scale;
mod turns;

use super::cluster::tenants::FOUNDERS;
use super::{Bench, WARM_UP, media, row, stamped};
use crate::base::error::Error;
use crate::base::keys::random;
use crate::base::options::Options;
use crate::base::threads::in_parallel;
use crate::client::blocking::{self, BlockingClient};
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::client::login::{Device, IN_TURN_MAX, Logins};
use crate::client::workspace::Workspace;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::server::measure::{MeasuredRun, Row, Window};
use crate::server::operator::limits::{Held, Needs};
use crate::server::resources::Demand;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

/// The default numbers of workspaces.
const WORKSPACES: [usize; 2] = [100, 1000];
/// SENDs per second in total, and as many LIVE frames.
const RATE: f64 = 500.0;
/// The number of workspaces, counted from the first, that have a call. Each call has up to [`CALLERS_MAX`]
/// participants.
const CALLS: usize = 10;
const CALLERS_MAX: usize = 5;
const MEDIA_PER_S: u64 = 50;
const RECONNECT_EVERY: Duration = Duration::from_millis(50);
/// Envelopes that a device fetches after it has reconnected.
const BACKLOG: usize = 50;
/// The size of the ciphertext in a chat message.
const CHAT_BYTES: usize = 256;
/// The size of the ciphertext in a MEDIA frame.
const MEDIA_BYTES: usize = 160;

/// Returns the number of devices in a workspace. The sizes follow a Zipf distribution, so that a few workspaces are
/// large and most are small: the first has 62 devices and the hundredth has 2. Then the sizes repeat.
fn size(workspace: usize) -> usize {
    2 + 60 / (1 + workspace % 100)
}

struct Tenant {
    workspace: Workspace,
    /// The group with the [`BACKLOG`] stored envelopes that a device fetches after it reconnects. Chat is sent to the
    /// workspace's root group instead.
    backlog: GroupId,
    /// The cluster nodes that the workspace's clients connect to, round-robin. If this is empty, they connect to
    /// `Bench::target`.
    entries: Vec<Target>,
}

impl Tenant {
    fn target<'a>(&'a self, bench: &'a Bench, turn: usize) -> &'a Target {
        let entry = turn.checked_rem(self.entries.len()).map(|at| &self.entries[at]);
        entry.unwrap_or(&bench.target)
    }

    fn connect(
        &self,
        bench: &Bench,
        turn: usize,
        device: usize,
        group: GroupId,
    ) -> Result<BlockingClient, Error> {
        self.workspace.connect(self.target(bench, turn), device, group)
    }
}

/// A device that is connected.
struct Member<'a> {
    tenant: &'a Tenant,
    /// The number of the device's workspace.
    workspace: usize,
    /// The device's number within that workspace.
    device: usize,
}

impl<'a> Member<'a> {
    /// Describes how this device logs in on the connection with this number. It subscribes to its workspace's chat
    /// group, and joins `call` if there is one.
    fn device(&self, bench: &'a Bench, connection: usize, call: Option<CallId>) -> Device<'a> {
        let tenant = self.tenant;
        let chat = tenant.workspace.root();
        Device {
            target: tenant.target(bench, connection),
            key: tenant.workspace.device(self.device),
            named: tenant.workspace.named(chat),
            greeting: call.map(|call_id| media::join(chat, call_id)),
            subscription: Some(chat),
        }
    }
}

/// Lists the devices to connect: the first `online(n)` devices of workspace `n`, for every workspace. A device's index
/// in the list is the number of its connection.
fn roster(tenants: &[Tenant], online: fn(usize) -> usize) -> Vec<Member<'_>> {
    let mut members = Vec::new();
    for (workspace, tenant) in tenants.iter().enumerate() {
        members.extend((0..online(workspace)).map(|device| Member {
            tenant,
            workspace,
            device,
        }));
    }
    members
}

/// Sends an HTTP request to the spawned relay's operator API, and returns the answer.
fn request(bench: &Bench, method: &str, path: &str, body: &str) -> Result<String, Error> {
    let answer = bench.spawned()?.request(method, path, body);
    answer.ok_or_else(|| Error::Unexpected(format!("{method} {path} failed")))
}

fn with_limits_lifted(args: &Options) -> Options {
    let mut args = args.clone();
    args.env
        .insert(0, "WEALD_RELAY_LIVE_FRAMES_PER_MINUTE=1000000".into());
    args
}

/// The numbers of workspaces to measure with when `--parts` is not given.
fn counts(args: &Options) -> &[usize] {
    if args.workspaces.is_empty() {
        &WORKSPACES
    } else {
        &args.workspaces
    }
}

/// The number of workspaces for a measurement that `--parts` selects. Fails if `--workspaces` lists more than one
/// number.
fn one_count(args: &Options, default: usize) -> Result<usize, Error> {
    match args.workspaces[..] {
        [] => Ok(default),
        [count] => Ok(count),
        _ => Err(Error::Usage("--parts takes one number of --workspaces".into())),
    }
}

/// Counts the connected devices of the first `workspaces` workspaces, where workspace `n` has `online(n)` of them.
/// `online` must be periodic, repeating every 500 workspaces.
fn devices_in(workspaces: usize, online: fn(usize) -> usize) -> usize {
    const PERIOD: usize = 500;
    let of_first = |count: usize| (0..count).map(online).sum::<usize>();
    let of_whole_periods = of_first(PERIOD).saturating_mul(workspaces / PERIOD);
    of_whole_periods.saturating_add(of_first(workspaces % PERIOD))
}

fn demand(args: &Options) -> Demand {
    if !args.parts.is_empty() {
        return operating::demand(args);
    }
    let most = counts(args).iter().max().unwrap_or(&0);
    Demand::with_shared_sockets(devices_in(*most, size))
}

fn needs(args: &Options, needs: &mut Needs) -> Result<(), Error> {
    for &count in counts(args) {
        let devices = devices_in(count, size);
        // One more device at a time reconnects.
        let connections = Held {
            in_all: devices.saturating_add(1),
            in_one: size(0) + 1,
        };
        needs.connections(connections, IN_TURN_MAX);
        needs.calls(Held {
            in_all: count.min(CALLS),
            in_one: 1,
        });

        // Senders are drawn at random, so some send more than the mean: hardly ever by six standard deviations. Each run
        // has new connections, whose LIVE frames are counted afresh, but the same devices.
        let most_within = |seconds: f64| {
            let mean = args.rate.unwrap_or(RATE) * seconds.min(60.0) / devices as f64;
            (mean + 6.0 * mean.sqrt()).ceil() as u64 + 3
        };
        let run_seconds = args.seconds + WARM_UP.as_secs_f64();
        needs.presence(most_within(run_seconds));
        needs.sends(
            most_within(args.runs as f64 * run_seconds).saturating_add(BACKLOG as u64),
            CHAT_BYTES,
        );
    }
    needs.unread(Some((BACKLOG * CHAT_BYTES) as u64));
    Ok(())
}

/// Starts one relay for each number in `--workspaces`, or creates a set of workspaces for each on a running relay. It
/// measures them one after another in each of `--runs` rounds. After an error, the rows that were already measured are kept.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let args = with_limits_lifted(args);
    if !args.parts.is_empty() {
        return operating::run(&args);
    }

    let relays: Vec<_> = counts(&args)
        .iter()
        .map(|&count| start_relay(&args, count))
        .collect::<Result<_, _>>()?;

    let measure_relay = |args: &Options, (bench, tenants): &(Bench, Vec<Tenant>), rows: &mut Vec<Row>| {
        crate::link::begin_run(args);
        let all_devices_of_workspace = size;
        let mut traffic = Traffic::connect(args, bench, tenants, all_devices_of_workspace)?;
        let what = format!(
            "mixed traffic, {} workspaces, {} connections",
            tenants.len(),
            traffic.connections()
        );
        let mut row = row("hosted", what, vec![measure(args, bench, tenants, &mut traffic)?]);
        row.settings.insert("workspaces".into(), tenants.len().into());
        crate::server::measure::merge(rows, vec![row]);
        Ok::<_, Error>(())
    };

    super::keeping(&args, |rows| {
        for round in 0..args.runs {
            for relay in &relays {
                // The round selects the seed, and the point at which an emulated link's bandwidth traces begin.
                let round_args = args.later(round);
                measure_relay(&round_args, relay, rows)?;
            }
        }
        Ok(())
    })
}

/// Starts or finds a relay, and sets up `count` workspaces on it.
fn start_relay(args: &Options, count: usize) -> Result<(Bench, Vec<Tenant>), Error> {
    tell!("founding {count} workspaces; each hashes its invite code twice");
    let bench = Bench::enter(args, 1)?;
    let tenants = in_parallel(count, FOUNDERS, |number| match &bench.tenancy {
        Some(tenancy) => with_backlog(&bench, tenancy.found(&bench.target, number, size(number))?),
        None => create_tenant(&bench, &name(number), size(number)),
    })?;

    if count == 1 {
        super::spread::note_one_core(args);
    }
    Ok((bench, tenants))
}

fn name(workspace: usize) -> String {
    format!("tenant-{workspace}")
}

/// Sets up a workspace with this many devices on a spawned relay.
fn create_tenant(bench: &Bench, name: &str, devices: usize) -> Result<Tenant, Error> {
    with_backlog(bench, bench.found_spawned(name, devices)?)
}

/// Stores the [`BACKLOG`] envelopes that a workspace's devices fetch when they reconnect.
fn with_backlog(bench: &Bench, workspace: Workspace) -> Result<Tenant, Error> {
    let backlog = workspace.groups(1)[0];
    let mut client = workspace.connect(&bench.target, 0, backlog)?;
    for _ in 0..BACKLOG {
        client.send(&stamped::send(backlog, CHAT_BYTES, 0))?;
    }
    for _ in 0..BACKLOG {
        client.answer(|frame| matches!(frame, Frame::SendAck { .. }).then_some(()))?;
    }

    Ok(Tenant {
        workspace,
        backlog,
        entries: Vec::new(),
    })
}

/// Measures one run of the mixed traffic, while other threads reconnect devices and sample the relay's memory.
fn measure(
    args: &Options,
    bench: &Bench,
    tenants: &[Tenant],
    traffic: &mut Traffic,
) -> Result<MeasuredRun, Error> {
    let length = Duration::from_secs_f64(args.seconds);
    let mut arrivals = Arrivals::new();
    traffic.run_for(WARM_UP, &mut Arrivals::new(), |_| ())?;

    let mut window = Window::open(bench.server.as_ref())?;

    let (outcome, memory, reconnects) = thread::scope(|scope| {
        let (stop_reconnects, reconnects_stopped) = mpsc::channel();
        let (stop_memory, memory_stopped) = mpsc::channel();
        let reconnects = scope.spawn(move || reconnect(args, bench, tenants, length, &reconnects_stopped));
        // Reading the relay's memory usage takes milliseconds. It gets a thread of its own, so that this time does not
        // count as latency.
        let memory = scope.spawn(move || sample_memory(bench, length, &memory_stopped));

        let outcome = traffic.run_for(length, &mut arrivals, |[chat, presence, call]| {
            let all = chat.clone() + presence + call;
            window.sample([window.elapsed(), length], all.len(), &all);
        });
        if outcome.is_err() {
            // Dropping the senders stops both threads early. Otherwise they end by themselves within `length`.
            drop((stop_reconnects, stop_memory));
        }
        (outcome, super::joined(memory), super::joined(reconnects))
    });

    let (outcome, memory, [reconnect, catch_up]) = match (memory, reconnects) {
        (Ok(memory), Ok(reconnects)) => (outcome, memory, reconnects),
        (Err(error), _) | (_, Err(error)) => {
            (outcome.and(Err(error)), Vec::new(), [latencies(), latencies()])
        }
    };

    let [chat, presence, call] = &arrivals.latencies;
    let ops = chat.len() + presence.len() + call.len() + catch_up.len() * BACKLOG as u64;
    let mut run = window.close_after(args, outcome, ops, chat.clone() + presence + call)?;

    let kinds = [
        (figure::CHAT_P99_MS, chat),
        (figure::PRESENCE_P99_MS, presence),
        (figure::CALL_P99_MS, call),
        (figure::RECONNECT_P99_MS, &reconnect),
        (figure::CATCH_UP_P99_MS, &catch_up),
    ];
    let kinds = kinds.into_iter().filter(|(_, latencies)| !latencies.is_empty());
    run.extra
        .extend(kinds.map(|(name, latencies)| (name, latencies.value_at_quantile(0.99) as f64 / 1e6)));
    run.extra.extend(crate::server::measure::lateness(&arrivals.late));

    // A relay that has exited leaves no CPU times to read, so a failed run then has no figures of the server.
    let is_relay_unreadable = run.cut_short.is_some() && run.server.is_none();
    if is_relay_unreadable {
        return Ok(run);
    }

    bench.add_relay_figures(&mut run);
    let (first_half, second_half) = memory.split_at(memory.len() / 2);
    let mean = |samples: &[f64]| samples.iter().sum::<f64>() / samples.len() as f64;
    run.extra.extend([
        (figure::MEMORY_FIRST_HALF_MIB, mean(first_half)),
        (figure::MEMORY_SECOND_HALF_MIB, mean(second_half)),
        (
            figure::MEMORY_MIN_MIB,
            memory.iter().copied().fold(f64::NAN, f64::min),
        ),
        (
            figure::MEMORY_MAX_MIB,
            memory.iter().copied().fold(f64::NAN, f64::max),
        ),
        (figure::REFUSED, arrivals.refused as f64),
    ]);
    Ok(run)
}

/// Samples the relay's memory, in MiB, about every five seconds for `length`. Each sample is taken in the middle of its
/// interval, and their number is even, so that the two halves of the run can be compared.
fn sample_memory(bench: &Bench, length: Duration, stop: &Receiver<()>) -> Result<Vec<f64>, Error> {
    let began = Instant::now();
    let count = 2 * (length.as_secs() as u32 / 10).max(1);

    let mut samples = Vec::new();
    for number in 0..count {
        let due = length * (2 * number + 1) / (2 * count);
        if is_stopped_within(stop, due.saturating_sub(began.elapsed())) {
            break;
        }
        samples.push(bench.memory_mib()?);
    }
    Ok(samples)
}

/// Sleeps for `wait`, or until the sender of `stop` is dropped. Returns whether the sleep ended early.
fn is_stopped_within(stop: &Receiver<()>, wait: Duration) -> bool {
    stop.recv_timeout(wait) != Err(RecvTimeoutError::Timeout)
}

/// Connects random devices one after another. Each fetches its workspace's stored envelopes and disconnects. Returns
/// the latencies from connecting to AUTH_ACK, and from there to the last PUSH.
fn reconnect(
    args: &Options,
    bench: &Bench,
    tenants: &[Tenant],
    length: Duration,
    stop: &Receiver<()>,
) -> Result<[Latencies; 2], Error> {
    let mut rng = fastrand::Rng::with_seed(args.run_seed());
    let mut connecting = latencies();
    let mut fetching = latencies();

    let end = Instant::now() + length;
    while Instant::now() < end {
        let tenant = &tenants[rng.usize(..tenants.len())];
        let started = Instant::now();
        // One random number picks both the node to connect to and the device, each modulo their count.
        let pick = rng.usize(..);
        let group = tenant.backlog;
        let mut client = tenant.connect(bench, pick, pick, group)?;
        let connected = Instant::now();

        client.send(&encoded(&Frame::Sub { group, from_seq: 0 }))?;
        // One SUB_ACK comes besides the backlog's PUSHes.
        for _ in 0..=BACKLOG {
            client
                .answer(|frame| matches!(frame, Frame::SubAck { .. } | Frame::Push { .. }).then_some(()))?;
        }

        record(&mut connecting, (connected - started).as_nanos() as u64, 1);
        record(&mut fetching, connected.elapsed().as_nanos() as u64, 1);
        if is_stopped_within(stop, RECONNECT_EVERY.saturating_sub(started.elapsed())) {
            break;
        }
    }
    Ok([connecting, fetching])
}

/// The connected devices and what they send.
struct Traffic {
    net: Net,
    rng: fastrand::Rng,
    rate: f64,
    /// The chat group of each connection.
    groups: Vec<GroupId>,
    /// The connections that are in a call.
    callers: Vec<(usize, CallId)>,
    media_sent: usize,
}

/// When the next frames are due, by the clock of the [`Net`].
struct Pace {
    message_ns: u64,
    media_ns: u64,
}

impl Pace {
    fn from(start_ns: u64) -> Self {
        Self {
            message_ns: start_ns,
            media_ns: start_ns,
        }
    }

    fn next_ns(&self) -> u64 {
        self.message_ns.min(self.media_ns)
    }
}

impl Traffic {
    /// Connects `online(n)` devices of workspace `n`, for every workspace.
    fn connect(
        args: &Options,
        bench: &Bench,
        tenants: &[Tenant],
        online: fn(usize) -> usize,
    ) -> Result<Self, Error> {
        let members = roster(tenants, online);
        let groups = Vec::from_iter(members.iter().map(|member| member.tenant.workspace.root()));
        let calls: [CallId; CALLS] = std::array::from_fn(|_| CallId(random()));
        let call_of = |number: usize| {
            let member = &members[number];
            if member.device >= CALLERS_MAX {
                return None;
            }
            // Each of the first `CALLS` workspaces has one call, and the others have none.
            calls.get(member.workspace).copied()
        };

        let mut net = Net::new()?;
        let describe = |number: usize| members[number].device(bench, number, call_of(number));
        Logins::in_turn(0..members.len(), &describe).finish(&mut net, &mut Arrivals::new())?;
        Ok(Self {
            net,
            rng: fastrand::Rng::with_seed(args.run_seed()),
            rate: args.rate.unwrap_or(RATE),
            callers: (0..members.len())
                .filter_map(|number| Some((number, call_of(number)?)))
                .collect(),
            groups,
            media_sent: 0,
        })
    }

    fn connections(&self) -> usize {
        self.groups.len()
    }

    /// Keeps the traffic going for `length`. `each_second` gets the latencies so far, once a second and at the end.
    fn run_for(
        &mut self,
        length: Duration,
        arrivals: &mut Arrivals,
        each_second: impl FnMut(&[Latencies; 3]),
    ) -> Result<(), Error> {
        self.run_while(|elapsed| elapsed < length, arrivals, each_second)
    }

    fn run_while(
        &mut self,
        goes_on: impl Fn(Duration) -> bool,
        arrivals: &mut Arrivals,
        mut each_second: impl FnMut(&[Latencies; 3]),
    ) -> Result<(), Error> {
        let start_ns = self.net.now_ns();
        let mut pace = Pace::from(start_ns);
        let mut seconds = 0;
        while let now_ns = self.net.now_ns()
            && goes_on(Duration::from_nanos(now_ns - start_ns))
        {
            if (now_ns - start_ns) / 1_000_000_000 > seconds {
                seconds = (now_ns - start_ns) / 1_000_000_000;
                each_second(&arrivals.latencies);
            }
            self.send_due(&mut pace, arrivals, |_| true)?;
            self.net.turn_until(pace.next_ns(), arrivals)?;
        }

        self.await_acknowledgements(arrivals)?;
        each_second(&arrivals.latencies);
        Ok(())
    }

    /// Sends the next chat or presence message and the next MEDIA frame, if they are due. The message is skipped if
    /// `is_online` returns false for the connection that was drawn to send it.
    fn send_due(
        &mut self,
        pace: &mut Pace,
        arrivals: &mut Arrivals,
        is_online: impl Fn(usize) -> bool,
    ) -> Result<(), Error> {
        let now_ns = self.net.now_ns();
        let samples = 1;
        if pace.message_ns <= now_ns {
            let due_ns = pace.message_ns;
            record(&mut arrivals.late, now_ns - due_ns, samples);
            // Chat and presence share one schedule, and each of them is sent at `rate`.
            pace.message_ns += stamped::interval_ns(&mut self.rng, 2.0 * self.rate);
            let number = self.rng.usize(..self.connections());
            if is_online(number) {
                self.send_message(number, due_ns, arrivals)?;
            }
        }

        if pace.media_ns <= now_ns {
            let due_ns = pace.media_ns;
            record(&mut arrivals.late, now_ns - due_ns, samples);
            pace.media_ns += 1_000_000_000 / (MEDIA_PER_S * self.callers.len() as u64);
            let (number, call_id) = self.callers[self.media_sent % self.callers.len()];
            self.media_sent += 1;
            let frame = Frame::Media {
                call_id,
                stream: (number as u32).to_be_bytes(),
                // The relay ignores the sequence number, so the time will do.
                seq: now_ns,
                ct: &stamped::ciphertext(MEDIA_BYTES, due_ns),
            };
            self.net.send(number, &encoded(&frame))?;
        }
        Ok(())
    }

    /// Sends a chat message or a presence frame, with equal chances.
    fn send_message(&mut self, number: usize, due_ns: u64, arrivals: &mut Arrivals) -> Result<(), Error> {
        let group = self.groups[number];
        let frame = if self.rng.bool() {
            arrivals.unacknowledged += 1;
            stamped::send(group, CHAT_BYTES, due_ns)
        } else {
            encoded(&Frame::Live {
                group,
                epoch: 1,
                ct: &stamped::ciphertext(64, due_ns),
            })
        };
        self.net.send(number, &frame)
    }

    /// Waits until every SEND is acknowledged. If the relay has stalled, the frames with the highest latencies have yet
    /// to arrive. The acknowledgements show that it is running again, so waiting for them keeps those frames in the
    /// measurement.
    fn await_acknowledgements(&mut self, arrivals: &mut Arrivals) -> Result<(), Error> {
        super::turn_until(
            &mut self.net,
            arrivals,
            super::DRAIN_TIMEOUT,
            "SEND_ACK",
            |arrivals| arrivals.unacknowledged == 0,
        )
    }
}

/// The indexes of the three kinds of traffic in [`Arrivals::latencies`].
const CHAT: usize = 0;
const PRESENCE: usize = 1;
const CALL: usize = 2;

/// What the connected devices have received.
struct Arrivals {
    /// The latencies of PUSH, LIVE and MEDIA.
    latencies: [Latencies; 3],
    /// How late each frame was sent.
    late: Latencies,
    /// The frames from the current socket read, each as its index in `latencies` and its send time. `settle` records
    /// their latencies.
    unsettled: Vec<(usize, u64)>,
    /// The number of rate limit errors from the relay. The bench provokes them when it has stalled and then sends its
    /// overdue frames in a burst.
    refused: u64,
    /// SENDs in flight.
    unacknowledged: u64,
}

impl Arrivals {
    fn new() -> Self {
        Self {
            latencies: std::array::from_fn(|_| latencies()),
            late: latencies(),
            unsettled: Vec::new(),
            refused: 0,
            unacknowledged: 0,
        }
    }
}

impl Load for Arrivals {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        let sent_ns = stamped::sent_ns(message);
        match blocking::decode(message) {
            Ok(Frame::Push { .. }) => self.unsettled.push((CHAT, sent_ns)),
            Ok(Frame::Live { .. }) => self.unsettled.push((PRESENCE, sent_ns)),
            Ok(Frame::Media { .. }) => self.unsettled.push((CALL, sent_ns)),
            Ok(Frame::SendAck { .. }) => self.unacknowledged = self.unacknowledged.saturating_sub(1),
            Ok(Frame::SubAck { .. } | Frame::Call { .. }) => (),
            Err(Error::Refused {
                code: Code::GroupIngressLimited,
                ..
            }) => self.refused += 1,
            other => return Err(blocking::unexpected(&other?)),
        }
        Ok(())
    }

    fn settle(&mut self, _: usize, now_ns: u64, _: &mut Vec<u8>) -> Result<(), Error> {
        for (kind, sent_ns) in self.unsettled.drain(..) {
            record(&mut self.latencies[kind], now_ns.saturating_sub(sent_ns), 1);
        }
        Ok(())
    }
}
