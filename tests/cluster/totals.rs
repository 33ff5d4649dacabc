//! The workspaces' totals, which are what a host bills, through a stop of the whole cluster.

use crate::clients::{PACE, Team};
use crate::nodes::Cluster;
use drover_client::Connection;
use futures_util::future::join_all;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

/// Sends envelopes until the node closes the connection.
async fn send_until_closed(team: Team, mut connection: Connection) {
    for id in 1.. {
        if connection.send_envelope(&team.envelope(id)).await.is_err() {
            return;
        }
        tokio::time::sleep(PACE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_all_nodes_at_once_saves_the_totals() {
    let Some(mut cluster) = Cluster::of_three(&[]).await else {
        return;
    };
    let mut teams = Vec::new();
    for _ in 0..9 {
        teams.push(Team::found(cluster.any()).await);
    }

    // The clients go on sending while the nodes stop, so a save at the signal is not enough.
    let mut senders = Vec::new();
    for team in &teams {
        let owner = cluster[cluster.owner(&team.name)].target.clone();
        let mut connection = team.session(&owner, &team.founder).await;
        connection.send_envelope(&team.envelope(0)).await.unwrap();
        senders.push(tokio::spawn(send_until_closed(team.clone(), connection)));
    }
    for node in &cluster.nodes {
        node.withdraw();
        kill_process(node.pid(), Signal::TERM).unwrap();
    }
    for node in &mut cluster.nodes {
        assert_eq!(node.ended(), 0);
    }
    join_all(senders).await.into_iter().for_each(Result::unwrap);

    cluster[0].start();
    let mut counted = Vec::new();
    let mut stored = Vec::new();
    for team in &teams {
        let [envelopes, _] = team.log(&cluster[0].target, team.groups[0]).await;
        stored.push(envelopes.len() as u64);
        let shown = cluster[0].command(&["workspace", "show", &team.name, "--json"]);
        counted.push(
            shown.parse::<Value>().unwrap()["usage"]["envelopes"]
                .as_u64()
                .unwrap(),
        );
    }
    assert_eq!(counted, stored);
}
