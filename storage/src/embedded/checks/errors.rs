//! The errors with which the checks refuse a database.

use crate::embedded::layout::format::RESTORE;
use crate::report::OpenError;
use std::path::PathBuf;

/// The error for a damaged file, with the advice to restore the store.
pub(crate) fn damaged(file: PathBuf, what: impl std::fmt::Display) -> OpenError {
    OpenError::Unusable {
        file,
        reason: format!("{what}. {RESTORE}"),
    }
}

/// The error for an unexpected folder inside the database, which would make fjall panic.
pub(super) fn unexpected_folder(folder: PathBuf) -> OpenError {
    OpenError::Unusable {
        file: folder,
        reason: "unexpected folder in the store; move it elsewhere".into(),
    }
}
