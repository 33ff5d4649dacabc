//! The [repeating of packets](crate::quic::Repeats): where it helps, where it stays off, and what it must never copy.

use super::camera::frozen_percent;
use super::video::filmed;
use super::*;
use crate::quic::{Call, Recovery, Repeating, Repeats};

const WIDE: u64 = 100_000;

/// One speaker in datagrams, on a wide path that loses packets, with copies for all calls.
fn voice(loss_percent: u32, seed: u64) -> Setup {
    let mut setup = Setup {
        loss_percent,
        seed,
        ..call(Features::ALL, WIDE, 20)
    };
    setup.tuning.repeating = Repeating::Calls;
    setup
}

/// A video with copies, on a path that loses packets.
fn lossy_video(kbit_per_s: u64, loss_percent: u32, seed: u64) -> Setup {
    let mut setup = Setup {
        loss_percent,
        queue_ms: (65_536 * 8 / kbit_per_s).max(20) as u32,
        ..filmed(STREAMS, kbit_per_s, seed)
    };
    setup.tuning.repeating = Repeating::Video;
    setup
}

/// The means of a figure over some seeds, with copies and without.
fn with_and_without(
    seconds: u64,
    setup: impl Fn(u64) -> Setup,
    figure: impl Fn(Outcome) -> f64,
) -> (f64, f64) {
    let mut sums = (0.0, 0.0);
    let seeds = usual_or_long(2, 8);
    for seed in 0..seeds {
        let mut without = setup(seed);
        without.tuning.repeating = Repeating::Off;
        sums.0 += figure(run(seconds, setup(seed)));
        sums.1 += figure(run(seconds, without));
    }
    (sums.0 / seeds as f64, sums.1 / seeds as f64)
}

/// The share of a speaker's frames from the fifth second on that have not arrived within 60 ms of the path's delay.
fn unplayed_percent(outcome: &Outcome, seconds: u64) -> f64 {
    let spoken_ms = 5000..(seconds - 1) * 1000;
    let is_played = |(at_ms, age_ms): &&(u64, u64)| spoken_ms.contains(&(at_ms - age_ms)) && *age_ms <= 80;
    let played = outcome.frames_ms.iter().filter(is_played).count();
    100.0 - 100.0 * played as f64 / ((spoken_ms.end - spoken_ms.start) / 20) as f64
}

/// Runs a setup until it repeats. It stops 1 ms after a frame of speech, so copies wait.
fn repeating(setup: Setup) -> World {
    let mut world = start(setup);
    world.run_until(10_001);
    assert!(world.pair.connection.copies_sent > 100);
    world
}

impl World {
    /// The copies that are sent in the next so many ms.
    fn copies_in(&mut self, ms: u64) -> u64 {
        let before = self.pair.connection.copies_sent;
        self.run_until(self.ms + ms);
        self.pair.connection.copies_sent - before
    }
}

#[test]
fn copies_repair_speech_and_deliver_no_frame_twice() {
    let (with, without) = with_and_without(
        20,
        |seed| voice(5, seed),
        |outcome| {
            let mut spoken_ms =
                Vec::from_iter(outcome.frames_ms.iter().map(|(at_ms, age_ms)| at_ms - age_ms));
            spoken_ms.sort_unstable();
            assert!(spoken_ms.windows(2).all(|pair| pair[0] < pair[1]));
            unplayed_percent(&outcome, 20)
        },
    );
    assert!(with < without / 3.0, "{with}, {without}");
}

#[test]
fn copies_prevent_most_freezes() {
    let setup = |seed| Setup {
        delay_ms: Some(50),
        ..lossy_video(WIDE, 2, seed)
    };
    let (with, without) = with_and_without(30, setup, |outcome| frozen_percent(&outcome.shown_ms, 4000));
    assert!(with < without / 4.0, "{with}, {without}");
}

#[test]
fn the_congestion_controller_still_sees_the_loss() {
    let periodic = |setup| Setup {
        loss_percent: 0,
        loss_period: Some(41),
        ..setup
    };
    for setup in [voice(0, 0), lossy_video(WIDE, 0, 0)] {
        let mut world = repeating(periodic(setup));
        let before = world.pair.connection.quic.stats().path;
        world.run_until(30_000);
        let after = world.pair.connection.quic.stats().path;

        let lost_permille =
            1000 * (after.lost_packets - before.lost_packets) / (after.sent_packets - before.sent_packets);
        assert!(lost_permille >= 15, "{lost_permille}");
    }
}

#[test]
fn the_settings_choose_which_calls_are_repeated() {
    let cases = [
        (Repeating::Off, Recovery::Calls, [false, false]),
        (Repeating::Video, Recovery::Calls, [true, false]),
        (Repeating::Calls, Recovery::Calls, [true, true]),
        (Repeating::Calls, Recovery::Rfc9002, [false, false]),
    ];
    for (repeating, recovery, expected) in cases {
        let repeated = [lossy_video(WIDE, 5, 0), voice(5, 0)].map(|mut setup| {
            setup.tuning.repeating = repeating;
            setup.tuning.set_recovery(recovery);
            run(7, setup).copies > 0
        });
        assert_eq!(repeated, expected, "{repeating:?}, {recovery:?}");
    }
}

#[test]
fn a_path_without_random_loss_gets_no_copy() {
    // No bottleneck, a narrow link, and a queue of 8 KiB that each key frame overflows.
    for (kbit_per_s, queue_ms) in [(WIDE, 20), (730, 718), (1370, 48)] {
        for seed in 0..usual_or_long(2, 16) {
            let setup = Setup {
                queue_ms,
                ..lossy_video(kbit_per_s, 0, seed)
            };
            assert_eq!(run(20, setup).copies, 0, "{kbit_per_s} kbit/s, seed {seed}");
        }
    }
}

#[test]
fn speech_is_repeated_only_if_its_copy_waits_at_most_40_ms() {
    for (delay_ms, is_repeated) in [(70, true), (80, false), (150, false)] {
        let setup = Setup {
            delay_ms: Some(delay_ms),
            ..voice(5, 0)
        };
        assert_eq!(run(10, setup).copies > 0, is_repeated, "{delay_ms} ms");
    }

    // A shard that is late drops the copy too.
    for (late_ms, is_sent) in [(30, true), (41, false)] {
        let mut world = repeating(voice(5, 0));
        let Pair { connection, now, .. } = &mut world.pair;
        let before = connection.copies_sent;
        while connection
            .transmit(*now + MS * late_ms, 1, &mut Vec::new())
            .is_some()
        {}
        assert_eq!(connection.copies_sent > before, is_sent, "{late_ms} ms");
    }
}

#[test]
fn a_waiting_copy_sets_the_timer() {
    let mut world = repeating(voice(5, 0));
    let Pair { connection, now, .. } = &mut world.pair;
    let before = connection.copies_sent;

    // The frames of 1 ms and of 21 ms ago still lack their copies.
    let due_at = connection.timeout().unwrap();
    assert!(due_at <= *now + 4 * MS);
    while connection.transmit(*now + 4 * MS, 1, &mut Vec::new()).is_some() {}
    assert!(connection.copies_sent > before);
}

#[test]
fn a_rival_keeps_its_rate() {
    let paths: [fn(u64) -> Setup; 2] = [
        |seed| Setup {
            delay_ms: Some(50),
            ..lossy_video(5000, 1, seed)
        },
        |seed| Setup {
            has_codel: true,
            ..lossy_video(20_000, 0, seed)
        },
    ];
    for path in paths {
        let setup = |seed| Setup {
            has_rival: true,
            ..path(seed)
        };
        let (with, without) = with_and_without(20, setup, |outcome| outcome.rival_bytes as f64);
        assert!(with >= 0.9 * without, "{with}, {without}");
    }
}

#[test]
fn copies_make_no_speech_late_on_a_path_that_has_no_room_for_them() {
    // Two speakers take about 210 kbit/s. On a slower path, the time to send a packet would already look like a queue.
    for kbit_per_s in [232, 270, 320] {
        for seed in 0..usual_or_long(2, 16) {
            let setup = Setup {
                kbit_per_s,
                queue_ms: 1000,
                frame_gap_ms: Some(10),
                ..voice(2, seed)
            };
            let outcome = run(12, setup);
            let waited_ms = outcome.age_ms(100) - outcome.age_ms(0);
            assert!(outcome.copies > 0, "{kbit_per_s} kbit/s, seed {seed}");
            assert!(
                waited_ms <= 60,
                "{kbit_per_s} kbit/s, seed {seed}: {waited_ms} ms"
            );
        }
    }
}

#[test]
fn speech_behind_a_policer_loses_little_more() {
    let path = |seed| Setup {
        policer_kbit_per_s: Some(128),
        ..voice(2, seed)
    };
    let (with, without) = with_and_without(60, path, |outcome| unplayed_percent(&outcome, 60));
    // A policer shows itself only when it is tried, which happens twice in the first minute.
    assert!(with <= without + 2.0, "{with}, {without}");
}

#[test]
fn a_download_is_not_repeated_beside_speech_or_after_the_call() {
    let mut world = repeating(voice(2, 0));
    world.setup.envelope_gap_ms = Some(250);
    // That is 250 frames, and 470 packets of the download.
    let copies = world.copies_in(5000);
    assert!((100..350).contains(&copies), "{copies}");

    world.setup.frame_gap_ms = None;
    world.copies_in(2100);
    assert_eq!(world.copies_in(5000), 0);
}

#[test]
fn copies_end_with_the_video_although_its_speech_goes_on() {
    let mut world = repeating(Setup {
        frame_gap_ms: Some(20),
        ..lossy_video(WIDE, 5, 0)
    });
    world.setup.camera_ms.end = world.ms;
    world.copies_in(2100);
    assert_eq!(world.copies_in(3000), 0);
}

#[test]
fn nothing_is_repeated_after_the_close() {
    let mut world = repeating(voice(5, 0));
    let Pair { connection, now, .. } = &mut world.pair;
    let before = connection.copies_sent;
    connection.close_now(*now, 0);
    for ms in 0..40 {
        while connection.transmit(*now + MS * ms, 1, &mut Vec::new()).is_some() {}
    }
    assert_eq!(connection.copies_sent, before);
}

#[test]
fn a_copy_keeps_its_ecn_mark_and_a_congestion_mark_stops_the_copies() {
    let mut world = repeating(voice(5, 0));
    // By now, copies have replaced many originals. Unmarked ones would have made quinn-proto give up ECN.
    world.setup.congested_ms = world.ms..world.ms + 200;
    world.copies_in(300);
    assert_eq!(world.copies_in(4500), 0);
}

#[test]
fn a_saturated_shard_sends_no_copy_and_takes_no_loss_for_evidence() {
    let mut world = repeating(voice(5, 0));
    for _ in 0..100 {
        world.pair.connection.note_saturation(world.pair.now);
        assert_eq!(world.copies_in(20), 0);
    }
    assert_eq!(world.copies_in(4900), 0);
    assert!(world.copies_in(5000) > 0);
}

#[test]
fn a_new_address_starts_afresh() {
    let mut world = repeating(voice(5, 0));
    world.pair.client_address.set_port(2);
    while world.pair.connection.quic.remote_address().port() != 2 {
        world.copies_in(1);
    }
    // The new path has to show its loss over 200 packets.
    assert_eq!(world.copies_in(3000), 0);
    assert!(world.copies_in(7000) > 0);
}

#[test]
fn nothing_is_repeated_to_an_address_that_is_not_validated() {
    // On this path, packets to the old address are acknowledged for 100 ms before the new one can be validated.
    let mut world = repeating(Setup {
        delay_ms: Some(50),
        ..lossy_video(WIDE, 5, 0)
    });
    world.setup.loss_percent = 0;
    world.pair.client_address.set_port(2);
    while world.pair.connection.quic.remote_address().port() != 2 {
        world.copies_in(1);
    }

    let acks_before = world.pair.connection.quic.stats().frame_rx.acks;
    assert_eq!(world.copies_in(95), 0);
    assert!(world.pair.connection.quic.stats().frame_rx.acks > acks_before);
    assert!(!world.pair.connection.is_address_proven);
    world.copies_in(500);
    assert!(world.pair.connection.is_address_proven);
}

#[test]
fn a_probe_of_the_mtu_is_not_repeated() {
    let world = repeating(lossy_video(WIDE, 5, 0));
    let quic = &world.pair.connection.quic;
    let mut path = quic.stats().path;
    let mut repeats = Repeats::new(quic);
    let mut now = world.pair.now;

    let mut sizes = Vec::new();
    for packet in 0..400 {
        let is_lost = u64::from(packet % 20 == 0);
        path.sent_packets += 1;
        path.lost_packets += is_lost;
        path.congestion_events += is_lost;
        now += 10 * MS;

        let transmit = Transmit {
            destination: ADDRESS,
            ecn: None,
            size: usize::from(path.current_mtu) + packet % 2,
            segment_size: None,
            src_ip: None,
        };
        repeats.sent(quic, &path, Call::Video, &transmit, &[0; 2000], now);
        sizes.extend(repeats.transmit(quic, now, &mut Vec::new()).map(|copy| copy.size));
    }
    sizes.dedup();
    assert_eq!(sizes, [usize::from(path.current_mtu)]);
}
