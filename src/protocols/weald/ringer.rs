//! Weald's push notifications. The shards put wakes in a queue, and a separate runtime posts them to the push
//! gateway (the "ringer"), so that a slow push gateway delays nothing else. Handles never appear in logs or metrics.
//!
//! A *handle* is the opaque name under which the gateway knows a device. No wake is queued a second time, whatever the
//! answer. If the gateway does not know the handle (410, or 404 without a body), its registration is deleted. If it
//! asks for a pause (429, or 503 with `Retry-After`), no new request starts for that long, at most a minute.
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

use crate::base::config::{Config, Key};
use dispatcher::Dispatcher;
use drover_engine::core::Mail;
use drover_engine::weald::wake::{Wake, WakeHandle};
use drover_storage::RealmId;
use drover_transport::WakeSink;
use gateway::Gateway;
use queue::Queue;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The queue's bound unless one is set. A handle has at most one wake there, so this is room for every registration of
/// any node. Only handles that devices replace during a very long outage of the gateway could add up to it.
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

/// What a workspace has to learn of its wakes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The push gateway does not know this handle, so its registration is to be deleted.
    UnknownHandle { realm: RealmId, handle: WakeHandle },
    /// This many wakes found no room, in the queue or at the push gateway.
    Lost { realm: RealmId, count: u64 },
}

impl Notice {
    /// The shard, out of `shards`, that the notice is for, and the mail to post there.
    pub(crate) fn mail(self, shards: usize) -> (usize, Mail) {
        match self {
            Self::UnknownHandle { realm, handle } => Mail::forget_handle(realm, handle, shards),
            Self::Lost { realm, count } => Mail::internal_wakes_lost(realm, count, shards),
        }
    }
}

/// The queue of wakes and the client that posts them.
pub(crate) struct Ringer {
    queue: Mutex<Queue>,
    /// Notified when the queue has changed.
    changed: Notify,
    /// The origin of the queue's clock.
    began: Instant,
    /// The push gateway has asked for no request before this time.
    paused_until_ms: AtomicU64,
    gateway: Gateway,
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

        let bound = match config.limit(Key::PushQueue) {
            Some(bound) => usize::try_from(bound).unwrap_or(usize::MAX),
            None => QUEUE_MAX,
        };
        let queue = Queue::new(bound, config.number(Key::PushCoalesceMs));
        Ok(Some(Self::new(queue, Gateway::configured(url, config)?)))
    }

    fn new(queue: Queue, gateway: Gateway) -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::new(queue),
            changed: Notify::new(),
            began: Instant::now(),
            paused_until_ms: AtomicU64::new(0),
            gateway,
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
        let queue = self.queue();
        WakeCounts {
            sent: get(&self.counts.sent),
            dropped: queue.dropped(),
            failed: get(&self.counts.failed),
            gone: get(&self.counts.gone),
            pauses: get(&self.counts.pauses),
            waiting: queue.len() as u64,
            late_ms: queue.late_ms(self.now_ms()),
        }
    }

    /// Locks the queue. The lock is held only briefly, and a shard takes it at most once per turn.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn push(&self, wakes: Vec<Wake>) {
        let mut queue = self.queue();
        let now_ms = self.now_ms();
        for wake in wakes {
            queue.push(wake, now_ms);
        }
        drop(queue);
        self.changed.notify_one();
    }
}

/// The runtime that posts wakes. Dropping it stops it at once.
pub(crate) struct Posting {
    ringer: Arc<Ringer>,
    runtime: Option<Runtime>,
}

impl Posting {
    /// Starts posting.
    ///
    /// # Errors
    /// If the runtime cannot be created.
    pub(crate) fn start(ringer: Arc<Ringer>, notify: impl Fn(Notice) + Send + 'static) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            // These threads run DNS lookups, which may hang.
            .max_blocking_threads(4)
            .thread_name("drover-ringer")
            .enable_all()
            .build()?;
        runtime.spawn(Dispatcher::new(ringer.clone(), notify).run());
        Ok(Self {
            ringer,
            runtime: Some(runtime),
        })
    }

    /// Sends the wakes that wait, without their coalescing window, and stops after `patience` at the latest.
    ///
    /// The shards must have stopped. They ask for no second wake within a device's window, so a wake that left early
    /// would not cover a later event.
    pub(crate) async fn finish(self, patience: Duration) {
        let ringer = &self.ringer;
        let deadline_ms = ringer.now_ms() + patience.as_millis() as u64;
        ringer.queue().end_windows();
        ringer.changed.notify_one();

        loop {
            let unsent = ringer.queue().unfinished();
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

impl Drop for Posting {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
