//! Waiting between attempts: exponential, jittered, never shorter than the relay asked for.

use std::time::Duration;

use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX};
use crate::random;

/// Exponential backoff. The jitter keeps the clients of a restarted relay from all reconnecting at once.
#[derive(Clone, Debug)]
pub struct Backoff {
    attempt: u32,
    /// The state of a small pseudo-random generator. The jitter only has to differ between clients, and need not be
    /// unpredictable.
    state: u64,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::with_seed(u64::from_ne_bytes(random::bytes()))
    }
}

impl Backoff {
    /// A backoff whose jitter follows from `seed`.
    pub fn with_seed(seed: u64) -> Self {
        Self {
            attempt: 0,
            state: seed,
        }
    }

    /// Returns how long to wait before the next attempt. Without `retry_after_s`, the wait is between half and all of
    /// an interval that doubles with each call, from 250 ms to 30 s. With `retry_after_s`, the wait is that many
    /// seconds, plus a jitter of up to an eighth of them or 2 s, whichever is less.
    pub fn next(&mut self, retry_after_s: Option<u32>) -> Duration {
        let doubled = BACKOFF_FIRST
            .saturating_mul(1 << self.attempt.min(16))
            .min(BACKOFF_MAX);
        self.attempt = self.attempt.saturating_add(1);

        match retry_after_s {
            Some(seconds) => {
                let asked = Duration::from_secs(seconds.into());
                let jitter_max = (asked / 8).min(Duration::from_secs(2));
                asked + self.part(jitter_max)
            }
            None => doubled / 2 + self.part(doubled / 2),
        }
    }

    /// Makes the next wait short again. Call it after an attempt has succeeded.
    pub fn reset(&mut self) {
        self.attempt = 0;
    }

    /// A random fraction of `whole`.
    fn part(&mut self, whole: Duration) -> Duration {
        // This is one step of the SplitMix64 generator.
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;

        // The top 53 bits fill the mantissa of an `f64`.
        let fraction = (z >> 11) as f64 / (1u64 << 53) as f64;
        whole.mul_f64(fraction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_within_their_bounds_and_start_over() {
        let mut backoff = Backoff::with_seed(7);
        let mut interval = BACKOFF_FIRST;
        for _ in 0..40 {
            let wait = backoff.next(None);
            assert!(
                wait >= interval / 2 && wait <= interval,
                "{wait:?} of {interval:?}"
            );
            interval = (interval * 2).min(BACKOFF_MAX);
        }
        backoff.reset();
        assert!(backoff.next(None) <= BACKOFF_FIRST);
    }

    #[test]
    fn the_relays_interval_is_a_lower_bound() {
        let mut backoff = Backoff::with_seed(7);
        for seconds in [1, 5, 60, 3600] {
            let wait = backoff.next(Some(seconds));
            let asked = Duration::from_secs(seconds.into());
            assert!(wait >= asked && wait <= asked + Duration::from_secs(2).min(asked / 8));
        }
    }

    #[test]
    fn clients_do_not_come_back_together() {
        let waits: std::collections::BTreeSet<_> = (0..100)
            .map(|seed| Backoff::with_seed(seed).next(Some(60)))
            .collect();
        assert!(waits.len() > 90);
    }
}
