//! Appending and deleting records. Streams are written in parallel and each stream's batches one after the other, so a failure
//! leaves a prefix.

use super::streams::Streams;
use crate::scylla::connection::in_flight::REQUESTS_PER_THREAD;
use crate::scylla::connection::{Query, dialect};
use crate::scylla::error::Result;
use crate::scylla::operations::all_or_unknown;
use crate::scylla::tables::layout::Layout;
use crate::scylla::tables::packs::{OpenPack, pack_rows};
use crate::scylla::tables::rounds::BUCKETS_AT_ONCE;
use crate::scylla::tables::stamp::Stamp;
use drover_storage::stream::{Append, Kind, Part, Stream};
use drover_storage::{Generation, StoreError};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::Semaphore;

/// Once a stream's open bucket holds this many bytes, it is sealed, and further records go to a new one.
pub(super) const BUCKET_BYTES: usize = 32 << 20;

const OUTDATED: &str = "refused a write from an outdated owner of a stream";

/// What a `Part` (one realm's share of a batch) does to one stream.
#[derive(Default)]
struct Change<'a> {
    appends: Vec<&'a Append>,
    deletes: Vec<RangeInclusive<u64>>,
}

/// Writes a part's records and deletions as the owner `stamp`. Before the caller acknowledges them, it must confirm
/// that this node still owns the realm.
pub(super) async fn write_part(streams: &Streams, part: &Part, stamp: Stamp) -> Result<()> {
    // Nearly every part appends to a single stream, and needs none of the bookkeeping for several.
    if let [first, rest @ ..] = &part.appends[..]
        && part.deletes.is_empty()
        && rest.iter().all(|append| append.stream == first.stream)
    {
        let change = Change {
            appends: part.appends.iter().collect(),
            deletes: Vec::new(),
        };
        return change_stream(streams, part, first.stream, stamp, &change).await;
    }

    let mut changes = BTreeMap::<Stream, Change<'_>>::new();
    for run in part.appends.chunk_by(|a, b| a.stream == b.stream) {
        changes.entry(run[0].stream).or_default().appends.extend(run);
    }
    for delete in &part.deletes {
        changes
            .entry(delete.stream())
            .or_default()
            .deletes
            .extend(delete.ranges());
    }

    // More streams at once than the pool has places would only make the realm's own reads queue behind them.
    let places = &Semaphore::new(REQUESTS_PER_THREAD);
    // One failed stream fails the part. If the others hang too, waiting for each in its turn could take an hour.
    let has_failed = &AtomicBool::new(false);

    let writes = join_all(changes.iter().map(|(stream, change)| async move {
        let _place = places.acquire().await;
        if has_failed.load(Relaxed) {
            return Err(StoreError::NotCommitted);
        }
        let changed = change_stream(streams, part, *stream, stamp, change).await;
        changed.inspect_err(|_| has_failed.store(true, Relaxed))
    }));
    all_or_unknown(writes.await).map(drop)
}

/// Applies `part`'s change to one stream. After a failure, the stream's layout is not cached any more.
///
/// `NotCommitted` promises that nothing has changed. So a failure becomes `Unknown` once a batch is written, and also
/// in a deletion or the raising of a floor, which may have taken effect whatever error they return.
///
/// Those two steps are boxed, which keeps the future of a plain append small.
async fn change_stream(
    streams: &Streams,
    part: &Part,
    stream: Stream,
    stamp: Stamp,
    change: &Change<'_>,
) -> Result<()> {
    // A floor stream only remembers the highest sequence number in the removed streams of a kind. Callers raise it by a
    // deletion, since a deleted number counts as used. It belongs to no slot, so it is raised without being taken over.
    if stream.kind == Kind::FLOOR && change.appends.is_empty() {
        let highest = change.deletes.iter().map(|range| *range.end()).max();
        return Box::pin(streams.raise_floor(stream, highest))
            .await
            .or(Err(StoreError::Unknown));
    }

    let state = streams.served(&part.realm, stream);
    // A deletion takes several requests, so it locks readers out until it is complete.
    let _deleting = if change.deletes.is_empty() {
        None
    } else {
        Some(state.deleting.write().await)
    };
    let mut cached = state.layout.lock().await;
    let mut layout = streams.take_layout(stream, stamp, &mut cached).await?;

    // In a cluster node (`has_host`), `Ownership::writing` has already checked that the caller's generation is the
    // slot's current one, so the generation in the stream's row is left as it is. In any other store, the one in the
    // row is what refuses an outdated caller below.
    let generation = if streams.cql.has_host {
        layout.generation
    } else {
        part.generation
    };
    let ascends = layout
        .head
        .into_iter()
        .chain(change.appends.iter().map(|it| it.seq))
        .is_sorted_by(|a, b| a < b);
    if generation < layout.generation || !ascends {
        tracing::error!(ascends, "{OUTDATED}");
        streams.cql.last_failure.note(OUTDATED);
        // In a cluster node, this means that the realm's state in memory is behind the database, and `Unknown` makes
        // the engine drop that state. Any other store just reports that it wrote nothing.
        return Err(if streams.cql.has_host {
            StoreError::Unknown
        } else {
            StoreError::NotCommitted
        });
    }

    let mut rest = &change.appends[..];
    while !rest.is_empty() {
        match write_batch(streams, &mut layout, generation, rest).await {
            Ok(count) => rest = &rest[count..],
            Err(error) if rest.len() == change.appends.len() => return Err(error),
            Err(_) => return Err(StoreError::Unknown),
        }
    }

    if !change.deletes.is_empty() {
        Box::pin(delete(streams, &mut layout, &change.deletes))
            .await
            .or(Err(StoreError::Unknown))?;
    }

    // A floor stream belongs to no slot, and any node may raise its highest number, so a cached layout could be stale.
    *cached = (stream.kind != Kind::FLOOR).then_some(layout);
    Ok(())
}

/// Writes as many of the records as fit one batch, and returns how many.
async fn write_batch(
    streams: &Streams,
    layout: &mut Layout,
    generation: Generation,
    records: &[&Append],
) -> Result<usize> {
    let records_max = streams.cql.options.bucket_records;
    // A position has to fit an `i32`.
    let is_near = |first: u64, record: &Append| record.seq - first < i32::MAX as u64;
    let has_room = layout.open.is_some_and(|(bucket, fill)| {
        fill.records < records_max && fill.bytes < BUCKET_BYTES && is_near(bucket.first, records[0])
    });
    // A newer generation means a new owner of the realm. It has to be stored before that owner's records, and opening a
    // bucket does so, since it saves the layout.
    if !has_room || generation > layout.generation {
        layout.generation = generation;
        Box::pin(streams.rotate(layout, Some(records[0].seq))).await?;
        // Opening the bucket (the partition for the next records) may have created the stream. A new owner that has
        // already found the stream missing expects no records in it, and has not closed the bucket against late writes.
        // So this node confirms that it is still the owner before it writes any. As none is written yet, a failure is
        // `NotCommitted`.
        Box::pin(streams.ownership.confirm(layout.stamp))
            .await
            .or(Err(StoreError::NotCommitted))?;
    }

    // A bucket is always open by now.
    let (bucket, fill) = layout.open.as_mut().ok_or(StoreError::NotCommitted)?;
    let near = records.partition_point(|record| is_near(bucket.first, record));
    let candidates = &records[..near.min(records_max - fill.records)];
    let count = dialect::batch_len(candidates.iter().map(|record| record.bytes.len()));

    // There is one statement for each record, and room for one that stores a pack (see below).
    let mut statements = Vec::with_capacity(count + 1);
    let confirmed = bucket.last;
    for record in &records[..count] {
        bucket.last = (record.seq - bucket.first) as i32;
        fill.bytes += record.bytes.len();

        let name = &layout.name;
        let id = &record.id.0;
        let data = &record.bytes[..];
        let size = record.bytes.len() as i32;
        let budget = record.budget_bytes as i32;
        // The first statement also stores `confirmed`, the position in the bucket up to which earlier writes have
        // succeeded.
        statements.push(if statements.is_empty() {
            Query::InsertFirst.with((name, bucket.id, bucket.last, id, size, budget, data, confirmed))
        } else {
            Query::Insert.with((name, bucket.id, bucket.last, id, size, budget, data))
        });
        // A pack is a row that repeats the index entries of consecutive records. It is written with the last of them.
        statements.extend(layout.pack.add(layout.name, *bucket, record));
    }
    streams.cql.write(&statements).await?;

    fill.records += count;
    layout.head = bucket.head();
    streams.cql.metrics.batches.add(1);
    streams.cql.metrics.batch_rows.record(count as u64);
    Ok(count)
}

/// Deletes the records in `ranges` with range tombstones. Cassandra aborts a read that meets too many tombstones. A
/// read covers only one bucket, so `Options::bucket_records`, which limits a bucket's records, also bounds the
/// tombstones that it meets.
async fn delete(streams: &Streams, layout: &mut Layout, ranges: &[RangeInclusive<u64>]) -> Result<()> {
    let name = layout.name;
    // The index entries collected for the next pack (a row that repeats several of them) may include a deleted
    // record's. Discarding them leaves that pack unwritten, and readers then use the records' own rows.
    layout.pack = OpenPack::default();

    // The buckets take their tombstones one after the other, so that a failure leaves no hole behind older records.
    let mut maybe_empty = Vec::new();
    for bucket in layout.clone().buckets() {
        let positions: Vec<_> = ranges.iter().filter_map(|range| bucket.clip(range)).collect();
        for chunk in positions.chunks(dialect::BATCH_ROWS) {
            // Stored packs that repeat a deleted record go too. They are rows of the bucket, at negative positions.
            let mut packs: Vec<_> = chunk
                .iter()
                .filter_map(|range| pack_rows(bucket, *range))
                .collect();
            packs.dedup();

            let mut statements: Vec<_> = chunk
                .iter()
                .chain(&packs)
                .map(|span| Query::DeleteRange.with((name, bucket.id, span.first, span.last)))
                .collect();
            // Store the bucket's last position, so that the stream's head survives even if its newest record is
            // deleted.
            statements.push(Query::Confirm.with((bucket.last, name, bucket.id)));
            streams.cql.write(&statements).await?;
        }

        let is_sealed = layout.open.is_none_or(|(open, _fill)| open.id != bucket.id);
        if !positions.is_empty() && is_sealed {
            maybe_empty.push(bucket);
        }
        if maybe_empty.len() == BUCKETS_AT_ONCE {
            streams.drop_if_empty(layout, &maybe_empty).await?;
            maybe_empty.clear();
        }
    }
    streams.drop_if_empty(layout, &maybe_empty).await?;

    // A range may end beyond the last record. Deleted numbers count as used, so the head then rises to its end.
    let highest = ranges.iter().map(|range| *range.end()).max();
    if highest > layout.head {
        layout.head = highest;
        let bucket_changes = Vec::new();
        streams.save_layout(layout, bucket_changes).await?;
    }
    Ok(())
}
