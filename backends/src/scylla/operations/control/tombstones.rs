//! Keeps the tombstones of a control partition in proportion to its records.
//!
//! A deletion covers the whole gap between the records that remain on either side. It replaces every older tombstone
//! there, so a query meets at most one range for each record that it returns. Earlier releases deleted single rows: a
//! partition in which those stop a query is swept.

use crate::scylla::connection::{Bound, Cql, Query, dialect};
use crate::scylla::error::Result;
use crate::scylla::tables::partition::Header;
use crate::scylla::tables::ranges::{KEYS_END, KEYS_START, Slice, successor};
use drover_storage::{RealmId, StoreError};
use futures_util::future::try_join_all;
use std::collections::BTreeMap;
use std::ops::Range;

/// The stored keys that a commit writes, with `None` for a deletion.
pub(super) type Writes<'a> = BTreeMap<Vec<u8>, Option<&'a [u8]>>;

/// A range of stored keys in which no record remains.
type Gap = Range<Vec<u8>>;

fn remove(name: &RealmId, gap: Gap) -> Bound<'_> {
    Query::Remove.with((&*name.0, gap.start, gap.end))
}

/// The statements that carry out the deletions among `writes`, in the partition that has this header.
pub(super) async fn removals<'a>(
    cql: &Cql,
    name: &'a RealmId,
    header: &Header,
    writes: &Writes<'_>,
) -> Result<Vec<Bound<'a>>> {
    let gaps = match gaps(cql, name, writes).await? {
        Some(gaps) => gaps,
        None => {
            sweep(cql, name, header).await?;
            gaps(cql, name, writes).await?.ok_or(StoreError::NotCommitted)?
        }
    };
    Ok(gaps.into_iter().map(|gap| remove(name, gap)).collect())
}

/// The key ranges that are left empty by the deletions among `writes`, in ascending order. Each range extends to the
/// nearest record on either side. `None` if there are too many tombstones to find those records.
async fn gaps(cql: &Cql, name: &RealmId, writes: &Writes<'_>) -> Result<Option<Vec<Gap>>> {
    let (put, deleted): (Vec<_>, Vec<_>) = writes.keys().partition(|key| writes[*key].is_some());
    let Some(first) = deleted.first() else {
        return Ok(Some(Vec::new()));
    };

    // Read one more key than is deleted, starting at the first deleted one. Deleted keys are often adjacent, and then
    // this one query finds all their neighbours except the key before the first.
    let limit = deleted.len() + 1;
    let Some(run) = keys(cql, name, first, KEYS_END, limit).await? else {
        return Ok(None);
    };
    let reaches_partition_end = run.len() < limit;
    let run = &run;
    let put = &put;

    // The tombstone for a deleted key reaches to the nearest stored key on either side. That neighbour is taken from
    // `run`, the consecutive keys just read, if `run` reaches far enough, and otherwise needs a query of its own.
    // `before` and `after` are empty if there is no neighbour, and `None` if the query met too many tombstones.
    let around = deleted.iter().map(|&key| async move {
        let below = run.partition_point(|it| it < key);
        let above = run.partition_point(|it| it <= key);
        let before = if below > 0 && (below < run.len() || reaches_partition_end) {
            Some(vec![run[below - 1].clone()])
        } else {
            let query = Query::KeyBefore.with((&*name.0, KEYS_START, key));
            cql.try_rows(query).await?.map(only_column)
        };
        let after = if above < run.len() || reaches_partition_end {
            Some(Vec::from_iter(run.get(above).cloned()))
        } else {
            keys(cql, name, &successor(key), KEYS_END, 1).await?
        };
        let Some((before, after)) = before.zip(after) else {
            return Ok::<_, StoreError>(None);
        };

        // A range tombstone would also delete records that the same batch writes. So the range must stop at those keys
        // too, and not only at stored ones.
        let (lower, higher) = put.split_at(put.partition_point(|it| *it < key));
        let previous = before.first().max(lower.last().copied());
        let following = after.iter().chain(higher.first().copied()).min();
        let start = previous.map_or(KEYS_START.into(), |key| successor(key));
        let end = following.cloned().unwrap_or(KEYS_END.into());
        Ok(Some(start..end))
    });
    let gaps: Option<Vec<Gap>> = try_join_all(around).await?.into_iter().collect();
    Ok(gaps.map(merge_overlapping))
}

/// Joins each of these ascending gaps with those that it overlaps or touches.
fn merge_overlapping(mut gaps: Vec<Gap>) -> Vec<Gap> {
    gaps.dedup_by(|next, gap| {
        let overlaps = next.start <= gap.end;
        if overlaps {
            gap.end = std::mem::take(&mut next.end);
        }
        overlaps
    });
    gaps
}

/// At most `limit` stored keys in a range. `None` if the range has too many tombstones.
async fn keys(
    cql: &Cql,
    name: &RealmId,
    from: &[u8],
    end: &[u8],
    limit: usize,
) -> Result<Option<Vec<Vec<u8>>>> {
    let query = Query::Keys.with((&*name.0, from, end, limit as i32));
    Ok(cql.try_rows(query).await?.map(only_column))
}

/// Covers every gap between two records with one tombstone. Changes neither a record nor the header.
pub(super) async fn sweep(cql: &Cql, name: &RealmId, header: &Header) -> Result<()> {
    tracing::info!("merging the tombstones that an earlier release left in a control partition");

    let mut slice = Slice::new(KEYS_START.into());
    let mut start = KEYS_START.to_vec();
    let mut gaps = Vec::new();
    loop {
        let Some(keys) = keys(cql, name, &slice.from, &slice.end(), dialect::BATCH_ROWS).await? else {
            // The range has too many tombstones for one query, so try a narrower one.
            if !slice.shrink() {
                return Err(StoreError::NotCommitted);
            }
            continue;
        };

        let is_full = keys.len() == dialect::BATCH_ROWS;
        for key in keys {
            let gap_start = std::mem::replace(&mut start, successor(&key));
            gaps.push(gap_start..key);
            slice.from.clone_from(&start);
        }
        let is_done = !is_full && !slice.advance();
        if is_done {
            gaps.push(std::mem::take(&mut start)..KEYS_END.into());
        }

        if is_done || gaps.len() >= dialect::BATCH_ROWS {
            // The first statement changes nothing, but makes the batch conditional on the partition's version.
            let mut statements = vec![header.fence(name, header.version)];
            statements.extend(
                gaps.drain(..)
                    .filter(|gap| !gap.is_empty())
                    .map(|gap| remove(name, gap)),
            );
            if cql.conditional(&statements).await != Ok(true) {
                return Err(StoreError::NotCommitted);
            }
        }
        if is_done {
            return Ok(());
        }
    }
}

fn only_column(rows: Vec<(Vec<u8>,)>) -> Vec<Vec<u8>> {
    rows.into_iter().map(|(key,)| key).collect()
}
