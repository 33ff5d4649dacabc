//! The tokio runtime.

use crate::base::failure::Failure;
use tokio::runtime::{Builder, Runtime};

/// Builds the tokio runtime for everything outside the shards.
///
/// # Errors
/// Exit code 69 if the runtime cannot be created.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder
        .worker_threads(1)
        .max_blocking_threads(8)
        .thread_name("drover-http")
        .enable_all()
        .build();
    runtime.map_err(|error| Failure::unavailable(format!("cannot start the runtime: {error}")))
}
