//! Deadlines on the monotonic clock.

use std::collections::BTreeSet;

/// A queue of deadlines. They are never cancelled: the owner of a key ignores one that no longer applies.
#[derive(Debug)]
pub struct Timers<K>(Queue<K>);

#[derive(Debug)]
struct Queue<K> {
    /// Each deadline with its key, and a serial number that keeps equal ones apart. Unlike a heap, a tree grows
    /// without copying all its entries, which would hold up a shard with many connections.
    deadlines: BTreeSet<(u64, K, u32)>,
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
    pub fn add(&mut self, at_ms: u64, key: K) {
        let queue = &mut self.0;
        queue.deadlines.insert((at_ms, key, queue.next_serial));
        queue.next_serial = queue.next_serial.wrapping_add(1);
    }

    /// Adds a deadline for `key`, unless it has one at or before `at_ms` already. The key's owner stores its current
    /// deadline in `armed_ms`, which this updates. When a deadline comes due, the owner ignores it unless it equals
    /// `armed_ms`, and otherwise clears `armed_ms`.
    pub fn arm(&mut self, armed_ms: &mut Option<u64>, at_ms: u64, key: K) {
        if armed_ms.is_none_or(|armed| at_ms < armed) {
            *armed_ms = Some(at_ms);
            self.add(at_ms, key);
        }
    }

    /// The earliest deadline.
    pub fn next_ms(&self) -> Option<u64> {
        self.0.deadlines.first().map(|(at_ms, ..)| *at_ms)
    }

    /// Removes the earliest deadline if it is due.
    pub fn pop_due(&mut self, now_ms: u64) -> Option<(u64, K)> {
        if self.next_ms()? > now_ms {
            return None;
        }
        let (at_ms, key, _) = self.0.deadlines.pop_first()?;
        Some((at_ms, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_deadline_is_armed_and_none_fires_early() {
        let (mut timers, mut armed_ms) = (Timers::default(), None);
        for at_ms in [20, 30, 10] {
            timers.arm(&mut armed_ms, at_ms, 'a');
        }
        assert_eq!((armed_ms, timers.pop_due(9)), (Some(10), None));
        assert_eq!(timers.pop_due(10), Some((10, 'a')));
        assert_eq!(timers.pop_due(99), Some((20, 'a')));
        assert_eq!(timers.next_ms(), None);
    }

    #[test]
    fn equal_deadlines_all_fire_in_the_order_of_their_keys() {
        let mut timers = Timers::default();
        for key in ['b', 'a', 'b'] {
            timers.add(10, key);
        }
        let due = std::iter::from_fn(|| timers.pop_due(10));
        assert!(due.eq([(10, 'a'), (10, 'b'), (10, 'b')]));
    }
}
