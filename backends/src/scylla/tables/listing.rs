//! Queries over a whole table, one window of the token ring at a time.

use super::ranges::{KEYS_START, Slice, Tombstones, Window};
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use drover_storage::StoreError;
use futures_util::future::try_join_all;
use scylla::deserialize::row::DeserializeRow;
use scylla::deserialize::value::DeserializeValue;
use scylla::serialize::value::SerializeValue;
use std::collections::BTreeMap;

/// Partition keys that a listing reads at once.
const LISTING_KEYS: usize = 64;

/// Calls `visit` with every row of a table whose partitions are single rows. The bind markers of `query` are the two
/// bounds of a token range.
pub(crate) async fn each_row<R: for<'a> DeserializeRow<'a, 'a>>(
    cql: &Cql,
    query: Query,
    mut visit: impl FnMut(R),
) -> Result<()> {
    let mut window = Window::narrow();
    loop {
        match cql.read(query.with(window.bounds())).await {
            Ok((rows, was_crowded)) => {
                for row in rows {
                    visit(row);
                }
                let tombstones = if was_crowded {
                    Tombstones::Many
                } else {
                    Tombstones::Few
                };
                if !window.advance(tombstones) {
                    return Ok(());
                }
            }
            Err(failed) if failed.may_be_too_wide() && window.shrink() => {}
            Err(failed) => return Err(failed.outcome),
        }
    }
}

/// Lists a table's partition keys in token order, starting after the key `after`, until `item` has turned `max` of them
/// into items.
///
/// The bind markers of `keys` are the two bounds of a token range and a row limit. `one` is any query whose only marker
/// is a partition key of the same table. It is never sent, and only serves to compute the token of `after`.
pub(crate) async fn list<K, T, F>(
    cql: &Cql,
    [keys, one]: [Query; 2],
    after: Option<K>,
    max: usize,
    item: impl Fn(K) -> F,
) -> Result<Vec<T>>
where
    K: SerializeValue + for<'a> DeserializeValue<'a, 'a> + Send + Sync,
    F: Future<Output = Result<Option<T>>>,
{
    let start = after.map_or(Ok(i64::MIN), |key| cql.token(one.with((key,))))?;
    let mut window = Some(Window::wide(start));
    let mut items = Vec::new();
    while let Some(found) = page(cql, keys, &mut window, |(token, _): &(i64, K)| *token).await? {
        let listed = try_join_all(found.into_iter().map(|(_, key)| item(key))).await?;
        items.extend(listed.into_iter().flatten());
        if items.len() >= max {
            break;
        }
    }

    items.truncate(max);
    Ok(items)
}

/// Reads the next page of a table's partitions, one row each, and advances `position`. Returns `None` at the end of the
/// token ring. The bind markers of `keys` are the two bounds of a token range and a row limit.
pub(crate) async fn page<R: for<'a> DeserializeRow<'a, 'a>>(
    cql: &Cql,
    keys: Query,
    position: &mut Option<Window>,
    token: fn(&R) -> i64,
) -> Result<Option<Vec<R>>> {
    let Some(mut window) = position.take() else {
        return Ok(None);
    };

    let found: Vec<R> = loop {
        let (from, to) = window.bounds();
        match cql.read(keys.with((from, to, LISTING_KEYS as i32))).await {
            Ok((found, _)) => break found,
            Err(failed) if failed.may_be_too_wide() && window.shrink() => {}
            // The window cannot shrink further, so the tombstones are within partitions of `control`. Those can be read
            // in ranges of record keys, each small enough to stay below the limit.
            Err(failed) if failed.hit_tombstone_limit() && keys == Query::Partitions => {
                break partitions_by_slice(cql, from, to, token).await?;
            }
            Err(failed) => return Err(failed.outcome),
        }
    };

    // After a full page, the rest of the window's token range may hold more partitions.
    let has_more = if found.len() >= LISTING_KEYS
        && let Some(last) = found.last().map(token)
    {
        window.skip_to(last);
        last < i64::MAX
    } else {
        // Unlike `each_row`, this ignores warnings of tombstones, so only a failed query keeps the window narrow.
        window.advance(Tombstones::Few)
    };
    *position = has_more.then_some(window);
    Ok(Some(found))
}

/// Lists the partitions of `control` in a token range that hold a record, by reading one range of record keys at a
/// time. This is the fallback for when the usual query fails because a partition starts with too many tombstones.
async fn partitions_by_slice<R: for<'a> DeserializeRow<'a, 'a>>(
    cql: &Cql,
    from: i64,
    to: i64,
    token: fn(&R) -> i64,
) -> Result<Vec<R>> {
    let mut slice = Slice::new(KEYS_START.into());
    let mut found = BTreeMap::new();
    loop {
        let query = Query::PartitionsInSlice.with((from, to, slice.from.clone(), slice.end()));
        match cql.try_rows::<R>(query).await? {
            Some(rows) => {
                found.extend(rows.into_iter().map(|row| (token(&row), row)));
                if !slice.advance() {
                    return Ok(found.into_values().collect());
                }
            }
            None if slice.shrink() => {}
            None => return Err(StoreError::NotCommitted),
        }
    }
}
