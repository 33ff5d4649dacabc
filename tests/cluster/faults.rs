//! Faults under load. Each fault returns when the cluster is whole again and everything is served.

use crate::load::Load;
use crate::nodes::Cluster;
use crate::until;
use drover_test_support::relay::CASSANDRA;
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

/// The node has left by the time it exits, so nobody waits for its lease.
fn restart(cluster: &mut Cluster, load: &mut Load, node: usize) {
    cluster[node].stop();
    let members = cluster.members();
    assert!(!members.contains_key(&cluster[node].address), "{members:?}");
    load.progress();
    cluster[node].start();
}

fn drain(cluster: &mut Cluster, load: &mut Load, node: usize) {
    cluster[node].withdraw();
    cluster.any().command(&["node", "drain", &cluster.id(node)]);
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
async fn an_owner_that_is_killed_paused_or_cut_off_is_replaced_and_nothing_is_lost() {
    let Some(mut cluster) = Cluster::of_three(&[]).await else {
        return;
    };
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
async fn a_rolling_restart_a_drain_and_a_balance_lose_nothing_and_fence_nobody() {
    let sweeps = [
        ("DROVER_TRUESEAL_REAP_INTERVAL", "2s"),
        ("DROVER_SKALD_GC_INTERVAL_SECS", "2"),
        ("WEALD_RELAY_JANITOR_INTERVAL_MS", "2000"),
    ];
    let Some(mut cluster) = Cluster::of_three(&sweeps).await else {
        return;
    };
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
async fn soak_a_random_fault_every_twenty_seconds_loses_nothing() {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let length = Duration::from_mins(number("DROVER_TEST_SOAK_MINUTES").unwrap_or(2));
    let seed = number("DROVER_TEST_SEED").unwrap_or_else(|| fastrand::u64(..));
    let faults: [(&str, Fault); 6] = [
        ("kill -9", kill),
        ("pause", pause),
        match number("DROVER_TEST_CQL_NODES") {
            Some(2..) => ("kill -9 of a database node", kill_a_database_node),
            _ => ("cut from the database", cut),
        },
        ("restart", restart),
        ("drain", drain),
        ("balance", balance),
    ];
    let Some(mut cluster) = Cluster::of_three(&[]).await else {
        return;
    };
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
