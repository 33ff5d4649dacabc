//! The *id files*: a cache on the local disk that finds a record's number from its id, for any store.
//!
//! A long stream has a folder of *runs*, which are immutable tables of id prefixes and numbers. A [`Summary`] lists
//! them. The caller keeps it and passes it with each [`Job`], so nothing is kept here for a stream. The files are not
//! durable, and may be deleted at any time: every read is checked, and the caller rebuilds them from the store.
//!
//! The files must list every stored record up to their end. They may list deleted records too, because the store confirms
//! each match, and so they survive a DROP by any node.
//!
//! They are not kept in a key-value store, because one tree for all streams would take a general insert for each SEND, and
//! erasing a tenant would rewrite the others' data. A cache of evenly spread keys needs no journal and no tombstones.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `summary` | what a stream's files cover, and the reads that compare that with the store |
//! | `run` | the format of a run |
//! | `jobs` | opening, extending and searching a stream's files |
//! | `filter` | the filter in memory that spares most searches |
//! | `disk` | the file system, which the simulator replaces |
//! | `eraser` | erasing the ids of deleted records |
//! | `budget` | keeping the files to a share of their disk |

mod budget;
mod disk;
mod eraser;
mod filter;
mod jobs;
mod run;
mod summary;
#[cfg(test)]
mod tests;

pub use budget::IsForeign;
pub use disk::{Disk, Folder, Readable};
pub use eraser::{Erasure, Housekeeping, Inspection, ReadBarrier};
pub use filter::Filter;
pub use jobs::{Added, Addition, Fault, Job, Output};
pub use summary::{Probe, Summary};

use crossbeam::channel::{self, Sender};
use drover_common::process::pools::Pools;
use drover_common::process::threads::Thread;
use drover_wire::id::Hash;
use jobs::Files;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

/// What the files keep of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The record's number.
    pub seq: u64,
    /// The [`prefix`] of the record's id.
    pub prefix: u64,
}

/// The first eight bytes of an id. Two ids can share them, so a match has to be confirmed by the store.
#[inline]
pub fn prefix(id: &Hash) -> u64 {
    u64::from_le_bytes(id.0[..8].try_into().unwrap_or_default())
}

/// Maps prefixes one to one to *fingerprints*. The secret `key` keeps clients from crowding one part of a table.
#[inline]
pub fn fingerprint(prefix: u64, key: u64) -> u64 {
    const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
    let first = (prefix ^ key).wrapping_mul(ODD);
    let second = (first ^ (first >> 32)).wrapping_mul(ODD);
    second ^ (second >> 32)
}

/// Assigns a fingerprint to one of `places`, such that ascending fingerprints have ascending places.
#[inline]
fn place(fingerprint: u64, places: u64) -> u64 {
    ((u128::from(fingerprint) * u128::from(places)) >> 64) as u64
}

type Work = Box<dyn FnOnce() + Send>;

/// A relay's id files. Clones share them, and the threads end with the last clone.
#[derive(Clone)]
pub struct IdFiles {
    /// A job that panics leaves at worst an incomplete file, as a crash does.
    files: Arc<AssertUnwindSafe<Files>>,
    queues: Option<Queues>,
}

/// The queues of the threads. Reads have passed a shard's shares, and a stream has one write at a time, so neither
/// queue needs a bound.
#[derive(Clone)]
struct Queues {
    reads: Sender<Work>,
    writes: Sender<Work>,
}

impl IdFiles {
    /// Serves the files in `folder`, which is created when the first one is written.
    ///
    /// # Errors
    /// If the system provides no thread or no randomness.
    pub fn start(folder: PathBuf, shards: usize) -> io::Result<Self> {
        let seed = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let pools = Pools::for_shards(shards);

        let reads = start_threads(pools.id_readers, || Thread::needed("drover-id-read"))?;
        let writes = match pools.id_writers {
            0 => reads.clone(),
            count => start_threads(count, || Thread::needed("drover-id-write").in_background(true))?,
        };
        Ok(Self {
            queues: Some(Queues { reads, writes }),
            ..Self::without_threads(Arc::new(Folder(folder)), seed)
        })
    }

    /// Serves the files on `disk` on the caller's thread. `seed` must be secret, and differ for each start.
    pub fn without_threads(disk: Arc<dyn Disk>, seed: u64) -> Self {
        Self {
            files: Arc::new(AssertUnwindSafe(Files::new(disk, seed))),
            queues: None,
        }
    }

    /// Binds a job to these files. Nothing happens until the task is run or submitted.
    pub fn task(&self, job: Job) -> Box<Task> {
        let ids = self.clone();
        Box::new(Task { ids, job })
    }
}

/// A [`Job`] together with the files that it is for.
pub struct Task {
    ids: IdFiles,
    job: Job,
}

impl Task {
    /// What the task is to do.
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Does the job, and blocks meanwhile.
    pub fn run(self) -> Output {
        self.ids.files.run(self.job)
    }

    /// Hands the job to a thread, which calls `done`.
    pub fn submit(mut self, done: Box<dyn FnOnce(Output) + Send>) {
        let Some(queues) = self.ids.queues.take() else {
            done(self.run());
            return;
        };

        let queue = match self.job {
            Job::Open(_) | Job::Find(_) => queues.reads,
            Job::Add(_) | Job::Erase(_) => queues.writes,
        };
        // The threads run as long as a sender exists, so this does not fail.
        let _ = queue.send(Box::new(move || done(self.run())));
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.job.fmt(f)
    }
}

/// Starts threads that share a queue. Nobody joins them, because a file that is cut short does no harm.
fn start_threads(count: usize, thread: fn() -> Thread) -> io::Result<Sender<Work>> {
    let (sender, receiver) = channel::unbounded::<Work>();
    for _ in 0..count {
        let receiver = receiver.clone();
        thread().spawn(move || {
            for work in receiver {
                work();
            }
        })?;
    }
    Ok(sender)
}
