//! Erasure removes every deleted record from the log's files, however little space that frees. The caller first makes
//! the writers end their open segments, if those may hold deleted records, and then waits for a *pass* on the
//! maintenance thread. The pass seals the ended segments and compacts, one at a time, each segment that holds a deleted
//! record or the deletions of a queue or inbox. That also removes emptied queues and inboxes. The pass fails if a
//! segment's live records exceed [`compact::room`].

use super::compact::{self, Stopped};
use super::maintenance::{self, Task};
use super::view::{Hot, Sealed};
use super::writers::{Request, refuse};
use super::{Batch, Core, SegmentLog};
use crate::StoreError;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, mpsc};
use std::time::Duration;

/// How often a waiting caller checks whether the log has been closed.
const RECHECK: Duration = Duration::from_millis(20);

/// The channel on which a caller receives the result of an erasure pass.
pub(super) type Waiter = mpsc::Sender<Result<(), StoreError>>;

/// A handle that requests erasure without keeping the log open.
pub(crate) struct LogEraser(Arc<Core>);

impl SegmentLog {
    pub(crate) fn eraser(&self) -> LogEraser {
        LogEraser(self.core.clone())
    }
}

impl LogEraser {
    /// Removes from the files what was deleted before this call. Blocks.
    pub(crate) fn erase(&self) -> Result<(), StoreError> {
        let core = &self.0;

        // A segment can be rewritten only after its writer has ended it, by moving on to a new one, and the maintenance
        // thread has sealed it, by writing its index file. If only one writer was ever used, a deleted record is in the
        // segment of its deletion or in an earlier one, which has ended already. So it is enough to end the segments
        // with deletions. With several writers (`has_spilled`), the record may be in another writer's open segment, so
        // every unsealed segment with records must end.
        let has_spilled = core.has_spilled.load(Ordering::Relaxed);
        let ends = |hot: &&Hot| !hot.held.deletes.is_empty() || (has_spilled && hot.held.entries > 0);
        let ending: Vec<(u64, usize)> = {
            let view = core.view.read();
            let hot = view.hot.iter().filter(ends);
            hot.map(|hot| (hot.of.number, hot.writer)).collect()
        };

        for &(number, writer) in &ending {
            // This writer may not exist, if the log had more writers before a restart. Its segments need not be ended,
            // because they were queued for sealing when the log was opened.
            let Some(writer) = core.writers.get(writer) else {
                continue;
            };
            writer.end_through.fetch_max(number, Ordering::Relaxed);
            self.wait(|waiter| {
                // An empty batch makes the writer act on `end_through`, and is answered once it has done so.
                let no_realms = Vec::new();
                let request = Request::new(
                    Batch::default(),
                    no_realms,
                    Box::new(move |result| _ = waiter.send(result)),
                );
                if let Err(done) = writer.push(request) {
                    refuse(done);
                }
            })?;
        }

        self.wait(|waiter| {
            let waiters = core.maintenance.erase_waiters.lock();
            waiters.unwrap_or_else(PoisonError::into_inner).push(waiter);
            core.maintenance.request(Task::Compact);
        })?;

        // An erasure pass covers only sealed segments, so the erasure has failed if a segment in `ending` could not be
        // sealed.
        let view = core.view.read();
        let is_unsealed = |(number, _): &(u64, usize)| view.hot.iter().any(|hot| hot.of.number == *number);
        if ending.iter().any(is_unsealed) {
            return Err(StoreError::NotCommitted);
        }
        Ok(())
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed()
    }

    /// Sends a request and waits for its result. Checks regularly whether the log has been closed, because its threads
    /// answer nothing once they have ended.
    fn wait(&self, ask: impl FnOnce(Waiter)) -> Result<(), StoreError> {
        let (waiter, answer) = mpsc::channel();
        ask(waiter);
        loop {
            match answer.recv_timeout(RECHECK) {
                Ok(result) => return result,
                Err(mpsc::RecvTimeoutError::Timeout) if !self.is_closed() => {}
                Err(_) => return Err(StoreError::NotCommitted),
            }
        }
    }
}

/// Runs an erasure pass if a caller is waiting for one. Called on the maintenance thread.
pub(super) fn serve(core: &Arc<Core>) {
    let waiters = core.maintenance.erase_waiters.lock();
    let waiters = std::mem::take(&mut *waiters.unwrap_or_else(PoisonError::into_inner));
    if waiters.is_empty() {
        return;
    }

    let mended = core.reader.rebuild_indexes();
    let mut result = pass(core);
    if result.is_err() && core.reader.rebuild_indexes() > mended {
        // The pass met a damaged index, which has now been rebuilt.
        result = pass(core);
    }

    let result = result.map_err(|stopped| {
        maintenance::report(&stopped, "deleted records could not be erased from the log");
        match stopped {
            Stopped::Store(error) => error,
            Stopped::Closed | Stopped::Io(_) => StoreError::NotCommitted,
        }
    });
    for waiter in waiters {
        let _ = waiter.send(result);
    }
}

fn pass(core: &Arc<Core>) -> Result<(), Stopped> {
    maintenance::seal_complete(core)?;
    let counted = compact::count_all(core);
    // Deleted records are removed first, because a deletion (a tombstone) cannot be dropped while another segment still
    // holds the records that it deletes.
    let records = rewrite_each(core, |segment| Ok(segment.dead_bytes.load(Ordering::Relaxed) > 0));
    let streams = rewrite_each(core, has_transient_deletions);
    core.files.disk.sync_folder(&core.files.folder)?;
    counted.and(records).and(streams)
}

/// Compacts, one at a time, each sealed segment for which `matches` is true at the time of the call. A failure of one
/// does not stop the others.
fn rewrite_each(core: &Arc<Core>, matches: fn(&Sealed) -> Result<bool, StoreError>) -> Result<(), Stopped> {
    let mut pending = Vec::new();
    let mut result = Ok(());
    let sealed = core.view.read().sealed.clone();
    for segment in sealed.iter() {
        match matches(segment) {
            Ok(true) => pending.push(segment.of.number),
            Ok(false) => {}
            Err(error) => result = Err(error.into()),
        }
    }
    // A clone of the list would keep the files of compacted segments from being freed, here and in the loop below.
    drop(sealed);

    for number in pending {
        // Erasure can take long, and a busy log must not fill the disk meanwhile, so ordinary compaction runs in
        // between. That also merges the small segments that erasure leaves.
        maintenance::run_compaction(core);
        if core.tasks_closed() {
            return Err(Stopped::Closed);
        }

        let sealed = core.view.read().sealed.clone();
        // A segment that is gone was rewritten by an ordinary compaction, which removes deleted records too.
        let Some(segment) = sealed.iter().find(|it| it.of.number == number).cloned() else {
            continue;
        };
        drop(sealed);

        let rewritten = if segment.live_bytes() <= compact::room(core) {
            compact::compact(core, std::slice::from_ref(&segment))
        } else {
            Err(io::Error::from(io::ErrorKind::StorageFull).into())
        };
        result = result.and(rewritten);
        // This frees the files of the replaced segment. After a failure the view still holds it, so it is left alone.
        super::release::release(core, vec![segment]);
    }

    maintenance::run_compaction(core);
    result
}

/// Whether the segment holds deletions of a queue or an inbox, the kinds of stream that have a floor.
fn has_transient_deletions(segment: &Sealed) -> Result<bool, StoreError> {
    let summary = &segment.summary;
    if summary.deletions == 0 {
        return Ok(false);
    }

    for page in 0..summary.pages() {
        let rows = segment.read_index(|index| summary.page(index, page))?;
        if rows
            .iter()
            .any(|row| row.is_deletion() && row.stream().kind.floor().is_some())
        {
            return Ok(true);
        }
    }
    Ok(false)
}
