//! Calls over whole paths in virtual time: a frame is dropped only if that makes later frames younger.

#![expect(clippy::unwrap_used)] // A test that can't go on should stop.

mod call;
mod random;
mod recorded;
mod way;

use call::{Call, Sender};
use drover_test_features::runs::usual_or_long;
use random::SETTLE_MS;
use way::Shape;

fn seeds() -> u64 {
    usual_or_long(32, 200)
}
const SENDERS: [Sender; 3] = [
    Sender::Relay { speakers: 1 },
    Sender::Relay { speakers: 4 },
    Sender::Client,
];

/// A direction with a delay of 20 ms.
fn shape(kbit_per_s: u64, queue_ms: u64) -> Shape {
    Shape {
        kbit_per_s,
        queue_ms,
        delay_ms: 20,
        ..Shape::default()
    }
}

fn call(sender: Sender, there: Shape, back: Shape) -> Call {
    Call {
        sender,
        there,
        back,
        length_ms: 20_000,
        seed: 1,
    }
}

/// Ways back that delay the answers.
fn late_answers() -> [(&'static str, Shape); 5] {
    let file = |kbit_per_s, queue_ms| Shape {
        file_ms: 4_000..16_000,
        ..shape(kbit_per_s, queue_ms)
    };
    let message = Shape {
        message_ms: 4_000..6_400,
        ..shape(1000, 1000)
    };
    let late = Shape {
        tenth_late_ms: 1000,
        ..shape(1000, 100)
    };
    let longer = Shape {
        later_delay: Some((5_000, 420)),
        ..shape(4000, 100)
    };
    [
        ("a file fills a queue of 1 s on the way back", file(1000, 1000)),
        ("a file fills a queue of 0.3 s on the way back", file(4000, 300)),
        ("the answers wait behind a message", message),
        ("one answer in ten is 1 s late", late),
        ("the way back becomes longer", longer),
    ]
}

#[test]
fn a_delay_on_the_way_back_costs_no_frame() {
    for sender in SENDERS {
        for (name, back) in late_answers() {
            let outcome = call(sender, shape(20_000, 100), back).run();
            assert_eq!(outcome.heard_percent(0..20_000), 100.0, "{sender:?}: {name}");
            assert_eq!(outcome.median_age_ms(0..20_000), 20, "{sender:?}: {name}");
        }
    }
}

/// A call beside a file that fills a queue of 2.6 s on a way back of 300 kbit/s.
fn beside_a_slow_file(sender: Sender, seed: u64) -> Call {
    let back = Shape {
        file_ms: 2_000 + 7 * seed..30_000,
        delay_ms: 20 + 2 * seed,
        ..shape(300, 2_600)
    };
    Call {
        length_ms: 30_000,
        seed,
        ..call(sender, shape(20_000, 100), back)
    }
}

/// The file's packets take so long there that they imitate the result of some checks, while the delay keeps growing.
#[test]
fn a_file_on_a_slow_way_back_costs_no_frame() {
    for (seed, sender) in (0..60).zip(SENDERS.into_iter().cycle()) {
        let call = beside_a_slow_file(sender, seed);
        assert_eq!(call.run().heard_percent(0..call.length_ms), 100.0, "{call:#?}");
    }
}

#[test]
fn the_checks_end_on_a_path_that_stays_longer() {
    for sender in SENDERS {
        let [.., (_, longer)] = late_answers();
        let call = Call {
            length_ms: 120_000,
            ..call(sender, shape(20_000, 100), longer)
        };
        let paused_ms = call.run().paused_ms;
        assert!((240..=320).contains(&paused_ms), "{sender:?}: {paused_ms} ms");
    }
}

/// Several troubles at once can imitate a narrow path, which costs about one such call in 400 a few seconds.
#[test]
fn random_paths_with_room_lose_nothing() {
    let mut imitations = Vec::new();
    for call in (0..2 * seeds()).map(random::wide) {
        let heard_percent = call.run().heard_percent(0..call.length_ms);
        if heard_percent < 100.0 {
            let troubles = call.there.troubles() + call.back.troubles();
            assert!(
                troubles > 1 && heard_percent >= 80.0,
                "{heard_percent} %: {call:#?}"
            );
            imitations.push(call);
        }
    }
    assert!(imitations.len() <= 2, "{imitations:#?}");
}

#[test]
fn random_narrow_paths_carry_young_speech() {
    let mut shares = Vec::new();
    for seed in 0..seeds() {
        let narrow = random::narrow(seed);
        let outcome = narrow.call.run();
        let settled_ms = narrow.from_ms + SETTLE_MS..narrow.call.length_ms;
        let age_ms = outcome.median_age_ms(settled_ms.clone());
        let share = outcome.heard_percent(settled_ms) / narrow.fitting_percent as f64;

        // Below this rate, the pings and their headers take much of the path.
        let is_crawling = narrow.kbit_per_s() < 100;
        let share_min = if is_crawling { 0.45 } else { 0.75 };
        assert!(
            age_ms <= 600 && share >= share_min,
            "{age_ms} ms, {share}: {:#?}",
            narrow.call
        );
        shares.push(share);
    }
    assert!(shares.iter().sum::<f64>() / seeds() as f64 >= 0.85);
}

/// Late answers hide the sender's own queue for a while, but they must not let it grow without end.
#[test]
fn random_narrow_paths_with_late_answers_are_recognised_too() {
    let age_ms = |seed| {
        let mut narrow = random::narrow(seed);
        random::disturb(&mut narrow.call.back, &mut fastrand::Rng::with_seed(!seed));
        let settled_ms = narrow.from_ms + SETTLE_MS..narrow.call.length_ms;
        narrow.call.run().median_age_ms(settled_ms)
    };
    let mut ages_ms = Vec::from_iter((0..seeds()).map(age_ms));
    ages_ms.sort_unstable();
    assert!(ages_ms[ages_ms.len() * 3 / 4] <= 600, "{ages_ms:?}");
    assert!(ages_ms.iter().all(|age_ms| *age_ms <= 10_000), "{ages_ms:?}");
}
