//! Measures what a cluster costs, and how fast it recovers. Each measurement that [`expand`] returns has a database
//! keyspace and nodes of its own.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`nodes`] | starting nodes, and waiting for them |
//! | [`tenants`] | workspaces, and clients that retry through a failover |
//! | [`costs`] | one node compared with another build; forwarded connections compared with local ones |
//! | [`unbatched`] | many workspaces with one SEND in flight each |
//! | [`faults`] | an idle node, kill -9 of an owner, a rolling restart |

mod costs;
mod faults;
pub(super) mod nodes;
pub(super) mod tenants;
mod unbatched;

use super::{Measure, Scenario, database, flag};
use crate::base::error::Error;
use crate::base::options::heading::{CALLS, SPAWNED};
use crate::base::options::part::Part;
use crate::base::options::{Latency, Options, Transport, env};
use crate::figure::{self, Figure};
use crate::report::kind::{RowKind, at_least, at_most};

#[rustfmt::skip]
pub(super) const CLUSTER: Scenario = Scenario {
    name: "cluster",
    about: "Forwarding, failover and a rolling restart of nodes on a database (needs --spawn)",
    example: "--spawn --parts failover --env 'WEALD_RELAY_DATABASE_URL=scylla://127.0.0.1:9042/{name}'",
    headings: &[CALLS, SPAWNED],
    flags: &[
        flag::SECONDS, flag::WRITERS_GROUPS, flag::WINDOW,
        ("parts", "What to measure; a list [default: all]"),
        ("size", "Ciphertext of one envelope or MEDIA frame, bytes [default: 256; MEDIA 160]"),
        ("connections", "Clients [default: 64 writers; rolling 30; 2000 idle ones]"),
        ("calls", "Calls of the part forward; a list [default: 20]"),
        ("workspaces", "Workspaces [default: 1000]"),
        ("rate", "SENDs per second of the part mix [default: 500]"),
        ("lease", "The nodes' lease [default: 8]"),
    ],
    parts: &[
        Part::Idle, Part::Failover, Part::Busy, Part::Rolling, Part::Send, Part::Forward, Part::Unbatched, Part::Mix,
    ],
    notes: &[database::DATABASE_NOTE, CLUSTER_NOTE],
    check,
    transports: &[Transport::Ws],
    expand: Some(expand),
    alternates: true,
    compares_builds: true,
    rows: ROWS,
    ..Scenario::DEFAULT
};

const CLUSTER_NOTE: &str = "The nodes run on loopback. Clients use plain WebSocket, except in the part mix. The parts mix, \
    unbatched, send and forward each let two cases take turns, and report the median of the rounds' ratios.";

#[rustfmt::skip]
const ROWS: &[RowKind] = &[
    RowKind::named(&["cluster-send"])
        .reaching(&[at_least(0.85, figure::RATE_RATIO, "SEND rate of one node / the other build")]),
    RowKind::named(&["send-forwarded"])
        .showing(FORWARDED)
        .compared_with("send-local")
        .reaching(&[at_most(1.7, figure::CPU_RATIO, "CPU of a forwarded SEND / local")]),
    RowKind::named(&["media-forwarded"])
        .showing(FORWARDED)
        .compared_with("media-local")
        .reaching(&[
            at_most(1.8, figure::CPU_RATIO, "CPU of forwarded MEDIA / local"),
            at_most(2.0, figure::P99_ADDED_MS, "ms that forwarding adds to MEDIA's p99"),
        ]),
    RowKind::named(&["unbatched-send"])
        .showing(&[
            figure::RATE_PER_S, figure::CPU_MS_PER_1000, figure::WRITES_PER_SEND, figure::RATE_RATIO,
            figure::CPU_RATIO.worded("CPU / other build", 2),
        ])
        .reaching(&[at_most(1.1, figure::WRITES_PER_SEND, "database writes per unbatched SEND")]),
    RowKind::named(&["unbatched-conditional"]).showing(&[REQUEST_RATE]),
    RowKind::named(&["mix-routed"])
        .showing(MIX)
        .reaching(&[at_most(0.7, figure::CPU_RATIO, "CPU with clients on their owner / any node")]),
    RowKind::named(&["mix-round-robin"]).showing(MIX),
    RowKind::named(&["cluster-failover"])
        .showing(&[figure::SERVED_S, figure::AFTER_LEASE_S])
        .reaching(&[at_most(3.0, figure::AFTER_LEASE_S, "s of a failover beyond the lease")]),
    RowKind::named(&["cluster-busy"])
        .showing(&[figure::SERVED_S, figure::AFTER_LEASE_S, figure::CREATING_S])
        .reaching(&[at_most(3.0, figure::TIMES_CREATING, "recovery beyond the lease / creation")]),
    RowKind::named(&["cluster-rolling"])
        .showing(&[figure::MAX_MS, figure::MAX_LEASES, figure::P50_MS, figure::P99_MS])
        .reaching(&[at_most(0.25, figure::MAX_LEASES, "longest wait in a rolling restart / lease")]),
    RowKind::named(&["cluster-idle"])
        .showing(&[REQUEST_RATE, figure::RATE_RATIO.worded("ratio to the first row", 2).as_cost()])
        .reaching(&[at_most(1.5, figure::RATE_RATIO, "idle requests with 100 times the realms")]),
];

/// The rate of a node's requests to the database.
const REQUEST_RATE: Figure = figure::RATE_PER_S.worded("request rate", 1).as_cost();
const FORWARDED: &[Figure] = &[
    figure::CPU_RATIO.worded("CPU / local", 2),
    figure::P99_ADDED_MS,
    figure::RATE_PER_S,
    figure::CPU_MS_PER_1000,
];
const MIX: &[Figure] = &[
    figure::CPU_MS_PER_1000,
    figure::CPU_RATIO.worded("CPU / on any node", 2),
    figure::FORWARDED_PERCENT,
    figure::P99_MS,
];

fn check(args: &Options) -> Result<(), Error> {
    // This only checks that `--env` names a database for the cluster. Its hosts are not needed yet.
    env::hosts(args)?;

    let has_search_or_replay = args.until_p99.or(args.replay_mb).is_some();
    if args.workspaces.len() > 1 || has_search_or_replay || args.latency != Latency::OneWay {
        return Err(Error::Usage(
            "cluster takes one number of --workspaces, and no --until-p99, --replay-mb or --latency".into(),
        ));
    }
    Ok(())
}

/// Returns the measurements that `--parts` selects. The ones that saturate the database come last, so that the
/// compaction that they cause there does not disturb the rest.
fn expand(args: &Options) -> Vec<Scenario> {
    let all: [(&[Part], Measure); 6] = [
        (&[Part::Idle, Part::Failover, Part::Busy], faults::with_workspaces),
        (&[Part::Rolling], faults::rolling_restart),
        (&[Part::Mix], super::hosted::routed::run),
        (&[Part::Unbatched], unbatched::run),
        (&[Part::Send], costs::send),
        (&[Part::Forward], costs::forward),
    ];
    all.into_iter()
        .filter(|(parts, _)| parts.iter().any(|part| part.is_selected(args)))
        .map(|(_, run)| Scenario { run, ..CLUSTER })
        .collect()
}
