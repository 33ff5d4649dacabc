//! `drover bench` beside moq-relay, and the other servers for calls behind the emulated link.

use crate::bench::{Files, command, figure, read, rows};
use drover_test_support::environment::isolated;
use drover_test_support::manual::path_with;
use drover_test_support::relay::{Process, program};
use drover_test_support::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

const PEERS: &str = "peers --spawn --parts media --runs 1";
const VOICE: &str = "--calls 2 --participants 3 --frames 10 --seconds 0.5";
/// A key frame of nine pieces follows every 2 s, so each run has one.
const VIDEO: &str =
    "--traffic video --calls 1 --participants 3 --senders 1 --size 900 --frames 5 --seconds 2.2";
/// Ends a script by running the real moq-relay, which is further down the PATH.
const REAL: &str = r#"PATH=${PATH#*:} exec moq-relay "$@""#;

/// Runs the bench, which must succeed, and returns its report.
fn report_of(mut bench: Command) -> Value {
    let files = Files::new();
    let done = bench.args(["--json", &files.shown("a.json")]).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    read(&files.path("a.json"))
}

fn peers(options: &str) -> Command {
    command(&format!("{PEERS} {options}"))
}

/// Makes the bench find a shell script under the name moq-relay.
fn with_script(mut bench: Command, files: &Files, script: &str) -> Command {
    let path = files.path("moq-relay");
    let answer_to_version = r#"[ "$1" != --version ] || { echo moq-relay 99.0.0; exit; }"#;
    fs::write(&path, format!("#!/bin/sh\n{answer_to_version}\n{script}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    bench.env("PATH", path_with(path));
    bench
}

/// The rows that are divided by those of this name.
fn divided_by<'a>(report: &'a Value, name: &str) -> Vec<&'a str> {
    let multiples = report["multiples"].as_array().unwrap().iter();
    let own = multiples.filter(|multiple| multiple["baseline"] == name);
    own.map(|multiple| multiple["row"].as_str().unwrap()).collect()
}

/// Why moq-relay was skipped, in a report that has Drover's usual row and nothing beside moq-relay.
fn reason_for_skip(report: &Value) -> &str {
    assert_eq!(rows(report, "media").len(), 1);
    assert!(rows(report, "moq-relay").is_empty() && rows(report, "media-beside-moq").is_empty());

    let [skipped] = &report["skipped"].as_array().unwrap()[..] else {
        panic!("{}", report["skipped"]);
    };
    assert_eq!(skipped["what"], "moq-relay");
    skipped["why"].as_str().unwrap()
}

#[test]
#[ignore = "needs moq-relay"]
fn voice_crosses_moq_relay_and_is_compared_only_with_drover_over_quic() {
    let report = report_of(peers(VOICE));
    for name in ["moq-relay", "moq-relay-datagrams"] {
        // Six participants send five frames each. A frame reaches the other two participants, and not its sender.
        let row = rows(&report, name)[0];
        assert_eq!(figure(row, "expected"), 60.0, "{row}");
        assert!((1.0..=60.0).contains(&figure(row, "ops")), "{row}");
        assert!(figure(row, "cpu_ms_per_1000") > 0.0 && figure(row, "mos") > 0.0);

        let divided = divided_by(&report, name);
        assert_eq!(divided.len(), 2, "{divided:?}");
        for (row, transport) in divided.iter().zip([" quic-streams ", " quic-datagrams "]) {
            assert!(
                row.starts_with("media-beside-moq ") && row.contains(transport),
                "{row}"
            );
        }
    }
    assert_eq!(rows(&report, "media")[0]["settings"]["transport"], "ws");

    let conditions = &report["conditions"];
    let started = conditions["moq-relay"].as_str().unwrap();
    assert!(started.starts_with("release 0.") && started.contains("`moq-relay --listen "));
    let mut profiles = conditions.as_object().unwrap().iter();
    let (_, profile) = profiles
        .find(|(name, _)| name.ends_with(" beside moq-relay"))
        .unwrap();
    assert!(profile.as_str().unwrap().contains(" 1350"), "{profile}");
}

#[test]
#[ignore = "needs moq-relay"]
fn the_part_moq_measures_only_moq_relay_and_the_stated_transport() {
    let options = format!("peers --spawn --parts moq --runs 1 --transports quic-streams {VIDEO}");
    let report = report_of(command(&options));

    let measured = report["rows"].as_array().unwrap();
    let names: Vec<_> = measured.iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["media-beside-moq", "moq-relay"]);
    assert_eq!(measured[0]["settings"]["transport"], "quic-streams");
}

#[test]
#[ignore = "needs moq-relay"]
fn video_recordings_and_echoes_cross_moq_relay_whole() {
    let files = Files::new();
    fs::write(
        files.path("clip"),
        "packet,0.0,60000,K__\npacket,0.2,0,___\npacket,0.4,1500,___\n",
    )
    .unwrap();
    fs::write(files.path("packets"), "0,100\n100,5000\n").unwrap();

    let recorded = |name| {
        format!(
            "--traffic {} --calls 1 --participants 2 --seconds 1",
            files.shown(name)
        )
    };
    let echoed = format!("{VIDEO} --latency round-trip");
    for (options, has_pictures) in [
        (VIDEO, true),
        (&recorded("clip"), true),
        (&recorded("packets"), false),
        (&echoed, false),
    ] {
        let report = report_of(peers(options));
        let row = rows(&report, "moq-relay")[0];
        assert!(
            figure(row, "ops") > 0.0 && figure(row, "delivered_mbit_per_s") > 0.0,
            "{row}"
        );
        if has_pictures {
            assert_eq!(figure(row, "pictures_shown_percent"), 100.0, "{row}");
            assert!(rows(&report, "moq-relay-datagrams").is_empty());
        }
    }
}

#[test]
#[ignore = "needs moq-relay"]
fn the_search_for_capacity_loads_moq_relay_too() {
    // The limit on open files ends each search after a few loads.
    let mut bench = isolated("sh");
    let search = "capacity --spawn --workspaces 1 --viewers 40 --size 100 --frames 5 --seconds 0.3 --runs 1 \
                  --until-p99 60000 --transports quic-datagrams";
    bench
        .args(["-c", r#"ulimit -n 200; exec "$@""#, "sh"])
        .arg(program());
    bench.arg("bench").args(search.split_whitespace());

    let report = report_of(bench);
    assert!(figure(rows(&report, "moq-relay-saturated")[0], "viewers") >= 40.0);
    assert_eq!(divided_by(&report, "moq-relay-saturated").len(), 3);
    let answer = report["answer"].as_str().unwrap();
    for server in ["media-beside-moq quic-streams: ", "moq-relay: "] {
        assert!(answer.contains(server), "{answer}");
    }
}

#[test]
#[ignore = "needs moq-relay"]
fn a_moq_relay_without_io_uring_runs_on_tokio() {
    let files = Files::new();
    let script = format!("case $* in *io-uring*) echo 'Error: no ring here' >&2; exit 1; esac\n{REAL}");
    let report = report_of(with_script(peers(VOICE), &files, &script));

    let row = rows(&report, "moq-relay")[0];
    assert!(figure(row, "ops") > 0.0 && row["what"].as_str().unwrap().contains(" on tokio,"));
    assert!(
        report["conditions"]["moq-relay"]
            .as_str()
            .unwrap()
            .contains("no ring here")
    );
}

#[test]
#[ignore = "needs moq-relay"]
fn a_moq_relay_with_another_protocol_is_skipped() {
    let files = Files::new();
    let script = format!("{REAL} --listen-version moq-lite-05");
    let report = report_of(with_script(peers(VOICE), &files, &script));

    let why = reason_for_skip(&report);
    assert!(
        why.contains("does not speak moq-lite-06") && why.contains("install-moq-relay"),
        "{why}"
    );
}

#[test]
fn a_moq_relay_that_refuses_its_flags_is_skipped() {
    let files = Files::new();
    let script = "echo 'unknown flag --listen' >&2; exit 2";
    let report = report_of(with_script(peers(VOICE), &files, script));

    let why = reason_for_skip(&report);
    for part in ["99.0.0", "unknown flag --listen", "install-moq-relay"] {
        assert!(why.contains(part), "{why}");
    }
}

#[test]
#[ignore = "needs moq-relay"]
fn moq_relay_is_measured_even_if_the_other_rows_have_no_quic() {
    let report = report_of(peers(&format!("{VOICE} --env DROVER_QUIC=off")));
    assert!(figure(rows(&report, "media-beside-moq")[0], "ops") > 0.0);
}

#[test]
#[ignore = "needs moq-relay"]
fn moq_relay_is_skipped_beside_a_controller_that_it_lacks() {
    let report = report_of(peers(&format!("{VOICE} --env DROVER_QUIC_CONGESTION=new_reno")));
    assert!(reason_for_skip(&report).contains("new_reno"));
}

/// The protocol and the local IP address of each of a process's sockets, as `/proc` writes them.
fn sockets_of(pid: &str) -> Vec<String> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let open = Vec::from_iter(descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()));

    let mut sockets = Vec::new();
    for protocol in ["udp", "udp6", "tcp", "tcp6"] {
        let table = fs::read_to_string(format!("/proc/{pid}/net/{protocol}")).unwrap_or_default();
        for line in table.lines().skip(1) {
            let columns = Vec::from_iter(line.split_whitespace());
            let (address, inode) = (columns[1], columns[9]);
            if open.contains(&format!("socket:[{inode}]").into()) {
                sockets.push(format!("{protocol} {}", address.split(':').next().unwrap()));
            }
        }
    }
    sockets
}

#[test]
#[ignore = "needs moq-relay"]
fn moq_relay_listens_only_on_loopback_and_ends_with_the_bench() {
    let files = Files::new();
    // The script stops the bench, so that the relay stays. Only a relay that is measured gets BBR, which it calls `delay`.
    let pid_file = files.shown("pid");
    let script = format!("case $* in *delay*) kill -STOP $PPID; echo $$ > {pid_file}; esac\n{REAL}");
    let bench = peers(&format!("{VOICE} --env DROVER_QUIC_CONGESTION=bbr"));
    let mut bench = with_script(bench, &files, &script);
    bench.env("MOQ_WEB_HTTP_LISTEN", "127.0.0.1:0");
    let mut bench = Process(bench.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());

    let written = || {
        fs::read_to_string(files.path("pid"))
            .ok()
            .filter(|pid| pid.ends_with('\n'))
    };
    let pid = until(written).trim().to_owned();
    // The relay starts its workers when it has bound all its sockets.
    until(|| {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        let name = |thread: &fs::DirEntry| fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
        threads.find(|thread| name(thread).starts_with("moq-") && !name(thread).starts_with("moq-relay"))
    });
    let sockets = sockets_of(&pid);

    for signal in [Signal::TERM, Signal::CONT] {
        kill_process(Pid::from_child(&bench), signal).unwrap();
    }
    assert_eq!(bench.wait().unwrap().code(), Some(143));
    until(|| sockets_of(&pid).is_empty().then_some(()));
    assert!(
        !sockets.is_empty() && sockets.iter().all(|socket| socket == "udp 0100007F"),
        "{sockets:?}"
    );
}

#[test]
#[ignore = "needs moq-relay, turnserver, nats-server, the emulated link"]
fn each_server_gets_video_behind_the_link_for_each_value() {
    let line = format!("peers --spawn --runs 1 {VIDEO} --link loss=0 --vary delay=5,40");
    let report = report_of(command(&line));

    for (name, count) in [
        ("media", 2),
        ("coturn", 2),
        ("nats-calls", 2),
        ("media-beside-moq", 6),
        ("moq-relay", 2),
    ] {
        let rows = rows(&report, name);
        assert_eq!(rows.len(), count, "{name}");
        for (row, delay_ms) in [(rows[0], 5.0), (rows[count - 1], 40.0)] {
            // A picture crosses the link twice.
            assert_eq!(row["settings"]["setting"], format!("delay={delay_ms}"));
            assert!(figure(row, "picture_p50_ms") >= 2.0 * delay_ms, "{row}");
        }
    }
    assert_eq!(divided_by(&report, "moq-relay").len(), 6);
    assert!(rows(&report, "ingest").is_empty() && rows(&report, "raw-forward").is_empty());
}

/// Only a group that has a successor is given up. If key frames did not begin new ones, all would arrive, however late.
#[test]
#[ignore = "needs moq-relay, the emulated link"]
fn on_a_narrow_path_moq_relay_skips_to_a_later_key_frame() {
    let files = Files::new();
    fs::write(files.path("clip"), "packet,0.0,20000,K__\npacket,0.1,20000,___\n").unwrap();
    let clip = files.shown("clip");
    let report = report_of(peers(&format!(
        "--traffic {clip} --viewers 1 --seconds 2 --link down.rate=1000"
    )));

    let row = rows(&report, "moq-relay")[0];
    assert!(figure(row, "ops") > 0.0 && figure(row, "lost") > 0.0, "{row}");
}

#[test]
fn only_the_calls_of_peers_run_behind_the_link() {
    let done = crate::bench::bench("peers --spawn --parts fanout,media --link delay=5", 64);
    assert!(String::from_utf8_lossy(&done.stderr).contains("only media and moq run over the emulated link"));
}
