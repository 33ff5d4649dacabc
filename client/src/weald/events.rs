//! What a subscription delivers, and the bounded queue between the client's task and its reader.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use drover_wire::id::{CallId, GroupId};
use tokio::sync::Notify;

use crate::error::{Error, HANDSHAKES_CHANGED};
use crate::limits::{QUEUE_BYTES_MAX, QUEUE_EVENTS_MAX};
use crate::weald::envelope::SealedEnvelope;
use crate::weald::holdings::Holdings;

/// Something that happened in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The next MLS handshake message. They are numbered from 0 without gaps and each is delivered once, including this
    /// device's own. A number repeats only after [`Subscription::next`] has reported a restore of the relay.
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
    /// if the store lacks it, as after a crash before the acknowledgement. Skip those by their hash, because MLS
    /// cannot decrypt a device's own messages.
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
    /// Where the events are recorded as the reader takes them. `None` once nothing is left to record.
    holdings: Option<Arc<Holdings>>,
    /// The number of the handshake message with which the next subscription begins, once the reader has taken `end`.
    rewind_to: Option<u64>,
}

impl EventQueue {
    /// An empty queue. `drained` notifies the writer of free space.
    pub(crate) fn new(holdings: Arc<Holdings>, drained: Arc<Notify>) -> Self {
        let inner = Inner {
            holdings: Some(holdings),
            ..Inner::default()
        };
        Self {
            inner: Mutex::new(inner),
            readable: Notify::new(),
            drained,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an event, or returns `false` if the queue is full or has ended. Status events may fill it to twice its
    /// limit, since the reader must see them.
    pub(crate) fn push(&self, event: Event) -> bool {
        let mut inner = self.lock();
        if inner.end.is_some() || (inner.is_full() && !event.is_status()) {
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
        let mut inner = self.lock();
        inner.end.get_or_insert(why);
        inner.release_store();
        self.readable.notify_one();
    }

    /// Ends the stream because the relay has lost or replaced the handshake messages from number `first` on.
    pub(crate) fn end_and_rewind(&self, first: u64) {
        self.lock().rewind_to = Some(first);
        self.end(Error::Protocol(HANDSHAKES_CHANGED));
    }

    /// Takes the next event or the end, and records that in the store.
    fn pop(&self, group: GroupId) -> Option<Result<Event, Error>> {
        let mut inner = self.lock();
        let taken = match inner.events.pop_front() {
            Some(event) => {
                inner.cost -= event.cost();
                Ok(event)
            }
            None => Err(inner.end.clone()?),
        };

        // The rewind waits for the end, since each handshake message before that would undo it.
        let has_ended = taken.is_err();
        let rewind_to = if has_ended { inner.rewind_to.take() } else { None };
        let holdings = inner.holdings.clone();
        inner.release_store();
        drop(inner);

        // The store is called without the lock, since it may be slow.
        let recorded = match holdings {
            Some(holdings) => record_taken(&holdings, group, &taken, rewind_to),
            None => Ok(()),
        };
        self.drained.notify_one();

        if let Err(error) = recorded {
            // No later event may be delivered, since it would skip this one.
            let why = Error::Stopped(Some(Arc::new(error)));
            *self.lock() = Inner {
                end: Some(why.clone()),
                ..Inner::default()
            };
            return Some(Err(why));
        }
        Some(taken)
    }
}

/// Records in the store what the reader has taken, so that the next subscription goes on after it, or at `rewind_to`.
fn record_taken(
    holdings: &Holdings,
    group: GroupId,
    taken: &Result<Event, Error>,
    rewind_to: Option<u64>,
) -> Result<(), Error> {
    if let Some(first) = rewind_to {
        return holdings.set_handshakes(group, first);
    }
    match taken {
        Ok(Event::Envelope(envelope)) => holdings.mark_read(envelope),
        Ok(Event::Handshake { seq, .. }) => holdings.set_handshakes(group, seq + 1),
        _ => Ok(()),
    }
}

impl Inner {
    /// Lets go of the store if the stream has ended and nothing is left to record, so that the app can open it again.
    fn release_store(&mut self) {
        if self.end.is_some() && self.rewind_to.is_none() && self.events.iter().all(Event::is_status) {
            self.holdings = None;
        }
    }

    fn is_full(&self) -> bool {
        self.events.len() >= QUEUE_EVENTS_MAX || self.cost >= QUEUE_BYTES_MAX
    }
}

/// A group's event stream. Dropping it ends the subscription on this side; the wire has no unsubscribe, so the relay
/// goes on sending until the next reconnect.
///
/// An event is delivered once [`Subscription::next`] has returned it. The envelopes and handshake messages that were not
/// taken come again in the next subscription on the same [`crate::Store`].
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
    /// relay's refusal of this subscription. [`Error::Protocol`] means that the relay's handshake messages are no longer
    /// those that were delivered, as after a restore. The next subscription then begins at the first number that is known
    /// to differ, and the app's MLS group needs repair.
    ///
    /// The store has only a count of the handshake messages. So a client that has started since the restore gets this
    /// error only if the relay has fewer than that count. To find the replaced ones, call
    /// [`set_handshakes(group, 0)`](crate::Store::set_handshakes) before subscribing again, and compare what arrives with
    /// your own records.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            let woken = self.queue.readable.notified();
            if let Some(result) = self.queue.pop(self.group) {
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
