//! The simulator is deterministic, reaches its target situations, detects every saboteur and passes its regression
//! seeds.

use drover_sim::plan::{Fault, Plan, Seed};
use drover_sim::report;
use drover_sim::trace::Text;
use drover_sim::weald::SIMULATION as WEALD;
use drover_test_features::runs::{run_length, usual_or_long};
use std::collections::BTreeSet;

/// Seeds within which a saboteur is found.
const SEEDS_MAX: u64 = 200;

#[test]
fn same_seed_same_trace() {
    let mut hashes = BTreeSet::new();
    // The worlds of seeds 3 to 5 are among the smallest.
    for number in usual_or_long(3..6, 0..12) {
        let seed = Seed::new(number);
        let (first, second) = (
            WEALD.run(&seed, None, Text::Dropped),
            WEALD.run(&seed, None, Text::Kept),
        );
        assert_eq!(first.violation, None);
        assert_eq!(
            (first.hash, &first.coverage),
            (second.hash, &second.coverage),
            "{seed}"
        );
        assert!(hashes.insert(first.hash), "{seed} has the trace of another seed");
    }
}

#[test]
fn one_saboteur_is_found() {
    assert_found("forgotten-record");
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn every_saboteur_of_weald_is_found() {
    for name in WEALD.saboteurs {
        assert_found(name);
    }
}

fn assert_found(name: &str) {
    let totals = WEALD.run_all(0..SEEDS_MAX, Some(name));
    let (seed, violation) = totals
        .failed
        .unwrap_or_else(|| panic!("{name} was not found in {SEEDS_MAX} seeds"));
    println!(
        "saboteur: {name}: found after {} seeds, by {seed}: {}",
        totals.seeds, violation.rule
    );
}

/// A smaller world breaks the same rule, and says so on its seed line.
#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_failure_shrinks() {
    let saboteur = Some("forgotten-record");
    let totals = WEALD.run_all(0..SEEDS_MAX, saboteur);
    let (number, violation) = totals.failed.unwrap();
    let seed = Seed::new(number);
    let smallest = report::shrink(&seed, violation.rule, &|seed, text| {
        WEALD.run(seed, saboteur, text)
    });
    let again = WEALD.run(&smallest, saboteur, Text::Kept);
    assert_eq!(again.violation.unwrap().rule, violation.rule, "{smallest}");
    let (before, after) = (Plan::draw(&seed), Plan::draw(&smallest));
    let faults = |plan: &Plan| Fault::ALL.iter().filter(|f| plan.probability(**f) > 0.0).count();
    assert!(
        after.members <= before.members && after.actions <= before.actions,
        "{smallest}"
    );
    assert!(faults(&after) < faults(&before), "{smallest}");
    assert!(smallest.to_string().contains("--without"));
    assert!(!again.lines.is_empty(), "it can be read");
}

/// A hundred seeds keep every rule of the model, and reach every situation that the simulator exists for.
#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn runs_reach_the_situations_they_are_meant_to_cover() {
    let totals = WEALD.run_all(0..100, None);
    assert_eq!(totals.failed, None);
    for what in [
        "CALL joins",
        "CALL leaves",
        "CALLs heard",
        "CALLs refused for capacity",
        "MEDIA heard",
        "MEDIA over budget",
        "MEDIA shed",
        "RECON lists",
        "acknowledgements",
        "idle calls removed",
        "calls left without a bye",
        "calls open in the end",
        "closed for silence",
        "closed with their workspace",
        "downgrades",
        "duplicates",
        "evicted",
        "failed commits",
        "failovers",
        "id files discarded",
        "id files erased whole",
        "id files not written",
        "id files opened",
        "id files searched",
        "id files trimmed",
        "id files trimmed after a change",
        "id files unreadable",
        "key packages handed out",
        "moves between shards",
        "notices",
        "replays cut short",
        "roll calls",
        "sessions in the map form",
        "sleeps",
        "wakes",
    ]
    .into_iter()
    .chain(Fault::ALL.map(Fault::name))
    {
        assert!(totals.coverage.of(what) > 0, "no {what}: {}", totals.coverage);
    }
}

/// The eraser trims id files while DROPs run, and the relay still recognises duplicates exactly as the model does.
#[test]
fn id_files_are_trimmed() {
    let seeds = (0..).map(Seed::new).filter(|seed| Plan::draw(seed).has_id_files);
    let mut trimmed = 0;
    for (tried, seed) in seeds.take(60).enumerate() {
        if trimmed > 0 && tried >= usual_or_long(1, 60) {
            break;
        }
        let summary = WEALD.run(&seed, None, Text::Dropped);
        assert_eq!(summary.violation, None, "{seed}");
        trimmed += summary.coverage.of("id files trimmed");
    }
    assert!(trimmed > 0);
}

/// Seeds that once failed, with the rule that the model had wrong.
const STORIES: &[(u64, &str)] = &[
    (
        946,
        "a registration that ran out stays gone when the clock is put back",
    ),
    (1204, "a closing connection that does not read counts as offline"),
    (
        5834,
        "a commit for a dropped workspace wakes once the workspace is reloaded",
    ),
    (
        12095,
        "a bye is accepted although the last participant may already have left",
    ),
    (24940, "two registrations in flight may commit in either order"),
    (
        28879,
        "a head queried before a publication may be sent after it, behind earlier answers",
    ),
    (
        32197,
        "reopening a call may hit the limit if its participants left unobserved",
    ),
    (
        56713,
        "a workspace is also reloaded after an unknown outcome of a related write",
    ),
    (
        76981,
        "a DROP deletes below its checkpoint's current number, also if that was stored again",
    ),
];

#[test]
fn seeds_that_once_failed() {
    for (number, story) in &STORIES[..run_length(STORIES.len())] {
        assert_eq!(
            WEALD.run(&Seed::new(*number), None, Text::Dropped).violation,
            None,
            "{story}"
        );
    }
}
