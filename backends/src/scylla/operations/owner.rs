//! Which realms this node may write to, and whether it still could when a write ended.
//!
//! A node that writes data reads its own row in `nodes` afterwards, which is called *confirming* the write. A node that
//! takes over its slots first fences that row, and then reads the data. So either the writer sees the fence and
//! acknowledges nothing, or the new owner sees the write. No clock is involved.

use crate::scylla::connection::{Cql, Query, threads};
use crate::scylla::error::Result;
use crate::scylla::tables::stamp::Stamp;
use drover_storage::cluster::{NodeId, Owner, Slot};
use drover_storage::{Generation, RealmId, StoreError};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::time::timeout;

/// The most reads of this node's row in the table `nodes` that run at once. After a write, such a read confirms that
/// the node has not been fenced.
///
/// All writes that wait for a read to begin share that read, so a workspace's writes cannot crowd out another's.
const READS_MAX: usize = 4;
/// How long such a read waits for the one before it. Realms commit by themselves, so on a busy node writes end all the
/// time. Taking turns lets many of them share a read, and their answers then reach the shards together, which costs far
/// less CPU. The wait is limited, so that one slow read does not hold up every write.
const TURN_WAIT_MAX: Duration = Duration::from_millis(50);

/// Lets one read of this node's row in `nodes` confirm, for every write that ended before the read began, that the node
/// had not been fenced.
///
/// A write locks only what belongs to its own thread. The threads still share the reads, because reads of their own would
/// multiply the load on the row's replicas.
struct Confirmations {
    /// The callers that wait on each database thread.
    waiting: Vec<Mutex<Waiting>>,
    /// Whether a [`Leader`] exists.
    has_leader: AtomicBool,
    /// Held by the read that the next one waits for, up to [`TURN_WAIT_MAX`].
    turn: Semaphore,
    reads: Semaphore,
}

/// Passes the result of a read to another thread.
type Follower = oneshot::Sender<Option<NodeId>>;

/// The callers on one thread that have arrived since the last read began. A read in progress is of no use to them, since
/// it may have begun before their writes ended.
#[derive(Default)]
struct Waiting {
    /// The result for them all. One of them gets it, so that their thread is woken once.
    result: Arc<OnceCell<Option<NodeId>>>,
    followers: Vec<Follower>,
}

/// The role of the caller that will make the next read. Dropping it moves those who wait to `followers`. That also
/// happens if the caller is cancelled, so nobody waits for a read that never comes.
struct Leader<'a> {
    confirmations: &'a Confirmations,
    followers: &'a mut Vec<Follower>,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        // This comes first, so that a caller whom the loop misses finds another leader, or becomes it.
        self.confirmations.has_leader.store(false, SeqCst);
        for thread in 0..self.confirmations.waiting.len() {
            let mut waiting = self.confirmations.waiting(thread);
            if !waiting.followers.is_empty() {
                self.followers.extend(mem::take(&mut *waiting).followers);
            }
        }
    }
}

impl Confirmations {
    fn new(threads: usize) -> Self {
        Self {
            waiting: (0..threads).map(|_| Mutex::default()).collect(),
            has_leader: AtomicBool::new(false),
            turn: Semaphore::new(1),
            reads: Semaphore::new(READS_MAX),
        }
    }

    fn waiting(&self, thread: usize) -> MutexGuard<'_, Waiting> {
        self.waiting[thread]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of a read of the node's row that begins after this call. Callers that wait at the same time
    /// share one read, so only one caller's `read` is run.
    async fn share_on(&self, thread: usize, read: impl Future<Output = Option<NodeId>>) -> Option<NodeId> {
        let result = self.waiting(thread).result.clone();
        let follow_or_lead = || async {
            loop {
                let (follower, answer) = oneshot::channel();
                self.waiting(thread).followers.push(follower);
                if !self.has_leader.swap(true, SeqCst) {
                    return self.lead(read).await;
                }
                // There is no answer if the leader was cancelled.
                if let Ok(unfenced) = answer.await {
                    return unfenced;
                }
            }
        };
        *result.get_or_init(follow_or_lead).await
    }

    /// Runs `read` in its turn, for all callers that have arrived by then.
    async fn lead(&self, read: impl Future<Output = Option<NodeId>>) -> Option<NodeId> {
        let mut followers = Vec::new();
        let leader = Leader {
            confirmations: self,
            followers: &mut followers,
        };

        // The database's answers come in bursts. Yielding lets the other writes of this burst share the read.
        tokio::task::yield_now().await;
        let turn = timeout(TURN_WAIT_MAX, self.turn.acquire()).await;
        let permit = self.reads.acquire().await;
        drop(leader);
        let unfenced = read.await;
        drop((permit, turn));

        for follower in followers {
            let _ = follower.send(unfenced);
        }
        unfenced
    }
}

/// Checks that this node owns a realm. Before a write, it supplies the stamp (the slot and its generation) to write
/// under. After the write, it confirms that the node was still the owner.
pub(crate) struct Ownership {
    cql: Arc<Cql>,
    confirmations: Confirmations,
}

impl Ownership {
    pub(crate) fn new(cql: Arc<Cql>) -> Self {
        Self {
            confirmations: Confirmations::new(cql.options.threads),
            cql,
        }
    }

    /// This node's stamp (the slot and its current generation), if the node serves the slot. A store without a cluster
    /// `Host` ignores `slot` and uses the first one for all data, because `Store`'s reads of a stream name no realm
    /// from which to derive a slot.
    pub(crate) fn serving(&self, slot: Slot) -> Option<Stamp> {
        let slot = if self.cql.has_host { slot } else { Slot::FIRST };
        match self.cql.view()?.owner(slot) {
            Owner::Here(generation) => Some(Stamp {
                slot,
                slot_generation: generation.0 as i64,
            }),
            Owner::There(_) | Owner::Nobody => None,
        }
    }

    /// The stamp (the slot and its current generation) to store with a write to this realm. Fails if this node does not
    /// serve the realm's slot. Unless the store is from `Scylla::open`, and so has no cluster `Host`, it also fails if
    /// `generation` is given and is not the slot's current one.
    pub(crate) fn writing(&self, realm: &RealmId, generation: Option<Generation>) -> Result<Stamp> {
        let named = if self.cql.has_host { generation } else { None };
        if let Some(stamp) = self.serving(Slot::of(realm))
            && named.is_none_or(|named| named.0 == stamp.slot_generation as u64)
        {
            return Ok(stamp);
        }

        self.cql.last_failure.note(if self.cql.is_writer {
            "refused a write to a realm that this node does not serve"
        } else {
            "the keyspace is open for reading only"
        });
        Err(StoreError::NotCommitted)
    }

    /// Whether the slot has changed hands since this stamp.
    pub(crate) fn has_ended(&self, stamp: Stamp) -> bool {
        let view = self.cql.view();
        view.is_some_and(|view| {
            view.map.slots[stamp.slot.index()].generation.0 > stamp.slot_generation as u64
        })
    }

    /// Records that another writer has changed a realm's data, and returns the error for that. The error is `Unknown`,
    /// which makes the engine drop the realm's state in memory.
    pub(crate) fn superseded(&self) -> StoreError {
        self.cql
            .last_failure
            .note("another writer has changed the realm's data");
        StoreError::Unknown
    }

    /// This node's id, if a read that begins after this call finds it not fenced.
    pub(crate) async fn unfenced(&self) -> Option<NodeId> {
        let read = async {
            let me = self.cql.view()?.me;
            let is_unfenced = Box::pin(self.is_unfenced(me)).await.ok()?;
            is_unfenced.then_some(me)
        };
        self.confirmations.share_on(threads::index(), read).await
    }

    /// Whether the row of node `me` is still not fenced, by one read at quorum. Another node that takes slots away from
    /// `me` fences the row first and reads the data afterwards. So if the answer is true, that node finds every write
    /// that had succeeded before the call.
    async fn is_unfenced(&self, me: NodeId) -> Result<bool> {
        let seen = self.cql.history.seen();
        let row = self.cql.row(Query::IsFenced.with((me.0 as i64,))).await?;
        let (fenced, beat): (Option<bool>, Option<i64>) = row.unwrap_or_default();
        self.cql.check_history(seen.is_ahead_of(me, beat))?;

        let is_unfenced = fenced == Some(false) && beat.is_some();
        if !is_unfenced {
            self.cql.lease.read_now.notify_one();
        }
        Ok(is_unfenced)
    }

    /// As [`Self::confirm`], with a result of [`Self::unfenced`] that the caller already has. Fails if `unfenced` is
    /// `None`. Otherwise the cluster's map must still give that node id the slot and the generation in `stamp`. The id
    /// is compared because a fenced process joins again under another one. The check also passes for a slot that this
    /// node has stopped serving, since a slot is handed over only after its writes have ended.
    pub(crate) fn confirm_with(&self, unfenced: Option<NodeId>, stamp: Stamp) -> Result<()> {
        let held = self.cql.view().map(|view| view.map.slots[stamp.slot.index()]);
        let is_held = held
            .is_some_and(|held| held.node == unfenced && held.generation.0 == stamp.slot_generation as u64);
        if unfenced.is_some() && is_held {
            return Ok(());
        }

        self.cql.metrics.unconfirmed.add(1);
        if self.cql.last_failure.recent().is_none() {
            self.cql
                .last_failure
                .note("another node has taken over the realm");
        }
        Err(StoreError::Unknown)
    }

    /// Succeeds only if every later owner will see what was written under `stamp` so far.
    pub(crate) async fn confirm(&self, stamp: Stamp) -> Result<()> {
        self.confirm_with(self.unfenced().await, stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use std::cell::Cell;
    use std::sync::atomic::AtomicU64;
    use tokio::time::{Instant, sleep};

    #[tokio::test]
    async fn writes_share_a_read_but_never_one_that_has_begun() {
        let (confirmations, begun) = (Confirmations::new(2), Cell::new(0));
        let read = || async {
            let number = begun.replace(begun.get() + 1);
            tokio::task::yield_now().await;
            Some(NodeId(number))
        };
        let write = |turns, thread| {
            let (confirmations, begun) = (&confirmations, &begun);
            async move {
                for _ in 0..turns {
                    tokio::task::yield_now().await;
                }
                let too_early = begun.get();
                assert!(confirmations.share_on(thread, read()).await >= Some(NodeId(too_early)));
            }
        };
        join_all((0..300).map(|n| write(n % 5, n % 2))).await;
        assert!(begun.get() <= 4 * READS_MAX as u64, "{} reads", begun.get());
    }

    #[test]
    fn no_thread_gets_the_result_of_a_read_that_began_too_early() {
        const THREADS: usize = 4;
        let (confirmations, begun) = (&Confirmations::new(THREADS), &AtomicU64::new(0));
        let write_often = move |thread| async move {
            for _ in 0..500 {
                let too_early = begun.load(SeqCst);
                let read = async {
                    let number = begun.fetch_add(1, SeqCst);
                    tokio::task::yield_now().await;
                    Some(NodeId(number))
                };
                assert!(confirmations.share_on(thread, read).await >= Some(NodeId(too_early)));
            }
        };

        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let runtime = threads::runtime().expect("a runtime");
                scope.spawn(move || runtime.block_on(join_all([thread; 3].map(write_often))));
            }
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_reads_if_its_leader_is_cancelled_before_or_during_the_read() {
        for has_begun in [false, true] {
            let confirmations = Confirmations::new(2);
            let mut leader = Box::pin(confirmations.share_on(0, std::future::pending()));
            let mut follower = Box::pin(confirmations.share_on(1, async { Some(NodeId(7)) }));
            assert_eq!(leader.as_mut().now_or_never(), None);
            assert_eq!(follower.as_mut().now_or_never(), None);
            if has_begun {
                assert_eq!(leader.as_mut().now_or_never(), None);
            }

            drop(leader);
            assert_eq!(timeout(TURN_WAIT_MAX, follower).await, Ok(Some(NodeId(7))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_take_turns_but_none_waits_long_for_a_slow_one() {
        let confirmations = &Confirmations::new(2);
        let confirmed_after = |ended_ms, read_ms| async move {
            let began = Instant::now();
            sleep(Duration::from_millis(ended_ms)).await;
            let read = async {
                sleep(Duration::from_millis(read_ms)).await;
                None
            };
            confirmations.share_on(0, read).await;
            began.elapsed().as_millis()
        };

        let quick = [0, 2, 4, 6].map(|ended_ms| confirmed_after(ended_ms, 10));
        assert_eq!(join_all(quick).await, [10, 20, 20, 20]);
        let behind_a_slow_one = [confirmed_after(0, 5000), confirmed_after(2, 10)];
        assert_eq!(join_all(behind_a_slow_one).await, [5000, 62]);
    }
}
