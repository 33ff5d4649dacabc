//! Simulated time. The true time runs evenly and is counted in microseconds. The relay's clocks are derived from it,
//! but may jump or stand still, and its wall clock may also step back.

use crate::rng::Rng;
use drover_engine::Now;
use drover_engine::{MonoTime, WallTime};

/// The wall-clock time at which every simulation run begins, in Unix milliseconds.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// Simulated time, and the relay's faulty view of it.
pub(crate) struct Clock {
    /// The true simulated time, which no clock fault affects.
    pub(crate) now_us: u64,
    mono_offset_ms: u64,
    wall_offset_ms: i64,
    /// While the relay's clocks stand still, the simulated time in microseconds at which they run again, and what they
    /// show until then.
    frozen: Option<(u64, Now)>,
    /// The monotonic clock's last reading, which it never falls below.
    mono_min_ms: u64,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            now_us: 0,
            mono_offset_ms: 1_000,
            wall_offset_ms: 0,
            frozen: None,
            mono_min_ms: 0,
        }
    }

    fn running(&self) -> Now {
        let ms = self.now_us / 1_000;
        Now {
            mono: MonoTime::from_ms(ms + self.mono_offset_ms),
            wall: WallTime::from_ms((EPOCH_MS + ms).saturating_add_signed(self.wall_offset_ms)),
        }
    }

    /// The times that the relay reads from its clocks.
    pub(crate) fn now(&mut self) -> Now {
        let mut now = match self.frozen {
            Some((until, now)) if self.now_us < until => now,
            _ => {
                self.frozen = None;
                self.running()
            }
        };

        self.mono_min_ms = self.mono_min_ms.max(now.mono.as_ms());
        now.mono = MonoTime::from_ms(self.mono_min_ms);
        now
    }

    /// The true simulated time, in microseconds, at which the relay's monotonic clock will show `mono_ms`.
    pub(crate) fn when_mono(&self, mono_ms: u64) -> u64 {
        let at_us = mono_ms.saturating_sub(self.mono_offset_ms) * 1_000;
        let thaw_us = self.frozen.map_or(0, |(until, _)| until);
        at_us.max(thaw_us).max(self.now_us)
    }

    /// Applies a random clock fault, and describes it. Steps back are as likely as the two kinds of forward jumps
    /// together. The sizes are about log-uniform, so they cover short and long timeouts alike.
    pub(crate) fn fault(&mut self, rng: &mut Rng) -> String {
        match rng.below(5) {
            0 => {
                let ms = rng.skewed(1_000, 7_200_000);
                self.mono_offset_ms += ms;
                self.wall_offset_ms += ms as i64;
                format!("both clocks jump {ms} ms")
            }
            1 => {
                let ms = rng.skewed(1_000, 86_400_000);
                self.wall_offset_ms += ms as i64;
                format!("the wall clock jumps {ms} ms")
            }
            2 | 3 => {
                let ms = rng.skewed(1, 7_200_000);
                self.wall_offset_ms -= ms as i64;
                format!("the wall clock steps back {ms} ms")
            }
            _ => {
                let us = rng.skewed(1_000, 60_000_000);
                let now = self.now();
                self.frozen = Some((self.now_us + us, now));
                format!("the clocks stand still for {us} us")
            }
        }
    }

    /// Resets the monotonic clock, since a new process has its own.
    pub(crate) fn restart(&mut self) {
        self.frozen = None;
        self.mono_min_ms = 0;
        self.mono_offset_ms = 1_000;
    }

    /// Lets clocks that stand still run again.
    pub(crate) fn heal(&mut self) {
        self.frozen = None;
    }
}
