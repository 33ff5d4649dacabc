//! A writer thread. It does group commit: the requests that arrived during the last fsync become one commit, of up to
//! [`COMMIT_BYTES_MAX`], with one fsync. It may first wait a moment for more ([`CommitDelay`]). It moves on to a new
//! segment when the open one is full, or must be rewritten. On a [full disk](crate::space) it refuses the batches that
//! append records, and in the end all others too. After a failed write the requests are not
//! committed and the next commit may succeed. After a failed fsync their outcome is unknown, and all writes are refused
//! until a restart.
//!
//! A commit becomes visible only once it is durable, and starts only after the previous one is. So only a segment's
//! last commit can be torn.

use super::Writing;
use super::commit_delay::{Commit, CommitDelay};
use super::maintenance::{self, Ended, Task};
use super::open::Open;
use super::writers::{Request, refuse};
use crate::StoreError;
use crate::answer::guarded;
use crate::segments::layout::format::{Batch, COMMIT_OVERHEAD, Encoder, SEGMENT_HEAD};
use crate::segments::layout::timeline;
use crate::segments::layout::trie::SMALL_DIVISOR;
use crate::segments::read::view::{Hot, HotSegment, Usages};
use crate::space::{Gauge, Purpose};
use crate::stream::Append;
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
/// With this many segments waiting for its sealer, a writer waits before it starts another.
const SEALING_BACKLOG_MAX: usize = 6;
/// How long a commit waits for sealing to catch up before it fails.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of one writer thread.
pub(crate) struct Committer {
    writing: Arc<Writing>,
    writer: usize,
    open: Option<Open>,
    /// The open segment as readers see it.
    hot: Option<Arc<HotSegment>>,
    /// The number of this writer's last commit.
    last_lsn: u64,
    encoder: Encoder,
    /// When the current commit's fsync began and ended, if it has come that far.
    last_sync: Option<Range<Instant>>,
}

impl Committer {
    /// A writer whose last commit has the number `last_lsn`. It goes on in `last_segment` if that has room.
    pub(crate) fn new(
        writing: Arc<Writing>,
        writer: usize,
        last_segment: Option<Arc<HotSegment>>,
        last_lsn: u64,
    ) -> Self {
        let room = writing.core.options.segment_bytes;
        let resumed = last_segment.and_then(|hot| {
            let open = Open::resume(&hot.read(), room)?;
            Some((open, hot))
        });
        let (open, hot) = resumed.unzip();
        Self {
            writing,
            writer,
            open,
            hot,
            last_lsn,
            encoder: Encoder::default(),
            last_sync: None,
        }
    }

    /// Whether the writer appends to the segment with this number.
    pub(crate) fn writes_to(&self, number: u64) -> bool {
        self.open.as_ref().is_some_and(|open| open.of.number == number)
    }

    /// The thread's main loop.
    pub(crate) fn run(mut self) {
        let writing = self.writing.clone();
        let queue = &writing.writers[self.writer];
        // This thread is the queue's only consumer.
        let consumer = 0;
        queue.requests.waker(consumer).register();
        let mut delay = CommitDelay::default();
        while let Some(first) = queue.requests.pop_wait(consumer, || writing.core.closed()) {
            if let Some(realm) = first.realms.first() {
                let begin = delay.begin_at(realm, first.queued);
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
            writing.answered(self.writer, bytes, &realms);
            if let Some(sync) = self.last_sync.take() {
                delay.note(Commit {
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
    /// everything after a failed fsync.
    fn commit(&mut self, requests: Vec<Request>) {
        let mut batches = Vec::with_capacity(requests.len());
        let mut answers = Vec::with_capacity(requests.len());

        // Free space is checked before each commit. The log thus learns that the disk is full, or has room again,
        // without having to try a write. Even on a disk that is too full for new records, deletions may use most of the
        // reserve. `write` checks that lower limit.
        let gauge = self.writing.core.gauge();
        let mut commit_bytes = COMMIT_OVERHEAD;
        for Request {
            batch, done, bytes, ..
        } in requests
        {
            let is_refused = gauge.is_full() && !batch.appends.is_empty();
            if is_refused {
                self.note_refusal(gauge, Purpose::Records, COMMIT_OVERHEAD + bytes);
            }
            if is_refused || self.writing.health.has_failed() || bytes > BATCH_BYTES_MAX {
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
            self.writing.writers[self.writer].progress.begin();
            let result = self.write(&batches, commit_bytes, gauge);
            self.writing.writers[self.writer].progress.end();
            result
        } else if self.is_end_requested() {
            // Only sealed segments can be rewritten, so an empty batch comes to make this writer end its open one.
            self.end_segment()
        } else {
            Ok(())
        };

        drop(batches);
        for done in answers {
            guarded("an answer to a commit", || done.give(result));
        }
    }

    /// Tells the compactor how much free space a refused commit of `bytes` needs, if it lacks that.
    fn note_refusal(&self, gauge: Gauge, purpose: Purpose, bytes: usize) {
        // The commit may have to begin a new segment.
        let bytes = (SEGMENT_HEAD + bytes) as u64;
        if !gauge.allows(purpose, bytes) {
            self.writing
                .core
                .refusals
                .note(gauge.floor(purpose).saturating_add(bytes));
        }
    }

    /// Whether this writer has been asked to end its open segment, so that it can be sealed and rewritten.
    fn is_end_requested(&self) -> bool {
        let through = self.writing.writers[self.writer]
            .end_through
            .load(Ordering::Relaxed);
        self.open.as_ref().is_some_and(|open| open.of.number <= through)
    }

    /// Begins a new segment although there is nothing to write.
    fn end_segment(&mut self) -> Result<(), StoreError> {
        self.make_room(0, Purpose::Relief).map_err(|error| {
            tracing::warn!(%error, "the open segment could not be ended");
            StoreError::NotCommitted
        })
    }

    /// Writes and fsyncs one commit of at most `bytes`, then makes it visible. If the `gauge` shows a full disk, the
    /// caller has already removed the batches that append.
    fn write(&mut self, batches: &[Batch], bytes: usize, gauge: Gauge) -> Result<(), StoreError> {
        let writing = self.writing.clone();
        let purpose = if batches.iter().all(|batch| batch.appends.is_empty()) {
            Purpose::Relief
        } else {
            Purpose::Records
        };
        let has_message = batches
            .iter()
            .flat_map(|batch| &batch.appends)
            .any(Append::is_message);
        let bytes = if has_message {
            bytes + timeline::STAMP_BYTES
        } else {
            bytes
        };

        // Nothing is written while the log's folder is moved or replaced. On a disk that is full for records, deletions
        // are checked against their own, smaller reserve.
        if !writing.core.files.disk.is_in_place() || !gauge.allows(purpose, 0) {
            self.note_refusal(gauge, purpose, bytes);
            return Err(StoreError::NotCommitted);
        }
        if let Err(error) = self.make_room(bytes as u64, purpose) {
            self.note_refusal(writing.core.gauge(), purpose, bytes);
            writing.note_write_failure(&error);
            return Err(StoreError::NotCommitted);
        }
        let (Some(open), Some(hot)) = (&mut self.open, &self.hot) else {
            return Err(StoreError::NotCommitted);
        };

        let at = open.of.length;
        // Commit numbers are never reused, even after a failure.
        let lsn = writing.core.next_lsn();
        let stamp = has_message.then(|| timeline::stamp(&writing.core.timeline, lsn));
        let batches: Vec<&Batch> = batches.iter().chain(&stamp).collect();
        let previous = Some(self.last_lsn);
        let salt = open.of.salt;
        self.encoder.reserve(bytes);
        let no_further_deletes = Vec::new();
        let mut contents = self
            .encoder
            .encode(&batches, no_further_deletes, salt, previous, lsn, at);
        let length = at + self.encoder.bytes().len() as u64;

        // The zeros come first, because a commit that has been written cannot be refused any more. During a flood of
        // writes, the commit bypasses the page cache with direct I/O.
        let commit = self.encoder.bytes();
        let written = open
            .write_zeros_ahead(commit.len() as u64, writing.core.options.zeros_ahead_bytes)
            .and_then(|()| writing.bypass.write_at(&*open.file, &mut open.direct, commit, at));
        if let Err(error) = written {
            // Without its trailer the partial data does not parse as a commit. The next commit overwrites it.
            open.is_torn = true;
            open.end_if_file_too_large(&error);
            writing.note_write_failure(&error);
            return Err(StoreError::NotCommitted);
        }

        let began = Instant::now();
        let synced = open.file.sync();
        let ended = Instant::now();
        writing.syncs.observe(ended - began);
        self.last_sync = Some(began..ended);
        if let Err(error) = synced {
            tracing::error!(%error, "a sync failed: the log refuses writes until restarted");
            crate::health::LAST_FAILURE.note(error);
            writing.health.fail();
            return Err(StoreError::Unknown);
        }

        writing.note_success();
        self.last_lsn = lsn;
        open.of.length = length;
        open.entries += contents.entries.len();
        hot.write().add(length, &contents);
        // Recovery uses `SYNCED` to detect lost commits, so even a durable commit is acknowledged only once it is
        // recorded there.
        if let Err(error) = writing.synced.advance(self.writer, lsn) {
            tracing::error!(%error, "writing SYNCED failed; the log refuses writes until restarted");
            crate::health::LAST_FAILURE.note(error);
            writing.health.fail();
            return Err(StoreError::Unknown);
        }

        if !contents.deletes.is_empty() {
            writing
                .core
                .agenda
                .was_deleted(std::mem::take(&mut contents.deletes));
            writing.maintenance.retry_sealing();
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
    fn make_room(&mut self, bytes: u64, purpose: Purpose) -> io::Result<()> {
        let writing = self.writing.clone();
        // An import ends segments early, to keep their in-memory indexes small.
        let is_index_too_large = self.is_import_index_too_large();
        let fits = |open: &Open| {
            open.of.length + bytes <= open.room && open.entries < ENTRIES_MAX && !is_index_too_large
        };
        if !self.open.as_ref().is_some_and(fits) || self.is_end_requested() {
            self.switch_segment(&writing, bytes, purpose)?;
        }

        if let Some(open) = &mut self.open {
            let end = open.of.length + bytes;
            if let Err(error) = open.preallocate(&writing.core, end, purpose) {
                open.end_if_file_too_large(&error);
                return Err(error);
            }
            // From half of the capacity on, have the next segment created, so that it is ready before it is needed.
            if end > open.room / 2 {
                writing.maintenance.request(Task::NextSegment(self.writer));
            }
        }
        Ok(())
    }

    /// Whether an import has put so many streams or records into the newest segment that it must end to save memory.
    fn is_import_index_too_large(&self) -> bool {
        if !self.writing.core.is_importing.load(Ordering::Relaxed) {
            return false;
        }
        let Some(hot) = &self.hot else {
            return false;
        };

        let held = &hot.read().held;
        let is_large = held.record_bytes * SMALL_DIVISOR >= self.writing.core.options.segment_bytes;
        held.order.len() >= IMPORTED_STREAMS_MAX || (is_large && held.entries >= IMPORTED_ENTRIES_MAX)
    }

    /// Opens a new segment that can take a commit of `bytes`, and has the old one sealed.
    fn switch_segment(&mut self, writing: &Writing, bytes: u64, purpose: Purpose) -> io::Result<()> {
        self.wait_for_sealing_backlog()?;

        // Recovery accepts a torn tail only in a writer's last segment, so truncate it before the switch.
        if let Some(open) = &mut self.open
            && open.is_torn
        {
            open.truncate()?;
            if let Err(error) = open.file.sync() {
                writing.health.fail();
                return Err(error);
            }
            open.is_torn = false;
        }

        let needed = SEGMENT_HEAD as u64 + bytes;
        let last_number = self.open.as_ref().map_or(0, |open| open.of.number);
        let new = match writing.maintenance.take_next_segment(self.writer) {
            // The spare segment is used only if the commit fits, and if its number is above that of the writer's
            // current segment. Segment numbers must rise in the order of writing.
            Some(spare) if needed <= spare.room && last_number < spare.of.number => spare,
            unfit => {
                // The spare segment goes first, because nothing would remove it if creating the new one failed.
                if let Some(spare) = unfit {
                    writing.core.files.remove(spare.of.number);
                }
                let room = needed.max(writing.core.options.segment_bytes);
                Open::create(&writing.core, self.writer, needed, room, purpose)?
            }
        };

        // The segment's in-memory index, `held`, starts empty. It reuses a sealed segment's allocation if possible.
        let hot = HotSegment::new(Hot {
            of: new.of,
            writer: self.writer,
            file: new.file.clone(),
            held: Arc::new(writing.maintenance.take_memory_index()),
            usage: Usages::new(),
        });
        writing.core.view.write().hot.push(hot.clone());
        self.open = Some(new);
        if let Some(old) = self.hot.replace(hot) {
            writing.maintenance.request(Task::Seal(Ended::of(&old)));
        }
        Ok(())
    }

    /// Applies backpressure: blocks while too many segments wait to be sealed, so that the queue fills and refuses
    /// requests.
    fn wait_for_sealing_backlog(&self) -> io::Result<()> {
        let writing = &self.writing;
        let begun = Instant::now();
        // Only a failure during this wait counts. Another waiting writer may miss one this way, but still times out.
        writing.maintenance.seal_failed.store(false, Ordering::Relaxed);
        loop {
            let ready_to_seal = maintenance::backlog(writing, self.writer);
            // To save memory, an import waits until all earlier segments are sealed, so that only one in-memory index
            // waits for sealing at a time. It stops insisting on that if sealing fails or is very slow.
            let is_frugal = writing.core.is_importing.load(Ordering::Relaxed)
                && begun.elapsed() < MAINTENANCE_TIMEOUT
                && !writing.maintenance.seal_failed.load(Ordering::Relaxed);
            if ready_to_seal.is_empty() || (ready_to_seal.len() < SEALING_BACKLOG_MAX && !is_frugal) {
                return Ok(());
            }

            let has_failed = writing.maintenance.seal_failed.load(Ordering::Relaxed);
            if ready_to_seal.len() >= SEALING_BACKLOG_MAX
                && (has_failed || begun.elapsed() > MAINTENANCE_TIMEOUT)
            {
                return Err(io::Error::other("segments can't be sealed"));
            }

            // Request the sealing again, in case an earlier attempt has failed.
            for ended in ready_to_seal {
                writing.maintenance.request(Task::Seal(ended));
            }
            writing.maintenance.wait_for_sealing();
        }
    }

    /// Clean shutdown: releases the unused preallocated space and fsyncs `SYNCED`.
    fn close(&mut self) {
        if let Some(mut open) = self.open.take()
            && !self.writing.health.has_failed()
            && let Err(error) = open.truncate().and_then(|()| open.file.sync())
        {
            tracing::warn!(%error, "a segment's unused space could not be released");
        }
        self.writing.synced.close();
    }
}

fn is_empty(batch: &Batch) -> bool {
    batch.appends.is_empty() && batch.deletes.is_empty() && batch.usage.is_empty()
}
