//! Counts each sealed segment's *dead* bytes: those of its records that have been deleted. The counts decide which
//! segments are compacted and erased. They exist only in memory.

use super::Core;
use super::catalog::Extent;
use super::compact::Stopped;
use super::compactor::Steps;
use super::cursor::{Cursor, Source};
use super::format::Entry;
use super::index::MemoryIndex;
use super::locate::within;
use super::ranges::Ranges;
use super::reader::Reader;
use super::view::Sealed;
use crate::StoreError;
use crate::stream::Stream;
use std::convert::Infallible;
use std::sync::Arc;

/// Counts the records that `deleted` removes from a stream. Returns the segments that may hold any of them.
pub(super) fn count(
    reader: &Reader,
    steps: &Steps<'_>,
    stream: Stream,
    deleted: &Ranges,
) -> Result<Vec<Arc<Sealed>>, Stopped> {
    let (Some(first), Some(last)) = (deleted.first(), deleted.last()) else {
        return Ok(Vec::new());
    };
    let extents: Vec<Extent> = reader.with_stream(stream, |found| {
        let later = found.route.extents_from(first);
        later
            .take_while(|extent| extent.row.first <= last)
            .cloned()
            .collect()
    });

    // An index that cannot be read does not keep the other segments from being counted.
    let mut result = Ok(());
    for extent in &extents {
        steps.tick()?;
        let span = (extent.row.first, extent.row.last());
        let measure = |ranges: &[(u64, u64)]| reader.ask(|_| bytes_within(extent, ranges));
        result = result.and(extent.segment.count_dead(stream, deleted, span, measure));
    }
    result?;
    Ok(extents.into_iter().map(|extent| extent.segment).collect())
}

/// Counts all deletions in the log. Those that are counted already, or whose records are gone, cost no read.
pub(super) fn count_all(core: &Core, steps: &Steps<'_>) -> Result<(), Stopped> {
    // The hot segments come first, because a sealing moves their deletions to the catalog.
    let mut streams = Vec::new();
    for hot in &core.view.read().hot {
        streams.extend(hot.read().held.deletes.keys());
    }
    streams.extend(core.reader.catalog.partly_deleted());

    let mut result = Ok(());
    for stream in streams {
        steps.tick()?;
        let deleted = core.reader.with_stream(stream, |found| found.deleted_from(0));
        result = result.and(count(&core.reader, steps, stream, &deleted).map(drop));
    }
    result
}

/// Counts the records of a segment that were deleted before it was sealed, from its index in memory. The segment must be
/// in the catalog already, so that [`count`] finds it for any later deletion.
pub(super) fn count_at_sealing(reader: &Reader, segment: &Sealed, index: &MemoryIndex) {
    for (stream, entries) in &index.streams {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            continue;
        };
        let deleted = reader.with_stream(*stream, |found| found.deleted_from(first.seq));
        let measure = |ranges: &[(u64, u64)]| {
            let dead = ranges.iter().flat_map(|range| within(entries, *range));
            Ok::<_, Infallible>(dead.map(weight).sum())
        };
        let Ok(()) = segment.count_dead(*stream, &deleted, (first.seq, last.seq), measure);
    }
}

/// The total [`weight`] of an extent's records in these ascending ranges.
fn bytes_within(extent: &Extent, ranges: &[(u64, u64)]) -> Result<u64, StoreError> {
    let mut cursor = Cursor::new(vec![Source::cold(extent)], Ranges::default());
    let mut bytes = 0;
    for (from, to) in ranges {
        cursor.seek(*from);
        while let Some(location) = cursor.next_through(*to)? {
            bytes += weight(&location.entry);
        }
    }
    Ok(bytes)
}

/// The dead bytes of a deleted record. An empty one counts as one byte, because an erasure skips segments without any.
fn weight(entry: &Entry) -> u64 {
    u64::from(entry.bytes.max(1))
}
