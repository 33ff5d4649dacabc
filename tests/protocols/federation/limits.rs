//! The hub's connections and the gateway's long polls each have a limit of their own.

use crate::federation::programs::{Gateway, Home, Hub, post};
use crate::federation::*;
use drover_client::federation::{Link, Options};
use drover_test_support::http;
use drover_test_support::relay::free_address;
use drover_test_support::wait::until;
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder};

/// An upgraded connection, or the HTTP status that refused it.
fn upgrade(url: &str, subprotocol: Option<&str>) -> Result<impl Sized + use<>, u16> {
    let mut request = ClientRequestBuilder::new(url.parse().unwrap());
    if let Some(name) = subprotocol {
        request = request.with_sub_protocol(name);
    }
    match tungstenite::connect(request) {
        Err(tungstenite::Error::Http(response)) => Err(response.status().as_u16()),
        connected => Ok(connected.unwrap()),
    }
}

/// Connects `count` edges, taking turns with the schemes.
async fn fill(hub: &Hub, count: usize, schemes: &[&str]) -> Vec<Link> {
    let ids = Vec::from_iter((0..count).map(|n| format!("edge-{n}")));
    let records = ids
        .iter()
        .map(|id| json!({ "edge_id": id, "public_key": identity(id).public_key().to_string() }));
    hub.home
        .write("trust", json!({ "version": 1, "edges": Vec::from_iter(records) }));
    until(|| {
        hub.relay
            .command(&["federation", "status", "--json"])
            .contains("edge-0")
    });
    let mut links = Vec::new();
    for (id, scheme) in ids.iter().zip(schemes.iter().cycle()) {
        let (link, epoch) = hub.join(scheme, id).await;
        assert!(epoch.is_string());
        links.push(link);
    }
    links
}

#[tokio::test]
async fn weald_and_the_hub_fill_their_limits_independently() {
    for count in [2, 20] {
        let hub = Hub::start_with(
            false,
            &[
                ("WEALD_RELAY_MAX_CONNECTIONS", "1"),
                ("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "600000"),
                ("DROVER_FEDERATION_MAX_CONNECTIONS", &count.to_string()),
            ],
        );
        let weald = format!("ws://{}/relay", hub.relay.address());
        let member = upgrade(&weald, None).unwrap();
        let mut links = fill(&hub, count, &["ws"]).await;
        assert_eq!(hub.relay.metric("drover_federation_connections"), count as u64);
        drop(member);
        until(|| upgrade(&weald, None).is_ok());

        let url = format!("ws://{}/federation/v1", hub.address);
        let edge = || upgrade(&url, Some("federation-envelope.v1"));
        assert_eq!(edge().err(), Some(503));
        assert_eq!(hub.relay.metric("drover_federation_connections_refused_total"), 1);
        links.pop();
        until(|| edge().is_ok());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_and_quic_share_a_limit_that_defaults_to_the_number_of_wealds() {
    let hub = Hub::start_with(true, &[("WEALD_RELAY_MAX_CONNECTIONS", "2")]);
    let _links = fill(&hub, 2, &["wss", "quic"]).await;
    let mut options = Options::default();
    options.tls = hub.relay.endpoint().tls;
    let refused = async {
        Link::connect(&format!("quic://{}", hub.address), &options)
            .await?
            .receive()
            .await
    };
    assert!(refused.await.is_err());
    assert_eq!(hub.relay.metric("drover_federation_connections_refused_total"), 1);
}

#[test]
fn long_polls_are_refused_above_their_limit_and_block_nothing_else() {
    for count in [8, 80] {
        let (home, address) = (Home::new(ALPHA, "ws://127.0.0.1:0"), free_address());
        let gateway = Gateway::start(
            &home,
            &[
                ("DROVER_FEDERATION_EDGE_LISTEN", &address),
                ("DROVER_FEDERATION_EDGE_MAX_POLLS", &count.to_string()),
            ],
        );
        let waiting = || gateway.call(json!({ "op": "status" }))["polls"].take();
        let ask = |line, body: &str| http::ask(&address, line, "", body).unwrap().text();
        until(|| gateway.line("event")["event"] == "disconnected");
        let poll = r#"{"op":"inbox","wait_ms":60000,"ref":"r"}"#;
        let polls = Vec::from_iter((0..count).map(|_| http::send(&address, "POST /v1", "", poll).unwrap()));
        until(|| waiting() == count);

        let refused = ask("POST /v1", poll);
        for part in [" 503 ", "retry-after: 1", "TOO_MANY_POLLS", r#""ref":"r""#] {
            assert!(refused.contains(part), "{refused}");
        }
        assert!(ask("GET /healthz", "").ends_with("ok\n"));
        let no_wait = [
            post(BETA, "hello"),
            json!({ "op": "inbox" }),
            json!({ "op": "events", "wait_ms": 60_000 }),
        ];
        for command in no_wait {
            assert!(
                ask("POST /v1", &command.to_string()).contains(r#""ok":true"#),
                "{command}"
            );
        }
        assert_eq!(waiting(), count);
        drop(polls);
        until(|| waiting() == 0);
    }
}

#[test]
fn a_gateway_names_an_absent_edge_and_goes_on_sending_to_the_others() {
    let hub = Hub::start(false);
    let [home, beta_home] = [ALPHA, BETA].map(|id| Home::new(id, &format!("ws://{}", hub.address)));
    let alpha = Gateway::start(&home, &[("DROVER_FEDERATION_QUEUE_MAX_BYTES", "20000")]);
    let beta = Gateway::start(&beta_home, &[]);
    let has_logged = |words: [&str; 2]| {
        let log = std::fs::read_to_string(home.path("gateway.log")).unwrap();
        log.lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
    };

    until(|| alpha.call(post(GAMMA, "waits"))["code"] == "QUEUE_FULL" && has_logged([GAMMA, "OUTBOX_FULL"]));
    until(|| has_logged([GAMMA, "refused a send"]));
    let sent = alpha.call(post(BETA, "passes"));
    assert_eq!(beta.line("agents")["envelope"]["event_id"], sent["event_id"]);

    alpha.call(post("unknown", "is refused"));
    until(|| has_logged(["UNKNOWN_TARGET", "for good"]));
}
