//! Where a stream's records are, as its rows in the table `streams` say.

use super::bucket::{Bucket, Name};
use super::packs::OpenPack;
use super::stamp::Stamp;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use bytes::Bytes;
use drover_storage::Generation;
use scylla::value::Row;
use std::sync::Arc;

/// How much the open bucket holds.
#[derive(Clone, Copy, Default)]
pub(crate) struct Fill {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// Where a stream's records are: the list of its buckets (partitions of the table `records`), with the stream's head
/// and its last owner.
#[derive(Clone)]
pub(crate) struct Layout {
    pub(crate) name: Name,
    /// A random value that guards the stream's rows in `streams`: every change is conditional on it, and replaces it.
    /// `None` if the stream does not exist.
    pub(crate) version: Option<i64>,
    pub(crate) stamp: Stamp,
    /// The highest generation that a caller has passed with a write to this stream. Only a store from `Scylla::open`,
    /// which has no cluster `Host`, records it, and refuses writes with an older generation. A store with a host checks
    /// `stamp` instead.
    pub(crate) generation: Generation,
    pub(crate) head: Option<u64>,
    /// The buckets that take no more records, by ascending numbers.
    pub(crate) sealed: Arc<Vec<Bucket>>,
    /// The bucket that takes the next records.
    pub(crate) open: Option<(Bucket, Fill)>,
    pub(crate) pack: OpenPack,
}

impl Layout {
    /// All buckets, by ascending numbers.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = Bucket> {
        self.sealed
            .iter()
            .copied()
            .chain(self.open.map(|(bucket, _)| bucket))
    }

    pub(crate) fn open_id(&self) -> Option<i64> {
        self.open.map(|(bucket, _)| bucket.id)
    }

    /// The first and the last id of the widest range around `id` that holds no other bucket's id.
    pub(crate) fn unused_ids_around(&self, id: i64) -> (i64, i64) {
        let ids = || self.buckets().map(|bucket| bucket.id);
        let below = ids().filter(|other| *other < id).max();
        let above = ids().filter(|other| *other > id).min();
        (
            below.map_or(i64::MIN, |other| other + 1),
            above.map_or(i64::MAX, |other| other - 1),
        )
    }

    /// Sets the open bucket's last position.
    pub(crate) fn end_at(&mut self, last: i32) {
        if let Some((bucket, _)) = &mut self.open {
            bucket.last = last;
            self.head = self.head.max(bucket.head());
        }
    }
}

/// Reads a stream's layout from the table `streams`. That table does not say where the open bucket ends, so the result
/// shows the bucket as empty; [`tail`] finds its end.
///
/// `query` is [`Query::Layout`] or [`Query::Buckets`]. The latter works on every schema version, because it leaves out
/// the generation and the stamp (the last owner's slot and that slot's generation). Only writers need
/// those, to notice that a later owner has taken the stream over.
pub(crate) async fn stored_layout(cql: &Cql, query: Query, name: Name) -> Result<Layout> {
    let rows: Vec<Row> = cql.rows(query.with((name,))).await?;
    let cells = |row: &Row| -> [Option<i64>; 8] {
        std::array::from_fn(|at| row.columns.get(at)?.as_ref()?.as_bigint())
    };

    // Each row is a bucket, and repeats the stream's static columns. A stream without buckets has a row with only those.
    let [_, _, _, version, head, generation, slot, slot_generation] =
        rows.first().map(cells).unwrap_or_default();

    let mut sealed = Vec::new();
    let mut open = None;
    for [id, first, last, ..] in rows.iter().map(cells) {
        let (Some(id), Some(first)) = (id, first) else {
            continue;
        };
        let bucket = |last_position| Bucket {
            id,
            first: first as u64,
            last: last_position,
        };
        // The columns hold unsigned sequence numbers as `i64`, so the subtraction may wrap. A bucket's last position is
        // an offset from `first`, and -1 means that the bucket is empty.
        match last {
            Some(last) => sealed.push(bucket(last.wrapping_sub(first) as i32)),
            None => open = Some((bucket(-1), Fill::default())),
        }
    }
    sealed.sort_by_key(|bucket| bucket.first);

    Ok(Layout {
        name,
        version,
        stamp: Stamp::stored(slot, slot_generation),
        generation: Generation(generation.unwrap_or(0) as u64),
        head: head.map(|head| head as u64),
        sealed: Arc::new(sealed),
        open,
        pack: OpenPack::default(),
    })
}

/// Reads a stream's layout, including the end of its open bucket, without taking the stream over. This is for readers
/// that do not own the stream. The result covers every write that was answered before this call.
pub(crate) async fn peek(cql: &Cql, name: Name) -> Result<Layout> {
    let before = stored_layout(cql, Query::Buckets, name).await?;
    let Some(open) = before.open_id() else {
        return Ok(before);
    };
    let last = tail(cql, name, open).await?;

    // The owner may have sealed the bucket meanwhile. Then `last` may count a write that arrived after the seal, or the
    // bucket may have been dropped. So the layout is read again, and `last` is used only if the bucket is still open.
    let mut layout = stored_layout(cql, Query::Buckets, name).await?;
    if layout.open_id() == Some(open) {
        layout.end_at(last);
    }
    Ok(layout)
}

/// Finds the position of the last record in an open bucket (the partition that a stream is appended to), or -1 if there
/// is none.
///
/// Each write stores in the column `confirmed` the position up to which earlier writes had succeeded. Rows beyond it
/// may have reached too few replicas. All their columns are read on purpose, so that the database's read repair copies
/// the whole rows. So is `confirmed` itself: a deletion stores it with its tombstones, and a repair that copied only the
/// tombstones would hide the deleted positions from every later read.
///
/// One gap remains, judging by ScyllaDB's source. Two empty answers have the same digest, so a read that finds no rows
/// repairs nothing, not even `confirmed`. That matters only after three faults at once: one replica has missed a stream's
/// newest records, their deletion has reached only another, and the owner fails. The new owner can then use their numbers
/// again. Writing `confirmed` before each deletion would close the gap, but add a write to most acknowledgements of a queue.
pub(crate) async fn tail(cql: &Cql, name: Name, bucket: i64) -> Result<i32> {
    let confirmed = confirmed(cql, name, bucket).await?;

    let rows: Vec<Row> = cql.rows(Query::Tail.with((name, bucket, confirmed))).await?;
    let last = rows
        .last()
        .and_then(|row| row.columns.first()?.as_ref()?.as_int());
    Ok(last.unwrap_or(confirmed))
}

/// Reads the position in a bucket up to which writes are known to have succeeded, or -1 if there is none.
pub(crate) async fn confirmed(cql: &Cql, name: Name, bucket: i64) -> Result<i32> {
    let row: Option<(Bytes, i64, Option<i32>)> = cql.row(Query::Confirmed.with((name, bucket))).await?;
    Ok(row.and_then(|(_, _, confirmed)| confirmed).unwrap_or(-1))
}
