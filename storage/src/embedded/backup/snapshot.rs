//! A point-in-time copy of the whole store, made while it is in use.
//!
//! The log and the control store are captured while no log commit can become visible, so the copy equals the state
//! after a crash at that moment. The copy has the store's id and holds no media objects.

use crate::StoreError;
use crate::embedded::closed::verification;
use crate::embedded::control::fjall_control::FjallControl;
use crate::embedded::control::open::open_tables;
use crate::embedded::layout::format::{self, CONTROL, Format, LOG};
use crate::embedded::layout::tables::copy_records;
use crate::embedded::parts::{Parts, create_parts};
use crate::log::Snapshot;
use crate::report::{Findings, OpenError};
use crate::segments::backup::snapshot::LogSnapshot;
use crate::segments::layout::disk::System;
use crate::space::RESERVE_BYTES;
use drover_common::process::pools::Pools;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Snapshots of the log and the control store from the same point in time.
struct StoreSnapshot {
    log: LogSnapshot,
    control: fjall::Snapshot,
    /// The database's `Tables::opening` token when `control` was taken. Comparing the pointers shows whether the
    /// database has been reopened since.
    opening: Arc<()>,
    /// Keeps the store open.
    store: Arc<Parts>,
}

/// [`crate::Store::snapshot`].
pub(crate) fn take(store: &Arc<Parts>) -> Result<Box<dyn Snapshot>, StoreError> {
    store.control.with_tables(|tables| {
        let tables = tables.ok_or(StoreError::NotCommitted)?;
        let (log, control) = store.log.snapshot(|| tables.db.snapshot());
        Ok(Box::new(StoreSnapshot {
            log,
            control,
            opening: tables.opening.clone(),
            store: store.clone(),
        }) as Box<dyn Snapshot>)
    })
}

impl Snapshot for StoreSnapshot {
    fn copy(&self, to: &Path) -> Result<Findings, OpenError> {
        let _locked = self.write_or_remove(to)?;
        verification::check(to, &to.join(CONTROL), self.log.store())
    }
}

impl StoreSnapshot {
    /// Writes the copy, and removes its log and control store if that fails. Returns the copy's folder, which is still
    /// locked.
    fn write_or_remove(&self, to: &Path) -> Result<format::Folder, OpenError> {
        let new = format::enter_new(to)?;
        if let Err(error) = self.write(to) {
            for part in [CONTROL, LOG] {
                format::remove_folder(&to.join(part))?;
            }
            return Err(error);
        }
        Ok(new)
    }

    fn write(&self, to: &Path) -> Result<(), OpenError> {
        let failed = |error: io::Error| format::io(to, error);
        format::check_room(to, self.log.bytes() + RESERVE_BYTES)?;
        create_parts(to, self.log.store())?;

        self.store.control.with_tables(|tables| {
            // A failed write reopens the control store, which invalidates older snapshots.
            let tables = tables
                .filter(|tables| Arc::ptr_eq(&tables.opening, &self.opening))
                .ok_or_else(|| {
                    failed(io::Error::other(
                        "the control store was closed meanwhile; try again",
                    ))
                })?;
            let copy = open_tables(&to.join(CONTROL))?;
            let skipped_realm = None;
            let pace = || self.store.control.health().pace_of_copy(self.store.log.pace());
            copy_records(tables, &self.control, &copy, skipped_realm, &pace)
                .map_err(|e| failed(io::Error::other(e)))
        })?;

        // The control records had to come first, because copying the log updates the manifest that is among them.
        {
            let control = FjallControl::open(
                &to.join(CONTROL),
                self.log.store(),
                RESERVE_BYTES,
                Pools::smallest(),
            )?;
            // The copy needs writable files, but no watch on whether its folder is moved.
            let disk = Arc::new(System::Plain);
            self.log.copy(disk, &to.join(LOG), &control)?;
        }

        let format = Format {
            version: self.store.marker.version(),
            store: *self.log.store(),
        };
        format::finish(to, &format)
    }
}
