//! What opening, verifying and repairing a store report.

use std::path::PathBuf;

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the store (exit code 69).
    #[error("{0}: another process has this store open: stop it first")]
    Locked(PathBuf),
    /// Written by a newer Drover, damaged, or not a store (exit code 78): names the file and what to do.
    #[error("{file}: {reason}")]
    Unusable {
        /// The file or folder concerned.
        file: PathBuf,
        /// What is wrong and what to do about it.
        reason: String,
    },
    /// The operating system refused (exit code 69).
    #[error("{file}: {error}")]
    Io {
        /// The file or folder concerned.
        file: PathBuf,
        /// What it said.
        error: std::io::Error,
    },
}

/// Something that is not as it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Where.
    pub file: PathBuf,
    /// From which byte on.
    pub offset: u64,
    /// What is wrong.
    pub what: String,
}

/// What looking at every byte of a store found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Segments of the log that were read.
    pub segments: u64,
    /// Records in them.
    pub records: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// What is wrong; nothing, one hopes. The store does not open, or not all of it can be read.
    pub damage: Vec<Damage>,
    /// What is not as it should be and was left by a crash: the next opening puts it right, and nothing is lost.
    pub mended: Vec<Damage>,
}

/// What was saved of a damaged store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// Records of the log.
    pub records: u64,
    /// Commits of the log that were damaged, wholly or in part.
    pub damaged_commits: u64,
    /// What is damaged or missing in the old store, so that something may be missing in the new one.
    pub damage: Vec<Damage>,
}
