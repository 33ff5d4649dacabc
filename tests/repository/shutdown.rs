//! The files in `deploy/` and the manual's commands let a stopping relay finish before its supervisor kills it.

use crate::ROOT;
use std::path::Path;
use std::time::Duration;

/// The timeouts that a cluster's node runs through, one after the other, when nothing answers it. Only the drain of its
/// connections is missing, which is a setting.
const STEPS: [(&str, &str); 10] = [
    ("src/server/systemd.rs", "HANDSHAKES"),
    ("src/server/serve.rs", "LAST_SAVE"),
    ("backends/src/scylla/membership.rs", "DRAIN_TIMEOUT"),
    ("transport/src/front_end/link/network.rs", "FLUSH_TIMEOUT"),
    ("backends/src/scylla/membership.rs", "SETTLE_TIMEOUT"),
    ("backends/src/scylla/membership.rs", "WITHDRAW_TIMEOUT"),
    ("backends/src/scylla/membership/witness.rs", "CLOSE_TIMEOUT"),
    // The last wakes, the upkeep, and the private listener.
    ("src/server/serve.rs", "FINAL_STEP_TIMEOUT"),
    ("src/server/serve.rs", "FINAL_STEP_TIMEOUT"),
    ("src/server/serve.rs", "FINAL_STEP_TIMEOUT"),
];

/// The number that follows `prefix` in a file, if the file has that prefix.
fn number_after(file: &str, prefix: &str) -> Option<u64> {
    let text = std::fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    let (_, rest) = text.split_once(prefix)?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn constant(file: &str, name: &str) -> Duration {
    let in_unit = |unit| number_after(file, &format!("const {name}: Duration = Duration::from_{unit}("));
    let seconds = in_unit("secs").map(Duration::from_secs);
    seconds
        .or(in_unit("millis").map(Duration::from_millis))
        .unwrap_or_else(|| panic!("{file} has no {name}"))
}

#[test]
fn every_supervisor_allows_a_node_s_longest_shutdown() {
    let drain_setting = "`TRUESEAL_RELAY_SHUTDOWN_DRAIN` | duration | `";
    let drain = Duration::from_secs(number_after("docs/reference/configuration.md", drain_setting).unwrap());
    let other_steps: Duration = STEPS.iter().map(|(file, name)| constant(file, name)).sum();
    let longest = drain + other_steps;

    for (file, prefix) in [
        ("deploy/drover.service", "TimeoutStopSec="),
        ("deploy/compose.cluster.yaml", "stop_grace_period: "),
        ("deploy/compose.scylla.yaml", "stop_grace_period: "),
        ("deploy/Containerfile", "--stop-timeout "),
        ("docs/operating/install.md", "--stop-timeout "),
        (
            "deploy/helm/drover/templates/statefulset.yaml",
            "add .Values.drainDelaySeconds ",
        ),
    ] {
        let seconds = number_after(file, prefix).unwrap_or_else(|| panic!("{file} has no {prefix}"));
        let allowed = Duration::from_secs(seconds);
        assert!(allowed > longest, "{file} allows {allowed:?} of {longest:?}");
    }
}
