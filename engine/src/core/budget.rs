//! Rate limit windows: fixed, sliding, and aligned to clock minutes (docs/protocol/errors.md).

use drover_media::time::{MonoTime, WallTime};
use std::ops::Sub;
use std::time::Duration;

/// A rate limit that counts frames in fixed windows of 60 s. A window opens with the first frame that is counted, and a
/// new one opens if the clock has moved back. `Time` is a point on the clock that it goes by.
#[derive(Clone, Copy, Debug, Default)]
pub struct Window<Time = WallTime> {
    began_at: Time,
    used: u32,
}

impl<Time: Copy + Ord + Sub<Output = u64>> Window<Time> {
    const LENGTH_MS: u64 = 60_000;

    /// The frames charged in the window that is open at this time.
    pub fn used(&self, now: Time) -> u32 {
        let is_open = now >= self.began_at && now - self.began_at < Self::LENGTH_MS;
        if is_open { self.used } else { 0 }
    }

    /// Charges one frame if fewer than `limit` were charged in this window. A refusal charges nothing.
    pub fn charge(&mut self, now: Time, limit: u32) -> bool {
        if self.used(now) == 0 {
            *self = Self {
                began_at: now,
                used: 0,
            };
        }

        if self.used >= limit {
            return false;
        }
        self.used += 1;
        true
    }
}

/// Limits a log line that clients can trigger to one per 60 s, and counts the suppressed ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogThrottle {
    written_at: Option<MonoTime>,
    suppressed: u64,
}

impl LogThrottle {
    const PAUSE_MS: u64 = 60_000;

    /// If the line should be written now, returns how many were suppressed since the last one.
    pub fn due(&mut self, mono: MonoTime) -> Option<u64> {
        if self.written_at.is_some_and(|at| mono < at + Self::PAUSE_MS) {
            self.suppressed += 1;
            return None;
        }
        self.written_at = Some(mono);
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// A sliding window that allows at most `N` charges within any `LENGTH_MS`.
#[derive(Clone, Copy, Debug)]
pub struct Sliding<const N: usize, const LENGTH_MS: u64> {
    /// Times of the latest charges, oldest first.
    charged_at: [Option<MonoTime>; N],
}

impl<const N: usize, const LENGTH_MS: u64> Default for Sliding<N, LENGTH_MS> {
    fn default() -> Self {
        Self {
            charged_at: [None; N],
        }
    }
}

impl<const N: usize, const LENGTH_MS: u64> Sliding<N, LENGTH_MS> {
    /// Counts one event and returns `true` if the window has room for it. A refused event is not counted.
    pub fn charge(&mut self, mono: MonoTime) -> bool {
        if self.charged_at[0].is_some_and(|at| mono < at + LENGTH_MS) {
            return false;
        }
        self.charged_at.rotate_left(1);
        self.charged_at[N - 1] = Some(mono);
        true
    }

    /// Whether all charges have left the window.
    pub fn is_idle(&self, mono: MonoTime) -> bool {
        self.charged_at[N - 1].is_none_or(|at| mono >= at + LENGTH_MS)
    }
}

/// A sum over an aligned clock minute, `floor(now / 60 000)`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Minute {
    minute: u64,
    used: u64,
}

impl Minute {
    /// This minute's sum.
    pub(crate) fn used(&self, wall: WallTime) -> u64 {
        if self.minute == wall.as_ms() / 60_000 {
            self.used
        } else {
            0
        }
    }

    /// Whether this minute's sum would be at most `limit` after adding `amount`.
    pub fn fits(&self, wall: WallTime, amount: u64, limit: u64) -> bool {
        self.used(wall).saturating_add(amount) <= limit
    }

    /// Adds `amount`.
    pub fn add(&mut self, wall: WallTime, amount: u64) {
        let minute = wall.as_ms() / 60_000;
        if self.minute != minute {
            *self = Self { minute, used: 0 };
        }
        self.used = self.used.saturating_add(amount);
    }

    /// Takes back what [`Minute::add`] added in the same minute.
    pub fn refund(&mut self, wall: WallTime, amount: u64) {
        if self.minute == wall.as_ms() / 60_000 {
            self.used = self.used.saturating_sub(amount);
        }
    }
}

/// A token bucket that starts full. As in the generic cell rate algorithm, it stores no count of tokens, only the time
/// at which it will be full again. Taking a token moves that time later by the time needed to regain one token.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    /// The time at which the bucket is full again, on the monotonic clock.
    full_ns: u128,
}

impl TokenBucket {
    const NS_PER_MS: u128 = 1_000_000;

    /// Takes a token, or returns the milliseconds until there is one. The bucket holds `burst` tokens.
    pub(crate) fn take(&mut self, mono: MonoTime, interval_ns: u64, burst: u64) -> Result<(), u64> {
        let now_ns = u128::from(mono.as_ms()) * Self::NS_PER_MS;
        let interval_ns = u128::from(interval_ns);
        let filling_ns = u128::from(burst) * interval_ns;

        // The limits may have changed since the last call. The clamp ensures that the bucket is then at worst empty,
        // and not in debt.
        self.full_ns = self.full_ns.min(now_ns.saturating_add(filling_ns));

        // Taking a token delays the time at which the bucket is full by one interval. If that time would then be more
        // than `filling_ns` away, which is how long an empty bucket takes to fill, there is no token to take.
        let full_ns = self.full_ns.max(now_ns) + interval_ns;
        let missing_ns = (full_ns - now_ns).saturating_sub(filling_ns);
        if missing_ns > 0 {
            return Err(Self::to_ms(missing_ns));
        }

        self.full_ns = full_ns;
        Ok(())
    }

    /// Takes as many tokens as the bucket regains in the time `cost`, going into debt if there are too few. This is for
    /// work that cannot be refused. The caller chooses the bucket's size, as a time, and delays further work while
    /// [`Self::full_at`] is further away than that.
    pub fn spend(&mut self, now: Duration, cost: Duration) {
        self.full_ns = self.full_ns.max(now.as_nanos()) + cost.as_nanos();
    }

    /// The time at which the bucket is full again, on the clock of [`Self::spend`].
    pub fn full_at(&self) -> Duration {
        Duration::from_nanos(u64::try_from(self.full_ns).unwrap_or(u64::MAX))
    }

    /// The time at which the bucket is full again, on the monotonic clock, rounded up.
    pub(crate) fn full_by(&self) -> MonoTime {
        MonoTime::from_ms(Self::to_ms(self.full_ns))
    }

    fn to_ms(ns: u128) -> u64 {
        u64::try_from(ns.div_ceil(Self::NS_PER_MS)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers the last allowed frame, the first refused one, the window's end, and the clock stepping back.
    #[test]
    fn fixed_window_opens_with_its_first_charge() {
        let mut window = Window::default();
        assert!(window.charge(WallTime::from_ms(1_000), 2));
        assert!(window.charge(WallTime::from_ms(60_999), 2));
        assert!(!window.charge(WallTime::from_ms(60_999), 2));
        assert!(
            window.charge(WallTime::from_ms(61_000), 2),
            "a new window 60 s after the first charge"
        );
        assert!(window.charge(WallTime::from_ms(61_001), 2));
        assert!(!window.charge(WallTime::from_ms(61_002), 2));
        assert!(
            window.charge(WallTime::from_ms(60_000), 2),
            "a clock that stepped back opens a new window"
        );
    }

    #[test]
    fn a_line_is_written_once_a_minute_with_the_count_of_the_others() {
        let mut line = LogThrottle::default();
        assert_eq!(line.due(MonoTime::ZERO), Some(0), "the first is never held back");
        assert_eq!(line.due(MonoTime::ZERO), None);
        assert_eq!(line.due(MonoTime::from_ms(59_999)), None);
        assert_eq!(line.due(MonoTime::from_ms(60_000)), Some(2));
        assert_eq!(line.due(MonoTime::from_ms(60_001)), None);
        assert_eq!(line.due(MonoTime::from_ms(120_000)), Some(1));
        assert_eq!(line.due(MonoTime::from_ms(999_000)), Some(0));
    }

    #[test]
    fn sliding_window_forgets_each_charge_in_its_own_time() {
        let mut sliding = Sliding::<2, 100>::default();
        assert!(sliding.is_idle(MonoTime::ZERO));
        assert!(sliding.charge(MonoTime::ZERO) && sliding.charge(MonoTime::from_ms(60)));
        assert!(!sliding.charge(MonoTime::from_ms(99)));
        assert!(sliding.charge(MonoTime::from_ms(100)));
        assert!(!sliding.charge(MonoTime::from_ms(159)));
        assert!(sliding.charge(MonoTime::from_ms(160)));
        assert!(!sliding.is_idle(MonoTime::from_ms(259)) && sliding.is_idle(MonoTime::from_ms(260)));
    }

    #[test]
    fn a_bucket_accumulates_debt_but_no_credit() {
        let (mut bucket, ms) = (TokenBucket::default(), Duration::from_millis);
        bucket.spend(ms(100), ms(30));
        bucket.spend(ms(110), ms(30));
        assert_eq!(bucket.full_at(), ms(160));
        bucket.spend(ms(500), ms(30));
        assert_eq!(bucket.full_at(), ms(530));
    }

    #[test]
    fn minute_is_aligned_and_inclusive() {
        let mut minute = Minute::default();
        minute.add(WallTime::from_ms(59_999), 10);
        assert!(!minute.fits(WallTime::from_ms(59_999), 1, 10));
        assert!(minute.fits(WallTime::from_ms(60_000), 10, 10));
        minute.add(WallTime::from_ms(60_000), 4);
        minute.refund(WallTime::from_ms(60_000), 4);
        assert!(minute.fits(WallTime::from_ms(60_001), 10, 10));
    }
}
