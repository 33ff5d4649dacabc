//! The Rust client's call across an outage that leaves its connection dead.

use drover_client::call::{self, Call, CallEvent};
use drover_client::wire::id::CallId;
use drover_client::{Connection, Endpoint, Hello, RelayUrl};
use drover_test_support::relay::Relay;
use drover_test_support::wait::soon;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// A way to the relay with an outage, which begins when the returned sender is dropped. The first connection then dies
/// without a word, the second is never answered, and later ones work.
async fn way_with_outage(relay: &Relay) -> (Endpoint, oneshot::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: RelayUrl = format!("ws://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let address = relay.address();
    let (network, outage) = oneshot::channel();

    tokio::spawn(async move {
        let mut first = listener.accept().await.unwrap().0;
        let mut first_upstream = TcpStream::connect(&address).await.unwrap();
        tokio::select! {
            biased;
            _ = outage => {}
            _ = copy_bidirectional(&mut first, &mut first_upstream) => {}
        }

        let _unanswered = listener.accept().await.unwrap();
        while let Ok((mut client, _)) = listener.accept().await {
            let mut upstream = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut upstream).await });
        }
    });
    (url.into(), network)
}

/// The speaker never receives and the listener never sends, so each has to notice the outage in its own way.
#[tokio::test]
async fn a_speaker_and_a_listener_go_on_over_new_connections() {
    let relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let root = workspace.root();
    let join_and_lose_network = async || {
        let (endpoint, _network) = way_with_outage(&relay).await;
        let connection = Connection::connect(&endpoint, &founder, &Hello::groups([root]))
            .await
            .unwrap();
        Call::join(connection, CallId([1; 16]), root, 1, call::OFFER, b"")
            .await
            .unwrap()
    };
    let mut speaker = join_and_lose_network().await;
    let mut listener = join_and_lose_network().await;

    let speech = tokio::spawn(async move {
        let mut frames = tokio::time::interval(Duration::from_millis(40));
        for seq in 0..u64::MAX {
            frames.tick().await;
            speaker.send([0; 4], seq, b"speech").await.unwrap();
        }
    });
    let heard = soon(listener.next()).await.unwrap();
    assert!(matches!(heard, CallEvent::Media { seq: 1.., .. }), "{heard:?}");
    speech.abort();
}
