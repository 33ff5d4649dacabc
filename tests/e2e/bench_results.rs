//! What `drover bench` reports when the path is long, slow or shared, and when a run ends early. Only counts and lower
//! bounds of times are asserted.

use crate::bench::{Files, bench, command, figure, read, rows};
use drover_test_support::relay::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const CALL: &str = "media --spawn --calls 1 --participants 2 --frames 20 --no-baselines";

fn report(line: &str) -> Value {
    let files = Files::new();
    bench(&format!("{line} --json {}", files.shown("a.json")), 0);
    read(&files.path("a.json"))
}

/// Each frame has to wait for all frames before it, far beyond the end of the run.
#[test]
#[ignore = "needs the emulated link"]
fn frames_that_arrive_long_after_the_run_are_late_and_not_lost() {
    let load = "--senders 1 --size 1400 --transports ws --seconds 0.2 --runs 1";
    let report = report(&format!("{CALL} {load} --link up.rate=80"));
    let row = rows(&report, "media")[0];
    assert!(
        figure(row, "lost") == 0.0 && figure(row, "p99_ms") > 700.0,
        "{row:#}"
    );
}

/// The first load leaves two minutes of packets in the queue. The second then connects over the same link.
#[test]
#[ignore = "needs the emulated link"]
fn what_a_very_slow_link_has_not_delivered_after_a_minute_is_lost() {
    let load = "--senders 1 --size 1400,0 --transports ws --seconds 1 --runs 1";
    let report = report(&format!("{CALL} {load} --link down.rate=1000+1@0.5"));
    let lost = Vec::from_iter(rows(&report, "media").into_iter().map(|row| figure(row, "lost")));
    assert!(lost.len() == 2 && lost[0] > 0.0, "{lost:?}");
}

#[test]
#[ignore = "needs the emulated link"]
fn a_replay_over_a_long_path_fetches_each_envelope_once() {
    let report = report("replay --spawn --envelopes 60 --seconds 0.01 --runs 1 --link delay=35");
    let row = rows(&report, "replay")[0];
    assert_eq!((figure(row, "stalls"), figure(row, "duplicates")), (0.0, 0.0));
}

#[test]
#[ignore = "needs the emulated link"]
fn a_download_meets_loss_in_its_ramp_and_its_writer_does_not_cross_the_link() {
    let load = "fanout --spawn --connections 1 --size 1024 --seconds 0.3 --runs 1";
    let report = report(&format!("{load} --link delay=10,down.loss=10"));
    let samples = rows(&report, "fanout")[0]["link_series"][0].as_array().unwrap();

    let mut ramp = samples
        .iter()
        .filter(|sample| sample["at_s"].as_f64() <= Some(0.0));
    assert!(
        ramp.any(|sample| sample["down_lost_percent"].as_f64() > Some(0.0)),
        "{samples:?}"
    );
    let sum = |name: &str| {
        samples
            .iter()
            .filter_map(|sample| sample[name].as_f64())
            .sum::<f64>()
    };
    assert!(sum("down_kbit_per_s") > 3.0 * sum("up_kbit_per_s"), "{samples:?}");
}

/// The link holds far more than the relay's usual windows, and this load sends next to nothing over it.
#[test]
#[ignore = "needs the emulated link"]
fn a_report_names_the_recovery_and_the_windows_that_follow_from_the_link() {
    let options = "--transports quic-datagrams --seconds 0.1 --runs 1 --env DROVER_QUIC_RECOVERY=rfc9002";
    let report = report(&format!("{CALL} {options} --link delay=1,rate=100000,queue=8000"));
    let conditions = report["conditions"].to_string();
    for expected in [
        "recovery rfc9002",
        "packet_threshold 3,",
        "stream_window 8388608",
        "send_window 8388608",
    ] {
        assert!(conditions.contains(expected), "{expected} in {conditions}");
    }
}

/// The smaller frames travel in datagrams, and the larger ones on a stream.
#[test]
fn calls_run_over_webtransport() {
    let report = report(&format!(
        "{CALL} --transports webtransport --size 160,1500 --seconds 0.3 --runs 1"
    ));
    let rows = rows(&report, "media");
    assert_eq!(rows.len(), 2);
    for row in rows {
        assert!(figure(row, "ops") > 0.0, "{row:#}");
    }
}

#[test]
#[ignore = "needs the emulated link"]
fn a_call_goes_on_over_the_second_path_after_a_handover() {
    // A busy machine makes no frame too late for so long a playout buffer.
    let load = "--transports wss,quic-datagrams --playout-ms 5000 --seconds 3 --runs 1";
    let report = report(&format!(
        "{CALL} {load} --link handover=0,offline=300,next.delay=20"
    ));
    let rows = rows(&report, "media");
    assert_eq!(rows.len(), 2);

    for row in &rows {
        assert!(
            figure(row, "gap_ms") < 2950.0 && figure(row, "p50_ms") >= 20.0,
            "{row:#}"
        );
        let samples = row["link_series"][0].as_array().unwrap();
        assert!(
            samples
                .iter()
                .any(|sample| sample["played_percent"].as_f64() > Some(0.0)),
            "{row:#}"
        );
    }
    assert!(rows.iter().all(|row| figure(row, "handover_s") == 0.0));
    // Over wss, a login of five round trips follows the time offline.
    assert!(figure(rows[0], "gap_from_phone_ms") >= 450.0, "{:#}", rows[0]);
}

#[test]
#[ignore = "needs the emulated link"]
fn a_phone_gets_back_into_a_full_call_after_a_handover() {
    let call = "media --spawn --calls 1 --participants 5 --frames 20 --no-baselines --env DROVER_LAB=off";
    let load = "--transports wss --playout-ms 5000 --seconds 4 --runs 1";
    let report = report(&format!("{call} {load} --link handover=0"));
    let row = rows(&report, "media")[0];
    assert!(figure(row, "gap_ms") < 3950.0, "{row:#}");
}

/// Starts a long run, calls `disturb` with the bench's process after its first second, and returns the exit code and report.
fn disturbed(line: &str, disturb: impl FnOnce(Pid)) -> (Option<i32>, Value) {
    disturbed_at(&format!("{line} --seconds 600"), "of 600 s", disturb)
}

/// As [`disturbed`], once a line of the bench's progress contains `progress`.
fn disturbed_at(line: &str, progress: &str, disturb: impl FnOnce(Pid)) -> (Option<i32>, Value) {
    let files = Files::new();
    let mut command = command(&format!("{line} --json {}", files.shown("a.json")));
    let mut bench = Process(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut lines = BufReader::new(bench.0.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains(progress)));
    disturb(Pid::from_child(&bench.0));
    (bench.0.wait().unwrap().code(), read(&files.path("a.json")))
}

#[track_caller]
fn assert_kept(report: &Value, name: &str) {
    let row = rows(report, name)[0];
    assert!(figure(row, "ops") > 0.0 && row["valid"] == false, "{row:#}");
    assert!(row["invalid_reason"].as_str().unwrap().contains("cut short"));
    assert_eq!(
        report["failures"].as_array().unwrap().len(),
        1,
        "{}",
        report["failures"]
    );
}

#[test]
fn an_interrupted_bench_reports_what_it_has_measured() {
    let (code, report) = disturbed(CALL, |bench| kill_process(bench, Signal::INT).unwrap());
    assert_eq!(code, Some(130));
    assert_kept(&report, "media");
    assert!(rows(&report, "media")[0]["median"]["lost_percent"].is_null());
    assert!(report["answer"].as_str().unwrap().contains("signal"));
}

#[test]
fn an_interrupted_video_keeps_its_rates_and_replaces_the_file_of_pictures() {
    let files = Files::new();
    let pictures = files.shown("pictures.csv");
    std::fs::write(&pictures, "earlier").unwrap();
    let video = "media --spawn --transports ws --viewers 1 --size 2400 --frames 10 --adapt nada";
    // A sample covers a hundredth of the run, and pictures count from the first key frame, which is due within 2 s.
    let line = format!("{video} --pictures {pictures} --seconds 50");
    let (_, report) = disturbed_at(&line, " 3 of 50 s", |bench| {
        kill_process(bench, Signal::INT).unwrap()
    });

    assert_kept(&report, "media");
    let row = rows(&report, "media")[0];
    assert!(figure(row, "target_kbit_per_s") >= 150.0 && row["median"]["frozen_percent"].is_null());
    assert!(
        row["picture_series"][0][0]["video_kbit_per_s"].is_f64(),
        "{row:#}"
    );
    let lines = std::fs::read_to_string(pictures).unwrap();
    assert!(lines.contains(",shown_ms,sent_ms\nmedia,"), "{lines}");
}

#[test]
fn a_relay_that_dies_leaves_the_figures_so_far() {
    let mut relay = drover_test_support::relay::Relay::start(&[]);
    let (url, link, code) = (relay.url(), &relay.link, &relay.code);
    let line = format!("fanout --url {url} --invite {link} {code} --connections 2 --rate 20 --no-baselines");
    let (code, report) = disturbed(&line, |_| relay.child.kill().unwrap());
    assert_eq!(code, Some(69));
    assert_kept(&report, "fanout-paced");
}

#[test]
#[ignore = "needs the emulated link"]
fn runs_take_different_stretches_of_a_trace_and_different_talk_spurts() {
    let files = Files::new();
    // 12 Mbit/s for two seconds, and then a quarter of that.
    let times = (1..=2000).chain((2004..=4000).step_by(4));
    std::fs::write(
        files.path("trace"),
        String::from_iter(times.map(|ms| format!("{ms}\n"))),
    )
    .unwrap();
    std::fs::write(
        files.path("shorter"),
        String::from_iter((1..=1500).map(|ms| format!("{ms}\n"))),
    )
    .unwrap();
    let load =
        "--traffic voice --calls 4 --participants 2 --frames 20 --transports ws --seconds 0.3 --runs 2";
    let report = report(&format!(
        "media --spawn {load} --link down.trace={},up.trace={}",
        files.shown("trace"),
        files.shown("shorter")
    ));
    let runs = &rows(&report, "media")[0]["runs"];
    let of = |name: &str| [0, 1].map(|run| runs[run][name].as_f64().unwrap());
    assert_eq!(of("down_trace_from_s"), [0.0, 2.0]);
    // At that moment, the shorter trace has begun again.
    assert_eq!(of("up_trace_from_s"), [0.0, 0.5]);
    let [fast, slow] = of("down_capacity_kbit_per_s");
    assert!(fast > 2.0 * slow, "{fast} {slow}");
    let [first, second] = of("expected");
    assert!((first - second).abs() > 2.0, "{first} {second}");
    assert!(
        report["conditions"]["Downlink trace"]
            .as_str()
            .unwrap()
            .contains("2.0 to 2.3 s")
    );
}

#[test]
#[ignore = "needs the emulated link"]
fn a_run_in_a_dead_stretch_of_a_trace_is_counted_and_the_later_ones_take_place() {
    let files = Files::new();
    // The three runs begin at 0, 200 and 400 s.
    let times = (2..=190_000).step_by(2).chain((390_000..=600_000).step_by(2));
    std::fs::write(
        files.path("trace"),
        String::from_iter(times.map(|ms| format!("{ms}\n"))),
    )
    .unwrap();

    let load = "--transports ws --seconds 0.2 --runs 3";
    let (trace, json) = (files.shown("trace"), files.shown("a.json"));
    bench(
        &format!("{CALL} {load} --link up.trace={trace} --json {json}"),
        69,
    );

    let report = read(&files.path("a.json"));
    let runs = rows(&report, "media")[0]["runs"].as_array().unwrap();
    let starts = Vec::from_iter(runs.iter().map(|run| run["up_trace_from_s"].as_f64().unwrap()));
    assert_eq!(starts, [0.0, 400.0]);
    let expected = "1 of 3 runs could not connect or stay connected, because the uplink's trace has no capacity from 190.0 to 390.0 s";
    assert!(
        report["answer"].as_str().unwrap().contains(expected),
        "{report:#}"
    );
}

#[test]
#[ignore = "needs the emulated link"]
fn the_only_run_is_kept_as_invalid_if_a_dead_stretch_cuts_it_short() {
    let files = Files::new();
    let [trace, json, html] = ["trace", "a.json", "a.html"].map(|name| files.shown(name));
    let times = (2..=4000).step_by(2).chain([600_000]);
    std::fs::write(&trace, String::from_iter(times.map(|ms| format!("{ms}\n")))).unwrap();

    let load = "--transports quic-datagrams --seconds 6 --runs 1";
    bench(
        &format!("{CALL} {load} --link trace={trace} --json {json} --html {html}"),
        69,
    );

    let report = read(json.as_ref());
    assert_kept(&report, "media");
    assert!(
        report["answer"]
            .as_str()
            .unwrap()
            .contains("no capacity from 4.0"),
        "{report:#}"
    );
    assert!(
        std::fs::read_to_string(html)
            .unwrap()
            .contains("Uplink over time")
    );
}

#[test]
#[ignore = "needs the emulated link"]
fn a_shared_bottleneck_shows_both_flows_and_the_senders_state_in_every_form() {
    let files = Files::new();
    let (csv, svg) = (files.shown("a.csv"), files.shown("plots"));
    let load = "fanout --spawn --connections 1 --size 1024 --seconds 0.5 --runs 1 --link delay=3,down.rate=2000,queue=24";
    for (transport, competitor) in [("ws", "quic"), ("quic-streams", "tcp:new_reno")] {
        let report = report(&format!(
            "{load},compete={competitor} --transports {transport} --csv {csv} --svg {svg}"
        ));
        let row = rows(&report, "fanout")[0];
        assert!(
            (figure(row, "down_capacity_kbit_per_s") - 2000.0).abs() < 200.0,
            "{row:#}"
        );
        assert!(
            figure(row, "down_competing_kbit_per_s") > 0.0 && figure(row, "down_share_percent") < 100.0,
            "{row:#}"
        );
        let answer = report["answer"].as_str().unwrap();
        assert!(
            row["valid"] == false || answer.contains("share of the downlink"),
            "{answer}"
        );
        for way in ["up", "down"] {
            assert!(
                figure(row, &format!("{way}_rtt_ms")) > 6.0
                    && figure(row, &format!("{way}_window_kib")) > 1.0
            );
        }
        assert!(
            std::fs::read_to_string(&csv)
                .unwrap()
                .contains(",down_queue_p99_ms,")
        );
        assert!(
            files
                .path("plots/downlink-over-time-throughput-kbit-s.svg")
                .exists()
        );
    }
}

#[test]
#[ignore = "needs the emulated link"]
fn codel_marks_the_packets_of_tcp_and_quic_in_both_directions() {
    // The first burst alone stays in the queue for longer than CoDel's interval.
    let load =
        "--spawn --connections 1 --size 1024 --window 24 --seconds 1 --runs 1 --transports ws,quic-streams";
    for (scenario, way) in [("ingest", "up"), ("fanout", "down")] {
        let report = report(&format!(
            "{scenario} {load} --link {way}.rate=400,queue=1024,aqm=codel"
        ));
        let rows = rows(&report, scenario);
        assert_eq!(rows.len(), 2);
        for row in rows {
            let samples = row["link_series"][0].as_array().unwrap();
            let is_marked = |sample: &Value| sample[format!("{way}_marked_percent")].as_f64() > Some(0.0);
            assert!(samples.iter().any(is_marked), "{row:#}");
        }
    }
}

#[test]
#[ignore = "needs the emulated link"]
fn each_competing_flow_waits_for_its_start_and_the_series_begins_with_the_load() {
    let link = "down.rate=2000,queue=1024,compete=tcp@0+tcp@0.1+quic@3600";
    let report = report(&format!(
        "fanout --spawn --connections 1 --rate 20 --transports ws --seconds 1 --runs 1 --link {link}"
    ));
    let row = rows(&report, "fanout-paced")[0];
    assert!(
        figure(row, "down_flow1_kbit_per_s") > 0.0 && figure(row, "down_flow2_kbit_per_s") > 0.0,
        "{row:#}"
    );
    // The third flow has only connected, which takes a few packets.
    assert!(figure(row, "down_flow3_kbit_per_s") < 100.0, "{row:#}");

    let first = &row["link_series"][0][0];
    assert!(first["at_s"].as_f64().unwrap() <= 0.0, "{first}");
    assert_eq!(first["down_flow2_kbit_per_s"], 0.0);
}

#[test]
fn qlog_files_name_their_variant_and_come_in_pairs() {
    let files = Files::new();
    let options = "--transports quic-streams --vary DROVER_SHARDS=2 --seconds 0.1 --runs 1";
    bench(&format!("{CALL} {options} --qlog {}", files.shown("q")), 0);
    let entries = files.path("q").read_dir().unwrap();
    let names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    let clients = Vec::from_iter(names.iter().filter_map(|name| name.strip_suffix("-client.sqlog")));
    assert!(
        clients.len() >= 2 && names.len() == 2 * clients.len(),
        "{names:?}"
    );
    for pair in clients {
        assert!(
            pair.contains("-media-DROVER_SHARDS=2-quic-streams-run1-pair"),
            "{pair}"
        );
        assert!(names.contains(&format!("{pair}-relay.sqlog")), "{names:?}");
    }
}
