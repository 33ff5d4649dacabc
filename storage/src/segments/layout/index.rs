//! Segment indexes: each stream's records and deletions, sorted by key, kind and sequence number. A hot segment's index
//! is in memory. A sealed segment's is a file beside it, which can be rebuilt from the segment.
//!
//! An index file has a *row* for each stream's records and another for its deletions, in pages of 63 rows. The rows
//! and the deleted ranges are read together, as a [`Table`], for the [catalog](crate::segments::read::catalog). A read then needs only
//! blocks of entries. Each page and block has its own checksum. The file ends with the first eight bytes of each page's
//! first key (its *fence*), by which earlier releases search the pages.

use super::disk::{Disk, DiskFile};
use super::format::{Contents, Entry, FieldReader, VERSION};
use super::ranges::Ranges;
use crate::StoreError;
use crate::stream::{Kind, Stream};
use drover_wire::id::Hash;
use rustix::io::Errno;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"DROVRIDX";
/// Length of the header.
const HEAD: usize = 128;
/// Entries in a full block.
const BLOCK_ENTRIES: usize = 64;
const ENTRY_BYTES: usize = 52;
/// Ranges in a full block.
const BLOCK_RANGES: usize = 128;
const RANGE_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
const PAGE: usize = 4096;
const ROW_BYTES: usize = 64;
const PAGE_ROWS: usize = 63;

/// The in-memory index of a segment that is not sealed yet, or whose index file is being rebuilt or verified.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryIndex {
    /// Each stream's entries, in ascending order of their numbers.
    pub(crate) streams: HashMap<Stream, Vec<Entry>>,
    pub(crate) deletes: HashMap<Stream, Ranges>,
    /// The streams that have records or deletions in this segment, in the order in which listings return them.
    pub(crate) order: BTreeSet<Stream>,
    /// Number of records in all streams.
    pub(crate) entries: usize,
    /// Total length of the records.
    pub(crate) record_bytes: u64,
    /// Lowest commit number, if there is a commit.
    pub(crate) first_lsn: Option<u64>,
    /// Highest commit number.
    pub(crate) last_lsn: u64,
}

impl MemoryIndex {
    /// Adds a commit's records and deletions.
    pub(crate) fn add(&mut self, contents: &Contents) {
        let mut entries = &contents.entries[..];
        for (stream, count) in &contents.runs {
            let (run, rest) = entries.split_at(*count);
            entries = rest;
            let held = self.streams.entry(*stream).or_default();
            if held.is_empty() {
                self.order.insert(*stream);
                // Reserve exactly what is needed. Many streams have only one record, and a `Vec` would start with room
                // for four.
                held.reserve_exact(run.len());
            }
            held.extend_from_slice(run);
            self.record_bytes += run.iter().map(|e| u64::from(e.bytes)).sum::<u64>();
        }
        self.entries += contents.entries.len();

        for (stream, ranges) in &contents.deletes {
            let held = self.deletes.entry(*stream).or_default();
            if held.is_empty() {
                self.order.insert(*stream);
            }
            held.add_all(ranges);
        }
        self.first_lsn.get_or_insert(contents.lsn);
        self.last_lsn = self.last_lsn.max(contents.lsn);
    }

    /// Clears the index but keeps its streams' capacity, since the next segment probably has similar traffic. Otherwise
    /// all lists would regrow at once in each segment, and commits would wait for the page faults.
    pub(crate) fn emptied(mut self) -> Self {
        self.streams.retain(|_, entries| {
            let is_in_use = !entries.is_empty();
            let used = entries.len();
            entries.clear();
            // Shrink a list that was mostly unused. Otherwise every stream that was ever busy would keep its peak
            // capacity.
            if entries.capacity() > 2 * used {
                entries.shrink_to(used + used / 2);
            }
            is_in_use
        });
        self.deletes.clear();
        Self {
            streams: self.streams,
            deletes: self.deletes,
            ..Self::default()
        }
    }
}

/// Identifies a segment at a given length. An index is valid only for exactly these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentVersion {
    pub(crate) store: [u8; 16],
    pub(crate) number: u64,
    pub(crate) salt: u64,
    /// Length of the segment in bytes.
    pub(crate) length: u64,
}

/// A row as an index file stores it. It locates either one stream's record entries or its deleted ranges within that
/// file.
struct StoredRow {
    stream: Stream,
    is_deletion: bool,
    /// Number of entries, or of deleted ranges.
    count: u32,
    first: u64,
    last: u64,
    /// Offset of the row's first block in the index file.
    offset: u64,
}

/// Sort key of rows: stream key, kind, then entries before deletions.
type RowKey = ([u8; 32], Kind, bool);

impl StoredRow {
    fn key(&self) -> RowKey {
        (self.stream.key, self.stream.kind, self.is_deletion)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let flags = if self.is_deletion { 1 << 8 } else { 0 };
        let kind = u32::from(self.stream.kind.0) | flags;
        out.extend_from_slice(&self.stream.key);
        out.extend_from_slice(&kind.to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        for number in [self.first, self.last, self.offset] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = FieldReader(bytes);
        let key = rest.array()?;
        let kind = rest.u32()?;
        let is_deletion = match kind >> 8 {
            0 => false,
            1 => true,
            _ => return None,
        };
        let kind = Kind(kind as u8);
        Some(Self {
            stream: Stream { kind, key },
            is_deletion,
            count: rest.u32()?,
            first: rest.u64()?,
            last: rest.u64()?,
            offset: rest.u64()?,
        })
    }
}

/// The first eight bytes of a stream's key, as a number that sorts like the key.
fn fence(key: &[u8; 32]) -> u64 {
    u64::from_be_bytes(key[..8].try_into().unwrap_or_default())
}

/// Sorts streams into file order, so that a segment's index is deterministic.
fn sorted<T>(streams: &HashMap<Stream, T>) -> Vec<(&Stream, &T)> {
    let mut sorted: Vec<_> = streams.iter().collect();
    sorted.sort_unstable_by_key(|(stream, _)| (stream.key, stream.kind));
    sorted
}

/// Encodes a segment's index file.
pub(crate) fn encode(held: &MemoryIndex, of: &SegmentVersion) -> Vec<u8> {
    let mut out = Vec::new();
    encode_into(&mut out, held, of, &|| {});
    out
}

/// Like [`encode`], into an existing buffer. `tick` is called after each stream, and may pause.
pub(crate) fn encode_into(out: &mut Vec<u8>, held: &MemoryIndex, of: &SegmentVersion, tick: &dyn Fn()) {
    out.clear();
    out.reserve(
        held.entries * (ENTRY_BYTES + 1) + held.streams.len() * (ROW_BYTES + CRC_BYTES) + HEAD + PAGE,
    );
    out.resize(HEAD, 0);

    let mut rows = Vec::with_capacity(held.streams.len() + held.deletes.len());
    encode_entries(out, held, &mut rows, tick);
    encode_deletions(out, held, &mut rows);

    rows.sort_unstable_by_key(|row| (row.key(), row.first));
    let rows_at = out.len() as u64;
    let fences = encode_pages(out, &rows);

    let file_length = (out.len() + fences.len()) as u64;
    let head = encode_head(held, of, &rows, rows_at, file_length, &fences);
    out[..HEAD].copy_from_slice(&head);
    out.extend_from_slice(&fences);
}

/// Appends the checksum of the bytes from `begin` on.
fn append_crc(out: &mut Vec<u8>, begin: usize) {
    let crc = crc32c::crc32c(&out[begin..]);
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Appends the blocks of every stream's entries, and adds the rows that point to them. `tick` may pause, so
/// that this thread does not keep a core from others for long.
fn encode_entries(out: &mut Vec<u8>, held: &MemoryIndex, rows: &mut Vec<StoredRow>, tick: &dyn Fn()) {
    for (stream, entries) in sorted(&held.streams) {
        tick();

        // Entries store their number as a 32-bit delta, so a wider span needs several rows.
        let mut rest = &entries[..];
        while let Some(first) = rest.first() {
            let near = rest.partition_point(|e| e.seq - first.seq <= u64::from(u32::MAX));
            let (part, later) = rest.split_at(near);
            rest = later;
            rows.push(StoredRow {
                stream: *stream,
                is_deletion: false,
                count: part.len() as u32,
                first: first.seq,
                last: part.last().map_or(first.seq, |e| e.seq),
                offset: out.len() as u64,
            });

            for block in part.chunks(BLOCK_ENTRIES) {
                let begin = out.len();
                for entry in block {
                    out.extend_from_slice(entry.id.as_bytes());
                    let delta = (entry.seq - first.seq) as u32;
                    for field in [delta, entry.offset, entry.bytes, entry.budget_bytes, entry.crc] {
                        out.extend_from_slice(&field.to_le_bytes());
                    }
                }
                append_crc(out, begin);
            }
        }
    }
}

/// Appends the blocks of every stream's deleted ranges, and adds the rows that point to them.
fn encode_deletions(out: &mut Vec<u8>, held: &MemoryIndex, rows: &mut Vec<StoredRow>) {
    for (stream, ranges) in sorted(&held.deletes) {
        let ranges = ranges.as_slice();
        let (Some(&(first, _)), Some(&(_, last))) = (ranges.first(), ranges.last()) else {
            continue;
        };
        rows.push(StoredRow {
            stream: *stream,
            is_deletion: true,
            count: ranges.len() as u32,
            first,
            last,
            offset: out.len() as u64,
        });

        for block in ranges.chunks(BLOCK_RANGES) {
            let begin = out.len();
            for (from, to) in block {
                out.extend_from_slice(&from.to_le_bytes());
                out.extend_from_slice(&to.to_le_bytes());
            }
            append_crc(out, begin);
        }
    }
}

/// Appends the sorted rows in pages. Returns the encoded *fences*: the first eight bytes of each page's first key.
fn encode_pages(out: &mut Vec<u8>, rows: &[StoredRow]) -> Vec<u8> {
    let mut fences = Vec::with_capacity(rows.len().div_ceil(PAGE_ROWS) * 8);
    for page in rows.chunks(PAGE_ROWS) {
        fences.extend_from_slice(&fence(&page[0].stream.key).to_le_bytes());
        let begin = out.len();
        for row in page {
            row.encode(out);
        }

        // A page ends with its number of rows and its checksum, in four bytes each.
        out.resize(begin + PAGE - 8, 0);
        out.extend_from_slice(&(page.len() as u32).to_le_bytes());
        append_crc(out, begin);
    }
    fences
}

/// Encodes the header of an index file whose pages of rows begin at offset `rows_at`. `version` identifies the indexed
/// segment.
fn encode_head(
    memory_index: &MemoryIndex,
    version: &SegmentVersion,
    rows: &[StoredRow],
    rows_at: u64,
    file_length: u64,
    fences: &[u8],
) -> Vec<u8> {
    let deletions = rows.iter().filter(|row| row.is_deletion).count() as u32;
    let mut head = Vec::with_capacity(HEAD);
    head.extend_from_slice(MAGIC);
    head.extend_from_slice(&VERSION.to_le_bytes());
    head.extend_from_slice(&(rows.len() as u32).to_le_bytes());
    head.extend_from_slice(&version.store);
    let numbers = [
        version.number,
        version.salt,
        version.length,
        memory_index.last_lsn,
        memory_index.entries as u64,
        memory_index.record_bytes,
        rows_at,
        file_length,
    ];
    for number in numbers {
        head.extend_from_slice(&number.to_le_bytes());
    }
    head.extend_from_slice(&deletions.to_le_bytes());
    head.extend_from_slice(&crc32c::crc32c(fences).to_le_bytes());

    head.resize(HEAD - CRC_BYTES, 0);
    let checked_from = 0;
    append_crc(&mut head, checked_from);
    head
}

/// The part of an index file that stays in memory.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) last_lsn: u64,
    /// Total length of the records.
    pub(crate) record_bytes: u64,
    rows_at: u64,
    /// The number of rows, both of records and of deletions.
    pub(crate) rows: u32,
}

impl Summary {
    /// Reads an index file's header, and checks its fences. Returns `None` if they are damaged or do not match `of`.
    pub(crate) fn read(file: &dyn DiskFile, of: &SegmentVersion) -> io::Result<Option<Self>> {
        let length = file.length()?;
        let mut head = [0; HEAD];
        if length < HEAD as u64 {
            return Ok(None);
        }
        file.read_at(&mut head, 0)?;
        let Some((summary, fences_crc)) = Self::decode(&head, of, length) else {
            return Ok(None);
        };

        let mut fences = vec![0; (summary.rows as usize).div_ceil(PAGE_ROWS) * 8];
        let fences_at = length - fences.len() as u64;
        file.read_at(&mut fences, fences_at)?;
        if crc32c::crc32c(&fences) != fences_crc {
            return Ok(None);
        }
        Ok(Some(summary))
    }

    /// Decodes the header of an index file of `length` bytes. Returns the summary, and the checksum that the file's
    /// fences must have.
    fn decode(head: &[u8; HEAD], of: &SegmentVersion, length: u64) -> Option<(Self, u32)> {
        let crc = crc32c::crc32c(&head[..HEAD - CRC_BYTES]).to_le_bytes();
        if head[HEAD - CRC_BYTES..] != crc {
            return None;
        }
        let mut rest = FieldReader(head);
        if &rest.array::<8>()? != MAGIC || rest.u32()? != VERSION {
            return None;
        }

        let rows = rest.u32()?;
        let found = SegmentVersion {
            store: rest.array()?,
            number: rest.u64()?,
            salt: rest.u64()?,
            length: rest.u64()?,
        };
        let last_lsn = rest.u64()?;
        let _entries = rest.u64()?;
        let record_bytes = rest.u64()?;
        let rows_at = rest.u64()?;
        let file_length = rest.u64()?;
        let _deletions = rest.u32()?;
        let fences_crc = rest.u32()?;

        // The file must end with the pages of rows, followed by eight bytes of the first key of each page.
        let pages = u64::from(rows).div_ceil(PAGE_ROWS as u64);
        if found != *of || file_length != length || rows_at + pages * (PAGE as u64 + 8) != length {
            return None;
        }
        let summary = Self {
            last_lsn,
            record_bytes,
            rows_at,
            rows,
        };
        Some((summary, fences_crc))
    }

    /// Reads all rows and deleted ranges, with at most two reads.
    pub(crate) fn table(&self, file: &dyn DiskFile) -> Result<Table, StoreError> {
        let mut pages = vec![0; (self.rows as usize).div_ceil(PAGE_ROWS) * PAGE];
        file.read_at(&mut pages, self.rows_at).map_err(read_failed)?;

        let mut table = Table::default();
        let mut deletions = Vec::new();
        let mut left = self.rows as usize;
        for page in pages.chunks(PAGE) {
            for bytes in checked(page)?.as_chunks::<ROW_BYTES>().0.iter().take(left) {
                left -= 1;
                let row = StoredRow::decode(bytes).ok_or(StoreError::Damaged)?;
                if row.is_deletion {
                    deletions.push(row);
                } else {
                    table
                        .records
                        .push((row.stream, Row::of(&row).ok_or(StoreError::Damaged)?));
                }
            }
        }

        // The blocks of deleted ranges lie just before the pages, in the order of their rows.
        let Some(begin) = deletions.first().map(|row| row.offset) else {
            return Ok(table);
        };
        let mut blocks = vec![0; self.rows_at.saturating_sub(begin) as usize];
        file.read_at(&mut blocks, begin).map_err(read_failed)?;
        let mut rest = &blocks[..];
        for row in deletions {
            let count = row.count as usize;
            let length = count * RANGE_BYTES + count.div_ceil(BLOCK_RANGES) * CRC_BYTES;
            let blocks = rest.split_off(..length).ok_or(StoreError::Damaged)?;
            table.deletions.push((row.stream, decode_ranges(blocks)?));
        }
        Ok(table)
    }
}

/// What an index file says about its streams, apart from the entries of single records.
#[derive(Default)]
pub(crate) struct Table {
    pub(crate) records: Vec<(Stream, Row)>,
    pub(crate) deletions: Vec<(Stream, Ranges)>,
}

/// Locates the entries of one stream's records in an index file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// The number of the first record.
    pub(crate) first: u64,
    /// The number of the last record, minus `first`.
    span: u32,
    /// Number of entries.
    pub(crate) count: u32,
    /// Offset of the row's first block in the index file.
    offset: u64,
}

impl Row {
    fn of(stored: &StoredRow) -> Option<Self> {
        Some(Self {
            first: stored.first,
            span: stored.last.checked_sub(stored.first)?.try_into().ok()?,
            count: stored.count,
            offset: stored.offset,
        })
    }

    /// The number of the last record.
    pub(crate) fn last(&self) -> u64 {
        self.first + u64::from(self.span)
    }

    /// How many numbers between the first and the last have no record in this row.
    pub(crate) fn unused_numbers(&self) -> u64 {
        (u64::from(self.span) + 1).saturating_sub(self.count.into())
    }

    /// The block of entries that holds record `seq`, computed without reading. Returns `None` if the row's numbers have
    /// gaps or do not include `seq`.
    pub(crate) fn block_of(&self, seq: u64) -> Option<usize> {
        (self.unused_numbers() == 0 && (self.first..=self.last()).contains(&seq))
            .then(|| (seq - self.first) as usize / BLOCK_ENTRIES)
    }

    /// Number of blocks of entries.
    pub(crate) fn blocks(&self) -> usize {
        (self.count as usize).div_ceil(BLOCK_ENTRIES)
    }

    /// Reads the entries in blocks `from..to` of this row.
    pub(crate) fn entries(
        &self,
        file: &dyn DiskFile,
        from: usize,
        to: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        const FULL: usize = BLOCK_ENTRIES * ENTRY_BYTES + CRC_BYTES;
        let to = to.min(self.blocks());
        let count = (self.count as usize).min(to * BLOCK_ENTRIES) - from * BLOCK_ENTRIES;
        let mut bytes = vec![0; count * ENTRY_BYTES + (to - from) * CRC_BYTES];
        file.read_at(&mut bytes, self.offset + (from * FULL) as u64)
            .map_err(read_failed)?;

        let mut entries = Vec::with_capacity(count);
        for block in bytes.chunks(FULL) {
            for entry in checked(block)?.as_chunks::<ENTRY_BYTES>().0 {
                entries.push(self.entry(entry).ok_or(StoreError::Damaged)?);
            }
        }
        Ok(entries)
    }

    fn entry(&self, bytes: &[u8]) -> Option<Entry> {
        let mut rest = FieldReader(bytes);
        let id = Hash(rest.array()?);
        let seq = self.first.checked_add(rest.u32()?.into())?;
        Some(Entry {
            seq,
            id,
            offset: rest.u32()?,
            bytes: rest.u32()?,
            budget_bytes: rest.u32()?,
            crc: rest.u32()?,
        })
    }
}

/// Decodes the blocks of one stream's deleted ranges.
fn decode_ranges(blocks: &[u8]) -> Result<Ranges, StoreError> {
    let mut ranges = Ranges::default();
    for block in blocks.chunks(BLOCK_RANGES * RANGE_BYTES + CRC_BYTES) {
        for range in checked(block)?.as_chunks::<RANGE_BYTES>().0 {
            let mut rest = FieldReader(range);
            if let (Some(from), Some(to)) = (rest.u64(), rest.u64()) {
                ranges.add(from, to);
            }
        }
    }
    Ok(ranges)
}

/// Verifies a block's checksum and strips it.
fn checked(block: &[u8]) -> Result<&[u8], StoreError> {
    match block.split_last_chunk::<CRC_BYTES>() {
        Some((block, crc)) if crc32c::crc32c(block).to_le_bytes() == *crc => Ok(block),
        _ => Err(StoreError::Damaged),
    }
}

/// Logs a read error and classifies it: missing data and `EIO` are damage, anything else is an unknown failure.
pub(crate) fn read_failed(error: io::Error) -> StoreError {
    tracing::error!(%error, "reading from the log failed");
    let is_lost = matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound
    );
    if is_lost || Errno::from_io_error(&error) == Some(Errno::IO) {
        StoreError::Damaged
    } else {
        StoreError::Unknown
    }
}

/// Writes an index file atomically: a crash leaves all of it or nothing.
pub(crate) fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with(disk, path, |file| file.write_at(bytes, 0))
}

/// Like [`write()`], with a function that writes the file.
pub(crate) fn write_with(
    disk: &dyn Disk,
    path: &Path,
    fill: impl FnOnce(Arc<dyn DiskFile>) -> io::Result<()>,
) -> io::Result<()> {
    let new = path.with_extension("idx.new");
    let file = disk.create(&new)?;
    let written = fill(file.clone()).and_then(|()| file.sync());
    if let Err(error) = written.and_then(|()| disk.rename(&new, path)) {
        // The part that was written takes space, and names records that may have to be erased. If its removal fails too,
        // the next start removes it.
        let _ = disk.remove(&new);
        return Err(error);
    }

    match path.parent() {
        Some(folder) => disk.sync_folder(folder),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_index_forgets_the_peak_of_a_stream() {
        let entry = Entry {
            seq: 1,
            id: Hash([0; 32]),
            offset: 0,
            bytes: 0,
            budget_bytes: 0,
            crc: 0,
        };
        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: [0; 32],
        };
        let mut index = MemoryIndex::default();
        for count in [10_000, 10] {
            index.streams.entry(stream).or_default().resize(count, entry);
            index = index.emptied();
            assert!((count..=2 * count).contains(&index.streams[&stream].capacity()));
        }
    }
}
