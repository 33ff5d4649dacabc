//! Deadlines on the monotonic clock.

use drover_media::time::MonoTime;
use std::collections::BTreeSet;

/// A queue of deadlines. They are never cancelled: the owner of a key ignores one that no longer applies.
#[derive(Debug)]
pub struct Timers<K>(Queue<K>);

#[derive(Debug)]
struct Queue<K> {
    /// Each deadline with its key, and a serial number that keeps equal ones apart. Unlike a heap, a tree grows
    /// without copying all its entries, which would hold up a shard with many connections.
    deadlines: BTreeSet<(MonoTime, K, u32)>,
    next_serial: u32,
}

impl<K: Ord> Default for Timers<K> {
    fn default() -> Self {
        Self(Queue {
            deadlines: BTreeSet::new(),
            next_serial: 0,
        })
    }
}

impl<K: Ord> Timers<K> {
    /// Adds a deadline.
    pub fn add(&mut self, at: MonoTime, key: K) {
        let queue = &mut self.0;
        queue.deadlines.insert((at, key, queue.next_serial));
        queue.next_serial = queue.next_serial.wrapping_add(1);
    }

    /// Adds a deadline for `key`, unless it has one at or before `at` already. The key's owner stores its current
    /// deadline in `armed_at`, which this updates. When a deadline comes due, the owner ignores it unless it equals
    /// `armed_at`, and otherwise clears `armed_at`.
    pub fn arm(&mut self, armed_at: &mut Option<MonoTime>, at: MonoTime, key: K) {
        if armed_at.is_none_or(|armed| at < armed) {
            *armed_at = Some(at);
            self.add(at, key);
        }
    }

    /// The earliest deadline.
    pub fn next_due(&self) -> Option<MonoTime> {
        self.0.deadlines.first().map(|(at, ..)| *at)
    }

    /// Removes the earliest deadline if it is due.
    pub fn pop_due(&mut self, now: MonoTime) -> Option<(MonoTime, K)> {
        if self.next_due()? > now {
            return None;
        }
        let (at, key, _) = self.0.deadlines.pop_first()?;
        Some((at, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_deadline_is_armed_and_none_fires_early() {
        let (mut timers, mut armed_at) = (Timers::default(), None);
        for at in [20, 30, 10].map(MonoTime::from_ms) {
            timers.arm(&mut armed_at, at, 'a');
        }
        assert_eq!(
            (armed_at, timers.pop_due(MonoTime::from_ms(9))),
            (Some(MonoTime::from_ms(10)), None)
        );
        assert_eq!(
            timers.pop_due(MonoTime::from_ms(10)),
            Some((MonoTime::from_ms(10), 'a'))
        );
        assert_eq!(
            timers.pop_due(MonoTime::from_ms(99)),
            Some((MonoTime::from_ms(20), 'a'))
        );
        assert_eq!(timers.next_due(), None);
    }

    #[test]
    fn equal_deadlines_all_fire_in_the_order_of_their_keys() {
        let mut timers = Timers::default();
        let at = MonoTime::from_ms(10);
        for key in ['b', 'a', 'b'] {
            timers.add(at, key);
        }
        let due = std::iter::from_fn(|| timers.pop_due(at));
        assert!(due.eq([(at, 'a'), (at, 'b'), (at, 'b')]));
    }
}
