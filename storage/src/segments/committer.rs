//! A writer thread. It does group commit: the requests that arrived during the last sync become one commit, of up to
//! [`COMMIT_BYTES_MAX`], with one sync. It may first wait a moment for more ([`Gathering`]). It moves on to a new segment
//! when the open one is full or an erasure asks for that. When free disk space is below the reserve it refuses batches that
//! append records, and below an eighth of the reserve it refuses all batches. After a failed write the requests are not
//! committed and the next commit may succeed. After a failed sync their outcome is unknown, and all writes are refused
//! until a restart.
//!
//! A commit becomes visible only once it is durable, and starts only after the previous one is. So only a segment's
//! last commit can be torn.

use super::direct;
use super::disk::DiskFile;
use super::format::{COMMIT_OVERHEAD, Encoder, SEGMENT_HEAD};
use super::gathering::{Commit, Gathering};
use super::index::SegmentVersion;
use super::maintenance::{self, Ended, Task};
use super::view::{Hot, HotSegment, Usages};
use super::writers::{Request, refuse};
use super::{Core, Purpose};
use crate::StoreError;
use crate::answer::guarded;
use crate::segments::Batch;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

/// A commit takes no further requests at this size, so that a burst of large records does not delay the first for long.
const COMMIT_BYTES_MAX: usize = 8 << 20;
/// Larger batches are refused, because offsets in a segment must stay below 4 GiB.
const BATCH_BYTES_MAX: usize = 1 << 30;
/// A segment ends at this many records, which bounds its in-memory index when records are small.
const ENTRIES_MAX: usize = 1 << 19;
/// During an import a segment also ends at this many streams. Each takes about 500 bytes in its in-memory index.
const IMPORTED_STREAMS_MAX: usize = 8192;
/// During an import a segment ends at this many records. A segment that is still small in bytes takes more, because a
/// compaction would otherwise have to merge it with others later.
const IMPORTED_ENTRIES_MAX: usize = 1 << 15;
/// On a full disk, a deletion ends the open segment if that holds records and has reached 1/`EARLY_END_DIVISOR` of the
/// segment size, because only sealed segments can be compacted.
const EARLY_END_DIVISOR: u64 = 16;
/// With this many segments waiting for its sealer, a writer waits before it starts another.
const SEALING_BACKLOG_MAX: usize = 6;
/// How long a commit waits for sealing to catch up before it fails.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A segment that is being written.
pub(super) struct Open {
    /// The segment's identity, and its length up to the end of its last commit.
    pub(super) of: SegmentVersion,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) direct: direct::Descriptor,
    /// Capacity in bytes.
    pub(super) room: u64,
    /// Bytes preallocated so far.
    pub(super) reserved: u64,
    /// The number of records in the segment.
    pub(super) entries: usize,
    /// A write failed, so partial data may follow the last commit.
    pub(super) is_torn: bool,
}

impl Open {
    /// Ends the segment at its current length if the error is a file size limit: a new segment can still be written.
    fn end_if_file_too_large(&mut self, error: &io::Error) {
        if error.kind() == io::ErrorKind::FileTooLarge {
            self.room = self.of.length;
        }
    }
}

/// The state of one writer thread.
pub(super) struct Committer {
    pub(super) core: Arc<Core>,
    pub(super) writer: usize,
    pub(super) open: Option<Open>,
    /// The open segment as readers see it.
    pub(super) hot: Option<Arc<HotSegment>>,
    /// The number of this writer's last commit.
    pub(super) last_lsn: u64,
    pub(super) encoder: Encoder,
    /// When the current commit's sync began and ended, if it has come that far.
    pub(super) last_sync: Option<Range<Instant>>,
}

impl Committer {
    /// The thread's main loop.
    pub(super) fn run(mut self) {
        let core = self.core.clone();
        let queue = &core.writers[self.writer];
        // This thread is the queue's only consumer.
        let consumer = 0;
        queue.requests.waker(consumer).register();
        let mut gathering = Gathering::default();
        while let Some(first) = queue.requests.pop_wait(consumer, || core.closed()) {
            if let Some(realm) = first.realms.first() {
                let begin = gathering.begin_at(realm, first.queued);
                thread::sleep(begin.saturating_duration_since(Instant::now()));
            }

            let began = Instant::now();
            let mut bytes = first.bytes;
            let mut taken = vec![first];
            while bytes < COMMIT_BYTES_MAX
                && let Some(next) = queue.requests.pop()
            {
                bytes += next.bytes;
                taken.push(next);
            }

            let realms = taken.iter_mut().flat_map(|request| request.realms.drain(..));
            let realms = Vec::from_iter(realms);
            let requests = taken.len();
            self.commit(taken);
            core.answered(self.writer, bytes, &realms);
            if let Some(sync) = self.last_sync.take() {
                gathering.note(Commit {
                    began,
                    synced: sync.end,
                    sync_time: sync.end - sync.start,
                    requests,
                    realms,
                });
            }
        }
        self.close();
    }

    /// Writes the requests as one commit, and answers each. It refuses oversized batches, appends on a full disk, and
    /// everything after a failed sync.
    fn commit(&mut self, requests: Vec<Request>) {
        let mut batches = Vec::with_capacity(requests.len());
        let mut answers = Vec::with_capacity(requests.len());

        // Free space is checked before each commit. The log thus learns that the disk is full, or has room again,
        // without having to try a write. Even on a disk that is too full for new records, deletions may use most of the
        // reserve. `write` checks that lower limit.
        let is_disk_full = !self.core.has_room(Purpose::Records);
        let mut commit_bytes = COMMIT_OVERHEAD;
        for Request {
            batch, done, bytes, ..
        } in requests
        {
            let is_refused = is_disk_full && !batch.appends.is_empty();
            if is_refused || self.core.health.has_failed() || bytes > BATCH_BYTES_MAX {
                refuse(done);
                continue;
            }
            commit_bytes += bytes;
            batches.push(batch);
            answers.push(done);
        }
        if answers.is_empty() {
            return;
        }

        let result = if !batches.iter().all(is_empty) {
            // `progress` lets the health check notice a commit that hangs.
            self.core.writers[self.writer].progress.begin();
            let result = self.write(&batches, commit_bytes, is_disk_full);
            self.core.writers[self.writer].progress.end();
            result
        } else if self.is_end_requested() {
            // An erasure of deleted data can rewrite only sealed segments, so it sends an empty batch to make this
            // writer end its open segment.
            self.end_segment(is_disk_full)
        } else {
            Ok(())
        };

        drop(batches);
        for done in answers {
            guarded("an answer to a commit", || done.give(result));
        }
    }

    /// Whether an erasure of deleted data has asked this writer to end its open segment, so that it can be sealed and
    /// rewritten.
    fn is_end_requested(&self) -> bool {
        let through = self.core.writers[self.writer].end_through.load(Ordering::Relaxed);
        self.open.as_ref().is_some_and(|open| open.of.number <= through)
    }

    /// Begins a new segment although there is nothing to write.
    fn end_segment(&mut self, is_disk_full: bool) -> Result<(), StoreError> {
        self.make_room(0, Purpose::Deletions, is_disk_full)
            .map_err(|error| {
                tracing::warn!(%error, "the open segment could not be ended");
                StoreError::NotCommitted
            })
    }

    /// Writes and syncs one commit of at most `bytes`, then makes it visible. If `is_disk_full`, there is no space for
    /// records, and the caller has already removed the batches that append.
    fn write(&mut self, batches: &[Batch], bytes: usize, is_disk_full: bool) -> Result<(), StoreError> {
        let core = self.core.clone();
        let purpose = if batches.iter().all(|batch| batch.appends.is_empty()) {
            Purpose::Deletions
        } else {
            Purpose::Records
        };
        // Nothing is written while the log's folder is moved or replaced. On a disk that is full for records, deletions
        // are checked against their own, smaller reserve.
        if !core.files.disk.is_in_place() || (is_disk_full && !core.has_room(purpose)) {
            return Err(StoreError::NotCommitted);
        }
        if let Err(error) = self.make_room(bytes as u64, purpose, is_disk_full) {
            core.note_write_failure(&error);
            return Err(StoreError::NotCommitted);
        }
        let (Some(open), Some(hot)) = (&mut self.open, &self.hot) else {
            return Err(StoreError::NotCommitted);
        };

        let at = open.of.length;
        // Commit numbers are never reused, even after a failure.
        let lsn = core.next_lsn();
        let batches: Vec<&Batch> = batches.iter().collect();
        let previous = Some(self.last_lsn);
        let salt = open.of.salt;
        self.encoder.reserve(bytes);
        let no_further_deletes = Vec::new();
        let mut contents = self
            .encoder
            .encode(&batches, no_further_deletes, salt, previous, lsn, at);
        let length = at + self.encoder.bytes().len() as u64;

        // During a flood of writes, this bypasses the page cache with direct I/O.
        if let Err(error) = core
            .bypass
            .write_at(&*open.file, &mut open.direct, self.encoder.bytes(), at)
        {
            // Without its trailer the partial data does not parse as a commit. The next commit overwrites it.
            open.is_torn = true;
            open.end_if_file_too_large(&error);
            core.note_write_failure(&error);
            return Err(StoreError::NotCommitted);
        }

        let began = Instant::now();
        let synced = open.file.sync();
        let ended = Instant::now();
        core.syncs.observe(ended - began);
        self.last_sync = Some(began..ended);
        if let Err(error) = synced {
            tracing::error!(%error, "a sync failed: the log refuses writes until restarted");
            crate::health::LAST_FAILURE.note(error);
            core.health.fail();
            return Err(StoreError::Unknown);
        }

        core.note_success();
        self.last_lsn = lsn;
        open.of.length = length;
        open.entries += contents.entries.len();
        hot.write().add(length, &contents);
        // Recovery uses `SYNCED` to detect lost commits, so even a durable commit is acknowledged only once it is
        // recorded there.
        if let Err(error) = core.synced.advance(self.writer, lsn) {
            tracing::error!(%error, "writing SYNCED failed; the log refuses writes until restarted");
            crate::health::LAST_FAILURE.note(error);
            core.health.fail();
            return Err(StoreError::Unknown);
        }

        if !contents.deletes.is_empty() {
            core.compactor.was_deleted(std::mem::take(&mut contents.deletes));
            core.maintenance.retry_sealing();
        }
        // One large batch can far exceed `COMMIT_BYTES_MAX`. The memory that it needed is not kept.
        if self.encoder.capacity() > 2 * COMMIT_BYTES_MAX {
            self.encoder = Encoder::default();
        } else {
            self.encoder.recycle(contents);
        }
        Ok(())
    }

    /// Ensures that the open segment has `bytes` of preallocated space, switching to a new segment if necessary.
    fn make_room(&mut self, bytes: u64, purpose: Purpose, is_disk_full: bool) -> io::Result<()> {
        let core = self.core.clone();
        // An import ends segments early, to keep their in-memory indexes small.
        let is_index_too_large = self.is_import_index_too_large();
        let fits = |open: &Open| {
            let is_worth_compacting =
                open.entries > 0 && open.of.length >= core.options.segment_bytes / EARLY_END_DIVISOR;
            // Only sealed segments can be compacted, so on a full disk ending this one early helps to free space.
            let ends_early = is_index_too_large || (is_disk_full && is_worth_compacting);
            open.of.length + bytes <= open.room && open.entries < ENTRIES_MAX && !ends_early
        };
        if !self.open.as_ref().is_some_and(fits) || self.is_end_requested() {
            self.switch_segment(&core, bytes, purpose)?;
        }

        if let Some(open) = &mut self.open {
            let end = open.of.length + bytes;
            if end > open.reserved {
                match core.preallocate(&*open.file, open.reserved, end, open.room, purpose) {
                    Ok(reserved) => open.reserved = reserved,
                    Err(error) => {
                        open.end_if_file_too_large(&error);
                        return Err(error);
                    }
                }
            }
            // From half of the capacity on, have the next segment created, so that it is ready before it is needed.
            if end > open.room / 2 {
                core.maintenance.request(Task::NextSegment(self.writer));
            }
        }
        Ok(())
    }

    /// Whether an import has put so many streams or records into the newest segment that it must end to save memory.
    fn is_import_index_too_large(&self) -> bool {
        if !self.core.is_importing.load(Ordering::Relaxed) {
            return false;
        }
        let Some(hot) = &self.hot else {
            return false;
        };

        let held = &hot.read().held;
        let is_large = held.record_bytes * super::placement::SMALL_DIVISOR >= self.core.options.segment_bytes;
        held.order.len() >= IMPORTED_STREAMS_MAX || (is_large && held.entries >= IMPORTED_ENTRIES_MAX)
    }

    /// Opens a new segment that can take a commit of `bytes`, and has the old one sealed.
    fn switch_segment(&mut self, core: &Core, bytes: u64, purpose: Purpose) -> io::Result<()> {
        self.wait_for_sealing_backlog()?;

        // Recovery accepts a torn tail only in a writer's last segment, so truncate it before the switch.
        if let Some(open) = &mut self.open
            && open.is_torn
        {
            open.file.set_length(open.of.length)?;
            if let Err(error) = open.file.sync() {
                core.health.fail();
                return Err(error);
            }
            open.reserved = open.of.length;
            open.is_torn = false;
        }

        let needed = SEGMENT_HEAD as u64 + bytes;
        let last_number = self.open.as_ref().map_or(0, |open| open.of.number);
        let new = match core.maintenance.take_next_segment(self.writer) {
            // The spare segment is used only if the commit fits, and if its number is above that of the writer's
            // current segment. Segment numbers must rise in the order of writing.
            Some(spare) if needed <= spare.room && last_number < spare.of.number => spare,
            unfit => {
                let room = needed.max(core.options.segment_bytes);
                let new = core.create(self.writer, needed, room, purpose)?;
                if let Some(spare) = &unfit {
                    core.files.remove(spare.of.number);
                }
                new
            }
        };

        // The segment's in-memory index, `held`, starts empty. It reuses a sealed segment's allocation if possible.
        let hot = HotSegment::new(Hot {
            of: new.of,
            writer: self.writer,
            file: new.file.clone(),
            held: Arc::new(core.maintenance.take_memory_index()),
            usage: Usages::new(),
        });
        core.view.write().hot.push(hot.clone());
        self.open = Some(new);
        if let Some(old) = self.hot.replace(hot) {
            core.maintenance.request(Task::Seal(Ended::of(&old)));
        }
        Ok(())
    }

    /// Applies backpressure: blocks while too many segments wait to be sealed, so that the queue fills and refuses
    /// requests.
    fn wait_for_sealing_backlog(&self) -> io::Result<()> {
        let core = &self.core;
        let begun = Instant::now();
        // Only a failure during this wait counts. Another waiting writer may miss one this way, but still times out.
        core.maintenance.seal_failed.store(false, Ordering::Relaxed);
        loop {
            let ready_to_seal = maintenance::backlog(core, self.writer);
            // To save memory, an import waits until all earlier segments are sealed, so that only one in-memory index
            // waits for sealing at a time. It stops insisting on that if sealing fails or is very slow.
            let is_frugal = core.is_importing.load(Ordering::Relaxed)
                && begun.elapsed() < MAINTENANCE_TIMEOUT
                && !core.maintenance.seal_failed.load(Ordering::Relaxed);
            if ready_to_seal.is_empty() || (ready_to_seal.len() < SEALING_BACKLOG_MAX && !is_frugal) {
                return Ok(());
            }

            let has_failed = core.maintenance.seal_failed.load(Ordering::Relaxed);
            if ready_to_seal.len() >= SEALING_BACKLOG_MAX
                && (has_failed || begun.elapsed() > MAINTENANCE_TIMEOUT)
            {
                return Err(io::Error::other("segments can't be sealed"));
            }

            // Request the sealing again, in case an earlier attempt has failed.
            for ended in ready_to_seal {
                core.maintenance.request(Task::Seal(ended));
            }
            core.maintenance.wait_for_sealing();
        }
    }

    /// Clean shutdown: releases the unused preallocated space and syncs `SYNCED`.
    fn close(&mut self) {
        if let Some(open) = self.open.take()
            && !self.core.health.has_failed()
            && let Err(error) = open
                .file
                .set_length(open.of.length)
                .and_then(|()| open.file.sync())
        {
            tracing::warn!(%error, "a segment's unused space could not be released");
        }
        self.core.synced.close();
    }
}

fn is_empty(batch: &Batch) -> bool {
    batch.appends.is_empty() && batch.deletes.is_empty() && batch.usage.is_empty()
}
