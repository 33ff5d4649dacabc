//! Writes a small file, such as a key, so that neither a reader nor a crash finds it half written.
//!
//! The content goes into a hidden file in the same folder, which is synced and renamed. Then the folder is synced, if its
//! file system can do that. So the file is always a new one, and belongs to the calling thread's user. A symbolic link at
//! its path is not followed, and a file that is a mount point cannot be replaced.

use crate::folder::sync_if_supported;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// What a write does if its path is taken, which another process may bring about at any moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    /// Replaces the file.
    Replace,
    /// Leaves the file as it is, and succeeds. The caller reads the file to learn whose content it has.
    Keep,
    /// Leaves the file as it is, and fails with [`ErrorKind::AlreadyExists`].
    Refuse,
}

/// Writes a file atomically and durably. It gets the permissions `mode`, whatever the umask. Its folder must exist.
///
/// # Errors
/// The system's error, which does not name the file. The path is as it was then, unless only the folder's sync has failed.
pub fn write(path: &Path, content: &[u8], mode: u32, if_exists: IfExists) -> io::Result<()> {
    Staged::new(path, content, mode)?.publish(if_exists)
}

/// The two halves of [`write()`], for a caller that checks the new file or changes its owner in between. If this is
/// dropped, the new file is removed.
pub struct Staged {
    hidden: NamedTempFile,
    path: PathBuf,
}

impl Staged {
    /// Writes `content` to a hidden file beside `path`.
    ///
    /// # Errors
    /// As [`write()`].
    pub fn new(path: &Path, content: &[u8], mode: u32) -> io::Result<Self> {
        let path = std::path::absolute(path)?;

        // The hidden file is named after the real one, so that an operator can tell what a crash has left behind.
        let mut prefix = OsString::from(".");
        prefix.push(path.file_name().unwrap_or_default());
        prefix.push(".");
        let create = |hidden: &Path| {
            File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(hidden)
        };
        let hidden = tempfile::Builder::new()
            .prefix(&prefix)
            .make_in(folder_of(&path), create)?;

        // This only gives back what the umask has taken, so a file system without modes may refuse it.
        let _ = hidden.as_file().set_permissions(Permissions::from_mode(mode));
        hidden.as_file().write_all(content)?;
        Ok(Self { hidden, path })
    }

    /// The hidden file.
    pub fn file(&self) -> &File {
        self.hidden.as_file()
    }

    /// The path of the hidden file.
    pub fn hidden_path(&self) -> &Path {
        self.hidden.path()
    }

    /// Syncs the file, gives it its name, and syncs the folder.
    ///
    /// # Errors
    /// As [`write()`].
    pub fn publish(self, if_exists: IfExists) -> io::Result<()> {
        self.file().sync_all()?;

        if if_exists == IfExists::Replace {
            self.hidden.persist(&self.path)?;
        } else if let Err(error) = rename_unless_taken(self.hidden, &self.path) {
            let is_kept = if_exists == IfExists::Keep && error.kind() == ErrorKind::AlreadyExists;
            if !is_kept {
                return Err(error);
            }
        }

        // A file that is kept needs this too, since the process that has created it may not have come so far.
        sync_if_supported(folder_of(&self.path))
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Gives `hidden` the name `path`, or fails with [`ErrorKind::AlreadyExists`].
fn rename_unless_taken(hidden: NamedTempFile, path: &Path) -> io::Result<()> {
    match hidden.persist_noclobber(path) {
        Ok(_) => Ok(()),
        Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => Err(failed.error),
        // That needs `RENAME_NOREPLACE` or hard links, and some shares have neither.
        Err(failed) => claim_and_rename(failed.file, path),
    }
}

/// Takes the name `path` with an empty file, which only one process can create, and replaces that with `hidden`. A reader
/// or a crash may find the empty file, but no other process's content is ever replaced.
fn claim_and_rename(hidden: NamedTempFile, path: &Path) -> io::Result<()> {
    File::create_new(path)?;
    if let Err(failed) = hidden.persist(path) {
        let _ = fs::remove_file(path);
        return Err(failed.error);
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt as _, symlink};

    #[test]
    fn only_a_replacement_changes_a_file_that_has_appeared_meanwhile() {
        for (if_exists, outcome, content) in [
            (IfExists::Replace, Ok(()), "ours"),
            (IfExists::Keep, Ok(()), "theirs"),
            (IfExists::Refuse, Err(ErrorKind::AlreadyExists), "theirs"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("key");

            let ours = Staged::new(&path, b"ours", 0o600).unwrap();
            assert!(!path.exists());
            write(&path, b"theirs", 0o600, if_exists).unwrap();

            assert_eq!(ours.publish(if_exists).map_err(|error| error.kind()), outcome);
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(folder.path().read_dir().unwrap().count(), 1, "{if_exists:?}");
        }
    }

    #[test]
    fn a_file_is_created_once_also_without_hard_links() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        let create = |content| claim_and_rename(Staged::new(&path, content, 0o600).unwrap().hidden, &path);

        create(b"first").unwrap();
        assert_eq!(create(b"later").unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn the_mode_is_the_stated_one_whatever_the_umask_and_the_old_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        for mode in [0o666, 0o600, 0o644] {
            write(&path, b"text", mode, IfExists::Replace).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, mode);
        }
    }

    #[test]
    fn nothing_is_written_through_a_symbolic_link() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("link");
        let target = folder.path().join("target");
        symlink(&target, &link).unwrap();

        write(&link, b"text", 0o600, IfExists::Keep).unwrap();
        assert!(link.is_symlink() && !target.exists());
        write(&link, b"text", 0o600, IfExists::Replace).unwrap();
        assert!(!link.is_symlink() && !target.exists());
    }
}
