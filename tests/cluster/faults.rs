//! Faults under load. Each fault returns when the cluster is whole again and everything is served.

use crate::load::Load;
use crate::nodes::{Cluster, Node};
use crate::until;
use drover_test_support::http;
use drover_test_support::relay::CASSANDRA;
use serde_json::Value;
use std::process::Command;
use std::time::{Duration, Instant};

/// The interval between the faults of the soak.
const FAULT_EVERY: Duration = Duration::from_secs(20);

type Fault = fn(&mut Cluster, &mut Load, usize);

/// Waits until the other nodes have removed this one, and serve everything.
fn await_takeover(cluster: &Cluster, load: &mut Load, node: usize) {
    until("the node is removed", || {
        !cluster.members().contains_key(&cluster[node].address)
    });
    load.progress();
}

fn kill(cluster: &mut Cluster, load: &mut Load, node: usize) {
    cluster[node].kill();
    await_takeover(cluster, load, node);
    cluster[node].start();
}

fn pause(cluster: &mut Cluster, load: &mut Load, node: usize) {
    let id = cluster.id(node);
    cluster[node].pause();
    await_takeover(cluster, load, node);
    cluster[node].resume();
    cluster[node].await_ready();
    assert_ne!(cluster.id(node), id);
}

fn cut(cluster: &mut Cluster, load: &mut Load, node: usize) {
    cluster[node].cut();
    await_takeover(cluster, load, node);
    assert_eq!(cluster[node].readiness(), Some(503));
    assert_eq!(cluster[node].operator("GET", "/servingz", "").unwrap().0, 503);
    cluster[node].database.heal();
    cluster[node].await_ready();
}

/// Cuts these links, each from one node to another, of which the others' remain. One node must give up its slots, and is
/// returned. The others serve everything.
fn cut_links(cluster: &mut Cluster, load: &mut Load, links: &[(usize, usize)]) -> usize {
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    links.iter().for_each(|(from, to)| cluster.cut_link(*from, *to));
    let mut cut_off = None;
    until("a node is cut off and owns nothing", || {
        let members = cluster.members();
        let has_given_up = |member: &Value| member["state"] == "cut_off" && member["slots"] == 0;
        cut_off = cluster
            .nodes
            .iter()
            .position(|node| has_given_up(&members[&node.address]));
        cut_off.is_some()
    });
    let node = cut_off.unwrap();
    cluster[node].withdraw();
    load.progress();
    for other in 0..3 {
        assert_eq!(
            cluster[other].readiness(),
            Some(if other == node { 503 } else { 200 })
        );
        assert_eq!(
            cluster[other].metric("drover_cluster_cut_off"),
            u64::from(other == node)
        );
    }
    cluster.heal_links();
    cluster[node].await_ready();
    until("the node has slots again", || {
        cluster[node].metric("drover_cluster_slots") > 0
    });
    assert_eq!(
        [0, 1, 2].map(|node| cluster.id(node)),
        ids,
        "nobody is fenced for a link"
    );
    node
}

pub(crate) fn cut_from_peers(cluster: &mut Cluster, load: &mut Load, node: usize) {
    let [a, b] = [1, 2].map(|step| (node + step) % 3);
    assert_eq!(
        cut_links(cluster, load, &[(node, a), (node, b), (a, node), (b, node)]),
        node
    );
}

/// As with a wrong advertised address.
fn cut_inbound(cluster: &mut Cluster, load: &mut Load, node: usize) {
    assert_eq!(
        cut_links(cluster, load, &[1, 2].map(|step| ((node + step) % 3, node))),
        node
    );
}

pub(crate) fn cut_one_link(cluster: &mut Cluster, load: &mut Load, node: usize) {
    let peer = (node + 1) % 3;
    assert!([node, peer].contains(&cut_links(cluster, load, &[(node, peer)])));
}

/// The node has left by the time it exits, so nobody waits for its lease.
fn restart(cluster: &mut Cluster, load: &mut Load, node: usize) {
    cluster[node].stop();
    let members = cluster.members();
    assert!(!members.contains_key(&cluster[node].address), "{members:?}");
    load.progress();
    cluster[node].start();
}

fn takes_clients(node: &Node) -> bool {
    http::ask(node.target.public, "GET /relay", http::UPGRADE, "").is_ok_and(|answer| answer.status == 101)
}

fn drain(cluster: &mut Cluster, load: &mut Load, node: usize) {
    let (id, draining) = (cluster.id(node), &cluster[node]);
    draining.withdraw();
    std::thread::scope(|scope| {
        let began = Instant::now();
        scope.spawn(|| cluster.any().command(&["node", "drain", &id]));
        until("the node refuses clients", || !takes_clients(draining));
        assert!(
            began.elapsed() >= Duration::from_secs(3),
            "a balancer has had no time to notice"
        );
    });
    let member = &cluster.members()[&cluster[node].address];
    assert!(member["state"] == "draining" && member["slots"] == 0, "{member}");
    assert_eq!(cluster[node].readiness(), Some(503));
    assert_eq!(cluster[node].operator("GET", "/servingz", "").unwrap().0, 503);
    load.progress();
    cluster[node].stop();
    cluster[node].start();
}

fn balance(cluster: &mut Cluster, _: &mut Load, node: usize) {
    cluster[node].command(&["node", "balance"]);
    let members = cluster.members();
    let is_even = |slots: u64| slots.abs_diff(1024 / 3) <= 2;
    assert!(
        members
            .values()
            .all(|member| is_even(member["slots"].as_u64().unwrap())),
        "{members:?}"
    );
}

/// For a database of several nodes, where the driver bypasses the proxy that [`cut`] needs.
fn kill_a_database_node(_: &mut Cluster, load: &mut Load, _: usize) {
    assert!(Command::new(CASSANDRA).arg("kill").status().unwrap().success());
    load.progress();
    assert!(Command::new(CASSANDRA).arg("revive").status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn an_owner_that_is_killed_paused_or_cut_off_is_replaced_and_nothing_is_lost() {
    let mut cluster = Cluster::of_three(&[]).await;
    let mut load = Load::start(&cluster).await;
    for (fault, team) in [kill as Fault, pause, cut].into_iter().zip(load.teams.clone()) {
        let owner = cluster.owner(&team.name);
        fault(&mut cluster, &mut load, owner);
    }
    assert!(cluster.total("drover_cluster_fences_total") > 0);

    // After all nodes have died, one on a new data folder serves everything.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.add(&[]).start();
    load.finish(&mut cluster).await;
}

/// Every node is restarted, so the hub moves too. Sweeps run all the time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_rolling_restart_a_drain_and_a_balance_lose_nothing_and_fence_nobody() {
    let sweeps = [
        ("DROVER_TRUESEAL_REAP_INTERVAL", "2s"),
        ("DROVER_SKALD_GC_INTERVAL_SECS", "2"),
        ("WEALD_RELAY_JANITOR_INTERVAL_MS", "2000"),
    ];
    let mut cluster = Cluster::of_three(&sweeps).await;
    let mut load = Load::start(&cluster).await;
    for (fault, node) in [
        (restart as Fault, 0),
        (restart, 1),
        (restart, 2),
        (drain, 0),
        (balance, 1),
    ] {
        fault(&mut cluster, &mut load, node);
        assert_eq!(cluster.total("drover_cluster_fences_total"), 0);
    }
    load.finish(&mut cluster).await;
}

/// `DROVER_TEST_SOAK_MINUTES` sets the length, and `DROVER_TEST_SEED` repeats a choice of faults.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn soak_a_random_fault_every_twenty_seconds_loses_nothing() {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let length = Duration::from_mins(number("DROVER_TEST_SOAK_MINUTES").unwrap_or(2));
    let seed = number("DROVER_TEST_SEED").unwrap_or_else(|| fastrand::u64(..));
    let faults: [(&str, Fault); 9] = [
        ("kill -9", kill),
        ("pause", pause),
        match number("DROVER_TEST_CQL_NODES") {
            Some(2..) => ("kill -9 of a database node", kill_a_database_node),
            _ => ("cut from the database", cut),
        },
        ("cut from its peers", cut_from_peers),
        ("cut of the links to it", cut_inbound),
        ("cut of one link", cut_one_link),
        ("restart", restart),
        ("drain", drain),
        ("balance", balance),
    ];
    let mut cluster = Cluster::of_three_with_gates(&[]).await;
    println!("DROVER_TEST_SEED={seed}");
    let (mut load, mut random) = (Load::start(&cluster).await, fastrand::Rng::with_seed(seed));
    let began = Instant::now();
    while began.elapsed() < length {
        let ((name, fault), node) = (faults[random.usize(..faults.len())], random.usize(..3));
        println!("{:>5} s, node {node}: {name}", began.elapsed().as_secs());
        let next = Instant::now() + FAULT_EVERY;
        fault(&mut cluster, &mut load, node);
        load.progress();
        tokio::time::sleep_until(next.into()).await;
    }
    load.finish(&mut cluster).await;
}
