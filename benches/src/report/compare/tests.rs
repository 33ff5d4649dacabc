//! Tests of the pairing of rows, and of the verdicts.

use super::*;
use crate::figure::Figure;
use crate::report::tests::{document, media};
use std::assert_matches;

fn of(rows: Vec<crate::server::measure::Row>) -> Document {
    let mut document = document();
    document.rows = rows.iter().map(RowDocument::new).collect();
    document
}

#[test]
fn worse_is_beyond_the_spread_and_the_tolerance() {
    let verdict = |better, old: (f64, f64), new: (f64, f64)| {
        let middle = |(least, most): (f64, f64)| (least + most) / 2.0;
        super::verdict(better, [middle(old), middle(new)], [old, new], 0.1)
    };
    assert_eq!(verdict(Better::Less, (1.0, 2.0), (1.9, 9.0)), Verdict::Same);
    assert_eq!(verdict(Better::Less, (1.0, 2.0), (2.1, 2.2)), Verdict::Same);
    assert_eq!(verdict(Better::Less, (1.0, 2.0), (3.1, 3.2)), Verdict::Worse);
    assert_eq!(verdict(Better::Less, (2.0, 2.0), (2.1, 2.1)), Verdict::Within);
    assert_eq!(verdict(Better::Less, (4.0, 5.0), (1.0, 1.9)), Verdict::Better);
    assert_eq!(verdict(Better::More, (4.0, 5.0), (1.0, 1.9)), Verdict::Worse);
    assert_eq!(verdict(Better::More, (2.0, 2.0), (1.9, 1.9)), Verdict::Within);
    assert_eq!(verdict(Better::More, (1.0, 1.9), (4.0, 5.0)), Verdict::Better);
    // Nothing was lost, and now something is.
    assert_eq!(verdict(Better::Less, (0.0, 0.0), (3.0, 3.0)), Verdict::Worse);
}

#[test]
fn a_measurement_is_not_worse_than_itself() {
    let document = document();
    let comparison = Comparison::new(&document, &document, 0.0);
    assert_eq!(comparison.count(Verdict::Worse), 0, "{}", comparison.text());
    assert!(comparison.changes().count() > 10 && comparison.unmatched.is_empty());
}

#[test]
fn pictures_are_judged_if_both_reports_have_them() {
    let video = |figures: &[(Figure, f64)]| {
        let mut row = media("epoll", "ws", 1, &[3.0]);
        row.runs[0].extra.extend(figures);
        of(vec![row])
    };
    let good = video(&[
        (figure::PICTURES_SHOWN_PERCENT, 100.0),
        (figure::FROZEN_PERCENT, 0.0),
    ]);
    let bad = video(&[
        (figure::PICTURES_SHOWN_PERCENT, 40.0),
        (figure::FROZEN_PERCENT, 55.0),
    ]);
    assert_eq!(Comparison::new(&good, &bad, 0.1).count(Verdict::Worse), 2);
    assert_eq!(Comparison::new(&bad, &good, 0.1).count(Verdict::Better), 2);

    let with_earlier_release = Comparison::new(&video(&[]), &bad, 0.1);
    assert!(with_earlier_release.answer().starts_with("Nothing is worse"));
}

#[test]
fn rows_are_compared_with_their_like() {
    let before = of(vec![
        media("epoll", "ws", 80, &[3.0]),
        media("epoll", "ws", 20, &[5.0]),
    ]);
    let after = of(vec![
        media("uring", "ws", 80, &[6.0]),
        media("epoll", "ws", 7, &[5.0]),
    ]);
    let comparison = Comparison::new(&before, &after, 0.1);
    assert_eq!(comparison.count(Verdict::Worse), 1, "{}", comparison.text());
    assert!(
        comparison.text().contains("then media uring"),
        "{}",
        comparison.text()
    );
    assert!(
        comparison.text().contains("20 calls: only before"),
        "{}",
        comparison.text()
    );
    assert!(
        comparison.text().contains("7 calls: only after"),
        "{}",
        comparison.text()
    );
    // Rows over TLS are paired with each other.
    let [one, other] = ["epoll", "uring"].map(|driver| {
        of(vec![
            media(driver, "ws", 80, &[3.0]),
            media(driver, "wss", 80, &[4.0]),
        ])
    });
    let comparison = Comparison::new(&one, &other, 0.1);
    assert!(comparison.changes().count() > 0 && comparison.unmatched.is_empty());
    assert_eq!(comparison.count(Verdict::Worse), 0, "{}", comparison.text());
    // The match is ambiguous, because there are two drivers.
    let two = of(vec![
        media("uring", "ws", 80, &[3.0]),
        media("auto", "ws", 80, &[3.0]),
    ]);
    let one = of(vec![media("epoll", "ws", 80, &[3.0])]);
    assert_eq!(Comparison::new(&one, &two, 0.1).changes().count(), 0);
    assert_eq!(Comparison::new(&two, &one, 0.1).changes().count(), 0);
}

/// Runs the command on two reports, and returns its result with what it has printed.
fn compared(before: &Document, after: &Document) -> (Result<(), Error>, String) {
    let folder = tempfile::tempdir().expect("a folder");
    let [before, after] = [("a", before), ("b", after)].map(|(name, report)| {
        let path = folder.path().join(name);
        std::fs::write(&path, report.to_json()).expect("written");
        path
    });
    let options = CompareOptions {
        args: crate::base::options::tools::CompareArgs {
            before,
            after,
            tolerance: 10.0,
        },
        html: None,
    };

    let mut out = Vec::new();
    let result = run(&options, &crate::scenario::table::row_kinds(), &mut out);
    (result, String::from_utf8(out).expect("text"))
}

/// A report of calls over these transports, with these failures.
fn night(transports: &[&str], failures: &[&str]) -> Document {
    let rows = transports
        .iter()
        .map(|transport| media("epoll", transport, 80, &[3.0]));
    Document {
        failures: Vec::from_iter(failures.iter().map(|what| format!("{what}: connect: timed out"))),
        ..of(rows.collect())
    }
}

#[test]
fn a_variant_that_has_failed_without_a_row_is_a_regression() {
    for (before, after) in [
        (&["wss", "quic"][..], &["wss"][..]),
        (&["quic"], &[]),
        // The only other row is no substitute.
        (&["quic"], &["wss"]),
    ] {
        let (result, text) = compared(&night(before, &[]), &night(after, &["media quic"]));
        let error = result.expect_err(&text).to_string();
        assert!(error.contains("have failed"), "{error}");
        assert!(
            text.contains("timed out") && !text.contains("Nothing is worse"),
            "{text}"
        );
    }
}

#[test]
fn other_failures_and_missing_rows_are_no_regression() {
    let both = night(&["wss", "quic"], &[]);
    for after in [
        night(&["wss"], &[]),
        night(&["wss", "quic"], &["media quic"]),
        night(&["wss"], &["media ws"]),
        night(&["wss"], &["ingest quic"]),
    ] {
        let (result, text) = compared(&both, &after);
        assert!(result.is_ok() && text.contains("Nothing is worse"), "{text}");
    }
    assert!(compared(&night(&["wss"], &["media quic"]), &both).0.is_ok());
}

#[test]
fn baselines_or_invalid_rows_alone_do_not_show_that_nothing_is_worse() {
    let mut baselines = document();
    baselines.rows.retain(RowDocument::is_baseline);
    let mut invalid = night(&["wss"], &[]);
    invalid.rows[0].invalid_reason = Some("the run was cut short".into());

    for (before, after) in [(document(), baselines), (night(&["wss"], &[]), invalid)] {
        let (result, text) = compared(&before, &after);
        assert!(result.is_ok() && !text.contains("Nothing is worse"), "{text}");
    }
}

#[test]
fn an_invalid_row_is_never_better() {
    let slow = of(vec![media("epoll", "ws", 80, &[9.0])]);
    let mut fast = of(vec![media("epoll", "ws", 80, &[3.0])]);
    assert!(Comparison::new(&slow, &fast, 0.1).count(Verdict::Better) > 0);

    fast.rows[0].invalid_reason = Some("the generator fell behind".into());
    assert_eq!(Comparison::new(&slow, &fast, 0.1).count(Verdict::Better), 0);
    assert!(Comparison::new(&fast, &slow, 0.1).count(Verdict::Worse) > 0);
}

/// A report of one row with this name and this figure.
fn with_figure(name: &str, figure: Figure, value: f64) -> Document {
    let mut report = of(vec![media("epoll", "ws", 1, &[3.0])]);
    let row = &mut report.rows[0];
    row.name = name.into();
    for figures in [&mut row.median, &mut row.runs[0]] {
        figures.insert(figure.key.into(), value);
    }
    report
}

#[test]
fn a_main_figure_is_judged_in_the_direction_of_its_row() {
    for (name, figure) in [
        ("media", figure::GAP_MS),
        ("cluster-failover", figure::SERVED_S),
        ("cluster-idle", figure::RATE_PER_S),
    ] {
        let [low, high] = [2.0, 100.0].map(|value| with_figure(name, figure, value));
        let (result, text) = compared(&low, &high);
        assert_matches!(result, Err(Error::Worse(1)), "{name}: {text}");
    }
}

#[test]
fn a_corrected_figure_is_not_judged_against_an_older_report_which_still_has_its_rows_paired() {
    let [mut old, mut new] = [2.0, 50.0].map(|percent| with_figure("media", figure::FROZEN_PERCENT, percent));
    old.revision = 0;
    new.rows[0].settings.insert("viewers".into(), 4_usize.into());

    let (result, text) = compared(&old, &new);
    assert!(result.is_ok() && text.contains("1 are not judged"), "{text}");
}

#[test]
fn the_score_of_a_recorded_voice_and_the_links_figures_are_not_judged_against_revision_2() {
    let downlink = &figure::link::DIRECTIONS[1];
    for (figure, voice, is_judged) in [
        (figure::MOS, "steady", true),
        (figure::MOS, "opus.txt", false),
        (downlink.retransmitted, "steady", false),
        (downlink.rtt, "steady", false),
        (downlink.window, "steady", false),
    ] {
        let mut reports = [1.0, 4.0].map(|value| with_figure("media", figure, value));
        reports[0].revision = 2;
        for report in &mut reports {
            report.rows[0].settings.insert("voice".into(), voice.into());
        }
        let [old, new] = &reports;
        let is_worse = compared(old, new).0.is_err() || compared(new, old).0.is_err();
        assert_eq!(is_worse, is_judged, "{} {voice}", figure.key);
    }
}

#[test]
fn only_a_sender_that_adapts_is_not_judged_against_a_report_without_the_pacer() {
    for (adapts, revision, is_judged) in [(true, 1, false), (true, 2, true), (false, 1, true)] {
        let mut reports = [2.0, 50.0].map(|percent| with_figure("media", figure::FROZEN_PERCENT, percent));
        reports[0].revision = revision;
        for report in reports.iter_mut().filter(|_| adapts) {
            report.rows[0].settings.insert("adapt".into(), "nada".into());
        }

        let (result, text) = compared(&reports[0], &reports[1]);
        assert_eq!(
            (result.is_err(), !text.contains("not judged")),
            (is_judged, is_judged),
            "{text}"
        );
    }
}

#[test]
fn only_a_clip_is_not_judged_against_a_report_in_which_it_began_anywhere() {
    for (traffic, has_pictures, is_judged) in [
        ("clip.csv", true, false),
        ("call.csv", false, true),
        ("video", true, true),
    ] {
        let mut reports = [2.0, 50.0].map(|ms| with_figure("media", figure::P99_MS, ms));
        for report in &mut reports {
            report.rows[0].settings.insert("traffic".into(), traffic.into());
        }
        // The older report has no score for the pictures, since its run met no key frame.
        reports[0].revision = 1;
        if has_pictures {
            let shown = figure::PICTURES_SHOWN_PERCENT.key;
            reports[1].rows[0].median.insert(shown.into(), 100.0);
        }

        let (result, text) = compared(&reports[0], &reports[1]);
        assert_eq!(result.is_err(), is_judged, "{traffic}: {text}");
    }
}

/// A report of video over QUIC with these further figures.
fn video(frozen_percent: f64, figures: &[(Figure, f64)]) -> Document {
    let mut row = media("epoll", "quic-streams", 1, &[3.0]);
    row.runs[0].extra.extend(figures);
    row.runs[0].extra.extend([
        (figure::PICTURES_SHOWN_PERCENT, 100.0),
        (figure::FROZEN_PERCENT, frozen_percent),
    ]);
    of(vec![row])
}

/// Whether a report that is far worse than `before` counts as a regression. Otherwise, the comparison must say why not.
fn is_judged(before: &Document, after: &Document) -> bool {
    let (result, text) = compared(before, after);
    assert_eq!(result.is_ok(), text.contains("copies in only one"), "{text}");
    result.is_err()
}

#[test]
fn rows_are_judged_only_if_the_same_ends_have_sent_copies() {
    let with_copies = |frozen_percent, [senders, relay]: [f64; 2]| {
        let copies = [
            (figure::SENDER_REPEATED_PERCENT, senders),
            (figure::REPEATED_PERCENT, relay),
        ];
        video(frozen_percent, &copies)
    };
    for (before, after, expected) in [
        ([0.0, 0.0], [0.0, 0.0], true),
        ([80.0, 80.0], [70.0, 75.0], true),
        ([80.0, 80.0], [0.0, 0.0], false),
        ([0.0, 0.0], [0.0, 80.0], false),
        ([80.0, 0.0], [0.0, 0.0], false),
        ([80.0, 80.0], [0.0, 80.0], false),
    ] {
        let is_judged = is_judged(&with_copies(1.0, before), &with_copies(6.0, after));
        assert_eq!(is_judged, expected, "{before:?}, {after:?}");
    }
}

#[test]
fn the_uncounted_copies_of_an_earlier_reports_senders_follow_from_its_link_and_settings() {
    let [uplink, _] = &figure::link::DIRECTIONS;
    let today = video(6.0, &[(figure::SENDER_REPEATED_PERCENT, 0.0)]);
    for (loss_percent, profile, flag, expected) in [
        (2.0, "recovery calls, repeats video", "", false),
        (0.0, "recovery calls, repeats video", "", true),
        (2.0, "recovery calls, repeats video", " --no-sender-repeats", true),
        (2.0, "recovery calls, repeats off", "", true),
        (2.0, "recovery rfc9002, repeats video", "", true),
        // Release 0.12.0 had no copies.
        (2.0, "recovery calls, send_window 4194304", "", true),
    ] {
        let mut earlier = video(1.0, &[(uplink.lost, loss_percent)]);
        earlier.command += flag;
        earlier.conditions.insert("QUIC profile".into(), profile.into());
        assert_eq!(
            is_judged(&earlier, &today),
            expected,
            "{loss_percent} %, {profile}{flag}"
        );
    }
}
