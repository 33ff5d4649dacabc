//! Recovery at open: applies the steps that [`super::scan`] found necessary. It rebuilds missing indexes, rewrites and
//! syncs commits that are intact but were not acknowledged, truncates torn tails, and removes obsolete files. At the
//! first opening of a copy it also picks the number at which new records begin. The parser of whole segments is here too,
//! shared with the scan and `drover verify`.

use super::catalog::Catalog;
use super::disk::DiskFile;
use super::files::Files;
use super::format::{Commit, Contents, SEGMENT_HEAD, SegmentHead};
use super::index::{self, MemoryIndex, SegmentVersion, Summary, Table};
use super::manifest;
use super::scan::{ListedSegment, Scanned, Unacknowledged, scan_log};
use super::synced::Synced;
use super::view::{Sealed, View};
use crate::RealmId;
use crate::internal::pools::WRITERS_MAX;
use crate::report::OpenError;
use crate::segments::ManifestStore;
use crate::zeros::is_zero;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// The advice that [`damaged`] adds to its message.
const ADVICE: &str = "Nothing was changed. `drover verify` lists all damage; restore the folder from a backup, or save \
                      what is intact into a new store with `drover repair`";

/// A recovered log, ready for new commits.
pub(super) struct Recovered {
    pub(super) view: View,
    pub(super) catalog: Catalog,
    pub(super) synced: Synced,
    /// The number the next segment gets.
    pub(super) next_number: u64,
    /// The number the next commit gets.
    pub(super) next_lsn: u64,
    /// See [`super::SegmentLog::first_seq`].
    pub(super) first_seq: u64,
    /// Per writer: the number of its last commit.
    pub(super) found: [u64; WRITERS_MAX],
    /// Per writer: the segment it was writing, unless that has a torn tail.
    pub(super) open: BTreeMap<usize, u64>,
}

pub(super) fn damaged(file: PathBuf, what: impl std::fmt::Display) -> OpenError {
    OpenError::Unusable {
        file,
        reason: format!("{what}. {ADVICE}"),
    }
}

/// Strips [`ADVICE`] from a damage message, for a report that gives its own.
pub(super) fn without_advice(reason: &str) -> &str {
    reason
        .strip_suffix(ADVICE)
        .and_then(|reason| reason.strip_suffix(". "))
        .unwrap_or(reason)
}

/// Wraps an I/O error with its file.
pub(super) fn io_error(file: &Path, error: io::Error) -> OpenError {
    OpenError::Io {
        file: file.into(),
        error,
    }
}

/// The result of parsing a whole segment.
pub(super) struct Scan {
    pub(super) held: MemoryIndex,
    /// Each update of a realm's total stored bytes, as the commit's number, the realm and the new total.
    pub(super) usage: Vec<(u64, RealmId, u64)>,
    /// Number and offset of each commit.
    pub(super) commits: Vec<(u64, usize)>,
    /// The number of the commit that the same writer made before this segment's first commit, if that is recorded.
    pub(super) previous: Option<u64>,
    /// The offset at which the chain of intact commits ends.
    pub(super) end: usize,
    /// Whether non-zero bytes follow `end`.
    pub(super) is_torn: bool,
    /// Whether an intact commit follows `end`, which means damage rather than a torn tail.
    pub(super) is_broken: bool,
}

/// Parses a segment's commits, up to the first that is damaged or out of sequence.
pub(super) fn scan(bytes: &[u8], salt: u64) -> Scan {
    let mut scan = Scan {
        held: MemoryIndex::default(),
        usage: Vec::new(),
        commits: Vec::new(),
        previous: None,
        end: SEGMENT_HEAD,
        is_torn: false,
        is_broken: false,
    };

    // A commit names no predecessor if it is in a rewritten segment, or if their numbers are too far apart to encode.
    // Then only the order of the numbers can be checked.
    let follows = |scan: &Scan, contents: &Contents| match scan.commits.last() {
        None => true,
        Some((last, _)) => contents.lsn > *last && contents.previous.is_none_or(|previous| previous == *last),
    };
    while let Some(commit) =
        Commit::parse(bytes, scan.end, salt).filter(|commit| follows(&scan, &commit.contents))
    {
        if scan.commits.is_empty() {
            scan.previous = commit.contents.previous;
        }
        scan.held.add(&commit.contents);
        let lsn = commit.contents.lsn;
        scan.commits.push((lsn, scan.end));
        for (realm, bytes) in commit.contents.usage {
            scan.usage.push((lsn, realm, bytes));
        }
        scan.end += commit.bytes;
    }

    // Zeros are unused preallocated space. A crash can tear only the last commit, so an intact commit after unparsable
    // bytes shows that the segment is damaged.
    let rest = bytes.get(scan.end..).unwrap_or_default();
    scan.is_torn = !is_zero(rest);
    scan.is_broken = scan.is_torn && Commit::next_from(bytes, scan.end + 1, salt).is_some();
    scan
}

/// Parses a segment's header. Returns `None` if it is incomplete or damaged.
///
/// # Errors
/// [`OpenError::Unusable`] if it names another store or segment number.
pub(super) fn head_of(
    path: &Path,
    bytes: &[u8],
    store: &[u8; 16],
    number: u64,
) -> Result<Option<SegmentHead>, OpenError> {
    let Some(head) = SegmentHead::decode(bytes) else {
        return Ok(None);
    };
    if head.store != *store || head.number != number {
        return Err(damaged(
            path.into(),
            "this is a segment of another store or another number",
        ));
    }
    Ok(Some(head))
}

/// Reads a whole file.
pub(super) fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.length()? as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Lists the segment files by number.
pub(super) fn segment_paths(files: &Files) -> io::Result<BTreeMap<u64, PathBuf>> {
    let paths = files.disk.list(&files.folder)?.into_iter();
    let segments = paths.filter(|path| path.extension().is_some_and(|e| e == "seg"));
    Ok(segments
        .filter_map(|path| Some((number_of(&path)?, path)))
        .collect())
}

/// Parses the segment number in a file name.
pub(super) fn number_of(path: &Path) -> Option<u64> {
    let stem = path.file_stem()?.to_str()?;
    if stem.len() != 16 {
        return None;
    }
    u64::from_str_radix(stem, 16).ok()
}

/// Inspects the log with [`scan_log`], then applies the recovery that it needs.
///
/// # Errors
/// Those of [`scan_log`], in which case nothing is changed, and any write error.
pub(super) fn recover(
    files: &Arc<Files>,
    control: &dyn ManifestStore,
    store: [u8; 16],
) -> Result<Recovered, OpenError> {
    scan_log(files, control, store)?.repair(control)
}

impl Scanned {
    /// Carries out the recovery steps that the scan has listed.
    fn repair(mut self, control: &dyn ManifestStore) -> Result<Recovered, OpenError> {
        let files = self.files.clone();
        let disk = &*files.disk;
        let folder = &*files.folder;

        let mut sealed = Vec::with_capacity(self.sealed.len());
        let catalog = Catalog::default();
        for listed in std::mem::take(&mut self.sealed) {
            let (segment, table) = open_sealed(&files, listed)?;
            catalog.add(&segment, &table, &|| {});
            sealed.push(segment);
        }
        let none_replaced = &[];
        self.view.switch(none_replaced, sealed);

        // The `SYNCED` file, which records each writer's last synced commit, must be initialised before any new commit.
        self.synced.begin()?;

        // Intact commits that were never acknowledged become visible now. They may exist only in the page cache, so
        // write and sync them again first.
        for Unacknowledged {
            path,
            file,
            bytes,
            at,
        } in self.unacknowledged
        {
            let kept = file.write_at(&bytes, at).and_then(|()| file.sync());
            kept.map_err(|e| io_error(&path, e))?;
        }

        for (path, file, at) in self.torn_tails {
            tracing::warn!(
                segment = %path.display(),
                at,
                "cutting off a commit that was interrupted before it was acknowledged"
            );
            let cut = file.set_length(at).and_then(|()| file.sync());
            cut.map_err(|e| io_error(&path, e))?;
        }

        for number in &self.obsolete {
            files.remove(*number);
        }
        if self.is_copied {
            // The original may have assigned more sequence numbers since it was copied. A number derived from the clock
            // lies beyond all of them.
            self.first_seq = manifest::beyond(self.first_seq, SystemTime::now());
            self.change.resume_at(self.first_seq);
        }
        // These are partly written index files.
        for path in &self.leftovers {
            disk.remove(path).map_err(|e| io_error(path, e))?;
        }

        disk.sync_folder(folder).map_err(|e| io_error(folder, e))?;
        self.change
            .commit(control)
            .map_err(|error| io_error(folder, io::Error::other(error)))?;

        Ok(Recovered {
            view: self.view,
            catalog,
            synced: self.synced,
            found: self.found,
            next_number: self.next_number,
            next_lsn: self.last_lsn + 1,
            first_seq: self.first_seq,
            open: self.open,
        })
    }
}

/// Reads the rows of a sealed segment's index. It rebuilds the index if that is missing, or the rows are damaged.
fn open_sealed(files: &Arc<Files>, listed: ListedSegment) -> Result<(Arc<Sealed>, Table), OpenError> {
    let path = files.index_path(listed.of.number);
    let with_table = |summary: Summary| {
        let table = summary
            .table(&*files.disk.open(&path)?)
            .map_err(io::Error::other)?;
        Ok((summary, table))
    };
    let (summary, table) = match listed.summary.map(with_table) {
        Some(Ok(found)) => found,
        _ => with_table(reindex(files, &listed.of)?).map_err(|e| io_error(&path, e))?,
    };

    let mut segment = Sealed::new(listed.of, summary, &table, files.clone());
    segment.is_rewritten = listed.is_rewritten;
    Ok((Arc::new(segment), table))
}

/// Rebuilds a sealed segment's index, replacing any existing file.
///
/// # Errors
/// [`OpenError::Unusable`] if the segment itself is damaged, and any read or write error.
pub(super) fn reindex(files: &Files, of: &SegmentVersion) -> Result<Summary, OpenError> {
    let disk = &*files.disk;
    let path = files.segment_path(of.number);
    let index_path = files.index_path(of.number);
    tracing::warn!(index = %index_path.display(), "rebuilding the index of a segment");

    let bytes = disk
        .open(&path)
        .and_then(|file| read_all(&*file))
        .map_err(|e| io_error(&path, e))?;
    head_of(&path, &bytes, &of.store, of.number)?
        .filter(|head| head.salt == of.salt)
        .ok_or_else(|| damaged(path.clone(), "this segment's header is damaged"))?;
    let scan = scan(&bytes, of.salt);
    if scan.end != bytes.len() {
        return Err(damaged(
            path,
            format_args!("this segment is damaged at byte {}", scan.end),
        ));
    }

    index::write(disk, &index_path, &index::encode(&scan.held, of)).map_err(|e| io_error(&index_path, e))?;
    let file = disk.open(&index_path).map_err(|e| io_error(&index_path, e))?;
    Summary::read(&*file, of)
        .map_err(|e| io_error(&index_path, e))?
        .ok_or_else(|| damaged(index_path, "this index was just written and can't be read"))
}
