//! The series that alerts written for `wealdrelay` use. Each repeats a value of the readiness document.

use super::{TOKEN, get, json, request, start, stop};
use crate::server::serve::Server;
use drover_client::wire::id::{GroupId, PublicKey, Signature};
use drover_client::wire::retention::Control;
use drover_client::{Connection, Founding, Hello, Identity, RelayUrl, SealedEnvelope, retention};
use ed25519_dalek::SigningKey;
use serde_json::Value;

const ROOT: GroupId = GroupId([7; 32]);

/// Checks every series against the readiness document, and returns the document.
async fn compare(server: &Server) -> Value {
    let page = get(server, "/metrics", None).await.body;
    let ready = json(&get(server, "/readyz", Some(TOKEN)).await);
    let stats = &ready["call_stats"];
    let frozen = ready["frozen_groups"].as_array().unwrap().len().into();
    for (name, expected) in [
        ("connections_refused_total", &stats["connections_refused"]),
        (
            "connections_closed_handshake_deadline_total",
            &stats["connections_closed_handshake_deadline"],
        ),
        (
            "connections_closed_idle_deadline_total",
            &stats["connections_closed_idle_deadline"],
        ),
        (
            "oversized_outbound_frames_total",
            &stats["oversized_outbound_frames"],
        ),
        ("calls_share_refused_total", &stats["calls_share_refused"]),
        ("calls_open", &stats["open"]),
        ("call_media_shed_total", &stats["media_shed"]),
        ("call_media_denied_total", &stats["media_denied"]),
        ("db_pool_size", &ready["db_pool"]["size"]),
        ("db_pool_connections", &ready["db_pool"]["connections"]),
        ("db_pool_in_use", &ready["db_pool"]["in_use"]),
        ("frozen_groups", &frozen),
    ] {
        let samples = page
            .lines()
            .filter_map(|line| line.strip_prefix("weald_relay_")?.strip_prefix(name))
            .filter(|rest| rest.starts_with([' ', '{']))
            .map(|rest| rest.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        assert_eq!(
            samples.reduce(|a, b| a + b),
            Some(expected.as_u64().unwrap()),
            "{name}"
        );
    }
    assert!(page.contains(&format!(",build={},", ready["build"])), "{page}");
    ready
}

fn control(verifier: u8, previous: Option<&Control>) -> Control {
    let key = |seed| SigningKey::from_bytes(&[seed; 32]);
    let control = Control {
        group: ROOT,
        epoch: previous.is_some().into(),
        verifier: PublicKey(key(verifier).verifying_key().to_bytes()),
        prev: previous.map(|previous| previous.digest().0.to_vec()),
        sig: Signature([0; 64]),
    };
    control.signed(&key(1))
}

#[tokio::test(flavor = "multi_thread")]
async fn series_repeat_the_readiness_document() {
    let folder = tempfile::tempdir().unwrap();
    let settings = [
        ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
        ("WEALD_RELAY_DB_POOL_SIZE", "3"),
    ];
    let (server, _) = start(folder.path(), &settings).await;
    assert_eq!(compare(&server).await["db_pool"]["size"], 3);

    // Not the relay's first workspace, which each start loads.
    let created = json(&request(&server, "POST", "/workspaces", Some(TOKEN), r#"{"name":"a"}"#).await);
    let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap());
    let url: RelayUrl = format!("ws://{}/relay", server.public).parse().unwrap();
    let founder = Identity::generate();
    let founding = Founding::new(url.clone(), &link.parse().unwrap(), code, ROOT);
    founding
        .found(&founder, &Identity::generate().public())
        .await
        .unwrap();
    let mut connection = Connection::connect(&url.into(), &founder, &Hello::groups([ROOT]))
        .await
        .unwrap();
    let envelope = SealedEnvelope::new(ROOT, 1, &b"stored"[..]).unwrap();
    connection.send_envelope(&envelope).await.unwrap();
    let first = control(1, None);
    for control in [&first, &control(2, Some(&first))] {
        retention::publish_control(&mut connection, control)
            .await
            .unwrap();
    }
    let rival = control(3, Some(&first));
    retention::publish_control(&mut connection, &rival)
        .await
        .unwrap_err();
    let frozen = serde_json::json!(["070707070707"]);
    assert_eq!(compare(&server).await["frozen_groups"], frozen);
    assert!(is_loaded(&server).await);
    drop(connection);
    stop(server).await;

    // After a restart no client has loaded the workspace yet.
    let (server, _) = start(folder.path(), &settings).await;
    assert_eq!(compare(&server).await["frozen_groups"], frozen);
    assert!(!is_loaded(&server).await, "a scrape must not load it either");
    stop(server).await;
}

async fn is_loaded(server: &Server) -> bool {
    let page = get(server, "/metrics", None).await.body;
    page.contains("weald_relay_log_bytes{kind=\"used\"} 6\n")
}
