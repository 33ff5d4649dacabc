//! Queries over a whole table, one window of the token ring at a time.

use super::Result;
use super::ranges::{KEYS_START, Slice, Window};
use super::schema::Query;
use super::session::Cql;
use drover_storage::StoreError;
use futures_util::future::try_join_all;
use scylla::deserialize::row::DeserializeRow;
use scylla::deserialize::value::DeserializeValue;
use scylla::serialize::value::SerializeValue;

/// Partition keys that a listing reads at once.
const LISTING_KEYS: usize = 64;

impl Cql {
    /// Passes on every row of a table whose partitions are single rows. `query` takes a window.
    pub(super) async fn each_row<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        query: Query,
        mut visit: impl FnMut(R),
    ) -> Result<()> {
        let mut window = Window::narrow();
        loop {
            match self.read(query.with(window.bounds())).await {
                Ok((rows, was_crowded)) => {
                    rows.into_iter().for_each(&mut visit);
                    if !window.advance(was_crowded) {
                        return Ok(());
                    }
                }
                Err(failed) if failed.may_be_too_wide() && window.shrink() => {}
                Err(failed) => return Err(failed.outcome),
            }
        }
    }

    /// Walks a table's partition keys in token order until `item` has turned `max` of them into items. `keys` takes a
    /// window and a limit; `one` is any query that takes a partition key of that table.
    pub(super) async fn list<K, T, F>(
        &self,
        [keys, one]: [Query; 2],
        after: Option<K>,
        max: usize,
        item: impl Fn(K) -> F,
    ) -> Result<Vec<T>>
    where
        K: SerializeValue + for<'a> DeserializeValue<'a, 'a> + Send + Sync,
        F: Future<Output = Result<Option<T>>>,
    {
        let start = after.map_or(Ok(i64::MIN), |key| self.token(one.with((key,))))?;
        let (mut window, mut items) = (Some(Window::wide(start)), Vec::new());
        while let Some(found) = self.page(keys, &mut window, |row: &(i64, K)| row.0).await? {
            let listed = try_join_all(found.into_iter().map(|row| item(row.1))).await?;
            items.extend(listed.into_iter().flatten());
            if items.len() >= max {
                break;
            }
        }
        items.truncate(max);
        Ok(items)
    }

    /// The next partitions of a table, one row each, or `None` at the end of the ring. `keys` takes a window and a limit.
    pub(super) async fn page<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        keys: Query,
        position: &mut Option<Window>,
        token: fn(&R) -> i64,
    ) -> Result<Option<Vec<R>>> {
        let Some(mut window) = position.take() else {
            return Ok(None);
        };
        let found: Vec<R> = loop {
            let (from, to) = window.bounds();
            match self.read(keys.with((from, to, LISTING_KEYS as i32))).await {
                Ok((found, _)) => break found,
                Err(failed) if failed.may_be_too_wide() && window.shrink() => {}
                Err(failed) if failed.hit_tombstone_limit() && keys == Query::Partitions => {
                    break self.partitions_by_slice(from, to, token).await?;
                }
                Err(failed) => return Err(failed.outcome),
            }
        };
        let has_more = match found.last().map(token).filter(|_| found.len() >= LISTING_KEYS) {
            Some(last) => {
                window.skip_to(last);
                last < i64::MAX
            }
            None => window.advance(false),
        };
        *position = has_more.then_some(window);
        Ok(Some(found))
    }

    /// The control partitions of a window that hold a record, where one of them starts with too many tombstones.
    async fn partitions_by_slice<R: for<'a> DeserializeRow<'a, 'a>>(
        &self,
        from: i64,
        to: i64,
        token: fn(&R) -> i64,
    ) -> Result<Vec<R>> {
        let (mut slice, mut found) = (Slice::new(KEYS_START.into()), std::collections::BTreeMap::new());
        loop {
            let query = Query::PartitionsInSlice.with((from, to, slice.from.clone(), slice.end()));
            match self.try_rows::<R>(query).await? {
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
}
