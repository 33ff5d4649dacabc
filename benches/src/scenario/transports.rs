//! Compares the transports by running the same seeded workload over each of them on one running relay, usually through
//! the emulated network link.
//!
//! | Row | Workload |
//! | --- | --- |
//! | `call` | the calls of the media scenario |
//! | `chat-beside-stall` | PUSHes of one group, while the subscriber stops reading another group for half of each second |
//! | `chat-beside-burst` | the same, while the other group receives 48 KiB at once each second |
//!
//! The lowest latency of a run is the link's own delay, so `p99_above_min_ms` is what loss and queueing add.

use super::{Bench, LAST_MESSAGES_TIMEOUT, Scenario, await_last, flag, media, row, stamped};
use crate::base::error::Error;
use crate::base::options::{Options, Transport};
use crate::client::blocking::{self, BlockingClient, open_all};
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::measure::{MeasuredRun, Row, Window, lateness};
use crate::server::ports;
use drover_wire::id::GroupId;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::Frame;

#[rustfmt::skip]
pub(super) const COMPARE_TRANSPORTS: Scenario = Scenario {
    name: "compare-transports",
    about: "Calls and chat over each transport of one relay",
    example: "--spawn --link delay=40,loss=2",
    headings: flag::ANY_RELAY_WITH_CALLS,
    flags: &[
        flag::SECONDS, flag::FRAME_SIZE,
        ("calls", "Calls; a list [default: 20]"),
        ("transports", "Transports to compare; a list [default: wss,ws,quic-streams,quic-datagrams]"),
        ("connections", "Subscribers of the chat [default: 16]"),
        ("rate", "SENDs per second to each of the chat's two groups [default: 40]"),
    ],
    run,
    interleaves: true,
    windows,
    ..Scenario::DEFAULT
};

/// The default transports. Ratios are relative to the first.
const TRANSPORTS: [Transport; 4] = [
    Transport::Wss,
    Transport::Ws,
    Transport::QuicStreams,
    Transport::QuicDatagrams,
];
const CALLS: usize = 20;
const SUBSCRIBERS: usize = 16;
/// SENDs per second to each of the two groups.
const RATE: f64 = 40.0;
const SIZE_BYTES: usize = 256;
/// The number of envelopes in each burst of `chat-beside-burst`.
const BURST: usize = 48;
const BURST_ENVELOPE_BYTES: usize = 1024;
const HALF_SECOND_NS: u64 = 500_000_000;

/// How the subscribers' second group is disturbed, to see whether that delays the PUSHes of their first.
#[derive(Clone, Copy)]
enum Other {
    Stalls,
    Bursts,
}

/// Returns the number of measurements in one run, each of which lasts `--seconds`. It is used to estimate how long the
/// bench will take. `calls` is the number of combinations of call options.
fn windows(args: &Options, calls: usize) -> usize {
    let transports = if args.transports.is_empty() {
        TRANSPORTS.len()
    } else {
        args.transports.len()
    };
    // Each transport has `calls` rows named `call`, one `chat-beside-stall` and one `chat-beside-burst`.
    transports * (calls + 2)
}

/// Measures every transport in alternation.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let mut args = args.clone();
    // The one relay is set up as for QUIC, so that it has TLS and serves `wss` and QUIC on the same port.
    // Each measurement below selects its own QUIC variant.
    let mut transports = std::mem::replace(&mut args.transports, vec![Transport::QuicDatagrams]);
    if transports.is_empty() {
        // `ws` needs a second listener without TLS, which the bench can add only to a relay that it spawns.
        transports.extend(
            TRANSPORTS
                .iter()
                .filter(|transport| args.is_spawned() || **transport != Transport::Ws),
        );
    }
    if args.calls.is_empty() {
        args.calls.push(CALLS);
    }

    let plain = ports::public_address()?;
    if transports.contains(&Transport::Ws) {
        // This goes first, so that the user's `--env` overrides it.
        args.env.insert(0, format!("DROVER_PLAIN_LISTEN={plain}"));
    }

    let plans = media::Plan::all(&args)?;
    let subscribers = args.connections.unwrap_or(SUBSCRIBERS).max(1);
    let subscribers_and_writer = subscribers + 1;
    let mut bench = Bench::enter(&args, media::devices(&plans).max(subscribers_and_writer))?;
    let secure = bench.target.clone();
    let plain = Target::parse(&format!("ws://{plain}"))?;

    let mut measure = |args: &Options, transport: Transport, rows: &mut Vec<Row>| {
        link::begin_run(args);
        bench.target = if transport == Transport::Ws {
            plain.clone()
        } else {
            secure.over(transport)
        };

        let mut measured = plans
            .iter()
            .map(|plan| media::once(args, &bench, &[], *plan))
            .collect::<Result<Vec<_>, _>>()?;
        for (name, what, other) in [
            ("chat-beside-stall", "is not read half of the time", Other::Stalls),
            ("chat-beside-burst", "has bursts", Other::Bursts),
        ] {
            let run = chat(args, &bench, subscribers, other)?;
            measured.push(row(
                name,
                format!("PUSH to {subscribers} subscribers whose other group {what}"),
                vec![run],
            ));
        }

        for row in &mut measured {
            row.settings.insert("transport".into(), transport.name().into());
            let run = &mut row.runs[0];
            if let (Some(min), Some(p99)) = (run.latency_ms(0.0), run.latency_ms(0.99)) {
                run.extra
                    .extend([(figure::MIN_MS, min), (figure::P99_ABOVE_MIN_MS, p99 - min)]);
            }
        }
        crate::server::measure::merge(rows, measured);
        Ok::<_, Error>(())
    };

    // If a measurement fails, the rows so far are kept. Each round has its own seed, which all transports share.
    let mut rows = super::keeping(&args, |rows| {
        for round in 0..args.runs {
            for transport in &transports {
                measure(&args.later(round), *transport, rows)?;
            }
        }
        Ok(())
    })?;
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(rows)
}

/// Measures the PUSHes of one group, while a second group of the same subscribers is disturbed as `other` says.
fn chat(args: &Options, bench: &Bench, subscribers: usize, other: Other) -> Result<MeasuredRun, Error> {
    let groups = bench.workspace.groups(2);
    // The relay finds the workspace by its root group, since it may not know the other two yet.
    let named = [bench.workspace.root(), groups[0], groups[1]];
    let connect = |target: &Target, number| {
        BlockingClient::authenticated(target, bench.workspace.device(number), &named)
    };
    // The writer is on the relay's side of the link, so only the path to the subscribers is measured.
    let writer = link::at_relay(|| connect(&bench.target.websocket(), subscribers))?;
    let clients = open_all(subscribers, |number| {
        let mut client = connect(&bench.target, number)?;
        for group in &groups {
            client.subscribe(*group, 0)?;
        }
        Ok(client)
    })?;

    let mut net = Net::new()?;
    for client in clients {
        net.add(client)?;
    }
    let writer = net.add(writer)?;

    // The ramp lasts whole seconds, so that the measurement begins with a cycle of the disturbance.
    link::ramp_begins();
    let ramp_ns = (link::settling_time().as_nanos() as u64).next_multiple_of(2 * HALF_SECOND_NS);
    // Opening a window may take a request to another machine, which must not make the first SENDs late.
    let mut window = (ramp_ns == 0)
        .then(|| Window::open(bench.server.as_ref()))
        .transpose()?;
    let start_ns = net.now_ns();
    let mut load = Pushes {
        measured_from_ns: start_ns + ramp_ns,
        measured: groups[0],
        unrecorded_sent_ns: Vec::new(),
        latencies: latencies(),
    };

    let mut rng = fastrand::Rng::with_seed(args.run_seed());
    let mut late = latencies();
    let mut send_ns = 0;
    // The disturbance begins at each odd multiple of half a second, and a stall ends at the next even one.
    let mut next_half_second = 1;
    let mut expected = 0;
    let window = loop {
        if window.is_none() && net.now_ns() >= load.measured_from_ns {
            window = Some(Window::open(bench.server.as_ref())?);
        }
        if send_ns >= ramp_ns + (args.seconds * 1e9) as u64
            && let Some(window) = window.take()
        {
            break window;
        }

        net.turn_until(
            start_ns + send_ns.min(next_half_second * HALF_SECOND_NS),
            &mut load,
        )?;

        if start_ns + next_half_second * HALF_SECOND_NS <= net.now_ns() {
            let disturbed = (next_half_second % 2 == 1).then_some(groups[1]);
            next_half_second += 1;
            match (other, disturbed) {
                (Other::Stalls, _) => {
                    for number in 0..subscribers {
                        net.stall(number, disturbed, &mut load)?;
                    }
                }
                (Other::Bursts, Some(group)) => {
                    let unused_stamp_ns = 0;
                    for _ in 0..BURST {
                        net.send(
                            writer,
                            &stamped::send(group, BURST_ENVELOPE_BYTES, unused_stamp_ns),
                        )?;
                    }
                }
                (Other::Bursts, None) => (),
            }
        }

        if start_ns + send_ns <= net.now_ns() {
            let due_ns = start_ns + send_ns;
            let is_measured = send_ns >= ramp_ns;
            if is_measured {
                record(&mut late, net.now_ns() - due_ns, 1);
            }
            let rate_of_both_groups = 2.0 * args.rate.unwrap_or(RATE);
            send_ns += stamped::interval_ns(&mut rng, rate_of_both_groups);
            let group = groups[rng.usize(..2)];
            if is_measured && group == load.measured {
                expected += subscribers as u64;
            }
            net.send(writer, &stamped::send(group, SIZE_BYTES, due_ns))?;
        }
    };
    let no_stalled_group = None;
    for number in 0..subscribers {
        net.stall(number, no_stalled_group, &mut load)?;
    }

    // The window closes before the wait for the last PUSHes, and the latencies are filled in after it.
    let mut run = window.close(expected, latencies())?;
    await_last(&mut net, &mut load, LAST_MESSAGES_TIMEOUT, "PUSH", |load| {
        load.latencies.len() >= expected
    })?;
    run.latencies = load.latencies;
    run.extra.extend(lateness(&late));
    Ok(run)
}

struct Pushes {
    measured: GroupId,
    /// PUSHes that were sent earlier belong to the ramp.
    measured_from_ns: u64,
    /// The send times of the measured group's PUSHes from the current socket read. `settle` turns them into latencies.
    unrecorded_sent_ns: Vec<u64>,
    latencies: Latencies,
}

impl Load for Pushes {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        match blocking::decode(message)? {
            Frame::Push { envelope } => {
                if let Ok(envelope) = Envelope::decode(envelope)
                    && envelope.group == self.measured
                    && stamped::sent_ns(envelope.ct) >= self.measured_from_ns
                {
                    self.unrecorded_sent_ns.push(stamped::sent_ns(envelope.ct));
                }
            }
            Frame::SubAck { group, .. } if group == self.measured => {
                return Err(Error::Unexpected(
                    "the measured group was downgraded: the link is too slow for this load".into(),
                ));
            }
            Frame::SendAck { .. } | Frame::SubAck { .. } => (),
            frame => return Err(blocking::unexpected(&frame)),
        }
        Ok(())
    }

    fn settle(&mut self, _: usize, now_ns: u64, _: &mut Vec<u8>) -> Result<(), Error> {
        for sent_ns in self.unrecorded_sent_ns.drain(..) {
            record(&mut self.latencies, now_ns.saturating_sub(sent_ns), 1);
        }
        Ok(())
    }
}
