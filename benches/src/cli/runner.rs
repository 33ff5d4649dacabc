//! Runs a scenario's variants in alternation.
//!
//! A variant is one combination of build, setting, driver and transport. A round measures each variant once, on a fresh
//! relay, and then the other servers and the baselines. Drift of the machine therefore widens the spread instead of
//! looking like a result.

mod dead_runs;

use crate::base::error::Error;
use crate::base::interruption;
use crate::base::options::calls::CallOptions;
use crate::base::options::network::has_link;
use crate::server::table::Role;

use crate::base::options::quic_client::NewQuicClient;
use crate::base::options::tools::Tool;
use crate::base::options::{Options, Round};
use crate::cli::command::BenchCommand;
use crate::cli::qlog;
use crate::cli::sweep;
use crate::figure::settings::Settings;
use crate::link;
use crate::report::compare;
use crate::report::{Report, Targets};
use crate::scenario::{Measure, Scenario, table};
use crate::server::baseline;
use crate::server::competitor;
use crate::server::measure::{Row, merge};
use crate::server::operator::tenants::Tenants;
use crate::server::operator::{Operator, driver, limits};
use crate::server::resources;
use crate::server::spawn::DRIVER;
use dead_runs::DeadRuns;
use std::io::Write;
use std::ops::Range;

/// Runs the command: measures, prints the tables to `out` and writes the report files, or compares two files.
///
/// The emulated link needs privileges. Without them, the process is replaced by itself in a user namespace.
///
/// # Errors
/// See [`Error`].
pub fn run(command: &BenchCommand, out: &mut dyn Write) -> Result<(), Error> {
    match (&command.tool, &command.options()) {
        (Some(Tool::Compare(args)), _) => compare::run(args, &table::row_kinds(), out),
        (Some(Tool::Merge(args)), _) => crate::report::merge::run(args, &table::row_kinds(), out),
        (Some(Tool::Render(args)), _) => crate::report::render(args, &table::row_kinds(), out),
        (Some(Tool::Generator(args)), _) => crate::scenario::serve_as_generator(args, out),
        (Some(Tool::RawForwarder(args)), _) => baseline::forward::run(args, out),
        (None, Some(args)) => measure(args, out),
        (None, None) => Err(Error::Usage("name a scenario".into())),
    }
}

/// Like [`run`], but the load generator creates its QUIC clients with `quic_client`, which lets them use the same QUIC
/// settings as the relay.
///
/// # Errors
/// See [`Error`].
pub fn run_with(
    command: &BenchCommand,
    quic_client: NewQuicClient,
    out: &mut dyn Write,
) -> Result<(), Error> {
    crate::base::options::quic_client::NEW.get_or_init(|| quic_client);
    run(command, out)
}

fn measure(stated: &Options, out: &mut dyn Write) -> Result<(), Error> {
    let stated = &table::with_presets(stated);
    table::check(stated)?;

    // The script `benches/link` uses the bench only to keep up an emulated link between two network namespaces.
    if let [client_namespace, relay_namespace] = &stated.network.join[..] {
        return link::join(stated, client_namespace, relay_namespace, out);
    }

    // Workload flags that the scenario does not take are reset to their defaults.
    let mut args = stated.without_ignored();
    args.env.extend(stated.network.settings());
    // Every `--vary` combination is checked before any is measured, which also shows whether they need a link.
    let has_emulated_link = sweep::prepare(&args)?;
    if has_emulated_link {
        sweep::size_windows(&mut args)?;
    }
    // The warnings are printed only now, because preparing an emulated link may start the process again, which would
    // print them twice.
    for warning in crate::cli::help::warnings(stated) {
        tell!("{warning}");
    }

    // The baselines run on loopback, so they are left out if the relay is behind an emulated link: ratios to them would
    // mean nothing.
    args.no_baselines |= has_emulated_link;
    // Nor do they say anything about a whole server, for they would run on the generator's machine.
    args.no_baselines |= args.is_operator();
    let args = &args;

    args.check_outputs()?;
    crate::client::connection::check_key_log()?;
    if args.is_operator()
        && let Some(operator) = Operator::of(args)
    {
        limits::check(args, &operator, |args, needs| {
            let parts = table::selected(args).measurements(args);
            parts.iter().try_for_each(|part| (part.needs)(args, needs))
        })?;
    }
    if let Some(path) = &args.network.pcap {
        link::capture::begin(path)?;
    }

    interruption::reporting(|| measure_and_report(args, has_emulated_link, out))
}

fn measure_and_report(args: &Options, has_emulated_link: bool, out: &mut dyn Write) -> Result<(), Error> {
    // The performance targets are stated for the default options, with one workspace and without an emulated link.
    let targets = if args.is_reference() && !has_emulated_link && !args.is_operator() {
        Targets::Checked
    } else {
        Targets::Unchecked
    };
    let mut report = Report::new(targets, table::row_kinds());
    let mut errors = Vec::new();
    if let Some(link) = link::description() {
        args.shared.conditions().entry("Link".to_owned()).or_insert(link);
    }
    // A spawned relay is asked for its driver when it starts.
    if let Some(operator) = Operator::of(args) {
        driver::note(args, &operator);
    }
    if !args.vary.is_empty() {
        tell!("{}", forecast(args)?);
    }

    let tenants = Tenants::before_load(args);
    for scenario in table::selected(args).measurements(args) {
        let rows = rounds(args, scenario, &mut report, &mut errors)?;
        report.add(rows);
    }
    if let Some(tenants) = tenants {
        tenants.after_load(args);
    }
    errors.extend(link::capture::finish().err());

    let is_empty = report.is_empty();
    let shown = report.show(args, out);
    // The caller prints the error that is returned, and the earlier ones are printed here.
    let last = errors.pop();
    for error in &errors {
        tell!("{error}");
    }
    match last {
        Some(error) => Err(error),
        None if is_empty => Err(Error::Usage(
            "nothing was measured: every variant was skipped".into(),
        )),
        None => shown,
    }
}

/// How long the command will take, in words.
fn forecast(args: &Options) -> Result<String, Error> {
    let mut count = 0;
    for scenario in table::selected(args).measurements(args) {
        let variants = variants(args, scenario, &mut Report::new(Targets::Unchecked, Vec::new()))?;
        count += variants.len() + peer_variants(args, scenario, &variants).len();
    }
    let lists = [
        args.calls.len(),
        args.participants.len(),
        args.frames.len(),
        args.size.len(),
    ];
    let calls = lists.iter().map(|length| length.max(&1)).product();
    let windows = (table::selected(args).windows)(args, calls);
    Ok(sweep::forecast(args, count, windows))
}

/// Measures one scenario. A variant that fails is left out of later rounds, and the others continue. [`dead_runs`] do not
/// count as such a failure.
fn rounds(
    args: &Options,
    scenario: Scenario,
    report: &mut Report,
    errors: &mut Vec<Error>,
) -> Result<Vec<Row>, Error> {
    let mut variants = variants(args, scenario, report)?;

    // Each run normally gets a round of its own, so that it has a fresh relay and the variants take turns. A scenario
    // that `alternates` between its own measurements keeps its setup for all runs, unless there are several variants.
    // One that `interleaves` the transports always makes all runs in one call, as does a search for the highest load.
    let needs_rounds = (args.is_spawned() && !scenario.alternates) || variants.len() > 1;
    let is_search = args.until_p99.is_some();
    let has_round_per_run = needs_rounds && !scenario.interleaves && !is_search;
    let (rounds, runs) = if has_round_per_run {
        (args.runs, 1)
    } else {
        (1, args.runs)
    };

    variants.retain(|variant| {
        let Err(error) = resources::check(&variant.args, (scenario.demand)(&variant.args)) else {
            return true;
        };
        report.fail(format!("{} {}", scenario.name, variant.label()).trim(), &error);
        errors.push(Error::Scenario(scenario.name.into(), Box::new(error)));
        false
    });

    let is_linked = variants.iter().any(|variant| has_link(&variant.args));
    let mut others = peer_variants(args, scenario, &variants);
    if !args.no_baselines || (scenario.needs_baselines && !is_linked) {
        others.push((scenario.baselines, Variant::new(args)));
    }
    let mut rows = Vec::new();

    // Measures one variant in one round, reports its failures, and returns whether it had none.
    let mut attempt = |variant: &mut Variant, measure: Measure, round: usize| {
        // After an interruption nothing more is measured. If there is no error yet, the attempt goes ahead and fails at
        // once, so that the command ends with one.
        if interruption::check().is_err() && !errors.is_empty() {
            return false;
        }

        let ended = variant.measure_all(measure, round..round + runs, &mut rows).err();
        let ended = ended.map(|error| interruption::check().err().unwrap_or(error));
        // A scenario that fails after it has measured something returns its rows, and leaves the error here.
        let mut failures = std::mem::take(&mut *args.shared.failures());
        failures.extend(ended);
        failures.dedup_by_key(|error| error.to_string());
        let has_succeeded = failures.is_empty();

        let is_variant_over = !has_succeeded || round + 1 == rounds;
        if is_variant_over {
            failures.extend(dead_runs::error(&variant.dead_runs, args.runs));
        }
        for error in failures {
            // A relay that cannot start with this I/O driver on this machine counts as skipped, not as failed.
            match (variant.settings.get("driver"), about_driver(&error)) {
                (Some(driver), Some(why)) => report.skip(format!("driver {driver}"), why.to_owned()),
                _ => {
                    report.fail(format!("{} {}", scenario.name, variant.label()).trim(), &error);
                    errors.push(Error::Scenario(scenario.name.into(), Box::new(error)));
                }
            }
        }
        has_succeeded
    };

    for round in 0..rounds {
        variants.retain_mut(|variant| attempt(variant, scenario.run, round));
        others.retain_mut(|(measure, variant)| !variants.is_empty() && attempt(variant, *measure, round));
    }
    Ok(rows)
}

/// One combination of build, setting, driver and transport.
#[derive(Clone)]
struct Variant {
    args: Options,
    /// The variant's build, `--vary` combination, driver and transport. Each is present only if the command line or the
    /// scenario chooses it. They are added to the settings of the variant's rows.
    settings: Settings,
    /// The name of the server, if it is not the relay.
    peer: Option<&'static str>,
    dead_runs: Vec<DeadRuns>,
}

impl Variant {
    fn new(args: &Options) -> Self {
        Self {
            args: args.clone(),
            settings: Settings::new(),
            peer: None,
            dead_runs: Vec::new(),
        }
    }

    /// The variant's server and settings in one line.
    fn label(&self) -> String {
        let settings = self.settings.values().map(ToString::to_string);
        Vec::from_iter(self.peer.map(str::to_owned).into_iter().chain(settings)).join(" ")
    }

    /// Measures the runs with these indexes, and adds them to `rows`. After a dead stretch of the link's trace, the
    /// remaining ones get a new link and a new relay.
    fn measure_all(
        &mut self,
        measure: Measure,
        mut runs: Range<usize>,
        rows: &mut Vec<Row>,
    ) -> Result<(), Error> {
        while !runs.is_empty()
            && let Some(dead) = self.measure(measure, runs.clone(), rows)?
        {
            runs.start = dead.indexes.end;
            self.dead_runs.push(dead);
        }
        Ok(())
    }

    /// Measures these runs on one link, until a dead stretch ends one. The link's seed depends on the first index, so
    /// all variants of one round get the same seed.
    fn measure(
        &self,
        measure: Measure,
        runs: Range<usize>,
        rows: &mut Vec<Row>,
    ) -> Result<Option<DeadRuns>, Error> {
        interruption::check()?;
        let round = Round {
            index: runs.start,
            count: self.args.runs,
        };
        let args = Options {
            runs: runs.len(),
            round,
            ..self.args.clone()
        };

        let traces = self
            .args
            .network
            .qlog
            .as_deref()
            .map(|dir| (dir, qlog::list(dir)));
        let measured = interruption::unless_stuck(move || {
            link::through(&args, || {
                let mut measured = competitor::beside(&args, || measure(&args));
                let dead = dead_runs::take_out(&args, &mut measured);
                Ok((measured?, dead))
            })
        });

        // The traces of a failed run are renamed too. `rounds` reports an error in renaming as this variant's failure.
        if let Some((dir, earlier)) = traces {
            let name = format!("{} {}", self.args.scenario.name, self.label());
            let name = format!("{} run{}", name.trim(), round.index + 1);
            // Only a spawned relay writes its own traces into the same folder.
            let has_relay_traces = self.args.is_spawned() && self.peer.is_none();
            let renamed = qlog::rename(dir, &earlier, &name, has_relay_traces);
            self.args.shared.failures().extend(renamed.err());
        }

        let (mut measured, dead) = measured?;
        for row in measured
            .iter_mut()
            .filter(|row| row.server.role != Role::Baseline)
        {
            row.settings.extend(self.settings.clone());
        }
        merge(rows, measured);
        Ok(dead)
    }
}

/// Every variant that the options ask for. Transports that the scenario does not support are reported as skipped.
fn variants(args: &Options, scenario: Scenario, report: &mut Report) -> Result<Vec<Variant>, Error> {
    let mut variants = vec![Variant::new(args)];
    // Adds a setting, `axis`, in which the variants differ. Each existing variant is replaced by one copy for each of
    // the setting's values, which `labels` names. `apply` changes a copy's options, given the index of its value.
    let mut multiply = |axis: &str, labels: Vec<String>, apply: &dyn Fn(&mut Options, usize)| {
        for base in std::mem::take(&mut variants) {
            for (at, label) in labels.iter().enumerate() {
                let mut variant = base.clone();
                variant.settings.insert(axis.to_owned(), label.as_str().into());
                apply(&mut variant.args, at);
                variants.push(variant);
            }
        }
    };

    // A scenario that `compares_builds` starts the other binary itself.
    if args.against.is_some() && !scenario.compares_builds {
        let programs = [&args.against, &args.spawn_command];
        multiply("build", vec!["other".into(), "this".into()], &|args, at| {
            args.spawn_command.clone_from(programs[at])
        });
    }
    if !args.vary.is_empty() {
        let combinations = sweep::combinations(args)?;
        let labels = combinations.iter().map(|pairs| pairs.join(" ")).collect();
        multiply("setting", labels, &|args, at| {
            sweep::apply(&combinations[at], args)
        });
    }
    if !args.drivers.is_empty() {
        multiply("driver", args.drivers.clone(), &|args, at| {
            args.env.push(format!("{DRIVER}={}", args.drivers[at]))
        });
    }

    let transports = match &args.transports[..] {
        _ if scenario.ignores_transports => scenario.default_transports,
        [] if args.is_spawned() => scenario.default_transports,
        stated => stated,
    };
    // A scenario that `interleaves` the transports gets all of them in one variant, and switches between them itself.
    if !transports.is_empty() && !scenario.interleaves {
        let (supported, others): (Vec<_>, Vec<_>) = transports
            .iter()
            .copied()
            .partition(|transport| scenario.transports.contains(transport));
        for transport in others {
            report.skip(
                format!("transport {}", transport.name()),
                format!("{} does not run over it", scenario.name),
            );
        }
        let labels = supported
            .iter()
            .map(|transport| transport.name().to_owned())
            .collect();
        multiply("transport", labels, &|args, at| {
            args.transports = vec![supported[at]]
        });
    }

    variants.retain(|variant| (scenario.is_possible)(&variant.args, report));
    Ok(variants)
}

/// The measurements of the scenario's other servers, beside these variants of the relay.
fn peer_variants(args: &Options, scenario: Scenario, variants: &[Variant]) -> Vec<(Measure, Variant)> {
    // Builds, drivers and transports concern only the relay. So does `--vary`, unless it can change the link, the
    // calls, or the settings that the other server shares.
    let varies_calls = args.vary.iter().any(|vary| CallOptions::is_varied_by(vary));
    let mut conditions: Vec<Variant> = Vec::new();
    for variant in variants {
        let mut shared = Variant::new(args);
        if scenario.is_matched || varies_calls || has_link(&variant.args) {
            shared.args.call.clone_from(&variant.args.call);
            shared.args.env.clone_from(&variant.args.env);
            shared.args.network.clone_from(&variant.args.network);
            shared.settings.clone_from(&variant.settings);
            shared.settings.retain(|axis, _| axis == "setting");
        }
        if conditions.iter().all(|known| known.settings != shared.settings) {
            conditions.push(shared);
        }
    }

    let mut peers = Vec::new();
    for (name, measure) in scenario.peers {
        for mut variant in conditions.iter().cloned() {
            variant.peer = Some(name);
            peers.push((*measure, variant));
        }
    }
    peers
}

/// If `error` says that the spawned relay did not start because of its I/O driver, returns the line of its log that
/// names the setting `DROVER_IO`.
fn about_driver(error: &Error) -> Option<&str> {
    let Error::Spawn(said) = error else {
        return None;
    };
    said.lines().rev().find(|line| line.contains(DRIVER))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;
    use crate::figure;
    use crate::report::document::{Multiple, RowDocument};
    use crate::report::tests::run;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// On a machine that slows down with every run, equal drivers are reported as equal and a real cost is not.
    #[test]
    fn drift_is_marked_as_spread_and_a_real_difference_is_not() {
        static COST: AtomicU64 = AtomicU64::new(100);
        let drifting: Measure = |args| {
            let extra = if args.env == ["DROVER_IO=slow"] { 500 } else { 0 };
            let runs = (0..args.runs).map(|_| run(1000, COST.fetch_add(10, Ordering::Relaxed) + extra, 1.0));
            Ok(vec![Row::new("row", String::new(), runs.collect())])
        };
        let scenario = Scenario {
            run: drifting,
            ..Scenario::DEFAULT
        };
        let args = parse("ingest --spawn --drivers first,same,slow --runs 3").expect("arguments");
        let rows = rounds(
            &args,
            scenario,
            &mut Report::new(Targets::Unchecked, Vec::new()),
            &mut Vec::new(),
        )
        .expect("rows");
        let rows: Vec<_> = rows.iter().map(RowDocument::new).collect();
        assert_eq!(rows[0].spread(figure::CPU_MS_PER_1000), Some((100.0, 160.0)));
        let cpu = |at: usize| Multiple::of(&rows[at], &rows[0], String::new()).cells()[1].clone();
        assert_eq!((cpu(1), cpu(2)), ("~1.08".into(), "5.00".into()));
    }
}
