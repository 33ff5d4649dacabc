//! Speech beside a download or a video, with the model of the path. Most tests guard against one way to get such a model wrong.

use super::video::filmed;
use super::*;
use crate::quic::Recovery;

/// When the downloads begin.
const DOWNLOAD_FROM_MS: u64 = 2000;
/// Speech is *late* if it is lost, or arrives this long after the path's own delay.
const LATE_MS: u64 = 60;
const GAP_MS: u64 = 20;

/// A call in datagrams and an endless download, on a path with a queue of 64 KiB.
fn history(kbit_per_s: u64) -> Setup {
    Setup {
        queue_ms: (65_536 * 8 / kbit_per_s) as u32,
        envelope_gap_ms: Some(2),
        envelopes_from_ms: DOWNLOAD_FROM_MS,
        ..call(Features::ALL, kbit_per_s, GAP_MS)
    }
}

/// The same setup for a relay that has no model.
fn unmodelled(setup: Setup) -> Setup {
    Setup {
        lacks_model: true,
        ..setup
    }
}

/// The share of the speech of these seconds that was late, on a path with this delay.
fn late_percent_after(outcome: &Outcome, seconds: Range<u64>, delay_ms: u64) -> u64 {
    let spoken_ms = seconds.start * 1000..seconds.end * 1000;
    let is_in_time = |(at_ms, age_ms): &&(u64, u64)| {
        spoken_ms.contains(&(at_ms - age_ms)) && *age_ms <= delay_ms + LATE_MS
    };
    let in_time = outcome.frames_ms.iter().filter(is_in_time).count() as u64;
    100 - 100 * in_time * GAP_MS / (spoken_ms.end - spoken_ms.start)
}

fn late_percent(outcome: &Outcome, seconds: Range<u64>) -> u64 {
    late_percent_after(outcome, seconds, DELAY.as_millis() as u64)
}

/// Checks that at most `late_percent_max` of the speech beside a download is late, where most of it is without the model,
/// and that the download keeps `rate_percent_min` of its rate.
#[track_caller]
fn check_history(setup: impl Fn() -> Setup, late_percent_max: u64, rate_percent_min: u64) {
    let outcome = run(13, setup());
    let without = run(13, unmodelled(setup()));
    let late = late_percent(&outcome, 2..12);
    let rate_percent = 100 * outcome.envelopes / without.envelopes;

    assert!(late_percent(&without, 2..12) >= 60);
    assert!(
        late <= late_percent_max && rate_percent >= rate_percent_min,
        "{late} % late, {rate_percent} % of the rate"
    );
}

#[test]
fn speech_stays_in_time_beside_a_download() {
    check_history(|| history(1000), 5, 90);
    check_history(|| history(5000), 5, 90);
}

#[test]
fn speech_or_a_download_on_the_control_stream_gains_too() {
    for features in [STREAMS, Features::MEDIA_DATAGRAMS] {
        check_history(
            || Setup {
                features,
                ..history(1000)
            },
            5,
            90,
        );
    }
}

#[test]
fn jitter_costs_a_download_little_of_its_rate_and_speech_none_of_its_time() {
    for seed in 0..usual_or_long(1, 8) {
        check_history(
            || Setup {
                jitter_ms: 15,
                seed,
                ..history(5000)
            },
            4,
            75,
        );
    }
}

#[test]
fn under_jitter_a_download_soon_reaches_its_rate_although_each_packet_is_acknowledged() {
    let envelopes = |seed| {
        let mut setup = Setup {
            jitter_ms: 15,
            seed,
            ..history(10_000)
        };
        setup.tuning.ack_frequency = 1;
        run(7, setup).envelopes
    };
    // The path carries about 210.
    let counts = Vec::from_iter((0..3).map(envelopes));
    assert!(counts.iter().sum::<u64>() / 3 >= 135, "{counts:?}");
}

#[test]
fn a_peer_that_acknowledges_every_second_packet_gains_as_much() {
    let setup = || {
        let mut setup = history(1000);
        setup.tuning.ack_frequency = 0;
        setup
    };
    check_history(setup, 5, 90);
}

#[test]
fn the_models_own_queue_does_not_become_the_base() {
    let outcome = run(71, history(600));
    assert!(
        late_percent(&outcome, 5..70) <= 2,
        "{}",
        late_percent(&outcome, 5..70)
    );
}

#[test]
fn the_queue_of_a_download_that_begins_with_the_call_is_not_taken_for_jitter() {
    let outcome = run(
        8,
        Setup {
            envelopes_from_ms: 0,
            ..history(1000)
        },
    );
    assert!(
        late_percent(&outcome, 2..7) <= 2,
        "{}",
        late_percent(&outcome, 2..7)
    );
}

#[test]
fn a_call_that_begins_during_a_download_is_in_time_once_the_library_has_sent_its_buffer() {
    let setup = Setup {
        envelopes_from_ms: 0,
        pause_ms: 0..2000,
        ..history(5000)
    };
    assert_eq!(late_percent(&run(9, setup), 6..8), 0);
}

#[test]
fn the_first_words_after_a_pause_are_in_time() {
    let outcome = run(
        12,
        Setup {
            pause_ms: 4000..10_000,
            ..history(1000)
        },
    );
    assert_eq!(late_percent(&outcome, 10..11), 0);
}

#[test]
fn the_model_stands_aside_for_a_rival_and_comes_back_when_the_queue_is_empty() {
    let beside_rival = |setup: Setup| {
        let mut world = start(Setup {
            has_rival: true,
            ..setup
        });
        world.run_until(12_000);
        world
    };
    let mut world = beside_rival(history(2000));
    let envelopes = (
        world.outcome.envelopes,
        beside_rival(unmodelled(history(2000))).outcome.envelopes,
    );
    assert!(envelopes.0 * 10 >= envelopes.1 * 7, "{envelopes:?}");

    // The rival and the download end, and another download begins.
    world.setup.has_rival = false;
    world.setup.envelopes_from_ms = 34_000;
    world.run_until(39_000);
    assert!(
        late_percent(&world.outcome, 34..38) <= 5,
        "{}",
        late_percent(&world.outcome, 34..38)
    );
}

#[test]
fn a_longer_route_costs_a_download_no_rate() {
    let setup = || Setup {
        detour_from_ms: Some(4000),
        ..history(1000)
    };
    let envelopes = (run(20, setup()).envelopes, run(20, unmodelled(setup())).envelopes);
    assert!(envelopes.0 * 10 >= envelopes.1 * 9, "{envelopes:?}");
}

#[test]
fn a_longer_route_is_learned_within_two_periods() {
    let setup = Setup {
        detour_from_ms: Some(4000),
        envelopes_from_ms: 66_000,
        ..history(1000)
    };
    let late = late_percent_after(
        &run(73, setup),
        68..72,
        DELAY.as_millis() as u64 + u64::from(DETOUR_MS),
    );
    assert!(late <= 5, "{late}");
}

#[test]
fn speech_alone_never_waits_for_the_model() {
    // On this path, the model allows nothing most of the time.
    let narrow = |features| call(features, 120, GAP_MS);
    for features in [Features::NONE, Features::ALL] {
        let outcome = run(5, narrow(features));
        let without = run(5, unmodelled(narrow(features)));
        assert_eq!(outcome.model_wakes, 0);
        assert_eq!(outcome.frames_ms.len(), without.frames_ms.len());
        assert!(
            outcome.age_ms(90).abs_diff(without.age_ms(90)) <= 2,
            "{features:?}"
        );
    }
}

#[test]
fn chat_passes_speech_that_fills_the_path_about_as_soon_as_without_the_model() {
    // A single run is a matter of luck, so this adds up the median ages on several paths.
    let total_ms = |features, lacks_model| -> u64 {
        let median_ms = |kbit_per_s| {
            let setup = Setup {
                queue_ms: 500,
                chat_gap_ms: Some(500),
                lacks_model,
                ..call(features, kbit_per_s, GAP_MS)
            };
            let mut ages_ms = run(20, setup).chat_ms;
            ages_ms.resize(40, 20_000);
            ages_ms.sort_unstable();
            ages_ms[20]
        };
        (65..=100).step_by(5).map(median_ms).sum()
    };
    for features in [STREAMS, Features::ALL] {
        let (with, without) = (total_ms(features, false), total_ms(features, true));
        assert!(
            2 * with <= 3 * without,
            "{features:?}: {with} ms against {without}"
        );
    }
}

#[test]
fn a_short_answer_does_not_wait_for_the_model() {
    let mut world = start(history(300));
    world.run_until(4000);
    for ms in (4000..5000).step_by(50) {
        world.setup.frame_gap_ms = None;
        assert!(world.outbox.push(framed(&message(0, 40))));
        world.pair.inputs.push(Input::Writable);
        world.run_until(ms + 1);
        assert!(world.outbox.is_empty(), "at {ms} ms");
        world.run_until(ms + 50);
    }
}

#[test]
fn there_is_no_model_without_a_call_on_a_saturated_shard_or_with_the_standard_recovery() {
    let has_model = |setup, ms| {
        let mut world = start(setup);
        world.run_until(ms);
        let scheduler = world.pair.connection.output.scheduler.as_ref();
        scheduler.is_some_and(|scheduler| scheduler.elastic.has_model())
    };
    let mut standard = history(1000);
    standard.tuning.set_recovery(Recovery::Rfc9002);

    assert!(has_model(history(1000), 100));
    assert!(!has_model(download(1000), 100));
    assert!(!has_model(
        Setup {
            pause_ms: 100..u64::MAX,
            ..history(300)
        },
        33_000
    ));
    assert!(!has_model(
        Setup {
            is_saturated: true,
            ..history(1000)
        },
        100
    ));
    assert!(!has_model(standard, 100));
}

#[test]
fn a_new_address_gets_a_new_model() {
    let mut world = start(history(1000));
    world.run_until(4000);

    // Only a new model takes the longer way for the path's own, and not for somebody else's queue.
    world.pair.client_address = SocketAddr::from(([127, 0, 0, 2], 1));
    world.setup.detour_from_ms = Some(4000);
    world.run_until(13_000);
    let late = late_percent_after(
        &world.outcome,
        8..12,
        DELAY.as_millis() as u64 + u64::from(DETOUR_MS),
    );
    assert!(late <= 5, "{late}");
}

/// The video of a camera, with speech on the same stream or in datagrams.
fn meeting(features: Features, kbit_per_s: u64) -> Setup {
    Setup {
        frame_gap_ms: Some(GAP_MS),
        ..filmed(features, kbit_per_s, 0)
    }
}

#[test]
fn speech_stays_in_time_beside_a_video() {
    for features in [Features::NONE, Features::ALL] {
        for kbit_per_s in [730, 1370] {
            let late = late_percent(&run(13, meeting(features, kbit_per_s)), 4..12);
            let without = late_percent(&run(13, unmodelled(meeting(features, kbit_per_s))), 4..12);
            assert!(
                late <= 1 && without >= 15,
                "{features:?}, {kbit_per_s} kbit/s: {late} and {without}"
            );
        }
    }
}

#[test]
fn jitter_hardly_freezes_a_video() {
    let frozen_percent = |seed| {
        let setup = Setup {
            delay_ms: Some(40),
            jitter_ms: 30,
            ..filmed(Features::NONE, 100_000, seed)
        };
        camera::frozen_percent(&run(14, setup).shown_ms, 2000)
    };
    let percents = Vec::from_iter((0..8).map(frozen_percent));
    assert!(percents.iter().sum::<f64>() / 8.0 < 2.5, "{percents:?}");
}

#[test]
fn on_a_free_path_the_model_seldom_holds_a_picture_back() {
    let outcome = run(20, meeting(Features::NONE, 100_000));
    assert!(
        outcome.model_wakes * 10 < outcome.shown_ms.len() as u64,
        "{}",
        outcome.model_wakes
    );
}

#[test]
fn the_congestion_window_grows_while_video_waits_for_the_model() {
    let window = run(10, meeting(Features::NONE, 730)).window;
    assert!(window > 100_000, "{window}");
}

#[test]
fn a_slow_path_whose_queue_has_overflowed_is_drained() {
    for (kbit_per_s, queue_ms) in [(200, 400), (300, 220)] {
        let setup = Setup {
            queue_ms,
            envelopes_from_ms: 0,
            ..history(kbit_per_s)
        };
        let mut outcome = run(10, setup);
        outcome.frames_ms.retain(|(at_ms, _)| *at_ms >= 5000);
        assert!(
            outcome.age_ms(50) < 120,
            "{kbit_per_s} kbit/s: {}",
            outcome.age_ms(50)
        );
    }
}

#[test]
fn a_download_beside_a_call_seldom_needs_the_models_timer() {
    // In these 4 s, the download has about 2000 packets.
    let wakes = run(6, history(5000)).model_wakes;
    assert!(wakes < 400, "{wakes}");
}
