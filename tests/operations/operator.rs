//! What the tests of the operator routes share: requests and sessions.

use drover_client::wire::id::GroupId;
use drover_client::{Connection, Hello, Identity, SealedEnvelope};
use drover_test_support::http;
use drover_test_support::relay::Relay;
use serde_json::Value;
use std::io;

pub(crate) use drover_test_support::http::Answer;
pub(crate) use drover_test_support::wait::eventually;

pub(crate) const TOKEN: &str = "the-operators-token";
pub(crate) const READ_TOKEN: &str = "the-readers-token";
pub(crate) const TOKENS: [(&str, &str); 2] = [
    ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
    ("DROVER_READ_TOKEN", READ_TOKEN),
];

/// Sends `request`, which is a method and a target.
pub(crate) fn http(address: &str, token: &str, request: &str, body: &str) -> io::Result<Answer> {
    http::ask(
        address,
        &format!("{request} HTTP/1.0"),
        &http::bearer(token),
        body,
    )
}

pub(crate) fn ask(relay: &Relay, token: &str, request: &str, body: &str) -> Answer {
    http(&relay.private_address(), token, request, body).unwrap()
}

/// The audit lines so far, as their fields.
pub(crate) fn audit_lines(relay: &Relay) -> Vec<Value> {
    let log = relay.log();
    let lines = log.lines().filter_map(|line| line.parse::<Value>().ok());
    let audit = lines.filter(|line| line["target"] == "drover::audit");
    audit.map(|line| line["fields"].clone()).collect()
}

pub(crate) async fn session(relay: &Relay, device: &Identity, group: GroupId) -> Connection {
    let connected = Connection::connect(&relay.endpoint(), device, &Hello::groups([group])).await;
    connected.unwrap()
}

/// An envelope unlike any other, of at least 8 bytes.
pub(crate) fn envelope(group: GroupId, bytes: usize) -> SealedEnvelope {
    let mut content = vec![0; bytes];
    content[..8].copy_from_slice(&fastrand::u64(..).to_be_bytes());
    SealedEnvelope::new(group, 1, content).unwrap()
}
