//! Weald's push notifications, called *wakes*, which have no content. The shards put wakes in a queue, and a separate
//! runtime posts them to the push gateway (the "ringer"), so that a slow push gateway delays nothing else.
//!
//! A *handle* is the opaque name under which the gateway knows a device. Handles never appear in logs or metrics. A
//! wake that has been posted is never queued again, whatever the answer. If the gateway does not know the handle (410,
//! or 404 without a body), the device's registration is deleted. If the gateway asks for a pause (429, or 503 with
//! `Retry-After`), no new request starts for that long, at most a minute.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`queue`] | coalescing, and which wakes a full queue drops |
//! | [`dispatcher`] | posts what is due, and counts, logs and reports the outcomes |
//! | [`concurrency`] | how many requests may be in flight |
//! | [`gateway`] | one request |

mod concurrency;
mod dispatcher;
mod gateway;
mod queue;
#[cfg(test)]
mod tests;

use crate::config::{Config, Key};
use dispatcher::{Dispatcher, Warnings};
use drover_backends::runtimes::RuntimeThread;
use drover_common::process::pools::Pools;
use drover_common::process::threads::{Thread, needed_task};
use drover_engine::core::{EngineMessage, shard_of};
use drover_engine::weald::wake::{Wake, WakeHandle};
use drover_storage::RealmId;
use drover_transport::WakeSink;
use gateway::Gateway;
use queue::Queue;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The capacity of each queue if `WEALD_RELAY_PUSH_QUEUE` is unset. A queue holds at most one wake for each handle (a
/// device's name at the push gateway), so this is enough for all devices that can register with one node. It could fill
/// up only if devices keep replacing their handles during a very long outage of the gateway.
const QUEUE_MAX: usize = 1 << 22;
/// How often a shutdown looks whether the last wakes have been sent.
const FINISH_POLL: Duration = Duration::from_millis(10);

/// Counters of wake outcomes.
#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    failed: AtomicU64,
    gone: AtomicU64,
    pauses: AtomicU64,
}

/// A snapshot of the counters, for `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WakeCounts {
    /// Wakes that the push gateway accepted.
    pub(crate) sent: u64,
    /// Wakes that were discarded because the queue was full.
    pub(crate) dropped: u64,
    /// Wakes that the push gateway refused or did not answer.
    pub(crate) failed: u64,
    /// Wakes for a handle that the push gateway no longer knows.
    pub(crate) gone: u64,
    /// How often the push gateway asked for a pause.
    pub(crate) pauses: u64,
    /// Wakes that are queued at present.
    pub(crate) waiting: u64,
    /// How long the most overdue queued wake has been due.
    pub(crate) late_ms: u64,
}

/// An outcome of sending wakes that has to be reported to the workspace's shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The push gateway does not know this handle, so its registration is to be deleted.
    UnknownHandle { realm: RealmId, handle: WakeHandle },
    /// `count` wakes of the workspace were lost, because the queue was full or the push gateway refused them and asked
    /// for a pause.
    Lost { realm: RealmId, count: u64 },
}

impl Notice {
    /// Converts the notice to a message for the workspace's shard. Returns that shard's index and the message. `shards`
    /// is the number of shards.
    pub(crate) fn into_message(self, shards: usize) -> (usize, EngineMessage) {
        match self {
            Self::UnknownHandle { realm, handle } => EngineMessage::forget_handle(realm, handle, shards),
            Self::Lost { realm, count } => EngineMessage::wakes_lost(realm, count, shards),
        }
    }
}

/// The queue of a few shards' wakes, and the client that posts them. Each has a [`Dispatcher`] of its own.
struct Outlet {
    queue: Mutex<Queue>,
    /// Notified when the queue has changed.
    changed: Notify,
    gateway: Gateway,
}

impl Outlet {
    fn new(queue: Queue, gateway: Gateway) -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::new(queue),
            changed: Notify::new(),
            gateway,
        })
    }

    /// Locks the queue. The lock is held only briefly, and a shard takes it at most once per turn.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The queues of wakes, and what is known of the push gateway.
pub(crate) struct Ringer {
    outlets: Vec<Arc<Outlet>>,
    shards: usize,
    /// The origin of the queue's clock.
    began: Instant,
    /// The end of the pause that the push gateway has asked for, in milliseconds since `began`. No request starts
    /// before it.
    paused_until_ms: AtomicU64,
    warnings: Mutex<Warnings>,
    counts: Counts,
    /// Whether the last request got no response.
    is_silent: AtomicBool,
}

impl Ringer {
    /// Builds the ringer from the settings; `None` with push off.
    ///
    /// # Errors
    /// If the token is not a valid header value, or the TLS settings are unusable.
    pub(crate) fn configured(config: &Config) -> anyhow::Result<Option<Arc<Self>>> {
        if !config.on(Key::Push) {
            return Ok(None);
        }
        let Some(url) = config.text(Key::PushUrl) else {
            return Ok(None);
        };

        // A configured bound needs a single queue, because a full queue drops a wake of the workspace that has the
        // most, and that must be judged over all wakes.
        let shards = config.shards();
        let (queues, bound) = match config.limit(Key::PushQueue) {
            Some(bound) => (1, usize::try_from(bound).unwrap_or(usize::MAX)),
            None => (Pools::for_shards(shards).wake_threads, QUEUE_MAX),
        };

        let mut outlets = Vec::new();
        for _ in 0..queues {
            let queue = Queue::new(bound, config.number(Key::PushCoalesceMs));
            outlets.push(Outlet::new(queue, Gateway::configured(url, config)?));
        }
        Ok(Some(Self::new(outlets, shards)))
    }

    fn new(outlets: Vec<Arc<Outlet>>, shards: usize) -> Arc<Self> {
        Arc::new(Self {
            outlets,
            shards,
            began: Instant::now(),
            paused_until_ms: AtomicU64::new(0),
            warnings: Mutex::default(),
            counts: Counts::default(),
            is_silent: AtomicBool::new(false),
        })
    }

    /// The callback through which the shards queue wakes.
    pub(crate) fn sink(self: &Arc<Self>) -> WakeSink {
        let ringer = self.clone();
        Arc::new(move |wakes| ringer.push(wakes))
    }

    /// Whether the last request got a response. True before the first request.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.is_silent.load(Ordering::Relaxed)
    }

    /// A snapshot of the counters.
    pub(crate) fn counted(&self) -> WakeCounts {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let mut counts = WakeCounts {
            sent: get(&self.counts.sent),
            failed: get(&self.counts.failed),
            gone: get(&self.counts.gone),
            pauses: get(&self.counts.pauses),
            ..WakeCounts::default()
        };

        for queue in self.queues() {
            counts.dropped += queue.dropped();
            counts.waiting += queue.len() as u64;
            counts.late_ms = counts.late_ms.max(queue.late_ms(self.now_ms()));
        }
        counts
    }

    /// Locks one queue after the other.
    fn queues(&self) -> impl Iterator<Item = MutexGuard<'_, Queue>> {
        self.outlets.iter().map(|outlet| outlet.queue())
    }

    fn warnings(&self) -> MutexGuard<'_, Warnings> {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Queues the wakes of one shard's turn.
    fn push(&self, wakes: Vec<Wake>) {
        let Some(first) = wakes.first() else { return };
        let outlet = &self.outlets[shard_of(&first.realm, self.shards) % self.outlets.len()];

        let mut queue = outlet.queue();
        let now_ms = self.now_ms();
        for wake in wakes {
            queue.push(wake, now_ms);
        }
        drop(queue);
        outlet.changed.notify_one();
    }
}

/// The name of the threads that post wakes.
const THREAD_NAME: &str = "drover-ringer";

/// The threads that send queued wakes to the push gateway by HTTP. Dropping this value stops them at once.
pub(crate) struct Posting {
    ringer: Arc<Ringer>,
    _threads: Vec<RuntimeThread>,
}

impl Posting {
    /// Starts a thread for each of `ringer`'s queues, which sends its wakes to the push gateway.
    ///
    /// # Errors
    /// If the system refuses a thread.
    pub(crate) fn start(
        ringer: Arc<Ringer>,
        notify: impl Fn(Notice) + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let mut threads = Vec::new();
        for outlet in &ringer.outlets {
            let mut builder = Builder::new_current_thread();
            // These threads run DNS lookups, which may hang. If the system refuses one, only that request fails.
            builder.max_blocking_threads(4).thread_name(THREAD_NAME);
            let thread = RuntimeThread::start(Thread::needed(THREAD_NAME), &mut builder)?;

            let dispatcher = Dispatcher::new(ringer.clone(), outlet.clone(), notify.clone());
            thread.handle.spawn(needed_task("wakes", dispatcher.run()));
            threads.push(thread);
        }
        Ok(Self {
            ringer,
            _threads: threads,
        })
    }

    /// Sends all queued wakes at once, without the usual delay for merging wakes to the same device (the coalescing
    /// window). Returns when they are sent, or after `timeout` at the latest.
    ///
    /// The shards must have stopped before this is called. A running shard requests no second wake for a device within
    /// the window, and relies on the first being sent at the window's end. If that wake were sent early while the shard
    /// still ran, the device would not be woken for a later event in the window.
    pub(crate) async fn finish(self, timeout: Duration) {
        let ringer = &self.ringer;
        let deadline_ms = ringer.now_ms() + timeout.as_millis() as u64;
        for outlet in &ringer.outlets {
            outlet.queue().end_windows();
            outlet.changed.notify_one();
        }

        loop {
            let unsent: usize = ringer.queues().map(|queue| queue.unfinished()).sum();
            if unsent == 0 {
                return;
            }
            let next_request_ms = ringer
                .now_ms()
                .max(ringer.paused_until_ms.load(Ordering::Relaxed));
            if next_request_ms >= deadline_ms {
                tracing::warn!(
                    unsent,
                    "the push gateway did not take all wakes before the shutdown"
                );
                return;
            }
            tokio::time::sleep(FINISH_POLL).await;
        }
    }
}
