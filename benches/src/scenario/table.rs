//! The list of scenarios. A new one is a file in this folder with a [`Scenario`], and an entry in [`GROUPS`].

use super::{
    Scenario, access, backup, baseline, blob, capacity, cluster, database, downlink, drop, fanout,
    federation, flag, history, hosted, hostile, idle, ingest, join, link, media, open, paths, peers, recon,
    replay, shards, skald, stall, transports, trueseal, wakes,
};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::report::kind::RowKind;
use clap::ValueEnum;
use clap::builder::PossibleValue;
use std::sync::LazyLock;

/// Every scenario, under the headings of `--help`.
#[rustfmt::skip]
pub(crate) static GROUPS: &[(&str, &[Scenario])] = &[
    ("Media and QUIC", &[media::MEDIA, capacity::CAPACITY, transports::COMPARE_TRANSPORTS, peers::PEERS, link::LINK]),
    ("Calls in special cases", &[downlink::CALL_DOWNLINK, paths::CALL_PATHS, stall::CALL_BESIDE_STALL]),
    ("Messages", &[
        ingest::INGEST, fanout::FANOUT, fanout::FANOUT_PACED, replay::REPLAY, recon::RECON, recon::RECON_COLD,
        history::HISTORY, wakes::WAKES,
    ]),
    ("Connections and access", &[open::OPEN, idle::IDLE, idle::IDLE_TLS, hostile::HOSTILE, access::ACCESS, join::JOIN]),
    ("Files, upkeep and backups", &[
        blob::BLOB, blob::BLOB_SEND, blob::upkeep::BLOB_COLLECT, drop::DROP, drop::COMPACT, blob::upkeep::ARCHIVE,
        backup::BACKUP,
    ]),
    ("Large servers", &[hosted::declaration::HOSTED, shards::SHARDS, database::DATABASE, cluster::CLUSTER]),
    ("Other protocols", &[skald::SKALD, skald::SKALD_IDLE, trueseal::TRUESEAL, federation::FEDERATION]),
    ("Overall", &[baseline::BASELINE, ALL]),
];

/// The scenarios of all groups.
pub(crate) static SCENARIOS: LazyLock<Vec<Scenario>> = LazyLock::new(|| {
    GROUPS
        .iter()
        .flat_map(|(_, scenarios)| *scenarios)
        .copied()
        .collect()
});

#[rustfmt::skip]
const ALL: Scenario = Scenario {
    name: "all",
    about: "Ingest, fanout, fanout-paced, replay, recon, open, access, join, drop, media and idle",
    example: "--spawn --json all.json",
    headings: flag::ANY_RELAY_WITH_CALLS,
    flags: &[
        flag::SECONDS, flag::WINDOW, flag::MISSING, flag::SPREAD, flag::GENERATORS, flag::UNTIL_P99,
        flag::REPLAY_MB, flag::BASELINES, ("connections", ""), ("groups", ""), ("size", ""), ("rate", ""),
        ("envelopes", ""),
    ],
    expand: Some(|args| IN_ALL.iter().flat_map(|scenario| scenario.measurements(args)).collect()),
    ..Scenario::DEFAULT
};

/// The scenarios that `drover bench all` runs.
const IN_ALL: &[Scenario] = &[
    ingest::INGEST,
    fanout::FANOUT,
    fanout::FANOUT_PACED,
    replay::REPLAY,
    recon::RECON,
    open::OPEN,
    access::ACCESS,
    join::JOIN,
    drop::DROP,
    media::MEDIA,
    idle::IDLE,
];

/// The scenario that the command line has selected.
pub(crate) fn selected(args: &Options) -> Scenario {
    Scenario::from_str(args.scenario.name, false).expect("a listed scenario")
}

/// The kinds of row of all scenarios. A saved report names only its rows, so it is read with all of them.
pub(crate) fn row_kinds() -> Vec<RowKind> {
    SCENARIOS
        .iter()
        .flat_map(|scenario| scenario.rows)
        .copied()
        .collect()
}

/// Returns a copy of the options, with what `--viewers` stands for and with the defaults of their scenario.
pub(crate) fn with_presets(args: &Options) -> Options {
    let mut args = args.clone();
    media::apply_viewers(&mut args);
    (selected(&args).presets)(&mut args);
    args
}

/// Checks the options by the rules of all scenarios, and by those of their own.
///
/// # Errors
/// [`Error::Usage`].
pub(crate) fn check(args: &Options) -> Result<(), Error> {
    args.check()?;

    for other in SCENARIOS.iter().filter(|other| other.name != args.scenario.name) {
        if args.parts.iter().any(|part| other.parts.contains(part)) {
            return Err(Error::Usage(format!("--parts names a part of {}", other.name)));
        }
    }
    (selected(args).check)(args)
}

impl ValueEnum for Scenario {
    fn value_variants<'a>() -> &'a [Self] {
        &SCENARIOS
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.about))
    }
}

#[cfg(test)]
mod tests;
