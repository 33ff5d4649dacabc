//! `drover bench` at a large scale: with more clients than it may open files, and with more shards than cores.

use crate::bench::{Files, bench, figure, read, rows};
use drover_test_support::environment::isolated;
use drover_test_support::relay::program;
use std::process::Output;

/// The lowest limit on open files at which a relay starts.
const OPEN_FILES: usize = 128;

fn bench_with_few_files(line: &str) -> Output {
    isolated("sh")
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

#[test]
fn each_load_of_shards_reports_its_threads_and_sends_have_a_ceiling() {
    let files = Files::new();
    let json = files.shown("a.json");
    let load = "--seconds 0.2 --connections 2 --window 4 --calls 1 --frames 10 --envelopes 20";
    bench(&format!("shards --spawn --shards 3 {load} --json {json}"), 0);

    let report = read(&files.path("a.json"));
    for name in ["shards-send", "shards-replay", "shards-call", "shards-login"] {
        let row = rows(&report, name)[0];
        assert_eq!(figure(row, "threads_shard_count"), 3.0, "{name}");
        assert!(figure(row, "threads_shard_percent") > 0.0, "{name}");
    }
    let sends = rows(&report, "shards-send")[0];
    assert!(figure(sends, "ceiling_shards") <= figure(sends, "threads_log_ceiling_shards"));
    let answer = report["answer"].as_str().unwrap();
    let rate = format!("{:.0} a second (busiest pool: ", figure(sends, "rate_per_s"));
    assert!(
        answer.starts_with("Measured with 3 shards") && answer.contains(&rate),
        "{answer}"
    );
    assert!(
        !answer.contains("ceiling") && answer.contains("cannot see locks"),
        "{answer}"
    );
}
