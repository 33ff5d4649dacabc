//! A bounded lock-free queue whose consumers sleep when it is empty, and are woken only if they do.
//!
//! Waking a thread on another core costs 20–30 µs, and a push 30 ns. So a producer wakes only a consumer that has
//! announced its sleep, and only once. The protocol, for each consumer `c`:
//!
//! | Producer | Consumer `c` |
//! | --- | --- |
//! | P1 push the item | C1 `asleep[c] := true` |
//! | P2 fence (SeqCst) | C2 fence (SeqCst) |
//! | P3 the first `c` whose `asleep` it changes from true to false: wake `c` | C3 queue not empty: `asleep[c] := false`, don't sleep |
//! | | C4 otherwise sleep until woken (spurious wake-ups are harmless) |
//! | | C5 `asleep[c] := false`, go on popping |
//!
//! The two fences ensure that P3 cannot miss C1 while C3 also misses P1, so no item waits for a sleeping consumer. With
//! several consumers, one may take the item for which another was woken; that one finds nothing and sleeps again. An item
//! pushed after the only sleeper was woken, but before it runs, needs no second wake: a consumer empties the queue before
//! it sleeps.
//!
//! How a consumer sleeps is up to [`Wake`]: [`Parked`] for a dedicated thread, an eventfd for one that polls. loom checks
//! every interleaving of one producer and one consumer, and those with up to two or three preemptions for more threads,
//! in about three minutes:
//! `cargo test --release -p drover-loom --features loom`

#![allow(unexpected_cfgs)] // Only the package in tests/loom has the feature `loom`.

#[cfg(feature = "loom")]
use self::model::ArrayQueue;
#[cfg(feature = "loom")]
use self::model::thread::{self, Thread};
#[cfg(not(feature = "loom"))]
use crossbeam::queue::ArrayQueue;
#[cfg(feature = "loom")]
use loom::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::OnceLock;
#[cfg(not(feature = "loom"))]
use std::{
    sync::atomic::{AtomicBool, Ordering, fence},
    thread::{self, Thread},
};

/// Ends the sleep of one consumer.
pub trait Wake {
    /// Called by a producer, at most once for each time the consumer announced its sleep. Must not block. A wake that
    /// comes before the consumer actually sleeps must end that sleep at once.
    fn wake(&self);
}

/// A consumer that is a thread and sleeps by [`std::thread::park`].
#[derive(Debug, Default)]
pub struct Parked {
    thread: OnceLock<Thread>,
}

impl Parked {
    /// Registers the calling thread as the consumer. Call it before the first [`WakeQueue::sleep_begin`].
    pub fn register(&self) {
        // Only the consumer's thread calls this, so a repeated call can be ignored.
        let _ = self.thread.set(thread::current());
    }
}

impl Wake for Parked {
    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

struct Sleeper<W> {
    asleep: AtomicBool,
    wake: W,
}

/// A bounded lock-free queue whose consumers can sleep while it is empty. It has any number of producers, and one
/// consumer for each [`Wake`] that it was given.
pub struct WakeQueue<T, W> {
    queue: ArrayQueue<T>,
    sleepers: Box<[Sleeper<W>]>,
}

impl<T, W: Wake> WakeQueue<T, W> {
    /// A queue for `items_max` items and one consumer for each of `wakes`.
    pub fn new(items_max: usize, wakes: impl IntoIterator<Item = W>) -> Self {
        Self {
            queue: ArrayQueue::new(items_max),
            sleepers: wakes
                .into_iter()
                .map(|wake| Sleeper {
                    asleep: AtomicBool::new(false),
                    wake,
                })
                .collect(),
        }
    }

    /// Pushes an item and wakes one sleeping consumer, if any. Never blocks.
    ///
    /// # Errors
    /// The item, if the queue is full.
    pub fn push(&self, item: T) -> Result<(), T> {
        self.queue.push(item)?;
        self.wake_one();
        Ok(())
    }

    /// Takes the oldest item.
    pub fn pop(&self) -> Option<T> {
        self.queue.pop()
    }

    /// The action that wakes a consumer. The consumer uses this to set the action up on its own thread, for example to
    /// register its thread handle with a `Parked`.
    ///
    /// # Panics
    /// If there is no such consumer.
    pub fn waker(&self, consumer: usize) -> &W {
        &self.sleepers[consumer].wake
    }

    /// Announces that `consumer` is going to sleep. If this returns `true`, the consumer must now sleep until woken and
    /// then call [`Self::sleep_end`]. If it returns `false`, there is something to pop, and the consumer must not
    /// sleep.
    pub fn sleep_begin(&self, consumer: usize) -> bool {
        let asleep = &self.sleepers[consumer].asleep;
        // This release store pairs with the producer's acquiring exchange. A producer that sees the flag therefore also
        // sees what the consumer has prepared for being woken, such as its thread handle.
        asleep.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        if self.queue.is_empty() {
            true
        } else {
            asleep.store(false, Ordering::Relaxed);
            false
        }
    }

    /// Marks the consumer as awake, whatever woke it.
    pub fn sleep_end(&self, consumer: usize) {
        self.sleepers[consumer].asleep.store(false, Ordering::Relaxed);
    }

    /// Wakes every sleeping consumer, so that it sees a flag that was set before this call. Consumers must check such a
    /// flag before they sleep.
    pub fn wake_all(&self) {
        fence(Ordering::SeqCst);
        for sleeper in &self.sleepers {
            sleeper.end_sleep();
        }
    }

    fn wake_one(&self) {
        fence(Ordering::SeqCst);
        for sleeper in &self.sleepers {
            if sleeper.end_sleep() {
                break;
            }
        }
    }
}

impl<W: Wake> Sleeper<W> {
    /// Wakes the consumer if it sleeps and has not been woken yet. Returns whether it did.
    fn end_sleep(&self) -> bool {
        // Loading first avoids a write to the flag's cache line while the consumer is busy, which is the common case.
        // `compare_exchange` writes nothing if the flag is already false. `swap` would write false again, and loom
        // would treat that write as able to overwrite the consumer's next `true`.
        let slept = self.asleep.load(Ordering::Relaxed)
            && self
                .asleep
                .compare_exchange(true, false, Ordering::Acquire, Ordering::Relaxed)
                .is_ok();
        if slept {
            self.wake.wake();
        }
        slept
    }
}

impl<T> WakeQueue<T, Parked> {
    /// Takes the oldest item, sleeping until there is one. Returns `None` once `closed` is true and the queue is empty.
    /// Whoever makes `closed` true must then call [`Self::wake_all`].
    pub fn pop_wait(&self, consumer: usize, closed: impl Fn() -> bool) -> Option<T> {
        loop {
            // Read before the pop, so that an item that was pushed just before the close is not left behind.
            let closed_before = closed();
            if let Some(item) = self.pop() {
                return Some(item);
            }
            if closed_before {
                return None;
            }

            if self.sleep_begin(consumer) {
                // Check again now that the sleep is announced: a close before the announcement has woken nobody.
                if !closed() {
                    thread::park();
                }
                self.sleep_end(consumer);
            }
        }
    }
}

/// A stand-in for crossbeam's queue, which is not built on loom's atomics. Its ordering is no stronger than crossbeam's:
/// a push releases, a pop acquires, and the emptiness check synchronises with nothing else.
#[cfg(feature = "loom")]
mod model {
    use loom::sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    };
    use std::collections::VecDeque;

    /// Replaces loom's `park` and `unpark` with a condition variable. loom's `unpark` also wakes a thread that is
    /// blocked on a mutex or a join, and the next `park` then misses that wake-up.
    pub(super) mod thread {
        use loom::sync::{Arc, Condvar, Mutex};

        #[derive(Clone, Debug)]
        pub(in super::super) struct Thread(Arc<(Mutex<bool>, Condvar)>);

        loom::thread_local! {
            static TOKEN: Thread = Thread(Arc::new((Mutex::new(false), Condvar::new())));
        }

        pub(in super::super) fn current() -> Thread {
            TOKEN.with(Clone::clone)
        }

        pub(in super::super) fn park() {
            let Thread(token) = current();
            let mut given = token.0.lock().expect("the lock is not poisoned");
            while !*given {
                given = token.1.wait(given).expect("the lock is not poisoned");
            }
            *given = false;
        }

        impl Thread {
            pub(in super::super) fn unpark(&self) {
                *self.0.0.lock().expect("the lock is not poisoned") = true;
                self.0.1.notify_one();
            }
        }
    }

    pub(super) struct ArrayQueue<T> {
        items: Mutex<VecDeque<T>>,
        len: AtomicUsize,
    }

    impl<T> ArrayQueue<T> {
        pub(super) fn new(_items_max: usize) -> Self {
            Self {
                items: Mutex::new(VecDeque::new()),
                len: AtomicUsize::new(0),
            }
        }

        pub(super) fn push(&self, item: T) -> Result<(), T> {
            self.items
                .lock()
                .expect("the lock is not poisoned")
                .push_back(item);
            self.len.fetch_add(1, Ordering::Release);
            Ok(())
        }

        pub(super) fn pop(&self) -> Option<T> {
            if self.is_empty() {
                return None;
            }
            // Check again under the lock, because another consumer may just have taken the item.
            let mut items = self.items.lock().expect("the lock is not poisoned");
            if self.is_empty() {
                return None;
            }
            self.len.fetch_sub(1, Ordering::Relaxed);
            items.pop_front()
        }

        pub(super) fn is_empty(&self) -> bool {
            self.len.load(Ordering::Acquire) == 0
        }
    }
}

#[cfg(all(test, feature = "loom"))]
mod tests {
    use super::*;
    use loom::sync::Arc;
    use loom::thread::spawn;

    // A lost wake-up shows as a deadlock, which loom reports. More than one producer or consumer gives too many
    // interleavings, so those tests bound the number of preemptions.
    fn bounded(preemptions: usize, test: impl Fn() + Sync + Send + 'static) {
        let mut model = loom::model::Builder::new();
        model.preemption_bound = Some(preemptions);
        model.max_branches = 10_000;
        model.check(test);
    }

    fn with_producers<const N: usize>(items: [&'static [i32]; N]) {
        let queue = Arc::new(WakeQueue::new(4, [Parked::default()]));
        let producers = items.map(|items| {
            let queue = queue.clone();
            spawn(move || items.iter().for_each(|&n| queue.push(n).expect("room")))
        });
        queue.waker(0).register();
        for _ in items.iter().flat_map(|items| *items) {
            assert!(queue.pop_wait(0, || false).is_some());
        }
        producers.into_iter().for_each(|p| p.join().expect("no panic"));
    }

    #[test]
    fn every_item_reaches_a_consumer_that_may_be_falling_asleep() {
        loom::model(|| with_producers([&[1, 2]]));
    }

    #[test]
    fn items_of_every_producer_reach_the_consumer() {
        bounded(3, || with_producers([&[1, 2], &[3]]));
    }

    #[test]
    fn two_consumers_and_a_close_leave_nothing_behind() {
        bounded(2, || {
            let queue = Arc::new(WakeQueue::new(4, [Parked::default(), Parked::default()]));
            let closed = Arc::new(AtomicBool::new(false));
            let consumers = [0, 1].map(|n| {
                let (queue, closed) = (queue.clone(), closed.clone());
                spawn(move || {
                    queue.waker(n).register();
                    let mut taken = 0;
                    while queue.pop_wait(n, || closed.load(Ordering::Acquire)).is_some() {
                        taken += 1;
                    }
                    taken
                })
            });
            queue.push(1).expect("room");
            queue.push(2).expect("room");
            closed.store(true, Ordering::Release);
            queue.wake_all();
            let taken: i32 = consumers.into_iter().map(|c| c.join().expect("no panic")).sum();
            assert_eq!(taken, 2);
        });
    }
}

#[cfg(all(test, not(feature = "loom")))]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_full_queue_gives_the_item_back() {
        let queue = WakeQueue::new(1, [Parked::default()]);
        assert_eq!(queue.push(1), Ok(()));
        assert_eq!(queue.push(2), Err(2));
        assert_eq!(queue.pop(), Some(1));
    }

    #[test]
    fn many_producers_lose_nothing() {
        let queue = Arc::new(WakeQueue::new(64, [Parked::default()]));
        let producers: Vec<_> = (0..4)
            .map(|_| {
                let queue = queue.clone();
                thread::spawn(move || {
                    for n in 0..10_000_u64 {
                        while queue.push(n).is_err() {
                            thread::yield_now();
                        }
                    }
                })
            })
            .collect();
        queue.waker(0).register();
        let sum: u64 = (0..40_000).filter_map(|_| queue.pop_wait(0, || false)).sum();
        assert_eq!(sum, 4 * (0..10_000).sum::<u64>());
        producers.into_iter().for_each(|p| p.join().expect("no panic"));
    }
}
