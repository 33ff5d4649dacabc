//! What a client and a call do over WebSocket when the app says that the network has changed.

use std::time::Duration;

use crate::common::FakeRelay;
use drover_client::call::{self, Call};
use drover_client::wire::id::{CallId, GroupId};
use drover_client::{Client, Connection, Dialer, Hello, Identity, RelayUrl, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

const GROUP: GroupId = GroupId([0x77; 32]);
/// A test fails if something has not happened after this long.
const PATIENCE: Duration = Duration::from_secs(25);

async fn until_connects(relay: &FakeRelay, count: u64) {
    let reached = async {
        while relay.lock().connects < count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, reached).await.expect("another connection");
}

async fn join(dialer: &Dialer) -> Call {
    let mut connection = Connection::open_with(dialer).await.unwrap();
    connection
        .authenticate(&Identity::generate(), &Hello::groups([GROUP]))
        .await
        .unwrap();
    Call::join(connection, CallId([1; 16]), GROUP, 1, call::OFFER, b"")
        .await
        .unwrap()
}

/// The old connections keep answering in this test, so only the change of network, and no timeout, can replace them.
#[tokio::test]
async fn a_client_and_its_call_connect_again_without_waiting_for_a_stall() {
    let relay = FakeRelay::start().await;
    let builder = Client::builder(relay.endpoint(), Identity::generate());
    let client = builder.groups([GROUP]).start().unwrap();
    client.online().await.unwrap();
    let mut call = join(client.dialer()).await;

    client.dialer().network_changed();
    tokio::select! {
        event = call.next() => panic!("{event:?}"),
        () = until_connects(&relay, 4) => {}
    }
}

#[tokio::test]
async fn a_call_survives_a_connection_that_ends_with_its_network() {
    let relay = FakeRelay::start().await;
    let dialer = Dialer::new(relay.endpoint());
    let mut call = join(&dialer).await;

    relay.kick(None);
    dialer.network_changed();
    tokio::select! {
        event = call.next() => panic!("{event:?}"),
        () = until_connects(&relay, 2) => {}
    }
}

#[tokio::test]
async fn a_client_that_is_offline_gives_up_its_wait_and_its_dial() {
    let portal = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: RelayUrl = format!("ws://{}", portal.local_addr().unwrap()).parse().unwrap();
    let mut client = Client::builder(url, Identity::generate()).start().unwrap();

    let mut refused = portal.accept().await.unwrap().0;
    assert!(refused.read(&mut [0; 2048]).await.unwrap() > 0);
    let answer = b"HTTP/1.1 503 No\r\nRetry-After: 3600\r\nContent-Length: 0\r\n\r\n";
    refused.write_all(answer).await.unwrap();
    while !matches!(client.status_changed().await, Status::Waiting(_)) {}

    client.dialer().network_changed();
    let _unanswered = timeout(PATIENCE, portal.accept()).await.expect("a second dial");

    client.dialer().network_changed();
    tokio::select! {
        biased;
        _ = portal.accept() => {}
        () = async { while !matches!(client.status_changed().await, Status::Waiting(_)) {} } => {
            panic!("the second dial has timed out");
        }
    }
}
