//! The datagrams that wait to be handed over to quinn-proto. The queue is bounded in bytes and in age, and drops the
//! oldest.

use bytes::Bytes;
use drover_media::limits::QUEUE_AGE_MS_MAX;
use drover_media::time::MonoTime;
use drover_media::{Drops, Reason};
use quinn_proto::Connection;
use std::collections::VecDeque;

/// The most bytes of datagrams that quinn-proto holds at a time. It is more than one packet, so that packets can be
/// filled. It fits in the two probe packets that QUIC sends after a probe timeout, so that none stays behind to grow
/// old. The packets of a burst still share a UDP send, because the [batch](crate::front_end::quic::batch) joins them.
const HANDED_BYTES_MAX: usize = 2000;

struct Waiting {
    queued_at: MonoTime,
    datagram: Bytes,
}

impl Waiting {
    /// The memory that the datagram takes, in bytes. Its place in the queue counts too, or tiny ones would be nearly free.
    fn cost(&self) -> usize {
        size_of::<Self>() + self.datagram.len()
    }
}

/// One connection's queue of datagrams.
pub(super) struct Datagrams {
    waiting: VecDeque<Waiting>,
    /// The total [cost](Waiting::cost) of `waiting`.
    cost: usize,
    /// The free space in quinn-proto's datagram buffer when that buffer is empty. It is also the limit on `cost`.
    buffer_bytes: usize,
}

impl Datagrams {
    pub(super) fn new(buffer_bytes: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            cost: 0,
            buffer_bytes,
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let oldest = self.waiting.pop_front()?;
        self.cost -= oldest.cost();
        Some(oldest.datagram)
    }

    /// Queues a datagram. Returns how many older ones were dropped to make room for it.
    pub(super) fn push(&mut self, datagram: Bytes, now: MonoTime) -> usize {
        let newest = Waiting {
            queued_at: now,
            datagram,
        };
        let mut shed = 0;
        while self.cost + newest.cost() > self.buffer_bytes && self.pop().is_some() {
            shed += 1;
        }

        self.cost += newest.cost();
        self.waiting.push_back(newest);
        shed
    }

    /// Drops the datagrams that are too old at this time, and returns their number.
    pub(super) fn expire(&mut self, at: MonoTime) -> usize {
        let is_old = |waiting: &Waiting| at.ms_since(waiting.queued_at) > QUEUE_AGE_MS_MAX;
        let mut shed = 0;
        while self.waiting.front().is_some_and(is_old) {
            self.pop();
            shed += 1;
        }
        shed
    }

    /// Hands the oldest datagram over, unless quinn-proto would then hold several with more than `quantum_bytes` or
    /// [`HANDED_BYTES_MAX`]. Returns its length. If it has to be dropped instead, it is added to `shed`.
    pub(super) fn hand_over_one(
        &mut self,
        quic: &mut Connection,
        quantum_bytes: usize,
        shed: &mut Drops,
    ) -> Option<usize> {
        let bytes = self.waiting.front()?.datagram.len();
        let held = self
            .buffer_bytes
            .saturating_sub(quic.datagrams().send_buffer_space());
        if held > 0 && held + bytes > quantum_bytes.min(HANDED_BYTES_MAX) {
            return None;
        }

        // Sending fails if the path's MTU has shrunk since the datagram was queued.
        if quic.datagrams().send(self.pop()?, true).is_err() {
            shed.count(Reason::Undeliverable, 1);
        }
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_datagrams_go_when_they_are_too_many_or_too_old() {
        let mut datagrams = Datagrams::new(3500);
        let shed = [0, 1, 2, 3]
            .map(|number| datagrams.push(vec![number; 1000].into(), MonoTime::from_ms(number.into())));
        assert_eq!(shed, [0, 0, 0, 1]);

        assert_eq!(datagrams.expire(MonoTime::from_ms(1 + QUEUE_AGE_MS_MAX)), 0);
        assert_eq!(datagrams.expire(MonoTime::from_ms(2 + QUEUE_AGE_MS_MAX)), 1);
        assert_eq!(datagrams.pop().unwrap()[0], 2);
    }

    #[test]
    fn empty_datagrams_count_against_the_limit() {
        let mut datagrams = Datagrams::new(4096);
        assert!((0..4096).any(|_| datagrams.push(Bytes::new(), MonoTime::ZERO) > 0));
    }
}
