//! The store's folder: its lock, its format marker and its creation.
//!
//! | Name | Purpose |
//! | --- | --- |
//! | `LOCK` | held (flock) by the one process that has the store open; empty |
//! | `FORMAT` | the format version and the store's random id; written last, so it marks a complete store |
//! | `CREATING` | marks a store being created, which acknowledges nothing before `FORMAT` exists; holds `copy` in a copy |
//! | `control/` | the control store: `db/`, a fjall database, and `SYNCED` ([`super::synced`]) |
//! | `control/opening/`, `control/opened/` | hard links to the database's files while it opens ([`crate::embedded::checks::guard`]) |
//! | `control/db.new/`, `control/db.old/` | the copy and the original during a rewrite ([`crate::embedded::control::rewrite`]) |
//! | `log/` | the log ([`crate::segments`]) |

use crate::formats::Formats;
use crate::report::OpenError;
use crate::segments::layout::disk::{Disk, System};
use drover_wire::id::Hash;
use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long opening a store waits for other processes' calls of [`is_locked`].
const PROBE_MAX: Duration = Duration::from_secs(1);

/// The last format version that needs a migration of the data. [Later versions](super::marker) only add kinds of
/// records.
pub(crate) const VERSION: u32 = 2;
/// The advice that ends a message about a damaged database.
pub(crate) const RESTORE: &str = "Restore the folder from a backup, or move it away to start empty; nothing acknowledged in it was changed";
/// The control store's subfolder.
pub(crate) const CONTROL: &str = "control";
/// The log's subfolder.
pub(crate) const LOG: &str = "log";
/// The subfolder in which a repair keeps a temporary copy of the old store's control store.
pub(crate) const OLD_CONTROL: &str = "damaged";
/// The subfolder in which an import builds a store's replacement. A folder beside the store could be on another file
/// system, from which nothing can be renamed into place.
pub(crate) const STAGED: &str = "import";
/// The database's subfolder within the control store.
pub(crate) const DB: &str = "db";
/// The subfolder of the control store into which a rewrite copies the database.
pub(crate) const DB_NEW: &str = "db.new";
/// The subfolder of the control store to which a rewrite moves the database that it replaces.
pub(crate) const DB_OLD: &str = "db.old";
const LOCK: &str = "LOCK";
pub(crate) const FORMAT: &str = "FORMAT";
const CREATING: &str = "CREATING";
const FIRST_LINE: &str = "drover store";
/// The content of [`CREATING`] while a copy is made, so that an interrupted copy is not mistaken for a new store.
const COPY: &str = "copy\n";

/// One migration step, which upgrades a folder by one version. It must be idempotent, because an interrupted step is run
/// again.
pub(crate) type Step = fn(&Path, &Format) -> Result<(), OpenError>;

/// The contents of `FORMAT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    pub(crate) version: u32,
    /// The store's random id. Each commit of the control store repeats it, so that another store's database is
    /// recognised.
    pub(crate) store: [u8; 16],
}

/// The lock on a folder, released explicitly on drop.
///
/// Closing the file is not enough: a child process holds a copy of the descriptor between fork and exec, and the lock
/// lasts as long as any copy.
pub(crate) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "the lock on the data folder could not be released");
        }
    }
}

/// A locked store folder and its format.
pub(crate) struct Folder {
    pub(crate) format: Format,
    /// Whether the store has yet to be created. If so, call [`finish`] after creating it.
    pub(crate) is_new: bool,
    /// The lock on the folder, which is held until the store is closed.
    pub(crate) lock: Lock,
}

/// Wraps an I/O error with its file.
pub(crate) fn io(file: &Path, error: std::io::Error) -> OpenError {
    OpenError::Io {
        file: file.into(),
        error,
    }
}

fn unusable(file: impl Into<PathBuf>, reason: impl Into<String>) -> OpenError {
    OpenError::Unusable {
        file: file.into(),
        reason: reason.into(),
    }
}

fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().map_err(|e| io(path, e))
}

/// Makes a folder's entries durable.
pub(crate) fn sync_folder(folder: &Path) -> Result<(), OpenError> {
    drover_common::folder::sync(folder).map_err(|e| io(folder, e))
}

/// Locks an existing store and reads its format, without changing it. Refuses a store that needs a migration, and
/// (in `read`) one that is too new for this release.
pub(crate) fn enter_existing(folder: &Path) -> Result<Folder, OpenError> {
    let path = folder.join(FORMAT);
    if !exists(&path)? {
        // A copy that is still being made holds the lock.
        let is_copy = fs::read(folder.join(CREATING)).is_ok_and(|it| it == COPY.as_bytes());
        if is_copy && !is_locked(folder) {
            return Err(interrupted_copy(folder));
        }

        // A folder with other files gets a more specific error.
        if exists(folder)? {
            refuse_unexpected_entries(folder)?;
        }
        return Err(unusable(folder, "there is no store in this folder"));
    }

    let lock = lock(folder)?;
    let format = read(&path)?;
    if format.version < VERSION {
        return Err(unusable(
            path,
            format!(
                "this store has format {}; start drover once to bring it to format {VERSION}",
                format.version
            ),
        ));
    }
    Ok(Folder {
        format,
        is_new: false,
        lock,
    })
}

/// Takes the folder's exclusive lock, without waiting for it.
pub(crate) fn lock(folder: &Path) -> Result<Lock, OpenError> {
    let path = folder.join(LOCK);
    let mut options = File::options();
    let file = match options.create(true).truncate(false).write(true).open(&path) {
        // Fall back to locking a read-only descriptor. The kernel remounts a failing disk read-only, and its data can
        // still be rescued.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied
            ) =>
        {
            File::open(&path).or(Err(error))
        }
        opened => opened,
    };
    let file = file.map_err(|e| io(&path, e))?;

    // A process that only asks whether the store is locked holds a shared lock for a moment.
    let began = Instant::now();
    let mut locked = file.try_lock();
    while matches!(locked, Err(TryLockError::WouldBlock)) && !is_locked(folder) && began.elapsed() < PROBE_MAX
    {
        std::thread::sleep(Duration::from_millis(1));
        locked = file.try_lock();
    }

    match locked {
        Ok(()) => Ok(Lock(file)),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked(folder.into())),
        Err(TryLockError::Error(error)) => {
            let what = "has no file locks, so a second process could corrupt the store";
            Err(io(&path, drover_common::folder::explain(error, what)))
        }
    }
}

/// Whether somebody holds the folder's [`lock`].
pub(crate) fn is_locked(folder: &Path) -> bool {
    let Ok(file) = File::open(folder.join(LOCK)) else {
        return false;
    };
    // With a shared lock, two processes that ask at once do not take each other for the holder.
    let probe = file.try_lock_shared().map(|()| Lock(file));
    matches!(probe, Err(TryLockError::WouldBlock))
}

/// Whether the folder, which need not exist, is inside a store's folder.
pub(crate) fn is_within_store(folder: &Path) -> std::io::Result<bool> {
    let folder = std::path::absolute(folder)?;
    let parent = folder.ancestors().skip(1).find_map(|it| it.canonicalize().ok());
    Ok(parent.is_some_and(|it| it.ancestors().any(|it| it.join(FORMAT).is_file())))
}

/// Like [`enter`], for the target of a copy or repair: refuses a folder that is a store or is inside one.
pub(crate) fn enter_new(folder: &Path) -> Result<Folder, OpenError> {
    if is_within_store(folder).map_err(|e| io(folder, e))? {
        return Err(unusable(
            folder,
            "this is inside the folder of a store; name one outside",
        ));
    }

    let is_taken = || {
        unusable(
            folder,
            "there is a store in this folder already; name one that is missing or empty",
        )
    };
    if exists(&folder.join(FORMAT))? {
        return Err(is_taken());
    }
    let entered = enter_for(folder, COPY)?;
    if entered.is_new {
        Ok(entered)
    } else {
        Err(is_taken())
    }
}

/// Locks the folder and reads its format, which may be an older one. A missing or empty folder, or one whose creation was
/// interrupted, is prepared for a new store. An interrupted copy, or a folder with other files, is refused.
pub(crate) fn enter(folder: &Path) -> Result<Folder, OpenError> {
    enter_for(folder, "")
}

/// Locks the folder and reads its format or prepares a new store, for [`enter`] and [`enter_new`]. If the store is new,
/// `purpose` is written into the marker file [`CREATING`].
fn enter_for(folder: &Path, purpose: &str) -> Result<Folder, OpenError> {
    if !exists(folder)? {
        fs::create_dir_all(folder).map_err(|e| io(folder, e))?;
        if let Some(parent) = folder.parent().filter(|p| !p.as_os_str().is_empty()) {
            sync_folder(parent)?;
        }
    }
    // A folder of other files must not get a lock file. If it has one, another process may be creating a store there, so
    // its entries are judged only under the lock.
    let is_empty = refuse_unexpected_entries(folder);
    if !is_store(folder)? && !exists(&folder.join(LOCK))? {
        is_empty?;
    }

    let lock = lock(folder)?;
    // Fail early, with an explanation, on a file system that cannot sync folders.
    sync_folder(folder)?;

    // Look for `FORMAT` only now that the lock is held, when no other process can be creating a store here.
    let format_path = folder.join(FORMAT);
    if exists(&format_path)? {
        let format = read(&format_path)?;
        return Ok(Folder {
            format,
            is_new: false,
            lock,
        });
    }

    begin_creation(folder, purpose)?;
    let mut store = [0; 16];
    getrandom::fill(&mut store).map_err(|e| io(folder, std::io::Error::other(e)))?;
    Ok(Folder {
        format: Format {
            version: Formats::RELEASE.newest(),
            store,
        },
        is_new: true,
        lock,
    })
}

/// Prepares a folder for a new store. The folder must be locked and have no [`FORMAT`] file. This removes whatever an
/// interrupted earlier attempt has left there, and durably writes the marker file [`CREATING`].
fn begin_creation(folder: &Path, purpose: &str) -> Result<(), OpenError> {
    let creating = folder.join(CREATING);
    match fs::read(&creating) {
        Ok(begun) if begun == COPY.as_bytes() && purpose != COPY => return Err(interrupted_copy(folder)),
        Ok(_) => {
            // Creation never finished, so nothing here was ever acknowledged.
            tracing::warn!("the creation of this store was interrupted; starting over");
            for part in [CONTROL, LOG, OLD_CONTROL] {
                remove_folder(&folder.join(part))?;
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => refuse_unexpected_entries(folder)?,
        Err(error) => return Err(io(&creating, error)),
    }

    File::create(&creating)
        .and_then(|mut file| file.write_all(purpose.as_bytes()).and_then(|()| file.sync_all()))
        .map_err(|e| io(&creating, e))?;
    sync_folder(folder)
}

/// The error for a folder that is marked as an unfinished [`COPY`], with the remedy.
fn interrupted_copy(folder: &Path) -> OpenError {
    let remedy = if folder.join(STAGED).exists() {
        "an import was interrupted while it replaced this store: run drover import --replace again"
    } else {
        "this copy was interrupted before it was complete: make it again, or remove it"
    };
    unusable(folder, remedy)
}

/// Marks a new store as complete. Call it after its contents are synced.
pub(crate) fn finish(folder: &Path, format: &Format) -> Result<(), OpenError> {
    write(folder, format)?;
    remove_creating(folder)
}

/// Marks a store as unfinished, in the same way as a copy that is still being written. The store then cannot be opened
/// until [`finish`] is called.
pub(crate) fn mark_unfinished(folder: &Path) -> Result<(), OpenError> {
    let creating = folder.join(CREATING);
    fs::write(&creating, COPY)
        .and_then(|()| File::open(&creating)?.sync_all())
        .map_err(|e| io(&creating, e))?;
    sync_folder(folder)?;

    match fs::remove_file(folder.join(FORMAT)) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(io(folder, e)),
        _ => sync_folder(folder),
    }
}

/// Removes the marker file [`CREATING`], if it exists.
pub(crate) fn remove_creating(folder: &Path) -> Result<(), OpenError> {
    let path = folder.join(CREATING);
    match fs::remove_file(&path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) => Err(io(&path, e)),
        Ok(()) => sync_folder(folder),
    }
}

/// Removes a folder recursively, if it exists.
pub(crate) fn remove_folder(folder: &Path) -> Result<(), OpenError> {
    match fs::remove_dir_all(folder) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|e| io(folder, e)),
    }
}

/// Fails unless the folder's disk has `bytes` free.
pub(crate) fn check_room(folder: &Path, bytes: u64) -> Result<(), OpenError> {
    match System::Plain.free_bytes(folder) {
        Some(free) if free < bytes => {
            let full = format!(
                "this takes {bytes} bytes with the reserve that a store keeps free, and the disk has {free} left"
            );
            Err(io(folder, std::io::Error::new(ErrorKind::StorageFull, full)))
        }
        _ => Ok(()),
    }
}

/// Copies a folder recursively.
pub(crate) fn copy_folder(from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::create_dir(to).map_err(|e| io(to, e))?;
    for entry in fs::read_dir(from).map_err(|e| io(from, e))? {
        let from = entry.map_err(|e| io(from, e))?.path();
        let to = to.join(from.file_name().unwrap_or_default());
        if from.is_dir() {
            copy_folder(&from, &to)?;
        } else {
            // The permissions are not copied, because the copy must be writable.
            let mut file = File::open(&from).map_err(|e| io(&from, e))?;
            File::create(&to)
                .and_then(|mut copy| std::io::copy(&mut file, &mut copy))
                .map_err(|e| io(&to, e))?;
        }
    }
    Ok(())
}

/// Whether a folder is a store, finished or not.
pub(crate) fn is_store(folder: &Path) -> Result<bool, OpenError> {
    Ok(exists(&folder.join(FORMAT))? || is_unfinished(folder)?)
}

/// Whether a folder is a store that is being created or copied.
pub(crate) fn is_unfinished(folder: &Path) -> Result<bool, OpenError> {
    exists(&folder.join(CREATING))
}

pub(crate) fn refuse_unexpected_entries(folder: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(folder).map_err(|e| io(folder, e))? {
        let name = entry.map_err(|e| io(folder, e))?.file_name();
        // A new file system has lost+found, and LOCK is left by a start that lost the race for the lock.
        if name != LOCK && name != "lost+found" {
            return Err(unusable(
                folder,
                format!(
                    "this folder holds {name:?} but no {FORMAT}, so it is no Drover store. Name a new or empty folder, \
                     or, if a store was here, restore it from a backup"
                ),
            ));
        }
    }
    Ok(())
}

fn encode(format: &Format) -> String {
    let id: String = format.store.iter().map(|b| format!("{b:02x}")).collect();
    let lines = format!("{FIRST_LINE}\nversion {}\nid {id}\n", format.version);
    format!("{lines}check {:?}\n", Hash::of(&[lines.as_bytes()]))
}

/// Replaces the [`FORMAT`] file, atomically and durably.
pub(crate) fn write(folder: &Path, format: &Format) -> Result<(), OpenError> {
    let path = folder.join(FORMAT);
    let new = folder.join("FORMAT.new");
    File::create(&new)
        .and_then(|mut f| f.write_all(encode(format).as_bytes()).and_then(|()| f.sync_all()))
        .map_err(|e| io(&new, e))?;
    fs::rename(&new, &path).map_err(|e| io(&path, e))?;
    sync_folder(folder)
}

/// Reads a [`FORMAT`] file. Refuses one that is damaged or has a version that this release does not know.
pub(crate) fn read(path: &Path) -> Result<Format, OpenError> {
    const DAMAGED: &str = "this file is damaged. Restore the folder from a backup, or move it away to start empty; \
                           nothing in it was changed";
    let text = fs::read(path).map_err(|e| io(path, e))?;
    let text = std::str::from_utf8(&text).map_err(|_| unusable(path, DAMAGED))?;

    let parse = |text: &str| {
        let mut lines = text.lines();
        if lines.next()? != FIRST_LINE {
            return None;
        }
        let version: u32 = lines.next()?.strip_prefix("version ")?.parse().ok()?;
        // The third line may be something else in a later version, so a malformed id is only rejected further down.
        let id = lines.next()?.strip_prefix("id ").unwrap_or_default();
        let id = u128::from_str_radix(id, 16).unwrap_or_default();
        Some(Format {
            version,
            store: id.to_be_bytes(),
        })
    };
    let format = parse(text).ok_or_else(|| unusable(path, DAMAGED))?;

    // The version is checked before the rest of the file, because a later version may add lines, but keeps the first
    // two.
    let newest = Formats::RELEASE.newest();
    if format.version > newest {
        return Err(unusable(
            path,
            format!(
                "this store has format {}, written by a newer Drover; this one knows formats up to {newest}. \
                 Start the newer version, or restore a backup made before the upgrade",
                format.version
            ),
        ));
    }

    // The file must equal the encoding of what was parsed. This detects a malformed store id and a wrong checksum.
    if text != encode(&format) {
        return Err(unusable(path, DAMAGED));
    }
    Ok(format)
}

/// The format version of the store in `folder`, which may be in use. `None` if there is no store, or if its
/// `FORMAT` file is unreadable or names a version that is too new for this release.
pub fn version_in(folder: &Path) -> Option<u32> {
    let format = read(&folder.join(FORMAT));
    format.ok().map(|format| format.version)
}

/// Migrates a store to the current version. Each step is recorded before the next begins.
pub(crate) fn migrate(folder: &Path, mut format: Format, steps: &[Step]) -> Result<Format, OpenError> {
    let current = steps.len() as u32 + 1;
    while format.version < current {
        let step = format.version.checked_sub(1).and_then(|from| steps.get(from as usize)).ok_or_else(|| {
            unusable(
                folder.join(FORMAT),
                format!(
                    "this store has format {}, which this version can't bring up to {current}. Restore the \
                     folder from a backup, or move it away to start empty",
                    format.version
                ),
            )
        })?;
        tracing::info!(from = format.version, "migrating the store to the next format");
        step(folder, &format)?;
        format.version += 1;
        write(folder, &format)?;
    }
    Ok(format)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(folder: &Path, format: &Format) {
        write(folder, format).expect("writable");
    }

    #[test]
    fn asking_whether_a_store_is_locked_keeps_nobody_from_locking_it() {
        let folder = tempfile::tempdir().expect("temporary folder");
        let folder = folder.path();
        std::thread::scope(|scope| {
            let asker = scope.spawn(|| (0..5000).for_each(|_| _ = is_locked(folder)));
            while !asker.is_finished() {
                let _held = lock(folder).expect("nobody holds the lock");
                assert!(matches!(lock(folder), Err(OpenError::Locked(_))));
            }
        });
    }

    #[test]
    fn migration_runs_each_step_once_and_records_it() {
        fn first(folder: &Path, _: &Format) -> Result<(), OpenError> {
            fs::write(folder.join("step"), "1").map_err(|e| io(folder, e))
        }
        fn second(folder: &Path, _: &Format) -> Result<(), OpenError> {
            let text = fs::read_to_string(folder.join("step")).map_err(|e| io(folder, e))?;
            fs::write(folder.join("step"), text + "2").map_err(|e| io(folder, e))
        }
        fn fails(folder: &Path, _: &Format) -> Result<(), OpenError> {
            Err(unusable(folder, "no"))
        }
        let folder = tempfile::tempdir().expect("temporary folder");
        let old = Format {
            version: 1,
            store: [7; 16],
        };
        put(folder.path(), &old);
        // The second step fails: the first one stays done.
        migrate(folder.path(), old, &[first, fails]).expect_err("fails");
        let text = fs::read_to_string(folder.path().join(FORMAT)).expect("there");
        assert_eq!(
            text,
            encode(&Format {
                version: 2,
                store: [7; 16]
            })
        );
        let reached = migrate(
            folder.path(),
            Format {
                version: 2,
                store: [7; 16],
            },
            &[first, second],
        );
        assert_eq!(reached.expect("migrates").version, 3);
        assert_eq!(
            fs::read_to_string(folder.path().join("step")).expect("there"),
            "12"
        );
    }

    #[test]
    fn an_unfinished_creation_is_restarted() {
        let folder = tempfile::tempdir().expect("temporary folder");
        fs::write(folder.path().join(CREATING), "").expect("writable");
        fs::create_dir(folder.path().join(CONTROL)).expect("writable");
        fs::write(folder.path().join(CONTROL).join("half"), "half").expect("writable");
        assert!(enter(folder.path()).expect("enters").is_new);
        assert!(!folder.path().join(CONTROL).exists());
    }
}
