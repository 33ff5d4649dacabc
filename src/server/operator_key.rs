//! `operator.key` in the data folder: regenerated at each start unless another relay runs on that folder, and readable
//! only by the relay's user. It lets anyone who can read the data folder manage the running relay without the operator
//! token. Merely reaching the private listener is not enough.

use crate::base::folder::is_full;
use drover_common::atomic_file::{self, IfExists};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

const NAME: &str = "operator.key";

pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(NAME)
}

/// The content of `operator.key`, and the lock that a running relay holds on that file.
pub(crate) struct Held {
    pub(crate) key: String,
    /// Whether another relay was already running on this data folder, so that both use the same key. That is possible
    /// if their stores differ, since a store need not be in the data folder.
    pub(crate) is_shared: bool,
    /// Holds a shared lock, by which another relay sees that the key is in use.
    _file: File,
}

/// Returns the operator key, and holds a shared lock on its file. The key is generated anew, unless another running
/// relay holds the current one, or the disk is full.
///
/// # Errors
/// If the folder is not writable, or the system's random number generator fails.
pub(crate) fn hold(data_dir: &Path) -> io::Result<Held> {
    let is_shared =
        File::open(path(data_dir)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
    let key = if is_shared {
        read(data_dir)?
    } else {
        renew(data_dir).or_else(|error| match read(data_dir) {
            // A relay serves reads on a full disk, so the last start's key has to do. A crash may have left it incomplete.
            Ok(key) if is_full(&error) && blake3::Hash::from_hex(&key).is_ok() => Ok(key),
            _ => Err(error),
        })?
    };
    let file = File::open(path(data_dir))?;
    // Not every file system supports locks, so a failure to lock is ignored.
    let _ = file.try_lock_shared();
    Ok(Held {
        key,
        is_shared,
        _file: file,
    })
}

fn renew(data_dir: &Path) -> io::Result<String> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let key = blake3::Hash::from(random).to_hex().to_string();

    atomic_file::write(&path(data_dir), key.as_bytes(), 0o600, IfExists::Replace)?;
    Ok(key)
}

/// The key of the relay that runs on this data folder.
///
/// # Errors
/// If the file cannot be read: no relay runs there, or it runs as another user.
pub(crate) fn read(data_dir: &Path) -> io::Result<String> {
    let path = path(data_dir);
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    fs::read_to_string(&path)
        .map(|key| key.trim().to_owned())
        .map_err(named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn the_key_is_private_and_made_anew() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(path(folder.path()), "readable by others").unwrap();
        let first = renew(folder.path()).unwrap();
        assert_eq!((read(folder.path()).unwrap(), first.len()), (first.clone(), 64));
        let mode = fs::metadata(folder.path().join(NAME))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_ne!(renew(folder.path()).unwrap(), first);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
