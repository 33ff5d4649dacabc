//! States that must not occur: a panic in tests and in the simulator, a counter and a log line in production.

use std::sync::atomic::{AtomicU64, Ordering};

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);

/// Reports a defect. The caller then drops the realm concerned, so that it is loaded again from the store.
///
/// # Panics
/// In a build with debug assertions.
#[cold]
#[track_caller]
pub fn violated(what: &'static str) {
    let count = VIOLATIONS.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        tracing::error!(what, count, "an invariant does not hold; please report this");
    }
    debug_assert!(false, "{what}");
}

/// How many defects this process has reported.
pub fn violations() -> u64 {
    VIOLATIONS.load(Ordering::Relaxed)
}
