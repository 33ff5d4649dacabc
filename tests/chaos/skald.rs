//! Skald on a full disk. The protocol has no error for a failed write, so the sender must see a close.

use drover_client::Error::Closed;
use drover_client::skald::{self, Agent, Error, Event, Keys, Message};
use drover_test_support::faults::Faults;
use drover_test_support::wait::soon;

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
    assert!(
        matches!(reply, Err(Error::Connection(Closed { code: Some(1011) }))),
        "{reply:?}"
    );
    assert_eq!(agent.received().next(), None);
    let refused = Agent::connect(&at, &Keys::generate()).await.err();
    assert!(
        matches!(&refused, Some(Error::Refused(code)) if code == "bad_request"),
        "{refused:?}"
    );

    faults.end();
    let echo = skald::redial(7, || async {
        let mut agent = Agent::connect(&at, &keys).await?;
        agent.send(&message).await?;
        soon(agent.next()).await
    });
    assert_eq!(echo.await.unwrap(), Event::Message(message.clone()));
}
