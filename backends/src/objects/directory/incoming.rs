//! The folder `.incoming/`, which holds the bytes of unfinished uploads.
//!
//! An upload in progress has a *staging* file of its own, on which it holds a lock. When it breaks, that file becomes
//! the *partial* file of its object's name, and so replaces any earlier one. A file's name begins with a hash of its
//! workspace and a hash of its object's name, so that every process can find the files of either.

use super::none_if_missing;
use crate::objects::ObjectName;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

pub(super) const FOLDER: &str = ".incoming";
/// How long an interrupted upload can be resumed.
const RESUMABLE: Duration = Duration::from_secs(86_400);

/// What the keys of a workspace's files begin with. `realm_prefix` is the first component of its objects' names.
fn workspace_key(realm_prefix: &str) -> String {
    format!("{FOLDER}/.{}.", blake3::hash(realm_prefix.as_bytes()))
}

/// The key of the object's partial file. A key is a path relative to the root.
pub(super) fn partial_key(name: &ObjectName) -> String {
    let realm_prefix = name.as_str().split('/').next().unwrap_or_default();
    let name_hash = blake3::hash(name.as_str().as_bytes());
    format!("{}{name_hash}", workspace_key(realm_prefix))
}

/// The key for a new staging file of the object.
pub(super) fn new_staging_key(name: &ObjectName) -> io::Result<String> {
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{}.{random:016x}", partial_key(name)))
}

/// The keys of all files in the folder.
pub(super) fn keys(root: &Path) -> io::Result<Vec<String>> {
    let mut keys = Vec::new();
    for entry in none_if_missing(fs::read_dir(root.join(FOLDER)))?
        .into_iter()
        .flatten()
    {
        let entry = entry?;
        if let Some(file_name) = entry.file_name().to_str()
            && !entry.file_type().is_ok_and(|kind| kind.is_dir())
        {
            keys.push(format!("{FOLDER}/{file_name}"));
        }
    }
    Ok(keys)
}

/// Whether any process is writing one of the object's staging files. `keys` is the result of [`keys`].
pub(super) fn is_being_written(root: &Path, keys: &[String], name: &ObjectName) -> bool {
    // The file is opened for writing, since NFS grants no exclusive lock otherwise.
    let is_locked = |key: &String| {
        let file = File::options().write(true).open(root.join(key));
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    };
    let prefix = format!("{}.", partial_key(name));
    keys.iter().filter(|key| key.starts_with(&prefix)).any(is_locked)
}

/// Deletes the object's partial file, if it has one.
pub(super) fn delete_partial(root: &Path, name: &ObjectName) -> io::Result<()> {
    none_if_missing(fs::remove_file(root.join(partial_key(name)))).map(drop)
}

/// Deletes all files of a workspace. Its uploads in progress can then be neither published nor resumed.
pub(super) fn delete_workspace(root: &Path, realm_prefix: &str) -> io::Result<()> {
    let prefix = workspace_key(realm_prefix);
    for key in keys(root)?.iter().filter(|key| key.starts_with(&prefix)) {
        none_if_missing(fs::remove_file(root.join(key)))?;
    }
    Ok(())
}

/// Deletes the files that have not been written to for longer than [`RESUMABLE`].
pub(super) fn expire(root: &Path) -> io::Result<()> {
    for key in keys(root)? {
        let path = root.join(key);
        let modified = none_if_missing(fs::symlink_metadata(&path).and_then(|meta| meta.modified()))?;
        if modified.is_some_and(|at| at.elapsed().is_ok_and(|age| age > RESUMABLE)) {
            none_if_missing(fs::remove_file(path))?;
        }
    }
    Ok(())
}
