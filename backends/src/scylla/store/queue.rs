//! Bounds the requests that wait for the database, and keeps each realm's writes in order.

use crate::scylla::connection::threads::Thread;
use crate::scylla::error::Result;
use drover_storage::answer::{LastFailure, Responder, guarded};
use drover_storage::{Done, RealmId, StoreError};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

/// The most reads that may wait, and the most writes. Further requests are refused.
///
/// One workspace cannot reach this bound. It has one control commit at a time, and its shard lets only a few dozen of
/// its reads and a few hundred of its claims into the queue.
const REQUESTS_MAX: u32 = 16_384;
/// The most appends that may run with no earlier append of their realm to wait for. These do not count against
/// [`REQUESTS_MAX`]. A shard sends one at a time for each realm, and has limited their bytes itself, so realms whose
/// writes hang cannot get another's append refused. The number is more than the shards' limits let through.
const FIRST_APPENDS_MAX: u32 = 1 << 28;
/// A write counts against `REQUESTS_MAX` as one request, plus one for every this many bytes of payload. That bounds the
/// counted payloads at 256 MiB.
const REQUEST_BYTES: usize = 16 << 10;
/// The most reads that run at once. The rest of the capacity of the database driver's session stays free for writes.
///
/// Further reads wait for their turn. [`REQUESTS_MAX`] explains why one workspace can have only a few dozen reads in
/// the queue, whether running or waiting.
const READERS: usize = 32;
/// How many `Store::take` requests run at once. They have their own limit, so that taking over another node's realms
/// does not hold up other realms' reads.
const TAKERS: usize = 32;
/// The most directory lookups that run at once, and also the most names that those lookups read at once in total.
/// Lookups have their own limit because a client that is not yet authenticated can name hundreds of groups. Checking
/// them at its AUTH must not hold up writes or other reads.
const LOOKUPS: usize = 32;

/// Which limit a read counts against.
#[derive(Clone, Copy)]
pub(super) enum Pool {
    Readers,
    Takers,
    Lookups,
}

/// An ordering key for writes: those with the same key run one after the other. Each realm has one for its log and one
/// for its control records.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    Log(RealmId),
    Control(RealmId),
}

/// The requests that wait for the database or are running.
pub(super) struct Queue {
    runtime: Handle,
    /// The threads other than the first.
    further: Vec<Thread>,
    /// How many requests were started. The count picks the next request's thread, round robin.
    started: AtomicUsize,
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    first_appends: Arc<Semaphore>,
    /// The permits of running reads, indexed by [`Pool`].
    pools: [Semaphore; 3],
    /// Limits how many directory entries all lookups together read at once, since one lookup can ask for hundreds.
    pub(super) names: Semaphore,
    pub(super) last_failure: LastFailure,
    /// The newest unanswered write of each [`Lane`], which the lane's next write waits for. The channel closes once the
    /// write is answered.
    newest: Mutex<HashMap<Lane, watch::Receiver<()>>>,
}

impl Queue {
    /// Creates a queue that spreads requests round robin over the current runtime and the threads in `further`.
    pub(super) fn new(further: Vec<Thread>) -> Self {
        let limit = || Arc::new(Semaphore::new(REQUESTS_MAX as usize));
        Self {
            runtime: Handle::current(),
            further,
            started: AtomicUsize::new(0),
            reads: limit(),
            writes: limit(),
            first_appends: Arc::new(Semaphore::new(FIRST_APPENDS_MAX as usize)),
            pools: [READERS, TAKERS, LOOKUPS].map(Semaphore::new),
            names: Semaphore::new(LOOKUPS),
            last_failure: LastFailure::new(),
            newest: Mutex::default(),
        }
    }

    /// Runs a read as soon as its pool has room, or refuses it if too many are waiting.
    pub(super) fn read<T: Send + 'static>(
        self: &Arc<Self>,
        pool: Pool,
        done: Done<T>,
        run: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        let Ok(permit) = self.reads.clone().try_acquire_owned() else {
            self.refuse(done);
            return;
        };

        let queue = self.clone();
        let done = Responder::new(done);
        self.next_runtime().spawn(async move {
            let _permits = (permit, queue.pools[pool as usize].acquire().await);
            done.give(run.await);
        });
    }

    /// Runs a write of `bytes` after the earlier writes of its lanes, or refuses it if too many are waiting.
    pub(super) fn write<T: Send + 'static>(
        self: &Arc<Self>,
        lanes: Vec<Lane>,
        bytes: usize,
        done: Done<T>,
        run: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let is_idle_log = |lane: &Lane| matches!(lane, Lane::Log(_)) && !newest.contains_key(lane);
        let permit = if lanes.iter().all(is_idle_log) {
            self.first_appends.clone().try_acquire_owned()
        } else {
            // The cost is capped at the queue's capacity, so that even a huge write is accepted when the queue is empty.
            let cost = (1 + bytes / REQUEST_BYTES).min(REQUESTS_MAX as usize) as u32;
            self.writes.clone().try_acquire_many_owned(cost)
        };
        let Ok(permit) = permit else {
            // The callback may make another request.
            drop(newest);
            self.refuse(done);
            return;
        };

        // Register this write as the newest in each of its lanes. It will wait for the writes that were the newest
        // there until now, but not for itself if it lists a lane twice.
        let (running, this) = watch::channel(());
        let mut earlier = Vec::new();
        for lane in &lanes {
            if let Some(other) = newest.insert(lane.clone(), this.clone())
                && !other.same_channel(&this)
            {
                earlier.push(other);
            }
        }
        drop(newest);

        let queue = self.clone();
        let done = Responder::new(done);
        self.next_runtime().spawn(async move {
            let _held = (permit, running);
            // Nothing is sent on these channels. `changed` returns an error when the earlier write ends and drops its
            // `running`.
            for mut write in earlier {
                let _ = write.changed().await;
            }

            let result = run.await;
            guarded("an answer to a commit", || done.give(result));

            let mut newest = queue.newest.lock().unwrap_or_else(PoisonError::into_inner);
            for lane in &lanes {
                if newest.get(lane).is_some_and(|last| last.same_channel(&this)) {
                    newest.remove(lane);
                }
            }
        });
    }

    fn next_runtime(&self) -> &Handle {
        let turn = self.started.fetch_add(1, Relaxed) % (self.further.len() + 1);
        self.further
            .get(turn)
            .map_or(&self.runtime, |thread| &thread.runtime)
    }

    fn refuse<T>(&self, done: Done<T>) {
        self.last_failure
            .note("too many requests are waiting for the database");
        done(Err(StoreError::NotCommitted));
    }

    /// Waits until every request is answered.
    pub(super) async fn drained(&self) {
        drop(self.first_appends.acquire_many(FIRST_APPENDS_MAX).await);
        drop(self.writes.acquire_many(REQUESTS_MAX).await);
        drop(self.reads.acquire_many(REQUESTS_MAX).await);
    }
}
