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
    streams.cql.view().ok_or(StoreError::NotCommitted)?;

    let mut window = Some(Window::wide(i64::MIN));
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
            if let Some(floor) = stream.kind.floor()
                && let Some(stamp) = streams.ownership.serving(Stamp::stored(slot, None).slot)
            {
                result = result.and(Box::pin(remove_if_empty(streams, stream, floor, stamp)).await);
            }
        }
    }
    result
}

/// Removes a stream that this node owns, if it has no records. First it raises the head of `floor`, which remembers the
/// highest number of all removed streams of the kind, so that no number is used again.
async fn remove_if_empty(streams: &Streams, stream: Stream, floor: Stream, stamp: Stamp) -> Result<()> {
    let first = index::entries(&streams.cql, &streams.observe(stream).await?.layout, 0, 1).await?;
    if !first.is_empty() {
        return Ok(());
    }

    let state = streams.cache.get(stream);
    let _deleting = state.deleting.write().await;
    let mut cached = state.layout.lock().await;
    let mut layout = layout::stored_layout(&streams.cql, Query::Layout, bucket::name(stream)).await?;

    // Unlike `take_layout`, this does not put our own stamp on the stream. A store without a cluster `Host` (one from
    // `Scylla::open`) stamps all streams with the first slot, so the stream's realm may really belong to another slot.
    //
    // If a write through such a store has given the stream a later generation, the stream is kept, because its row is
    // what refuses writes with earlier generations.
    let is_ours =
        streams.ownership.serving(layout.stamp.slot) == Some(stamp) && layout.stamp.tenure <= stamp.tenure;
    if !is_ours || layout.version.is_none() || layout.generation > Generation::FIRST {
        return Ok(());
    }

    *cached = None;
    if layout.open.is_some() {
        streams.seal(&mut layout).await?;
    }
    for bucket in layout.sealed.clone().iter() {
        streams.drop_if_empty(&mut layout, *bucket).await?;
    }

    if layout.sealed.is_empty() {
        streams.raise_floor(floor, layout.head).await?;
        remove(&streams.cql, &layout).await?;
    }
    Ok(())
}

/// Deletes a stream's rows in `streams`, unless they have changed since `layout` was saved.
async fn remove(cql: &Cql, layout: &Layout) -> Result<()> {
    // Cassandra takes no condition on the deletion of a partition, so another statement carries it.
    let null = None::<i64>;
    let fence = Query::FenceStream.with((null, null, null, null, null, layout.name, layout.version));
    let remove = Query::RemoveStream.with((layout.name,));
    let is_applied = cql.conditional(&[fence, remove]).await?;
    is_applied.then_some(()).ok_or(StoreError::NotCommitted)
}
