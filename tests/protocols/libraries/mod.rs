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
use drover_test_support::runs::run_length;
use drover_test_support::wait::soon;
use fastrand::Rng;
use futures_util::FutureExt;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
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

/// A way to one of the relay's TCP ports.
struct Way {
    port: u16,
    /// Each change ends the open connections.
    ends: watch::Sender<End>,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    Closed,
    Silent,
}

impl Way {
    async fn to(address: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let ends = watch::Sender::new(End::Closed);
        let way = Self {
            port,
            ends: ends.clone(),
        };

        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(Self::carry(near, address.clone(), ends.subscribe()));
            }
        });
        way
    }

    async fn carry(
        mut near: TcpStream,
        address: String,
        mut ends: watch::Receiver<End>,
    ) -> std::io::Result<()> {
        let mut far = TcpStream::connect(address).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;

        tokio::select! {
            biased;
            _ = ends.changed() => {}
            _ = copy_bidirectional(&mut near, &mut far) => {}
        }
        _ = ends.wait_for(|end| *end == End::Closed).await;
        Ok(())
    }

    fn cut(&self, end: End) {
        self.ends.send_replace(end);
    }

    fn url(&self) -> String {
        format!("ws://127.0.0.1:{}", self.port)
    }

    fn endpoint(&self) -> Endpoint {
        self.url().parse::<RelayUrl>().unwrap().into()
    }
}
