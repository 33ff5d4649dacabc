//! The Rust client's call across an outage that leaves its connection dead.

use drover_client::call::{self, Call, CallEvent};
use drover_client::wire::id::CallId;
use drover_client::{Connection, Endpoint, Hello, RelayUrl};
use drover_test_support::proxy::{NEVER, Proxy};
use drover_test_support::relay::Relay;
use drover_test_support::wait::soon;
use std::assert_matches;
use std::time::Duration;

/// The speaker never receives and the listener never sends, so each has to notice the outage in its own way.
#[tokio::test]
async fn a_speaker_and_a_listener_go_on_over_new_connections() {
    let relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let root = workspace.root();
    let join_and_lose_network = async || {
        // The second connection falls into the outage, and later ones work.
        let proxy = Proxy::start(relay.address());
        proxy.delay_connections(|number| if number == 1 { NEVER } else { Duration::ZERO });
        let endpoint = Endpoint::from(proxy.url().parse::<RelayUrl>().unwrap());
        let connection = Connection::connect(&endpoint, &founder, &Hello::groups([root]))
            .await
            .unwrap();
        let call = Call::join(connection, CallId([1; 16]), root, 1, call::OFFER, b"")
            .await
            .unwrap();
        proxy.silence_connections();
        (call, proxy)
    };
    let (mut speaker, _speakers_proxy) = join_and_lose_network().await;
    let (mut listener, _listeners_proxy) = join_and_lose_network().await;

    let speech = tokio::spawn(async move {
        let mut frames = tokio::time::interval(Duration::from_millis(40));
        for seq in 0..u64::MAX {
            frames.tick().await;
            speaker.send([0; 4], seq, b"speech").await.unwrap();
        }
    });
    let heard = soon(listener.next()).await.unwrap();
    assert_matches!(heard, CallEvent::Media { seq: 1.., .. }, "{heard:?}");
    speech.abort();
}
