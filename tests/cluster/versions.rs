//! The way back from an upgrade: the last release runs on what this one has written, and a keyspace's version rises only on request.
//!
//! `DROVER_TEST_RELEASED_PROGRAM` names its program, which `tests/services/last-release` builds. Without it, only the kinds of what is
//! stored are compared. Each release since 0.2.0 must pass too, because the manual promises the way back to them.

use crate::clients::{Team, create_workspace};
use crate::database::{Keyspace, WEALD};
use crate::load::Load;
use crate::nodes::{Cluster, Node};
use crate::until;
use drover_backends::scylla::simulated::{NEWEST_VERSION, TABLES};
use drover_storage::embedded::Embedded;
use drover_storage::formats::Formats;
use drover_storage::{Store, wait};
use drover_test_support::relay::program;
use serde_json::{Value, json};
use std::path::PathBuf;

/// The control records that all those releases know, for the partitions that [`Load`] and [`operate`] write: the kind of the partition, and the
/// prefixes of its keys. An empty prefix stands for keys that are hashes.
#[rustfmt::skip]
const RELEASED_RECORDS: &[(&str, &[&str])] = &[
    ("ws/", &[
        "attempt/", "commit/", "deleting/", "destruction/", "first-seq", "genesis", "grant/", "handoff", "head", "importing",
        "invite/", "object/", "probation/", "quota", "retention/", "retiring", "rotation/", "salt", "seat/", "set/", "shelf/",
        "terms", "transparency/", "upload/", "wake/",
    ]),
    ("ws/\ttotals", &["totals"]),
    ("removed/", &["salt"]),
    ("removed/bills", &[""]),
    ("skald/", &["h", "m", "p"]),
    ("store/", &["identity"]),
    ("drover/", &["copied", "first-seq", "migrated", "segment/", "usage/", "writer/"]),
];
/// The kinds of streams that they know.
const RELEASED_STREAMS: std::ops::RangeInclusive<u8> = 1..=6;
/// The hash of their tables' definitions.
const RELEASED_TABLES: &str = "01cdec912a273903";

pub(crate) fn released_program() -> PathBuf {
    let program = std::env::var_os("DROVER_TEST_RELEASED_PROGRAM");
    program.expect("DROVER_TEST_RELEASED_PROGRAM is set").into()
}

/// Makes the operator's requests that leave records of their own.
async fn operate(cluster: &Cluster, team: &Team) {
    let node = cluster.any();
    node.command(&["workspace", "set", &team.name, "--log-bytes", "7GB"]);
    node.command(&["workspace", "set", &team.name, "--devices", "900"]);
    let (name, _) = create_workspace(node).await;
    node.command(&["workspace", "delete", &name, "--yes"]);
    cluster.await_removal();
}

fn shown(node: &Node, team: &Team) -> Value {
    node.command(&["workspace", "show", &team.name, "--json"])
        .parse()
        .unwrap()
}

/// The control records that [`RELEASED_RECORDS`] lacks, each as the kind of its partition and its key.
fn unknown_records(store: &Embedded) -> Vec<String> {
    let partitions = wait(|done| store.partitions(String::new(), None, 1000, done)).unwrap();
    assert!(partitions.len() > 10, "{partitions:?}");

    let mut unknown = Vec::new();
    for partition in partitions {
        let protocol = partition.realm.0.split(':').next().unwrap();
        let kind = format!("{protocol}/{}", partition.part);
        let released = RELEASED_RECORDS.iter().find(|(known, _)| *known == kind);
        let prefixes = released.map_or(&[][..], |(_, prefixes)| *prefixes);
        for (key, _) in wait(|done| store.load(partition.clone(), done)).unwrap() {
            if !prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
                unknown.push(format!("{kind} {}", key.escape_ascii()));
            }
        }
    }
    unknown
}

/// If this fails, run the tests below with the last release. If that copes with the new kind, add the kind here. Otherwise it
/// needs a new version, as CONTRIBUTING.md describes.
#[tokio::test(flavor = "multi_thread")]
async fn this_release_writes_no_version_or_kind_of_record_that_the_last_does_not_know() {
    assert_eq!((Formats::RELEASE.newest(), NEWEST_VERSION), (3, 4));
    let tables = blake3::hash(format!("{TABLES:?}").as_bytes()).to_hex();
    assert_eq!(
        &tables[..16],
        RELEASED_TABLES,
        "the keyspace's tables have changed"
    );

    let mut cluster = Cluster::embedded().await;
    cluster[0].start();
    let load = Load::start(&cluster).await;
    operate(&cluster, &load.teams[0]).await;
    drop(load);
    cluster[0].command(&["export", "all.tar"]);
    cluster[0].stop();

    let archive = std::fs::read(cluster[0].folder.join("all.tar")).unwrap();
    assert!(String::from_utf8_lossy(&archive).contains(r#"{"manifest_version":2,"#));
    let store = Embedded::open(&cluster[0].folder.join("store")).unwrap();
    assert_eq!(store.version().unwrap().current, 3);
    for listed in wait(|done| store.streams(None, None, 1000, done)).unwrap() {
        assert!(
            RELEASED_STREAMS.contains(&listed.stream.kind.0),
            "{:?}",
            listed.stream.kind
        );
    }
    assert_eq!(unknown_records(&store), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_RELEASED_PROGRAM"]
async fn the_last_release_runs_on_the_embedded_store_and_reads_the_archives_of_this_one() {
    let released = released_program();
    let mut cluster = Cluster::embedded().await;
    cluster[0].set("DROVER_ERASE_INTERVAL", "1s").start();
    let mut load = Load::start(&cluster).await;
    operate(&cluster, &load.teams[0]).await;
    std::fs::create_dir(cluster[0].folder.join("chain")).unwrap();
    for _ in 0..2 {
        cluster[0].command(&["export", "--chain", "chain"]);
        load.progress();
    }

    // The way back is open after a crash, and after a migration.
    cluster[0].kill();
    cluster[0].program.clone_from(&released);
    cluster[0].start();
    load.progress();
    cluster[0].stop();
    cluster[0].program = program().into();
    cluster[0].command(&["migrate"]);
    cluster[0].start();
    load.progress();
    cluster[0].stop();

    cluster[0].program = released;
    cluster[0].command(&["verify"]);
    cluster[0].command(&["import", "--check", "--chain", "chain"]);
    cluster[0].start();
    cluster[0].command(&["export", "--chain", "chain"]);
    assert_eq!(
        shown(&cluster[0], &load.teams[0])["limits"]["log_bytes"],
        7_000_000_000_u64
    );
    load.finish(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, DROVER_TEST_RELEASED_PROGRAM"]
async fn a_cluster_goes_back_to_the_last_release_one_node_at_a_time() {
    let released = released_program();
    let mut cluster = Cluster::of_three(&[]).await;
    let mut load = Load::start(&cluster).await;
    operate(&cluster, &load.teams[0]).await;
    cluster[0].command(&["migrate"]);

    for node in 0..3 {
        cluster[node].stop();
        cluster[node].program.clone_from(&released);
        cluster[node].start();
        cluster.any().command(&["node", "balance"]);
        cluster.await_even_shares();
        load.progress();
    }
    assert_eq!(
        shown(&cluster[0], &load.teams[0])["limits"]["log_bytes"],
        7_000_000_000_u64
    );
    load.finish(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, DROVER_TEST_RELEASED_PROGRAM"]
async fn a_workspaces_id_is_checked_if_its_owner_or_the_asked_node_runs_the_last_release() {
    let mut cluster = Cluster::new(&WEALD).await;
    cluster.add(&[]).start();
    cluster.add(&[]).program = released_program();
    cluster[1].start();
    cluster.await_even_shares();

    for (asked, owner) in [(0, 1), (1, 0)] {
        let name = loop {
            let (name, _) = create_workspace(&cluster[0]).await;
            if cluster.owner(&name) == owner {
                break name;
            }
        };
        let ask = |method, below, body: Value| {
            let path = format!("/workspaces/-{below}?workspace={name}");
            let (status, text) = cluster[asked].operator(method, &path, &body.to_string()).unwrap();
            (status, text.parse().unwrap_or(Value::Null))
        };
        let (_, before) = ask("GET", "", json!({}));
        let id = &before["id"];

        assert_eq!(
            ask("PATCH", "", json!({ "id": "another", "state": "suspended" })).0,
            412
        );
        assert_eq!(ask("POST", "/invite", json!({ "id": "another" })).0, 412);
        assert_eq!(ask("DELETE", "", json!({ "id": "another" })).0, 412);
        assert_eq!(ask("PATCH", "", json!({ "id": id, "state": "unknown" })).0, 400);
        assert_eq!(ask("GET", "", json!({})).1["state"], "active");

        assert_eq!(ask("POST", "/invite", json!({ "id": id })).0, 201);
        let (_, changed) = ask("PATCH", "", json!({ "id": id, "state": "read_only" }));
        assert_eq!(changed["state"], "read_only");
        assert_eq!(ask("DELETE", "", json!({ "id": id })).0, 202);

        let path = format!("/workspaces/{name}/last-bill");
        let (_, bill) = cluster[0].operator("GET", &path, "").unwrap();
        assert!(bill.contains(id.as_str().unwrap()), "{bill}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_crashed_node_of_an_earlier_release_does_not_block_a_migration() {
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[]).command(&["migrate"]);
    let keyspace = Keyspace::of(&cluster).await;
    keyspace
        .run("UPDATE $.meta SET version = 3 WHERE id = 0 IF EXISTS")
        .await;
    cluster[0].start();
    let row = u64::from_str_radix(&cluster.id(0), 16).unwrap() as i64;
    cluster[0].kill();
    let knows_only_3 = format!("UPDATE $.nodes SET schema_version = 3 WHERE id = {row} IF EXISTS");
    keyspace.run(&knows_only_3).await;

    assert!(cluster[0].command(&["migrate"]).contains("from version 3 to 4"));
    cluster[0].start();
    assert_eq!(cluster[0].metric("drover_store_version"), 4);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_keyspace_rises_on_migrate_beside_its_nodes_unless_one_does_not_know_the_version() {
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[]).command(&["migrate"]);
    let keyspace = Keyspace::of(&cluster).await;
    keyspace
        .run("UPDATE $.meta SET version = 3 WHERE id = 0 IF EXISTS")
        .await;
    cluster[0].start();
    cluster.add(&[]).start();
    let team = Team::found(&cluster[0]).await;
    let first = team.put(&cluster[0].target, 0).await;

    let store = |node: &Node| node.command(&["status"]).parse::<Value>().unwrap()["store"].take();
    assert_eq!(store(&cluster[1])["version"], 3);
    assert!(
        store(&cluster[1])["advice"]
            .as_str()
            .unwrap()
            .contains("drover migrate")
    );
    assert_eq!(cluster.total("drover_store_migration_useful"), 2);

    // A node of an earlier release says so in its row.
    let id = cluster.id(1);
    let row = u64::from_str_radix(&id, 16).unwrap() as i64;
    let knows = |version| format!("UPDATE $.nodes SET schema_version = {version} WHERE id = {row} IF EXISTS");
    keyspace.run(&knows(3)).await;
    let refused = cluster[0].run(&["migrate"]);
    assert_eq!(refused.status.code(), Some(69));
    assert!(String::from_utf8_lossy(&refused.stderr).contains(&id));
    assert_eq!(cluster[0].metric("drover_store_version"), 3);

    keyspace.run(&knows(4)).await;
    assert!(cluster[0].command(&["migrate"]).contains("from version 3 to 4"));
    assert!(!cluster[1].command(&["migrate"]).contains("raised"));
    until("both nodes follow", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("drover_store_version") == 4)
    });
    assert_eq!(store(&cluster[1])["advice"], Value::Null);
    assert_eq!(team.put(&cluster[1].target, 1).await, first + 1);
}
