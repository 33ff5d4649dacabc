//! A call that has to move to another network, and one in which nobody speaks.

use std::time::Duration;

use crate::common::FakeRelay;
use drover_client::call::{self, Call};
use drover_client::wire::id::{CallId, GroupId};
use drover_client::{Connection, Endpoint, Hello, Identity, RelayUrl};
use drover_test_features::proxy::{NEVER, Proxy};

const GROUP: GroupId = GroupId([0x77; 32]);

/// How long TCP, TLS and the upgrade take on a path with a round trip of 800 ms.
const SLOW_OPENING: Duration = Duration::from_millis(2400);

async fn offer(endpoint: &Endpoint) -> Call {
    let identity = Identity::from_seed(&[1; 32]);
    let connection = Connection::connect(endpoint, &identity, &Hello::groups([GROUP])).await;
    let call = Call::join(connection.unwrap(), CallId([1; 16]), GROUP, 1, call::OFFER, b"");
    call.await.unwrap()
}

/// Moves the runtime's clock on, which then runs as before.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_silent_call_is_joined_again_while_its_listener_is_cancelled_again_and_again() {
    let relay = FakeRelay::start().await;
    let mut call = offer(&relay.endpoint()).await;
    skip(Duration::from_secs(31)).await;

    let began = std::time::Instant::now();
    while !relay.lock().call_signals.contains(&(1, call::ANSWER)) {
        assert!(
            began.elapsed() < Duration::from_secs(20),
            "the call is not kept alive"
        );
        let listened = tokio::time::timeout(Duration::from_millis(1), call.next()).await;
        assert!(listened.is_err(), "{listened:?}");
    }
}

#[tokio::test]
async fn a_speaker_joins_again_only_after_a_silence() {
    let relay = FakeRelay::start().await;
    let mut call = offer(&relay.endpoint()).await;
    for (seq, silence_s) in (0..).zip([20, 20, 121, 0]) {
        skip(Duration::from_secs(silence_s)).await;
        call.send([0; 4], seq, b"speech").await.unwrap();
    }
    call.leave(b"").await.unwrap().sync().await.unwrap();

    let kinds = Vec::from_iter(relay.lock().call_signals.iter().map(|(_, kind)| *kind));
    assert_eq!(kinds, [call::OFFER, call::ANSWER, call::BYE]);
}

#[tokio::test]
async fn a_call_moves_to_a_path_that_is_much_slower_than_its_own() {
    let relay = FakeRelay::start().await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", relay.url.port()));
    // The second connection falls into the outage, and later ones take the slow path.
    proxy.delay_connections(|number| match number {
        0 => Duration::ZERO,
        1 => NEVER,
        _ => SLOW_OPENING,
    });
    let mut call = offer(&proxy.url().parse::<RelayUrl>().unwrap().into()).await;

    proxy.silence_connections();
    let mut frames = tokio::time::interval(Duration::from_millis(40));
    let mut seq = 0;
    while relay.lock().connects < 2 {
        let slow_dials = proxy.connections().saturating_sub(2);
        assert!(slow_dials <= 4, "dials that would succeed are given up");
        assert!(seq < 1500, "the call has not moved within a minute");
        frames.tick().await;
        call.send([0; 4], seq, b"speech").await.unwrap();
        seq += 1;
    }
}
