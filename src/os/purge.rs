//! Returns freed memory to the system at regular intervals. Left to itself, mimalloc does that on whichever thread next
//! frees a page. In a quiet relay it would never happen, and in a busy one it would stall a shard for milliseconds.

use drover_common::process::threads::Thread;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// How often freed memory is returned.
const EVERY: Duration = Duration::from_millis(900);

/// The purging thread. Dropping the sender ends it.
static THREAD: Mutex<Option<(mpsc::Sender<()>, JoinHandle<()>)>> = Mutex::new(None);

/// Starts the purging thread. If the system refuses it, memory is only returned later, so the program can do without it.
pub(crate) fn start_thread() {
    let (stop, stopped) = mpsc::channel();
    let thread = Thread::for_job("drover-purge").spawn(move || {
        while stopped.recv_timeout(EVERY) == Err(RecvTimeoutError::Timeout) {
            purge();
        }
    });
    *THREAD.lock().unwrap_or_else(PoisonError::into_inner) = thread.ok().map(|thread| (stop, thread));
}

/// Ends the purging thread, so that another can have its place under a limit on tasks. The caller then runs [`for_ever`].
pub(crate) fn end_thread() {
    if let Some((stop, thread)) = THREAD.lock().unwrap_or_else(PoisonError::into_inner).take() {
        drop(stop);
        let _ = thread.join();
    }
}

/// Does the purging thread's work on the thread that polls this future, which never completes.
pub(crate) async fn for_ever<T>() -> T {
    loop {
        tokio::time::sleep(EVERY).await;
        purge();
    }
}

fn purge() {
    // `mi_collect` works only on a thread that has allocated before.
    drop(std::hint::black_box(Box::new(0)));

    #[expect(unsafe_code)]
    // SAFETY: `mi_collect` has no preconditions, and any thread may call it.
    unsafe {
        libmimalloc_sys::mi_collect(true)
    };
}
