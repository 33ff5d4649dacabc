//! Finds the tables in a plain `pg_dump`. Its SQL is not interpreted: data is what follows a line `COPY … FROM stdin;`.

use super::rows::{MESSAGES, Rows, is_message, read_line};
use super::schema::{TABLES, Table, check_migrations};
use crate::error::{Error, Result};
use crate::job::Job;
use crate::source::BUFFER_BYTES;
use std::io::{BufReader, Read};

/// Reads a dump's tables into `rows`, and checks that the dump is complete and of the known schema.
pub(super) fn read(content: &mut dyn Read, rows: &mut Rows, job: &mut Job<'_>) -> Result<()> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, content);
    let mut line = Vec::new();
    let mut is_complete = false;
    while read_line(&mut input, &mut line).map_err(Error::input)? {
        let line = String::from_utf8_lossy(&line);
        if let Some((name, columns)) = copy_statement(&line) {
            let table = TABLES.iter().find(|table| table.name == name);
            let positions = table.map(|table| positions(table, columns)).transpose()?;
            // Columns that are in the table's order already need no rearranging.
            let positions = positions.filter(|positions| !positions.is_sorted());
            rows.read(&mut input, name, positions.as_deref(), job)?;
            // The closing comment shows that nothing is cut off only if it comes after the last table.
            is_complete = false;
        } else if let Some(statement) = line.strip_prefix("INSERT INTO ")
            && statement
                .split(' ')
                .next()
                .is_some_and(|table| table.replace('"', "").contains(".relay_"))
        {
            return Err(Error::file(
                "this dump has INSERT statements. Take it without --inserts and --column-inserts",
            ));
        } else if let Some(encoding) = line.strip_prefix("SET client_encoding = ") {
            // With `SQL_ASCII`, PostgreSQL converts nothing, so the text is still the UTF-8 that `wealdrelay` wrote.
            if !["'UTF8';", "'SQL_ASCII';"].contains(&encoding) {
                return Err(Error::file(
                    "this dump is not in UTF-8. Take it with --encoding=UTF8",
                ));
            }
        } else {
            is_complete |= line == "-- PostgreSQL database dump complete";
        }
    }

    if !is_complete {
        return Err(Error::file("the file is truncated"));
    }
    if rows.migrations.is_empty() {
        return Err(Error::file(
            "table relay_migration is missing or empty: this is not a dump of wealdrelay's data",
        ));
    }
    rows.migrations.sort();
    check_migrations(&rows.migrations)?;

    job.report.source = "a dump of wealdrelay's database".into();
    job.report
        .note("a dump holds no objects: they must be at WEALD_RELAY_STORAGE_URL".into());
    Ok(())
}

/// Finds the first line of a dump that has a diagnostic message of `pg_dump` in its middle, and returns the line's
/// number. Such lines arise when standard error is redirected to the same file as the buffered output.
pub(crate) fn interrupted_line(content: impl Read) -> Option<u64> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, content);
    let mut line = Vec::new();
    let finders = MESSAGES.map(memchr::memmem::Finder::new);
    for number in 1.. {
        if !read_line(&mut input, &mut line).ok()? {
            return None;
        }
        if !is_message(&line) && finders.iter().any(|finder| finder.find(&line).is_some()) {
            return Some(number);
        }
    }
    None
}

/// Parses a `COPY` statement. Returns the table's name without its schema, and the list of columns.
fn copy_statement(line: &str) -> Option<(&str, &str)> {
    let (name, columns) = line
        .strip_prefix("COPY ")?
        .strip_suffix(") FROM stdin;")?
        .split_once(" (")?;
    Some((name.rsplit('.').next()?.trim_matches('"'), columns))
}

/// Returns, for each column of `table`, its index in `columns`, the column list of the dump's `COPY` statement. Fails
/// unless both have exactly the same columns.
fn positions(table: &Table, columns: &str) -> Result<Vec<usize>> {
    let listed = || columns.split(", ").map(|name| name.trim_matches('"'));
    let positions = table
        .columns
        .iter()
        .map(|column| listed().position(|name| name == *column));
    let positions = positions
        .collect::<Option<Vec<_>>>()
        .filter(|found| found.len() == listed().count());
    positions.ok_or_else(|| {
        let name = table.name;
        let columns = table.columns.join(", ");
        Error::file(format!(
            "unknown schema version: table {name} does not have exactly the columns {columns}. If the database is older, \
             start a current wealdrelay on it once and take the dump again"
        ))
    })
}
