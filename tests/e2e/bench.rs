//! `drover bench media` as a user runs it: against relays it starts, against one that runs already, over ws and wss, in
//! one process and in two, with the files it writes.

mod scenarios;

use drover_test_support::environment::isolated;
use drover_test_support::relay::Process;
use drover_test_support::relay::{Relay, program};
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::until;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

/// Few frames: tests share the machine, and the relay is a debug build.
const LOAD: &str = "--seconds 0.3 --calls 2 --participants 3 --frames 10";

pub(crate) fn command(line: &str) -> Command {
    let mut command = isolated(program());
    command.arg("bench").args(line.split_whitespace());
    command
}

/// Runs `drover bench` with these arguments, and fails the test unless it exits with `code`.
pub(crate) fn bench(line: &str, code: i32) -> Output {
    let done = command(line).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(code), "{line}: {said}");
    done
}

pub(crate) fn read(path: &Path) -> Value {
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

/// Rows of this name.
pub(crate) fn rows<'a>(document: &'a Value, name: &str) -> Vec<&'a Value> {
    let rows = document["rows"].as_array().unwrap();
    rows.iter().filter(|row| row["name"] == name).collect()
}

pub(crate) fn figure(row: &Value, name: &str) -> f64 {
    row["median"][name]
        .as_f64()
        .unwrap_or_else(|| panic!("{name} of {row:#}"))
}

pub(crate) struct Files {
    dir: TempDir,
}

impl Files {
    pub(crate) fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn shown(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

#[test]
fn spawned_relays_over_ws_and_wss_their_files_and_their_comparison() {
    let files = Files::new();
    let (json, html) = (files.shown("a.json"), files.shown("a.html"));
    let done = bench(
        &format!("media --spawn {LOAD} --runs 2 --json {json} --html {html} --markdown"),
        0,
    );
    let document = read(&files.path("a.json"));
    assert_eq!(document["schema"], "drover-bench/1");
    let media = rows(&document, "media");
    let transports: Vec<&Value> = media.iter().map(|row| &row["settings"]["transport"]).collect();
    assert_eq!(transports, ["ws", "wss"]);
    for row in &media {
        assert_eq!(row["runs"].as_array().unwrap().len(), 2);
        assert!(figure(row, "ops") > 0.0 && figure(row, "cpu_ms_per_1000") > 0.0);
        assert!(figure(row, "p50_ms") <= figure(row, "p99_ms") && figure(row, "p99_ms") > 0.0);
        for counted in ["lost", "shed", "held", "copied_bytes", "forwarded_bytes"] {
            assert!(figure(row, counted) >= 0.0);
        }
    }
    assert_eq!(rows(&document, "raw-forward").len(), 1);
    assert_eq!(
        document["multiples"].as_array().unwrap().len(),
        4,
        "two rows, two baselines"
    );
    let page = std::fs::read_to_string(&html).unwrap();
    assert!(page.starts_with("<!DOCTYPE html>") && page.contains("<svg"));
    let printed = String::from_utf8_lossy(&done.stdout);
    assert!(printed.contains("| wss | 2 | 3 | 10 | 160 |"), "{printed}");

    let again = files.shown("again.html");
    let rendered = bench(&format!("render {json} --html {again} --markdown"), 0);
    assert_eq!(String::from_utf8_lossy(&rendered.stdout), printed);
    assert_eq!(std::fs::read_to_string(again).unwrap(), page);
    bench(&format!("render {json} --html {json}"), 64);
    bench(&format!("render {html}"), 64);

    bench(&format!("compare {json} {json} --tolerance 0"), 0);
    let mut worse = document.clone();
    let row = worse["rows"].as_array_mut().unwrap();
    // A constant is added, because a factor would widen the spread too, and two noisy runs could then hide the
    // regression.
    for run in row[0]["runs"].as_array_mut().unwrap() {
        run["cpu_ms_per_1000"] = (run["cpu_ms_per_1000"].as_f64().unwrap() + 1e6).into();
    }
    row[0]["median"]["cpu_ms_per_1000"] = (figure(&row[0], "cpu_ms_per_1000") + 1e6).into();
    std::fs::write(files.path("b.json"), worse.to_string()).unwrap();
    let b = files.shown("b.json");
    let compared = bench(&format!("compare {json} {b}"), 1);
    assert_eq!(
        String::from_utf8_lossy(&compared.stdout).matches("WORSE").count(),
        1
    );
    bench(&format!("compare {b} {json}"), 0);

    let mut failed = document.clone();
    failed["rows"].as_array_mut().unwrap().remove(1);
    failed["failures"] = ["media wss: connect: timed out"].as_slice().into();
    std::fs::write(&b, failed.to_string()).unwrap();
    bench(&format!("compare {json} {b}"), 1);
    bench(&format!("compare {json} {html}"), 64);
}

#[test]
fn a_relay_that_runs_already_is_measured_by_its_url_in_one_process_and_in_two() {
    // Other tests of the default run measure a running relay without TLS.
    for tls in ["off", "dev"].into_iter().skip(usual_or_long(1, 0)) {
        let relay = Relay::start(&[
            ("WEALD_RELAY_TLS", tls),
            ("WEALD_RELAY_MAX_CONCURRENT_CALLS", "4"),
        ]);
        let files = Files::new();
        let (url, keys, json) = (relay.url(), files.shown("keys"), files.shown("a.json"));
        let (link, code, pid) = (&relay.link, &relay.code, relay.child.id());
        let private = relay.private_address();
        bench(
            &format!(
                "media --url {url} --invite {link} --code {code} --save-keys {keys} --pid {pid} --metrics {private} \
                 {LOAD} --runs 1 --latency round-trip --no-baselines --json {json}"
            ),
            0,
        );
        let document = read(&files.path("a.json"));
        let row = rows(&document, "media")[0];
        assert_eq!(
            row["settings"]["transport"],
            if tls == "off" { "ws" } else { "wss" }
        );
        assert_eq!(row["settings"]["latency"], "round-trip");
        assert_eq!(
            figure(row, "half_round_trip_p99_ms") * 2.0,
            figure(row, "round_trip_p99_ms")
        );
        assert!(
            row["median"].get("p99_ms").is_none(),
            "half a round trip is not a latency"
        );
        assert!(figure(row, "cpu_ms_per_1000") > 0.0 && figure(row, "shed") >= 0.0);
        let written = document["command"].as_str().unwrap();
        assert!(
            !written.contains(code.as_str()) && !written.contains(link.as_str()),
            "{written}"
        );

        let other = "--seconds 0.1 --runs 1 --no-baselines --connections 2 --rate 20";
        bench(
            &format!("fanout --url {url} --keys {keys} --metrics {private} {other}"),
            0,
        );

        // Somebody else's participant in every call answers.
        let far_json = files.shown("far.json");
        let far = command(&format!(
            "media --url {url} --keys {keys} {LOAD} --side far --json {far_json}"
        ))
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
        let mut far = Process(far);
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(far.0.stderr.take().unwrap()));
        let ready = lines.next().unwrap().unwrap();
        assert!(ready.starts_with("answering in 2 calls"), "{ready}");
        bench(
            &format!(
                "media --url {url} --keys {keys} {LOAD} --runs 2 --latency round-trip --side near --json {json}"
            ),
            0,
        );
        assert!(far.0.wait().unwrap().success(), "{:?}", lines.next());
        let (near, far) = (read(&files.path("a.json")), read(&files.path("far.json")));
        let (near, far) = (rows(&near, "media")[0], rows(&far, "media-far")[0]);
        assert!(figure(near, "round_trip_p50_ms") > 0.0);
        assert!(near["median"].get("cpu_ms_per_1000").is_none());
        assert!(figure(near, "ops") > 0.0 && figure(far, "ops") > 0.0);
        // Each row's settings name the side that it was measured on.
        assert_eq!(
            (&near["settings"]["side"], &far["settings"]["side"]),
            (&"near".into(), &"far".into())
        );
    }
}

#[test]
fn a_wrong_authority_is_named_as_the_cause_over_tls_and_quic() {
    let [relay, other] = [(); 2].map(|()| Relay::start(&[("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC", "on")]));
    let (address, ca) = (relay.address(), other.data.path().join("dev-cert.pem"));
    let invite = format!("--invite {} --code {}", relay.link, relay.code);
    for url in [format!("wss://{address}/relay"), format!("quic://{address}")] {
        let said = command(&format!("media --url {url} --ca {} {invite}", ca.display()))
            .output()
            .unwrap()
            .stderr;
        let said = String::from_utf8_lossy(&said);
        assert!(said.contains("--ca must name"), "{url}: {said}");
    }
}

#[test]
fn a_search_ends_at_what_holds_or_says_that_nothing_does() {
    let relay = Relay::start(&[("WEALD_RELAY_MAX_CONCURRENT_CALLS", "4")]);
    let files = Files::new();
    let (url, keys, json) = (relay.url(), files.shown("keys"), files.shown("a.json"));
    let (link, code) = (&relay.link, &relay.code);
    let found = bench(
        &format!(
            "media --url {url} --invite {link} --code {code} --save-keys {keys} --seconds 0.3 --calls 2 \
             --participants 2 --frames 10 --runs 1 --until-p99 60000 --json {json}"
        ),
        0,
    );
    let said = String::from_utf8_lossy(&found.stderr);
    assert!(said.contains("     2 calls:") && said.contains("held"), "{said}");
    let document = read(&files.path("a.json"));
    let row = rows(&document, "media-saturated")[0];
    assert!(
        (1.0..=4.0).contains(&figure(row, "calls")),
        "the relay carries four: {row:#}"
    );
    let steps = row["saturation"]["steps"].as_array().unwrap();
    assert!(steps.iter().any(|step| step["failed_by"].is_null()), "{steps:#?}");
    assert!(
        steps.iter().any(|step| step["failed_by"].is_string()),
        "{steps:#?}"
    );

    let none = bench(
        &format!("media --url {url} --keys {keys} --seconds 0.3 --calls 2 --until-p99 0.000001"),
        69,
    );
    let said = String::from_utf8_lossy(&none.stderr);
    assert!(
        said.contains("at every load; at 1 call(s) it was stopped by "),
        "{said}"
    );
}

#[test]
fn a_driver_that_the_relay_has_not_is_skipped_aloud() {
    let files = Files::new();
    let json = files.shown("a.json");
    let none = bench(
        &format!("media --spawn {LOAD} --drivers nonsense --json {json}"),
        64,
    );
    let said = String::from_utf8_lossy(&none.stderr);
    assert!(said.contains("skipped: driver nonsense"), "{said}");
    assert!(said.contains("nothing was measured"), "{said}");
    let document = read(&files.path("a.json"));
    let why = document["skipped"][0]["why"].as_str().unwrap();
    assert!(why.contains("DROVER_IO"), "{why}");
}

#[test]
fn arguments_that_cannot_be_used_are_told_at_once() {
    for wrong in [
        "media --spawn --participants 1",
        "media --spawn --frames 0",
        "media --url ws://127.0.0.1:1 --keys /nowhere --side near",
        "ingest --spawn --calls 3",
        "compare /nowhere.json",
        "media --spawn --transports quic",
        "media",
    ] {
        bench(wrong, 64);
    }
    bench("compare /nowhere.json /nowhere.json", 69);
}

/// Runs a short measurement and returns its JSON report.
pub(crate) fn measured(line: &str) -> Value {
    let files = Files::new();
    bench(
        &format!("{line} --seconds 0.5 --runs 1 --json {}", files.shown("a.json")),
        0,
    );
    read(&files.path("a.json"))
}

#[test]
fn hosted_reports_each_shard_and_compares_numbers_of_workspaces() {
    let rate = usual_or_long(10, 50);
    let report = measured(&format!(
        "hosted --spawn --workspaces 1,2 --rate {rate} --env DROVER_SHARDS=3"
    ));
    let row = rows(&report, "hosted")[1];
    assert_eq!(row["settings"]["transport"], "wss");
    assert!(figure(row, "catch_up_p99_ms") > 0.0 && figure(row, "memory_mib") > 0.0);
    assert!(
        (0..3)
            .map(|shard| figure(row, &format!("shard_{shard}_cores")))
            .sum::<f64>()
            > 0.0
    );
    assert_eq!(report["variants"][0]["row"], "hosted wss 2 workspaces");
}

#[test]
fn hosted_measures_what_operating_it_costs() {
    let parts = usual_or_long("console,delete", "console,pages,flood,delete");
    let load = usual_or_long(
        "--workspaces 1 --rate 10 --envelopes 100",
        "--workspaces 2 --rate 50 --envelopes 500",
    );
    let report = measured(&format!("hosted --spawn {load} --parts {parts} --transports ws"));
    for (part, row, name) in [
        ("console", "hosted-console", "cpu_ratio"),
        ("pages", "hosted-workspaces-page", "p50_ratio"),
        ("pages", "hosted-connections-page", "p50_ratio"),
        ("flood", "hosted-flood", "refused_per_s"),
        ("delete", "hosted-delete", "deleting_s"),
    ] {
        if parts.contains(part) {
            assert!(figure(rows(&report, row)[0], name) > 0.0, "{row}");
        }
    }
}

#[test]
#[ignore = "needs redis-server, turnserver"]
fn peers_are_measured() {
    let report = measured("peers --spawn --connections 2 --window 2 --rate 50 --calls 2");
    for row in ["redis-pubsub-paced", "coturn"] {
        assert!(figure(rows(&report, row)[0], "ops") > 0.0, "{row}");
    }
}

const FANOUT_OVER_TLS: &str = "peers --spawn --parts fanout --transports wss --connections 2 --window 2";

#[test]
fn one_kind_of_work_is_measured_over_tls() {
    let report = measured(FANOUT_OVER_TLS);
    assert_eq!(rows(&report, "fanout")[0]["settings"]["transport"], "wss");
    assert!(rows(&report, "ingest").is_empty() && rows(&report, "media").is_empty());
}

#[test]
#[ignore = "needs redis-server"]
fn work_over_tls_is_compared_with_redis_with_and_without_it() {
    let report = measured(FANOUT_OVER_TLS);
    for row in ["redis-pubsub", "redis-pubsub-tls"] {
        assert!(figure(rows(&report, row)[0], "ops") > 0.0, "{row}");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn nats_delivers_messages_and_calls_with_and_without_tls() {
    let load = "--connections 2 --window 2 --calls 2 --participants 3 --frames 10";
    let report = measured(&format!(
        "peers --spawn --parts fanout,fanout-paced,media --transports wss {load}"
    ));
    for tls in ["", "-tls"] {
        for work in ["pubsub", "pubsub-paced"] {
            let row = rows(&report, &format!("nats-{work}{tls}"))[0];
            assert!(figure(row, "ops") > 0.0, "{row}");
        }

        // Six participants send five frames each. A frame reaches the other two participants, and not its sender.
        let calls = rows(&report, &format!("nats-calls{tls}"))[0];
        let frames = figure(calls, "ops");
        assert!(frames > 0.0 && frames <= 60.0, "{calls}");
    }
}

/// An interrupted bench stops its relay and removes the data.
#[test]
fn an_interrupted_bench_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let mut bench = isolated(program())
        .args(["bench", "ingest", "--spawn", "--seconds", "600", "--dir"])
        .arg(folder.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let relay = || {
        let entry = std::fs::read_dir(folder.path()).unwrap().next()?;
        let log = entry.unwrap().path().join("data/store/log");
        Some(std::fs::read_dir(log).ok()?.count()).filter(|files| *files > 1)
    };
    until(relay);
    let pid = rustix::process::Pid::from_child(&bench);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(bench.wait().unwrap().code(), Some(143));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn the_scenario_may_follow_the_invite_link() {
    let relay = Relay::start(&[]);
    let output = std::process::Command::new(drover_test_support::relay::program())
        .args([
            "bench",
            "--url",
            &relay.url().to_string(),
            "--code",
            &relay.code,
            "--invite",
            &relay.link,
        ])
        .args(["open", "--connections", "1", "--seconds", "0.1", "--runs", "1"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A short measurement of something other than calls.
const INGEST: &str = "ingest --connections 1 --window 1 --seconds 0.1 --runs 1 --no-baselines";

#[test]
fn a_report_names_the_driver_and_why_it_is_not_io_uring() {
    const TOKEN: (&str, &str) = ("WEALD_RELAY_OPERATOR_TOKEN", "a-token-that-only-this-test-uses");
    let relay = Relay::start(&[("DROVER_IO", "epoll"), TOKEN]);
    let running = format!(
        "media {LOAD} --runs 1 --no-baselines --url {} --metrics {} --invite {} {}",
        relay.url(),
        relay.private_address(),
        relay.link,
        relay.code
    );

    for line in [format!("{INGEST} --spawn --env DROVER_IO=epoll"), running] {
        let done = command(&line).envs([TOKEN]).output().unwrap();
        let printed = String::from_utf8_lossy(&done.stdout);
        assert!(
            printed.contains("\nDriver: epoll (stated by DROVER_IO)\n"),
            "{done:?}"
        );
    }
}

#[test]
fn a_report_named_with_a_dash_is_printed_alone() {
    let files = Files::new();
    let printed = |line: &str| {
        let done = command(line).current_dir(&files.dir).output().unwrap();
        assert!(done.status.success() && !files.path("-").exists(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    };

    for name in ["a", "b"] {
        std::fs::write(files.path(name), printed(&format!("{INGEST} --spawn --json -"))).unwrap();
    }
    assert_eq!(rows(&read(&files.path("a")), "ingest").len(), 1);
    assert!(printed("merge a b --csv -").starts_with("name,"));
    assert!(printed("compare a a --html -").starts_with("<!"));
    bench(&format!("{INGEST} --spawn --json - --csv -"), 64);
}
