//! Meetings in `drover bench`: a sender that adapts, voice beside video, viewers on links of their own, and the file of
//! pictures. Of times, only bounds are asserted that a busy machine cannot break.

use crate::bench::{Files, command, figure, read, rows};
use clap::{Args as _, FromArgMatches as _};
use drover_benches::BenchCommand;
use drover_benches::adapt::{self, Connection, Controller, Limits, Report, Sender};
use drover_test_support::relay::program;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::sync::Mutex;

/// A video of at most 0.3 Mbit/s to two viewers, which is light enough for a debug build.
const MEETING: &str = "--spawn --runs 1 --viewers 2 --size 2400 --frames 10";

/// Runs the bench, which must succeed, and returns its report.
fn report(files: &Files, line: &str) -> Value {
    let mut bench = command(line);
    bench.args([
        "--json",
        &files.shown("a.json"),
        "--pictures",
        &files.shown("pictures.csv"),
    ]);
    let done = bench.args(["--svg", &files.shown("plots")]).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    read(&files.path("a.json"))
}

/// A line of `--pictures`.
struct Picture {
    due_ms: f64,
    shown_ms: Option<f64>,
}

/// Each viewer's pictures in their order, for a report of one row and one run.
fn pictures_by_viewer(files: &Files) -> Vec<Vec<Picture>> {
    let text = fs::read_to_string(files.path("pictures.csv")).unwrap();
    let mut lines = text.lines();
    let titles = Vec::from_iter(lines.next().unwrap().split(','));

    let mut viewers = BTreeMap::<_, BTreeMap<usize, _>>::new();
    for line in lines {
        let fields = BTreeMap::from_iter(titles.iter().copied().zip(line.split(',')));
        let picture = Picture {
            due_ms: fields["due_ms"].parse().unwrap(),
            shown_ms: fields["shown_ms"].parse().ok(),
        };
        let pictures = viewers.entry(fields["viewer"]).or_default();
        assert!(
            pictures
                .insert(fields["picture"].parse().unwrap(), picture)
                .is_none(),
            "{line}"
        );
    }
    viewers
        .into_values()
        .map(|pictures| pictures.into_values().collect())
        .collect()
}

/// The share of frozen time by the manual's definition, for a video of ten pictures a second whose pictures are shown in order.
fn frozen_percent(viewers: &[Vec<Picture>], seconds: f64) -> f64 {
    let all = viewers.iter().flatten();
    let delays_ms = all.filter_map(|picture| Some(picture.shown_ms? - picture.due_ms));
    let path_ms = delays_ms.fold(f64::INFINITY, f64::min);

    let (mut watched_ms, mut frozen_ms) = (0.0, 0.0);
    for pictures in viewers {
        let mut changed_ms = pictures[0].due_ms + path_ms;
        let mut interval_ms = 0.0;
        let shown = pictures.iter().filter_map(|picture| picture.shown_ms);
        for next_ms in shown.chain([1e3 * seconds + path_ms]) {
            let stay_ms = f64::max(next_ms - changed_ms, 0.0);
            watched_ms += stay_ms;
            if stay_ms >= interval_ms + 150.0 {
                frozen_ms += stay_ms;
            }
            changed_ms += stay_ms;
            interval_ms = 100.0;
        }
    }
    100.0 * frozen_ms / watched_ms
}

/// Checks a row whose sender adapts and has a voice, on a path without loss.
fn assert_adapts_beside_voice(row: &Value) {
    assert_eq!(
        (&row["settings"]["adapt"], &row["settings"]["voice"]),
        (&"nada".into(), &"steady".into())
    );
    // The rate begins at 150 kbit/s, and only reports from both viewers raise it.
    assert!(
        (150.01..=279.0).contains(&figure(row, "target_kbit_per_s")),
        "{row}"
    );
    assert!(
        figure(row, "video_kbit_per_s") > 0.0 && figure(row, "pictures_shown_percent") > 0.0,
        "{row}"
    );
    assert!(
        figure(row, "voice_lost_percent") < 100.0 && figure(row, "mos") >= 1.0,
        "{row}"
    );
}

const ADAPTS_BESIDE_VOICE: &str = "--adapt nada --traffic steady --traffic video --seconds 3";

#[test]
fn a_sender_adapts_to_reports_that_cross_the_relay_and_its_voice_is_scored_too() {
    let files = Files::new();
    let report = report(
        &files,
        &format!("media {MEETING} {ADAPTS_BESIDE_VOICE} --transports ws,quic-mixed"),
    );
    let calls = rows(&report, "media");
    assert_eq!(calls.len(), 2);
    calls.into_iter().for_each(assert_adapts_beside_voice);

    let plot = fs::read_to_string(files.path("plots/rates-over-time-with-ws-kbit-s.svg")).unwrap();
    assert!(plot.contains("target rate") && plot.contains("delivered rate"));
}

#[test]
fn a_controller_reads_the_round_trip_and_the_window_of_its_connection() {
    static SEEN: Mutex<Vec<Option<Connection>>> = Mutex::new(Vec::new());
    struct Watcher;
    impl Controller for Watcher {
        fn on_report(&mut self, _report: &Report, sender: &Sender) {
            SEEN.lock().unwrap().push(sender.connection);
        }

        fn limits(&self, _sender: &Sender) -> Limits {
            Limits {
                encoder_bits_per_s: 100e3,
                ..Limits::default()
            }
        }
    }
    adapt::register("watcher", |_| Box::new(Watcher));

    for transport in ["ws", "quic-mixed"] {
        // Only this process knows the controller, so the bench runs here.
        let line = format!(
            "bench media {MEETING} --adapt watcher --seconds 2 --no-baselines --transports {transport}"
        );
        let relay = format!("--spawn-command={}", program());
        let matches = BenchCommand::augment_args(clap::Command::new("bench"))
            .get_matches_from(line.split(' ').chain([&*relay]));
        drover_benches::run(
            &BenchCommand::from_arg_matches(&matches).unwrap(),
            &mut Vec::new(),
        )
        .unwrap();

        let seen = std::mem::take(&mut *SEEN.lock().unwrap());
        let is_known = |state: &Option<Connection>| {
            state.is_some_and(|it| !it.round_trip.is_zero() && it.window_bytes > 1000)
        };
        assert!(
            !seen.is_empty() && seen.iter().all(is_known),
            "{transport}: {seen:?}"
        );
    }
}

#[test]
fn a_clip_with_one_key_frame_in_minutes_and_a_voice_from_a_file_are_both_scored() {
    let files = Files::new();
    let [clip, voice] = ["clip.csv", "voice.txt"].map(|name| files.shown(name));
    let pictures = (1..2400).map(|tenth| format!("packet,{:.1},500,__\n", f64::from(tenth) / 10.0));
    fs::write(
        &clip,
        format!("packet,0.0,2500,K_\n{}", String::from_iter(pictures)),
    )
    .unwrap();
    fs::write(&voice, "0 50\n20 50\n40 50\n").unwrap();

    let load = "--spawn --runs 1 --viewers 1 --seconds 1 --transports ws --no-baselines";
    let report = report(
        &files,
        &format!("media {load} --traffic {clip} --traffic {voice}"),
    );
    let row = rows(&report, "media")[0];
    assert_eq!(figure(row, "pictures_expected"), 10.0, "{row}");
    assert_eq!(figure(row, "pictures_shown_percent"), 100.0, "{row}");
    assert!(
        figure(row, "mos") >= 1.0 && figure(row, "frame_ms") == 20.0,
        "{row}"
    );
}

#[test]
fn videos_start_at_their_own_times_and_each_has_a_line_in_the_plot() {
    let files = Files::new();
    let options = "--calls 2 --threads 2 --adapt fixed --start 0,1.5 --seconds 3 --transports ws";
    let report = report(&files, &format!("media {MEETING} {options}"));

    let samples = rows(&report, "media")[0]["picture_series"][0].as_array().unwrap();
    let first_s = |key: &str| samples.iter().find(|it| it.get(key).is_some()).unwrap()["at_s"].as_f64();
    assert_eq!(first_s("video_1_target_kbit_per_s"), Some(0.1));
    assert_eq!(first_s("video_2_target_kbit_per_s"), Some(1.6));

    let plot = fs::read_to_string(files.path("plots/delivered-rates-over-time-kbit-s.svg")).unwrap();
    assert!(plot.contains("video 1") && plot.contains("video 2"));

    let rendered = crate::bench::bench(&format!("render {}", files.shown("a.json")), 0);
    let text = String::from_utf8_lossy(&rendered.stdout);
    assert!(
        text.contains(", video 2 ") && text.contains("Jain's index"),
        "{text}"
    );
}

#[test]
fn a_refused_command_leaves_an_earlier_file_of_pictures() {
    let files = Files::new();
    fs::write(files.path("pictures.csv"), "earlier").unwrap();
    let mut bench = command("media --spawn --viewers 50 --adapt nada --pictures");
    let done = bench.arg(files.path("pictures.csv")).output().unwrap();

    assert!(String::from_utf8_lossy(&done.stderr).contains("large audience"));
    assert_eq!(done.status.code(), Some(64));
    assert_eq!(fs::read_to_string(files.path("pictures.csv")).unwrap(), "earlier");
}

#[test]
#[ignore = "needs moq-relay"]
fn moq_relay_carries_the_video_the_voice_and_the_reports_as_tracks() {
    let report = report(
        &Files::new(),
        &format!("peers --parts media {MEETING} {ADAPTS_BESIDE_VOICE}"),
    );
    assert_adapts_beside_voice(rows(&report, "moq-relay")[0]);
}

#[test]
#[ignore = "needs the emulated link"]
fn only_the_last_viewer_meets_a_rate_that_falls_and_the_pictures_give_the_reports_figures() {
    let files = Files::new();
    let link = "--link delay=5,down.rate=2000+100@2,only=1";
    let report = report(
        &files,
        &format!("media {MEETING} {link} --transports quic-mixed --seconds 6"),
    );
    let row = rows(&report, "media")[0];

    // At 100 kbit/s, a key frame takes 2 s.
    assert!(figure(row, "bad_frozen_percent") > 20.0, "{row}");
    assert!(
        figure(row, "good_frozen_percent") < figure(row, "bad_frozen_percent"),
        "{row}"
    );
    assert_eq!(
        figure(row, "worst_frozen_percent").round(),
        figure(row, "bad_frozen_percent").round()
    );
    assert!(
        (700.0..760.0).contains(&figure(row, "down_capacity_kbit_per_s")),
        "{row}"
    );

    let viewers = pictures_by_viewer(&files);
    let count = viewers.iter().flatten().count() as f64;
    let shown = viewers
        .iter()
        .flatten()
        .filter(|picture| picture.shown_ms.is_some());
    assert_eq!(count, figure(row, "pictures_expected"));
    assert!((100.0 * shown.count() as f64 / count - figure(row, "pictures_shown_percent")).abs() < 1e-6);
    // The report knows the shortest latency of any piece, and the file only that of a whole picture.
    let frozen = frozen_percent(&viewers, 6.0);
    assert!(
        (frozen - figure(row, "frozen_percent")).abs() < 0.5,
        "{frozen} {row}"
    );
}

#[test]
#[ignore = "needs the emulated link"]
fn with_each_every_client_has_the_whole_rate() {
    let line =
        format!("media {MEETING} --link down.rate=400 --vary each=off,on --transports wss --seconds 2.2");
    let report = report(&Files::new(), &line);
    let capacities = rows(&report, "media")
        .into_iter()
        .map(|row| figure(row, "down_capacity_kbit_per_s").round());
    assert_eq!(Vec::from_iter(capacities), [400.0, 1200.0]);
}

#[test]
#[ignore = "needs the emulated link"]
fn with_only_the_links_retransmissions_are_those_of_the_bad_viewer() {
    let load =
        "--spawn --runs 1 --viewers 8 --size 500 --key-frame 1 --seconds 3 --transports wss,quic-mixed";
    let report = report(
        &Files::new(),
        &format!("media {load} --link delay=5,down.loss=15,only=1"),
    );
    for row in rows(&report, "media") {
        let lost = figure(row, "down_lost_percent");
        assert!(
            lost > 0.0 && figure(row, "down_retransmitted_percent") > lost / 2.0,
            "{row}"
        );
    }
}
