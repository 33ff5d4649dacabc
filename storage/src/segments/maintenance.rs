//! The log's background thread, which does the slow work so that writers need not. It preallocates a writer's next
//! segment, seals full ones (writes the index file and lists the segment in the manifest), and runs compactions and
//! erasure passes. It has a low priority and pauses between steps. Writers wait when too many segments are unsealed, so
//! sealing and preallocation also run in the pauses of a compaction.

use super::committer::Open;
use super::index::{self, MemoryIndex, Summary};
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
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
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
/// Minimum preallocation of a spare segment, so that creating it shows whether a commit would find space.
const PROBE_BYTES: u64 = 1 << 20;
/// An index encoding buffer larger than this is freed after use.
const INDEX_BYTES_KEPT: usize = 32 << 20;
/// Memory is kept for the next segment only while segments fill faster than this.
const BUSY_SEGMENT: Duration = Duration::from_secs(20);
/// Sealing does not pause when more than this many segments wait for it.
const THROTTLED_BACKLOG_MAX: usize = 2;
/// Sealing and preallocation have half of the time at most.
const PACE: Pace = Pace::pausing(1).at_most_ms(5);

/// A task for the maintenance thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Seal the full segment with this number.
    Seal(u64),
    /// Create a spare segment for this writer: its open one is half full, or a write failed and this tests for
    /// recovery.
    NextSegment(usize),
    /// Count new deletions, compact the segments that are worth it, and run an erasure pass if one is waited for.
    Compact,
}

/// The maintenance thread's task queue and shared state.
pub(super) struct Maintenance {
    pub(super) tasks: WakeQueue<Task, Parked>,
    next_segments: Mutex<HashMap<usize, Open>>,
    /// Per writer: whether a spare segment has been requested.
    next_segment_wanted: Vec<AtomicBool>,
    compaction_wanted: AtomicBool,
    /// Dropped at the end of the next round of compaction.
    compaction_waiters: Mutex<Vec<std::sync::mpsc::Sender<()>>>,
    /// Callers waiting for the next erasure pass.
    pub(super) erase_waiters: Mutex<Vec<erase::Waiter>>,
    /// A sealing attempt failed since this was last cleared.
    pub(super) seal_failed: AtomicBool,
    /// Notified after each sealing attempt.
    sealed: (Mutex<()>, Condvar),
    /// Deletions not yet counted as dead bytes.
    deleted: Mutex<Vec<(Stream, Ranges)>>,
    /// Emptied in-memory indexes of sealed segments, for reuse by new ones.
    held: Mutex<Vec<MemoryIndex>>,
    /// The buffer in which index files are encoded.
    index: Mutex<Vec<u8>>,
    last_sealed: Mutex<Instant>,
}

impl super::SegmentLog {
    /// [`crate::Store::reclaim`].
    pub(crate) fn reclaim(&self) {
        let (maintenance, (waiter, ended)) = (&self.core.maintenance, std::sync::mpsc::channel());
        maintenance
            .compaction_waiters
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(waiter);
        maintenance.request(Task::Compact);
        let _ = ended.recv();
    }
}

impl Maintenance {
    pub(super) fn new(writers: usize) -> Self {
        Self {
            // A writer has about one spare segment and one sealing requested at a time; `Compact` is queued only once.
            tasks: WakeQueue::new(64 + 16 * writers, [Parked::default()]),
            next_segments: Mutex::default(),
            next_segment_wanted: (0..writers).map(|_| AtomicBool::new(false)).collect(),
            compaction_wanted: AtomicBool::new(false),
            compaction_waiters: Mutex::default(),
            erase_waiters: Mutex::default(),
            seal_failed: AtomicBool::new(false),
            sealed: Default::default(),
            deleted: Mutex::default(),
            held: Mutex::default(),
            index: Mutex::default(),
            last_sealed: Mutex::new(Instant::now()),
        }
    }

    /// Queues a task. If the queue is full the task is dropped: a later commit or the next start requests it again.
    pub(super) fn request(&self, task: Task) {
        let flag = match task {
            Task::Seal(_) => None,
            Task::NextSegment(writer) => self.next_segment_wanted.get(writer),
            Task::Compact => Some(&self.compaction_wanted),
        };
        if flag.is_some_and(|flag| flag.load(Ordering::Relaxed) || flag.swap(true, Ordering::Relaxed)) {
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
        let guard = self.sealed.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The timeout covers a notification that came just before the wait.
        drop(self.sealed.1.wait_timeout(guard, Duration::from_millis(20)));
    }

    /// Records committed deletions and requests a round of compaction.
    pub(super) fn was_deleted(&self, deletes: Vec<(Stream, Ranges)>) {
        let mut deleted = self.deleted.lock().unwrap_or_else(PoisonError::into_inner);
        deleted.extend(deletes);
        drop(deleted);
        self.request(Task::Compact);
    }

    /// After a failed write, allows spare segments to be requested again, as a probe of whether writes work.
    pub(super) fn retry_next_segments(&self) {
        let flags = self.next_segment_wanted.iter();
        flags.for_each(|flag| flag.store(false, Ordering::Relaxed));
    }

    /// An empty in-memory index for a new segment, recycled if possible.
    pub(super) fn take_memory_index(&self) -> MemoryIndex {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.pop().unwrap_or_default()
    }

    /// Recycles a sealed segment's in-memory index, unless it is still shared or the log is not busy.
    fn recycle_memory_index(&self, held: Arc<MemoryIndex>) {
        let mut last_sealed = self.last_sealed.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *last_sealed, Instant::now()).elapsed() > BUSY_SEGMENT {
            *self.index.lock().unwrap_or_else(PoisonError::into_inner) = Vec::new();
            return;
        }
        let Ok(held) = Arc::try_unwrap(held) else { return };
        let emptied = held.emptied();
        let mut kept = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        // One per writer is enough, since each has one open segment.
        if kept.len() < self.next_segment_wanted.len() {
            kept.push(emptied);
        }
    }

    /// Takes a writer's spare segment, if one is ready.
    pub(super) fn take_next_segment(&self, writer: usize) -> Option<Open> {
        let mut next_segments = self.next_segments.lock().unwrap_or_else(PoisonError::into_inner);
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
    let next_segments = std::mem::take(
        &mut *core
            .maintenance
            .next_segments
            .lock()
            .unwrap_or_else(PoisonError::into_inner),
    );
    for next_segment in next_segments.into_values() {
        core.files.remove(next_segment.of.number);
    }
}

/// Lowers this thread's priority. Under load it uses much of a core, which would delay a shard on the same core. Failure
/// is harmless.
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
            core.maintenance.sealed.1.notify_all();
            if let Err(error) = sealed {
                tracing::error!(%error, "a segment could not be sealed; it is tried again at the next start");
            }
            sealed.is_ok()
        }
        Task::NextSegment(writer) => {
            // Recreate an existing spare segment, because this task also probes whether writes work.
            let old = core
                .maintenance
                .next_segments
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&writer);
            if let Some(old) = old {
                core.files.remove(old.of.number);
            }
            let room = core.options.segment_bytes;
            match core.create(writer, PROBE_BYTES.min(room), room, Purpose::Records) {
                Ok(next_segment) => {
                    core.note_success();
                    let mut next_segments = core
                        .maintenance
                        .next_segments
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner);
                    next_segments.insert(writer, next_segment);
                }
                Err(error) => {
                    // The writer creates a segment itself when it needs one, and reports any failure.
                    tracing::warn!(%error, "the next segment could not be made yet");
                    core.maintenance.next_segment_wanted[writer].store(false, Ordering::Relaxed);
                }
            }
            false
        }
        Task::Compact => {
            core.maintenance.compaction_wanted.store(false, Ordering::Relaxed);
            // Sealing that failed for lack of space may work now, and lets compaction free more.
            if core.maintenance.seal_failed.swap(false, Ordering::Relaxed) {
                complete(core)
                    .into_iter()
                    .for_each(|number| core.maintenance.request(Task::Seal(number)));
            }
            true
        }
    }
}

/// The segments that are ready to be sealed: each writer's hot segments except its last.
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
    let _waiters = std::mem::take(
        &mut *core
            .maintenance
            .compaction_waiters
            .lock()
            .unwrap_or_else(PoisonError::into_inner),
    );
    let deleted = std::mem::take(
        &mut *core
            .maintenance
            .deleted
            .lock()
            .unwrap_or_else(PoisonError::into_inner),
    );
    for (stream, ranges) in deleted {
        if let Err(error) = compact::count(&core.reader, stream, &ranges) {
            tracing::error!(%error, "deleted records could not be counted");
        }
    }
    let mut mended = core.reader.rebuild_indexes();
    loop {
        let inputs = compact::candidates(core);
        if inputs.is_empty() || core.tasks_closed() {
            return;
        }
        let compacted = compact::compact(core, &inputs);
        let before = std::mem::replace(&mut mended, core.reader.rebuild_indexes());
        match compacted {
            Ok(()) => tracing::debug!(segments = inputs.len(), "rewrote segments"),
            // The compaction met a damaged index, which has now been rebuilt.
            Err(compact::Stopped::Store(StoreError::Damaged)) if mended > before => {}
            Err(stopped) => {
                report(&stopped, "segments could not be rewritten");
                // After a transient error the inputs stay candidates; after any other they are excluded.
                let is_full = match &stopped {
                    compact::Stopped::Io(error) => TRANSIENT.contains(&error.kind()),
                    compact::Stopped::Store(error) => *error == StoreError::NotCommitted,
                    compact::Stopped::Closed => true,
                };
                for input in inputs.iter().filter(|_| !is_full) {
                    input.compaction_failed.store(true, Ordering::Relaxed);
                }
                return;
            }
        }
        release::release(core, inputs);
    }
}

pub(super) fn report(stopped: &compact::Stopped, what: &str) {
    if !matches!(stopped, compact::Stopped::Closed) {
        tracing::error!(error = %stopped, "{what}");
    }
}

/// Seals a segment after its writer's earlier ones, because the manifest's entry for a writer covers all earlier
/// segments.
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
    let Some((of, writer, file, held)) = found else {
        return Ok(());
    };
    if core.health.has_failed() {
        return Err(StoreError::NotCommitted);
    }
    file.set_length(of.length).map_err(io)?;
    // A failed sync is fatal: a retry could succeed although the data was lost.
    file.sync().inspect_err(|_| core.health.fail()).map_err(io)?;
    let path = core.files.index_path(number);
    {
        let pause = |began| throttle(core, began);
        let mut bytes = core
            .maintenance
            .index
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        index::encode_into(&mut bytes, &held, &of, &pause);
        let written = index::write_with(&*core.files.disk, &path, |file| {
            let mut descriptor = None;
            for (n, piece) in direct::align(&mut bytes).chunks(index::SYNC_BYTES).enumerate() {
                let (began, at) = (Instant::now(), (n * index::SYNC_BYTES) as u64);
                core.bypass.write_at(file, &mut descriptor, piece, at)?;
                file.sync()?;
                pause(began);
            }
            Ok(())
        });
        written.map_err(io)?;
        if bytes.capacity() > INDEX_BYTES_KEPT {
            *bytes = Vec::new();
        }
    }
    let index = core.files.disk.open(&path).map_err(io)?;
    let summary = Summary::read(&*index, &of)
        .map_err(io)?
        .ok_or(StoreError::Damaged)?;

    let mut change = Change::default();
    let usage: Vec<_> = {
        let view = core.view.read();
        view.usage
            .iter()
            .map(|(realm, usage)| (realm.clone(), *usage))
            .collect()
    };
    for (realm, (lsn, bytes)) in &usage {
        change.usage(realm, *lsn, *bytes);
    }
    let state = State::Sealed {
        writer: writer as u64,
        salt: of.salt,
        length: of.length,
        last_lsn: summary.last_lsn,
    };
    change.set(number, state);
    if summary.last_lsn > 0 {
        change.wrote(writer as u32, number, summary.last_lsn);
    }
    change.commit(&*core.control)?;

    let mut sealed = Sealed::new(of, summary, core.files.clone());
    sealed.hot_file = Some(Arc::downgrade(&file));
    let sealed = Arc::new(sealed);
    sealed
        .dead_bytes
        .store(dead_bytes(core, &sealed, &held), Ordering::Relaxed);
    let mut view = core.view.write();
    view.switch(&[number], [sealed]);
    for (realm, (lsn, _)) in usage {
        if view.usage.get(&realm).is_some_and(|(newest, _)| *newest == lsn) {
            view.usage.remove(&realm);
        }
    }
    drop(view);
    // An import writes other streams to each segment.
    if !core.is_importing.load(Ordering::Relaxed) {
        core.maintenance.recycle_memory_index(held);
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

/// Bytes of the segment's records that were deleted while it was hot. A deletion that another writer's segment has taken
/// into its index file is counted only by the next start or erasure pass.
fn dead_bytes(core: &Core, sealed: &Sealed, held: &MemoryIndex) -> u64 {
    let view = core.view.read();
    let deletes = view.hot.iter().flat_map(|hot| &hot.held.deletes);
    let dead = deletes.filter_map(|(stream, ranges)| {
        let entries = held.streams.get(stream)?;
        let dead = sealed.newly_dead(*stream, ranges, entries.first()?.seq, entries.last()?.seq);
        Some(dead.into_iter().flat_map(|range| within(entries, range)))
    });
    dead.flatten().map(|e| u64::from(e.bytes.max(1))).sum()
}
