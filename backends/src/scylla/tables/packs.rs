//! The rows that repeat a stream's index, so that it can be read without passing over the payloads.
//!
//! A *pack* repeats the index entries of [`PACK_RECORDS`] consecutive records in one row at a negative position of their
//! bucket. It is written in the batch of its last record and deleted in the batch that deletes any of them, so it is
//! either right or absent. Where there is none, the records' own rows are read.

use super::bucket::{Bucket, Name, Span};
use crate::scylla::connection::{Bound, Query};
use bytes::BufMut as _;
use drover_storage::stream::Append;
use drover_wire::id::Hash;

/// The number of records in a pack. A pack starts at a position that is a multiple of this.
pub(super) const PACK_RECORDS: i32 = 64;
/// The length of one entry of a pack: the record's id, its size, and the bytes that it adds to the realm's usage.
pub(super) const ENTRY_BYTES: usize = Hash::LEN + 8;
pub(crate) const PACK_BYTES: usize = PACK_RECORDS as usize * ENTRY_BYTES;

/// The position in the bucket of the row that holds the pack for the record at `position`. It is negative, because the
/// bucket's rows from 0 on hold the records themselves.
fn pack_row(position: i32) -> i32 {
    i32::MIN + position / PACK_RECORDS
}

/// Maps a span of a bucket's records to the span of the rows, at negative positions, that can hold their packs. A pack
/// that would end beyond the bucket's last record is left out. Returns `None` if that leaves no pack.
pub(crate) fn pack_rows(bucket: Bucket, Span { first, last }: Span) -> Option<Span> {
    let last_whole = pack_row(bucket.last + 1).checked_sub(1)?;
    (pack_row(first) <= last_whole).then(|| Span {
        first: pack_row(first),
        last: pack_row(last).min(last_whole),
    })
}

/// The index entries that have been collected for the open bucket's next pack. The pack is stored once it has
/// `PACK_RECORDS` of them.
#[derive(Clone, Default)]
pub(crate) struct OpenPack {
    /// The id of the bucket that the entries belong to.
    bucket_id: i64,
    /// The position in the bucket of the row that will hold the finished pack.
    row: i32,
    entries: Vec<u8>,
}

impl OpenPack {
    /// Adds the index entry of `record`, which has just become the bucket's last record. If that completes the pack,
    /// this returns the statement that stores the pack.
    pub(crate) fn add(&mut self, name: Name, bucket: Bucket, record: &Append) -> Option<Bound<'static>> {
        let row = pack_row(bucket.last);
        if self.bucket_id != bucket.id || self.row != row {
            self.bucket_id = bucket.id;
            self.row = row;
            self.entries.clear();
        }

        // A capacity that doubles from one entry ends at exactly `PACK_BYTES`, which is what the cache of layouts allows for.
        self.entries.reserve(ENTRY_BYTES);
        self.entries.put_slice(&record.id.0);
        self.entries.put_u32(record.bytes.len() as u32);
        self.entries.put_u32(record.budget_bytes);
        if self.entries.len() != PACK_BYTES {
            return None;
        }

        let entries = std::mem::take(&mut self.entries);
        Some(Query::InsertPack.with((name, bucket.id, row, entries)))
    }
}
