//! The scoring against closed forms, on a scripted clock.

use super::*;
use crate::base::options::tests::parse;
use crate::figure::{self, Figure, Figures};

const MS: u64 = 1_000_000;
/// The video has 25 pictures a second, and a key frame every 2 s.
const PERIOD_MS: u64 = 40;
const GROUP: u64 = 50;
const KEY_PIECES: u16 = 10;
const OTHER_PIECES: u16 = 2;
const PATH_MS: u64 = 300;

fn audience(options: &str, connections: usize, pictures: u64) -> Audience {
    let args = parse(&format!("media --spawn --traffic video --frames 25 {options}")).expect("arguments");
    let plan = Plan::all(&args).expect("a plan")[0];
    let calls = Vec::from_iter(0..connections / plan.participants);
    Audience::new(plan, calls, 0, pictures * PERIOD_MS * MS, None)
}

/// Plays pictures from one sender to one viewer. `extra_ms` gets the number of a picture and of a piece within it, and
/// returns by how much that piece is slower than the path, or `None` if it is lost.
fn play(pictures: u64, first_key: u64, mut extra_ms: impl FnMut(u64, u16) -> Option<u64>) -> Audience {
    let mut audience = audience("--participants 2 --senders 1", 2, pictures);
    let mut under_way = std::collections::BTreeSet::new();
    let mut first_piece = 0;

    for number in 0..=pictures {
        let due_ns = number * PERIOD_MS * MS;
        while let Some(&(at_ns, piece)) = under_way.first()
            && (at_ns <= due_ns || number == pictures)
        {
            under_way.pop_first();
            audience.arrive(1, 0, piece, at_ns, PATH_MS * MS);
        }
        if number == pictures {
            break;
        }

        let is_key = number % GROUP == first_key;
        let pieces = if is_key { KEY_PIECES } else { OTHER_PIECES };
        let picture = Picture {
            due_ns,
            first_piece,
            pieces,
            bytes: 1000,
            is_key,
            sent_ns: None,
        };
        audience.send(0, picture);
        for piece in 0..pieces {
            let arrival = extra_ms(number, piece).map(|ms| (due_ns + (PATH_MS + ms) * MS, first_piece));
            under_way.extend(arrival);
            first_piece += 1;
        }
    }
    audience
}

fn closed(audience: Audience, pictures: u64) -> Seen {
    audience.close(pictures * PERIOD_MS * MS, PATH_MS * MS)
}

/// The figures of 10 s that begin with a key frame.
fn score(extra_ms: impl FnMut(u64, u16) -> Option<u64>) -> Figures {
    figure::by_key(closed(play(250, 0, extra_ms), 250).figures())
}

#[track_caller]
fn assert_percents(figures: &Figures, shown: f64, frozen: f64) {
    let is_near = |figure: Figure, expected: f64| (figures[figure.key] - expected).abs() < 1e-6;
    assert!(
        is_near(figure::PICTURES_SHOWN_PERCENT, shown) && is_near(figure::FROZEN_PERCENT, frozen),
        "{figures:?}"
    );
}

#[test]
fn a_long_clean_path_shows_every_picture_when_its_last_piece_arrives() {
    let figures = score(|_, piece| Some(u64::from(piece) * 10));
    assert_percents(&figures, 100.0, 0.0);

    // One picture in 50 is a key frame.
    let latencies_ms = [
        figures[figure::PICTURE_P50_MS.key],
        figures[figure::PICTURE_P99_MS.key],
    ];
    assert_eq!(latencies_ms.map(f64::floor), [310.0, 390.0]);
}

#[test]
fn a_lost_piece_costs_the_pictures_up_to_the_next_key_frame() {
    // Pictures 70 to 99 are missing, so picture 69 stays for 31 periods.
    let figures = score(|picture, piece| ((picture, piece) != (70, 1)).then_some(0));
    assert_percents(&figures, 88.0, 12.4);
}

#[test]
fn a_viewer_whose_key_frames_are_all_damaged_sees_nothing() {
    let figures = score(|_, piece| (piece != KEY_PIECES - 1).then_some(0));
    assert_percents(&figures, 0.0, 100.0);
    assert!(!figures.contains_key(figure::PICTURE_P50_MS.key));

    // That holds also if the run is shorter than a freeze.
    let short = closed(play(3, 0, |_, _| None), 3);
    assert_percents(&figure::by_key(short.figures()), 0.0, 100.0);
}

#[test]
fn freezes_at_both_ends_of_the_run_count() {
    assert_percents(&score(|picture, _| (picture != 0).then_some(0)), 80.0, 20.0);
    assert_percents(&score(|picture, _| (picture != 225).then_some(0)), 90.0, 10.4);
}

#[test]
fn a_late_piece_holds_up_the_following_pictures_and_freezes_from_the_threshold_on() {
    // A picture that should stay for 40 ms is frozen from 190 ms on.
    let late_by = |ms| score(|picture, piece| Some(if (picture, piece) == (70, 0) { ms } else { 0 }));
    assert_percents(&late_by(149), 100.0, 0.0);
    assert_percents(&late_by(150), 100.0, 1.9);

    // The three slowest of 250 pictures have waited 400, 360 and 320 ms.
    assert_eq!(
        late_by(400)[figure::PICTURE_P99_MS.key].floor(),
        (PATH_MS + 320) as f64
    );
}

/// The figures of pictures that are due at these times, each a key frame of one piece with this extra delay.
fn timed(pictures_ms: &[(u64, u64)], length_ms: u64) -> Figures {
    let mut audience = audience("--participants 2 --senders 1", 2, length_ms / PERIOD_MS);
    for (first_piece, (due_ms, extra_ms)) in (0..).zip(pictures_ms) {
        let picture = Picture {
            due_ns: due_ms * MS,
            first_piece,
            pieces: 1,
            bytes: 1000,
            is_key: true,
            sent_ns: None,
        };
        audience.send(0, picture);
        audience.arrive(
            1,
            0,
            first_piece,
            (due_ms + PATH_MS + extra_ms) * MS,
            PATH_MS * MS,
        );
    }
    figure::by_key(audience.close(length_ms * MS, PATH_MS * MS).figures())
}

#[test]
fn a_senders_pause_is_no_freeze_and_ages_no_picture() {
    let in_time = timed(&[(0, 0), (3000, 0), (4000, 0)], 10_000);
    assert_percents(&in_time, 100.0, 0.0);
    assert_eq!(in_time["picture_age_ms"].round(), PATH_MS as f64);

    // Only the time by which the picture after a pause is late counts.
    assert_percents(&timed(&[(0, 0), (3000, 500), (4000, 0)], 10_000), 100.0, 5.0);
}

#[test]
fn a_slide_show_stays_frozen_however_long_it_lasts() {
    // Only the key frames arrive, for ten minutes.
    let seen = closed(
        play(15_000, 0, |picture, _| (picture % GROUP == 0).then_some(0)),
        15_000,
    );
    assert_percents(&figure::by_key(seen.figures()), 2.0, 100.0);
}

#[test]
fn the_age_on_the_screen_shows_both_delay_and_freezes() {
    // A picture is on average half a period older than when it arrived.
    assert_eq!(score(|_, _| Some(0))["picture_age_ms"].round(), 320.0);
    let only_key_frames = score(|picture, _| (picture % GROUP == 0).then_some(0));
    assert_eq!(only_key_frames["picture_age_ms"].round(), 1300.0);
}

#[test]
fn pictures_that_a_key_frame_has_overtaken_count_as_shown_but_end_no_freeze() {
    // Picture 90 arrives in the middle of a second freeze, which lasts from picture 109 to 150.
    let figures = score(|picture, _| match picture {
        90 => Some(1600),
        110 => None,
        _ => Some(0),
    });
    assert_percents(&figures, 84.0, 4.4 + 16.4);
    let without_second_freeze = score(|picture, _| Some(if picture == 90 { 1600 } else { 0 }));
    assert_percents(&without_second_freeze, 100.0, 4.4);
}

#[test]
fn counting_begins_at_the_first_key_frame() {
    let seen = closed(play(250, 20, |picture, _| (picture >= 20).then_some(0)), 250);
    let figures = figure::by_key(seen.figures());
    assert_eq!(figures[figure::PICTURES_EXPECTED.key], 230.0);
    assert_percents(&figures, 100.0, 0.0);

    let without_key_frame = closed(play(10, 20, |_, _| Some(0)), 10);
    assert_eq!(without_key_frame.figures(), [(figure::PICTURES_EXPECTED, 0.0)]);
}

#[test]
fn random_loss_shows_the_share_that_probability_gives_in_bounded_memory() {
    let pictures = 4000 * GROUP;
    let mut rng = fastrand::Rng::with_seed(1);
    let audience = play(pictures, 0, |_, _| (rng.f64() >= 0.01).then_some(0));

    let remembered = (REMEMBERED_NS / (PERIOD_MS * MS)) as usize + 1;
    assert!(audience.sent[0].recent.len() <= remembered && audience.views[1].arrived.len() <= remembered);

    // Picture n of a group needs all pieces of the key frame and of n further pictures.
    let chance = |n: u64| 0.99_f64.powi(i32::from(KEY_PIECES) + i32::from(OTHER_PIECES) * n as i32);
    let expected = 100.0 * (0..GROUP).map(chance).sum::<f64>() / GROUP as f64;
    let figures = figure::by_key(closed(audience, pictures).figures());
    assert!(
        (figures[figure::PICTURES_SHOWN_PERCENT.key] - expected).abs() < 2.0,
        "{figures:?}, {expected}"
    );
}

#[test]
fn each_viewer_of_each_sender_counts_and_threads_add_up() {
    // Two calls of three have two senders each. One key frame of the second call reaches one of its viewers.
    let mut audience = audience("--participants 3 --senders 2", 6, 25);
    let picture = Picture {
        due_ns: 0,
        first_piece: 0,
        pieces: 1,
        bytes: 1000,
        is_key: true,
        sent_ns: None,
    };
    for connection in [0, 1, 3, 4] {
        audience.send(connection, picture);
    }
    audience.arrive(5, 1, 0, 1300 * MS, PATH_MS * MS);
    let one_thread = closed(audience, 25);
    assert_percents(&figure::by_key(one_thread.figures()), 12.5, 100.0);

    // Another machine has shown 8 pictures, in 0.32 s. Its results travel as JSON.
    let text = serde_json::to_string(&closed(play(8, 0, |_, _| Some(0)), 8)).expect("JSON");
    let both = one_thread.with(serde_json::from_str(&text).expect("its own text"));
    assert_percents(&figure::by_key(both.figures()), 56.25, 800.0 / 8.32);
}

#[test]
fn the_time_series_shows_when_pictures_were_missing() {
    let seen = closed(play(250, 0, |picture, _| (picture != 75).then_some(0)), 250);
    let samples = seen.into_pictures().samples;
    let dark = samples
        .iter()
        .filter(|sample| sample[figure::PICTURES_SHOWN_PERCENT.key] == 0.0);
    let dark_s = Vec::from_iter(dark.map(|sample| sample["at_s"]));
    assert_eq!((samples.len(), dark_s.len(), dark_s[0]), (100, 10, 3.1));

    let frozen_s: f64 = samples.iter().map(|sample| sample["frozen_s"]).sum();
    assert!((frozen_s - 1.04).abs() < 1e-6, "{frozen_s}");
}

/// Plays a second from one sender to two viewers. The second viewer's first picture is 500 ms late, and its 21st is lost.
fn play_beside_a_bad_viewer(log: Option<Log>) -> Seen {
    let args = parse("media --spawn --traffic video --frames 25 --participants 3 --senders 1 --link only=1");
    let plan = Plan::all(&args.expect("arguments")).expect("a plan")[0];
    let mut audience = Audience::new(plan, vec![7], 0, 1000 * MS, log);

    for number in 0..25 {
        let due_ns = number * PERIOD_MS * MS;
        let picture = Picture {
            due_ns,
            first_piece: number,
            pieces: 1,
            bytes: 1000,
            is_key: number == 0,
            sent_ns: None,
        };
        audience.send(0, picture);
        audience.leave(0, number, due_ns + 7 * MS);
        audience.arrive(1, 0, number, due_ns + PATH_MS * MS, PATH_MS * MS);
        if number == 13 {
            audience.arrive(2, 0, 0, (PATH_MS + 500) * MS, PATH_MS * MS);
        }
        if ![0, 20].contains(&number) {
            audience.arrive(2, 0, number, due_ns + PATH_MS * MS, PATH_MS * MS);
        }
    }
    closed(audience, 25)
}

#[test]
fn the_viewers_on_a_bad_link_are_scored_apart_and_the_worst_one_is_named() {
    let figures = figure::by_key(play_beside_a_bad_viewer(None).figures());
    assert_percents(&figures, 90.0, 37.0);

    // The bad viewer waits for 500 ms at the start, and keeps picture 19 for the last 240 ms.
    let names = [
        figure::GOOD_SHOWN_PERCENT,
        figure::GOOD_FROZEN_PERCENT,
        figure::BAD_SHOWN_PERCENT,
        figure::BAD_FROZEN_PERCENT,
        figure::WORST_FROZEN_PERCENT,
    ];
    assert_eq!(
        names.map(|name| figures[name.key]),
        [100.0, 0.0, 80.0, 74.0, 74.0]
    );
}

#[test]
fn each_picture_has_one_line_for_each_viewer() -> std::io::Result<()> {
    use std::io::Seek as _;

    let output = tempfile::NamedTempFile::new()?;
    let writer = log::Writer::start(output.path()).expect("a writer");
    play_beside_a_bad_viewer(Some(writer.log()));
    let mut file = writer.finish().expect("the lines");
    file.rewind()?;
    let text = std::io::read_to_string(file)?;

    assert_eq!(text.lines().count(), 50);
    for line in [
        "7,0,1,0,1000,true,0.000,300.000,300.000,7.000",
        "7,0,2,1,1000,false,40.000,340.000,800.000,47.000",
        "7,0,2,20,1000,false,800.000,,,807.000",
        "7,0,2,21,1000,false,840.000,1140.000,,847.000",
    ] {
        assert!(
            text.lines().any(|written| written == line),
            "{line} is not in {text}"
        );
    }
    Ok(())
}
