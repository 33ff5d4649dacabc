//! The Rust client over QUIC, when the network changes or cuts its connections short.

use drover_client::call::{self, Call, CallEvent};
use drover_client::wire::id::CallId;
use drover_client::{Client, Connection, Dialer, Endpoint, Hello, SealedEnvelope, Status, Transport};
use drover_test_support::proxy::Proxy;
use drover_test_support::relay::{Relay, free_address};
use drover_test_support::wait::soon;
use std::assert_matches;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::watch;

const QUIC: [(&str, &str); 2] = [("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC", "on")];
/// The bit of a packet's first byte that is set only during a handshake.
const LONG_HEADER: u8 = 0x80;
/// The size to which the response to a path's challenge is padded.
const PADDED_BYTES: usize = 1200;

/// What the second network carries.
#[derive(Clone, Copy, PartialEq)]
enum Carries {
    OnlyOldConnections,
    OnlyNewConnections,
}

/// The state of a [`router`].
#[derive(Default)]
struct Network {
    /// `None` while the client is on the first network.
    second: Option<Carries>,
    /// The size of the largest packet that the second network has carried to the relay.
    largest_bytes: usize,
    /// While this is set, the relay's packets on the first network are held. They arrive after the client has moved.
    delays_answers: bool,
    is_holding: bool,
    /// How many of the relay's packets get through to each of the client's sockets.
    packets_max: Option<usize>,
}

/// Starts a router that gives each of the client's sockets an IP address of its own. Once the second network is up,
/// the sockets of the first are cut off in both directions.
async fn router(relay: &Relay) -> (Endpoint, watch::Sender<Network>) {
    let inside = Arc::new(UdpSocket::bind(free_address()).await.unwrap());
    let endpoint = Endpoint {
        url: format!("quic://{}", inside.local_addr().unwrap())
            .parse()
            .unwrap(),
        ..relay.endpoint()
    };
    let network = watch::Sender::new(Network::default());
    tokio::spawn(route_up(
        inside,
        relay.address().parse().unwrap(),
        network.clone(),
    ));
    (endpoint, network)
}

async fn route_up(inside: Arc<UdpSocket>, relay: SocketAddr, network: watch::Sender<Network>) {
    let mut routes = HashMap::new();
    let mut packet = [0; 2048];
    while let Ok((bytes, client)) = inside.recv_from(&mut packet).await {
        let second = network.borrow().second;
        if !routes.contains_key(&client) {
            network.send_modify(|network| network.delays_answers = false);
            let is_handshake = packet[0] & LONG_HEADER != 0;
            if second.is_some_and(|carries| is_handshake != (carries == Carries::OnlyNewConnections)) {
                continue;
            }
            let outside = UdpSocket::bind(format!("127.0.0.{}:0", 2 + routes.len()));
            let outside = Arc::new(outside.await.unwrap());
            outside.connect(relay).await.unwrap();
            tokio::spawn(route_down(
                outside.clone(),
                inside.clone(),
                client,
                network.clone(),
            ));
            routes.insert(client, (outside, second));
        }

        let (outside, own_network) = &routes[&client];
        if *own_network == second {
            outside.send(&packet[..bytes]).await.unwrap();
            if second.is_some() {
                network.send_modify(|network| network.largest_bytes = network.largest_bytes.max(bytes));
            }
        }
    }
}

async fn route_down(
    outside: Arc<UdpSocket>,
    inside: Arc<UdpSocket>,
    client: SocketAddr,
    network: watch::Sender<Network>,
) {
    let own_network = network.borrow().second;
    let mut packet = [0; 2048];
    let mut packets_left = network.borrow().packets_max.unwrap_or(usize::MAX);
    let mut is_delayed = false;
    while packets_left > 0
        && let Ok(bytes) = outside.recv(&mut packet).await
    {
        packets_left -= 1;
        if network.borrow().delays_answers {
            is_delayed = true;
            network.send_modify(|network| network.is_holding = true);
            network
                .subscribe()
                .wait_for(|network| !network.delays_answers)
                .await
                .unwrap();
        }
        if is_delayed || network.borrow().second == own_network {
            inside.send_to(&packet[..bytes], client).await.unwrap();
        }
    }
}

/// Speaks one frame, which has to be the next that the listener hears.
async fn assert_heard(speaker: &mut Call, listener: &mut Call, seq: u64) {
    speaker.send([0; 4], seq, b"speech").await.unwrap();
    let heard = tokio::select! {
        heard = soon(listener.next()) => heard.unwrap(),
        event = speaker.next() => panic!("{event:?}"),
    };
    assert_matches!(heard, CallEvent::Media { seq: got, .. } if got == seq,
        "{heard:?}"
    );
}

/// The silence is counted in packets. The phone is heard from its first packet on the new network, and hears again after
/// one round trip, in which it answers the relay's challenge. No frame is repeated, and no new connection gets through.
#[tokio::test]
async fn a_call_migrates_and_loses_no_frame_after_one_round_trip() {
    let relay = Relay::start(&QUIC);
    let (workspace, founder) = relay.found(&[]).await;
    let root = workspace.root();
    let join = async |dialer: &Dialer| {
        let mut connection = Connection::open_with(dialer).await.unwrap();
        connection
            .authenticate(&founder, &Hello::groups([root]))
            .await
            .unwrap();
        Call::join(connection, CallId([1; 16]), root, 1, call::OFFER, b"")
            .await
            .unwrap()
    };
    let (endpoint, network) = router(&relay).await;
    let dialer = Dialer::new(endpoint).force(Transport::Quic);
    let mut phone = join(&dialer).await;
    let mut other = join(&Dialer::new(relay.endpoint())).await;
    assert_heard(&mut phone, &mut other, 0).await;
    assert_heard(&mut other, &mut phone, 0).await;

    network.send_modify(|network| network.second = Some(Carries::OnlyOldConnections));
    // An app hears of the change on a thread of the system, which has no runtime.
    std::thread::spawn(move || dialer.network_changed())
        .join()
        .unwrap();

    let mut carried = network.subscribe();
    soon(carried.wait_for(|network| network.largest_bytes > 0))
        .await
        .unwrap();
    assert_heard(&mut phone, &mut other, 1).await;
    soon(carried.wait_for(|network| network.largest_bytes >= PADDED_BYTES))
        .await
        .unwrap();
    for seq in 2..5 {
        assert_heard(&mut other, &mut phone, seq).await;
        assert_heard(&mut phone, &mut other, seq).await;
    }
}

#[tokio::test]
async fn a_client_whose_migration_is_not_answered_connects_again_before_it_times_out() {
    let relay = Relay::start(&QUIC);
    let (workspace, founder) = relay.found(&[]).await;
    let (endpoint, network) = router(&relay).await;
    let builder = Client::builder(endpoint, founder).groups([workspace.root()]);
    let mut client = builder.transport(Transport::Quic).start().unwrap();
    while !matches!(soon(client.status_changed()).await, Status::Online(_)) {}

    // The acknowledgement of this request is still on its way when the client moves, and arrives on the old socket.
    network.send_modify(|network| network.delays_answers = true);
    let other = client.clone();
    let root = workspace.root();
    tokio::spawn(async move { other.reconcile(root).await });
    let mut carried = network.subscribe();
    soon(carried.wait_for(|network| network.is_holding))
        .await
        .unwrap();

    network.send_modify(|network| network.second = Some(Carries::OnlyNewConnections));
    client.dialer().network_changed();
    let status = soon(client.status_changed()).await;
    assert_matches!(status, Status::Connecting | Status::Online(_), "{status:?}");

    let envelope = SealedEnvelope::new(workspace.root(), 0, &b"ciphertext"[..]).unwrap();
    soon(client.send(envelope)).await.unwrap();
}

/// Holds a call behind a firewall that cuts each UDP flow short, until the client has settled on WebSocket. Returns how
/// many WebSockets it has opened. The first `late_count` of them are delayed, as by a slow proxy or by short outages.
async fn websockets_until_fallback(late_count: usize, delay: Duration) -> usize {
    let relay = Relay::start(&QUIC);
    let (workspace, founder) = relay.found(&[]).await;
    let root = workspace.root();
    let (endpoint, network) = router(&relay).await;
    network.send_modify(|network| network.packets_max = Some(40));

    let port = endpoint.url.port();
    let dialer = Dialer::new(endpoint);
    let mut connection = Connection::open_with(&dialer).await.unwrap();
    assert_eq!(connection.transport(), Transport::Quic);
    connection
        .authenticate(&founder, &Hello::groups([root]))
        .await
        .unwrap();
    let mut phone = Call::join(connection, CallId([1; 16]), root, 1, call::OFFER, b"")
        .await
        .unwrap();

    let proxy = Proxy::start_on(port, relay.address());
    proxy.delay_connections(move |number| {
        if number < late_count {
            delay
        } else {
            Duration::ZERO
        }
    });

    soon(async {
        let mut frames = tokio::time::interval(Duration::from_millis(25));
        for seq in (0..).take_while(|_| dialer.transport() == Some(Transport::Quic)) {
            frames.tick().await;
            phone.send([0; 4], seq, b"speech").await.unwrap();
        }
    })
    .await;
    proxy.connections()
}

#[tokio::test]
async fn a_call_falls_back_to_websocket_if_each_udp_flow_is_cut_short() {
    assert!(websockets_until_fallback(0, Duration::ZERO).await >= 1);
}

/// The first late WebSocket is taken for an outage. After the second, the client opens a third to test the proxy.
/// With this delay, the call has begun another dial before that test ends.
#[tokio::test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
async fn a_call_falls_back_to_websocket_through_a_slow_proxy() {
    assert!(websockets_until_fallback(usize::MAX, Duration::from_millis(1600)).await >= 3);
}

/// The third WebSocket opens at once, so the call returns to QUIC, and leaves it only after a further cut.
#[tokio::test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
async fn two_short_outages_are_not_taken_for_a_slow_proxy() {
    assert!(websockets_until_fallback(2, Duration::from_millis(1100)).await >= 4);
}
