//! Marked video through the bottleneck, on the control stream and on the media stream.

use super::*;
use crate::quic::Recovery;
use drover_wire::id::CallId;
use drover_wire::weald::video::{COUNTER_MASK, Mark};

/// A viewer without features gets video on the control stream, and one who takes datagrams on the media stream.
const VIEWERS: [Features; 2] = [Features::NONE, Features::MEDIA_DATAGRAMS];

pub(super) fn marked_frame(seq: u64, payload_bytes: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    Frame::Media {
        call_id: CallId([1; 16]),
        stream: [0; 4],
        seq,
        ct: &vec![0; payload_bytes],
    }
    .encode(&mut frame);
    frame
}

/// The frames of the picture that is due at this time, numbered from `next` on.
pub(super) fn marked_picture(ms: u64, pieces: usize, next: &mut u64) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    for place in 0..pieces {
        let begins_group = place == 0 && ms.is_multiple_of(2000);
        let mark = if begins_group { Mark::KeyFrame } else { Mark::Other };
        frames.push(marked_frame(mark.seq(*next), PIECE_BYTES - 40));
        *next += 1;
    }
    frames
}

fn marked(features: Features, kbit_per_s: u64) -> Setup {
    Setup {
        is_marked: true,
        ..video(features, kbit_per_s)
    }
}

/// The video of a [`Camera`] on a path with a queue of 64 KiB.
pub(super) fn filmed(features: Features, kbit_per_s: u64, seed: u64) -> Setup {
    let mut setup = Setup {
        camera_ms: 0..u64::MAX,
        queue_ms: (65_536 * 8 / kbit_per_s) as u32,
        seed,
        ..video(features, kbit_per_s)
    };
    setup.tuning.time_threshold_permille = 1125;
    setup
}

/// The number of gaps in what has arrived. Each must end with a key frame.
fn skips(outcome: &Outcome) -> usize {
    let mut skips = 0;
    for pair in outcome.marked.windows(2) {
        if pair[1] & COUNTER_MASK != (pair[0] & COUNTER_MASK) + 1 {
            assert_eq!(
                Mark::of(pair[1]),
                Some(Mark::KeyFrame),
                "a group has lost its middle"
            );
            skips += 1;
        }
    }
    skips
}

#[test]
fn a_video_that_exceeds_the_path_loses_only_the_ends_of_its_groups() {
    for features in VIEWERS {
        let setup = Setup {
            frame_gap_ms: Some(20),
            ..marked(features, 2200)
        };
        let outcome = run(7, setup);

        let sent: usize = (0..7000).map(video_pieces).sum();
        assert_eq!(skips(&outcome), 3, "{features:?}");
        assert!(outcome.marked.len() > sent / 2, "{features:?}");
        // Voice does not wait for the video's backlog of half a second.
        assert!(
            outcome.frames_ms.len() > 330,
            "{features:?}: {}",
            outcome.frames_ms.len()
        );
        assert!(outcome.age_ms(50) < 200, "{features:?}: {}", outcome.age_ms(50));
    }
}

/// In these runs, three checks behind a full congestion window find no queue of the relay's own.
#[test]
fn a_videos_backlog_is_not_taken_for_a_longer_path() {
    for seed in [0, 18] {
        let outcome = run(34, filmed(STREAMS, 730, seed));
        let percent = camera::frozen_percent(&outcome.shown_ms, 4000);
        assert!(percent < 33.0, "seed {seed}: {percent}");
    }
}

#[test]
fn messages_pass_a_video_that_is_behind_and_cost_it_no_piece() {
    let setup = Setup {
        envelope_gap_ms: Some(2500),
        ..marked(Features::NONE, 1500)
    };
    let outcome = run(9, setup);
    assert!(outcome.envelopes >= 1);
    assert!(skips(&outcome) >= 3);
}

#[test]
fn stored_messages_and_a_video_that_exceeds_the_path_each_get_half_of_what_voice_leaves() {
    for features in [Features::NONE, STREAMS, Features::MEDIA_DATAGRAMS, Features::ALL] {
        for queue_ms in [100, 1000] {
            let beside = |envelope_gap_ms| {
                let setup = Setup {
                    queue_ms,
                    envelope_gap_ms,
                    frame_gap_ms: Some(20),
                    ..marked(features, 2000)
                };
                run(8, setup)
            };
            let outcome = beside(Some(50));

            let stored_bytes = outcome.envelopes as usize * ENVELOPE_BYTES;
            let stored_percent = 100 * stored_bytes / (stored_bytes + outcome.marked.len() * PIECE_BYTES);
            let voice_percent = 100 * outcome.frames_ms.len() / beside(None).frames_ms.len();
            let used_percent = outcome.passed * 100 / 2_000_000;
            let found = (stored_percent, voice_percent, used_percent);
            assert!(
                (40..=60).contains(&stored_percent) && voice_percent >= 95 && used_percent >= 85,
                "{features:?}, {queue_ms} ms: {found:?}"
            );
        }
    }
}

#[test]
fn a_group_that_its_client_does_not_read_holds_no_video_back() {
    for features in [STREAMS, Features::ALL] {
        let pieces_beside = |envelope_gap_ms| {
            let setup = Setup {
                envelope_gap_ms,
                ignores_groups: true,
                ..marked(features, 2500)
            };
            // The group's flow-control window is full after about 8 s.
            let mut world = start(setup);
            world.run_until(10_000);
            world.outcome.marked.clear();
            world.run_until(14_000);
            world.outcome.marked.len()
        };
        let (beside, alone) = (pieces_beside(Some(50)), pieces_beside(None));
        assert!(beside * 10 >= alone * 9, "{features:?}: {beside} of {alone}");
    }
}

#[test]
fn under_random_loss_video_keeps_its_window_and_all_its_pieces() {
    for features in VIEWERS {
        let lossy = || Setup {
            loss_period: Some(50),
            ..marked(features, 100_000)
        };
        let outcome = run(5, lossy());
        assert_eq!((skips(&outcome), outcome.window), (0, 65_536), "{features:?}");

        let mut standard = lossy();
        standard.tuning.set_recovery(Recovery::Rfc9002);
        assert!(run(5, standard).window < 32_768, "{features:?}");
    }
}

#[test]
fn a_video_resumes_soon_after_its_path_has_nearly_failed() {
    for features in VIEWERS {
        let setup = Setup {
            queue_ms: 1000,
            dip_ms: 3500..5000,
            ..marked(features, 10_000)
        };
        let outcome = run(8, setup);

        // The first group that begins after the dip.
        let first: usize = (0..6000).map(video_pieces).sum();
        let sent: usize = (6000..8000).map(video_pieces).sum();
        let counters = outcome.marked.iter().map(|seq| (seq & COUNTER_MASK) as usize);
        let arrived = counters.filter(|counter| *counter >= first).count();
        assert!(arrived * 10 >= sent * 9, "{features:?}: {arrived} of {sent}");
    }
}

#[test]
fn a_light_video_gets_through_a_queue_that_others_have_filled() {
    for features in VIEWERS {
        // The round trip grows by 300 ms, and later the queue overflows once.
        let setup = Setup {
            is_light: true,
            upload_ms: 1000..1600,
            outage_ms: 3000..3100,
            ..marked(features, 2000)
        };
        let outcome = run(12, setup);

        // The model of the path holds the video back for a second, until it knows that the queue is not its own.
        let later_pieces = outcome
            .marked
            .iter()
            .filter(|seq| *seq & COUNTER_MASK >= 50)
            .count();
        assert!(
            skips(&outcome) <= 1 && outcome.marked.len() >= 275,
            "{features:?}: {}",
            outcome.marked.len()
        );
        assert!(later_pieces >= 245, "{features:?}: {later_pieces}");
    }
}

#[test]
fn an_ecn_mark_withdraws_the_window_for_video() {
    let setup = Setup {
        loss_period: Some(50),
        congested_ms: 2500..2600,
        ..marked(Features::NONE, 100_000)
    };
    assert!(run(3, setup).window < 32_768);
}

/// A call with voice, in which a camera is on for the first two seconds.
fn after_a_camera(features: Features) -> World {
    start(Setup {
        camera_ms: 0..2000,
        frame_gap_ms: Some(20),
        loss_period: Some(50),
        ..video(features, 100_000)
    })
}

#[test]
fn the_window_for_video_ends_30_s_after_the_camera_and_returns_with_it() {
    for features in VIEWERS {
        let mut world = after_a_camera(features);
        let window_at = |world: &mut World, ms| {
            world.run_until(ms);
            world.pair.connection.quic.congestion_state().window()
        };
        assert_eq!(window_at(&mut world, 31_500), 65_536, "{features:?}");
        assert!(window_at(&mut world, 32_500) < 32_768, "{features:?}");

        world.setup.camera_ms.end = u64::MAX;
        assert_eq!(window_at(&mut world, 32_501), 65_536, "{features:?}");
    }
}

#[test]
fn voice_gets_the_cap_for_a_slow_path_back_after_the_camera() {
    let mut world = after_a_camera(STREAMS);
    world.run_until(33_000);

    // From about 240 kbit/s on, a path counts as slow only at times, because its lost packets add to its rate.
    world.setup = Setup {
        queue_ms: 60,
        ..call(STREAMS, 200, 5)
    };
    world.run_until(38_000);
    let dropped_before = world.link.dropped;
    world.run_until(43_000);
    let dropped_percent = (world.link.dropped - dropped_before) * 100 / (5 * 25_000);
    // Without the cap, the queue drops two thirds as many bytes as the path carries.
    assert!(dropped_percent < 35, "{dropped_percent}");
}
