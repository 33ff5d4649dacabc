//! The pipe endpoint.

use crate::skald::support::*;
use drover_client::skald::Pipe;
use std::assert_matches;
use std::time::{Duration, Instant};

const ON: (&str, &str) = ("DROVER_SKALD_PIPE", "on");

async fn end(home: &Home, own: &Keys, peer: &Keys, id: u8) -> Pipe {
    Pipe::open(&home.at, own, home.id, &peer.public(), [id; 32])
        .await
        .unwrap()
}

/// A running pipe between the agent and phone `a`. Its first message is sent before the second end opens.
async fn spliced(home: &Home, id: u8) -> [Pipe; 2] {
    let mut first = end(home, &home.keys, &home.a, id).await;
    first.send("early").await.unwrap();
    let mut second = end(home, &home.a, &home.keys, id).await;
    assert_eq!(soon(second.receive()).await.unwrap(), "early");
    [first, second]
}

async fn assert_closed<const N: usize>(ends: [Pipe; N]) {
    for mut end in ends {
        // Shorter than the default timeouts, which close any pipe.
        let result = tokio::time::timeout(Duration::from_secs(25), end.receive()).await;
        assert_matches!(result, Ok(Err(_)));
    }
}

#[tokio::test]
async fn a_pipe_loses_nothing_up_to_its_close() {
    let home = Home::new(&[ON]).await;
    let [mut first, mut second] = spliced(&home, 1).await;
    let message = |n: usize| vec![n as u8; if n.is_multiple_of(200) { 1 << 20 } else { n % 7 }];
    let sender = async move {
        for n in 0..3000 {
            second.send(message(n)).await.unwrap();
        }
    };
    let receiver = async {
        for n in 0..3000 {
            assert!(first.receive().await.unwrap() == message(n), "message {n}");
        }
    };
    tokio::join!(soon(sender), soon(receiver));
    assert_closed([first]).await;
}

#[tokio::test]
async fn only_two_members_that_name_each_other_have_a_pipe() {
    let (mut home, outsider) = (Home::new(&[ON]).await, Keys::generate());
    assert_closed([end(&home, &outsider, &home.a, 1).await]).await;
    assert_closed([
        end(&home, &home.keys, &home.a, 2).await,
        end(&home, &home.b, &home.keys, 2).await,
    ])
    .await;
    let _agent = Agent::connect(&home.at, &outsider).await.unwrap();
    let foreign = Pipe::open(
        &home.at,
        &outsider,
        NamespaceId::of(&outsider.public()),
        &home.a.public(),
        [3; 32],
    )
    .await;
    assert_closed([foreign.unwrap(), end(&home, &home.a, &outsider, 3).await]).await;
    let ends = spliced(&home, 4).await;
    home.agent.authorize(&[]).await.unwrap();
    assert_closed(ends).await;
}

#[tokio::test]
async fn pipes_are_limited_in_number_message_size_and_rate() {
    let home = Home::new(&[
        ON,
        ("RELAY_PIPE_MAX_PER_NS", "1"),
        ("RELAY_PIPE_MAX_FRAME_BYTES", "100"),
        ("RELAY_PIPE_MAX_BPS", "1000"),
    ])
    .await;
    let mut ends = spliced(&home, 1).await;
    assert_closed([end(&home, &home.b, &home.keys, 2).await]).await;
    let began = Instant::now();
    for _ in 0..16 {
        ends[0].send(vec![0; 100]).await.unwrap();
        soon(ends[1].receive()).await.unwrap();
    }
    assert!(
        began.elapsed() > Duration::from_millis(450),
        "the burst is one second's worth"
    );
    ends[0].send(vec![0; 101]).await.unwrap();
    let closed = format!("{:?}", soon(ends[0].receive()).await);
    assert!(closed.contains("Some(1009)"), "{closed}");
    assert_closed(ends).await;
    spliced(&home, 3).await;
}

#[tokio::test]
async fn waiting_and_idle_pipes_time_out() {
    let home = Home::new(&[ON, ("RELAY_PIPE_PENDING_TTL_SECS", "1")]).await;
    assert_closed([end(&home, &home.a, &home.b, 1).await]).await;
    let home = Home::new(&[ON, ("RELAY_PIPE_IDLE_TIMEOUT_SECS", "1")]).await;
    assert_closed([
        end(&home, &home.a, &home.b, 1).await,
        end(&home, &home.b, &home.a, 1).await,
    ])
    .await;
}

#[tokio::test]
async fn pipes_are_off_by_default() {
    let home = Home::new(&[]).await;
    let refused = Pipe::open(&home.at, &home.a, home.id, &home.b.public(), [1; 32]).await;
    assert!(matches!(
        refused,
        Err(Error::Connection(drover_client::Error::Unavailable {
            status: 404,
            ..
        }))
    ));
}
