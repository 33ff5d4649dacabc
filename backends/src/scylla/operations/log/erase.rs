//! Removing the empty streams of transient kinds. The database itself decides when deleted rows leave its files.
//!
//! Each node removes the streams that carry the stamp of one of its slots, since only there does it know that no write is
//! under way. The floors belong to no slot: any node raises them, and none caches them.

use super::buckets::{self, Layout};
use super::owner::Stamp;
use super::ranges::Window;
use super::schema::Query;
use super::{ATTEMPTS, Database, Result};
use drover_storage::stream::Stream;
use drover_storage::{ERASE_INTERVAL, ERASE_RETRY, Generation, StoreError};

impl Database {
    /// A stream's head, given its own. The floor is read after that, because it is raised before a stream is removed.
    pub(super) async fn above_floor(&self, stream: Stream, own: Option<u64>) -> Result<Option<u64>> {
        match stream.kind.floor() {
            Some(floor) => Ok(own.max(self.peek(buckets::name(floor)).await?.head)),
            None => Ok(own),
        }
    }

    /// Never ends.
    pub(super) async fn erase_periodically(&self) {
        let mut pause = ERASE_RETRY;
        loop {
            tokio::time::sleep(pause).await;
            pause = ERASE_INTERVAL;
            if self.cql.is_writer
                && let Err(error) = self.erase().await
            {
                tracing::warn!(%error, "not all empty queues and inboxes were removed; the next pass goes on");
                pause = ERASE_RETRY;
            }
        }
    }

    /// [`drover_storage::Store::erase`]. It visits one stream at a time, which bounds its load on the database.
    pub(super) async fn erase(&self) -> Result<()> {
        type Row = (i64, Vec<u8>, Option<i64>);
        self.cql.view().ok_or(StoreError::NotCommitted)?;
        let (mut window, mut result) = (Some(Window::wide(i64::MIN)), Ok(()));
        while let Some(rows) = self
            .cql
            .page(Query::StreamSlots, &mut window, |row: &Row| row.0)
            .await?
        {
            for (_, name, slot) in rows {
                let stream = buckets::stream(&name).ok_or(StoreError::Damaged)?;
                if let Some(floor) = stream.kind.floor()
                    && let Some(stamp) = self.serving(Stamp::stored(slot, None).slot)
                {
                    result = result.and(Box::pin(self.remove_if_empty(stream, floor, stamp)).await);
                }
            }
        }
        result
    }

    async fn remove_if_empty(&self, stream: Stream, floor: Stream, stamp: Stamp) -> Result<()> {
        if !self.index(&self.observe(stream).await?, 0, 1).await?.is_empty() {
            return Ok(());
        }
        let state = self.streams.get(stream);
        let _deleting = state.deleting.write().await;
        let mut cached = state.layout.lock().await;
        let mut layout = self.stored_layout(Query::Layout, buckets::name(stream)).await?;
        // The stamp stays as it is: what a store without a host wrote may belong to any slot. The row of a stream
        // that a caller of such a store gave a later generation is what refuses the earlier ones.
        let is_ours = self.serving(layout.stamp.slot) == Some(stamp) && layout.stamp.tenure <= stamp.tenure;
        if !is_ours || layout.version.is_none() || layout.generation > Generation::FIRST {
            return Ok(());
        }
        *cached = None;
        if layout.open.is_some() {
            self.seal(&mut layout).await?;
        }
        for bucket in layout.sealed.clone().iter() {
            self.drop_if_empty(&mut layout, *bucket).await?;
        }
        if layout.sealed.is_empty() {
            self.raise(floor, layout.head).await?;
            self.remove(&layout).await?;
        }
        Ok(())
    }

    pub(super) async fn raise(&self, floor: Stream, head: Option<u64>) -> Result<()> {
        for _ in 0..ATTEMPTS {
            let mut layout = self.stored_layout(Query::Layout, buckets::name(floor)).await?;
            if std::mem::replace(&mut layout.head, head) >= head
                || self.save_layout(&mut layout, Vec::new()).await.is_ok()
            {
                return Ok(());
            }
        }
        Err(StoreError::NotCommitted)
    }

    async fn remove(&self, layout: &Layout) -> Result<()> {
        // Cassandra takes no condition on the deletion of a partition, so another statement carries it.
        let null = None::<i64>;
        let fence = Query::FenceStream.with((null, null, null, null, null, layout.name, layout.version));
        let remove = Query::RemoveStream.with((layout.name,));
        let is_applied = self.cql.conditional(&[fence, remove]).await?;
        is_applied.then_some(()).ok_or(StoreError::NotCommitted)
    }
}
