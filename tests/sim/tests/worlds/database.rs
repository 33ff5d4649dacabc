//! The simulation of the database's own faults is deterministic, and detects every saboteur.

use drover_sim::Seed;
use drover_sim::database::faults::{SABOTEURS, run};
use drover_sim::trace::Text;
use drover_test_features::runs::usual_or_long;

/// Seeds with its fault within which a saboteur is found.
const SEEDS_MAX: usize = 6;

#[test]
fn saboteurs_are_found() {
    let rules = [
        (0, "no number is given twice"),
        (0, "no number is given twice"),
        (1, "no number is given twice"),
        (1, "no number is given twice"),
        (2, "every realm is served again"),
        (3, "every realm is served again"),
    ];
    assert_eq!(SABOTEURS.len(), rules.len());
    for (saboteur, (fault, rule)) in SABOTEURS.iter().zip(rules).take(usual_or_long(1, rules.len())) {
        let mut seeds = (fault..).step_by(4).take(SEEDS_MAX).map(Seed::new);
        let breaks = |seed: &Seed| {
            run(seed, Some(saboteur), Text::Dropped)
                .violation
                .is_some_and(|it| it.rule == rule)
        };
        let seed = seeds
            .find(breaks)
            .unwrap_or_else(|| panic!("{saboteur} was not found"));
        assert_eq!(run(&seed, None, Text::Dropped).violation, None, "{seed}");
    }
}

#[test]
fn same_seed_same_trace() {
    // Seed 2 has a silent replica, which takes longer than the restore of seed 0.
    let seed = Seed::new(usual_or_long(0, 2));
    let [first, second] = [Text::Dropped, Text::Kept].map(|text| run(&seed, None, text));
    assert_eq!((first.hash, first.coverage), (second.hash, second.coverage));
}
