//! `drover bench` as the operator of a running relay: it loads all shards, and leaves the relay as it found it.

use crate::bench::{Files, command, figure, read};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Process, Relay, program};
use drover_test_support::runs::{run_length, usual_or_long};
use drover_test_support::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};

const TOKEN: &str = "the-token-of-the-operator";
const READ_TOKEN: &str = "a-token-that-only-reads";
const SHORT: &str = "--seconds 0.3 --runs 1";

/// A relay with two shards and these further settings.
fn relay(settings: &[(&str, &str)]) -> Relay {
    let common = [
        ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
        ("DROVER_READ_TOKEN", READ_TOKEN),
        ("DROVER_SHARDS", "2"),
    ];
    Relay::start(&[&common, settings].concat())
}

/// The bench, with the relay's addresses and the operator's token.
fn as_operator(relay: &Relay, line: &str) -> Command {
    let (url, private) = (relay.url(), relay.private_address());
    let mut command = command(&format!("{line} --url {url} --metrics {private}"));
    command.env("WEALD_RELAY_OPERATOR_TOKEN", TOKEN);
    command
}

/// Runs the bench to its end, and returns what it printed on standard error.
#[track_caller]
fn ended(command: &mut Command, code: i32) -> String {
    let Output { status, stderr, .. } = command.output().unwrap();
    let said = String::from_utf8_lossy(&stderr).into_owned();
    assert_eq!(status.code(), Some(code), "{command:?}: {said}");
    said
}

#[track_caller]
fn report(relay: &Relay, line: &str) -> Value {
    let files = Files::new();
    let line = format!("{line} {SHORT} --json {}", files.shown("a.json"));
    ended(&mut as_operator(relay, &line), 0);
    read(&files.path("a.json"))
}

fn get(relay: &Relay, path: &str) -> Value {
    let answer = relay.private_as(TOKEN, path);
    answer.rsplit("\r\n\r\n").next().unwrap().parse().unwrap()
}

fn names(relay: &Relay) -> BTreeSet<String> {
    let page = get(relay, "/workspaces?limit=100");
    let workspaces = page["workspaces"].as_array().unwrap().iter();
    let kept = workspaces.filter(|workspace| workspace["state"] != "deleting");
    kept.map(|workspace| workspace["name"].as_str().unwrap().to_owned())
        .collect()
}

/// The connections on each shard.
fn connections(relay: &Relay) -> Vec<u64> {
    let nodes = get(relay, "/nodes");
    let shards = nodes["nodes"][0]["shards"].as_array().unwrap().iter();
    shards
        .map(|shard| shard["connections"].as_u64().unwrap())
        .collect()
}

/// Starts a long measurement, and returns once it is under way.
fn under_way(relay: &Relay, line: &str) -> Process {
    let mut command = as_operator(relay, &format!("{line} --seconds 600"));
    let mut bench = Process(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut progress = BufReader::new(bench.0.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains(" of 600 s")), "{line}");
    bench
}

const LIFTED: [(&str, &str); 4] = [
    ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "1000000000"),
    ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "1000000000000"),
    ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "0"),
    ("WEALD_RELAY_GROUP_BACKLOG_BYTES", "0"),
];

#[test]
fn each_scenario_reports_the_whole_relay_and_removes_its_workspaces() {
    // The limits of each workspace are for the tenants, and do not hold the bench back.
    let relay = relay(&[&LIFTED[..], &[("DROVER_WORKSPACE_CONNECTIONS", "1")]].concat());
    relay.command(&["workspace", "new", "drover_bench_fans"]);
    let tenants = names(&relay);

    // The first three spread their load over the workspaces in the same way, so the default run has one of them.
    let lines = [
        "media --calls 2 --participants 2 --frames 10",
        "ingest --connections 2 --window 1",
        "fanout --connections 2 --rate 20",
        "hosted --workspaces 2 --rate 20",
    ];
    for line in lines.into_iter().step_by(usual_or_long(3, 1)) {
        let report = report(&relay, line);
        let row = &report["rows"][0];
        assert_eq!(row["settings"]["workspaces"], 2.0, "{line}");
        for name in ["cpu_ms_per_1000", "memory_mib", "shard_0_cores", "shard_1_cores"] {
            assert!(figure(row, name) > 0.0, "{line}: {name}");
        }

        let conditions = &report["conditions"];
        let release = format!("drover {}, 2 shard(s) on ", env!("CARGO_PKG_VERSION"));
        assert!(conditions["Relay"].as_str().unwrap().starts_with(&release));
        assert!(conditions.to_string().contains("busy for") && conditions["One core"].is_null());
        assert!(conditions["Other tenants"].is_null(), "{line}");
        assert_eq!(names(&relay), tenants, "{line}");
    }
}

#[test]
fn a_run_with_one_workspace_says_that_it_has_measured_one_core() {
    let relay = relay(&[]);
    let load = "media --calls 1 --participants 2 --frames 10 --no-baselines";
    let invite = format!("--invite {} {}", relay.link, relay.code);
    let files = Files::new();
    let json = files.shown("a.json");

    // Without a token, the relay's figures come from its metrics.
    let mut member = as_operator(&relay, &format!("{load} {SHORT} {invite} --json {json}"));
    ended(member.env_remove("WEALD_RELAY_OPERATOR_TOKEN"), 0);
    for report in [
        read(&files.path("a.json")),
        report(&relay, &format!("{load} --workspaces 1")),
    ] {
        let note = report["conditions"]["One core"].as_str().unwrap();
        assert!(note.contains("has measured one shard"), "{note}");
        assert!(figure(&report["rows"][0], "memory_mib") > 0.0);
    }
}

#[test]
fn a_later_run_removes_what_a_killed_one_has_left_and_ctrl_c_removes_the_rest() {
    let relay = relay(&LIFTED);
    let tenants = names(&relay);

    // Each shard has the same load, and one also the connection that shows the run to be alive.
    let mut interrupted = under_way(&relay, "fanout --connections 4 --rate 5");
    let mut each = connections(&relay);
    each.sort_unstable();
    assert_eq!(each, [3, 4]);
    let while_running = names(&relay);

    let mut killed = under_way(
        &relay,
        "media --calls 1 --participants 2 --frames 5 --workspaces 1",
    );
    killed.0.kill().unwrap();
    until(|| (connections(&relay).iter().sum::<u64>() == 7).then_some(()));
    assert_eq!(names(&relay).len(), while_running.len() + 2);

    report(&relay, "ingest --connections 1 --window 1");
    assert_eq!(names(&relay), while_running);

    kill_process(Pid::from_child(&interrupted.0), Signal::INT).unwrap();
    assert_eq!(interrupted.0.wait().unwrap().code(), Some(130));
    assert_eq!(names(&relay), tenants);
}

#[test]
fn a_wrong_token_or_private_listener_is_named() {
    let [relay, other] = [(); 2].map(|()| relay(&[]));
    let tenants = names(&other);
    let mut mixed = command(&format!(
        "media --calls 1 --url {} --metrics {}",
        relay.url(),
        other.private_address()
    ));
    let said = ended(mixed.env("WEALD_RELAY_OPERATOR_TOKEN", TOKEN), 64);
    assert!(said.contains("must name the same relay"), "{said}");
    assert_eq!(names(&other), tenants);

    for (token, code, words) in [
        ("not-the-token-at-all", 69, "must be the relay's operator token"),
        (READ_TOKEN, 64, "can only read"),
        ("", 64, "--metrics HOST:PORT with WEALD_RELAY_OPERATOR_TOKEN set"),
    ] {
        let mut bench = as_operator(&relay, "media --calls 1");
        let said = ended(bench.env("WEALD_RELAY_OPERATOR_TOKEN", token), code);
        assert!(said.contains(words), "{said}");
    }
}

/// The words `NAME=VALUE` in a message that name a setting of the relay.
fn settings_in(said: &str) -> Vec<(&str, &str)> {
    let pairs = said.split(' ').filter_map(|word| word.split_once('='));
    pairs.filter(|(name, _)| name.contains('_')).collect()
}

#[test]
fn all_limits_that_would_end_a_run_are_named_at_once_with_values_that_suffice() {
    let low = [
        ("WEALD_RELAY_MAX_CONNECTIONS", "5"),
        ("WEALD_RELAY_MAX_CONCURRENT_CALLS", "1"),
        ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "2"),
        ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "300"),
        ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "300"),
        ("WEALD_RELAY_GROUP_BACKLOG_BYTES", "300"),
        ("WEALD_RELAY_LIVE_FRAMES_PER_MINUTE", "1"),
    ];
    // Each load comes with the number of the low limits that it exceeds. `hosted` exceeds all of them, so it comes
    // first and the default run has it.
    let loads = [
        ("hosted --workspaces 2 --rate 100", 7),
        ("media --calls 16 --participants 6 --senders 1 --frames 2", 3),
        ("ingest --connections 6 --window 1", 5),
        ("fanout --connections 6 --rate 20", 4),
    ];
    for (line, limits) in loads.into_iter().take(run_length(loads.len())) {
        let mut relay = relay(&low);
        let tenants = names(&relay);
        let said = ended(&mut as_operator(&relay, &format!("{line} {SHORT}")), 69);
        assert_eq!(settings_in(&said).len(), limits, "{said}");
        assert_eq!(names(&relay), tenants);

        for (name, value) in settings_in(&said) {
            relay.set(name, value);
        }
        relay.restart_cleanly();
        report(&relay, line);
    }
}

#[test]
fn a_search_is_warned_of_the_limit_that_then_ends_it() {
    let relay = relay(&[("WEALD_RELAY_MAX_CONCURRENT_CALLS", "3")]);
    let files = Files::new();
    let line = format!(
        "capacity --calls 2 --participants 2 --frames 10 --until-p99 60000 {SHORT} --json {}",
        files.shown("a.json")
    );
    let said = ended(&mut as_operator(&relay, &line), 0);
    let warning = said.lines().next().unwrap();
    assert!(
        warning.contains("may end the search") && warning.contains("MAX_CONCURRENT_CALLS="),
        "{said}"
    );

    let report = read(&files.path("a.json"));
    let stopped_by = report["rows"][0]["saturation"]["stopped_by"].as_str().unwrap();
    assert!(
        stopped_by.ends_with("3 calls need WEALD_RELAY_MAX_CONCURRENT_CALLS=4 (now 3)"),
        "{stopped_by}"
    );
    assert!(
        report["answer"].as_str().unwrap().starts_with("2 voice calls"),
        "{report:#}"
    );
}

/// Starts `drover bench generator`, and returns it with its address. `limits` is run in its shell first.
fn generator(token: &str, limits: &str) -> (Process, String) {
    let script = format!("{limits}\nexec \"$0\" bench generator --listen 127.0.0.1:0 --threads 1");
    let mut command = isolated("sh");
    command
        .args(["-ec", &script, program()])
        .env("WEALD_RELAY_OPERATOR_TOKEN", token);
    let mut generator = Process(command.stdout(Stdio::piped()).spawn().unwrap());

    let mut lines = BufReader::new(generator.0.stdout.take().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    (generator, line.rsplit(' ').next().unwrap().to_owned())
}

#[test]
fn several_generators_give_one_report_of_all_frames() {
    let relay = relay(&[]);
    let (_first, first) = generator(TOKEN, "");
    let (_second, second) = generator(TOKEN, "");

    // Two calls leave one of the three machines without any.
    let line = format!("media --calls 2,5 --participants 2 --frames 10 --generators {first},{second}");
    let report = report(&relay, &line);
    for (row, calls) in report["rows"].as_array().unwrap().iter().zip([2.0, 5.0]) {
        let due = (figure(row, "ops") + figure(row, "lost")) / figure(row, "sent_share");
        assert_eq!(due.round(), calls * 2.0 * 3.0, "{row:#}");
        let latencies = row["histogram_ns"].as_object().unwrap().values();
        assert_eq!(
            latencies.map(|count| count.as_f64().unwrap()).sum::<f64>(),
            figure(row, "ops")
        );
    }
    assert!(report["conditions"][format!("Generator at {second}")].is_string());

    let own_p99 = |row: usize| figure(&report["rows"][row], "generator_3_p99_ms");
    assert!(own_p99(0) == 0.0 && own_p99(1) > 0.0, "{report:#}");
    assert!(
        report["conditions"]
            .to_string()
            .contains(&format!("{second}, late by"))
    );
}

#[test]
fn the_pictures_of_all_generators_are_scored() {
    let relay = relay(&[("DROVER_LAB", "on")]);
    let (_generator, address) = generator(TOKEN, "");
    // Every picture of a video this slow is a key frame, and each stream has one in 2 s.
    let line = format!("media --viewers 3 --calls 2 --frames 0.5 --size 200 --generators {address}");
    let files = Files::new();
    let json = files.shown("a.json");
    ended(
        &mut as_operator(&relay, &format!("{line} --seconds 2 --runs 1 --json {json}")),
        0,
    );

    let row = &read(json.as_ref())["rows"][0];
    let figures = ["pictures_expected", "pictures_shown_percent"].map(|name| figure(row, name));
    assert_eq!(figures, [6.0, 100.0], "{row:#}");
}

#[test]
fn a_search_says_at_least_if_a_further_generator_is_the_limit() {
    let relay = relay(&[("WEALD_RELAY_MAX_CONCURRENT_CALLS", "100")]);
    // The bench keeps 32 files for itself, which leaves two calls of five.
    let (_generator, address) = generator(TOKEN, "ulimit -n 42");
    let report = report(
        &relay,
        &format!("capacity --calls 5 --frames 10 --until-p99 60000 --generators {address}"),
    );

    let stopped_by = report["rows"][0]["saturation"]["stopped_by"].as_str().unwrap();
    assert!(
        stopped_by.contains("ulimit -n") && stopped_by.contains(&address),
        "{stopped_by}"
    );
    assert!(
        report["answer"]
            .as_str()
            .unwrap()
            .starts_with("At least 5 voice calls"),
        "{report:#}"
    );
}

#[test]
fn a_generator_obeys_only_the_token_and_its_loss_ends_the_run() {
    let relay = relay(&[]);
    let tenants = names(&relay);
    let (mut generator, address) = generator(TOKEN, "");
    let line = format!("media --calls 2 --participants 2 --frames 5 --generators {address}");

    let mut stranger = TcpStream::connect(&address).unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n").unwrap();
    assert!(std::io::read_to_string(stranger).unwrap().contains("Failed"));
    let mut reader = as_operator(&relay, &line);
    let said = ended(reader.env("WEALD_RELAY_OPERATOR_TOKEN", READ_TOKEN), 69);
    assert!(
        said.contains("need the same WEALD_RELAY_OPERATOR_TOKEN"),
        "{said}"
    );

    let mut bench = under_way(&relay, &line);
    generator.0.kill().unwrap();
    assert_eq!(bench.0.wait().unwrap().code(), Some(69));
    assert_eq!(names(&relay), tenants);
    let said = ended(&mut as_operator(&relay, &line), 69);
    assert!(said.contains(&format!("a generator failed: {address}")), "{said}");
}

#[test]
fn neither_a_lead_nor_a_generator_waits_for_one_that_is_paused() {
    // Both cases run at once, because each takes the time after which a silent machine counts as gone.
    let start = || {
        let relay = relay(&[]);
        let (generator, address) = generator(TOKEN, "");
        let line =
            format!("media --calls 2 --participants 2 --frames 1 --workspaces 1 --generators {address}");
        let lead = under_way(&relay, &line);
        (relay, generator, lead, line)
    };
    let (_relay, paused_generator, mut lead, _) = start();
    let (relay, _generator, paused_lead, line) = start();
    for paused in [&paused_generator, &paused_lead] {
        kill_process(Pid::from_child(&paused.0), Signal::STOP).unwrap();
    }

    assert_eq!(until(|| lead.0.try_wait().unwrap()).code(), Some(69));
    // The paused lead's three connections remain. Its generator is free for another.
    until(|| (connections(&relay).iter().sum::<u64>() <= 3).then_some(()));
    report(&relay, &line);
}

#[test]
fn a_search_leaves_room_for_a_tenant_and_says_that_its_traffic_was_counted() {
    let relay = relay(&[("WEALD_RELAY_MAX_CONCURRENT_CALLS", "16")]);
    let load = "--participants 2 --traffic steady --frames 10 --workspaces 1";
    let search = format!("capacity --calls 3 {load} --until-p99 60000");

    // Seven more calls would fit, but the relay would then refuse this tenant's next one.
    let _tenant = under_way(&relay, &format!("media --calls 8 {load}"));
    let found = report(&relay, &search);
    assert!(figure(&found["rows"][0], "calls") <= 3.0, "{found:#}");
    assert!(
        found["rows"][0]["saturation"]
            .to_string()
            .contains("room for tenants")
    );
    assert!(
        found["answer"]
            .as_str()
            .unwrap()
            .contains("other tenants' traffic")
    );

    let said = ended(
        &mut as_operator(&relay, &format!("media --calls 6 {load} {SHORT}")),
        0,
    );
    assert!(said.contains("may refuse its tenants"), "{said}");
}

#[test]
fn the_token_may_come_from_a_file() {
    let relay = relay(&[]);
    let files = Files::new();
    let mut bench = as_operator(&relay, &format!("open --connections 1 {SHORT}"));
    bench.env_remove("WEALD_RELAY_OPERATOR_TOKEN");
    bench.env("WEALD_RELAY_OPERATOR_TOKEN_FILE", files.path("token"));
    assert!(ended(&mut bench, 64).contains("TOKEN_FILE names a file that can't be used"));

    std::fs::write(
        files.path("token"),
        format!("{TOKEN}\r\nthe-token-that-comes-next\n"),
    )
    .unwrap();
    ended(&mut bench, 0);

    let mut spawning = command(&format!("open --spawn --connections 1 {SHORT}"));
    ended(
        spawning.env("WEALD_RELAY_OPERATOR_TOKEN_FILE", files.path("token")),
        0,
    );
}
