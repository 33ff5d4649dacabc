//! Reading a stream's index: from [packs](super::packs) where there are some, and otherwise from the records' own rows.

use super::bucket::{Bucket, Name, Span};
use super::layout::Layout;
use super::packs::{ENTRY_BYTES, PACK_BYTES, PACK_RECORDS, pack_rows};
use super::rounds::{self, BucketRead};
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use bytes::{Buf as _, Bytes};
use drover_storage::StoreError;
use drover_storage::log::IndexEntry;
use drover_wire::id::Hash;
use futures_util::future::try_join_all;

/// The index entries of at most `max` records, from the number `from` on.
pub(crate) async fn entries(cql: &Cql, layout: &Layout, from: u64, max: usize) -> Result<Vec<IndexEntry>> {
    let mut entries = Vec::new();
    let mut next = Some(from);
    while let Some(from) = next.take() {
        let reads = rounds::plan(layout, from, max - entries.len());
        let requests = reads.iter().map(|read| bucket_entries(cql, layout.name, *read));
        let results = try_join_all(requests).await?;

        for (read, found) in reads.iter().zip(results) {
            next = read.next_seq(found.iter().map(|entry| entry.seq));
            entries.extend(found);
        }
    }
    Ok(entries)
}

/// The index entries that `read` asks of its bucket.
async fn bucket_entries(cql: &Cql, name: Name, read: BucketRead) -> Result<Vec<IndexEntry>> {
    let BucketRead {
        bucket,
        span,
        limit: max,
    } = read;
    let packs: Vec<(i32, Bytes)> = match pack_rows(bucket, span) {
        // A single entry is cheaper to read from its record's row than with a whole pack.
        Some(Span { first, last }) if max > 1 => {
            // One more pack is read because the span may start in the middle of the first.
            let limit = limit(max.div_ceil(PACK_RECORDS as usize) + 1);
            cql.rows(Query::Read.with((name, bucket.id, first, last, limit)))
                .await?
        }
        _ => Vec::new(),
    };
    let mut entries = Vec::with_capacity(max.min(packs.len() * PACK_RECORDS as usize));

    // The records before each pack, and those after the last, are read from their own rows.
    let mut next = span.first;
    for (row, pack) in packs {
        if pack.len() != PACK_BYTES {
            return Err(StoreError::Damaged);
        }
        // The rows of packs are numbered upwards from `i32::MIN`, so this is the position of the pack's first
        // record.
        let start = (row - i32::MIN) * PACK_RECORDS;
        let before = Span {
            first: next,
            last: start - 1,
        };
        extend_from_rows(cql, name, bucket, before, max, &mut entries).await?;

        let packed = pack.as_chunks::<ENTRY_BYTES>().0.iter().zip(start..);
        let packed = packed
            .filter(|(_, position)| *position >= next)
            .take(max - entries.len());
        entries.extend(packed.map(|(entry, position)| {
            let mut entry = entry.as_slice();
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
    let rest = Span {
        first: next,
        last: span.last,
    };
    extend_from_rows(cql, name, bucket, rest, max, &mut entries).await?;
    Ok(entries)
}

/// Extends `entries`, up to `max`, from the rows of the records at the offsets `first..=last` in `bucket`.
async fn extend_from_rows(
    cql: &Cql,
    name: Name,
    bucket: Bucket,
    Span { first, last }: Span,
    max: usize,
    entries: &mut Vec<IndexEntry>,
) -> Result<()> {
    if first > last || entries.len() >= max {
        return Ok(());
    }

    let query = Query::Index.with((name, bucket.id, first, last, limit(max - entries.len())));
    for (position, id, size, budget) in cql.rows::<(i32, Bytes, i32, i32)>(query).await? {
        entries.push(IndexEntry {
            seq: bucket.seq(position),
            id: Hash::from_slice(&id).ok_or(StoreError::Damaged)?,
            bytes: size as u32,
            budget_bytes: budget as u32,
        });
    }
    Ok(())
}

/// The value of a `LIMIT` for this many rows.
fn limit(rows: usize) -> i32 {
    rows.try_into().unwrap_or(i32::MAX)
}
