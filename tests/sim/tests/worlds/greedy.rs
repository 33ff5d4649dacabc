//! The greedy tenant reaches every limit without breaking a rule, and each of its rules detects its saboteur.

use drover_sim::greedy::{BOUNDED, COUNTED, SIMULATION as GREEDY};
use drover_test_features::runs::usual_or_long;

#[test]
fn a_greedy_tenant_stays_within_its_bounds_and_is_counted() {
    let totals = GREEDY.run_all(usual_or_long(5..8, 0..8), None);
    assert_eq!(totals.failed, None);
    for what in [
        "DROPs",
        "looks at a log beyond its limit",
        "looks at control records beyond their limit",
        "multipart uploads",
        "refusals at the log or control limit",
        "refusals at the media limit",
        "usages compared",
    ] {
        assert!(totals.coverage.of(what) > 0, "no {what}: {}", totals.coverage);
    }
}

#[test]
fn each_rule_of_the_greedy_tenant_finds_its_saboteur() {
    for (saboteur, rule) in [("lax-limits", BOUNDED), ("unseen-record", COUNTED)] {
        let failed = GREEDY.run_all(0..20, Some(saboteur)).failed;
        assert_eq!(failed.map(|(_, violation)| violation.rule), Some(rule));
    }
}
