//! Nodes that half work: they lack links, have another policy, or run another release.

use crate::clients::Team;
use crate::faults::{cut_from_peers, cut_one_link};
use crate::load::Load;
use crate::members::assert_refused;
use crate::nodes::Cluster;
use crate::until;
use drover_test_support::relay::program;
use std::collections::BTreeSet;

const SHORT_LEASE: (&str, &str) = ("DROVER_NODE_LEASE", "3s");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_node_that_is_cut_off_from_its_peers_one_way_or_both_owns_nothing_and_is_not_ready() {
    let mut cluster = Cluster::of_three_with_gates(&[SHORT_LEASE]).await;
    let mut load = Load::start(&cluster).await;
    let owner = cluster.owner(&load.teams[0].name);
    cut_from_peers(&mut cluster, &mut load, owner);
    cut_one_link(&mut cluster, &mut load, owner);
    load.finish(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_node_with_a_wrong_address_is_not_ready_and_gets_no_slots_of_one_that_goes() {
    let mut cluster = Cluster::new(&[SHORT_LEASE]).await;
    (0..2).for_each(|_| cluster.add(&[]).start());
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let wrong = silent.local_addr().unwrap().to_string();
    cluster.add(&[("DROVER_NODE_ADVERTISE", &wrong)]).spawn();
    until("the node is cut off", || {
        cluster
            .members()
            .get(&wrong)
            .is_some_and(|member| member["state"] == "cut_off")
    });
    assert!(cluster[2].log().contains("DROVER_NODE_ADVERTISE"));
    cluster[1].stop();
    until("the first node serves everything", || {
        cluster[0].metric("drover_cluster_slots") == 1024
    });
    assert_eq!([0, 2].map(|node| cluster[node].readiness().unwrap()), [200, 503]);
    assert_eq!(cluster[2].metric("drover_cluster_slots_taken_over_total"), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_laxer_or_read_only_node_changes_nothing_for_the_clients_of_the_others() {
    const STRICTER: [(&str, &str); 2] = [
        ("WEALD_RELAY_MIN_ENC", "mls"),
        ("WEALD_RELAY_ACCESS_SET", "enforce"),
    ];
    let mut cluster = Cluster::new(&[SHORT_LEASE]).await;
    // A rolling restart towards the stricter rules works, and the way back is refused.
    cluster.add(&[("WEALD_RELAY_ACCESS_SET", "off")]).start();
    cluster.add(&STRICTER).start();
    until("the differences are counted", || {
        cluster.total("drover_cluster_settings_differing") == 4
    });
    cluster[0].stop();
    assert_refused(&mut cluster[0], 78, "WEALD_RELAY_ACCESS_SET");
    assert_refused(
        cluster[0].set("WEALD_RELAY_ACCESS_SET", "enforce"),
        78,
        "WEALD_RELAY_MIN_ENC",
    );

    cluster[0]
        .set("WEALD_RELAY_MIN_ENC", "mls")
        .set("WEALD_RELAY_MAX_LOG_GB", "7")
        .set("WEALD_RELAY_WRITE_MODE", "read_only")
        .spawn();
    until("the other limit is logged", || {
        cluster[1].log().contains("WEALD_RELAY_MAX_LOG_GB differs")
    });
    until("the read-only node says that writes go on", || {
        cluster[0].log().contains("another is writable")
    });
    let team = Team::found(&cluster[1]).await;
    assert_eq!(cluster[1].metric("drover_cluster_settings_differing"), 1);
    assert_eq!(cluster[1].metric("drover_cluster_slots"), 1024);

    // Alone, it serves reads. A writable node is ready only once it has the slots back.
    let seq = team.put(&cluster[1].target, 1).await;
    cluster[1].stop();
    assert_eq!(team.log(&cluster[0].target, team.groups[0]).await[0][&seq], 1);
    cluster[1].start();
    assert_eq!(cluster[1].metric("drover_cluster_slots"), 1024);
    assert!(team.put(&cluster[1].target, 2).await > seq);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn read_only_nodes_keep_their_slots_from_a_writer_that_they_cannot_reach() {
    let mut cluster = Cluster::new(&[SHORT_LEASE]).await;
    for _ in 0..2 {
        cluster.add(&[("WEALD_RELAY_WRITE_MODE", "read_only")]).spawn();
    }
    let slots = |cluster: &Cluster| {
        (0..2)
            .map(|node| cluster[node].metric("drover_cluster_slots"))
            .sum::<u64>()
    };
    until("they listen", || {
        (0..2).all(|node| cluster[node].readiness().is_some())
    });
    until("they have all slots", || slots(&cluster) == 1024);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let wrong = silent.local_addr().unwrap().to_string();
    cluster.add(&[("DROVER_NODE_ADVERTISE", &wrong)]).spawn();
    until("the writer is cut off", || {
        cluster[0].command(&["node", "list"]).contains("cut_off")
    });
    assert!(cluster[2].log().contains("DROVER_NODE_ADVERTISE"));
    until("the others serve everything", || slots(&cluster) == 1024);
}

/// `DROVER_TEST_OLD_CLUSTER_PROGRAM` names a build of 0.1.0 (588bd21a), whose nodes report neither links nor policies.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, DROVER_TEST_OLD_CLUSTER_PROGRAM"]
async fn a_cluster_of_the_previous_release_is_upgraded_by_a_rolling_restart() {
    let old =
        std::env::var_os("DROVER_TEST_OLD_CLUSTER_PROGRAM").expect("DROVER_TEST_OLD_CLUSTER_PROGRAM is set");
    let mut cluster = Cluster::new(&[]).await;
    for node in 0..3 {
        cluster.add(&[]).program = old.clone().into();
        cluster[node].start();
    }
    cluster.await_even_shares();
    let mut load = Load::start(&cluster).await;
    // The first node also goes back once.
    for (node, is_new, releases) in [
        (0, true, 2),
        (0, false, 1),
        (0, true, 2),
        (1, true, 2),
        (2, true, 1),
    ] {
        cluster[node].stop();
        cluster[node].program = if is_new {
            program().into()
        } else {
            old.clone().into()
        };
        cluster[node].start();
        cluster.any().command(&["node", "balance"]);
        cluster.await_even_shares();
        let listed = BTreeSet::from_iter(cluster.members().values().map(|it| it["release"].to_string()));
        assert_eq!(listed.len(), releases, "{listed:?}");
        load.progress();
        assert_eq!(cluster.total("drover_cluster_fences_total"), 0);
    }
    load.finish(&mut cluster).await;
}
