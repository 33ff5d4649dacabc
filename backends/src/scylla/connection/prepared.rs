//! A driver session together with the statements that are prepared on it.

use super::connect;
use super::fault::startup_error;
use super::statements::{Query, STATEMENTS};
use crate::scylla::error::ConnectError;
use crate::scylla::options::Options;
use futures_util::future::try_join_all;
use scylla::client::session::Session;
use scylla::statement::prepared::PreparedStatement;

/// A driver session with its prepared statements.
pub(crate) struct Connection {
    pub(crate) session: Session,
    /// The statements, indexed by [`Query`]. `None` for those that an old schema lacks the columns for.
    statements: Vec<Option<PreparedStatement>>,
}

impl Connection {
    pub(crate) async fn new(
        session: Session,
        options: &Options,
        is_old_schema: bool,
    ) -> Result<Self, ConnectError> {
        let statements = prepare(&session, options, is_old_schema).await?;
        Ok(Self { session, statements })
    }

    /// A new session for the current schema.
    pub(crate) async fn open(options: &Options) -> Result<Self, ConnectError> {
        Self::new(connect::session(options).await?, options, false).await
    }

    pub(crate) fn prepared(&self, query: Query) -> Option<&PreparedStatement> {
        self.statements.get(query as usize)?.as_ref()
    }
}

/// Prepares the statements in the order of [`Query`], except for the last, `PartitionsInSlice`, which is prepared only
/// when needed. On an old schema, a statement that the database rejects is `None`.
async fn prepare(
    session: &Session,
    options: &Options,
    is_old_schema: bool,
) -> Result<Vec<Option<PreparedStatement>>, ConnectError> {
    let prepare = |query: Query| async move {
        let prepared = session.prepare(query.statement(options)).await;
        match prepared.map_err(|error| startup_error(&error.into(), options)) {
            Err(ConnectError::Unusable(_)) if is_old_schema => Ok(None),
            prepared => prepared.map(Some),
        }
    };

    let common = STATEMENTS[..Query::PartitionsInSlice as usize].iter();
    try_join_all(common.map(|(query, _)| prepare(*query))).await
}
