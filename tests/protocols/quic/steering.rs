//! Which shard the kernel gives a connection's packets to.

use crate::quic::peer::*;
use drover_test_support::faults::Faults;
use drover_test_support::runs::usual_or_long;
use drover_wire::quic::Features;
use std::net::UdpSocket;

/// The percentage of packets that pass through a second shard, for clients that authenticate on one of four shards and later
/// change their port, more often than they have spare ids.
async fn percent_forwarded(settings: &[(&str, &str)]) -> u64 {
    let (relay, dialer) = start(&[settings, &[("DROVER_SHARDS", "4")]].concat()).await;
    let mut peers = Vec::new();
    for _ in 0..usual_or_long(12, 24) {
        peers.push(dialer.session(Features::ALL).await);
    }
    assert!(relay.metric("weald_relay_connections_migrated_total") > 0);
    let counts = || ["packets_forwarded", "packets_received"].map(|name| count(&relay, name));
    let before = counts();
    for round in 1..=32 {
        for peer in &mut peers {
            if round % 4 == 0 {
                peer.endpoint
                    .rebind(UdpSocket::bind("127.0.0.1:0").unwrap())
                    .unwrap();
            }
            peer.sync().await;
        }
    }
    let after = counts();
    let (forwarded, received) = (after[0] - before[0], after[1] - before[1]);
    println!("{forwarded} of {received} packets were forwarded");
    (100 * forwarded).div_ceil(received)
}

#[tokio::test]
async fn after_auth_packets_go_straight_to_the_owner() {
    assert!(percent_forwarded(&[]).await <= 5);
}

#[tokio::test]
async fn where_the_kernel_refuses_to_steer_shards_forward() {
    let faults = Faults::new();
    let environment = faults.environment();
    let mut settings = Vec::from_iter(environment.iter().map(|(name, value)| (&name[..], &value[..])));
    settings.push(("FAULTS_FORBID", "steering"));
    assert!(percent_forwarded(&settings).await > 5);
}
