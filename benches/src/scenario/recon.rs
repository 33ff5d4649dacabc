//! Measures RECON, the exchange by which a client finds and fetches the few envelopes that it lacks from a stored log.
//! An operation is one whole reconciliation.
//!
//! Each reconciliation lacks different envelopes, so that the relay's cache from the previous one does not
//! help.

use super::ingest::Ingest;
use super::{Bench, Scenario, flag, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::blocking::BlockingClient;
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::Figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::report::kind::{RowKind, at_most};
use crate::server::measure::{MeasuredRun, Part, Row, Window};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::recon::{self, Item, Range};
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const RECON: Scenario = Scenario {
    name: "recon",
    about: "A client that lacks a few envelopes reconciles",
    example: "--spawn --missing 100",
    headings: flag::ANY_RELAY,
    flags: &[
        flag::SECONDS, flag::STORED, flag::SIZE_256, flag::MISSING,
        ("groups", "Groups of recon-cold, which follows with --spawn [default: 8]"),
    ],
    run: |args| Ok(vec![run(args)?]),
    expand: Some(|args| if args.is_spawned() { vec![RECON, RECON_COLD] } else { vec![RECON] }),
    rows: &[RowKind::named(&["recon"]).showing(FIGURES).reaching(&[
        at_most(3.0, figure::ROUNDS_MAX, "rounds of RECON"),
        at_most(3.0, figure::CPU_MS_EACH, "CPU ms per reconciliation"),
    ])],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const RECON_COLD: Scenario = Scenario {
    name: "recon-cold",
    about: "Recon after a restart (needs --spawn)",
    example: "--spawn",
    headings: flag::OWN_RELAY,
    flags: &[
        flag::STORED, flag::SIZE_1024, flag::MISSING,
        ("groups", "Groups, each with a log of its own [default: 8]"),
    ],
    run: |args| Ok(vec![cold(args)?]),
    rows: &[RowKind::named(&["recon-cold"])
        .showing(FIGURES)
        .reaching(&[at_most(15.0, figure::P50_MS, "ms of RECON, group cold")])],
    ..Scenario::DEFAULT
};

const FIGURES: &[Figure] = &[
    figure::P50_MS,
    figure::P99_MS,
    figure::CPU_MS_EACH,
    figure::ROUNDS_MAX,
];

/// The default size of a ciphertext, in bytes.
const SIZE_BYTES: usize = 256;
/// Reconciliations per connection, because the relay limits RECON per connection and minute.
const PER_CONNECTION: u64 = 60;
/// A client gives up after this many rounds.
const ROUNDS_MAX: usize = 64;

/// Runs the scenario.
fn run(args: &Options) -> Result<Row, Error> {
    let size_bytes = args.size_or(SIZE_BYTES);
    let bench = Bench::enter(args, super::LOADERS)?;
    let group = bench.workspace.groups(1)[0];
    let items = stored(&bench, group, size_bytes, args.stored())?;
    let mut client = Client::new(group, items, args.missing);
    // Warm up with one reconciliation, whose result is discarded.
    client.reconcile_once(&bench)?;

    let runs = super::repeat(args, |args| {
        let deadline = Instant::now() + Duration::from_secs_f64(args.seconds);
        let mut windows = Vec::new();
        let mut rounds_max = 0;
        while windows.is_empty() || Instant::now() < deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            // Only the first connection of a run restarts the emulated link's traces and outages.
            client.continues_run = !windows.is_empty();
            let (window, rounds) = client.connection(&bench, left, PER_CONNECTION)?;
            windows.push(window);
            rounds_max = rounds_max.max(rounds);
        }

        // The loop makes at least one window, so this error cannot occur.
        let mut run =
            MeasuredRun::merged(windows).ok_or_else(|| Error::Usage("--seconds has to be above 0".into()))?;
        run.extra = vec![(figure::ROUNDS_MAX, rounds_max as f64)];
        if let Some(server) = run.server {
            run.extra
                .push((figure::CPU_MS_EACH, server.ran_ns as f64 / run.ops as f64 / 1e6));
        }
        Ok(run)
    })?;

    let what = format!(
        "RECON of {} envelopes of which the client lacks {}",
        args.stored(),
        client.missing
    );
    Ok(row("recon", what, runs))
}

/// The default number of groups in the `recon-cold` scenario. Each is reconciled once after a restart.
const COLD_GROUPS: usize = 8;
/// The ciphertext size of the envelopes of `recon-cold`, in bytes. Together they exceed what the log keeps in memory.
const COLD_SIZE_BYTES: usize = 1024;

/// Measures RECON on groups that are not in memory: the relay is killed and restarted before each run.
fn cold(args: &Options) -> Result<Row, Error> {
    let size_bytes = args.size_or(COLD_SIZE_BYTES);
    let mut bench = Bench::enter(args, super::LOADERS)?;
    let groups = bench
        .workspace
        .groups(args.groups.unwrap_or(COLD_GROUPS).max(1) + 1);
    let (last, groups) = groups
        .split_last()
        .ok_or_else(|| Error::Usage("--groups: at least 1".into()))?;

    let mut clients = Vec::new();
    for group in groups {
        let items = stored(&bench, *group, size_bytes, args.stored())?;
        clients.push(Client::new(*group, items, args.missing));
    }

    // The relay may keep the index of its newest segment files in memory, but the measured groups are to be read from
    // disk. So fill two more segments with the envelopes of another group.
    let filling = 2 * SEGMENT_BYTES / size_bytes.max(1);
    stored(&bench, *last, size_bytes, filling)?;

    let mut runs = Vec::new();
    for _ in 0..args.runs {
        bench.restart()?;
        let mut windows = Vec::new();
        let mut rounds_max = 0;
        for client in &mut clients {
            let (window, rounds) = client.reconcile_once(&bench)?;
            windows.push(window);
            rounds_max = rounds_max.max(rounds);
        }

        let mut run =
            MeasuredRun::merged(windows).ok_or_else(|| Error::Usage("--groups: at least 1".into()))?;
        let ms = |quantile| run.latencies.value_at_quantile(quantile) as f64 / 1e6;
        run.extra = vec![
            (figure::P50_MS, ms(0.5)),
            (figure::MAX_MS, ms(1.0)),
            (figure::ROUNDS_MAX, rounds_max as f64),
        ];
        runs.push(run);
    }

    let what = format!(
        "RECON of {} envelopes of which the client lacks {}, group cold",
        args.stored(),
        args.missing.min(args.stored())
    );
    Ok(row("recon-cold", what, runs))
}

/// The capacity of a segment of the relay's log, in bytes.
const SEGMENT_BYTES: usize = 64 << 20;

/// Stores `count` envelopes in `group`, and returns the items that identify them in a reconciliation, in ascending
/// order.
pub(super) fn stored(
    bench: &Bench,
    group: GroupId,
    size_bytes: usize,
    count: usize,
) -> Result<Vec<Item>, Error> {
    let stored = Ingest::fill(bench, group, size_bytes, count)?.into_iter();
    let mut items: Vec<Item> = stored.map(|(seq, hash)| recon::item(seq, &Hash(hash))).collect();
    items.sort_unstable();
    Ok(items)
}

#[derive(Clone)]
pub(super) struct Client {
    group: GroupId,
    /// All items of the group, in ascending order.
    items: Vec<Item>,
    missing: usize,
    random: u64,
    /// Set when the next connection is not the first of its measured run. The emulated network link then continues its
    /// traces and outages instead of starting them again.
    continues_run: bool,
}

impl Client {
    pub(super) fn new(group: GroupId, items: Vec<Item>, missing: usize) -> Self {
        Self {
            group,
            missing: missing.min(items.len()),
            items,
            random: 0x9e37_79b9_7f4a_7c15,
            continues_run: false,
        }
    }

    /// Measures a single reconciliation on a new connection. Returns the run, and the rounds that it took.
    fn reconcile_once(&mut self, bench: &Bench) -> Result<(MeasuredRun, usize), Error> {
        let limit = 1;
        self.connection(bench, Duration::ZERO, limit)
    }

    /// Reconciles repeatedly over one connection, until `length` has passed or `limit` reconciliations are done. At least
    /// one is always made. Returns the run, and the most rounds that a reconciliation took.
    pub(super) fn connection(
        &mut self,
        bench: &Bench,
        length: Duration,
        limit: u64,
    ) -> Result<(MeasuredRun, usize), Error> {
        let mut session = bench.workspace.connect(&bench.target, 0, self.group)?;
        let mut latencies = latencies();
        let mut rounds_max = 0;
        let mut done = 0;

        let part = if self.continues_run {
            Part::Later
        } else {
            Part::First
        };
        let window = Window::open_part(bench.server.as_ref(), part)?;
        while done == 0 || (done < limit && window.elapsed() < length) {
            rounds_max = rounds_max.max(self.reconcile(&mut session, &mut latencies)?);
            done += 1;
        }
        Ok((window.close(done, latencies)?, rounds_max))
    }

    /// Forgets `missing` random envelopes, and reconciles until they are back. Returns the number of RECON frames that
    /// this took.
    fn reconcile(&mut self, session: &mut BlockingClient, latencies: &mut Latencies) -> Result<usize, Error> {
        let mut held = self.items.clone();
        for _ in 0..self.missing {
            let at = self.next_random() % held.len();
            held.remove(at);
        }

        let started = Instant::now();
        let mut ranges = recon::opening(&held);
        for round in 1..=ROUNDS_MAX {
            let answer = self.round(session, &ranges, &mut held)?;
            match recon::client_step(&held, &answer).ranges {
                Some(next) => ranges = next,
                None if held == self.items => {
                    record(latencies, started.elapsed().as_nanos() as u64, 1);
                    return Ok(round);
                }
                None => {
                    return Err(Error::Unexpected(
                        "a reconciliation that leaves something out".into(),
                    ));
                }
            }
        }
        Err(Error::Unexpected(format!(
            "no end after {ROUNDS_MAX} rounds of RECON"
        )))
    }

    /// Sends these ranges, receives the pushed envelopes, and returns the relay's ranges.
    fn round(
        &self,
        session: &mut BlockingClient,
        ranges: &[Range],
        held: &mut Vec<Item>,
    ) -> Result<Vec<Range>, Error> {
        let mut payload = Vec::new();
        recon::encode(ranges, &mut payload);
        session.send(&encoded(&Frame::Recon {
            group: self.group,
            payload: &payload,
        }))?;

        loop {
            let answer = session.answer(|frame| match frame {
                Frame::Push { envelope } => Envelope::decode(envelope)
                    .ok()
                    .map(|envelope| Received::Item(recon::item(envelope.seq, &envelope.hash))),
                Frame::Recon { payload, .. } => recon::decode(payload).ok().map(Received::Ranges),
                _ => None,
            })?;
            match answer {
                Received::Item(item) => {
                    if let Err(at) = held.binary_search(&item) {
                        held.insert(at, item);
                    }
                }
                Received::Ranges(ranges) => return Ok(ranges),
            }
        }
    }

    /// Xorshift is enough, since the missing envelopes must vary but need not be unpredictable.
    fn next_random(&mut self) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random as usize
    }
}

/// What the relay sends in one round.
enum Received {
    Item(Item),
    Ranges(Vec<Range>),
}
