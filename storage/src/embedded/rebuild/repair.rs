//! Builds a new store from the intact parts of a damaged one. The old store is not changed. Its log's readable records
//! are imported into a new log, and its control records and directory are copied, except the old log's manifest. The
//! control store may have lost its newest commits ([`crate::embedded::closed::lost_commits`]), and must otherwise be
//! intact. The new store is marked as complete last, and a failed repair removes the new log and control store.

use crate::Store;
use crate::embedded::closed::lost_commits;
use crate::embedded::control::fjall_control::FjallControl;
use crate::embedded::control::open::open_tables;
use crate::embedded::layout::format::{self, CONTROL, LOG, OLD_CONTROL};
use crate::embedded::layout::tables::copy_records;
use crate::embedded::parts::{SEGMENT_BYTES, create_parts, default_options};
use crate::embedded::store::Embedded;
use crate::report::{OpenError, Saved};
use crate::segments::closed::import::import;
use crate::segments::closed::salvage::{Salvage, UnlistedRewrites};
use crate::segments::closed::verify::verify;
use crate::segments::layout::disk::System;
use crate::segments::{self, mark_copied};
use crate::space::RESERVE_BYTES;
use crate::{RealmId, StoreError};
use drover_common::pace::Pace;
use drover_common::process::pools::Pools;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// See [`Embedded::repair`].
pub(crate) fn repair(
    from: &Path,
    to: &Path,
    complete: impl FnOnce(&Embedded, bool) -> Result<(), StoreError>,
) -> Result<Saved, OpenError> {
    let old = format::enter_existing(from)?;
    let mut new = format::enter_new(to)?;
    new.format.version = old.format.version;

    let saved = save(from, &old.format.store, to, new, complete);
    if saved.is_err() {
        for part in [CONTROL, LOG, OLD_CONTROL] {
            format::remove_folder(&to.join(part))?;
        }
    }
    saved
}

/// Builds the new store in `to`. `complete` may make final changes to it before it is marked as finished, and is told
/// whether control commits were lost.
fn save(
    from: &Path,
    old_id: &[u8; 16],
    to: &Path,
    new: format::Folder,
    complete: impl FnOnce(&Embedded, bool) -> Result<(), StoreError>,
) -> Result<Saved, OpenError> {
    // Work on a copy: opening the control store writes to it, and the old disk may be read-only.
    let old_control = to.join(OLD_CONTROL);
    format::copy_folder(&from.join(CONTROL), &old_control)?;
    // Take the copy back to its last commit before any damage. The original's path is only for the report.
    let lost_commits = lost_commits::roll_back(&old_control, &from.join(CONTROL), old_id)?;
    let control = FjallControl::open(&old_control, old_id, RESERVE_BYTES, Pools::smallest())?;

    // Find the log's intact records.
    let disk = Arc::new(System::Plain);
    let log = from.join(LOG);
    let findings = verify(disk.clone(), &log, &control, old_id);
    format::check_room(to, findings.bytes + RESERVE_BYTES)?;
    // A lost commit may have listed a compaction's output in the manifest, and the inputs would then be gone.
    let unlisted = match lost_commits {
        Some(_) => UnlistedRewrites::Search,
        None => UnlistedRewrites::Skip,
    };
    let salvage = Salvage::find(disk.clone(), &log, &control, old_id, unlisted)?;

    // Import the intact records into the new log.
    let format = new.format.clone();
    create_parts(to, &format.store)?;
    let control_folder = to.join(CONTROL);
    let log_folder = to.join(LOG);
    {
        let new_control =
            FjallControl::open(&control_folder, &format.store, RESERVE_BYTES, Pools::smallest())?;
        let ignore_progress = |_| {};
        import(
            disk,
            &log_folder,
            format.store,
            &new_control,
            SEGMENT_BYTES,
            &salvage,
            ignore_progress,
        )?;
    }

    // Copy the control records, except the old log's manifest (its list of segments). The import above has already
    // written a manifest for the new log.
    {
        let new_tables = open_tables(&control_folder)?;
        let manifest = RealmId(segments::PARTITION.into());
        let copied = control.with_tables(|tables| match tables {
            Some(tables) => {
                let snapshot = tables.db.snapshot();
                copy_records(tables, &snapshot, &new_tables, Some(&manifest), &|| Pace::Idle)
                    .map_err(io::Error::other)
            }
            None => Err(io::Error::other("the control store is closed")),
        });
        copied.map_err(|e| format::io(&from.join(CONTROL), e))?;
    }
    drop(control);
    format::remove_folder(&old_control)?;

    let store = Embedded::open_parts(to, new, default_options())?;
    // A store that is marked as a copy skips, at its next opening, the sequence numbers that the original may have used.
    // The clock at that opening decides how many. Opening the new store above has cleared the mark. Set it again,
    // because the old store may be restarted, and assign more numbers, before a relay first starts on the new one.
    let completed = complete(&store, lost_commits.is_some())
        .and_then(|()| mark_copied(store.first_seq(), &*store.inner.control));
    completed.map_err(|error| format::io(to, io::Error::other(error.explain(&store))))?;
    store.inner.marker.finish()?;

    Ok(Saved {
        records: salvage.records,
        damaged_commits: salvage.lost,
        damage: lost_commits.into_iter().chain(findings.damage).collect(),
    })
}
