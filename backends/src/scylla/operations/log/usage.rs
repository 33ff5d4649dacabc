//! The bytes that each realm holds, kept without a write for each batch of records.
//!
//! A realm's *checkpoint* has its bytes at one moment, and *marks* the streams that may have grown since, each at its next
//! number. The usage is those bytes plus the budgets of the records from the marks on. So appending to a marked stream needs
//! no other write, and a new owner counts exactly the records that it goes on to serve.
//!
//! Before [`PLAIN_COUNTS`] there are no checkpoints, and the table `usage` is written after each batch. Since then that table
//! only lists the realms, and counts for those without a checkpoint.
//!
//! A deletion saves the usage in a second write. A failure or a takeover between the two leaves the count off by that batch.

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

/// A realm's checkpoint (its stored byte count) is rewritten after this many appended records. That bounds how many
/// records a reader has to add to the checkpoint to get the current count.
const RECORDS_MAX: usize = 4096;
/// The most streams that one checkpoint of a realm's byte count can list, each as a [`Mark`].
const MARKS_MAX: usize = 256;
/// The length of a stored `Mark`: a stream's name, and the first sequence number that the checkpoint has not counted.
const MARK_BYTES: usize = size_of::<Name>() + 8;
/// After a realm has been idle this long, its checkpoint (its stored byte count) is brought up to date. Reading the
/// realm's usage then takes one row, with no newer records to add from the indexes of its streams.
///
/// The next append then waits two more round trips for a new mark. On the other hand, a new owner must seal each stream
/// that is still marked. An hour outlasts the pauses of a conversation, and keeps dormant realms out of a failover.
const IDLE: Duration = Duration::from_secs(3600);

/// An entry in the checkpoint of a realm's byte count. It names a stream whose records from the number `next` on are
/// not counted in the checkpoint, so whoever reads the checkpoint must add their bytes.
#[derive(Clone, Copy)]
struct Mark {
    stream: Stream,
    next: u64,
    /// Whether the stream was appended to since the realm's stored byte count was last rewritten for reaching
    /// `RECORDS_MAX`. The next such rewrite drops the marks of the other streams.
    is_used: bool,
}

/// A realm's byte count, as cached by the node that owns the realm's slot.
struct Count {
    stamp: Stamp,
    bytes: u64,
    /// The streams that this node has listed beside the realm's stored byte count, so that readers add their new
    /// records to it. The list starts empty under each owner. The stored list cannot be relied on, because a delayed
    /// write of the previous owner can still replace it.
    marks: Vec<Mark>,
    /// Records that were appended since the checkpoint.
    records: usize,
    /// When the count was last loaded or appended to, on `CLOCK_BOOTTIME`. Once the realm is idle, its stored byte
    /// count is brought up to date. `None` if that is not needed, because it lists no streams whose records must be
    /// added.
    last_active_ms: Option<u64>,
    /// Whether the table `usage` has a row for the realm.
    is_listed: bool,
    /// Whether the database may hold a checkpoint for the realm, or a delayed write may still store one.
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
            last_active_ms: None,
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

/// Decodes a checkpoint into the realm's byte count and the streams that may have grown since, each with the first
/// sequence number that the count leaves out.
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
    /// The bytes charged for the realm's records. `None` if the realm has neither a checkpoint of that count nor a row
    /// in the table `usage`.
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
            counts: Cache::new(cql.options.threads),
            cql,
            ownership,
            streams,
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

    /// Reads a realm's byte count: that of its checkpoint, plus the records appended since to the streams that the
    /// checkpoint lists. The realm's owner passes its slot and generation in `takes`. The read then also seals what a
    /// previous owner wrote to those streams, so that no delayed write can add to them.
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
                Some(stamp) => self.streams.owned_view(realm, stream, stamp).await?,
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

    /// The sum of `budget_bytes`, the bytes charged to the realm's usage, over a stream's records from the number
    /// `next` on.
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

    /// Takes the realm's byte count out of `cached`, or loads it unless this node cached it under the same `stamp`. The
    /// caller puts the count back only if its own change succeeds, so that after a failure the count is loaded again.
    async fn take_count(&self, realm: &RealmId, stamp: Stamp, cached: &mut Option<Count>) -> Result<Count> {
        if let Some(count) = cached.take().filter(|count| count.stamp == stamp) {
            return Ok(count);
        }

        let StoredUsage { bytes, has_marks } = Box::pin(self.read_count(realm, Some(stamp))).await?;
        if has_marks {
            // If another node has taken over meanwhile, the count may include records beyond the point at which that
            // node sealed their stream. So it is used only if this node still owns the realm.
            Box::pin(self.ownership.confirm(stamp)).await?;
        }
        Ok(Count {
            is_listed: bytes.is_some(),
            last_active_ms: has_marks.then(|| self.cql.time.boot_ms()),
            ..Count::new(stamp, bytes.unwrap_or(0))
        })
    }

    /// Writes a realm's part of a batch without a separate write of the realm's byte count. That works if the part only
    /// appends, and its `usage` is the current count plus the bytes of its records. Otherwise this returns `None` and
    /// has written nothing. It does the same if the schema has no checkpoints of byte counts yet, or if the realm's
    /// checkpoint would have to list more than `MARKS_MAX` streams.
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

        // List each stream in the stored checkpoint before appending to it. A later owner computes the realm's usage by
        // adding the new records of the listed streams to the checkpoint's bytes.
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
            // Renew the checkpoint, so that readers have few records to add to it. The old and the new one both list
            // the part's streams, so readers add the part's records to either. The renewal can therefore run beside the
            // write, and may fail. Streams without an append since the last renewal lose their marks here, and are
            // listed again before their next append.
            count.marks.retain_mut(|mark| std::mem::take(&mut mark.is_used));
            let renewed = self.put_checkpoint(&part.realm, &mut count);
            let (written, _) = Box::pin(join(write_part(&self.streams, part, stamp), renewed)).await;
            written
        };

        // After a failure, here or in `add_marks`, `cached` stays empty, so that the count is loaded again.
        if written.is_ok() {
            for run in runs() {
                if let Some(mark) = count.mark(run[0].stream) {
                    mark.next = run[run.len() - 1].seq.saturating_add(1);
                }
            }
            count.bytes = usage;
            // `unmark_idle_realms` rewrites the checkpoint once this time is older than `IDLE`.
            count.last_active_ms = Some(self.cql.time.boot_ms());
            count.records += part.appends.len();
            *cached = Some(count);
        }
        Some(written)
    }

    /// Stores a checkpoint of the realm's byte count that also lists these streams, each at its next sequence number,
    /// so that records appended to them count towards the realm's usage. Succeeds only if every node that owns the
    /// realm later will find them listed.
    async fn add_marks(&self, realm: &RealmId, count: &mut Count, streams: Vec<Stream>) -> Result<()> {
        let stamp = count.stamp;
        let marks = streams.into_iter().map(|stream| async move {
            let head = self.streams.owned_view(realm, stream, stamp).await?.layout.head;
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

    /// Overwrites the number of bytes that the realm holds. This is needed when the stored checkpoint plus the records
    /// appended since would not give that number, as after a deletion.
    pub(crate) async fn set_usage(&self, realm: &RealmId, stamp: Stamp, bytes: u64) -> Result<()> {
        let state = self.counts.get(realm.clone());
        let cached = &mut *state.lock().await;
        let known = cached.take().filter(|count| count.stamp == stamp);
        let mut count = known.unwrap_or_else(|| Count::new(stamp, bytes));
        count.bytes = bytes;
        count.marks = Vec::new();
        count.last_active_ms = None;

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
        // `NotCommitted` would promise that nothing has changed, which is untrue if the row in `usage` was just
        // written.
        written.map_err(|error| if is_new { StoreError::Unknown } else { error })
    }

    /// Drops a realm's cached count, after a part whose outcome is unknown.
    pub(crate) async fn forget_usage(&self, realm: &RealmId) {
        if let Some(state) = self.counts.find(realm) {
            *state.lock().await = None;
        }
    }

    /// Brings the stored byte counts of idle realms up to date, one realm at a time, and empties their lists of streams
    /// that may have grown. Reading such a count then needs no stream's index. Never ends.
    ///
    /// This must run on the membership's thread. Otherwise a slot could be handed to another node between the check
    /// that this node owns it and the moment at which the write gets its timestamp.
    pub(crate) async fn unmark_idle_realms(&self) {
        loop {
            tokio::time::sleep(IDLE / 5).await;
            for (realm, state) in self.counts.entries() {
                let Ok(mut cached) = state.try_lock() else {
                    continue;
                };

                let since_ms = self.cql.time.boot_ms().saturating_sub(IDLE.as_millis() as u64);
                let is_idle = |count: &mut Count| {
                    count.last_active_ms.is_some_and(|at_ms| at_ms < since_ms)
                        && self.ownership.serving(count.stamp.slot) == Some(count.stamp)
                };
                if let Some(mut count) = cached.take_if(is_idle) {
                    count.marks = Vec::new();
                    count.last_active_ms = None;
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
