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
//! | [`frames`] | the frames and the metadata that they carry |
//! | [`calls`] | the participants of one thread |
//! | [`listener`] | the call quality at each listener, with [`emodel`] |
//! | [`crew`] | the threads, and one measured run |
//! | [`room`] | their connections |
//! | [`saturate`] | the search for the most calls within a bound |
//! | [`others`] | the same calls through forwarders and coturn |
//! | [`far`] | the process that echoes frames |
//! | [`replay`] | a participant that reads a log during its call |

mod calls;
mod crew;
pub(crate) mod emodel;
mod far;
mod frames;
mod listener;
mod others;
mod plan;
mod replay;
mod room;
mod saturate;

use super::ingest::Ingest;
use super::{Bench, LOADERS, keeping, repeat, row};
use crate::error::Error;
use crate::measure::{Row, Run};
use crate::options::{Options, Side};
use crate::settings::Settings;
use crate::traffic::Traffic;
use crate::workspace::DEVICES_MAX;
pub(super) use others::{baselines, coturn};
pub(super) use plan::Plan;
use replay::Replay;
use room::Room;
pub(super) use room::join;

/// The p99 that `capacity` allows: the length of one frame of voice.
const CAPACITY_P99_MS: f64 = 20.0;

/// The options with the defaults of `capacity`, if that is the scenario.
pub(crate) fn with_presets(args: &Options) -> Options {
    let mut args = args.clone();
    if args.scenario.name == "capacity" {
        args.call.traffic.get_or_insert(Traffic::Voice);
        args.until_p99.get_or_insert(CAPACITY_P99_MS);
        args.env.insert(0, "DROVER_SHARDS=1".into());
    }
    args
}

/// Devices that the largest of the plans needs.
pub(super) fn devices(plans: &[Plan]) -> usize {
    plans
        .iter()
        .map(|plan| plan.calls * plan.participants + LOADERS)
        .max()
        .unwrap_or(1)
}

/// One run of a plan on new connections.
pub(super) fn once(args: &Options, bench: &Bench, plan: Plan) -> Result<Row, Error> {
    let run = Room::open(args, bench, plan)?.measure(args, plan.calls)?;
    Ok(with_settings(
        row("call", plan.what("MEDIA"), vec![run]),
        plan.settings(),
    ))
}

/// Measures every plan on one relay.
pub(super) fn run(args: &Options) -> Result<Vec<Row>, Error> {
    keeping(args, |rows| add_rows(args, rows))
}

fn add_rows(args: &Options, rows: &mut Vec<Row>) -> Result<(), Error> {
    let (plans, transport) = (&Plan::all(args)?, args.transport());
    let devices = match args.until_p99 {
        Some(_) => DEVICES_MAX,
        None => devices(plans),
    };
    let bench = Bench::enter(args, devices)?;
    let driver = bench.driver();
    let settings = |plan: &Plan| {
        let mut settings = plan.settings();
        settings.insert("transport".into(), transport.name().into());
        settings.extend(
            driver
                .as_deref()
                .map(|driver| ("driver".to_owned(), driver.into())),
        );
        settings
    };
    let over = match &driver {
        Some(driver) => format!("MEDIA over {}, {driver}", transport.name()),
        None => format!("MEDIA over {}", transport.name()),
    };
    for plan in plans {
        let mut room = Room::open(args, &bench, *plan)?;
        if let Some(bound_ms) = args.until_p99 {
            crate::tell!("{}, from here on up", plan.what(&over));
            let (calls, mut runs, saturation) = saturate::saturate(args, bound_ms, &mut room)?;
            for run in &mut runs {
                run.extra.push(("calls", calls as f64));
            }
            let what = Plan { calls, ..*plan }.what(&format!("{over}, the most with p99 <= {bound_ms} ms"));
            let mut settings = settings(plan);
            // The number of calls is the search's result, not a setting.
            settings.remove("calls");
            settings.insert("until_p99_ms".into(), bound_ms.into());
            let mut found = with_settings(row("media-saturated", what, runs), settings);
            found.saturation = Some(saturation);
            rows.push(found);
            continue;
        }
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
            row("media", plan.what(&over), runs),
            settings(plan),
        ));
        if let Some(mb) = args.replay_mb.filter(|_| is_complete) {
            let runs = replayed(args, &bench, &mut room, mb)?;
            let what = plan.what(&format!("{over}, while one participant replays"));
            rows.push(with_settings(row("media-replay", what, runs), settings(plan)));
        }
    }
    Ok(())
}

/// Measures a plan while the first participant replays a log.
fn replayed(args: &Options, bench: &Bench, room: &mut Room<'_>, mb: f64) -> Result<Vec<Run>, Error> {
    let log = bench.workspace.groups(1)[0];
    let envelopes = (mb * 1e6 / replay::SIZE_BYTES as f64).ceil() as usize;
    Ingest::fill(bench, log, replay::SIZE_BYTES, envelopes.min(replay::ENVELOPES))?;
    let calls = room.crew.plan.calls;
    repeat(args, |args| {
        room.crew.workers[0].load.replay = Some(Replay::new(log, (mb * 1e6) as u64));
        let mut run = room.measure(args, calls)?;
        if let Some(replay) = room.crew.workers[0].load.replay.take() {
            run.extra.push(("replayed_mb", replay.bytes as f64 / 1e6));
        }
        Ok(run)
    })
}

fn with_settings(mut row: Row, settings: Settings) -> Row {
    row.settings = settings;
    row
}
