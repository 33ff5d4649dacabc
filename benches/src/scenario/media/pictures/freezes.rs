//! What one viewer's screen shows over time: its freezes, and the age of its picture.
//!
//! A picture should stay for as long as its sender took until the next one. If it stays [`OVERDUE_NS`] longer, that is a
//! freeze, which counts in its whole length. For steady video, this is nearly `totalFreezesDuration` of the W3C's
//! statistics for WebRTC. Those compare a picture with the mean of the last 30, however, by which a sender's pause is a
//! freeze, and a slide show soon is none.
//!
//! A screen is watched from its first picture's due time until `--seconds`, both plus the shortest latency,
//! or until its last picture is shown if that is later. It never goes back to an older picture.

use std::ops::Range;

/// A picture that stays this much too long is frozen. An interval of this length at the sender is a pause, and no time
/// of a pause counts as frozen.
const OVERDUE_NS: u64 = 150_000_000;

/// The screen on which one viewer watches one sender.
#[derive(Clone)]
pub(super) struct Screen {
    /// When the present picture was shown.
    changed_ns: u64,
    /// When the present picture was due at its sender.
    due_ns: u64,
}

/// The time for which one picture was on a screen.
pub(super) struct Stay {
    pub(super) length_ns: u64,
    /// It is empty unless the picture was frozen.
    pub(super) frozen_ns: Range<u64>,
    /// The picture's age, integrated over its stay, in ns².
    pub(super) age_ns_ns: f64,
}

impl Screen {
    /// A screen that waits for the picture which was due at `due_ns`, and which needs at least `path_ns` to arrive. So a
    /// long wait for the first picture is a freeze too.
    pub(super) fn blank(due_ns: u64, path_ns: u64) -> Self {
        Self {
            changed_ns: due_ns + path_ns,
            due_ns,
        }
    }

    /// The stay of the present picture if it ends at `now_ns`. Its sender's next picture was due at `next_due_ns`.
    pub(super) fn stay(&self, next_due_ns: u64, now_ns: u64, path_ns: u64) -> Stay {
        let ends_ns = now_ns.max(self.changed_ns);
        let length_ns = ends_ns - self.changed_ns;
        let interval_ns = next_due_ns.saturating_sub(self.due_ns);
        let pause_ns = if interval_ns >= OVERDUE_NS { interval_ns } else { 0 };

        let is_frozen = length_ns >= interval_ns + OVERDUE_NS;
        let frozen_from_ns = if is_frozen {
            self.changed_ns + pause_ns
        } else {
            ends_ns
        };

        // While its sender pauses, a picture stays true, and so is only as old as the path makes it.
        let true_until_ns = self.due_ns + pause_ns;
        let beyond_path = |at_ns: u64| at_ns.saturating_sub(true_until_ns + path_ns) as f64;
        let ageing = (beyond_path(ends_ns).powi(2) - beyond_path(self.changed_ns).powi(2)) / 2.0;
        Stay {
            length_ns,
            frozen_ns: frozen_from_ns..ends_ns,
            age_ns_ns: path_ns as f64 * length_ns as f64 + ageing,
        }
    }

    /// Shows the picture that was due at `due_ns`.
    pub(super) fn show(&mut self, due_ns: u64, now_ns: u64) {
        self.changed_ns = self.changed_ns.max(now_ns);
        self.due_ns = due_ns;
    }
}
