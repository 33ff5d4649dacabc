//! Measures a DROP, the request that deletes a group's old envelopes, on a long log. An operation is one envelope
//! deleted. The DROP is measured alone for its CPU time, and during SENDs to other groups for their latency. The
//! latency of SENDs is also measured during the compaction that follows a DROP.

use super::ingest::Ingest;
use super::steady::{self, Steady, quantile_ms};
use super::{Bench, Scenario, flag, row};
use crate::base::error::Error;
use crate::base::keys::new_key;
use crate::base::options::Options;
use crate::client::blocking::{self, BlockingClient, public_key};
use crate::client::wsframe::encoded;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::report::kind::{RowKind, at_most};
use crate::server::measure::{MeasuredRun, Row, Window};
use drover_wire::id::{GroupId, Hash, Signature};
use drover_wire::weald::blob;
use drover_wire::weald::drop::{Request, Response};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::retention::{Control, Policy};
use ed25519_dalek::SigningKey;
use std::thread;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const DROP: Scenario = Scenario {
    name: "drop",
    about: "DROP of a long log, and its effect on other groups",
    example: "--spawn",
    headings: flag::ANY_RELAY,
    flags: &[flag::SECONDS, flag::SIZE_256, ("envelopes", "Envelopes to drop [default: 100000]")],
    run,
    // `compact` watches the relay's files, which needs a spawned one.
    expand: Some(|args| if args.is_spawned() { vec![DROP, COMPACT] } else { vec![DROP] }),
    rows: &[
        RowKind::named(&["drop"])
            .showing(&[figure::CPU_US_EACH, figure::RATE_PER_S])
            .reaching(&[at_most(2.0, figure::CPU_US_EACH, "CPU us per envelope dropped")]),
        RowKind::named(&["drop-send"])
            .showing(&[figure::P99_MS, figure::P99_MS_IDLE, figure::MAX_MS, figure::DROP_MS]),
    ],
    ..Scenario::DEFAULT
};

#[rustfmt::skip]
pub(super) const COMPACT: Scenario = Scenario {
    name: "compact",
    about: "SENDs during a compaction (needs --spawn)",
    example: "--spawn",
    headings: flag::OWN_RELAY,
    flags: &[
        flag::SECONDS, flag::SIZE_256,
        ("envelopes", "Envelopes to drop, at least enough to fill a segment file [default and most: 425000]"),
    ],
    run: |args| Ok(vec![compact(args)?]),
    rows: &[RowKind::named(&["compact"])
        .showing(&[figure::P99_TIMES, figure::P99_MS, figure::P99_MS_IDLE])
        .reaching(&[at_most(2.0, figure::P99_TIMES, "p99 of SENDs during a compaction, by that before it")])],
    ..Scenario::DEFAULT
};

/// The default number of envelopes to delete.
const ENVELOPES: usize = 100_000;
/// The default size of an envelope's ciphertext, in bytes.
const SIZE_BYTES: usize = 256;
/// How long a DROP may take.
const DROP_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle time before the relay's CPU time is read.
const SETTLE: Duration = Duration::from_millis(200);
const UNSIGNED: Signature = Signature([0; 64]);

/// Measures the DROP, alone and beside SENDs.
fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let envelopes = args.envelopes.unwrap_or(ENVELOPES).max(1);
    let size_bytes = args.size_or(SIZE_BYTES);
    let (mut bench, second_authorizer) = enter_with_two_authorizers(args)?;

    let no_kept_group = None;
    let mut alone = Vec::new();
    let mut beside = Vec::new();
    for _ in 0..args.runs {
        let log = Log::fill(
            &mut bench,
            &second_authorizer,
            size_bytes,
            envelopes,
            no_kept_group,
        )?;
        alone.push(log.drop_alone(&bench)?);
        let log = Log::fill(
            &mut bench,
            &second_authorizer,
            size_bytes,
            envelopes,
            no_kept_group,
        )?;
        beside.push(log.drop_beside_sends(args, &bench)?);
    }

    Ok(vec![
        row(
            "drop",
            format!("DROP of {envelopes} envelopes of {size_bytes} B"),
            alone,
        ),
        row(
            "drop-send",
            format!("SEND to other groups, {} per s, during such a DROP", steady::RATE),
            beside,
        ),
    ])
}

/// The default number of envelopes in each batch of the scenario `compact`. The batches of two groups alternate, so a
/// DROP of one group leaves several segment files in which half of the records are deleted.
const COMPACT_BATCH_ENVELOPES: usize = 25_000;
/// The least ciphertext to which `--envelopes` shrinks a batch. Only full segment files are compacted, so the batches
/// must fill one of 64 MiB.
const COMPACT_BATCH_BYTES_MIN: usize = 3 << 20;
/// How many alternating batches of envelopes the scenario `compact` writes to the dropped and to the kept group each.
const COMPACT_BATCHES: usize = 16;
/// How long to wait for a compaction to start and finish.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval while waiting for a compaction to finish.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Measures SEND latency during compaction. One compaction lasts a second or two, too short for a reliable p99, so the
/// samples of all runs are pooled, as are the idle samples taken before each compaction.
fn compact(args: &Options) -> Result<Row, Error> {
    let size_bytes = args.size_or(SIZE_BYTES);
    let (mut bench, second_authorizer) = enter_with_two_authorizers(args)?;

    let mut idle = latencies();
    let mut windows = Vec::new();
    for _ in 0..args.runs {
        // This group is not dropped. It shares segment files with the one that is, so they must be rewritten.
        let kept = bench.workspace.groups(1)[0];
        // `fill` only prepares the DROP and its policy, which both authorizers sign. `compact_beside_sends` sends it.
        let log = Log::fill(
            &mut bench,
            &second_authorizer,
            size_bytes,
            batch_envelopes(args, size_bytes),
            Some(kept),
        )?;
        let (before, window) = log.compact_beside_sends(args, &bench)?;
        idle.add(&before).expect("all histograms have the same bounds");
        windows.push(window);
    }

    let compactions = windows.len() as f64;
    let mut run = MeasuredRun::merged(windows).ok_or_else(|| Error::Usage("--runs: at least 1".into()))?;
    run.extra = steady::p99_figures(&idle, &run.latencies, figure::P99_MS_IDLE, figure::P99_TIMES);
    run.extra
        .push((figure::COMPACTION_MS, run.elapsed_ns as f64 / 1e6 / compactions));
    let what = format!(
        "SEND, {} per s, while half-dead segments are rewritten",
        steady::RATE
    );
    Ok(row("compact", what, vec![run]))
}

/// The number of envelopes in each batch of the scenario `compact`.
fn batch_envelopes(args: &Options, size_bytes: usize) -> usize {
    let Some(dropped) = args.envelopes else {
        return COMPACT_BATCH_ENVELOPES;
    };

    // The default number fills a segment with the envelopes' headers alone.
    let fewest = COMPACT_BATCH_BYTES_MIN
        .div_ceil(size_bytes.max(1))
        .min(COMPACT_BATCH_ENVELOPES);
    // The dropped group has one batch more than the kept one.
    dropped
        .div_ceil(COMPACT_BATCHES + 1)
        .clamp(fewest, COMPACT_BATCH_ENVELOPES)
}

/// Sets up a workspace with two authorizers, which can authorize a DROP, and returns the second one's key.
fn enter_with_two_authorizers(args: &Options) -> Result<(Bench, SigningKey), Error> {
    let mut bench = Bench::enter(args, super::LOADERS.max(steady::WRITERS))?;

    // A retention policy that takes effect at once must be signed by two authorizers, so add a second one to the access
    // set.
    let mut founder = bench.workspace.connect_founder(&bench.target, &[])?;
    let second = bench.workspace.device(0).clone();
    let set = bench.workspace.authority()?.joined_by(&second);
    bench.workspace.authority()?.publish(&mut founder, set)?;
    Ok((bench, second))
}

/// A group that has been filled with envelopes, with the DROP frame that deletes them and a connection to send it on.
struct Log {
    client: BlockingClient,
    request: DropRequest,
}

/// A DROP that has not been sent yet.
struct DropRequest {
    /// The encoded frame.
    frame: Vec<u8>,
    /// The number of envelopes that it has to delete.
    envelopes: usize,
}

impl Log {
    /// Fills a new group with envelopes and a final checkpoint, and stores the retention records that authorize its
    /// DROP.
    ///
    /// If `kept` names a group, several further batches of `envelopes` are written to the new group and to `kept` in
    /// alternation, so that the two share segment files.
    fn fill(
        bench: &mut Bench,
        second_authorizer: &SigningKey,
        size_bytes: usize,
        mut envelopes: usize,
        kept: Option<GroupId>,
    ) -> Result<Self, Error> {
        let group = bench.workspace.groups(1)[0];
        if let Some(kept) = kept {
            for _ in 0..COMPACT_BATCHES {
                Ingest::fill(bench, group, size_bytes, envelopes)?;
                Ingest::fill(bench, kept, size_bytes, envelopes)?;
            }
        }
        let stored = Ingest::fill(bench, group, size_bytes, envelopes + 1)?;
        if kept.is_some() {
            envelopes *= COMPACT_BATCHES + 1;
        }
        // The envelope with the highest sequence number is the checkpoint. It is the only one that the DROP keeps.
        let (_seq, checkpoint) = stored.into_iter().max().unwrap_or_default();

        let mut client = bench.workspace.connect_founder(&bench.target, &[group])?;
        let key = new_key();
        let control = Control {
            group,
            epoch: 0,
            verifier: public_key(&key),
            prev: None,
            sig: UNSIGNED,
        };
        store_retention_record(&mut client, blob::Request::Control(control.signed(&key)))?;

        // A DROP needs a policy, but the periods do not affect it. They are the shortest that the relay accepts.
        // Only a policy that two authorizers have signed may take effect at once.
        let policy = Policy {
            group,
            version: 1,
            media_after_days: Policy::MEDIA_DAYS_MIN,
            text_after_days: 0,
            not_before_s: 0,
            authorizers: vec![
                public_key(&bench.workspace.authority()?.key),
                public_key(second_authorizer),
            ],
            sigs: Vec::new(),
        };
        let policy = policy
            .signed(&bench.workspace.authority()?.key)
            .signed(second_authorizer);
        store_retention_record(&mut client, blob::Request::Policy(policy))?;

        let payload = Request {
            group,
            checkpoint: Hash(checkpoint),
            snapshots: Vec::new(),
            epoch: 0,
            policy_version: Some(1),
            destruction_digest: None,
            sig: UNSIGNED,
        }
        .signed(&key)
        .encode();

        // Let the store finish its background writes, so they are not charged to the DROP.
        thread::sleep(SETTLE);
        let frame = encoded(&Frame::Drop { payload: &payload });
        let request = DropRequest { frame, envelopes };
        Ok(Self { client, request })
    }

    fn drop_alone(mut self, bench: &Bench) -> Result<MeasuredRun, Error> {
        let mut latencies = latencies();
        let window = Window::open(bench.server.as_ref())?;
        self.client.send(&self.request.frame)?;
        let deleted = self.client.answer(|frame| match frame {
            Frame::Drop { payload } => Some(deleted(payload)),
            _ => None,
        })??;
        record(&mut latencies, window.elapsed().as_nanos() as u64, 1);

        self.request.check(deleted)?;
        thread::sleep(SETTLE);
        let mut run = window.close(deleted, latencies)?;
        if let Some(server) = run.server {
            run.extra = vec![(figure::CPU_US_EACH, server.ran_ns as f64 / run.ops as f64 / 1e3)];
        }
        Ok(run)
    }

    /// Returns the latencies of SENDs before the DROP, and a run of SENDs that lasts from the end of the DROP until
    /// compaction has removed a segment file.
    fn compact_beside_sends(self, args: &Options, bench: &Bench) -> Result<(Latencies, MeasuredRun), Error> {
        let mut steady = Steady::connect(bench)?;
        let dropper = steady.add(self.client)?;
        let idle = steady.alone(Duration::from_secs_f64(args.seconds))?;

        let relay = bench.spawned()?;
        let before = relay.segments()?;
        self.request.run_beside(&mut steady, dropper)?;

        steady.discard_latencies();
        let window = Window::open(bench.server.as_ref())?;
        while relay.segments()?.is_superset(&before) {
            if window.elapsed() > COMPACT_TIMEOUT {
                return Err(Error::Unexpected(format!(
                    "nothing was compacted within {COMPACT_TIMEOUT:?}"
                )));
            }
            steady.send_for(LOOK_EVERY)?;
        }
        let busy = steady.take_latencies();
        Ok((idle, window.close(busy.len(), busy)?))
    }

    /// Measures SEND latency for half a run's length before the DROP, and then during it.
    fn drop_beside_sends(self, args: &Options, bench: &Bench) -> Result<MeasuredRun, Error> {
        let mut steady = Steady::connect(bench)?;
        let dropper = steady.add(self.client)?;
        let idle = steady.alone(Duration::from_secs_f64(args.seconds / 2.0))?;

        let window = Window::open(bench.server.as_ref())?;
        self.request.run_beside(&mut steady, dropper)?;
        let took = window.elapsed();

        // Include the SENDs that were in flight when the DROP finished.
        steady.drain(DROP_TIMEOUT)?;
        let busy = steady.take_latencies();

        let mut run = window.close(busy.len(), busy)?;
        run.extra = vec![
            (figure::P99_MS_IDLE, quantile_ms(&idle, 0.99)),
            (figure::MAX_MS_IDLE, quantile_ms(&idle, 1.0)),
            (figure::MAX_MS, quantile_ms(&run.latencies, 1.0)),
            (figure::DROP_MS, took.as_secs_f64() * 1e3),
        ];
        Ok(run)
    }
}

impl DropRequest {
    /// Sends the DROP on this connection of `steady`, whose SENDs go on until it is answered.
    fn run_beside(&self, steady: &mut Steady, connection: usize) -> Result<(), Error> {
        let started = Instant::now();
        steady.request(connection, &self.frame)?;
        while started.elapsed() < DROP_TIMEOUT {
            steady.turn()?;
            if let Some(answer) = steady.take_answers().pop() {
                return match blocking::decode(&answer.frame)? {
                    Frame::Drop { payload } => self.check(deleted(payload)?),
                    frame => Err(blocking::unexpected(&frame)),
                };
            }
        }
        Err(Error::Unexpected(format!(
            "no end of a DROP within {DROP_TIMEOUT:?}"
        )))
    }

    fn check(&self, deleted: u64) -> Result<(), Error> {
        if deleted == self.envelopes as u64 {
            return Ok(());
        }
        Err(Error::Unexpected(format!(
            "{deleted} of {} envelopes were deleted",
            self.envelopes
        )))
    }
}

/// Sends one of a group's retention records, such as a policy, and waits until the relay has acknowledged it.
fn store_retention_record(client: &mut BlockingClient, request: blob::Request<'_>) -> Result<(), Error> {
    let payload = request.encode();
    client.send(&encoded(&Frame::Blob { payload: &payload }))?;
    client.answer(|frame| match frame {
        Frame::Blob { payload } => {
            matches!(blob::Response::decode(payload), Ok(blob::Response::Ack(_))).then_some(())
        }
        _ => None,
    })
}

/// How many envelopes a DROP has deleted.
fn deleted(payload: &[u8]) -> Result<u64, Error> {
    match Response::decode(payload) {
        Ok(Response::Ran { deleted, .. }) => Ok(deleted),
        Ok(Response::Against(verdict)) => Err(Error::Unexpected(format!("DROP was answered {verdict}"))),
        Err(_) => Err(Error::Unexpected("a DROP answer that does not decode".into())),
    }
}
