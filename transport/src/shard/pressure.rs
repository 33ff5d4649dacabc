//! Decides how long calls wait on purpose, from the share of its time for which the shard is awake. It has no I/O and no
//! clock.
//!
//! Two waits make a frame cheaper: the [hold](super::hold), and a batching delay between turns. Both are a fraction of
//! their configured length, and that fraction is the shard's *pressure*. It rises while the shard is awake for more than
//! [`AWAKE_MAX`] of its time, and falls otherwise. So it settles at the shortest waits with which the shard keeps up.
//!
//! A switch with two states would not do. The full waits halve the load, so it would either swing, or stay on after a
//! burst at a load that needs no wait.

use std::mem;
use std::time::{Duration, Instant};

/// The share of its time that a shard may be awake before calls wait. Above it, frames begin to queue anyway.
const AWAKE_MAX: f64 = 0.8;
/// The share of a shard's work that writing MEDIA must take before calls wait. The waits save little else, so a few calls
/// beside a flood of other work would wait for nothing.
const MEDIA_WRITES_MIN: f64 = 0.25;
/// How often the load is judged. Every speaker sends a frame in this time.
const WINDOW: Duration = Duration::from_millis(20);
/// The time in which the pressure rises from nothing to full on a shard that never sleeps.
const RISE: Duration = Duration::from_millis(60);
/// The time in which it falls back on a shard that always sleeps. That is slower, because a wait that is too short costs
/// more than one that is too long.
const FALL: Duration = Duration::from_millis(500);
/// The level falls below zero, so that one busy window, as for a video's key frame, delays nothing.
const LEVEL_MIN: f64 = -0.4;
/// A shard counts as *saturated* while it is awake for more than this share of its time, whatever its work is. That is below
/// [`AWAKE_MAX`], to which the waits hold a shard that is full of calls.
const SATURATED_AWAKE: f64 = 0.7;
/// That share is a moving average over about this time, so that a key frame or one long turn does not count.
const SATURATION_SPAN: Duration = Duration::from_millis(500);

/// What one turn has cost.
#[derive(Clone, Copy, Default)]
pub(crate) struct Work {
    /// The turn's length.
    pub(crate) total: Duration,
    /// The part of it in which MEDIA frames were written.
    pub(crate) media_writes: Duration,
}

/// How short of time a shard is for its calls.
pub(crate) struct Pressure {
    /// From [`LEVEL_MIN`] to 1. Calls wait while it is positive.
    level: f64,
    /// The moving average of the share of its time for which the shard is awake.
    awake_share: f64,
    window_began: Instant,
    window_work: Work,
    /// Whether the thread's time awake was read at the start of the window.
    has_reading: bool,
}

impl Pressure {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            level: LEVEL_MIN,
            awake_share: 0.0,
            window_began: now,
            window_work: Work::default(),
            has_reading: false,
        }
    }

    /// The fraction of their longest waits that calls get now, from 0 to 1.
    pub(crate) fn fraction(&self) -> f64 {
        self.level.max(0.0)
    }

    /// Whether the shard is [saturated](SATURATED_AWAKE) or nearly so.
    pub(crate) fn is_saturated(&self) -> bool {
        self.awake_share > SATURATED_AWAKE
    }

    /// Records a turn that has ended `now`. `awake` reads how long the thread has been awake since its last call.
    pub(crate) fn note_turn(&mut self, now: Instant, work: Work, awake: impl FnOnce() -> Duration) {
        self.window_work.total += work.total;
        self.window_work.media_writes += work.media_writes;

        let window = now - self.window_began;
        if window < WINDOW {
            return;
        }
        self.window_began = now;

        let excess = self.end_window(window, awake);
        let full_change = if excess > 0.0 { RISE } else { FALL };
        self.level += excess * window.div_duration_f64(full_change);
        self.level = self.level.clamp(LEVEL_MIN, 1.0);
    }

    /// Returns how far the window's load was beyond that from which calls wait, from -1 to 1.
    fn end_window(&mut self, window: Duration, awake: impl FnOnce() -> Duration) -> f64 {
        let work = mem::take(&mut self.window_work);
        let had_reading = mem::take(&mut self.has_reading);

        // The reading costs as much as several frames, which a shard with hardly any calls would notice.
        if work.media_writes < window / 50 {
            self.average(work.total, window);
            return -1.0;
        }
        let since_reading = awake();
        self.has_reading = true;

        // The thread was awake during its turns, even if its CPU clock has left out softirqs or a hypervisor's steal time.
        let awake = if had_reading {
            since_reading.max(work.total)
        } else {
            work.total
        };
        self.average(awake, window);

        let awake_share = awake.div_duration_f64(window).min(1.0);
        let awake_excess = if awake_share > AWAKE_MAX {
            (awake_share - AWAKE_MAX) / (1.0 - AWAKE_MAX)
        } else {
            awake_share / AWAKE_MAX - 1.0
        };
        let media_excess = work.media_writes.div_duration_f64(work.total) / MEDIA_WRITES_MIN - 1.0;
        awake_excess.min(media_excess)
    }

    /// Adds a window in which the shard was `awake` for so long to the moving average.
    fn average(&mut self, awake: Duration, window: Duration) {
        let weight = window.div_duration_f64(SATURATION_SPAN).min(1.0);
        self.awake_share += weight * (awake.div_duration_f64(window).min(1.0) - self.awake_share);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::RangeInclusive;

    /// The speeds of a slow and a fast core. Each test multiplies its calls by them.
    const SPEEDS: [f64; 2] = [1.0, 5.0];
    const NO_WAIT: RangeInclusive<f64> = 0.0..=0.0;

    /// A shard's thread in virtual time. A slow core carries 100 calls without waits, and 200 with the full ones.
    struct Core {
        speed: f64,
        /// The share of the time in which the thread may run. For the rest, it waits for the core.
        quota: f64,
        /// The share of the thread's time awake that the kernel's clocks report.
        counted: f64,
        now: Instant,
        awake: Duration,
        pressure: Pressure,
    }

    impl Core {
        fn new(speed: f64) -> Self {
            let now = Instant::now();
            Self {
                speed,
                quota: 1.0,
                counted: 1.0,
                now,
                awake: Duration::ZERO,
                pressure: Pressure::new(now),
            }
        }

        /// Runs a turn in each millisecond, with `other` cores of other work. Returns the range of the pressure.
        fn run(&mut self, calls: f64, other: f64, ms: u32) -> RangeInclusive<f64> {
            let step = Duration::from_millis(1);
            let mut lowest = f64::MAX;
            let mut highest = f64::MIN;
            for _ in 0..ms {
                let direct = calls / 100.0 / self.speed;
                let writes = 0.75 * direct / (1.0 + 2.0 * self.pressure.fraction());
                let wanted = 0.25 * direct + writes + other;
                let ran = wanted.min(self.quota);
                let work = Work {
                    total: step.mul_f64(ran),
                    media_writes: step.mul_f64(writes.min(ran)),
                };

                self.now += step;
                self.awake += step.mul_f64(self.counted * ran / self.quota);
                self.pressure
                    .note_turn(self.now, work, || mem::take(&mut self.awake));
                lowest = lowest.min(self.pressure.fraction());
                highest = highest.max(self.pressure.fraction());
            }
            lowest..=highest
        }
    }

    #[test]
    fn any_lasting_load_saturates_a_shard_and_a_short_one_does_not() {
        // The calls, and the cores of other work.
        for (calls, other) in [(150.0, 0.0), (1.0, 0.9), (20.0, 0.6)] {
            let mut core = Core::new(1.0);
            core.run(50.0, 0.0, 3000);
            core.run(calls, other, 100);
            assert!(!core.pressure.is_saturated(), "{calls}, {other}");

            core.run(calls, other, 2000);
            assert!(core.pressure.is_saturated(), "{calls}, {other}");
            core.run(50.0, 0.0, 1000);
            assert!(!core.pressure.is_saturated(), "{calls}, {other}");
        }
    }

    #[test]
    fn calls_do_not_wait_while_the_core_has_time_to_spare() {
        for speed in SPEEDS {
            assert_eq!(Core::new(speed).run(65.0 * speed, 0.0, 5_000), NO_WAIT);
        }
    }

    #[test]
    fn a_sudden_overload_gets_the_full_waits_within_a_tenth_of_a_second() {
        for speed in SPEEDS {
            for quota in [1.0, 0.5] {
                let mut core = Core::new(speed);
                core.quota = quota;
                assert_eq!(core.run(20.0 * speed * quota, 0.0, 1_000), NO_WAIT);
                core.run(200.0 * speed * quota, 0.0, 100);
                assert_eq!(core.run(200.0 * speed * quota, 0.0, 5_000), 1.0..=1.0);
            }
        }
    }

    #[test]
    fn an_overload_gets_the_waits_although_the_cpu_clock_leaves_out_softirqs() {
        let mut core = Core::new(1.0);
        core.counted = 0.75;
        assert_eq!(core.run(65.0, 0.0, 1_000), NO_WAIT);
        core.run(200.0, 0.0, 100);
        assert_eq!(core.run(200.0, 0.0, 5_000), 1.0..=1.0);
    }

    #[test]
    fn at_a_steady_load_the_waits_settle_and_grow_with_it() {
        for speed in SPEEDS {
            let mut lighter = 0.0;
            for calls in [90.0, 105.0, 120.0, 135.0] {
                let mut core = Core::new(speed);
                core.run(calls * speed, 0.0, 5_000);
                let (lowest, highest) = core.run(calls * speed, 0.0, 60_000).into_inner();
                assert!(
                    lowest > lighter && highest - lowest < 0.02,
                    "{calls}: {lowest} to {highest}"
                );
                lighter = highest;
            }
        }
    }

    #[test]
    fn the_waits_end_after_a_burst_of_other_work_and_when_the_calls_end() {
        for speed in SPEEDS {
            for (calls, other, calls_after) in [(60.0, 0.6, 60.0), (200.0, 0.0, 1.0)] {
                let mut core = Core::new(speed);
                assert!(*core.run(calls * speed, other, 1_000).end() > 0.3);
                core.run(calls_after * speed, 0.0, 2_000);
                assert_eq!(core.run(calls_after * speed, 0.0, 1_000), NO_WAIT);
            }
        }
    }

    #[test]
    fn neither_a_flood_beside_a_few_calls_nor_one_busy_window_delays_them() {
        for speed in SPEEDS {
            assert_eq!(Core::new(speed).run(10.0 * speed, 1.0, 5_000), NO_WAIT);

            let mut core = Core::new(speed);
            for _ in 0..10 {
                assert_eq!(core.run(30.0 * speed, 0.0, 980), NO_WAIT);
                assert_eq!(core.run(200.0 * speed, 0.0, 20), NO_WAIT);
            }
        }
    }
}
