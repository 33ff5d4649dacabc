//! Wakes from the relay's sockets to its push gateway (docs/protocol/wake.md).

use axum::Router;
use drover_client::clock::now_ms;
use drover_client::wake::{WakeFor, WakeHandle, register_wake};
use drover_client::wire::id::GroupId;
use drover_client::{Connection, Hello, Identity, SealedEnvelope};
use drover_test_support::http;
use drover_test_support::relay::Relay;
use drover_test_support::wait::{eventually, soon};
use serde_json::Value;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

const TOKEN: &str = "operator-secret-0123456789abcdef";
/// A coalescing window that no test outlasts.
const LONG_WINDOW: (&str, &str) = ("WEALD_RELAY_PUSH_COALESCE_MS", "600000");

/// A relay with a push gateway that accepts everything, and a workspace with three registered phones.
struct Team {
    relay: Relay,
    requests: UnboundedReceiver<String>,
    root: GroupId,
    writer: Connection,
    /// The handle of each is its index, repeated.
    phones: Vec<Connection>,
}

impl Team {
    async fn new(settings: &[(&str, &str)]) -> Self {
        let (sender, requests) = unbounded_channel();
        let gateway = Router::new().fallback(move |body: String| async move { drop(sender.send(body)) });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1/wake", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, gateway).await });

        let common = [
            ("WEALD_RELAY_PUSH", "on"),
            ("WEALD_RELAY_PUSH_URL", url.as_str()),
            ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
        ];
        let relay = Relay::start(&[&common[..], settings].concat());
        let devices = [(); 3].map(|()| Identity::generate());
        let (workspace, founder) = relay.found(&devices.each_ref().map(Identity::public)).await;
        let root = workspace.root();
        let endpoint = relay.endpoint();
        let hello = Hello::groups([root]);

        let mut phones = Vec::new();
        for (number, device) in (0..).zip(&devices) {
            let mut phone = Connection::connect(&endpoint, device, &hello).await.unwrap();
            let handle = WakeHandle([number; 16]);
            register_wake(&mut phone, handle, WakeFor::ANYTHING, now_ms() + 3_600_000)
                .await
                .unwrap();
            phone.subscribe(root, 0).await.unwrap();
            phones.push(phone);
        }
        let writer = Connection::connect(&endpoint, &founder, &hello).await.unwrap();
        Self {
            relay,
            requests,
            root,
            writer,
            phones,
        }
    }

    async fn write(&mut self) {
        let envelope = SealedEnvelope::new(self.root, 1, vec![7; 100]).unwrap();
        self.writer.send_envelope(&envelope).await.unwrap();
    }
}

/// The number of the phone that a request wakes.
fn phone_of(request: &str) -> u8 {
    let request: Value = request.parse().unwrap();
    request["handle"].as_str().unwrap()[..2].parse().unwrap()
}

/// Phone 0 reads the message, phone 1 is frozen with its socket open, and phone 2 has left.
#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_wakes_the_absent_and_the_frozen_but_no_reader() {
    let mut team = Team::new(&[LONG_WINDOW]).await;
    team.phones.pop().unwrap().close().await;
    team.write().await;
    // The first round trip reads the ping, and the second follows its pong.
    for _ in 0..2 {
        team.phones[0].sync().await.unwrap();
    }

    tokio::task::block_in_place(|| team.relay.stop());
    let requests = std::iter::from_fn(|| team.requests.try_recv().ok());
    let mut woken: Vec<u8> = requests.map(|request| phone_of(&request)).collect();
    woken.sort_unstable();
    assert_eq!(woken, [1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_full_queue_drops_shows_in_the_log_the_metrics_and_the_workspace() {
    let mut team = Team::new(&[("WEALD_RELAY_PUSH_QUEUE", "1")]).await;
    for phone in team.phones.drain(..) {
        phone.close().await;
    }
    eventually(async || team.relay.metric(r#"weald_relay_connections{state="ready"}"#) == 1).await;
    team.write().await;
    soon(team.requests.recv()).await.unwrap();

    eventually(async || {
        let private = team.relay.private_address();
        let answer = http::ask(&private, "GET /workspaces?limit=1", &http::bearer(TOKEN), "").unwrap();
        let page: Value = answer.body.parse().unwrap();
        page["workspaces"][0]["refusals"]["wakes"] == 2
    })
    .await;
    assert_eq!(
        team.relay.metric(r#"weald_relay_wakes_total{result="dropped"}"#),
        2
    );
    assert_eq!(team.relay.metric(r#"drover_refusals_total{limit="wakes"}"#), 2);
    eventually(async || team.relay.has_said("the queue of wakes is full")).await;
}
