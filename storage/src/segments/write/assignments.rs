//! Chooses a writer for each batch.
//!
//! The first writer takes every batch until [`crate::segments::state::Options::spill_bytes`] wait for it, so that all shards share one
//! sync. Further batches spill to the second writer, and so on. While a realm has an unanswered batch, its next batches
//! go to the same writer, which keeps them in order. If a batch covers realms that are assigned to different writers,
//! it is held back until that is no longer so, and the batches after it wait too. A shard's batches are never held
//! back, because a shard has only one batch in flight for each realm.

use super::Writing;
use super::writers::{REQUESTS_MAX, Request, WAITING_BYTES_MAX, refuse};
use crate::RealmId;
use crate::answer::Responder;
use crossbeam::utils::CachePadded;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The table of assignments has this many separately locked stripes for each writer, so that shards rarely meet in one.
const STRIPES_PER_WRITER: usize = 32;

/// The writer that has a realm's unanswered batches.
struct Assignment {
    writer: usize,
    /// How often the realm occurs in those batches. The assignment ends when this reaches 0.
    parts: usize,
}

type Stripe = HashMap<RealmId, Assignment>;

/// The batches that cannot go to a writer yet, in order.
#[derive(Default)]
struct HeldBack {
    requests: VecDeque<Request>,
    bytes: usize,
}

/// Which writer has each realm's unanswered batches. It is unused if there is only one writer.
pub(crate) struct Assignments {
    stripes: Vec<CachePadded<Mutex<Stripe>>>,
    hasher: RandomState,
    held: Mutex<HeldBack>,
    /// Whether a batch is held back. Only then is `held` locked.
    is_holding: AtomicBool,
}

impl Assignments {
    pub(crate) fn new(writers: usize) -> Self {
        Self {
            stripes: (0..writers * STRIPES_PER_WRITER)
                .map(|_| CachePadded::default())
                .collect(),
            hasher: RandomState::new(),
            held: Mutex::default(),
            is_holding: AtomicBool::new(false),
        }
    }

    fn stripe(&self, realm: &RealmId) -> MutexGuard<'_, Stripe> {
        let stripe = &self.stripes[self.hasher.hash_one(realm) as usize % self.stripes.len()];
        stripe.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Assigns a batch's realms to the writer that has earlier batches of any of them, or else to `otherwise`. Returns
    /// that writer. If several have such batches, it assigns nothing and returns `None`.
    fn claim(&self, realms: &[RealmId], otherwise: usize) -> Option<usize> {
        let assigned = realms
            .iter()
            .find_map(|realm| Some(self.stripe(realm).get(realm)?.writer));
        let writer = assigned.unwrap_or(otherwise);

        for (claimed, realm) in realms.iter().enumerate() {
            let mut stripe = self.stripe(realm);
            let assignment = stripe
                .entry(realm.clone())
                .or_insert(Assignment { writer, parts: 0 });
            if assignment.writer != writer {
                drop(stripe);
                self.release(&realms[..claimed]);
                return None;
            }
            assignment.parts += 1;
        }
        Some(writer)
    }

    /// Undoes [`Self::claim`]. A batch may have been held back because of these realms, so the caller has to check that.
    fn release(&self, realms: &[RealmId]) {
        for realm in realms {
            let mut stripe = self.stripe(realm);
            let Some(assignment) = stripe.get_mut(realm) else {
                continue;
            };
            assignment.parts -= 1;
            if assignment.parts == 0 {
                stripe.remove(realm);
            }
        }
    }
}

impl Writing {
    /// Queues a request for a writer, holds it back, or refuses it.
    pub(crate) fn append(&self, request: Request) {
        if let [writer] = &self.writers[..] {
            writer.push(request).unwrap_or_else(refuse);
            return;
        }

        let free_writer = self.free_writer();
        let queued = if !self.assignments.is_holding.load(Ordering::SeqCst)
            && let Some(writer) = self.assignments.claim(&request.realms, free_writer)
        {
            self.push_claimed(writer, request)
        } else {
            self.hold_back(request)
        };
        queued.unwrap_or_else(refuse);

        // The batches that were in the way may have been answered meanwhile.
        self.pass_on_held(free_writer);
    }

    /// Notes that a writer has answered requests of this many bytes. `realms` joins the [`Request::realms`] of all of
    /// them, including repeats.
    pub(crate) fn answered(&self, writer: usize, bytes: usize, realms: &[RealmId]) {
        self.writers[writer]
            .waiting_bytes
            .fetch_sub(bytes, Ordering::Relaxed);
        if self.writers.len() == 1 {
            return;
        }

        self.assignments.release(realms);
        // Held-back batches that may go to any writer go to this one, because it checks its queue next. Another writer
        // may have ended, if it was idle and the log is closing.
        self.pass_on_held(writer);
    }

    /// Chooses a writer for a new batch: the first that has at most `spill_bytes` queued, or else the one with the
    /// shortest queue.
    fn free_writer(&self) -> usize {
        // Each writer in use has an index in memory, so an import saves memory by using only the first.
        if self.core.is_importing.load(Ordering::Relaxed) {
            return 0;
        }

        // All writers below the threshold compare as equal, and the first of those is chosen.
        let waiting = |writer: &usize| self.writers[*writer].waiting_bytes.load(Ordering::Relaxed);
        (0..self.writers.len())
            .min_by_key(|writer| waiting(writer).max(self.core.options.spill_bytes))
            .unwrap_or_default()
    }

    /// Queues a request whose realms are assigned to `writer`. If the queue is full, returns its callback.
    fn push_claimed(&self, writer: usize, request: Request) -> Result<(), Responder<()>> {
        if writer > 0 && !self.has_spilled.load(Ordering::Relaxed) {
            self.has_spilled.store(true, Ordering::Relaxed);
        }

        let realms = request.realms.clone();
        let pushed = self.writers[writer].push(request);
        if pushed.is_err() {
            self.assignments.release(&realms);
        }
        pushed
    }

    /// Holds a request back. If too much is held back already, returns its callback.
    fn hold_back(&self, request: Request) -> Result<(), Responder<()>> {
        let mut held = self
            .assignments
            .held
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if held.requests.len() >= REQUESTS_MAX || held.bytes > WAITING_BYTES_MAX {
            return Err(request.done);
        }

        held.bytes += request.bytes;
        held.requests.push_back(request);
        self.assignments.is_holding.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Passes on the held-back batches, up to the first whose realms are still spread over several writers. Each goes
    /// to the writer of its realms, or else to `otherwise`.
    fn pass_on_held(&self, otherwise: usize) {
        let assignments = &self.assignments;
        if !assignments.is_holding.load(Ordering::SeqCst) {
            return;
        }

        let mut held = assignments.held.lock().unwrap_or_else(PoisonError::into_inner);
        let mut refused = Vec::new();
        while let Some(next) = held.requests.front()
            && let Some(writer) = assignments.claim(&next.realms, otherwise)
            && let Some(request) = held.requests.pop_front()
        {
            held.bytes -= request.bytes;
            refused.extend(self.push_claimed(writer, request).err());
        }
        assignments
            .is_holding
            .store(!held.requests.is_empty(), Ordering::SeqCst);

        // An answer runs the requester's callback, so the lock is released first.
        drop(held);
        for done in refused {
            refuse(done);
        }
    }
}
