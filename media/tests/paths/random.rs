//! Random paths. A seed decides the sender, and the rate, delay, queue and other traffic of each direction.

use crate::call::{Call, Sender};
use crate::way::Shape;
use fastrand::Rng;
use std::ops::Range;

const LENGTH_MS: u64 = 40_000;
/// The time that a sender may take to recognise a narrow path and to empty its queue.
pub(crate) const SETTLE_MS: u64 = 10_000;

fn sender(rng: &mut Rng) -> Sender {
    match rng.u8(..4) {
        0 => Sender::Relay { speakers: 1 },
        1 => Sender::Relay { speakers: 4 },
        _ => Sender::Client,
    }
}

/// A direction with a rate in this range, on which nothing else happens.
fn quiet(kbit_per_s: Range<u64>, rng: &mut Rng) -> Shape {
    Shape {
        kbit_per_s: rng.u64(kbit_per_s),
        queue_ms: rng.u64(50..1500),
        delay_ms: rng.u64(1..100),
        jitter_ms: rng.u64(..20),
        ..Shape::default()
    }
}

fn span_ms(length_ms: Range<u64>, rng: &mut Rng) -> Range<u64> {
    let start_ms = rng.u64(..20_000);
    start_ms..start_ms + rng.u64(length_ms)
}

/// Adds some of the things that delay answers.
pub(crate) fn disturb(back: &mut Shape, rng: &mut Rng) {
    if rng.bool() {
        back.file_ms = span_ms(2_000..30_000, rng);
    }
    if rng.u8(..4) == 0 {
        back.message_ms = span_ms(300..3_000, rng);
    }
    if rng.u8(..4) == 0 {
        back.later_delay = Some((rng.u64(..20_000), rng.u64(100..600)));
    }
    match rng.u8(..6) {
        0 => back.tenth_late_ms = rng.u64(300..1_200),
        1 => back.lost_per_mille = rng.u64(1..20),
        2 => back.jitter_ms = rng.u64(20..100),
        _ => {}
    }
}

/// A call that fits its own direction at least twice.
pub(crate) fn wide(seed: u64) -> Call {
    let rng = &mut Rng::with_seed(seed);
    let sender = sender(rng);
    let mut there = quiet(2 * sender.kbit_per_s()..20_000, rng);
    if rng.u8(..4) == 0 {
        there.later_delay = Some((rng.u64(..20_000), rng.u64(100..600)));
    }
    if rng.u8(..4) == 0 && there.kbit_per_s > 10 * sender.kbit_per_s() {
        there.file_ms = span_ms(2_000..30_000, rng);
    }

    let mut back = quiet(500..4_000, rng);
    disturb(&mut back, rng);
    Call {
        sender,
        there,
        back,
        length_ms: LENGTH_MS,
        seed,
    }
}

/// A call on a path that is or becomes too narrow for it.
pub(crate) struct Narrow {
    pub(crate) call: Call,
    pub(crate) from_ms: u64,
    /// The share of the frames that fit, each with headers of its own.
    pub(crate) fitting_percent: u64,
}

impl Narrow {
    pub(crate) fn kbit_per_s(&self) -> u64 {
        self.call.sender.kbit_per_s() * self.fitting_percent / 100
    }
}

pub(crate) fn narrow(seed: u64) -> Narrow {
    let rng = &mut Rng::with_seed(seed);
    let sender = sender(rng);
    let from_ms = if rng.bool() { 0 } else { rng.u64(..10_000) };
    let fitting_percent = rng.u64(35..90);
    let there = Shape {
        later_rate: Some((from_ms, sender.kbit_per_s() * fitting_percent / 100)),
        ..quiet(2_000..20_000, rng)
    };
    let call = Call {
        sender,
        there,
        back: quiet(500..4_000, rng),
        length_ms: from_ms + LENGTH_MS,
        seed,
    };
    Narrow {
        call,
        from_ms,
        fitting_percent,
    }
}
