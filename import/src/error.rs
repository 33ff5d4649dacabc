//! Why a conversion fails.

use std::fmt::Display;
use std::io;

/// Advice for a backup that was unpacked and packed again.
pub(crate) const REPACKED: &str = "A backup's members must be in their original order, without folders. To pack one that was \
     unpacked, run this beside its manifest.json: jq -r 'if .relay == \"drover\" then .entries[].name, \"manifest.json\" \
     else \"manifest.json\", .entries[].name end' manifest.json | tar -cf ../packed.tar -T -";

/// Why a conversion failed. The messages quote no data from the imported file, except the name of a workspace, a table
/// or a file in a tar archive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file is unreadable, damaged or of an unknown schema, or a row is not acceptable.
    #[error("{0}")]
    Refused(String),
    /// The scratch folder is full or not writable.
    #[error("no scratch space: {0}")]
    Scratch(#[from] io::Error),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// A refusal of the file as a whole.
    pub(crate) fn file(cause: impl Display) -> Self {
        Self::Refused(cause.to_string())
    }

    /// A refusal of one row of a table.
    pub(crate) fn row(table: &str, row: impl Display, cause: impl Display) -> Self {
        Self::Refused(format!("table {table}, row {row}: {cause}"))
    }

    /// An error of reading the operator's file.
    pub(crate) fn input(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::file("the file is truncated or damaged"),
            _ => Self::file(error.to_string().escape_debug()),
        }
    }
}
