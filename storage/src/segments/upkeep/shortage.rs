//! What gives space back on a disk that is short of it, besides the rewriting of sealed segments. Deleted records may
//! also lie in the segments that are still being written, and in those that a backup holds.

use super::candidates;
use crate::internal::space::Purpose;
use crate::segments::layout::manifest::{self, Usage};
use crate::segments::state::Core;
use crate::segments::write::Writing;
use std::collections::HashSet;

/// An open segment is ended early only once it has 1/`EARLY_END_DIVISOR` of the segment size.
const EARLY_END_DIVISOR: u64 = 16;
/// A workspace's share of the disk also counts its control records, which the log does not know. They are taken to add
/// up to 1/`CONTROL_DIVISOR` to its usage.
const CONTROL_DIVISOR: u64 = 8;

/// If the disk is short, has the writers end the segments that hold deleted records, because only sealed ones can be
/// rewritten. `with_dead` has the numbers of those segments, and loses the ones that are no longer open.
pub(super) fn end_open_segments(writing: &Writing, with_dead: &mut HashSet<u64>) {
    let core = &*writing.core;
    let mut hot = core.view.read().hot.clone();
    with_dead.retain(|number| hot.iter().any(|segment| segment.number == *number));

    let length_min = core.options.segment_bytes / EARLY_END_DIVISOR;
    hot.retain(|segment| with_dead.contains(&segment.number) && segment.read().of.length >= length_min);
    for segment in hot {
        let gauge = core.gauge();
        if !gauge.is_short() || !gauge.allows(Purpose::Relief, length_min) {
            return;
        }
        if writing.end_segment(segment.writer, segment.number).is_ok() {
            with_dead.remove(&segment.number);
        }
    }
}

/// Ends the running backups if the deleted data that they keep on the disk is the reason why somebody's writes are
/// refused. Call it when nothing else can be freed.
pub(super) fn end_backups(core: &Core) {
    let gauge = core.gauge();
    if !gauge.is_short() {
        return;
    }
    let held_bytes = core.holds.bytes(&core.sealed());
    let tolerated_bytes = candidates::tolerated_bytes(core);
    if held_bytes < tolerated_bytes {
        return;
    }

    let without_backups = gauge.after_freeing(held_bytes);
    let share_would_fit = |usage: u64| {
        let with_control = usage.saturating_add(usage / CONTROL_DIVISOR);
        gauge.refuses(with_control) && !without_backups.refuses(usage)
    };
    let usages = usages(core);
    let has_neighbours = usages.len() > 1;

    // A large commit is refused while the disk is not quite full yet.
    let commit_would_fit = !gauge.allows(Purpose::Records, tolerated_bytes) && !without_backups.is_full();
    let is_in_the_way = commit_would_fit || (has_neighbours && usages.into_iter().any(share_would_fit));

    if is_in_the_way && core.holds.end_all() > 0 {
        tracing::warn!(
            held_mib = held_bytes >> 20,
            "ending the running backups: the deleted data that they keep on the disk makes the relay refuse writes"
        );
    }
}

/// The usage of each realm that stores anything. If the manifest cannot be read, the others are still returned.
fn usages(core: &Core) -> Vec<u64> {
    let recent: Vec<_> = core.view.read().lock_hot().usages(None).collect();
    let mut all = manifest::load(&*core.control).unwrap_or_default().usage;
    for (realm, Usage { lsn, bytes }) in recent {
        all.entry(realm).or_default().update(lsn, bytes);
    }
    let bytes = all.into_values().map(|usage| usage.bytes);
    bytes.filter(|bytes| *bytes > 0).collect()
}
