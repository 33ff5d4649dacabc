//! The simulated store: the in-memory store, with what is on disk kept apart from what is merely asked for. Nothing
//! happens by itself: requests wait until the world takes a step ([`SimStore::write`], [`SimStore::read`]), and a
//! crash ([`SimStore::crash`]) leaves what was on disk, with some of what was being written.
//!
//! Like the embedded store it shows readers only what is durable, keeps each caller's writes in order, and lets those
//! of different callers overtake each other.

pub use drover_storage::memory::{Image, StoredRecord};

use drover_storage::StoreError;
use drover_storage::memory::{Job, Reply, Scheduler};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Whether a write takes effect, and what its caller is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The write happens, and is reported as durable.
    Done,
    /// The write does not happen, and is reported as not committed.
    NotCommitted,
    /// The write happens, but its outcome is reported as unknown.
    UnknownKept,
    /// The write does not happen, and its outcome is reported as unknown.
    UnknownLost,
}

#[derive(Default)]
struct Inner {
    disk: Image,
    /// Each caller's waiting writes, oldest first.
    writes: BTreeMap<usize, VecDeque<Job>>,
    reads: BTreeMap<u64, Job>,
    next_read: u64,
    /// Reads whose completion has not been scheduled yet.
    fresh_reads: Vec<u64>,
}

/// An in-memory store whose requests complete when the simulation says so.
#[derive(Default)]
pub struct SimStore {
    inner: Mutex<Inner>,
}

impl SimStore {
    /// A handle whose writes keep their order: one for each shard.
    pub fn caller(self: &Arc<Self>, caller: usize) -> Caller {
        Caller {
            store: self.clone(),
            caller,
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Inspects the durable state.
    pub fn on_disk<R>(&self, look: impl FnOnce(&Image) -> R) -> R {
        look(&self.inner().disk)
    }

    /// Changes the durable state directly, bypassing the store's interface.
    pub fn tamper<R>(&self, change: impl FnOnce(&mut Image) -> R) -> R {
        change(&mut self.inner().disk)
    }

    /// The rules of the store's interface that callers have broken since the last call.
    pub fn violations(&self) -> Vec<String> {
        self.inner().disk.take_violations()
    }

    /// The number of this caller's writes that wait.
    pub fn waiting(&self, caller: usize) -> usize {
        self.inner().writes.get(&caller).map_or(0, VecDeque::len)
    }

    /// Takes the ids of the reads that were asked for since the last call, for [`SimStore::read`].
    pub fn fresh_reads(&self) -> Vec<u64> {
        std::mem::take(&mut self.inner().fresh_reads)
    }

    /// Ends this caller's oldest write; `false` if none waits.
    pub fn write(&self, caller: usize, verdict: Verdict) -> bool {
        let mut inner = self.inner();
        let Some(write) = inner.writes.get_mut(&caller).and_then(VecDeque::pop_front) else {
            return false;
        };
        let answer = decide(&mut inner, write, verdict);
        drop(inner);
        answer();
        true
    }

    /// Completes the read with the id `read`. It is answered from what is on disk now, unless `failure` is given.
    pub fn read(&self, read: u64, failure: Option<StoreError>) {
        let mut inner = self.inner();
        let Some(read) = inner.reads.remove(&read) else {
            return;
        };
        let answer = read.run(Some(&mut inner.disk), failure);
        drop(inner);
        answer();
    }

    /// Simulates the death of the process. `kept` is called for each `Caller`'s queue of waiting writes with the
    /// queue's length, and returns how many of the oldest had reached the disk. The others are lost, and no request is
    /// answered.
    pub fn crash(&self, mut kept: impl FnMut(usize) -> usize) {
        let mut inner = self.inner();
        for (_, queue) in std::mem::take(&mut inner.writes) {
            let keep = kept(queue.len());
            for write in queue.into_iter().take(keep) {
                drop(decide(&mut inner, write, Verdict::Done));
            }
        }
        inner.reads.clear();
        inner.fresh_reads.clear();
    }
}

/// Applies or discards a write. The returned closure answers the caller.
fn decide(inner: &mut Inner, write: Job, verdict: Verdict) -> Reply {
    let happens = matches!(verdict, Verdict::Done | Verdict::UnknownKept);
    let failure = match verdict {
        Verdict::Done => None,
        Verdict::NotCommitted => Some(StoreError::NotCommitted),
        Verdict::UnknownKept | Verdict::UnknownLost => Some(StoreError::Unknown),
    };
    write.run(happens.then_some(&mut inner.disk), failure)
}

/// The handle through which one caller, usually a shard, uses a `SimStore`. Its writes complete in the order of
/// submission.
pub struct Caller {
    store: Arc<SimStore>,
    caller: usize,
}

impl Scheduler for Caller {
    fn schedule(&self, job: Job) {
        let mut inner = self.store.inner();
        if job.is_write {
            inner.writes.entry(self.caller).or_default().push_back(job);
            return;
        }

        let id = inner.next_read;
        inner.next_read += 1;
        inner.reads.insert(id, job);
        inner.fresh_reads.push(id);
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.store.tamper(f)
    }
}
