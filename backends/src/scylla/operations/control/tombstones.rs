//! Keeps the tombstones of a control partition in proportion to its records.
//!
//! A deletion covers the whole gap between the records that remain on either side. It replaces every older tombstone
//! there, so a query meets at most one range for each record that it returns. Earlier releases deleted single rows: a
//! partition in which those stop a query is swept.

use super::control::Header;
use super::ranges::{KEYS_END, KEYS_START, Slice, successor};
use super::schema::Query;
use super::session::Bound;
use super::{Database, Result, dialect};
use drover_storage::{RealmId, StoreError};
use futures_util::future::try_join_all;
use std::collections::BTreeMap;
use std::ops::Range;

/// The stored keys that a commit writes, with `None` for a deletion.
pub(super) type Writes<'a> = BTreeMap<Vec<u8>, Option<&'a [u8]>>;

/// Keys from the first to before the last.
type Gap = Range<Vec<u8>>;

fn remove(name: &RealmId, gap: Gap) -> Bound<'_> {
    Query::Remove.with((&*name.0, gap.start, gap.end))
}

impl Database {
    /// The statements that carry out the deletions among `writes`, in the partition that has this header.
    pub(super) async fn removals<'a>(
        &self,
        name: &'a RealmId,
        header: &Header,
        writes: &Writes<'_>,
    ) -> Result<Vec<Bound<'a>>> {
        let gaps = match self.gaps(name, writes).await? {
            Some(gaps) => gaps,
            None => {
                self.sweep(name, header).await?;
                self.gaps(name, writes).await?.ok_or(StoreError::NotCommitted)?
            }
        };
        Ok(gaps.into_iter().map(|gap| remove(name, gap)).collect())
    }

    /// `None`: there are too many tombstones to find them.
    async fn gaps(&self, name: &RealmId, writes: &Writes<'_>) -> Result<Option<Vec<Gap>>> {
        let (put, deleted): (Vec<_>, Vec<_>) = writes.keys().partition(|key| writes[*key].is_some());
        let Some(first) = deleted.first() else {
            return Ok(Some(Vec::new()));
        };
        // Deleted keys are often adjacent, and then this finds all their neighbours but one.
        let limit = deleted.len() + 1;
        let Some(run) = self.keys(name, first, KEYS_END, limit).await? else {
            return Ok(None);
        };
        let (run, put, is_last_run) = (&run, &put, run.len() < limit);
        let around = deleted.iter().map(|&key| async move {
            let (below, above) = (
                run.partition_point(|it| it < key),
                run.partition_point(|it| it <= key),
            );
            let before = if below > 0 && (below < run.len() || is_last_run) {
                Some(vec![run[below - 1].clone()])
            } else {
                let query = Query::KeyBefore.with((&*name.0, KEYS_START, key));
                self.cql.try_rows(query).await?.map(only_column)
            };
            let after = if above < run.len() || is_last_run {
                Some(Vec::from_iter(run.get(above).cloned()))
            } else {
                self.keys(name, &successor(key), KEYS_END, 1).await?
            };
            // A tombstone would also cover what its own batch puts.
            let (lower, higher) = put.split_at(put.partition_point(|it| *it < key));
            Ok::<_, StoreError>(before.zip(after).map(|(before, after)| {
                let start = before.first().max(lower.last().copied());
                let end = after.iter().chain(higher.first().copied()).min();
                start.map_or(KEYS_START.into(), |key| successor(key))..end.cloned().unwrap_or(KEYS_END.into())
            }))
        });
        let gaps: Option<Vec<Gap>> = try_join_all(around).await?.into_iter().collect();
        Ok(gaps.map(|mut gaps| {
            gaps.dedup_by(|next, gap| {
                let overlaps = next.start <= gap.end;
                if overlaps {
                    gap.end = std::mem::take(&mut next.end);
                }
                overlaps
            });
            gaps
        }))
    }

    async fn keys(
        &self,
        name: &RealmId,
        from: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let query = Query::Keys.with((&*name.0, from, end, limit as i32));
        Ok(self.cql.try_rows(query).await?.map(only_column))
    }

    /// Covers every gap between two records with one tombstone. Changes neither a record nor the header.
    pub(super) async fn sweep(&self, name: &RealmId, header: &Header) -> Result<()> {
        tracing::info!("merging the tombstones that an earlier release left in a control partition");
        let (mut slice, mut start, mut gaps) =
            (Slice::new(KEYS_START.into()), KEYS_START.to_vec(), Vec::new());
        loop {
            let Some(keys) = self
                .keys(name, &slice.from, &slice.end(), dialect::BATCH_ROWS)
                .await?
            else {
                slice.shrink().then_some(()).ok_or(StoreError::NotCommitted)?;
                continue;
            };
            let is_full = keys.len() == dialect::BATCH_ROWS;
            for key in keys {
                gaps.push(std::mem::replace(&mut start, successor(&key))..key);
                slice.from.clone_from(&start);
            }
            let is_done = !is_full && !slice.advance();
            if is_done {
                gaps.push(std::mem::take(&mut start)..KEYS_END.into());
            }
            if is_done || gaps.len() >= dialect::BATCH_ROWS {
                let mut statements = vec![header.fence(name, header.version)];
                statements.extend(
                    gaps.drain(..)
                        .filter(|gap| !gap.is_empty())
                        .map(|gap| remove(name, gap)),
                );
                if self.cql.conditional(&statements).await != Ok(true) {
                    return Err(StoreError::NotCommitted);
                }
            }
            if is_done {
                return Ok(());
            }
        }
    }
}

fn only_column(rows: Vec<(Vec<u8>,)>) -> Vec<Vec<u8>> {
    rows.into_iter().map(|row| row.0).collect()
}
