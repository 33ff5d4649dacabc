//! What lies between the generator and a spawned relay: the loopback device, the emulated link, or the link that the script
//! `benches/link` describes in the environment.
//!
//! The emulated link is two new network namespaces with a TUN device each, and a thread that carries IP packets between
//! them. TCP and QUIC therefore meet the same link, and nothing outside those namespaces is changed.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`shape`] | a link's parameters, and Mahimahi traces |
//! | [`model`] | whether and when a packet arrives, without I/O or a clock |
//! | [`packet`] | what the model knows of a packet, and what it counts |
//! | [`conditions`] | a direction's parameters over time |
//! | [`bottleneck`] | a queue, and the rate or trace that drains it |
//! | [`access`] | which bottleneck each client is behind |
//! | [`codel`] | when a managed queue drops or marks a packet |
//! | [`namespace`] | namespaces, TUN devices, and the privileges for them |
//! | [`carrier`] | the thread |
//! | [`senders`] | the congestion state of the connections |
//! | [`recording`] | the figures and time series of a measured window |
//! | [`windows`] | the sizes of QUIC's windows at both ends |
//! | [`capture`] | the packets as a file for Wireshark |

pub(crate) mod access;
mod bottleneck;
pub(crate) mod capture;
mod carrier;
mod codel;
mod conditions;
mod model;
pub(crate) mod namespace;
mod packet;
pub(crate) mod recording;
mod senders;
pub(crate) mod shape;
pub(crate) mod windows;

use crate::base::error::{Doing, Error};
use crate::base::options::Options;
use crate::base::options::network::{CONGESTION, has_link, quic_settings};
use carrier::Carrier;
use conditions::Phase;
use namespace::Namespace;
pub(crate) use packet::competitor_port;
use recording::{Recorder, Recording};
pub(crate) use senders::Sender;
use senders::{Id, TcpSockets};
use shape::Shapes;
use std::collections::HashSet;
use std::env;
use std::io::Write;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;
use windows::Windows;

/// The IP address of the client's end of the emulated link.
pub(crate) const CLIENT: &str = "10.77.0.1";
/// The IP address of the client's end after a handover.
pub(crate) const NEXT_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 3);
/// The IP address of the relay's end of the emulated link.
const RELAY: &str = "10.77.0.2";

/// The report warns if the link's thread delivered packets later than they were due by more than this many ms, at the
/// 99th percentile.
const LATE_P99_MS_MAX: u64 = 2;

/// The shortest interval between two samples of the link's time series.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How many samples of the emulated link a run takes. A short run takes fewer, so that they stay at least
/// [`SAMPLE_INTERVAL_MIN`] apart.
const SAMPLES: f64 = 100.0;
/// The shortest interval between two samples of the link's time series during the warm-up before a measurement. They
/// are otherwise a round trip apart, since slow start grows the congestion window at that pace.
const RAMP_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The link of the variant that is being measured.
static CURRENT: Mutex<Option<Arc<Emulated>>> = Mutex::new(None);

fn current() -> Option<Arc<Emulated>> {
    lock(&CURRENT).clone()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Fetches the relay's page `/quic/connections`.
type QuicPage = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// The emulated link, and the namespaces at its ends.
struct Emulated {
    client: Namespace,
    relay: Namespace,
    carrier: Carrier,
    shapes: Shapes,
    /// The QUIC windows of the uplink and of the downlink.
    windows: [Windows; 2],
    /// The moment of the bandwidth traces (`--link trace=FILE`) at which the current run begins.
    trace_moment_ms: Mutex<u64>,
    /// The index of the current run, if the scenario has called [`begin_run`].
    run: Mutex<Option<usize>>,
    sample_interval: Duration,
    /// When the first measurement on this link began. Competing flows with a start time count from it.
    measured_from: Arc<SetOnce<Instant>>,
    /// The TCP sockets at the client's end and at the relay's. `None` if the kernel has no sock_diag.
    tcp_sockets: [Mutex<Option<TcpSockets>>; 2],
    /// Each QUIC client that was opened on the link. The index is the client's id.
    quic_clients: Mutex<Vec<QuicClient>>,
    quic_page: Mutex<Option<QuicPage>>,
    /// The connections on that page which `only` has chosen.
    impaired_at_relay: Mutex<HashSet<Id>>,
}

struct QuicClient {
    port: Port,
    state: Weak<Mutex<Sender>>,
}

impl Emulated {
    fn between(client: Namespace, relay: Namespace, args: &Options, seed: u64) -> Result<Self, Error> {
        let shapes = Shapes::parse(&args.network.link)?;
        let tcp = tcp_congestion(args, &shapes);
        let next_client = NEXT_CLIENT.to_string();
        let clients = [CLIENT, &next_client];
        let devices = [
            client.device(&clients, &[RELAY], &tcp, shapes.marks_ecn())?,
            relay.device(&[RELAY], &clients, &tcp, shapes.marks_ecn())?,
        ];
        let sockets = |end: &Namespace| end.within(|| Ok(Mutex::new(TcpSockets::open().ok())));
        Ok(Self {
            tcp_sockets: [sockets(&client)?, sockets(&relay)?],
            trace_moment_ms: Mutex::new(trace_moment_ms(args, &shapes)),
            run: Mutex::default(),
            sample_interval: Duration::from_secs_f64(args.seconds / SAMPLES).max(SAMPLE_INTERVAL_MIN),
            windows: Windows::of(args),
            measured_from: Arc::default(),
            quic_clients: Mutex::default(),
            quic_page: Mutex::default(),
            impaired_at_relay: Mutex::default(),
            client,
            relay,
            carrier: Carrier::start(devices, shapes.clone(), seed).doing("start the link")?,
            shapes,
        })
    }

    /// Takes a sample at each `interval`, for at most `length`.
    fn record(self: Arc<Self>, interval: Duration, length: Duration) -> Recorder {
        let measured_for = self.measured_from.get().map(Instant::elapsed);
        let recording = Recording::new(
            &self.shapes,
            self.windows,
            *lock(&self.trace_moment_ms),
            measured_for,
        );
        let counted = self.clone();
        let receivers = self.clone();
        Recorder::start(
            recording,
            [interval, length],
            move || counted.carrier.take_counts(),
            move |end| self.senders(end),
            move || [&receivers.relay, &receivers.client].map(Namespace::udp_overflows),
        )
    }

    /// Returns the congestion state of the TCP and QUIC connections at one end of the link: the client's if `end` is
    /// 0, and the relay's if it is 1. Those that `only` has spared are left out.
    fn senders(&self, end: usize) -> Vec<(Id, Sender)> {
        // The client's port is the local one at its own end, and the remote one at the relay's.
        let is_counted = |ports: [u16; 2]| !self.carrier.is_spared(Port::Tcp(ports[end]));
        let tcp = lock(&self.tcp_sockets[end])
            .as_ref()
            .and_then(|sockets| sockets.senders(is_counted).ok());
        let mut all = tcp.unwrap_or_default();

        if end == 0 {
            for (id, client) in (0..).zip(lock(&self.quic_clients).iter()) {
                if !self.carrier.is_spared(client.port) {
                    all.extend(client.state.upgrade().map(|state| (Id::Quic(id), *lock(&state))));
                }
            }
        } else {
            let is_counted =
                |id: &Id| self.shapes.only.is_none() || lock(&self.impaired_at_relay).contains(id);
            all.extend(self.quic_at_relay().into_iter().filter(|(id, _)| is_counted(id)));
        }
        all
    }

    /// Returns the congestion state of all of the relay's QUIC connections.
    fn quic_at_relay(&self) -> Vec<(Id, Sender)> {
        let fetch = lock(&self.quic_page).clone();
        senders::of_page(&fetch.and_then(|fetch| fetch()).unwrap_or_default())
    }
}

/// The moment of the bandwidth traces at which a run begins. The runs are evenly spaced over the longer trace, and
/// `--seed` shifts them all. As in Mahimahi, both directions share one clock, and the shorter trace repeats.
fn trace_moment_ms(args: &Options, shapes: &Shapes) -> u64 {
    // The default seed, 1, gives no shift.
    let shift = access::scattered(args.seed.wrapping_sub(1));
    let share = (shift + args.round.index as f64 / args.round.count.max(1) as f64).fract();
    (shapes.trace_length_ms() as f64 * share) as u64
}

/// Chooses the point of the emulated link's bandwidth traces at which the run `args.round` begins. It takes effect when
/// the run's warm-up or measurement starts.
pub(crate) fn begin_run(args: &Options) {
    if let Some(link) = current() {
        *lock(&link.trace_moment_ms) = trace_moment_ms(args, &link.shapes);
        *lock(&link.run) = Some(args.round.index);
    }
}

/// The index of the run that [`begin_run`] has last announced on the emulated link.
pub(crate) fn current_run() -> Option<usize> {
    *lock(&current()?.run)
}

/// Describes the dead stretch of a bandwidth trace that explains why a connection fails now, if there is one.
pub(crate) fn dead_stretch() -> Option<String> {
    let stretches = current()?.carrier.dead_stretches();
    ["uplink", "downlink"]
        .into_iter()
        .zip(stretches)
        .find_map(|(direction, stretch_ms)| {
            let Range { start, end } = stretch_ms?;
            Some(format!(
                "the {direction}'s trace has no capacity from {:.1} to {:.1} s",
                start as f64 / 1e3,
                end as f64 / 1e3
            ))
        })
}

/// The local port of a client's socket.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Tcp(u16),
    Udp(u16),
}

/// Tells the emulated link that the participant with this number is on `port`, and whether `only` has chosen it.
pub(crate) fn place(port: Port, number: usize, is_impaired: bool) {
    if let Some(link) = current() {
        link.carrier.place(port, number, is_impaired);
    }
}

/// Runs `connect`, which opens the connections that `only` has chosen and no others. The relay does not reveal the addresses
/// of its QUIC connections, so the link recognises them as those that appear meanwhile.
pub(crate) fn connect_impaired<T>(connect: impl FnOnce() -> T) -> T {
    let Some(link) = current() else {
        return connect();
    };
    let ids = || HashSet::<Id>::from_iter(link.quic_at_relay().into_iter().map(|(id, _)| id));

    let earlier = ids();
    let connected = connect();
    let added = &ids() - &earlier;
    lock(&link.impaired_at_relay).extend(added);
    connected
}

/// Registers a new QUIC client on this port with the emulated link, and returns the cell in which the client publishes its
/// congestion state. `None` if there is no emulated link.
pub(crate) fn watch_quic_client(port: Port) -> Option<Arc<Mutex<Sender>>> {
    let link = current()?;
    let cell = Arc::default();
    let state = Arc::downgrade(&cell);
    lock(&link.quic_clients).push(QuicClient { port, state });
    Some(cell)
}

/// Sets how to fetch the page `/quic/connections` of a new relay on the emulated link.
pub(crate) fn watch_quic_relay(fetch: impl Fn() -> Option<String> + Send + Sync + 'static) {
    if let Some(link) = current() {
        *lock(&link.quic_page) = Some(Arc::new(fetch));
        lock(&link.impaired_at_relay).clear();
    }
}

/// The kernel's name for the congestion controller that TCP uses on the link: that of `--link tcp=NAME`, or else the
/// same algorithm as QUIC uses.
pub(crate) fn tcp_congestion(args: &Options, shapes: &Shapes) -> String {
    let settings = quic_settings(args);
    let quic = settings.get(CONGESTION).map(String::as_str);
    let matching = match quic {
        Some("bbr") => "bbr",
        Some("new_reno") => "reno",
        _ => "cubic",
    };
    shapes.tcp.clone().unwrap_or_else(|| matching.to_owned())
}

/// Runs `work` at the client's end of a new emulated link. If the options ask for no such link, `work` runs directly.
pub(crate) fn through<T: Send>(
    args: &Options,
    work: impl FnOnce() -> Result<T, Error> + Send,
) -> Result<T, Error> {
    if !has_link(args) {
        return work();
    }

    let link = Arc::new(Emulated::between(
        Namespace::new()?,
        Namespace::new()?,
        args,
        args.run_seed(),
    )?);

    let set = |link| *lock(&CURRENT) = link;
    set(Some(link.clone()));
    let result = link.client.within(work);
    set(None);

    let lateness_ns = link.carrier.stop().doing("carry packets over the link")?;
    if lateness_ns.value_at_quantile(0.99) > LATE_P99_MS_MAX * 1_000_000 {
        let warning = format!(
            "in at least one run, 1% of the packets arrived over {LATE_P99_MS_MAX} ms late: the link lacked CPU time"
        );
        args.shared.conditions().insert("Link warning".into(), warning);
    }
    result
}

/// Joins two network namespaces that the script `benches/link` has created with an emulated link, prints `ready`, and
/// keeps the link up until the process is killed.
pub(crate) fn join(args: &Options, client: &str, relay: &str, out: &mut dyn Write) -> Result<(), Error> {
    let link = Emulated::between(
        Namespace::named(client)?,
        Namespace::named(relay)?,
        args,
        args.seed,
    )?;
    shape::handover::check_handover(args, &link.shapes)?;
    if link.shapes.only.is_some() {
        return Err(Error::Usage(
            "only needs the bench's own link, which knows the participants".into(),
        ));
    }
    link.carrier.enter(Phase::Measurement);
    writeln!(out, "ready").and_then(|()| out.flush()).doing("print")?;
    loop {
        std::thread::park();
    }
}

/// Tells the emulated link that the load begins, some time before it is measured. That turns random loss on, without
/// which the congestion windows would enter the measurement far too large. It also moves the bandwidth traces to this
/// run's starting point.
pub(crate) fn ramp_begins() {
    if let Some(link) = current() {
        link.carrier.restart(*lock(&link.trace_moment_ms));
        link.carrier.enter(Phase::Ramp);
    }
}

/// As [`ramp_begins`], and records the ramp, so that the time series shows slow start. `None` if there is no emulated
/// link.
pub(crate) fn record_ramp() -> Option<Recorder> {
    let link = current()?;
    ramp_begins();
    let round_trip = Duration::from_secs_f64(link.shapes.first_round_trip_ms() / 1e3);
    let interval = round_trip.clamp(RAMP_INTERVAL_MIN, link.sample_interval);
    Some(link.record(interval, Duration::MAX))
}

/// Tells the emulated link that a measurement begins: turns all impairments on, and samples the link's throughput, queues and
/// losses for at most `length`. The samples of `ramp`, the recording of the warm-up, are put before the new ones.
///
/// With `restarts`, the bandwidth traces return to this run's starting point and the cycle of outages begins again, so
/// that all the compared variants of the settings meet the same conditions.
pub(crate) fn window_opens(restarts: bool, length: Duration, ramp: Option<Recording>) -> Option<Recorder> {
    let link = current()?;
    if restarts {
        link.carrier.restart(*lock(&link.trace_moment_ms));
    }
    link.carrier.enter(Phase::Measurement);
    // Only the start of the first measurement is kept, so later calls fail harmlessly.
    let _ = link.measured_from.set(Instant::now());

    let interval = link.sample_interval;
    let mut recorder = link.record(interval, length);
    recorder.ramp = ramp;
    Some(recorder)
}

/// Turns the emulated link's loss off until the next ramp or window, so that clients connect without it. A handshake
/// doubles its timeout with each lost packet, so one burst of losses can make it miss the relay's deadline.
pub(crate) fn end_loss() {
    if let Some(link) = current() {
        link.carrier.enter(Phase::Setup);
    }
}

/// Gives the emulated link other rates, delays and queues, as `--link` states them. Packets that are under way keep their
/// times.
pub(crate) fn reshape(pairs: &[String]) -> Result<(), Error> {
    if let Some(link) = current() {
        link.carrier.reshape(Shapes::parse(pairs)?);
    }
    Ok(())
}

/// The parameters with which the emulated link was created, if there is one.
pub(crate) fn shapes() -> Option<Shapes> {
    Some(current()?.shapes.clone())
}

/// Moves the emulated link to the second path of its handover. From then on it carries only the packets of
/// [`NEXT_CLIENT`], and those under way are lost.
pub(crate) fn hand_over() {
    if let Some(link) = current()
        && let Some(handover) = &link.shapes.handover
    {
        link.carrier.change_path(true, &handover.next);
    }
}

/// Undoes [`hand_over`], for the clients of the next measurement.
pub(crate) fn hand_back() {
    if let Some(link) = current() {
        link.carrier.change_path(false, &link.shapes);
    }
}

/// Whether the emulated link sets ECN marks. Only then do the clients use ECN.
pub(crate) fn marks_ecn() -> bool {
    current().is_some_and(|link| link.shapes.marks_ecn())
}

/// Returns a cell that can be awaited, and that is set to the current time when the first measurement on the emulated
/// link begins.
pub(crate) fn measured_from() -> Arc<SetOnce<Instant>> {
    current()
        .map(|link| link.measured_from.clone())
        .unwrap_or_default()
}

/// Whether a variant is being measured over the emulated link.
pub(crate) fn is_emulated() -> bool {
    current().is_some()
}

/// The emulated link's longest delay in both directions together, without its queues. Zero if there is no such link.
pub(crate) fn round_trip() -> Duration {
    let ms = current().map_or(0.0, |link| link.shapes.longest_round_trip_ms());
    Duration::from_secs_f64(ms / 1e3)
}

/// How long a new connection takes to reach its steady state on the emulated link. Zero if there is no such link.
pub(crate) fn settling_time() -> Duration {
    current().map_or(Duration::ZERO, |link| link.shapes.settling_time())
}

/// Whether every packet that was sent before `time` has left the emulated link.
pub(crate) fn has_carried(time: Instant) -> bool {
    current().is_none_or(|link| link.carrier.has_carried(time))
}

/// Whether a queue of the emulated link needs several more seconds to empty, so that a connection may time out although
/// the relay works. A [`dead_stretch`] does not count, since a run that fails in one is reported as such.
pub(crate) fn is_clogged() -> bool {
    current().is_some_and(|link| link.carrier.is_clogged()) && dead_stretch().is_none()
}

/// Drops the packets that are still on the emulated link. A slow link's queue can hold minutes of them, behind which
/// the next measurement could not even connect.
pub(crate) fn discard_packets() {
    if let Some(link) = current() {
        link.carrier.discard_packets();
    }
}

/// The delay, loss and other impairments in words, if the bench runs under the script `benches/link`.
pub(crate) fn description() -> Option<String> {
    env::var("LINK_DESCRIPTION").ok()
}

/// The IP address on which a spawned relay listens.
pub(crate) fn relay_host() -> String {
    match current() {
        Some(_) => RELAY.to_owned(),
        None => env::var("LINK_RELAY_ADDRESS").unwrap_or_else(|_| "127.0.0.1".to_owned()),
    }
}

/// Runs `work` in the relay's network namespace. The sockets and processes that it creates stay there.
pub(crate) fn at_relay<T: Send>(work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
    match (current(), env::var("LINK_RELAY_NETNS")) {
        (Some(link), _) => link.relay.within(work),
        (None, Ok(name)) => Namespace::named(&name)?.within(work),
        (None, Err(_)) => work(),
    }
}
