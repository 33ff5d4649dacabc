//! Turns a scenario's declaration into its help, and into the warnings about flags that it ignores.

use crate::base::options::{Attack, Options, heading};
use crate::cli::command::BenchCommand;
use crate::scenario::Scenario;
use crate::scenario::table::GROUPS;
use clap::builder::PossibleValue;
use clap::{Arg, Args as _, Command, ValueEnum};
use std::ffi::OsString;
use std::fmt::Write as _;

/// The longest line of a help.
const WIDTH: usize = 120;
/// The column in which the descriptions of a list begin.
const INDENT: usize = 30;

fn command() -> Command {
    BenchCommand::augment_args(Command::new("drover bench"))
}

/// The flags of a measurement that are not hidden.
pub(crate) fn flags() -> Vec<Arg> {
    let mut command = command().disable_help_flag(true);
    // Only an argument of a built command knows how many values it takes.
    command.build();
    let is_flag = |flag: &&Arg| !flag.is_hide_set() && flag.get_id() != "scenario";
    command.get_arguments().filter(is_flag).cloned().collect()
}

/// A flag as it is written, without its value.
fn name(flag: &Arg) -> String {
    flag.get_long()
        .map_or_else(|| flag.to_string(), |long| format!("--{long}"))
}

/// Returns a warning for each flag on the command line that has no effect on the selected scenario.
pub(crate) fn warnings(args: &Options) -> Vec<String> {
    let scenario = args.scenario.name;

    let mut warnings = Vec::new();
    for flag in flags().iter().filter(|flag| args.stated.contains(flag.get_id())) {
        let name = name(flag);
        let is_for_running_relay = flag.get_help_heading() == Some(heading::RUNNING);
        if !args.scenario.takes(flag) {
            warnings.push(format!(
                "warning: {scenario} ignores {name}; `drover bench {scenario} --help` lists what it takes"
            ));
        } else if is_for_running_relay && args.is_spawned() {
            warnings.push(format!("warning: {scenario} ignores {name} with --spawn"));
        } else if flag.get_id() == "workspaces" && !args.creates_workspaces() {
            warnings.push(format!(
                "warning: {scenario} ignores {name} without --spawn or the operator's token"
            ));
        }
    }
    warnings
}

/// Returns the help text for `drover bench WORDS`, where `words` ask for help. The text is the help of the scenario
/// that they name, or the list of scenarios if they name none. Returns `None` if they name a subcommand, whose help
/// clap prints.
pub fn help(words: &[OsString]) -> Option<String> {
    let others = words.iter().filter(|word| *word != "--help" && *word != "-h");
    let parser = command().no_binary_name(true).ignore_errors(true);
    let matches = parser.try_get_matches_from(others).ok()?;
    if matches.subcommand().is_some() {
        return None;
    }
    Some(matches.get_one("scenario").map_or_else(overview, of_scenario))
}

fn overview() -> String {
    let mut out = String::from(
        "Measure a relay: rates, latencies, server CPU time, memory\n\n\
         Usage: drover bench <SCENARIO> [OPTIONS]\n       drover bench <COMMAND>\n",
    );
    for (heading, scenarios) in GROUPS {
        let _ = writeln!(out, "\n{heading}:");
        for scenario in *scenarios {
            entry(&mut out, scenario.name, scenario.about);
        }
    }

    out += "\nCommands:\n";
    for tool in command().get_subcommands().filter(|tool| !tool.is_hide_set()) {
        let about = tool.get_about().map(ToString::to_string);
        entry(&mut out, tool.get_name(), &about.unwrap_or_default());
    }

    out + "\n`drover bench SCENARIO --help` shows a scenario's options with an example, and `drover help bench` those of all.\n\
           To begin, try `drover bench capacity --spawn`.\n"
}

fn of_scenario(scenario: &Scenario) -> String {
    let Scenario {
        name, about, example, ..
    } = *scenario;
    let usage = scenario.as_selected();
    let mut out = format!(
        "{about}\n\nUsage: drover bench {name} [OPTIONS]\n\nExample:\n  drover bench {name} {example}\n"
    );

    for note in scenario.notes {
        out.push('\n');
        fill(&mut out, String::new(), 0, note);
    }

    let flags = flags();
    for heading in heading::ALL {
        let is_listed = |flag: &&Arg| flag.get_help_heading() == Some(heading) && usage.takes(flag);
        let listed = Vec::from_iter(flags.iter().filter(is_listed));
        if !listed.is_empty() {
            let _ = writeln!(out, "\n{heading}:");
        }
        for flag in listed {
            describe(&mut out, flag, scenario);
        }
    }
    out
}

/// Adds a flag with its meaning in this scenario, its default and its values.
fn describe(out: &mut String, flag: &Arg, scenario: &Scenario) {
    let field = flag.get_id().as_str();
    let mut text = match scenario.as_selected().meaning(field) {
        // The default transports depend on the scenario, so their text is built here unless the scenario has its own.
        None if field == "transports" => {
            let names = Vec::from_iter(scenario.default_transports.iter().map(|it| it.name()));
            // `Options::transport` falls back to plain WebSocket.
            let defaults = if names.is_empty() {
                "ws".to_owned()
            } else {
                names.join(",")
            };
            format!("Transports to compare; a list [default: {defaults}, or that of --url]")
        }
        // The scenario takes the flag as one of a whole group, or lists it without a text. The flag's own help applies.
        None | Some("") => flag.get_help().map(ToString::to_string).unwrap_or_default(),
        Some(meaning) => meaning.to_owned(),
    };
    if let [default] = flag.get_default_values()
        && flag.get_action().takes_values()
        && !text.contains("[default: ")
    {
        let _ = write!(text, " [default: {}]", default.to_string_lossy());
    }
    entry(out, &flag.to_string(), &text);

    let values = match field {
        "transports" => possible(scenario.transports.iter()),
        "attacks" => possible(Attack::ALL.iter()),
        "parts" => possible(scenario.parts.iter()),
        _ if flag.get_action().takes_values() => flag.get_possible_values(),
        _ => Vec::new(),
    };
    for value in values {
        let about = value.get_help().map(ToString::to_string).unwrap_or_default();
        // The help of a value of `--parts` may begin with its scenario's name. That prefix is removed here, since only
        // the list of all scenarios' parts needs it.
        let about = about.trim_start_matches(&format!("{}: ", scenario.name));
        entry(out, &format!("    {}", value.get_name()), about);
    }
}

fn possible<'a, T: ValueEnum + 'a>(values: impl Iterator<Item = &'a T>) -> Vec<PossibleValue> {
    values.filter_map(ValueEnum::to_possible_value).collect()
}

/// Adds a term and its description, which is wrapped within its column.
fn entry(out: &mut String, term: &str, description: &str) {
    let mut line = format!("  {term} ");
    if line.len() >= INDENT {
        let _ = writeln!(out, "{}", line.trim_end());
        line.clear();
    }
    fill(out, format!("{line:INDENT$}"), INDENT, description);
}

/// Adds `line`, continued with the words of `text`. Further lines begin with `indent` spaces.
fn fill(out: &mut String, mut line: String, indent: usize, text: &str) {
    for word in text.split_whitespace() {
        if line.len() + word.len() > WIDTH {
            let _ = writeln!(out, "{}", line.trim_end());
            line = " ".repeat(indent);
        }
        let _ = write!(line, "{word} ");
    }
    let _ = writeln!(out, "{}", line.trim_end());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;

    fn help_for(line: &str) -> Option<String> {
        help(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn a_scenarios_help_has_its_example_and_only_its_flags() {
        for line in [
            "ingest --help",
            "-h ingest",
            "--transports ws ingest --spawn --help",
        ] {
            let help = help_for(line).expect(line);
            assert!(
                help.contains("drover bench ingest --spawn") && help.contains("--window"),
                "{help}"
            );
            assert!(!help.contains("--calls") && !help.contains("--missing"), "{help}");
        }

        let peers = help_for("peers --help").expect("a help");
        assert!(
            peers.contains("fanout-paced") && !peers.contains("failover"),
            "{peers}"
        );

        let overview = help_for("--help").expect("a help");
        assert!(
            overview.contains("capacity") && overview.contains("merge") && !overview.contains("--window")
        );
        assert!(
            overview.contains("<COMMAND>\n\nMedia and QUIC:\n  media "),
            "{overview}"
        );
        assert_eq!(help_for("compare --help"), None);
        assert_eq!(help_for("help compare"), None);
    }

    #[test]
    fn a_scenarios_help_has_only_its_own_rules() {
        let has_rules_of_search = |line| help_for(line).expect(line).contains("bisects");
        assert!(has_rules_of_search("capacity --help"));
        assert!(!has_rules_of_search("ingest --help"));
    }

    #[test]
    fn every_help_fits_a_terminal() {
        for scenario in crate::scenario::table::SCENARIOS.iter() {
            let help = of_scenario(scenario);
            assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
        }
    }

    #[test]
    fn each_stated_flag_without_effect_gets_a_warning() {
        for (line, ignored) in [
            (
                "replay --spawn --workspaces 4 --missing 10",
                &["--workspaces", "--missing"][..],
            ),
            ("media --spawn --window 64 --workspaces 4", &["--window"]),
            ("media --url ws://h --keys k --workspaces 4", &["--workspaces"]),
            ("replay --spawn --keys k", &["--keys"]),
            ("open pings --spawn", &["[ATTACKS]..."]),
            ("baseline --spawn", &["--spawn"]),
            ("capacity --spawn --workspaces 2", &[]),
        ] {
            let warnings = warnings(&parse(line).expect(line));
            assert_eq!(warnings.len(), ignored.len(), "{line}: {warnings:?}");
            for flag in ignored {
                assert!(
                    warnings.iter().any(|it| it.contains(&format!("ignores {flag}"))),
                    "{warnings:?}"
                );
            }
        }
    }

    #[test]
    fn a_scenario_does_not_see_the_workload_that_it_ignores() {
        let workload = "--seconds 9 --connections 9 --groups 9 --size 9 --window 9 --rate 9 --envelopes 9 \
                        --workspaces 9 --missing 9 --until-p99 9";
        for (scenario, taken) in [("archive", "--envelopes 9"), ("blob", "--size 9")] {
            let with =
                |flags: &str| parse(&format!("{scenario} --spawn --runs 9 {flags}")).expect("arguments");
            let seen = with(workload).without_ignored();
            let expected = Options {
                stated: seen.stated.clone(),
                ..with(taken)
            };
            assert_eq!(format!("{seen:?}"), format!("{expected:?}"));
        }
    }
}
