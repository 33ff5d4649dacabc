//! The thread that rewrites sealed segments. Each round of its loop does at most one compaction: it frees space if it
//! can, or else goes on with an erasure pass, or else sorts. No writer ever waits for it.
//!
//! A backup holds all segments of its moment. They are rewritten only while the disk has ample room for the copies.
//! Otherwise erasure and sorting wait for the backup to end, and only the space of newer segments is freed meanwhile.

use super::candidates::{self, Inputs};
use super::dead::Dead;
use super::erase::Pass;
use super::steps::{Steps, Stopped};
use super::{compact, release, shortage};
use crate::segments::read::catalog::ROW_BYTES;
use crate::segments::state::Core;
use crate::segments::state::agenda::{News, Waiters};
use crate::segments::write::Writing;
use std::mem::take;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How often the thread reads the disk's free space. It cannot wait for a request, because other files can fill the
/// disk, and the log then gets no requests.
const WATCH: Duration = Duration::from_secs(1);
/// Sorting follows each erasure pass. It begins earlier once new segments have added this many rows to the catalog, which
/// take about 50 MiB of memory.
const UNSORTED_ROWS_MAX: usize = 1 << 20;
/// Sorting is urgent while the catalog takes more than 1/`CATALOG_DIVISOR` of the relay's memory.
const CATALOG_DIVISOR: u64 = 4;

/// The state of the thread.
struct Compactor<'a> {
    writing: &'a Writing,
    core: &'a Core,
    dead: Dead,
    waiters: Waiters,
    /// Whether a segment may have become worth freeing.
    wants_freeing: bool,
    /// When the gauge was last read for [`WATCH`].
    watched_at: Instant,
    pass: Option<Pass>,
    wants_sorting: bool,
    /// The index rows of the segments that were sealed since sorting last ended.
    unsorted_rows: usize,
}

/// The thread's main loop.
pub(crate) fn run(writing: &Writing) {
    let core = &*writing.core;
    let mut compactor = Compactor {
        writing,
        core,
        dead: Dead::default(),
        waiters: Waiters::default(),
        wants_freeing: true,
        watched_at: Instant::now(),
        pass: None,
        wants_sorting: is_catalog_too_large(core),
        unsorted_rows: 0,
    };
    if let Err(stopped) = compactor.dead.count_all(core, &urgent_if_short(core)) {
        stopped.report("deleted records could not be counted");
    }

    let mut is_busy = true;
    loop {
        let news = core.agenda.take(if is_busy { Duration::ZERO } else { WATCH });
        if core.tasks_closed() {
            return;
        }
        compactor.take_in(news);
        is_busy = compactor.free() || compactor.erase() || compactor.sort();
    }
}

/// The pace for work that frees space: it runs without pauses while the disk is short of space.
fn urgent_if_short(core: &Core) -> Steps<'_> {
    Steps::new(core, || core.gauge().is_short())
}

fn is_catalog_too_large(core: &Core) -> bool {
    let rows: u64 = core.sealed().iter().map(|it| u64::from(it.summary.rows)).sum();
    rows * ROW_BYTES > core.options.memory_bytes / CATALOG_DIVISOR
}

impl Compactor<'_> {
    /// Counts the new deletions, and notes which jobs are due.
    fn take_in(&mut self, news: News) {
        let core = self.core;
        self.waiters.add(news.waiters);
        self.unsorted_rows += news.sealed_rows;
        self.wants_sorting |= self.unsorted_rows > UNSORTED_ROWS_MAX;
        self.wants_freeing |= news.wants_freeing;

        let is_short = || core.gauge().is_short();
        if self.watched_at.elapsed() >= WATCH {
            self.watched_at = Instant::now();
            self.wants_freeing |= is_short();
        }

        // Queues delete with every delivery, so a deletion alone does not start a search of all segments.
        let steps = urgent_if_short(core);
        let mut has_hit_sealed = false;
        for (stream, ranges) in &news.deleted {
            match self.dead.count(core, &steps, *stream, ranges) {
                Ok(segments) => {
                    has_hit_sealed |= !segments.is_empty();
                    self.wants_freeing |= segments.iter().any(|it| candidates::is_mostly_dead(it));
                }
                Err(stopped) => stopped.report("deleted records could not be counted"),
            }
        }
        self.wants_freeing |= has_hit_sealed && is_short();

        shortage::end_open_segments(self.writing, &mut self.dead.in_hot);
    }

    /// Frees the space of some segments. Returns whether there may be more to do.
    fn free(&mut self) -> bool {
        if !take(&mut self.wants_freeing) {
            return false;
        }

        let core = self.core;
        let chosen = candidates::to_free(core, &Steps::new(core, || false));
        if self.rewrite_chosen(&urgent_if_short(core), chosen) {
            return true;
        }
        shortage::end_backups(core);
        self.waiters.freeing.clear();
        false
    }

    /// Begins, continues or ends an erasure pass. Returns whether there may be more to do.
    fn erase(&mut self) -> bool {
        let core = self.core;
        let steps = urgent_if_short(core);
        let Some(mut pass) = self.pass.take() else {
            if !self.waiters.erasure.is_empty() {
                let counted = self.dead.count_all(core, &steps);
                self.pass = Some(Pass::begin(core, take(&mut self.waiters.erasure), counted));
            }
            return self.pass.is_some();
        };

        if candidates::waits_for_backups(core) {
            self.pass = pass.wait_for_backups();
            return self.pass.is_none();
        }
        let Some(inputs) = pass.next_inputs(core, &steps) else {
            pass.finish(self.writing);
            self.end_day();
            return true;
        };

        let numbers = Vec::from_iter(inputs.iter().map(|segment| segment.of.number));
        if let Err(stopped) = self.rewrite(&steps, inputs) {
            pass.note_failure(&numbers, stopped);
        }
        self.pass = Some(pass);
        true
    }

    /// Makes sorting due, and takes one day off the time for which segments of old records are kept apart.
    fn end_day(&mut self) {
        self.wants_sorting = true;
        if self.dead.ages.end_day() {
            for segment in self.core.sealed().iter() {
                let days = segment.apart_days.load(Relaxed);
                segment.apart_days.store(days.saturating_sub(1), Relaxed);
            }
        }
    }

    /// Sorts some segments. Returns whether there may be more to do.
    fn sort(&mut self) -> bool {
        let core = self.core;
        if !self.wants_sorting || candidates::sorting_waits_for_backups(core) {
            return false;
        }

        let is_urgent = is_catalog_too_large(core);
        let steps = Steps::new(core, move || is_urgent || core.gauge().is_short());
        let goes_on = self.rewrite_chosen(&steps, candidates::to_sort(core, &steps));
        if !goes_on {
            self.wants_sorting = false;
            self.unsorted_rows = 0;
        }
        goes_on
    }

    /// Compacts the chosen segments, and logs a failure. Returns whether it is worth choosing again.
    fn rewrite_chosen(&mut self, steps: &Steps<'_>, chosen: Result<Inputs, Stopped>) -> bool {
        const FAILED: &str = "segments could not be rewritten";
        let Ok(inputs) = chosen.inspect_err(|stopped| stopped.report(FAILED)) else {
            return false;
        };
        if inputs.is_empty() {
            return false;
        }

        // A damaged segment is passed over from now on, so the next choice is another.
        let rewritten = self
            .rewrite(steps, inputs)
            .inspect_err(|stopped| stopped.report(FAILED));
        rewritten.err().is_none_or(|stopped| stopped.is_damage())
    }

    /// Compacts segments and frees their files. After a failure that will not clear up soon, those at fault are passed
    /// over until the next erasure pass.
    fn rewrite(&mut self, steps: &Steps<'_>, inputs: Inputs) -> Result<(), Stopped> {
        let core = self.core;
        if let Err(stopped) = compact::compact(core, steps, &self.dead.ages, &inputs) {
            for segment in compact::at_fault(core, steps, inputs, &stopped) {
                segment.is_passed_over.store(true, Relaxed);
            }
            self.wants_freeing |= stopped.is_damage();
            return Err(stopped);
        }
        tracing::debug!(segments = inputs.len(), "rewrote segments");
        release::release(core, steps, inputs);

        // The new segments may be small enough to be merged with others.
        self.wants_freeing = true;
        self.writing.maintenance.retry_sealing();
        Ok(())
    }
}
