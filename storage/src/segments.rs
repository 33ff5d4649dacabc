//! The embedded store's record log: append-only segment files with group commit.
//!
//! docs/reference/storage-format.md describes the files. Each batch becomes part of a commit in a writer's open segment. A
//! segment is *hot* while its index is in memory only. Once its writer has moved on, usually because it is full, it is
//! *sealed*: it gets an index file and an entry in the manifest, which is kept in the control store. Commits have
//! log-wide numbers (`lsn`), records have sequence numbers within their stream (`seq`), and a realm's *usage* is the
//! bytes that count against its storage quota for the log.
//!
//! A sealed segment never changes. A deletion is an entry in a later commit, and the records that it deletes stay in their
//! segments as *dead* bytes. The *compactor* copies the live records of some segments into new ones. One commit of the
//! manifest switches to those, and the old files go when their last reader has finished. A read finds its segments in the
//! *catalog*, which is in memory.
//!
//! Each of these modules imports only those above it:
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `layout` | what the log keeps on the disk |
//! | `read` | finding and reading records |
//! | `state` | what all threads of an open log share |
//! | `write` | appending commits, and sealing segments |
//! | `backup` | reading a log in use as it was at one moment |
//! | `upkeep` | rewriting segments, to free space, to erase and to sort |
//! | `closed` | recovery, verification, salvage and import |
//! | `requests` | the methods of [`SegmentLog`] that serve the store's requests |

pub(crate) mod backup;
pub(crate) mod closed;
pub(crate) mod layout;
mod read;
mod requests;
mod state;
#[cfg(test)]
mod tests;
mod upkeep;
mod write;

use self::closed::recover;
use self::layout::disk::Disk;
use self::layout::files::Files;
pub(crate) use self::layout::format::Batch;
pub(crate) use self::layout::manifest::{PARTITION, mark_copied};
pub use self::layout::manifest::{beyond, copied_at_ms};
pub(crate) use self::layout::manifest_store::ManifestStore;
use self::layout::parse::io_error;
use self::layout::synced::Synced;
use self::layout::timeline;
use self::read::reader::Reader;
use self::read::view::{self, Sealed};
use self::state::Core;
pub(crate) use self::state::Options;
use self::state::agenda::{Agenda, Waiters};
use self::state::clients::Clients;
use self::state::pins::Pins;
use self::upkeep::compactor;
pub(crate) use self::upkeep::erase::LogEraser;
use self::write::Writing;
use self::write::committer::Committer;
use self::write::maintenance::{self, Ended, Task};
#[cfg(test)]
pub(crate) use self::write::writers::REQUESTS_MAX;
use crate::answer::guarded;
use crate::report::OpenError;
use drover_common::process::threads::Thread;
use drover_common::prometheus::{Durations, Page, gauge};
use drover_common::wake_queue::{Parked, WakeQueue};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

/// A queued read with its callback. If the queue is full, the job is given `None` and answers
/// `StoreError::NotCommitted`.
type Job = Box<dyn FnOnce(Option<&Reader>) + Send>;

/// The reads that wait for the reader threads.
struct Reads {
    jobs: WakeQueue<Job, Parked>,
    /// Tells the reader threads to end.
    closed: AtomicBool,
}

/// An open log. Dropping it completes and answers the accepted requests, then joins the threads. Drop it outside
/// completion callbacks: they run on these threads, and a thread cannot join itself.
pub(crate) struct SegmentLog {
    core: Arc<Core>,
    writing: Arc<Writing>,
    reads: Arc<Reads>,
    committers: Vec<JoinHandle<()>>,
    /// The maintenance threads and the compactor.
    background: Vec<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
}

impl SegmentLog {
    /// Switches the log to a mode that saves memory during an import, until the log is closed. A segment then ends
    /// early if it holds many streams or records, and no segment is compacted. The resulting small segments are merged
    /// after the next opening.
    pub(crate) fn begin_import(&self) {
        self.core.is_importing.store(true, Ordering::Relaxed);
    }

    /// Creates the files of an empty log in an empty folder.
    pub(crate) fn create(disk: &dyn Disk, folder: &Path, store: &[u8; 16]) -> io::Result<()> {
        Synced::create(disk, folder, store)?;
        disk.sync_folder(folder)
    }

    /// Recovers a log and starts its threads. `control` holds its manifest.
    ///
    /// # Errors See [`OpenError`]. If the log is damaged, nothing is changed.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        folder: &Path,
        store: [u8; 16],
        control: Arc<dyn ManifestStore>,
        options: Options,
    ) -> Result<Self, OpenError> {
        let files = Arc::new(Files::new(disk, folder));
        let recovered = recover::recover(&files, &*control, store, &options)?;
        let view = Arc::new(view::Shared::new(recovered.view));
        let agenda = Arc::new(Agenda::default());
        let core = Arc::new(Core {
            options,
            store,
            files,
            control,
            reader: Reader::new(view.clone(), recovered.catalog),
            view,
            pins: Arc::new(Pins::new(agenda.clone())),
            refusals: Default::default(),
            agenda,
            clients: Clients::default(),
            is_importing: AtomicBool::new(false),
            next_number: AtomicU64::new(recovered.next_number),
            next_lsn: AtomicU64::new(recovered.next_lsn),
            timeline: timeline::begin(&store).map_err(|e| io_error(folder, e))?,
            first_seq: recovered.first_seq,
            closed: AtomicBool::new(false),
            tasks_closed: AtomicBool::new(false),
        });
        // `found` has the number of each writer's last commit, or 0. Batches spill over to other writers when the first
        // is busy. Erasure needs to know whether that ever happened, because segments may then be sealed out of order.
        let has_spilled = recovered.found[1..].iter().any(|lsn| *lsn > 0);
        let writing = Arc::new(Writing::new(core.clone(), recovered.synced, has_spilled));
        let reads = Arc::new(Reads {
            jobs: WakeQueue::new(
                options.pools.store_requests,
                (0..options.pools.log_readers).map(|_| Parked::default()),
            ),
            closed: AtomicBool::new(false),
        });

        // Each writer resumes its last segment if it can. All other unsealed segments are queued for sealing now.
        let unsealed = core.view.read().hot.clone();
        let mut committers = Vec::new();
        for writer in 0..options.pools.log_writers {
            let last_number = recovered.open.get(&writer);
            let last = unsealed.iter().find(|hot| Some(&hot.number) == last_number);
            committers.push(Committer::new(
                writing.clone(),
                writer,
                last.cloned(),
                recovered.found[writer],
            ));
        }
        for hot in unsealed {
            if !committers.iter().any(|committer| committer.writes_to(hot.number)) {
                writing.maintenance.request(Task::Seal(Ended::of(&hot)));
            }
        }

        let spawn = |thread: Thread, run: Box<dyn FnOnce() + Send>| {
            thread.spawn(run).map_err(|e| io_error(folder, e))
        };
        let background = |name: &str| Thread::needed(name).in_background(options.is_paced);
        // From here on, dropping `log` ends the threads that were started.
        let mut log = Self {
            core: core.clone(),
            writing: writing.clone(),
            reads: reads.clone(),
            committers: Vec::new(),
            background: Vec::new(),
            readers: Vec::new(),
        };

        for reader in 0..options.pools.log_readers {
            let core = core.clone();
            let reads = reads.clone();
            log.readers.push(spawn(
                Thread::needed("drover-read"),
                Box::new(move || serve_reads(&core, &reads, reader)),
            )?);
        }

        for sealer in 0..options.pools.log_sealers {
            let writing = writing.clone();
            let run = Box::new(move || maintenance::run(&writing, sealer));
            log.background.push(spawn(background("drover-maintain"), run)?);
        }
        let shared = writing.clone();
        log.background.push(spawn(
            background("drover-compact"),
            Box::new(move || compactor::run(&shared)),
        )?);

        for committer in committers {
            log.committers.push(spawn(
                Thread::needed("drover-log"),
                Box::new(move || committer.run()),
            )?);
        }
        Ok(log)
    }

    /// The lowest sequence number for a new envelope in any stream. It prevents the reuse of numbers that a repair lost,
    /// or, in a copy, that the original store went on to assign. It is 0 if the store was neither repaired nor copied.
    pub(crate) fn first_seq(&self) -> u64 {
        self.core.first_seq
    }

    /// How long the fsyncs of commits took.
    pub(crate) fn syncs(&self) -> &Durations {
        &self.writing.syncs
    }

    /// The bytes that were written with direct I/O.
    pub(crate) fn direct_bytes(&self) -> u64 {
        self.writing.bypass.direct_bytes()
    }

    /// Adds the sizes of the sealed segments to a page of metrics.
    pub(crate) fn metrics(&self, page: &mut Page) {
        let sealed = self.core.sealed();
        let sum = |of: fn(&Sealed) -> u64| sealed.iter().map(|segment| of(segment)).sum::<u64>();

        #[rustfmt::skip]
        page.add([
            gauge("drover_store_unerased_bytes", sum(|it| it.dead_bytes.load(Ordering::Relaxed)), "Bytes of deleted records that are still in the sealed segments of the embedded store's log."),
            gauge("drover_store_catalog_rows", sum(|it| it.summary.rows.into()), "Pieces in which the embedded store's log holds its streams. Each takes about 50 bytes of memory, and sorting merges them."),
            gauge("drover_store_unsorted_bytes", sum(Sealed::unsorted_bytes), "Bytes of the embedded store's log that are still in the order in which they came, and wait to be sorted by tenant."),
            gauge("drover_store_held_bytes", self.core.pins.bytes(&sealed), "Bytes that the embedded store cannot free until the running exports and snapshots have ended."),
        ]);
    }

    /// Describes the log's current fault for an operator, if it has one.
    pub(crate) fn problem(&self) -> Option<&'static str> {
        let core = &self.core;
        let writing = &self.writing;
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        if writing.health.has_failed() {
            return Some("a sync failed: writes are refused until it is restarted");
        }
        if !core.files.disk.is_in_place() {
            return Some(crate::anchor::MOVED);
        }
        if writing.writers.iter().any(|writer| writer.progress.is_stuck()) {
            return Some("a commit is stuck");
        }
        if core.gauge().is_full() {
            // A relay with a full disk reports that it is not ready, and so gets no traffic that would have a
            // failed sealing tried again. Only sealed segments can be compacted, so request that here instead.
            writing.maintenance.request(Task::Compact);
            return Some("too little free space on its disk");
        }
        if is(&writing.is_down) {
            // After a failed write the relay reports that it is not ready, and so gets no traffic that would show that
            // writes work again. Test the disk by creating a spare segment instead. All writers share the disk, so any
            // writer's will do.
            let first_writer = 0;
            writing.maintenance.request(Task::NextSegment(first_writer));
            return Some("a write failed: writes are refused until one succeeds");
        }
        core.reader.is_damaged().then_some("a record is damaged")
    }

    /// Whether the log refuses writes until a restart: an fsync or a write of `SYNCED` failed, and only recovery can tell
    /// what reached the disk. A full disk does not cause this.
    pub(crate) fn has_failed(&self) -> bool {
        self.writing.health.has_failed()
    }

    /// Sets the rate of writes above which they bypass the page cache.
    pub(crate) fn set_direct_io_rate(&self, bytes_per_s: u64) {
        self.writing.bypass.set_cached_rate(bytes_per_s);
    }
}

/// The main loop of a reader thread.
fn serve_reads(core: &Core, reads: &Reads, reader: usize) {
    reads.jobs.waker(reader).register();
    while let Some(job) = reads
        .jobs
        .pop_wait(reader, || reads.closed.load(Ordering::Acquire))
    {
        guarded("an answer to a read", || job(Some(&core.reader)));
    }
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        let join = |handle: JoinHandle<()>| {
            // A thread that drops the log from a callback cannot join itself; it exits on its own.
            if handle.thread().id() != thread::current().id() && handle.join().is_err() {
                tracing::error!("a thread of the log panicked");
            }
        };
        let core = &self.core;
        let writing = &self.writing;

        core.closed.store(true, Ordering::Release);
        for writer in &writing.writers {
            writer.requests.wake_all();
        }
        for committer in self.committers.drain(..) {
            join(committer);
        }

        // Maintenance ends after the writers, which may wait for it to seal segments.
        core.tasks_closed.store(true, Ordering::Release);
        writing.maintenance.wake_all();
        core.agenda.wake(Waiters::default());
        for thread in self.background.drain(..) {
            join(thread);
        }

        // The readers end last, so that they still answer reads that the other threads' callbacks have queued.
        self.reads.closed.store(true, Ordering::Release);
        self.reads.jobs.wake_all();
        for reader in self.readers.drain(..) {
            join(reader);
        }
    }
}
