//! Chooses the inputs of the next compaction. There are three reasons for one: to free space, to erase deleted records,
//! and to sort. The inputs always belong to one [node](super::placement), so that nothing sorted is mixed again.

use super::compact::Stopped;
use super::compactor::Steps;
use super::placement::{self, Node, Paths, SMALL_DIVISOR};
use super::view::Sealed;
use super::{Core, Purpose};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A segment is rewritten once 1/`DEAD_DIVISOR` of its record bytes are dead (deleted), or 1/`DEAD_DIVISOR_DISK_FULL`
/// on a full disk.
const DEAD_DIVISOR: u64 = 2;
const DEAD_DIVISOR_DISK_FULL: u64 = 8;
/// Small segments are merged only in a compaction that has this many inputs or more.
const SMALL_COUNT: usize = 4;
/// The most segments that one compaction rewrites. Their files must fit into the cache of open files.
const INPUTS_MAX: usize = 24;
/// A compaction that frees space copies at most this many segments' worth of live records. That bounds the disk space
/// that it takes before its inputs are freed.
const FREEING_SEGMENTS_MAX: u64 = 2;
/// The same for a compaction that sorts or erases. The more it takes, the further down the trie it moves the records.
const SORTING_SEGMENTS_MAX: u64 = 8;
/// Sorting leaves 1/`SORTING_RESERVE_DIVISOR` of the log's size free, on top of the disk's reserve. A snapshot keeps the
/// replaced files from being freed, and sorting must not fill the disk meanwhile.
const SORTING_RESERVE_DIVISOR: u64 = 16;
/// A node's capacity is 1/`CAPACITY_DIVISOR` of the log's size, within limits.
const CAPACITY_DIVISOR: u64 = 256;

/// The segments that one compaction rewrites. Empty if there is nothing to do.
pub(super) type Inputs = Vec<Arc<Sealed>>;

/// Segments that are [worth freeing](is_worth_freeing), and small ones to merge.
pub(super) fn to_free(core: &Core, steps: &Steps<'_>) -> Result<Inputs, Stopped> {
    // An import runs without compactions to save memory.
    if core.is_importing.load(Relaxed) {
        return Ok(Vec::new());
    }

    let segment_bytes = core.options.segment_bytes;
    let room = room(core).min(FREEING_SEGMENTS_MAX * segment_bytes);
    let is_disk_full = !core.has_room(Purpose::Records);
    let is_dead = |segment: &Sealed| is_worth_freeing(segment, is_disk_full);
    // A segment can be full although its records are few bytes, if they are tiny.
    let is_small = |segment: &Sealed| {
        segment.live_bytes() * SMALL_DIVISOR < segment_bytes && segment.of.length < segment_bytes
    };
    let is_candidate = |segment: &Sealed| {
        !segment.compaction_failed.load(Relaxed) && (is_dead(segment) || is_small(segment))
    };

    let mut only_small = Vec::new();
    for mut segments in by_node(core, steps, &is_candidate)?.into_values() {
        segments.sort_by_cached_key(|segment| (!is_dead(segment), segment.live_bytes()));
        let mut inputs = fitting(segments, room);
        if inputs.len() < SMALL_COUNT {
            inputs.retain(|segment| is_dead(segment));
        }

        if inputs.first().is_some_and(|segment| is_dead(segment)) {
            return Ok(inputs);
        }
        if inputs.len() > only_small.len() {
            only_small = inputs;
        }
    }
    Ok(only_small)
}

/// Some of the segments with these numbers. If the disk has little room, it is a single one, which may not fit.
pub(super) fn to_erase(core: &Core, steps: &Steps<'_>, numbers: &HashSet<u64>) -> Result<Inputs, Stopped> {
    let mut nodes = by_node(core, steps, &|segment| numbers.contains(&segment.of.number))?;
    let Some((_, mut segments)) = nodes.pop_first() else {
        return Ok(Vec::new());
    };
    let smallest = segments
        .iter()
        .min_by_key(|segment| segment.live_bytes())
        .cloned();

    // The inputs of a failed compaction are tried one at a time, so that a damaged one holds up no other.
    segments.retain(|segment| !segment.compaction_failed.load(Relaxed));
    let inputs = fitting(segments, sorting_room(core));
    if inputs.is_empty() {
        return Ok(Vec::from_iter(smallest));
    }
    Ok(inputs)
}

/// Segments of the highest node that holds more than its capacity.
pub(super) fn to_sort(core: &Core, steps: &Steps<'_>) -> Result<Inputs, Stopped> {
    let capacity = node_capacity(core);
    let room = sorting_room(core);
    if room <= capacity || core.is_importing.load(Relaxed) {
        return Ok(Vec::new());
    }

    for mut segments in
        by_node(core, steps, &|segment| !segment.compaction_failed.load(Relaxed))?.into_values()
    {
        segments.retain(|segment| segment.placement.get().is_some_and(|placed| !placed.is_final));

        // Inputs that fit the node would only return to it.
        let inputs = fitting(segments, room);
        if live_bytes(&inputs) > capacity {
            return Ok(inputs);
        }
    }
    Ok(Vec::new())
}

/// Whether so much of the segment is deleted that rewriting it pays. On a full disk, less is enough.
pub(super) fn is_worth_freeing(segment: &Sealed, is_disk_full: bool) -> bool {
    let divisor = if is_disk_full {
        DEAD_DIVISOR_DISK_FULL
    } else {
        DEAD_DIVISOR
    };
    let all_bytes = segment.summary.record_bytes;
    let dead_bytes = all_bytes - segment.live_bytes();
    dead_bytes > 0 && dead_bytes * divisor >= all_bytes
}

/// The bytes that a node of the trie may hold. Erasing a small tenant rewrites at most this much at each level. It grows
/// with the log, so that a large log does not fall into very many files.
pub(super) fn node_capacity(core: &Core) -> u64 {
    let segment_bytes = core.options.segment_bytes;
    (log_bytes(core) / CAPACITY_DIVISOR).clamp(segment_bytes / 2, SORTING_SEGMENTS_MAX * segment_bytes / 2)
}

/// The most bytes of live records that any compaction may copy. It may use as much of the disk's reserve as a deletion.
pub(super) fn room(core: &Core) -> u64 {
    room_above(core, core.reserve_for(Purpose::Deletions))
}

/// The length of these segments' records that are not known to be deleted.
pub(super) fn live_bytes(segments: &[Arc<Sealed>]) -> u64 {
    segments.iter().map(|segment| segment.live_bytes()).sum()
}

fn sorting_room(core: &Core) -> u64 {
    let reserve = core.reserve_for(Purpose::Records) + log_bytes(core) / SORTING_RESERVE_DIVISOR;
    room_above(core, reserve).min(SORTING_SEGMENTS_MAX * core.options.segment_bytes)
}

/// Half of the disk's free space above `reserve`, because the new segments' indexes need space too.
fn room_above(core: &Core, reserve: u64) -> u64 {
    let reserve = reserve.max(core.kept_free.bytes());
    // If free space is unknown, attempt the write.
    let free = core.files.disk.free_bytes(&core.files.folder);
    free.map_or(u64::MAX, |free| free.saturating_sub(reserve) / 2)
}

fn log_bytes(core: &Core) -> u64 {
    let sealed = core.view.read().sealed.clone();
    live_bytes(&sealed)
}

/// The sealed segments that are wanted, by their nodes, oldest first.
fn by_node(
    core: &Core,
    steps: &Steps<'_>,
    is_wanted: &dyn Fn(&Sealed) -> bool,
) -> Result<BTreeMap<Option<Node>, Inputs>, Stopped> {
    let sealed = core.view.read().sealed.clone();
    let mut paths = Paths::new(core);
    let mut nodes = BTreeMap::<_, Inputs>::new();
    for segment in sealed.iter().filter(|segment| is_wanted(segment)) {
        let placement = placement::of(core, segment, &mut paths, steps)?;
        nodes.entry(placement.node).or_default().push(segment.clone());
    }
    Ok(nodes)
}

/// Takes segments in the order given, and passes over those whose live records no longer fit into `room` bytes.
fn fitting(segments: Inputs, mut room: u64) -> Inputs {
    let mut taken = Vec::new();
    for segment in segments {
        let bytes = segment.live_bytes();
        if taken.len() < INPUTS_MAX && bytes <= room {
            room -= bytes;
            taken.push(segment);
        }
    }
    taken
}
