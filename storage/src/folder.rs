//! What stores need of their folders: that they stay in place, have space, and can be synced and locked.

use rustix::fs::StatVfs;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// The health message of a store whose folder was moved or replaced.
pub(crate) const MOVED: &str = "its folder was moved away or replaced";

/// Notices when a path stops naming the folder that was opened. Open files would still accept writes then, but the
/// next start would not find them.
///
/// It watches either the folder itself or a permanent file in it. Watching a file also detects an archive that was
/// unpacked over the folder.
pub struct Anchor {
    path: PathBuf,
    /// The folder to name in log messages, which may show only paths that the operator has configured.
    shown: PathBuf,
    /// The folder or file that `path` named at first. It is kept open, so that nothing else can get its inode.
    file: File,
    /// The device and inode of `file`.
    identity: (u64, u64),
    is_away: AtomicBool,
}

impl Anchor {
    /// Watches for a move or replacement of the `SYNCED` file in `folder`, a subfolder of the store. Log messages name
    /// the parent of `folder`, which is the path that the operator has configured.
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        Self::shown_as(&folder.join("SYNCED"), folder.parent().unwrap_or(folder))
    }

    /// Watches `path`. Log messages name `shown` instead.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn shown_as(path: &Path, shown: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let opened = file.metadata()?;
        Ok(Self {
            path: path.into(),
            shown: shown.into(),
            file,
            identity: (opened.dev(), opened.ino()),
            is_away: AtomicBool::new(false),
        })
    }

    /// Whether the path still names what was opened. It costs one `stat`, and logs each change of the answer.
    pub fn is_in_place(&self) -> bool {
        let is_away = !fs::metadata(&self.path).is_ok_and(|now| (now.dev(), now.ino()) == self.identity);
        let was_away = self.is_away.swap(is_away, Ordering::Relaxed);

        let folder = self.shown.display();
        if is_away && !was_away {
            tracing::error!(%folder, "the store's folder was moved or replaced: writes are refused until it is back. If its files were overwritten, restart");
        } else if was_away && !is_away {
            tracing::info!(%folder, "the store's folder is back");
        }
        !is_away
    }

    /// The space on the file system of the folder that was opened, even if the folder has been moved since. See
    /// [`Space::of`].
    pub(crate) fn space(&self) -> Option<Space> {
        Space::reported(&rustix::fs::fstatvfs(&self.file).ok()?)
    }
}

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

/// Adds the remedy to an error that means that the file system lacks a feature.
pub(crate) fn explain(error: io::Error, what: &str) -> io::Error {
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
        assert!(Anchor::shown_as(proc, proc).expect("opens").space().is_none());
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
