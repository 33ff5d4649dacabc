//! The partitions of a stream.
//!
//! Records are plain writes into the stream's one open bucket. An owner that does not know how that bucket ends (a new
//! one, or this one after a write with an unknown outcome) *seals* it: it reads the tail, and commits the last number and
//! its stamp with a conditional write. New records go to a new bucket, so a late write overwrites nothing and is never
//! served. Nobody else seals, since that would cut off what the owner goes on to acknowledge.

use super::index::OpenPack;
use super::owner::Stamp;
use super::schema::Query;
use super::session::Bound;
use super::{ATTEMPTS, Database, Result};
use bytes::Bytes;
use drover_storage::cluster::Slot;
use drover_storage::stream::{Kind, Stream};
use drover_storage::{Generation, RealmId, StoreError};
use futures_util::future::join;
use scylla::value::Row;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use tokio::sync::{Mutex, OwnedRwLockReadGuard, RwLock};

/// A stream as a partition key: its kind, then its key.
pub(super) type Name = [u8; 33];

pub(super) fn name(stream: Stream) -> Name {
    let mut name = [stream.kind.0; 33];
    name[1..].copy_from_slice(&stream.key);
    name
}

pub(super) fn stream(name: &[u8]) -> Option<Stream> {
    let (kind, key) = name.split_first()?;
    Some(Stream {
        kind: Kind(*kind),
        key: key.try_into().ok()?,
    })
}

/// One partition of `records`. A record's position is its number minus `first`.
#[derive(Clone, Copy)]
pub(super) struct Bucket {
    pub(super) id: i64,
    pub(super) first: u64,
    /// The last position that counts; -1 if there is none.
    pub(super) last: i32,
}

impl Bucket {
    pub(super) fn seq(&self, position: i32) -> u64 {
        self.first + position as u64
    }

    pub(super) fn head(&self) -> Option<u64> {
        (self.last >= 0).then(|| self.seq(self.last))
    }

    /// The first and last position of these numbers, if it covers any.
    pub(super) fn clip(&self, seqs: &RangeInclusive<u64>) -> Option<(i32, i32)> {
        let (from, to) = (self.first.max(*seqs.start()), self.head()?.min(*seqs.end()));
        (from <= to).then(|| ((from - self.first) as i32, (to - self.first) as i32))
    }
}

/// How much the open bucket holds.
#[derive(Clone, Copy, Default)]
pub(super) struct Fill {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// Where a stream's records are.
#[derive(Clone)]
pub(super) struct Layout {
    pub(super) name: Name,
    /// Every change to the stream's row in `streams` is conditional on this, and replaces it.
    pub(super) version: Option<i64>,
    pub(super) stamp: Stamp,
    /// The highest generation that a caller of a store without a host has passed.
    pub(super) generation: Generation,
    pub(super) head: Option<u64>,
    /// Ascending.
    pub(super) sealed: Arc<Vec<Bucket>>,
    pub(super) open: Option<(Bucket, Fill)>,
    pub(super) pack: OpenPack,
}

impl Layout {
    pub(super) fn buckets(&self) -> impl Iterator<Item = Bucket> {
        self.sealed.iter().copied().chain(self.open.map(|open| open.0))
    }

    fn open_id(&self) -> Option<i64> {
        self.open.map(|open| open.0.id)
    }

    /// Sets the open bucket's last position.
    fn end_at(&mut self, last: i32) {
        if let Some((bucket, _)) = &mut self.open {
            bucket.last = last;
            self.head = self.head.max(bucket.head());
        }
    }
}

/// What is cached of a stream.
#[derive(Default)]
pub(super) struct CachedStream {
    /// The owner's layout, valid while its stamp is. Locked during a write. `None`: it must be loaded.
    pub(super) layout: Mutex<Option<Layout>>,
    /// Shared by reads and held by deletions, which take several requests. Appends do not wait for reads.
    pub(super) deleting: Arc<RwLock<()>>,
    /// The mean size of the records read last.
    pub(super) record_bytes: AtomicUsize,
}

/// A stream at one moment.
pub(super) struct View {
    pub(super) layout: Layout,
    pub(super) state: Arc<CachedStream>,
    _reading: OwnedRwLockReadGuard<()>,
}

impl Database {
    /// [`drover_storage::Store::take`]. A cached layout can end in a write that is not confirmed, so this confirms.
    pub(super) async fn take(
        &self,
        realm: &RealmId,
        stream: Stream,
        generation: Generation,
    ) -> Result<Option<u64>> {
        let stamp = self.writing(realm, Some(generation))?;
        let own = self.owned_view(stream, stamp).await?.layout.head;
        let (head, confirmed) = join(self.above_floor(stream, own), self.confirm(stamp)).await;
        confirmed.and(head)
    }

    /// [`drover_storage::Store::reset`].
    pub(super) async fn reset(&self, realm: &RealmId, stream: Stream, generation: Generation) -> Result<()> {
        let stamp = self.writing(realm, Some(generation))?;
        let state = self.streams.get(stream);
        let _deleting = state.deleting.write().await;
        let mut cached = state.layout.lock().await;
        let mut layout = self.take_layout(stream, stamp, &mut cached).await?;
        if layout.head.is_none() {
            *cached = Some(layout);
            return Ok(());
        }
        if layout.open.is_some() {
            self.seal(&mut layout).await?;
        }
        for bucket in layout.sealed.clone().iter() {
            self.drop_if_empty(&mut layout, Bucket { last: -1, ..*bucket })
                .await?;
        }
        layout.head = None;
        self.save_layout(&mut layout, Vec::new()).await?;
        self.confirm(stamp).await
    }

    pub(super) async fn head(&self, stream: Stream) -> Result<Option<u64>> {
        let own = self.view(stream).await?.layout.head;
        self.above_floor(stream, own).await
    }

    /// A view for a read. Callers of a store without a host do not take streams, so there a read does.
    pub(super) async fn view(&self, stream: Stream) -> Result<View> {
        let takes = !self.cql.has_host && stream.kind != Kind::FLOOR;
        let stamp = self.serving(Slot::FIRST).filter(|_| takes);
        self.view_of(stream, self.streams.get(stream), stamp).await
    }

    /// A view for the owner, with an end that is final.
    pub(super) async fn owned_view(&self, stream: Stream, stamp: Stamp) -> Result<View> {
        self.view_of(stream, self.streams.get(stream), Some(stamp)).await
    }

    /// A view for a listing. It changes nothing, and displaces nothing from the cache.
    pub(super) async fn observe(&self, stream: Stream) -> Result<View> {
        self.view_of(stream, self.streams.find(&stream).unwrap_or_default(), None)
            .await
    }

    async fn view_of(&self, stream: Stream, state: Arc<CachedStream>, takes: Option<Stamp>) -> Result<View> {
        let _reading = state.deleting.clone().read_owned().await;
        let mut cached = state.layout.lock().await;
        if let Some(stamp) = takes {
            *cached = Some(self.take_layout(stream, stamp, &mut cached).await?);
        }
        let owned = cached
            .clone()
            .filter(|layout| self.serving(layout.stamp.slot) == Some(layout.stamp));
        drop(cached);
        let layout = match owned {
            Some(layout) => layout,
            None => Box::pin(self.peek(name(stream))).await?,
        };
        Ok(View {
            layout,
            state,
            _reading,
        })
    }

    /// Takes the owner's layout out of the cache, or loads, seals and stamps it. Whoever fails while changing it does
    /// not put it back.
    pub(super) async fn take_layout(
        &self,
        stream: Stream,
        stamp: Stamp,
        cached: &mut Option<Layout>,
    ) -> Result<Layout> {
        if let Some(layout) = cached.take().filter(|layout| layout.stamp == stamp) {
            return Ok(layout);
        }
        for _ in 0..ATTEMPTS {
            let mut layout = Box::pin(self.stored_layout(Query::Layout, name(stream))).await?;
            let found = std::mem::replace(&mut layout.stamp, stamp);
            if found.tenure > stamp.tenure {
                return Err(self.superseded());
            }
            if layout.version.is_none() || (found == stamp && layout.open.is_none()) {
                return Ok(layout);
            }
            match Box::pin(self.seal(&mut layout)).await {
                // A late write of the layout came first.
                Err(StoreError::Unknown) => {}
                sealed => return sealed.and(Ok(layout)),
            }
        }
        Err(StoreError::NotCommitted)
    }

    /// A stream's rows in `streams`, with the open bucket taken as empty. [`Query::Buckets`] leaves out what only
    /// writers need, and works on every schema.
    pub(super) async fn stored_layout(&self, query: Query, name: Name) -> Result<Layout> {
        let rows: Vec<Row> = self.cql.rows(query.with((name,))).await?;
        let cells = |row: &Row| -> [Option<i64>; 8] {
            std::array::from_fn(|at| row.columns.get(at)?.as_ref()?.as_bigint())
        };
        let [_, _, _, version, head, generation, slot, tenure] = rows.first().map(cells).unwrap_or_default();
        let (mut sealed, mut open) = (Vec::new(), None);
        for [id, first, last, ..] in rows.iter().map(cells) {
            let (Some(id), Some(first)) = (id, first) else {
                continue;
            };
            let bucket = |last| Bucket {
                id,
                first: first as u64,
                last,
            };
            match last {
                Some(last) => sealed.push(bucket(last.wrapping_sub(first) as i32)),
                None => open = Some((bucket(-1), Fill::default())),
            }
        }
        sealed.sort_by_key(|bucket| bucket.first);
        Ok(Layout {
            name,
            version,
            stamp: Stamp::stored(slot, tenure),
            generation: Generation(generation.unwrap_or(0) as u64),
            head: head.map(|head| head as u64),
            sealed: Arc::new(sealed),
            open,
            pack: OpenPack::default(),
        })
    }

    /// The layout for anybody but the owner. It covers every write that was answered before this call.
    pub(super) async fn peek(&self, name: Name) -> Result<Layout> {
        let before = self.stored_layout(Query::Buckets, name).await?;
        let Some(open) = before.open_id() else {
            return Ok(before);
        };
        let last = self.tail(name, open).await?;
        // If the bucket was sealed meanwhile, its tail may have held a late write, or have been dropped.
        let mut layout = self.stored_layout(Query::Buckets, name).await?;
        if layout.open_id() == Some(open) {
            layout.end_at(last);
        }
        Ok(layout)
    }

    /// Saves a layout that was just loaded, with its open bucket sealed at the tail. Fails as [`Self::save_layout`].
    pub(super) async fn seal(&self, layout: &mut Layout) -> Result<()> {
        let (name, open) = (layout.name, layout.open_id());
        let last = match open {
            Some(bucket) => self.tail(name, bucket).await?,
            None => -1,
        };
        layout.end_at(last);
        self.rotate(layout, None).await?;
        self.cql.metrics.stamps.add(1);
        let Some(bucket) = open else { return Ok(()) };
        // Late writes have older timestamps, so this also covers those that have not arrived yet.
        let beyond = Query::DeleteRange.with((name, bucket, last + 1, i32::MAX));
        self.cql.write(&[beyond]).await.or(Err(StoreError::NotCommitted))
    }

    /// The last position in an open bucket. Each write records how far the writes before it were confirmed. The rows
    /// beyond may be on too few replicas: reading all their columns makes the database repair them.
    async fn tail(&self, name: Name, bucket: i64) -> Result<i32> {
        let row: Option<(Bytes, i64, Option<i32>)> =
            self.cql.row(Query::Confirmed.with((name, bucket))).await?;
        let confirmed = row.and_then(|row| row.2).unwrap_or(-1);
        let rows: Vec<Row> = self.cql.rows(Query::Tail.with((name, bucket, confirmed))).await?;
        Ok(rows
            .last()
            .and_then(|row| row.columns.first()?.as_ref()?.as_int())
            .unwrap_or(confirmed))
    }

    /// Seals the open bucket, and opens one that starts at `next`, if given.
    pub(super) async fn rotate(&self, layout: &mut Layout, next: Option<u64>) -> Result<()> {
        let (name, old) = (layout.name, layout.open.take().map(|open| open.0));
        let mut changes = Vec::new();
        if let Some(old) = old {
            let first = old.first as i64;
            changes.push(Query::PutBucket.with((name, old.id, first, first.wrapping_add(old.last.into()))));
            Arc::make_mut(&mut layout.sealed).push(old);
        }
        if let Some(first) = next {
            let id = self.cql.unique()?;
            changes.push(Query::PutBucket.with((name, id, first as i64, None::<i64>)));
            layout.open = Some((Bucket { id, first, last: -1 }, Fill::default()));
        }
        self.save_layout(layout, changes).await?;
        match old {
            Some(old) => self.drop_if_empty(layout, old).await,
            None => Ok(()),
        }
    }

    /// Drops a sealed bucket that has no records left, so that no read meets its tombstones.
    pub(super) async fn drop_if_empty(&self, layout: &mut Layout, bucket: Bucket) -> Result<()> {
        let name = layout.name;
        let first = Query::Index.with((name, bucket.id, 0, bucket.last, 1));
        if bucket.last >= 0 && self.cql.row::<Row>(first).await?.is_some() {
            return Ok(());
        }
        self.cql
            .write(&[Query::DeleteBucket.with((name, bucket.id))])
            .await
            .or(Err(StoreError::NotCommitted))?;
        Arc::make_mut(&mut layout.sealed).retain(|other| other.id != bucket.id);
        // The tombstone reaches to the next bucket on either side, and so replaces those of buckets dropped before.
        let ids = || layout.buckets().map(|other| other.id);
        let from = ids()
            .filter(|id| *id < bucket.id)
            .max()
            .map_or(i64::MIN, |id| id + 1);
        let to = ids()
            .filter(|id| *id > bucket.id)
            .min()
            .map_or(i64::MAX, |id| id - 1);
        self.save_layout(layout, vec![Query::RemoveBuckets.with((name, from, to))])
            .await
    }

    /// Commits the head, the stamp and these changes to the list of buckets. It writes no record, so a failed request
    /// counts as not committed; [`StoreError::Unknown`] means that somebody else has changed the stream.
    pub(super) async fn save_layout(
        &self,
        layout: &mut Layout,
        mut changes: Vec<Bound<'static>>,
    ) -> Result<()> {
        let (old, head) = (
            layout.version.replace(self.cql.unique()?),
            layout.head.map(|head| head as i64),
        );
        changes.push(Query::FenceStream.with((
            layout.version,
            layout.generation.0 as i64,
            layout.stamp.slot_cell(),
            layout.stamp.tenure,
            head,
            layout.name,
            old,
        )));
        self.cql
            .conditional(&changes)
            .await
            .or(Err(StoreError::NotCommitted))?
            .then_some(())
            .ok_or_else(|| self.superseded())
    }
}
