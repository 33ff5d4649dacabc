//! Creating and probing data folders.

use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::os::private_file::create_private;
use std::io::ErrorKind;
use std::path::Path;

/// Creates a folder and its parents with mode 0700, unless they exist. The error names the setting `key`. Its exit code
/// is 78 if the path cannot be a folder, access is denied or the file system is read-only, and otherwise 69.
pub(crate) fn make_private(key: Key, folder: &Path) -> Result<(), Failure> {
    create_private(folder).map_err(|error| {
        let what = format!(
            "{}: {} can't be used as a folder: {error}{}",
            key.name(),
            folder.display(),
            crate::os::sandbox::hint(folder).unwrap_or_default()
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

/// Checks that a folder is writable, by creating and removing a hidden file.
///
/// # Errors
/// The error of either step.
pub(crate) fn probe_folder(folder: &Path) -> std::io::Result<()> {
    // The file's name is random instead of being made from the process id, because nodes in different containers may
    // share the folder and have the same process id.
    let file = folder.join(format!(".drover-probe-{:x}", u64::from_le_bytes(super::random())));
    let written = std::fs::write(&file, b"probe");
    // A full disk leaves an empty file.
    written.and(std::fs::remove_file(&file))
}

/// Whether a write has failed for lack of space.
pub(crate) fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The warning to give if `copy` (a snapshot, a repaired store or an archive) is on tmpfs or a container's overlay.
/// There is none if the data folder is on the same kind of file system.
pub(crate) fn warning_if_temporary(config: &Config, copy: &Path) -> Option<String> {
    let kind = |path: &Path| rustix::fs::statfs(path).ok().map(|system| system.f_type);
    // TMPFS_MAGIC and OVERLAYFS_SUPER_MAGIC.
    let place = match kind(copy).filter(|copy| Some(*copy) != kind(&config.data_dir())) {
        Some(0x0102_1994) => "in memory (tmpfs) and is lost at a restart",
        Some(0x794c_7630) => "in the container's own file system and is lost with the container",
        _ => return None,
    };
    Some(format!(
        "warning: {} is {place}: move it to a disk or a volume",
        copy.display()
    ))
}
