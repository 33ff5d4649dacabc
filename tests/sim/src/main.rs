//! `drover-sim`: runs one seed with its trace, or many.

use clap::Parser;
use drover_sim::database::faults;
use drover_sim::plan::{Fault, Feature, Seed};
use drover_sim::report::{self, Runner, Summary};
use drover_sim::trace::Text;
use drover_sim::{SIMULATIONS, cluster};
use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

/// The exit code for wrong usage, `EX_USAGE` of sysexits.h.
const EXIT_USAGE: u8 = 64;

/// Runs the relay's engine in simulated worlds. Prints what it ran; exits with 1 and a trace if a rule was broken.
#[derive(Parser)]
#[command(name = "drover-sim")]
struct Arguments {
    /// The protocol to simulate on one relay, `cluster` for all of them on several nodes, or `database` for its faults.
    #[arg(long, default_value = "weald", value_parser = protocols())]
    protocol: String,
    /// Runs one seed. The other options restrict the plan that it draws.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Seeds A to B, B not included.
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Threads for many seeds.
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    threads: usize,
    /// At most so many members in each workspace.
    #[arg(long)]
    members: Option<usize>,
    /// At most so many actions of each client.
    #[arg(long)]
    actions: Option<u32>,
    /// At most so many workspaces.
    #[arg(long)]
    workspaces: Option<usize>,
    /// At most so many shards.
    #[arg(long)]
    shards: Option<usize>,
    /// Faults that never happen.
    #[arg(long, value_delimiter = ',')]
    without: Vec<Fault>,
    /// Features that no world has.
    #[arg(long, value_delimiter = ',')]
    lacks: Vec<Feature>,
    /// Breaks a rule on purpose, to check that the model detects it.
    #[arg(long)]
    saboteur: Option<String>,
    /// Prints the trace even if no rule is broken.
    #[arg(long)]
    trace: bool,
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("two numbers with .. between")?;
    let number = |text: &str| text.parse().map_err(|_| format!("{text} is no number"));
    Ok(number(from)?..number(to)?)
}

fn protocols() -> Vec<&'static str> {
    SIMULATIONS
        .iter()
        .map(|simulation| simulation.name)
        .chain([cluster::NAME, faults::NAME])
        .collect()
}

/// The function that runs one seed of a protocol. Fails if the protocol has no such saboteur.
fn runner(protocol: &str, saboteur: Option<&str>) -> Result<impl Fn(&Seed, Text) -> Summary, String> {
    let simulation = SIMULATIONS.iter().find(|simulation| simulation.name == protocol);
    let saboteurs = match simulation {
        Some(simulation) => simulation.saboteurs,
        None if protocol == faults::NAME => faults::SABOTEURS,
        None => cluster::SABOTEURS,
    };
    if saboteur.is_some_and(|name| !saboteurs.contains(&name)) {
        return Err(format!(
            "{protocol} has these saboteurs: {}",
            saboteurs.join(", ")
        ));
    }

    Ok(move |seed: &Seed, text| match simulation {
        Some(simulation) => simulation.run(seed, saboteur, text),
        None if protocol == faults::NAME => faults::run(seed, saboteur, text),
        None => cluster::run(seed, saboteur, text),
    })
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let run = match runner(&arguments.protocol, arguments.saboteur.as_deref()) {
        Ok(run) => run,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(EXIT_USAGE);
        }
    };

    let seed = Seed {
        seed: arguments.seed.unwrap_or_default(),
        members: arguments.members,
        actions: arguments.actions,
        workspaces: arguments.workspaces,
        shards: arguments.shards,
        without: arguments.without.iter().copied().collect(),
        lacks: arguments.lacks.iter().copied().collect(),
    };
    match arguments.seeds {
        Some(seeds) => many(seeds, arguments.threads, &seed, &run),
        None if arguments.trace => one(&seed, &run, PrintTrace::Always),
        None => one(&seed, &run, PrintTrace::OnViolation),
    }
}

/// When a run's trace is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PrintTrace {
    Always,
    OnViolation,
}

/// Runs one seed, and prints its result.
fn one(seed: &Seed, run: Runner<'_>, printed: PrintTrace) -> ExitCode {
    let summary = run(seed, Text::Kept);
    if printed == PrintTrace::Always || summary.violation.is_some() {
        for line in &summary.lines {
            println!("{line}");
        }
    }

    println!("{seed}: trace {:016x}; {}", summary.hash, summary.coverage);
    match summary.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            println!("broken: {}\n  {}", violation.rule, violation.what);
            ExitCode::FAILURE
        }
    }
}

/// Runs many seeds. If one fails, looks for the smallest run that breaks the same rule, and prints that run's trace.
fn many(seeds: Range<u64>, threads: usize, restrictions: &Seed, run: Runner<'_>) -> ExitCode {
    let began = Instant::now();
    let totals = report::run_all(seeds, threads, restrictions, run);
    let seconds = began.elapsed().as_secs_f64();
    println!(
        "{} seeds in {seconds:.1} s ({:.1} a second): {}",
        totals.seeds,
        totals.seeds as f64 / seconds,
        totals.coverage
    );

    let Some((number, violation)) = totals.failed else {
        return ExitCode::SUCCESS;
    };
    let failed = Seed {
        seed: number,
        ..restrictions.clone()
    };
    println!("{failed} broke: {}\n  {}", violation.rule, violation.what);

    println!("looking for a smaller world that breaks the same rule");
    let smallest = report::shrink(&failed, violation.rule, run);
    let _ = one(&smallest, run, PrintTrace::Always);
    println!("first:    {failed}\nsmallest: {smallest}");
    ExitCode::FAILURE
}
