//! Fills an empty log with the records of an [`Origin`]: a store of format 1 during migration, or a damaged log during
//! repair. Each finished segment is listed in the manifest together with the origin's cursor, so an interrupted import
//! resumes after the last one. The realms' usage is written last.

use crate::RealmId;
use crate::report::OpenError;
use crate::segments::layout::disk::Disk;
use crate::segments::layout::files::Files;
use crate::segments::layout::manifest::{self, Change, State};
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::parse::{damaged, io_error, number_of};
use crate::segments::upkeep::rewrite::{Finished, Rewriter};
use crate::stream::Append;
use bytes::Bytes;
use drover_common::pace::{Pace, Pacer};
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The records to import, each with the cursor from which an import resumes after that record.
pub(crate) type Records<'a> = Box<dyn Iterator<Item = Result<(Append, Vec<u8>), OpenError>> + 'a>;

/// The source of an import.
pub(crate) trait Origin {
    /// Every record after `cursor`, stream by stream, in ascending order.
    fn records(&self, cursor: Option<&[u8]>) -> Records<'_>;

    /// Each realm's usage in bytes.
    fn usage(&self) -> Result<Vec<(RealmId, u64)>, OpenError>;

    /// The source's `Store::first_seq`, or `None` if the source has lost no envelopes. Given a number, the new log is
    /// marked as a copy. At its first opening it then skips far past that number (see `manifest::beyond`), so that it
    /// does not reuse the numbers of lost envelopes.
    fn lost_from(&self) -> Option<u64> {
        None
    }
}

/// The cursor of a finished import, which sorts after every key.
const END: &[u8] = &[0xff; 128];

/// Copies all records into a log created by [`crate::segments::SegmentLog::create`], resuming an interrupted call. After each
/// segment, `progress` receives the record bytes that this call has copied.
///
/// # Errors
/// Any read or write error. Finished segments are kept, and the next call resumes after them.
pub(crate) fn import(
    disk: Arc<dyn Disk>,
    folder: &Path,
    store: [u8; 16],
    control: &dyn ManifestStore,
    segment_bytes: u64,
    origin: &dyn Origin,
    mut progress: impl FnMut(u64),
) -> Result<(), OpenError> {
    let files = Arc::new(Files::new(disk, folder));
    let failed = |error: io::Error| io_error(folder, error);
    let listed = manifest::load(control).map_err(|error| {
        damaged(
            folder.into(),
            format_args!("the list of segments can't be read ({error})"),
        )
    })?;

    // A segment that the manifest does not list was left unfinished by an interrupted call.
    let is_listed = |number| listed.segments.iter().any(|(listed, _)| *listed == number);
    for path in files.disk.list(folder).map_err(failed)? {
        if number_of(&path).is_some_and(|number| !is_listed(number)) {
            files.disk.remove(&path).map_err(|e| io_error(&path, e))?;
        }
    }

    // Segment and commit numbers continue after those of the finished segments.
    let mut number: u64 = 0;
    let mut lsn: u64 = 0;
    for (listed, state) in &listed.segments {
        number = number.max(*listed);
        if let State::Sealed { last_lsn, .. } = state {
            lsn = lsn.max(*last_lsn);
        }
    }
    let number = Cell::new(number);
    let lsn = Cell::new(lsn);
    let next = |cell: &Cell<u64>| {
        cell.set(cell.get() + 1);
        cell.get()
    };
    let next_number = || next(&number);
    let next_lsn = || next(&lsn);
    let pacer = Pacer::new(|| Pace::Idle);
    let mut rewriter = Rewriter::new(&files, store, segment_bytes, &next_number, &next_lsn, &pacer);

    let commit_checkpoint = |finished: Option<Finished>, cursor: &[u8], mut change: Change| {
        if let Some(finished) = finished {
            change.set(finished.sealed.of.number, finished.state);
        }
        change.migrated(Bytes::copy_from_slice(cursor));
        files.disk.sync_folder(folder).map_err(failed)?;
        change.commit(control).map_err(|e| failed(io::Error::other(e)))
    };

    let mut copied = 0;
    for record in origin.records(listed.migrated.as_deref()) {
        let (append, cursor) = record?;
        copied += append.bytes.len() as u64;
        if let Some(finished) = rewriter.add(append).map_err(failed)? {
            // The finished segment includes this record, so a resumed import continues after it.
            commit_checkpoint(Some(finished), &cursor, Change::default())?;
            progress(copied);
        }
    }

    let mut change = Change::default();
    for (realm, bytes) in origin.usage()? {
        change.usage(&realm, next_lsn(), bytes);
    }
    if let Some(origin_first_seq) = origin.lost_from() {
        // The origin has lost records, whose numbers must not be reused. A store that is marked as a copy skips far
        // past its origin's `first_seq` when it is first opened.
        change.copied(origin_first_seq);
    }
    let last = rewriter.finish().map_err(failed)?;
    commit_checkpoint(last, END, change)?;
    progress(copied);
    Ok(())
}
