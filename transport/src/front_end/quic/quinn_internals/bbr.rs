//! quinn's BBR, with an upper bound on its window.
//!
//! In quinn-proto 0.11, BBR adds every acknowledged byte to the window of a connection that never fills its path. It also
//! estimates the bandwidth from single packets and keeps the highest value for ever, and the library paces by the window
//! alone. So the window is bounded here by a multiple of what the path was seen to deliver in a round trip.

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics};
use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For how many round trips the bound on the window remembers a delivery sample or a loss. BBR's maximum filter for
/// the bandwidth has the same length.
const ROUNDS: usize = 10;
/// The upper bound on the congestion window, in per cent of the measured bandwidth-delay product. It equals BBR's
/// `cwnd_gain`, which quinn-proto applies to an estimate that can be far too high. After a loss,
/// [`GAIN_PERCENT_AFTER_LOSS`] applies instead.
const GAIN_PERCENT: u64 = 200;
const GAIN_PERCENT_AFTER_LOSS: u64 = 150;
/// Added to the round-trip times from which the bandwidth-delay product is measured. Both ends handle packets in
/// batches, so without this margin the window would be too small on a very short path.
const BATCHING: Duration = Duration::from_millis(5);
/// The upper bound on the congestion window is never below this many packets, which is BBR's smallest window.
const PACKETS_MIN: u64 = 4;

/// Makes bounded BBR controllers. The field is their initial window in bytes.
pub(crate) struct BoundedBbr(pub(crate) u64);

impl ControllerFactory for BoundedBbr {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = BbrConfig::default();
        config.initial_window(self.0);
        Box::new(Bounded {
            inner: Arc::new(config).build(now, mtu),
            mtu,
            delivered: [self.0 * 100 / GAIN_PERCENT; ROUNDS],
            round_began: now,
            round_bytes: 0,
            rounds_since_loss: ROUNDS,
        })
    }
}

/// A BBR controller whose window is bounded by what the path has delivered.
struct Bounded {
    inner: Box<dyn Controller>,
    mtu: u16,
    /// Samples of the bandwidth-delay product, newest first. Each is the bytes acknowledged in one round (a smoothed
    /// round-trip time), scaled down to the minimum round-trip time.
    delivered: [u64; ROUNDS],
    round_began: Instant,
    round_bytes: u64,
    rounds_since_loss: usize,
}

impl Bounded {
    fn most_delivered(&self) -> u64 {
        self.delivered.into_iter().max().unwrap_or(0)
    }
}

impl Controller for Bounded {
    fn window(&self) -> u64 {
        let gain_percent = match self.rounds_since_loss {
            ..ROUNDS => GAIN_PERCENT_AFTER_LOSS,
            _ => GAIN_PERCENT,
        };
        let bound = (self.most_delivered() * gain_percent / 100).max(PACKETS_MIN * u64::from(self.mtu));
        self.inner.window().min(bound)
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, packet: u64) {
        self.inner.on_sent(now, bytes, packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);

        let round = rtt.get() + BATCHING;
        if now >= self.round_began + round {
            // Keep the finished round's sample, which pushes out the oldest. If the sender had little to send, the
            // sample says nothing about the path, so it is kept only if it is the highest.
            if !app_limited || self.delivered[0] == self.most_delivered() {
                self.delivered.rotate_right(1);
            }
            self.delivered[0] = 0;
            self.round_began = now;
            self.round_bytes = 0;
            self.rounds_since_loss += 1;
        }

        self.round_bytes += bytes;
        let share = (rtt.min() + BATCHING).div_duration_f64(round);
        self.delivered[0] = (self.round_bytes as f64 * share) as u64;
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.rounds_since_loss = 0;
        self.inner
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.inner.on_mtu_update(mtu);
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            ..*self
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
