//! Where the keyspace's data comes from, and so where its sequence numbers start.

use super::Result;
use super::schema::Query;
use super::session::Cql;
use drover_storage::StoreError;
use std::time::{Duration, UNIX_EPOCH};

/// How far an import has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Import {
    /// There was none, or its data has been served.
    None = 0,
    Unfinished = 1,
    /// Complete, and not opened by a writer since.
    Finished = 2,
    /// No import, but a node has seen the database go back in time. Earlier releases take this for [`Self::None`].
    WentBack = 3,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// [`drover_storage::Store::first_seq`].
    pub(super) first_seq: u64,
    pub(super) import: Import,
}

impl Cql {
    /// The origin, and the cell that its `first_seq` is from.
    pub(super) async fn stored_origin(&self) -> Result<(Origin, Option<i64>)> {
        let (first, import): (Option<i64>, Option<i8>) =
            self.row(Query::Origin.with(())).await?.unwrap_or_default();
        let first_seq = first.unwrap_or(1) as u64;
        let import = match import {
            Some(1) => Import::Unfinished,
            Some(2) => Import::Finished,
            Some(3) => Import::WentBack,
            _ => Import::None,
        };
        Ok((Origin { first_seq, import }, first))
    }

    /// Imported data gets a new `first_seq` from the first writer that reads this.
    pub(super) async fn origin(&self) -> Result<Origin> {
        loop {
            let (origin, first) = self.stored_origin().await?;
            if !self.is_writer || origin.import != Import::Finished {
                return Ok(origin);
            }
            let now = UNIX_EPOCH + Duration::from_micros(self.time.wall_us() as u64);
            let next = drover_storage::first_seq_of_copy(origin.first_seq, now);
            self.conditional(&[Query::ServeImport.with((next as i64, first))])
                .await?;
        }
    }

    /// Fails once the map has changed, and so cannot apply after another process has joined.
    pub(super) async fn set_origin(&self, first_seq: u64, import: Import) -> Result<()> {
        let version = self.view().ok_or(StoreError::NotCommitted)?.map.version;
        let set = Query::SetOrigin.with((first_seq as i64, import as i8, version as i64));
        self.conditional(&[set])
            .await?
            .then_some(())
            .ok_or(StoreError::NotCommitted)
    }
}
