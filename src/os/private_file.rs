//! Files and folders that only their owner may read.

use drover_common::atomic_file::{self, IfExists};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Creates a folder and its parents with mode 0700, unless they exist.
pub(crate) fn create_private(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Writes a file atomically and durably, with mode 0600. Creates its folder if necessary.
pub(crate) fn write_private(path: &Path, content: &[u8], if_exists: IfExists) -> io::Result<()> {
    create_private(path.parent().unwrap_or(path))?;
    atomic_file::write(path, content, 0o600, if_exists)
}
