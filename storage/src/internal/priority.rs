//! Whether this process may change the priority of its threads.
//!
//! A system call filter may kill the process that tries. The program finds that out when it starts, and every crate asks
//! here before such a call.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_FORBIDDEN: AtomicBool = AtomicBool::new(false);

/// Whether a thread may change its priority. False after [`forbid_priorities`].
pub fn may_set_priority() -> bool {
    !IS_FORBIDDEN.load(Ordering::Relaxed)
}

/// Makes `may_set_priority` return `false`, so that no thread changes its priority from now on. Earlier changes stay.
pub fn forbid_priorities() {
    IS_FORBIDDEN.store(true, Ordering::Relaxed);
}
