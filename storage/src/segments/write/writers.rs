//! The writers' queues, and the requests in them.

use crate::answer::{Responder, guarded};
use crate::health::Health;
use crate::segments::layout::format::Batch;
use crate::segments::layout::format::batch_bytes;
use crate::{Done, RealmId, StoreError};
use drover_common::wake_queue::{Parked, WakeQueue};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

/// Capacity of a writer's queue; further requests fail as not committed. Each shard has only a few in flight.
pub(crate) const REQUESTS_MAX: usize = 4096;
/// Further requests fail as not committed while more than this many bytes are queued for one writer, or are held back.
///
/// Each shard has at most one batch of Weald messages queued, of at most 80 MiB. There is a writer for every two shards,
/// up to 64 writers, so these batches do not reach the limit on up to 192 shards. The limit needs no share for each
/// workspace, because a shard has already divided its batch fairly between them.
pub(crate) const WAITING_BYTES_MAX: usize = 256 << 20;

/// A queued batch with its completion callback.
pub(crate) struct Request {
    pub(crate) batch: Batch,
    /// The realm of each part of the batch.
    pub(crate) realms: Vec<RealmId>,
    pub(crate) done: Responder<()>,
    /// An upper bound on the bytes that the batch adds to a commit.
    pub(crate) bytes: usize,
    pub(crate) queued: Instant,
}

impl Request {
    pub(crate) fn new(batch: Batch, realms: Vec<RealmId>, done: Done<()>) -> Self {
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
pub(crate) fn refuse(done: Responder<()>) {
    guarded("an answer to a commit", || {
        done.give(Err(StoreError::NotCommitted))
    });
}

/// The request queue of one writer thread.
pub(crate) struct Writer {
    pub(crate) requests: WakeQueue<Request, Parked>,
    /// The bytes of this writer's unanswered requests.
    pub(crate) waiting_bytes: AtomicUsize,
    /// If the writer's open segment has this number or a lower one, the writer moves on to a new segment at its next
    /// request. `Writing::end_segment` sets this, so that the old one can be sealed and rewritten without its deleted
    /// records.
    pub(crate) end_through: AtomicU64,
    /// Tracks the writer's current commit, to tell whether it is stuck.
    pub(crate) progress: Health,
}

impl Writer {
    pub(crate) fn new() -> Self {
        Self {
            requests: WakeQueue::new(REQUESTS_MAX, [Parked::default()]),
            waiting_bytes: AtomicUsize::new(0),
            end_through: AtomicU64::new(0),
            progress: Health::new(),
        }
    }

    /// Queues a request. If the queue is full, returns its callback.
    pub(crate) fn push(&self, request: Request) -> Result<(), Responder<()>> {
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
