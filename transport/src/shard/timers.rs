//! The transport's own deadlines. Timers are never cancelled: one that no longer applies is ignored when it expires.

use drover_engine::ConnId;
use drover_media::time::MonoTime;

/// The kinds of deadline that the transport sets for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Deadline {
    /// The handshake must be complete by now, or the connection is closed.
    Handshake,
    /// A closing connection must have written its queued output by now. Otherwise it is closed and the output is
    /// dropped.
    Flush,
    /// The peer must have closed its side by now, after ours was shut down, or the socket is closed anyway.
    Linger,
    /// The time for handling the remaining input of a peer that is gone has run out. The connection is closed, and that
    /// input is dropped.
    Lost,
    /// The peer must have answered a liveness probe by now, or it is dropped.
    Probe,
    /// Time to check whether the peer has been silent for too long.
    Silence,
    /// Time to ping the peer, if it was sent nothing for the ping interval.
    KeepAlive,
    /// Time to retry a write that found the socket full, or that waited for the peer to confirm earlier output.
    RetryWrite,
    /// Time to check again whether the kernel's send buffer is draining, while a ping waits in it behind other bytes.
    Backlog,
}

/// The transport's own deadlines, earliest first.
#[derive(Default)]
pub(crate) struct Timers(drover_engine::core::Timers<(Deadline, ConnId)>);

impl Timers {
    pub(crate) fn start(&mut self, deadline: Deadline, at: MonoTime, conn: ConnId) {
        self.0.add(at, (deadline, conn));
    }

    /// The earliest moment at which something may be due.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        self.0.next_due()
    }

    /// Removes and returns one expired deadline.
    pub(crate) fn due(&mut self, now: MonoTime) -> Option<(Deadline, ConnId)> {
        self.0.pop_due(now).map(|(_, due)| due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_come_due_in_order() {
        let conn = |index| ConnId { index, generation: 0 };
        let mut timers = Timers::default();
        timers.start(Deadline::Handshake, MonoTime::from_ms(10_000), conn(1));
        timers.start(Deadline::Linger, MonoTime::from_ms(1_000), conn(2));
        assert_eq!(
            (timers.due(MonoTime::from_ms(999)), timers.next_due()),
            (None, Some(MonoTime::from_ms(1_000)))
        );
        assert_eq!(
            timers.due(MonoTime::from_ms(1_000)),
            Some((Deadline::Linger, conn(2)))
        );
        assert_eq!(
            timers.due(MonoTime::from_ms(10_000)),
            Some((Deadline::Handshake, conn(1)))
        );
        assert_eq!(
            (timers.due(MonoTime::from_ms(99_999)), timers.next_due()),
            (None, None)
        );
    }
}
