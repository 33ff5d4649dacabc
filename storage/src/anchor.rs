//! Notices that a store's folder was moved or replaced.

use drover_common::folder::Space;
use std::fs::{self, File};
use std::io;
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
        Space::of_file(&self.file)
    }
}
