//! The bytes that each realm holds, kept without a write for each batch of records.
//!
//! A realm's *checkpoint* has its bytes at one moment, and *marks* the streams that may have grown since, each at its next
//! number. The usage is those bytes plus the budgets of the records from the marks on. So appending to a marked stream needs
//! no other write, and a new owner counts exactly the records that it goes on to serve.
//!
//! Before [`PLAIN_COUNTS`] there are no checkpoints, and the table `usage` is written after each batch. Since then that table
//! only lists the realms, and counts for those without a checkpoint.

use super::streams::{Streams, View};
use super::write::write_part;
use crate::scylla::connection::statements::PLAIN_COUNTS;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use crate::scylla::operations::cache::Cache;
use crate::scylla::operations::owner::Ownership;
use crate::scylla::tables::bucket::{self, Name};
use crate::scylla::tables::names::{self, Note};
use crate::scylla::tables::stamp::Stamp;
use crate::scylla::tables::{index, listing};
use bytes::{Buf as _, BufMut as _};
use drover_storage::cluster::Slot;
use drover_storage::stream::{Part, Stream};
use drover_storage::{RealmId, StoreError};
use futures_util::future::{join, try_join_all};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// A checkpoint is renewed after this many records, which bounds what a reader has to count.
const RECORDS_MAX: usize = 4096;
/// The most marks in a checkpoint.
const MARKS_MAX: usize = 256;
/// The length of a stored mark: the stream's name and its next number.
const MARK_BYTES: usize = size_of::<Name>() + 8;
/// A realm that has been idle this long loses its marks, so that a listing reads one row of it.
const IDLE: Duration = Duration::from_secs(300);

/// A stream whose records from the number `next` on count in addition to the checkpoint's bytes.
#[derive(Clone, Copy)]
struct Mark {
    stream: Stream,
    next: u64,
    /// The stream was written since the checkpoint was last renewed.
    is_used: bool,
}

/// What the owner knows of a realm's usage.
struct Count {
    stamp: Stamp,
    bytes: u64,
    /// Streams that this owner has marked. It trusts no earlier owner's marks, since a late checkpoint can replace those.
    marks: Vec<Mark>,
    /// Records that were appended since the checkpoint.
    records: usize,
    /// When the count was last used, on `CLOCK_BOOTTIME`. `None` if the stored checkpoint has no marks.
    marked_ms: Option<u64>,
    /// Whether the table `usage` has a row for the realm.
    is_listed: bool,
    /// A checkpoint is stored, or may still arrive.
    may_have_checkpoint: bool,
}

/// A realm's count in the cache. It is locked while it is read or changed. `None`: it must be loaded.
type CachedCount = Mutex<Option<Count>>;

impl Count {
    fn new(stamp: Stamp, bytes: u64) -> Self {
        Self {
            stamp,
            bytes,
            marks: Vec::new(),
            records: 0,
            marked_ms: None,
            is_listed: false,
            may_have_checkpoint: true,
        }
    }

    fn mark(&mut self, stream: Stream) -> Option<&mut Mark> {
        self.marks.iter_mut().find(|mark| mark.stream == stream)
    }

    /// The checkpoint as it is stored.
    fn checkpoint(&self) -> Vec<u8> {
        let mut checkpoint = Vec::with_capacity(8 + self.marks.len() * MARK_BYTES);
        checkpoint.put_u64(self.bytes);
        for mark in &self.marks {
            checkpoint.put_slice(&bucket::name(mark.stream));
            checkpoint.put_u64(mark.next);
        }
        checkpoint
    }
}

/// A checkpoint's bytes, and its marked streams with their next numbers.
fn decode(mut checkpoint: &[u8]) -> Option<(u64, Vec<(Stream, u64)>)> {
    let bytes = checkpoint.try_get_u64().ok()?;
    let marks = checkpoint.chunks(MARK_BYTES).map(|mark| {
        let (name, next) = mark.split_last_chunk()?;
        Some((bucket::stream(name)?, u64::from_be_bytes(*next)))
    });
    Some((bytes, marks.collect::<Option<_>>()?))
}

/// A realm's usage, as the database has it.
struct StoredUsage {
    /// `None` if the realm has neither a checkpoint nor a row.
    bytes: Option<u64>,
    has_marks: bool,
}

/// Counts and saves the bytes that each realm holds.
pub(crate) struct Usage {
    cql: Arc<Cql>,
    ownership: Arc<Ownership>,
    streams: Arc<Streams>,
    counts: Cache<RealmId, CachedCount>,
}

impl Usage {
    pub(super) fn new(cql: Arc<Cql>, ownership: Arc<Ownership>, streams: Arc<Streams>) -> Self {
        Self {
            cql,
            ownership,
            streams,
            counts: Cache::default(),
        }
    }

    pub(super) fn clear_cache(&self) {
        self.counts.clear();
    }

    /// Carries out [`drover_storage::Store::usage`].
    pub(crate) async fn usage(&self, realm: &RealmId) -> Result<u64> {
        let Some(stamp) = self.ownership.serving(Slot::of(realm)) else {
            return self.stored_usage(realm).await;
        };

        let state = self.counts.get(realm.clone());
        let cached = &mut *state.lock().await;
        let count = self.take_count(realm, stamp, cached).await?;
        Ok(cached.insert(count).bytes)
    }

    /// A realm's usage, for a caller that need not be its owner. It changes nothing.
    async fn stored_usage(&self, realm: &RealmId) -> Result<u64> {
        Ok(self.read_count(realm, None).await?.bytes.unwrap_or(0))
    }

    /// Reads the checkpoint and counts the records after its marks. An owner passes its stamp, and so makes the streams' ends final.
    async fn read_count(&self, realm: &RealmId, takes: Option<Stamp>) -> Result<StoredUsage> {
        let Some(checkpoint) = names::note(&self.cql, Note::Usage, realm).await? else {
            let row: Option<(i64,)> = self.cql.row(Query::Usage.with((&*realm.0,))).await?;
            return Ok(StoredUsage {
                bytes: row.map(|(bytes,)| bytes as u64),
                has_marks: false,
            });
        };

        let (bytes, marks) = decode(&checkpoint).ok_or(StoreError::Damaged)?;
        let added = marks.iter().map(|&(stream, next)| async move {
            let view = match takes {
                Some(stamp) => self.streams.owned_view(stream, stamp).await?,
                None => self.streams.observe(stream).await?,
            };
            self.budget_from(&view, next).await
        });
        let added: u64 = try_join_all(added).await?.into_iter().sum();
        Ok(StoredUsage {
            bytes: Some(bytes + added),
            has_marks: !marks.is_empty(),
        })
    }

    /// The sum of the budgets of a stream's records from the number `next` on.
    async fn budget_from(&self, view: &View, mut next: u64) -> Result<u64> {
        let mut bytes = 0;
        loop {
            let entries = index::entries(&self.cql, &view.layout, next, RECORDS_MAX).await?;
            bytes += entries
                .iter()
                .map(|entry| u64::from(entry.budget_bytes))
                .sum::<u64>();

            let last_of_full_page = entries.get(RECORDS_MAX - 1);
            match last_of_full_page.and_then(|last| last.seq.checked_add(1)) {
                Some(after) => next = after,
                None => return Ok(bytes),
            }
        }
    }

    /// Takes the owner's count out of the cache, or loads it. Whoever fails while changing it does not put it back.
    async fn take_count(&self, realm: &RealmId, stamp: Stamp, cached: &mut Option<Count>) -> Result<Count> {
        if let Some(count) = cached.take().filter(|count| count.stamp == stamp) {
            return Ok(count);
        }

        let StoredUsage { bytes, has_marks } = Box::pin(self.read_count(realm, Some(stamp))).await?;
        if has_marks {
            // Without a confirmation, the count may include records beyond a successor's seal.
            Box::pin(self.ownership.confirm(stamp)).await?;
        }
        Ok(Count {
            is_listed: bytes.is_some(),
            marked_ms: has_marks.then(|| self.cql.time.boot_ms()),
            ..Count::new(stamp, bytes.unwrap_or(0))
        })
    }

    /// Writes a part whose usage follows from its records. `None` if it is another kind of part, of which nothing was
    /// written.
    pub(crate) async fn append_counted(&self, part: &Part, stamp: Stamp) -> Option<Result<()>> {
        let usage = part.usage?;
        let only_appends = part.deletes.is_empty() && !part.appends.is_empty();
        if !only_appends || !self.cql.is_known_to_have(PLAIN_COUNTS) {
            return None;
        }

        let state = self.counts.get(part.realm.clone());
        let cached = &mut *state.lock().await;
        let Ok(mut count) = self.take_count(&part.realm, stamp, cached).await else {
            return Some(Err(StoreError::NotCommitted));
        };

        let runs = || part.appends.chunk_by(|a, b| a.stream == b.stream);
        let mut unmarked = Vec::from_iter(
            runs()
                .map(|run| run[0].stream)
                .filter(|it| count.mark(*it).is_none()),
        );
        unmarked.sort_unstable();
        unmarked.dedup();
        let added: u64 = part.appends.iter().map(|it| u64::from(it.budget_bytes)).sum();
        if count.bytes + added != usage || count.marks.len() + unmarked.len() > MARKS_MAX {
            *cached = Some(count);
            return None;
        }

        // A stream is marked before it grows, so that every later owner counts its new records.
        if !unmarked.is_empty()
            && Box::pin(self.add_marks(&part.realm, &mut count, unmarked))
                .await
                .is_err()
        {
            return Some(Err(StoreError::NotCommitted));
        }
        for run in runs() {
            if let Some(mark) = count.mark(run[0].stream) {
                mark.is_used = true;
            }
        }

        let written = if count.records < RECORDS_MAX {
            write_part(&self.streams, part, stamp).await
        } else {
            // Both checkpoints mark the part's streams, so it does not matter which of them is stored.
            count.marks.retain_mut(|mark| std::mem::take(&mut mark.is_used));
            let renewed = self.put_checkpoint(&part.realm, &mut count);
            let (written, _) = Box::pin(join(write_part(&self.streams, part, stamp), renewed)).await;
            written
        };

        if written.is_ok() {
            for run in runs() {
                if let Some(mark) = count.mark(run[0].stream) {
                    mark.next = run[run.len() - 1].seq.saturating_add(1);
                }
            }
            count.bytes = usage;
            count.marked_ms = Some(self.cql.time.boot_ms());
            count.records += part.appends.len();
            *cached = Some(count);
        }
        Some(written)
    }

    /// Marks these streams at their next numbers. Succeeds only if every later owner will find the marks.
    async fn add_marks(&self, realm: &RealmId, count: &mut Count, streams: Vec<Stream>) -> Result<()> {
        let stamp = count.stamp;
        let marks = streams.into_iter().map(|stream| async move {
            let head = self.streams.owned_view(stream, stamp).await?.layout.head;
            Ok::<_, StoreError>(Mark {
                stream,
                next: head.map_or(0, |head| head.saturating_add(1)),
                is_used: true,
            })
        });
        count.marks.extend(try_join_all(marks).await?);

        self.put_checkpoint(realm, count).await?;
        self.ownership.confirm(stamp).await
    }

    /// Stores a usage that does not follow from the records alone.
    pub(crate) async fn set_usage(&self, realm: &RealmId, stamp: Stamp, bytes: u64) -> Result<()> {
        let state = self.counts.get(realm.clone());
        let cached = &mut *state.lock().await;
        let known = cached.take().filter(|count| count.stamp == stamp);
        let mut count = known.unwrap_or_else(|| Count::new(stamp, bytes));
        count.bytes = bytes;
        count.marks = Vec::new();
        count.marked_ms = None;

        if bytes > 0 && self.cql.is_known_to_have(PLAIN_COUNTS) {
            self.put_checkpoint(realm, &mut count).await?;
        } else {
            self.put_row(realm, &mut count).await?;
            if std::mem::take(&mut count.may_have_checkpoint) {
                let removed = names::remove_note(&self.cql, Note::Usage, realm).await;
                removed.or(Err(StoreError::Unknown))?;
            }
        }

        *cached = Some(count);
        Ok(())
    }

    /// Writes the realm's row in the table `usage`.
    async fn put_row(&self, realm: &RealmId, count: &mut Count) -> Result<()> {
        count.is_listed = true;
        let row = (count.bytes as i64, &*realm.0);
        self.cql.write(&[Query::SetUsage.with(row)]).await
    }

    /// Stores the count as the realm's checkpoint. A realm that has no row in `usage` gets one first, so that it is listed.
    async fn put_checkpoint(&self, realm: &RealmId, count: &mut Count) -> Result<()> {
        let is_new = !count.is_listed;
        if is_new {
            self.put_row(realm, count).await?;
        }

        count.records = 0;
        count.may_have_checkpoint = true;
        let written = names::put_note(&self.cql, Note::Usage, realm, &count.checkpoint()).await;
        // If the row was written just now, the failure has left something behind.
        written.map_err(|error| if is_new { StoreError::Unknown } else { error })
    }

    /// Drops a realm's cached count, after a part whose outcome is unknown.
    pub(crate) async fn forget_usage(&self, realm: &RealmId) {
        if let Some(state) = self.counts.find(realm) {
            *state.lock().await = None;
        }
    }

    /// Removes the marks of idle realms, one realm at a time. Never ends.
    ///
    /// It must share the membership's thread: no slot may be handed over between the check of its stamp and the write's timestamp.
    pub(crate) async fn unmark_idle_realms(&self) {
        loop {
            tokio::time::sleep(IDLE / 5).await;
            for (realm, state) in self.counts.entries() {
                let Ok(mut cached) = state.try_lock() else {
                    continue;
                };

                let since_ms = self.cql.time.boot_ms().saturating_sub(IDLE.as_millis() as u64);
                let is_idle = |count: &mut Count| {
                    count.marked_ms.is_some_and(|at_ms| at_ms < since_ms)
                        && self.ownership.serving(count.stamp.slot) == Some(count.stamp)
                };
                if let Some(mut count) = cached.take_if(is_idle) {
                    count.marks = Vec::new();
                    count.marked_ms = None;
                    let written = self.put_checkpoint(&realm, &mut count).await;
                    if written.is_ok() {
                        *cached = Some(count);
                    }
                }
            }
        }
    }

    /// Carries out [`drover_storage::Store::usages`].
    pub(crate) async fn list_usages(
        &self,
        after: Option<RealmId>,
        max: usize,
    ) -> Result<Vec<(RealmId, u64)>> {
        let item = |name: String| async move {
            let realm = RealmId(name.into());
            let bytes = self.stored_usage(&realm).await?;
            Ok((bytes > 0).then_some((realm, bytes)))
        };
        let after = after.map(|realm| realm.0.to_string());
        listing::list(&self.cql, [Query::Usages, Query::Usage], after, max, item).await
    }
}
