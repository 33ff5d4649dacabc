//! Erasure removes every deleted record from the log's files, however little space that frees. The caller first makes
//! the writers end their open segments, if those may hold deleted records, and then waits for a [`Pass`] on the
//! compactor's thread. The pass compacts each segment that holds a deleted record, and then each that names an emptied
//! queue, inbox or realm. It fails if a segment is damaged, or if its live records exceed [`candidates::room`].

use super::candidates::{self, Inputs};
use super::forget::{self, EmptyRealms};
use super::steps::{Steps, Stopped};
use crate::StoreError;
use crate::segments::read::view::{Hot, Sealed};
use crate::segments::state::Core;
use crate::segments::state::agenda::ErasureWaiter;
use crate::segments::write::Writing;
use crate::segments::write::maintenance::{Task, lock};
use drover_common::pace::Pace;
use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How long a pass that has begun waits for room beside a backup. That outlasts most increments, which would otherwise
/// interrupt a long pass again and again.
const BACKUP_PATIENCE: Duration = Duration::from_secs(120);

/// A handle that requests erasure without keeping the log open.
pub(crate) struct LogEraser(pub(crate) Arc<Writing>);

impl LogEraser {
    /// Removes what was deleted before this call from all files but those that running backups keep. Blocks. Fails at
    /// once if erasure [waits for backups](Self::waits_for_backups).
    pub(crate) fn erase(&self) -> Result<(), StoreError> {
        let writing = &*self.0;
        if self.waits_for_backups() {
            return Err(StoreError::NotCommitted);
        }

        // A segment can be rewritten only after its writer has ended it, by moving on to a new one, and a sealer has
        // written its index file. If only one writer was ever used, a deleted record is in the segment of its deletion or
        // in an earlier one, which has ended already. So it is enough to end the segments that delete records or empty a
        // realm. With several writers, the record may be in another writer's open segment, so all with commits must end.
        let has_spilled = writing.has_spilled.load(Relaxed);
        let ends = |hot: &Hot| {
            let empties_realm = hot.usage.values().any(|usage| usage.bytes == 0);
            !hot.held.deletes.is_empty() || empties_realm || (has_spilled && hot.held.first_lsn.is_some())
        };
        let ending: Vec<(u64, usize)> = {
            let view = writing.core.view.read();
            let hot = view.hot.iter().filter(|hot| ends(&hot.read()));
            hot.map(|hot| (hot.number, hot.writer)).collect()
        };
        for &(number, writer) in &ending {
            writing.end_segment(writer, number)?;
        }

        writing.wait(|answer| {
            let ended = ending.iter().map(|(number, _)| *number).collect();
            let waiter = ErasureWaiter { ended, answer };
            lock(&writing.maintenance.waiters).erasure.push(waiter);
            writing.maintenance.request(Task::Compact);
        })
    }

    /// Whether an export or a snapshot is reading the log.
    pub(crate) fn has_backup(&self) -> bool {
        !self.0.core.pins.is_empty()
    }

    /// Whether the disk has too little room to erase beside the running backups.
    pub(crate) fn waits_for_backups(&self) -> bool {
        candidates::waits_for_backups(&self.0.core)
    }

    /// The pace for background work that is not urgent.
    pub(crate) fn pace(&self) -> Pace {
        self.0.core.pace(|| false)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.core.closed()
    }
}

/// An erasure pass in progress. Dropping it fails its callers.
pub(super) struct Pass {
    waiters: Vec<ErasureWaiter>,
    empty_realms: EmptyRealms,
    /// The numbers of the segments that are still to be rewritten in this stage. Some may have been replaced meanwhile.
    pending: HashSet<u64>,
    /// Whether the first stage, which removes the deleted records, is over. A deletion cannot be dropped before that.
    has_erased_records: bool,
    waits_since: Option<Instant>,
    /// The first failure. It does not stop the rest of the pass.
    result: Result<(), Stopped>,
}

impl Pass {
    /// Begins a pass for these callers. `counted` is the result of counting all deletions, which must come first.
    pub(super) fn begin(core: &Core, mut waiters: Vec<ErasureWaiter>, counted: Result<(), Stopped>) -> Self {
        // A pass covers only the segments that are sealed when it begins. A caller whose segments are not sealed yet is
        // dropped here, which makes its call fail.
        let unsealed: Vec<u64> = core.view.read().hot.iter().map(|hot| hot.number).collect();
        waiters.retain(|waiter| !waiter.ended.iter().any(|number| unsealed.contains(number)));

        // Each pass tries the segments again that have failed. Their damaged records may have been deleted by now.
        for segment in core.sealed().iter() {
            segment
                .is_passed_over
                .store(segment.is_undecided.load(Relaxed), Relaxed);
        }

        let (empty_realms, found) = match EmptyRealms::find(core) {
            Ok(empty_realms) => (empty_realms, Ok(())),
            Err(stopped) => (EmptyRealms::default(), Err(stopped)),
        };
        Self {
            waiters,
            empty_realms,
            pending: numbers_of(core, |segment| segment.dead_bytes.load(Relaxed) > 0),
            has_erased_records: false,
            waits_since: None,
            result: counted.and(found),
        }
    }

    /// Notes that a backup is in the way. Returns the pass, unless it has waited too long.
    pub(super) fn wait_for_backups(mut self) -> Option<Self> {
        let waits_since = *self.waits_since.get_or_insert_with(Instant::now);
        (waits_since.elapsed() < BACKUP_PATIENCE).then_some(self)
    }

    /// The segments to rewrite next, or `None` if the pass has done all that it can.
    pub(super) fn next_inputs(&mut self, core: &Core, steps: &Steps<'_>) -> Option<Inputs> {
        self.waits_since = None;
        loop {
            let inputs = match candidates::to_erase(core, steps, &self.pending) {
                Ok(inputs) => inputs,
                Err(stopped) => {
                    self.fail(stopped);
                    return None;
                }
            };

            if inputs.is_empty() {
                if !self.begin_next_stage(core) {
                    return None;
                }
            } else if candidates::live_bytes(&inputs) <= candidates::room(core) {
                return Some(inputs);
            } else {
                let numbers = Vec::from_iter(inputs.iter().map(|segment| segment.of.number));
                self.note_failure(&numbers, io::Error::from(io::ErrorKind::StorageFull).into());
            }
        }
    }

    /// Ends a stage. Returns whether another follows.
    fn begin_next_stage(&mut self, core: &Core) -> bool {
        // A pending segment that still exists could not be rewritten, so the pass fails.
        for segment in core.sealed().iter() {
            if !self.pending.contains(&segment.of.number) {
                continue;
            }
            if segment.is_undecided.load(Relaxed) {
                self.fail(Stopped::Undecided);
            } else {
                self.fail(StoreError::Damaged.into());
            }
        }

        if std::mem::replace(&mut self.has_erased_records, true) {
            return false;
        }
        self.pending = numbers_of(core, |segment| {
            segment.has_transient_deletions || self.empty_realms.may_be_named_in(segment)
        });
        true
    }

    /// Notes that the segments with these numbers could not be rewritten.
    pub(super) fn note_failure(&mut self, numbers: &[u64], stopped: Stopped) {
        // After damage, the segments stay pending, so that the undamaged ones among them are chosen again.
        if !stopped.is_damage() {
            self.pending.retain(|number| !numbers.contains(number));
        }
        self.fail(stopped);
    }

    /// Records a failure. The first one is kept, except that any later failure replaces one for damage. A pass is
    /// retried soon only if it has failed for a reason other than damage.
    fn fail(&mut self, stopped: Stopped) {
        if self.result.as_ref().err().is_none_or(Stopped::is_damage) {
            self.result = Err(stopped);
        }
    }

    /// Tidies the manifest, and answers the callers.
    pub(super) fn finish(mut self, writing: &Writing) {
        // The usages stay after a failure, so that the next pass looks for the realms' names again.
        if self.result.is_ok() {
            self.result = self.empty_realms.forget(writing);
        }
        if let Err(stopped) = forget::replaced_segments(&writing.core) {
            self.fail(stopped);
        }

        let answer = self.result.map_err(|stopped| {
            stopped.report("deleted records could not be erased from the log");
            match stopped {
                Stopped::Store(error) => error,
                Stopped::Undecided => StoreError::Unknown,
                Stopped::Closed | Stopped::Io(_) => StoreError::NotCommitted,
            }
        });
        for waiter in self.waiters {
            let _ = waiter.answer.send(answer);
        }
    }
}

/// The numbers of the sealed segments that match.
fn numbers_of(core: &Core, matches: impl Fn(&Sealed) -> bool) -> HashSet<u64> {
    let sealed = core.sealed();
    let matching = sealed.iter().filter(|segment| matches(segment));
    matching.map(|segment| segment.of.number).collect()
}
