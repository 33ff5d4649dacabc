//! What opening, verifying and repairing a store report.

use std::path::PathBuf;

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the store (exit code 69).
    #[error("{0}: another process has this store open: stop it first")]
    Locked(PathBuf),
    /// The folder holds no store, a damaged one, or one that a newer Drover wrote (exit code 78).
    #[error("{file}: {reason}")]
    Unusable {
        /// The file or folder concerned.
        file: PathBuf,
        /// What is wrong and what to do about it.
        reason: String,
    },
    /// The operating system refused (exit code 69, or 78 if access is denied).
    #[error("{file}: {error}")]
    Io {
        /// The file or folder concerned.
        file: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
}

/// A place where a store's files differ from what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The affected file.
    pub file: PathBuf,
    /// The byte offset at which the damage starts.
    pub offset: u64,
    /// What is wrong.
    pub what: String,
}

/// The result of verifying a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Segments of the log that were read.
    pub segments: u64,
    /// The number of records in the segments that were read.
    pub records: u64,
    /// The number of bytes in the segments that were read.
    pub bytes: u64,
    /// Damage that prevents the store from opening, or makes some of it unreadable.
    pub damage: Vec<Damage>,
    /// Faults that the relay repairs by itself without loss, such as a torn tail or a damaged index.
    pub mended: Vec<Damage>,
}

/// The result of repairing a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// Number of log records saved.
    pub records: u64,
    /// The number of losses in the log: one for each partly damaged commit, each unparsable stretch of a segment and
    /// each unreadable segment.
    pub damaged_commits: u64,
    /// The damage found in the old store. The new store may lack the data concerned.
    pub damage: Vec<Damage>,
}
