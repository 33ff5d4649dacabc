//! Calls: participants send MEDIA by a schedule; an operation is one frame at one recipient. Every combination of the
//! lists given is measured, over every transport asked for.
//!
//! A frame carries its due time in its sequence number, which the relay ignores, so a latency needs only one
//! clock. With `--latency round-trip`, the last participant of a call echoes each frame of the first with the
//! same number, and the first measures the round trip. The last participant can then be on another machine
//! (`--side`). The echoes replace its own frames, so both methods cause the same load.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`plan`] | one combination of call options |
//! | [`frames`] | the ids of calls, and joining them |
//! | [`calls`] | the participants of one thread |
//! | [`listener`] | the call quality at each listener |
//! | [`pictures`] | video as its viewers see it |
//! | [`adapting`] | senders that follow their viewers' reports |
//! | [`crew`] | the threads, and one measured run |
//! | [`generators`] | further machines that share the calls |
//! | [`serve`] | the command `drover bench generator` on those machines |
//! | [`tally`] | the orders and reports of a run |
//! | [`room`] | the participants' connections to a relay or a forwarder |
//! | [`mod@saturate`] | the search for the most calls within a bound |
//! | [`viewers`] | that search for the most viewers of a stream |
//! | [`others`] | the same calls through forwarders, coturn and NATS |
//! | [`beside_moq`] | the same calls through moq-relay, and through Drover with its settings |
//! | [`far`] | the process that echoes frames |
//! | [`replay`] | a participant that reads a log during its call |
//! | [`roaming`] | participants that change their network |
//! | [`timeline`] | the frames that were played, over time |

mod adapting;
pub(super) mod beside_moq;
mod calls;
mod crew;
mod far;
mod frames;
mod generators;
mod listener;
mod others;
mod pictures;
mod plan;
mod replay;
mod roaming;
mod room;
mod saturate;
pub(super) mod serve;
mod tally;
mod timeline;
mod viewers;

use super::ingest::Ingest;
use super::spread::{self, Spread};
use super::{Bench, LOADERS, Scenario, flag, keeping, repeat, row};
use crate::base::error::Error;
use crate::base::options::usage::Traits;
use crate::base::options::{Options, Side, Transport};
use crate::base::traffic::Traffic;
use crate::client::workspace::Workspace;
use crate::figure;
use crate::figure::settings::Settings;
use crate::report::kind::{Drivers, RowKind, at_most};
use crate::server::measure::{MeasuredRun, Row};
use crate::server::operator::limits::Needs;
use crate::server::table::Identity;
pub(super) use frames::join;
pub(super) use others::{baselines, coturn, nats};
pub(super) use plan::Plan;
use replay::Replay;
use room::Room;
pub(super) use room::join_and_wait;
use saturate::{Venue as _, saturate};
use viewers::Viewers;

#[rustfmt::skip]
pub(super) const MEDIA: Scenario = Scenario {
    name: "media",
    about: "Calls: MEDIA frames at their recipients",
    example: "--spawn --traffic voice --calls 200 --workspaces 4",
    headings: flag::ANY_RELAY_WITH_CALLS,
    flags: &[
        flag::SECONDS, flag::FRAME_SIZE, flag::SPREAD, flag::GENERATORS, flag::UNTIL_P99, flag::REPLAY_MB,
        flag::BASELINES,
    ],
    notes: &[TRAFFIC_NOTE, LATE_FRAMES_NOTE, BASELINES_NOTE],
    traits: Traits { stores_nothing: true, follows_handover: true, ..Traits::NONE },
    transports: Transport::FOR_CALLS,
    default_transports: &[Transport::Ws, Transport::Wss],
    run,
    baselines,
    needs,
    rows: &[
        RowKind::named(&["media"]).reaching(&[
            at_most(4.0, figure::CPU_MS_PER_1000, "CPU ms per 1000 MEDIA frames").on(Drivers::Others),
            at_most(3.5, figure::CPU_MS_PER_1000, "CPU ms per 1000 MEDIA frames, uring").on(Drivers::Uring),
            at_most(2.0, figure::P99_MS, "p99 ms of MEDIA"),
            // A costlier generator could not drive the relay to its limit with the same number of cores.
            at_most(1.0, figure::GENERATOR_CPU_RATIO, "CPU per frame, generator / relay"),
        ]),
        RowKind::named(&["media-replay"]).showing(&[
            figure::REPLAYER_P99_MS, figure::P50_MS, figure::P99_MS, figure::LOST_PERCENT, figure::REPLAYED_MB,
        ]),
    ],
    ..Scenario::DEFAULT
};

pub(super) const TRAFFIC_NOTE: &str = "With --traffic voice, a participant sends only during talk spurts. Spurts and silences are \
    exponentially distributed, with means of 1 s and 1.6 s. With video, the size of a picture varies by 50 %, and a key \
    frame of --key-frame times that size follows every 2 s. A file is replayed in a loop, from a random point.";

const LATE_FRAMES_NOTE: &str = "Senders are spread evenly over time, because bursts would be cheaper for the server than real \
    traffic. A frame that arrives after the run has ended counts as late, not as lost.";

const BASELINES_NOTE: &str = "Two baselines forward the bytes over TCP without parsing them: raw-forward at once, and \
    raw-forward-turns every 0.5 ms.";

/// More participants of voice calls than one shard carries. A relay whose limits allow this many in each workspace leaves
/// it to its CPU to end a search.
const AMPLE_PARTICIPANTS: usize = 10_000;
/// The devices of each workspace in a search. If it comes to more participants, a device takes part in several calls.
const SEARCH_DEVICES: usize = 1000;

/// Sets the options that `--viewers` stands for.
pub(super) fn apply_viewers(args: &mut Options) {
    if args.call.viewers.is_empty() {
        return;
    }

    args.participants = Vec::from_iter(args.call.viewers.iter().map(|viewers| viewers + 1));
    args.call.senders = Some(1);
    if args.call.traffic.is_empty() {
        args.call.traffic.push(Traffic::VIDEO);
    }
    if args.calls.is_empty() {
        args.calls = vec![1];
    }
}

/// Returns how many devices a workspace needs for the largest of the plans.
pub(super) fn devices(plans: &[Plan]) -> usize {
    plans
        .iter()
        .map(|plan| plan.calls * plan.participants + LOADERS)
        .max()
        .unwrap_or(1)
}

pub(super) fn needs(args: &Options, needs: &mut Needs) -> Result<(), Error> {
    for workspaces in spread::counts(args)? {
        for mut plan in Plan::all(args)? {
            if args.until_p99.is_some() && plan.varies_viewers {
                plan.participants = plan.participants.max(AMPLE_PARTICIPANTS.div_ceil(plan.calls));
            } else if args.until_p99.is_some() {
                let calls_each = AMPLE_PARTICIPANTS.div_ceil(plan.participants);
                plan.calls = plan.calls.max(calls_each.saturating_mul(workspaces));
            }
            plan.add_needs(workspaces, needs);
        }
    }

    if args.replay_mb.is_some() {
        needs.sends(replay::ENVELOPES as u64, replay::SIZE_BYTES);
        needs.unread(Some((replay::ENVELOPES * replay::SIZE_BYTES) as u64));
    }
    Ok(())
}

/// Measures one run of a plan, on new connections to the bench's workspace and the `others`.
pub(super) fn once(args: &Options, bench: &Bench, others: &[Workspace], plan: Plan) -> Result<Row, Error> {
    let run = Room::open(args, bench, others, plan)?.measure(args, plan.calls)?;
    Ok(with_settings(
        row("call", plan.what("MEDIA"), vec![run]),
        plan.settings(),
    ))
}

/// Measures every plan with each number of workspaces. Each number gets a new relay if the bench spawns it.
pub(super) fn run(args: &Options) -> Result<Vec<Row>, Error> {
    run_as(args, &Identity::drover("media"))
}

/// As [`run`], for rows of this identity.
fn run_as(args: &Options, identity: &Identity) -> Result<Vec<Row>, Error> {
    let plans = Plan::all(args)?;
    // A generator that is missing is reported before any workspace is created.
    for address in &args.generators {
        generators::remote::Remote::connect(address)?;
    }

    let devices_each = |workspaces: usize| {
        let of_plan = |plan: &Plan| {
            let calls_each = match args.until_p99 {
                Some(_) => SEARCH_DEVICES.div_ceil(plan.participants),
                None => plan.calls.div_ceil(workspaces),
            };
            calls_each * plan.participants + LOADERS
        };
        plans.iter().map(of_plan).max().unwrap_or(1)
    };

    keeping(args, |rows| {
        for workspaces in workspace_counts(args)? {
            add_rows(
                args,
                identity,
                &plans,
                &Spread::enter(args, workspaces, devices_each)?,
                rows,
            )?;
        }
        Ok(())
    })
}

/// The numbers of workspaces to measure with. `None` stands for one workspace on each shard.
fn workspace_counts(args: &Options) -> Result<Vec<Option<usize>>, Error> {
    // A spawned relay's shards are not known until it has started.
    if args.is_spawned() && args.scenario.traits.fills_every_shard && args.workspaces.is_empty() {
        return Ok(vec![None]);
    }
    Ok(spread::counts(args)?.into_iter().map(Some).collect())
}

/// Measures every plan on one relay, and appends the rows.
fn add_rows(
    args: &Options,
    identity: &Identity,
    plans: &[Plan],
    spread: &Spread,
    rows: &mut Vec<Row>,
) -> Result<(), Error> {
    let bench = &spread.bench;
    let transport = args.transport().name();
    let mut over = format!("MEDIA over {transport}");
    let mut variant = Settings::from([("transport".to_owned(), transport.into())]);
    if let Some(driver) = bench.driver() {
        over += &format!(", {driver}");
        variant.insert("driver".into(), driver.as_str().into());
    }
    if let Some((count, words)) = spread.setting(args)? {
        over += &words;
        variant.insert("workspaces".into(), count.into());
    }
    if !args.generators.is_empty() {
        over += &format!(", from {} generators", 1 + args.generators.len());
    }
    let settings = |plan: &Plan| Settings::from_iter(plan.settings().into_iter().chain(variant.clone()));

    for plan in plans {
        let open = || Room::open(args, bench, &spread.others, *plan);
        if let Some(bound_ms) = args.until_p99 {
            let mut found = if plan.varies_viewers {
                saturate(
                    args,
                    bound_ms,
                    *plan,
                    identity.clone(),
                    &over,
                    &mut Viewers::new(args, spread, *plan)?,
                )?
            } else {
                saturate(args, bound_ms, *plan, identity.clone(), &over, &mut open()?)?
            };
            found.settings.extend(variant.clone());
            rows.push(found);
            continue;
        }

        let mut room = open()?;
        if plan.side == Side::Far {
            let run = far::answer(&mut room)?;
            let row = row(
                "media-far",
                plan.what("MEDIA at the side that answers"),
                vec![run],
            );
            rows.push(with_settings(row, settings(plan)));
            continue;
        }

        let runs = repeat(args, |args| room.measure(args, plan.calls))?;
        let is_complete = runs.iter().all(|run| run.cut_short.is_none());
        rows.push(with_settings(
            Row::of(identity.clone(), plan.what(&over), runs),
            settings(plan),
        ));

        if is_complete && let Some(mb) = args.replay_mb {
            let runs = replayed(args, bench, &mut room, mb)?;
            let what = plan.what(&format!("{over}, while one participant replays"));
            rows.push(with_settings(row("media-replay", what, runs), settings(plan)));
        }
    }
    Ok(())
}

/// Measures the room's calls while the first participant also fetches `mb` megabytes of a group's stored envelopes.
fn replayed(args: &Options, bench: &Bench, room: &mut Room<'_>, mb: f64) -> Result<Vec<MeasuredRun>, Error> {
    let log = bench.workspace.groups(1)[0];
    let envelopes = (mb * 1e6 / replay::SIZE_BYTES as f64).ceil() as usize;
    Ingest::fill(bench, log, replay::SIZE_BYTES, envelopes.min(replay::ENVELOPES))?;

    let calls = room.crew.plan.calls;
    repeat(args, |args| {
        room.crew.workers[0].load.replay = Some(Replay::new(log, (mb * 1e6) as u64));
        let mut run = room.measure(args, calls)?;
        if let Some(replay) = room.crew.workers[0].load.replay.take() {
            run.extra.push((figure::REPLAYED_MB, replay.bytes as f64 / 1e6));
        }
        Ok(run)
    })
}

fn with_settings(mut row: Row, settings: Settings) -> Row {
    row.settings = settings;
    row
}
