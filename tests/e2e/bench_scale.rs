//! `drover bench` with more clients than it may open files.

use crate::bench::{Files, figure, read, rows};
use drover_test_support::relay::program;
use std::process::{Command, Output};

/// The lowest limit on open files at which a relay starts.
const OPEN_FILES: usize = 128;

fn bench_with_few_files(line: &str) -> Output {
    Command::new("sh")
        .arg("-c")
        .arg(format!(r#"ulimit -n {OPEN_FILES} && exec "$0" bench "$@""#))
        .arg(program())
        .args(line.split_whitespace())
        .args(["--spawn", "--runs", "1", "--env", "DROVER_SHARDS=2"])
        // A debug build on a busy machine is slow to log in many devices together.
        .args(["--env", "WEALD_RELAY_HANDSHAKE_TIMEOUT_MS=600000"])
        .output()
        .unwrap()
}

#[test]
fn quic_clients_share_sockets_through_every_phase_of_scale() {
    let files = Files::new();
    let json = files.shown("a.json");
    let done = bench_with_few_files(&format!(
        "hosted --parts scale --workspaces 14 --rate 20 --seconds 0.1 --json {json}"
    ));
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));

    let report = read(&files.path("a.json"));
    let large = |name| rows(&report, name)[1];
    assert_eq!(figure(large("scale-login"), "ops"), 140.0);
    assert!(figure(large("scale-idle"), "kib_per_device").is_finite());
    assert!(figure(large("scale-traffic"), "cpu_ratio") > 0.0);
    assert_eq!(figure(large("scale-reconnect"), "ops"), 14.0);
    for phase in ["scale-login", "scale-listings", "scale-reconnect"] {
        assert!(figure(large(phase), "longest_turn_ms") >= 1.0, "{phase}");
    }
}

#[test]
fn a_measurement_that_cannot_fit_is_refused_before_it_starts() {
    for (line, advice) in [
        ("hosted --workspaces 1000", "--transports quic-streams"),
        (
            "ingest --connections 500 --transports quic-streams",
            "ulimit -n 532",
        ),
        ("hosted --parts scale --workspaces 100000000", "GiB are available"),
    ] {
        let done = bench_with_few_files(line);
        let said = String::from_utf8_lossy(&done.stderr);
        assert_eq!(done.status.code(), Some(69), "{line}: {said}");
        assert!(said.contains(advice), "{line}: {said}");
        assert!(
            !said.contains("workspaces;") && !said.contains("making"),
            "{said}"
        );
    }
}
