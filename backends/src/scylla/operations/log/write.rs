//! Appending, deleting and reading records. Streams are written in parallel and each stream's batches one after the
//! other, so a failure leaves a prefix.

use super::buckets::{self, Layout, View};
use super::index::{OpenPack, pack_rows};
use super::owner::Stamp;
use super::schema::Query;
use super::{Database, Result, all_or_unknown, dialect};
use bytes::Bytes;
use drover_storage::log::Record;
use drover_storage::stream::{Append, Kind, Listed, Part, Stream};
use drover_storage::{Generation, Health, StoreError};
use futures_util::future::{join, join_all};
use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

/// A bucket is rotated once it holds this many bytes.
const BUCKET_BYTES: usize = 32 << 20;
/// Records in a read of a stream whose record size is not known yet.
const FIRST_READ_RECORDS: usize = 8;
/// What one request aims to return at most.
const READ_BYTES: usize = 4 << 20;

const OUTDATED: &str = "refused a write from an outdated owner of a stream";

/// What a part does to one stream.
#[derive(Default)]
struct Change<'a> {
    appends: Vec<&'a Append>,
    deletes: Vec<RangeInclusive<u64>>,
}

impl Database {
    /// Writes the records of all parts. Then it confirms them all at once, beside the usages that need a write of their own.
    pub(super) async fn append(&self, parts: &[Part]) -> Vec<Result<()>> {
        let mut positions = Vec::from_iter(0..parts.len());
        positions.sort_by_key(|at| &parts[*at].realm);
        let realms = positions.chunk_by(|a, b| parts[*a].realm == parts[*b].realm);
        let written = join_all(realms.clone().map(|positions| async move {
            let (mut stamps, mut usage) = (Vec::with_capacity(positions.len()), None);
            for part in positions.iter().map(|at| &parts[*at]) {
                let written = self.append_part(part, positions.len() == 1).await;
                if let (Ok((stamp, false)), Some(bytes)) = (written, part.usage) {
                    usage = Some((&part.realm, stamp, bytes));
                }
                stamps.push(written.map(|(stamp, _)| stamp));
            }
            (stamps, usage)
        }));
        let written = written.await;
        let usages = written.iter().filter_map(|(_, usage)| *usage);
        let usages = join_all(usages.map(|(realm, stamp, bytes)| self.set_usage(realm, stamp, bytes)));
        let unfenced = async {
            match written.iter().flat_map(|(stamps, _)| stamps).any(Result::is_ok) {
                true => self.unfenced().await,
                false => None,
            }
        };
        let (unfenced, usages) = join(unfenced, usages).await;
        let (mut outcomes, mut usages) = (vec![Ok(()); parts.len()], usages.into_iter());
        for (positions, (stamps, usage)) in realms.zip(written) {
            let usage = usage.and_then(|_| usages.next()).unwrap_or(Ok(()));
            for (&at, stamp) in positions.iter().zip(stamps) {
                let part = &parts[at];
                outcomes[at] = stamp.and_then(|stamp| match usage {
                    Err(error) if part.appends.is_empty() && part.deletes.is_empty() => Err(error),
                    Err(_) if part.usage.is_some() => Err(StoreError::Unknown),
                    _ => self.confirm_with(unfenced, stamp),
                });
                if outcomes[at] == Err(StoreError::Unknown) {
                    self.forget_usage(&part.realm).await;
                }
            }
        }
        outcomes
    }

    /// Writes a part's records and deletions. Returns the stamp that they were written under, and whether they also count as
    /// its usage, which they can if it `is_alone` in its realm.
    async fn append_part(&self, part: &Part, is_alone: bool) -> Result<(Stamp, bool)> {
        if self.cql.health() != Health::Ready {
            return Err(StoreError::NotCommitted);
        }
        let stamp = self.writing(&part.realm, Some(part.generation))?;
        if is_alone && let Some(written) = self.append_counted(part, stamp).await {
            return written.and(Ok((stamp, true)));
        }
        self.write_part(part, stamp).await.and(Ok((stamp, false)))
    }

    pub(super) async fn write_part(&self, part: &Part, stamp: Stamp) -> Result<()> {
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
        let writes = join_all(
            changes
                .iter()
                .map(|(stream, change)| self.change(*stream, stamp, part.generation, change)),
        );
        all_or_unknown(writes.await).map(drop)
    }

    async fn change(
        &self,
        stream: Stream,
        stamp: Stamp,
        generation: Generation,
        change: &Change<'_>,
    ) -> Result<()> {
        // A floor belongs to no slot, so it gets no stamp.
        if stream.kind == Kind::FLOOR && change.appends.is_empty() {
            let highest = change.deletes.iter().map(|range| *range.end()).max();
            return Box::pin(self.raise(stream, highest))
                .await
                .or(Err(StoreError::Unknown));
        }
        let state = self.streams.get(stream);
        let _deleting = if change.deletes.is_empty() {
            None
        } else {
            Some(state.deleting.write().await)
        };
        let mut cached = state.layout.lock().await;
        let mut layout = self.take_layout(stream, stamp, &mut cached).await?;
        let generation = if self.cql.has_host {
            layout.generation
        } else {
            generation
        };
        let ascends = layout
            .head
            .into_iter()
            .chain(change.appends.iter().map(|it| it.seq))
            .is_sorted_by(|a, b| a < b);
        if generation < layout.generation || !ascends {
            tracing::error!(ascends, "{OUTDATED}");
            self.cql.last_failure.note(OUTDATED);
            // With a host, the realm's memory is behind and must be dropped.
            return Err(if self.cql.has_host {
                StoreError::Unknown
            } else {
                StoreError::NotCommitted
            });
        }
        let mut rest = &change.appends[..];
        while !rest.is_empty() {
            match self.write_batch(&mut layout, generation, rest).await {
                Ok(count) => rest = &rest[count..],
                Err(error) if rest.len() == change.appends.len() => return Err(error),
                Err(_) => return Err(StoreError::Unknown),
            }
        }
        if !change.deletes.is_empty() {
            Box::pin(self.delete(&mut layout, &change.deletes))
                .await
                .or(Err(StoreError::Unknown))?;
        }
        *cached = (stream.kind != Kind::FLOOR).then_some(layout);
        Ok(())
    }

    /// Writes as many of the records as fit one batch, and returns how many.
    async fn write_batch(
        &self,
        layout: &mut Layout,
        generation: Generation,
        records: &[&Append],
    ) -> Result<usize> {
        let records_max = self.cql.options.bucket_records;
        let is_near = |first: u64, record: &Append| record.seq - first < i32::MAX as u64;
        let has_room = layout.open.is_some_and(|(bucket, fill)| {
            fill.records < records_max && fill.bytes < BUCKET_BYTES && is_near(bucket.first, records[0])
        });
        if !has_room || generation > layout.generation {
            layout.generation = generation;
            Box::pin(self.rotate(layout, Some(records[0].seq))).await?;
            // A successor stamps nothing if it finds the stream missing, so no record may follow a late creation.
            Box::pin(self.confirm(layout.stamp))
                .await
                .or(Err(StoreError::NotCommitted))?;
        }
        let (bucket, fill) = layout.open.as_mut().ok_or(StoreError::NotCommitted)?;
        let near = records.partition_point(|record| is_near(bucket.first, record));
        let count = dialect::batch_len(
            records[..near.min(records_max - fill.records)]
                .iter()
                .map(|it| it.bytes.len()),
        );
        let (mut statements, confirmed) = (Vec::with_capacity(count + 1), bucket.last);
        for record in &records[..count] {
            bucket.last = (record.seq - bucket.first) as i32;
            fill.bytes += record.bytes.len();
            let (size, budget) = (record.bytes.len() as i32, record.budget_bytes as i32);
            let (name, id, data) = (&layout.name, &record.id.0, &record.bytes[..]);
            statements.push(match statements.is_empty() {
                true => {
                    Query::InsertFirst.with((name, bucket.id, bucket.last, id, size, budget, data, confirmed))
                }
                false => Query::Insert.with((name, bucket.id, bucket.last, id, size, budget, data)),
            });
            statements.extend(layout.pack.add(layout.name, *bucket, record));
        }
        self.cql.write(&statements).await?;
        fill.records += count;
        layout.head = bucket.head();
        self.cql.metrics.batches.add(1);
        self.cql.metrics.batch_rows.record(count as u64);
        Ok(count)
    }

    /// Writes range tombstones. A read covers one bucket, so it cannot meet enough of them to fail.
    async fn delete(&self, layout: &mut Layout, ranges: &[RangeInclusive<u64>]) -> Result<()> {
        let name = layout.name;
        // It may list a deleted record, and now cannot become whole.
        layout.pack = OpenPack::default();
        for bucket in layout.clone().buckets() {
            let positions: Vec<_> = ranges.iter().filter_map(|range| bucket.clip(range)).collect();
            for chunk in positions.chunks(dialect::BATCH_ROWS) {
                let mut packs: Vec<_> = chunk
                    .iter()
                    .filter_map(|range| pack_rows(bucket, *range))
                    .collect();
                packs.dedup();
                let mut statements: Vec<_> = chunk
                    .iter()
                    .chain(&packs)
                    .map(|&(from, to)| Query::DeleteRange.with((name, bucket.id, from, to)))
                    .collect();
                // Keeps the head if the newest record goes.
                statements.push(Query::Confirm.with((bucket.last, name, bucket.id)));
                self.cql.write(&statements).await?;
            }
            if !positions.is_empty() && layout.open.is_none_or(|(open, _)| open.id != bucket.id) {
                self.drop_if_empty(layout, bucket).await?;
            }
        }
        let highest = ranges.iter().map(|range| *range.end()).max();
        if highest > layout.head {
            layout.head = highest;
            self.save_layout(layout, Vec::new()).await?;
        }
        Ok(())
    }

    pub(super) async fn read(
        &self,
        stream: Stream,
        from: u64,
        max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Record>> {
        let view = self.view(stream).await?;
        let mut page = Page::new(&view, max, bytes_max);
        for bucket in view.layout.buckets() {
            let Some((mut first, last)) = bucket.clip(&(from..=u64::MAX)) else {
                continue;
            };
            while first <= last && !page.is_full() {
                let limit = page.wanted();
                let query = Query::Read.with((view.layout.name, bucket.id, first, last, limit as i32));
                let rows: Vec<(i32, Bytes)> = self.cql.rows(query).await?;
                first = rows.get(limit - 1).map_or(last, |row| row.0) + 1;
                page.extend(
                    rows.into_iter()
                        .map(|(position, bytes)| (bucket.seq(position), bytes)),
                );
            }
        }
        Ok(page.records)
    }

    pub(super) async fn read_seqs(
        &self,
        stream: Stream,
        mut seqs: &[u64],
        bytes_max: usize,
    ) -> Result<Vec<Record>> {
        let view = self.view(stream).await?;
        let mut page = Page::new(&view, seqs.len(), bytes_max);
        while !seqs.is_empty() && !page.is_full() {
            let chunk;
            (chunk, seqs) = seqs.split_at(page.wanted().min(dialect::IN_VALUES).min(seqs.len()));
            let mut found = HashMap::new();
            for bucket in view.layout.buckets() {
                let positions: Vec<_> = chunk
                    .iter()
                    .filter_map(|&seq| Some(bucket.clip(&(seq..=seq))?.0))
                    .collect();
                if !positions.is_empty() {
                    let rows: Vec<(i32, Bytes)> = self
                        .cql
                        .rows(Query::ReadSome.with((view.layout.name, bucket.id, positions)))
                        .await?;
                    found.extend(
                        rows.into_iter()
                            .map(|(position, bytes)| (bucket.seq(position), bytes)),
                    );
                }
            }
            page.extend(
                chunk
                    .iter()
                    .filter_map(|seq| Some((*seq, found.get(seq)?.clone()))),
            );
        }
        Ok(page.records)
    }

    pub(super) async fn list_streams(
        &self,
        kind: Option<Kind>,
        after: Option<Stream>,
        max: usize,
    ) -> Result<Vec<Listed>> {
        let item = |name: Vec<u8>| async move {
            let stream = buckets::stream(&name).ok_or(StoreError::Damaged)?;
            if kind.is_some_and(|kind| kind != stream.kind) {
                return Ok(None);
            }
            let view = self.observe(stream).await?;
            let is_empty = self.index(&view, 0, 1).await?.is_empty();
            Ok(view.layout.head.map(|head| Listed {
                stream,
                head,
                is_empty,
            }))
        };
        self.cql
            .list(
                [Query::Streams, Query::Buckets],
                after.map(|stream| buckets::name(stream).to_vec()),
                max,
                item,
            )
            .await
    }
}

/// Collects records up to a count and a size. CQL limits only rows, so requests are sized by the records seen last.
struct Page<'a> {
    view: &'a View,
    records: Vec<Record>,
    records_max: usize,
    bytes_left: usize,
}

impl<'a> Page<'a> {
    fn new(view: &'a View, records_max: usize, bytes_max: usize) -> Self {
        Self {
            view,
            records: Vec::new(),
            records_max,
            bytes_left: bytes_max,
        }
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.records_max || (self.bytes_left == 0 && !self.records.is_empty())
    }

    fn wanted(&self) -> usize {
        let fitting = self
            .bytes_left
            .min(READ_BYTES)
            .checked_div(self.view.state.record_bytes.load(Relaxed));
        fitting
            .map_or(FIRST_READ_RECORDS, |count| count + 1)
            .min(self.records_max - self.records.len())
    }

    fn extend(&mut self, rows: impl Iterator<Item = (u64, Bytes)>) {
        let (mut count, mut total) = (0, 0);
        for (seq, bytes) in rows {
            (count, total) = (count + 1, total + bytes.len());
            if !self.is_full() {
                self.bytes_left = self.bytes_left.saturating_sub(bytes.len());
                self.records.push(Record { seq, bytes });
            }
        }
        if let Some(mean) = total.checked_div(count) {
            self.view.state.record_bytes.store(mean.max(1), Relaxed);
        }
    }
}
