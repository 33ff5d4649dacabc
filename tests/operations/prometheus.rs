//! The alert rules and the dashboard in deploy/, against Prometheus where that is installed.

use crate::Process;
use crate::operator::{envelope, eventually, http};
use drover_client::wire::id::Hash;
use drover_client::wire::weald::blob::Request;
use drover_client::wire::weald::frame::Frame;
use drover_client::{Connection, Dialer, Endpoint, Hello, Transport};
use drover_test_support::relay::{Relay, free_address};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");

fn read(name: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{name}")).unwrap()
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
    for arguments in [
        ["test", "rules", "alerts-test.yml"],
        ["check", "config", "prometheus.yml"],
    ] {
        let done = Command::new("promtool")
            .args(arguments)
            .current_dir(FOLDER)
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
    let relay = Relay::start(&[("WEALD_RELAY_TLS", "dev"), ("WEALD_RELAY_DATABASE_URL", &store)]);
    let config = read("prometheus.yml")
        .replace("127.0.0.1:9090", &relay.private_address())
        .replace("alerts.yml", &format!("{FOLDER}/alerts.yml"))
        .replace("15s", "1s");
    fs::write(folder.path().join("prometheus.yml"), config).unwrap();
    let address = free_address();
    let spawned = Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=series",
            "--web.listen-address",
            &address,
        ])
        .current_dir(folder.path())
        .stderr(Stdio::null())
        .spawn();
    let _prometheus = Process(spawned.expect("prometheus is installed"));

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
    let put = Request::Put {
        workspace: b"",
        group,
        hash: Hash([1; 32]),
        ciphertext_bytes: 1234,
    };
    connection
        .send(&Frame::Blob {
            payload: &put.encode(),
        })
        .await
        .unwrap();
    connection.recv().await.unwrap();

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
