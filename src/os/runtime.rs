//! The tokio runtime.

use crate::failure::Failure;
use drover_backends::runtimes::keep_blocking_thread;
use drover_common::process::pools::Pools;
use drover_common::process::threads::refusal;
use std::io;
use tokio::runtime::{Builder, Runtime};

const THREAD_NAME: &str = "drover-http";

/// Builds the tokio runtime for everything outside the shards. It has one worker, and always a thread for blocking work.
///
/// # Errors
/// Exit code 69 if the runtime cannot be created.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    build().map_err(|error| Failure::unavailable(format!("cannot start the runtime: {error}")))
}

#[expect(clippy::disallowed_methods, reason = "the runtime's threads start here")]
fn build() -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .max_blocking_threads(Pools::of_process().on_demand_max.min(8))
        .thread_name(THREAD_NAME)
        .enable_all();

    let runtime = builder.build().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => refusal(THREAD_NAME, &error),
        _ => error,
    })?;
    keep_blocking_thread(THREAD_NAME, runtime.handle(), runtime.handle())?;
    Ok(runtime)
}
