//! Removing empty queues and inboxes, the kinds of stream that a store need not keep. The database itself decides when
//! deleted rows leave its files.
//!
//! Each node removes only the streams that were last written under one of its own slots, since only for those does it
//! know that no write is under way. Each kind has a *floor*: a stream without records whose head is at least that of
//! every removed stream, so that a stream that is created again repeats no number. Floors belong to no slot: any node
//! raises them, and none caches them.

use super::streams::Streams;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use crate::scylla::tables::layout::{self, Layout};
use crate::scylla::tables::ranges::Window;
use crate::scylla::tables::stamp::Stamp;
use crate::scylla::tables::{bucket, index, listing};
use drover_storage::stream::Stream;
use drover_storage::{ERASE_INTERVAL, ERASE_RETRY, Generation, StoreError};

/// Runs [`erase`] at intervals, if the keyspace is open for writing. Never ends.
pub(crate) async fn erase_periodically(streams: &Streams) {
    let mut pause = ERASE_RETRY;
    loop {
        tokio::time::sleep(pause).await;
        pause = ERASE_INTERVAL;
        if streams.cql.is_writer
            && let Err(error) = erase(streams).await
        {
            tracing::warn!(%error, "not all empty queues and inboxes were removed; the next pass goes on");
            pause = ERASE_RETRY;
        }
    }
}

/// Carries out [`drover_storage::Store::erase`]. It visits one stream at a time, which bounds its load on the database.
pub(crate) async fn erase(streams: &Streams) -> Result<()> {
    /// A stream's token, name and slot.
    type Row = (i64, Vec<u8>, Option<i64>);

    // A process without a view of the cluster is read-only or has not joined yet, so it may remove nothing.
    streams.cql.view().ok_or(StoreError::NotCommitted)?;

    let whole_token_ring = Window::wide(i64::MIN);
    let mut window = Some(whole_token_ring);
    let mut result = Ok(());
    while let Some(rows) = listing::page(
        &streams.cql,
        Query::StreamSlots,
        &mut window,
        |(token, ..): &Row| *token,
    )
    .await?
    {
        for (_, name, slot) in rows {
            let stream = bucket::stream(&name).ok_or(StoreError::Damaged)?;
            // The slot is null in a stream last written under schema 1 or 2, and then counts as the first one. If its
            // real owner takes the stream over meanwhile, the conditional removal fails.
            if let Some(floor) = stream.kind.floor()
                && let Some(stamp) = streams.ownership.serving(Stamp::stored(slot, None).slot)
            {
                result = result.and(Box::pin(remove_if_empty(streams, stream, floor, stamp)).await);
            }
        }
    }
    result
}

/// Removes a stream if it has no records and belongs to the slot that this node serves under `stamp`. First it raises
/// the head of `floor`, the stream that remembers the highest sequence number in any removed stream of the kind, so
/// that no number is used again.
async fn remove_if_empty(streams: &Streams, stream: Stream, floor: Stream, stamp: Stamp) -> Result<()> {
    // Looking for one record first spares streams that are in use the locks below. `drop_if_empty` checks again.
    let from = 0;
    let max = 1;
    let first = index::entries(&streams.cql, &streams.observe(stream).await?.layout, from, max).await?;
    if !first.is_empty() {
        return Ok(());
    }

    let state = streams.cache.get(stream);
    let _deleting = state.deleting.write().await;
    let mut cached = state.layout.lock().await;
    let mut layout = layout::stored_layout(&streams.cql, Query::Layout, bucket::name(stream)).await?;

    // The stored stamp (a slot and its generation) is kept. A process without a cluster `Host` stamps
    // all streams with the first slot, so our generation could exceed the real owner's and lock that owner out.
    // That owner stores its own stamp before it writes, which makes the conditional writes below fail.
    //
    // A stored generation above ours means that the slot has a new owner, of which this node has not heard yet.
    let is_ours = streams.ownership.serving(layout.stamp.slot) == Some(stamp)
        && layout.stamp.slot_generation <= stamp.slot_generation;
    let is_already_removed = layout.version.is_none();
    // Only a store without a `Host` raises a stream's own generation. Such a stream is never removed, because its
    // stored generation is what refuses writes with earlier ones.
    let refuses_old_writes = layout.generation > Generation::FIRST;
    if !is_ours || is_already_removed || refuses_old_writes {
        return Ok(());
    }

    *cached = None;
    if layout.open.is_some() {
        streams.seal(&mut layout).await?;
    }
    let buckets = layout.sealed.clone();
    streams.drop_if_empty(&mut layout, &buckets).await?;

    if layout.sealed.is_empty() {
        streams.raise_floor(floor, layout.head).await?;
        remove(&streams.cql, &layout).await?;
    }
    Ok(())
}

/// Deletes a stream's rows in `streams`, unless they have changed since `layout` was saved.
async fn remove(cql: &Cql, layout: &Layout) -> Result<()> {
    // Cassandra allows no condition on the deletion of a partition, so the condition goes on an update in the same
    // batch.
    let null = None::<i64>;
    let fence = Query::FenceStream.with((null, null, null, null, null, layout.name, layout.version));
    let remove = Query::RemoveStream.with((layout.name,));
    let is_applied = cql.conditional(&[fence, remove]).await?;
    is_applied.then_some(()).ok_or(StoreError::NotCommitted)
}
