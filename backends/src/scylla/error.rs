//! The errors of the store: [`ConnectError`] at its start, and [`StoreError`] for a request.

use drover_storage::StoreError;

pub(crate) type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Why the store could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The database did not answer. Trying again may help.
    #[error("{0}")]
    Unavailable(String),
    /// The keyspace or the settings cannot be used. The text says what to change.
    #[error("{0}")]
    Unusable(String),
    /// Another running process uses the keyspace, and one of the two needs exclusive use of it, as a relay that is not
    /// part of a cluster does.
    #[error(
        "another process is using this keyspace: stop it first, or all nodes of a cluster. To join a cluster, a relay needs its DROVER_NODE_SECRET"
    )]
    InUse,
}

impl From<StoreError> for ConnectError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}
