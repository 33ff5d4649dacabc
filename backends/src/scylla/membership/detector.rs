//! Decides when another node has been silent for its lease. No clocks of different machines are compared, and time during
//! which this node could not reach the database does not count. Nothing here does I/O.

use super::rows::Rows;
use drover_storage::cluster::NodeId;
use std::collections::BTreeMap;

/// An unbroken series of this node's own successful beats, in milliseconds of `CLOCK_BOOTTIME`.
#[derive(Clone, Copy, Default)]
pub(super) struct Streak {
    since_ms: u64,
    /// The series is broken if no further beat has succeeded by this time.
    until_ms: u64,
}

impl Streak {
    /// Adds a beat that has just succeeded. One lost beat does not break the series.
    pub(super) fn extend(&mut self, now_ms: u64, lease_ms: u64) {
        if now_ms >= self.until_ms {
            self.since_ms = now_ms;
        }
        self.until_ms = now_ms + lease_ms * 3 / 8;
    }
}

/// What was seen of one node's row.
struct Seen {
    beat: i64,
    lease_ms: u64,
    /// The time from which the node counts as silent. It moves forward when the node's beat changes, and also when this
    /// node may itself have been unable to reach the database.
    since_ms: u64,
    /// Whether the node was ever seen to beat, which tells it from one that had crashed before.
    has_changed: bool,
}

/// Detects silent nodes, by tracking how long the beat in each unfenced row has stayed unchanged.
#[derive(Default)]
pub(super) struct Detector {
    seen: BTreeMap<NodeId, Seen>,
    /// When the next read of the nodes' rows is expected to end. It is used to tell how late that read is.
    next_ms: u64,
}

impl Detector {
    /// Records the beats in `rows`, which have just been read. `own` is this node's current series of successful beats.
    /// The next read is due in `interval_ms`.
    pub(super) fn observe(&mut self, rows: &Rows, own: Streak, now_ms: u64, interval_ms: u64) {
        let late_ms = now_ms.saturating_sub(self.next_ms);
        self.next_ms = now_ms + interval_ms;
        self.seen.retain(|id, _| rows.unfenced(*id).is_some());

        for (id, row) in rows.0.iter().filter(|(_, row)| !row.fenced) {
            let seen = self.seen.entry(*id).or_insert(Seen {
                beat: row.beat,
                lease_ms: row.lease_ms as u64,
                since_ms: now_ms,
                has_changed: false,
            });

            // Time in which this node may have been unable to reach the database does not count as the other node's
            // silence. There are two signs of such a time: none of this node's own beats has succeeded for three
            // eighths of its lease (`own.until_ms`), or this read is late by more than a quarter of the other node's
            // lease. The second sign is needed because an outage can be too short for the first, and still be long
            // compared with the other node's lease.
            let is_blind = now_ms >= own.until_ms || late_ms > seen.lease_ms / 4;
            seen.has_changed |= seen.beat != row.beat;
            seen.since_ms = if seen.beat != row.beat || is_blind {
                now_ms
            } else {
                // This node's own series of beats may have broken and begun again between two reads.
                seen.since_ms.max(own.since_ms)
            };
            seen.beat = row.beat;
        }
    }

    /// Whether the beat number in the node's row has changed at any time since this detector first saw the row.
    pub(super) fn is_running(&self, node: NodeId) -> bool {
        self.seen.get(&node).is_some_and(|seen| seen.has_changed)
    }

    /// Whether the node has been silent for half its lease, so that it should get no slots.
    pub(super) fn is_suspect(&self, node: NodeId, now_ms: u64) -> bool {
        self.seen
            .get(&node)
            .is_some_and(|seen| now_ms >= seen.since_ms + seen.lease_ms / 2)
    }

    /// When the node may be fenced, unless it beats before.
    pub(super) fn deadline_ms(&self, node: NodeId) -> Option<u64> {
        self.seen.get(&node).map(|seen| seen.since_ms + seen.lease_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::super::rows::Row;
    use super::*;

    /// When a node with a lease of 4 s, which last beats at 2 s, is first due. The observer reads twice a second and beats
    /// every eighth of its own lease, whenever it `can`.
    fn due_ms(
        own_lease_ms: u64,
        can_read: impl Fn(u64) -> bool,
        can_beat: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let (mut detector, mut streak, other) = (Detector::default(), Streak::default(), NodeId(1));
        (0..60_000).step_by(500).find(|&now| {
            if now % (own_lease_ms / 8) == 0 && can_beat(now) {
                streak.extend(now, own_lease_ms);
            }
            let mut row = Row::default();
            (row.beat, row.lease_ms) = (now.min(2000) as i64, 4000);
            can_read(now) && {
                detector.observe(&Rows([(other, row)].into()), streak, now, 500);
                detector.deadline_ms(other) <= Some(now)
            }
        })
    }

    #[test]
    fn a_node_is_due_after_its_own_lease_even_if_the_observer_loses_a_beat() {
        assert_eq!(due_ms(60_000, |_| true, |_| true), Some(6000));
        assert_eq!(due_ms(8000, |_| true, |now| now != 4000), Some(6000));
    }

    #[test]
    fn the_time_of_an_outage_does_not_count() {
        let is_up = |now| !(2500..20_000).contains(&now);
        assert_eq!(due_ms(8000, is_up, is_up), Some(24_000));
        assert_eq!(due_ms(8000, |_| true, is_up), Some(24_000), "only writes fail");
        assert_eq!(due_ms(8000, |_| true, |now| now < 2500), None);
        let is_up = |now| !(2500..7000).contains(&now);
        assert_eq!(
            due_ms(60_000, is_up, is_up),
            Some(11_000),
            "between two own beats"
        );
    }
}
