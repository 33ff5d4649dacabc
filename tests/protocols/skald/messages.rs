//! Routing, queues and frame limits.

use crate::skald::support::*;
use std::assert_matches;
use std::time::Duration;

#[tokio::test]
async fn a_message_arrives_unchanged_under_its_senders_key() {
    let mut home = Home::new(&[]).await;
    let mut phone = home.login(&home.a).await;
    assert_eq!(next(&mut home.agent).await, Event::Online(home.a.public()));
    for (bytes, live) in [(0, false), (0, true), (300, false), (300, true)] {
        let [of_phone, of_agent] = [&home.a, &home.keys].map(|peer| Message {
            live,
            ..numbered(peer, 5, bytes)
        });
        home.agent.send(&of_phone).await.unwrap();
        assert_eq!(next(&mut phone).await, Event::Message(of_agent.clone()));
        phone.send(&of_agent).await.unwrap();
        assert_eq!(next(&mut home.agent).await, Event::Message(of_phone));
    }
    assert_eq!(events(&mut phone).await, []);
}

/// An unknown recipient, a wrong field length and an empty frame leave the socket open. An oversized or undecodable
/// frame closes it.
#[tokio::test]
async fn each_unusual_frame_gets_its_error_and_only_some_close_the_socket() {
    let (home, outsider) = (Home::new(&[]).await, Keys::generate());
    let _other_namespace = Agent::connect(&home.at, &outsider).await.unwrap();
    let with_lengths = |peer, nonce| {
        let peer = home.a.public().0[..peer].to_vec();
        Frame::Message(proto::Message {
            peer,
            nonce: vec![0; nonce],
            ..Default::default()
        })
        .to_vec()
    };
    for (frame, expected) in [
        (sized(&outsider, 100, false), "Error not_found, open"),
        (sized(&outsider, 100, true), "Error not_found, open"),
        (with_lengths(31, 12), "Error bad_request, open"),
        (with_lengths(32, 11), "Error bad_request, open"),
        (
            [with_lengths(32, 12), vec![0xf8, 0x07, 1]].concat(),
            "Message, open",
        ),
        (Vec::new(), "Error bad_request, open"),
        (vec![0xff; 3], "Error bad_request, closed"),
        (auth(&outsider, home.id, Role::Agent, &[0; 32]).to_vec(), "open"),
        (sized(&home.a, 65_536, false), "Message, open"),
        (sized(&home.a, 65_537, false), "Error payload_too_large, closed"),
        (sized(&home.a, 524_289, true), "Error payload_too_large, closed"),
    ] {
        assert_eq!(home.socket(&home.a).await.reaction(frame).await, expected);
    }
    let (mut socket, largest) = (home.socket(&home.a).await, sized(&home.a, 524_288, true));
    assert_eq!(socket.reaction("text is ignored").await, "open");
    socket.send(largest.clone()).await;
    assert!(socket.frame().await.unwrap().to_vec() == largest);
}

#[tokio::test]
async fn an_offline_phone_gets_200_messages_in_order_once_and_no_live_ones() {
    let mut home = Home::new(&[]).await;
    home.agent.send(&live(numbered(&home.a, 999, 9))).await.unwrap();
    assert_eq!(next(&mut home.agent).await, Event::PeerOffline(home.a.public()));
    assert_eq!(home.store(0..200, 50).await, []);
    assert_eq!(home.store(200..201, 50).await, [error("queue_full")]);
    home.relay.kill_and_restart();
    home.reconnect().await;
    assert_eq!(home.store(201..202, 50).await, [error("queue_full")]);
    assert_eq!(collect(&home).await, Vec::from_iter(0..200));
    assert!(collect(&home).await.is_empty());
    home.relay.restart_cleanly();
    home.reconnect().await;
    home.store(202..203, 50).await;
    assert_eq!(collect(&home).await, [202]);
}

#[tokio::test]
async fn the_queue_limit_does_not_apply_to_a_recipient_that_keeps_up() {
    let mut home = Home::new(&[("DROVER_SKALD_QUEUE_MAX_PER_DEST", "3")]).await;
    let mut phone = home.login(&home.a).await;
    assert_eq!(home.store(0..40, 9).await, [Event::Online(home.a.public())]);
    assert_eq!(inbox(&mut phone, &home.a).await.len(), 40);
}

#[tokio::test]
async fn an_interrupted_delivery_resumes_without_loss() {
    let mut home = Home::new(&[]).await;
    home.store(0..200, 65_000).await;
    let (mut socket, mut received) = (home.socket(&home.a).await, 1);
    assert_matches!(socket.frame().await, Some(Frame::Message(_)));
    socket.send(Ws::Close(None)).await;
    while home.agent.presence().await.unwrap().len() > 1 {}
    while let Some(Frame::Message(message)) = socket.frame().await {
        assert_eq!(number(&message.nonce), received);
        received += 1;
    }
    assert!(received < 200, "the socket buffers hold less than the queue");
    assert_eq!(events(&mut home.agent).await, [], "it was never announced");
    let rest = collect(&home).await;
    assert!(rest[0] <= received);
    assert_eq!(rest, Vec::from_iter(rest[0]..200));
}

/// A phone answers from its lock screen: it logs in, sends, and resets the socket with its queue unread. Here it does not
/// even wait for the login's answer, so the reset comes before the message is read.
#[tokio::test]
async fn a_last_message_before_a_reset_arrives() {
    let mut home = Home::new(&[]).await;
    home.store(0..3, 60_000).await;
    for _ in 0..10 {
        let (mut socket, nonce) = Socket::challenged(&home.relay).await;
        socket.0.get_ref().set_nodelay(true).unwrap();
        rustix::net::sockopt::set_socket_linger(socket.0.get_ref(), Some(Duration::ZERO)).unwrap();
        let login = auth(&home.a, home.id, Role::Client(Device::ios("")), &nonce);
        socket.send(login.to_vec()).await;
        // More than is read before a login.
        socket.send(sized(&home.keys, 30_000, false)).await;
        drop(socket);
        while !matches!(next(&mut home.agent).await, Event::Message(_)) {}
    }
}

#[tokio::test]
async fn new_messages_of_both_classes_wait_behind_the_queue() {
    let mut home = Home::new(&[]).await;
    home.store(0..150, 65_000).await;
    let mut socket = home.socket(&home.a).await;
    for n in 150..170 {
        home.agent
            .send(&Message {
                live: n % 2 == 0,
                ..numbered(&home.a, n, 9)
            })
            .await
            .unwrap();
    }
    home.agent.presence().await.unwrap();
    for n in 0..170 {
        let Some(Frame::Message(message)) = socket.frame().await else {
            panic!("no message {n}")
        };
        assert_eq!(
            (number(&message.nonce), message.live),
            (n, n >= 150 && n % 2 == 0)
        );
    }
}

#[tokio::test]
async fn a_recipient_that_does_not_read_stalls_nobody_and_loses_nothing_stored() {
    let mut home = Home::new(&[("DROVER_SKALD_QUEUE_MAX_PER_DEST", "3")]).await;
    let stuck = home.socket(&home.a).await;
    soon(async {
        while !events(&mut home.agent)
            .await
            .contains(&Event::PeerOffline(home.a.public()))
        {
            home.agent
                .send(&live(numbered(&home.a, 99, 500_000)))
                .await
                .unwrap();
        }
    })
    .await;
    assert_eq!(home.store(0..4, 9).await, [error("queue_full")]);
    drop(stuck);
    assert_eq!(next(&mut home.agent).await, Event::Offline(home.a.public()));
    assert_eq!(collect(&home).await, [0, 1, 2]);
}

#[tokio::test]
async fn a_backlog_may_outlast_the_idle_timeout_only_while_it_drains() {
    let settings = [
        ("DROVER_SKALD_IDLE_TIMEOUT_SECS", "6"),
        ("DROVER_SKALD_PING_INTERVAL_SECS", "1"),
    ];
    let mut home = Home::new(&settings).await;
    let (mut slow, phone) = (home.socket(&home.a).await, home.a.public());
    let pause = Duration::from_secs(1);

    // On a busy machine the backlog takes longer than the timeout to build up, so the phone reads meanwhile too.
    let message = live(numbered(&home.a, 0, 200_000));
    while !events(&mut home.agent).await.contains(&Event::PeerOffline(phone)) {
        for _ in 0..3 {
            home.agent.send(&message).await.unwrap();
        }
        assert!(slow.frame().await.is_some());
    }

    // The phone reads slowly for longer than the timeout, and stays.
    for _ in 0..9 {
        for _ in 0..2 {
            assert!(slow.frame().await.is_some());
        }
        tokio::time::sleep(pause).await;
        assert!(home.agent.presence().await.unwrap().contains(&phone));
    }

    // Once it has stopped reading, its pings do not save it.
    soon(async {
        while home.agent.presence().await.unwrap().contains(&phone) {
            let _ = futures_util::SinkExt::send(&mut slow.0, Ws::Ping(Default::default())).await;
            tokio::time::sleep(pause).await;
        }
    })
    .await;
}

#[tokio::test]
async fn many_recipients_that_do_not_read_are_disconnected_before_they_fill_the_memory() {
    let (mut home, phones) = (Home::new(&[]).await, [(); 24].map(|()| Keys::generate()));
    for phone in &phones {
        home.pair(phone).await;
    }
    home.agent
        .authorize(&phones.each_ref().map(Keys::public))
        .await
        .unwrap();
    let mut stuck = Vec::new();
    for phone in &phones {
        stuck.push(home.socket(phone).await);
        while !events(&mut home.agent)
            .await
            .contains(&Event::PeerOffline(phone.public()))
        {
            home.agent.send(&live(numbered(phone, 0, 500_000))).await.unwrap();
        }
        if !home.agent.presence().await.unwrap().contains(&phone.public()) {
            return assert!(stuck.len() >= 8, "each may hold 8 MiB of 64");
        }
    }
    panic!("nobody was disconnected");
}

#[tokio::test]
async fn the_61st_message_in_a_minute_closes_the_connection() {
    let home = Home::on(Relay::start(&[("DROVER_SKALD", "on")])).await;
    let mut socket = home.socket(&home.b).await;
    for _ in 0..61 {
        socket.send(sized(&home.a, 100, false)).await;
    }
    assert_eq!(socket.outcome().await, "Error rate_limited, closed");
    assert_eq!(collect(&home).await.len(), 60);
    eventually(async || {
        home.relay
            .has_said(r#""setting":"DROVER_SKALD_CONN_MSG_PER_MIN""#)
    })
    .await;

    let mut socket = home.socket(&home.a).await;
    for _ in 0..61 {
        socket.send(sized(&home.a, 100, false)).await;
    }
    assert_eq!(
        socket.outcome().await,
        "Message, ".repeat(60) + "Error rate_limited, closed"
    );
    assert!(collect(&home).await.is_empty(), "the close repeats nothing");
}

#[tokio::test]
async fn an_expired_message_is_neither_counted_nor_delivered() {
    let mut home = Home::new(&[
        CLOCK[0],
        ("DROVER_SKALD_QUEUE_TTL_SECS", "1"),
        ("DROVER_SKALD_QUEUE_MAX_PER_DEST", "1"),
    ])
    .await;
    for n in 0..2 {
        assert_eq!(home.store(n..n + 1, 9).await, []);
        home.pass_a_second().await;
        home.pass_a_second().await;
    }
    assert!(collect(&home).await.is_empty());
}
