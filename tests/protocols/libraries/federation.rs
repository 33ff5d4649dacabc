//! A federation edge delivers each envelope once and in order, and a link keeps its frames whole.

use super::*;
use crate::federation::programs::{Home, Hub};
use drover_client::federation::{Edge, Options, files};
use drover_wire::federation::body;
use std::assert_matches;

async fn start(home: &Home) -> Edge {
    let mut options = Options::default();
    options.agents = vec!["bot".into()];
    options.reconnect_max = Duration::from_millis(20);
    let identity = files::read_key(home.path("key").as_ref()).unwrap();
    let trust = files::read_trust(home.path("trust").as_ref()).unwrap();
    Edge::start(identity, trust, home.path("state").as_ref(), options)
        .await
        .unwrap()
}

#[tokio::test]
async fn the_promises_hold() {
    for mut rng in seeds() {
        let rng = &mut rng;
        let hub = Hub::start(false);
        let proxy = Proxy::start(&hub.address);
        let [alpha, beta] = ["edge-alpha", "edge-beta"].map(|id| Home::new(id, &proxy.url()));
        let sender = start(&alpha).await;
        let mut recipient = start(&beta).await;

        for n in 1..=15 {
            let text = format!("message {n}.");
            sender
                .send(
                    "bot",
                    "bot@edge-beta",
                    "message_sent",
                    &body::message(&text, &text),
                    None,
                )
                .await
                .unwrap();
            match rng.u8(..6) {
                0 => proxy.close_connections(),
                1 => {
                    insist(rng, async || recipient.stop().await).await;
                    recipient = start(&beta).await;
                }
                _ => {}
            }

            impatiently(rng, recipient.receive(0, 10)).await;
            let entries = soon(recipient.receive(0, 10)).await.unwrap();
            assert_matches!(&entries[..], [entry] if entry.n == n && entry.envelope.contains(&text));

            // A cancelled `done` takes effect, and `receive` must then wait instead of returning nothing.
            impatiently(rng, recipient.done(n)).await;
            assert!(
                timeout(Duration::from_millis(10), recipient.receive(0, 10))
                    .await
                    .is_err()
            );
        }
    }
}

#[tokio::test]
async fn a_cancelled_read_of_a_large_frame_over_quic_loses_nothing() {
    let hub = Hub::start(true);
    let (mut alpha, _) = hub.join("quic", "edge-alpha").await;
    let (mut beta, _) = hub.join("quic", "edge-beta").await;
    let content = "x".repeat(50_000);
    let body = serde_json::json!({ "content": content, "priority": "normal", "idempotency_key": "1" });
    let envelope = crate::federation::event("edge-alpha", "edge-beta", "message_sent", body);
    alpha
        .send(vec![crate::federation::submit_frame(envelope)])
        .await
        .unwrap();

    let read = drover_test_support::wait::Wait::BUSY.eventually(async || beta.receive().now_or_never());
    assert!(String::from_utf8_lossy(&read.await.unwrap()).contains(&content));
}
