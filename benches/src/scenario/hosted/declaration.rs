//! The declaration of the scenario `hosted`, with all its parts.

use super::{demand, needs, run, scale};
use crate::base::error::Error;
use crate::base::options::part::Part;
use crate::base::options::{Options, TOKEN, Transport};
use crate::figure::{self, Figure};
use crate::report::kind::RowKind;
use crate::scenario::{Scenario, flag};

#[rustfmt::skip]
pub(in crate::scenario) const HOSTED: Scenario = Scenario {
    name: "hosted",
    about: "Many workspaces with mixed traffic (needs --spawn or the operator's token)",
    example: "--spawn --workspaces 1000 --seconds 60",
    headings: flag::ANY_RELAY,
    flags: &[
        flag::SECONDS,
        ("parts", "What to measure; a list; needs --spawn [default: the mixed traffic alone]"),
        ("workspaces", "Workspaces; a list [default: 100,1000; with --parts 5000; scale 10000]"),
        ("rate", "SENDs per second in total, and as many LIVE frames [default: 500]"),
        ("envelopes", "Envelopes of the workspace that the part delete removes [default: 1000000]"),
    ],
    parts: &[Part::Console, Part::Pages, Part::Flood, Part::Delete, Part::Scale],
    notes: &[SCALE_NOTE],
    check,
    default_transports: &[Transport::Wss],
    run,
    expand: Some(expand),
    alternates: true,
    demand,
    needs,
    rows: ROWS,
    ..Scenario::DEFAULT
};

const SCALE_NOTE: &str = "The part scale needs 7 GiB of memory. Its devices log in, stay idle, carry the mixed traffic, and are \
    listed by the operator, and then a tenth of them reconnect at once. With --transports wss, pass --seconds 15, so that \
    the idle phase includes a ping to each device.";

#[rustfmt::skip]
const ROWS: &[RowKind] = &[
    RowKind::named(&["hosted-console"])
        .showing(&[figure::CPU_RATIO.worded("CPU / without the console", 2), figure::CPU_RATIO_AGAINST]),
    RowKind::named(&["hosted-workspaces-page", "hosted-connections-page"])
        .showing(&[figure::P50_MS, figure::P50_RATIO]),
    RowKind::named(&["hosted-flood"]).showing(&[figure::P99_RATIO, figure::P99_MS, figure::REFUSED_PER_S]),
    RowKind::named(&["hosted-delete"])
        .showing(&[figure::P99_RATIO, figure::P99_MS, figure::DELETING_S, figure::FREED_MIB]),
    RowKind::named(&["scale-login"]).showing(&[
        figure::CPU_MS_PER_1000, figure::RATE_PER_S,
        figure::LONGEST_TURN_MS, figure::TURNS_ABOVE_10_MS,
    ]),
    RowKind::named(&["scale-idle"]).showing(&[
        figure::KIB_PER_DEVICE, figure::MEMORY_RATIO, figure::CPU_US_PER_DEVICE_S, CPU_BY_A_TENTH,
        figure::LONGEST_TURN_MS, figure::TURNS_ABOVE_10_MS,
    ]),
    RowKind::named(&["scale-traffic"]).showing(&[
        figure::CPU_US_PER_FRAME, CPU_BY_A_TENTH, figure::CPU_MS_PER_1000, figure::RATE_PER_S,
        figure::LONGEST_TURN_MS, figure::TURNS_ABOVE_10_MS,
    ]),
    RowKind::named(&["scale-listings"]).showing(&[
        figure::SECONDS.worded("time for all", 1).as_cost(),
        figure::LONGEST_TURN_MS, figure::TURNS_ABOVE_10_MS,
    ]),
    RowKind::named(&["scale-reconnect"]).showing(&[
        figure::ALL_BACK_S, figure::REPEATED,
        figure::LONGEST_TURN_MS, figure::TURNS_ABOVE_10_MS,
    ]),
];

const CPU_BY_A_TENTH: Figure = figure::CPU_RATIO.worded("CPU / that of a tenth", 2);

fn check(args: &Options) -> Result<(), Error> {
    if !args.is_spawned() && !args.parts.is_empty() {
        return Err(Error::Usage("the --parts of hosted need --spawn".into()));
    }
    if !args.creates_workspaces() {
        return Err(Error::Usage(format!(
            "hosted creates workspaces: it needs --spawn, or --url and --metrics with {TOKEN} set"
        )));
    }
    Ok(())
}

/// Returns the measurements that `--parts` selects, or without it the mixed traffic alone.
fn expand(args: &Options) -> Vec<Scenario> {
    if args.parts.is_empty() {
        return vec![HOSTED];
    }

    let mut all = Vec::new();
    // `run` measures every part but `scale`. It starts the `--against` relay itself, so the runner must not repeat it
    // for that build.
    if args.parts.iter().any(|part| *part != Part::Scale) {
        all.push(Scenario {
            compares_builds: true,
            ..HOSTED
        });
    }
    if Part::Scale.is_selected(args) {
        all.push(Scenario {
            run: scale::run,
            demand: scale::demand,
            // The figures of this part include the cost of QUIC keep-alives.
            default_transports: &[Transport::QuicDatagrams],
            ..HOSTED
        });
    }
    all
}
