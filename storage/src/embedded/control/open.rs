//! Opens the control store's database. That completes an interrupted [rewrite](super::rewrite), audits the files, and
//! refuses a database that lacks an acknowledged commit.

use crate::StoreError;
use crate::embedded::checks::audit;
use crate::embedded::checks::guard::Guard;
use crate::embedded::layout::format::{self, DB, DB_NEW, DB_OLD, RESTORE};
use crate::embedded::layout::tables::{self, GroupMark, Tables};
use crate::report::OpenError;
use drover_common::process::threads;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Audits and opens the database, and checks that it holds every commit group up to the number `synced`. Also returns
/// the number of its last commit group.
pub(crate) fn open_checked(folder: &Path, store: &[u8; 16], synced: u64) -> Result<(Tables, u64), OpenError> {
    finish_switch(folder)?;
    open_guarded(folder, store, synced, tables::KEYSPACES)
}

/// Like [`open_checked`], but does not finish an interrupted rewrite, and checks that `keyspaces` keyspaces exist. A
/// `Guard` restores the database's files if opening fails.
pub(crate) fn open_guarded(
    folder: &Path,
    store: &[u8; 16],
    synced: u64,
    keyspaces: usize,
) -> Result<(Tables, u64), OpenError> {
    audit::before_open(folder, store, synced, keyspaces)?;

    let guard = Guard::new(folder)?;
    let opened = open_tables(folder).and_then(|tables| {
        let group = last_group(folder, &tables, store, synced)?;
        Ok((tables, group))
    });
    match &opened {
        Ok(_) => guard.end()?,
        Err(_) => guard.roll_back()?,
    }
    opened
}

/// Opens the database without checks, and turns fjall's errors and panics into an [`OpenError`].
pub(crate) fn open_tables(folder: &Path) -> Result<Tables, OpenError> {
    let db = folder.join(DB);
    match catch_unwind(|| Tables::open(&db)) {
        Ok(Ok(tables)) => Ok(tables),
        Ok(Err(error)) => Err(open_failed(folder, &error)),
        Err(_) => Err(OpenError::Unusable {
            file: db,
            reason: format!("the database can't be read: its contents contradict each other. {RESTORE}"),
        }),
    }
}

/// Classifies an error of fjall as a held lock, an I/O error or damage.
pub(super) fn open_failed(folder: &Path, error: &fjall::Error) -> OpenError {
    use std::io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof, WouldBlock};
    let file = folder.join(DB);
    let io = match error {
        fjall::Error::Locked => return OpenError::Locked(file),
        fjall::Error::Io(e) | fjall::Error::Storage(fjall::LsmError::Io(e)) => Some(e),
        _ => None,
    };
    match io {
        // `WouldBlock` never comes from a file operation. It means that the system has refused fjall a thread.
        Some(e) if e.kind() == WouldBlock => format::io(folder, threads::refusal(threads::FJALL_WORKER, e)),
        // The excluded kinds mean damage: fjall's own files are missing, cut short, or hold invalid data or offsets.
        Some(e) if !matches!(e.kind(), NotFound | UnexpectedEof | InvalidData | InvalidInput) => {
            let error = std::io::Error::new(e.kind(), e.to_string());
            OpenError::Io { file, error }
        }
        _ => OpenError::Unusable {
            file,
            reason: format!("the database can't be read ({error}). {RESTORE}"),
        },
    }
}

/// Returns the number of the database's last commit group. Fails if an acknowledged group is missing.
fn last_group(folder: &Path, tables: &Tables, store: &[u8; 16], synced: u64) -> Result<u64, OpenError> {
    let damaged = |what: String| OpenError::Unusable {
        file: folder.join(DB),
        reason: format!("{what}. {RESTORE}"),
    };

    let value = catch_unwind(AssertUnwindSafe(|| tables.get(tables::GROUP_KEY)))
        .unwrap_or(Err(StoreError::Damaged))
        .map_err(|e| damaged(format!("the number of the last commit can't be read ({e})")))?
        .ok_or_else(|| {
            damaged("the number of the last commit is missing; a journal (*.jnl) is gone".into())
        })?;
    let group = GroupMark::decode(&value, store)
        .ok_or_else(|| damaged("this is the database of another store than FORMAT says".into()))?
        .group;

    if group < synced {
        return Err(damaged(format!(
            "commits are missing: {synced} were acknowledged, the last one found is {group}; a journal \
             (*.jnl) is gone or cut short{}",
            audit::TRY_REPAIR
        )));
    }
    Ok(group)
}

/// Completes an interrupted replacement of the database by its copy. If `db` was already renamed to `db.old`, which is
/// the commit point, this renames `db.new` to `db`.
pub(crate) fn finish_switch(folder: &Path) -> Result<(), OpenError> {
    let db = folder.join(DB);
    let new = folder.join(DB_NEW);
    if db.exists() || !folder.join(DB_OLD).exists() || !new.exists() {
        return Ok(());
    }
    format::sync_folder(folder)?;
    fs::rename(&new, &db).map_err(|error| format::io(&new, error))?;
    format::sync_folder(folder)
}

/// Removes what a rewrite may have left: the replaced database (`db.old`) and an unfinished copy (`db.new`). Call it
/// only while the current database is open, and so known to be intact.
pub(super) fn remove_leftovers(folder: &Path) -> Result<(), OpenError> {
    if folder.join(DB_OLD).exists() {
        format::remove_folder(&folder.join(DB_OLD))?;
        // Without this sync, a crash could bring the old database back beside an unfinished copy.
        format::sync_folder(folder)?;
    }
    format::remove_folder(&folder.join(DB_NEW))
}
