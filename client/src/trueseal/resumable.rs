//! Keeps an attempt to connect alive while its caller is cancelled and called again.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::{Mutex, PoisonError};

/// The place of a future that has begun and not ended. The mutex is never contended: it lets the public types that hold
/// this stay `Sync` and unwind-safe.
pub(super) struct Resumable<T>(Mutex<Option<BoxFuture<'static, T>>>);

impl<T> Resumable<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Awaits the future that a cancelled call has left here, or else `fresh`.
    pub(super) async fn resume_or(&mut self, fresh: impl Future<Output = T> + Send + 'static) -> T {
        let place = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let output = place.get_or_insert_with(|| fresh.boxed()).await;
        *place = None;
        output
    }
}
