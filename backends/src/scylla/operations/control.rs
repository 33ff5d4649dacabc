//! Control records. A commit is one batch in one partition, conditional on the partition's version.
//!
//! Every commit sets a new random version, which makes checks that were read beforehand atomic with the batch. An owner
//! that does not know the version *stamps* the partition: it replaces the version, so that no earlier commit can apply
//! any more, and stores its generation, which earlier owners respect. Only then does it read.

use super::directory::{self, Writer};
use super::names::Note;
use super::owner::Stamp;
use super::ranges::{Slice, successor};
use super::schema::Query;
use super::session::Bound;
use super::tombstones::Writes;
use super::totals::is_totals;
use super::{ATTEMPTS, Database, Result};
use bytes::Bytes;
use drover_storage::cluster::Slot;
use drover_storage::control::{Check, ControlBatch, DirectoryKey, Outcome};
use drover_storage::{Generation, Partition, RealmId, Records, StoreError};
use futures_util::future::{join, join_all, try_join_all};
use std::collections::BTreeMap;
use tokio::sync::Mutex;

/// Rows in the first request of a scan, and the most in a later one.
const SCAN_ROWS: (usize, usize) = (32, 2048);
/// What one request of a scan aims to return at most.
const SCAN_BYTES: usize = 1 << 20;

/// A partition's static columns.
#[derive(Clone, Default)]
pub(super) struct Header {
    /// `None`: the partition does not exist.
    pub(super) version: Option<i64>,
    /// The [`Stamp::tenure`] of its last owner.
    pub(super) tenure: i64,
    /// The highest generation that a caller of a store without a host has passed.
    pub(super) generation: i64,
    /// The version that the last commit was conditional on. It identifies that commit.
    pub(super) committed_on: Option<i64>,
    /// The directory entries that the last commit prepared.
    pub(super) prepared: Vec<DirectoryKey>,
}

impl Header {
    /// The statement that sets the version and the tenure, if the partition still has this header's version.
    pub(super) fn fence<'a>(&self, name: &'a RealmId, version: Option<i64>) -> Bound<'a> {
        Query::Fence.with((version, self.tenure, &*name.0, self.version))
    }
}

/// The owner's copy of a partition's header, whose prepared entries are resolved. It is locked during each request.
/// `None`: the partition must be stamped.
pub(super) type CachedHeader = Mutex<Option<Header>>;

/// Keys get a leading byte, so that no bound is empty.
fn stored(key: &[u8]) -> Vec<u8> {
    [&[0], key].concat()
}

impl Database {
    /// `None`: the partition starts with too many tombstones. To read static columns, Cassandra looks for the first row.
    async fn try_header(&self, name: &RealmId) -> Result<Option<Header>> {
        type Row = (Option<i64>, Option<i64>, Option<i64>, Option<i64>, Option<Bytes>);
        let Some(mut rows) = self.cql.try_rows::<Row>(Query::Header.with((&*name.0,))).await? else {
            return Ok(None);
        };
        let (version, tenure, generation, committed_on, prepared) = rows.pop().unwrap_or_default();
        Ok(Some(Header {
            version,
            tenure: tenure.unwrap_or(0),
            generation: generation.unwrap_or(0),
            committed_on,
            prepared: directory::decode(&prepared.unwrap_or_default()).ok_or(StoreError::Damaged)?,
        }))
    }

    /// The header of a partition that an owner has read before. Changes nothing.
    pub(super) async fn header(&self, name: &RealmId) -> Result<Header> {
        self.try_header(name).await?.ok_or(StoreError::NotCommitted)
    }

    /// As [`Self::header`], for a partition that an earlier release may have filled with tombstones.
    pub(super) async fn first_header(&self, name: &RealmId) -> Result<Header> {
        if let Some(header) = self.try_header(name).await? {
            return Ok(header);
        }
        // A row with the empty key precedes every tombstone. It is no record, so it may also land late.
        let front = Query::PutFront.with((&*name.0, Vec::<u8>::new()));
        self.cql
            .conditional(&[front])
            .await
            .or(Err(StoreError::NotCommitted))?;
        self.header(name).await
    }

    /// Makes sure that no commit on top of `header` can apply from now on. Returns the new version, or `None` if the
    /// partition had another version already.
    pub(super) async fn fence(&self, name: &RealmId, header: &Header) -> Result<Option<i64>> {
        let version = self.cql.unique()?;
        let is_applied = self.cql.conditional(&[header.fence(name, Some(version))]).await;
        Ok(is_applied.or(Err(StoreError::NotCommitted))?.then_some(version))
    }

    /// Stamps a partition and resolves what its last commit prepared. One that does not exist is left so, unless
    /// `creates`.
    ///
    /// A partition is created empty, and its first commit is sent only once that is confirmed. So a former owner puts no
    /// record into a partition that its successor has found missing.
    async fn stamp(&self, name: &RealmId, stamp: Stamp, creates: bool) -> Result<Header> {
        for _ in 0..ATTEMPTS {
            let mut header = self.first_header(name).await?;
            if std::mem::replace(&mut header.tenure, stamp.tenure) > stamp.tenure {
                return Err(self.superseded());
            }
            if header.version.is_none() && !creates {
                return Ok(header);
            }
            if let Some(version) = self.fence(name, &header).await? {
                header.version = Some(version);
                self.cql.metrics.stamps.add(1);
                return self.complete(name, stamp, header).await;
            }
        }
        Err(StoreError::NotCommitted)
    }

    /// Follows a write of the header: confirms it, and resolves the entries that it names.
    async fn complete(&self, name: &RealmId, stamp: Stamp, mut header: Header) -> Result<Header> {
        let writer = Writer::new(name, stamp, &header);
        let (confirmed, resolved) = join(self.confirm(stamp), self.resolve(writer, &header.prepared)).await;
        confirmed.and(resolved).or(Err(StoreError::NotCommitted))?;
        header.prepared = Vec::new();
        Ok(header)
    }

    /// The header for the owner: from the cache if it is of this generation, otherwise by stamping.
    async fn owned(&self, name: &RealmId, stamp: Stamp, cached: &mut Option<Header>) -> Result<Header> {
        let header = match cached.take().filter(|header| header.tenure == stamp.tenure) {
            Some(header) => header,
            None => Box::pin(self.stamp(name, stamp, false)).await?,
        };
        Ok(cached.insert(header).clone())
    }

    pub(super) async fn commit(
        &self,
        partition: &Partition,
        generation: Generation,
        batch: ControlBatch,
    ) -> Result<Outcome> {
        let (name, stamp) = (
            &partition.name(),
            self.writing(&partition.realm, Some(generation))?,
        );
        let version = self.cql.options.formats.needed(&name.0, &batch);
        self.cql.require_version(version as i32).await?;
        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let mut old = self.owned(name, stamp, cached).await?;
        let generation = match self.cql.has_host {
            true => old.generation,
            false => generation.0 as i64,
        };
        let checks = try_join_all(batch.checks.iter().map(|check| self.holds(name, check))).await?;
        if (generation as u64) < old.generation as u64 || checks.contains(&false) {
            return self.confirm(stamp).await.and(Ok(Outcome::Refused));
        }
        if generation == old.generation && Box::pin(self.note_totals(name, &old, &batch)).await? {
            return self.confirm(stamp).await.and(Ok(Outcome::Applied));
        }
        // Only success puts it back. So no two attempts share a version, and the next stamp voids a failed one.
        *cached = None;
        if old.version.is_none() {
            old = Box::pin(self.stamp(name, stamp, true)).await?;
        }

        // The statements of a batch share one timestamp, so only the last write of each key is sent.
        let writes: Writes<'_> = batch
            .writes
            .iter()
            .map(|write| (stored(&write.key), write.value.as_deref()))
            .collect();
        let removals = Box::pin(self.removals(name, &old, &writes)).await?;

        let (writer, entries) = (
            Writer::new(name, stamp, &old),
            BTreeMap::from_iter(batch.directory),
        );
        let new = Header {
            version: Some(self.cql.unique()?),
            tenure: stamp.tenure,
            generation,
            committed_on: old.version,
            prepared: entries.keys().cloned().collect(),
        };
        let prepared = entries
            .iter()
            .map(|(key, value)| self.prepare(writer, key, value));
        if let Some(failed) = join_all(prepared).await.into_iter().find(|it| *it != Ok(true)) {
            let released = self.resolve(writer, &new.prepared).await;
            failed.and(released).or(Err(StoreError::NotCommitted))?;
            return self.confirm(stamp).await.and(Ok(Outcome::Refused));
        }

        let names = directory::encode(&new.prepared);
        let header = (new.version, generation, old.version, names, &*name.0, old.version);
        let mut statements = vec![Query::Commit.with(header)];
        statements.extend(removals);
        statements.extend(
            writes
                .into_iter()
                .filter_map(|(key, value)| Some(Query::Put.with((&*name.0, key, value?)))),
        );
        let now = match self.cql.conditional(&statements).await {
            Ok(true) => self.complete(name, stamp, new.clone()).await,
            Ok(false) => Err(self.superseded()),
            Err(StoreError::NotCommitted) => Ok(old.clone()),
            // A stamp decides it.
            Err(_) => Box::pin(self.stamp(name, stamp, false)).await,
        };
        let now = now.or(Err(StoreError::Unknown))?;
        if now.committed_on == old.version {
            *cached = Some(now);
            if batch
                .writes
                .iter()
                .any(|write| write.value.is_none() && is_totals(name, &write.key))
            {
                // The commit has made the note void already.
                let _ = self.remove_note(Note::Totals, name).await;
            }
            return Ok(Outcome::Applied);
        }
        // If this fails too, the entries are void from the next stamp on.
        let _ = self.resolve(writer, &new.prepared).await;
        Err(StoreError::NotCommitted)
    }

    pub(super) async fn claim(&self, owner: &Partition, keys: &[DirectoryKey]) -> Result<Vec<RealmId>> {
        let (name, stamp) = (&owner.name(), self.writing(&owner.realm, None)?);
        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let header = self.owned(name, stamp, cached).await?;
        let owners = self.claim_all(Writer::new(name, stamp, &header), keys).await?;
        self.confirm(stamp).await.and(Ok(owners))
    }

    async fn holds(&self, name: &RealmId, check: &Check) -> Result<bool> {
        Ok(match check {
            Check::Absent(key) => self.value(name, key).await?.is_none(),
            Check::Equals(key, value) => self.value(name, key).await?.as_ref() == Some(value),
        })
    }

    async fn value(&self, name: &RealmId, key: &[u8]) -> Result<Option<Bytes>> {
        if is_totals(name, key)
            && let Some(value) = Box::pin(self.noted_totals(name)).await?
        {
            return Ok(Some(value));
        }
        self.stored_value(name, key).await
    }

    pub(super) async fn stored_value(&self, name: &RealmId, key: &[u8]) -> Result<Option<Bytes>> {
        let row: Option<(Bytes,)> = self.cql.row(Query::Get.with((&*name.0, stored(key)))).await?;
        Ok(row.map(|row| row.0))
    }

    pub(super) async fn get(&self, partition: &Partition, key: &[u8]) -> Result<Option<Bytes>> {
        let name = &partition.name();
        if let Some(stamp) = self.serving(Slot::of(&partition.realm)) {
            let state = self.partitions.get(name.clone());
            self.owned(name, stamp, &mut *state.lock().await).await?;
        }
        self.value(name, key).await
    }

    pub(super) async fn scan(&self, partition: &Partition, from: &[u8], bytes_max: usize) -> Result<Records> {
        let name = &partition.name();
        let Some(stamp) = self.serving(Slot::of(&partition.realm)) else {
            return self.records(name, None, from, bytes_max).await;
        };
        let state = self.partitions.get(name.clone());
        let cached = &mut *state.lock().await;
        let header = self.owned(name, stamp, cached).await?;
        self.records(name, Some(&header), from, bytes_max).await
    }

    /// Reads a page. The owner passes its header, and merges tombstones that are in the way; others read around them.
    async fn records(
        &self,
        name: &RealmId,
        mut header: Option<&Header>,
        from: &[u8],
        bytes_max: usize,
    ) -> Result<Records> {
        let (mut records, mut bytes, mut limit) = (Records::new(), 0, bytes_max.clamp(1, SCAN_ROWS.0));
        let mut slice = Slice::new(stored(from));
        loop {
            let query = Query::Scan.with((&*name.0, slice.from.clone(), slice.end(), limit as i32));
            let Some(rows) = self.cql.try_rows::<(Bytes, Bytes)>(query).await? else {
                let is_swept = match header.take() {
                    Some(header) => Box::pin(self.sweep(name, header)).await.is_ok(),
                    None => false,
                };
                if is_swept || slice.shrink() {
                    continue;
                }
                return Err(StoreError::NotCommitted);
            };
            let next = rows.get(limit - 1).map(|row| successor(&row.0));
            for (key, mut value) in rows {
                if is_totals(name, &key[1..]) {
                    value = Box::pin(self.value(name, &key[1..])).await?.unwrap_or(value);
                }
                bytes += key.len() - 1 + value.len();
                records.push((key[1..].to_vec(), value));
                if bytes >= bytes_max {
                    return Ok(records);
                }
            }
            if let Some(next) = next {
                slice.from = next;
                let mean = (bytes / records.len()).max(1);
                limit = ((bytes_max - bytes).min(SCAN_BYTES) / mean + 1).min(SCAN_ROWS.1);
            } else if !slice.advance() {
                return Ok(records);
            }
        }
    }

    pub(super) async fn list_partitions(
        &self,
        prefix: &str,
        after: Option<Partition>,
        max: usize,
    ) -> Result<Vec<Partition>> {
        let item = |name: String| async move {
            let name = RealmId(name.into());
            let is_listed =
                name.0.starts_with(prefix) && !self.records(&name, None, &[], 0).await?.is_empty();
            Ok(is_listed.then(|| Partition::from_name(name)))
        };
        self.cql
            .list(
                [Query::Partitions, Query::Version],
                after.map(|it| it.name().0.to_string()),
                max,
                item,
            )
            .await
    }
}
