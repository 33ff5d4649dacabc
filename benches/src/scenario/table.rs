//! The list of scenarios. A new one is a file in this folder and an entry in [`SCENARIOS`] and in [`crate::base::options::usage`].

use super::media::beside_moq;
use super::{
    access, drop, fanout, history, hosted, hostile, idle, ingest, join, media, open, paths, recon, replay,
    transports,
};
use crate::base::error::Error;
use crate::base::options::network::sweeps_link;
use crate::base::options::part::Part;
use crate::base::options::{Options, Transport};
use crate::report::Report;
use crate::server::baseline;
use crate::server::measure::Row;
use crate::server::operator::limits::Needs;
use crate::server::peers;
use crate::server::resources::Demand;
use clap::ValueEnum;
use clap::builder::PossibleValue;

/// A function that performs a measurement. It returns rows for the report, each with `args.runs` runs.
pub(crate) type Measure = fn(&Options) -> Result<Vec<Row>, Error>;

/// The pairs of Drover's own rows, of all scenarios, whose ratio is reported.
pub(crate) fn compared() -> Vec<(&'static str, &'static str)> {
    SCENARIOS
        .iter()
        .flat_map(|scenario| scenario.compared)
        .copied()
        .collect()
}

/// A workload that `drover bench` can run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// One line for `--help`.
    pub(crate) about: &'static str,
    /// Measures one variant of the relay: `args.transport()`, started with `args.env`.
    pub(crate) run: Measure,
    /// Measures the same work without the relay, once per round.
    pub(crate) baselines: Measure,
    /// The other servers that are measured once per round, each with its name. On the emulated link, each gets a link of
    /// its own for every combination of `--vary`.
    pub(crate) peers: &'static [(&'static str, Measure)],
    /// Whether the relay and the `peers` are given the same settings. If so, the peers follow `--vary` even without a link.
    pub(crate) is_matched: bool,
    /// Whether the relay runs over the `default_transports` whatever `--transports` says.
    pub(crate) ignores_transports: bool,
    /// Whether a variant can be measured. If it cannot, the function may report it as skipped.
    pub(crate) is_possible: fn(&Options, &mut Report) -> bool,
    /// Returns how many client connections `run` has open at once, so that the bench can check the machine's limits.
    pub(crate) demand: fn(&Options) -> Demand,
    /// Adds what `run` needs of a running relay's limits.
    pub(crate) needs: fn(&Options, &mut Needs) -> Result<(), Error>,
    /// Pairs of Drover's own rows whose ratio is reported. Those with other servers follow from [`crate::server::table`].
    pub(crate) compared: &'static [(&'static str, &'static str)],
    /// The transports that the scenario supports. Others are reported as skipped.
    pub(crate) transports: &'static [Transport],
    /// The transports to measure on a spawned relay if `--transports` is not given. If this is empty, only ws is
    /// measured.
    pub(crate) default_transports: &'static [Transport],
    /// Whether the function `run` alternates between the transports itself. If so, the runner calls it only once, for all
    /// transports and all `--runs` repetitions.
    pub(crate) interleaves: bool,
    /// Whether the function `run` alternates between its measurements itself. If so, and if there is only one relay
    /// configuration, the runner calls it once for all `--runs` repetitions, so that the setup is not repeated.
    pub(crate) alternates: bool,
    /// Whether the function `run` handles `--against` itself. Otherwise the runner calls it once for each build.
    pub(crate) compares_builds: bool,
    /// Whether the baselines are what the scenario is for, so that only the emulated link leaves them out.
    pub(crate) needs_baselines: bool,
    /// How many windows one run measures, given the number of combinations of call options. It serves the forecast.
    pub(crate) windows: fn(&Options, usize) -> usize,
}

impl Scenario {
    /// A scenario for every transport, without baselines.
    pub(crate) const fn new(name: &'static str, about: &'static str, run: Measure) -> Self {
        Self {
            name,
            about,
            run,
            baselines: nothing,
            peers: &[],
            is_matched: false,
            ignores_transports: false,
            is_possible: |_, _| true,
            demand: Demand::stated,
            needs: |_, _| Ok(()),
            compared: &[],
            transports: Transport::ALL,
            default_transports: &[],
            interleaves: false,
            alternates: false,
            compares_builds: false,
            needs_baselines: false,
            windows: |_, calls| calls,
        }
    }

    const fn beside(self, baselines: Measure) -> Self {
        Self { baselines, ..self }
    }

    const fn comparing(self, compared: &'static [(&'static str, &'static str)]) -> Self {
        Self { compared, ..self }
    }

    /// Sets the supported and the default transports.
    pub(crate) const fn over(
        self,
        transports: &'static [Transport],
        default_transports: &'static [Transport],
    ) -> Self {
        Self {
            transports,
            default_transports,
            ..self
        }
    }

    const fn demanding(self, demand: fn(&Options) -> Demand) -> Self {
        Self { demand, ..self }
    }

    const fn needing(self, needs: fn(&Options, &mut Needs) -> Result<(), Error>) -> Self {
        Self { needs, ..self }
    }

    /// The entry of [`SCENARIOS`] with this name.
    pub(crate) fn named(name: &str) -> Self {
        Self::from_str(name, false).expect("a listed scenario")
    }

    /// Expands this scenario into those that are actually run, in order. For example, `all` stands for a list of
    /// scenarios, and `cluster` for the measurements that `--parts` selects. Most scenarios stand only for themselves.
    pub(crate) fn parts(self, args: &Options) -> Vec<Self> {
        let named = Self::named;
        match self.name {
            "all" => ALL.into_iter().flat_map(|name| named(name).parts(args)).collect(),
            // The added scenarios restart the relay or watch its files, which needs a spawned one.
            "recon" if args.is_spawned() => vec![self, named("recon-cold")],
            "drop" if args.is_spawned() => vec![self, named("compact")],
            // Unless the user has chosen the transports, `idle` measures only ws, so TLS is added.
            "idle" if args.is_spawned() && args.transports.is_empty() => vec![self, named("idle-tls")],
            "cluster" => Vec::from_iter(super::cluster::selected(args).map(|run| Self { run, ..self })),
            "shards" => Vec::from_iter(
                super::shards::selected(args)
                    .into_iter()
                    .map(|run| Self { run, ..self }),
            ),
            "hosted" if !args.parts.is_empty() => {
                let mut parts = Vec::new();
                // `hosted::run` measures every part but `scale`. It starts the `--against` relay itself, so the runner
                // must not repeat it for that build.
                if args.parts.iter().any(|part| *part != Part::Scale) {
                    parts.push(Self {
                        compares_builds: true,
                        ..self
                    });
                }
                if Part::Scale.is_selected(args) {
                    parts.push(Self {
                        run: hosted::scale::run,
                        demand: hosted::scale::demand,
                        // The figures of this part include the cost of QUIC keep-alives.
                        default_transports: &[Transport::QuicDatagrams],
                        ..self
                    });
                }
                parts
            }
            "call-paths" => {
                let listener = Self {
                    run: paths::listener::run,
                    default_transports: &[
                        Transport::Wss,
                        Transport::QuicStreams,
                        Transport::QuicDatagrams,
                        Transport::Webtransport,
                    ],
                    ..self
                };
                let speaker = Self {
                    run: paths::speaker::run,
                    transports: paths::speaker::TRANSPORTS,
                    default_transports: &[Transport::Wss, Transport::QuicDatagrams],
                    ..self
                };
                let mut parts = Vec::new();
                parts.extend(Part::Listener.is_selected(args).then_some(listener));
                parts.extend(Part::Speaker.is_selected(args).then_some(speaker));
                parts
            }
            "capacity" if args.is_spawned() && !args.no_baselines => {
                let peers: &[(_, Measure)] = &[("coturn", media::coturn)];
                vec![Self { peers, ..self }, self.beside_moq()]
            }
            "peers" => {
                let beside = |part: Part, name, baselines: Measure| {
                    // Only calls run over the emulated link.
                    let is_possible = part.has_calls() || !sweeps_link(args);
                    (is_possible && part.is_selected(args)).then(|| Self {
                        baselines,
                        needs_baselines: true,
                        // An empty list means only ws, whatever the named scenario's own default is.
                        default_transports: &[],
                        ..named(name)
                    })
                };
                let mut parts = Vec::new();
                parts.extend(beside(Part::Ingest, "ingest", peers::ingest));
                // With `--rate`, `fanout` is paced too and would only repeat `fanout-paced`.
                if args.rate.is_none() {
                    parts.extend(beside(Part::Fanout, "fanout", peers::fanout));
                }
                parts.extend(beside(Part::FanoutPaced, "fanout-paced", |args| {
                    peers::fanout(&paced(args))
                }));
                if let Some(calls) = beside(Part::Media, "media", media::baselines) {
                    parts.push(Self {
                        peers: &[("coturn", media::coturn), ("NATS", media::nats)],
                        ..calls
                    });
                    parts.push(calls.beside_moq());
                } else if let Some(calls) = beside(Part::Moq, "media", nothing) {
                    let matched = calls.beside_moq();
                    parts.push(Self {
                        transports: matched.default_transports,
                        ignores_transports: false,
                        ..matched
                    });
                }
                parts
            }
            _ => vec![self],
        }
    }

    /// This scenario of calls on moq-relay, and on Drover with the same settings.
    fn beside_moq(self) -> Self {
        Self {
            run: beside_moq::drover,
            baselines: nothing,
            peers: &[
                ("moq-relay", beside_moq::streams),
                ("moq-relay-datagrams", beside_moq::datagrams),
            ],
            is_matched: true,
            ignores_transports: true,
            is_possible: beside_moq::is_possible,
            default_transports: &[
                Transport::QuicStreams,
                Transport::QuicDatagrams,
                Transport::QuicMixed,
            ],
            ..self
        }
    }
}

impl ValueEnum for Scenario {
    fn value_variants<'a>() -> &'a [Self] {
        SCENARIOS
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.about))
    }
}

/// The names of the scenarios that `drover bench all` runs.
const ALL: [&str; 11] = [
    "ingest",
    "fanout",
    "fanout-paced",
    "replay",
    "recon",
    "open",
    "access",
    "join",
    "drop",
    "media",
    "idle",
];

/// Every scenario, in the order of `--help`.
pub(crate) static SCENARIOS: &[Scenario] = &[
    Scenario::new("ingest", "Durable SENDs from many writers", ingest::run)
        .needing(ingest::needs)
        .beside(baseline::ingest),
    Scenario::new(
        "fanout",
        "PUSHes from one writer to many subscribers",
        fanout::run,
    )
    .needing(fanout::needs)
    .beside(baseline::fanout),
    Scenario::new(
        "fanout-paced",
        "Fanout at --rate, by default 100 SENDs/s",
        |args| fanout::run(&paced(args)),
    )
    .needing(|args, needs| fanout::needs(&paced(args), needs))
    .beside(|args| baseline::fanout(&paced(args))),
    Scenario::new("replay", "One reader fetches a stored log", |args| {
        replay::run(args).map(one)
    })
    .beside(baseline::replay),
    Scenario::new(
        "recon",
        "A client that lacks a few envelopes reconciles",
        |args| recon::run(args).map(one),
    ),
    Scenario::new("recon-cold", "Recon after a restart (needs --spawn)", |args| {
        recon::cold(args).map(one)
    }),
    Scenario::new("idle", "Memory of idle connections", |args| {
        idle::run(args).map(one)
    })
    .demanding(idle::demand)
    .beside(idle::baselines),
    Scenario::new("idle-tls", "Idle, over TLS only", |args| idle::run(args).map(one))
        .demanding(idle::demand)
        .over(Transport::ALL, &[Transport::Wss]),
    Scenario::new("open", "Opening and authenticating connections", |args| {
        open::run(args).map(one)
    }),
    Scenario::new(
        "hostile",
        "A well-behaved client beside hostile ones (needs --spawn)",
        hostile::run,
    ),
    Scenario::new("access", "Publishing an access set that evicts devices", |args| {
        access::run(args).map(one)
    }),
    Scenario::new(
        "join",
        "JOINs racing for one seat, and SENDs while invite codes are hashed",
        join::run,
    ),
    Scenario::new(
        "wakes",
        "Wakes of absent devices, through a push gateway that answers in 100 ms",
        |args| super::wakes::run(args).map(one),
    )
    .over(&[Transport::Ws], &[]),
    Scenario::new(
        "drop",
        "DROP of a long log, and its effect on other groups",
        drop::run,
    ),
    Scenario::new("compact", "SENDs during a compaction (needs --spawn)", |args| {
        drop::compact(args).map(one)
    }),
    Scenario::new("media", "Calls: MEDIA frames at their recipients", media::run)
        .needing(media::needs)
        .beside(media::baselines)
        .over(Transport::FOR_CALLS, &[Transport::Ws, Transport::Wss]),
    Scenario::new(
        "capacity",
        "How many voice calls a relay carries with a p99 of 20 ms, beside coturn and moq-relay",
        media::run,
    )
    .needing(media::needs)
    .over(Transport::FOR_CALLS, &[Transport::Wss]),
    Scenario::new(
        "trueseal",
        "TrueSeal push, delivery and idle sessions, beside Weald (needs --spawn)",
        super::trueseal::run,
    )
    .demanding(super::trueseal::demand)
    .beside(super::trueseal::baselines).comparing(&[
            ("trueseal-push", "weald-send-wss"),
            ("trueseal-deliver", "weald-replay-wss"),
        ])
    .over(&[], &[]),
    Scenario::new(
        "blob",
        "Media transfers beside dd and nginx (needs --spawn)",
        super::blob::run,
    )
    .over(&[Transport::Ws], &[]),
    Scenario::new(
        "blob-send",
        "SEND latency during media transfers (needs --spawn)",
        super::blob::sends,
    )
    .over(&[Transport::Ws], &[]),
    Scenario::new(
        "blob-collect",
        "The collector on 100 000 objects (needs --spawn)",
        super::blob::upkeep::collect,
    ),
    Scenario::new(
        "archive",
        "Memory of export and import (needs --spawn)",
        super::blob::upkeep::archive,
    )
    .over(&[Transport::Ws], &[]),
    Scenario::new(
        "backup",
        "An increment beside a full export; SENDs during import --add (needs --spawn)",
        super::backup::run,
    )
    .over(&[Transport::Ws], &[]),
    Scenario::new(
        "federation",
        "Envelopes through the federation hub, beside bare signature checks (needs --spawn)",
        super::federation::run,
    )
    .over(&[Transport::Ws, Transport::Wss, Transport::QuicControl], &[]),
    Scenario::new(
        "database",
        "Ingest and replay on ScyllaDB or Cassandra, beside the bare driver (needs --spawn)",
        super::database::run,
    )
    .comparing(&[
            ("ingest-cql", "ingest-embedded"),
        ]),
    Scenario {
        alternates: true,
        compares_builds: true,
        ..Scenario::new(
            "cluster",
            "Forwarding, failover and a rolling restart of nodes on a database (needs --spawn)",
            nothing,
        )
        .comparing(&[
                ("send-forwarded", "send-local"),
                ("media-forwarded", "media-local"),
            ])
        .over(&[Transport::Ws], &[])
    },
    Scenario::new(
        "shards",
        "SEND, replay, calls and logins by number of shards, and the load of each pool of threads (needs --spawn)",
        nothing,
    )
    .demanding(super::shards::demand),
    Scenario::new(
        "skald",
        "Skald messages and presence, beside Weald",
        super::skald::run,
    )
    .beside(super::skald::weald).comparing(&[("skald-live", "weald-pairs"), ("skald-stored", "weald-pairs")])
    .over(&[Transport::Ws, Transport::Wss], &[]),
    Scenario::new(
        "skald-idle",
        "Memory of idle Skald connections",
        super::skald::idle,
    )
    .demanding(super::skald::idle_demand)
    .over(&[Transport::Ws, Transport::Wss], &[]),
    Scenario::new("baseline", "The raw baselines alone, without a relay", baselines),
    Scenario::new(
        "peers",
        "Ingest, fanout and media beside Redis, NATS, coturn and moq-relay",
        nothing,
    )
    ,
    Scenario::new(
        "history",
        "First use of a long log after a restart (needs --spawn)",
        history::run,
    ),
    Scenario {
        alternates: true,
        ..Scenario::new(
            "hosted",
            "Many workspaces with mixed traffic (needs --spawn or the operator's token)",
            hosted::run,
        )
        .demanding(hosted::demand)
        .needing(hosted::needs)
        .over(Transport::ALL, &[Transport::Wss])
    },
    Scenario {
        interleaves: true, windows: transports::windows,
        ..Scenario::new(
            "compare-transports",
            "Calls and chat over each transport of one relay",
            transports::run,
        )
    },
    Scenario::new(
        "call-downlink",
        "The age of a call's frames when only the way to the listener crosses the link",
        super::downlink::run,
    )
    .over(
        Transport::FOR_CALLS,
        &[Transport::Wss, Transport::QuicStreams, Transport::QuicDatagrams],
    ),
    Scenario::new(
        "call-paths",
        "What is heard of a call, and how late, on narrow paths and on busy ones",
        nothing,
    )
    .over(Transport::FOR_CALLS, &[]),
    Scenario::new(
        "call-beside-stall",
        "A call whose listeners stop reading another group",
        super::stall::run,
    )
    .over(
        Transport::FOR_CALLS,
        &[Transport::Wss, Transport::QuicStreams, Transport::QuicDatagrams],
    ),
    Scenario { windows: |_, _| 3, ..Scenario::new("link", "The delay, loss and rate that the emulated link delivers, without a relay", super::link::run).over(&[], &[]) },
    Scenario::new(
        "all",
        "The scenarios from ingest to media, except hostile",
        nothing,
    ),
];

fn one(row: Row) -> Vec<Row> {
    vec![row]
}

fn nothing(_: &Options) -> Result<Vec<Row>, Error> {
    Ok(Vec::new())
}

fn paced(args: &Options) -> Options {
    Options {
        rate: args.rate.or(Some(baseline::PACED_RATE)),
        ..args.clone()
    }
}

fn baselines(args: &Options) -> Result<Vec<Row>, Error> {
    let mut rows = baseline::ingest(args)?;
    rows.extend(baseline::fanout(args)?);
    if args.rate.is_none() {
        rows.extend(baseline::fanout(&paced(args))?);
    }
    rows.extend(baseline::replay(args)?);
    Ok(rows)
}
