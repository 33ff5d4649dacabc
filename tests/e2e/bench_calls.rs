//! What makes `drover bench media` trustworthy and realistic: invalid runs, kinds of traffic, lifted caps, several
//! generators, and the pages in a browser.

use crate::bench::{Files, bench, command, figure, measured, read, rows};
use drover_test_support::relay::Process;
use drover_test_support::relay::Relay;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity};
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

const SMALL: &str = "media --spawn --transports ws --no-baselines";

#[test]
fn a_generator_that_was_stopped_reports_the_wait_and_an_invalid_row() {
    let files = Files::new();
    let (json, html) = (files.shown("a.json"), files.shown("a.html"));
    let line = format!("{SMALL} --calls 1 --participants 2 --seconds 8 --runs 1 --json {json} --html {html}");
    let mut child = Process(
        command(&line)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut progress = BufReader::new(child.0.stderr.take().unwrap()).lines();
    let first = progress.next().unwrap().unwrap();
    assert!(first.contains("1 of 8 s"), "{first}");
    let pid = Pid::from_child(&child.0);
    kill_process(pid, Signal::STOP).unwrap();
    std::thread::sleep(Duration::from_millis(700));
    kill_process(pid, Signal::CONT).unwrap();
    assert_eq!(progress.count(), 7);
    let mut text = String::new();
    child.0.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    assert!(child.0.wait().unwrap().success());

    let report = read(&files.path("a.json"));
    let row = rows(&report, "media")[0];
    assert_eq!(row["valid"], false);
    assert!(row["invalid_reason"].as_str().unwrap().contains("fell behind"));
    assert!(
        figure(row, "p99_ms") > 100.0 && figure(row, "too_late_percent") > 0.0,
        "{text}"
    );
    assert_eq!(row["series"][0].as_array().unwrap().len(), 8);
    assert!(
        text.contains("INVALID") && text.lines().all(|line| line.chars().count() <= 120),
        "{text}"
    );
    assert!(
        std::fs::read_to_string(html)
            .unwrap()
            .contains("This result is invalid, because")
    );
}

#[test]
fn the_caps_on_calls_hold_unless_the_relay_is_a_lab() {
    let loads = [
        "--participants 8 --senders 1",
        "--calls 1 --participants 2 --traffic video --size 100000",
    ];
    for (lab, code) in [("off", 64), ("on", 0)] {
        let (relay, files) = (Relay::start(&[("DROVER_LAB", lab)]), Files::new());
        let (keys, json) = (files.shown("keys"), files.shown("a.json"));
        let invite = format!("--invite {} {} --save-keys {keys}", relay.link, relay.code);
        for (load, entry) in loads.iter().zip([invite, format!("--keys {keys}")]) {
            let line = format!("media --url {} {entry} {load} --no-baselines", relay.url());
            let done = bench(&format!("{line} --seconds 1 --runs 1 --json {json}"), code);
            assert_eq!(
                String::from_utf8_lossy(&done.stderr).contains("DROVER_LAB=on"),
                lab == "off"
            );
        }
        assert_eq!(relay.log().contains("DROVER_LAB is on"), lab == "on");
    }
}

/// The frames that were due are known exactly, whether or not a busy machine delivers them all.
#[test]
fn one_sender_reaches_many_from_several_threads_and_from_a_file() {
    let files = Files::new();
    std::fs::write(
        files.path("t.csv"),
        "\u{feff}Time (ms);Size\r\n\r\n0;100\r\n50;2500\r\n",
    )
    .unwrap();
    let recorded = format!("--traffic {}", files.shown("t.csv"));
    for (traffic, frames) in [("--frames 20", 10.0), (&*recorded, 20.0)] {
        let report = measured(&format!(
            "{SMALL} --calls 3 --participants 7 --senders 1 --threads 2 {traffic}"
        ));
        let row = rows(&report, "media")[0];
        let due = (figure(row, "ops") + figure(row, "lost")) / figure(row, "sent_share");
        assert_eq!(
            (due.round(), figure(row, "generator_threads")),
            (3.0 * 6.0 * frames, 2.0)
        );
        assert!(figure(row, "generator_cpu_ms_per_1000") >= 0.0 && figure(row, "jitter_ms") >= 0.0);
    }
    std::fs::write(files.path("t.csv"), "0,100\n\n20,large\n").unwrap();
    let refused = bench(&format!("{SMALL} {recorded}"), 64);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("line 3"));
}

#[test]
fn what_is_ambiguous_in_a_traffic_file_is_named() {
    let files = Files::new();
    std::fs::write(
        files.path("t.csv"),
        "Time,Length\n0,100\n50,100\n100,100\n150,300\n",
    )
    .unwrap();

    let load = "--calls 1 --participants 2 --seconds 0.2 --runs 1";
    let done = bench(&format!("{SMALL} {load} --traffic {}", files.shown("t.csv")), 0);
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        said.contains("read as milliseconds") && said.contains("line 5"),
        "{said}"
    );
}

#[test]
fn capacity_answers_in_voice_calls() {
    let report = measured(
        "capacity --spawn --calls 2 --until-p99 60000 --no-baselines \
         --env WEALD_RELAY_MAX_CONCURRENT_CALLS=2 --env DROVER_SHARDS=3",
    );
    let row = rows(&report, "media-saturated")[0];
    assert!(
        row["what"]
            .as_str()
            .unwrap()
            .contains("3 workspaces on 3 of 3 shards"),
        "{row:#}"
    );
    assert!(figure(row, "busiest_thread_cores") > 0.0);
    assert!(row["median"]["calls_per_core"].is_null(), "{row:#}");
    assert!((1.0..4.5).contains(&figure(row, "worst_mos")));
    let answer = format!("{} voice calls of 5 at a p99 of 60000 ms;", figure(row, "calls"));
    assert!(
        report["answer"].as_str().unwrap().contains(&answer),
        "{}",
        report["answer"]
    );
}

/// Small pictures pass every queue, so all are shown however busy the machine is.
#[test]
fn a_videos_report_leads_with_its_pictures() {
    let files = Files::new();
    let [clip, json, html] = ["clip.csv", "a.json", "a.html"].map(|name| files.shown(name));
    let pictures = "packet,0.00,2500,K_\npacket,0.15,500,__\npacket,0.05,1000,__\npacket,0.10,1000,__\n";
    std::fs::write(&clip, pictures).unwrap();

    let load = format!("--viewers 3 --calls 2 --threads 2 --traffic {clip} --seconds 1 --runs 1");
    let done = bench(&format!("{SMALL} {load} --json {json} --html {html}"), 0);
    let report = read(json.as_ref());
    let row = rows(&report, "media")[0];
    assert_eq!(figure(row, "pictures_shown_percent"), 100.0, "{row:#}");
    assert!(figure(row, "picture_p99_ms") >= figure(row, "picture_p50_ms"));

    // Which pieces arrive within the run depends on the machine, but each has between 100 and 1100 bytes of the clip.
    let mbit_per_s = figure(row, "delivered_mbit_per_s");
    let piece_bytes = mbit_per_s * 1e6 / 8.0 / figure(row, "rate_per_s");
    assert!((100.0..=1100.0).contains(&piece_bytes), "{row:#}");
    assert!((figure(row, "mbit_per_s_per_core") * figure(row, "server_cores") - mbit_per_s).abs() < 1e-6);

    let text = String::from_utf8_lossy(&done.stdout);
    assert!(
        text.find("pictures shown").unwrap() < text.find("lost, %").unwrap(),
        "{text}"
    );
    let page = std::fs::read_to_string(html).unwrap();
    let (_, first_plot) = page.split_once("aria-label=\"").unwrap();
    assert!(first_plot.starts_with("Pictures over time"));
}

/// The relay reports its own settings, so the report shows which threshold it really had.
#[test]
fn only_video_gets_the_time_threshold_of_rfc_9002_and_the_report_says_so() {
    let files = Files::new();
    let json = files.shown("a.json");
    let video = "--traffic video --size 500 --viewers 1";
    for (load, threshold, is_noted) in [
        ("--participants 2".to_owned(), "1250", false),
        (video.to_owned(), "1125", true),
        (
            format!("{video} --env DROVER_QUIC_TIME_THRESHOLD=1500"),
            "1500",
            false,
        ),
    ] {
        let short = "--calls 1 --seconds 0.1 --runs 1";
        bench(
            &format!("media --spawn --transports quic-streams {short} {load} --json {json}"),
            0,
        );

        let conditions = &read(json.as_ref())["conditions"];
        let profile = conditions[r#"QUIC profile "default""#].as_str().unwrap();
        assert!(
            profile.contains(&format!("time_threshold {threshold}")),
            "{profile}"
        );
        assert_eq!(conditions.get("Set for video").is_some(), is_noted, "{load}");
    }
}

/// The clip has three times the uplink's rate. A sender that kept every picture would lose none, and be ever later.
#[test]
#[ignore = "needs the emulated link"]
fn on_a_narrow_uplink_a_sender_skips_to_a_later_key_frame() {
    let files = Files::new();
    let [clip, json] = ["clip.csv", "a.json"].map(|name| files.shown(name));
    std::fs::write(
        &clip,
        "packet,0.0,20000,K_\npacket,0.1,20000,__\npacket,0.2,80000,__\n",
    )
    .unwrap();

    let load = format!("--traffic {clip} --viewers 1 --seconds 3 --runs 1 --link up.rate=1000");
    bench(
        &format!("media --spawn --transports ws,wss,quic-streams,quic-mixed {load} --json {json}"),
        0,
    );

    let report = read(json.as_ref());
    assert_eq!(rows(&report, "media").len(), 4);
    for row in rows(&report, "media") {
        assert!(
            figure(row, "lost") > 0.0 && figure(row, "pictures_shown_percent") > 0.0,
            "{row:#}"
        );
    }
}

/// A picture of 250 KB fits the client's buffer for datagrams, and one of 3.5 MB does not.
#[test]
fn what_the_generator_drops_is_reported_as_its_own() {
    let files = Files::new();
    let json = files.shown("a.json");
    let load = "--viewers 1 --frames 0.5 --size 25000,350000 --seconds 2 --runs 1";
    bench(
        &format!("media --spawn --transports quic-datagrams {load} --json {json}"),
        0,
    );

    let report = read(json.as_ref());
    let dropped = |row: usize| figure(&report["rows"][row], "generator_dropped");
    assert!(dropped(0) == 0.0 && dropped(1) > 1000.0, "{report:#}");
    assert!(
        report["answer"]
            .as_str()
            .unwrap()
            .contains("the generator itself dropped")
    );
}

#[test]
fn capacity_answers_in_viewers_of_one_stream() {
    let report = measured(
        "capacity --spawn --viewers 2 --size 100 --until-p99 60000 --no-baselines \
         --env DROVER_WORKSPACE_CONNECTIONS=8",
    );
    let row = rows(&report, "media-saturated")[0];
    let viewers = figure(row, "viewers");
    assert!(
        (3.0..8.0).contains(&viewers) && row["median"]["viewers_per_core"].is_null(),
        "{row:#}"
    );
    assert_eq!(figure(row, "expected") % viewers, 0.0);

    let steps = row["saturation"]["steps"].as_array().unwrap();
    assert!(steps.iter().all(|step| step["calls"] == 1) && steps[0]["viewers"] == 2);
    let answer = report["answer"].as_str().unwrap();
    assert!(
        answer.contains(&format!("{viewers} viewers of one video stream")),
        "{answer}"
    );
}

#[test]
fn a_search_on_one_shard_gives_the_relay_a_core_of_its_own() {
    let line =
        "capacity --spawn --workspaces 1 --calls 1 --participants 2 --frames 5 --seconds 600 --no-baselines";
    let mut bench = Process(
        command(line)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut progress = BufReader::new(bench.0.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains(" of 600 s")));

    let cores = |id: &str| sched_getaffinity(Pid::from_raw(id.trim().parse().unwrap())).unwrap();
    let tasks = std::fs::read_dir(format!("/proc/{}/task", bench.0.id())).unwrap();
    let tasks = Vec::from_iter(tasks.map(Result::unwrap));
    let children = tasks
        .iter()
        .map(|task| std::fs::read_to_string(task.path().join("children")).unwrap());
    let relay = cores(&children.collect::<String>());
    let threads = Vec::from_iter(tasks.iter().map(|task| cores(task.file_name().to_str().unwrap())));
    kill_process(Pid::from_child(&bench.0), Signal::INT).unwrap();
    bench.0.wait().unwrap();

    assert_eq!(relay.count(), 1);
    let avoids_relay =
        |thread: &CpuSet| (0..CpuSet::MAX_CPU).all(|core| !(thread.is_set(core) && relay.is_set(core)));
    let has_second_core = sched_getaffinity(None).unwrap().count() > 1;
    assert_eq!(threads.iter().any(avoids_relay), has_second_core);
}

/// A workspace may hold one call here, so three calls fit only if each is in a workspace of its own.
#[test]
fn calls_are_spread_over_the_workspaces() {
    let line = format!("{SMALL} --calls 3 --participants 2 --frames 10 --env DROVER_WORKSPACE_CALLS=1");
    let report = measured(&format!("{line} --workspaces 3"));
    let row = rows(&report, "media")[0];
    assert_eq!(row["settings"]["workspaces"], 3.0);

    let due = (figure(row, "ops") + figure(row, "lost")) / figure(row, "sent_share");
    assert_eq!(due.round(), 3.0 * 2.0 * 5.0);
    bench(&format!("{line} --workspaces 2 --seconds 0.5 --runs 1"), 69);
}

#[test]
fn a_flag_that_is_missing_from_a_scenarios_help_gets_a_warning() {
    let help = String::from_utf8(bench("media --help", 0).stdout).unwrap();
    assert!(
        help.contains("--workspaces") && !help.contains("--window"),
        "{help}"
    );

    let done = bench(
        &format!("{SMALL} --calls 1 --participants 2 --seconds 0.1 --runs 1 --window 8"),
        0,
    );
    let said = String::from_utf8_lossy(&done.stderr);
    assert_eq!(said.matches("warning:").count(), 1, "{said}");
    assert!(said.contains("media ignores --window"), "{said}");
}

/// Their calls are full, so a generator that joined those of the other would be refused.
#[test]
fn two_generators_share_a_relay_and_their_reports_merge() {
    let (relay, files) = (Relay::start(&[]), Files::new());
    let [keys, a, b, both] = ["keys", "a.json", "b.json", "both.json"].map(|name| files.shown(name));
    let load = format!(
        "media --url {} --calls 1 --frames 10 --runs 1 --no-baselines",
        relay.url()
    );
    bench(
        &format!(
            "{load} --seconds 0.1 --invite {} {} --save-keys {keys}",
            relay.link, relay.code
        ),
        0,
    );
    let line = |json| format!("{load} --seconds 1.5 --keys {keys} --json {json}");
    let mut other = Process(command(&line(&a)).stdout(Stdio::null()).spawn().unwrap());
    bench(&line(&b), 0);
    assert!(other.0.wait().unwrap().success());
    bench(&format!("merge {a} {b} --json {both}"), 0);
    let [a, b, both] = [a, b, both].map(|path| read(path.as_ref())["rows"][0].clone());
    let counts = both["histogram_ns"].as_object().unwrap().values();
    let frames: f64 = counts.map(|count| count.as_f64().unwrap()).sum();
    assert_eq!(frames, figure(&a, "ops") + figure(&b, "ops"));
    assert_eq!(both["settings"]["calls"], 2.0);
}

/// Lays out `PAGES` in frames of two widths, and writes what is wrong with them into the body.
const LAYOUT_CHECK: &str = "
const wrong = [];
let labels = 0;
for (const page of PAGES) for (const width of [1300, 400]) {
  const frame = document.body.appendChild(document.createElement('iframe'));
  frame.style = `width: ${width}px; height: 900px`;
  const inner = frame.contentDocument;
  inner.write(page);
  inner.close();
  const root = inner.documentElement;
  if (root.scrollWidth > root.clientWidth) wrong.push(`${width}: scrolls sideways`);
  const top = name => Math.min(...[...inner.querySelectorAll(name)].map(node => node.getBoundingClientRect()).filter(box => box.width).map(box => box.top));
  if (!(top('h1') < top('svg') && top('svg') < top('table'))) wrong.push(`${width}: not answer, plot, table`);
  for (const text of inner.querySelectorAll('svg text')) {
    const box = text.getBoundingClientRect(), plot = text.closest('svg').getBoundingClientRect();
    if (!plot.width) continue;
    labels++;
    const isOutside = box.left < plot.left - 1 || box.right > plot.right + 1 || box.bottom > plot.bottom + 1;
    if (isOutside || box.height < 9) wrong.push(`${width}: cannot read ${text.textContent}`);
  }
}
document.body.textContent = `checked: ${labels > 0}, wrong: [${wrong}]`;
";

#[test]
#[ignore = "needs chromium"]
fn the_pages_fit_a_wide_window_and_a_phone() {
    Command::new("chromium")
        .arg("--version")
        .output()
        .expect("chromium is installed");
    let files = Files::new();
    let [json, report, compared] = ["a.json", "a.html", "b.html"].map(|name| files.shown(name));
    let line = "media --spawn --transports ws --calls 1,2 --frames 10 --seconds 0.2 --runs 1";
    bench(&format!("{line} --json {json} --html {report}"), 0);
    bench(&format!("compare {json} {json} --html {compared}"), 0);
    let pages = serde_json::json!([report, compared].map(|path| std::fs::read_to_string(path).unwrap()));
    let pages = pages.to_string().replace('<', "\\u003c");
    let check = format!(
        "<!DOCTYPE html><meta charset=utf-8><body><script>const PAGES = {pages};{LAYOUT_CHECK}</script>"
    );
    std::fs::write(files.path("check.html"), check).unwrap();
    let done = Command::new("chromium")
        .args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--dump-dom",
        ])
        .arg(format!("--user-data-dir={}", files.shown("profile")))
        .arg(format!("file://{}", files.shown("check.html")))
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&done.stdout).contains("checked: true, wrong: []"),
        "{done:?}"
    );
}
