//! Follows a symbolic link only where the kernel would.
//!
//! The kernel can refuse a link, as `fs.protected_symlinks` does with another user's in `/tmp`. `canonicalize` alone
//! would get around that, because it only reads the link's text.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The name that a new file must get in order to replace the file at `path`. That is the target if `path` is a link to
/// something that exists, so that the link stays.
pub(crate) fn file_to_replace(path: &Path) -> io::Result<PathBuf> {
    if !path.is_symlink() {
        return std::path::absolute(path);
    }
    let reached = match path.metadata() {
        Ok(reached) => reached,
        Err(error) if error.kind() == ErrorKind::NotFound => return std::path::absolute(path),
        Err(error) => {
            let message = format!("the system does not follow this symbolic link: {error}");
            return Err(io::Error::new(error.kind(), message));
        }
    };

    let target = path.canonicalize()?;
    let named = target.symlink_metadata()?;
    if named.dev() != reached.dev() || named.ino() != reached.ino() {
        return Err(io::Error::other(
            "this symbolic link or its target has just been replaced",
        ));
    }
    Ok(target)
}
