//! Speech, unmarked video and downloads through the bottleneck.

use super::*;
use crate::quic::Congestion;
use drover_media::Reason;

#[test]
fn a_path_with_three_quarters_of_a_calls_rate_is_full_of_young_frames() {
    for features in [STREAMS, Features::ALL] {
        let paths = [(120, 10), (240, 5), (160, 5), (1200, 1)];
        for (kbit_per_s, gap_ms) in paths.into_iter().take(usual_or_long(2, paths.len())) {
            let outcome = run(10, call(features, kbit_per_s, gap_ms));
            let used_percent = outcome.passed * 8 * 100 / (kbit_per_s * 10_000);
            let found = (outcome.age_ms(50), outcome.age_ms(99), used_percent);
            println!("{features:?}, {kbit_per_s} kbit/s: {found:?}");
            assert!(found.0 <= 500 && found.1 <= 1500 && found.2 >= 80);
        }
    }
}

#[test]
fn a_dropped_frame_counts_for_what_it_waited_for() {
    let commonest = |setup| {
        let shed = run(12, setup).shed;
        shed.iter()
            .max_by_key(|(_, frames)| *frames)
            .map(|(reason, _)| reason)
    };
    let narrow = |features, queue_ms| Setup {
        queue_ms,
        ..call(features, 160, 5)
    };
    let outage = Setup {
        outage_ms: 1000..5000,
        ..call(Features::ALL, 10_000, 20)
    };

    assert_eq!(commonest(call(Features::ALL, 10_000, 20)), None);
    assert_eq!(commonest(narrow(Features::ALL, 100)), Some(Reason::Window));
    assert_eq!(commonest(narrow(STREAMS, 100)), Some(Reason::SlowPath));
    assert_eq!(commonest(narrow(Features::ALL, 2000)), Some(Reason::Unconfirmed));
    assert_eq!(commonest(outage), Some(Reason::Outage));
}

/// The share of a call's frames that arrive within 400 ms, on a slow path that is too narrow for the call.
fn young_percent(kbit_per_s: u64, queue_ms: u32) -> usize {
    let setup = Setup {
        queue_ms,
        ..call(STREAMS, kbit_per_s, 5)
    };
    let frames_ms = run(10, setup).frames_ms;
    let young = frames_ms.iter().filter(|(_, age_ms)| *age_ms <= 400).count();
    100 * young / (10_000 / 5)
}

#[test]
fn the_cap_on_a_slow_path_fits_a_very_short_queue() {
    let percents = [240, 260].map(|kbit_per_s| young_percent(kbit_per_s, 60));
    assert!(percents.iter().all(|percent| *percent >= 20), "{percents:?}");
}

#[test]
fn the_cap_on_a_slow_path_leaves_room_to_repair_its_first_overflow() {
    let paths = [
        (260, 100),
        (260, 150),
        (280, 100),
        (280, 150),
        (300, 100),
        (300, 150),
    ];
    let percents = paths.map(|(kbit_per_s, queue_ms)| young_percent(kbit_per_s, queue_ms));
    assert!(percents.iter().sum::<usize>() / paths.len() >= 56, "{percents:?}");
}

/// The envelopes that pass a call which could fill the path by itself.
fn envelopes_beside_a_flood(features: Features) -> u64 {
    let setup = Setup {
        envelope_gap_ms: Some(200),
        ..call(features, 1200, 1)
    };
    run(6, setup).envelopes
}

#[test]
fn a_share_of_the_path_is_reserved_for_groups_beside_media_on_a_stream() {
    assert!(envelopes_beside_a_flood(STREAMS) >= 3);
}

#[test]
fn a_flood_of_media_gives_way_to_stored_messages_on_its_stream() {
    assert!(envelopes_beside_a_flood(Features::NONE) >= 4);
}

#[test]
fn datagrams_pause_for_a_group_that_waits() {
    assert!(envelopes_beside_a_flood(Features::ALL) >= 8);
}

#[test]
fn every_key_frame_passes_a_path_that_has_room_for_it() {
    for features in [STREAMS, Features::ALL] {
        let mut outcome = run(5, video(features, 20_000));
        outcome.frames_ms.retain(|(at_ms, age_ms)| at_ms - age_ms < 4500);
        let sent: usize = (0..4500).map(video_pieces).sum();
        assert_eq!(outcome.frames_ms.len(), sent, "{features:?}");
    }
}

#[test]
fn a_video_that_exceeds_the_path_does_not_grow_old_in_the_larger_queue() {
    for features in [STREAMS, Features::ALL] {
        let outcome = run(5, video(features, 1500));
        let age_ms = outcome.age_ms(90);
        assert!(age_ms <= 500, "{features:?}: {age_ms}");
    }
}

#[test]
fn datagrams_recover_from_a_dip_behind_a_queue_that_a_rival_fills() {
    let setup = Setup {
        is_light: true,
        has_large_frames: true,
        has_rival: true,
        queue_ms: 300,
        dip_ms: 2000..5000,
        ..video(Features::ALL, 6000)
    };
    let mut outcome = run(20, setup);
    outcome.frames_ms.retain(|(at_ms, _)| *at_ms >= 12_000);
    assert!(
        outcome.frames_ms.len() >= 190,
        "{} of 200",
        outcome.frames_ms.len()
    );
}

#[test]
fn speech_in_datagrams_recovers_from_such_a_dip_despite_a_large_frame() {
    let setup = Setup {
        has_large_frames: true,
        has_rival: true,
        queue_ms: 300,
        dip_ms: 2000..5000,
        ..call(Features::ALL, 2000, 10)
    };
    let frames_ms = run(20, setup).frames_ms;
    let heard = frames_ms.iter().filter(|(at_ms, _)| *at_ms >= 12_000).count();
    assert!(heard >= 720, "{heard} of 800");
}

#[test]
fn the_model_or_else_the_cap_protects_datagrams_with_some_large_frames_from_a_download() {
    for lacks_model in [false, true] {
        let setup = Setup {
            has_large_frames: true,
            envelope_gap_ms: Some(50),
            queue_ms: 400,
            lacks_model,
            ..call(Features::ALL, 200, 20)
        };
        let frames_ms = run(12, setup).frames_ms;
        let young = frames_ms.iter().filter(|(_, age_ms)| *age_ms <= 400).count();
        assert!(young >= 350, "{lacks_model}: {young} of 600");
    }
}

#[test]
fn a_deep_queue_in_the_network_is_not_filled() {
    for features in [Features::NONE, STREAMS, Features::ALL] {
        let paths = [(160, 5), (64, 20), (240, 5)];
        for (kbit_per_s, gap_ms) in paths.into_iter().take(usual_or_long(1, paths.len())) {
            let setup = Setup {
                queue_ms: 2000,
                ..call(features, kbit_per_s, gap_ms)
            };
            // The first seconds are those in which the path is recognised and its queue emptied.
            let mut outcome = run(16, setup);
            outcome.frames_ms.retain(|(at_ms, _)| *at_ms >= 7000);
            let fitting = (kbit_per_s * 9000 / 8) as usize / FRAME_BYTES;
            let percent = 100 * outcome.frames_ms.len() / fitting;
            let found = (outcome.age_ms(50), outcome.age_ms(90), percent);
            println!("{features:?}, {kbit_per_s} kbit/s: {found:?}");
            assert!(found.0 <= 450 && found.1 <= 1000 && found.2 >= 70);
        }
    }
}

#[test]
fn a_queue_on_the_way_back_costs_no_frame() {
    for features in [Features::NONE, STREAMS, Features::ALL] {
        for gap_ms in usual_or_long(vec![5], vec![20, 5]) {
            let setup = Setup {
                upload_ms: 2000..4000,
                pause_ms: 11_000..12_000,
                ..call(features, 20_000, gap_ms)
            };
            let outcome = run(12, setup);
            assert_eq!(outcome.frames_ms.len() as u64, 11_000 / gap_ms, "{features:?}");
            assert!(outcome.age_ms(90) <= 30, "{features:?}: {}", outcome.age_ms(90));
        }
    }
}

#[test]
fn a_download_beside_a_call_does_not_fill_a_deep_queue() {
    for features in [STREAMS, Features::ALL] {
        let setup = Setup {
            queue_ms: 2000,
            envelope_gap_ms: Some(100),
            ..call(features, 1000, 20)
        };
        let outcome = run(12, setup);
        let found = (outcome.age_ms(50), outcome.frames_ms.len(), outcome.envelopes);
        println!("{features:?}: {found:?}");
        assert!(found.0 <= 400 && found.1 >= 510 && found.2 >= 35);
    }
}

#[test]
fn without_the_model_a_download_earns_speech_credit_beyond_the_unconfirmed_bytes() {
    let setup = Setup {
        queue_ms: 2000,
        envelope_gap_ms: Some(50),
        lacks_model: true,
        ..call(Features::ALL, 1000, 20)
    };
    let heard = run(14, setup).frames_ms.len();
    assert!(heard >= 550, "{heard} of 700");
}

#[test]
fn the_minimum_window_keeps_speech_in_time_under_random_loss() {
    let setup = Setup {
        delay_ms: Some(80),
        loss_percent: 5,
        ..call(Features::ALL, 10_000, 5)
    };
    let frames_ms = run(6, setup).frames_ms;
    let in_time = frames_ms.iter().filter(|(_, age_ms)| *age_ms <= 140).count();
    assert!(in_time >= 1000, "{in_time} of 1200");
}

#[test]
fn after_an_outage_only_what_a_stream_had_sent_is_old() {
    // In the second case, the speaker resumes when the probes are far apart already.
    for pause_ms in [0..0, 1100..3000] {
        for (features, old_max) in [(STREAMS, 12_000 / FRAME_BYTES), (Features::ALL, 0)] {
            let setup = Setup {
                outage_ms: 1000..5000,
                pause_ms: pause_ms.clone(),
                ..call(features, 10_000, 20)
            };
            let frames_ms = run(12, setup).frames_ms;
            let old = frames_ms.iter().filter(|(_, age_ms)| *age_ms > 500).count();
            assert!(old <= old_max, "{features:?}: {old}");
            assert!(
                frames_ms
                    .last()
                    .is_some_and(|(at_ms, age_ms)| *at_ms > 11_900 && *age_ms < 50)
            );
        }
    }
}

#[test]
fn a_download_neither_delays_a_call_nor_is_starved_by_it() {
    for features in [Features::NONE, STREAMS, Features::ALL] {
        let setup = Setup {
            envelope_gap_ms: Some(50),
            ..call(features, 2000, 20)
        };
        let outcome = run(10, setup);
        let found = (outcome.age_ms(99), outcome.frames_ms.len(), outcome.envelopes);
        println!("{features:?}: {found:?}");
        assert!(found.0 <= 500 && found.1 >= 400 && found.2 >= 65);
    }
    for features in [Features::NONE, STREAMS] {
        let setup = Setup {
            envelope_gap_ms: Some(500),
            ..call(features, 1200, 1)
        };
        assert!(run(5, setup).envelopes > 0, "{features:?}");
    }
}

#[test]
fn a_call_overtakes_a_download_that_the_library_holds_already() {
    let setup = Setup {
        envelope_gap_ms: Some(5),
        pause_ms: 0..2000,
        ..call(STREAMS, 2000, 20)
    };
    let outcome = run(4, setup);
    assert!(outcome.frames_ms.len() >= 80 && outcome.age_ms(100) <= 500);
}

#[test]
fn reordering_is_not_taken_for_loss_unless_the_thresholds_say_so() {
    let envelopes = |reorder_ms, tuning| {
        run(
            3,
            Setup {
                tuning,
                reorder_ms,
                ..download(20_000)
            },
        )
        .envelopes
    };
    let strict = Tuning {
        packet_threshold: 3,
        time_threshold_permille: 1125,
        ..Tuning::default()
    };
    let found = [
        envelopes(0, Tuning::default()),
        envelopes(4, Tuning::default()),
        envelopes(4, strict),
    ];
    assert!(
        found[1] * 10 >= found[0] * 8 && found[2] * 2 < found[0],
        "{found:?}"
    );
}

#[test]
fn bbr_keeps_its_window_near_what_the_path_delivers() {
    let tuning = Tuning {
        congestion: Congestion::Bbr,
        ..Tuning::default()
    };
    let light = run(
        5,
        Setup {
            tuning: tuning.clone(),
            ..call(STREAMS, 100_000, 2)
        },
    );
    assert!(
        light.passed > 500_000 && light.window < 30_000,
        "{}",
        light.window
    );
    let full = run(
        5,
        Setup {
            tuning,
            ..download(8000)
        },
    );
    assert!(
        full.passed > 4_400_000 && full.dropped * 50 < full.passed,
        "{} {}",
        full.passed,
        full.dropped
    );
}
