//! The inodes of the data's disks. Each file and folder takes one. A disk that has run out of them refuses new files with
//! the same error as a full one, although it shows free space.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A disk with fewer free inodes than this counts as having none, since a failed write may have given a few back.
const FREE_MIN: u64 = 16;
/// How the system and Rust's `ErrorKind` describe `ENOSPC`.
const NO_SPACE: [&str; 2] = ["No space left on device", "no storage space"];

/// The folders that [`explain`] looks at, each with the words that stand for it in a message.
static FOLDERS: OnceLock<Vec<(&str, PathBuf)>> = OnceLock::new();

/// The inodes of a file system.
pub(crate) struct Inodes {
    pub(crate) total: u64,
    /// The inodes that an unprivileged process may still use.
    pub(crate) free: u64,
}

impl Inodes {
    /// The inodes of the folder's file system. `None` if they cannot be read, or have no fixed number, as on btrfs.
    pub(crate) fn of(folder: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(folder).ok()?;
        (stat.f_files > 0).then_some(Self {
            total: stat.f_files,
            free: stat.f_favail,
        })
    }
}

/// Has [`explain`] look at the disks of these folders, and call each by the words beside it. Only the first call has an
/// effect.
pub(crate) fn watch(folders: Vec<(&'static str, PathBuf)>) {
    let _ = FOLDERS.set(folders);
}

/// If `message` reports a full disk, and one of the data's disks has run out of inodes, adds that to it.
///
/// This works on the text because the error comes from every place that creates a file, including the store's libraries,
/// which log it themselves. What is added needs no escaping in JSON.
pub(crate) fn explain(message: &str) -> Cow<'_, str> {
    let Some(words) = NO_SPACE.into_iter().find(|words| message.contains(words)) else {
        return message.into();
    };

    for (name, folder) in FOLDERS.get().into_iter().flatten() {
        // The folder may be the very thing that could not be created.
        let inodes = folder.ancestors().find(|path| path.exists()).and_then(Inodes::of);
        if inodes.is_some_and(|inodes| inodes.free < FREE_MIN) {
            let explained = format!("{words}: the disk of {name} has run out of inodes, see df -i");
            return message.replacen(words, &explained, 1).into();
        }
    }
    message.into()
}
