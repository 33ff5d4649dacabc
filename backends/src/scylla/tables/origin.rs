//! Where the keyspace's data comes from, and so where its sequence numbers start.

use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use drover_storage::StoreError;
use std::time::{Duration, UNIX_EPOCH};

/// The state of an import, which replaces all data in the keyspace with a copy of another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Import {
    /// There was no import, or a writer has opened the keyspace since the import finished.
    None = 0,
    Unfinished = 1,
    /// The import is complete, and no writer has opened the keyspace since.
    Finished = 2,
    /// A node has seen the database lose writes, as after the restore of a snapshot. This is no import, but is stored
    /// in the same column. Nodes refuse to start until `drover node raise-floors` has run. Earlier releases take this
    /// value for [`Self::None`], so it does not stop them.
    WentBack = 3,
}

/// Where the keyspace's data comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The answer to [`drover_storage::Store::first_seq`].
    pub(crate) first_seq: u64,
    pub(crate) import: Import,
}

/// Reads the origin. Also returns the raw value of the column `first_seq`, which may be null, for use in the condition
/// of a later write.
pub(crate) async fn stored_origin(cql: &Cql) -> Result<(Origin, Option<i64>)> {
    let (first, import): (Option<i64>, Option<i8>) =
        cql.row(Query::Origin.with(())).await?.unwrap_or_default();
    let first_seq = first.unwrap_or(1) as u64;
    let import = match import {
        Some(1) => Import::Unfinished,
        Some(2) => Import::Finished,
        Some(3) => Import::WentBack,
        _ => Import::None,
    };
    Ok((Origin { first_seq, import }, first))
}

/// Reads the keyspace's first sequence number and the state of its import, for a process that opens the keyspace. The
/// first writer to call this after a finished import raises `first_seq` above every number that the import's source can
/// have used.
pub(crate) async fn load(cql: &Cql) -> Result<Origin> {
    loop {
        let (origin, first) = stored_origin(cql).await?;
        if !cql.is_writer || origin.import != Import::Finished {
            return Ok(origin);
        }

        let now = UNIX_EPOCH + Duration::from_micros(cql.time.wall_us() as u64);
        let next = drover_storage::first_seq_of_copy(origin.first_seq, now);
        cql.conditional(&[Query::ServeImport.with((next as i64, first))])
            .await?;
    }
}

/// Stores the keyspace's first sequence number and the state of its import. The write is conditional on the version of
/// the cluster's map that this node follows, so it cannot change them after another process has joined and relies on
/// them.
pub(crate) async fn set_origin(cql: &Cql, first_seq: u64, import: Import) -> Result<()> {
    let version = cql.view().ok_or(StoreError::NotCommitted)?.map.version;
    let set = Query::SetOrigin.with((first_seq as i64, import as i8, version as i64));
    let is_applied = cql.conditional(&[set]).await?;
    is_applied.then_some(()).ok_or(StoreError::NotCommitted)
}
