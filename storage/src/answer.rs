//! Completion callbacks that run exactly once and cannot panic a store's thread.

use crate::{Done, StoreError};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

/// Runs somebody else's code on a thread that must not die of it.
pub fn guarded(what: &str, run: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(run)).is_err() {
        tracing::error!("{what} panicked");
    }
}

/// Asks a store and waits for the answer, on a thread that may; one that is never given is unknown.
///
/// # Errors
/// The store's.
pub fn wait<T: Send + 'static>(ask: impl FnOnce(Done<T>)) -> Result<T, StoreError> {
    let (tell, told) = mpsc::sync_channel(1);
    ask(Box::new(move |result| drop(tell.send(result))));
    told.recv().unwrap_or(Err(StoreError::Unknown))
}

/// Where an answer goes; gives [`StoreError::Unknown`] if nothing else was given, so that every request is answered
/// once, whatever happens.
pub struct Answer<T>(Option<Done<T>>);

impl<T> Answer<T> {
    /// Wraps a callback.
    pub fn new(done: Done<T>) -> Self {
        Self(Some(done))
    }

    /// Calls it.
    pub fn give(mut self, result: Result<T, StoreError>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl<T> Drop for Answer<T> {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            guarded("an answer", || done(Err(StoreError::Unknown)));
        }
    }
}
