//! `/metrics/workspaces` (docs/reference/monitoring.md).

use super::{TOKEN, ask, connect, create, envelope};
use drover_client::joining::{InviteLink, Reservation};
use drover_client::wire::id::GroupId;
use drover_client::{Connection, Identity};
use drover_test_support::relay::Relay;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Founds a workspace, and then gives it these limits. Returns a connection of its founder, and its group.
async fn tenant(relay: &Relay, name: &str, limits: Value) -> (Connection, GroupId) {
    let (workspace, device) = relay.found_with(&create(relay, name), &[]).await;
    let change = json!({ "limits": limits }).to_string();
    ask(relay, "PATCH", &format!("/workspaces/{name}"), &change, 200);
    let connection = connect(relay, &(workspace.root(), device)).await.unwrap();
    (connection, workspace.root())
}

fn scrape(relay: &Relay, query: &str) -> String {
    let page = ask(relay, "GET", &format!("/metrics/workspaces{query}"), "", 200);
    page.as_str().unwrap().to_owned()
}

fn names(page: &str) -> BTreeSet<&str> {
    page.lines().filter_map(|line| line.split('"').nth(1)).collect()
}

fn value(page: &str, metric: &str, workspace: &str, limit: &str) -> Option<u64> {
    let series = format!("drover_workspace_{metric}{{workspace=\"{workspace}\",limit=\"{limit}\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&series))?;
    Some(value.parse().unwrap())
}

#[tokio::test]
async fn the_fullest_and_the_most_refused_tenants_are_listed_with_their_limits() {
    let mut relay = Relay::start(&[TOKEN, ("DROVER_WORKSPACE_CALLS", "4")]);
    let (mut full, group) = tenant(&relay, "tenant-full", json!({ "log_bytes": 110, "devices": 3 })).await;
    full.send_envelope(&envelope(group, 1)).await.unwrap();
    assert!(full.send_envelope(&envelope(group, 2)).await.is_err());
    let (mut flood, group) = tenant(&relay, "tenant-flood", json!({ "ingress_bytes_per_minute": 1 })).await;
    for byte in 0..3 {
        assert!(flood.send_envelope(&envelope(group, byte)).await.is_err());
    }

    // This tenant is refused most often, but only because its seats are taken.
    let limits = json!({ "name": "tenant-seats", "limits": { "devices": 0 } }).to_string();
    let invite = ask(&relay, "POST", "/workspaces", &limits, 201);
    let link: InviteLink = invite["link"].as_str().unwrap().parse().unwrap();
    let mut guest = Connection::open(&relay.endpoint()).await.unwrap();
    let device = Identity::generate();
    for _ in 0..4 {
        let code = invite["code"].as_str().unwrap();
        let seat = Reservation::reserve(&mut guest, link.token, code, &device).await;
        assert!(seat.is_err());
    }

    assert_eq!(
        names(&scrape(&relay, "?limit=1")),
        ["tenant-flood", "tenant-full"].into()
    );
    let page = scrape(&relay, "");
    for (metric, workspace, limit, expected) in [
        ("used", "tenant-full", "log_bytes", Some(100)),
        ("limit", "tenant-full", "log_bytes", Some(110)),
        ("used", "tenant-full", "devices", Some(1)),
        ("limit", "tenant-full", "devices", Some(3)),
        ("limit", "tenant-full", "calls", Some(4)),
        ("limit", "tenant-full", "control_bytes", Some(1_000_000)),
        ("limit", "tenant-full", "media_bytes", None),
        ("recent_refusals", "tenant-full", "log_bytes", Some(1)),
        ("recent_refusals", "tenant-flood", "workspace_ingress", Some(3)),
        ("recent_refusals", "tenant-seats", "workspace_devices", Some(4)),
    ] {
        assert_eq!(
            value(&page, metric, workspace, limit),
            expected,
            "{metric} {limit}: {page}"
        );
    }
    assert!(value(&page, "used", "tenant-full", "connections") >= Some(1));
    let lines = Vec::from_iter(page.lines());
    assert_eq!(BTreeSet::from_iter(&lines).len(), lines.len(), "{page}");

    // Only the audit log, which records the operator's own requests, names a tenant.
    assert!(!relay.private("/metrics").contains("tenant-"));
    for line in relay.log().lines().filter(|line| line.contains("tenant-")) {
        assert!(line.contains("drover::audit"), "{line}");
    }

    // The figures of a workspace that is not loaded come from the store, and its refusals are no longer recent.
    drop((full, flood, guest));
    relay.restart_cleanly();
    let page = scrape(&relay, "?limit=1");
    assert_eq!(names(&page), ["tenant-full"].into());
    assert_eq!(value(&page, "used", "tenant-full", "devices"), Some(1));
    assert_eq!(value(&page, "limit", "tenant-full", "devices"), Some(3));

    ask(&relay, "DELETE", "/workspaces/tenant-full", "", 202);
    assert!(!scrape(&relay, "").contains("tenant-full"));
}
