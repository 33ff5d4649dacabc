//! Finding the connection that floods or stalls, and closing it.

use crate::operator::{READ_TOKEN, TOKEN, TOKENS, ask, envelope, eventually, session};
use drover_client::skald::{Agent, Keys};
use drover_client::wire::error::Code;
use drover_client::wire::frame::Frame;
use drover_client::{Connection, Dialer, Endpoint, Hello, Transport};
use drover_test_support::relay::Relay;
use serde_json::{Value, json};
use std::assert_matches;

fn list(relay: &Relay, query: &str) -> Value {
    ask(relay, READ_TOKEN, &format!("GET /connections?{query}"), "").json()
}

fn first(relay: &Relay, sort: &str) -> Value {
    list(relay, &format!("sort={sort}&limit=1"))["connections"][0].take()
}

fn close(relay: &Relay, connection: &Value) -> u16 {
    let request = format!("DELETE /connections/{}", connection["id"].as_str().unwrap());
    ask(relay, TOKEN, &request, "").status
}

#[tokio::test(flavor = "multi_thread")]
async fn the_flooding_and_the_stalled_connection_are_found_and_closed() {
    let settings = [
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_QUIC", "on"),
        ("DROVER_SKALD", "on"),
        ("DROVER_SHARDS", "3"),
        ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "0"),
    ];
    let relay = Relay::start(&[&settings[..], &TOKENS].concat());
    let (workspace, device) = relay.found(&[]).await;
    let group = workspace.root();
    let _agent = Agent::connect(&relay.endpoint(), &Keys::generate())
        .await
        .unwrap();
    let mut bystander = session(&relay, &device, group).await;
    let mut stalled = session(&relay, &device, group).await;
    stalled.subscribe(group, 1).await.unwrap();
    let quic = Endpoint {
        url: format!("quic://{}", relay.address()).parse().unwrap(),
        ..relay.endpoint()
    };
    let mut flooder = Connection::open_with(&Dialer::new(quic).force(Transport::Quic))
        .await
        .unwrap();
    flooder
        .authenticate(&device, &Hello::groups([group]))
        .await
        .unwrap();

    let all = eventually(async || Some(list(&relay, "")).filter(|all| all["total"] == 4)).await;
    let kind = |row: &Value| format!("{} {} {}", row["protocol"], row["transport"], row["workspace"]);
    let mut kinds = Vec::from_iter(all["connections"].as_array().unwrap().iter().map(kind));
    kinds.sort();
    let [agent, over_quic, over_websocket] = [
        r#""skald" "websocket" null"#,
        r#""weald" "quic" "relay.example""#,
        r#""weald" "websocket" "relay.example""#,
    ];
    assert_eq!(kinds, [agent, over_quic, over_websocket, over_websocket]);
    assert!(all["connections"][0]["node"].is_null() && !all.to_string().contains("127.0.0.1"));
    let page = list(&relay, "workspace=relay.example&limit=2");
    assert!(page["total"] == 3 && page["connections"].as_array().unwrap().len() == 2);
    assert_eq!(
        ask(&relay, TOKEN, "POST /workspaces", r#"{"name":"a b"}"#).status,
        201
    );
    assert_eq!(
        list(&relay, "workspace=a+b"),
        json!({ "total": 0, "connections": [] })
    );

    // Rates fade, so each first place is kept from whenever it was clear.
    let mut firsts = [
        ("in", "bytes_in_per_second", 50_000),
        ("out", "bytes_out_per_second", 50_000),
        ("backlog", "backlog_bytes", 500_000),
        ("backlog_age", "backlog_age_ms", 1),
    ]
    .map(|ranking| (ranking, Value::Null));
    eventually(async || {
        flooder.send_envelope(&envelope(group, 500_000)).await.unwrap();
        for ((sort, field, least), found) in &mut firsts {
            let row = first(&relay, sort);
            if row[*field].as_u64() >= Some(*least) {
                *found = row;
            }
        }
        firsts.iter().all(|(_, found)| !found.is_null()).then_some(())
    })
    .await;
    let [busiest, most_sent, slowest, oldest] = firsts.map(|(_, found)| found);
    assert!(most_sent["id"] == slowest["id"] && slowest["id"] == oldest["id"]);
    assert_eq!([kind(&busiest), kind(&slowest)], [over_quic, over_websocket]);

    for connection in [&busiest, &slowest] {
        assert_eq!([close(&relay, connection), close(&relay, connection)], [200, 404]);
    }
    assert_eq!(list(&relay, "")["total"], 2);
    let last = flooder.recv().await.unwrap();
    assert_matches!(
        last.frame().unwrap(),
        Frame::Error {
            code: Code::Failover,
            ..
        }
    );
    eventually(async || stalled.recv().await.err()).await;
    bystander.send_envelope(&envelope(group, 8)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_from_before_a_restart_closes_nothing() {
    let mut relay = Relay::start(&[TOKENS[0], TOKENS[1], ("DROVER_SHARDS", "1")]);
    let listed = async |relay: &Relay| {
        let connection = Connection::open(&relay.endpoint()).await.unwrap();
        (first(relay, "in"), connection)
    };
    let (old, _connection) = listed(&relay).await;
    relay.restart_cleanly();
    let (new, _connection) = listed(&relay).await;
    assert_eq!([close(&relay, &old), close(&relay, &new)], [404, 200]);
}

#[test]
fn a_wrong_parameter_is_refused_by_name() {
    let relay = Relay::start(&TOKENS);
    for (request, status, cause) in [
        ("GET /connections?srot=in", 400, r#""srot" is unknown"#),
        ("GET /connections?sort=age", 400, r#""sort" must be in, out"#),
        (
            "GET /connections?sort=in&sort=in",
            400,
            r#""sort" is given twice"#,
        ),
        (
            "GET /connections?limit=0",
            400,
            r#""limit" must be a whole number from 1 to 1000"#,
        ),
        ("GET /connections?limit=1001", 400, r#""limit" must be"#),
        ("GET /connections?limit=-1", 400, r#""limit" must be"#),
        (
            "GET /connections?workspace=%ff",
            400,
            r#""workspace" must be UTF-8"#,
        ),
        (
            "GET /connections?workspace=a%0Ab",
            400,
            r#""workspace" is invalid"#,
        ),
        ("GET /connections?workspace=unknown", 404, "no "),
        ("GET /connections?sort=&limit=&workspace=", 200, r#""total":0"#),
        ("DELETE /connections/1?force=1", 400, r#""force" is unknown"#),
        (
            "DELETE /connections/000000000000000%C3%A90000000000000000000",
            404,
            "no such connection",
        ),
    ] {
        let answer = ask(&relay, TOKEN, request, "");
        assert!(
            answer.status == status && answer.body.contains(cause),
            "{request}: {answer:?}"
        );
    }
}
