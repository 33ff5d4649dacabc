//! Single steps of the RFC's equations, worked out by hand. The tests of `scenario::media::adapting` run whole calls.

use super::*;
use crate::base::adapt::Piece;
use std::time::Duration;

const VIDEO: Video = Video {
    greatest_bits_per_s: 1500e3,
    pictures_per_s: 30.0,
};

#[track_caller]
fn assert_near(found: f64, expected: f64) {
    assert!(
        (found - expected).abs() <= 1e-3 * expected.abs() + 1e-9,
        "{found} is not {expected}"
    );
}

/// The rate after one report, which comes 200 ms after the last over a round trip of 30 ms.
fn step(r_ref: f64, x_prev: f64, may_ramp_up: bool, x_curr: f64, r_recv: f64) -> f64 {
    let mut nada = Nada {
        r_ref,
        rtt: 0.030,
        x_prev,
        t_last: Some(1.0),
        ..Nada::new(VIDEO, Duration::from_millis(100))
    };
    let signal = Signal {
        may_ramp_up,
        x_curr,
        r_recv,
    };
    nada.update(signal, 1.2);
    nada.r_ref
}

#[test]
fn the_accelerated_ramp_up_builds_on_the_received_rate() {
    // gamma = 50 / (30 + 100 + 120) = 0.2
    assert_near(step(400e3, 0.0, true, 0.0, 500e3), 600e3);
    assert_near(step(400e3, 0.0, true, 0.0, 100e3), 400e3);
    assert_near(step(400e3, 0.0, true, 0.0, 1400e3), 1500e3);
}

#[test]
fn the_gradual_update_follows_the_offset_and_the_change_of_the_signal() {
    // At 500 kbit/s, the equilibrium is 10 ms * 1500 / 500 = 30 ms.
    assert_near(step(500e3, 0.030, false, 0.030, 0.0), 500e3);
    // The offset of 50 ms takes 0.5 * (200 / 500) * (50 / 500) = 2 %.
    assert_near(step(500e3, 0.080, false, 0.080, 0.0), 490e3);
    // A rise by 10 ms takes another 0.5 * 2 * (10 / 500) = 2 %.
    assert_near(step(500e3, 0.070, false, 0.080, 0.0), 480e3);
    assert_near(step(500e3, 0.0, false, 0.500, 0.0), RMIN);
}

#[test]
fn the_shaping_buffer_slows_the_encoder_and_hastens_the_pacer_within_bounds() {
    for (r_ref, queued_bytes, r_vin, r_send) in [
        (1000e3, 0, 1000e3, 1000e3),
        // 0.1 * 8 * 2000 * 30 = 48 kbit/s
        (1000e3, 2000, 952e3, 1048e3),
        (1000e3, 9000, 950e3, 1050e3),
        (RMIN, 9000, RMIN, 157.5e3),
        (1500e3, 9000, 1425e3, 1500e3),
    ] {
        let nada = Nada {
            r_ref,
            ..Nada::new(VIDEO, Duration::from_millis(100))
        };
        let limits = nada.limits(&Sender {
            queued_bytes,
            ..Sender::default()
        });
        assert_near(limits.encoder_bits_per_s, r_vin);
        assert_near(limits.pacing_bits_per_s.expect("a pacing rate"), r_send);
    }
}

/// The signal after pieces of 1000 bytes, of which one is sent every 10 ms. A report is made after every `per_report` of them.
fn signal_after(count: u64, per_report: usize, delay_ms: impl Fn(u64) -> Option<u64>) -> Signal {
    let deliveries = Vec::from_iter((0..count).map(|number| {
        let sent = Duration::from_millis(10 * number);
        Delivery {
            piece: Piece {
                number,
                bytes: 1000,
                sent,
            },
            arrived: delay_ms(number).map(|ms| sent + Duration::from_millis(ms)),
        }
    }));

    let mut receiver = Receiver::default();
    let mut made = Duration::ZERO;
    for part in deliveries.chunks(per_report) {
        made = part.iter().filter_map(|it| it.arrived).fold(made, Ord::max) + Duration::from_millis(1);
        let report = Report {
            made,
            deliveries: part.to_vec(),
        };
        receiver.observe(&report, 0.1);
    }
    receiver.signal(made.as_secs_f64()).expect("a signal")
}

#[test]
fn the_signal_is_the_least_recent_delay_above_the_baseline_and_is_capped() {
    let with_last =
        |late: u64, ms: u64| signal_after(100, 10, |number| Some(if number + late >= 100 { ms } else { 40 }));

    let free = with_last(0, 0);
    assert!(free.may_ramp_up);
    assert_near(free.x_curr, 0.0);
    assert_near(free.r_recv, 800e3);

    assert!(!with_last(14, 70).may_ramp_up);
    assert_near(with_last(14, 70).x_curr, 0.0);
    assert_near(with_last(15, 70).x_curr, 0.030);
    assert_near(with_last(15, 3000).x_curr, X_MAX);
}

#[test]
fn a_longer_route_counts_as_a_queue_until_the_baseline_expires() {
    let after_minutes = |minutes: u64| {
        signal_after(6000 * minutes, 10, |number| {
            Some(if number < 100 { 40 } else { 140 })
        })
    };

    assert_near(after_minutes(9).x_curr, 0.100);
    assert_near(after_minutes(11).x_curr, 0.0);
    assert!(after_minutes(11).may_ramp_up);
}

#[test]
fn loss_adds_to_the_signal_and_discounts_a_long_queue_until_it_expires() {
    // The delay rises by 150 ms, and 5 of the 50 pieces in the window are missing.
    let delay_ms = |number| match number {
        0 => Some(40),
        79..84 => None,
        _ => Some(190),
    };

    // The delay is warped to 50 ms * exp(-1) = 18.4 ms, and p_loss = 0.1 * 10 % adds 10 ms.
    assert_near(signal_after(100, 10, delay_ms).x_curr, 0.0284);
    // After seven intervals of 80 pieces, the warping fades out within one more.
    assert_near(signal_after(80 + 560, 10, delay_ms).x_curr, 0.0184);
    assert_near(signal_after(80 + 600, 10, delay_ms).x_curr, 0.0842);
    assert_near(signal_after(80 + 640, 10, delay_ms).x_curr, 0.150);
}

#[test]
fn a_piece_that_is_lost_or_overtaken_ends_the_ramp_up() {
    let with_piece_90 =
        |delay_ms| signal_after(100, 50, |number| if number == 90 { delay_ms } else { Some(40) });
    assert!(with_piece_90(Some(45)).may_ramp_up);
    assert!(!with_piece_90(None).may_ramp_up);
    assert_eq!(with_piece_90(Some(55)), with_piece_90(None));
}
