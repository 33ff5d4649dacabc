//! One reader fetches a stored log by repeating SUB from the seq after the last one received. An operation is one
//! envelope delivered.
//!
//! The relay limits SUBs per connection. So every pass over the log has its own connection, which is opened before the
//! timing starts, and a long pass continues on a further connection.
//!
//! Nothing marks the end of a backfill, the envelopes that answer one SUB. If it is shorter than expected, the reader
//! stalls: it sends probes, which are requests without effect, until their answers show that no more is coming.

use super::fanout::push_seq;
use super::ingest::Ingest;
use super::{Bench, Scenario, TAG_SUB_ACK, flag, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::blocking::{self, BlockingClient};
use crate::client::call::weald::{is_answer, probe};
use crate::client::event_loop::{Load, Net};
use crate::client::wsframe;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{InFlight, Latencies, latencies};
use crate::link;
use crate::report::kind::{RowKind, at_least, at_most};
use crate::server::baseline;
use crate::server::measure::{MeasuredRun, Part, Row, Window};
use drover_wire::id::GroupId;
use drover_wire::weald::frame::Frame;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const REPLAY: Scenario = Scenario {
    name: "replay",
    about: "One reader fetches a stored log",
    example: "--spawn --envelopes 100000",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, flag::STORED, flag::SIZE_1024, flag::BASELINES],
    run: |args| Ok(vec![run(args)?]),
    baselines: baseline::replay,
    rows: &[RowKind::named(&["replay"]).reaching(&[
        at_least(800.0, figure::MB_PER_S, "MB per second of replay"),
        at_most(0.8, figure::CPU_MS_PER_1000, "CPU ms per 1000 envelopes replayed"),
    ])],
    ..Scenario::DEFAULT
};

/// The default size of a ciphertext, in bytes.
const SIZE_BYTES: usize = 1024;
/// After this much silence, the reader sends a [`probe`] to find out whether the backfill (the envelopes that answer
/// one SUB) has ended early or is still in transit.
const STALL: Duration = Duration::from_millis(50);
/// A backfill has ended once this many probes in a row were answered without a PUSH between them. One probe would do on
/// a WebSocket, but on QUIC an answer can overtake the group's stream.
const SILENT_PROBES: usize = 3;
/// A pass over the log fails if it receives nothing for this long.
const PASS_TIMEOUT: Duration = Duration::from_secs(20);
/// The most SUBs that are sent on one connection. This is within the relay's limit on SUBs per minute.
const SUBS_MAX: usize = 250;
/// The most envelopes that the relay sends in answer to one SUB, which is called a backfill. A backfill also holds at
/// most `BACKFILL_BYTES`, where each envelope counts `BACKFILL_OVERHEAD_BYTES` more than its size.
pub(super) const BACKFILL_ENVELOPES: usize = 255;
const BACKFILL_BYTES: usize = 7_335_936;
const BACKFILL_OVERHEAD_BYTES: usize = 256;

/// Runs the scenario.
pub(super) fn run(args: &Options) -> Result<Row, Error> {
    run_on(args, &Bench::enter(args, super::LOADERS)?)
}

pub(super) fn run_on(args: &Options, bench: &Bench) -> Result<Row, Error> {
    let size_bytes = args.size_or(SIZE_BYTES);
    let Log {
        group,
        batch_max,
        warm_up,
        ..
    } = Log::fill(args, bench)?;

    let runs = super::repeat(args, |args| {
        let mut passes = Vec::new();
        let mut left = Duration::from_secs_f64(args.seconds);
        while left > Duration::ZERO {
            let started = Instant::now();
            let part = if passes.is_empty() {
                Part::First
            } else {
                Part::Later
            };
            passes.push(pass(args, bench, group, batch_max, part)?);
            left = left.saturating_sub(started.elapsed());
        }

        let stalls = passes.iter().map(|pass| pass.stalls as f64).sum();
        let duplicates = passes.iter().map(|pass| pass.duplicates as f64).sum();
        let count = passes.len() as f64;
        let mut run = MeasuredRun::merged(passes.into_iter().map(|pass| pass.run))
            .ok_or_else(|| Error::Usage("--seconds has to be above 0".into()))?;
        let mb = run.ops as f64 * size_bytes as f64 / 1e6;
        run.extra = vec![
            (figure::MB_PER_S, mb / (run.elapsed_ns as f64 / 1e9)),
            (figure::PASSES, count),
            (figure::BACKFILL_ENVELOPES, batch_max as f64),
            (figure::STALLS, stalls),
            (figure::DUPLICATES, duplicates),
            // The warm-up is reported separately, because it is the only pass that might find the log uncached.
            (figure::FIRST_PASS_PER_S, warm_up.run.rate()),
        ];
        let first_cpu_ms = warm_up.run.cpu_ms();
        run.extra
            .extend(first_cpu_ms.map(|ms| (figure::FIRST_PASS_CPU_MS_PER_1000, ms)));
        Ok(run)
    })?;

    let what = format!("replay of {} envelopes of {size_bytes} B by SUB", args.stored());
    Ok(row("replay", what, runs))
}

/// A stored log that has been fetched once.
pub(super) struct Log<'a> {
    bench: &'a Bench,
    group: GroupId,
    /// The most envelopes that the relay sends for one SUB.
    batch_max: usize,
    warm_up: Pass,
}

impl<'a> Log<'a> {
    /// Stores `--envelopes` in a new group.
    pub(super) fn fill(args: &Options, bench: &'a Bench) -> Result<Self, Error> {
        let size_bytes = args.size_or(SIZE_BYTES);
        let group = bench.workspace.groups(1)[0];
        Ingest::fill(bench, group, size_bytes, args.stored())?;

        let mut batch_max = (BACKFILL_BYTES / (BACKFILL_OVERHEAD_BYTES + frame_bytes(size_bytes)))
            .clamp(1, BACKFILL_ENVELOPES);
        // The first pass over the log warms the relay up. It also finds out how many envelopes the relay really sends for
        // one SUB, which depends on how much queue space the relay reserves.
        let warm_up = pass(args, bench, group, batch_max, Part::First)?;
        // A lower limit would cut backfills short repeatedly, so a single short one is not taken for it.
        if warm_up.stalls > 1 {
            batch_max = warm_up.longest_short_backfill;
        }

        Ok(Self {
            bench,
            group,
            batch_max,
            warm_up,
        })
    }

    /// Fetches the whole log on a new connection, and returns the number of its envelopes.
    pub(super) fn fetch(&self, args: &Options) -> Result<u64, Error> {
        let fetched = pass(args, self.bench, self.group, self.batch_max, Part::Later)?;
        Ok(fetched.run.ops)
    }
}

/// One pass over the log.
struct Pass {
    run: MeasuredRun,
    /// How often the relay sent fewer envelopes for a SUB than expected. Each time, the reader had to wait to be sure
    /// that no more were coming.
    stalls: usize,
    /// The number of envelopes in the longest of the backfills that caused a stall.
    longest_short_backfill: usize,
    duplicates: u64,
}

/// Fetches the whole log once. In the first part of a run, the emulated link's traces and outages start over.
fn pass(args: &Options, bench: &Bench, group: GroupId, batch_max: usize, part: Part) -> Result<Pass, Error> {
    let connect = || {
        let mut net = Net::new()?;
        net.add(bench.workspace.connect(&bench.target, 0, group)?)?;
        Ok::<_, Error>(net)
    };
    let mut net = connect()?;
    let mut load = Replay {
        group,
        batch_max,
        last_seq: 0,
        head_seq: u64::MAX,
        received: 0,
        in_batch: 0,
        is_sub_due: true,
        subs: 0,
        duplicates: 0,
        is_probing: false,
        probes_since_push: 0,
        in_flight: InFlight::default(),
        latencies: latencies(),
    };

    let mut stalls = 0;
    let mut longest_short_backfill = 0;
    let window = Window::open_part(bench.server.as_ref(), part)?;
    // A nudge calls `Replay::settle`, which sends the SUB that is due.
    net.nudge(0, &mut load)?;
    let mut last_received = 0;
    let mut quiet_since = Instant::now();
    while load.last_seq < load.head_seq {
        if load.is_sub_due && load.subs == SUBS_MAX {
            // This connection's budget of SUBs is used up, so the pass continues on a new one.
            net = connect()?;
            load.subs = 0;
            load.is_probing = false;
            net.nudge(0, &mut load)?;
        }

        net.turn(Some(STALL), &mut load)?;
        if load.received != last_received {
            last_received = load.received;
            quiet_since = Instant::now();
        } else if quiet_since.elapsed() > PASS_TIMEOUT {
            return Err(Error::Unexpected(format!("no PUSH within {PASS_TIMEOUT:?}")));
        } else if quiet_since.elapsed() > STALL && load.in_batch > 0 && !load.is_probing {
            // One probe is not enough, because on QUIC its answer can overtake the group's stream.
            if load.probes_since_push < SILENT_PROBES {
                load.is_probing = true;
                net.send(0, &probe())?;
                continue;
            }

            stalls += 1;
            // If two backfills have ended early at the same length, that is the relay's limit. From now on, the
            // next SUB follows as soon as that many envelopes have arrived, without probes.
            if load.in_batch == longest_short_backfill {
                load.batch_max = load.in_batch;
            }
            longest_short_backfill = longest_short_backfill.max(load.in_batch);
            quiet_since = Instant::now();
            load.is_sub_due = true;
            net.nudge(0, &mut load)?;
        }
    }

    let run = window.close(load.received, std::mem::replace(&mut load.latencies, latencies()))?;
    if load.received < args.stored() as u64 {
        return Err(Error::Unexpected(format!(
            "{} of {} envelopes were replayed",
            load.received,
            args.stored()
        )));
    }
    Ok(Pass {
        run,
        stalls,
        longest_short_backfill,
        duplicates: load.duplicates,
    })
}

/// The approximate size that counts against [`BACKFILL_BYTES`] for an envelope with a ciphertext of `ct_bytes`, not
/// including [`BACKFILL_OVERHEAD_BYTES`].
fn frame_bytes(ct_bytes: usize) -> usize {
    ct_bytes + 100
}

struct Replay {
    group: GroupId,
    /// The most envelopes that the relay is expected to send for one SUB. After this many, the reader sends the next
    /// SUB.
    batch_max: usize,
    last_seq: u64,
    head_seq: u64,
    received: u64,
    in_batch: usize,
    /// Whether `settle` is to send the next SUB.
    is_sub_due: bool,
    /// SUBs sent on this connection.
    subs: usize,
    /// Envelopes that arrived a second time.
    duplicates: u64,
    /// Whether a probe is unanswered.
    is_probing: bool,
    /// The probes that were answered since the last PUSH.
    probes_since_push: usize,
    in_flight: InFlight,
    /// Latencies from a SUB to the last envelope of its backfill.
    latencies: Latencies,
}

impl Load for Replay {
    fn message(&mut self, _: usize, message: &[u8]) -> Result<(), Error> {
        // A frame is a CBOR array of two items (0x82), of which the first is its tag.
        if let [0x82, TAG_SUB_ACK, ..] = message {
            return match blocking::decode(message)? {
                // The log is not empty, so a head of 0 means that the relay has skipped PUSHes to a slow reader.
                Frame::SubAck { head_seq: 0, .. } => {
                    Err(Error::Unexpected("the reader was downgraded".into()))
                }
                Frame::SubAck { head_seq, .. } => {
                    self.head_seq = head_seq;
                    Ok(())
                }
                frame => Err(blocking::unexpected(&frame)),
            };
        }

        if self.is_probing && is_answer(message) {
            self.is_probing = false;
            self.probes_since_push += 1;
            return Ok(());
        }

        let seq = push_seq(message)?;
        self.probes_since_push = 0;
        if seq <= self.last_seq {
            self.duplicates += 1;
            return Ok(());
        }

        self.last_seq = seq;
        self.received += 1;
        self.in_batch += 1;
        if self.in_batch == self.batch_max || self.last_seq == self.head_seq {
            self.is_sub_due = true;
        }
        Ok(())
    }

    fn settle(&mut self, _: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        if !self.is_sub_due {
            return Ok(());
        }

        // If this connection has already sent `SUBS_MAX` SUBs, the SUB stays due until `pass` has opened a new connection.
        self.is_sub_due = self.subs == SUBS_MAX;
        self.in_batch = 0;
        let under_way = self.in_flight.count();
        self.in_flight.finished(under_way, now_ns, &mut self.latencies);

        if self.last_seq < self.head_seq && !self.is_sub_due {
            self.subs += 1;
            let sub = Frame::Sub {
                group: self.group,
                from_seq: self.last_seq + 1,
            };
            wsframe::put_message(&encoded(&sub), out);
            self.in_flight.sent(1, now_ns);
        }
        Ok(())
    }
}

impl Ingest {
    /// Stores this many envelopes in the group, and returns the seq and the hash of each.
    pub(super) fn fill(
        bench: &Bench,
        group: GroupId,
        size_bytes: usize,
        envelopes: usize,
    ) -> Result<Vec<(u64, [u8; 32])>, Error> {
        let mut net = Net::new()?;
        let mut load = Ingest::new(super::LOADER_WINDOW);
        load.kept = Some(Vec::with_capacity(envelopes));
        load.left = envelopes;

        for connection in 0..super::LOADERS {
            // Filling is not measured, so it does not cross the emulated link.
            let client: BlockingClient = if link::is_emulated() {
                link::at_relay(|| {
                    bench
                        .workspace
                        .connect(&bench.target.websocket(), connection, group)
                })?
            } else {
                bench.workspace.connect(&bench.target, connection, group)?
            };
            net.add(client)?;
            load.add_writer(group, size_bytes);
        }

        load.start(&mut net)?;
        super::turn_until(&mut net, &mut load, super::FILL_TIMEOUT, "SEND_ACK", |load| {
            load.acknowledged == envelopes as u64
        })?;
        Ok(load.kept.unwrap_or_default())
    }
}
