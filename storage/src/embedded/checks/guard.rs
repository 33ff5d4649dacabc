//! Hard-links every database file while it opens, so that a failed open can be undone.
//!
//! fjall deletes whatever is unreferenced: tables that no manifest names, and keyspaces missing from its list. That is
//! correct after a crash, but destroys the data if the list or a manifest is what is damaged. So each file is first
//! hard-linked into `opening/`. If the open fails, deleted and replaced files are restored and new ones are removed. If
//! it succeeds, the links are removed before any write. A start that finds links from an interrupted open restores them
//! and leaves other files alone, since fjall deletes any surplus again. If links are unsupported, forbidden or find no
//! space, the database opens without them.
//!
//! Links do not undo in-place writes. Only journals are written in place, and [`super::audit`] has checked them in full.

use crate::embedded::layout::format::{DB, io, sync_folder};
use crate::report::OpenError;
use std::fs;
use std::io::ErrorKind::{NotFound, PermissionDenied, QuotaExceeded, StorageFull, Unsupported};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The folder that holds hard links to the database's files while the database is being opened.
const OPENING: &str = "opening";
/// The name to which [`OPENING`] is renamed once its hard links are no longer needed, while it is being removed.
const OPENED: &str = "opened";

/// Says whether restoring the database from its hard links keeps or removes the new files. A file is new if it was
/// created after the links were made.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewFiles {
    Keep,
    Remove,
}

/// Keeps a hard link to each of the database's files while fjall opens it, so that a failed open can be undone.
pub(crate) struct Guard {
    folder: PathBuf,
}

impl Guard {
    /// Hard-links every file of the database in `folder`. If an interrupted open has left links, the files are first
    /// restored from them.
    pub(crate) fn new(folder: &Path) -> Result<Self, OpenError> {
        let guard = Self {
            folder: folder.to_owned(),
        };
        guard.restore(NewFiles::Keep)?;

        let db = folder.join(DB);
        match link_all(&db, &folder.join(OPENING)) {
            Ok(()) => Ok(guard),
            // The file system does not allow hard links, or has no space for them. Open the database anyway, although a
            // failed open then cannot be undone.
            Err(error)
                if matches!(
                    error.kind(),
                    Unsupported | PermissionDenied | StorageFull | QuotaExceeded
                ) =>
            {
                tracing::warn!(%error, "opening the database without protective hard links to its files");
                guard.end()?;
                Ok(guard)
            }
            Err(error) => Err(io(&db, error)),
        }
    }

    /// Removes the hard links to the database's files. After this call, the open can no longer be undone.
    pub(crate) fn end(&self) -> Result<(), OpenError> {
        let opening = self.folder.join(OPENING);
        let opened = self.folder.join(OPENED);
        remove(&opened)?;
        match fs::rename(&opening, &opened) {
            Err(error) if error.kind() == NotFound => return Ok(()),
            Err(error) => return Err(io(&opening, error)),
            Ok(()) => {}
        }

        // The rename must be durable before the database is written to. A later start that found `OPENING` would put
        // the old files back in place of newer ones, and so lose those writes.
        sync_folder(&self.folder)?;
        remove(&opened)
    }

    /// Restores the database's files after a failed open.
    pub(crate) fn roll_back(&self) -> Result<(), OpenError> {
        self.restore(NewFiles::Remove)
    }

    fn restore(&self, new_files: NewFiles) -> Result<(), OpenError> {
        let opening = self.folder.join(OPENING);
        if opening.is_dir() {
            restore(&opening, &self.folder.join(DB), new_files).map_err(|e| io(&opening, e))?;
        }
        self.end()
    }
}

fn remove(folder: &Path) -> Result<(), OpenError> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != NotFound => Err(io(folder, error)),
        _ => Ok(()),
    }
}

/// A folder's entries, or none if it does not exist.
fn entries(folder: &Path) -> std::io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == NotFound => Ok(Vec::new()),
        found => found?.collect(),
    }
}

fn link_all(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in entries(from)? {
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            link_all(&entry.path(), &to)?;
        } else {
            fs::hard_link(entry.path(), &to)?;
        }
    }
    Ok(())
}

/// Links each file of `from` into `to`, unless it is already there. `new_files` says whether to keep or remove what
/// exists only in `to`.
fn restore(from: &Path, to: &Path, new_files: NewFiles) -> std::io::Result<()> {
    if new_files == NewFiles::Remove {
        for entry in entries(to)? {
            if from.join(entry.file_name()).exists() {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
    }

    for entry in entries(from)? {
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir_all(&to)?;
            restore(&entry.path(), &to, new_files)?;
            continue;
        }
        match fs::metadata(&to) {
            Ok(there) if there.ino() == entry.metadata()?.ino() => continue,
            Ok(_) => fs::remove_file(&to)?,
            Err(error) if error.kind() == NotFound => {}
            Err(error) => return Err(error),
        }
        fs::hard_link(entry.path(), &to)?;
    }
    Ok(())
}
