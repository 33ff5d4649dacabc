//! TrueSeal's clients lose nothing and keep the order. Only a cut connection repeats a push.

use super::*;
use crate::trueseal::fixture::Fixture;
use drover_client::trueseal::{
    Key, Keypair, Kind, Outbox, Outcome, PushSession, Reason, ReceiveSession, RelayAddress, envelope,
};
use std::time::SystemTime;

const MESSAGES: u8 = 30;

#[tokio::test]
async fn the_promises_hold() {
    let relay = Fixture::start("PUSH_RATE_BURST=10000");
    let proxy = Proxy::start(relay.port("push"));
    let address = format!(
        "trueseal://{}@{}?push={}",
        Key(relay.key),
        relay.port("receive"),
        proxy.address.port()
    );
    let address: RelayAddress = address.parse().unwrap();

    for mut rng in seeds() {
        let rng = &mut rng;
        let device = Keypair::generate();
        let to = device.public();
        let mut outbox = Outbox::default();
        let mut expected = Vec::new();
        let mut outcomes = Vec::new();
        let mut report = |id, outcome| outcomes.push((id, outcome));

        let cut_at = rng.u8(..MESSAGES);
        for n in 0..MESSAGES {
            let id = outbox.add(
                to,
                envelope::encode(to, &[n]).into(),
                Kind::App,
                SystemTime::now(),
            );
            expected.push((id, Outcome::Stored));
            impatiently(rng, outbox.flush(&address, &mut report)).await;
            if n == cut_at {
                proxy.close_connections();
            }
        }
        insist(rng, async || outbox.flush(&address, &mut report).await)
            .await
            .unwrap();
        assert_eq!(outcomes, expected);

        // The acknowledgement of a cancelled push must not confirm the next, which names the wrong recipient.
        let mut pusher = PushSession::connect(&address).await.unwrap();
        impatiently(rng, pusher.push(to, &envelope::encode(to, &[MESSAGES]))).await;
        let reply = pusher
            .push(to, &envelope::encode(Key([9; 32]), b"x"))
            .await
            .unwrap();
        assert_eq!(reply, Err(Reason::MALFORMED));

        let mut receiver = ReceiveSession::connect(&address, &device).await.unwrap();
        let mut received = Vec::new();
        while received.last() != Some(&MESSAGES) {
            let blob = insist(rng, async || receiver.next().await).await.unwrap();
            received.push(envelope::payload(&blob.envelope).unwrap()[0]);
            impatiently(rng, receiver.ack(blob.id)).await;
        }
        let copies = received.len();
        received.dedup();
        assert_eq!(received, Vec::from_iter(0..=MESSAGES));
        assert!(copies <= received.len() + 1, "one cut repeats at most one push");
    }
}
