//! Runs four loads at several numbers of shards, and measures their rates and the load of each pool of threads. Each
//! shard has one workspace.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`loads`] | the loads of other scenarios, in all workspaces at once |
//! | [`ceiling`] | how many shards the shared threads can serve |

mod ceiling;
mod loads;

use super::cluster::nodes::{Cluster, await_settled};
use super::cluster::tenants::FOUNDERS;
use super::{Bench, Measure, Scenario, flag, keeping, row};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::base::options::env::{self, URL};
use crate::base::options::heading::{CALLS, SPAWNED, TRANSPORTS};
use crate::base::options::part::Part;
use crate::base::threads::in_parallel;
use crate::client::connection::Target;
use crate::client::workspace::Workspace;
use crate::figure;
use crate::report::kind::RowKind;
use crate::server::keyspace::Keyspace;
use crate::server::measure::Row;
use crate::server::operator::placement::Placement;
use crate::server::process::Process;
use crate::server::resources::Demand;
use crate::server::spawn::Relay;
use loads::LOADS;

#[rustfmt::skip]
pub(super) const SHARDS: Scenario = Scenario {
    name: "shards",
    about: "SEND, replay, calls and logins by number of shards, and the load of each pool of threads (needs --spawn)",
    example: "--spawn --shards 2,64 --parts sends,replays",
    headings: &[CALLS, TRANSPORTS, SPAWNED],
    flags: &[
        flag::SECONDS,
        ("window", "SENDs in flight on each connection [default: 64, or fewer with many more shards than cores]"),
        ("shards", "Numbers of shards; a list [default: 1,4,16,64, and one for each core if that is more]"),
        ("parts", "The loads and stores to measure; a list [default: all loads, on all stores that are there]"),
        ("connections", "Writers on each shard [default: 16]"),
        ("calls", "Calls on each shard [default: 40, or fewer without two cores for each shard]"),
        ("envelopes", "Envelopes in the log that each shard replays [default: 2000]"),
        ("size", "Ciphertext of one envelope, bytes [default: 256; replay 1024]"),
        ("runs", "Runs of each variant; medians and spread are shown [default: 1]"),
    ],
    parts: &[Part::Sends, Part::Replays, Part::Calls, Part::Logins, Part::Embedded, Part::Database, Part::Forwarding],
    notes: &[
        "The rates mean little unless the machine has two cores for each shard. Use --seconds 20 or more, because a \
         short run seals no segment of the log.",
        "The column `ceiling` estimates from CPU times how many shards the shared threads could serve. It is not a \
         limit of the server, since most pools grow with the shards, and CPU times show neither locks nor syncs.",
    ],
    presets,
    check,
    expand: Some(expand),
    demand,
    rows: &[RowKind::named(&["shards-send", "shards-replay", "shards-call", "shards-login"])
        .showing(&[figure::RATE_PER_S, figure::CPU_MS_PER_1000, figure::SERVER_CORES, figure::GENERATOR_CORES])],
    ..Scenario::DEFAULT
};

/// The default numbers of shards. A small machine runs all of them too, because only a relay with many shards has the
/// thread pools of one.
const COUNTS: [usize; 4] = [1, 4, 16, 64];

fn presets(args: &mut Options) {
    // One round already has sixteen runs on each store.
    if !args.stated.contains(&"runs".into()) {
        args.runs = 1;
    }
}

fn check(args: &Options) -> Result<(), Error> {
    let lists = [
        args.calls.len(),
        args.participants.len(),
        args.frames.len(),
        args.size.len(),
    ];
    if !args.is_spawned() || lists.iter().any(|length| *length > 1) {
        return Err(Error::Usage(
            "shards needs --spawn, and takes no list of --calls, --participants, --frames or --size".into(),
        ));
    }

    let needs_database = args.parts.contains(&Part::Database) || args.parts.contains(&Part::Forwarding);
    if needs_database || args.env.iter().any(|pair| pair.starts_with(URL)) {
        env::hosts(args)?;
    }
    Ok(())
}

/// Returns a measurement for each store that `--parts` names. If it names none, they are all that can be measured.
fn expand(args: &Options) -> Vec<Scenario> {
    let all: [(Part, Measure); 3] = [
        (Part::Embedded, |args| at_each_count(args, "embedded", embedded)),
        (Part::Database, |args| at_each_count(args, "database", database)),
        (Part::Forwarding, |args| {
            at_each_count(args, "forwarding", forwarding)
        }),
    ];

    let mut stores = all.to_vec();
    if all.iter().any(|(part, _)| args.parts.contains(part)) {
        stores.retain(|(part, _)| args.parts.contains(part));
    } else if env::hosts(args).is_err() {
        stores.retain(|(part, _)| *part == Part::Embedded);
    }
    stores
        .into_iter()
        .map(|(_, run)| Scenario { run, ..SHARDS })
        .collect()
}

fn demand(args: &Options) -> Demand {
    let clients = |shards: usize| loads::clients_each(args, shards).saturating_mul(shards);
    Demand::with_own_sockets(counts(args).into_iter().map(clients).max().unwrap_or(0))
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The numbers of shards to measure.
fn counts(args: &Options) -> Vec<usize> {
    if !args.shards.is_empty() {
        return args.shards.clone();
    }

    let mut counts = COUNTS.to_vec();
    if counts.iter().all(|count| *count < cores()) {
        counts.push(cores());
    }
    counts
}

/// Calls `measure` with the options of a relay for each number of shards, and adds the ceilings to its rows.
fn at_each_count(args: &Options, store: &str, measure: Measure) -> Result<Vec<Row>, Error> {
    let mut rows = keeping(args, |rows| {
        for shards in counts(args) {
            tell!("{store}, {shards} shard(s)");
            let mut args = args.clone();
            args.env.push(format!("DROVER_SHARDS={shards}"));
            for mut row in measure(&args)? {
                row.settings.insert("store".into(), store.into());
                row.settings.insert("shards".into(), shards.into());
                rows.push(row);
            }
        }
        Ok(())
    })?;

    rows.sort_by(|a, b| b.name.cmp(&a.name));
    for of_one_load in rows.chunk_by_mut(|a, b| a.name == b.name) {
        ceiling::add_figures(of_one_load);
    }
    Ok(rows)
}

fn embedded(args: &Options) -> Result<Vec<Row>, Error> {
    let mut args = args.clone();
    args.env.retain(|pair| !pair.starts_with(URL));
    let relay = Relay::start_without_invite(&args)?;
    run_loads(&args, &relay, None)
}

fn database(args: &Options) -> Result<Vec<Row>, Error> {
    let keyspace = Keyspace::new(args)?;
    let relay = Relay::start_without_invite(&keyspace.args)?;
    run_loads(args, &relay, None)
}

fn forwarding(args: &Options) -> Result<Vec<Row>, Error> {
    let cluster = Cluster::new(args)?;
    let owner_weight = 1;
    let forwarder_weight = 0;
    let owner = cluster.start_node(owner_weight)?;
    let forwarder = cluster.start_node(forwarder_weight)?;
    let slots_min = 0.0;
    await_settled(&[&owner, &forwarder], slots_min)?;

    run_loads(args, &owner, Some(&forwarder))
}

/// Founds a workspace on each shard of `owner`, and measures the selected loads. The clients connect to `forwarder` if
/// there is one.
fn run_loads(args: &Options, owner: &Relay, forwarder: Option<&Relay>) -> Result<Vec<Row>, Error> {
    let mut server = Process::new(owner.pid())?;
    let shards = server.shards()?;
    let args = &mut args.clone();
    if let Some(forwarder) = forwarder {
        server = server.with(forwarder.pid());
        loads::spread_over_links(args, shards);
    }

    let target_of = |relay: &Relay| Target::parse(&relay.url)?.over(args.transport()).tuned(args);
    let placement = Placement::on_shards(shards);
    let devices = loads::clients_each(args, shards);
    let benches = in_parallel(shards, FOUNDERS, |number| {
        let (link, code) = owner.mint_by_request(&placement.name("load", number))?;
        Ok(Bench {
            relay: None,
            target: target_of(forwarder.unwrap_or(owner))?,
            workspace: Workspace::join(&target_of(owner)?, &link, &code, devices)?,
            server: None,
            private: None,
            tenancy: None,
        })
    })?;

    let at_rest = loads::rest(args, &server)?;
    let names_a_load = LOADS.iter().any(|load| args.parts.contains(&load.part));
    keeping(args, |rows| {
        for load in &LOADS {
            if !names_a_load || args.parts.contains(&load.part) {
                let mut run = (load.measure)(args, &server, &benches)?;
                ceiling::note_background(&mut run, &at_rest);
                rows.push(row(load.name, load.what.into(), vec![run]));
            }
        }
        Ok(())
    })
}
