//! The thread that does the writers' slow work for them. It preallocates a writer's next segment, and seals full ones: it
//! writes the index file, and lists the segment in the manifest and the catalog. It has a low priority and pauses between
//! steps. Writers wait when too many segments are unsealed, so compactions have [their own thread](super::compactor).

use super::committer::Open;
use super::compactor::Waiters;
use super::index::{self, MemoryIndex, SegmentVersion, Summary};
use super::manifest::{Change, State};
use super::view::{Hot, Sealed};
use super::{Core, Purpose};
use super::{compact, dead, direct};
use crate::StoreError;
use crate::internal::pace::Pace;
use crate::wake_queue::{Parked, WakeQueue};
use std::cell::Cell;
use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The `nice` value of the log's background threads. At 10, a busy thread of normal priority gets nine times as much CPU.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Minimum preallocation of a spare segment. After a failed write, the log creates a spare segment to test whether
/// writes work again, and that test must fail on a disk that is still full.
const PROBE_BYTES: u64 = 1 << 20;
/// An index encoding buffer larger than this is freed after use.
const INDEX_BYTES_KEPT: usize = 32 << 20;
/// Index buffers are kept for reuse by the next segment only while segments fill up in less than this time.
const BUSY_SEGMENT: Duration = Duration::from_secs(20);
/// Sealing normally pauses between its steps, to leave the CPU to other threads. It stops pausing while more than this
/// many segments wait to be sealed.
const THROTTLED_BACKLOG_MAX: usize = 2;
/// Sealing pauses as long as each step took, up to 5 ms, so that it works about half of the time.
const PACE: Pace = Pace::pausing(1).at_most_ms(5);

/// A task for the maintenance thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Seal the full segment with this number.
    Seal(u64),
    /// Create a spare segment, to be used next, for the writer with this number. It is requested when the writer's open
    /// segment is half full, and after a failed write, to test whether writes work again.
    NextSegment(usize),
    /// Seal what is still unsealed, and then wake the compactor for the [`Maintenance::waiters`]. They take this way so
    /// that the segments that ended before their call are sealed first.
    Compact,
}

/// The maintenance thread's task queue and shared state.
pub(super) struct Maintenance {
    pub(super) tasks: WakeQueue<Task, Parked>,
    /// Per writer: its spare segment, once that is ready.
    next_segments: Mutex<HashMap<usize, Open>>,
    /// Per writer: whether a spare segment has been requested.
    next_segment_wanted: Vec<AtomicBool>,
    compaction_wanted: AtomicBool,
    /// Callers that have not been passed on to the compactor yet.
    pub(super) waiters: Mutex<Waiters>,
    /// A sealing attempt failed since this was last cleared.
    pub(super) seal_failed: AtomicBool,
    /// Wakes waiting writers after each attempt to seal a segment.
    seal_attempted: Condvar,
    /// The mutex for waiting on `seal_attempted`. It guards no data.
    seal_wait: Mutex<()>,
    /// Emptied in-memory indexes of sealed segments, for reuse by new ones.
    held: Mutex<Vec<MemoryIndex>>,
    /// The buffer in which index files are encoded.
    index: Mutex<Vec<u8>>,
    last_sealed: Mutex<Instant>,
}

/// Locks a mutex, even if it is poisoned.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Maintenance {
    pub(super) fn new(writers: usize) -> Self {
        Self {
            // The queue needs little room. Each writer has about two tasks in it at a time, one to create a spare
            // segment and one to seal a segment. `Compact` is queued only once.
            tasks: WakeQueue::new(64 + 16 * writers, [Parked::default()]),
            next_segments: Mutex::default(),
            next_segment_wanted: (0..writers).map(|_| AtomicBool::new(false)).collect(),
            compaction_wanted: AtomicBool::new(false),
            waiters: Mutex::default(),
            seal_failed: AtomicBool::new(false),
            seal_attempted: Condvar::new(),
            seal_wait: Mutex::default(),
            held: Mutex::default(),
            index: Mutex::default(),
            last_sealed: Mutex::new(Instant::now()),
        }
    }

    /// Queues a task. If the queue is full the task is dropped: a later commit or the next start requests it again.
    pub(super) fn request(&self, task: Task) {
        // `NextSegment` and `Compact` have a flag that keeps them from being queued twice.
        let flag = match task {
            Task::Seal(_) => None,
            Task::NextSegment(writer) => self.next_segment_wanted.get(writer),
            Task::Compact => Some(&self.compaction_wanted),
        };
        if let Some(flag) = flag
            && (flag.load(Ordering::Relaxed) || flag.swap(true, Ordering::Relaxed))
        {
            return;
        }

        if self.tasks.push(task).is_err()
            && let Some(flag) = flag
        {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Waits for the next sealing attempt, for at most 20 ms.
    pub(super) fn wait_for_sealing(&self) {
        let guard = lock(&self.seal_wait);
        // A notification that came just before the wait is missed, so the timeout bounds the delay.
        drop(self.seal_attempted.wait_timeout(guard, Duration::from_millis(20)));
    }

    /// Has a failed sealing tried again. The disk may have room by now, and only sealed segments can be compacted.
    pub(super) fn retry_sealing(&self) {
        if self.seal_failed.load(Ordering::Relaxed) {
            self.request(Task::Compact);
        }
    }

    /// Lets each writer request a spare segment again. Called after a failed write, because creating a spare segment
    /// tests whether writes work again.
    pub(super) fn retry_next_segments(&self) {
        for flag in &self.next_segment_wanted {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// An empty in-memory index for a new segment, recycled if possible.
    pub(super) fn take_memory_index(&self) -> MemoryIndex {
        lock(&self.held).pop().unwrap_or_default()
    }

    /// Keeps a sealed segment's in-memory index for reuse by a new segment, if nothing else refers to it. A log whose
    /// segments take longer than `BUSY_SEGMENT` to fill frees that memory instead.
    fn recycle_memory_index(&self, held: Arc<MemoryIndex>) {
        let mut last_sealed = lock(&self.last_sealed);
        let previous_sealing = std::mem::replace(&mut *last_sealed, Instant::now());
        if previous_sealing.elapsed() > BUSY_SEGMENT {
            *lock(&self.index) = Vec::new();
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
    pub(super) fn take_next_segment(&self, writer: usize) -> Option<Open> {
        let mut next_segments = lock(&self.next_segments);
        let next_segment = next_segments.remove(&writer);
        if let Some(flag) = self.next_segment_wanted.get(writer) {
            flag.store(false, Ordering::Relaxed);
        }
        next_segment
    }
}

/// The thread's main loop.
pub(super) fn run(core: &Arc<Core>) {
    let tasks = &core.maintenance.tasks;
    tasks.waker(0).register();
    lower_priority(core);

    while let Some(task) = tasks.pop_wait(0, || core.tasks_closed()) {
        // Tasks skipped at shutdown are redone by the next start.
        if !core.tasks_closed() {
            perform(core, task);
        }
    }

    // Spare segments hold no commits, so remove them.
    let next_segments = std::mem::take(&mut *lock(&core.maintenance.next_segments));
    for next_segment in next_segments.into_values() {
        core.files.remove(next_segment.of.number);
    }
}

/// Lowers this thread's priority. Under load it uses much of a core, which would delay a shard on the same core. If the
/// priority cannot be lowered, only latency suffers, so the error is ignored.
pub(super) fn lower_priority(core: &Core) {
    #[cfg(target_os = "linux")]
    if core.options.is_paced && crate::internal::priority::may_set_priority() {
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
    }
}

fn perform(core: &Arc<Core>, task: Task) {
    let maintenance = &core.maintenance;
    match task {
        // Also seal the other full segments, whose requests may have been dropped by a full queue.
        Task::Seal(number) => note_sealing(core, seal_up_to(core, number).and_then(|()| seal_complete(core))),
        Task::NextSegment(writer) => create_spare_segment(core, writer),
        Task::Compact => {
            maintenance.compaction_wanted.store(false, Ordering::Relaxed);
            let waiters = std::mem::take(&mut *lock(&maintenance.waiters));

            maintenance.seal_failed.store(false, Ordering::Relaxed);
            note_sealing(core, seal_complete(core));
            core.compactor.wake(waiters);
        }
    }
}

/// Tells the waiting writers how an attempt to seal has ended, and logs a failure.
fn note_sealing(core: &Core, result: Result<(), StoreError>) {
    if let Err(error) = result {
        core.maintenance.seal_failed.store(true, Ordering::Relaxed);
        // A later `Seal` or `Compact` task may try again before the next start.
        tracing::error!(%error, "a segment could not be sealed; it is tried again at the next start");
    }
    core.maintenance.seal_attempted.notify_all();
}

/// Creates the segment that a writer will use next.
fn create_spare_segment(core: &Core, writer: usize) {
    // Recreate an existing spare segment, because this task also probes whether writes work.
    let old = lock(&core.maintenance.next_segments).remove(&writer);
    if let Some(old) = old {
        core.files.remove(old.of.number);
    }

    let room = core.options.segment_bytes;
    match core.create(writer, PROBE_BYTES.min(room), room, Purpose::Records) {
        Ok(next_segment) => {
            core.note_success();
            lock(&core.maintenance.next_segments).insert(writer, next_segment);
        }
        Err(error) => {
            // The writer creates a segment itself when it needs one, and reports any failure.
            tracing::warn!(%error, "the next segment could not be made yet");
            core.maintenance.next_segment_wanted[writer].store(false, Ordering::Relaxed);
        }
    }
}

/// The numbers of the segments that are ready to be sealed: each writer's unsealed segments, except the newest, which
/// it is still writing.
pub(super) fn complete(core: &Core) -> Vec<u64> {
    let view = core.view.read();
    let has_later = |hot: &&Hot| {
        let mut others = view.hot.iter();
        others.any(|other| other.writer == hot.writer && other.of.number > hot.of.number)
    };
    view.hot
        .iter()
        .filter(has_later)
        .map(|hot| hot.of.number)
        .collect()
}

fn seal_complete(core: &Arc<Core>) -> Result<(), StoreError> {
    complete(core)
        .into_iter()
        .try_for_each(|number| seal_up_to(core, number))
}

/// Logs why a compaction stopped, unless the reason is that the log is closing.
pub(super) fn report(stopped: &compact::Stopped, what: &str) {
    if !matches!(stopped, compact::Stopped::Closed) {
        tracing::error!(error = %stopped, "{what}");
    }
}

/// Seals a segment, and first any earlier unsealed segments of its writer. The order matters because the manifest
/// records only each writer's newest sealed segment, which implies that all earlier ones are sealed.
fn seal_up_to(core: &Arc<Core>, number: u64) -> Result<(), StoreError> {
    let mut numbers: Vec<u64> = {
        let view = core.view.read();
        let Some(last) = view.hot.iter().find(|hot| hot.of.number == number) else {
            return Ok(());
        };
        let earlier = |hot: &&Hot| hot.writer == last.writer && hot.of.number <= number;
        view.hot.iter().filter(earlier).map(|hot| hot.of.number).collect()
    };
    numbers.sort_unstable();
    numbers.into_iter().try_for_each(|number| seal(core, number))
}

/// Truncates a full segment, writes its index file, and lists it in the manifest.
fn seal(core: &Arc<Core>, number: u64) -> Result<(), StoreError> {
    let io = |error: std::io::Error| {
        tracing::error!(%error, number, "sealing a segment failed");
        StoreError::Unknown
    };
    let found = {
        let view = core.view.read();
        let hot = view.hot.iter().find(|hot| hot.of.number == number);
        hot.map(|hot| (hot.of, hot.writer, hot.file.clone(), hot.held.clone()))
    };
    let Some((version, writer, file, memory_index)) = found else {
        return Ok(());
    };
    if core.health.has_failed() {
        return Err(StoreError::NotCommitted);
    }

    file.set_length(version.length).map_err(io)?;
    // A failed sync is fatal: a retry could succeed although the data was lost.
    if let Err(error) = file.sync() {
        core.health.fail();
        return Err(io(error));
    }

    let path = core.files.index_path(number);
    write_index(core, &path, &memory_index, &version).map_err(io)?;
    let index = core.files.disk.open(&path).map_err(io)?;
    let summary = Summary::read(&*index, &version)
        .map_err(io)?
        .ok_or(StoreError::Damaged)?;
    let table = summary.table(&*index)?;

    // Recovery does not read sealed segments, so the usages that this segment's commits have set must be saved in the
    // manifest. All unsaved usages are saved with them.
    let mut change = Change::default();
    let usage: Vec<_> = {
        let view = core.view.read();
        view.usage
            .iter()
            .map(|(realm, usage)| (realm.clone(), *usage))
            .collect()
    };
    for (realm, saved) in &usage {
        change.usage(realm, saved.lsn, saved.bytes);
    }
    let state = State::Sealed {
        writer: writer as u64,
        salt: version.salt,
        length: version.length,
        last_lsn: summary.last_lsn,
    };
    change.set(number, state);

    // Recovery needs the writer's last commit number even after a compaction has removed this segment's entry.
    let has_commits = summary.last_lsn > 0;
    if has_commits {
        change.wrote(writer as u32, number, summary.last_lsn);
    }
    change.commit(&*core.control)?;

    let mut sealed = Sealed::new(version, summary, &table, core.files.clone());
    // Reads and snapshots may still hold this handle, and `release` must not shrink the file while they do.
    sealed.hot_file = Some(Arc::downgrade(&file));
    let sealed = Arc::new(sealed);
    let began = Cell::new(Instant::now());
    core.reader.catalog.add(&sealed, &table, &|| {
        throttle(core, began.get());
        began.set(Instant::now());
    });
    dead::count_at_sealing(&core.reader, &sealed, &memory_index);

    let mut view = core.view.write();
    view.switch(&[number], [sealed]);
    // The manifest now has these usages, so they are dropped from memory, except those that a later commit has changed
    // meanwhile.
    for (realm, saved) in usage {
        if view
            .usage
            .get(&realm)
            .is_some_and(|newest| newest.lsn == saved.lsn)
        {
            view.usage.remove(&realm);
        }
    }
    core.compactor.was_sealed(table.records.len());
    drop(view);

    // Recycling keeps each stream's allocation for the next segment. That is of no use in an import, which writes
    // different streams to each segment.
    if !core.is_importing.load(Ordering::Relaxed) {
        core.maintenance.recycle_memory_index(memory_index);
    }
    Ok(())
}

/// Encodes a segment's index and writes it to `path`, in synced pieces with pauses between them.
fn write_index(core: &Core, path: &Path, held: &MemoryIndex, of: &SegmentVersion) -> std::io::Result<()> {
    let pause = |began| throttle(core, began);
    let mut bytes = lock(&core.maintenance.index);
    index::encode_into(&mut bytes, held, of, &pause);

    index::write_with(&*core.files.disk, path, |file| {
        let mut descriptor = None;
        for (n, piece) in direct::align(&mut bytes).chunks(index::SYNC_BYTES).enumerate() {
            let began = Instant::now();
            let at = (n * index::SYNC_BYTES) as u64;
            core.bypass.write_at(file, &mut descriptor, piece, at)?;
            file.sync()?;
            pause(began);
        }
        Ok(())
    })?;

    if bytes.capacity() > INDEX_BYTES_KEPT {
        *bytes = Vec::new();
    }
    Ok(())
}

/// Pauses after the step that started at `began`, unless sealing is falling behind or the
/// log is closing. When all cores are busy, a thread that never sleeps keeps its core for milliseconds and delays the
/// others.
fn throttle(core: &Core, began: Instant) {
    if !core.options.is_paced {
        return;
    }
    let is_behind = complete(core).len() > THROTTLED_BACKLOG_MAX;
    if !is_behind && !core.closed() && !core.is_importing.load(Ordering::Relaxed) {
        PACE.pause_after(began.elapsed());
    }
}
