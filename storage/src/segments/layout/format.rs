//! Encoding and parsing of segments: a header, then commits (see docs/reference/storage-format.md). No I/O.
//!
//! A commit consists of a head, metadata (runs of records, deletions, usages), the records' bytes back to back, and a
//! trailer (the *commit record*). Every byte is covered by a checksum or has a fixed value, so any flipped bit is
//! detected.
//!
//! A *run* is consecutive records of one stream. A *usage* is the total bytes that count against a realm's storage
//! quota after the commit. A *writer* is one of the threads that append commits, each to its own segment.

use super::alignment;
use super::ranges::Ranges;
use crate::RealmId;
use crate::log::IndexEntry;
use crate::stream::{Append, Delete, Kind, Part, Stream};
use drover_wire::id::Hash;

/// Format version of segments and indexes.
pub(crate) const VERSION: u32 = 1;
/// Length of a segment's header: its first commit begins here.
pub(crate) const SEGMENT_HEAD: usize = 64;
/// The offset of the checksum in a segment's header. The checksum is the last field, and covers all bytes before it.
const SEGMENT_CRC_AT: usize = SEGMENT_HEAD - 4;
const SEGMENT_MAGIC: &[u8; 8] = b"DROVRSEG";
const COMMIT_MAGIC: u32 = u32::from_le_bytes(*b"CMT1");
const END_MAGIC: u32 = u32::from_le_bytes(*b"END1");
/// Length of a commit's head.
const COMMIT_HEAD: usize = 48;
/// The offset in a commit from which its checksum is computed: just past the magic number and the checksum itself.
const COMMIT_CHECKED_FROM: usize = 8;
/// Length of a commit's trailer.
pub(crate) const COMMIT_END: usize = 16;
/// Commits begin and end at multiples of this.
pub(crate) const ALIGN: usize = 8;
const RUN_HEAD: usize = 48;
const RECORD_HEAD: usize = 20;
const DELETE_HEAD: usize = 40;
/// The value that a record's metadata has in place of its id's offset within the payload, if the id was not found
/// there. The id is then stored in the metadata itself.
const ID_IN_METADATA: u32 = u32::MAX;
/// How far into a record's payload the encoder searches for the record's id, to avoid storing the id twice.
const ID_OFFSET_MAX: usize = 128;

/// Changes that become durable atomically.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) appends: Vec<Append>,
    pub(crate) deletes: Vec<Delete>,
    pub(crate) usage: Vec<(RealmId, u64)>,
}

impl From<Vec<Part>> for Batch {
    fn from(parts: Vec<Part>) -> Self {
        let mut batch = Self::default();
        for part in parts {
            if batch.appends.is_empty() {
                batch.appends = part.appends;
            } else {
                batch.appends.extend(part.appends);
            }
            batch.deletes.extend(part.deletes);
            if let Some(bytes) = part.usage {
                batch.usage.push((part.realm, bytes));
            }
        }
        batch
    }
}

/// How a segment was produced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum SegmentKind {
    /// The segment was written by a writer, one commit at a time.
    Written = 1,
    /// A migration, a repair or a compaction wrote the segment. It is valid only once the manifest lists it.
    Rewritten = 2,
}

/// A segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHead {
    pub(crate) kind: SegmentKind,
    /// The store's id.
    pub(crate) store: [u8; 16],
    pub(crate) number: u64,
    pub(crate) writer: u32,
    /// A random value, repeated in each commit of the segment, so that a client's bytes cannot pass for a commit.
    pub(crate) salt: u64,
}

/// A record's index entry: its location and metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) seq: u64,
    pub(crate) id: Hash,
    /// Offset from the start of the segment.
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
    pub(crate) budget_bytes: u32,
    /// CRC32C of the record's bytes.
    pub(crate) crc: u32,
}

impl Entry {
    /// The offset just past the record in its segment.
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }

    /// The record's length, for counting. An empty record counts as one byte, so that it is not overlooked.
    pub(crate) fn weight(&self) -> u64 {
        u64::from(self.bytes.max(1))
    }

    pub(crate) fn index_entry(&self) -> IndexEntry {
        IndexEntry {
            seq: self.seq,
            id: self.id,
            bytes: self.bytes,
            budget_bytes: self.budget_bytes,
        }
    }
}

/// A commit's metadata: all that the index needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) lsn: u64,
    /// The `lsn` (commit number) of the same writer's previous commit, by which recovery detects a missing one. 0 if there
    /// was none. `None` in a rewritten segment, or if the difference between the two numbers does not fit in 32 bits.
    pub(crate) previous: Option<u64>,
    pub(crate) entries: Vec<Entry>,
    /// How `entries` divides into runs of consecutive records of one stream: each run's stream and its number of
    /// entries.
    pub(crate) runs: Vec<(Stream, usize)>,
    pub(crate) deletes: Vec<(Stream, Ranges)>,
    pub(crate) usage: Vec<(RealmId, u64)>,
}

/// A parsed commit.
#[derive(Debug)]
pub(crate) struct Commit {
    /// Length in bytes.
    pub(crate) bytes: usize,
    pub(crate) contents: Contents,
}

/// The unread rest of a buffer, with readers for little-endian fields.
pub(crate) struct FieldReader<'a>(pub(crate) &'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a stream kind: one byte, then three zero bytes.
    pub(crate) fn kind(&mut self) -> Option<Kind> {
        u8::try_from(self.u32()?).ok().map(Kind)
    }

    /// Reads what [`encode_stream`] writes.
    fn stream_and_count(&mut self) -> Option<(Stream, usize)> {
        let kind = self.kind()?;
        let count = self.u32()? as usize;
        let key = self.array()?;
        Some((Stream { kind, key }, count))
    }

    /// Skips a reserved field, which must be zero.
    pub(crate) fn zeros(&mut self, bytes: usize) -> Option<()> {
        self.take(bytes)?.iter().all(|b| *b == 0).then_some(())
    }
}

fn crc_of_head(head: &[u8]) -> [u8; 4] {
    crc32c::crc32c(head).to_le_bytes()
}

impl SegmentHead {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEAD] {
        let mut bytes = [0; SEGMENT_HEAD];
        bytes[..8].copy_from_slice(SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&(self.kind as u32).to_le_bytes());
        bytes[16..32].copy_from_slice(&self.store);
        bytes[32..40].copy_from_slice(&self.number.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.writer.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.salt.to_le_bytes());
        let crc = crc_of_head(&bytes[..SEGMENT_CRC_AT]);
        bytes[SEGMENT_CRC_AT..].copy_from_slice(&crc);
        bytes
    }

    /// Returns `None` unless this is an intact header of a known version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..SEGMENT_HEAD)?;
        let mut rest = FieldReader(bytes);
        if &rest.array::<8>()? != SEGMENT_MAGIC || rest.u32()? != VERSION {
            return None;
        }

        let kind = match rest.u32()? {
            1 => SegmentKind::Written,
            2 => SegmentKind::Rewritten,
            _ => return None,
        };
        let store = rest.array()?;
        let number = rest.u64()?;
        let writer = rest.u32()?;
        rest.zeros(4)?;
        let salt = rest.u64()?;
        rest.zeros(4)?;
        (rest.array()? == crc_of_head(&bytes[..SEGMENT_CRC_AT])).then_some(Self {
            kind,
            store,
            number,
            writer,
            salt,
        })
    }
}

/// An upper bound on the bytes that a batch adds to a commit.
pub(crate) fn batch_bytes(batch: &Batch) -> usize {
    let appends: usize = batch
        .appends
        .iter()
        .map(|a| RUN_HEAD + RECORD_HEAD + Hash::LEN + a.bytes.len())
        .sum();
    let deletes: usize = batch
        .deletes
        .iter()
        .map(|d| DELETE_HEAD + 16 * d.ranges().count())
        .sum();
    let usage: usize = batch.usage.iter().map(|(realm, _)| 12 + realm.0.len()).sum();
    appends + deletes + usage
}

/// An upper bound on a commit's size apart from its batches.
pub(crate) const COMMIT_OVERHEAD: usize = COMMIT_HEAD + COMMIT_END + ALIGN;

/// Encodes commits, reusing its buffers.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// Holds the last encoded commit from offset `start` on. The unused bytes before it align the commit for direct
    /// I/O.
    buffer: Vec<u8>,
    start: usize,
    /// The offset at which a record's id was last found within its payload, where the next search starts. An envelope
    /// contains its own id, which then need not be stored a second time.
    last_id_at: usize,
    /// Buffers recycled from an earlier commit.
    spare: Contents,
}

impl Encoder {
    /// The last encoded commit.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// The capacity of the encoder's buffer, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Makes room for a commit of up to `bytes`. If a commit outgrew the buffer, the reallocation would break its
    /// alignment for direct I/O.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.start = 0;
        self.buffer.clear();
        self.buffer.reserve(alignment::MEMORY_ALIGN + bytes);
    }

    /// Encodes the batches as one commit for offset `at` of its segment. The segment must stay below 4 GiB. `deletes` are
    /// further deletions, given as ranges of sequence numbers. `salt` is the segment's. `lsn` is this commit's
    /// number, and `previous` that of this writer's previous commit.
    pub(crate) fn encode(
        &mut self,
        batches: &[&Batch],
        deletes: Vec<(Stream, Ranges)>,
        salt: u64,
        previous: Option<u64>,
        lsn: u64,
        at: u64,
    ) -> Contents {
        // The commit's header stores the previous commit's number as a distance from `lsn`, or 0 if that is unknown or
        // too far back.
        let back = previous.map_or(0, |previous| u32::try_from(lsn - previous).unwrap_or(0));
        let mut contents = std::mem::take(&mut self.spare);
        contents.lsn = lsn;
        contents.previous = if back > 0 { previous } else { None };
        contents.deletes = deletes;

        // The commit begins `start` bytes into the buffer, which aligns its memory for direct I/O. Its head is filled
        // in last, when the lengths and the checksum are known.
        let out = &mut self.buffer;
        let start = alignment::skip(out, at);
        self.start = start;
        out.clear();
        out.resize(start + COMMIT_HEAD, 0);

        // The metadata begins with the runs, each of which describes consecutive records of one stream. The payloads
        // follow the metadata, whose length is not known yet. So for now, `payload` counts from the start of the first
        // record's payload.
        let mut payload = 0;
        for batch in batches {
            let mut appends = &batch.appends[..];
            while let Some(first) = appends.first() {
                let count = run_length(first, appends);
                let (run, rest) = appends.split_at(count);
                appends = rest;

                encode_stream(out, first.stream, count);
                out.extend_from_slice(&first.seq.to_le_bytes());
                let mut separate_ids = Vec::new();
                for append in run {
                    let crc = crc32c::crc32c(&append.bytes);
                    // An id that occurs in the payload is stored only as its offset there.
                    let id_at = match find_id(&append.bytes, &append.id, self.last_id_at) {
                        Some(at) => {
                            self.last_id_at = at;
                            at as u32
                        }
                        None => {
                            separate_ids.extend_from_slice(append.id.as_bytes());
                            ID_IN_METADATA
                        }
                    };

                    let length = append.bytes.len() as u32;
                    let delta = (append.seq - first.seq) as u32;
                    for field in [delta, length, append.budget_bytes, crc, id_at] {
                        out.extend_from_slice(&field.to_le_bytes());
                    }
                    contents.entries.push(Entry {
                        seq: append.seq,
                        id: append.id,
                        offset: payload,
                        bytes: length,
                        budget_bytes: append.budget_bytes,
                        crc,
                    });
                    payload += length;
                }
                out.extend_from_slice(&separate_ids);
                contents.runs.push((first.stream, count));
            }
        }

        encode_deletes(out, batches, &mut contents);
        encode_usage(out, batches, &mut contents);
        let metadata_end = out.len() - start;

        for append in batches.iter().flat_map(|b| &b.appends) {
            out.extend_from_slice(&append.bytes);
        }
        let total = (out.len() - start).next_multiple_of(ALIGN) + COMMIT_END;
        out.resize(start + total, 0);
        encode_head_and_trailer(&mut out[start..], &contents, metadata_end, back, salt);

        let base = (at + metadata_end as u64) as u32;
        for entry in &mut contents.entries {
            entry.offset += base;
        }
        contents
    }

    /// Keeps the buffers of `contents` for the next commit.
    pub(crate) fn recycle(&mut self, mut contents: Contents) {
        contents.entries.clear();
        contents.runs.clear();
        contents.usage.clear();
        contents.deletes = Vec::new();
        self.spare = contents;
    }
}

/// The number of leading `appends` that form one run with `first`: they have its stream, and their numbers can be stored
/// as 32-bit distances from its number.
fn run_length(first: &Append, appends: &[Append]) -> usize {
    let is_in_run = |append: &&Append| {
        append.stream == first.stream
            && append
                .seq
                .checked_sub(first.seq)
                .is_some_and(|delta| delta <= u64::from(u32::MAX))
    };
    appends.iter().take_while(is_in_run).count()
}

/// Encodes the start of a run (consecutive records of one stream) or of a deletion: the stream's kind and key, and the
/// `count` of records or deleted ranges that follow.
fn encode_stream(out: &mut Vec<u8>, stream: Stream, count: usize) {
    out.extend_from_slice(&u32::from(stream.kind.0).to_le_bytes());
    out.extend_from_slice(&(count as u32).to_le_bytes());
    out.extend_from_slice(&stream.key);
}

/// Adds the batches' deletions to those in `contents`, and encodes them all.
fn encode_deletes(out: &mut Vec<u8>, batches: &[&Batch], contents: &mut Contents) {
    for delete in batches.iter().flat_map(|b| &b.deletes) {
        let mut ranges = Ranges::default();
        for range in delete.ranges() {
            ranges.add(*range.start(), *range.end());
        }
        contents.deletes.push((delete.stream(), ranges));
    }

    for (stream, ranges) in &contents.deletes {
        encode_stream(out, *stream, ranges.as_slice().len());
        for (from, to) in ranges.as_slice() {
            out.extend_from_slice(&from.to_le_bytes());
            out.extend_from_slice(&to.to_le_bytes());
        }
    }
}

/// Encodes the batches' usages, and adds them to `contents`.
fn encode_usage(out: &mut Vec<u8>, batches: &[&Batch], contents: &mut Contents) {
    for (realm, bytes) in batches.iter().flat_map(|b| &b.usage) {
        out.extend_from_slice(&(realm.0.len() as u32).to_le_bytes());
        out.extend_from_slice(&bytes.to_le_bytes());
        out.extend_from_slice(realm.0.as_bytes());
        contents.usage.push((realm.clone(), *bytes));
    }
}

/// Fills in the head and the trailer of an otherwise complete commit. `back` is this commit's `lsn` minus that of the
/// writer's previous commit, by which recovery detects a missing one. It is 0 in a rewritten segment, or if it would
/// overflow. The segment's secret `salt` keeps the bytes of a record from passing for a commit.
fn encode_head_and_trailer(
    commit: &mut [u8],
    contents: &Contents,
    metadata_end: usize,
    back: u32,
    salt: u64,
) {
    let total = commit.len();
    let numbers = [
        COMMIT_MAGIC,
        0, // the place of the checksum
        total as u32,
        (metadata_end - COMMIT_HEAD) as u32,
        contents.runs.len() as u32,
        contents.deletes.len() as u32,
        contents.usage.len() as u32,
        back,
    ];
    for (place, number) in commit.as_chunks_mut().0.iter_mut().zip(numbers) {
        *place = number.to_le_bytes();
    }
    commit[32..40].copy_from_slice(&contents.lsn.to_le_bytes());
    commit[40..48].copy_from_slice(&salt.to_le_bytes());

    // The checksum covers the rest of the head and the metadata, which holds the checksum of each record.
    let crc = crc32c::crc32c(&commit[COMMIT_CHECKED_FROM..metadata_end]).to_le_bytes();
    commit[4..8].copy_from_slice(&crc);

    let trailer = &mut commit[total - COMMIT_END..];
    trailer[..4].copy_from_slice(&END_MAGIC.to_le_bytes());
    trailer[4..8].copy_from_slice(&crc);
    trailer[8..].copy_from_slice(&contents.lsn.to_le_bytes());
}

/// Finds the offset of a record's id within its payload, trying `guess` first. An envelope contains its own id, and
/// storing the id twice would add a tenth to the size of a small envelope.
fn find_id(bytes: &[u8], id: &Hash, guess: usize) -> Option<usize> {
    let id = id.as_bytes();
    if bytes.get(guess..guess + Hash::LEN) == Some(id) {
        return Some(guess);
    }
    let near = &bytes[..bytes.len().min(ID_OFFSET_MAX + Hash::LEN)];
    near.windows(Hash::LEN).position(|window| window == id)
}

impl Commit {
    /// Parses the commit at offset `at` of `segment`, if it is complete and intact.
    pub(crate) fn parse(segment: &[u8], at: usize, salt: u64) -> Option<Self> {
        let (commit, is_whole) = Self::parse_any(segment, at, salt)?;
        is_whole.then_some(commit)
    }

    /// Parses the intact parts of the commit at `at`, and returns whether all of it was intact. `None` if its head or
    /// metadata is damaged or invalid.
    pub(crate) fn parse_any(segment: &[u8], at: usize, salt: u64) -> Option<(Self, bool)> {
        let bytes = segment.get(at..)?;
        let mut rest = FieldReader(bytes);
        if rest.u32()? != COMMIT_MAGIC {
            return None;
        }
        let crc = rest.u32()?;
        let total = rest.u32()? as usize;
        let metadata = rest.u32()? as usize;
        let runs = rest.u32()?;
        let deletes = rest.u32()?;
        let usages = rest.u32()?;
        // `back` is `lsn` minus that of the writer's previous commit, or 0 in a rewritten segment or on overflow.
        let back = u64::from(rest.u32()?);
        let lsn = rest.u64()?;
        // Clients do not know the segment's random salt, so the bytes of a record cannot pass for a commit.
        if rest.u64()? != salt || !total.is_multiple_of(ALIGN) {
            return None;
        }

        // A truncated commit may still hold intact records.
        let bytes = &bytes[..total.min(bytes.len())];
        let mut is_whole = bytes.len() == total;
        let mut meta = FieldReader(rest.take(metadata)?);
        if crc32c::crc32c(bytes.get(COMMIT_CHECKED_FROM..COMMIT_HEAD + metadata)?) != crc {
            return None;
        }

        let mut contents = Contents {
            lsn,
            previous: if back > 0 { lsn.checked_sub(back) } else { None },
            ..Contents::default()
        };
        let mut payload = COMMIT_HEAD + metadata;
        for _ in 0..runs {
            let (stream, count) = meta.stream_and_count()?;
            let first_seq = meta.u64()?;
            let heads = meta.take(count.checked_mul(RECORD_HEAD)?)?;

            let mut intact = 0;
            for head in heads.as_chunks::<RECORD_HEAD>().0 {
                let mut head = FieldReader(head);
                let delta = head.u32()?;
                let length = head.u32()?;
                let budget_bytes = head.u32()?;
                let crc = head.u32()?;
                let id_at = head.u32()?;

                // Advance in the payloads and in the metadata before this record is checked, so that the records after
                // a damaged one are still found.
                let begin = payload;
                payload = begin.checked_add(length as usize)?;
                let separate_id = match id_at {
                    ID_IN_METADATA => Some(meta.take(Hash::LEN)?),
                    _ => None,
                };
                let record = bytes
                    .get(begin..payload)
                    .filter(|record| crc32c::crc32c(record) == crc);
                let Some(record) = record else {
                    is_whole = false;
                    continue;
                };

                let id_in_record = || record.get(id_at as usize..(id_at as usize).checked_add(Hash::LEN)?);
                intact += 1;
                contents.entries.push(Entry {
                    seq: first_seq.checked_add(delta.into())?,
                    id: Hash::from_slice(separate_id.or_else(id_in_record)?)?,
                    offset: u32::try_from(at + begin).ok()?,
                    bytes: length,
                    budget_bytes,
                    crc,
                });
            }
            contents.runs.push((stream, intact));
        }

        for _ in 0..deletes {
            let (stream, count) = meta.stream_and_count()?;
            let mut ranges = Ranges::default();
            for _ in 0..count {
                ranges.add(meta.u64()?, meta.u64()?);
            }
            contents.deletes.push((stream, ranges));
        }

        for _ in 0..usages {
            let length = meta.u32()? as usize;
            let used = meta.u64()?;
            let realm = std::str::from_utf8(meta.take(length)?).ok()?;
            contents.usage.push((RealmId(realm.into()), used));
        }
        if !meta.0.is_empty() {
            return None;
        }

        let has_intact_trailer = || {
            let mut end = FieldReader(bytes.get(payload..)?);
            end.zeros(payload.next_multiple_of(ALIGN) - payload)?;
            Some(end.u32()? == END_MAGIC && end.u32()? == crc && end.u64()? == lsn && end.0.is_empty())
        };
        is_whole &= has_intact_trailer() == Some(true);
        Some((
            Self {
                bytes: total,
                contents,
            },
            is_whole,
        ))
    }

    /// Finds the offset of the first intact commit at or after `from`.
    pub(crate) fn next_from(segment: &[u8], from: usize, salt: u64) -> Option<usize> {
        let from = from.next_multiple_of(ALIGN);
        (from..segment.len()).step_by(ALIGN).find(|at| {
            segment[*at..].starts_with(&COMMIT_MAGIC.to_le_bytes())
                && Self::parse(segment, *at, salt).is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::{realm, sample};
    use crate::segments::tests::stream;

    fn batch() -> Batch {
        let (one, two) = (stream(Kind::ENVELOPES, 1), stream(Kind::HANDSHAKES, 2));
        let mut appends: Vec<_> = (1..5).map(|n| sample(one, n, 40 * n as usize)).collect();
        appends.extend([sample(two, 0, 0), sample(two, 1 << 40, 33)]);
        let entries = (7..12).chain([20]).map(|seq| IndexEntry {
            seq,
            id: Hash([0; 32]),
            bytes: 1,
            budget_bytes: 1,
        });
        Batch {
            appends,
            deletes: vec![Delete::Entries(one, entries.collect())],
            usage: vec![(realm("ws:a"), 77)],
        }
    }

    #[test]
    fn a_commit_round_trips_and_every_flipped_bit_is_detected() {
        let batch = batch();
        let mut encoder = Encoder::default();
        let contents = encoder.encode(&[&batch, &batch], Vec::new(), 9, Some(3), 5, 16);
        let mut segment = vec![0; 16];
        segment.extend_from_slice(encoder.bytes());
        let commit = Commit::parse(&segment, 16, 9).expect("whole");
        assert_eq!(commit.contents, contents);
        assert_eq!(contents.previous, Some(3));
        assert_eq!(commit.bytes, segment.len() - 16);
        assert!(commit.bytes <= 2 * batch_bytes(&batch) + COMMIT_OVERHEAD);
        for (entry, append) in contents.entries.iter().zip(batch.appends.iter().cycle()) {
            assert_eq!(segment[entry.offset as usize..entry.end() as usize], append.bytes);
            assert_eq!((entry.seq, entry.id), (append.seq, append.id));
        }
        assert_eq!(contents.deletes[0].1.as_slice(), [(7, 11), (20, 20)]);
        assert!(Commit::parse(&segment, 16, 8).is_none(), "of another segment");
        for at in 16..segment.len() {
            for bit in 0..8 {
                segment[at] ^= 1 << bit;
                assert!(Commit::parse(&segment, 16, 9).is_none(), "byte {at} bit {bit}");
                segment[at] ^= 1 << bit;
            }
            assert!(Commit::parse(&segment[..at], 16, 9).is_none(), "cut at {at}");
        }
    }

    #[test]
    fn a_header_round_trips_and_every_flipped_bit_is_detected() {
        let head = SegmentHead {
            kind: SegmentKind::Rewritten,
            store: [7; 16],
            number: 99,
            writer: 1,
            salt: 12345,
        };
        let mut bytes = head.encode();
        assert_eq!(SegmentHead::decode(&bytes), Some(head));
        for bit in 0..SEGMENT_HEAD * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHead::decode(&bytes), None);
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
