//! The read token, the audit log, and changing tokens and limits with SIGHUP.

use crate::operator::{READ_TOKEN, TOKEN, TOKENS, ask, audit_lines, envelope, eventually, http, session};
use crate::{assert_ends, until};
use drover_client::Connection;
use drover_client::blob::quota;
use drover_client::wire::error::Code;
use drover_test_support::relay::Relay;
use rustix::process::Signal;
use serde_json::json;
use std::fs;

#[test]
fn the_read_token_reads_and_changes_nothing() {
    let mut relay = Relay::start(&[TOKENS[1]]);
    for path in ["/version", "/admitted", "/workspaces", "/connections"] {
        let status = |token| ask(&relay, token, &format!("GET {path}"), "").status;
        assert_eq!([status(READ_TOKEN), status(TOKEN)], [200, 401], "{path}");
    }
    assert_eq!(
        ask(&relay, READ_TOKEN, "GET /readyz", "").json()["write_mode"],
        "full"
    );
    assert_eq!(
        ask(&relay, READ_TOKEN, "POST /workspaces", r#"{"name":"a"}"#).status,
        403
    );
    assert_eq!(ask(&relay, READ_TOKEN, "GET /workspaces/a", "").status, 404);
    relay.set("WEALD_RELAY_OPERATOR_TOKEN", &format!("{TOKEN},{READ_TOKEN}"));
    assert_ends(
        &mut relay.prepare(&["--check-config"]),
        78,
        "DROVER_READ_TOKEN must differ",
    );
}

#[test]
fn each_change_leaves_one_audit_line_at_any_log_level() {
    let relay = Relay::start(&TOKENS);
    hang_up(&relay, "log_level = 'error'");
    until(|| audit_lines(&relay).len() == 1);
    let name = "customer-0123456789-0123456789.example";
    relay.command(&["workspace", "new", name]);
    let quota = json!({ "limit_bytes": 5, "note": "private", "workspace": name }).to_string();
    for (token, request, body, status) in [
        (TOKEN, "GET /workspaces", "", 200),
        ("wrong", "POST /media/quota", &*quota, 401),
        (TOKEN, "POST /media/quota", &*quota, 200),
        (READ_TOKEN, "POST /media/quota", &*quota, 403),
        (TOKEN, "DELETE /connections/private", "", 404),
    ] {
        assert_eq!(ask(&relay, token, request, body).status, status, "{request}");
    }
    let too_long = format!("Authorization: Bearer {TOKEN}\r\nContent-Length: 99999\r\n");
    let path = format!("/workspaces/{name}");
    assert!(
        relay
            .private_with("DELETE", &path, &too_long)
            .starts_with("HTTP/1.1 413")
    );
    assert_eq!(
        ask(&relay, TOKEN, &format!("GET {path}"), "").json()["state"],
        "active"
    );
    until(|| audit_lines(&relay).len() >= 6);
    let line = |by, method, path, change: &str, status, outcome| json!({ "message": "audit", "by": by, "method": method, "path": path, "change": change, "status": status, "outcome": outcome });
    let change = format!("limit_bytes=5 note workspace={name}");
    assert_eq!(
        audit_lines(&relay)[1..],
        [
            line("key", "POST", "/workspaces", &format!("name={name}"), 201, "done"),
            line("operator", "POST", "/media/quota", &change, 200, "done"),
            line("reader", "POST", "/media/quota", "", 403, "refused"),
            line("operator", "DELETE", "/connections/*", "", 404, "refused"),
            line("operator", "DELETE", "/workspaces/*", "", 413, "refused"),
        ]
    );
}

fn hang_up(relay: &Relay, settings: &str) {
    fs::write(
        relay.data.path().join("relay.toml"),
        format!("[relay]\n{settings}"),
    )
    .unwrap();
    relay.signal(Signal::HUP);
}

fn reload(relay: &Relay, settings: &str) {
    relay.reload(&format!("[relay]\n{settings}"));
}

#[test]
fn sighup_sets_replaces_and_removes_tokens() {
    let relay = Relay::start_without_invite(&[(
        "WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY",
        "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=",
    )]);
    let handoff = "GET /handoff/0Zvz8IJ4LIe3g_5xNGmK7_bmbZ-Gr698-em4v0C6s_8";
    let statuses = |token: &str| {
        let private = ["GET /version", "DELETE /gc/restore-marker"]
            .map(|request| ask(&relay, token, request, "").status);
        (
            private,
            http(&relay.address(), token, handoff, "").unwrap().status,
        )
    };
    assert_eq!(statuses("first"), ([404, 404], 404));
    reload(&relay, "operator_token = 'first'");
    assert_eq!(statuses("first"), ([200, 200], 200));
    reload(&relay, "operator_token = 'second'\nread_token = 'first'");
    assert_eq!(
        [statuses("first"), statuses("second")],
        [([200, 403], 401), ([200, 200], 200)]
    );
    let [old, new, reader] = ["old", "new", "reading"].map(|name| format!("the-{name}-token-of-a-list"));
    reload(
        &relay,
        &format!("operator_token = '{old}, {new}'\nread_token = '{reader},x'"),
    );
    let whole = format!("{reader},x");
    assert_eq!([statuses(&old), statuses(&new)], [([200, 200], 200); 2]);
    assert_eq!([statuses(&reader), statuses(&whole)], [([200, 403], 401); 2]);
    assert_eq!([statuses("x"), statuses("")], [([401, 401], 401); 2]);
    hang_up(&relay, "operator_token = 'third'\nmax_connections = 'many'");
    until(|| relay.has_said("the settings are invalid"));
    assert_eq!(statuses("third"), ([401, 401], 401));
    reload(&relay, "");
    assert_eq!(statuses("second"), ([404, 404], 404));
    let lines = json!(audit_lines(&relay)).to_string();
    assert!(
        lines.contains("DROVER_READ_TOKEN") && !lines.contains("second"),
        "{lines}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_changes_limits_under_an_open_connection() {
    let relay = Relay::start(&[TOKENS[0], ("DROVER_SHARDS", "2")]);
    let (workspace, device) = relay.found(&[]).await;
    let group = workspace.root();
    let mut connection = session(&relay, &device, group).await;
    let refusals = |limit: &str| relay.metric(&format!("drover_refusals_total{{limit=\"{limit}\"}}"));
    let logged = async |limit: &str, setting: &str| {
        let fields = format!(
            r#""limit":"{limit}","setting":"WEALD_RELAY_{}"#,
            setting.to_uppercase()
        );
        eventually(async || relay.has_said(&fields)).await;
    };
    for (setting, limit, code) in [
        ("send_bytes_per_minute", "send_bytes", Code::RateLimited),
        (
            "group_ingress_bytes_per_minute",
            "group_ingress",
            Code::GroupIngressLimited,
        ),
        (
            "workspace_ingress_bytes_per_minute",
            "workspace_ingress",
            Code::GroupIngressLimited,
        ),
        ("group_backlog_bytes", "group_backlog", Code::GroupIngressLimited),
    ] {
        reload(&relay, &format!("{setting} = 99"));
        let refused = connection.send_envelope(&envelope(group, 100)).await.unwrap_err();
        assert_eq!(
            (refused.refusal().unwrap().code, refusals(limit)),
            (code, 1),
            "{setting}"
        );
        logged(limit, setting).await;
    }

    reload(&relay, "max_connections = 1\nmax_storage_gb = 2");
    assert!(Connection::open(&relay.endpoint()).await.is_err());
    assert_eq!(refusals("connections"), 1);
    logged("connections", "max_connections").await;
    assert_eq!(
        quota(&mut connection, group).await.unwrap().limit_bytes,
        Some(2_000_000_000)
    );

    reload(&relay, "max_connections = 3000");
    eventually(async || Connection::open(&relay.endpoint()).await.ok()).await;
    assert_eq!(quota(&mut connection, group).await.unwrap().limit_bytes, None);
    connection.send_envelope(&envelope(group, 100)).await.unwrap();
    assert!(!relay.has_said("has changed and needs a restart") && !relay.has_said("to rise above"));

    reload(&relay, "max_connections = 3001");
    let has_table = ask(&relay, TOKEN, "GET /readyz", "").json()["io_driver"] == "uring";
    assert_eq!(relay.has_said("needs a restart to rise above 3000"), has_table);
}
