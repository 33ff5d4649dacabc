//! Creates and opens the control store and the log together.

use super::control::fjall_control::FjallControl;
use super::control::groups::Groups;
use super::eraser::Eraser;
use super::layout::format::{self, CONTROL, LOG};
use super::layout::marker::Marker;
use crate::anchor::Anchor;
use crate::report::OpenError;
use crate::segments::layout::disk::System;
use crate::segments::layout::renames::Renames;
use crate::segments::{Options, SegmentLog};
use crate::space::RESERVE_BYTES;
use std::fs;
use std::path::Path;
use std::sync::Arc;

/// Target size of a log segment.
pub(super) const SEGMENT_BYTES: u64 = 64 << 20;

/// The parts of an open store.
///
/// The fields' order is their drop order. The log must close before the control store, which holds its manifest, and
/// the lock is released last.
pub(super) struct Parts {
    pub(super) log: SegmentLog,
    pub(super) renames: Arc<Renames>,
    pub(super) groups: Groups,
    pub(super) eraser: Eraser,
    pub(super) control: Arc<FjallControl>,
    pub(super) marker: Arc<Marker>,
    _lock: format::Lock,
}

impl Parts {
    /// Opens the existing control store and log in `folder`, and starts their threads.
    pub(super) fn open(folder: &Path, locked: format::Folder, options: Options) -> Result<Self, OpenError> {
        let store_id = locked.format.store;
        let control_folder = folder.join(CONTROL);
        let log_folder = folder.join(LOG);

        let control = Arc::new(FjallControl::open(
            &control_folder,
            &store_id,
            options.reserve_bytes,
            options.pools,
        )?);
        // The marker lets a commit raise the store's format version first, if its records need a later one.
        let marker = Arc::new(Marker::new(folder, locked.format));
        control.mark_with(marker.clone());

        // The anchor stops the log from opening or changing files while its folder is moved or replaced, since the path
        // may then name another store.
        let disk = match Anchor::new(&log_folder) {
            // A missing folder is let through here, so that `SegmentLog::open` below reports it as damage.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => System::Plain,
            anchor => System::Anchored(anchor.map_err(|error| format::io(&log_folder, error))?),
        };
        let log = SegmentLog::open(Arc::new(disk), &log_folder, store_id, control.clone(), options)?;

        // A stream that was reset continues in the log under a new key.
        let renames = Renames::load(&*control).map_err(|e| format::io(folder, std::io::Error::other(e)))?;
        let eraser = Eraser::start(log.eraser(), control.clone()).map_err(|e| format::io(folder, e))?;
        Ok(Self {
            log,
            renames: Arc::new(renames),
            groups: Groups::default(),
            eraser,
            control,
            marker,
            _lock: locked.lock,
        })
    }

    /// Describes the current fault of the log or the control store for an operator, if there is one.
    pub(super) fn problem(&self) -> Option<&'static str> {
        self.log.problem().or_else(|| self.control.problem())
    }

    /// Whether the log or the control store refuses writes until it is reopened.
    pub(super) fn has_failed(&self) -> bool {
        self.log.has_failed() || self.control.has_failed()
    }
}

/// The options of a store with the usual segment size and reserve of disk space.
pub(super) fn default_options() -> Options {
    Options::new(SEGMENT_BYTES, RESERVE_BYTES)
}

/// Creates the empty control store and log of a new store.
pub(super) fn create_parts(folder: &Path, store: &[u8; 16]) -> Result<(), OpenError> {
    let control = folder.join(CONTROL);
    let log = folder.join(LOG);
    for folder in [&control, &log] {
        fs::create_dir(folder).map_err(|e| format::io(folder, e))?;
    }
    FjallControl::create(&control, store)?;
    SegmentLog::create(&System::Plain, &log, store).map_err(|e| format::io(&log, e))
}
