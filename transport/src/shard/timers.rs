//! The transport's own deadlines. Timers are never cancelled: one that no longer applies is ignored when it expires.

use drover_engine::ConnId;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The kinds of deadline, each described by what holds if it still applies when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Deadline {
    /// The handshake is not complete.
    Handshake,
    /// The outbox is not empty.
    Flush,
    /// The peer has not closed.
    Linger,
    /// The peer is gone, and its input has not all been handled.
    Lost,
    /// The peer has not answered a probe.
    Probe,
    /// The peer may have been silent for too long.
    Silence,
    /// The peer may have been sent nothing for the ping interval.
    KeepAlive,
    /// The socket was full, or output waited for a confirmation.
    RetryWrite,
    /// A ping waits in the kernel behind other bytes.
    Backlog,
}

/// The transport's own deadlines, earliest first.
#[derive(Default)]
pub(crate) struct Timers(BinaryHeap<Reverse<(u64, Deadline, ConnId)>>);

impl Timers {
    pub(crate) fn start(&mut self, deadline: Deadline, at_ms: u64, conn: ConnId) {
        self.0.push(Reverse((at_ms, deadline, conn)));
    }

    /// The earliest moment at which something may be due.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.0.peek().map(|Reverse((at_ms, ..))| *at_ms)
    }

    /// Removes and returns one expired deadline.
    pub(crate) fn due(&mut self, now_ms: u64) -> Option<(Deadline, ConnId)> {
        if self.next_ms()? > now_ms {
            return None;
        }
        let Reverse((_, deadline, conn)) = self.0.pop()?;
        Some((deadline, conn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_come_due_in_order() {
        let conn = |slot| ConnId { slot, generation: 0 };
        let mut timers = Timers::default();
        timers.start(Deadline::Handshake, 10_000, conn(1));
        timers.start(Deadline::Linger, 1_000, conn(2));
        assert_eq!((timers.due(999), timers.next_ms()), (None, Some(1_000)));
        assert_eq!(timers.due(1_000), Some((Deadline::Linger, conn(2))));
        assert_eq!(timers.due(10_000), Some((Deadline::Handshake, conn(1))));
        assert_eq!((timers.due(99_999), timers.next_ms()), (None, None));
    }
}
