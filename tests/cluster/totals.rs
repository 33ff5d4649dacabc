//! The workspaces' totals, which are what a host bills, through a stop of the whole cluster.

use crate::clients::{PACE, Team};
use crate::nodes::Cluster;
use drover_client::Connection;
use futures_util::future::join_all;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

/// Sends envelopes until the node closes the connection. Returns how many the workspace has had acknowledged, with its first.
async fn send_until_closed(team: Team, mut connection: Connection) -> u64 {
    let mut acknowledged = 1;
    while connection
        .send_envelope(&team.envelope(acknowledged))
        .await
        .is_ok()
    {
        acknowledged += 1;
        tokio::time::sleep(PACE).await;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn stopping_all_nodes_at_once_saves_the_totals() {
    let mut cluster = Cluster::of_three(&[]).await;
    let mut teams = Vec::new();
    for _ in 0..9 {
        teams.push(Team::found(cluster.any()).await);
    }

    // Each workspace has one unsaved envelope at the signal, and its client goes on sending while the nodes stop.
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
    let acknowledged = join_all(senders).await;

    // The last envelope may be stored and counted although its acknowledgement no longer reached the client.
    cluster[0].start();
    for (team, acknowledged) in teams.iter().zip(acknowledged) {
        let acknowledged = acknowledged.unwrap();
        team.session(&cluster[0].target, &team.founder).await;
        let shown = cluster[0].command(&["workspace", "show", &team.name, "--json"]);
        let counted = shown.parse::<Value>().unwrap()["usage"]["envelopes"]
            .as_u64()
            .unwrap();
        assert!(
            (acknowledged..=acknowledged + 1).contains(&counted),
            "{counted} of {acknowledged} envelopes are counted"
        );
    }
}
