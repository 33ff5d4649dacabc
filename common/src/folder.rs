//! Syncs a folder, and measures the space on its file system.

use rustix::fs::StatVfs;
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The space on a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The size of the file system.
    pub total_bytes: u64,
    /// What an unprivileged process may still write.
    pub free_bytes: u64,
}

impl Space {
    /// The space on the folder's file system. `None` if that cannot be read, or if the file system reports no size, as
    /// ramfs or FUSE without `statfs` does. Such a file system need not be full, so the caller should attempt its
    /// write.
    pub fn of(folder: &Path) -> Option<Self> {
        Self::reported(&rustix::fs::statvfs(folder).ok()?)
    }

    /// As [`Self::of`], for the file system of an open file or folder.
    pub fn of_file(file: &File) -> Option<Self> {
        Self::reported(&rustix::fs::fstatvfs(file).ok()?)
    }

    fn reported(stat: &StatVfs) -> Option<Self> {
        (stat.f_blocks > 0).then(|| Self {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }
}

/// Makes the folder's entries durable.
///
/// # Errors
/// [`ErrorKind::Unsupported`], with the remedy, if the file system cannot do that.
pub fn sync(folder: &Path) -> io::Result<()> {
    let what = "cannot sync a directory, so a crash could lose acknowledged data";
    File::open(folder)?
        .sync_all()
        .map_err(|error| explain(error, what))
}

/// Like [`sync`], but succeeds if the file system cannot sync folders. For archives and keys, not for acknowledged data.
///
/// # Errors
/// Any other failure.
pub fn sync_if_supported(folder: &Path) -> io::Result<()> {
    match sync(folder) {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
        synced => synced,
    }
}

/// Adds the remedy to an error that means that the file system lacks a feature. `what` continues "this file system".
pub fn explain(error: io::Error, what: &str) -> io::Error {
    let remedy = "Use a folder on a local disk or a block volume (ext4, XFS)";
    match Errno::from_io_error(&error) {
        Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOLCK) => io::Error::new(
            ErrorKind::Unsupported,
            format!("this file system {what} ({error}). {remedy}"),
        ),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        let proc = Path::new("/proc");
        assert!(Space::of(proc).is_none());
        assert!(Space::of_file(&File::open(proc).expect("opens")).is_none());
        let space = Space::of(Path::new(env!("CARGO_MANIFEST_DIR"))).expect("has a size");
        assert!((1..space.total_bytes).contains(&space.free_bytes), "{space:?}");
    }

    #[test]
    fn a_missing_feature_is_named_with_the_remedy() {
        // Like some network file systems, procfs cannot sync a directory.
        let said = sync(Path::new("/proc")).expect_err("fails").to_string();
        assert!(
            said.contains("cannot sync a directory") && said.contains("local disk"),
            "{said}"
        );
        assert_eq!(explain(Errno::NOLCK.into(), "").kind(), ErrorKind::Unsupported);
        assert_eq!(explain(Errno::NOSPC.into(), "").kind(), ErrorKind::StorageFull);
    }
}
