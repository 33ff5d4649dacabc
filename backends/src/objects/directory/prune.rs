//! Removes the directories that deleted objects have left empty. They would keep the names of deleted workspaces, and the
//! ids of their groups. The system removes only an empty directory, so no object can be lost.

use super::{lock, none_if_missing};
use crate::objects::ObjectName;
use drover_storage::workspaces::workspace_name;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The errors from removing a directory that are no failure: it is in use or already gone, or the operator has made it
/// a mount or a symbolic link.
const STAYS: [ErrorKind; 5] = [
    ErrorKind::DirectoryNotEmpty,
    ErrorKind::AlreadyExists,
    ErrorKind::NotFound,
    ErrorKind::ResourceBusy,
    ErrorKind::NotADirectory,
];

/// Prunes every workspace that has had an object. `publishing` is held for each removal.
pub(super) fn all(root: &Path, publishing: &Mutex<()>) -> io::Result<()> {
    let is_workspace = |name: &str| workspace_name(name).is_some() || ObjectName::realm_hash(name).is_some();
    for directory in directories(root, is_workspace)? {
        // A directory without any group may have been prepared by the operator, for example with a quota.
        if remove_groups(&directory, publishing)? > 0 {
            remove_if_empty(&directory, publishing)?;
        }
    }
    Ok(())
}

/// Prunes the directory of one realm.
pub(super) fn realm(directory: &Path, publishing: &Mutex<()>) -> io::Result<()> {
    remove_groups(directory, publishing)?;
    remove_if_empty(directory, publishing).map(drop)
}

/// Prunes the directories of the group and the realm of one object, whose path is `object`.
pub(super) fn parents(object: &Path, publishing: &Mutex<()>) -> io::Result<()> {
    for directory in object.ancestors().skip(1).take(2) {
        if !remove_if_empty(directory, publishing)? {
            break;
        }
    }
    Ok(())
}

/// Removes a realm's empty group directories, and returns how many.
fn remove_groups(realm: &Path, publishing: &Mutex<()>) -> io::Result<usize> {
    let mut removed = 0;
    for group in directories(realm, |name| blake3::Hash::from_hex(name).is_ok())? {
        removed += usize::from(remove_if_empty(&group, publishing)?);
    }
    Ok(removed)
}

/// Removes the directory if it is empty, and returns whether it has done so.
fn remove_if_empty(directory: &Path, publishing: &Mutex<()>) -> io::Result<bool> {
    let _publishing = lock(publishing);
    match fs::remove_dir(directory) {
        Ok(()) => Ok(true),
        Err(error) if STAYS.contains(&error.kind()) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The directories in `parent` whose names are wanted.
fn directories(parent: &Path, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in none_if_missing(fs::read_dir(parent))?.into_iter().flatten() {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_wanted) && entry.path().is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}
