//! The threads that all object stores of the process share. They start at the first request. If the system refuses one,
//! that request fails, and the next tries again.

use crate::runtimes::{Detached, RuntimeThread, keep_blocking_thread};
use drover_common::process::pools::Pools;
use drover_common::process::priority;
use drover_common::process::threads::Thread;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock, PoisonError};
use tokio::runtime::{Builder, Handle};

const NAME: &str = "drover-objects";
/// The most file operations that run at once, for each job that may run.
const OPERATIONS_PER_WORKER: usize = 8;

/// See [`keep_priority`].
static KEEPS_PRIORITY: AtomicBool = AtomicBool::new(false);

/// Keeps the threads that drive all object stores at the process's own scheduling priority. In a relay they get a
/// lower one, which would hold up a backup on a busy machine. A command-line tool calls this before its first
/// request.
pub fn keep_priority() {
    KEEPS_PRIORITY.store(true, Relaxed);
}

/// One of the runtimes that drive `object_store`. They take turns.
pub(super) fn runtime() -> io::Result<&'static Handle> {
    let threads = Threads::get()?;
    let turn = threads.turn.fetch_add(1, Relaxed);
    Ok(&threads.drivers[turn % threads.drivers.len()].handle)
}

/// Runs a blocking job on one of the worker threads, and returns its result.
pub(super) async fn on_worker<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    Ok(Threads::get()?.workers.handle.spawn_blocking(job).await?)
}

struct Threads {
    drivers: Vec<RuntimeThread>,
    turn: AtomicUsize,
    /// Only this runtime's threads for blocking work are used. A job waits for file operations, which run on those of
    /// the `drivers`. In a common pool that cannot grow, the jobs could take all threads and then wait for ever.
    workers: Detached,
}

impl Threads {
    fn get() -> io::Result<&'static Self> {
        static THREADS: OnceLock<Threads> = OnceLock::new();
        static STARTING: Mutex<()> = Mutex::new(());

        if let Some(threads) = THREADS.get() {
            return Ok(threads);
        }

        let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(threads) = THREADS.get() {
            return Ok(threads);
        }
        let threads = Self::start()?;
        Ok(THREADS.get_or_init(|| threads))
    }

    fn start() -> io::Result<Self> {
        let pools = Pools::of_process();
        // The garbage collector of media objects deletes on many threads at once, which must not preempt the shards.
        let is_background = !KEEPS_PRIORITY.load(Relaxed);
        let builder = |blocking_threads| {
            let mut builder = Builder::new_current_thread();
            builder.thread_name(NAME).max_blocking_threads(blocking_threads);
            if is_background {
                builder.on_thread_start(priority::lower);
            }
            builder
        };

        let all_operations = (OPERATIONS_PER_WORKER * pools.object_workers).min(pools.on_demand_max);
        let operations = all_operations.div_ceil(pools.object_threads);
        let mut drivers = Vec::new();
        for _ in 0..pools.object_threads {
            let thread = Thread::needed(NAME).in_background(is_background);
            let driver = RuntimeThread::start(thread, &mut builder(operations))?;
            keep_blocking_thread(NAME, &driver.handle, &driver.handle)?;
            drivers.push(driver);
        }

        let workers = Detached::new(&mut builder(pools.object_workers.min(pools.on_demand_max)))?;
        keep_blocking_thread(NAME, &workers.handle, &drivers[0].handle)?;
        Ok(Self {
            drivers,
            turn: AtomicUsize::new(0),
            workers,
        })
    }
}
