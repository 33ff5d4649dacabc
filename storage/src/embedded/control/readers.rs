//! The control store's reads (scans, listings and look-ups), and the threads that run them so that callers do not
//! block. Only a listing of the directory runs on the caller's thread.
//!
//! Ranges are read from a snapshot: without one, fjall shows a batch item by item while it is being applied.

use super::state::{Handle, Health};
use crate::answer::guarded;
use crate::control::{DirectoryEntry, DirectoryKey, DirectoryKind};
use crate::embedded::layout::tables::{self, Tables, read_failed};
use crate::{Done, Partition, RealmId, Records, StoreError};
use bytes::Bytes;
use drover_common::wake_queue::{Parked, WakeQueue};
use fjall::Readable;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A queued read with its callback. The job is given `None` if the queue is full or the database is closed, and then
/// answers `StoreError::NotCommitted`. Damage is recorded in [`Health`] before the callback runs.
pub(super) type Job = Box<dyn FnOnce(Option<&Tables>, &Health) + Send>;

/// Wraps a read and its callback as a [`Job`].
pub(super) fn job<T: 'static>(
    read: impl FnOnce(&Tables) -> Result<T, StoreError> + Send + 'static,
    done: Done<T>,
) -> Job {
    Box::new(move |tables, health| {
        let result = match tables {
            // fjall panics on some kinds of damage.
            Some(tables) => {
                catch_unwind(AssertUnwindSafe(|| read(tables))).unwrap_or(Err(StoreError::Damaged))
            }
            None => Err(StoreError::NotCommitted),
        };
        if matches!(result, Err(StoreError::Damaged)) {
            health.found_damage();
        }
        done(result);
    })
}

/// The main loop of a reader thread.
pub(super) fn run(
    jobs: &WakeQueue<Job, Parked>,
    reader: usize,
    database: &Handle,
    health: &Health,
    closed: impl Fn() -> bool,
) {
    jobs.waker(reader).register();
    while let Some(job) = jobs.pop_wait(reader, &closed) {
        database.with(|tables| guarded("an answer to a read", || job(tables, health)));
    }
}

/// The database as it was at one moment.
pub(crate) struct Moment<'a> {
    control: &'a fjall::Keyspace,
    snapshot: fjall::Snapshot,
}

impl Tables {
    pub(crate) fn now(&self) -> Moment<'_> {
        self.at(self.db.snapshot())
    }

    /// The moment at which `snapshot` was taken of this database.
    pub(crate) fn at(&self, snapshot: fjall::Snapshot) -> Moment<'_> {
        Moment {
            control: &self.control,
            snapshot,
        }
    }
}

impl Moment<'_> {
    /// [`crate::Store::scan`].
    pub(crate) fn scan(&self, name: &RealmId, from: &[u8], bytes_max: usize) -> Result<Records, StoreError> {
        let prefix = tables::realm_prefix(name).len();
        let range = tables::record_key(name, from)..tables::realm_end(name);
        let mut records = Vec::new();
        let mut bytes = 0;
        for item in self.snapshot.range(self.control, range) {
            let (key, value) = item.into_inner().map_err(|e| read_failed(&e))?;
            bytes += key.len() - prefix + value.len();
            records.push((key[prefix..].to_vec(), value.into()));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(records)
    }

    /// [`crate::Store::partitions`]. The log's own partitions are left out.
    pub(crate) fn partitions(
        &self,
        prefix: &str,
        after: Option<Partition>,
        max: usize,
    ) -> Result<Vec<Partition>, StoreError> {
        list_partitions(prefix, after, max, |from| self.partition_from(from))
    }

    /// The name of the partition that has the first record at or after the stored key `from`.
    pub(crate) fn partition_from(&self, from: Vec<u8>) -> Result<Option<RealmId>, StoreError> {
        let Some(item) = self
            .snapshot
            .range(self.control, from..vec![tables::RECORD + 1])
            .next()
        else {
            return Ok(None);
        };
        let key = Bytes::from(item.key().map_err(|e| read_failed(&e))?);
        // After the `RECORD` byte, the stored key has the same layout as a directory value: a two-byte length, a
        // name, and further bytes. So that decoder is reused to get the partition's name.
        let (name, _) = tables::directory_entry(&key.slice(1..))?;
        Ok(Some(name))
    }

    /// [`crate::Store::lookup`].
    pub(crate) fn lookup(&self, keys: Vec<DirectoryKey>) -> Result<Vec<Option<DirectoryEntry>>, StoreError> {
        keys.into_iter().map(|key| self.entry(key)).collect()
    }

    fn entry(&self, key: DirectoryKey) -> Result<Option<DirectoryEntry>, StoreError> {
        let Some(stored) = self.get(&tables::directory_key(&key))? else {
            return Ok(None);
        };
        let (realm, value) = tables::directory_entry(&stored)?;
        Ok(Some(DirectoryEntry { key, realm, value }))
    }

    /// [`crate::Store::directory`].
    pub(crate) fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
        let prefix = tables::directory_prefix(kind);
        self.snapshot
            .prefix(self.control, prefix)
            .map(|item| {
                let (key, value) = item.into_inner().map_err(|e| read_failed(&e))?;
                let (realm, value) = tables::directory_entry(&value.into())?;
                let name = key[prefix.len()..].to_vec();
                Ok(DirectoryEntry {
                    key: DirectoryKey { kind, name },
                    realm,
                    value,
                })
            })
            .collect()
    }

    /// Reads one key of the control keyspace.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.snapshot.get(self.control, key);
        Ok(value.map_err(|e| read_failed(&e))?.map(Bytes::from))
    }
}

/// Lists partitions through `seek`, which is [`Moment::partition_from`]. It takes one seek for each partition that it
/// returns. Names are ordered by their length first, so it passes over all others with two seeks for each length.
pub(crate) fn list_partitions(
    prefix: &str,
    after: Option<Partition>,
    max: usize,
    mut seek: impl FnMut(Vec<u8>) -> Result<Option<RealmId>, StoreError>,
) -> Result<Vec<Partition>, StoreError> {
    let mut from = after.map_or(vec![tables::RECORD], |after| tables::realm_end(&after.name()));
    let own = [
        crate::segments::PARTITION,
        crate::segments::layout::renames::PARTITION,
    ];

    let mut found = Vec::new();
    while found.len() < max
        && let Some(name) = seek(from)?
    {
        let length = name.0.len();
        if !name.0.starts_with(prefix) {
            let may_follow = length >= prefix.len() && &*name.0 < prefix;
            from = tables::names_prefix(if may_follow { length } else { length + 1 }, prefix);
            continue;
        }

        // Skip this partition's other records. The key layout treats each partition's name as a realm.
        from = tables::realm_end(&name);
        if !own.contains(&&*name.0) {
            found.push(Partition::from_name(name));
        }
    }
    Ok(found)
}
