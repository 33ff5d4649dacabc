//! The *sealers*: the threads that do the writers' slow work for them. Each serves a few writers, for which it
//! preallocates the next segment and [seals](super::seal) full ones. It has a low priority and pauses between steps.
//! Writers wait when too many segments are unsealed, so compactions have their own thread.

use super::open::Open;
use super::{Writing, seal};
use crate::StoreError;
use crate::segments::layout::index::MemoryIndex;
use crate::segments::read::view::HotSegment;
use crate::segments::state::agenda::Waiters;
use crate::space::Purpose;
use drover_common::pace::Pacer;
use drover_common::process::pools::{Pools, WRITERS_MAX};
use drover_common::wake_queue::{Parked, WakeQueue};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Minimum preallocation of a spare segment. After a failed write, the log creates a spare segment to test whether
/// writes work again, and that test must fail on a disk that is still full.
const PROBE_BYTES: u64 = 1 << 20;
/// Index buffers are kept for reuse by the next segment only while segments fill up in less than this time.
const BUSY_SEGMENT: Duration = Duration::from_secs(20);
/// Sealing is urgent while more than this many segments wait for the sealer, including the one that it is sealing.
const BACKLOG_MAX: usize = 1;

/// A task for a sealer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Seal this segment, and its writer's earlier ones.
    Seal(Ended),
    /// Create a spare segment, to be used next, for the writer with this number. It is requested when the writer's open
    /// segment is half full, and after a failed write, to test whether writes work again.
    NextSegment(usize),
    /// Seal what is still unsealed, and then wake the compactor for the [`Maintenance::waiters`]. They take this way so
    /// that the segments that ended before their call are sealed first.
    Compact,
}

/// Names a hot segment that gets no further commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ended {
    writer: usize,
    number: u64,
}

impl Ended {
    pub(crate) fn of(segment: &HotSegment) -> Self {
        Self {
            writer: segment.writer,
            number: segment.number,
        }
    }
}

/// One sealer's queue and memory.
struct Sealer {
    tasks: WakeQueue<Task, Parked>,
    /// The buffer in which index files are encoded. Whichever thread seals a segment of this sealer's writers holds the
    /// lock throughout, so that none is sealed twice.
    buffer: Mutex<Vec<u8>>,
}

/// The sealers' queues and shared state.
pub(crate) struct Maintenance {
    sealers: Vec<Sealer>,
    /// Per writer: its spare segment, once that is ready.
    next_segments: Mutex<HashMap<usize, Open>>,
    /// Per writer: whether a spare segment has been requested.
    next_segment_wanted: Vec<AtomicBool>,
    /// Whether the last attempt to create a spare segment has failed. Only the first failure in a row is logged.
    next_segment_failed: AtomicBool,
    compaction_wanted: AtomicBool,
    /// Callers that have not been passed on to the compactor yet.
    pub(crate) waiters: Mutex<Waiters>,
    /// A sealing attempt failed since this was last cleared.
    pub(crate) seal_failed: AtomicBool,
    /// Wakes waiting writers after each attempt to seal a segment.
    seal_attempted: Condvar,
    /// The mutex for waiting on `seal_attempted`. It guards no data.
    seal_wait: Mutex<()>,
    /// Emptied in-memory indexes of sealed segments, for reuse by new ones.
    held: Mutex<Vec<MemoryIndex>>,
    last_sealed: Mutex<Instant>,
}

/// Locks a mutex, even if it is poisoned.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Maintenance {
    pub(crate) fn new(pools: Pools) -> Self {
        let writers = pools.log_writers;
        let sealer = |_| Sealer {
            // The queue needs little room. Each writer has about two tasks in it at a time, one to create a spare
            // segment and one to seal a segment. `Compact` is queued only once. A start may find the segments of more
            // writers than it has itself.
            tasks: WakeQueue::new(16 * WRITERS_MAX, [Parked::default()]),
            buffer: Mutex::default(),
        };
        Self {
            sealers: (0..pools.log_sealers).map(sealer).collect(),
            next_segments: Mutex::default(),
            next_segment_wanted: (0..writers).map(|_| AtomicBool::new(false)).collect(),
            next_segment_failed: AtomicBool::new(false),
            compaction_wanted: AtomicBool::new(false),
            waiters: Mutex::default(),
            seal_failed: AtomicBool::new(false),
            seal_attempted: Condvar::new(),
            seal_wait: Mutex::default(),
            held: Mutex::default(),
            last_sealed: Mutex::new(Instant::now()),
        }
    }

    /// The number of the sealer that serves a writer. The first writers are the busiest, so consecutive writers have
    /// different sealers.
    fn sealer_of(&self, writer: usize) -> usize {
        writer % self.sealers.len()
    }

    /// Wakes all sealers, so that they see that the log is closing.
    pub(crate) fn wake_all(&self) {
        for sealer in &self.sealers {
            sealer.tasks.wake_all();
        }
    }

    /// Queues a task. If the queue is full the task is dropped: a later commit or the next start requests it again. That
    /// does not hold for `Compact`, whose callers wait. Its flag then stays set, and the sealer finds it after a task.
    pub(crate) fn request(&self, task: Task) {
        // `NextSegment` and `Compact` have a flag that keeps them from being queued twice.
        let (sealer, flag) = match task {
            Task::Seal(ended) => (self.sealer_of(ended.writer), None),
            Task::NextSegment(writer) => (self.sealer_of(writer), self.next_segment_wanted.get(writer)),
            Task::Compact => (0, Some(&self.compaction_wanted)),
        };
        if let Some(flag) = flag
            && (flag.load(Ordering::Relaxed) || flag.swap(true, Ordering::Relaxed))
        {
            return;
        }

        if self.sealers[sealer].tasks.push(task).is_err()
            && task != Task::Compact
            && let Some(flag) = flag
        {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Waits for the next sealing attempt, for at most 20 ms.
    pub(crate) fn wait_for_sealing(&self) {
        let guard = lock(&self.seal_wait);
        // A notification that came just before the wait is missed, so the timeout bounds the delay.
        drop(self.seal_attempted.wait_timeout(guard, Duration::from_millis(20)));
    }

    /// Has a failed sealing tried again. The disk may have room by now, and only sealed segments can be compacted.
    pub(crate) fn retry_sealing(&self) {
        if self.seal_failed.load(Ordering::Relaxed) {
            self.request(Task::Compact);
        }
    }

    /// Lets each writer request a spare segment again. Called after a failed write, because creating a spare segment
    /// tests whether writes work again.
    pub(crate) fn retry_next_segments(&self) {
        for flag in &self.next_segment_wanted {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// An empty in-memory index for a new segment, recycled if possible.
    pub(crate) fn take_memory_index(&self) -> MemoryIndex {
        lock(&self.held).pop().unwrap_or_default()
    }

    /// Keeps a sealed segment's in-memory index for reuse by a new segment, if nothing else refers to it. A log whose
    /// segments take longer than `BUSY_SEGMENT` to fill frees that memory instead, and the sealer's `buffer` too.
    fn recycle_memory_index(&self, held: Arc<MemoryIndex>, buffer: &mut Vec<u8>) {
        let previous_sealing = std::mem::replace(&mut *lock(&self.last_sealed), Instant::now());
        if previous_sealing.elapsed() > BUSY_SEGMENT {
            *buffer = Vec::new();
            return;
        }

        let Ok(held) = Arc::try_unwrap(held) else { return };
        let emptied = held.emptied();
        let mut kept = lock(&self.held);
        // Keeping one spare index per writer is enough, since each writer has one open segment.
        if kept.len() < self.next_segment_wanted.len() {
            kept.push(emptied);
        }
    }

    /// Takes a writer's spare segment, if one is ready.
    pub(crate) fn take_next_segment(&self, writer: usize) -> Option<Open> {
        let mut next_segments = lock(&self.next_segments);
        let next_segment = next_segments.remove(&writer);
        if let Some(flag) = self.next_segment_wanted.get(writer) {
            flag.store(false, Ordering::Relaxed);
        }
        next_segment
    }
}

/// The main loop of the sealer with this number.
pub(crate) fn run(writing: &Writing, sealer: usize) {
    let tasks = &writing.maintenance.sealers[sealer].tasks;
    tasks.waker(0).register();

    while let Some(task) = tasks.pop_wait(0, || writing.core.tasks_closed()) {
        // Tasks skipped at shutdown are redone by the next start.
        if writing.core.tasks_closed() {
            continue;
        }
        perform(writing, task);
        if sealer == 0 {
            perform(writing, Task::Compact);
        }
    }

    // Spare segments hold no commits, so remove them.
    let next_segments = std::mem::take(&mut *lock(&writing.maintenance.next_segments));
    for next_segment in next_segments.into_values() {
        writing.core.files.remove(next_segment.of.number);
    }
}

fn perform(writing: &Writing, task: Task) {
    let maintenance = &writing.maintenance;
    match task {
        Task::Seal(ended) => {
            // Also seal the other full segments, for which an earlier attempt may have failed.
            let sealed = seal_up_to(writing, ended);
            note_sealing(
                writing,
                sealed.and_then(|()| seal_each(writing, backlog(writing, ended.writer))),
            );
        }
        Task::NextSegment(writer) => create_spare_segment(writing, writer),
        Task::Compact => {
            if !maintenance.compaction_wanted.swap(false, Ordering::Relaxed) {
                return;
            }
            let waiters = std::mem::take(&mut *lock(&maintenance.waiters));

            maintenance.seal_failed.store(false, Ordering::Relaxed);
            note_sealing(writing, seal_each(writing, complete(writing)));
            writing.core.agenda.wake(waiters);
        }
    }
}

/// Tells the waiting writers how an attempt to seal has ended, and logs a failure.
fn note_sealing(writing: &Writing, result: Result<(), StoreError>) {
    if let Err(error) = result {
        writing.maintenance.seal_failed.store(true, Ordering::Relaxed);
        // A later `Seal` or `Compact` task may try again before the next start.
        tracing::error!(%error, "a segment could not be sealed; it is tried again at the next start");
    }
    writing.maintenance.seal_attempted.notify_all();
}

/// Creates the segment that a writer will use next.
fn create_spare_segment(writing: &Writing, writer: usize) {
    // Recreate an existing spare segment, because this task also probes whether writes work.
    let old = lock(&writing.maintenance.next_segments).remove(&writer);
    if let Some(old) = old {
        writing.core.files.remove(old.of.number);
    }

    let room = writing.core.options.segment_bytes;
    let created = Open::create(
        &writing.core,
        writer,
        PROBE_BYTES.min(room),
        room,
        Purpose::Records,
    );
    let had_failed = writing
        .maintenance
        .next_segment_failed
        .swap(created.is_err(), Ordering::Relaxed);
    match created {
        Ok(next_segment) => {
            writing.note_success();
            lock(&writing.maintenance.next_segments).insert(writer, next_segment);
        }
        Err(error) => {
            // The writer creates a segment itself when it needs one, and reports any failure.
            if !had_failed {
                tracing::warn!(%error, "the next segment could not be made yet");
            }
            writing.maintenance.next_segment_wanted[writer].store(false, Ordering::Relaxed);
        }
    }
}

/// The segments that are ready to be sealed: each writer's unsealed segments, except the newest, which it is still
/// writing.
fn complete(writing: &Writing) -> Vec<Ended> {
    let view = writing.core.view.read();
    let mut newest = [0; WRITERS_MAX];
    for hot in &view.hot {
        newest[hot.writer] = newest[hot.writer].max(hot.number);
    }

    let ended = view.hot.iter().filter(|hot| hot.number < newest[hot.writer]);
    ended.map(|hot| Ended::of(hot)).collect()
}

/// The segments that wait for this writer's sealer.
pub(crate) fn backlog(writing: &Writing, writer: usize) -> Vec<Ended> {
    let sealer = writing.maintenance.sealer_of(writer);
    let mut waiting = complete(writing);
    waiting.retain(|ended| writing.maintenance.sealer_of(ended.writer) == sealer);
    waiting
}

fn seal_each(writing: &Writing, segments: Vec<Ended>) -> Result<(), StoreError> {
    segments
        .into_iter()
        .try_for_each(|ended| seal_up_to(writing, ended))
}

/// Seals a segment, and first any earlier unsealed segments of its writer. The order matters because the manifest
/// records only each writer's newest sealed segment, which implies that all earlier ones are sealed.
fn seal_up_to(writing: &Writing, last: Ended) -> Result<(), StoreError> {
    let maintenance = &writing.maintenance;
    let mut buffer = lock(&maintenance.sealers[maintenance.sealer_of(last.writer)].buffer);

    let mut segments = writing.core.view.read().hot.clone();
    segments.retain(|hot| hot.writer == last.writer && hot.number <= last.number);
    segments.sort_unstable_by_key(|hot| hot.number);

    let core = &*writing.core;
    let is_urgent =
        || core.is_importing.load(Ordering::Relaxed) || backlog(writing, last.writer).len() > BACKLOG_MAX;
    let pacer = Pacer::new(|| core.pace(is_urgent));
    for segment in segments {
        let index = seal::seal(writing, segment, &mut buffer, &pacer)?;
        // Recycling keeps each stream's allocation for the next segment. That is of no use in an import, which writes
        // different streams to each segment.
        if !writing.core.is_importing.load(Ordering::Relaxed) {
            maintenance.recycle_memory_index(index, &mut buffer);
        }
    }
    Ok(())
}
