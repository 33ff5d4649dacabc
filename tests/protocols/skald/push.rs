//! Push notifications, against a local HTTP server that stands in for a webhook.

use crate::skald::support::*;
use aws_lc_rs::{hmac, signature};
use base64::prelude::*;
use bytes::Bytes;
use drover_test_support::runs::usual_or_long;
use drover_wire::hex;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, body::Incoming, http::request::Parts};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

pub(crate) type Exchange = (Parts, Bytes, oneshot::Sender<Response<Full<Bytes>>>);

/// An HTTP/1.1 and HTTP/2 server whose requests the test answers one by one.
pub(crate) struct Service {
    pub(crate) url: String,
    pub(crate) requests: mpsc::UnboundedReceiver<Exchange>,
}

impl Service {
    /// Accepts `dead` connections that it never reads from, then serves. The default run closes them at once, and the
    /// long runs leave the relay to its timeout of ten seconds.
    pub(crate) async fn start(dead: usize) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::unbounded_channel();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (sender, (head, body), (answer, response)) =
                (sender.clone(), request.into_parts(), oneshot::channel());
            async move {
                let _ = sender.send((head, body.collect().await.unwrap().to_bytes(), answer));
                response.await
            }
        });
        tokio::spawn(async move {
            let mut ignored = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                if ignored.len() < dead {
                    ignored.push(usual_or_long(None, Some(stream)));
                    continue;
                }
                let server = Builder::new(TokioExecutor::new());
                tokio::spawn(
                    server
                        .serve_connection(TokioIo::new(stream), service.clone())
                        .into_owned(),
                );
            }
        });
        Self { url, requests }
    }

    /// Answers the next request with what `respond` makes of it, and returns the request.
    pub(crate) async fn serve(
        &mut self,
        respond: impl FnOnce(&Parts, &[u8]) -> (u16, Value),
    ) -> (Parts, Bytes) {
        let (head, request, answer) = soon(self.requests.recv()).await.unwrap();
        let (status, body) = respond(&head, &request);
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let _ = answer.send(Response::builder().status(status).body(body.into()).unwrap());
        (head, request)
    }

    async fn answer(&mut self, status: u16, body: Value) -> (Parts, Bytes) {
        self.serve(|_, _| (status, body)).await
    }

    async fn json(&mut self, status: u16) -> Value {
        parse(&self.answer(status, json!({})).await.1)
    }
}

pub(crate) fn parse(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap()
}

async fn webhook() -> (Service, Home) {
    let service = Service::start(0).await;
    let settings = [
        ("DROVER_SKALD_PUSH_MODE", "webhook"),
        ("DROVER_SKALD_PUSH_WEBHOOK_URL", &service.url),
        ("DROVER_SKALD_PUSH_WEBHOOK_SECRET", "secret"),
    ];
    let home = Home::new(&settings).await;
    (service, home)
}

pub(crate) async fn register(home: &Home, device: Device) {
    Client::connect(&home.at, &home.a, home.id, &device)
        .await
        .unwrap()
        .close()
        .await;
}

pub(crate) async fn wait_for_outcome(home: &Home, outcome: &str, count: u64) {
    wait_for_metric(home, &format!("{outcome}_total"), count).await;
}

/// Waits until the series with this end of its name has reached `count`.
async fn wait_for_metric(home: &Home, series: &str, count: u64) {
    eventually(async || home.relay.metric(&format!("drover_skald_pushes_{series}")) >= count).await;
}

pub(crate) async fn wait_for_log(home: &Home, text: &str) {
    eventually(async || home.relay.has_said(text).then_some(()).ok_or(text)).await;
}

/// The header and the claims of a JWT, if `key` has signed it.
pub(crate) fn verified(
    jwt: &str,
    algorithm: &'static dyn signature::VerificationAlgorithm,
    key: &rcgen::KeyPair,
) -> Option<[Value; 2]> {
    let decode = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
    let (signed, tag) = jwt.rsplit_once('.')?;
    signature::UnparsedPublicKey::new(algorithm, key.public_key_raw())
        .verify(signed.as_bytes(), &decode(tag)?)
        .ok()?;
    let (header, claims) = signed.split_once('.')?;
    Some([parse(&decode(header)?), parse(&decode(claims)?)])
}

pub(crate) fn unix_secs() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// The value of a header; empty if it is missing.
pub(crate) fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).map_or("", |value| value.to_str().unwrap())
}

/// Waits for the `count`th dead token and checks that phone `a` gets no more pushes.
pub(crate) async fn assert_token_forgotten(home: &mut Home, count: u64) {
    wait_for_outcome(home, "unregistered", count).await;
    // The namespace's changes are committed in order, so this reply follows the token's removal.
    home.agent.stop_pairing().await.unwrap();
    let before = home.relay.metric("drover_skald_pushes_total");
    home.store(90..91, 1).await;
    assert_eq!(home.relay.metric("drover_skald_pushes_total"), before);
}

/// Up to 2625 bytes of ciphertext travel in the push. A longer message only wakes the phone.
#[tokio::test]
async fn a_push_carries_the_message_if_it_fits() {
    let (mut service, mut home) = webhook().await;
    let (ns, message) = (hex::encode(&home.id.0), numbered(&home.a, 1, 2625));
    home.store(1..2, 2625).await;
    let (head, body) = service.answer(200, json!({})).await;
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"secret"), &body);
    assert_eq!(
        head.headers["x-relay-signature"],
        format!("sha256={}", hex::encode(tag.as_ref()))
    );
    let push = parse(&body);
    assert_eq!(
        [&push["kind"], &push["platform"], &push["device_token"]],
        ["content", "ios", TOKEN]
    );
    let (from, content) = (
        hex::encode(&home.keys.public().0),
        BASE64_STANDARD.encode(&message.ciphertext),
    );
    assert_eq!(
        push["payload"]["d"],
        json!({"ns": ns, "from": from, "n": hex::encode(&message.nonce), "c": content})
    );
    home.store(2..3, 2626).await;
    assert_eq!(
        service.json(200).await["payload"]["d"],
        json!({"ns": ns, "wake": true})
    );
}

#[tokio::test]
async fn only_a_message_stored_for_an_offline_phone_with_a_token_is_pushed() {
    let ((mut service, mut home), tokenless) = (webhook().await, Keys::generate());
    let invitation = home.agent.invite(0).await.unwrap();
    skald::pair(&home.at, &tokenless, &invitation, &Device::ios(""))
        .await
        .unwrap();
    home.agent
        .authorize(&[&home.a, &home.b, &tokenless].map(Keys::public))
        .await
        .unwrap();
    home.agent.close().await;
    let mut sender = home.login(&home.b).await;
    for (to, live) in [
        (&home.b, false),
        (&home.a, true),
        (&home.keys, false),
        (&tokenless, false),
    ] {
        sender
            .send(&Message {
                live,
                ..numbered(to, 0, 1)
            })
            .await
            .unwrap();
    }
    sender.send(&numbered(&home.a, 0, 3000)).await.unwrap();
    sender.presence().await.unwrap();
    assert_eq!(service.json(200).await["kind"], "wake");
    assert_eq!(home.relay.metric("drover_skald_pushes_total"), 1);
}

#[tokio::test]
async fn a_direct_delivery_that_fails_is_pushed() {
    let (mut service, mut home) = webhook().await;
    let stuck = home.socket(&home.a).await;
    while !events(&mut home.agent)
        .await
        .contains(&Event::PeerOffline(home.a.public()))
    {
        home.agent
            .send(&live(numbered(&home.a, 0, 500_000)))
            .await
            .unwrap();
    }
    home.store(0..1, 9).await;
    assert_eq!(home.relay.metric("drover_skald_pushes_total"), 0);
    drop(stuck);
    assert_eq!(service.json(200).await["kind"], "content");
}

/// The socket takes the message in both cases, but only a phone that reads it answers the ping behind it.
#[tokio::test(flavor = "multi_thread")]
async fn a_direct_delivery_is_pushed_at_the_end_unless_the_phone_has_confirmed_it() {
    for is_frozen in [true, false] {
        let (mut service, mut home) = webhook().await;
        let mut phone = home.socket(&home.a).await;
        home.store(0..1, 9).await;
        eventually(async || home.relay.metric("drover_skald_delivered_messages_total") == 1).await;
        if !is_frozen {
            while !phone.read().await.is_ping() {}
            // The pong leaves with the first of these, so the relay has read it when it answers the second.
            for _ in 0..2 {
                phone
                    .send(tokio_tungstenite::tungstenite::Message::Ping(Bytes::new()))
                    .await;
                while !phone.read().await.is_pong() {}
            }
        }

        home.relay.signal(rustix::process::Signal::TERM);
        if is_frozen {
            assert_eq!(service.json(200).await["kind"], "content");
        }
        assert!(
            tokio::task::block_in_place(|| home.relay.child.wait())
                .unwrap()
                .success()
        );
        assert!(service.requests.try_recv().is_err());
    }
}

#[tokio::test]
async fn the_push_queue_is_bounded() {
    let (_silent, mut home) = webhook().await;
    home.relay.set("DROVER_SKALD_PUSH_QUEUE", "2");
    home.relay.kill_and_restart();
    home.reconnect().await;
    home.store(0..5, 9).await;
    assert_eq!(home.relay.metric("drover_skald_pushes_dropped_total"), 3);
    assert_eq!(collect(&home).await.len(), 5);
}

#[tokio::test]
async fn a_failing_webhook_is_tried_three_times_and_delays_nothing() {
    let (mut service, mut home) = webhook().await;
    assert_eq!(home.store(0..1, 9).await, []);
    assert_eq!(collect(&home).await, [0], "while the push is unanswered");
    let first = service.json(500).await;
    assert_eq!([&service.json(400).await, &service.json(503).await], [&first; 2]);
    wait_for_outcome(&home, "failed", 1).await;
    wait_for_metric(&home, r#"given_up_total{service="webhook"}"#, 1).await;
    assert!(service.requests.is_empty());
}

#[tokio::test]
async fn status_410_forgets_a_token_unless_it_was_replaced() {
    let (mut service, mut home) = webhook().await;
    home.store(0..1, 9).await;
    register(&home, Device::ios("newer")).await;
    assert_eq!(service.json(410).await["device_token"], TOKEN);
    wait_for_outcome(&home, "unregistered", 1).await;
    home.agent.stop_pairing().await.unwrap();
    home.store(1..2, 9).await;
    assert_eq!(service.json(410).await["device_token"], "newer");
    assert_token_forgotten(&mut home, 2).await;
}

#[tokio::test]
async fn the_android_payload_of_a_webhook_is_one_that_fcm_accepts() {
    let (mut service, mut home) = webhook().await;
    register(&home, Device::android("")).await;
    home.store(0..1, 9).await;
    let payload = &service.json(200).await["payload"];
    assert_eq!(
        payload["message"]["data"]["sender"],
        hex::encode(&home.keys.public().0)
    );
    assert!(crate::skald::google::is_valid(payload));
}

#[tokio::test]
async fn a_failure_to_connect_is_logged_with_its_cause() {
    let url = format!("http://{}", free_address());
    let mut home = Home::new(&[
        ("DROVER_SKALD_PUSH_MODE", "webhook"),
        ("DROVER_SKALD_PUSH_WEBHOOK_URL", &url),
    ])
    .await;
    home.store(0..1, 9).await;
    wait_for_log(&home, "cannot connect: Connection refused").await;
}
