//! The parameters of one direction of the link as they change with the time and with the phase of a run.

use super::shape::Shape;
use super::shape::steps::Steps;
use std::ops::Range;

/// What a run is doing, which decides the impairments that apply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Clients connect or drain. Only the delay and the bottleneck apply, and no random numbers are used.
    Setup,
    /// The load approaches its steady state, so the random impairments apply too.
    Ramp,
    /// The periodic impairments apply as well, and the rate, the delay and the loss follow their steps.
    Measurement,
}

/// What one direction of the link is like at any time.
pub(super) struct Conditions {
    pub(super) shape: Shape,
    pub(super) phase: Phase,
    /// The time of the last restart, from which the cycle of outages, the steps and the position in the
    /// bandwidth trace are counted.
    pub(super) origin_ns: u64,
    /// The moment of the bandwidth trace at `origin_ns`.
    pub(super) trace_moment_ms: u64,
}

impl Conditions {
    /// The first time from `at_ns` on that does not lie in the last `length_ms` of a period.
    pub(super) fn after_interruption(&self, at_ns: u64, length_ms: f64) -> u64 {
        let period_ns = (self.shape.period_ms * 1e6) as u64;
        let left_ns = period_ns - at_ns.saturating_sub(self.origin_ns) % period_ns;
        if self.phase == Phase::Measurement && left_ns <= (length_ms * 1e6) as u64 {
            at_ns + left_ns
        } else {
            at_ns
        }
    }

    /// The value of one of the shape's parameters at this time. It changes only during a measurement.
    pub(super) fn value(&self, steps: &Steps, at_ns: u64) -> f64 {
        if self.phase != Phase::Measurement {
            return steps.first;
        }
        steps.at(at_ns.saturating_sub(self.origin_ns))
    }

    /// The bytes that can pass at the bottleneck's rate in this time.
    pub(super) fn rate_bytes(&self, time_ns: Range<u64>) -> f64 {
        let Range { start, end } = time_ns;
        let measured_from_ns = if self.phase == Phase::Measurement {
            self.origin_ns.clamp(start, end)
        } else {
            end
        };
        let [from_ns, to_ns] = [measured_from_ns, end].map(|ns| ns.saturating_sub(self.origin_ns));
        let earlier_kbit_ns = (measured_from_ns - start) as f64 * self.shape.rate_kbit.first;
        (earlier_kbit_ns + self.shape.rate_kbit.integral(from_ns..to_ns)) / 8e6
    }
}
