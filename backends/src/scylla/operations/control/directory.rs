//! Names that are unique in the whole store, one partition each. Every write is conditional on the entry's version.
//!
//! A conditional batch covers only one partition, so a control commit cannot include these entries. It *prepares* each
//! entry first: it reserves the name and stores the new value as pending, with the partition version that the commit is
//! conditional on. The commit then records that version and the names in its own partition's header. So that header
//! says whether a pending value counts:
//!
//! | The header | The value is |
//! | --- | --- |
//! | records that version and the name | committed. The owner *resolves* the entry before its next commit |
//! | still has that version | undecided. If its writer has lost the slot, whoever wants the name replaces the version |
//! | neither | void |

use crate::scylla::connection::{Bound, Cql, Query};
use crate::scylla::error::Result;
use crate::scylla::operations::all_or_unknown;
use crate::scylla::operations::owner::Ownership;
use crate::scylla::tables::names::{self, UPGRADE_ROWS};
use crate::scylla::tables::partition::{self, Header, directory_key};
use crate::scylla::tables::stamp::Stamp;
use crate::scylla::tables::{ATTEMPTS, listing};
use bytes::Bytes;
use drover_storage::control::{DirectoryEntry, DirectoryKey, DirectoryKind, Names};
use drover_storage::{RealmId, StoreError};
use futures_util::future::{join_all, try_join_all};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A row of the table `directory`.
///
/// When a name is freed, its row, which is a whole partition, is not deleted but has all its cells set to null. That is
/// because the scans in `listing` size their token ranges by Cassandra's warnings about tombstones. Null cells count
/// towards those warnings and deleted partitions do not, so nothing would bound how many deleted partitions one query
/// passes over.
#[derive(Clone, Default, PartialEq, scylla::DeserializeRow)]
struct Entry {
    owner: Option<String>,
    /// The committed value. If it is `None` and there is an owner, the name is only reserved.
    value: Option<Bytes>,
    /// The version of the owner's partition that the commit of `pending_value` is conditional on.
    pending: Option<i64>,
    pending_value: Option<Bytes>,
    /// The value on which a change of this row is conditional. An entry that has an owner but no version was written
    /// under an earlier schema.
    version: Option<i64>,
    slot: Option<i64>,
    #[scylla(rename = "tenure")]
    slot_generation: Option<i64>,
}

impl Entry {
    /// Applies the pending value if the commit that it was prepared for has applied, and drops it otherwise. `header`
    /// is that of the control partition that owns the name, and identifies its last commit.
    fn resolve(&mut self, key: &DirectoryKey, header: &Header) {
        let pending = self.pending.take();
        let value = self.pending_value.take();
        if pending.is_some() && pending == header.committed_on && header.prepared.contains(key) {
            self.value = value;
        }
    }

    /// Whether the name has a value, or is reserved for one.
    fn is_taken(&self) -> bool {
        self.value.is_some() || self.pending.is_some()
    }
}

/// The columns of `directory` that exist in every version of the keyspace's schema.
#[derive(scylla::DeserializeRow)]
struct Listed {
    kind: i8,
    name: Vec<u8>,
    owner: Option<String>,
    value: Option<Bytes>,
    pending: Option<i64>,
}

/// The control partition on whose behalf directory entries are changed, and this node's ownership of it.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    name: &'a RealmId,
    stamp: Stamp,
    /// The partition's present header.
    header: &'a Header,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(name: &'a RealmId, stamp: Stamp, header: &'a Header) -> Self {
        Self { name, stamp, header }
    }
}

/// Looks up, claims and changes unique names.
pub(crate) struct Directory {
    cql: Arc<Cql>,
    ownership: Arc<Ownership>,
}

impl Directory {
    pub(super) fn new(cql: Arc<Cql>, ownership: Arc<Ownership>) -> Self {
        Self { cql, ownership }
    }

    async fn entry(&self, key: &DirectoryKey) -> Result<Entry> {
        let query = Query::Entry.with((key.kind as i8, &key.name));
        Ok(self.cql.row(query).await?.unwrap_or_default())
    }

    /// For an entry that belongs to another partition, `owner`, finds out whether its pending value was committed, and
    /// applies or drops the value in `entry` only. The value stays pending while its commit may still succeed. If the
    /// node that prepared it has lost its slot since, the commit is first made impossible by replacing the partition's
    /// version.
    async fn decide(&self, key: &DirectoryKey, owner: &RealmId, entry: &mut Entry) -> Result<()> {
        let mut header = partition::header(&self.cql, owner).await?;
        if header.version == entry.pending
            && self
                .ownership
                .has_ended(Stamp::stored(entry.slot, entry.slot_generation))
        {
            partition::fence(&self.cql, owner, &header).await?;
            header = partition::header(&self.cql, owner).await?;
        }
        if header.version != entry.pending {
            entry.resolve(key, &header);
        }
        Ok(())
    }

    /// Applies the idempotent `change` to an entry, and stores the result. A value that an earlier commit left pending
    /// is first applied if that commit succeeded, and dropped if not. If another control partition owns the name, this
    /// changes nothing and returns that partition's name, which has the type of a realm's id. If the write is refused
    /// or has an unknown outcome, it starts over with another read.
    async fn update(
        &self,
        writer: Writer<'_>,
        key: &DirectoryKey,
        change: impl Fn(&mut Entry),
    ) -> Result<Option<RealmId>> {
        let own_partition = &*writer.name.0;
        // The error for any failed request. It says that nothing was written, until a write has an unknown outcome.
        let mut failure = StoreError::NotCommitted;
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
                    if new.is_taken() {
                        return Ok(Some(other));
                    }
                }
                // The entry is the writer's own, or is free and has no `slot_generation`. A higher one is a later
                // generation of the writer's slot, so this node has lost the slot.
                _ if old.slot_generation > Some(writer.stamp.slot_generation) => {
                    return Err(self.ownership.superseded());
                }
                _ => new.resolve(key, writer.header),
            }

            change(&mut new);
            new.owner = new.is_taken().then(|| own_partition.to_owned());
            if new == old {
                return Ok(None);
            }

            // The table `names` holds an index with a copy of the entry's value. Clear that copy before the entry
            // changes, so that readers of the index look the value up in `directory` meanwhile.
            names::put_name(&self.cql, own_partition, key, None)
                .await
                .or(Err(failure))?;
            let statement = self.replacement(key, &old, &new, writer.stamp)?;
            match self.cql.conditional(&[statement]).await {
                Ok(true) => {
                    // A failure is ignored. The index row in `names` then stays without a value, which only makes
                    // readers look the name up in `directory`.
                    let _ = match (new.pending, &new.value) {
                        (None, Some(value)) => {
                            names::put_name(&self.cql, own_partition, key, Some(value)).await
                        }
                        (None, None) => names::remove_name(&self.cql, own_partition, key).await,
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

    /// The statement that replaces `old` with `new`, unless the entry has changed meanwhile.
    fn replacement<'a>(
        &self,
        key: &'a DirectoryKey,
        old: &'a Entry,
        new: &'a Entry,
        stamp: Stamp,
    ) -> Result<Bound<'a>> {
        let unless_free = |cell: i64| new.owner.as_ref().map(|_| cell);
        let values = (
            &new.owner,
            new.value.as_deref(),
            new.pending,
            new.pending_value.as_deref(),
            unless_free(self.cql.unique()?),
            unless_free(stamp.slot_cell()),
            unless_free(stamp.slot_generation),
            key.kind as i8,
            &key.name,
            old.version,
            &old.owner,
        );
        Ok(Query::SetEntry.with(values))
    }

    /// Claims the names that are free, and returns the owner of each.
    pub(crate) async fn claim_all(&self, writer: Writer<'_>, keys: &[DirectoryKey]) -> Result<Vec<RealmId>> {
        let claim = |entry: &mut Entry| _ = entry.value.get_or_insert_default();
        let others = all_or_unknown(join_all(keys.iter().map(|key| self.update(writer, key, claim))).await)?;
        let owner = |other: Option<RealmId>| other.unwrap_or_else(|| writer.name.clone());
        Ok(others.into_iter().map(owner).collect())
    }

    /// Reserves a name, and stores `value` in its entry as pending. The value counts only if the writer's next commit
    /// succeeds. Returns false if another partition owns the name.
    pub(crate) async fn prepare(
        &self,
        writer: Writer<'_>,
        key: &DirectoryKey,
        value: &Option<Bytes>,
    ) -> Result<bool> {
        let prepare = |entry: &mut Entry| {
            entry.pending = writer.header.version;
            entry.pending_value = value.clone();
        };
        Ok(self.update(writer, key, prepare).await?.is_none())
    }

    /// Settles the pending values of these entries. Those that were prepared for the partition's last successful
    /// commit, which `writer.header` identifies, are applied. The others are dropped.
    pub(crate) async fn resolve(&self, writer: Writer<'_>, keys: &[DirectoryKey]) -> Result<()> {
        let resolved = join_all(keys.iter().map(|key| self.update(writer, key, |_| ()))).await;
        resolved.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Reads the whole table, and returns the rows that are wanted.
    async fn listed(&self, is_wanted: impl Fn(&Listed) -> bool) -> Result<Vec<Listed>> {
        let mut rows = Vec::new();
        let keep = |row| {
            if is_wanted(&row) {
                rows.push(row);
            }
        };
        listing::each_row(&self.cql, Query::Entries, keep).await?;
        Ok(rows)
    }

    /// Upgrades the directory of schema 1 or 2: fills the index in `names`, and applies or drops the pending values
    /// that interrupted commits have left. It can be repeated.
    ///
    /// In those schemas, `pending` is the version that the commit gives its partition, so the partition's current
    /// version is the only evidence that the commit applied. Taking a partition over (`Control::stamp`) replaces that
    /// version. This function must therefore succeed before any partition is taken over.
    pub(crate) async fn recover(&self) -> Result<()> {
        names::clear_names(&self.cql).await?;

        let is_indexed = |number| [DirectoryKind::Realm as i8, DirectoryKind::Group as i8].contains(&number);
        let rows = self
            .listed(|row| row.pending.is_some() || is_indexed(row.kind))
            .await?;

        let mut owners = BTreeMap::<_, Vec<_>>::new();
        for rows in rows.chunks(UPGRADE_ROWS) {
            let indexing = rows.iter().map(|row| self.index_and_find_pending(row));
            for (owner, key, pending) in try_join_all(indexing).await?.into_iter().flatten() {
                owners
                    .entry(RealmId(owner.into()))
                    .or_default()
                    .push((key, pending));
            }
        }

        for (owner, entries) in owners {
            let (keys, versions): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
            // Make up the header that a commit of the current schema would have left, so that `resolve` applies the
            // committed values and drops the others. No slot has an owner during the upgrade, so the entries are
            // written with a slot generation of 0, which is lower than that of any later owner.
            let header = Header {
                committed_on: self.settle_old_commits(&owner, &versions).await?,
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

    /// Adds a directory entry of schema 1 or 2 to the index in `names`. If an interrupted commit under that schema has
    /// left a pending value in the entry, this returns the entry's owner, key and pending version.
    async fn index_and_find_pending<'a>(
        &self,
        row: &'a Listed,
    ) -> Result<Option<(&'a str, DirectoryKey, i64)>> {
        let key = directory_key(row.kind as u64, &row.name)?;
        let owner = row.owner.as_deref().unwrap_or_default();
        let value = if row.pending.is_none() {
            row.value.as_deref()
        } else {
            None
        };
        names::put_name(&self.cql, owner, &key, value).await?;

        if let Some(pending) = row.pending
            && self.entry(&key).await?.slot_generation <= Some(0)
        {
            return Ok(Some((owner, key, pending)));
        }
        Ok(None)
    }

    /// Settles the interrupted commits of schema 1 or 2 on a partition. Each of them would give the partition one of
    /// `versions`. If the partition has one of those versions, that commit has applied, and this returns the version.
    /// Otherwise it replaces the partition's version, so that none of the commits can apply later, and returns `None`.
    async fn settle_old_commits(&self, name: &RealmId, versions: &[i64]) -> Result<Option<i64>> {
        for _ in 0..ATTEMPTS {
            let header = partition::first_header(&self.cql, name).await?;
            let found = header.version.filter(|version| versions.contains(version));
            if found.is_some() || partition::fence(&self.cql, name, &header).await?.is_some() {
                return Ok(found);
            }
        }
        Err(StoreError::NotCommitted)
    }

    /// Converts a row to the entry that readers see. A pending value counts if its commit has applied, even if the
    /// writer died before it could update the row.
    async fn visible(&self, row: Listed) -> Result<Option<DirectoryEntry>> {
        let Listed {
            kind,
            name,
            mut owner,
            mut value,
            pending,
        } = row;
        let key = directory_key(kind as u64, &name)?;
        // `Listed` lacks the pending value, so the whole entry has to be read. A keyspace that is not upgraded yet
        // lacks columns that this needs, and its readers see only the stored value.
        if pending.is_some() && !self.cql.reads_old_schema() {
            let mut entry = self.entry(&key).await?;
            if entry.pending.is_some()
                && let Some(owner) = entry.owner.as_deref()
            {
                let header = partition::header(&self.cql, &RealmId(owner.into())).await?;
                entry.resolve(&key, &header);
            }
            owner = entry.owner;
            value = entry.value;
        }

        Ok(owner.zip(value).map(|(owner, value)| DirectoryEntry {
            key,
            realm: RealmId(owner.into()),
            value,
        }))
    }

    /// The entry of a name, unless the name is free or only reserved.
    pub(crate) async fn lookup(&self, key: &DirectoryKey) -> Result<Option<DirectoryEntry>> {
        let query = Query::Lookup.with((key.kind as i8, &key.name));
        match self.cql.row(query).await? {
            Some(row) => self.visible(row).await,
            None => Ok(None),
        }
    }

    /// All entries of a kind, in the order of their keys. This reads the whole table.
    pub(crate) async fn all(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>> {
        let mut entries = Vec::new();
        for row in self.listed(|row| row.kind == kind as i8).await? {
            entries.extend(self.visible(row).await?);
        }
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(entries)
    }

    /// Carries out [`drover_storage::Store::names`], from the directory's index if the keyspace has one.
    pub(crate) async fn names(&self, names: &Names) -> Result<Vec<DirectoryEntry>> {
        let kind = names.kind();
        let owner = match names {
            // The index lists all realms in one partition, whose key has an empty owner.
            Names::Realms => "",
            Names::GroupsOf(realm) => &realm.0,
        };
        let index_partition = match names::list(kind, owner) {
            Some(key) if !self.cql.reads_old_schema() => key,
            // This kind has no index, or the keyspace has none yet, so the whole directory is read.
            _ => {
                let all = self.all(kind).await?;
                return Ok(all.into_iter().filter(|entry| names.contains(entry)).collect());
            }
        };

        let rows: Vec<(Vec<u8>, String, Option<Bytes>)> =
            self.cql.rows(Query::Names.with(index_partition)).await?;
        let mut entries = Vec::new();
        for (name, owner, value) in rows {
            let key = DirectoryKey { kind, name };
            let realm = RealmId(owner.into());
            entries.extend(match value {
                // The value is copied, because a caller may keep it, and a slice would keep the driver's whole page in
                // memory.
                Some(value) => Some(DirectoryEntry {
                    key,
                    realm,
                    value: Bytes::copy_from_slice(&value),
                }),
                // An index row has no value while its entry is being changed, so read the value from the table
                // `directory`.
                None => self.lookup(&key).await?.filter(|entry| entry.realm == realm),
            });
        }
        Ok(entries)
    }
}
