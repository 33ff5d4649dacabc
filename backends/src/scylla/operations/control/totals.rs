//! A workspace's totals. They are saved so often that a Paxos round for each save would be a large part of the database's load.
//!
//! They are the only record of their partition. Once that record exists, a commit that replaces it is a plain write of a note.
//! The note names the partition's last real commit, and stands for the record until the next one. A former owner's note
//! has a lower timestamp than any of its successor's, so it cannot replace one.

use super::control::Header;
use super::names::Note;
use super::schema::PLAIN_COUNTS;
use super::{Database, Result};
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

impl Database {
    /// Writes the batch as a note if it only replaces the totals. Returns whether it did.
    pub(super) async fn note_totals(
        &self,
        name: &RealmId,
        header: &Header,
        batch: &ControlBatch,
    ) -> Result<bool> {
        let ([Write { key, value }], Some(commit)) = (&batch.writes[..], header.committed_on) else {
            return Ok(false);
        };
        let Some(value) = value
            .as_ref()
            .filter(|_| is_totals(name, key) && batch.directory.is_empty())
        else {
            return Ok(false);
        };
        if !self.cql.is_known_to_have(PLAIN_COUNTS) || self.stored_value(name, key).await?.is_none() {
            return Ok(false);
        }
        let note = [&commit.to_be_bytes()[..], value].concat();
        self.put_note(Note::Totals, name, &note).await.and(Ok(true))
    }

    /// The totals, if a note stands for their record. Otherwise the record must be read after this call.
    pub(super) async fn noted_totals(&self, name: &RealmId) -> Result<Option<Bytes>> {
        let Some(note) = self.note(Note::Totals, name).await? else {
            return Ok(None);
        };
        let commit = self.header(name).await?.committed_on.map(i64::to_be_bytes);
        let value = commit.and_then(|commit| note.strip_prefix(&commit));
        Ok(value.map(Bytes::copy_from_slice))
    }
}
