//! Divides the requests that wait for the database between tenants, and keeps each realm's writes in order.
//!
//! Each database thread has its own pools, and runs all requests of its realms. Those are the realms of one shard if
//! there are as many threads as shards, so two shards then share no lock here.
//!
//! A request to partitions that do not answer keeps its place in a pool until it times out, and cannot be cancelled. A pool
//! that only took turns would then stall every tenant, so the pools of reads and writes are elastic (`Bounds::Elastic`).

use crate::permits::{Permits, Tenant};
use crate::scylla::connection::in_flight::{Account, tenant_of};
use crate::scylla::connection::threads::Thread;
use crate::scylla::error::Result;
use drover_storage::answer::{LastFailure, Responder, guarded};
use drover_storage::{Done, RealmId, StoreError};
use futures_util::future::{join_all, try_join_all};
use std::collections::HashMap;
use std::iter;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The size of a thread's pools of unanswered reads and of unanswered writes. A request that gets no place is refused.
const REQUESTS_MAX: usize = 16_384;
/// A write counts against `REQUESTS_MAX` as one request, plus one for every this many bytes of payload. The pool thus
/// stands for 256 MiB.
const REQUEST_BYTES: usize = 16 << 10;
/// More unanswered requests than the shards' limits let through. [`Queue::drained`] needs such a number to wait for.
const UNANSWERED_MAX: u32 = 1 << 28;
/// The size of a thread's pool of running reads. It is smaller than that of the requests in flight, because each read can
/// bring megabytes, and so that a tenant's reads leave room for its writes.
const READERS: usize = 128;

/// The most lookups that run at once for connections whose workspace is not known yet.
const UNAUTHENTICATED_LOOKUPS_MAX: usize = 1024;
/// The most names that those lookups read at once in common places. A client that is not yet authenticated can name
/// hundreds of groups, and checking them must not keep the database from other work.
const COMMON_NAMES_MAX: usize = 32;
/// How many more names each of those lookups may read at once, so that it goes on while the common places hang.
const OWN_NAMES_MAX: usize = 4;

/// An ordering key for writes: those with the same key run one after the other. Each realm has one for its log and one
/// for its control records.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum OrderingKey {
    Log(RealmId),
    Control(RealmId),
}

impl OrderingKey {
    fn realm(&self) -> &RealmId {
        let (Self::Log(realm) | Self::Control(realm)) = self;
        realm
    }
}

/// The requests that wait for the database or are running.
pub(super) struct Queue {
    /// The queue of each thread, beginning with the first.
    threads: Vec<ThreadQueue>,
    _further: Vec<Thread>,
    /// How many requests without a realm were started. The count picks the next one's thread, round robin.
    started: AtomicUsize,
    unauthenticated_lookups: Semaphore,
    common_names: Semaphore,
    pub(super) last_failure: LastFailure,
}

/// The requests of one database thread.
struct ThreadQueue {
    runtime: Handle,
    /// Each request holds a permit until it is answered.
    unanswered: Arc<Semaphore>,
    reads: Arc<Permits>,
    writes: Arc<Permits>,
    readers: Arc<Permits>,
    /// The newest unanswered write of each [`OrderingKey`], which the key's next write waits for. The channel closes once the
    /// write is answered.
    newest: Mutex<HashMap<OrderingKey, watch::Receiver<()>>>,
}

impl ThreadQueue {
    fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            unanswered: Arc::new(Semaphore::new(UNANSWERED_MAX as usize)),
            reads: Permits::elastic(REQUESTS_MAX),
            writes: Permits::elastic(REQUESTS_MAX),
            readers: Permits::elastic(READERS),
            newest: Mutex::default(),
        }
    }

    fn count_request(&self) -> Option<OwnedSemaphorePermit> {
        self.unanswered.clone().try_acquire_owned().ok()
    }

    fn newest(&self) -> MutexGuard<'_, HashMap<OrderingKey, watch::Receiver<()>>> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// Creates a queue that spreads requests over the current runtime and the threads in `further`.
    pub(super) fn new(further: Vec<Thread>) -> Self {
        let runtimes = iter::once(Handle::current()).chain(further.iter().map(|it| it.runtime.clone()));
        Self {
            threads: runtimes.map(ThreadQueue::new).collect(),
            _further: further,
            started: AtomicUsize::new(0),
            unauthenticated_lookups: Semaphore::new(UNAUTHENTICATED_LOOKUPS_MAX),
            common_names: Semaphore::new(COMMON_NAMES_MAX),
            last_failure: LastFailure::new(),
        }
    }

    /// Runs a read as soon as it is the tenant's turn, or refuses it if too many of the tenant's are waiting.
    pub(super) fn read<T: Send + 'static>(
        &self,
        tenant: Tenant,
        done: Done<T>,
        run: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        let thread = match &tenant {
            Some(realm) => &self.threads[self.thread_of(realm)],
            None => self.next_thread(),
        };
        let Some(place) = thread.reads.try_acquire(&tenant, 1) else {
            self.refuse(done);
            return;
        };

        let readers = thread.readers.clone();
        self.start_read(thread, done, async move {
            let _held = (place, readers.acquire(tenant.clone()).await);
            Account::Share(tenant).scope(run).await
        });
    }

    /// Runs `read` for each of `names`, on behalf of a connection whose workspace is not known yet. Such a lookup uses
    /// no tenant's shares, since it would then wait for other such lookups that hang. Its shard limits how many there are.
    pub(super) fn look_up_unauthenticated<N, T, F>(
        self: &Arc<Self>,
        names: Vec<N>,
        done: Done<Vec<T>>,
        read: impl Fn(N) -> F + Send + Sync + 'static,
    ) where
        N: Send + 'static,
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let queue = self.clone();
        self.start_read(self.next_thread(), done, async move {
            let _running = queue.unauthenticated_lookups.acquire().await;
            let own_names = Semaphore::new(OWN_NAMES_MAX);

            let reads = names.into_iter().map(|name| async {
                let _place = tokio::select! {
                    biased;
                    place = own_names.acquire() => place,
                    place = queue.common_names.acquire() => place,
                };
                read(name).await
            });
            Account::Exempt.scope(try_join_all(reads)).await
        });
    }

    fn start_read<T: Send + 'static>(
        &self,
        thread: &ThreadQueue,
        done: Done<T>,
        run: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        let Some(unanswered) = thread.count_request() else {
            self.refuse(done);
            return;
        };

        let done = Responder::new(done);
        thread.runtime.spawn(async move {
            let _unanswered = unanswered;
            done.give(run.await);
        });
    }

    /// Runs a write of `bytes` after the earlier writes of its keys, or refuses it if too many of its tenant's are
    /// waiting. A shard's write is for one realm. One for several counts against the first.
    pub(super) fn write<T: Send + 'static>(
        self: &Arc<Self>,
        keys: Vec<OrderingKey>,
        bytes: usize,
        done: Done<T>,
        run: impl Future<Output = Result<T>> + Send + 'static,
    ) {
        let tenant = keys.first().and_then(|key| tenant_of(key.realm()));
        let mut keys = Vec::from_iter(keys.into_iter().map(|key| (self.thread_of(key.realm()), key)));
        let thread = &self.threads[keys.first().map_or(0, |(thread, _)| *thread)];

        // A write for several realms is registered under all its keys at once, or two such writes could each wait for the other.
        // For the same reason, it locks their threads in ascending order.
        keys.sort_by_key(|(thread, _)| *thread);
        let mut locked = Vec::new();
        for of_thread in keys.chunk_by(|(a, _), (b, _)| a == b) {
            let (thread, _) = of_thread[0];
            locked.push((self.threads[thread].newest(), of_thread));
        }

        // An append that has no earlier one of its realm to wait for takes no place. A shard sends one at a time for
        // each realm, and has limited their bytes itself.
        let needs_place = locked.iter().any(|(newest, keys)| {
            let is_idle_log =
                |key: &OrderingKey| matches!(key, OrderingKey::Log(_)) && !newest.contains_key(key);
            !keys.iter().all(|(_, key)| is_idle_log(key))
        });
        let place = if needs_place {
            // The cost is capped at the queue's capacity, so that even a huge write is accepted when the queue is empty.
            let cost = (1 + bytes / REQUEST_BYTES).min(REQUESTS_MAX);
            thread.writes.try_acquire(&tenant, cost)
        } else {
            None
        };
        let unanswered = thread.count_request();
        if (needs_place && place.is_none()) || unanswered.is_none() {
            // The callback may make another request.
            drop(locked);
            self.refuse(done);
            return;
        }

        // Register this write as the newest for each of its keys. It will wait for the writes that were the newest
        // there until now, but not for itself if it lists a key twice.
        let (running, this) = watch::channel(());
        let mut earlier = Vec::new();
        for (mut newest, keys) in locked {
            for (_, key) in keys {
                if let Some(other) = newest.insert(key.clone(), this.clone())
                    && !other.same_channel(&this)
                {
                    earlier.push(other);
                }
            }
        }

        let queue = self.clone();
        let done = Responder::new(done);
        thread.runtime.spawn(async move {
            let _held = (place, unanswered, running);
            // Nothing is sent on these channels. `changed` returns an error when the earlier write ends and drops its
            // `running`.
            for mut write in earlier {
                let _ = write.changed().await;
            }

            let result = Account::Share(tenant).scope(run).await;
            guarded("an answer to a commit", || done.give(result));

            for (thread, key) in &keys {
                let mut newest = queue.threads[*thread].newest();
                if newest.get(key).is_some_and(|last| last.same_channel(&this)) {
                    newest.remove(key);
                }
            }
        });
    }

    /// The index of the thread that runs a realm's requests.
    fn thread_of(&self, realm: &RealmId) -> usize {
        match self.threads.len() {
            1 => 0,
            threads => (realm.shard_key() % threads as u64) as usize,
        }
    }

    fn next_thread(&self) -> &ThreadQueue {
        &self.threads[self.started.fetch_add(1, Relaxed) % self.threads.len()]
    }

    fn refuse<T>(&self, done: Done<T>) {
        self.last_failure
            .note("too many requests are waiting for the database");
        done(Err(StoreError::NotCommitted));
    }

    /// Waits until every request is answered.
    pub(super) async fn drained(&self) {
        let threads = self.threads.iter();
        drop(join_all(threads.map(|thread| thread.unanswered.acquire_many(UNANSWERED_MAX))).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scylla::connection::threads;
    use tokio::sync::{mpsc, oneshot};

    /// A queue of three threads, and the key of one realm of each.
    fn three_threads() -> (Arc<Queue>, [OrderingKey; 3]) {
        let queue = Arc::new(Queue::new(Thread::start_further(3).expect("threads")));
        let keys = [0, 1, 2].map(|thread| {
            let mut realms = (0..100).map(|n| RealmId(format!("ws:{n}").into()));
            OrderingKey::Log(
                realms
                    .find(|realm| queue.thread_of(realm) == thread)
                    .expect("a realm"),
            )
        });
        (queue, keys)
    }

    #[tokio::test]
    async fn a_write_needs_nothing_of_other_threads() {
        let (queue, [_, _, key]) = three_threads();
        let _locked = [queue.threads[0].newest(), queue.threads[1].newest()];
        let run = async { Ok(threads::index()) };
        assert_eq!(
            drover_storage::wait(|done| queue.write(vec![key], 0, done, run)),
            Ok(2)
        );
    }

    #[tokio::test]
    async fn a_write_for_the_realms_of_several_threads_keeps_its_place_in_each() {
        let (queue, [first, second, third]) = three_threads();
        let (answer, mut answers) = mpsc::unbounded_channel();
        let done = |name: &'static str| -> Done<()> {
            let answer = answer.clone();
            Box::new(move |_| _ = answer.send(name))
        };

        let (release, released) = oneshot::channel();
        let held = async { released.await.or(Err(StoreError::Unknown)) };
        queue.write(vec![second.clone()], 0, done("held"), held);
        queue.write(vec![third, first.clone(), second], 0, done("wide"), async {
            Ok(())
        });
        let unrelated = OrderingKey::Control(first.realm().clone());
        queue.write(vec![first], 0, done("later"), async { Ok(()) });
        queue.write(vec![unrelated], 0, done("unrelated"), async { Ok(()) });
        assert_eq!(answers.recv().await, Some("unrelated"));

        release.send(()).expect("the write waits");
        queue.drained().await;
        for name in ["held", "wide", "later"] {
            assert_eq!(answers.try_recv(), Ok(name));
        }
    }
}
