//! Puts a group's handshake messages into the order of their numbers, and notices if a restored relay uses a number again.
//!
//! Over QUIC, the client's own messages are acknowledged on the control stream, and those of others arrive on the group's
//! stream. Either stream can overtake the other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_wire::id::Hash;

/// How long a gap in the numbers may last before SUB is sent again to replay the missing messages.
const GAP_WAIT: Duration = Duration::from_secs(1);
/// The most messages that wait behind a gap. Further ones are dropped, and a replay brings them again.
const WAITING_MAX: usize = 256;
/// The most bytes that wait behind a gap, which is four of the largest messages.
const WAITING_BYTES_MAX: usize = 2 << 20;
/// How many of the latest messages can be compared with the relay's. A restore that loses more is reported in any case.
const DIGESTS_MAX: usize = 1024;

/// How the relay's log compares with the messages that were delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// Nothing contradicts them. The relay may lack the latest, which other members can still put back.
    Agrees,
    /// The last one is missing or differs, and the whole log has to be read to find out more.
    Doubtful,
    /// The relay has other messages from this number on, or the client could not tell if it got any.
    DiffersFrom(u64),
}

/// The handshake messages of one group that have arrived on the current connection, and are not delivered yet.
#[derive(Debug, Default)]
pub(super) struct HandshakeOrder {
    /// The number of the next message to deliver.
    next: u64,
    /// The highest number that has arrived, even if its message was dropped.
    highest: u64,
    waiting: BTreeMap<u64, Bytes>,
    /// While messages are missing, the time at which to ask for them.
    gap_deadline: Option<Instant>,
    /// The digests of the latest messages below `next`. They outlast connections and subscriptions.
    digests: BTreeMap<u64, Hash>,
    /// How many messages the relay has shown that it has.
    relay_count: u64,
    /// The lowest number under which the relay has sent another message than before.
    first_changed: Option<u64>,
    /// Whether a SUB has to ask for all messages.
    reads_whole_log: bool,
}

impl HandshakeOrder {
    /// Forgets what has arrived, and goes on with the message that has the number `next`.
    pub(super) fn restart_at(&mut self, next: u64) {
        let mut digests = std::mem::take(&mut self.digests);
        digests.retain(|seq, _| *seq < next);
        *self = Self {
            next,
            digests,
            ..Self::default()
        };
    }

    /// The number from which a SUB asks for messages. The last one delivered comes again, to show that the relay has it.
    pub(super) fn first_wanted(&self) -> u64 {
        if self.reads_whole_log {
            0
        } else {
            self.next.saturating_sub(1)
        }
    }

    /// Makes the SUBs of this connection ask for all messages.
    pub(super) fn read_whole_log(&mut self) {
        self.reads_whole_log = true;
    }

    /// Compares the relay's log with what was delivered. The result holds only once a SUB's whole replay has arrived.
    pub(super) fn compare(&self) -> Comparison {
        if self.first_changed.is_none() && self.relay_count >= self.next {
            return Comparison::Agrees;
        }
        if !self.reads_whole_log {
            return Comparison::Doubtful;
        }
        if let Some(first) = self.first_changed {
            return Comparison::DiffersFrom(first);
        }

        // The relay only lacks the latest messages. If the digest of the first missing one is known, the client will
        // notice should another message get its number.
        let can_notice_a_change = self.digests.contains_key(&self.relay_count);
        if can_notice_a_change {
            Comparison::Agrees
        } else {
            Comparison::DiffersFrom(self.relay_count)
        }
    }

    /// Checks a message against the one that was delivered under its number.
    fn check_repeat(&mut self, seq: u64, message: &[u8]) {
        let digest = Hash::of(&[message]);
        // The store has only a count, so a new client learns the last message from its first replay.
        if seq + 1 == self.next {
            self.digests.entry(seq).or_insert(digest);
        }
        if self.digests.get(&seq).is_some_and(|known| *known != digest) {
            self.first_changed = Some(self.first_changed.map_or(seq, |first| first.min(seq)));
        }
    }

    /// Takes a message from the relay, unless it has been delivered already.
    pub(super) fn insert(&mut self, seq: u64, message: Bytes, now: Instant) {
        self.relay_count = self.relay_count.max(seq.saturating_add(1));
        if seq < self.next {
            self.check_repeat(seq, &message);
            return;
        }
        // What follows a changed message would not fit the messages that the reader has.
        if self.first_changed.is_some() {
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
        let (seq, message) = self.waiting.remove_entry(&self.next)?;
        self.digests.insert(seq, Hash::of(&[&message]));
        if self.digests.len() > DIGESTS_MAX {
            self.digests.pop_first();
        }

        self.next += 1;
        if self.next > self.highest {
            self.gap_deadline = None;
        }
        Some((seq, message))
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
        self.restart_at(self.next);
    }
}
