//! The four client libraries against a real relay, used as apps use them: with cancelled calls, dropped handles, restarts
//! and cut connections.
//!
//! A seed chooses the steps, and `DROVER_TEST_SEED` names another first seed. Timing decides where a call is cancelled,
//! and every promise must hold wherever that is.

mod federation;
mod skald;
mod trueseal;
mod weald;
mod weald_corners;

use drover_client::{Endpoint, RelayUrl};
use drover_test_support::proxy::Proxy;
use drover_test_support::runs::run_length;
use drover_test_support::wait::soon;
use fastrand::Rng;
use futures_util::FutureExt;
use std::time::Duration;
use tokio::time::timeout;

fn seeds() -> impl Iterator<Item = Rng> {
    let first = std::env::var("DROVER_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    (first..)
        .take(run_length(8))
        .inspect(|seed| println!("seed {seed}"))
        .map(Rng::with_seed)
}

/// Runs a call beside a short timer, as in a `select!`. Returns `None` if it was cancelled.
async fn impatiently<T>(rng: &mut Rng, call: impl Future<Output = T>) -> Option<T> {
    if rng.bool() {
        return call.now_or_never();
    }
    timeout(Duration::from_millis(rng.u64(..3)), call).await.ok()
}

/// Cancels and repeats a call until it completes.
async fn insist<T>(rng: &mut Rng, mut call: impl AsyncFnMut() -> T) -> T {
    soon(async {
        loop {
            if let Some(result) = impatiently(rng, call()).await {
                return result;
            }
        }
    })
    .await
}

fn endpoint_of(proxy: &Proxy) -> Endpoint {
    proxy.url().parse::<RelayUrl>().unwrap().into()
}
