//! Control records. A commit is one batch in one partition, conditional on the partition's version.
//!
//! Every commit sets a new random version, which makes checks that were read beforehand atomic with the batch. An owner
//! that does not know the version *stamps* the partition: it replaces the version, so that no earlier commit can apply
//! any more, and stores its generation, which earlier owners respect. Only then does it read.
//!
//! | Module | Job |
//! | --- | --- |
//! | `directory` | [`Directory`]: unique names, which change together with a commit |
//! | `tombstones` | deletes records so that tombstones do not pile up |
//! | `totals` | saves a workspace's totals without a conditional write |

pub(crate) mod directory;
mod tombstones;
mod totals;

use self::directory::{Directory, Writer};
use self::tombstones::Writes;
use self::totals::is_totals;
use super::cache::Cache;
use super::owner::Ownership;
use crate::scylla::connection::{Bound, Cql, Query};
use crate::scylla::error::Result;
use crate::scylla::membership::version;
use crate::scylla::tables::names::{self, Note};
use crate::scylla::tables::partition::{self, Header, stored_key};
use crate::scylla::tables::ranges::{Slice, successor};
use crate::scylla::tables::stamp::Stamp;
use crate::scylla::tables::{ATTEMPTS, listing};
use bytes::Bytes;
use drover_storage::cluster::Slot;
use drover_storage::control::{Check, ControlBatch, DirectoryKey, Outcome};
use drover_storage::{Generation, Partition, RealmId, Records, StoreError};
use futures_util::future::{join, join_all, try_join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The most rows in the first request of a scan.
const FIRST_SCAN_ROWS: usize = 32;
/// The most rows in each request of a scan after the first.
const SCAN_ROWS_MAX: usize = 2048;
/// What one request of a scan aims to return at most.
const SCAN_BYTES: usize = 1 << 20;

/// A partition's header, as cached by the node that owns the realm. A header is cached only after the last commit's
/// directory changes have been applied, because the next commit overwrites its list of them. It is locked during each
/// request. With `None`, the owner must first take the partition over with [`Control::stamp`].
type CachedHeader = Mutex<Option<Header>>;

/// What [`Control::stamp`] does with a partition that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Leave,
    Create,
}

/// Reads and commits control records.
pub(crate) struct Control {
    cql: Arc<Cql>,
    ownership: Arc<Ownership>,
    pub(crate) directory: Directory,
    partitions: Cache<RealmId, CachedHeader>,
}

impl Control {
    pub(crate) fn new(cql: &Arc<Cql>, ownership: &Arc<Ownership>) -> Self {
        Self {
            cql: cql.clone(),
            ownership: ownership.clone(),
            directory: Directory::new(cql.clone(), ownership.clone()),
            partitions: Cache::new(cql.options.threads),
        }
    }

    /// Forgets the cached headers of all control partitions, because the tables are being emptied.
    pub(crate) fn clear_cache(&self) {
        self.partitions.clear();
    }

    /// Takes a partition over for the owner `stamp`, and returns its new header. This replaces the partition's version,
    /// so that no commit still on its way can apply, and then finishes the directory changes of the last applied
    /// commit.
    ///
    /// With `IfMissing::Leave`, a missing partition has no version to replace, and needs none. A former owner can still
    /// create it, but only empty: it would have to confirm that it owns the realm before its first commit.
    async fn stamp(&self, name: &RealmId, stamp: Stamp, if_missing: IfMissing) -> Result<Header> {
        for _ in 0..ATTEMPTS {
            let mut header = partition::first_header(&self.cql, name).await?;
            if header.slot_generation > stamp.slot_generation {
                return Err(self.ownership.superseded());
            }
            header.slot_generation = stamp.slot_generation;
            if header.version.is_none() && if_missing == IfMissing::Leave {
                return Ok(header);
            }

            if let Some(version) = partition::fence(&self.cql, name, &header).await? {
                header.version = Some(version);
                self.cql.metrics.stamps.add(1);
                return self.complete(name, stamp, header).await;
            }
        }
        Err(StoreError::NotCommitted)
    }

    /// Runs after `header` has been stored: confirms that this node still owns the realm, and gives the directory
    /// entries in `header.prepared` the values that were prepared for the last commit. Returns the header with that
    /// list emptied.
    async fn complete(&self, name: &RealmId, stamp: Stamp, mut header: Header) -> Result<Header> {
        let writer = Writer::new(name, stamp, &header);
        let (confirmed, resolved) = join(
            self.ownership.confirm(stamp),
            self.directory.resolve(writer, &header.prepared),
        )
        .await;
        confirmed.and(resolved).or(Err(StoreError::NotCommitted))?;
        header.prepared = Vec::new();
        Ok(header)
    }

    /// Returns the partition's header for its owner. The cached header is used if it dates from the slot's current
    /// generation. Otherwise the partition is first taken over with [`Self::stamp`].
    async fn owned(&self, name: &RealmId, stamp: Stamp, cached: &mut Option<Header>) -> Result<Header> {
        let header = match cached
            .take()
            .filter(|header| header.slot_generation == stamp.slot_generation)
        {
            Some(header) => header,
            None => Box::pin(self.stamp(name, stamp, IfMissing::Leave)).await?,
        };
        Ok(cached.insert(header).clone())
    }

    /// Carries out [`drover_storage::Store::commit`].
    pub(crate) async fn commit(
        &self,
        partition: &Partition,
        generation: Generation,
        batch: ControlBatch,
    ) -> Result<Outcome> {
        let name = &partition.name();
        // A `Stamp` names the realm's slot and the generation under which this node owns that slot.
        let stamp = self.ownership.writing(&partition.realm, Some(generation))?;
        let needed_format = self.cql.options.formats.needed(&name.0, &batch);
        version::require_version(&self.cql, needed_format as i32).await?;

        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let mut old = self.owned(name, stamp, cached).await?;

        // The header's generation is used only without a cluster `Host`, to refuse a caller with an older one. With a
        // host, `Ownership::writing` has already checked the caller against the slot, so the header's value is carried
        // over and the comparisons below find it equal.
        let generation = if self.cql.has_host {
            old.generation
        } else {
            generation.0 as i64
        };
        let checks = try_join_all(batch.checks.iter().map(|check| self.holds(name, check))).await?;
        // Every outcome holds only if this node still owns the realm. The early returns confirm that themselves, and
        // `complete` does so for a batch that was sent.
        if (generation as u64) < old.generation as u64 || checks.contains(&false) {
            return self.ownership.confirm(stamp).await.and(Ok(Outcome::Refused));
        }

        // A batch that only replaces a workspace's totals is saved without a conditional write. That leaves the header
        // as it is, so it cannot store a new generation.
        let is_saved_as_note = generation == old.generation
            && Box::pin(totals::note_totals(&self.cql, name, &old, &batch)).await?;
        if is_saved_as_note {
            old.has_totals = true;
            *cached = Some(old);
            return self.ownership.confirm(stamp).await.and(Ok(Outcome::Applied));
        }

        // Only a successful commit puts the partition's header back into the cache. After a failure, the next request
        // finds no header and calls `stamp`, which gives the partition a new random version. The failed commit then
        // cannot apply late, and no two attempts are conditional on the same version.
        *cached = None;
        // A partition without a version does not exist yet. A former owner can have created it since the checks, but
        // only empty, so they still hold.
        if old.version.is_none() {
            old = Box::pin(self.stamp(name, stamp, IfMissing::Create)).await?;
        }

        // The statements of a batch share one timestamp, so only the last write of each key is sent.
        let writes: Writes<'_> = batch
            .writes
            .iter()
            .map(|write| (stored_key(&write.key), write.value.as_deref()))
            .collect();
        let removals = Box::pin(tombstones::removals(&self.cql, name, &old, &writes)).await?;

        let writer = Writer::new(name, stamp, &old);
        let has_totals = totals::saved_totals(name, &batch).is_some();
        let entries = BTreeMap::from_iter(batch.directory);
        let new = Header {
            version: Some(self.cql.unique()?),
            slot_generation: stamp.slot_generation,
            generation,
            committed_on: old.version,
            prepared: entries.keys().cloned().collect(),
            has_totals,
        };
        let prepared = entries
            .iter()
            .map(|(key, value)| self.directory.prepare(writer, key, value));
        if let Some(failed) = join_all(prepared).await.into_iter().find(|it| *it != Ok(true)) {
            // `Ok(false)` means that another partition owns the name, which refuses the commit. A request that has
            // failed, here or in the release of the other names, gives `NotCommitted` instead.
            let released = self.directory.resolve(writer, &new.prepared).await;
            failed.and(released).or(Err(StoreError::NotCommitted))?;
            return self.ownership.confirm(stamp).await.and(Ok(Outcome::Refused));
        }

        let statements = commit_statements(name, &new, removals, writes);
        let current_header = match self.cql.conditional(&statements).await {
            Ok(true) => self.complete(name, stamp, new.clone()).await,
            // Another writer has replaced the version. `superseded` records that cause, and its error, `Unknown`, makes
            // the engine drop the realm's outdated state.
            Ok(false) => Err(self.ownership.superseded()),
            Err(StoreError::NotCommitted) => Ok(old.clone()),
            // The commit may or may not have applied, or may still be on its way. `stamp` replaces the partition's
            // version, on which the commit is conditional, and returns a header that shows which commit was the last.
            Err(_) => Box::pin(self.stamp(name, stamp, IfMissing::Leave)).await,
        };
        let current_header = current_header.or(Err(StoreError::Unknown))?;

        // `committed_on` is the version that the partition's last commit was conditional on. Only this attempt has used
        // `old.version`, since it holds the partition's lock and every other attempt gets a new version.
        if current_header.committed_on == old.version {
            *cached = Some(current_header);
            let deletes_totals = batch
                .writes
                .iter()
                .any(|write| write.value.is_none() && is_totals(name, &write.key));
            if deletes_totals {
                // `note_totals` may have saved a value for the deleted record in the table `names`. Readers ignore such
                // a note after any later commit, so a failure to remove it does no harm.
                let _ = names::remove_note(&self.cql, Note::Totals, name).await;
            }
            return Ok(Outcome::Applied);
        }

        // The commit did not apply, so release the names that it reserved. A failure does no lasting harm: each
        // reservation is tied to `old.version`, and is void once the next request has replaced that version.
        let _ = self.directory.resolve(writer, &new.prepared).await;
        Err(StoreError::NotCommitted)
    }

    /// Carries out [`drover_storage::Store::claim`].
    pub(crate) async fn claim(&self, owner: &Partition, keys: &[DirectoryKey]) -> Result<Vec<RealmId>> {
        let name = &owner.name();
        let stamp = self.ownership.writing(&owner.realm, None)?;
        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let header = self.owned(name, stamp, cached).await?;

        let owners = self
            .directory
            .claim_all(Writer::new(name, stamp, &header), keys)
            .await?;
        self.ownership.confirm(stamp).await.and(Ok(owners))
    }

    /// Whether a check of a commit holds at present.
    async fn holds(&self, name: &RealmId, check: &Check) -> Result<bool> {
        Ok(match check {
            Check::Absent(key) => self.value(name, key).await?.is_none(),
            Check::Equals(key, value) => self.value(name, key).await?.as_ref() == Some(value),
        })
    }

    /// Reads a record's value. For a workspace's traffic totals, a newer value in the table `names` takes precedence.
    async fn value(&self, name: &RealmId, key: &[u8]) -> Result<Option<Bytes>> {
        if is_totals(name, key)
            && let Some(value) = Box::pin(totals::noted_totals(&self.cql, name)).await?
        {
            return Ok(Some(value));
        }
        partition::stored_value(&self.cql, name, key).await
    }

    /// Carries out [`drover_storage::Store::get`]. If this node owns the realm, it first makes sure that no commit
    /// still on its way, from a former owner or from a failed attempt of its own, can apply after the read.
    pub(crate) async fn get(&self, partition: &Partition, key: &[u8]) -> Result<Option<Bytes>> {
        let name = &partition.name();
        if let Some(stamp) = self.ownership.serving(Slot::of(&partition.realm)) {
            let state = self.partitions.get(name.clone());
            self.owned(name, stamp, &mut *state.lock().await).await?;
        }
        self.value(name, key).await
    }

    /// Carries out [`drover_storage::Store::scan`]. If this node owns the realm, it first makes sure that no commit
    /// still on its way, from a former owner or from a failed attempt of its own, can apply after the read.
    pub(crate) async fn scan(&self, partition: &Partition, from: &[u8], bytes_max: usize) -> Result<Records> {
        let name = &partition.name();
        let Some(stamp) = self.ownership.serving(Slot::of(&partition.realm)) else {
            return self.records(name, None, from, bytes_max).await;
        };

        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let header = self.owned(name, stamp, cached).await?;
        self.records(name, Some(&header), from, bytes_max).await
    }

    /// Reads records from the key `from` on, until they amount to `bytes_max`. Only the node that owns the realm passes
    /// the partition's `header`. If too many tombstones make a query fail, that node replaces them with a few range
    /// tombstones. Other readers are not allowed to write, and retry with smaller key ranges.
    async fn records(
        &self,
        name: &RealmId,
        mut header: Option<&Header>,
        from: &[u8],
        bytes_max: usize,
    ) -> Result<Records> {
        let mut records = Records::new();
        let mut bytes = 0;
        // The records' sizes are not known yet, but there is no need to ask for more rows than bytes.
        let mut limit = bytes_max.clamp(1, FIRST_SCAN_ROWS);
        let mut slice = Slice::new(stored_key(from));
        loop {
            let query = Query::Scan.with((&*name.0, slice.from.clone(), slice.end(), limit as i32));
            let Some(rows) = self.cql.try_rows::<(Bytes, Bytes)>(query).await? else {
                // There are too many tombstones. If this node owns the partition, it merges them into range tombstones,
                // at most once per scan. If it does not, or the merge fails, the query is repeated over a smaller key
                // range.
                let is_swept = match header.take() {
                    Some(header) => Box::pin(tombstones::sweep(&self.cql, name, header)).await.is_ok(),
                    None => false,
                };
                if is_swept || slice.shrink() {
                    continue;
                }
                // Even the smallest range fails. `NotCommitted` is also the error of a failed read.
                return Err(StoreError::NotCommitted);
            };

            let next = rows.get(limit - 1).map(|(key, _)| successor(key));
            for (key, mut value) in rows {
                let key = &key[1..]; // without the leading byte of a stored key
                if is_totals(name, key) {
                    // The table `names` may hold newer totals than the scanned record.
                    value = Box::pin(self.value(name, key)).await?.unwrap_or(value);
                }
                bytes += key.len() + value.len();
                records.push((key.to_vec(), value));
                if bytes >= bytes_max {
                    return Ok(records);
                }
            }

            if let Some(next) = next {
                // The key range may hold more records. CQL can limit a query in rows but not in bytes, so the next
                // limit is estimated from the mean size of the records so far.
                slice.from = next;
                let mean = (bytes / records.len()).max(1);
                limit = ((bytes_max - bytes).min(SCAN_BYTES) / mean + 1).min(SCAN_ROWS_MAX);
            } else if !slice.advance() {
                return Ok(records);
            }
        }
    }

    /// Carries out [`drover_storage::Store::wanted_partitions`]. A partition without records is left out, which
    /// takes a request for each wanted one.
    pub(crate) async fn list_partitions(
        &self,
        is_wanted: &(impl Fn(&str) -> bool + Sync),
        after: Option<Partition>,
        max: usize,
    ) -> Result<Vec<Partition>> {
        let item = |name: String| async move {
            let name = RealmId(name.into());
            let is_listed = is_wanted(&name.0) && !self.records(&name, None, &[], 0).await?.is_empty();
            Ok(is_listed.then(|| Partition::from_name(name)))
        };

        let after = after.map(|partition| partition.name().0.to_string());
        listing::list(&self.cql, [Query::Partitions, Query::Version], after, max, item).await
    }
}

/// The statements of a commit. The first stores the `new` header, on the condition that the partition's version is
/// still `new.committed_on`. The others delete and write the records.
fn commit_statements<'a>(
    name: &'a RealmId,
    new: &Header,
    removals: Vec<Bound<'a>>,
    writes: Writes<'a>,
) -> Vec<Bound<'a>> {
    let prepared = partition::encode_prepared(&new.prepared);
    let header = (
        new.version,
        new.generation,
        new.committed_on,
        prepared,
        &*name.0,
        new.committed_on,
    );
    let puts = writes
        .into_iter()
        .filter_map(|(key, value)| Some(Query::Put.with((&*name.0, key, value?))));

    let mut statements = vec![Query::Commit.with(header)];
    statements.extend(removals);
    statements.extend(puts);
    statements
}
