//! Converts a file, and holds the result.

use crate::error::{Error, Result};
use crate::form::{self, Format};
use crate::job::Job;
use crate::options::Options;
use crate::report::Report;
use crate::source::Progress;
use crate::spool::{Chunks, Spool};
use crate::{objects, source, weald};
use drover_storage::blob::ObjectName;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The result of converting a file that has passed every check: the chunks of a Drover archive, the list of media
/// objects, and a report.
pub struct Converted {
    chunks: Chunks,
    /// The list of a backup's objects.
    objects: Option<File>,
    bytes: u64,
    report: Report,
}

/// Checks and converts a backup, dump or database of `wealdrelay`, `skald-relay-server` or `trueseal-relay`. Returns
/// `None` for any other file. `path` is the file's path, if it has one; it is needed to find the journal that SQLite
/// keeps beside a database. Neither the file nor its journal is changed.
///
/// # Errors
/// See [`Error`].
pub fn convert(
    file: &File,
    path: Option<&Path>,
    options: &Options,
    progress: Progress<'_>,
) -> Result<Option<Converted>> {
    let no_dump_bytes = 0;
    let Some(format) =
        form::recognise(file).map_err(|error| form::explain_refusal(file, no_dump_bytes, error))?
    else {
        return Ok(None);
    };

    let mut job = Job {
        options,
        progress,
        spool: Spool::new(options)?,
        report: Report::default(),
        object_bytes: 0,
    };

    // `take(u64::MAX)` limits nothing. Its remaining limit shows afterwards how many bytes were read.
    let mut content = source::content(file, progress)
        .map_err(Error::input)?
        .take(u64::MAX);
    let objects = match format {
        Format::Backup => weald::from_backup(&mut content, &mut job).map(Some),
        Format::Dump => weald::from_dump(&mut content, &mut job).map(|()| None),
        #[cfg(feature = "sqlite")]
        Format::Sqlite => crate::sqlite::convert(&mut content, path, &mut job).map(|()| None),
        #[cfg(not(feature = "sqlite"))]
        Format::Sqlite => {
            let _ = path;
            Err(Error::file(
                "this is an SQLite database, and drover was built without the feature `sqlite`",
            ))
        }
    };

    // A dump may have been refused because a message of `pg_dump` interrupts it, so the part that was read is searched
    // for one. Of other formats, nothing is searched.
    let dump_bytes = if format == Format::Dump {
        u64::MAX - content.limit()
    } else {
        no_dump_bytes
    };
    let objects = objects.map_err(|error| form::explain_refusal(file, dump_bytes, error))?;

    let chunks = job.spool.finish()?;
    Ok(Some(Converted {
        bytes: chunks.bytes + job.object_bytes,
        chunks,
        objects,
        report: job.report,
    }))
}

impl Converted {
    /// The report on what was imported and what was left out.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// The length of all chunks and objects.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The converted data as archive chunks, for [`drover_storage::archive::Loader`]. The records of each stream are in
    /// ascending order. A Weald workspace's control records, and its entries in the relay-wide directory of names, come
    /// after its streams.
    pub fn chunks(&self) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        self.chunks.read()
    }

    /// The number and the total length of the [chunks](Self::chunks).
    pub fn chunk_sizes(&self) -> (u64, u64) {
        (self.chunks.count, self.chunks.bytes)
    }

    /// Calls `visit` with each media object's name, length and a reader for its content. `file` must be the file that
    /// was converted. An object's content is read from it only if `visit` uses the reader.
    ///
    /// # Errors
    /// Those of `visit` and of reading.
    pub fn objects(
        &self,
        file: &File,
        visit: impl FnMut(ObjectName, u64, &mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        self.objects
            .as_ref()
            .map_or(Ok(()), |list| objects::each(list, file, visit))
    }
}
