//! Skald on a full disk. The protocol has no error for a failed write, so the sender must see a close.

use crate::ledger::{Fate, Ledger};
use drover_client::Error::Closed;
use drover_client::skald::{self, Agent, Device, Error, Event, Keys, Message};
use drover_test_support::faults::Faults;
use drover_test_support::mount::Mounted;
use drover_test_support::relay::Relay;
use drover_test_support::wait::{eventually, soon, until};
use std::assert_matches;

#[tokio::test]
async fn a_failed_write_closes_with_1011_and_the_namespace_recovers() {
    let (faults, keys) = (Faults::new(), Keys::generate());
    let relay = faults.start(&[("DROVER_SKALD", "on")]);
    let at = relay.endpoint();
    let message = Message {
        peer: keys.public(),
        nonce: [1; 12],
        ciphertext: vec![2; 5000],
        live: false,
    };
    let mut agent = Agent::connect(&at, &keys).await.unwrap();
    faults.begin("write ENOSPC in /store/");
    agent.send(&message).await.unwrap();
    let reply = agent.presence().await;
    assert_matches!(
        reply,
        Err(Error::Connection(Closed { code: Some(1011) })),
        "{reply:?}"
    );
    assert_eq!(agent.received().next(), None);
    let refused = Agent::connect(&at, &Keys::generate()).await.err();
    assert_matches!(&refused, Some(Error::Refused(code)) if code == "bad_request",
        "{refused:?}"
    );

    faults.end();
    let echo = skald::redial(7, || async {
        let mut agent = Agent::connect(&at, &keys).await?;
        agent.send(&message).await?;
        soon(agent.next()).await
    });
    assert_eq!(echo.await.unwrap(), Event::Message(message.clone()));
    until(|| relay.metric("drover_skald_queued_messages") == 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn queues_leave_room_for_workspaces_and_for_recipients_who_are_online() {
    let disk = Mounted::tmpfs("320m");
    let faults = Faults::new();
    let relay = faults.start(&[
        ("WEALD_RELAY_DATABASE_URL", &disk.database()),
        ("DROVER_SKALD", "on"),
        ("DROVER_SKALD_QUEUE_MAX_PER_DEST", "1000000"),
        ("DROVER_SKALD_CONN_MSG_PER_MIN", "1000000"),
    ]);
    let mut ledger = Ledger::open(&relay).await;
    let [own, phone] = [(); 2].map(|()| Keys::generate());
    let mut agent = Agent::connect(&relay.endpoint(), &own).await.unwrap();
    let invitation = agent.invite(0).await.unwrap();
    skald::pair(&relay.endpoint(), &phone, &invitation, &Device::ios(""))
        .await
        .unwrap();
    agent.authorize(&[phone.public()]).await.unwrap();

    let mut is_refused = async |to: &Keys| {
        let message = Message {
            peer: to.public(),
            nonce: [1; 12],
            ciphertext: vec![2; 60_000],
            live: false,
        };
        agent.send(&message).await.unwrap();
        agent.presence().await.unwrap();
        agent
            .received()
            .any(|event| event == Event::Error("queue_full".into()))
    };
    while !is_refused(&phone).await {}
    assert!(relay.metric("drover_skald_queued_bytes") > 20 << 20);
    assert!(relay.metric("drover_causes_total{cause=\"disk_share_taken\"}") > 0);

    for _ in 0..30 {
        assert!(!is_refused(&own).await);
        assert_eq!(ledger.send(&relay, 50_000).await, Fate::Acknowledged);
    }

    // New room is noticed even while the blob folder, which may be on a share, does not answer.
    faults.begin("space EIO in /blobs");
    until(|| faults.has_hit());
    disk.resize("640m");
    soon(async { while is_refused(&phone).await {} }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn delivered_messages_give_back_the_last_room_above_the_reserve() {
    let disk = Mounted::tmpfs("263m");
    let relay = Relay::start(&[
        ("WEALD_RELAY_DATABASE_URL", &disk.database()),
        ("DROVER_SKALD", "on"),
        ("DROVER_SKALD_CONN_MSG_PER_MIN", "1000000"),
    ]);
    let keys = Keys::generate();
    let mut agent = Agent::connect(&relay.endpoint(), &keys).await.unwrap();
    let message = Message {
        peer: keys.public(),
        nonce: [1; 12],
        ciphertext: vec![2; 60_000],
        live: false,
    };

    for _ in 0..200 {
        eventually(async || {
            agent.send(&message).await.unwrap();
            matches!(agent.next().await.unwrap(), Event::Message(_))
        })
        .await;
    }
}
