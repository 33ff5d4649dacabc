//! Understanding the driver's results: how a request has failed, and what may be shown of that.

use super::dialect;
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::options::Options;
use drover_storage::StoreError;
use scylla::deserialize::row::DeserializeRow;
use scylla::errors::{DbError, ExecutionError, PrepareError, RequestAttemptError};
use scylla::response::query_result::QueryResult;

/// A request that failed.
pub(crate) struct Failed {
    pub(crate) outcome: StoreError,
    /// How the last attempt failed, if there was one.
    pub(super) fault: Option<Fault>,
}

impl Failed {
    pub(crate) fn hit_tombstone_limit(&self) -> bool {
        self.fault == Some(Fault::Tombstones)
    }

    /// Whether the query may succeed over a smaller token range, because it hit the tombstone limit or timed out.
    /// Cassandra does not count deleted partitions against that limit, so too many of them only make the query slow.
    pub(crate) fn may_be_too_wide(&self) -> bool {
        matches!(self.fault, Some(Fault::Tombstones | Fault::Timeout))
    }
}

impl From<StoreError> for Failed {
    fn from(outcome: StoreError) -> Self {
        Self { outcome, fault: None }
    }
}

impl From<Failed> for StoreError {
    fn from(failed: Failed) -> Self {
        failed.outcome
    }
}

/// How a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// There is no connection.
    NotSent,
    /// The coordinator knows that too few replicas are alive.
    NoQuorum,
    /// The statement is invalid or not permitted.
    Rejected,
    Timeout,
    /// Cassandra gave up at its `tombstone_failure_threshold`.
    Tombstones,
    /// The connection broke or a replica failed.
    Interrupted,
}

impl Fault {
    pub(crate) fn of(error: &ExecutionError) -> Self {
        match (error, database_error(error).map(|(error, _)| error)) {
            (ExecutionError::ConnectionPoolError(_) | ExecutionError::EmptyPlan, _) => Self::NotSent,
            (ExecutionError::BadQuery(_), _)
            | (
                _,
                Some(DbError::Invalid | DbError::SyntaxError | DbError::Unauthorized | DbError::ConfigError),
            ) => Self::Rejected,
            (ExecutionError::RequestTimeout(_), _)
            | (_, Some(DbError::ReadTimeout { .. } | DbError::WriteTimeout { .. })) => Self::Timeout,
            (_, Some(DbError::Unavailable { .. })) => Self::NoQuorum,
            (_, Some(DbError::ReadFailure { .. }))
                if database_error(error)
                    .is_some_and(|(_, message)| dialect::is_about_tombstones(message)) =>
            {
                Self::Tombstones
            }
            _ => Self::Interrupted,
        }
    }
}

/// Whether a conditional write was applied. Returns `None` if the result has no readable `[applied]` column.
pub(super) fn applied(result: QueryResult) -> Option<bool> {
    let result = result.into_rows_result().ok()?;
    dialect::applied(
        result.column_specs().iter().map(|column| column.name()),
        &[result.first_row().ok()?],
    )
}

/// Whether the database has refused a request because the role lacks a permission.
pub(super) fn is_unauthorized(error: &ExecutionError) -> bool {
    matches!(database_error(error), Some((DbError::Unauthorized, _)))
}

/// The error code and the message, if the database itself has answered with an error.
fn database_error(error: &ExecutionError) -> Option<(&DbError, &str)> {
    match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(error, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(error, message),
        }) => Some((error, message)),
        _ => None,
    }
}

/// Why a request failed, for the operator.
pub(super) fn cause(error: &ExecutionError) -> String {
    match (database_error(error), Fault::of(error)) {
        (None, _) => error.to_string(),
        (_, Fault::Tombstones) => {
            "a query met more tombstones than tombstone_failure_threshold allows".into()
        }
        // This message names only a role and a table, so all of it is shown.
        (Some((DbError::Unauthorized, message)), _) => message.into(),
        (Some((error, message)), _) => match redacted(message).as_str() {
            "" => error.to_string(),
            words => format!("{words} ({error})"),
        },
    }
}

/// A server's message up to where it may begin to quote a key or a value.
fn redacted(message: &str) -> String {
    let mut words = Vec::new();
    for word in message.split(' ') {
        let plain = word.trim_end_matches([':', ',', '.']);
        if !plain.chars().all(|c| c.is_ascii_alphabetic() || c == '_') {
            break;
        }
        words.push(plain);
        if plain != word {
            break;
        }
    }
    words.join(" ")
}

/// The failure of a request at start. The server's message is shown in full, unlike in `cause`, because such a request
/// has no stored keys or values that the message could quote.
pub(super) fn startup_error(error: &ExecutionError, options: &Options) -> ConnectError {
    match (Fault::of(error), database_error(error)) {
        (Fault::Rejected, Some((_, message))) => ConnectError::Unusable(
            dialect::tablets_advice(message, &options.keyspace).unwrap_or(message.to_owned()),
        ),
        (_, Some((_, message))) => ConnectError::Unavailable(message.to_owned()),
        _ => ConnectError::Unavailable(error.to_string()),
    }
}

/// The rows of a result. Rows of other types than expected count as damage.
pub(super) fn decode<R: for<'a> DeserializeRow<'a, 'a>>(result: QueryResult) -> Result<Vec<R>> {
    let result = result.into_rows_result().or(Err(StoreError::Damaged))?;
    let rows = result.rows::<R>().or(Err(StoreError::Damaged))?;
    rows.map(|row| row.or(Err(StoreError::Damaged))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use scylla::errors::WriteType;
    use scylla::statement::Consistency;

    /// The codes and messages are those of ScyllaDB 2026.1.4.
    #[test]
    fn scylladbs_errors_are_told_apart() {
        let consistency = Consistency::LocalQuorum;
        let no_quorum = DbError::Unavailable {
            consistency,
            required: 2,
            alive: 1,
        };
        // Without a quorum, a conditional write is answered with a timeout.
        let conditional_timeout = DbError::WriteTimeout {
            consistency,
            received: 1,
            required: 2,
            write_type: WriteType::Cas,
        };

        for (code, message, fault) in [
            (
                no_quorum,
                "Cannot achieve consistency level for cl LOCAL_QUORUM. Requires 2, alive 1",
                Fault::NoQuorum,
            ),
            (
                conditional_timeout,
                "Operation timed out for av3.t - received only 1 responses from 2 CL=LOCAL_QUORUM.",
                Fault::Timeout,
            ),
            (
                DbError::Unauthorized,
                "User reader has no SELECT permission on <table system.config> or any of its parents",
                Fault::Rejected,
            ),
            (
                DbError::Invalid,
                "Keyspace system_views does not exist",
                Fault::Rejected,
            ),
            (
                DbError::ConfigError,
                r#"Invalid compaction strategy options {"provide_overlapping_tombstones": "cell"} for chosen strategy type"#,
                Fault::Rejected,
            ),
        ] {
            let error = ExecutionError::LastAttemptError(RequestAttemptError::DbError(code, message.into()));
            assert_eq!(Fault::of(&error), fault, "{message}");
            assert_eq!(is_unauthorized(&error), message.contains("permission"));
        }
    }

    #[test]
    fn a_cause_quotes_no_key() {
        for (message, shown) in [
            (
                "Guardrail replica_disk_usage violated: Write request failed",
                "Guardrail replica_disk_usage violated",
            ),
            (
                "Rejected an oversized mutation (9/8) for keyspace: k. Top keys are: control.ws:a",
                "Rejected an oversized mutation",
            ),
            ("Key ws:acme.example is too long", "Key"),
            ("Invalid value 0xabcd", "Invalid value"),
        ] {
            assert_eq!(redacted(message), shown);
        }
    }
}
