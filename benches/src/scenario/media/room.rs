//! The participants of a plan, joined in their calls on a relay or connected to a forwarder.

use super::crew::{Crew, Worker};
use super::frames::{call_id, join};
use super::generators::CallPartition;
use super::generators::remote::Remote;
use super::plan::Plan;
use super::roaming::{PHONE, Phone, Roaming};
use super::saturate::{NotPrepared, Venue};
use super::timeline;
use crate::base::error::Error;
use crate::base::options::tools::ForwarderArgs;
use crate::base::options::{Options, Side};
use crate::client::blocking::{BlockingClient, open_all, open_all_beside};
use crate::client::call::weald::{self, Server};
use crate::client::call::{Mapping, frame};
use crate::client::connection::Target;
use crate::client::workspace::Workspace;
use crate::client::wsframe;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::Figure;
use crate::link;
use crate::scenario::{Bench, TICK, joined};
use crate::server::baseline::forward::{self, Forwarder};
use crate::server::cores::Split;
use crate::server::drops::DropCounts;
use crate::server::measure::MeasuredRun;
use crate::server::metrics::Metrics;
use crate::server::operator::limits::Needs;
use crate::server::process::Process;
use crate::server::resources::{self, Demand};
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use ed25519_dalek::SigningKey;
use std::thread;
use std::time::{Duration, Instant};

/// The relay forgets a call after 120 s without frames, so calls that wait get one at this interval.
const REFRESH: Duration = Duration::from_secs(60);
/// The default of `WEALD_RELAY_MAX_CONCURRENT_CALLS`. One workspace gets a little less.
const DEFAULT_CALLS_MAX: usize = 8;
/// About this many participants are connected before those that wait are served again.
const BATCH_CONNECTIONS: usize = 500;

/// Participants who are connected to a relay.
pub(super) struct Room<'a> {
    pub(super) bench: &'a Bench,
    /// The workspaces to which the calls are assigned round-robin. The first is `bench.workspace`.
    workspaces: Vec<&'a Workspace>,
    /// A number that goes into every call id. It distinguishes these calls from those of other bench processes, and
    /// from earlier calls that the relay may still hold.
    session: u64,
    args: &'a Options,
    /// When all calls last had a frame.
    refreshed_at: Instant,
    /// The most calls that were found to fit the relay's limits.
    admitted_calls: usize,
    /// Whether a search has chosen the load, which must then leave room for the relay's tenants.
    pub(super) spares_tenants: bool,
    pub(super) crew: Crew,
}

impl<'a> Room<'a> {
    /// Connects the plan's participants and joins them to their calls, in the bench's workspace and the `others`. The
    /// machines of `--generators` connect their shares.
    pub(super) fn open(
        args: &'a Options,
        bench: &'a Bench,
        others: &'a [Workspace],
        plan: Plan,
    ) -> Result<Self, Error> {
        let mut room = Self::with_generators(args, bench, others, plan)?;
        room.prepare(plan.calls)
            .map_err(|not_prepared| match not_prepared.error {
                // The relay uses one error code both for too many calls and for too many participants.
                error @ Error::Refused {
                    code: Code::RateLimited,
                    ..
                } => refusal(plan, error),
                error => error,
            })?;
        Ok(room)
    }

    /// As [`Self::open`], but no participant is connected yet.
    pub(super) fn with_generators(
        args: &'a Options,
        bench: &'a Bench,
        others: &'a [Workspace],
        plan: Plan,
    ) -> Result<Self, Error> {
        let mut room = Self::empty(args, bench, others, plan)?;
        let machines = 1 + args.generators.len();
        room.crew.share.machines = machines;
        for (machine, address) in (1..).zip(&args.generators) {
            let mut remote = Remote::connect(address)?;
            remote.set_up(args, plan, CallPartition { machine, machines }, &room.workspaces)?;
            room.crew.remotes.push(remote);
        }
        Ok(room)
    }

    /// As [`Self::open`], but without any connection yet.
    pub(super) fn empty(
        args: &'a Options,
        bench: &'a Bench,
        others: &'a [Workspace],
        plan: Plan,
    ) -> Result<Self, Error> {
        Ok(Self {
            bench,
            workspaces: std::iter::once(&bench.workspace).chain(others).collect(),
            session: match plan.side {
                // Random call ids cannot collide with calls that the relay still holds from an earlier run.
                Side::Both => u64::from_le_bytes(crate::base::keys::random()),
                // With `--side`, two bench processes share each call, so they must derive the same call ids.
                Side::Near | Side::Far => args.seed,
            },
            args,
            refreshed_at: Instant::now(),
            admitted_calls: 0,
            spares_tenants: false,
            crew: Crew::new(args, plan)?,
        })
    }

    /// Fails if the relay has reported a limit that this many calls exceed. The relay's own refusal would not say which
    /// limit it is, and would come only when its tenants have no room left either.
    fn check_limits(&self, calls: usize) -> Result<(), NotPrepared> {
        let Some(tenancy) = &self.bench.tenancy else {
            return Ok(());
        };

        let mut needs = Needs::default();
        Plan {
            calls,
            ..self.crew.plan
        }
        .add_needs(self.workspaces.len(), &mut needs);

        // The user has chosen the first load, and was warned if it crowds the tenants. A search chooses the others.
        let mut nodes = tenancy.nodes.clone();
        let mut purpose = "";
        if self.admitted_calls > 0 {
            nodes = tenancy.nodes_without(
                self.admitted_calls * self.crew.plan.participants,
                self.admitted_calls,
            );
        }
        if self.spares_tenants {
            needs.spare_tenants(&nodes);
            purpose = "to leave room for tenants, ";
        }

        let shortages = needs.shortages(&nodes, self.args.transport().quic().is_none());
        if shortages.is_empty() {
            return Ok(());
        }
        let (load, unit) = Plan {
            calls,
            ..self.crew.plan
        }
        .load();
        Err(NotPrepared::by_relay(&format!(
            "{purpose}{load} {unit} need {}",
            shortages.join(", ")
        )))
    }

    /// Connects more of this machine's participants, until it has its share of this many calls.
    fn connect(&mut self, calls: usize) -> Result<(), NotPrepared> {
        let plan = self.crew.plan;
        let own_calls = self.crew.share.of(calls);
        let connections = own_calls * plan.places().len();
        if own_calls > plan.calls_max() {
            return Err(NotPrepared::by_generator(
                "it keeps track of no more participants",
            ));
        }
        let demand = Demand::with_own_sockets(connections).of_which_connected(self.crew.connections);
        resources::check(self.args, demand).map_err(|error| NotPrepared::by_generator(&error.to_string()))?;

        let batch = BATCH_CONNECTIONS.next_multiple_of(plan.places().len());
        loop {
            self.keep_alive().map_err(NotPrepared::failed)?;
            match connections.saturating_sub(self.crew.connections) {
                0 => return Ok(()),
                missing => self.add_participants(missing.min(batch))?,
            }
        }
    }

    /// Connects this machine's next participants, and joins them to their calls.
    fn add_participants(&mut self, count: usize) -> Result<(), Error> {
        let plan = self.crew.plan;
        let share = self.crew.share;
        let first = self.crew.connections;
        let bench = self.bench;
        let session = self.session;
        let workspaces = &self.workspaces;
        let workspace_of = |own: usize| workspaces[share.workspace(own, workspaces.len())];
        let id_of = |own: usize| call_id(workspace_of(own).root(), session, share.call(own));

        let has_handover = link::shapes().is_some_and(|link| link.handover.is_some());
        // A file of keys may have fewer devices than a call has participants.
        let shares_devices =
            (1..plan.participants).any(|place| workspaces[0].device(place) == workspaces[0].device(0));
        let open = |number: usize| {
            let (own, place) = plan.participant(first + number);
            let (group, device) = member(workspaces, plan, share, own, place);
            let enter = |target: &Target| {
                let mut client = BlockingClient::authenticated(target, device, &[group])?;
                if !shares_devices {
                    join_and_wait(&mut client, group, id_of(own))?;
                }
                Ok(client)
            };

            // A handover takes the network from everybody behind the link, so those who stay are beside the relay.
            if has_handover && place != PHONE {
                return link::at_relay(|| enter(&bench.target.websocket()));
            }
            enter(&bench.target)
        };
        let is_impaired = |number: usize| plan.is_on_bad_link(plan.participant(first + number).1);
        let mut clients = open_impaired_last(count, &is_impaired, &open)?;

        // When a device joins a call again, the relay closes its other connections there unless they soon show a sign of
        // life. Nothing answers pings during the setup, so they join call by call, and each repeats its join afterwards.
        if shares_devices {
            let call_of = |number: &usize| plan.participant(first + number).0;
            for call in Vec::from_iter(0..count).chunk_by(|a, b| call_of(a) == call_of(b)) {
                for number in call.iter().chain(call) {
                    let own = call_of(number);
                    join_and_wait(&mut clients[*number], workspace_of(own).root(), id_of(own))?;
                }
            }
        }
        self.crew.add(mappings(clients, Server::Relay)?, id_of)
    }

    /// Lets the workers follow the emulated link's handover, if it has one.
    fn prepare_handover(&mut self) {
        for Worker { load, .. } in &mut self.crew.workers {
            let phones = load.phones().map(|(connection, call, call_id)| {
                let (group, device) = member(&self.workspaces, load.plan, self.crew.share, call, PHONE);
                Phone {
                    connection,
                    device: device.clone(),
                    group,
                    call_id,
                    is_call_full: load.plan.participants == super::plan::PARTICIPANTS_CAP,
                }
            });
            load.roaming = Roaming::new(&self.bench.target, phones);
        }
    }

    /// Adds what the calls met on the emulated link to a complete run: their course over time, and a handover's gaps.
    fn add_link_figures(&self, run: &mut MeasuredRun) {
        let loads = || self.crew.workers.iter().map(|worker| &worker.load);
        if let Some(link) = &mut run.link {
            let timelines = Vec::from_iter(loads().filter_map(|load| load.timeline.as_ref()));
            timeline::add_to(&mut link.samples, &timelines);
        }

        let handover = link::shapes().and_then(|link| link.handover);
        run.extra
            .extend(handover.map(|handover| (figure::HANDOVER_S, handover.at.as_secs_f64())));

        let roaming = || loads().filter(|load| load.roaming.is_some());
        let to_phone = roaming()
            .filter_map(|load| load.longest_gap(|_, to| to == PHONE))
            .max();
        let from_phone = roaming()
            .filter_map(|load| load.longest_gap(|from, _| from == PHONE))
            .max();
        let frame_ms = 1e3 / self.crew.plan.frames_per_s;
        for (name, frames) in [
            (figure::GAP_MS, to_phone.max(from_phone)),
            (figure::GAP_TO_PHONE_MS, to_phone),
            (figure::GAP_FROM_PHONE_MS, from_phone),
        ] {
            run.extra
                .extend(frames.map(|frames| (name, frames as f64 * frame_ms)));
        }
    }

    /// Keeps this machine's participants in their calls between runs. Connecting a large load can take minutes, in which
    /// the relay would close silent connections and forget silent calls.
    pub(super) fn keep_alive(&mut self) -> Result<(), Error> {
        let is_due = self.refreshed_at.elapsed() > REFRESH;
        if is_due {
            self.refreshed_at = Instant::now();
        }

        for Worker { board, load } in &mut self.crew.workers {
            if is_due {
                load.refresh(board)?;
            }
            board.turn(Some(Duration::ZERO), load)?;
        }
        Ok(())
    }
}

impl Venue for Room<'_> {
    /// Has all machines connect more participants at the same time, until there are this many calls.
    fn prepare(&mut self, calls: usize) -> Result<(), NotPrepared> {
        if calls > self.admitted_calls {
            self.check_limits(calls)?;
            self.admitted_calls = calls;
            self.spares_tenants = true;
        }

        let mut remotes = std::mem::take(&mut self.crew.remotes);
        let prepared = thread::scope(|scope| {
            let asked = remotes
                .iter_mut()
                .map(|remote| scope.spawn(move || remote.prepare(calls)));
            let asked = Vec::from_iter(asked);
            self.connect(calls)?;
            while !asked.iter().all(|thread| thread.is_finished()) {
                thread::sleep(TICK);
                self.keep_alive().map_err(NotPrepared::failed)?;
            }
            asked.into_iter().try_for_each(joined)
        });
        self.crew.remotes = remotes;
        prepared
    }

    fn shares_cores(&self) -> bool {
        let is_on_loopback = self
            .bench
            .target
            .address()
            .is_ok_and(|address| address.ip().is_loopback());
        let is_here = is_on_loopback || !matches!(self.bench.server, Some(Process::Remote(_)));
        is_here && self.crew.remotes.is_empty() && Split::of(self.args).is_none()
    }

    fn measure(&mut self, args: &Options, calls: usize) -> Result<MeasuredRun, Error> {
        self.prepare_handover();
        let before = self.bench.metrics().and_then(|page| Counters::of(&page));
        let mut run = self.crew.measure(args, calls, self.bench.server.as_ref())?;
        let after = self.bench.metrics().and_then(|page| Counters::of(&page));
        if let (Some(before), Some(after)) = (before, after) {
            run.extra.extend(after.since(&before));
        }
        self.bench.add_relay_figures(&mut run);

        link::hand_back();
        if run.cut_short.is_none() {
            self.add_link_figures(&mut run);
        }
        Ok(run)
    }
}

/// Explains a relay's refusal to let a participant join. It does not say which limit it has reached, so this names those
/// that the plan exceeds if they have their defaults.
fn refusal(plan: Plan, error: Error) -> Error {
    if plan.is_large() {
        return Error::Usage(format!(
            "more than 5 participants in a call need a relay with DROVER_LAB=on; {error}"
        ));
    }
    if plan.calls < DEFAULT_CALLS_MAX {
        return error;
    }
    Error::System {
        doing: "the relay refused a call",
        source: std::io::Error::other(format!(
            "{} calls need a higher WEALD_RELAY_MAX_CONCURRENT_CALLS than its default of {DEFAULT_CALLS_MAX}, so raise that, or \
                 pass fewer --calls. If it is high enough, see the workspace's own limits with drover workspace show NAME",
            plan.calls
        )),
    }
}

/// The group of this machine's call `own`, and the device at one of its places. They are the same whichever process
/// runs the participant.
fn member<'a>(
    workspaces: &[&'a Workspace],
    plan: Plan,
    share: CallPartition,
    own: usize,
    place: usize,
) -> (GroupId, &'a SigningKey) {
    let workspace = workspaces[share.workspace(own, workspaces.len())];
    let device = workspace.device(share.call(own) / workspaces.len() * plan.participants + place);
    (workspace.root(), device)
}

/// Makes `client` join this call, and waits until it has.
pub(crate) fn join_and_wait(
    client: &mut BlockingClient,
    group: GroupId,
    call_id: CallId,
) -> Result<(), Error> {
    client.send(&join(group, call_id))?;
    // The relay does not acknowledge joining a call. It handles frames in order, so the answer to this query shows
    // that the join is done.
    client.send(&encoded(&Frame::Wake(Wake::Query)))?;
    client.answer(|frame| matches!(frame, Frame::Wake(Wake::Capability { .. })).then_some(()))
}

/// Measures the plan on the raw TCP forwarder instead of a relay. `turn` is the shortest time between two iterations of
/// the forwarder's event loop.
pub(super) fn forwarded(args: &Options, plan: Plan, turn: Duration) -> Result<Vec<MeasuredRun>, Error> {
    let forwarder = Forwarder::start(&forwarding(plan, turn))?;
    let clients = forward::connect(forwarder.address, plan.connections())?;
    load_forwarder(args, plan, clients, &forwarder.process)
}

/// The forwarder's options for this plan.
fn forwarding(plan: Plan, turn: Duration) -> ForwarderArgs {
    let frame_bytes = frame::frame_bytes(plan.size_bytes);
    let mut client_head = Vec::new();
    wsframe::put_message_head(frame_bytes, &mut client_head);
    let mut head = Vec::new();
    drover_wire::ws::binary_head(frame_bytes, &mut head);
    ForwarderArgs {
        connections: plan.connections(),
        participants: plan.participants,
        message_bytes: client_head.len() + frame_bytes,
        cut_bytes: client_head.len(),
        head,
        turn_us: turn.as_micros() as u64,
        quic: None,
    }
}

fn mappings(clients: Vec<BlockingClient>, server: Server) -> Result<Vec<Box<dyn Mapping>>, Error> {
    clients
        .into_iter()
        .map(|client| weald::mapping(client, server))
        .collect()
}

/// Runs the plan over connections to a raw forwarder.
pub(super) fn load_forwarder(
    args: &Options,
    plan: Plan,
    clients: Vec<BlockingClient>,
    process: &Process,
) -> Result<Vec<MeasuredRun>, Error> {
    let mut crew = forwarded_crew(args, plan, mappings(clients, Server::Forwarder)?)?;
    crate::scenario::repeat(args, |args| crew.measure(args, plan.calls, Some(process)))
}

/// As [`open_all`], but the participants whom the link's `only` has chosen connect after all others. See
/// [`link::connect_impaired`].
fn open_impaired_last(
    count: usize,
    is_impaired: &dyn Fn(usize) -> bool,
    open: &(dyn Fn(usize) -> Result<BlockingClient, Error> + Sync),
) -> Result<Vec<BlockingClient>, Error> {
    let (impaired, spared): (Vec<_>, Vec<_>) = (0..count).partition(|number| is_impaired(*number));
    let mut clients = open_all(spared.len(), |at| open(spared[at]))?;
    if impaired.is_empty() {
        return Ok(clients);
    }

    let open = |at: usize| open(impaired[at]);
    let later = link::connect_impaired(|| {
        open_all_beside(&mut clients, impaired.len(), &open, BlockingClient::acknowledge)
    })?;
    for (number, client) in impaired.iter().zip(later) {
        clients.insert(*number, client);
    }
    Ok(clients)
}

/// Distributes `clients`, which are connected to a raw forwarder or another server, over new worker threads.
pub(super) fn forwarded_crew(
    args: &Options,
    plan: Plan,
    clients: Vec<Box<dyn Mapping>>,
) -> Result<Crew, Error> {
    let mut crew = Crew::new(args, plan)?;
    crew.add(clients, |call| call_id(GroupId([0; 32]), 0, call))?;
    Ok(crew)
}

/// Media counters from the relay's /metrics.
struct Counters {
    shed: f64,
    shed_by_reason: DropCounts,
    /// The frames that the relay has held back to share a write, if it reports them.
    held: Option<f64>,
    /// The bytes that the relay has copied, if it reports them.
    copied: Option<f64>,
    /// The media bytes that the relay has forwarded, if it reports them.
    forwarded: Option<f64>,
    /// The packets that the kernel has dropped at the relay's UDP sockets, if it has any.
    kernel_drops: Option<f64>,
    /// The packets that the relay itself has dropped there.
    socket_drops: Option<f64>,
    /// The QUIC packets that the relay has sent, and the copies among them, if it reports them.
    packets: Option<f64>,
    repeats: Option<f64>,
}

impl Counters {
    fn of(page: &Metrics) -> Option<Self> {
        Some(Self {
            // The relay reports these four for each of its QUIC profiles.
            kernel_drops: page.sum("drover_quic_kernel_drops_total"),
            socket_drops: page.sum("drover_quic_packets_dropped_total"),
            packets: page.sum("drover_quic_packets_sent_total"),
            repeats: page.sum("drover_quic_packets_repeated_total"),
            shed: page.value("weald_relay_media_frames_total{result=\"shed\"}")?,
            shed_by_reason: DropCounts::of(page),
            held: page.value("drover_media_frames_held_total"),
            copied: page.value("weald_relay_copied_bytes_total"),
            forwarded: page.value("weald_relay_media_forwarded_bytes_total"),
        })
    }

    /// The share of the relay's QUIC packets that it has sent twice since `before`. `None` if it has sent none.
    fn repeated_percent(&self, before: &Self) -> Option<f64> {
        let repeats = self.repeats? - before.repeats?;
        let originals = self.packets? - before.packets? - repeats;
        (originals > 0.0).then(|| 100.0 * repeats / originals)
    }

    fn since(&self, before: &Self) -> Vec<(Figure, f64)> {
        let difference = |name, after: Option<f64>, before: Option<f64>| Some((name, after? - before?));
        [
            difference(figure::SHED, Some(self.shed), Some(before.shed)),
            difference(figure::HELD, self.held, before.held),
            self.repeated_percent(before)
                .map(|percent| (figure::REPEATED_PERCENT, percent)),
            difference(figure::COPIED_BYTES, self.copied, before.copied),
            difference(figure::FORWARDED_BYTES, self.forwarded, before.forwarded),
            difference(
                figure::SERVER_KERNEL_DROPS,
                self.kernel_drops,
                before.kernel_drops,
            ),
            difference(
                figure::SERVER_SOCKET_DROPS,
                self.socket_drops,
                before.socket_drops,
            ),
        ]
        .into_iter()
        .flatten()
        .chain(self.shed_by_reason.since(&before.shed_by_reason))
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;
    use std::net::TcpListener;

    #[test]
    fn the_raw_forwarder_is_loaded_like_a_relay() {
        for (line, turn_us) in [
            (
                "media --spawn --seconds 0.2 --runs 1 --calls 2 --participants 3",
                0,
            ),
            (
                "media --spawn --seconds 0.2 --runs 1 --calls 2 --participants 3",
                500,
            ),
            (
                "media --spawn --seconds 0.2 --runs 1 --calls 3 --size 20 --threads 2",
                0,
            ),
            (
                "media --spawn --seconds 0.2 --runs 1 --calls 2 --latency round-trip",
                0,
            ),
        ] {
            let args = parse(line).expect("arguments");
            let plan = Plan::all(&args).expect("a plan")[0];
            let forwarding = forwarding(plan, Duration::from_micros(turn_us));
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let address = listener.local_addr().expect("an address");
            let serving = thread::spawn(move || forward::serve(&forwarding, &listener));
            let process = Process::this_thread().expect("a thread");
            let clients = forward::connect(address, plan.connections()).expect("connections");
            let runs = load_forwarder(&args, plan, clients, &process).expect("runs");
            serving.join().expect("no panic").expect("no error");
            let run = &runs[0];
            assert!(run.extra.contains(&(figure::LOST, 0.0)), "{line}: {run:?}");
            assert!(
                run.latency_ms(0.5).is_some_and(|ms| ms < 1_000.0),
                "{line}: {run:?}"
            );
            assert_eq!(run.is_round_trip, line.contains("round-trip"));
            // As many frames as with one-way latencies, echoes included.
            let each = (plan.participants - 1) * 10;
            assert_eq!(run.ops, (plan.connections() * each) as u64, "{line}");
        }
    }

    #[test]
    fn a_run_in_which_nothing_was_sent_is_invalid() {
        let line = "media --spawn --seconds 0.1 --runs 1 --calls 1 --participants 2 --frames 0.001";
        let args = parse(line).expect("arguments");
        let plan = Plan::all(&args).expect("a plan")[0];
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let serving = thread::spawn(move || forward::serve(&forwarding(plan, Duration::ZERO), &listener));

        let process = Process::this_thread().expect("a thread");
        let clients = forward::connect(address, plan.connections()).expect("connections");
        let runs = load_forwarder(&args, plan, clients, &process).expect("runs");
        serving.join().expect("no panic").expect("no error");
        let why = runs[0].invalid().expect("a reason");
        assert!(why.contains("nothing was sent"), "{why}");
    }

    #[test]
    fn counters_of_a_page() {
        let counters = |page: &str| Counters::of(&Metrics::parse(page));
        let page =
            "# HELP x\nweald_relay_media_frames_total{result=\"shed\"} 7\nweald_relay_copied_bytes_total 9\n";
        let (before, after) = (counters(page), counters(&page.replace(" 7", " 17")));
        let (before, after) = (before.expect("counters"), after.expect("counters"));
        assert_eq!(
            after.since(&before),
            [(figure::SHED, 10.0), (figure::COPIED_BYTES, 0.0)]
        );
        assert!(counters("nothing").is_none());

        let sent = |packets: u32, repeats: u32| {
            let name = "drover_quic_packets";
            let lines = format!(
                "{name}_sent_total{{profile=\"a\"}} {packets}\n{name}_repeated_total{{profile=\"a\"}} {repeats}\n"
            );
            counters(&format!("{page}{lines}")).expect("counters")
        };
        assert_eq!(sent(200, 50).repeated_percent(&sent(60, 10)), Some(40.0));
        assert_eq!(sent(60, 10).repeated_percent(&sent(60, 10)), None);

        let dropped = |[first, second]: [u32; 2]| {
            let name = "drover_quic_kernel_drops_total";
            let lines = format!("{name}{{profile=\"a\"}} {first}\n{name}{{profile=\"b\"}} {second}\n");
            counters(&format!("{page}{lines}")).expect("counters")
        };
        assert!(
            dropped([3, 5])
                .since(&dropped([1, 1]))
                .contains(&(figure::SERVER_KERNEL_DROPS, 6.0))
        );
    }
}
