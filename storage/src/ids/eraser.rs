//! Erases the ids of deleted records from the id files.
//!
//! The files are compared with the store, so it does not matter who has deleted the records: this relay, another node,
//! or a release that knows nothing of the files. A stream's *barrier* is the stored number below which its records may
//! have been deleted. The eraser lists what is left below it, and *trims* the files to that. An id is thus removed only
//! if the store lacks its record, whatever the barrier says. Files that differ from the store otherwise are erased whole.

use super::budget::{DiskBudget, IsForeign};
use super::jobs::Files;
use super::summary::Remainder;
use super::{Folder, IdFiles, Summary};
use crate::stream::Stream;
use crate::{ERASE_RETRY, Store, StoreError, wait};
use drover_common::pace::Pace;
use drover_common::process::threads::Thread;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The entries in the first read below a barrier. Usually only a few records are left there, so the reads start small,
/// and double.
const FIRST_PAGE_ENTRIES: usize = 64;
const PAGE_ENTRIES_MAX: usize = 4096;
/// The longest time between two checks of the files' share of their disk.
const SHARE_INTERVAL: Duration = Duration::from_secs(10);

/// Reads a stream's barrier from the store, and blocks meanwhile. The barrier is 0 if there is none. It must be stored
/// before any record below it is deleted.
pub type ReadBarrier = fn(&dyn Store, Stream) -> Result<u64, StoreError>;

/// What the thread that looks after the id files needs to know.
pub struct Housekeeping {
    /// The folder of the files.
    pub folder: Folder,
    /// The time between two passes of the eraser.
    pub interval: Duration,
    /// The source of the streams' barriers.
    pub read_barrier: ReadBarrier,
    /// Tells which streams other nodes serve.
    pub is_foreign: IsForeign,
}

/// What the comparison with the store has found for one stream's files.
#[derive(Debug)]
pub struct Inspection {
    stream: Stream,
    /// The key of the files that were compared, if there were any. Files that are built anew get another.
    key: Option<u64>,
    remedy: Remedy,
}

#[derive(Debug)]
enum Remedy {
    Keep,
    Trim(Remainder),
    Erase,
}

/// What the eraser has done to one stream's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Erasure {
    /// The files listed no deleted record, or were built after their inspection.
    Kept,
    /// The ids of the deleted records were removed.
    Trimmed,
    /// The files were removed.
    Erased,
}

impl IdFiles {
    /// Starts a thread that runs [`Self::erase_stale`] soon, and then at intervals until the store is dropped. The thread
    /// also keeps the files to their share of the disk.
    ///
    /// # Errors
    /// If the system provides no thread.
    pub fn keep_house(&self, store: &Arc<dyn Store>, housekeeping: Housekeeping) -> io::Result<()> {
        let ids = Self {
            files: self.files.clone(),
            queues: None,
        };
        let store = Arc::downgrade(store);
        let interval = housekeeping.interval;
        let soon = interval.min(ERASE_RETRY);
        let mut budget = DiskBudget::new(housekeeping.folder, housekeeping.is_foreign);

        let passes = move || {
            let mut pause = soon;
            while store.strong_count() > 0 {
                let step = pause.min(SHARE_INTERVAL);
                thread::sleep(step);
                pause -= step;
                budget.enforce(&ids.files, &store);
                if !pause.is_zero() {
                    continue;
                }

                let mut after_each = || budget.enforce(&ids.files, &store);
                let failures = ids.pass(&store, housekeeping.read_barrier, &mut after_each);
                pause = interval;
                if failures > 0 {
                    tracing::warn!(
                        failures,
                        "some id files could not be checked or erased; trying again later"
                    );
                    pause = soon;
                }
            }
        };
        Thread::needed("drover-id-erase").spawn(passes).map(drop)
    }

    /// Erases the ids of deleted records from the files of every stream. Returns for how many streams that has failed.
    /// It blocks, but holds the store only for one stream at a time, so that the store can be closed meanwhile.
    pub fn erase_stale(&self, store: &Weak<dyn Store>, read_barrier: ReadBarrier) -> usize {
        self.pass(store, read_barrier, &mut || {})
    }

    /// Does [`Self::erase_stale`], and calls `after_each` between the streams, because a pass can take hours.
    fn pass(
        &self,
        store: &Weak<dyn Store>,
        read_barrier: ReadBarrier,
        after_each: &mut dyn FnMut(),
    ) -> usize {
        let mut failures = 0;
        for stream in self.files.streams() {
            let began = Instant::now();
            let Some(store) = store.upgrade() else {
                break;
            };
            let inspection = self.inspect(stream, &*store, read_barrier);
            drop(store);

            let has_succeeded = inspection.is_ok_and(|inspection| self.erase_deleted(&inspection).is_ok());
            failures += usize::from(!has_succeeded);
            Pace::Shared.pause_after(began.elapsed());
            after_each();
        }
        failures
    }

    /// The eraser's first step for a stream, which compares its files with the store. It blocks.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn inspect(
        &self,
        stream: Stream,
        store: &dyn Store,
        read_barrier: ReadBarrier,
    ) -> Result<Inspection, StoreError> {
        let summary = self.files.open(stream);
        let remedy = match summary
            .as_ref()
            .map(|summary| compare(summary, store, read_barrier))
        {
            None | Some(Err(StoreError::Damaged)) => Remedy::Erase,
            Some(remedy) => remedy?,
        };
        let key = summary.map(|summary| summary.key);
        Ok(Inspection { stream, key, remedy })
    }

    /// The eraser's second step for a stream, which changes its files. They may have been extended or replaced since
    /// the inspection.
    ///
    /// # Errors
    /// If a file that may list deleted records cannot be removed.
    pub fn erase_deleted(&self, inspection: &Inspection) -> io::Result<Erasure> {
        let files: &Files = &self.files;
        let _writing = files.lock(inspection.stream);
        let erase = || files.disk.erase(inspection.stream).map(|()| Erasure::Erased);

        let Some(mut summary) = files.open(inspection.stream) else {
            return erase();
        };
        if Some(summary.key) != inspection.key {
            return Ok(Erasure::Kept);
        }

        let erasure = match &inspection.remedy {
            Remedy::Keep => Erasure::Kept,
            Remedy::Trim(remainder) if files.trim(&mut summary, remainder).is_ok() => Erasure::Trimmed,
            // Deleted ids must go even if the disk has no room for trimmed files.
            Remedy::Trim(_) | Remedy::Erase => return erase(),
        };
        files.remove_unlisted(&summary)?;
        Ok(erasure)
    }
}

/// Finds out what the files with this summary need.
fn compare(summary: &Summary, store: &dyn Store, read_barrier: ReadBarrier) -> Result<Remedy, StoreError> {
    let mut highest_missing = None;
    for probe in summary.probes() {
        let stored = wait(|done| store.index(summary.stream, probe.from, probe.max, done))?;
        if !probe.accepts(&stored) {
            return Ok(Remedy::Erase);
        }
        highest_missing = highest_missing.max(probe.highest_missing(&stored));
    }

    // The barrier is read after the probes, so that it covers each deletion that they have seen.
    let barrier = read_barrier(store, summary.stream)?.min(summary.end());
    if highest_missing >= Some(barrier) {
        return Ok(Remedy::Erase);
    }

    let remainder = list_below(barrier, summary.stream, store)?;
    if summary.is_trimmed_to(&remainder) {
        return Ok(Remedy::Keep);
    }
    Ok(Remedy::Trim(remainder))
}

/// Lists the numbers of the stream's records below `barrier`.
fn list_below(barrier: u64, stream: Stream, store: &dyn Store) -> Result<Remainder, StoreError> {
    let mut remainder = Remainder::below(barrier);
    let mut from = 0;
    let mut max = FIRST_PAGE_ENTRIES;
    while from < barrier {
        let page = wait(|done| store.index(stream, from, max, done))?;
        for entry in page.iter().take_while(|entry| entry.seq < barrier) {
            remainder.push(entry.seq);
        }

        // Only a full page can be followed by another.
        from = page.get(max - 1).map_or(barrier, |last| last.seq + 1);
        max = PAGE_ENTRIES_MAX.min(2 * max);
    }
    Ok(remainder)
}
