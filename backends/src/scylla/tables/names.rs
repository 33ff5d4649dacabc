//! An index of the directory: the list of workspaces, and each workspace's list of groups.
//!
//! Before an owner changes such an entry it writes a row without a value, and afterwards the value. A reader looks up
//! the rows that have none, so a failure in between only costs time. These are plain writes: each row has one owner at
//! a time, and a later owner's timestamps are higher.
//!
//! The table also holds *notes*, one to a partition, which need the same kind of write.

use super::directory::UPGRADE_ROWS;
use super::schema::Query;
use super::{Database, Result};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::{DirectoryEntry, DirectoryKey, DirectoryKind, Names};
use futures_util::future::try_join_all;

/// The partition that lists an entry, if its kind is listed.
fn list(kind: DirectoryKind, owner: &str) -> Option<(i8, &str)> {
    match kind {
        DirectoryKind::Realm => Some((kind as i8, "")),
        DirectoryKind::Group => Some((kind as i8, owner)),
        _ => None,
    }
}

/// A kind of note. The numbers differ from those of [`DirectoryKind`].
#[derive(Clone, Copy)]
pub(super) enum Note {
    /// A realm's [checkpoint](super::usage).
    Usage = 100,
    /// The newest [totals](super::totals), under their partition's name.
    Totals = 101,
}

/// The clustering columns of every note.
const NOTE_ROW: (&[u8], &str) = (b"note", "note");

impl Database {
    pub(super) async fn note(&self, kind: Note, of: &RealmId) -> Result<Option<Bytes>> {
        if self.reads_old_schema() {
            return Ok(None);
        }
        let row: Option<(Bytes, String, Bytes)> =
            self.cql.row(Query::Names.with((kind as i8, &*of.0))).await?;
        Ok(row.map(|row| row.2))
    }

    pub(super) async fn put_note(&self, kind: Note, of: &RealmId, value: &[u8]) -> Result<()> {
        let row = (kind as i8, &*of.0, NOTE_ROW.0, NOTE_ROW.1, value);
        self.cql.write(&[Query::PutName.with(row)]).await
    }

    pub(super) async fn remove_note(&self, kind: Note, of: &RealmId) -> Result<()> {
        let row = (kind as i8, &*of.0, NOTE_ROW.0, NOTE_ROW.1);
        self.cql.write(&[Query::RemoveName.with(row)]).await
    }

    /// Lists an entry with its value. `None`: it is about to change.
    pub(super) async fn put_name(&self, owner: &str, key: &DirectoryKey, value: Option<&[u8]>) -> Result<()> {
        let Some((kind, list)) = list(key.kind, owner) else {
            return Ok(());
        };
        self.cql
            .write(&[Query::PutName.with((kind, list, &key.name, owner, value))])
            .await
    }

    pub(super) async fn remove_name(&self, owner: &str, key: &DirectoryKey) -> Result<()> {
        let Some((kind, list)) = list(key.kind, owner) else {
            return Ok(());
        };
        self.cql
            .write(&[Query::RemoveName.with((kind, list, &key.name, owner))])
            .await
    }

    /// Removes what an interrupted upgrade has listed, since the earlier release may have changed the directory after it.
    /// Unlike a `TRUNCATE`, these deletions have a timestamp, so a late one does no harm.
    pub(super) async fn clear_names(&self) -> Result<()> {
        let mut rows = Vec::<(i8, String, Vec<u8>, String)>::new();
        self.cql.each_row(Query::AllNames, |row| rows.push(row)).await?;
        for rows in rows.chunks(UPGRADE_ROWS) {
            let removals = rows
                .iter()
                .map(|row| async move { self.cql.write(&[Query::RemoveName.with(row)]).await });
            try_join_all(removals).await?;
        }
        Ok(())
    }

    /// [`drover_storage::Store::names`].
    pub(super) async fn names(&self, names: &Names) -> Result<Vec<DirectoryEntry>> {
        let kind = names.kind();
        let owner = match names {
            Names::Realms => "",
            Names::GroupsOf(realm) => &realm.0,
        };
        let Some(list) = list(kind, owner).filter(|_| !self.reads_old_schema()) else {
            let all = self.directory(kind).await?;
            return Ok(all.into_iter().filter(|entry| names.contains(entry)).collect());
        };
        let rows: Vec<(Vec<u8>, String, Option<Bytes>)> = self.cql.rows(Query::Names.with(list)).await?;
        let mut entries = Vec::new();
        for (name, owner, value) in rows {
            let (key, realm) = (DirectoryKey { kind, name }, RealmId(owner.into()));
            entries.extend(match value {
                // A copy, because a caller may keep the value, and with a slice the whole page.
                Some(value) => Some(DirectoryEntry {
                    key,
                    realm,
                    value: Bytes::copy_from_slice(&value),
                }),
                None => self.lookup(&key).await?.filter(|entry| entry.realm == realm),
            });
        }
        Ok(entries)
    }
}
