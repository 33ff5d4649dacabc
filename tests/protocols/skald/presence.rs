//! Presence, keep-alive and the lifetime of a namespace.

use crate::skald::support::*;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

#[tokio::test]
async fn presence_is_announced_to_the_other_members_of_the_namespace() {
    let (mut home, outsider) = (Home::new(&[]).await, Keys::generate());
    let mut other = Agent::connect(&home.at, &outsider).await.unwrap();
    let (a, mut phone) = (home.a.public(), home.login(&home.a).await);
    for member in [&mut phone, &mut *home.agent] {
        assert_eq!(
            BTreeSet::from_iter(member.presence().await.unwrap()),
            [home.keys.public(), a].into()
        );
    }
    assert_eq!(other.presence().await.unwrap(), [outsider.public()]);
    assert_eq!(phone.close().await, []);
    let socket = home.socket(&home.a).await;
    socket.0.get_ref().set_zero_linger().unwrap();
    drop(socket);
    for expected in [Event::Online, Event::Offline, Event::Online, Event::Offline] {
        assert_eq!(next(&mut home.agent).await, expected(a));
    }
    assert_eq!(events(&mut home.agent).await, []);
    assert_eq!(events(&mut other).await, []);
}

#[tokio::test]
async fn a_peer_that_answers_pings_outlives_a_mute_one() {
    let mut home = Home::new(&[CLOCK[0], ("DROVER_SKALD_IDLE_TIMEOUT_SECS", "5")]).await;
    let began = Instant::now();
    let _mute = home.socket(&home.a).await;
    // The agent has sent no data for longer than the phone.
    assert_eq!(next(&mut home.agent).await, Event::Online(home.a.public()));
    assert_eq!(next(&mut home.agent).await, Event::Offline(home.a.public()));
    assert!(began.elapsed() > Duration::from_millis(4900));
    assert_eq!(home.agent.presence().await.unwrap(), [home.keys.public()]);
    let mut socket = home.socket(&home.b).await;
    socket.send(Ws::Ping("echo".into())).await;
    while socket.read().await != Ws::Pong("echo".into()) {}
}

#[tokio::test]
async fn only_a_namespace_without_connections_is_removed() {
    let mut home = Home::new(&[
        CLOCK[0],
        ("DROVER_SKALD_NAMESPACE_TTL_SECS", "1"),
        ("DROVER_SKALD_GC_INTERVAL_SECS", "1"),
    ])
    .await;
    home.store(0..1, 9).await;
    home.pass_a_second().await;
    home.pass_a_second().await;
    assert_eq!(collect(&home).await, [0]);
    home.store(1..2, 9).await;
    let invitation = home.agent.invite(0).await.unwrap();
    home.agent.close().await;
    soon(async {
        while refusal(home.try_login(&Keys::generate()).await) != "not_found" {
            home.pass_a_second().await;
        }
    })
    .await;
    assert_eq!(refusal(home.try_login(&home.a).await), "not_found");
    home.reconnect().await;
    assert_eq!(refusal(home.try_login(&home.a).await), "unauthorized");
    assert_eq!(refusal(home.redeem(&home.a, &invitation).await), "pairing_closed");
}

#[tokio::test]
async fn the_sweep_finds_a_namespace_that_is_not_in_memory() {
    let mut home = Home::new(&[
        ("DROVER_SKALD_NAMESPACE_TTL_SECS", "1"),
        ("DROVER_SKALD_GC_INTERVAL_SECS", "1"),
    ])
    .await;
    home.relay.kill_and_restart();
    eventually(async || home.relay.metric("drover_skald_namespaces_removed_total") > 0).await;
    assert_eq!(refusal(home.try_login(&home.a).await), "not_found");
}
