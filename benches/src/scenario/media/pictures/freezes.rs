//! Freezes, as `freezeCount` and `totalFreezesDuration` in the W3C's statistics for WebRTC define them.
//!
//! A picture's duration is the time until the next one is shown. It is a freeze, in its whole length, if it reaches both
//! three times the mean duration of the last 30 pictures, and that mean plus 150 ms. As in libwebrtc, the 30 include the
//! picture that is being judged.

const AVERAGED: usize = 30;
const MEAN_FACTOR: u64 = 3;
const ABOVE_MEAN_US: u64 = 150_000;

/// The screen on which one viewer watches one sender.
#[derive(Clone)]
pub(super) struct Screen {
    began_ns: u64,
    /// When the present picture was shown.
    changed_ns: u64,
    /// The durations of the last pictures, as a ring.
    durations_us: [u32; AVERAGED],
    /// The index of the oldest duration.
    oldest: usize,
    frozen_ns: u64,
}

/// How long a screen was watched, and for how much of that time it was frozen.
pub(super) struct Times {
    pub(super) watched_ns: u64,
    pub(super) frozen_ns: u64,
}

impl Screen {
    /// Creates a screen that is watched from `began_ns` on. The video is taken to have run smoothly until then, with a
    /// picture every `period_ns`. So a long wait for the first picture is a freeze too.
    pub(super) fn new(began_ns: u64, period_ns: u64) -> Self {
        Self {
            began_ns,
            changed_ns: began_ns,
            durations_us: [micros(period_ns); AVERAGED],
            oldest: 0,
            frozen_ns: 0,
        }
    }

    /// Ends the present picture's duration.
    pub(super) fn show(&mut self, now_ns: u64) {
        let duration_ns = now_ns.saturating_sub(self.changed_ns);
        self.changed_ns += duration_ns;
        self.durations_us[self.oldest] = micros(duration_ns);
        self.oldest = (self.oldest + 1) % AVERAGED;

        let mean_us = self.durations_us.into_iter().map(u64::from).sum::<u64>() / AVERAGED as u64;
        if duration_ns / 1000 >= (MEAN_FACTOR * mean_us).max(mean_us + ABOVE_MEAN_US) {
            self.frozen_ns += duration_ns;
        }
    }

    /// Ends the watching at `ends_ns`, or at the last picture if that came later. WebRTC counts a freeze only when it
    /// ends, by which a viewer who never gets another picture would have none.
    pub(super) fn close(mut self, ends_ns: u64) -> Times {
        self.show(ends_ns);
        Times {
            watched_ns: self.changed_ns - self.began_ns,
            frozen_ns: self.frozen_ns,
        }
    }
}

fn micros(ns: u64) -> u32 {
    u32::try_from(ns / 1000).unwrap_or(u32::MAX)
}
