//! A call that has to move to another network.

use std::time::Duration;

use crate::common::FakeRelay;
use drover_client::call::{self, Call};
use drover_client::wire::id::{CallId, GroupId};
use drover_client::{Connection, Endpoint, Hello, Identity, RelayUrl};
use drover_test_features::proxy::{NEVER, Proxy};

const GROUP: GroupId = GroupId([0x77; 32]);

/// How long TCP, TLS and the upgrade take on a path with a round trip of 800 ms.
const SLOW_OPENING: Duration = Duration::from_millis(2400);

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
    let endpoint = Endpoint::from(proxy.url().parse::<RelayUrl>().unwrap());
    let identity = Identity::from_seed(&[1; 32]);
    let connection = Connection::connect(&endpoint, &identity, &Hello::groups([GROUP]))
        .await
        .unwrap();
    let mut call = Call::join(connection, CallId([1; 16]), GROUP, 1, call::OFFER, b"")
        .await
        .unwrap();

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
