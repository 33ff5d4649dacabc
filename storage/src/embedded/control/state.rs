//! What the control store's threads share: the open database and the health flags.

use crate::anchor::{Anchor, MOVED};
use crate::embedded::layout::tables::Tables;
use crate::space::{Gauge, Purpose, Refusals};
use drover_common::pace::Pace;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

/// The open database. It is closed and reopened after a failed write, and is `None` while reopening fails.
pub(super) struct Handle(pub(super) RwLock<Option<Tables>>);

impl Handle {
    /// Calls `f` with the database, under a read lock.
    pub(super) fn with<R>(&self, f: impl FnOnce(Option<&Tables>) -> R) -> R {
        f(self.0.read().unwrap_or_else(PoisonError::into_inner).as_ref())
    }
}

/// The control store's health flags.
pub(crate) struct Health {
    /// A write failed, and no retry has succeeded yet.
    down: AtomicBool,
    pub(super) commits: crate::health::Health,
    /// A read met a damaged record. Never cleared.
    damaged: AtomicBool,
    /// The control store's folder, for checking free space and noticing a move.
    pub(super) folder: Anchor,
    /// The disk space that the store keeps free. The free space that each kind of write must leave is derived from it.
    reserve_bytes: u64,
    /// Records may have been deleted since the last attempt to free their space.
    pub(super) has_deleted: AtomicBool,
    pub(super) refusals: Refusals,
}

impl Health {
    pub(super) fn new(folder: Anchor, reserve_bytes: u64) -> Self {
        Self {
            down: AtomicBool::new(false),
            commits: crate::health::Health::new(),
            damaged: AtomicBool::new(false),
            folder,
            reserve_bytes,
            has_deleted: AtomicBool::new(true),
            refusals: Refusals::default(),
        }
    }

    pub(super) fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::Relaxed);
    }

    /// The pace for copying the open database, when other background work has the pace `usual`. The copy is urgent on a
    /// disk that is short of space, and after a failed write, because the database cannot be reopened until it has ended.
    pub(crate) fn pace_of_copy(&self, usual: Pace) -> Pace {
        if usual.pauses() && (self.down.load(Ordering::Relaxed) || self.gauge().is_short()) {
            return Pace::Urgent;
        }
        usual
    }

    pub(super) fn found_damage(&self) {
        self.damaged.store(true, Ordering::Relaxed);
    }

    /// Reads the gauge of the disk. It is not cached: a relay that reports a full disk is taken out of rotation, and then
    /// gets no writes that would show that space is free again.
    pub(super) fn gauge(&self) -> Gauge {
        Gauge::new(
            self.folder.space().map(|space| space.free_bytes),
            self.reserve_bytes,
        )
    }

    /// Describes the current fault for an operator, if there is one.
    pub(super) fn problem(&self) -> Option<&'static str> {
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        if self.commits.has_failed() {
            Some("a sync failed: writes are refused until it is restarted")
        } else if !self.folder.is_in_place() {
            Some(MOVED)
        } else if is(&self.down) {
            Some("a write failed: writes are refused until one succeeds")
        } else if self.commits.is_stuck() {
            Some("a commit is stuck")
        } else if !self.gauge().allows(Purpose::Control, 0) {
            Some("too little free space on its disk")
        } else if is(&self.damaged) {
            Some("a record is damaged")
        } else {
            None
        }
    }
}
