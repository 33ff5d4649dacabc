//! PUSH deliveries: each group has one writer, and the other connections subscribe; an operation is one PUSH at one subscriber.
//!
//! In a closed loop, a writer has at most a window of SENDs that are unacknowledged or have not reached every
//! subscriber, so no subscriber falls behind permanently. In an open loop (`--rate`), SENDs follow a fixed
//! schedule.

use super::ingest::read_uint;
use super::spread::{self, Spread};
use super::writer::send_ack;
use super::{Bench, LAST_MESSAGES_TIMEOUT, Scenario, TAG_PUSH, TICK, await_last, flag, keeping, ramp, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::base::options::usage::Flag;
use crate::client::blocking;
use crate::client::event_loop::{Load, Net};
use crate::client::send_source::SendSource;
use crate::client::workspace::Workspace;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::figure::link::DIRECTIONS;
use crate::link;
use crate::report::kind::{RowKind, at_least, at_most};
use crate::server::baseline;
use crate::server::measure::{MeasuredRun, Row, Window, lateness};
use crate::server::operator::limits::{Held, Needs};
use drover_wire::weald::frame::Frame;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const FANOUT: Scenario = Scenario {
    name: "fanout",
    about: "PUSHes from one writer to many subscribers",
    example: "--spawn --drivers epoll,uring",
    headings: flag::ANY_RELAY,
    flags: &[
        flag::SECONDS, SUBSCRIBERS_FLAG, GROUPS_FLAG, flag::SIZE_256, flag::WINDOW, flag::SPREAD,
        flag::BASELINES,
        ("rate", "SENDs per second, in place of the window"),
    ],
    run,
    baselines: baseline::fanout,
    needs,
    rows: &[RowKind::named(&["fanout"]).reaching(&[
        at_least(2_500_000.0, figure::RATE_PER_S, "PUSHes per second"),
        at_most(0.35, figure::CPU_MS_PER_1000, "CPU ms per 1000 PUSHes"),
    ])],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const FANOUT_PACED: Scenario = Scenario {
    name: "fanout-paced",
    about: "Fanout at --rate, by default 100 SENDs/s",
    example: "--spawn --rate 500",
    headings: flag::ANY_RELAY,
    flags: &[
        flag::SECONDS, SUBSCRIBERS_FLAG, GROUPS_FLAG, flag::SIZE_256, flag::SPREAD, flag::BASELINES,
        ("rate", "SENDs per second [default: 100]"),
    ],
    run: |args| run(&paced(args)),
    baselines: |args| baseline::fanout(&paced(args)),
    needs: |args, limits| needs(&paced(args), limits),
    rows: &[RowKind::named(&["fanout-paced"]).reaching(&[
        at_most(5.0, figure::CPU_MS_PER_1000, "CPU ms per 1000 PUSHes, 100 SENDs/s"),
        at_most(3.0, figure::P99_MS, "p99 ms, 100 SENDs/s"),
    ])],
    ..Scenario::DEFAULT
};

const SUBSCRIBERS_FLAG: Flag = (
    "connections",
    "Subscribers [default: 200, and at least 16 for each workspace]",
);
const GROUPS_FLAG: Flag = (
    "groups",
    "Groups that they are spread over, each with one writer [default: one for each workspace]",
);

/// The default number of subscribers.
const SUBSCRIBERS: usize = 200;
/// The default size of a ciphertext, in bytes.
const SIZE_BYTES: usize = 256;

/// The options of `fanout-paced`, which always has a rate.
pub(super) fn paced(args: &Options) -> Options {
    Options {
        rate: args.rate.or(Some(baseline::PACED_RATE)),
        ..args.clone()
    }
}

/// Runs the scenario with each number of workspaces.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    keeping(args, |rows| {
        for count in spread::counts(args)? {
            let shape = Shape::of(args, count);
            let spread = Spread::enter(args, Some(shape.workspaces), |_| shape.subscribers + shape.groups)?;
            let row = run_in(args, &spread.bench, &spread.workspaces(), shape)?;
            rows.push(spread.labelled(args, row)?);
        }
        Ok(())
    })
}

fn needs(args: &Options, needs: &mut Needs) -> Result<(), Error> {
    let size_bytes = args.size_or(SIZE_BYTES);
    for count in spread::counts(args)? {
        let shape = Shape::of(args, count);
        let connections = shape.subscribers.saturating_add(shape.groups);
        let held = Held {
            in_all: connections,
            in_one: spread::most_in_one(connections, shape.groups, shape.workspaces),
        };
        needs.connections(held, blocking::OPENED_AT_ONCE);

        match args.rate {
            Some(rate) => {
                // The same writers send in all runs. The further second covers those that a stall moves into the next
                // minute.
                let seconds = args.runs as f64 * (args.seconds + ramp().as_secs_f64());
                let frames = rate / shape.groups as f64 * (seconds.min(60.0) + 1.0);
                needs.sends(frames.ceil() as u64, size_bytes);
            }
            None => needs.saturated_sends(size_bytes),
        }
    }
    Ok(())
}

/// How the subscribers are divided. They take turns between the groups, and the groups between the workspaces.
#[derive(Clone, Copy)]
struct Shape {
    subscribers: usize,
    groups: usize,
    workspaces: usize,
}

impl Shape {
    /// The shape for `workspaces` workspaces, or for fewer if some would get no group.
    fn of(args: &Options, workspaces: usize) -> Self {
        let default = SUBSCRIBERS.max(workspaces.saturating_mul(spread::CONNECTIONS_EACH_MIN));
        let subscribers = args.connections.unwrap_or(default).max(1);
        let groups = args.groups.unwrap_or(workspaces).clamp(1, subscribers);
        Self {
            subscribers,
            groups,
            workspaces: workspaces.min(groups),
        }
    }
}

/// Runs the scenario in a single workspace, for comparison with another protocol.
pub(super) fn run_alone(args: &Options) -> Result<Row, Error> {
    let shape = Shape::of(args, 1);
    let bench = Bench::enter(args, shape.subscribers + shape.groups)?;
    run_in(args, &bench, &[&bench.workspace], shape)
}

fn run_in(args: &Options, bench: &Bench, workspaces: &[&Workspace], shape: Shape) -> Result<Row, Error> {
    let Shape {
        subscribers, groups, ..
    } = shape;
    let size_bytes = args.size_or(SIZE_BYTES);
    let (workspaces, ids): (Vec<_>, Vec<_>) = spread::groups(workspaces, groups).into_iter().unzip();

    let mut net = Net::new()?;
    let mut load = Fanout {
        window: args.window.max(1) as u64,
        // `measure` chooses the kind of loop at the start of each run.
        closed_loop: false,
        groups: Vec::new(),
        subscribers: Vec::new(),
        delivered: 0,
        latencies: latencies(),
    };

    // The first `groups` connections are the writers, one for each group.
    let clients = blocking::open_all(groups + subscribers, |number| {
        let group = ids[number % groups];
        let workspace = workspaces[number % groups];
        let is_subscriber = number >= groups;
        if !is_subscriber && link::is_emulated() {
            // A writer stays beside the relay, or the uplink would limit what the downlink gets to carry.
            return link::at_relay(|| workspace.connect(&bench.target.websocket(), number, group));
        }

        let mut client = workspace.connect(&bench.target, number, group)?;
        if is_subscriber {
            let from_seq = 0;
            client.subscribe(group, from_seq)?;
        }
        Ok(client)
    })?;
    for client in clients {
        match net.add(client)? {
            number if number < groups => load
                .groups
                .push(Group::new(SendSource::new(ids[number], size_bytes))),
            number => load.subscribers.push(Subscriber::new(number % groups)),
        }
    }

    let runs = super::repeat(args, |args| {
        let mut run = measure(args, bench, &mut net, &mut load)?;
        if let (Some(link), None) = (crate::link::shapes(), args.rate) {
            // The writer is beside the relay, and learns at once that a message has arrived.
            run.add_delay_share(DIRECTIONS[1].delay_share, link.down.delay_ms.lowest());
        }
        Ok(run)
    })?;
    let pace = match args.rate {
        Some(rate) => format!("{rate} SENDs/s"),
        None => format!("window {}", args.window),
    };
    let what = format!("PUSH, {groups} group(s), {subscribers} subscribers, {size_bytes} B, {pace}");
    let name = if args.rate.is_some() {
        "fanout-paced"
    } else {
        "fanout"
    };
    Ok(row(name, what, runs))
}

fn measure(args: &Options, bench: &Bench, net: &mut Net, load: &mut Fanout) -> Result<MeasuredRun, Error> {
    // An emulated link is recorded from the warm-up on, so that its time series shows slow start.
    let warm_up_recorder = link::record_ramp();
    let mut pace = Schedule::new(args.rate, net.now_ns());
    load.closed_loop = args.rate.is_none();
    let started = Instant::now();
    while started.elapsed() < ramp() {
        turn(net, load, &mut pace)?;
    }

    load.latencies.reset();
    load.delivered = 0;
    pace.late.reset();

    // Opening and closing the window may each take a request to another machine, which is no lateness of the load.
    let opening_ns = net.now_ns();
    let mut window = Window::open_after(bench.server.as_ref(), warm_up_recorder)?;
    pace.next_ns += (net.now_ns() - opening_ns) as f64;

    let length = Duration::from_secs_f64(args.seconds);
    let mut outcome = Ok(());
    // `lasts` also samples the totals each second, for the run's time series.
    while outcome.is_ok() && window.lasts(length, load.delivered, &load.latencies) {
        outcome = turn(net, load, &mut pace);
    }
    let taken = std::mem::replace(&mut load.latencies, latencies());
    let closing_ns = net.now_ns();
    let mut run = window.close_after(args, outcome, load.delivered, taken)?;

    if pace.period_ns.is_some() {
        // The next SEND may be overdue already. Record its lateness too, although it is never sent.
        let late_ns = closing_ns.saturating_sub(pace.next_ns as u64);
        let samples = 1;
        record(&mut pace.late, late_ns, samples);
        run.extra.extend(lateness(&pace.late));
    }

    // This stops the writers: outside a closed loop they send only when `turn` tells them to.
    load.closed_loop = false;
    if run.cut_short.is_none() {
        await_last(
            net,
            load,
            LAST_MESSAGES_TIMEOUT,
            "PUSH at some subscriber",
            Fanout::all_arrived,
        )
        .unwrap_or_else(|error| run.fail(args, error));
    }
    // Include the PUSHes that arrived after the measurement ended, because they may be the slowest.
    run.latencies += &load.latencies;
    bench.add_relay_figures(&mut run);
    Ok(run)
}

/// The schedule of SENDs at a fixed `--rate`. Without that option, `period_ns` is `None` and the schedule is not used.
struct Schedule {
    period_ns: Option<f64>,
    next_ns: f64,
    sent: usize,
    /// How late each SEND was.
    late: Latencies,
}

impl Schedule {
    fn new(rate: Option<f64>, now_ns: u64) -> Self {
        Self {
            period_ns: rate.map(|rate| 1e9 / rate.max(1e-3)),
            next_ns: now_ns as f64,
            sent: 0,
            late: latencies(),
        }
    }
}

/// Sends the SENDs that are due at `--rate`, or without that option as many as `--window` allows in flight. Then waits
/// for socket events.
fn turn(net: &mut Net, load: &mut Fanout, pace: &mut Schedule) -> Result<(), Error> {
    // Group `n` is written by connection `n`, and a nudge makes that connection send what `room` allows.
    let Some(period_ns) = pace.period_ns else {
        for group in 0..load.groups.len() {
            if load.room(group) > 0 {
                net.nudge(group, load)?;
            }
        }
        return net.turn(Some(TICK), load);
    };

    loop {
        let due_ns = pace.next_ns as u64;
        let now_ns = net.now_ns();
        if due_ns > now_ns {
            break;
        }

        let group = pace.sent % load.groups.len();
        load.groups[group].due_ns = Some(due_ns);
        net.nudge(group, load)?;
        let samples = 1;
        record(&mut pace.late, now_ns - due_ns, samples);
        pace.sent += 1;
        pace.next_ns += period_ns;
    }
    net.turn_until(pace.next_ns as u64, load)
}

struct Fanout {
    window: u64,
    closed_loop: bool,
    /// Group `n` is written by connection `n`; subscribers' connections come after those.
    groups: Vec<Group>,
    subscribers: Vec<Subscriber>,
    delivered: u64,
    latencies: Latencies,
}

struct Group {
    source: SendSource,
    sent: u64,
    acknowledged: u64,
    /// With `--rate`, the scheduled time of the SEND that this group's writer is to send next, once it is due.
    due_ns: Option<u64>,
    batches: Vec<Batch>,
}

/// SENDs that were written together.
#[derive(Clone, Copy)]
struct Batch {
    /// The number of the group's SENDs up to and including this batch.
    end: u64,
    /// The time from which the batch's latencies count.
    sent_ns: u64,
}

impl Group {
    fn new(source: SendSource) -> Self {
        Self {
            source,
            sent: 0,
            acknowledged: 0,
            due_ns: None,
            batches: Vec::new(),
        }
    }
}

struct Subscriber {
    group: usize,
    received: u64,
    last_seq: u64,
    /// The PUSHes from the current socket read, whose latencies `settle` has yet to record.
    arrived: u64,
    /// The index in the group's `batches` of the batch that the next PUSH belongs to.
    batch: usize,
}

impl Subscriber {
    fn new(group: usize) -> Self {
        Self {
            group,
            received: 0,
            last_seq: 0,
            arrived: 0,
            batch: 0,
        }
    }
}

impl Fanout {
    /// How many SENDs this group's writer may send now.
    fn room(&self, number: usize) -> u64 {
        let group = &self.groups[number];
        if !self.closed_loop {
            return if group.due_ns.is_some() { 1 } else { 0 };
        }

        let slowest = self
            .subscribers
            .iter()
            .filter(|subscriber| subscriber.group == number)
            .map(|subscriber| subscriber.received)
            .min();
        let finished = slowest.unwrap_or(u64::MAX).min(group.acknowledged);
        self.window.saturating_sub(group.sent - finished)
    }

    fn all_arrived(&self) -> bool {
        self.groups.iter().all(|group| group.acknowledged == group.sent)
            && self
                .subscribers
                .iter()
                .all(|subscriber| subscriber.received == self.groups[subscriber.group].sent)
    }
}

impl Load for Fanout {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        let Some(number) = connection.checked_sub(self.groups.len()) else {
            let group = &mut self.groups[connection];
            let (hash, _) = send_ack(message)?;
            if !group.source.acknowledged(hash) {
                return Err(Error::Unexpected("a SEND_ACK out of order".into()));
            }
            group.acknowledged += 1;
            return Ok(());
        };

        let subscriber = &mut self.subscribers[number];
        let seq = push_seq(message)?;
        if seq <= subscriber.last_seq {
            return Err(Error::Unexpected(format!(
                "PUSH {seq} after {}",
                subscriber.last_seq
            )));
        }
        subscriber.last_seq = seq;
        subscriber.arrived += 1;
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        let Some(number) = connection.checked_sub(self.groups.len()) else {
            // The first connections are the writers, which send as much as they may.
            let count = self.room(connection);
            let group = &mut self.groups[connection];
            for _ in 0..count {
                group.source.put_next(out);
            }
            if count > 0 {
                group.sent += count;
                // In an open loop, latency counts from the scheduled time, which avoids coordinated omission.
                let sent_ns = group.due_ns.take().unwrap_or(now_ns);
                group.batches.push(Batch {
                    end: group.sent,
                    sent_ns,
                });
            }
            return Ok(());
        };

        // A subscriber records the latencies of the PUSHes that it has just read, batch by batch.
        let subscriber = &mut self.subscribers[number];
        let batches = &self.groups[subscriber.group].batches;
        self.delivered += subscriber.arrived;
        while subscriber.arrived > 0 {
            let Some(&Batch { end, sent_ns }) = batches.get(subscriber.batch) else {
                return Err(Error::Unexpected("a PUSH that was never sent".into()));
            };
            let count = subscriber.arrived.min(end - subscriber.received);
            record(&mut self.latencies, now_ns - sent_ns, count as usize);
            subscriber.received += count;
            subscriber.arrived -= count;
            if subscriber.received == end {
                subscriber.batch += 1;
            }
        }
        Ok(())
    }
}

/// Reads the envelope's sequence number from a PUSH without decoding the frame. Any other frame is an error, and is
/// decoded in full for the error message.
pub(super) fn push_seq(message: &[u8]) -> Result<u64, Error> {
    /// An envelope begins with `88 01 01 5820` and the 32 bytes of its group. The epoch and the seq follow.
    const EPOCH_AT: usize = 37;

    if let [0x82, TAG_PUSH, 0x81, head, rest @ ..] = message {
        // The envelope is the content of a CBOR byte string. Skip the bytes that encode the string's length.
        let envelope = rest.get(uint_bytes(*head)..).unwrap_or_default();
        if let Some(&[epoch, ref after @ ..]) = envelope.get(EPOCH_AT..)
            && let Some(seq) = after.get(uint_bytes(epoch)..).and_then(read_uint)
        {
            return Ok(seq);
        }
    }

    match blocking::decode(message)? {
        Frame::SubAck { head_seq: 0, .. } => Err(Error::Unexpected(
            "a subscriber was downgraded: the relay could not send as fast as it accepted, and its queue for the \
             subscriber overflowed. In fanout, lower --window or --rate; to fill a long link, raise --size instead"
                .into(),
        )),
        frame => Err(blocking::unexpected(&frame)),
    }
}

/// Returns how many bytes follow this initial byte of a CBOR item to encode its integer value or its length.
fn uint_bytes(initial: u8) -> usize {
    match initial & 31 {
        24 => 1,
        25 => 2,
        26 => 4,
        27 => 8,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::wsframe::encoded;
    use drover_wire::id::{GroupId, Hash};
    use drover_wire::weald::envelope::Envelope;

    #[test]
    fn pushes_are_read_as_the_codec_writes_them() {
        for (ct, epoch, seq) in [
            (1, 0, 1),
            (200, 1, 24),
            (256, 300, 70_000),
            (70_000, u64::MAX, 1 << 33),
        ] {
            let mut envelope = Vec::new();
            Envelope {
                v: 1,
                enc: 1,
                group: GroupId([1; 32]),
                epoch,
                seq,
                ts_ms: 1,
                hash: Hash([2; 32]),
                ct: &vec![3; ct],
            }
            .encode(&mut envelope);
            let frame = encoded(&Frame::Push { envelope: &envelope });
            assert_eq!(push_seq(&frame).expect("a PUSH"), seq);
        }
        let downgrade = encoded(&Frame::SubAck {
            group: GroupId([1; 32]),
            head_seq: 0,
        });
        assert!(
            push_seq(&downgrade)
                .expect_err("no PUSH")
                .to_string()
                .contains("downgraded")
        );
    }
}
