//! Lowers the priority of a thread, if this process may do that.
//!
//! A system call filter may kill the process that tries. The program finds that out when it starts, and every crate asks
//! here before such a call.

use std::sync::atomic::{AtomicBool, Ordering};

/// The `nice` value of background threads. At 10, a busy thread of normal priority gets nine times as much CPU.
const BACKGROUND_NICENESS: i32 = 10;

static IS_FORBIDDEN: AtomicBool = AtomicBool::new(false);

/// Whether a thread may change its priority. False after [`forbid_priorities`].
pub fn may_set_priority() -> bool {
    !IS_FORBIDDEN.load(Ordering::Relaxed)
}

/// Makes `may_set_priority` return `false`, so that no thread changes its priority from now on. Earlier changes stay.
pub fn forbid_priorities() {
    IS_FORBIDDEN.store(true, Ordering::Relaxed);
}

/// Gives the calling thread the priority of background work, unless it has a lower one already. If that fails, only
/// latency suffers.
pub fn lower() {
    if may_set_priority() {
        use rustix::process::{getpriority_process, setpriority_process};

        let thread = Some(rustix::thread::gettid());
        if getpriority_process(thread).is_ok_and(|niceness| niceness < BACKGROUND_NICENESS) {
            let _ = setpriority_process(thread, BACKGROUND_NICENESS);
        }
    }
}
