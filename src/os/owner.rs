//! File owners in error messages.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A suffix for a "permission denied" message that names our user and the owner of the file, or of its nearest visible
/// parent. Empty for other errors. If systemd hides the path, the suffix says that instead.
pub(crate) fn owner_hint(path: &Path, error: &std::io::Error) -> String {
    if let Some(hint) = super::sandbox::hint(path) {
        return hint;
    }

    let visible = path
        .ancestors()
        .find_map(|path| Some((path, path.metadata().ok()?.uid())));
    match visible {
        Some((path, owner)) if error.kind() == std::io::ErrorKind::PermissionDenied => format!(
            "; {path:?} is owned by {}, and Drover runs as {}",
            user(owner),
            user(rustix::process::geteuid().as_raw())
        ),
        _ => String::new(),
    }
}

/// The user's name, or the number if it has none.
pub(crate) fn user(uid: u32) -> String {
    let uid = uid.to_string();
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();

    // Each line has the form `NAME:PASSWORD:UID:…`.
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&uid));
    entry
        .and_then(|line| line.split(':').next())
        .unwrap_or(&uid)
        .to_owned()
}
