//! Adds a congestion controller that paces by rate, and compares it with itself without pacing and with CUBIC.
//!
//! `cargo run --release --example congestion` runs the comparison, and writes its plots to pacing.html.
//! With arguments after `--`, it runs any command of `drover`, which then knows the controller `delay`.

use drover_transport::quic::Congestion;
use drover_transport::quic::quinn_proto::RttEstimator;
use drover_transport::quic::quinn_proto::congestion::{Controller, ControllerMetrics};
use std::time::{Duration, Instant};
use std::{any::Any, ffi::OsString, process::ExitCode};

const COMPARISON: &str = "bench ingest --connections 1 --size 1024 --window 200 --transports quic-streams \
    --link delay=40,up.rate=4000,queue=96 --vary congestion=delay,delay-unpaced,cubic --spawn \
    --seconds 8 --runs 3 --html pacing.html";
/// More delay than this means that the path is full. An acknowledgement alone may be held back for 25 ms.
const TARGET: Duration = Duration::from_millis(30);

/// Raises its rate each round trip until a queue builds up, and then sends less than the path has delivered.
/// It ignores loss, so it is not fair to other traffic where queues are short.
#[derive(Clone, Default)]
struct Delay {
    is_paced: bool,
    initial_window: u64,
    /// The bytes to send in each `min_rtt`.
    bytes_per_rtt: f64,
    min_rtt: Duration,
    has_filled_path: bool,
    round_began: Option<Instant>,
    round_bytes: u64,
    /// Some packet of this round met no queue. Slow ones prove less, since a busy peer delays them too.
    round_was_quick: bool,
}

impl Controller for Delay {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.min_rtt = rtt.min();
        self.round_bytes += bytes;
        self.round_was_quick |= now - sent < rtt.min() + TARGET;
        let elapsed = now - *self.round_began.get_or_insert(now);
        if elapsed > rtt.get() {
            self.round_began = Some(now);
            let round_bytes = std::mem::take(&mut self.round_bytes) as f64;
            if !std::mem::take(&mut self.round_was_quick) {
                self.has_filled_path = true;
                self.bytes_per_rtt = (0.8 * round_bytes * rtt.min().div_duration_f64(elapsed)).max(3000.0);
            } else if !is_app_limited {
                // Only a sender that has used its rate has learnt that the path can take more.
                self.bytes_per_rtt *= if self.has_filled_path { 1.05 } else { 1.5 };
            }
        }
    }

    /// Drover sends at `pacing_rate`, which is in bits per second.
    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = ControllerMetrics::default();
        metrics.congestion_window = self.window();
        let bits_per_s = 8.0 * self.bytes_per_rtt / self.min_rtt.as_secs_f64();
        metrics.pacing_rate = self.is_paced.then_some(bits_per_s as u64);
        metrics
    }

    /// The window leaves room for late acknowledgements. Without pacing, that room fills the path's queue.
    fn window(&self) -> u64 {
        (3.0 * self.bytes_per_rtt) as u64
    }

    fn initial_window(&self) -> u64 {
        self.initial_window
    }

    fn on_congestion_event(&mut self, _now: Instant, _sent: Instant, _is_persistent: bool, _lost: u64) {}
    fn on_mtu_update(&mut self, _mtu: u16) {}
    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }
    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

fn delay<const IS_PACED: bool>(initial_window: u64, _mtu: u16) -> Box<dyn Controller> {
    Box::new(Delay {
        is_paced: IS_PACED,
        initial_window,
        bytes_per_rtt: initial_window as f64,
        ..Delay::default()
    })
}

fn main() -> ExitCode {
    // The bench starts this program again as its relay, so both ends have the controllers.
    Congestion::register("delay", delay::<true>);
    Congestion::register("delay-unpaced", delay::<false>);
    let mut args: Vec<OsString> = std::env::args_os().collect();
    if args.len() == 1 {
        args.extend(COMPARISON.split_whitespace().map(OsString::from));
    }
    drover::main(&args)
}
