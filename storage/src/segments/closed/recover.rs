//! Recovery at open: applies the steps that [`super::scan`] found necessary. It rebuilds missing indexes, rewrites and
//! syncs commits that are intact but were not acknowledged, truncates torn tails, and removes obsolete files. At the
//! first opening of a copy it also picks the number at which new records begin.

use super::memory;
use super::scan::{ListedSegment, Scanned, Unacknowledged, scan_log};
use crate::report::OpenError;
use crate::segments::layout::files::Files;
use crate::segments::layout::index::{Summary, Table};
use crate::segments::layout::manifest;
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::parse::{io_error, reindex};
use crate::segments::layout::synced::Synced;
use crate::segments::read::catalog::Catalog;
use crate::segments::read::view::{Sealed, View};
use crate::segments::state::Options;
use drover_common::process::pools::WRITERS_MAX;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

/// A recovered log, ready for new commits.
pub(crate) struct Recovered {
    pub(crate) view: View,
    pub(crate) catalog: Catalog,
    pub(crate) synced: Synced,
    /// The number the next segment gets.
    pub(crate) next_number: u64,
    /// The number the next commit gets.
    pub(crate) next_lsn: u64,
    /// See [`crate::segments::SegmentLog::first_seq`].
    pub(crate) first_seq: u64,
    /// Per writer: the number of its last commit.
    pub(crate) found: [u64; WRITERS_MAX],
    /// Per writer: the segment it was writing, unless that has a torn tail.
    pub(crate) open: BTreeMap<usize, u64>,
}

/// Inspects the log with [`scan_log`], then applies the recovery that it needs.
///
/// # Errors
/// Those of [`scan_log`] and of [`memory::check`], in which case nothing is changed, and any write error.
pub(crate) fn recover(
    files: &Arc<Files>,
    control: &dyn ManifestStore,
    store: [u8; 16],
    options: &Options,
) -> Result<Recovered, OpenError> {
    let scanned = scan_log(files, control, store)?;
    memory::check(&scanned, options)?;
    scanned.repair(control)
}

impl Scanned {
    /// Carries out the recovery steps that the scan has listed.
    fn repair(mut self, control: &dyn ManifestStore) -> Result<Recovered, OpenError> {
        let files = self.files.clone();
        let disk = &*files.disk;
        let folder = &*files.folder;

        // These are partly written index files. They go first, because rebuilding an index uses the same name.
        for path in &self.leftovers {
            disk.remove(path).map_err(|e| io_error(path, e))?;
        }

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
