//! The SQLite databases of Skald's and TrueSeal's relays.
//!
//! SQLite must write to recover from the journal or log that a killed relay leaves, so it opens a copy of the files. Tables are
//! scanned without their indexes, and sorted like all other rows.

mod scan;
mod skald;
mod trueseal;

use crate::error::{Error, Result};
use crate::job::Job;
use crate::scratch::Scratch;
use crate::source::BUFFER_BYTES;
use rusqlite::{Connection, OpenFlags};
use scan::{damaged, has_table};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// A rollback journal that ends with this names a further journal, which SQLite would open and delete.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The heap limit bounds what one huge value can claim.
const SETTINGS: &str = "PRAGMA hard_heap_limit = 67108864; PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON; \
                        PRAGMA synchronous = OFF";

pub(crate) fn convert(content: &mut dyn Read, path: Option<&Path>, job: &mut Job<'_>) -> Result<()> {
    let folder = tempfile::Builder::new()
        .prefix("import-")
        .suffix(".tmp")
        .tempdir_in(&job.options.scratch)?;
    // An absolute path cannot be taken for a URI.
    let copied = std::path::absolute(folder.path().join("db"))?;
    let mut file = Scratch::of(File::create_new(&copied)?, job.options.is_gentle);
    // Not random, because an interrupted `import --add` is continued only with the same items.
    let seed = copy(content, &mut file)?;
    match path {
        Some(path) => copy_journals(path, folder.path(), job)?,
        None => job
            .report
            .note("a journal or log beside the database is read only if FILE is a path".into()),
    }
    let database = Connection::open_with_flags(copied, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(damaged)?;
    database.execute_batch(SETTINGS).map_err(damaged)?;
    let verdict: String = database
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(damaged)?;
    if verdict != "ok" {
        return Err(damaged(verdict.lines().last().unwrap_or_default()));
    }
    let version: i64 = database
        .query_row("PRAGMA user_version", [], |row| row.get(0))
        .map_err(damaged)?;
    match (
        has_table(&database, "namespaces")?,
        has_table(&database, "inbox")?,
        version,
    ) {
        (true, false, 0) => skald::convert(&database, seed.into(), job),
        (false, true, 0 | 1) => trueseal::convert(&database, job),
        (true, false, _) | (false, true, _) => Err(Error::file(format!(
            "unknown schema version {version}: it is newer than this drover"
        ))),
        _ => Err(Error::file(
            "this SQLite database is neither Skald's nor TrueSeal's. If the relay was killed, its -wal file must lie beside it",
        )),
    }
}

/// Returns the hash of what it has copied.
fn copy(from: &mut dyn Read, to: &mut dyn Write) -> Result<blake3::Hash> {
    let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; BUFFER_BYTES]);
    loop {
        let read = from.read(&mut buffer).map_err(Error::input)?;
        if read == 0 {
            return Ok(hasher.finalize());
        }
        hasher.update(&buffer[..read]);
        to.write_all(&buffer[..read])?;
    }
}

fn copy_journals(path: &Path, folder: &Path, job: &mut Job<'_>) -> Result<()> {
    // SQLite keeps them beside the target of a link.
    let path = path.canonicalize().map_err(Error::input)?;
    for suffix in ["-journal", "-wal"] {
        let mut beside = path.clone().into_os_string();
        beside.push(suffix);
        let unreadable = |error| Error::file(format!("{}: {error}", beside.display()));
        let mut file = match File::open(&beside) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file.map_err(unreadable)?,
        };
        let (bytes, mut end) = (file.metadata().map_err(unreadable)?.len(), [0; 8]);
        if suffix == "-journal"
            && file.read_exact_at(&mut end, bytes.saturating_sub(8)).is_ok()
            && end == JOURNAL_MAGIC
        {
            return Err(Error::file(
                "its journal is of a commit to several databases, which neither relay makes",
            ));
        }
        copy(
            &mut file,
            &mut File::create_new(folder.join(format!("db{suffix}")))?,
        )?;
        job.report.note(format!("{} was read too", beside.display()));
    }
    Ok(())
}
