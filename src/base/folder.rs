//! Creating and probing data folders, and writing private files in them.

use crate::base::config::Key;
use crate::base::failure::Failure;
use drover_storage::folder::sync_if_supported;
use std::fs::DirBuilder;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Creates a folder and its parents with mode 0700, unless they exist. The error names the setting `key`. Its exit code
/// is 78 if the path cannot be a folder, access is denied or the file system is read-only, and otherwise 69.
pub(crate) fn make_private(key: Key, folder: &Path) -> Result<(), Failure> {
    create_private(folder).map_err(|error| {
        let what = format!(
            "{}: {} can't be used as a folder: {error}{}",
            key.name(),
            folder.display(),
            super::sandbox::hint(folder).unwrap_or_default()
        );
        match error.kind() {
            ErrorKind::AlreadyExists
            | ErrorKind::NotADirectory
            | ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput => Failure::config(what).writing(&error),
            _ => Failure::unavailable(what),
        }
    })
}

/// As [`make_private`], with the system's own error.
pub(crate) fn create_private(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Writes a file atomically and durably, with mode 0600. Creates its folder if necessary.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().unwrap_or(&path);
    create_private(folder)?;

    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    sync_if_supported(folder)
}

/// Checks that a folder is writable, by creating and removing a hidden file.
///
/// # Errors
/// The error of either step.
pub(crate) fn probe_folder(folder: &Path) -> io::Result<()> {
    // The file's name is random instead of being made from the process id, because nodes in different containers may
    // share the folder and have the same process id.
    let file = folder.join(format!(".drover-probe-{:x}", u64::from_le_bytes(super::random())));
    std::fs::write(&file, b"probe")?;
    std::fs::remove_file(&file)
}
