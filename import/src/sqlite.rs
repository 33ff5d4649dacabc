//! The SQLite databases of Skald's and TrueSeal's relays.
//!
//! SQLite must write to recover from the journal or log that a killed relay leaves, so it opens a copy of the files. Tables are
//! scanned without their indexes, and sorted like all other rows.

mod journal;
mod scan;
mod skald;
mod trueseal;

use crate::error::{Error, Result};
use crate::job::Job;
use crate::scratch::Scratch;
use crate::source::BUFFER_BYTES;
use rusqlite::{Connection, OpenFlags};
use scan::{damaged, has_table};
use std::ffi::c_int;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Once;

/// The smallest page size, of which every other is a multiple.
const PAGE_BYTES_MIN: u64 = 512;
/// The pragmas under which a database is read. The heap limit bounds what one huge value can claim.
const SETTINGS: &str = "PRAGMA hard_heap_limit = 67108864; PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON; \
                        PRAGMA synchronous = OFF";

/// Copies the database in `content` to a scratch folder, checks the copy, and converts it. If the database's `path` is
/// known, a journal that lies beside it is copied too.
pub(crate) fn convert(content: &mut dyn Read, path: Option<&Path>, job: &mut Job<'_>) -> Result<()> {
    let folder = tempfile::Builder::new()
        .prefix("import-")
        .suffix(".tmp")
        .tempdir_in(&job.options.scratch)?;
    // The path is made absolute, so that SQLite cannot mistake it for a `file:` URI.
    let copied = std::path::absolute(folder.path().join("db"))?;
    let mut file = Scratch::of(File::create_new(&copied)?, job.options.is_gentle);
    // The names of Skald's queues are derived from this seed. It is the database's hash rather than a random value,
    // because an interrupted `import --add` can be continued only if the conversion yields the same items again.
    let seed = copy(content, &mut file)?;
    // Bytes that were inserted into the last page would change values and still pass SQLite's own check, so the file's
    // length is checked here.
    if !file.file().metadata()?.len().is_multiple_of(PAGE_BYTES_MIN) {
        return Err(damaged("its length is not a whole number of pages"));
    }

    match path {
        Some(path) => journal::copy_beside(path, folder.path(), job)?,
        None => job
            .report
            .note("a journal or log beside the database is read only if FILE is a path".into()),
    }

    // SQLite may call `fchown` when it opens a journal, and a system call filter may kill the process for that.
    disable_fchown();
    let database = Connection::open_with_flags(copied, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(damaged)?;
    database.execute_batch(SETTINGS).map_err(damaged)?;
    let verdict: String = database
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(damaged)?;
    // SQLite may put a line that names the database before the one that describes the damage.
    if verdict != "ok" {
        return Err(damaged(verdict.lines().last().unwrap_or_default()));
    }

    let version: i64 = database
        .query_row("PRAGMA user_version", [], |row| row.get(0))
        .map_err(damaged)?;
    let is_skald = has_table(&database, "namespaces")?;
    let is_trueseal = has_table(&database, "inbox")?;
    match (is_skald, is_trueseal, version) {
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

/// Replaces SQLite's `fchown` with a function that does nothing, because a system call filter may kill the process for
/// that call. SQLite makes the call when it runs as root, to give a journal the same owner as its database. Our copies
/// of the two files have the same owner already.
#[expect(unsafe_code)]
fn disable_fchown() {
    type Fchown = extern "C" fn(c_int, u32, u32) -> c_int;
    extern "C" fn succeed(_: c_int, _: u32, _: u32) -> c_int {
        0
    }
    static ONCE: Once = Once::new();
    // SAFETY: SQLite's default VFS is a static, so `files` stays valid. SQLite casts `call` back to the type of
    // `fchown` before calling it.
    ONCE.call_once(|| unsafe {
        let files = rusqlite::ffi::sqlite3_vfs_find(std::ptr::null());
        if let Some(replace) = files.as_ref().and_then(|files| files.xSetSystemCall) {
            let call = std::mem::transmute::<Fchown, unsafe extern "C" fn()>(succeed);
            replace(files, c"fchown".as_ptr(), Some(call));
        }
    });
}

/// Copies everything, and returns its hash.
fn copy(from: &mut dyn Read, to: &mut dyn Write) -> Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).map_err(Error::input)?;
        if read == 0 {
            return Ok(hasher.finalize());
        }
        hasher.update(&buffer[..read]);
        to.write_all(&buffer[..read])?;
    }
}
