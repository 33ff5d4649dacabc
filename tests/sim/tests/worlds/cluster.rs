//! The simulation of a cluster is deterministic, and detects every saboteur.

use drover_sim::Seed;
use drover_sim::cluster::run;
use drover_sim::plan::{Fault, Plan};
use drover_sim::trace::Text;

/// Seeds with its fault within which a saboteur is found.
const SEEDS_MAX: usize = 12;

/// The first seeds in which this fault strikes, without the other faults.
fn seeds_with(fault: Fault) -> impl Iterator<Item = Seed> {
    let seeds = (0..).map(move |number| Seed {
        without: Fault::ALL.into_iter().filter(|other| *other != fault).collect(),
        ..Seed::new(number)
    });
    seeds
        .filter(move |seed| Plan::draw(seed).probability(fault) > 0.0)
        .take(SEEDS_MAX)
}

/// A seed breaks a rule with the saboteur, and none without.
fn assert_found(saboteur: &str, fault: Fault) {
    let found =
        seeds_with(fault).find_map(|seed| Some((run(&seed, Some(saboteur), Text::Dropped).violation?, seed)));
    let (violation, seed) = found.unwrap_or_else(|| panic!("{saboteur} was not found in {SEEDS_MAX} seeds"));
    println!(
        "saboteur: {saboteur}: found by seed {}: {}: {}",
        seed.seed, violation.rule, violation.what
    );
    assert_ne!(violation.rule, "nothing panics");
    assert_eq!(run(&seed, None, Text::Dropped).violation, None, "{seed}");
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_write_that_is_not_confirmed_is_found() {
    assert_found("no-confirm", Fault::Clock);
}

#[test]
fn an_owner_that_does_not_stamp_is_found() {
    assert_found("no-stamp", Fault::Crash);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_listing_that_seals_is_found() {
    assert_found("listing-seals", Fault::Cut);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_taker_that_does_not_fence_is_found() {
    assert_found("no-fence", Fault::Clock);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_beat_while_a_shard_hangs_is_found() {
    assert_found("beat-while-hung", Fault::Deaf);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_node_that_claims_links_it_lacks_is_found() {
    assert_found("claimed-links", Fault::Cut);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn trouble_that_spreads_from_one_partition_is_found() {
    assert_found("trouble-spreads", Fault::SlowWrite);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_laxer_member_and_a_read_only_owner_are_found() {
    assert_found("hidden-rules", Fault::Order);
    assert_found("hidden-read-only", Fault::Order);
}

#[test]
#[ignore = "slow: few seeds have a node join a busy cluster, which takes two simulated minutes"]
fn a_call_that_is_moved_and_busy_slots_that_stay_are_found() {
    assert_found("hidden-calls", Fault::Order);
    assert_found("endless-calls", Fault::Order);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_cluster_repeats_its_trace_for_a_seed() {
    let hashes = [1, 11].map(|number| {
        let seed = Seed::new(number);
        let (first, second) = (run(&seed, None, Text::Dropped), run(&seed, None, Text::Kept));
        assert_eq!(first.violation, None, "{seed}");
        assert_eq!(
            (first.hash, first.coverage),
            (second.hash, second.coverage),
            "{seed}"
        );
        first.hash
    });
    assert_ne!(hashes[0], hashes[1]);
}
