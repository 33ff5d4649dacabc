//! Tracks whether a committer (a thread that writes and syncs) has failed for good or is stuck in one commit, for the
//! store's readiness. The log and the control store each have one such state.

use crate::answer::LastFailure;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A commit that takes this long counts as stuck: the disk is unresponsive, or fjall waits for a dead background worker.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The last failure of any embedded store in this process. It is global so that code which has only a file can note why
/// it failed.
pub(crate) static LAST_FAILURE: LastFailure = LastFailure::new();

/// Whether a commit failed fatally, and whether one is stuck.
pub(crate) struct Health {
    /// Set by a fatal failure, after which writes are refused until a restart.
    failed: AtomicBool,
    opened: Instant,
    /// Start of the commit in progress, in milliseconds since `opened`, plus one. 0 if there is none.
    began_ms: AtomicU64,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self {
            failed: AtomicBool::new(false),
            opened: Instant::now(),
            began_ms: AtomicU64::new(0),
        }
    }

    /// Milliseconds since `opened`, plus one, so that 0 can mean "no commit" in `began_ms`.
    fn now_ms(&self) -> u64 {
        self.opened.elapsed().as_millis() as u64 + 1
    }

    /// Marks the start of a commit.
    pub(crate) fn begin(&self) {
        self.began_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Marks the end of a commit.
    pub(crate) fn end(&self) {
        self.began_ms.store(0, Ordering::Relaxed);
    }

    /// Marks a fatal failure.
    pub(crate) fn fail(&self) {
        self.failed.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::fail`] was called.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Whether the commit in progress has taken longer than [`STUCK_AFTER`].
    pub(crate) fn is_stuck(&self) -> bool {
        let began_ms = self.began_ms.load(Ordering::Relaxed);
        began_ms != 0 && self.now_ms().saturating_sub(began_ms) > STUCK_AFTER.as_millis() as u64
    }
}
