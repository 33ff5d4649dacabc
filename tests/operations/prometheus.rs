//! The alert rules and the dashboard in deploy/, against Prometheus where that is installed.

use crate::Process;
use crate::operator::{READ_TOKEN, TOKEN, TOKENS, ask, envelope, eventually, http, session};
use drover_client::joining::{InviteLink, Reservation};
use drover_client::wire::id::Hash;
use drover_client::wire::weald::blob::Request;
use drover_client::wire::weald::frame::Frame;
use drover_client::{Connection, Dialer, Endpoint, Hello, Identity, Transport};
use drover_engine::weald::tenant::Limit;
use drover_engine::weald::{bootstrap, workspace_id};
use drover_media::time::WallTime;
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, Store as _, wait};
use drover_test_support::relay::{Banner, Relay, free_address};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::SystemTime;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");

fn read(name: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{name}")).unwrap()
}

/// Copies the configuration and the rules into `folder`, and adds the token's file as the manual says.
fn install(folder: &Path) {
    for name in ["prometheus.yml", "alerts.yml", "alerts-test.yml"] {
        fs::write(folder.join(name), read(name)).unwrap();
    }
    fs::write(folder.join("read-token"), format!("{READ_TOKEN}\n")).unwrap();
}

/// Starts Prometheus in `folder`, with the shipped files but without their waits. Returns it and its address.
fn start_prometheus(folder: &Path, relay: &Relay) -> (Process, String) {
    install(folder);
    let config = read("prometheus.yml")
        .replace("127.0.0.1:9090", &relay.private_address())
        .replace("15s", "1s")
        .replace("60s", "1s");
    fs::write(folder.join("prometheus.yml"), config).unwrap();
    let rules = read("alerts.yml");
    let without_waits = rules
        .split_inclusive('\n')
        .filter(|line| !line.trim().starts_with("for: "));
    fs::write(folder.join("alerts.yml"), String::from_iter(without_waits)).unwrap();

    let address = free_address();
    let spawned = Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=series",
            "--web.listen-address",
            &address,
        ])
        .current_dir(folder)
        .stderr(Stdio::null())
        .spawn();
    (Process(spawned.expect("prometheus is installed")), address)
}

#[test]
fn every_alert_is_tested_and_uses_documented_metrics() {
    let (rules, tests) = (read("alerts.yml"), read("alerts-test.yml"));
    for alert in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        assert!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
    }
    let page = read("../../docs/reference/monitoring.md");
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    for name in words.filter(|word| {
        ["drover_", "weald_relay_", "process_"]
            .iter()
            .any(|start| word.starts_with(start))
    }) {
        let family = name.strip_suffix("_bucket").unwrap_or(name);
        assert!(
            page.contains(&format!("\n| `{family}` |")),
            "there is no metric {name}"
        );
    }
}

#[test]
#[ignore = "needs promtool"]
fn the_alerts_pass_their_tests_and_the_configuration_is_valid() {
    let folder = tempfile::tempdir().unwrap();
    install(folder.path());
    for arguments in [
        ["test", "rules", "alerts-test.yml"],
        ["check", "config", "prometheus.yml"],
    ] {
        let done = Command::new("promtool")
            .args(arguments)
            .current_dir(&folder)
            .output()
            .expect("promtool is installed");
        let [out, said] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(done.status.success(), "{out}{said}");
    }
}

/// The dashboard's queries, with its variables replaced as Grafana does.
fn queries() -> BTreeSet<String> {
    let dashboard: Value = read("dashboard.json").parse().unwrap();
    let variables = dashboard["templating"]["list"].as_array().unwrap().iter();
    let of_variables = variables.filter_map(|variable| {
        let inner = variable["query"].as_str()?.strip_prefix("label_values(")?;
        Some(inner.rsplit_once(',')?.0)
    });
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels
        .filter(|panel| panel["type"] != "row")
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    let all = targets
        .map(|target| target["expr"].as_str().unwrap())
        .chain(of_variables);
    all.map(|query| query.replace("$__rate_interval", "1m").replace("$instance", ".*"))
        .collect()
}

/// Whether the query has a result that is a number.
fn has_data(address: &str, query: &str) -> bool {
    let request = format!(
        "GET /api/v1/query?query={}",
        utf8_percent_encode(query, NON_ALPHANUMERIC)
    );
    let Some(answer) = http(address, "", &request, "")
        .ok()
        .filter(|answer| answer.status != 503)
    else {
        return false;
    };
    assert_eq!(answer.status, 200, "{query}: {}", answer.body);
    let answer = answer.json();
    let mut series = answer["data"]["result"].as_array().unwrap().iter();
    series.any(|series| series["value"][1] != "NaN")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn every_query_of_the_dashboard_has_data() {
    let folder = tempfile::tempdir().unwrap();
    // Some panels are about the embedded store.
    let store = format!("file://{}/store", folder.path().display());
    let relay = Relay::start(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("WEALD_RELAY_DATABASE_URL", &store),
        ("DROVER_READ_TOKEN", READ_TOKEN),
        ("WEALD_RELAY_MAX_STORAGE_GB", "1"),
    ]);
    let (_prometheus, address) = start_prometheus(folder.path(), &relay);

    let (workspace, device) = relay.found(&[]).await;
    let group = workspace.root();
    let quic = Endpoint {
        url: format!("quic://{}", relay.address()).parse().unwrap(),
        ..relay.endpoint()
    };
    let dialer = Dialer::new(quic).force(Transport::Quic);
    let mut connection = Connection::open_with(&dialer).await.unwrap();
    connection
        .authenticate(&device, &Hello::groups([group]))
        .await
        .unwrap();
    // The second upload exceeds the quota, so that the workspace has a refusal.
    for (hash, ciphertext_bytes) in [(Hash([1; 32]), 1234), (Hash([2; 32]), 3 << 29)] {
        let put = Request::Put {
            workspace: b"",
            group,
            hash,
            ciphertext_bytes,
        };
        let payload = &put.encode();
        connection.send(&Frame::Blob { payload }).await.unwrap();
        connection.recv().await.unwrap();
    }

    let mut queries = queries();
    assert!(queries.len() > 20);
    queries.extend(
        [
            "drover_media_bytes == 1234",
            "drover_commit_seconds_sum > 0",
            "drover_store_sync_seconds_sum > 0",
            "drover_shard_busy_seconds_total > 0",
        ]
        .map(String::from),
    );
    let page = read("../../docs/reference/monitoring.md");
    eventually(async || has_data(&address, "up")).await;
    for query in queries {
        // This relay has no such series, so the query must only be valid and name a documented metric.
        let mut words = query.split(['(', '{', ')']);
        if let Some(name) = words.find(|word| word.starts_with("drover_cluster_")) {
            assert!(page.contains(&format!("`{name}`")), "there is no metric {name}");
            assert!(!has_data(&address, &query));
            continue;
        }
        // The last one that is printed has no data.
        println!("{query}");
        eventually(async || {
            let is_answered = has_data(&address, &query);
            if !is_answered {
                connection.send_envelope(&envelope(group, 8)).await.unwrap();
            }
            is_answered.then_some(())
        })
        .await;
    }
}

/// Stores a workspace directly, since the routes refuse a name with a line break. Returns its first invite.
fn store_workspace(store: &Embedded, name: &str, limits: &[(Limit, Option<u64>)]) -> Banner {
    let realm = workspace_id(name);
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let minted = bootstrap::mint(&realm, WallTime::from_ms(now_ms), false)
        .unwrap()
        .with_limits(limits);
    let token = String::from_iter(minted.banner.token.0.map(|byte| format!("{byte:02x}")));
    let invite = Banner {
        link: format!("https://relay.example/join/{token}"),
        code: minted.banner.code.clone(),
    };

    wait(|done| {
        store.commit(
            Partition::main(realm),
            Generation::FIRST,
            minted.into_batch(),
            done,
        )
    })
    .unwrap();
    invite
}

/// The name, workspace and limit of each alert that fires for a workspace.
fn alerts_of_workspaces(address: &str) -> BTreeSet<[String; 3]> {
    let answer = http(address, "", "GET /api/v1/alerts", "").unwrap().json();
    let alerts = answer["data"]["alerts"].as_array().unwrap().iter();
    let firing =
        alerts.filter(|alert| alert["state"] == "firing" && alert["labels"]["workspace"].is_string());
    let labels = |alert: &Value| {
        ["alertname", "workspace", "limit"].map(|label| alert["labels"][label].as_str().unwrap().to_owned())
    };
    firing.map(labels).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn full_and_refused_tenants_raise_alerts_under_any_name_and_taken_seats_raise_none() {
    const NAMES: [&str; 3] = [
        "a \"quoted\" name\"} 1",
        "back\\slash\\n\\",
        "two\nlines\r\n\u{2028}ü",
    ];
    let folder = tempfile::tempdir().unwrap();
    let store = Embedded::open(&folder.path().join("store")).unwrap();
    let invites = NAMES.map(|name| store_workspace(&store, name, &[(Limit::LogBytes, Some(1000))]));
    let seats = store_workspace(&store, "seats", &[]);
    drop(store);
    let store = format!("file://{}/store", folder.path().display());
    let relay = Relay::start(&[&TOKENS[..], &[("WEALD_RELAY_DATABASE_URL", &*store)]].concat());
    let (_prometheus, address) = start_prometheus(folder.path(), &relay);

    // A founder is refused a seat, and gets the only one after the limit has been raised.
    let set_seats = |devices: u64| {
        let change = json!({ "limits": { "devices": devices } }).to_string();
        assert_eq!(ask(&relay, TOKEN, "PATCH /workspaces/seats", &change).status, 200);
    };
    set_seats(0);
    let link: InviteLink = seats.link.parse().unwrap();
    let mut guest = Connection::open(&relay.endpoint()).await.unwrap();
    let refused = Reservation::reserve(&mut guest, link.token, &seats.code, &Identity::generate()).await;
    assert!(refused.is_err());
    set_seats(1);
    relay.found_with(&seats, &[]).await;

    let mut expected = BTreeSet::new();
    for (name, invite) in NAMES.iter().zip(&invites) {
        let (workspace, device) = relay.found_with(invite, &[]).await;
        let group = workspace.root();
        let mut connection = session(&relay, &device, group).await;
        connection.send_envelope(&envelope(group, 950)).await.unwrap();
        assert!(connection.send_envelope(&envelope(group, 950)).await.is_err());
        for alert in ["DroverWorkspaceNearlyFull", "DroverWorkspaceRefused"] {
            expected.insert([alert, name, "log_bytes"].map(String::from));
        }
    }

    eventually(async || has_data(&address, r#"drover_workspace_recent_refusals{workspace="seats"}"#)).await;
    eventually(async || alerts_of_workspaces(&address).is_superset(&expected)).await;
    assert_eq!(alerts_of_workspaces(&address), expected);
}
