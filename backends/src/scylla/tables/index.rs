//! A stream's index, read without passing over its payloads.
//!
//! A *pack* repeats the index entries of [`PACK_RECORDS`] consecutive records in one row at a negative position of their
//! bucket. It is written in the batch of its last record and deleted in the batch that deletes any of them, so it is
//! either right or absent. Where there is none, the records' own rows are read.

use super::buckets::{Bucket, Name, View};
use super::schema::Query;
use super::session::Bound;
use super::{Database, Result};
use bytes::{Buf as _, BufMut as _, Bytes};
use drover_storage::StoreError;
use drover_storage::log::IndexEntry;
use drover_storage::stream::Append;
use drover_wire::id::Hash;

/// A pack starts at a multiple of this.
const PACK_RECORDS: i32 = 64;
/// Id, size and budget.
const ENTRY_BYTES: usize = Hash::LEN + 8;
const PACK_BYTES: usize = PACK_RECORDS as usize * ENTRY_BYTES;

/// The row of the pack that covers a position.
fn pack_row(position: i32) -> i32 {
    i32::MIN + position / PACK_RECORDS
}

/// The first and last row of the packs that can cover these positions. One that ends beyond the bucket does not count.
pub(super) fn pack_rows(bucket: Bucket, (first, last): (i32, i32)) -> Option<(i32, i32)> {
    let last_whole = pack_row(bucket.last + 1).checked_sub(1)?;
    (pack_row(first) <= last_whole).then(|| (pack_row(first), pack_row(last).min(last_whole)))
}

/// The entries so far of the open bucket's next pack.
#[derive(Clone, Default)]
pub(super) struct OpenPack {
    row: (i64, i32),
    entries: Vec<u8>,
}

impl OpenPack {
    /// Adds the bucket's last record. Returns the statement that stores the pack, once it is whole.
    pub(super) fn add(&mut self, name: Name, bucket: Bucket, record: &Append) -> Option<Bound<'static>> {
        let row = (bucket.id, pack_row(bucket.last));
        if std::mem::replace(&mut self.row, row) != row {
            self.entries.clear();
        }
        self.entries.put_slice(&record.id.0);
        self.entries.put_u32(record.bytes.len() as u32);
        self.entries.put_u32(record.budget_bytes);
        (self.entries.len() == PACK_BYTES)
            .then(|| Query::InsertPack.with((name, row.0, row.1, std::mem::take(&mut self.entries))))
    }
}

impl Database {
    pub(super) async fn index(&self, view: &View, from: u64, max: usize) -> Result<Vec<IndexEntry>> {
        let (name, mut entries) = (view.layout.name, Vec::new());
        for bucket in view.layout.buckets() {
            let Some((mut next, last)) = bucket.clip(&(from..=u64::MAX)).filter(|_| entries.len() < max)
            else {
                continue;
            };
            let wanted = max - entries.len();
            let packs: Vec<(i32, Bytes)> = match pack_rows(bucket, (next, last)) {
                Some((first, last)) if wanted > 1 => {
                    let limit = limit(wanted.div_ceil(PACK_RECORDS as usize) + 1);
                    self.cql
                        .rows(Query::Read.with((name, bucket.id, first, last, limit)))
                        .await?
                }
                _ => Vec::new(),
            };
            entries.reserve(wanted.min(packs.len() * PACK_RECORDS as usize));
            for (row, pack) in packs {
                if pack.len() != PACK_BYTES {
                    return Err(StoreError::Damaged);
                }
                let start = (row - i32::MIN) * PACK_RECORDS;
                self.index_rows(name, bucket, (next, start - 1), max, &mut entries)
                    .await?;
                let packed = pack.chunks_exact(ENTRY_BYTES).zip(start..);
                let packed = packed
                    .filter(|(_, position)| *position >= next)
                    .take(max - entries.len());
                entries.extend(packed.map(|(mut entry, position)| {
                    let mut id = Hash([0; Hash::LEN]);
                    entry.copy_to_slice(&mut id.0);
                    IndexEntry {
                        seq: bucket.seq(position),
                        id,
                        bytes: entry.get_u32(),
                        budget_bytes: entry.get_u32(),
                    }
                }));
                next = start + PACK_RECORDS;
            }
            self.index_rows(name, bucket, (next, last), max, &mut entries)
                .await?;
        }
        Ok(entries)
    }

    /// Extends `entries`, up to `max`, from the rows of the records at these positions.
    async fn index_rows(
        &self,
        name: Name,
        bucket: Bucket,
        (first, last): (i32, i32),
        max: usize,
        entries: &mut Vec<IndexEntry>,
    ) -> Result<()> {
        if first > last || entries.len() >= max {
            return Ok(());
        }
        let query = Query::Index.with((name, bucket.id, first, last, limit(max - entries.len())));
        for (position, id, size, budget) in self.cql.rows::<(i32, Bytes, i32, i32)>(query).await? {
            entries.push(IndexEntry {
                seq: bucket.seq(position),
                id: Hash::from_slice(&id).ok_or(StoreError::Damaged)?,
                bytes: size as u32,
                budget_bytes: budget as u32,
            });
        }
        Ok(())
    }
}

fn limit(rows: usize) -> i32 {
    rows.try_into().unwrap_or(i32::MAX)
}
