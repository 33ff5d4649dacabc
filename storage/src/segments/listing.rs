//! Heads and listings of streams, from the row tables of the indexes. No record is read.

use super::reader::Reader;
use crate::StoreError;
use crate::stream::{Kind, Listed, Stream};
use std::collections::BTreeSet;

impl Reader {
    /// [`crate::Store::head`]. Compaction keeps the deletion that covers a head, so it outlives its record.
    pub(super) fn head(&self, stream: Stream) -> Result<Option<u64>, StoreError> {
        self.with_route(stream, |route, view| {
            let sealed = route.rows.iter().map(|(_, row)| row.last);
            let hot = view.hot.iter().filter_map(|hot| {
                let appended = hot.held.streams.get(&stream).and_then(|entries| entries.last());
                let deleted = hot.held.deletes.get(&stream).and_then(|ranges| ranges.last());
                appended.map(|entry| entry.seq).max(deleted)
            });
            sealed.chain(route.deleted.last()).chain(hot).max()
        })
    }

    /// [`crate::Store::streams`], by key and then by kind, as index rows are sorted.
    pub(super) fn streams(
        &self,
        kind: Option<Kind>,
        after: Option<Stream>,
        max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let after = after.map(|stream| (stream.key, stream.kind));
        let mut first = BTreeSet::new();
        // Returns whether a later stream could still be among the first `max`.
        let mut offer = |stream: Stream| {
            let position = (stream.key, stream.kind);
            if first.len() >= max && first.last().is_none_or(|last| *last < position) {
                return false;
            }
            if Some(position) > after && kind.is_none_or(|kind| kind == stream.kind) {
                first.insert(position);
            }
            if first.len() > max {
                first.pop_last();
            }
            true
        };
        let view = self.view.read();
        for held in view.hot.iter().map(|hot| &hot.held) {
            let appended = held.streams.iter().filter(|(_, entries)| !entries.is_empty());
            let deleted = held.deletes.iter().filter(|(_, ranges)| !ranges.is_empty());
            for stream in appended.map(|it| it.0).chain(deleted.map(|it| it.0)) {
                offer(*stream);
            }
        }
        let sealed = view.sealed.clone();
        drop(view);
        for segment in sealed.iter() {
            let summary = &segment.summary;
            for page in after.map_or(0, |(key, _)| summary.first_page(&key))..summary.pages() {
                let rows = segment.read_index(|index| summary.page(index, page))?;
                if !rows.iter().all(|row| offer(row.stream())) {
                    break;
                }
            }
        }
        let listed = first.into_iter().map(|(key, kind)| {
            let stream = Stream { kind, key };
            Ok(Listed {
                stream,
                head: self.head(stream)?.ok_or(StoreError::Damaged)?,
                is_empty: self.index(stream, 0, 1)?.is_empty(),
            })
        });
        listed.collect()
    }
}
