//! Finds and copies the rollback journal or write-ahead log of an SQLite database. SQLite silently ignores a journal
//! whose name or header is not as it expects, for example after compression, and the last writes would be lost. The
//! import is therefore refused if it finds such a file.

use super::copy;
use crate::error::{Error, Result};
use crate::form::{COMPRESSORS, JOURNAL_MAGIC, LOG_MAGIC};
use crate::job::Job;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Copies the rollback journal and the write-ahead log of the database at `path`, if they exist, into `folder`. The
/// copies are named `db-journal` and `db-wal`, to match the database's copy, `db`.
pub(super) fn copy_beside(path: &Path, folder: &Path, job: &mut Job<'_>) -> Result<()> {
    // If `path` is a symbolic link, SQLite keeps the journal and the log beside the link's target.
    let path = path.canonicalize().map_err(Error::input)?;
    for (suffix, magic) in [("-journal", &JOURNAL_MAGIC[..]), ("-wal", &LOG_MAGIC)] {
        let beside = with_suffix(&path, suffix);
        let unreadable = |error| Error::file(format!("{}: {error}", beside.display()));
        let mut file = match File::open(&beside) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                refuse_other_names(&path, suffix)?;
                continue;
            }
            file => file.map_err(unreadable)?,
        };

        let bytes = file.metadata().map_err(unreadable)?.len();
        let read = |offset| {
            let mut word = [0; 8];
            file.read_exact_at(&mut word, offset).map_or([0; 8], |()| word)
        };
        // Zeros mark a journal that is not in use. A file that is too short to read counts as such, and any other read
        // error is left for the copy below to report.
        if read(0) != [0; 8] && !read(0).starts_with(magic) {
            return Err(Error::file(format!(
                "{} is compressed or damaged: it does not begin as SQLite writes it. Decompress it, or copy it again",
                beside.display()
            )));
        }
        // A rollback journal that ends with the magic bytes names a super-journal, which SQLite would open and delete.
        // Skald's and TrueSeal's relays write no such journal. It is refused, so that the import touches no other file.
        if suffix == "-journal" && read(bytes.saturating_sub(8)) == JOURNAL_MAGIC {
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

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Fails if a non-empty journal lies beside the database at `path`, but is not named `path` plus `suffix` because one
/// of the two files was compressed. Such a journal may hold the last writes. It cannot simply be read, since it may
/// belong to a newer database: `relay.db.gz` may be last week's copy, beside `relay.db` and `relay.db-wal`.
fn refuse_other_names(path: &Path, suffix: &str) -> Result<()> {
    let plain = match path.extension() {
        Some(extension) if extension == "gz" => path.with_extension(""),
        _ => path.into(),
    };
    let journal = with_suffix(&plain, suffix);

    let compressed = COMPRESSORS
        .iter()
        .map(|it| (with_suffix(&journal, &format!(".{}", it.extension)), it.command));
    let mut others = [(journal.clone(), "gzip -d")].into_iter().chain(compressed);
    match others.find(|(other, _)| other.metadata().is_ok_and(|it| it.len() > 0)) {
        None => Ok(()),
        Some((other, command)) => Err(Error::file(format!(
            "{} may hold this database's last writes, and is not read while either file is compressed. Decompress with \
             {command}, and import {}. If it belongs to another copy, move the database to another folder",
            other.display(),
            plain.display(),
        ))),
    }
}
