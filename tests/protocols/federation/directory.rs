//! What the directory costs the hub, and that every edge still gets the latest one.

use crate::federation::rig::{Rig, start};
use crate::federation::*;
use drover_test_host::{C, Fault, Kind};

fn registration(origin: &str, role: &str) -> Value {
    event(
        origin,
        "hub",
        "agent_registered",
        json!({ "role": role, "capabilities": [], "session_id": new_id() }),
    )
}

/// A hub with `count` further edges connected, each with a listing of 400 bytes.
fn crowd(count: usize) -> (Rig, C, Vec<(String, C)>) {
    let (mut hub, alpha, _) = start(|_| ());
    let ids = Vec::from_iter((0..count).map(|n| format!("edge-{n}")));
    hub.trust_also(&ids);
    for id in &ids {
        let conn = hub.join(id);
        hub.accepted(conn, registration(id, &"r".repeat(350)));
        hub.send(conn, json!({ "type": "bye", "reason": "" }));
    }
    let edges = ids.into_iter().map(|id| (id.clone(), hub.join(&id))).collect();
    hub.pass(1000);
    hub.host.store.forget_append_sizes();
    (hub, alpha, edges)
}

/// Alpha's role in each new directory on a connection.
fn roles(hub: &mut Rig, conn: C) -> Vec<Value> {
    let role = |envelope: &Value| {
        let mut edges = envelope["event_body"]["edges"].as_array().unwrap().iter();
        edges.find(|edge| edge["edge_id"] == ALPHA).unwrap()["agents"][0]["role"].clone()
    };
    hub.envelopes(conn).iter().map(role).collect()
}

/// Within half a second the hub wrote at most its rate, and never more than one slice at once.
#[track_caller]
fn assert_paced(hub: &Rig) {
    let sizes = hub.host.store.append_sizes();
    let total: usize = sizes.iter().sum();
    let largest = sizes.iter().max().unwrap();
    assert!(
        total < 1_250_000 && *largest < 200_000,
        "{total} bytes, {largest} at once"
    );
}

#[test]
fn ten_times_the_edges_do_not_raise_the_cost_of_registrations() {
    for count in [8, 80] {
        let (mut hub, alpha, edges) = crowd(count);
        for n in 0..50 {
            hub.accepted(alpha, registration(ALPHA, &n.to_string()));
            hub.host.advance(10);
        }
        assert_paced(&hub);
        hub.host.advance(2000);
        for (_, conn) in edges {
            assert_eq!(roles(&mut hub, conn).last().unwrap(), "49");
        }
    }
}

#[test]
fn requests_for_the_directory_share_that_rate_and_are_all_answered() {
    for count in [8, 80] {
        let (mut hub, _, edges) = crowd(count);
        for (id, conn) in &edges {
            hub.accepted(*conn, event(id, "hub", "hub_directory_request", json!({})));
        }
        assert!(hub.host.store.append_sizes().iter().sum::<usize>() < 250_000);
        hub.host.advance(500);
        assert_paced(&hub);
        // The last one is still waiting in the larger federation, and is answered on its next connection.
        let (last, conn) = edges.last().unwrap();
        hub.send(*conn, json!({ "type": "bye", "reason": "" }));
        hub.host.advance(2000);
        let back = hub.join(last);
        for conn in edges[..count - 1].iter().map(|edge| edge.1).chain([back]) {
            assert_eq!(hub.envelopes(conn).len(), 1);
        }
    }
}

#[test]
fn a_registration_that_changes_nothing_sends_nothing() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.accepted(alpha, event(ALPHA, "hub", "agent_unregistered", json!({})));
    for role in ["a", "a", "b", "b"] {
        hub.accepted(alpha, registration(ALPHA, role));
        hub.pass(1000);
    }
    assert_eq!(roles(&mut hub, beta), ["a", "b"]);
}

#[test]
fn a_copy_lost_in_a_failed_commit_is_sent_again_without_the_undone_change() {
    let (mut hub, alpha, beta) = start(|_| ());
    hub.accepted(alpha, registration(ALPHA, "kept"));
    hub.host.store.fail_next(Kind::Append, Fault::NotCommitted);
    assert_eq!(hub.submit(alpha, registration(ALPHA, "undone")), "UNAVAILABLE");
    hub.pass(1000);
    assert_eq!(roles(&mut hub, beta), ["kept", "kept"]);
}

#[test]
fn listings_are_limited_per_edge_and_a_directory_by_the_envelope_size() {
    let (mut hub, alpha, beta) = start(|config| config.limits.max_envelope_bytes = 150_000);
    let agents = |hub: &mut Rig, name: &str, bytes: usize| {
        let body = json!({ "role": "r".repeat(bytes), "capabilities": [], "session_id": "s" });
        let changes = json!({ "sender_agent": name, "event_type": "agent_registered", "event_body": body });
        hub.accepted(alpha, custom(ALPHA, "hub", changes));
        hub.pass(1000);
        hub.envelopes(beta)
            .pop()
            .map(|envelope| envelope["event_body"]["truncated"] == true)
    };
    let steps = [("a", 100_000), ("b", 100_000), ("c", 100_000), ("b", 1), ("c", 1)];
    let truncated = steps.map(|(name, bytes)| agents(&mut hub, name, bytes));
    assert_eq!(
        truncated,
        [Some(false), Some(true), None, Some(false), Some(false)]
    );
}
