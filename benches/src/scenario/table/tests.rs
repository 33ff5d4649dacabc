//! Compares the declarations with each other, with the flags, and with the code that reads those.

use super::*;
use crate::base::options::heading::{self, WORKLOAD};
use crate::base::options::part::Part;
use crate::base::options::tests::parse;
use crate::cli::help::flags;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[test]
fn every_part_and_every_name_of_a_row_is_declared_once() {
    for part in Part::value_variants() {
        let owners = SCENARIOS.iter().filter(|scenario| scenario.parts.contains(part));
        assert_eq!(owners.count(), 1, "{part:?}");
    }

    let mut names = BTreeSet::new();
    for name in row_kinds().iter().flat_map(|kind| kind.names) {
        assert!(names.insert(name), "{name} has two kinds");
    }
}

#[test]
fn every_flag_has_a_heading_and_a_scenario() {
    let flags = flags();
    for flag in &flags {
        let heading = flag.get_help_heading().unwrap_or_default();
        assert!(
            heading::ALL.contains(&heading),
            "{} needs a help_heading",
            flag.get_id()
        );
        assert!(
            SCENARIOS
                .iter()
                .any(|scenario| scenario.as_selected().takes(flag)),
            "no scenario takes {}",
            flag.get_id()
        );
    }
    for (name, _) in SCENARIOS.iter().flat_map(|scenario| scenario.flags) {
        assert!(
            flags.iter().any(|flag| flag.get_id() == name),
            "{name} is no flag"
        );
    }
}

#[test]
fn every_example_is_accepted_without_a_warning() {
    for scenario in SCENARIOS.iter() {
        let line = format!("{} {}", scenario.name, scenario.example);
        assert!(
            !scenario.about.is_empty() && !scenario.example.is_empty(),
            "{line}"
        );
        let args = parse(&line.replace('\'', "")).expect(&line);
        check(&args).expect(&line);
        assert_eq!(crate::cli::help::warnings(&args), [""; 0], "{line}");
    }
}

#[test]
fn a_scenario_of_several_parts_takes_their_workloads() {
    for scenario in SCENARIOS.iter() {
        let name = scenario.name;
        let args = parse(&format!("{name} --spawn")).expect("arguments");
        for part in scenario.measurements(&args) {
            for flag in workload() {
                let takes = |scenario: &Scenario| scenario.as_selected().meaning(&flag).is_some();
                assert!(
                    takes(scenario) || !takes(&part),
                    "{name} lacks {flag} of {}",
                    part.name
                );
            }
        }
    }
}

/// The files and folders of a scenario's code, without their ending. The first is its own, and it calls the others.
fn sources(scenario: &str) -> Vec<&str> {
    match scenario {
        // These have no code of their own.
        "all" | "peers" => vec![],
        "ingest" | "fanout" | "media" => vec![scenario, "spread"],
        "fanout-paced" => vec!["fanout", "spread"],
        "recon-cold" => vec!["recon"],
        "idle-tls" => vec!["idle"],
        "compact" => vec!["drop"],
        "capacity" => vec!["capacity", "media", "spread"],
        "blob-send" | "blob-collect" | "archive" => vec!["blob"],
        "trueseal" | "database" => vec![scenario, "ingest"],
        "cluster" => vec!["cluster", "ingest", "hosted"],
        "skald" => vec!["skald", "fanout"],
        "skald-idle" => vec!["skald"],
        "baseline" => vec!["../server/baseline"],
        "compare-transports" => vec!["transports", "media"],
        "call-downlink" => vec!["downlink"],
        "call-paths" => vec!["paths"],
        "call-beside-stall" => vec!["stall"],
        _ => vec![scenario],
    }
}

/// The code in a file, in a folder, or in both, without its tests and white space. A scenario's `check` is left out too,
/// since it reads flags in order to refuse them.
fn code(path: &Path) -> String {
    let file = std::fs::read_to_string(path.with_extension("rs")).unwrap_or_default();
    let product = file.split("#[cfg(test)]").next().unwrap_or_default();
    let (before_check, rest) = product.split_once("\nfn check(").unwrap_or((product, ""));
    let (_, after_check) = rest.split_once("\n}\n").unwrap_or_default();
    let mut all: String = [before_check, after_check].concat().split_whitespace().collect();
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        all += &code(&entry.path());
    }
    all
}

/// The flags of the workload, except those that the runner reads for all scenarios.
fn workload() -> Vec<String> {
    let mut flags = flags();
    flags.retain(|flag| flag.get_help_heading() == Some(WORKLOAD));
    flags.retain(|flag| flag.get_id() != "seed" && flag.get_id() != "no_baselines");
    flags.iter().map(|flag| flag.get_id().to_string()).collect()
}

/// The flags of the workload that the code of a source reads.
fn read_by(source: &str) -> BTreeSet<String> {
    let code = code(
        &Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("src/scenario")
            .join(source),
    );
    assert!(!code.is_empty(), "there is no source {source}");

    let code = code
        .replace("args.stored()", "args.envelopes")
        .replace("replay::run_on(", "args.envelopes");
    let is_read = |flag: &String| code.contains(&format!("args.{flag}"));
    let mut read = BTreeSet::from_iter(workload().into_iter().filter(is_read));
    if code.contains(".is_selected(") {
        read.insert("parts".into());
    }
    read
}

#[test]
fn a_declaration_names_the_flags_that_the_code_reads() {
    let mut taken_by_source: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for scenario in SCENARIOS.iter() {
        let sources = sources(scenario.name);
        let Some(own) = sources.first() else { continue };

        let is_taken = |flag: &String| scenario.as_selected().meaning(flag).is_some();
        let taken = BTreeSet::from_iter(workload().into_iter().filter(is_taken));
        let read = BTreeSet::from_iter(sources.iter().flat_map(|source| read_by(source)));
        let unread = Vec::from_iter(taken.difference(&read));
        assert!(unread.is_empty(), "{} does not read {unread:?}", scenario.name);

        taken_by_source.entry(own).or_default().extend(taken);
    }

    for (source, taken) in taken_by_source {
        let read = read_by(source);
        let unlisted = Vec::from_iter(read.difference(&taken));
        assert!(
            unlisted.is_empty(),
            "{source} reads {unlisted:?}, which its declaration must name"
        );
    }
}
