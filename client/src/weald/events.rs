//! What a subscription delivers, and the bounded queue between the client's task and its reader.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use drover_wire::id::{CallId, GroupId};
use tokio::sync::Notify;

use crate::error::Error;
use crate::limits::{QUEUE_BYTES_MAX, QUEUE_EVENTS_MAX};
use crate::weald::envelope::SealedEnvelope;

/// Something that happened in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The next MLS handshake message. They are numbered from 0 without gaps and each is delivered once, including this
    /// device's own.
    Handshake {
        /// The message's number in the group.
        seq: u64,
        /// The message, opaque.
        message: Bytes,
    },
    /// An envelope that the client's store did not have before. It has been stored by the time of this event. The
    /// sequence numbers of successive envelopes may have gaps and may be out of order.
    ///
    /// What a client sends is stored without this event. What the device sent through an earlier client is delivered
    /// if the store lacks it, as after a crash before the acknowledgement.
    Envelope(SealedEnvelope),
    /// A LIVE frame. It is not stored and may be lost.
    Live {
        /// The group's epoch.
        epoch: u64,
        /// Ciphertext.
        ct: Bytes,
    },
    /// A call signal. It is not stored.
    Call {
        /// The call.
        call_id: CallId,
        /// The group's epoch.
        epoch: u64,
        /// 1 offer, 2 answer, 3 decline, 4 bye.
        kind: u8,
        /// Ciphertext, possibly empty.
        body: Bytes,
    },
    /// Everything the relay held when the subscription (re)started has been delivered; what follows is live.
    CaughtUp,
    /// The relay or this reader could not keep up, and envelopes were skipped. After reconciliation they follow as
    /// [`Event::Envelope`], then [`Event::CaughtUp`]. LIVE frames and call signals of that period are lost.
    Downgraded,
    /// The connection was lost; the client reconnects and resumes. LIVE frames sent meanwhile are lost.
    Disconnected,
}

impl Event {
    /// How many bytes the event counts for against the queue's limit: its payload plus 256, as in the relay's own
    /// queues.
    fn cost(&self) -> usize {
        256 + match self {
            Event::Handshake { message, .. } => message.len(),
            Event::Envelope(envelope) => envelope.ct().len(),
            Event::Live { ct, .. } => ct.len(),
            Event::Call { body, .. } => body.len(),
            Event::CaughtUp | Event::Downgraded | Event::Disconnected => 0,
        }
    }

    /// Whether this is a status event rather than data.
    fn is_status(&self) -> bool {
        matches!(self, Event::CaughtUp | Event::Downgraded | Event::Disconnected)
    }
}

/// A bounded queue of events with one reader. Never blocks its writer: a full queue refuses.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    inner: Mutex<Inner>,
    /// Notified when an event is queued or the stream ends.
    readable: Notify,
    /// Notified when the reader frees space or is dropped.
    drained: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Inner {
    events: VecDeque<Event>,
    /// The total [`Event::cost`] of `events`.
    cost: usize,
    /// Why the stream ended, once it has.
    end: Option<Error>,
    reader_gone: bool,
}

impl EventQueue {
    /// An empty queue. `drained` notifies the writer of free space.
    pub(crate) fn new(drained: Arc<Notify>) -> Self {
        Self {
            drained,
            ..Self::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an event, or returns `false` if the queue is full. Status events may fill it to twice its limit, since the
    /// reader must see them.
    pub(crate) fn push(&self, event: Event) -> bool {
        let mut inner = self.lock();
        if inner.is_full() && !event.is_status() {
            return false;
        }
        // Skipping a direct repeat loses nothing, and saves the extra room that status events have in a full queue.
        if event.is_status() && inner.events.back() == Some(&event) {
            return true;
        }
        if inner.events.len() >= 2 * QUEUE_EVENTS_MAX {
            return false;
        }

        inner.cost += event.cost();
        inner.events.push_back(event);
        self.readable.notify_one();
        true
    }

    /// Whether an event with a payload would be refused.
    pub(crate) fn is_full(&self) -> bool {
        self.lock().is_full()
    }

    /// Whether the queue is at most half full, so that all the envelopes of one replay or one reconciliation round
    /// would fit.
    pub(crate) fn is_roomy(&self) -> bool {
        let inner = self.lock();
        inner.events.len() <= QUEUE_EVENTS_MAX / 2 && inner.cost <= QUEUE_BYTES_MAX / 2
    }

    /// Whether the reader was dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.lock().reader_gone
    }

    /// Ends the stream after the queued events.
    pub(crate) fn end(&self, why: Error) {
        self.lock().end.get_or_insert(why);
        self.readable.notify_one();
    }

    fn pop(&self) -> Option<Result<Event, Error>> {
        let mut inner = self.lock();
        let Some(event) = inner.events.pop_front() else {
            return inner.end.clone().map(Err);
        };
        inner.cost -= event.cost();
        drop(inner);

        self.drained.notify_one();
        Some(Ok(event))
    }
}

impl Inner {
    fn is_full(&self) -> bool {
        self.events.len() >= QUEUE_EVENTS_MAX || self.cost >= QUEUE_BYTES_MAX
    }
}

/// A group's event stream. Dropping it ends the subscription on this side; the wire has no unsubscribe, so the relay
/// goes on sending until the next reconnect.
#[derive(Debug)]
pub struct Subscription {
    pub(crate) group: GroupId,
    pub(crate) queue: Arc<EventQueue>,
}

impl Subscription {
    /// The group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The next event; waits without limit. Cancel-safe.
    ///
    /// # Errors
    /// Once the stream has ended, every call returns the reason: [`Error::Stopped`] after the client stopped, or the
    /// relay's refusal of this subscription.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            let woken = self.queue.readable.notified();
            if let Some(result) = self.queue.pop() {
                return result;
            }
            woken.await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut inner = self.queue.lock();
        inner.reader_gone = true;
        inner.events.clear();
        inner.cost = 0;
        drop(inner);
        self.queue.drained.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beat(bytes: usize) -> Event {
        Event::Live {
            epoch: 0,
            ct: vec![0; bytes].into(),
        }
    }

    #[tokio::test]
    async fn a_full_queue_refuses_payload_but_not_news() {
        let queue = Arc::new(EventQueue::default());
        let mut reader = Subscription {
            group: GroupId([0; 32]),
            queue: queue.clone(),
        };
        while queue.push(beat(1)) {}
        assert!(queue.is_full() && !queue.is_roomy());
        assert!(queue.push(Event::Downgraded));
        for _ in 0..QUEUE_EVENTS_MAX {
            assert_eq!(reader.next().await.expect("event"), beat(1));
        }
        assert_eq!(reader.next().await.expect("event"), Event::Downgraded);
        assert!(queue.is_roomy());
    }

    #[test]
    fn bytes_count_as_well() {
        let queue = EventQueue::default();
        let mut count = 0;
        while queue.push(beat(1024 * 1024)) {
            count += 1;
        }
        assert!(count <= QUEUE_BYTES_MAX / (1024 * 1024));
    }

    #[tokio::test]
    async fn the_end_comes_after_the_last_event() {
        let queue = Arc::new(EventQueue::default());
        let mut reader = Subscription {
            group: GroupId([0; 32]),
            queue: queue.clone(),
        };
        queue.push(beat(1));
        queue.end(Error::Timeout);
        assert!(reader.next().await.is_ok());
        assert!(reader.next().await.is_err());
        assert!(reader.next().await.is_err());
        drop(reader);
        assert!(queue.is_abandoned());
    }
}
