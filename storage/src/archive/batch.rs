//! Sends several requests to a store before waiting for any. Commits can then share one sync, and reads can share one
//! wake-up of a reader thread.

use crate::{Done, Store, StoreError};
use std::io;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

/// Sends a request for each item, and blocks until all are answered, even if one fails. The answers are in order.
pub(super) fn wait_all<I, T: Send + 'static>(
    store: &dyn Store,
    items: impl IntoIterator<Item = I>,
    mut request: impl FnMut(I, Done<T>),
) -> io::Result<Vec<T>> {
    let answers = Arc::new(Mutex::new(Vec::new()));
    let lock = || answers.lock().unwrap_or_else(PoisonError::into_inner);

    // Nothing is sent on this channel. It closes with the last callback, so this thread wakes up only once.
    let (open, closed) = mpsc::channel::<()>();
    for (at, item) in items.into_iter().enumerate() {
        // The callback overwrites this placeholder. It remains the answer if the store drops the callback uncalled.
        lock().push(Err(StoreError::Unknown));
        let answers = answers.clone();
        let open = open.clone();
        let done = move |answer| {
            answers.lock().unwrap_or_else(PoisonError::into_inner)[at] = answer;
            drop(open);
        };
        request(item, Box::new(done));
    }
    drop(open);
    let _ = closed.recv();

    let all: Result<Vec<T>, StoreError> = lock().drain(..).collect();
    all.map_err(|error| io::Error::other(error.explain(store)))
}

#[cfg(test)]
mod tests;
