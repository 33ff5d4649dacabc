//! A client's mistake reaches the operator with its cause (docs/operating/troubleshooting.md).

use drover_client::joining::{InviteLink, Reservation};
use drover_client::wire::id::GroupId;
use drover_client::{Connection, Endpoint, Hello, Identity, SealedEnvelope};
use drover_test_support::http;
use drover_test_support::relay::Relay;
use drover_test_support::wait::until;
use serde_json::{Value, json};
use std::io::Read;

const TOKEN: (&str, &str) = ("WEALD_RELAY_OPERATOR_TOKEN", "operator-secret-0123456789abcdef");
const DEBUG: (&str, &str) = ("WEALD_RELAY_LOG_LEVEL", "debug");
const UPGRADE: &str = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

fn count(relay: &Relay, cause: &str) -> u64 {
    relay.metric(&format!("drover_causes_total{{cause=\"{cause}\"}}"))
}

fn get(relay: &Relay, path: &str) -> Value {
    let line = format!("GET {path}");
    let answer = http::ask(relay.private_address(), &line, &http::bearer(TOKEN.1), "");
    answer.unwrap().json()
}

/// Sends the bytes, and waits until the relay has hung up.
fn send(relay: &Relay, bytes: &[u8]) {
    let mut stream = http::send_raw(relay.address(), bytes).unwrap();
    let _ = stream.read_to_end(&mut Vec::new());
}

/// The fields of the log's lines about a cause.
fn lines_of(relay: &Relay, cause: &str) -> Vec<Value> {
    let log = relay.log();
    let lines = log.lines().filter_map(|line| line.parse::<Value>().ok());
    let fields = lines.map(|line| line["fields"].clone());
    fields.filter(|fields| fields["cause"] == cause).collect()
}

#[test]
fn a_mistake_before_the_upgrade_is_counted_under_its_own_cause() {
    let relay = Relay::start(&[TOKEN]);
    let request = |line: &str, headers: &str| http::request("relay.example", line, headers, "");
    let mistakes = [
        ("unknown_path", request("GET /socket", UPGRADE)),
        ("protocol_not_on_this_port", request("GET /v1/ws", UPGRADE)),
        ("not_a_websocket_upgrade", request("GET /relay", "")),
        (
            "websocket_version_unsupported",
            request("GET /relay", &UPGRADE.replace("13", "8")),
        ),
        ("operator_route_on_public_port", request("GET /metrics", "")),
        (
            "tls_on_plain_port",
            b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00\r\n\r\n".to_vec(),
        ),
        (
            "http2_not_supported",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        ),
        (
            "proxy_header_unexpected",
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET /relay HTTP/1.1\r\n\r\n".to_vec(),
        ),
    ];

    for (cause, bytes) in &mistakes {
        send(&relay, bytes);
        until(|| (count(&relay, cause) == 1).then_some(()).ok_or(cause));
    }

    let failures = get(&relay, "/failures");
    assert_eq!(failures["recent"].as_array().unwrap().len(), mistakes.len());
    assert!(
        !relay.has_said("unknown_path"),
        "the default level has no such lines"
    );
}

#[tokio::test]
async fn a_mistake_with_tls_is_counted_under_its_own_cause() {
    let relay = Relay::start(&[("WEALD_RELAY_TLS", "dev")]);

    send(&relay, &http::request("relay.example", "GET /relay", UPGRADE, ""));
    until(|| count(&relay, "plain_http_on_tls_port") == 1);

    let distrustful = Endpoint::from(relay.url());
    assert!(Connection::open(&distrustful).await.is_err());
    until(|| count(&relay, "certificate_not_trusted") + count(&relay, "certificate_rejected") == 1);
}

#[tokio::test]
async fn a_workspace_shows_why_its_logins_joins_and_requests_fail() {
    let relay = Relay::start(&[TOKEN, DEBUG]);
    let endpoint = relay.endpoint();
    let (removed, stranger) = (Identity::generate(), Identity::generate());
    let name = get(&relay, "/workspaces")[0]["name"].as_str().unwrap().to_owned();

    let link: InviteLink = relay.link.parse().unwrap();
    let mut joiner = Connection::open(&endpoint).await.unwrap();
    let refused = Reservation::reserve(&mut joiner, link.token, "0000-0000-0000", &stranger).await;
    let advice = refused.unwrap_err().to_string();
    assert!(advice.contains("check the invite's code"), "{advice}");

    let (mut workspace, founder) = relay.found(&[removed.public()]).await;
    let hello = Hello::groups([workspace.root()]);
    let mut connection = Connection::connect(&endpoint, &founder, &hello).await.unwrap();
    let mut draft = workspace.draft();
    let without = draft.remove(&removed.public()).sign(&founder).unwrap();
    workspace.publish(&mut connection, without).await.unwrap();
    for device in [&removed, &stranger] {
        assert!(Connection::connect(&endpoint, device, &hello).await.is_err());
    }
    let astray = SealedEnvelope::new(GroupId([7; 32]), 1, vec![1; 10]).unwrap();
    assert!(connection.send_envelope(&astray).await.is_err());

    let expected = json!({
        "logins": { "device_removed": 1, "device_not_a_member": 1 },
        "joins": { "wrong_code": 1 },
        "other": { "group_unknown": 1 },
    });
    until(|| {
        let failures = get(&relay, &format!("/workspaces/{name}"))["failures"].clone();
        (failures == expected).then_some(()).ok_or(failures)
    });
    assert!(
        relay
            .command(&["workspace", "show", &name])
            .contains("device_removed")
    );

    relay.command(&["workspace", "new", "a healthy/one"]);
    send(&relay, b"nonsense\r\n\r\n");
    let healthy = get(&relay, "/failures?workspace=a+healthy%2Fone");
    assert_eq!(healthy, json!({ "causes": [], "recent": [], "missing_nodes": 0 }));
    let own = get(&relay, &format!("/failures?workspace={name}"));
    for (list, count) in [("causes", "count"), ("recent", "times")] {
        let entries = own[list].as_array().unwrap().iter();
        let counts = entries.map(|entry| (entry["cause"].as_str().unwrap(), entry[count].clone()));
        let expected =
            json!({ "device_removed": 1, "device_not_a_member": 1, "wrong_code": 1, "group_unknown": 1 });
        assert_eq!(Value::from_iter(counts), expected);
    }

    let line = until(|| lines_of(&relay, "device_removed").pop());
    assert_eq!(
        (&line["workspace"], &line["phase"]),
        (&json!(name), &json!("login"))
    );
    assert!(line["conn"].is_u64(), "{line}");
    assert!(!line.to_string().contains("127.0.0.1"), "{line}");
}

#[test]
fn a_flood_of_one_cause_hides_no_other() {
    const FLOOD: u64 = 200;
    let relay = Relay::start(&[TOKEN, DEBUG]);

    send(&relay, &http::request("relay.example", "GET /v1/ws", UPGRADE, ""));
    for _ in 0..FLOOD {
        send(
            &relay,
            &http::request("relay.example", "GET /socket", UPGRADE, ""),
        );
    }
    until(|| count(&relay, "unknown_path") == FLOOD);
    send(&relay, &http::request("relay.example", "GET /relay", "", ""));

    until(|| lines_of(&relay, "not_a_websocket_upgrade").len() == 1);
    assert!((lines_of(&relay, "unknown_path").len() as u64) < FLOOD);
    assert_eq!(get(&relay, "/failures")["recent"].as_array().unwrap().len(), 3);
}
