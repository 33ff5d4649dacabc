//! The committer's part of a [rewrite](super::rewrite): it puts the copy in place of the database.

use super::committer::{Committer, State};
use crate::StoreError;
use crate::embedded::layout::format::{self, DB, DB_OLD};
use crate::embedded::layout::tables::{GROUP_KEY, GroupMark, Tables};
use fjall::{PersistMode, Readable as _};
use std::sync::{Arc, PoisonError};
use std::{fs, io};

impl Committer<'_> {
    /// Brings the copy up to date and puts it in place of the database. If the database then cannot be opened, commits
    /// are refused until it can, as after a failed write.
    pub(super) fn switch(&mut self, copy: Tables) -> io::Result<()> {
        if !matches!(self.state, State::Accepting) || !self.health.folder.is_in_place() {
            return Err(io::Error::other("it is refusing writes"));
        }

        self.database
            .with(|tables| catch_up(tables, &copy, &self.store))?;
        drop(copy);
        format::sync_folder(&self.folder).map_err(io::Error::other)?;

        let database = self.database;
        let mut opened = database.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(tables) = opened.as_ref() {
            refuse_during_snapshot(tables)?;
        }
        drop(opened.take());

        // Moving the old database away is the commit point: `open_into` then finds no `db`, and renames the copy to it.
        // If the move fails, the old database must be reopened, so the error is returned only at the end.
        let renamed = fs::rename(self.folder.join(DB), self.folder.join(DB_OLD));
        // `opened` shows whether opening has worked. The result says whether the last attempted commit group is
        // durable, and no request is waiting for that here.
        let _ = self.open_into(&mut opened);
        if opened.is_none() {
            // If `open_into` found damage, it has set the state to `Failed`, which must stay.
            if matches!(self.state, State::Accepting) {
                self.retry_soon();
            }
            return Err(io::Error::other("it could not be opened again"));
        }
        renamed
    }
}

/// Brings `copy` up to date: writes into it the keys that have changed since it was made, and a mark with the number of
/// the last commit group.
fn catch_up(tables: Option<&Tables>, copy: &Tables, store: &[u8; 16]) -> io::Result<()> {
    let reopened = || io::Error::other("it was reopened meanwhile");
    let tables = tables.ok_or_else(reopened)?;
    let changed = tables.changed().take().ok_or_else(reopened)?;
    refuse_during_snapshot(tables)?;

    let mark = GroupMark {
        group: last_group(tables, store)?,
        store: *store,
        seqno_min: copy.db.seqno(),
    };
    let mut batch = copy.db.batch().durability(Some(PersistMode::SyncAll));
    batch.insert(&copy.control, GROUP_KEY, mark.encode());
    for key in changed {
        match tables.get(&key).map_err(io::Error::other)? {
            Some(value) => batch.insert(&copy.control, key, value),
            None => batch.remove(&copy.control, key),
        }
    }
    batch.commit().map_err(io::Error::other)
}

/// The number of the database's last commit group.
pub(super) fn last_group(tables: &Tables, store: &[u8; 16]) -> io::Result<u64> {
    let value = tables
        .db
        .snapshot()
        .get(&tables.control, GROUP_KEY)
        .map_err(io::Error::other)?;
    let mark = value.and_then(|value| GroupMark::decode(&value, store));
    Ok(mark.ok_or_else(|| io::Error::other(StoreError::Damaged))?.group)
}

/// Fails while a store snapshot is reading the open database, because replacing the database would break that snapshot.
pub(super) fn refuse_during_snapshot(tables: &Tables) -> io::Result<()> {
    match Arc::strong_count(&tables.opening) {
        1 => Ok(()),
        _ => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "a snapshot of the store is being copied",
        )),
    }
}
