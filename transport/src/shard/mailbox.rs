//! How other threads reach a shard: a queue that never blocks and never drops an event. The shard is woken only if it
//! sleeps, and at most once per sleep.
//!
//! It adds an overflow list to [`drover_common::wake_queue`], since a store thread or another shard must neither wait
//! nor be refused. Requests in flight, connections and shards bound the number of events.
//!
//! To *spill* is to put an event in the overflow list. Two counters keep each thread's events in the order it posted
//! them:
//!
//! - `spilling` is incremented before an event enters the list, and decremented after it leaves. While it is above
//!   zero, every new event spills, so none overtakes an earlier one through the queue.
//! - `spilled` is incremented after an event has entered the list. The shard reads it, then empties the queue, and then
//!   takes only that many events from the list. Those were all in the list before it began to empty the queue, so it
//!   has already taken every event that their threads queued earlier.

use crate::driver::Waker;
use crate::limits::connections::ConnectionLimit;
use crate::shard::cluster::ClusterEvent;
use crate::shard::inspect::Inspection;
use crate::shard::migration::MigratingConn;
use crossbeam::queue::SegQueue;
use drover_common::wake_queue::WakeQueue;
use drover_engine::core::Answer;
use drover_engine::core::EngineMessage;
use drover_engine::core::event::RequestId;
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The capacity of the mailbox's queue. Further events go to the overflow list.
///
/// No event is ever refused or lost, so the capacity need not be divided among workspaces.
const EVENTS_MAX: usize = 1024;

/// What can be posted to a shard.
pub(crate) enum ShardEvent {
    /// A store request has completed.
    Stored(RequestId, Answer),
    /// An invite code was hashed and compared; `true` if it matches.
    Offloaded(RequestId, bool),
    /// A message for the engine from another shard or from the operator API.
    Posted(EngineMessage),
    /// A connection that migrates from another shard.
    MigratingConn(Box<MigratingConn>),
    /// A message for the multiplexer with this index.
    Multiplexer(u8, Box<dyn Any + Send>),
    /// An event from the cluster's membership or from another node.
    Cluster(ClusterEvent),
    /// The operator asks about connections.
    Inspect(Box<Inspection>),
    /// Starts a graceful shutdown of the shard.
    Drain,
    /// The given connection limit is reached: probe silent connections, so that dead ones are closed and make room.
    Probe(Arc<ConnectionLimit>),
    /// Wakes the shard so that it rechecks the shutdown state.
    CheckStop,
}

/// One shard's mailbox, read by that shard only.
pub(crate) struct Mailbox {
    queue: WakeQueue<ShardEvent, Waker>,
    overflow: SegQueue<ShardEvent>,
    spilling: AtomicUsize,
    spilled: AtomicUsize,
}

impl Mailbox {
    pub(crate) fn new(waker: Waker) -> Self {
        Self {
            queue: WakeQueue::new(EVENTS_MAX, [waker]),
            overflow: SegQueue::new(),
            spilling: AtomicUsize::new(0),
            spilled: AtomicUsize::new(0),
        }
    }

    /// Enqueues an event, and wakes the shard if it sleeps.
    pub(crate) fn post(&self, event: ShardEvent) {
        let event = if self.spilling.load(Ordering::Acquire) == 0 {
            match self.queue.push(event) {
                Ok(()) => return,
                Err(event) => event,
            }
        } else {
            event
        };

        // The order of these steps keeps each thread's events in order; see the module's header.
        self.spilling.fetch_add(1, Ordering::AcqRel);
        self.overflow.push(event);
        self.spilled.fetch_add(1, Ordering::AcqRel);
        self.queue.wake_all();
    }

    /// Moves queued events to `into`, oldest first, until it holds `max`. If the queue runs empty before that, the
    /// overflow list follows, so `into` may end up with more than `max`.
    pub(crate) fn take(&self, max: usize, into: &mut Vec<ShardEvent>) {
        // Count the events in the overflow list before emptying the queue, and take only that many from the list below.
        // Otherwise an event in the list could overtake an earlier one in the queue.
        let spilled = self.spilled.load(Ordering::Acquire);
        while into.len() < max
            && let Some(event) = self.queue.pop()
        {
            into.push(event);
        }

        if into.len() < max {
            for event in (0..spilled).map_while(|_| self.overflow.pop()) {
                self.spilled.fetch_sub(1, Ordering::AcqRel);
                self.spilling.fetch_sub(1, Ordering::AcqRel);
                into.push(event);
            }
        }
    }

    /// Whether the shard may sleep now; if so [`Self::awake`] must follow.
    pub(crate) fn may_sleep(&self) -> bool {
        if !self.queue.sleep_begin(0) {
            return false;
        }
        if self.overflow.is_empty() {
            return true;
        }
        self.queue.sleep_end(0);
        false
    }

    /// Notes that the shard is awake again, after [`Self::may_sleep`].
    pub(crate) fn awake(&self) {
        self.queue.sleep_end(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn mailbox() -> (mio::Poll, Arc<Mailbox>) {
        let poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        (poll, Arc::new(Mailbox::new(Waker::Poll(waker))))
    }

    fn number(event: &ShardEvent) -> u64 {
        match event {
            ShardEvent::Offloaded(request_id, _) => request_id.0,
            _ => panic!("another event"),
        }
    }

    #[test]
    fn each_posters_order_survives_the_spill() {
        const EACH: u64 = 50_000;
        let (mut poll, mailbox) = mailbox();
        let posters: Vec<_> = (0..3_u64)
            .map(|poster| {
                let mailbox = mailbox.clone();
                std::thread::spawn(move || {
                    for n in 0..EACH {
                        mailbox.post(ShardEvent::Offloaded(RequestId(poster << 32 | n), true));
                    }
                })
            })
            .collect();
        let (mut next, mut taken, mut events) = ([0; 3], 0, Vec::new());
        let mut polled = mio::Events::with_capacity(8);
        while taken < 3 * EACH {
            if mailbox.may_sleep() {
                poll.poll(&mut polled, Some(Duration::from_secs(10))).unwrap();
                assert!(!polled.is_empty(), "a wake-up was lost");
                mailbox.awake();
            }
            mailbox.take(4_096, &mut events);
            for event in events.drain(..) {
                let number = number(&event);
                let poster = (number >> 32) as usize;
                assert_eq!(number & 0xffff_ffff, next[poster]);
                next[poster] += 1;
                taken += 1;
            }
        }
        posters.into_iter().for_each(|poster| poster.join().unwrap());
    }
}
