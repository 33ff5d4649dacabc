//! Erasure removes every deleted record from the log's files, however little space that frees. The caller first makes
//! the writers end their open segments, if those may hold deleted records, and then waits for a *pass* on the
//! compactor's thread. The pass compacts each segment that holds a deleted record or the deletions of a queue or inbox.
//! That also removes emptied queues and inboxes. The pass fails if a segment's live records exceed
//! [`candidates::room`].

use super::compact::Stopped;
use super::compactor::{self, Steps};
use super::maintenance::{self, Task, lock};
use super::view::{Hot, Sealed};
use super::writers::{Request, refuse};
use super::{Batch, Core, SegmentLog, candidates, dead};
use crate::StoreError;
use std::collections::HashSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How often a waiting caller checks whether the log has been closed.
const RECHECK: Duration = Duration::from_millis(20);

/// The channel on which a caller receives a result.
type Answer = mpsc::Sender<Result<(), StoreError>>;

/// A caller that waits for an erasure pass.
pub(super) struct Waiter {
    /// The numbers of the hot segments that it has had ended.
    ended: Vec<u64>,
    answer: Answer,
}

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
        let ends = |hot: &Hot| !hot.held.deletes.is_empty() || (has_spilled && hot.held.entries > 0);
        let ending: Vec<(u64, usize)> = {
            let view = core.view.read();
            let hot = view.hot.iter().filter(|hot| ends(&hot.read()));
            hot.map(|hot| (hot.number, hot.writer)).collect()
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

        self.wait(|answer| {
            let ended = ending.iter().map(|(number, _)| *number).collect();
            lock(&core.maintenance.waiters)
                .erasure
                .push(Waiter { ended, answer });
            core.maintenance.request(Task::Compact);
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed()
    }

    /// Sends a request and waits for its result. Checks regularly whether the log has been closed, because its threads
    /// answer nothing once they have ended.
    fn wait(&self, ask: impl FnOnce(Answer)) -> Result<(), StoreError> {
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

/// Runs an erasure pass, and answers these callers.
pub(super) fn serve(core: &Core, steps: &Steps<'_>, waiters: Vec<Waiter>) {
    let unsealed: Vec<u64> = core.view.read().hot.iter().map(|hot| hot.number).collect();
    let result = pass(core, steps).map_err(|stopped| {
        maintenance::report(&stopped, "deleted records could not be erased from the log");
        match stopped {
            Stopped::Store(error) => error,
            Stopped::Undecided => StoreError::Unknown,
            Stopped::Closed | Stopped::Io(_) => StoreError::NotCommitted,
        }
    });

    for waiter in waiters {
        // A pass covers only the segments that were sealed when it began.
        let is_covered = !waiter.ended.iter().any(|number| unsealed.contains(number));
        let answer = if is_covered {
            result
        } else {
            Err(StoreError::NotCommitted)
        };
        let _ = waiter.answer.send(answer);
    }
}

fn pass(core: &Core, steps: &Steps<'_>) -> Result<(), Stopped> {
    let counted = dead::count_all(core, steps);
    // Deleted records are removed first, because a deletion (a tombstone) cannot be dropped while another segment still
    // holds the records that it deletes.
    let records = rewrite_each(core, steps, |segment| {
        segment.dead_bytes.load(Ordering::Relaxed) > 0
    });
    let streams = rewrite_each(core, steps, |segment| segment.has_transient_deletions);
    core.files.disk.sync_folder(&core.files.folder)?;
    counted.and(records).and(streams)
}

/// Compacts each sealed segment for which `matches` is true at the time of the call. A failure of one does not stop the
/// others.
fn rewrite_each(core: &Core, steps: &Steps<'_>, matches: fn(&Sealed) -> bool) -> Result<(), Stopped> {
    let sealed = core.view.read().sealed.clone();
    let matching = sealed.iter().filter(|segment| matches(segment));
    let mut pending: HashSet<u64> = matching.map(|segment| segment.of.number).collect();
    // A clone of the list would keep the files of compacted segments from being freed.
    drop(sealed);

    let mut result = Ok(());
    loop {
        // Erasure can take long, and a busy log must not fill the disk meanwhile, so ordinary compaction runs in
        // between. That removes deleted records too, and merges the small segments that erasure leaves.
        compactor::free_space(core, steps);
        steps.tick()?;

        let inputs = candidates::to_erase(core, steps, &pending)?;
        if inputs.is_empty() {
            return result;
        }
        let numbers: Vec<u64> = inputs.iter().map(|segment| segment.of.number).collect();
        let rewritten = if candidates::live_bytes(&inputs) <= candidates::room(core) {
            compactor::rewrite(core, steps, inputs)
        } else {
            Err(io::Error::from(io::ErrorKind::StorageFull).into())
        };

        // If one of several inputs is damaged, all stay pending, and are then chosen one at a time.
        if numbers.len() > 1 && rewritten.as_ref().is_err_and(|stopped| !stopped.is_transient()) {
            continue;
        }
        for number in &numbers {
            pending.remove(number);
        }
        result = result.and(rewritten);
    }
}
