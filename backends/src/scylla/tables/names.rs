//! The table `names`, an index of the directory (the relay-wide unique names). It holds the list of workspaces, and
//! each workspace's list of groups.
//!
//! Before an owner changes a listed directory entry, it writes the entry's index row without a value, and afterwards
//! with the new value. A reader that finds no value looks the entry up in the directory, so a failure in between only
//! costs time. The writes need no condition: each row has one owner at a time, and a later owner's timestamps are
//! higher.
//!
//! The table also holds *notes*: single values about a realm, each in a partition of its own, such as a checkpoint of
//! its usage. They are kept here because they too are written without a condition.

use super::listing;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use futures_util::future::try_join_all;

/// How many directory entries the upgrade from an old schema processes concurrently.
pub(crate) const UPGRADE_ROWS: usize = 64;

/// The key of the partition of `names` that lists the directory entries of this kind and owner. `None` for a kind that
/// is not listed.
pub(crate) fn list(kind: DirectoryKind, owner: &str) -> Option<(i8, &str)> {
    match kind {
        DirectoryKind::Realm => Some((kind as i8, "")),
        DirectoryKind::Group => Some((kind as i8, owner)),
        _ => None,
    }
}

/// A kind of note, which is a single value about a realm, stored in the table `names`. The numbers share the column
/// `kind` with those of [`DirectoryKind`], and so must differ from them.
#[derive(Clone, Copy)]
pub(crate) enum Note {
    /// A checkpoint of the number of bytes that a realm holds in the log.
    Usage = 100,
    /// A workspace's newest traffic totals. The note is keyed by the name of the control partition that holds the
    /// totals.
    Totals = 101,
}

/// A placeholder for the clustering column `name` in the row of a `Note`, which its partition key alone identifies.
const NOTE_NAME: &[u8] = b"note";
/// A placeholder for the clustering column `owner` in the row of a `Note`, which its partition key alone identifies.
const NOTE_OWNER: &str = "note";

/// Reads the single value of this kind that the table `names` holds about the realm `of`, if there is one.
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

/// Writes a directory entry's row in the index `names`. Without a value, the row says that the entry is about to
/// change.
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

/// Empties the table `names`. An interrupted upgrade may have left rows there, which are stale if the earlier release
/// has changed the directory since. Unlike a `TRUNCATE`, these deletions have a timestamp, so one that arrives late
/// cannot remove a newer row.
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
