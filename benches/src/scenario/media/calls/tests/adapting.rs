//! Whole calls whose senders adapt, in virtual time.

use super::*;
use crate::base::adapt::{Controller, Limits, Report, Sender, register};
use crate::figure::Figures;
use std::cell::RefCell;
use std::ops::Range;
use std::sync::Once;

/// The video of RFC 8867.
const VIDEO: &str = "--traffic video --size 6250 --key-frame 1";
const PAIR: &str = "--calls 1 --participants 2 --senders 1";

/// Plays calls of two through one bottleneck with a path of 50 ms. `steps` has the second at which each capacity begins, in kbit/s.
/// The queue holds 300 ms of the first.
fn through_bottleneck(options: &str, steps: &[(u64, u64)]) -> Calls {
    const HEADER_BYTES: u64 = 100;
    let mut free_ns = 0_u64;
    play(options, Gaps::AreLoss, |picture, _, now_ns| {
        if picture.label.kind == Kind::Report {
            return Some(50 * MS);
        }

        let (_, kbit_per_s) = steps.iter().rfind(|(from_s, _)| from_s * 1000 * MS <= now_ns)?;
        if free_ns.saturating_sub(now_ns) * kbit_per_s > 300 * MS * steps[0].1 {
            return None;
        }
        free_ns = free_ns.max(now_ns) + 8 * (picture.bytes as u64 + HEADER_BYTES) * MS / kbit_per_s;
        Some(free_ns - now_ns + 50 * MS)
    })
}

/// The run's figures, and its time series.
fn results(mut load: Calls) -> (Figures, Vec<Figures>) {
    let seen = load.take_seen().expect("a score");
    (figure::by_key(seen.figures()), seen.into_pictures().samples)
}

/// The mean of a figure over the samples that end within these seconds.
fn mean(samples: &[Figures], key: &str, seconds: Range<f64>) -> f64 {
    let within = samples
        .iter()
        .filter(|it| it["at_s"] > seconds.start && it["at_s"] <= seconds.end);
    let values = Vec::from_iter(within.map(|sample| sample[key]));
    values.iter().sum::<f64>() / values.len() as f64
}

#[test]
fn nada_ramps_up_quickly_and_fills_the_link_of_case_5_1() {
    let steps = [(0, 1000), (40, 2500), (60, 600), (80, 1000)];
    let options = format!("{PAIR} {VIDEO} --adapt nada --seconds 100");
    let (figures, samples) = results(through_bottleneck(&options, &steps));

    assert!(figures["video_kbit_per_s"] > 830.0, "{figures:?}");
    assert!(mean(&samples, "target_kbit_per_s", 9.0..10.0) > 750.0);
    // At the equilibrium, the queue is 10 ms * 1500 / 900.
    assert!((80.0..160.0).contains(&mean(&samples, "picture_max_ms", 20.0..40.0)));
    assert!((480.0..560.0).contains(&mean(&samples, "video_kbit_per_s", 70.0..80.0)));
}

#[test]
fn the_two_flows_of_case_5_2_get_about_the_same_in_the_second_half_of_each_step() {
    let steps = [(0, 4000), (25, 2000), (50, 3500), (75, 1000), (100, 2000)];
    let options = format!("--calls 2 --participants 2 --senders 1 {VIDEO} --adapt nada --seconds 125");
    let (_, samples) = results(through_bottleneck(&options, &steps));

    for (from_s, kbit_per_s) in steps {
        let half = from_s as f64 + 12.5..from_s as f64 + 25.0;
        let [one, other] = [1, 2].map(|video| {
            let figure = figure::VIDEO_N_DELIVERED_KBIT_PER_S.of(video);
            mean(&samples, figure.key, half.clone())
        });
        assert!(one.max(other) < 1.25 * one.min(other), "{from_s}: {one} {other}");
        assert!(
            one + other > 0.8 * kbit_per_s.min(3000) as f64,
            "{from_s}: {one} {other}"
        );
    }
}

#[test]
fn a_video_has_rates_from_its_start_on_and_does_not_lower_the_mean_before() {
    let options =
        format!("--calls 2 --participants 2 --senders 1 {VIDEO} --adapt fixed --start 0,6 --seconds 10");
    let (figures, samples) = results(play(&options, Gaps::AreSkips, |_, _, _| Some(MS)));

    assert_eq!(figures["target_kbit_per_s"].round(), 1500.0);
    for key in ["video_kbit_per_s", "video_2_delivered_kbit_per_s"] {
        assert!((1400.0..1600.0).contains(&figures[key]), "{figures:?}");
    }
    assert!(figures["jain_index"] > 0.99, "{figures:?}");
    for sample in samples {
        assert!(sample.contains_key("video_1_target_kbit_per_s"));
        assert_eq!(
            sample.contains_key("video_2_target_kbit_per_s"),
            sample["at_s"] > 6.05
        );
    }
}

#[test]
fn the_fairness_of_two_videos_is_a_half_if_one_gets_nothing() {
    let mut load = play(
        &format!("--calls 1 --participants 2 {VIDEO} --adapt fixed --seconds 2"),
        Gaps::AreLoss,
        |_, to, _| (to == 0).then_some(MS),
    );
    let figures = figure::by_key(load.take_seen().expect("a score").figures());
    assert_eq!(figures["jain_index"], 0.5);
}

#[test]
fn a_run_that_is_cut_short_keeps_the_rates_until_then_and_has_no_score() {
    let options = format!("{PAIR} {VIDEO} --adapt fixed --seconds 10");
    let mut load = play(&options, Gaps::AreLoss, |_, _, now_ns| {
        (now_ns < 4050 * MS).then_some(MS)
    });
    let mut seen = load.take_seen().expect("a score");
    seen.cut_short(4050 * MS);

    let figures = figure::by_key(seen.figures());
    assert!(
        (1400.0..1600.0).contains(&figures["video_kbit_per_s"]),
        "{figures:?}"
    );
    assert!(!figures.contains_key("frozen_percent"));
    assert_eq!(seen.into_pictures().samples.len(), 40);
}

#[test]
fn a_sender_follows_the_slowest_viewer_whose_reports_reach_it() {
    let final_kbit_per_s = |delay_ms: &dyn Fn(&Picture, usize) -> Option<u64>| {
        let load = play_meeting("--traffic video --key-frame 1 --adapt nada", delay_ms);
        assert_eq!(
            load.counts.delivered, load.counts.expected,
            "reports are no part of the load"
        );
        mean(&results(load).1, "target_kbit_per_s", 9.0..10.0)
    };
    // The full rate is 792 kbit/s, of which the shaping buffer takes up to 5 %.
    assert!(final_kbit_per_s(&|_, _| Some(20)) > 750.0);

    let is_report_of_last =
        |picture: &Picture| picture.label.kind == Kind::Report && picture.label.place == 2;
    assert_eq!(
        final_kbit_per_s(&|picture, _| (!is_report_of_last(picture)).then_some(20)),
        150.0
    );

    // From the fifth second on, a queue grows on the way to the last viewer.
    let queue_ms = |picture: &Picture| picture.label.due_ns.saturating_sub(5000 * MS) / (10 * MS);
    let behind_a_queue =
        final_kbit_per_s(&|picture, to| Some(20 + if to == 2 { queue_ms(picture) } else { 0 }));
    assert!(behind_a_queue < 200.0, "{behind_a_queue}");
}

#[test]
fn twelve_senders_adapt_with_one_report_from_each_viewer_at_a_time() {
    let mut reports = 0;
    let options =
        "--calls 1 --participants 12 --traffic video --size 1250 --key-frame 1 --adapt nada --seconds 4";
    let load = play(options, Gaps::AreSkips, |picture, to, _| {
        reports += usize::from(picture.label.kind == Kind::Report && to == 0);
        Some(20 * MS)
    });
    assert!((11 * 40..11 * 46).contains(&reports), "{reports}");

    let (_, samples) = results(load);
    for video in 1..=12 {
        let figure = figure::VIDEO_N_TARGET_KBIT_PER_S.of(video);
        assert!(mean(&samples, figure.key, 3.5..4.0) > 280.0, "{video}");
    }
}

/// What the controller `spy` of this thread was told.
#[derive(Default)]
struct Told {
    sent: Vec<(crate::base::adapt::Piece, Sender)>,
    reports: Vec<Report>,
    timers: usize,
}

thread_local! {
    static TOLD: RefCell<Told> = RefCell::default();
    static LIMITS: RefCell<Limits> = RefCell::default();
}

struct Spy;

impl Controller for Spy {
    fn on_sent(&mut self, piece: crate::base::adapt::Piece, sender: &Sender) {
        TOLD.with_borrow_mut(|told| told.sent.push((piece, *sender)));
    }

    fn on_report(&mut self, report: &Report, _sender: &Sender) {
        TOLD.with_borrow_mut(|told| told.reports.push(report.clone()));
    }

    fn on_timer(&mut self, _sender: &Sender) {
        TOLD.with_borrow_mut(|told| told.timers += 1);
    }

    fn limits(&self, _sender: &Sender) -> Limits {
        LIMITS.with_borrow(|limits| *limits)
    }
}

const FREE: Limits = Limits {
    encoder_bits_per_s: 1000e3,
    pacing_bits_per_s: None,
    window_bytes: None,
};

/// Plays 10 s under these limits, on a path of 20 ms that loses what `is_lost` chooses at a time.
fn spy(limits: Limits, gaps: Gaps, is_lost: impl Fn(Label, u64) -> bool) -> (Calls, Told) {
    spy_with("", limits, gaps, is_lost)
}

/// As [`spy`], with further options.
fn spy_with(
    options: &str,
    limits: Limits,
    gaps: Gaps,
    is_lost: impl Fn(Label, u64) -> bool,
) -> (Calls, Told) {
    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| register("spy", |_| Box::new(Spy)));
    LIMITS.set(limits);

    let load = play(
        &format!("{PAIR} {VIDEO} --adapt spy --seconds 10 {options}"),
        gaps,
        |picture, _, now_ns| (!is_lost(picture.label, now_ns)).then_some(20 * MS),
    );
    (load, TOLD.take())
}

impl Told {
    /// The numbers of the pieces that were reported as lost.
    fn lost(&self) -> Vec<u64> {
        let deliveries = self.reports.iter().flat_map(|report| &report.deliveries);
        let lost = deliveries.filter(|delivery| delivery.arrived.is_none());
        lost.map(|delivery| delivery.piece.number).collect()
    }

    /// The rate at which pieces left within these whole seconds.
    fn kbit_per_s(&self, seconds: Range<u64>) -> u64 {
        let within = self
            .sent
            .iter()
            .filter(|(piece, _)| seconds.contains(&piece.sent.as_secs()));
        8 * within.map(|(piece, _)| piece.bytes).sum::<u64>() / 1000 / (seconds.end - seconds.start)
    }
}

#[test]
fn a_controller_learns_of_each_piece_and_its_arrival_and_gets_its_timer() {
    let (load, told) = spy(FREE, Gaps::AreLoss, |_, _| false);
    assert_eq!(told.sent.len() as u64, load.counts.sent);
    assert!((950..1050).contains(&told.kbit_per_s(0..10)));
    assert!((398..=402).contains(&told.timers), "{}", told.timers);

    let deliveries = Vec::from_iter(told.reports.iter().flat_map(|report| &report.deliveries));
    assert!(deliveries.len() + 30 > told.sent.len());
    for (delivery, (piece, _)) in deliveries.into_iter().zip(&told.sent) {
        let delay_us = (delivery.arrived.expect("an arrival") - piece.sent).as_micros();
        assert!(delivery.piece == *piece && piece.bytes <= 1100 && delay_us.abs_diff(20_000) <= 51);
    }
}

#[test]
fn only_a_piece_that_is_missing_from_datagrams_is_lost() {
    let two_pieces = |label: Label, _| label.kind == Kind::Plain && [7, 500].contains(&label.number);
    assert_eq!(spy(FREE, Gaps::AreLoss, two_pieces).1.lost(), [7, 500]);
    assert_eq!(spy(FREE, Gaps::AreSkips, two_pieces).1.lost(), [0; 0]);

    let some_reports = |label: Label, now_ns| label.kind == Kind::Report && now_ns / (300 * MS) % 2 == 1;
    let (_, told) = spy(FREE, Gaps::AreLoss, some_reports);
    assert!(told.lost().is_empty() && (45..55).contains(&told.reports.len()));
}

#[test]
fn a_slow_pacer_keeps_its_rate_skips_to_key_frames_and_does_not_prolong_the_run() {
    let slow = Limits {
        pacing_bits_per_s: Some(400e3),
        ..FREE
    };
    let (load, told) = spy(slow, Gaps::AreLoss, |_, _| false);
    assert!(
        (398..=402).contains(&told.kbit_per_s(1..9)),
        "{}",
        told.kbit_per_s(1..9)
    );
    // A whole group of pictures has 250 000 bytes.
    assert!(told.sent.iter().all(|(_, sender)| sender.queued_bytes < 200_000));
    assert_eq!(told.lost(), [0; 0]);

    assert!(load.counts.dropped > 500 && load.next_wake_ns().is_none());
    assert_eq!(load.counts.dropped + load.counts.delivered, load.counts.sent);
}

#[test]
fn a_window_bounds_the_bytes_in_flight_and_opens_again_after_an_outage() {
    let narrow = Limits {
        window_bytes: Some(5000),
        ..FREE
    };
    for kind in [Kind::Plain, Kind::Report] {
        let is_out = |label: Label, now_ns| label.kind == kind && (3000 * MS..4000 * MS).contains(&now_ns);
        let (_, told) = spy(narrow, Gaps::AreLoss, is_out);

        let mut before = told.sent.iter().filter(|(piece, _)| piece.sent.as_secs() < 3);
        assert!(before.all(|(piece, sender)| sender.in_flight_bytes - piece.bytes < 5000));
        // Each report lets a window through.
        assert!(
            (400..490).contains(&told.kbit_per_s(5..10)),
            "{}",
            told.kbit_per_s(5..10)
        );
        assert_eq!(told.lost().is_empty(), kind == Kind::Report);
    }
}

#[test]
fn more_frequent_reports_let_more_through_a_window() {
    let narrow = Limits {
        window_bytes: Some(5000),
        ..FREE
    };
    let (_, told) = spy_with("--report-ms 10", narrow, Gaps::AreLoss, |_, _| false);
    assert!(
        (990..1060).contains(&told.reports.len()),
        "{}",
        told.reports.len()
    );
    assert!(told.kbit_per_s(5..10) > 800, "{}", told.kbit_per_s(5..10));
}

#[test]
fn the_wait_in_the_pacer_is_all_that_a_picture_takes_beyond_the_path() {
    // A picture has about 4200 bytes in four pieces, of which the last leaves three intervals after the first.
    for (pacing_bits_per_s, expected_ms) in [(None, 0.0..0.01), (Some(2000e3), 11.0..14.0)] {
        let limits = Limits {
            pacing_bits_per_s,
            ..FREE
        };
        let (load, _) = spy(limits, Gaps::AreLoss, |_, _| false);
        let (figures, samples) = results(load);
        let wait_ms = figures["pacer_wait_ms"];
        assert!(expected_ms.contains(&wait_ms), "{figures:?}");
        assert!(
            (figures["picture_p50_ms"] - 20.0 - wait_ms).abs() < 2.0,
            "{figures:?}"
        );
        // Pictures count from the first key frame on.
        assert!(expected_ms.contains(&mean(&samples, "pacer_wait_ms", 2.0..10.0)));
    }
}

#[test]
fn limits_that_make_no_sense_stop_nothing() {
    for rate in [0.0, -1.0, f64::NAN, f64::INFINITY, f64::MIN_POSITIVE] {
        let limits = Limits {
            encoder_bits_per_s: rate,
            pacing_bits_per_s: Some(rate),
            window_bytes: Some(0),
        };
        let (load, told) = spy(limits, Gaps::AreLoss, |_, _| false);
        assert!(
            (19..=22).contains(&told.sent.len()),
            "{rate}: {}",
            told.sent.len()
        );

        let expected = if rate == f64::INFINITY { 1500.0 } else { 0.0 };
        assert_eq!(results(load).0["target_kbit_per_s"].round(), expected);
    }
}
