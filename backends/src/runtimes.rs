//! Tokio runtimes whose threads the system may refuse.
//!
//! Tokio panics if it is refused a runtime's worker, or the first thread for blocking work. So a runtime runs on a
//! [`Thread`] of ours, and its first thread for blocking work is started early and kept. If a further one is refused,
//! tokio lets the work wait for those that it has.

use drover_common::process::threads::{self, Thread};
use std::io;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// How often [`keep_blocking_thread`] gives a pool something to do. Tokio ends a thread that has been idle for 10 s.
/// Idle threads take the work in turns, so an interval of more than 5 s keeps only one of them alive.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(6);

/// A single-threaded runtime that may be dropped anywhere. A plain `Runtime` panics if it is dropped in asynchronous
/// code, and elsewhere waits for its blocking work, which may be a DNS lookup that hangs.
pub(crate) struct Detached {
    runtime: Option<Runtime>,
    pub(crate) handle: Handle,
}

impl Detached {
    /// Builds the runtime. `builder` must come from [`Builder::new_current_thread`].
    pub(crate) fn new(builder: &mut Builder) -> io::Result<Self> {
        let runtime = builder.build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Runs the runtime's tasks on the calling thread, until the sender of `stopped` is dropped.
    fn run(self, stopped: oneshot::Receiver<()>) {
        if let Some(runtime) = &self.runtime {
            let _ = runtime.block_on(stopped);
        }
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A thread that runs the tasks of one runtime. It ends when this value is dropped.
pub struct RuntimeThread {
    /// The handle with which tasks are spawned on the thread.
    pub handle: Handle,
    _stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Builds a runtime with timers and sockets, and runs it on `thread`. `builder` must come from
    /// [`Builder::new_current_thread`].
    ///
    /// # Errors
    /// If the system refuses the thread or a file descriptor.
    pub fn start(thread: Thread, builder: &mut Builder) -> io::Result<Self> {
        let runtime = Detached::new(builder.enable_all())?;
        let handle = runtime.handle.clone();
        let (_stop, stopped) = oneshot::channel();
        thread.spawn(move || runtime.run(stopped))?;
        Ok(Self { handle, _stop })
    }
}

/// Starts a thread for the blocking work of the runtime `pool`, and keeps it for as long as the runtime `timer` runs.
/// `name` is the name of the pool's threads.
///
/// # Errors
/// If the system refuses the thread.
pub fn keep_blocking_thread(name: &'static str, pool: &Handle, timer: &Handle) -> io::Result<()> {
    let pool = pool.clone();
    let give_work = move || threads::started_by_tokio(name, || drop(pool.spawn_blocking(|| {})));
    give_work()?;

    timer.spawn(async move {
        loop {
            tokio::time::sleep(KEEP_ALIVE_EVERY).await;
            // The thread may have ended while the process was frozen. If a new one is refused, the next round asks again.
            let _ = give_work();
        }
    });
    Ok(())
}
