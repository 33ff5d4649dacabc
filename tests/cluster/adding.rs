//! `import --add` and `export --workspace` through a node that is not the owner.

use crate::clients::{Home, Team, blob_number, oldest_blob, push_to_all, served};
use crate::nodes::Cluster;
use drover_client::skald::Event;
use drover_client::trueseal::Keypair;
use drover_test_support::relay::Relay;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn tenants_are_added_and_replaced_on_their_owners() {
    let cluster = Cluster::of_three(&[]).await;
    let path = |name| cluster.folder.path().join(name).display().to_string();
    let (team, one) = (Team::found(&cluster[0]).await, path("one.tar"));
    let other = &cluster[(cluster.owner(&team.name) + 1) % 3];
    team.put(&other.target, 1).await;
    let log = team.log(&other.target, team.groups[0]).await;
    other.command(&["export", "--workspace", &team.name, &one]);
    let later = team.put(&other.target, 2).await;
    assert_eq!(other.run(&["import", "--add", &one]).status.code(), Some(65));
    other.command(&["import", "--replace-workspace", &team.name, &one]);
    for node in &cluster.nodes {
        assert_eq!(team.log(&node.target, team.groups[0]).await, log);
    }
    assert!(team.put(&other.target, 3).await > later);

    // Its groups come back from the placeholder that a deletion gives them to.
    let route = format!("/workspaces/{}", team.name);
    assert_eq!(other.operator("DELETE", &route, "").unwrap().0, 202);
    cluster.await_removal();
    assert_eq!(other.operator("GET", &route, "").unwrap().0, 404);
    other.command(&["import", "--add", &one]);
    for node in &cluster.nodes {
        assert_eq!(team.log(&node.target, team.groups[0]).await, log);
    }

    // Enough tenants of an embedded relay that every node gets some.
    let (key, mut target) = (Keypair::generate(), other.target.clone());
    let [push, receive, health] = [(); 3].map(|()| drover_test_support::relay::free_address());
    let old = Relay::start(&[
        ("WEALD_RELAY_DATABASE_URL", &format!("file://{}", path("store"))),
        ("WEALD_RELAY_HOSTNAME", "old.example"),
        ("DROVER_SKALD", "on"),
        ("TRUESEAL_RELAY_KEYPAIR_PATH", "key"),
        ("TRUESEAL_RELAY_KEYPAIR_HEX", &key.secret_hex()),
        ("TRUESEAL_RELAY_LISTEN_PUSH", &push),
        ("TRUESEAL_RELAY_LISTEN_RECEIVE", &receive),
        ("TRUESEAL_RELAY_LISTEN_HEALTH", &health),
        ("TRUESEAL_RELAY_MIN_FREE_BYTES", "0"),
    ]);
    target.public = old.address().parse().unwrap();
    target.trueseal.key = key.public();
    target.trueseal.push_port = push.rsplit(':').next().unwrap().parse().unwrap();
    let (home, devices) = (
        Home::found(&target, &target).await,
        [(); 12].map(|()| Keypair::generate()),
    );
    let mut agent = home.agent(&target).await;
    agent.send(&home.message(7, false)).await.unwrap();
    agent.presence().await.unwrap();
    push_to_all(&target, &devices, 7).await;
    old.command(&["export", &path("old.tar")]);
    other.command(&["import", "--add", &path("old.tar")]);
    for (device, node) in devices.iter().zip(cluster.nodes.iter().cycle()) {
        assert_eq!(blob_number(&oldest_blob(&node.target, device).await.0), 7);
        node.command(&["workspace", "show", "old.example"]);
    }
    let mut phone = served(async || Ok(home.login(&other.target).await?)).await;
    while !matches!(crate::soon(phone.next()).await.unwrap(), Event::Message(_)) {}
}
