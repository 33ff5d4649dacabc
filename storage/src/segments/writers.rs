//! The writers' queues, and the choice of a writer for each batch.
//!
//! The first writer takes every batch until [`super::Options::spill_bytes`] wait for it, so that all shards share one
//! sync. Further batches spill to the second writer, and so on. While a realm has an unanswered batch, its next batches
//! go to the same writer, which keeps them in order. If a batch covers realms that are assigned to different writers,
//! it is held back until that is no longer so, and the batches after it wait too. A shard's batches are never held
//! back, because a shard has only one batch in flight for each realm.

use super::format::batch_bytes;
use super::{Batch, Core, REQUESTS_MAX};
use crate::answer::{Responder, guarded};
use crate::health::Health;
use crate::wake_queue::{Parked, WakeQueue};
use crate::{Done, RealmId, StoreError};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

/// Further requests fail as not committed while more than this many bytes are queued for one writer, or are held back
/// in [`Assignments`].
///
/// Each shard has at most one batch of Weald messages queued, of at most 80 MiB. There is a writer for every two cores,
/// up to 16 writers, so these batches do not reach the limit on up to 32 shards. The limit needs no share for each
/// workspace, because a shard has already divided its batch fairly between them.
const WAITING_BYTES_MAX: usize = 256 << 20;

/// A queued batch with its completion callback.
pub(super) struct Request {
    pub(super) batch: Batch,
    /// The realm of each part of the batch.
    pub(super) realms: Vec<RealmId>,
    pub(super) done: Responder<()>,
    /// An upper bound on the bytes that the batch adds to a commit.
    pub(super) bytes: usize,
    pub(super) queued: Instant,
}

impl Request {
    pub(super) fn new(batch: Batch, realms: Vec<RealmId>, done: Done<()>) -> Self {
        Self {
            bytes: batch_bytes(&batch),
            batch,
            realms,
            done: Responder::new(done),
            queued: Instant::now(),
        }
    }
}

/// Fails a request as not committed.
pub(super) fn refuse(done: Responder<()>) {
    guarded("an answer to a commit", || {
        done.give(Err(StoreError::NotCommitted))
    });
}

/// The request queue of one writer thread.
pub(super) struct Writer {
    pub(super) requests: WakeQueue<Request, Parked>,
    /// The bytes of this writer's unanswered requests.
    waiting_bytes: AtomicUsize,
    /// If the writer's open segment has this number or a lower one, the writer moves on to a new segment at its next
    /// request. `LogEraser::erase` sets this, so that the old one can be sealed and rewritten without its deleted
    /// records.
    pub(super) end_through: AtomicU64,
    /// Tracks the writer's current commit, to tell whether it is stuck.
    pub(super) progress: Health,
}

impl Writer {
    pub(super) fn new() -> Self {
        Self {
            requests: WakeQueue::new(REQUESTS_MAX, [Parked::default()]),
            waiting_bytes: AtomicUsize::new(0),
            end_through: AtomicU64::new(0),
            progress: Health::new(),
        }
    }

    /// Queues a request. If the queue is full, returns its callback.
    pub(super) fn push(&self, request: Request) -> Result<(), Responder<()>> {
        let bytes = request.bytes;
        let waiting_bytes = self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let pushed = if waiting_bytes > WAITING_BYTES_MAX {
            Err(request.done)
        } else {
            self.requests.push(request).map_err(|request| request.done)
        };

        if pushed.is_err() {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        pushed
    }
}

/// The writer that has a realm's unanswered batches.
struct Assignment {
    writer: usize,
    /// How many parts (entries for one realm in a batch) the realm has in its unanswered batches. The assignment ends
    /// when this reaches 0.
    parts: usize,
}

/// Which writer has each realm's unanswered batches, so that the realm's next batch can go to the same one and stay in
/// order. It is unused if there is only one writer.
#[derive(Default)]
pub(super) struct Assignments {
    realms: HashMap<RealmId, Assignment>,
    /// The batches that cannot go to a writer yet, in order. A batch is held back if its realms have unanswered batches
    /// at different writers. Every batch that arrives after it is held back too.
    held: VecDeque<Request>,
    held_bytes: usize,
}

impl Assignments {
    /// The writer that must take `request` to keep its realms in order: the one that is still queueing or committing
    /// earlier batches of those realms. Returns `otherwise` if no writer is, and `None` if several are.
    fn writer_of(&self, request: &Request, otherwise: usize) -> Option<usize> {
        let mut writers = request
            .realms
            .iter()
            .filter_map(|realm| Some(self.realms.get(realm)?.writer));
        let first = writers.next().unwrap_or(otherwise);
        writers.all(|writer| writer == first).then_some(first)
    }

    fn assign(&mut self, core: &Core, writer: usize, request: Request) -> Result<(), Responder<()>> {
        if writer > 0 {
            core.has_spilled.store(true, Ordering::Relaxed);
        }
        let realms = request.realms.clone();
        core.writers[writer].push(request)?;
        for realm in realms {
            let assignment = self
                .realms
                .entry(realm)
                .or_insert(Assignment { writer, parts: 0 });
            assignment.parts += 1;
        }
        Ok(())
    }

    fn hold(&mut self, request: Request) -> Result<(), Responder<()>> {
        if self.held.len() >= REQUESTS_MAX || self.held_bytes > WAITING_BYTES_MAX {
            return Err(request.done);
        }
        self.held_bytes += request.bytes;
        self.held.push_back(request);
        Ok(())
    }
}

impl Core {
    pub(super) fn append(&self, request: Request) {
        let queued = if let [writer] = &self.writers[..] {
            writer.push(request)
        } else {
            let mut assignments = self.assignments.lock().unwrap_or_else(PoisonError::into_inner);
            match assignments.writer_of(&request, self.free_writer()) {
                Some(writer) if assignments.held.is_empty() => assignments.assign(self, writer, request),
                _ => assignments.hold(request),
            }
        };
        if let Err(done) = queued {
            refuse(done);
        }
    }

    /// Chooses a writer for a new batch: the first that has at most `spill_bytes` queued, or else the one with the
    /// shortest queue.
    fn free_writer(&self) -> usize {
        // Each writer in use has an index in memory, so an import saves memory by using only the first.
        if self.is_importing.load(Ordering::Relaxed) {
            return 0;
        }

        // All writers below the threshold compare as equal, and the first of those is chosen.
        let waiting = |writer: &usize| self.writers[*writer].waiting_bytes.load(Ordering::Relaxed);
        (0..self.writers.len())
            .min_by_key(|writer| waiting(writer).max(self.options.spill_bytes))
            .unwrap_or_default()
    }

    /// Notes that a writer has answered requests of this many bytes, and passes on the batches that were held back
    /// until their realms were no longer spread over several writers. `realms` joins the `Request::realms` of all the
    /// answered requests, including repeats.
    pub(super) fn answered(&self, writer: usize, bytes: usize, realms: &[RealmId]) {
        self.writers[writer]
            .waiting_bytes
            .fetch_sub(bytes, Ordering::Relaxed);
        if self.writers.len() == 1 {
            return;
        }

        let mut assignments = self.assignments.lock().unwrap_or_else(PoisonError::into_inner);
        // `parts` counts how often the realm occurs in unanswered batches.
        for realm in realms {
            if let Entry::Occupied(mut entry) = assignments.realms.entry(realm.clone()) {
                entry.get_mut().parts -= 1;
                if entry.get().parts == 0 {
                    entry.remove();
                }
            }
        }

        let mut refused = Vec::new();
        // A held-back batch goes to the writer of its realms, or else to this writer, whose thread is making this call
        // and checks its queue next. Another writer's thread may have ended if it was idle and the log is closing.
        while let Some(next) = assignments.held.front()
            && let Some(to) = assignments.writer_of(next, writer)
            && let Some(request) = assignments.held.pop_front()
        {
            assignments.held_bytes -= request.bytes;
            if let Err(done) = assignments.assign(self, to, request) {
                refused.push(done);
            }
        }

        // These batches met a full queue. An answer runs the requester's callback, so the lock is released first.
        drop(assignments);
        for done in refused {
            refuse(done);
        }
    }
}
