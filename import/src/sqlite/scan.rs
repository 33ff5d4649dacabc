//! Reads the rows of an SQLite table, and checks the type of each value.

use crate::error::{Error, Result};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use std::fmt::Display;

pub(super) fn damaged(cause: impl Display) -> Error {
    Error::file(format!(
        "the database is truncated or damaged: {}",
        cause.to_string().escape_debug()
    ))
}

/// Whether the database has an ordinary table of this name. A view does not count, since it could compute for ever.
pub(super) fn has_table(database: &Connection, name: &str) -> Result<bool> {
    let query = "SELECT count(*) > 0 FROM pragma_table_list WHERE type = 'table' AND name = ?1";
    database
        .query_row(query, [name], |row| row.get(0))
        .map_err(damaged)
}

pub(super) struct Row<'a> {
    table: &'a str,
    columns: &'a [&'a str],
    /// SQLite's rowid, by which error messages identify the row.
    pub(super) id: i64,
    values: &'a rusqlite::Row<'a>,
}

/// Visits each row of `table`, with the values of these columns.
pub(super) fn scan(
    database: &Connection,
    table: &str,
    columns: &[&str],
    mut visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<()> {
    // The table itself is read, because `quick_check` does not verify that an index agrees with its table.
    let query = format!("SELECT {}, rowid FROM {table} NOT INDEXED", columns.join(", "));
    // `prepare` alone would also accept a view. If it fails for a real table, a column is presumably missing.
    let statement = if has_table(database, table)? {
        database.prepare(&query).ok()
    } else {
        None
    };
    let mut statement = statement.ok_or_else(|| {
        Error::file(format!(
            "unknown schema version: there is no table {table} with the columns {}",
            columns.join(", ")
        ))
    })?;

    let mut rows = statement.query([]).map_err(damaged)?;
    let mut id = 0;
    while let Some(values) = rows.next().map_err(|error| {
        let cause = format!(
            "it is damaged or too large ({})",
            error.to_string().escape_debug()
        );
        Error::row(table, format_args!("after {id}"), cause)
    })? {
        id = values.get(columns.len()).map_err(damaged)?;
        visit(&Row {
            table,
            columns,
            id,
            values,
        })?;
    }
    Ok(())
}

impl Row<'_> {
    pub(super) fn refuse(&self, cause: impl Display) -> Error {
        Error::row(self.table, self.id, cause)
    }

    fn value(&self, column: &str) -> ValueRef<'_> {
        let at = self.columns.iter().position(|name| *name == column);
        at.and_then(|at| self.values.get_ref(at).ok())
            .expect("a selected column")
    }

    pub(super) fn is_set(&self, column: &str) -> bool {
        self.value(column) != ValueRef::Null
    }

    /// Reads an integer. A negative one gives 0.
    pub(super) fn number(&self, column: &str) -> Result<u64> {
        match self.value(column) {
            ValueRef::Integer(number) => Ok(number.max(0).cast_unsigned()),
            _ => Err(self.refuse(format_args!("{column} is not an integer"))),
        }
    }

    /// Reads a blob or a text.
    pub(super) fn bytes(&self, column: &str, bytes_max: usize) -> Result<&[u8]> {
        match self.value(column) {
            ValueRef::Blob(bytes) | ValueRef::Text(bytes) if bytes.len() <= bytes_max => Ok(bytes),
            ValueRef::Blob(_) | ValueRef::Text(_) => {
                Err(self.refuse(format_args!("{column} exceeds the limit of {bytes_max} bytes")))
            }
            _ => Err(self.refuse(format_args!("{column} is neither a blob nor a text"))),
        }
    }

    pub(super) fn fixed<const N: usize>(&self, column: &str) -> Result<[u8; N]> {
        let bytes = self.bytes(column, usize::MAX)?.try_into();
        bytes.map_err(|_| self.refuse(format_args!("{column} does not have {N} bytes")))
    }
}
