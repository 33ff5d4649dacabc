//! The two system clocks, and write timestamps that order the writes of successive owners whatever those clocks say.
//!
//! A node uses no timestamp above the *ceiling* that its last beat stored in its row. The cluster's map keeps the
//! *floor*: the highest timestamp that a former owner of any slot can have used. A node raises its own timestamps above
//! the floor before it serves the slots of that map, so its writes win over those of former owners.

use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How far, in microseconds, a jump of the wall clock or of the former owners' timestamps (the floor) must stay below
/// the highest timestamp that the node may use (the ceiling). Writes use up this gap, one microsecond each, until the
/// node's next heartbeat raises the ceiling.
const RESERVE_US: i64 = 1_000_000;

/// Where the time comes from. Waiting is left to `tokio::time`.
pub(crate) trait Time: Send + Sync {
    /// `CLOCK_BOOTTIME`, which also runs while the machine is suspended.
    fn boot_ms(&self) -> u64;
    /// Microseconds since 1970.
    fn wall_us(&self) -> i64;
}

/// The machine's clocks.
pub(crate) struct SystemClocks;

impl Time for SystemClocks {
    fn boot_ms(&self) -> u64 {
        let now = clock_gettime(ClockId::Boottime);
        now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
    }

    fn wall_us(&self) -> i64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.unwrap_or_default().as_micros() as i64
    }
}

/// Write timestamps in microseconds. They follow the wall clock where they can, and always rise.
///
/// Any thread may take one. Only the first database thread changes the ceiling and the floor.
#[derive(Default)]
pub(crate) struct Timestamps {
    /// The highest timestamp that was given out, or the floor passed to `rise_above` if that is higher.
    last: AtomicI64,
    /// The highest timestamp that may be given out.
    ceiling: AtomicI64,
}

impl Timestamps {
    /// A new timestamp. Returns `None` if the node has used all timestamps up to the ceiling that its last heartbeat
    /// stored. The write must then be refused.
    pub(crate) fn next(&self, wall_us: i64) -> Option<i64> {
        let ceiling = self.ceiling.load(SeqCst);
        let after = |last: i64| (last + 1).max(wall_us.min(ceiling - RESERVE_US));
        let advance = |last| (after(last) <= ceiling).then_some(after(last));
        let next = after(self.last.try_update(SeqCst, SeqCst, advance).ok()?);

        // `close` lowers the ceiling before it reads `last`. So either it has seen this timestamp, or this check fails.
        (next <= self.ceiling.load(SeqCst)).then_some(next)
    }

    /// A timestamp that none of those given out so far exceeds.
    pub(crate) fn last(&self) -> i64 {
        self.last.load(SeqCst)
    }

    /// The ceiling (the highest timestamp that the node may use) that the next beat should store, so that timestamps
    /// suffice for one lease after `from_us`. It is never below the present ceiling, which stays in use while the beat
    /// is on its way.
    pub(crate) fn next_ceiling(&self, from_us: i64, lease: Duration) -> i64 {
        let needed = self.last().max(from_us) + lease.as_micros() as i64 + RESERVE_US;
        needed.max(self.ceiling.load(SeqCst))
    }

    /// Allows timestamps up to `ceiling`. Call this only once the database has stored that ceiling.
    pub(crate) fn set_ceiling(&self, ceiling: i64) {
        self.ceiling.store(ceiling, SeqCst);
    }

    /// Makes all later timestamps higher than `floor`. Returns false, and changes nothing, if that would leave too few
    /// below the ceiling, the limit that the node has published for its successors. The next heartbeat must then
    /// publish a higher one first.
    pub(crate) fn rise_above(&self, floor: i64) -> bool {
        let fits = floor <= self.last().max(self.ceiling.load(SeqCst) - RESERVE_US);
        if fits {
            self.last.fetch_max(floor, SeqCst);
        }
        fits
    }

    /// Gives out no more timestamps until the next [`Self::set_ceiling`], and returns [`Self::last`].
    pub(crate) fn close(&self) -> i64 {
        self.set_ceiling(0);
        self.last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;
    const LEASE: Duration = Duration::from_secs(8);

    #[test]
    fn timestamps_rise_and_stay_under_the_ceiling_when_the_wall_clock_jumps() {
        let timestamps = Timestamps::default();
        assert_eq!(timestamps.next(HOUR), None);
        let ceiling = timestamps.next_ceiling(HOUR, LEASE);
        timestamps.set_ceiling(ceiling);
        let given = [HOUR, 0, 2 * HOUR, 2 * HOUR, HOUR].map(|wall| timestamps.next(wall).expect("room"));
        assert!(given[0] == HOUR && given.is_sorted_by(|a, b| a < b) && given[4] <= ceiling);
        assert!(timestamps.next_ceiling(0, Duration::ZERO) >= ceiling);
        assert_eq!((timestamps.close(), timestamps.next(2 * HOUR)), (given[4], None));
    }

    #[test]
    fn a_floor_above_the_ceiling_waits_for_a_beat_and_blocks_no_write_meanwhile() {
        let timestamps = Timestamps::default();
        timestamps.set_ceiling(timestamps.next_ceiling(HOUR, LEASE));
        assert!(!timestamps.rise_above(2 * HOUR));
        assert_eq!(timestamps.next(HOUR), Some(HOUR));
        timestamps.set_ceiling(timestamps.next_ceiling(2 * HOUR, LEASE));
        assert!(timestamps.rise_above(2 * HOUR));
        assert_eq!(timestamps.next(HOUR), Some(2 * HOUR + 1));
    }

    #[test]
    fn threads_get_distinct_timestamps_and_none_beyond_the_close() {
        let timestamps = &Timestamps::default();
        timestamps.set_ceiling(timestamps.next_ceiling(HOUR, LEASE));
        let take = |count| Vec::from_iter(std::iter::from_fn(|| timestamps.next(HOUR)).take(count));

        std::thread::scope(|scope| {
            let other = scope.spawn(move || take(200_000));
            let mut given = take(50_000);
            let last = timestamps.close();
            given.extend(other.join().expect("no panic"));

            given.sort_unstable();
            assert!(given.is_sorted_by(|a, b| a < b));
            assert!(given.last() <= Some(&last));
        });
    }
}
