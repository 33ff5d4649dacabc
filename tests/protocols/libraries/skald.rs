//! A Skald client gets its own replies, loses no event to a cancelled call, and notices that the other side has gone.

use super::*;
use crate::skald::support::{Client, Device, Error, Event, Home, number, numbered};
use drover_client::skald::Pipe;
use drover_test_support::wait::eventually;
use std::assert_matches;

#[tokio::test]
async fn the_promises_hold() {
    let mut home = Home::new(&[]).await;
    for mut rng in seeds() {
        let rng = &mut rng;
        let mut phone = home.login(&home.a).await;
        for n in 0..30 {
            impatiently(rng, home.agent.presence()).await.transpose().unwrap();
            home.agent.send(&numbered(&home.a, n, 10)).await.unwrap();

            impatiently(rng, home.agent.stop_pairing())
                .await
                .transpose()
                .unwrap();
            assert!(home.agent.presence().await.unwrap().contains(&home.a.public()));

            impatiently(rng, phone.presence()).await;
            let message = loop {
                if let Event::Message(message) = insist(rng, async || phone.next().await).await.unwrap() {
                    break message;
                }
            };
            assert_eq!(number(&message.nonce), n);
        }
        insist(rng, async || phone.close().await).await;
    }
}

#[tokio::test]
async fn a_dead_link_is_noticed_beside_a_timer() {
    let home = Home::new(&[]).await;
    let proxy = Proxy::start(home.relay.address());
    let mut phone = Client::connect(&endpoint_of(&proxy), &home.a, home.id, &Device::ios(""))
        .await
        .unwrap();

    proxy.silence_connections();
    tokio::time::pause();
    for _ in 0..30 {
        if let Ok(Err(error)) = timeout(Duration::from_secs(5), phone.next()).await {
            assert_matches!(error, Error::Connection(drover_client::Error::Timeout));
            return;
        }
    }
    panic!("the phone still waits");
}

#[tokio::test]
async fn sending_fails_once_the_other_end_of_a_pipe_has_gone() {
    let home = Home::new(&[("DROVER_SKALD_PIPE", "on")]).await;
    let mut near = Pipe::open(&home.at, &home.keys, home.id, &home.a.public(), [1; 32])
        .await
        .unwrap();
    let mut far = Pipe::open(&home.at, &home.a, home.id, &home.keys.public(), [1; 32])
        .await
        .unwrap();
    near.send("first").await.unwrap();
    soon(far.receive()).await.unwrap();

    drop(far);
    eventually(async || near.send("more").await.is_err()).await;
}
