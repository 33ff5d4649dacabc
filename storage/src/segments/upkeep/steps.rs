//! The pace of the compactor's work, and why that work can stop.

use crate::StoreError;
use crate::segments::state::Core;
use drover_common::pace::Pacer;
use std::io::{self, ErrorKind};

/// Errors that may clear up: no space, or a folder that was moved.
const TRANSIENT: [ErrorKind; 4] = [
    ErrorKind::StaleNetworkFileHandle,
    ErrorKind::StorageFull,
    ErrorKind::QuotaExceeded,
    ErrorKind::FileTooLarge,
];

/// Why the compactor's work ended early. Readers then still see the old segments.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stopped {
    #[error("the log is being closed")]
    Closed,
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The manifest may list either the old segments or the new.
    #[error("the outcome of a switch of segments is unknown: they are not rewritten again before a restart")]
    Undecided,
}

impl Stopped {
    /// Whether the same work may succeed soon.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Io(error) => TRANSIENT.contains(&error.kind()),
            Self::Store(error) => *error == StoreError::NotCommitted,
            Self::Closed => true,
            Self::Undecided => false,
        }
    }

    pub(super) fn is_damage(&self) -> bool {
        matches!(self, Self::Store(StoreError::Damaged))
    }

    /// Logs why the work stopped, unless the reason is that the log is closing.
    pub(super) fn report(&self, what: &str) {
        if !matches!(self, Self::Closed) {
            tracing::error!(error = %self, "{what}");
        }
    }
}

/// Cuts the compactor's work into short steps.
pub(super) struct Steps<'a> {
    core: &'a Core,
    pub(super) pacer: Pacer<'a>,
}

impl<'a> Steps<'a> {
    /// Steps that run without pauses whenever `is_urgent` says so.
    pub(super) fn new(core: &'a Core, is_urgent: impl Fn() -> bool + 'a) -> Self {
        let pacer = Pacer::new(move || core.pace(&is_urgent));
        Self { core, pacer }
    }

    /// Ends the step if it has lasted long enough. Fails if the log is closing.
    pub(super) fn tick(&self) -> Result<(), Stopped> {
        self.pacer.tick();
        if self.core.tasks_closed() {
            return Err(Stopped::Closed);
        }
        Ok(())
    }
}
