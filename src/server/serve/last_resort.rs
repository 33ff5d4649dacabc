//! Makes sure that a relay which has failed exits, even if its start or its shutdown waits for the part that has failed.

use crate::base::logging;
use crate::failure::Failure;
use drover_common::process::threads::Thread;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The deadline for the whole shutdown after a failure.
const DEADLINE: Duration = Duration::from_secs(9);

/// The failure with which a relay exits for this `cause`.
pub(super) fn failure(cause: &str) -> Failure {
    Failure::unavailable(format!("stopped while serving: {cause}"))
}

/// Logs `cause`, and exits with its [`failure`] after [`DEADLINE`], unless the relay has stopped in order by then. Only
/// the first call has an effect. It may come from any thread.
pub(super) fn begin(cause: &str) {
    static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
    if HAS_BEGUN.swap(true, Ordering::Relaxed) {
        return;
    }

    // Operators search for this message, so it names the listener whichever part has failed.
    tracing::error!(error = %cause, "wealdrelay listener stopped while serving");

    let later = failure(cause);
    let timer = Thread::for_job("drover-deadline").spawn(move || {
        std::thread::sleep(DEADLINE);
        exit(&later);
    });
    // Nothing that was acknowledged is lost by exiting at once.
    if timer.is_err() {
        exit(&failure(cause));
    }
}

fn exit(failure: &Failure) {
    logging::flush();
    logging::fatal(failure.report());
    std::process::exit(failure.code().into());
}
