//! The tools for experiments: the emulated link, sweeps, qlog traces and decrypted captures. Of times, only lower bounds
//! are asserted, which a busy machine cannot break. The link's model has exact tests of its own.

use crate::bench::{bench, figure, read, rows};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Relay, example, program};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::LazyLock;

const CALL: &str = "media --spawn --calls 1 --participants 2 --frames 20 --seconds 0.3 --runs 1";

/// Whether this machine permits the emulated link. Any other failure of it fails the test.
fn has_link() -> bool {
    static REFUSAL: LazyLock<Option<String>> = LazyLock::new(|| {
        let line = "bench link --seconds 0.01 --rate 100 --runs 1";
        let done = isolated(program()).args(line.split(' ')).output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        let reasons = ["needs root", "/dev/net/tun", "iproute2", "modprobe"];
        assert!(
            done.status.success() || reasons.iter().any(|reason| said.contains(reason)),
            "{said}"
        );
        (!done.status.success()).then_some(said)
    });
    REFUSAL
        .as_ref()
        .inspect(|said| eprintln!("skipped: {said}"))
        .is_none()
}

fn succeeded(command: &mut Command) -> Output {
    let done = command.output().unwrap();
    assert!(
        done.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    done
}

/// The report, and the standard error.
fn report_of(program: &Path, line: &str) -> (Value, String) {
    let json = tempfile::NamedTempFile::new().unwrap();
    let mut command = isolated(program);
    let done = succeeded(
        command
            .arg("bench")
            .args(line.split_whitespace())
            .arg("--json")
            .arg(json.path()),
    );
    (read(json.path()), String::from_utf8(done.stderr).unwrap())
}

fn report(line: &str) -> Value {
    report_of(program().as_ref(), line).0
}

#[test]
#[ignore = "needs the emulated link"]
fn the_link_delivers_the_delay_loss_and_rate_of_each_direction_and_repeats_its_losses() {
    let line = "link --rate 1000 --size 100 --seconds 0.3 --runs 1 --link up.delay=30,up.loss=20,down.delay=5,down.rate=400";
    let reports = [7, 7, 8].map(|seed| report(&format!("{line} --seed {seed}")));
    for report in &reports {
        let (up, down) = (rows(report, "link-up")[0], rows(report, "link-down")[0]);
        assert!(figure(up, "min_ms") > 29.9, "{up:#}");
        assert!((12.0..28.0).contains(&figure(up, "lost_percent")), "{up:#}");
        // A packet takes 2 ms to pass the bottleneck, and all fit its queue.
        assert!(figure(down, "min_ms") > 6.9, "{down:#}");
        assert!(figure(down, "kbit_per_s") <= 400.01, "{down:#}");
        assert_eq!(figure(down, "lost_percent"), 0.0);
    }
    let [first, same, other] = reports.map(|report| figure(rows(&report, "link-up")[0], "ops"));
    assert!(first == same && first != other, "{first} {same} {other}");
}

#[test]
#[ignore = "needs the emulated link"]
fn a_sweep_over_the_link_and_the_controller_says_how_long_it_takes_and_reaches_both_transports() {
    let line = format!("{CALL} --transports wss,quic-datagrams --vary congestion=new_reno --vary delay=0,25");
    let (report, said) = report_of(program().as_ref(), &line);
    assert!(
        said.contains("4 variants and 4 runs, and will take about"),
        "{said}"
    );
    let calls = rows(&report, "media");
    let settings: Vec<_> = calls.iter().map(|row| &row["settings"]["setting"]).collect();
    let (near, far) = ("congestion=new_reno delay=0", "congestion=new_reno delay=25");
    assert_eq!(settings, [near, near, far, far]);
    assert!(
        calls[2..].iter().all(|row| figure(row, "p50_ms") > 49.9),
        "MEDIA crosses the link twice"
    );
    let conditions = report["conditions"].to_string();
    assert!(conditions.contains("TCP congestion control reno") && conditions.contains("congestion new_reno"));
    let refused = bench(&format!("{CALL} --vary tcp=reno,nonesuch"), 64);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("controller nonesuch"));
}

#[test]
fn a_wrong_value_is_refused_before_the_first_run() {
    let trace = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trace, "ms\r\n1\r\n\r\n9\r\n8\r\n").unwrap();
    for (options, expected) in [
        ("--vary DROVER_SHARDS=1,many".to_owned(), "DROVER_SHARDS=many"),
        ("--vary DROVER_SHRADS=1,2".to_owned(), "DROVER_SHARDS"),
        ("--vary congestion=cubic,vegas".to_owned(), "cubic, new_reno, bbr"),
        ("--vary loss=1,200".to_owned(), "loss=200"),
        ("--vary handover=100,300".to_owned(), "--seconds"),
        (format!("--link down.trace={}", trace.path().display()), "line 5"),
    ] {
        let done = bench(&format!("{CALL} {options}"), 64);
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(
            said.contains(expected) && !said.contains("will take") && done.stdout.is_empty(),
            "{options}: {said}"
        );
    }
    bench("media --url ws://127.0.0.1:0 --keys none --link loss=1", 64);
}

/// The rules are those of qvis's loader and congestion graph.
#[test]
fn both_ends_get_the_quic_settings_and_write_traces_that_qvis_draws() {
    let dir = tempfile::tempdir().unwrap();
    let (link, rtt_ms) = if has_link() {
        ("--link delay=10", 20.0)
    } else {
        ("", 0.001)
    };
    let options = "--transports quic-datagrams --no-baselines --env DROVER_QUIC_INITIAL_WINDOW=47000";
    report(&format!(
        "{CALL} {options} {link} --qlog {}",
        dir.path().display()
    ));
    // Each end's sent and received sizes of 1-RTT packets, by packet number.
    let mut sizes = std::collections::BTreeMap::<_, std::collections::BTreeSet<_>>::new();
    for file in dir.path().read_dir().unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let records: Vec<Value> = text
            .split('\x1e')
            .skip(1)
            .map(|record| record.parse().unwrap())
            .collect();
        let (header, events) = records.split_first().unwrap();
        assert!(header["qlog_version"] == "0.3" && header["qlog_format"] == "JSON-SEQ");
        let side = header["trace"]["vantage_point"]["type"]
            .as_str()
            .unwrap()
            .to_owned();
        assert!(events.is_sorted_by_key(|event| event["time"].as_f64().unwrap()));
        assert!(events.iter().all(|event| event.get("group_id").is_none()));
        for event in events {
            let (name, data) = (event["name"].as_str().unwrap(), &event["data"]);
            if let Some(verb) = name.strip_prefix("transport:packet_") {
                let length = data["raw"]["length"].as_u64().unwrap();
                assert!((20..=1500).contains(&length), "{event}");
                let number = data["header"]["packet_number"].as_u64().unwrap();
                if data["header"]["packet_type"] == "1RTT" && number > 3 {
                    sizes
                        .entry(format!("{side} {verb}"))
                        .or_default()
                        .insert((number, length));
                }
            }
        }
        let values =
            |name: &str| Vec::from_iter(events.iter().filter_map(|event| event["data"][name].as_f64()));
        assert!(values("latest_rtt").iter().any(|ms| *ms >= rtt_ms), "{side}");
        assert!(values("congestion_window")[0] >= 47_000.0, "{side}");
    }
    for (sent, received) in [
        ("client sent", "server received"),
        ("server sent", "client received"),
    ] {
        assert!(!sizes[sent].is_disjoint(&sizes[received]), "{sizes:?}");
    }
}

#[test]
#[ignore = "needs tshark, the emulated link"]
fn tshark_decrypts_a_capture_with_its_own_secrets_the_benchs_or_the_relays() {
    Command::new("tshark")
        .arg("--version")
        .output()
        .expect("tshark is installed");
    let dir = tempfile::tempdir().unwrap();
    let run = |program: &str, line: &str| {
        let mut command = isolated(program);
        command.current_dir(&dir).env("SSLKEYLOGFILE", "bench.keys");
        String::from_utf8(succeeded(command.args(line.split(' '))).stdout).unwrap()
    };
    let options = "--transports wss,quic-datagrams --pcap whole.pcapng --env SSLKEYLOGFILE=relay.keys";
    run(program(), &format!("bench {CALL} {options}"));
    run("editcap", "--discard-all-secrets whole.pcapng bare.pcapng");
    for (input, is_readable) in [
        ("whole.pcapng", true),
        ("bare.pcapng", false),
        ("bare.pcapng -o tls.keylog_file:bench.keys", true),
        ("bare.pcapng -o tls.keylog_file:relay.keys", true),
    ] {
        // The ports are random, and Wireshark knows some as those of other protocols.
        let decode = "-n -d tcp.port==1-65535,tls -d udp.port==1-65535,quic";
        let fields = run(
            "tshark",
            &format!("{decode} -r {input} -T fields -e http.upgrade -e quic.frame_type"),
        );
        let has = |wanted: &[&str]| {
            fields
                .split(['\t', '\n', ','])
                .any(|field| wanted.contains(&field))
        };
        let datagram = ["48", "49", "0x0000000000000030", "0x0000000000000031"];
        assert_eq!(
            (has(&["websocket"]), has(&datagram)),
            (is_readable, is_readable),
            "{input}"
        );
    }
}

#[tokio::test]
async fn a_relay_logs_no_secrets_without_the_lab_setting() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("keys");
    let relay = Relay::start(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("SSLKEYLOGFILE", keys.to_str().unwrap()),
    ]);
    relay.found(&[]).await;
    assert!(!keys.exists());
}

#[test]
#[ignore = "needs the emulated link"]
fn the_speakers_side_of_call_paths_has_a_row_for_each_path() {
    let report = report("call-paths --spawn --parts speaker --transports wss --seconds 1 --runs 1");
    let [busy, longer, narrow] = rows(&report, "call-speaker")[..] else {
        panic!("{report:#}");
    };
    assert!(figure(busy, "p50_ms") > 19.9, "{busy:#}");
    assert!(figure(longer, "p50_ms") > 119.9, "{longer:#}");
    assert!(figure(narrow, "lost_percent") > 0.0, "{narrow:#}");
}

#[test]
fn a_stalled_group_delays_a_call_on_its_websocket() {
    let report = report("call-beside-stall --spawn --transports wss,quic-streams --seconds 1 --runs 1");
    let calls = rows(&report, "call-beside-stall");
    assert!(
        figure(calls[0], "p99_ms") > 400.0 && figure(calls[1], "ops") > 0.0,
        "{report:#}"
    );
}

#[test]
fn the_example_registers_a_rate_controller_that_can_be_varied() {
    let line = "media --spawn --runs 1 --seconds 2.1 --viewers 1 --size 4000 --frames 10 --transports quic-mixed \
                --vary adapt=gradient,fixed --vary key-frame=1";
    let (report, _) = report_of(&example("gradient"), line);
    let calls = rows(&report, "media");

    assert_eq!(calls[0]["settings"]["adapt"], "gradient");
    // It begins at 150 kbit/s, and grows by 8 % a second at most.
    assert!(
        (150.0..180.0).contains(&figure(calls[0], "target_kbit_per_s").round()),
        "{report:#}"
    );
    assert_eq!(figure(calls[1], "target_kbit_per_s").round(), 320.0);
    bench(line, 64);
}

#[test]
fn the_example_registers_its_controller_at_both_ends() {
    assert!(include_str!("../../examples/congestion.rs").lines().count() < 100);
    let example = example("congestion");
    let line = format!("{CALL} --transports quic-streams --no-baselines --vary DROVER_QUIC_CONGESTION=delay");
    let (report, _) = report_of(&example, &line);
    assert!(figure(rows(&report, "media")[0], "ops") > 0.0);
    assert!(
        report["conditions"].to_string().contains("congestion delay"),
        "{report:#}"
    );
    bench(&line, 64);
}

#[test]
#[ignore = "needs the emulated link"]
fn a_long_wait_for_the_last_messages_is_announced() {
    // The window takes 8 s to cross the link.
    let line =
        "fanout --spawn --connections 1 --window 50 --size 1000 --seconds 1 --runs 1 --link down.rate=50";
    let said = String::from_utf8(bench(line, 0).stderr).unwrap();
    assert_eq!(said.matches("still waiting for").count(), 1, "{said}");
}
