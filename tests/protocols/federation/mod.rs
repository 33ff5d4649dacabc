//! The federation hub, edge library and gateway. `hub` and `edge` run the rules on a virtual clock; `programs` runs the
//! binary over real sockets.

mod directory;
mod edge;
mod hub;
mod input;
mod limits;
pub(crate) mod programs;
mod rig;
mod storage;
mod vectors;

use drover_wire::federation::text::{hex, unhex};
use drover_wire::federation::{Handshake, Identity, Role, Uuid, json as strict};
use serde_json::{Value, json};

const ALPHA: &str = "edge-alpha";
const BETA: &str = "edge-beta";
const GAMMA: &str = "edge-gamma";
const HUB: &str = "hub-main";
const HOUR_MS: u64 = 3_600_000;

/// The first three have the keys of the vectors.
fn identity(id: &str) -> Identity {
    let first = [ALPHA, BETA, HUB, GAMMA]
        .iter()
        .position(|known| *known == id)
        .unwrap_or(4)
        * 32;
    Identity::new(id, &std::array::from_fn(|i| (first + i) as u8)).unwrap()
}

fn new_id() -> String {
    Uuid::new(1, fastrand::u128(..).to_le_bytes()).to_string()
}

/// `base` with the members of `changes`.
fn with(base: &Value, changes: Value) -> Value {
    let members = base
        .as_object()
        .unwrap()
        .iter()
        .chain(changes.as_object().unwrap());
    members.map(|(key, value)| (key, value.clone())).collect()
}

/// A signed message, with these fields changed before signing.
fn custom(origin: &str, target: &str, changes: Value) -> Value {
    let base = json!({
        "event_id": new_id(), "origin_edge": origin, "target_edge": target, "sender_agent": "planner",
        "recipient_agent": "builder", "event_type": "message_sent", "created_at": "2026-01-01T00:00:00Z",
        "event_body": { "content": "top secret", "priority": "normal", "idempotency_key": new_id() },
        "protocol_version": "1",
    });
    let text = with(&base, changes).to_string();
    identity(origin)
        .sign_envelope(&strict::parse(&text).unwrap())
        .parse()
        .unwrap()
}

fn message(origin: &str, target: &str) -> Value {
    custom(origin, target, json!({}))
}

pub(crate) fn event(origin: &str, target: &str, event_type: &str, body: Value) -> Value {
    custom(
        origin,
        target,
        json!({ "event_type": event_type, "event_body": body }),
    )
}

pub(crate) fn submit_frame(envelope: impl std::fmt::Display) -> String {
    format!(r#"{{"type":"submit","id":"1","envelope":{envelope}}}"#)
}

fn bytes<const N: usize>(hex: &Value) -> [u8; N] {
    unhex(hex.as_str().unwrap().as_bytes()).unwrap()
}

fn edge_hello(hub_hello: &Value, edge_id: &str, signer: &str) -> Value {
    let handshake = Handshake {
        hub_edge: HUB,
        edge_id,
        hub_nonce: bytes(&hub_hello["hub_nonce"]),
        edge_nonce: [7; 32],
    };
    let signature = hex(&identity(signer).sign(&handshake.transcript(Role::Edge)));
    json!({
        "type": "edge_hello", "v": 1, "edge_id": edge_id, "edge_nonce": hex(&[7; 32]),
        "signature": signature, "cursor": null,
    })
}
