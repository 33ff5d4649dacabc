//! Forming a cluster, who may join it, leaving it, and the upgrade from a single relay.

use crate::clients::{Team, blob_number, create_workspace, identity, oldest_blob, push_to_all};
use crate::load::Load;
use crate::nodes::{Cluster, Node, SECRET, private_file};
use crate::until;
use drover_client::trueseal::Keypair;
use drover_test_support::relay::{program, settings};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const OTHER_SECRET: &str = "another-secret-of-sufficient-length-9876";

#[track_caller]
fn assert_fails(done: &Output, code: i32, mention: &str) {
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.code() == Some(code) && said.contains(mention),
        "{}: {said}",
        done.status
    );
}

#[track_caller]
pub(crate) fn assert_refused(node: &mut Node, code: i32, mention: &str) {
    node.spawn();
    let (ended, log) = (node.ended(), node.log());
    assert!(
        ended == code && log.lines().last().unwrap().contains(mention),
        "{ended}: {log}"
    );
    assert!(!log.contains(SECRET) && !log.contains(OTHER_SECRET));
}

#[test]
fn settings_that_cannot_work_in_a_cluster_are_refused_by_name() {
    let data = tempfile::tempdir().unwrap();
    let blobs = format!("file://{}", data.path().display());
    let valid = [
        ("DROVER_NODE_SECRET", SECRET),
        ("WEALD_RELAY_DATABASE_URL", "scylla://127.0.0.1/relay"),
        ("WEALD_RELAY_STORAGE_URL", &blobs),
        ("DROVER_TRUESEAL", "on"),
        ("DROVER_TRUESEAL_KEYPAIR_PATH", "trueseal.key"),
    ];
    let run = |arguments: &[&str], change: &[(&str, &str)]| {
        let mut command = Command::new(program());
        settings(&mut command, data.path(), "127.0.0.1:0", "127.0.0.1:0", &[]);
        let done = command
            .args(arguments)
            .envs(valid)
            .envs(change.iter().copied())
            .output()
            .unwrap();
        assert!(!String::from_utf8_lossy(&[&done.stdout[..], &done.stderr].concat()).contains(SECRET));
        done
    };
    assert!(run(&["--check-config"], &[]).status.success());
    for (name, value) in [
        ("DROVER_NODE_SECRET", "short"),
        ("DROVER_NODE_SECRET", &format!("{SECRET},short")),
        ("DROVER_NODE_LEASE", "1s"),
        ("DROVER_NODE_LEASE", "61s"),
        ("DROVER_NODE_WEIGHT", "101"),
        ("DROVER_NODE_ADVERTISE", "0.0.0.0:7800"),
        ("DROVER_NODE_ADVERTISE", "127.0.0.1:0"),
        ("WEALD_RELAY_DATABASE_URL", ""),
        ("WEALD_RELAY_STORAGE_URL", ""),
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_TRUESEAL_MAX_STORE_BYTES", "1000000000"),
    ] {
        assert_fails(&run(&["serve"], &[(name, value)]), 78, name);
    }
    let embedded = [("DROVER_NODE_SECRET", ""), ("WEALD_RELAY_DATABASE_URL", "")];
    assert_fails(&run(&["node", "list"], &embedded), 78, "WEALD_RELAY_DATABASE_URL");
    assert_fails(&run(&["node", "drain", "first"], &[]), 64, "drover node list");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn nodes_that_start_together_form_one_cluster_that_admits_only_their_like() {
    let mut cluster = Cluster::new(&[]).await;
    (0..3).for_each(|_| cluster.add(&[]).spawn());
    cluster.nodes.iter_mut().for_each(Node::await_ready);
    cluster.await_even_shares();
    let codes = |cluster: &Cluster| -> usize {
        cluster
            .nodes
            .iter()
            .map(|node| node.log().matches("invite code").count())
            .sum()
    };
    until("the first invite is printed", || 0 < codes(&cluster));
    until("all nodes are linked", || {
        cluster.total("drover_cluster_links") == 6
    });

    let ids = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.id(node));
    let (before, folder) = (ids(&cluster), cluster.folder.path().to_owned());
    std::fs::create_dir(folder.join("elsewhere")).unwrap();
    let elsewhere = format!("file://{}/elsewhere", folder.display());
    let trueseal_key = private_file(&folder, "other.key", Keypair::generate().secret_hex());
    let hub_key = private_file(&folder, "other-hub.key", identity("hub-other").key_file());
    for (name, value) in [
        ("DROVER_NODE_SECRET", OTHER_SECRET),
        ("DROVER_SKALD", "off"),
        ("DROVER_TRUESEAL_KEYPAIR_PATH", &trueseal_key),
        ("DROVER_FEDERATION_KEY_FILE", &hub_key),
        ("WEALD_RELAY_STORAGE_URL", &elsewhere),
    ] {
        assert_refused(cluster.add(&[(name, value)]), 78, name);
    }
    assert_refused(
        cluster.add(&[("DROVER_NODE_SECRET", "")]),
        69,
        "another process is using this keyspace",
    );
    assert_eq!((ids(&cluster), cluster.members().len()), (before, 3));

    // The secret rotates in three rounds of restarts, and every node keeps forwarding.
    let team = Team::found(cluster.any()).await;
    let seq = team.put(&cluster.any().target, 1).await;
    for secret in [
        format!("{SECRET},{OTHER_SECRET}"),
        format!("{OTHER_SECRET},{SECRET}"),
        OTHER_SECRET.into(),
    ] {
        for node in 0..3 {
            cluster[node].stop();
            cluster[node].set("DROVER_NODE_SECRET", &secret).start();
            assert_eq!(team.put(&cluster[node].target, 1).await, seq);
        }
    }
    assert_eq!(codes(&cluster), 1);

    let ids = ids(&cluster);
    for id in &ids[1..] {
        cluster[0].command(&["node", "drain", id]);
    }
    assert_fails(&cluster[0].run(&["node", "drain", &ids[0]]), 69, "take over");
    assert_fails(
        &cluster[0].run(&["node", "drain", "0123456789abcdef"]),
        64,
        "no member",
    );
    assert_fails(
        &cluster[0].run(&["node", "owner", "unknown.example"]),
        64,
        "no workspace",
    );
    assert_eq!(
        [0, 1, 2].map(|node| cluster[node].readiness().unwrap()),
        [200, 503, 503]
    );
    assert_eq!(cluster[0].command(&["node", "owner", &team.name]).trim(), ids[0]);
    assert!(cluster[0].command(&["node", "list"]).contains("draining"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_relay_without_a_secret_admits_nobody_and_a_protocol_runs_alone_on_several_nodes() {
    let mut cluster = Cluster::new(&[]).await;
    let devices = [(); 8].map(|()| Keypair::generate());
    cluster
        .add(&[("DROVER_NODE_SECRET", "")])
        .spawn_as(&["trueseal", "serve"]);
    cluster[0].await_ready();
    push_to_all(&cluster[0].target, &devices, 1).await;
    assert_refused(cluster.add(&[]), 69, "another process is using this keyspace");
    cluster[0].stop();

    for node in [0, 1] {
        cluster[node]
            .set("DROVER_NODE_SECRET", SECRET)
            .set("WEALD_RELAY_STORAGE_URL", "");
        cluster[node].spawn_as(&["trueseal", "serve"]);
        cluster[node].await_ready();
    }
    cluster.await_even_shares();
    for device in &devices {
        assert_eq!(blob_number(&oldest_blob(&cluster[1].target, device).await.0), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_thousand_realms_of_a_dead_node_move_in_one_change_of_the_map() {
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[("DROVER_NODE_WEIGHT", "100")]).start();
    cluster.add(&[]).start();
    until("the shares follow the weights", || {
        cluster[1].metric("drover_cluster_slots") >= 10
    });
    let devices = Vec::from_iter((0..1000).map(|_| Keypair::generate()));
    push_to_all(&cluster[0].target, &devices, 1).await;
    let version = cluster[1].metric("drover_cluster_map_version");
    cluster[0].kill();
    push_to_all(&cluster[1].target, &devices, 2).await;
    assert_eq!(cluster[1].metric("drover_cluster_map_version"), version + 1);
    for device in devices.iter().step_by(50) {
        assert_eq!(blob_number(&oldest_blob(&cluster[1].target, device).await.0), 1);
    }
}

/// Counts how often the node asks the database for the list of all workspaces.
fn count_listings(node: &Node) -> Arc<AtomicUsize> {
    // The values of that query: their number, and then the kind 1 and an empty text, each after its length.
    const LISTING: [u8; 11] = [0, 2, 0, 0, 0, 1, 1, 0, 0, 0, 0];

    let listings = Arc::new(AtomicUsize::new(0));
    let counter = listings.clone();
    node.database.filter_requests(move |bytes| {
        let found = bytes.windows(LISTING.len()).filter(|window| *window == LISTING);
        counter.fetch_add(found.count(), Relaxed);
        true
    });
    listings
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn workspaces_are_listed_once_after_a_gain_of_slots_in_steps_and_not_after_a_loss() {
    let mut cluster = Cluster::new(&[]).await;
    let first_listings = count_listings(cluster.add(&[]));
    cluster[0].start();

    // The first node's share will be 10 slots, and more than that are busy. So those move later than the idle ones.
    let devices = Vec::from_iter((0..24).map(|_| Keypair::generate()));
    push_to_all(&cluster[0].target, &devices, 1).await;
    let mut sessions = Vec::new();
    for device in &devices {
        sessions.push(oldest_blob(&cluster[0].target, device).await);
    }

    let second_listings = count_listings(cluster.add(&[("DROVER_NODE_WEIGHT", "100")]));
    cluster[1].start();
    let slots = || cluster[1].metric("drover_cluster_slots");
    until("the idle slots have moved", || slots() >= 1000);
    let (name, _) = create_workspace(&cluster[1]).await;
    let listed_early = second_listings.load(Relaxed);
    // On a very slow machine, the busy slots may have begun to move before `node balance` is run.
    let is_early = slots() < 1014;
    cluster[1].command(&["node", "balance"]);
    until("the busy slots have moved", || slots() == 1014);

    // One task both lists and removes workspaces, and it lists first. So once this workspace is removed, any listing
    // that was due has happened.
    let path = format!("/workspaces/{name}");
    until("the deletion is accepted", || {
        cluster[1].operator("DELETE", &path, "").unwrap().0 < 300
    });
    cluster.await_removal();
    if is_early {
        until("the second node has listed", || {
            second_listings.load(Relaxed) > listed_early
        });
    }

    // A start itself lists up to twice, for the node's cache of names and for its check of the object store.
    let listings = [first_listings, second_listings].map(|count| count.load(Relaxed));
    assert!(listings.iter().all(|count| *count <= 2 + 1), "{listings:?}");
}

/// `DROVER_TEST_OLD_PROGRAM` names a release with schema 2.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, DROVER_TEST_OLD_PROGRAM"]
async fn a_keyspace_of_the_previous_schema_is_upgraded_once_its_relay_has_stopped() {
    let old = std::env::var_os("DROVER_TEST_OLD_PROGRAM").expect("DROVER_TEST_OLD_PROGRAM is set");
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[("DROVER_NODE_SECRET", "")]).program = old.into();
    cluster[0].start();
    let mut load = Load::start(&cluster).await;
    assert_refused(cluster.add(&[]), 69, "another process is using this keyspace");
    load.progress();

    cluster[0].stop();
    cluster[1].start();
    cluster.add(&[]).start();
    cluster[0].spawn();
    assert!([69, 78].contains(&cluster[0].ended()));
    load.finish(&mut cluster).await;
}
