//! Log priorities for systemd's journal. The journal reads a line's priority from a prefix such as `<4>`, and strips
//! that prefix.

use std::os::fd::AsFd;
use tracing::Level;

/// Whether this output leads to the journal. `JOURNAL_STREAM` names that stream's device and inode. The variable alone
/// proves nothing, since a child whose output is redirected inherits it.
pub(super) fn is_at(output: impl AsFd) -> bool {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| {
        rustix::fs::fstat(output).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
    })
}

/// The prefix that gives a line the journal's priority for `level`.
pub(super) fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}
