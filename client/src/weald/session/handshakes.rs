//! Puts a group's handshake messages into the order of their numbers.
//!
//! Over QUIC, the client's own messages are acknowledged on the control stream, and those of others arrive on the group's
//! stream. Either stream can overtake the other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// How long a gap in the numbers may last before SUB is sent again to replay the missing messages.
const GAP_WAIT: Duration = Duration::from_secs(1);
/// The most messages that wait behind a gap. Further ones are dropped, and a replay brings them again.
const WAITING_MAX: usize = 256;
/// The most bytes that wait behind a gap, which is four of the largest messages.
const WAITING_BYTES_MAX: usize = 2 << 20;

/// The handshake messages of one group that have arrived on the current connection, and are not delivered yet.
#[derive(Debug)]
pub(super) struct HandshakeOrder {
    /// The number of the next message to deliver.
    next: u64,
    /// The highest number that has arrived, even if its message was dropped.
    highest: u64,
    waiting: BTreeMap<u64, Bytes>,
    /// While messages are missing, the time at which to ask for them.
    gap_deadline: Option<Instant>,
}

impl HandshakeOrder {
    pub(super) fn starting_at(next: u64) -> Self {
        Self {
            next,
            highest: 0,
            waiting: BTreeMap::new(),
            gap_deadline: None,
        }
    }

    /// Takes a message from the relay, unless it has been delivered already.
    pub(super) fn insert(&mut self, seq: u64, message: Bytes, now: Instant) {
        if seq < self.next {
            return;
        }
        self.highest = self.highest.max(seq);

        if seq > self.next {
            self.gap_deadline.get_or_insert(now + GAP_WAIT);
            let bytes: usize = self.waiting.values().map(Bytes::len).sum();
            if self.waiting.len() >= WAITING_MAX || bytes + message.len() > WAITING_BYTES_MAX {
                return;
            }
        }
        self.waiting.insert(seq, message);
    }

    /// Whether the next message in order has arrived.
    pub(super) fn has_next(&self) -> bool {
        self.waiting.contains_key(&self.next)
    }

    /// Returns the next message in order with its number, if it has arrived.
    pub(super) fn pop(&mut self) -> Option<(u64, Bytes)> {
        let numbered = self.waiting.remove_entry(&self.next)?;
        self.next += 1;
        if self.next > self.highest {
            self.gap_deadline = None;
        }
        Some(numbered)
    }

    pub(super) fn gap_deadline(&self) -> Option<Instant> {
        self.gap_deadline
    }

    /// Returns `true` once when a gap has lasted for too long.
    pub(super) fn take_overdue_gap(&mut self, now: Instant) -> bool {
        self.gap_deadline.take_if(|deadline| *deadline <= now).is_some()
    }

    /// Forgets what waits. A relay that is restored from a backup may give those numbers to other messages.
    pub(super) fn disconnected(&mut self) {
        *self = Self::starting_at(self.next);
    }
}
