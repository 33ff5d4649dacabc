//! Streams beside the connection itself. A front end that has them (QUIC) gives each its own queue, so that a stalled
//! stream delays no other. On every other front end all streams share the connection's outbox.
//!
//! A *stream* here is a sequence of outbound messages that the protocol names with a `StreamNumber`. When the peer
//! falls too far behind, the protocol may *restart* a stream (`StreamEffects::restart_stream`), which drops its backlog.

use super::outbox::{COST_MAX, Capacity, MESSAGES_MAX, Outbound, cost};
use bytes::Bytes;
use drover_wire::ws;
use std::collections::VecDeque;

/// The largest total [`cost`] (payload bytes plus a fixed amount per message) that all stream queues of one connection
/// hold together.
pub const SHARED_COST_MAX: usize = COST_MAX / 2 * 3;

/// Identifies one of a connection's outbound streams. The protocol chooses the number. Messages for a stream that was
/// never opened are sent on the connection itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamNumber(pub u32);

/// The class of a message on an outbound stream. It decides whether the message may be dropped with the stream's
/// backlog, and whether it may begin a separate QUIC stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficClass {
    /// A newly arrived message, which `StreamEffects::restart_stream` drops. If the earlier messages with its `StreamNumber`
    /// were sent among the connection's other messages, the transport may move to a separate QUIC stream, starting with
    /// this one.
    Live,
    /// A replayed message, which `StreamEffects::restart_stream` drops. It travels on the same QUIC stream as the previous
    /// message with its `StreamNumber`.
    Replay,
    /// A message that the peer could not fetch again if it were lost. `StreamEffects::restart_stream` keeps it, and messages
    /// of the other traffic classes cannot take its capacity in the queue.
    Essential,
}

/// The messages waiting for one stream, each with its WebSocket head.
///
/// The methods' parameter `shared` is the total cost of all queues of the connection, in bytes (`outbox::cost`). The
/// caller stores it, and the methods keep it up to date.
#[derive(Debug, Default)]
pub struct StreamQueue {
    messages: VecDeque<(Bytes, TrafficClass)>,
    /// The number of messages in [`TrafficClass::Essential`].
    essentials: usize,
    cost: usize,
}

impl StreamQueue {
    /// The queue's free capacity. `shared` is the cost of all queues of the connection, this one included, which
    /// [`SHARED_COST_MAX`] limits. A queue may take at most two thirds of what the other queues leave of that limit, so
    /// stalled streams never use all of it.
    pub fn capacity(&self, shared: usize) -> Capacity {
        // The other queues leave `cost + shared_room`. Two thirds of that, less the `cost` that this queue holds
        // already, is `(2 * shared_room - cost) / 3`.
        let shared_room = SHARED_COST_MAX.saturating_sub(shared);
        Capacity {
            messages: MESSAGES_MAX.saturating_sub(self.messages.len()),
            cost: (2 * shared_room).saturating_sub(self.cost) / 3,
        }
    }

    /// Queues the messages of `out` if all of them fit, and returns whether they did. `shared` is the total cost of all
    /// queues of the connection, which this updates.
    pub fn push(&mut self, mut out: Outbound, class: TrafficClass, shared: &mut usize) -> bool {
        let capacity = match class {
            TrafficClass::Live | TrafficClass::Replay => self.capacity(*shared),
            TrafficClass::Essential => Capacity {
                messages: MESSAGES_MAX - self.essentials,
                cost: SHARED_COST_MAX.saturating_sub(*shared),
            },
        };
        if out.messages as usize > capacity.messages || out.cost as usize > capacity.cost {
            return false;
        }

        while !out.bytes.is_empty() {
            let message = out.bytes.split_to(ws::message_len(&out.bytes));
            self.cost += cost(message.len());
            *shared += cost(message.len());
            if class == TrafficClass::Essential {
                self.essentials += 1;
            }
            self.messages.push_back((message, class));
        }
        true
    }

    /// The oldest message.
    pub fn front(&self) -> Option<&(Bytes, TrafficClass)> {
        self.messages.front()
    }

    /// Takes the oldest message, and subtracts its cost from `shared`, the total of the connection's queues.
    pub fn pop(&mut self, shared: &mut usize) -> Option<(Bytes, TrafficClass)> {
        let (message, class) = self.messages.pop_front()?;
        self.cost -= cost(message.len());
        *shared -= cost(message.len());
        if class == TrafficClass::Essential {
            self.essentials -= 1;
        }

        if self.messages.is_empty() {
            self.messages.shrink_to(4);
        }
        Some((message, class))
    }

    /// Drops the backlog of a stream that is being restarted, except for the messages in `TrafficClass::Essential`. Subtracts
    /// the dropped cost from `shared`, the total of the connection's queues.
    pub fn restart(&mut self, shared: &mut usize) {
        self.messages
            .retain(|(_, class)| *class == TrafficClass::Essential);
        let kept = self.messages.iter().map(|(message, _)| cost(message.len())).sum();
        *shared -= self.cost - kept;
        self.cost = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(queue: &mut StreamQueue, len: usize, class: TrafficClass, shared: &mut usize) -> usize {
        let (bytes, _) = super::super::Inbound::from(Bytes::from(vec![0; len])).into_framed();
        let out = Outbound {
            bytes,
            messages: 1,
            cost: cost(len) as u32,
        };
        (0..)
            .take_while(|_| queue.push(out.clone(), class, shared))
            .count()
    }

    #[test]
    fn a_restart_keeps_essential_messages_only() {
        let (mut queue, mut shared) = (StreamQueue::default(), 0);
        assert_eq!(queue.capacity(shared), Capacity::ALL);
        assert_eq!(
            fill(&mut queue, 10, TrafficClass::Live, &mut shared),
            MESSAGES_MAX
        );
        assert_eq!(
            fill(&mut queue, 20, TrafficClass::Essential, &mut shared),
            MESSAGES_MAX
        );
        queue.restart(&mut shared);
        let kept: Vec<_> = std::iter::from_fn(|| Some(queue.pop(&mut shared)?.0.len())).collect();
        assert_eq!((kept, shared), (vec![22; MESSAGES_MAX], 0));
    }

    #[test]
    fn stalled_streams_share_one_bound_and_leave_room() {
        let mut shared = 0;
        for _ in 0..256 {
            fill(
                &mut StreamQueue::default(),
                100_000,
                TrafficClass::Live,
                &mut shared,
            );
        }
        assert!((COST_MAX..SHARED_COST_MAX).contains(&shared));
        assert!(
            fill(
                &mut StreamQueue::default(),
                1_000,
                TrafficClass::Live,
                &mut shared
            ) > 20
        );
    }
}
