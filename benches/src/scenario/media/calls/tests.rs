//! Tests of a thread's participants, on a scripted clock.

mod adapting;

use super::*;
use crate::base::options::tests::parse;
use crate::figure;
use std::assert_matches;

use crate::client::wsframe::encoded;
use crate::scenario::media::listener;
use drover_wire::weald::frame::Frame;

const MS: u64 = 1_000_000;

fn calls(line: &str) -> Calls {
    Calls::new(Plan::all(&parse(line).expect("arguments")).expect("a plan")[0])
}

/// The pieces that a participant sends when it settles.
fn settled(load: &mut Calls, connection: usize, now_ns: u64) -> Vec<Piece> {
    let mut outbox = Outbox::default();
    load.settle(connection, now_ns, &mut outbox);
    outbox.pictures.iter().flat_map(Picture::pieces).collect()
}

/// A generator that catches up gets rate limit errors, and the measurement continues. Other errors end
/// it.
#[test]
fn a_cap_that_was_passed_is_counted_unless_the_plan_exceeds_it() {
    let error = |code| {
        encoded(&Frame::Error {
            code,
            retry_after_s: 1,
            detail: &[0; 8],
        })
    };
    let (mut within, capped) = (calls("media --spawn"), error(Code::GroupIngressLimited));
    assert!(within.frame(0, &capped).is_ok() && within.frame(3, &capped).is_ok());
    assert_eq!(within.counts.refused, 2);
    let foreign = error(Code::WriterNotInAccessSet);
    assert_matches!(within.frame(0, &foreign), Err(Error::Refused { .. }));
    let beyond = calls("media --spawn --traffic video").frame(0, &capped);
    assert_matches!(beyond, Err(Error::Usage(said)) if said.contains("DROVER_LAB=on"));
}

#[test]
fn the_frame_that_keeps_a_call_is_counted_by_no_run() {
    let mut load = calls("media --spawn --calls 1 --participants 2");
    (0..2).for_each(|place| load.add(0, CallId([1; 16]), place));
    load.is_refreshing = true;
    let piece = settled(&mut load, 1, 5).remove(0);

    // It may arrive before the first run, or in the middle of one.
    for now_ns in [6, 30] {
        load.piece(piece.clone());
        settled(&mut load, 0, now_ns);
        assert_eq!((load.counts.delivered, load.counts.expected), (0, 0));
        load.begin(1, 10);
        load.open_window(20, 1000);
    }
}

#[test]
fn a_replay_waits_for_the_window() {
    let (mut load, mut out) = (
        calls("media --spawn --calls 1 --participants 2"),
        Outbox::default(),
    );
    (0..2).for_each(|place| load.add(0, CallId([1; 16]), place));
    load.replay = Some(Replay::new(drover_wire::id::GroupId([2; 32]), 1000));
    load.begin(1, 0);
    load.settle(0, 5, &mut out);
    assert!(out.frames.is_empty());
    load.open_window(10, 1000);
    load.settle(0, 20, &mut out);
    assert!(!out.frames.is_empty());
}

/// On a scripted clock, the generator stands still from 200 to 700 ms of a second, and each frame travels for 1 ms.
#[test]
fn latency_counts_from_the_time_a_frame_was_due() {
    let mut load = calls("media --spawn --calls 1 --participants 2 --senders 1");
    (0..2).for_each(|place| load.add(0, CallId([1; 16]), place));
    load.begin(1, 0);
    load.open_window(0, 1_000_000_000);
    while let Some(Due {
        at_ns: due_ns,
        connection: sender,
        ..
    }) = load.next_due()
    {
        let is_stopped = (200_000_000..700_000_000).contains(&due_ns);
        let now_ns = if is_stopped { 700_000_000 } else { due_ns };
        load.due = load.queue.pop().map(|Reverse(due)| due);
        let piece = settled(&mut load, sender, now_ns).remove(0);
        load.piece(piece);
        settled(&mut load, 1, now_ns + 1_000_000);
    }
    assert!(load.has_sent_all() && load.outstanding() == 0 && load.counts.delivered == 50);
    let ms = |histogram: &Latencies| histogram.value_at_quantile(0.99) / 1_000_000;
    assert_eq!((ms(&load.latencies), ms(&load.late)), (501, 500));
    // Those due from 200 to 620 ms miss the buffer of 60 ms.
    let figures = listener::figures(&load.close(1_100_000_000), None);
    assert!(
        figures.contains(&(figure::BURST_MAX, 22.0)) && figures.contains(&(figure::TOO_LATE_PERCENT, 44.0))
    );
}

/// Plays 4 s of video to one viewer, over a connection on which `backlog_bytes` wait. `delay_ns` says how long a picture
/// travels, or that it is lost. Returns the pictures that were sent.
fn play_video(backlog_bytes: usize, delay_ns: impl Fn(&Picture) -> Option<u64>) -> (Calls, Vec<Picture>) {
    let mut load = calls("media --spawn --calls 1 --participants 2 --senders 1 --traffic video");
    (0..2).for_each(|place| load.add(0, CallId([1; 16]), place));
    load.begin(1, 0);
    load.open_window(0, 4_000_000_000);

    let mut sent = Vec::new();
    while let Some(Due {
        at_ns: due_ns,
        connection: sender,
        ..
    }) = load.next_due()
    {
        let mut outbox = Outbox {
            backlog_bytes,
            ..Outbox::default()
        };
        load.due = load.queue.pop().map(|Reverse(due)| due);
        load.settle(sender, due_ns, &mut outbox);

        for picture in outbox.pictures {
            if let Some(delay_ns) = delay_ns(&picture) {
                picture.pieces().for_each(|piece| load.piece(piece));
                settled(&mut load, 1, due_ns + delay_ns);
            }
            sent.push(picture);
        }
    }
    (load, sent)
}

#[test]
fn nothing_is_shown_without_the_key_frames() {
    for (loses_keys, shown_percent) in [(false, 100.0), (true, 0.0)] {
        let (mut load, sent) = play_video(0, |picture| {
            (!(loses_keys && picture.is_key)).then_some(1_000_000)
        });
        let keys = sent.iter().filter(|picture| picture.is_key);
        assert_eq!(Vec::from_iter(keys.map(|key| key.pieces().count())), [30, 30]);

        let figures = figure::by_key(load.take_seen().expect("a score").figures());
        assert_eq!(figures["pictures_shown_percent"], shown_percent);
        assert_eq!(figures["frozen_percent"], 100.0 - shown_percent);
    }
}

#[test]
fn what_arrives_after_the_run_is_delivered_but_adds_nothing_to_its_rate() {
    // The path carries half of the video's rate.
    let (load, sent) = play_video(0, |picture| Some(picture.label.due_ns));
    let in_time = sent
        .iter()
        .filter(|picture| picture.label.due_ns <= 2_000_000_000 && picture.label.due_ns > 0);
    assert_eq!(
        load.counts.carried_bytes,
        in_time.map(|picture| picture.bytes as u64).sum::<u64>()
    );
    assert_eq!(load.counts.delivered, load.counts.expected);
}

#[test]
fn what_exceeds_the_backlog_is_counted_as_the_generators_drop() {
    let (load, sent) = play_video(BACKLOG_BYTES_MAX, |_| None);
    assert!(sent.is_empty() && load.counts.dropped > 0);
    assert_eq!(load.counts.dropped, load.counts.sent);
}

/// Plays the calls of these options, and lets the pacers go on for up to half a second, as a worker does. `delay_ns` gets a
/// picture, the place of a recipient and the time, and says how long it travels there, or that it is lost.
fn play(options: &str, gaps: Gaps, mut delay_ns: impl FnMut(&Picture, usize, u64) -> Option<u64>) -> Calls {
    let line = format!("media --spawn {options}");
    let mut load = Calls { gaps, ..calls(&line) };
    let plan = load.plan;
    for (call, place) in (0..plan.connections()).map(|connection| plan.participant(connection)) {
        load.add(call, CallId([1; 16]), place);
    }
    load.begin(plan.calls, 0);
    load.open_window(0, (parse(&line).expect("arguments").seconds * 1e9) as u64);

    let mut under_way = std::collections::BTreeMap::<(u64, usize), Vec<Piece>>::new();
    let mut is_sending = true;
    loop {
        let next_due = load.next_due().map(|due| (due.at_ns, due.connection));
        let next_wake = load.adapting.as_ref().and_then(Adapting::next_wake);
        let events = [under_way.keys().next().copied(), next_due, next_wake];
        let Some(event @ (now_ns, connection)) = events.into_iter().flatten().min() else {
            return load;
        };
        if is_sending && now_ns >= load.ends_ns && (load.has_sent_all() || now_ns > load.ends_ns + 500 * MS) {
            load.stop_pacing();
            is_sending = false;
        }

        load.arrived = under_way.remove(&event).unwrap_or_default();
        if next_due == Some(event) {
            load.due = load.queue.pop().map(|Reverse(due)| due);
        }
        let mut outbox = Outbox::default();
        load.settle(connection, now_ns, &mut outbox);

        let (_, from) = plan.participant(connection);
        for picture in outbox.pictures {
            for to in plan.places().filter(|to| *to != from) {
                if let Some(ns) = delay_ns(&picture, to, now_ns) {
                    let pieces = under_way
                        .entry((now_ns + ns, connection - from + to))
                        .or_default();
                    pieces.extend(picture.pieces());
                }
            }
        }
    }
}

/// Plays a call of three for 10 s. `delay_ms` is as in [`play`], without the time.
fn play_meeting(options: &str, delay_ms: impl Fn(&Picture, usize) -> Option<u64>) -> Calls {
    let options = format!("--calls 1 --participants 3 --senders 1 --seconds 10 {options}");
    play(&options, Gaps::AreSkips, |picture, to, _| {
        Some(delay_ms(picture, to)? * MS)
    })
}

#[test]
fn a_voice_and_its_video_are_scored_apart() {
    for (late_kind, too_late_percent, picture_p50_ms) in
        [(Kind::Voice, 100.0, 20.0), (Kind::Plain, 0.0, 120.0)]
    {
        let mut load = play_meeting("--traffic steady --traffic video --size 2000", |picture, _| {
            assert_eq!(
                picture.label.kind == Kind::Voice,
                picture.bytes == 160 && !picture.is_video
            );
            Some(if picture.label.kind == late_kind { 120 } else { 20 })
        });

        let heard = load.close(11_000_000_000);
        assert_eq!((heard[1].sent, listener::lost_percent(&heard)), (500, Some(0.0)));
        assert!(listener::figures(&heard, None).contains(&(figure::TOO_LATE_PERCENT, too_late_percent)));
        let seen = figure::by_key(load.take_seen().expect("a score").figures());
        assert_eq!(
            (seen["pictures_shown_percent"], seen["picture_p50_ms"].round()),
            (100.0, picture_p50_ms)
        );
    }
}
