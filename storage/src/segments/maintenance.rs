//! The log's background thread, which does the slow work so that writers need not. It preallocates a writer's next
//! segment, seals full ones (writes the index file and lists the segment in the manifest), and runs compactions and
//! erasure passes. It has a low priority and pauses between steps. Writers wait when too many segments are unsealed, so
//! sealing and preallocation also run in the pauses of a compaction.

use super::committer::Open;
use super::index::{self, MemoryIndex, SegmentVersion, Summary};
use super::manifest::{Change, State};
use super::ranges::Ranges;
use super::reader::within;
use super::view::{Hot, Sealed};
use super::{Core, Purpose};
use super::{compact, direct, erase, release};
use crate::StoreError;
use crate::internal::pace::Pace;
use crate::stream::Stream;
use crate::wake_queue::{Parked, WakeQueue};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The thread's `nice` value. At 10, a busy thread of normal priority gets nine times as much CPU.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Errors that may clear up: no space, or a folder that was moved.
const TRANSIENT: [ErrorKind; 4] = [
    ErrorKind::StaleNetworkFileHandle,
    ErrorKind::StorageFull,
    ErrorKind::QuotaExceeded,
    ErrorKind::FileTooLarge,
];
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
    /// Add newly deleted records to their segments' `dead_bytes`, and compact the segments that are worth it. Then run
    /// an erasure pass if a caller of `LogEraser::erase` is waiting for one.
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
    /// Callers that wait for a round of compaction. Dropping their senders at its end wakes them.
    compaction_waiters: Mutex<Vec<std::sync::mpsc::Sender<()>>>,
    /// Callers waiting for the next erasure pass.
    pub(super) erase_waiters: Mutex<Vec<erase::Waiter>>,
    /// A sealing attempt failed since this was last cleared.
    pub(super) seal_failed: AtomicBool,
    /// Wakes waiting writers after each attempt to seal a segment.
    seal_attempted: Condvar,
    /// The mutex for waiting on `seal_attempted`. It guards no data.
    seal_wait: Mutex<()>,
    /// Recent deletions that have not yet been added to the `dead_bytes` of the segments that hold their records.
    deleted: Mutex<Vec<(Stream, Ranges)>>,
    /// Emptied in-memory indexes of sealed segments, for reuse by new ones.
    held: Mutex<Vec<MemoryIndex>>,
    /// The buffer in which index files are encoded.
    index: Mutex<Vec<u8>>,
    last_sealed: Mutex<Instant>,
}

/// Locks a mutex, even if it is poisoned.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl super::SegmentLog {
    /// [`crate::Store::reclaim`].
    pub(crate) fn reclaim(&self) {
        let maintenance = &self.core.maintenance;
        let (waiter, ended) = std::sync::mpsc::channel();
        lock(&maintenance.compaction_waiters).push(waiter);
        maintenance.request(Task::Compact);
        let _ = ended.recv();
    }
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
            compaction_waiters: Mutex::default(),
            erase_waiters: Mutex::default(),
            seal_failed: AtomicBool::new(false),
            seal_attempted: Condvar::new(),
            seal_wait: Mutex::default(),
            deleted: Mutex::default(),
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

    /// Records committed deletions and requests a round of compaction.
    pub(super) fn was_deleted(&self, deletes: Vec<(Stream, Ranges)>) {
        lock(&self.deleted).extend(deletes);
        self.request(Task::Compact);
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
    lower_priority();

    if let Err(stopped) = compact::count_all(core) {
        report(&stopped, "deleted records could not be counted");
    }
    run_compaction(core);

    while let Some(task) = tasks.pop_wait(0, || core.tasks_closed()) {
        // Tasks skipped at shutdown are redone by the next start.
        if !core.tasks_closed() && perform(core, task) {
            run_compaction(core);
            erase::serve(core);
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
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if crate::internal::priority::may_set_priority() {
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
    }
}

/// Runs queued tasks in the middle of a long compaction, because writers wait for sealing and spare segments.
pub(super) fn run_urgent_tasks(core: &Arc<Core>) {
    let mut is_untidy = false;
    while !core.tasks_closed()
        && let Some(task) = core.maintenance.tasks.pop()
    {
        is_untidy |= perform(core, task);
    }
    if is_untidy {
        core.maintenance.request(Task::Compact);
    }
}

/// Runs one task. Returns whether there may now be something to compact.
fn perform(core: &Arc<Core>, task: Task) -> bool {
    match task {
        Task::Seal(number) => {
            // Also seal the other full segments, whose requests may have been dropped by a full queue.
            let sealed = seal_up_to(core, number).and_then(|()| seal_complete(core));
            if sealed.is_err() {
                core.maintenance.seal_failed.store(true, Ordering::Relaxed);
            }
            core.maintenance.seal_attempted.notify_all();
            if let Err(error) = sealed {
                // A later `Seal` or `Compact` task may try again before the next start.
                tracing::error!(%error, "a segment could not be sealed; it is tried again at the next start");
            }
            sealed.is_ok()
        }
        Task::NextSegment(writer) => {
            create_spare_segment(core, writer);
            false
        }
        Task::Compact => {
            core.maintenance.compaction_wanted.store(false, Ordering::Relaxed);
            // Sealing that failed for lack of space may work now, and lets compaction free more.
            if core.maintenance.seal_failed.swap(false, Ordering::Relaxed) {
                for number in complete(core) {
                    core.maintenance.request(Task::Seal(number));
                }
            }
            true
        }
    }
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

pub(super) fn seal_complete(core: &Arc<Core>) -> Result<(), StoreError> {
    complete(core)
        .into_iter()
        .try_for_each(|number| seal_up_to(core, number))
}

/// Counts recent deletions, then compacts until no segment is worth rewriting or a compaction fails.
pub(super) fn run_compaction(core: &Arc<Core>) {
    // The waiting callers wake when this function returns and drops their senders.
    let _waiters = std::mem::take(&mut *lock(&core.maintenance.compaction_waiters));

    let deleted = std::mem::take(&mut *lock(&core.maintenance.deleted));
    for (stream, ranges) in deleted {
        if let Err(error) = compact::count(&core.reader, stream, &ranges) {
            tracing::error!(%error, "deleted records could not be counted");
        }
    }

    // This rebuilds only the indexes that reads have found damaged, and returns a running total.
    let mut rebuilt_total = core.reader.rebuild_indexes();
    loop {
        let inputs = compact::candidates(core);
        if inputs.is_empty() || core.tasks_closed() {
            return;
        }

        let compacted = compact::compact(core, &inputs);
        let total_before = std::mem::replace(&mut rebuilt_total, core.reader.rebuild_indexes());
        match compacted {
            Ok(()) => tracing::debug!(segments = inputs.len(), "rewrote segments"),
            // The compaction met a damaged index, which has now been rebuilt.
            Err(compact::Stopped::Store(StoreError::Damaged)) if rebuilt_total > total_before => {}
            Err(stopped) => {
                report(&stopped, "segments could not be rewritten");
                // After a transient error, a later compaction tries these segments again. After any other error, they
                // are not chosen again until the log is reopened.
                let is_transient = match &stopped {
                    compact::Stopped::Io(error) => TRANSIENT.contains(&error.kind()),
                    compact::Stopped::Store(error) => *error == StoreError::NotCommitted,
                    compact::Stopped::Closed => true,
                };
                if !is_transient {
                    for input in &inputs {
                        input.compaction_failed.store(true, Ordering::Relaxed);
                    }
                }
                return;
            }
        }
        release::release(core, inputs);
    }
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

    let mut sealed = Sealed::new(version, summary, core.files.clone());
    // Reads and snapshots may still hold this handle, and `release` must not shrink the file while they do.
    sealed.hot_file = Some(Arc::downgrade(&file));
    let sealed = Arc::new(sealed);
    sealed
        .dead_bytes
        .store(dead_bytes(core, &sealed, &memory_index), Ordering::Relaxed);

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
    let is_behind = complete(core).len() > THROTTLED_BACKLOG_MAX;
    if !is_behind && !core.closed() && !core.is_importing.load(Ordering::Relaxed) {
        PACE.pause_after(began.elapsed());
    }
}

/// The bytes of the segment's records that were deleted before it was sealed. Only deletions that are stored in
/// unsealed segments are counted here. If a deletion is in another writer's segment that is already sealed, it is
/// counted later, at the next start or erasure pass.
fn dead_bytes(core: &Core, sealed: &Sealed, held: &MemoryIndex) -> u64 {
    let view = core.view.read();
    let deletes = view.hot.iter().flat_map(|hot| &hot.held.deletes);

    let mut bytes = 0;
    for (stream, ranges) in deletes {
        if let Some(entries) = held.streams.get(stream)
            && let Some(first) = entries.first()
            && let Some(last) = entries.last()
        {
            for range in sealed.newly_dead(*stream, ranges, first.seq, last.seq) {
                // An empty record counts as one byte.
                let sizes = within(entries, range).iter().map(|e| u64::from(e.bytes.max(1)));
                bytes += sizes.sum::<u64>();
            }
        }
    }
    bytes
}
