//! Reading records, and listing the streams.

use super::streams::{Streams, View};
use crate::scylla::connection::{Query, dialect};
use crate::scylla::error::Result;
use crate::scylla::tables::bucket::{self, Span};
use crate::scylla::tables::{index, listing};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::log::Record;
use drover_storage::stream::{Kind, Listed, Stream};
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

/// How many records are requested from a stream whose record size is not known yet.
const FIRST_READ_RECORDS: usize = 8;
/// A soft limit on the bytes that one database query returns. The query's row limit is estimated from it.
const READ_BYTES: usize = 4 << 20;

/// Carries out [`drover_storage::Store::read`].
pub(crate) async fn read(
    streams: &Streams,
    stream: Stream,
    from: u64,
    max: usize,
    bytes_max: usize,
) -> Result<Vec<Record>> {
    let view = streams.view(stream).await?;
    let mut page = Page::new(&view, max, bytes_max);

    for bucket in view.layout.buckets() {
        let Some(Span { mut first, last }) = bucket.clip(&(from..=u64::MAX)) else {
            continue;
        };
        while first <= last && !page.is_full() {
            let limit = page.wanted();
            let query = Query::Read.with((view.layout.name, bucket.id, first, last, limit as i32));
            let rows: Vec<(i32, Bytes)> = streams.cql.rows(query).await?;
            // Fewer rows than the limit mean that the bucket has no more.
            first = rows.get(limit - 1).map_or(last, |(position, _)| *position) + 1;
            page.extend(
                rows.into_iter()
                    .map(|(position, bytes)| (bucket.seq(position), bytes)),
            );
        }
    }
    Ok(page.records)
}

/// Carries out [`drover_storage::Store::read_seqs`].
pub(crate) async fn read_seqs(
    streams: &Streams,
    stream: Stream,
    mut seqs: &[u64],
    bytes_max: usize,
) -> Result<Vec<Record>> {
    let view = streams.view(stream).await?;
    let mut page = Page::new(&view, seqs.len(), bytes_max);

    while !seqs.is_empty() && !page.is_full() {
        let count = page.wanted().min(dialect::IN_VALUES).min(seqs.len());
        let (chunk, rest) = seqs.split_at(count);
        seqs = rest;

        let mut found = HashMap::new();
        for bucket in view.layout.buckets() {
            let positions: Vec<_> = chunk
                .iter()
                .filter_map(|&seq| Some(bucket.clip(&(seq..=seq))?.first))
                .collect();
            if !positions.is_empty() {
                let rows: Vec<(i32, Bytes)> = streams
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

/// Carries out [`drover_storage::Store::streams`].
pub(crate) async fn list_streams(
    streams: &Streams,
    kind: Option<Kind>,
    after: Option<Stream>,
    max: usize,
) -> Result<Vec<Listed>> {
    let item = |name: Vec<u8>| async move {
        let stream = bucket::stream(&name).ok_or(StoreError::Damaged)?;
        if kind.is_some_and(|kind| kind != stream.kind) {
            return Ok(None);
        }

        let view = streams.observe(stream).await?;
        let is_empty = index::entries(&streams.cql, &view.layout, 0, 1).await?.is_empty();
        Ok(view.layout.head.map(|head| Listed {
            stream,
            head,
            is_empty,
        }))
    };

    let after = after.map(|stream| bucket::name(stream).to_vec());
    listing::list(&streams.cql, [Query::Streams, Query::Buckets], after, max, item).await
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

    /// How many records the next request should ask for.
    fn wanted(&self) -> usize {
        let record_bytes = self.view.state.record_bytes.load(Relaxed);
        let fitting = self.bytes_left.min(READ_BYTES).checked_div(record_bytes);
        fitting
            .map_or(FIRST_READ_RECORDS, |count| count + 1)
            .min(self.records_max - self.records.len())
    }

    /// Adds records until the page is full, and remembers the mean size of all that were read.
    fn extend(&mut self, rows: impl Iterator<Item = (u64, Bytes)>) {
        let mut count = 0;
        let mut total = 0;
        for (seq, bytes) in rows {
            count += 1;
            total += bytes.len();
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
