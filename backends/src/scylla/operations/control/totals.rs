//! A workspace's totals. They are saved so often that a Paxos round for each save would be a large part of the database's load.
//!
//! They are the only record of their partition. Once that record exists, a commit that replaces it is a plain write of a note.
//! The note names the partition's last real commit, and stands for the record until the next one. A former owner's note
//! has a lower timestamp than any of its successor's, so it cannot replace one.

use crate::scylla::connection::Cql;
use crate::scylla::connection::statements::PLAIN_COUNTS;
use crate::scylla::error::Result;
use crate::scylla::tables::names::{self, Note};
use crate::scylla::tables::partition::{self, Header};
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::{ControlBatch, Write};
use drover_storage::internal::workspaces::{TOTALS_KEY, TOTALS_PART};

/// Whether this is a workspace's totals, given its partition's name.
pub(super) fn is_totals(name: &RealmId, key: &[u8]) -> bool {
    key == TOTALS_KEY
        && name
            .0
            .strip_suffix(TOTALS_PART)
            .is_some_and(|realm| realm.ends_with('/'))
}

/// Writes the batch as a note if it only replaces the totals. Returns whether it did.
pub(super) async fn note_totals(
    cql: &Cql,
    name: &RealmId,
    header: &Header,
    batch: &ControlBatch,
) -> Result<bool> {
    let ([Write { key, value }], Some(commit)) = (&batch.writes[..], header.committed_on) else {
        return Ok(false);
    };
    let Some(value) = value else {
        return Ok(false);
    };
    if !is_totals(name, key) || !batch.directory.is_empty() {
        return Ok(false);
    }
    if !cql.is_known_to_have(PLAIN_COUNTS) || partition::stored_value(cql, name, key).await?.is_none() {
        return Ok(false);
    }

    let note = [&commit.to_be_bytes()[..], value].concat();
    names::put_note(cql, Note::Totals, name, &note)
        .await
        .and(Ok(true))
}

/// The totals, if a note stands for their record. Otherwise the record must be read after this call.
pub(super) async fn noted_totals(cql: &Cql, name: &RealmId) -> Result<Option<Bytes>> {
    let Some(note) = names::note(cql, Note::Totals, name).await? else {
        return Ok(None);
    };

    // The note counts only if it names the partition's last commit.
    let commit = partition::header(cql, name)
        .await?
        .committed_on
        .map(i64::to_be_bytes);
    let value = commit.and_then(|commit| note.strip_prefix(&commit));
    Ok(value.map(Bytes::copy_from_slice))
}
