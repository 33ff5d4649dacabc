//! Signals: SIGTERM and SIGINT stop the relay, SIGHUP reloads, SIGUSR1, SIGUSR2 and SIGXFSZ are ignored. A command that
//! has something to clean up uses [`on_interruption`] instead.

use crate::failure::Failure;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// On SIGINT, SIGTERM or SIGHUP, runs `clean_up` and exits with 128 plus the signal's number.
///
/// # Errors
/// Exit code 69 if the runtime or a thread cannot be created.
#[cfg(feature = "bench")]
pub(crate) fn on_interruption(clean_up: fn()) -> Result<(), Failure> {
    let runtime = crate::os::runtime::runtime()?;
    let thread = drover_common::process::threads::Thread::for_job("drover-signals");
    let started = thread.spawn(move || {
        runtime.block_on(async {
            let wait = |kind: SignalKind| async move {
                match signal(kind) {
                    Ok(mut signal) => drop(signal.recv().await),
                    Err(_) => std::future::pending().await,
                }
                kind.as_raw_value()
            };
            let number = tokio::select! {
                number = wait(SignalKind::interrupt()) => number,
                number = wait(SignalKind::terminate()) => number,
                number = wait(SignalKind::hangup()) => number,
            };

            clean_up();
            std::process::exit(128 + number);
        })
    });
    started
        .map(drop)
        .map_err(|error| Failure::unavailable(error.to_string()))
}

/// The number of SIGXFSZ.
const SIGXFSZ: i32 = 25;

pub(crate) fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::unavailable(format!("cannot handle signals: {error}")))
}

/// The two signals that stop the relay.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the signal handlers. From then on SIGHUP, SIGUSR1, SIGUSR2 and SIGXFSZ no longer end the process.
    pub(crate) fn new() -> Result<Self, Failure> {
        // A handler stays installed when its stream is dropped. With SIGXFSZ handled, a write beyond the limit on file
        // size fails instead of ending the process.
        for kind in [
            SignalKind::hangup(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
            SignalKind::from_raw(SIGXFSZ),
        ] {
            drop(listen(kind)?);
        }

        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    /// Waits for SIGTERM or SIGINT, and returns `"terminate"` or `"interrupt"`.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "terminate",
            _ = self.interrupt.recv() => "interrupt",
        }
    }
}
