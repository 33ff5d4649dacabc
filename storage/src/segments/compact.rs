//! Compaction frees the space of deleted records: it rewrites sealed segments that are at least half deleted (an eighth
//! on a full disk), with their live records sorted by stream and number. Small segments are merged too, if that makes
//! at least four inputs. A deletion is itself an entry in the log. It is carried over into the new segments while
//! another segment still holds the deleted records, or while it is the only evidence of the highest number that its
//! stream has used. For a queue or inbox, that number is recorded in the kind's floor (`Kind::floor`) instead. This
//! file also counts each segment's deleted (*dead*) bytes, by which the inputs are chosen.
//!
//! Compaction writes files that no reader sees yet, in small steps with pauses, and blocks nobody. One commit of the
//! manifest switches to the new segments. Reads in progress keep the old files open.

use super::cursor::{Cursor, Source};
use super::index::{Position, Row};
use super::maintenance;
use super::manifest::{Change, State};
use super::ranges::Ranges;
use super::reader::{Reader, Route};
use super::rewrite::{Finished, Rewriter};
use super::view::Sealed;
use super::{Core, Purpose};
use crate::StoreError;
use crate::internal::pace::Pace;
use crate::stream::{Append, Stream};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Bytes of records that are read and written in one step.
const STEP_BYTES: usize = 256 * 1024;
/// A compaction pauses three times as long as each step took, up to 50 ms, so that it works about a quarter of the
/// time.
const PACE: Pace = Pace::pausing(3).at_most_ms(50);
/// A segment is rewritten once 1/`DEAD_DIVISOR` of its record bytes are dead (deleted), or 1/`DEAD_DIVISOR_DISK_FULL`
/// on a full disk.
const DEAD_DIVISOR: u64 = 2;
const DEAD_DIVISOR_DISK_FULL: u64 = 8;
/// A segment is *small* if its live records take less than 1/`SMALL_DIVISOR` of the target segment size. Small segments
/// are merged only in a compaction that has `SMALL_COUNT` or more inputs.
pub(super) const SMALL_DIVISOR: u64 = 4;
const SMALL_COUNT: usize = 4;
/// The most segments that one compaction rewrites.
const INPUTS_MAX: usize = 16;
/// One compaction copies at most this many segments' worth of live records. That bounds the disk space that it takes
/// before its inputs are freed.
const COPIED_SEGMENTS_MAX: u64 = 2;

/// A stream's index rows in the input segments.
type StreamRows = Vec<(Arc<Sealed>, Row)>;

/// Why a compaction ended early. Readers then still see the old segments.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stopped {
    #[error("the log is being closed")]
    Closed,
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The most bytes of live records that one compaction may copy. The usable space is the disk's free space minus the
/// reserve that no write may use, not even a deletion. The result is half of that, because the new indexes need space
/// too.
pub(super) fn room(core: &Core) -> u64 {
    // If free space is unknown, attempt the write.
    let free = core.files.disk.free_bytes(&core.files.folder);
    free.map_or(u64::MAX, |free| {
        let reserve = core.reserve_for(Purpose::Deletions);
        free.saturating_sub(reserve.max(core.kept_free.bytes())) / 2
    })
}

/// Chooses the inputs of the next compaction. Empty if no segment is worth rewriting.
pub(super) fn candidates(core: &Core) -> Vec<Arc<Sealed>> {
    // An import runs without compactions to save memory.
    if core.is_importing.load(Ordering::Relaxed) {
        return Vec::new();
    }

    let sealed = core.view.read().sealed.clone();
    let segment_bytes = core.options.segment_bytes;
    let mut room = room(core).min(COPIED_SEGMENTS_MAX * segment_bytes);
    let live = Sealed::live_bytes;

    // On a full disk, fewer dead bytes justify a rewrite.
    let dead_divisor = if core.has_room(Purpose::Records) {
        DEAD_DIVISOR
    } else {
        DEAD_DIVISOR_DISK_FULL
    };
    let is_dead = |segment: &Sealed| {
        let all_bytes = segment.summary.record_bytes;
        let live_bytes = live(segment);
        live_bytes < all_bytes && (all_bytes - live_bytes) * dead_divisor >= all_bytes
    };
    let is_small = |segment: &Sealed| live(segment) * SMALL_DIVISOR < segment_bytes;
    let (mut dead, small): (Vec<_>, Vec<_>) = sealed
        .iter()
        .filter(|segment| !segment.compaction_failed.load(Ordering::Relaxed))
        .filter(|segment| is_dead(segment) || is_small(segment))
        .cloned()
        .partition(|segment| is_dead(segment));
    // The sort keys are cached, because concurrent deletions must not change the order during the sort.
    dead.sort_by_cached_key(|segment| live(segment));

    let mut take = |segments: Vec<Arc<Sealed>>| {
        let mut taken = Vec::new();
        for segment in segments {
            if taken.len() < INPUTS_MAX && live(&segment) <= room {
                room -= live(&segment);
                taken.push(segment);
            }
        }
        taken
    };
    let mut chosen = take(dead);
    let small = take(small);

    // Small segments are included only if the compaction then has enough inputs to be worth it.
    if chosen.len() + small.len() >= SMALL_COUNT {
        chosen.extend(small);
        chosen.truncate(INPUTS_MAX);
    }
    chosen
}

/// Adds the deleted records to the `dead_bytes` of the sealed segments that hold them.
pub(super) fn count(reader: &Reader, stream: Stream, ranges: &Ranges) -> Result<(), StoreError> {
    // Each row locates the stream's entries in the index of one sealed segment.
    let route = reader.current_route(stream)?;
    for (sealed, row) in &route.rows {
        // This also marks the ranges as counted.
        let dead = sealed.newly_dead(stream, ranges, row.first, row.last);
        let Some((first, _)) = dead.first() else { continue };

        let mut cursor = Cursor {
            sources: vec![Source::cold(sealed, *row)],
            deleted: Ranges::default(),
        };
        cursor.seek(*first)?;
        let mut next = cursor.next()?;
        let mut bytes = 0;
        for (from, to) in dead {
            while let Some(location) = next
                && location.entry.seq <= to
            {
                if from <= location.entry.seq {
                    // An empty record counts as one byte, because `Store::erase` skips segments without dead bytes.
                    bytes += u64::from(location.entry.bytes.max(1));
                }
                // This skips the live records before the range. Within the range, the seek does nothing.
                cursor.seek(from)?;
                next = cursor.next()?;
            }
        }
        sealed.dead_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
    Ok(())
}

/// Brings each sealed segment's `dead_bytes` up to date with all deletions in the log. These counts decide which
/// segments are compacted. They are in memory only, so each start needs this.
pub(super) fn count_all(core: &Arc<Core>) -> Result<(), Stopped> {
    let (sealed, unsealed) = {
        let view = core.view.read();
        let deletes = view.hot.iter().flat_map(|hot| &hot.held.deletes);
        let deletes = deletes.map(|(stream, ranges)| (*stream, ranges.clone()));
        (view.sealed.clone(), deletes.collect::<Vec<_>>())
    };
    for (stream, ranges) in unsealed {
        count(&core.reader, stream, &ranges)?;
    }

    for segment in sealed.iter().filter(|segment| segment.summary.deletions > 0) {
        for page in 0..segment.summary.pages() {
            let began = Instant::now();
            let rows = segment.read_index(|index| segment.summary.page(index, page))?;
            for row in rows.iter().filter(|row| row.is_deletion()) {
                let ranges = segment.read_index(|index| row.ranges(index))?;
                count(&core.reader, row.stream(), &ranges)?;
            }
            pause(core, began)?;
        }
    }
    Ok(())
}

/// Replaces `inputs` with new segments that hold their live records and the deletions that are still needed.
pub(super) fn compact(core: &Arc<Core>, inputs: &[Arc<Sealed>]) -> Result<(), Stopped> {
    let numbers: Vec<u64> = inputs.iter().map(|segment| segment.of.number).collect();
    let streams = rows_by_stream(inputs)?;

    let next_number = || core.next_number.fetch_add(1, Ordering::Relaxed);
    let next_lsn = || core.next_lsn();
    let rest_after = |began| throttle(core, began);
    let mut rewriter = Rewriter::new(
        &core.files,
        core.store,
        core.options.segment_bytes,
        &next_number,
        &next_lsn,
        Some(&rest_after),
    );
    let mut outputs = Vec::new();
    let written = write_outputs(core, &streams, &numbers, &mut rewriter, &mut outputs);
    let give_up = |outputs: &[Finished]| {
        for output in outputs {
            core.files.remove(output.sealed.of.number);
        }
    };
    if let Err(stopped) = written {
        rewriter.abandon();
        give_up(&outputs);
        return Err(stopped);
    }

    let mut change = Change::default();
    for number in &numbers {
        change.set(*number, State::Removed);
    }
    for output in &outputs {
        change.set(output.sealed.of.number, output.state);
    }
    // If the commit's outcome is unknown, both the old and the new files stay. The next start keeps those that the
    // manifest lists.
    if let Err(error) = change.commit(&*core.control) {
        if error == StoreError::NotCommitted {
            give_up(&outputs);
        }
        return Err(error.into());
    }

    let outputs = outputs.into_iter().map(|output| Arc::new(output.sealed));
    core.view.write().switch(&numbers, outputs);
    // Clear the reader's cached routes, which would keep the replaced segments alive.
    core.reader.forget();
    for segment in inputs {
        segment.remove();
    }
    Ok(())
}

/// Reads all index rows of `inputs`, grouped by stream.
fn rows_by_stream(inputs: &[Arc<Sealed>]) -> Result<BTreeMap<Position, StreamRows>, StoreError> {
    let mut streams: BTreeMap<Position, StreamRows> = BTreeMap::new();
    for segment in inputs {
        for page in 0..segment.summary.pages() {
            for row in segment.read_index(|index| segment.summary.page(index, page))? {
                let rows = streams.entry(row.position()).or_default();
                rows.push((segment.clone(), row));
            }
        }
    }
    Ok(streams)
}

/// Writes and syncs the segments that replace those numbered `inputs`. Each finished one is added to `outputs`, so that
/// the caller can remove it after a failure.
fn write_outputs(
    core: &Arc<Core>,
    streams: &BTreeMap<Position, StreamRows>,
    inputs: &[u64],
    rewriter: &mut Rewriter<'_>,
    outputs: &mut Vec<Finished>,
) -> Result<(), Stopped> {
    let mut floors = BTreeMap::<Stream, u64>::new();
    for (&(key, kind), rows) in streams {
        let stream = Stream { kind, key };
        let (deletions, entries): (Vec<_>, Vec<_>) = rows.iter().partition(|(_, row)| row.is_deletion());
        let route = core.reader.current_route(stream)?;
        copy(core, stream, &route, &entries, rewriter, outputs)?;

        // Look up the stream's segments again. While the copying paused, another writer's segment may have been sealed,
        // with records that these deletions must go on hiding.
        let route = core.reader.current_route(stream)?;
        let highest_dropped = keep_deletions(core, stream, &route, &deletions, inputs, rewriter)?;
        if let (Some(floor), Some(dropped)) = (kind.floor(), highest_dropped) {
            let highest = floors.entry(floor).or_default();
            *highest = dropped.max(*highest);
        }
    }

    // A dropped deletion may have been the only evidence of the highest number that a queue or inbox has used. All
    // streams of such a kind share one floor, a lower bound on their heads. Raise it to that number, so that the number
    // is not used again. A floor is stored as a deletion in a stream of its own, whose `own_head` is its value.
    for (floor, highest) in floors {
        if Some(highest) > core.reader.own_head(floor)? {
            let mut ranges = Ranges::default();
            ranges.add(0, highest);
            rewriter.delete(floor, ranges);
        }
    }

    outputs.extend(rewriter.finish()?);
    core.files.disk.sync_folder(&core.files.folder)?;
    Ok(())
}

/// Copies a stream's live records to the rewriter. `rows` locate its entries in the indexes of the input segments.
/// `route` covers all sealed segments, and supplies their deletions.
fn copy(
    core: &Arc<Core>,
    stream: Stream,
    route: &Route,
    rows: &[&(Arc<Sealed>, Row)],
    rewriter: &mut Rewriter<'_>,
    outputs: &mut Vec<Finished>,
) -> Result<(), Stopped> {
    let mut sources = Vec::with_capacity(rows.len());
    for (sealed, row) in rows {
        sources.push(Source::cold(sealed, *row));
    }
    let mut records = Cursor {
        sources,
        deleted: core.reader.deleted(stream, route),
    };

    loop {
        let began = Instant::now();
        let mut found = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some(location) = records.next()?
        {
            bytes += location.entry.bytes as usize;
            found.push(location);
        }
        if found.is_empty() {
            return Ok(());
        }

        // A compaction frees space in the end, so it may use as much of the disk's reserve as a deletion.
        if !core.has_room(Purpose::Deletions) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        for (record, location) in records.fetch(&found)?.into_iter().zip(&found) {
            let append = Append {
                stream,
                seq: record.seq,
                id: location.entry.id,
                bytes: record.bytes,
                budget_bytes: location.entry.budget_bytes,
            };
            outputs.extend(rewriter.add(append)?);
        }

        if bytes >= STEP_BYTES {
            pause(core, began)?;
        }
    }
}

/// Copies the stream's deletions that are still needed to the compaction's output, and drops the others. Returns the
/// highest sequence number among the dropped ones.
///
/// A deletion is needed if a segment outside `inputs` holds records that it deletes. It is also needed if it covers the
/// highest number that the stream has used, so that this number is remembered. That second rule does not apply to
/// queues and inboxes: for those, the caller raises the floor, a lower bound on the heads of all streams of the kind.
fn keep_deletions(
    core: &Core,
    stream: Stream,
    route: &Route,
    rows: &[&(Arc<Sealed>, Row)],
    inputs: &[u64],
    rewriter: &mut Rewriter<'_>,
) -> Result<Option<u64>, Stopped> {
    // This is the highest number among the stream's records and deletions, regardless of any floor.
    let head = core.reader.own_head(stream)?;
    let head_to_keep = if stream.kind.floor().is_none() { head } else { None };

    let mut needed = Ranges::default();
    let mut dropped = None;
    for (sealed, row) in rows {
        for (from, to) in sealed.read_index(|index| row.ranges(index))?.as_slice() {
            if Some(*to) == head_to_keep || core.reader.has_elsewhere(stream, route, (*from, *to), inputs)? {
                needed.add(*from, *to);
            } else {
                dropped = dropped.max(Some(*to));
            }
        }
    }

    if !needed.is_empty() {
        rewriter.delete(stream, needed);
    }
    Ok(dropped)
}

/// Pauses after a step and runs the maintenance tasks that writers wait for. Fails if the log is closing.
fn pause(core: &Arc<Core>, began: Instant) -> Result<(), Stopped> {
    throttle(core, began);
    if core.tasks_closed() {
        return Err(Stopped::Closed);
    }
    Ok(())
}

/// Runs the maintenance tasks that writers wait for, then pauses in proportion to the step that started at `began`.
pub(super) fn throttle(core: &Arc<Core>, began: Instant) {
    let step = began.elapsed();
    maintenance::run_urgent_tasks(core);
    if !core.tasks_closed() {
        PACE.pause_after(step);
    }
}
