//! `drover bench cluster` at its smallest size, and the bench on a cluster that runs already.

use crate::nodes::{Cluster, MACHINE, TOKEN};
use crate::until;
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Process, program};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

#[test]
#[ignore = "takes one to two minutes"]
fn the_bench_reports_every_comparison_and_leaves_nothing_behind() {
    let database = std::env::var("DROVER_TEST_CQL").expect("DROVER_TEST_CQL is set");
    let _machine = MACHINE.blocking_lock();
    let folder = tempfile::tempdir().unwrap();
    let size =
        "--seconds 0.3 --runs 1 --lease 4 --workspaces 3 --connections 3 --window 2 --calls 1 --frames 10";
    let done = isolated(program())
        .args(["bench", "cluster", "--spawn", "--against", program()])
        .args(size.split(' '))
        .args(["--dir", ".", "--json", "report.json", "--env"])
        .arg(format!("WEALD_RELAY_DATABASE_URL=scylla://{database}/{{name}}"))
        .current_dir(&folder)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && !said.contains("cannot drop"), "{said}");
    assert_eq!(
        folder.path().read_dir().unwrap().count(),
        1,
        "only the report is left"
    );

    let report = std::fs::read_to_string(folder.path().join("report.json")).unwrap();
    let report: Value = report.parse().unwrap();
    let figure = |name: &str, figure: &str| {
        let mut rows = report["rows"].as_array().unwrap().iter();
        let value = rows
            .rfind(|row| row["name"] == name)
            .and_then(|row| row["median"][figure].as_f64());
        value.unwrap_or_else(|| panic!("no {figure} of {name}: {report:#}"))
    };
    for (row, name) in [
        ("cluster-idle", "rate_ratio"),
        ("cluster-unbatched", "rate_per_s"),
        ("unbatched-send", "cpu_ratio"),
        ("unbatched-send", "writes_per_send"),
        ("mix-round-robin", "forwarded_percent"),
        ("mix-routed", "cpu_ratio"),
        ("cluster-busy", "creating_s"),
        ("cluster-rolling", "max_leases"),
        ("cluster-send", "rate_ratio"),
        ("send-forwarded", "cpu_ratio"),
        ("media-forwarded", "cpu_ratio"),
        ("media-forwarded", "link_share"),
    ] {
        assert!(figure(row, name) > 0.0, "{name} of {row}");
    }
    // Had the killed node not been the owner, nobody would have waited for its lease.
    for row in ["cluster-failover", "cluster-busy"] {
        assert!(figure(row, "p50_ms") > 1000.0, "{row}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn the_bench_loads_every_shard_of_a_running_cluster_through_one_node() {
    let cluster = Cluster::of_three(&[("DROVER_SHARDS", "2")]).await;
    let entry = cluster.any();
    let file = cluster.folder.path().join("report.json");
    let load = "media --calls 6 --participants 2 --frames 10 --seconds 600";
    let mut command = isolated(program());
    command
        .arg("bench")
        .args(load.split(' '))
        .args([
            "--url",
            &format!("ws://{}", entry.target.public),
            "--metrics",
            &entry.private,
            "--json",
        ])
        .arg(&file)
        .env("WEALD_RELAY_OPERATOR_TOKEN", TOKEN);
    let mut bench = Process(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut progress = BufReader::new(bench.0.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains(" of 600 s")));

    // Each shard has one call, and one also the connection that shows the run to be alive.
    let get = |path| {
        entry
            .operator("GET", path, "")
            .unwrap()
            .1
            .parse::<Value>()
            .unwrap()
    };
    let figures = get("/nodes");
    let nodes = figures["nodes"].as_array().unwrap().iter();
    let shards = nodes.flat_map(|node| node["shards"].as_array().unwrap());
    let mut connections = Vec::from_iter(shards.map(|shard| shard["connections"].as_u64().unwrap()));
    connections.sort_unstable();
    assert_eq!(connections, [2, 2, 2, 2, 2, 3], "{figures:#}");

    kill_process(Pid::from_child(&bench.0), Signal::INT).unwrap();
    assert_eq!(bench.0.wait().unwrap().code(), Some(130));
    until("the bench's workspaces are gone", || {
        get("/workspaces?search=drover_bench_")["total"] == 0
    });

    let report: Value = std::fs::read_to_string(file).unwrap().parse().unwrap();
    for name in ["cpu_ms_per_1000", "shard_5_cores"] {
        assert!(
            report["rows"][0]["median"][name].as_f64() > Some(0.0),
            "{report:#}"
        );
    }
    for node in &cluster.nodes {
        assert!(
            report["conditions"][format!("Node {}", node.address)].is_string(),
            "{report:#}"
        );
    }
}
