//! `drover bench cluster` at its smallest size.

use crate::nodes::MACHINE;
use drover_test_support::relay::program;
use serde_json::Value;
use std::process::Command;

#[test]
#[ignore = "takes one to two minutes"]
fn the_bench_reports_every_comparison_and_leaves_nothing_behind() {
    let database = std::env::var("DROVER_TEST_CQL").expect("DROVER_TEST_CQL is set");
    let _machine = MACHINE.blocking_lock();
    let folder = tempfile::tempdir().unwrap();
    let size =
        "--seconds 0.3 --runs 1 --lease 4 --workspaces 3 --connections 3 --window 2 --calls 1 --frames 10";
    let done = Command::new(program())
        .args(["bench", "cluster", "--spawn", "--against", program()])
        .args(size.split(' '))
        .args(["--dir", ".", "--json", "report.json", "--env"])
        .arg(format!("WEALD_RELAY_DATABASE_URL=scylla://{database}/{{name}}"))
        .current_dir(&folder)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && !said.contains("cannot drop"), "{said}");
    assert_eq!(
        folder.path().read_dir().unwrap().count(),
        1,
        "only the report is left"
    );

    let report = std::fs::read_to_string(folder.path().join("report.json")).unwrap();
    let report: Value = report.parse().unwrap();
    let figure = |name: &str, figure: &str| {
        let mut rows = report["rows"].as_array().unwrap().iter();
        let value = rows
            .rfind(|row| row["name"] == name)
            .and_then(|row| row["median"][figure].as_f64());
        value.unwrap_or_else(|| panic!("no {figure} of {name}: {report:#}"))
    };
    for (row, name) in [
        ("cluster-idle", "rate_ratio"),
        ("cluster-unbatched", "rate_per_s"),
        ("unbatched-send", "cpu_ratio"),
        ("unbatched-send", "writes_per_send"),
        ("mix-round-robin", "forwarded_percent"),
        ("mix-routed", "cpu_ratio"),
        ("cluster-busy", "creating_s"),
        ("cluster-rolling", "max_leases"),
        ("cluster-send", "rate_ratio"),
        ("send-forwarded", "cpu_ratio"),
        ("media-forwarded", "cpu_ratio"),
        ("media-forwarded", "link_share"),
    ] {
        assert!(figure(row, name) > 0.0, "{name} of {row}");
    }
    // Had the killed node not been the owner, nobody would have waited for its lease.
    for row in ["cluster-failover", "cluster-busy"] {
        assert!(figure(row, "p50_ms") > 1000.0, "{row}");
    }
}
