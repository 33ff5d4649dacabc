//! The client library against a real relay.

use crate::trueseal::fixture::*;
use drover_client::trueseal::*;
use drover_test_support::wait::soon;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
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
        Fixture::start(
            "PUSH_RATE_BURST=1 PUSH_RATE_PER_SECOND=2 MAX_BLOBS_PER_INBOX=1 MAX_ENVELOPE_BYTES=39",
        ),
        Keypair::generate(),
    );
    let (mut outbox, mut outcomes, mut blobs) = (
        Outbox::default(),
        Vec::new(),
        listen(&relay, &device, Verdict::Done),
    );
    let [a, large, b] = ["a", "large", "b"].map(|text| {
        outbox.add(
            device.public(),
            envelope::encode(device.public(), text.as_bytes()).into(),
            Kind::App,
            SystemTime::now(),
        )
    });
    let address = address(&relay);
    let flushed = outbox.flush(&address, |id, outcome| outcomes.push((id, outcome)));
    soon(flushed).await.unwrap();
    assert_eq!(
        outcomes,
        [
            (a, Outcome::Stored),
            (large, Outcome::Refused(Reason::TOO_LARGE)),
            (b, Outcome::Stored)
        ]
    );
    for text in ["a", "b"] {
        assert_eq!(
            envelope::payload(&blobs.recv().await.unwrap().envelope),
            Some(text.as_bytes())
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_latest_hundred_blobs_of_a_newer_version_stay_in_the_inbox() {
    let (relay, device, envelopes) = (
        Fixture::start(""),
        crate::trueseal::device::Device::new(),
        numbered(103, 0),
    );
    relay.store(device, &envelopes);
    let _blobs = listen(
        &relay,
        &Keypair::from_secret(device.secret),
        Verdict::NewerVersion,
    );
    until(|| relay.process.metric("drover_trueseal_blobs_acknowledged_total") == 3);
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
    let (listener, key) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Keypair::generate().public(),
    );
    let address = format!(
        "trueseal://{key}@127.0.0.1?push={}",
        listener.local_addr().unwrap().port()
    );
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 5]).unwrap();
        stream.write_all(b"unsupported 2..3\n").unwrap();
    });
    let mut outbox = Outbox::default();
    outbox.add(key, "kept".into(), Kind::App, SystemTime::now());
    let flushed = outbox
        .flush(&address.parse().unwrap(), |_, outcome| panic!("{outcome:?}"))
        .await;
    assert!(matches!(flushed, Err(Error::Unsupported { min: 2, max: 3 })) && !outbox.is_empty());
}

/// The relay's push port as it would be if it knew only this prefix, and sent `refusal` to the other one.
fn speaking_only(relay: &Fixture, prefix: &'static [u8], refusal: &'static str) -> RelayAddress {
    let (listener, target) = (TcpListener::bind("127.0.0.1:0").unwrap(), relay.port("push"));
    let push_port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut device in listener.incoming().map(Result::unwrap) {
            let mut first = [0; 100];
            let length = device.read(&mut first).unwrap();
            if !first.starts_with(prefix) {
                device.write_all(refusal.as_bytes()).unwrap();
                device.shutdown(std::net::Shutdown::Write).unwrap();
                let _ = device.read_to_end(&mut Vec::new());
                continue;
            }
            let mut relay = TcpStream::connect(target).unwrap();
            relay.write_all(&first[..length]).unwrap();
            for (mut from, mut to) in [
                (device.try_clone().unwrap(), relay.try_clone().unwrap()),
                (relay, device),
            ] {
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    RelayAddress {
        push_port,
        ..address(relay)
    }
}

#[tokio::test]
async fn the_client_speaks_tsp_and_falls_back_to_tseal_only_where_it_must() {
    let relay = Fixture::start("");
    let (ok, malformed) = (Ok(()), Err(Reason::MALFORMED));
    for (address, replies) in [
        (address(&relay), [ok, malformed, ok, ok]),
        (
            speaking_only(&relay, b"TSP", "unsupported 1..1\n"),
            [ok, malformed, malformed, ok],
        ),
        (speaking_only(&relay, b"TSEAL", "unsupported 1..1"), [ok; 4]),
    ] {
        let device = Keypair::generate();
        let [first, misaddressed, last] = [
            (device.public(), b"a"),
            (Key([9; 32]), b"b"),
            (device.public(), b"c"),
        ]
        .map(|(to, payload)| envelope::encode(to, payload));
        let envelopes = [first, misaddressed, b"names nobody".to_vec(), last];
        let mut pusher = PushSession::connect(&address).await.unwrap();
        envelopes
            .iter()
            .for_each(|envelope| pusher.queue(device.public(), envelope).unwrap());
        let mut receiver = ReceiveSession::connect(&address, &device).await.unwrap();
        for (envelope, reply) in envelopes.iter().zip(replies) {
            assert_eq!(pusher.reply().await.unwrap(), reply);
            if reply.is_ok() {
                assert_eq!(receiver.next().await.unwrap().envelope, envelope);
            }
        }
    }
}
