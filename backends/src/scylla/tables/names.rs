//! An index of the directory: the list of workspaces, and each workspace's list of groups.
//!
//! Before an owner changes such an entry it writes a row without a value, and afterwards the value. A reader looks up
//! the rows that have none, so a failure in between only costs time. These are plain writes: each row has one owner at
//! a time, and a later owner's timestamps are higher.
//!
//! The table also holds *notes*, one to a partition, which need the same kind of write.

use super::listing;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use futures_util::future::try_join_all;

/// Entries that an upgrade works on at once.
pub(crate) const UPGRADE_ROWS: usize = 64;

/// The key of the partition that lists an entry, if entries of its kind are listed.
pub(crate) fn list(kind: DirectoryKind, owner: &str) -> Option<(i8, &str)> {
    match kind {
        DirectoryKind::Realm => Some((kind as i8, "")),
        DirectoryKind::Group => Some((kind as i8, owner)),
        _ => None,
    }
}

/// A kind of note. The numbers differ from those of [`DirectoryKind`].
#[derive(Clone, Copy)]
pub(crate) enum Note {
    /// The checkpoint of a realm's usage.
    Usage = 100,
    /// A workspace's newest totals, under their partition's name.
    Totals = 101,
}

/// The value of the clustering column `name` of every note.
const NOTE_NAME: &[u8] = b"note";
/// The value of the clustering column `owner` of every note.
const NOTE_OWNER: &str = "note";

/// The value of a note, if there is one.
pub(crate) async fn note(cql: &Cql, kind: Note, of: &RealmId) -> Result<Option<Bytes>> {
    if cql.reads_old_schema() {
        return Ok(None);
    }

    let row: Option<(Bytes, String, Bytes)> = cql.row(Query::Names.with((kind as i8, &*of.0))).await?;
    Ok(row.map(|(_, _, value)| value))
}

pub(crate) async fn put_note(cql: &Cql, kind: Note, of: &RealmId, value: &[u8]) -> Result<()> {
    let row = (kind as i8, &*of.0, NOTE_NAME, NOTE_OWNER, value);
    cql.write(&[Query::PutName.with(row)]).await
}

pub(crate) async fn remove_note(cql: &Cql, kind: Note, of: &RealmId) -> Result<()> {
    let row = (kind as i8, &*of.0, NOTE_NAME, NOTE_OWNER);
    cql.write(&[Query::RemoveName.with(row)]).await
}

/// Lists a directory entry with its value. Without a value, the row says that the entry is about to change.
pub(crate) async fn put_name(cql: &Cql, owner: &str, key: &DirectoryKey, value: Option<&[u8]>) -> Result<()> {
    let Some((kind, list)) = list(key.kind, owner) else {
        return Ok(());
    };
    cql.write(&[Query::PutName.with((kind, list, &key.name, owner, value))])
        .await
}

pub(crate) async fn remove_name(cql: &Cql, owner: &str, key: &DirectoryKey) -> Result<()> {
    let Some((kind, list)) = list(key.kind, owner) else {
        return Ok(());
    };
    cql.write(&[Query::RemoveName.with((kind, list, &key.name, owner))])
        .await
}

/// Removes what an interrupted upgrade has listed, since the earlier release may have changed the directory after it.
/// Unlike a `TRUNCATE`, these deletions have a timestamp, so a late one does no harm.
pub(crate) async fn clear_names(cql: &Cql) -> Result<()> {
    let mut rows = Vec::<(i8, String, Vec<u8>, String)>::new();
    listing::each_row(cql, Query::AllNames, |row| rows.push(row)).await?;

    for rows in rows.chunks(UPGRADE_ROWS) {
        let removals = rows
            .iter()
            .map(|row| async move { cql.write(&[Query::RemoveName.with(row)]).await });
        try_join_all(removals).await?;
    }
    Ok(())
}
