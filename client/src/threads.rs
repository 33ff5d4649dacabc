//! Threads that the system may refuse, under a limit on tasks. The relay's way to start a thread is in a crate that a
//! client does not depend on.

use std::future::poll_fn;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::pin::pin;
use std::task::Poll;

/// The beginning of the message with which tokio panics if the system refuses it a thread.
const TOKIO_REFUSAL: &str = "OS can't spawn worker thread: ";

/// Starts a detached thread. Returns an error if the system refuses it.
#[expect(clippy::disallowed_methods, reason = "the client starts its threads here")]
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    spawned.map(drop).map_err(|error| refusal(&error.to_string()))
}

/// Runs `work`, which uses tokio's threads for blocking work, as files and name lookups do. Tokio panics if it has no
/// such thread and is refused one. This returns that as an error, and passes any other panic on.
pub(crate) async fn unless_refused<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = pin!(work);
    poll_fn(
        |cx| match panic::catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
            Ok(poll) => poll.map(Ok),
            Err(payload) => {
                let message = payload.downcast_ref::<String>();
                match message.and_then(|message| message.strip_prefix(TOKIO_REFUSAL)) {
                    Some(cause) => Poll::Ready(Err(refusal(cause))),
                    None => panic::resume_unwind(payload),
                }
            }
        },
    )
    .await
}

fn refusal(cause: &str) -> io::Error {
    io::Error::other(format!("cannot start a thread: {cause}"))
}

#[cfg(test)]
mod tests {
    use crate::net::dial;

    #[test]
    fn a_lookup_without_a_thread_is_an_error() {
        // No system has room for a stack of this size, so every thread that the runtime starts is refused.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_stack_size(usize::MAX / 2)
            .build()
            .expect("a runtime");
        let error = runtime
            .block_on(dial::resolve("localhost", 1))
            .expect_err("no thread");
        assert!(error.to_string().starts_with("cannot start a thread"), "{error}");
    }
}
