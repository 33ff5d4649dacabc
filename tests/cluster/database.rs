//! Faults of the database itself: a restored snapshot, another datacenter, a damaged row.

use crate::clients::Team;
use crate::nodes::{Cluster, Node};
use drover_backends::scylla::simulated::TABLES;
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::response::query_result::QueryResult;
use scylla::value::{CqlValue, Row};

/// The settings for a cluster that serves only Weald, which is enough for these tests.
pub(crate) const WEALD: [(&str, &str); 3] = [
    ("DROVER_SKALD", "off"),
    ("DROVER_TRUESEAL", "off"),
    ("DROVER_FEDERATION", "off"),
];

/// The keyspace, as the database's administrator sees it.
pub(crate) struct Keyspace(Session, String);

/// Each row's table, and its cells that are not null.
type Snapshot = Vec<(String, Vec<(String, CqlValue)>)>;

impl Keyspace {
    pub(crate) async fn of(cluster: &Cluster) -> Self {
        let builder = SessionBuilder::new().known_node(&cluster.database);
        let session = builder.fetch_schema_metadata(false).build().await;
        Self(session.unwrap(), cluster.keyspace.clone())
    }

    /// `$` stands for the keyspace.
    pub(crate) async fn run(&self, statement: &str) -> QueryResult {
        let result = self.0.query_unpaged(statement.replace('$', &self.1), ());
        result.await.unwrap()
    }

    async fn snapshot(&self) -> Snapshot {
        let mut snapshot = Vec::new();
        for (table, ..) in TABLES {
            let result = self.run(&format!("SELECT * FROM $.{table}")).await;
            let result = result.into_rows_result().unwrap();
            for row in result.rows::<Row>().unwrap() {
                let cells = result.column_specs().iter().zip(row.unwrap().columns);
                let cells = cells.filter_map(|(column, value)| Some((column.name().to_owned(), value?)));
                snapshot.push(((*table).to_owned(), cells.collect()));
            }
        }
        snapshot
    }

    /// Restores a snapshot as the database's own tools do: the rows come back with old timestamps.
    async fn restore(&self, snapshot: &Snapshot) {
        for (table, ..) in TABLES {
            self.run(&format!("TRUNCATE $.{table}")).await;
        }
        for (table, cells) in snapshot {
            let (names, values): (Vec<_>, Vec<_>) = cells.iter().cloned().unzip();
            let (keyspace, names, markers) = (&self.1, names.join(", "), vec!["?"; values.len()].join(", "));
            let insert =
                format!("INSERT INTO {keyspace}.{table} ({names}) VALUES ({markers}) USING TIMESTAMP 1");
            self.0.query_unpaged(insert, values).await.unwrap();
        }
    }
}

#[track_caller]
fn assert_ends(node: &mut Node, code: i32, mention: &str) {
    let (ended, log) = (node.ended(), node.log());
    assert!(
        ended == code && log.lines().last().unwrap().contains(mention),
        "{ended}: {log}"
    );
}

#[track_caller]
fn assert_refused(node: &mut Node, mention: &str) {
    node.spawn();
    assert_ends(node, 78, mention);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn no_number_is_given_twice_after_the_database_went_back_in_time() {
    let mut cluster = Cluster::new(&WEALD).await;
    cluster.add(&[]).start();
    let (team, keyspace) = (Team::found(&cluster[0]).await, Keyspace::of(&cluster).await);
    let at = cluster[0].target.clone();
    let mut given = vec![team.put(&at, 0).await];
    let snapshot = keyspace.snapshot().await;
    given.push(team.put(&at, 1).await);
    assert_eq!(cluster[0].run(&["node", "raise-floors"]).status.code(), Some(69));

    // The snapshot is restored while the node is stopped. Its data folder remembers how far the database had come.
    cluster[0].stop();
    keyspace.restore(&snapshot).await;
    cluster[0].start();
    given.push(team.put(&at, 2).await);

    // The snapshot is restored while the node runs. Neither it nor a new node serves before `node raise-floors`.
    cluster[0].cut();
    keyspace.restore(&snapshot).await;
    cluster[0].database.heal();
    assert_ends(&mut cluster[0], 69, "gone back in time");
    assert_refused(&mut cluster[0], "drover node raise-floors");
    assert_refused(cluster.add(&[]), "drover node raise-floors");
    cluster[1].command(&["node", "raise-floors"]);
    cluster[0].start();
    given.push(team.put(&at, 3).await);

    assert!(given.is_sorted_by(|a, b| a < b), "{given:?}");
    let [envelopes, _] = team.log(&at, team.groups[0]).await;
    assert_eq!(envelopes, [(given[0], 0), (given[3], 3)].into());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_node_outside_the_home_is_refused_and_a_damaged_row_stops_nobody() {
    let mut cluster = Cluster::new(&WEALD).await;
    cluster.add(&[]).start();
    // In one datacenter, both levels mean the same quorum.
    cluster.add(&[("DROVER_SCYLLA_CONSISTENCY", "quorum")]).start();
    let (team, keyspace) = (Team::found(&cluster[0]).await, Keyspace::of(&cluster).await);

    // Change the keyspace's home, as if the running nodes were in another datacenter.
    let elsewhere = "UPDATE $.meta SET map_data = textAsBlob('datacenter west') WHERE id = 1 IF EXISTS";
    keyspace.run(elsewhere).await;
    assert_refused(cluster.add(&[]), "datacenter west");
    for command in ["balance", "move-home"] {
        assert_eq!(
            cluster[2].run(&["node", command]).status.code(),
            Some(69),
            "{command}"
        );
    }

    // The node is refused even when no other member is running.
    (0..2).for_each(|node| cluster[node].stop());
    assert_refused(&mut cluster[2], "drover node move-home");
    cluster[2].command(&["node", "move-home"]);
    (0..2).for_each(|node| cluster[node].start());

    // A running node restores its lease, so that it is still replaced in time.
    let ids = [0, 1].map(|node| u64::from_str_radix(&cluster.id(node), 16).unwrap() as i64);
    let row = format!("FROM $.nodes WHERE id = {}", ids[0]);
    keyspace.run(&format!("DELETE lease_ms {row} IF EXISTS")).await;
    let has_lease = async || {
        let result = keyspace.run(&format!("SELECT lease_ms {row}")).await;
        let (lease_ms,): (Option<i64>,) = result.into_rows_result().unwrap().single_row().unwrap();
        lease_ms == Some(4000)
    };
    crate::WAIT.eventually(has_lease).await;

    // Damage both nodes' rows. One is left as if a beat had written to a deleted row, and the other loses its beat.
    (0..2).for_each(|node| cluster[node].kill());
    for (id, cells) in ids.iter().zip([
        "fenced, lease_ms, settings, release, schema_version",
        "beat, ceiling",
    ]) {
        keyspace
            .run(&format!("DELETE {cells} FROM $.nodes WHERE id = {id} IF EXISTS"))
            .await;
    }
    cluster[2].start();
    team.put(&cluster[2].target, 0).await;
}
