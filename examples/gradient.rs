//! Adds a rate controller for video that watches the gradient of the delay, and compares it with NADA in case 5.1 of RFC 8867.
//!
//! `cargo run --release --example gradient` runs the comparison, which takes four minutes, and writes its plots to gradient.html.
//! With arguments after `--`, it runs any command of `drover`, which then knows the controller `gradient`.
//!
//! The idea is that of Google Congestion Control, but this is not GCC: it has a fixed threshold, and neither groups of packets
//! nor probing.

use drover_benches::adapt::{self, Controller, Limits, Report, Sender, Video};
use std::time::Duration;
use std::{ffi::OsString, process::ExitCode};

const COMPARISON: &str = "bench media --spawn --transports quic-mixed --viewers 1 --size 6250 --key-frame 1 \
    --link delay=25,only=1,queue=37,down.rate=1000+2500@40+600@60+1000@80 --vary adapt=gradient,nada \
    --seconds 100 --runs 1 --html gradient.html";
const LEAST_BITS_PER_S: f64 = 150e3;
/// The gradient and the received rate are measured over this many seconds.
const WINDOW_S: f64 = 0.5;
/// A queue is filling or draining if the delay changes by more than this many seconds in each second.
const THRESHOLD: f64 = 0.02;

/// A piece that has arrived.
struct Sample {
    arrived_s: f64,
    delay_s: f64,
    bits: f64,
}

/// Raises its rate while the delay is level, and falls below the received rate when the delay rises or many pieces are lost.
struct Gradient {
    video: Video,
    bits_per_s: f64,
    samples: Vec<Sample>,
    last_report: Duration,
}

impl Gradient {
    fn new(video: Video) -> Self {
        Self {
            video,
            bits_per_s: LEAST_BITS_PER_S,
            samples: Vec::new(),
            last_report: Duration::ZERO,
        }
    }

    /// The slope of the line that fits the delays best. It is not a number unless two samples differ in time.
    fn slope(&self) -> f64 {
        let count = self.samples.len() as f64;
        let mean_s = self.samples.iter().map(|it| it.arrived_s).sum::<f64>() / count;
        let centred = self.samples.iter().map(|it| (it.arrived_s - mean_s, it.delay_s));
        centred.clone().map(|(x, y)| x * y).sum::<f64>() / centred.map(|(x, _)| x * x).sum::<f64>()
    }
}

impl Controller for Gradient {
    fn on_report(&mut self, report: &Report, sender: &Sender) {
        let mut lost = 0;
        for delivery in &report.deliveries {
            match delivery.arrived {
                Some(arrived) => self.samples.push(Sample {
                    arrived_s: arrived.as_secs_f64(),
                    delay_s: arrived.as_secs_f64() - delivery.piece.sent.as_secs_f64(),
                    bits: 8.0 * delivery.piece.bytes as f64,
                }),
                None => lost += 1,
            }
        }
        self.samples
            .retain(|sample| sample.arrived_s > report.made.as_secs_f64() - WINDOW_S);

        let received = self.samples.iter().map(|sample| sample.bits).sum::<f64>() / WINDOW_S;
        let elapsed = sender.now - std::mem::replace(&mut self.last_report, sender.now);
        let slope = self.slope();
        if slope > THRESHOLD || 10 * lost > report.deliveries.len() {
            self.bits_per_s = self.bits_per_s.min(0.85 * received);
        } else if slope > -THRESHOLD && self.bits_per_s < 1.5 * received {
            // While a queue drains, the rate stays as it is. Otherwise it grows by 8 % a second.
            self.bits_per_s *= 1.08_f64.powf(elapsed.as_secs_f64().min(1.0));
        }
        self.bits_per_s = self
            .bits_per_s
            .max(LEAST_BITS_PER_S)
            .min(self.video.greatest_bits_per_s);
    }

    fn limits(&self, _sender: &Sender) -> Limits {
        Limits {
            encoder_bits_per_s: self.bits_per_s,
            // The pacer has to be faster than the encoder, or a large picture would delay all later ones. NADA's is hardly
            // faster, so its pictures wait longer at the sender, whatever the link does.
            pacing_bits_per_s: Some(1.5 * self.bits_per_s),
            window_bytes: None,
        }
    }
}

fn main() -> ExitCode {
    adapt::register("gradient", |video| Box::new(Gradient::new(video)));

    let mut args: Vec<OsString> = std::env::args_os().collect();
    if args.len() == 1 {
        args.extend(COMPARISON.split_whitespace().map(OsString::from));
    }
    drover::main(&args)
}
