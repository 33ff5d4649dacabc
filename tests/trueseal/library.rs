//! The client library against a real relay.

use crate::fixture::*;
use drover_client::trueseal::*;
use std::time::SystemTime;
use tokio::sync::mpsc;

fn address(relay: &Fixture) -> RelayAddress {
    format!(
        "trueseal://{}@{}?push={}",
        hex(&relay.key),
        relay.port("receive"),
        relay.port("push").port()
    )
    .parse()
    .unwrap()
}

/// Runs the receive loop; the channel yields what its handler saw.
fn listen(relay: &Fixture, device: &Keypair, verdict: Verdict) -> mpsc::UnboundedReceiver<Blob> {
    let ((seen, blobs), address, device) = (mpsc::unbounded_channel(), address(relay), device.clone());
    tokio::spawn(async move {
        let handler = |blob| {
            let _ = seen.send(blob);
            std::future::ready(verdict)
        };
        receive(&address, &device, handler).await
    });
    blobs
}

#[tokio::test]
async fn the_outbox_retries_temporary_refusals_in_order_and_reports_permanent_ones() {
    let (relay, device) = (
        Fixture::start("PUSH_BURST=1 PUSH_RATE=2 MAX_INBOX_BLOBS=1 MAX_ENVELOPE_BYTES=1"),
        Keypair::generate(),
    );
    let (mut outbox, mut outcomes, mut blobs) = (
        Outbox::default(),
        Vec::new(),
        listen(&relay, &device, Verdict::Done),
    );
    let [a, large, b] = ["a", "large", "b"]
        .map(|text| outbox.add(device.public(), text.into(), Kind::App, SystemTime::now()));
    let address = address(&relay);
    let flushed = outbox.flush(&address, |id, outcome| outcomes.push((id, outcome)));
    tokio::time::timeout(PATIENCE, flushed).await.unwrap().unwrap();
    assert_eq!(
        outcomes,
        [
            (a, Outcome::Stored),
            (large, Outcome::Refused(Reason::TOO_LARGE)),
            (b, Outcome::Stored)
        ]
    );
    for text in ["a", "b"] {
        assert_eq!(blobs.recv().await.unwrap().envelope, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_latest_hundred_blobs_of_a_newer_version_stay_in_the_inbox() {
    let (relay, device, envelopes) = (Fixture::start(""), crate::device::Device::new(), numbered(103, 0));
    relay.store(device, &envelopes);
    let _blobs = listen(
        &relay,
        &Keypair::from_secret(device.secret),
        Verdict::NewerVersion,
    );
    eventually(|| relay.process.metric("drover_trueseal_blobs_acknowledged_total") == 3);
    assert_eq!(relay.receiver(device).blob().1, envelopes[3]);
}

#[tokio::test]
async fn a_relay_with_another_key_is_refused() {
    let (relay, device) = (Fixture::start(""), Keypair::generate());
    let address = RelayAddress {
        key: device.public(),
        ..address(&relay)
    };
    assert!(matches!(
        ReceiveSession::connect(&address, &device).await,
        Err(Error::WrongRelay)
    ));
}

#[tokio::test]
async fn a_relay_of_another_version_leaves_the_outbox_untouched() {
    use std::io::{Read, Write};
    let (listener, key) = (
        std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
        Keypair::generate().public(),
    );
    let address = format!(
        "trueseal://{key}@127.0.0.1?push={}",
        listener.local_addr().unwrap().port()
    );
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 56]).unwrap();
        stream.write_all(b"unsupported 2..3").unwrap();
    });
    let mut outbox = Outbox::default();
    outbox.add(key, "kept".into(), Kind::App, SystemTime::now());
    let flushed = outbox
        .flush(&address.parse().unwrap(), |_, outcome| panic!("{outcome:?}"))
        .await;
    assert!(matches!(flushed, Err(Error::Unsupported { min: 2, max: 3 })) && !outbox.is_empty());
}
