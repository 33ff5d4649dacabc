//! Names that are unique in the whole store, one partition each. Every write is conditional on the entry's version.
//!
//! A control commit cannot include them, so it *prepares* each entry first: it reserves the name and notes the new value,
//! with the partition version that the commit is conditional on. The commit records that version and the names in its own
//! partition. So that partition's header says what a pending value is worth:
//!
//! | The header | The value is |
//! | --- | --- |
//! | records that version and the name | committed. The owner *resolves* the entry before its next commit |
//! | still has that version | undecided. If its writer has lost the slot, whoever wants the name replaces the version |
//! | neither | void |

use super::control::Header;
use super::owner::Stamp;
use super::schema::Query;
use super::{ATTEMPTS, Database, Result, all_or_unknown};
use bytes::Bytes;
use drover_storage::control::{DirectoryEntry, DirectoryKey, DirectoryKind};
use drover_storage::{RealmId, StoreError};
use drover_wire::cbor;
use futures_util::future::{join_all, try_join_all};
use std::collections::BTreeMap;

/// Entries that an upgrade works on at once.
pub(super) const UPGRADE_ROWS: usize = 64;

/// A row of `directory`. All null: the name is free. Cassandra counts null cells and warns of them, which is what sizes the
/// windows of a listing; it would pass over deleted partitions without a bound.
#[derive(Clone, Default, PartialEq, scylla::DeserializeRow)]
struct Entry {
    owner: Option<String>,
    /// `None` with an owner: only reserved.
    value: Option<Bytes>,
    pending: Option<i64>,
    pending_value: Option<Bytes>,
    /// `None` with an owner: an earlier schema wrote it.
    version: Option<i64>,
    slot: Option<i64>,
    tenure: Option<i64>,
}

impl Entry {
    /// Applies or drops the pending value, as the header of the owner's partition says.
    fn resolve(&mut self, key: &DirectoryKey, header: &Header) {
        let (pending, value) = (self.pending.take(), self.pending_value.take());
        if pending.is_some() && pending == header.committed_on && header.prepared.contains(key) {
            self.value = value;
        }
    }
}

/// Kind, name, owner, value and pending version: the columns that every schema has.
type Listed = (i8, Vec<u8>, Option<String>, Option<Bytes>, Option<i64>);

/// The owner of a partition, as it changes entries.
#[derive(Clone, Copy)]
pub(super) struct Writer<'a> {
    name: &'a RealmId,
    stamp: Stamp,
    /// The partition's present header.
    header: &'a Header,
}

impl<'a> Writer<'a> {
    pub(super) fn new(name: &'a RealmId, stamp: Stamp, header: &'a Header) -> Self {
        Self { name, stamp, header }
    }
}

fn key(kind: u64, name: &[u8]) -> Result<DirectoryKey> {
    let kind = DirectoryKind::ALL.into_iter().find(|it| *it as u64 == kind);
    Ok(DirectoryKey {
        kind: kind.ok_or(StoreError::Damaged)?,
        name: name.to_vec(),
    })
}

/// The names that a commit records, as a CBOR sequence of kinds and names.
pub(super) fn encode(keys: &[DirectoryKey]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = cbor::Writer::new(&mut bytes);
    for key in keys {
        writer.uint(key.kind as u64);
        writer.bytes(&key.name);
    }
    bytes
}

/// The inverse of [`encode`].
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<DirectoryKey>> {
    let (mut reader, mut keys) = (cbor::Reader::new(bytes), Vec::new());
    while !reader.rest().is_empty() {
        keys.push(key(reader.uint().ok()?, reader.bytes().ok()?).ok()?);
    }
    Some(keys)
}

impl Database {
    async fn entry(&self, key: &DirectoryKey) -> Result<Entry> {
        let query = Query::Entry.with((key.kind as i8, &key.name));
        Ok(self.cql.row(query).await?.unwrap_or_default())
    }

    /// Resolves the pending value of another partition's entry, in memory, unless its commit is still under way.
    async fn decide(&self, key: &DirectoryKey, owner: &RealmId, entry: &mut Entry) -> Result<()> {
        let mut header = self.header(owner).await?;
        if header.version == entry.pending && self.has_ended(Stamp::stored(entry.slot, entry.tenure)) {
            self.fence(owner, &header).await?;
            header = self.header(owner).await?;
        }
        if header.version != entry.pending {
            entry.resolve(key, &header);
        }
        Ok(())
    }

    /// Resolves an entry and applies an idempotent change, unless somebody else owns the name. Returns that other owner.
    /// A write that is refused or has an unknown outcome is followed by another read.
    async fn update(
        &self,
        writer: Writer<'_>,
        key: &DirectoryKey,
        change: impl Fn(&mut Entry),
    ) -> Result<Option<RealmId>> {
        let (name, mut failure) = (&*writer.name.0, StoreError::NotCommitted);
        for _ in 0..ATTEMPTS {
            let old = self.entry(key).await.or(Err(failure))?;
            let mut new = old.clone();
            match old.owner.as_deref().map(|owner| RealmId(owner.into())) {
                Some(other) if other != *writer.name => {
                    if old.pending.is_some() {
                        Box::pin(self.decide(key, &other, &mut new))
                            .await
                            .or(Err(failure))?;
                    }
                    if new.value.is_some() || new.pending.is_some() {
                        return Ok(Some(other));
                    }
                }
                _ if old.tenure > Some(writer.stamp.tenure) => return Err(self.superseded()),
                _ => new.resolve(key, writer.header),
            }
            change(&mut new);
            new.owner = (new.value.is_some() || new.pending.is_some()).then(|| name.to_owned());
            if new == old {
                return Ok(None);
            }
            self.put_name(name, key, None).await.or(Err(failure))?;
            let unless_free = |cell: i64| new.owner.as_ref().map(|_| cell);
            let values = (
                &new.owner,
                new.value.as_deref(),
                new.pending,
                new.pending_value.as_deref(),
                unless_free(self.cql.unique()?),
                unless_free(writer.stamp.slot_cell()),
                unless_free(writer.stamp.tenure),
                key.kind as i8,
                &key.name,
                old.version,
                &old.owner,
            );
            match self.cql.conditional(&[Query::SetEntry.with(values)]).await {
                Ok(true) => {
                    // The index is right without this, only slower.
                    let _ = match (new.pending, &new.value) {
                        (None, Some(value)) => self.put_name(name, key, Some(value)).await,
                        (None, None) => self.remove_name(name, key).await,
                        (Some(_), _) => Ok(()),
                    };
                    return Ok(None);
                }
                Ok(false) | Err(StoreError::NotCommitted) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Claims the names that are free, and returns the owner of each.
    pub(super) async fn claim_all(&self, writer: Writer<'_>, keys: &[DirectoryKey]) -> Result<Vec<RealmId>> {
        let claim = |entry: &mut Entry| _ = entry.value.get_or_insert_default();
        let others = all_or_unknown(join_all(keys.iter().map(|key| self.update(writer, key, claim))).await)?;
        let owner = |other: Option<RealmId>| other.unwrap_or_else(|| writer.name.clone());
        Ok(others.into_iter().map(owner).collect())
    }

    /// Returns false if somebody else owns the name.
    pub(super) async fn prepare(
        &self,
        writer: Writer<'_>,
        key: &DirectoryKey,
        value: &Option<Bytes>,
    ) -> Result<bool> {
        let prepare = |entry: &mut Entry| {
            (entry.pending, entry.pending_value) = (writer.header.version, value.clone());
        };
        Ok(self.update(writer, key, prepare).await?.is_none())
    }

    /// Applies the pending values that the writer's header records, and drops the others.
    pub(super) async fn resolve(&self, writer: Writer<'_>, keys: &[DirectoryKey]) -> Result<()> {
        let resolved = join_all(keys.iter().map(|key| self.update(writer, key, |_| ()))).await;
        resolved.into_iter().try_for_each(|result| result.map(drop))
    }

    async fn listed(&self, is_wanted: impl Fn(&Listed) -> bool) -> Result<Vec<Listed>> {
        let mut rows = Vec::new();
        let keep = |row| rows.extend(Some(row).filter(&is_wanted));
        self.cql.each_row(Query::Entries, keep).await?;
        Ok(rows)
    }

    /// Upgrades the directory of an earlier schema: fills its index, and resolves what was left prepared. There,
    /// `pending` is the version that the commit sets, so this must succeed before any partition is stamped. It can be
    /// repeated.
    pub(super) async fn recover_directory(&self) -> Result<()> {
        self.clear_names().await?;
        let is_indexed = |number| [DirectoryKind::Realm as i8, DirectoryKind::Group as i8].contains(&number);
        let mut owners = BTreeMap::<_, Vec<_>>::new();
        let rows = self.listed(|row| row.4.is_some() || is_indexed(row.0)).await?;
        for rows in rows.chunks(UPGRADE_ROWS) {
            let prepared = rows
                .iter()
                .map(|(number, name, owner, value, pending)| async move {
                    let (key, owner) = (key(*number as u64, name)?, owner.as_deref().unwrap_or_default());
                    self.put_name(owner, &key, value.as_deref().filter(|_| pending.is_none()))
                        .await?;
                    Ok::<_, StoreError>(match *pending {
                        Some(pending) if self.entry(&key).await?.tenure <= Some(0) => {
                            Some((owner, key, pending))
                        }
                        _ => None,
                    })
                });
            for (owner, key, pending) in try_join_all(prepared).await?.into_iter().flatten() {
                owners
                    .entry(RealmId(owner.into()))
                    .or_default()
                    .push((key, pending));
            }
        }
        for (owner, entries) in owners {
            let (keys, versions): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
            let header = Header {
                committed_on: self.final_version(&owner, &versions).await?,
                prepared: keys,
                ..Header::default()
            };
            self.resolve(
                Writer::new(&owner, Stamp::stored(None, None), &header),
                &header.prepared,
            )
            .await?;
        }
        Ok(())
    }

    /// The one among `versions` that a partition has. Otherwise it makes sure that the partition gets none of them.
    async fn final_version(&self, name: &RealmId, versions: &[i64]) -> Result<Option<i64>> {
        for _ in 0..ATTEMPTS {
            let header = self.first_header(name).await?;
            let found = header.version.filter(|version| versions.contains(version));
            if found.is_some() || self.fence(name, &header).await?.is_some() {
                return Ok(found);
            }
        }
        Err(StoreError::NotCommitted)
    }

    /// Whether the columns and tables of schema 3 may be missing. A writer has upgraded the keyspace that it found.
    pub(super) fn reads_old_schema(&self) -> bool {
        self.cql.is_old_schema && !self.cql.is_writer
    }

    /// A row as readers see it: a committed value counts even if its writer did not live to resolve it.
    async fn visible(&self, row: Listed) -> Result<Option<DirectoryEntry>> {
        let (number, name, mut owner, mut value, pending) = row;
        let key = key(number as u64, &name)?;
        if pending.is_some() && !self.reads_old_schema() {
            let mut entry = self.entry(&key).await?;
            if let Some(owner) = entry.owner.as_deref().filter(|_| entry.pending.is_some()) {
                let header = self.header(&RealmId(owner.into())).await?;
                entry.resolve(&key, &header);
            }
            (owner, value) = (entry.owner, entry.value);
        }
        Ok(owner.zip(value).map(|(owner, value)| DirectoryEntry {
            key,
            realm: RealmId(owner.into()),
            value,
        }))
    }

    pub(super) async fn lookup(&self, key: &DirectoryKey) -> Result<Option<DirectoryEntry>> {
        match self
            .cql
            .row(Query::Lookup.with((key.kind as i8, &key.name)))
            .await?
        {
            Some(row) => self.visible(row).await,
            None => Ok(None),
        }
    }

    pub(super) async fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>> {
        let mut entries = Vec::new();
        for row in self.listed(|row| row.0 == kind as i8).await? {
            entries.extend(self.visible(row).await?);
        }
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(entries)
    }
}
