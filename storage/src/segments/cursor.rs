//! The [`Cursor`], which walks through one stream's records for a read or a compaction.
//!
//! It merges the stream's index entries from several segments by sequence number, and skips deleted ones. Neighbouring
//! records are then fetched with one file read, and returned as slices of its buffer. Every record's checksum is
//! verified, and a damaged record is never returned.

use super::ahead::{self, Ahead};
use super::disk::DiskFile;
use super::format::Entry;
use super::index::{Row, read_failed};
use super::ranges::Ranges;
use super::view::Sealed;
use crate::StoreError;
use crate::log::Record;
use bytes::Bytes;
use std::sync::{Arc, Mutex, PoisonError};

/// Records at most this far apart are fetched together, since reading the gap costs less than another read.
const GAP_BYTES: u64 = 16 * 1024;
/// The most bytes of neighbouring records that are read into one shared buffer. A caller who keeps one record keeps the
/// whole buffer alive.
const PIECE_BYTES: u64 = 256 * 1024;
/// Index blocks read at once during a scan.
const BLOCKS_AHEAD: usize = 4;

/// An iterator over a stream's index entries in one segment. The index is in memory (`Hot`), or in the index file of a
/// sealed segment (`Cold`).
pub(super) enum Source {
    Hot {
        /// The segment's number.
        number: u64,
        file: Arc<dyn DiskFile>,
        entries: Vec<Entry>,
        /// The position of the next entry in `entries`.
        at: usize,
    },
    Cold {
        sealed: Arc<Sealed>,
        row: Row,
        /// The entries of the blocks read last.
        entries: Vec<Entry>,
        /// The position of the next entry in `entries`.
        at: usize,
        /// The number of the row's index block to read once `entries` is used up.
        next_block: usize,
    },
}

impl Source {
    /// A source for the entries that one row of a sealed segment's index points to.
    pub(super) fn cold(sealed: &Arc<Sealed>, row: Row) -> Self {
        Self::Cold {
            sealed: sealed.clone(),
            row,
            entries: Vec::new(),
            at: 0,
            next_block: 0,
        }
    }

    /// A lower bound on the next sequence number, without I/O. `None` if the source is exhausted.
    fn next_seq(&self) -> Option<u64> {
        match self {
            Self::Hot { entries, at, .. } => entries.get(*at).map(|e| e.seq),
            Self::Cold {
                entries,
                at,
                next_block,
                row,
                ..
            } => match entries.get(*at) {
                Some(entry) => Some(entry.seq),
                None if *next_block == 0 => Some(row.first),
                // The next block is not loaded yet, so return a lower bound: one above the last loaded number. The
                // caller loads the block once no other source has a lower number.
                None if *next_block < row.blocks() => entries.last().map(|e| e.seq.saturating_add(1)),
                None => None,
            },
        }
    }

    /// Advances to the first record numbered `seq` or higher. It never moves back.
    pub(super) fn seek(&mut self, seq: u64) -> Result<(), StoreError> {
        match self {
            Self::Hot { entries, at, .. } => {
                *at += entries[*at..].partition_point(|e: &Entry| e.seq < seq);
                Ok(())
            }
            Self::Cold {
                sealed,
                row,
                entries,
                at,
                next_block,
            } => {
                *at += entries[*at..].partition_point(|e| e.seq < seq);
                let is_in_memory = *at < entries.len();
                let has_no_more_blocks = *next_block >= row.blocks();
                // `row` describes the stream's entries in this segment. It has their first number, so no block needs
                // to be read for a seek that stays at the start.
                let is_before_row = *next_block == 0 && seq <= row.first;
                if is_in_memory || has_no_more_blocks || is_before_row {
                    return Ok(());
                }

                if seq > row.last {
                    // The row ends before `seq`, so the source is exhausted.
                    *at = 0;
                    *next_block = row.blocks();
                    entries.clear();
                    return Ok(());
                }

                // Find the last block that begins at or below `seq`. If the row's numbers have no gaps, `block_of`
                // computes it. If that block was already consumed, the search ends at the next one, so the source does
                // not move back.
                let (mut low, mut high) = match row.block_of(seq) {
                    Some(block) if block >= *next_block => (block, block),
                    _ => (*next_block, row.blocks()),
                };
                while high - low > 1 {
                    let middle = low + (high - low) / 2;
                    let block = sealed.read_index(|index| row.entries(index, middle, middle + 1))?;
                    match block.first() {
                        Some(first) if first.seq <= seq => low = middle,
                        _ => high = middle,
                    }
                }

                let to = (low + BLOCKS_AHEAD).min(row.blocks());
                *entries = sealed.read_index(|index| row.entries(index, low, to))?;
                *at = entries.partition_point(|e| e.seq < seq);
                *next_block = to;
                if *at == entries.len() {
                    // `seq` falls between two blocks.
                    return self.fill();
                }
                Ok(())
            }
        }
    }

    /// Loads the next entry into memory, if there is one.
    pub(super) fn fill(&mut self) -> Result<(), StoreError> {
        if let Self::Cold {
            sealed,
            row,
            entries,
            at,
            next_block,
        } = self
            && *at >= entries.len()
            && *next_block < row.blocks()
        {
            let to = (*next_block + BLOCKS_AHEAD).min(row.blocks());
            *entries = sealed.read_index(|index| row.entries(index, *next_block, to))?;
            *at = 0;
            *next_block = to;
        }
        Ok(())
    }

    pub(super) fn peek(&self) -> Option<Entry> {
        match self {
            Self::Hot { entries, at, .. } | Self::Cold { entries, at, .. } => entries.get(*at).copied(),
        }
    }

    fn advance(&mut self) {
        match self {
            Self::Hot { at, .. } | Self::Cold { at, .. } => *at += 1,
        }
    }

    /// The segment's number and file.
    fn file(&self) -> Result<(u64, Arc<dyn DiskFile>), StoreError> {
        match self {
            Self::Hot { number, file, .. } => Ok((*number, file.clone())),
            Self::Cold { sealed, .. } => Ok((sealed.of.number, sealed.segment()?)),
        }
    }
}

/// Where a record is stored.
#[derive(Clone, Copy)]
pub(super) struct Location {
    /// The position of the record's segment in [`Cursor::sources`].
    pub(super) source: usize,
    pub(super) entry: Entry,
}

/// Neighbouring records of one segment, which are fetched with one file read.
struct Span {
    source: usize,
    /// The offset of the first record in the segment.
    begin: u64,
    /// The offset just past the last record.
    end: u64,
    /// The number of records.
    count: usize,
}

impl Span {
    /// The span that begins with `first`, and takes as many of the `following` records as are close enough.
    fn starting_with<'a>(first: &Location, following: impl Iterator<Item = &'a Location>) -> Self {
        let mut span = Self {
            source: first.source,
            begin: u64::from(first.entry.offset),
            end: first.entry.end(),
            count: 1,
        };
        for next in following {
            let end = span.end.max(next.entry.end());
            if next.source != span.source
                || u64::from(next.entry.offset) > span.end + GAP_BYTES
                || end - span.begin > PIECE_BYTES
            {
                break;
            }
            span.end = end;
            span.count += 1;
        }
        span
    }
}

/// A merging iterator over a point-in-time view of a stream.
pub(super) struct Cursor {
    pub(super) sources: Vec<Source>,
    pub(super) deleted: Ranges,
}

impl Cursor {
    /// Advances every source to its first record numbered `seq` or higher.
    pub(super) fn seek(&mut self, seq: u64) -> Result<(), StoreError> {
        self.sources.iter_mut().try_for_each(|source| source.seek(seq))
    }

    /// Returns the location of the next record that is not deleted.
    pub(super) fn next(&mut self) -> Result<Option<Location>, StoreError> {
        loop {
            let nearest = self
                .sources
                .iter()
                .enumerate()
                .filter_map(|(n, source)| Some((source.next_seq()?, n)))
                .min();
            let Some((_, n)) = nearest else { return Ok(None) };

            let source = &mut self.sources[n];
            let Some(entry) = source.peek() else {
                // The source has no entry loaded, so its `next_seq` may have been only a lower bound. Load one, and
                // compare the sources again.
                source.fill()?;
                continue;
            };

            source.advance();
            match self.deleted.end_of(entry.seq) {
                None => return Ok(Some(Location { source: n, entry })),
                Some(last) => source.seek(last.saturating_add(1))?,
            }
        }
    }

    /// Reads the records of the entries in `found`, in the order given.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if any record is damaged.
    pub(super) fn fetch(&self, found: &[Location]) -> Result<Vec<Record>, StoreError> {
        let records: Option<Vec<Record>> = self.fetch_each(found)?.into_iter().collect();
        records.ok_or(StoreError::Damaged)
    }

    /// The bytes to read ahead after the records in `found`, in the segment of the last one.
    pub(super) fn ahead_of(&self, found: &[Location]) -> Option<Ahead> {
        let last_source = found.last()?.source;
        let page = found.iter().filter(|location| location.source == last_source);
        let range = ahead::following(page.map(|location| &location.entry))?;
        let (_, file) = self.sources[last_source].file().ok()?;
        Some(Ahead { file, range })
    }

    /// Like [`Self::fetch`], but returns `None` for each damaged record.
    pub(super) fn fetch_each(&self, found: &[Location]) -> Result<Vec<Option<Record>>, StoreError> {
        // Records are read in the order of the files, so that neighbours can share a read.
        let mut order: Vec<usize> = (0..found.len()).collect();
        let is_sorted = found.is_sorted_by(|a, b| a.source == b.source && a.entry.offset <= b.entry.offset);
        if !is_sorted {
            order.sort_by_key(|at| (found[*at].source, found[*at].entry.offset));
        }

        let mut records: Vec<Option<Record>> = vec![None; found.len()];
        let mut rest = &order[..];
        while let Some((first, following)) = rest.split_first() {
            let span = Span::starting_with(&found[*first], following.iter().map(|at| &found[*at]));
            let (part, later) = rest.split_at(span.count);
            rest = later;

            let (number, file) = self.sources[span.source].file()?;
            let read = |begin: u64, end: u64| {
                let mut piece = vec![0; (end - begin) as usize];
                file.read_at(&mut piece, begin).map_err(read_failed)?;
                Ok(Bytes::from(piece))
            };
            let piece = match read(span.begin, span.end) {
                // Part of the range is unreadable, so read each record separately.
                Err(StoreError::Damaged) => None,
                piece => Some(piece?),
            };

            for at in part {
                let entry = &found[*at].entry;
                let from = u64::from(entry.offset);
                let bytes = match &piece {
                    Some(piece) => {
                        let from = (from - span.begin) as usize;
                        piece.slice(from..from + entry.bytes as usize)
                    }
                    // A failed read gives no bytes, so the checksum below marks the record as damaged.
                    None => read(from, entry.end()).unwrap_or_default(),
                };
                if crc32c::crc32c(&bytes) == entry.crc {
                    records[*at] = Some(Record {
                        seq: entry.seq,
                        bytes,
                    });
                } else {
                    log_damage(number, entry.offset);
                }
            }
        }
        Ok(records)
    }
}

/// Logs the location of a damaged record, unless it is the one logged last.
fn log_damage(segment: u64, offset: u32) {
    static LAST: Mutex<(u64, u32)> = Mutex::new((0, 0));
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if std::mem::replace(&mut *last, (segment, offset)) != (segment, offset) {
        let file = format!("{segment:016x}.seg");
        tracing::error!(
            file,
            offset,
            "a record of the log is damaged: drover verify lists all damage"
        );
    }
}
