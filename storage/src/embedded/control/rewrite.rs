//! Erases deleted control records from the disk, by replacing the control store's database with a copy of its live
//! records. This needs twice the database's size free above the reserve, and fails while a snapshot of the store is
//! held. On a full disk it is also what frees their space, and then needs only twice the size of the live records.
//!
//! fjall keeps deleted and overwritten values in its journal until that reaches 64 MB, and has no call that ends a
//! journal sooner. The copy is made from a snapshot while commits go on. The committer then adds what changed meanwhile
//! and [switches](super::switch): `db` is renamed to `db.old`, which is the commit point, and `db.new` to `db`.

use super::committer::Request;
use super::fjall_control::FjallControl;
use super::open::remove_leftovers;
use super::state::Health;
use super::switch::{last_group, refuse_during_snapshot};
use crate::answer::Responder;
use crate::embedded::layout::format::DB_NEW;
use crate::embedded::layout::tables::{Tables, copy_records};
use crate::space::Purpose;
use crate::{StoreError, wait};
use drover_common::pace::Pace;
use std::collections::HashSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::Ordering;

/// `FjallControl::reclaim` rewrites the database only if that frees at least this many bytes, and at least
/// 1/`DEAD_DIVISOR` of the bytes that it copies. An erasure pass has no such threshold.
const DEAD_BYTES_MIN: u64 = 4 << 20;
const DEAD_DIVISOR: u64 = 8;

/// The disk space that a copy of the database needs.
struct SpaceNeeded {
    /// Decides how much disk space must stay free.
    purpose: Purpose,
    /// The size of the records to be copied.
    bytes: u64,
}

impl FjallControl {
    /// Replaces the database with a copy of its live records, unless the number of its last commit group is still
    /// `rewritten_at`. Returns the number of a commit group: all data deleted up to that group is now gone from the
    /// disk. Blocks, and must not run twice at once.
    pub(crate) fn rewrite(&self, rewritten_at: Option<u64>, pace: &dyn Fn() -> Pace) -> io::Result<u64> {
        self.rewrite_if_room(rewritten_at, pace, |tables| SpaceNeeded {
            purpose: Purpose::Control,
            bytes: tables.bytes(),
        })
    }

    /// Frees the space of deleted records by rewriting the database. It does so only if the disk is short of space,
    /// and if the rewrite would free enough (see `DEAD_BYTES_MIN`). Blocks, and must not run
    /// at the same time as another rewrite.
    pub(crate) fn reclaim(&self, pace: &dyn Fn() -> Pace) -> io::Result<()> {
        let health = self.health();
        let bytes = self.with_tables(|tables| tables.map_or(0, Tables::bytes));
        if !health.gauge().is_short()
            || bytes < DEAD_BYTES_MIN
            || !health.has_deleted.swap(false, Ordering::Relaxed)
        {
            return Ok(());
        }

        let reclaimed = self.with_tables(live_bytes).and_then(|live| {
            if bytes.saturating_sub(live) < DEAD_BYTES_MIN.max(live / DEAD_DIVISOR) {
                return Ok(());
            }
            let needs = SpaceNeeded {
                purpose: Purpose::Relief,
                bytes: live,
            };
            // Rewrite even if nothing was committed since the last rewrite.
            let skip_if_last_group_is = None;
            self.rewrite_if_room(skip_if_last_group_is, pace, |_tables| needs)
                .map(drop)
        });
        if reclaimed.is_err() {
            // The space is still to be freed, so the next call must try again.
            health.has_deleted.store(true, Ordering::Relaxed);
        }
        reclaimed
    }

    /// Implements [`Self::rewrite`], and fails before copying if the disk lacks the space that `needs` computes.
    fn rewrite_if_room(
        &self,
        rewritten_at: Option<u64>,
        pace: &dyn Fn() -> Pace,
        needs: impl FnOnce(&Tables) -> SpaceNeeded,
    ) -> io::Result<u64> {
        let rewritten = self.copy_and_switch(rewritten_at, pace, needs);

        // Whether or not the rewrite has succeeded, stop recording changed keys, and remove the replaced database or
        // the unfinished copy.
        let cleaned = self.with_tables(|tables| {
            let tables = self.require_usable(tables)?;
            *tables.changed() = None;
            remove_leftovers(&self.folder).map_err(io::Error::other)
        });

        let group = rewritten?;
        cleaned?;
        Ok(group)
    }

    /// Copies the database and has the committer switch to the copy. Does nothing if there was no commit since the
    /// commit group numbered `rewritten_at`. Returns the number of the last commit group before the copying began.
    fn copy_and_switch(
        &self,
        rewritten_at: Option<u64>,
        pace: &dyn Fn() -> Pace,
        needs: impl FnOnce(&Tables) -> SpaceNeeded,
    ) -> io::Result<u64> {
        let (group, copy) = self.with_tables(|tables| {
            let tables = self.require_usable(tables)?;
            let group = last_group(tables, &self.store)?;
            if Some(group) == rewritten_at {
                return io::Result::Ok((group, None));
            }

            // fjall panics on some kinds of damage.
            let copied = catch_unwind(AssertUnwindSafe(|| {
                copy(tables, &self.folder, self.health(), needs(tables), pace)
            }));
            let copied = copied.map_err(|_| io::Error::other(StoreError::Damaged))?;
            Ok((group, Some(copied?)))
        })?;

        if let Some(copy) = copy {
            let switched = wait(|done| self.submit(Request::Switch(Box::new(copy), Responder::new(done))));
            switched.map_err(io::Error::other)??;
        }
        Ok(group)
    }

    /// Returns the database, unless it is closed or its folder has been moved.
    fn require_usable<'a>(&self, tables: Option<&'a Tables>) -> io::Result<&'a Tables> {
        match tables {
            Some(tables) if self.health().folder.is_in_place() => Ok(tables),
            _ => Err(io::Error::other("it is not open")),
        }
    }
}

/// The bytes of the records that are not deleted. It reads them all.
fn live_bytes(tables: Option<&Tables>) -> io::Result<u64> {
    let tables = tables.ok_or_else(|| io::Error::other("it is not open"))?;
    let sum = || {
        let sizes = tables.control.iter().map(|item| {
            let (key, value) = item.into_inner().map_err(io::Error::other)?;
            Ok((key.len() + value.len()) as u64)
        });
        sizes.sum()
    };
    catch_unwind(AssertUnwindSafe(sum)).unwrap_or_else(|_| Err(io::Error::other(StoreError::Damaged)))
}

/// Copies the live records into a new database beside the open one, and starts to record the keys that change meanwhile.
fn copy(
    tables: &Tables,
    folder: &Path,
    health: &Health,
    needs: SpaceNeeded,
    pace: &dyn Fn() -> Pace,
) -> io::Result<Tables> {
    refuse_during_snapshot(tables)?;
    remove_leftovers(folder).map_err(io::Error::other)?;
    // Twice the size is needed, because each record goes to the copy's journal and to its tables.
    if !health.gauge().allows(needs.purpose, 2 * needs.bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }

    let snapshot = {
        // The committer holds this lock while it writes, so each commit group is either in the snapshot or has its keys
        // recorded in `changed`.
        let mut changed = tables.changed();
        *changed = Some(HashSet::new());
        tables.db.snapshot()
    };
    let copy = Tables::open(&folder.join(DB_NEW)).map_err(io::Error::other)?;
    copy_records(tables, &snapshot, &copy, None, &|| health.pace_of_copy(pace()))
        .map_err(io::Error::other)?;
    Ok(copy)
}
