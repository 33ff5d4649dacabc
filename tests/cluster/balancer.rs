//! deploy/haproxy-cluster.cfg before three nodes, where HAProxy is installed.

use crate::clients::{Target, Team, create_workspace};
use crate::database::Keyspace;
use crate::nodes::{Cluster, TOKEN, free_for_both, private_file};
use crate::until;
use drover_client::Tls;
use drover_test_support::http;
use drover_test_support::relay::Process;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fmt::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};

/// Hostnames beside those of the test's own workspaces. A node's list is then thirty times HAProxy's buffer.
const MANY_NAMES: usize = 50_000;
/// How soon HAProxy must follow a change of owner.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(2);

/// A plain port whose connections reach `balancer` over TLS, with `hostname` in their hello.
async fn tunnel(tls: &Tls, hostname: &str, balancer: &str, like: &Target) -> Target {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let public = listener.local_addr().unwrap();
    let way = (
        tokio_rustls::TlsConnector::from(tls.config()),
        hostname.to_owned(),
        balancer.to_owned(),
    );
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (connector, hostname, balancer) = way.clone();
            tokio::spawn(async move {
                let socket = TcpStream::connect(balancer).await?;
                let mut server = connector.connect(hostname.try_into().unwrap(), socket).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    Target {
        public,
        ..like.clone()
    }
}

async fn time_of_handshake(tls: &Tls, hostname: &str, balancer: &str) -> Duration {
    let began = Instant::now();
    let socket = TcpStream::connect(balancer).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(tls.config());
    let handshake = connector.connect(hostname.to_owned().try_into().unwrap(), socket);
    crate::soon(handshake).await.unwrap();
    began.elapsed()
}

/// HAProxy with a master process, as systemd runs it.
struct Haproxy(Process);

impl Haproxy {
    fn workers(&self) -> Vec<String> {
        let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id()));
        children.unwrap().split_whitespace().map(str::to_owned).collect()
    }

    /// Returns when a new worker has started and the old one has ended.
    fn reload(&self) {
        let old = self.workers();
        kill_process(Pid::from_child(&self.0), Signal::USR2).unwrap();
        until("only a new worker is left", || {
            let workers = self.workers();
            workers.len() == 1 && !old.contains(&workers[0])
        });
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
    }
}

/// Lists further workspaces directly in the database, because creating them would take minutes.
async fn list_many_names(cluster: &Cluster) {
    const BATCH_ROWS: usize = 500;
    let keyspace = Keyspace::of(cluster).await;
    for first in (0..MANY_NAMES).step_by(BATCH_ROWS) {
        let mut batch = "BEGIN UNLOGGED BATCH ".to_owned();
        for number in first..first + BATCH_ROWS {
            let realm = format!("ws:team-{number}.relay.example");
            let row = format!("1, '', 0x{}, '{realm}', 0x", blake3::hash(realm.as_bytes()));
            write!(
                batch,
                "INSERT INTO $.names (kind, realm, name, owner, value) VALUES ({row}); "
            )
            .unwrap();
        }
        keyspace.run(&(batch + "APPLY BATCH")).await;
    }

    // A new workspace makes the nodes read the names again.
    create_workspace(&cluster[0]).await;
    for node in &cluster.nodes {
        until("a node lists all names", || {
            let (_, list) = node.operator("GET", "/hostnames", "").unwrap();
            list.lines().count() > MANY_NAMES
        });
    }
}

fn start_haproxy(cluster: &Cluster, address: &str) -> Haproxy {
    let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");
    let lines = include_str!("../../deploy/haproxy-cluster.cfg").lines();
    let lines = lines.filter(|line| !line.contains("[::]:443") && !line.ends_with(" haproxy"));
    let mut config = String::from_iter(lines.flat_map(|line| [line, "\n"]))
        .replace("bind :443", &format!("bind {address}"))
        .replace("/etc/drover", deploy);
    for (node, number) in cluster.nodes.iter().zip(1..) {
        let server = format!(
            "{} port {}",
            node.target.public,
            node.private.rsplit_once(':').unwrap().1
        );
        config = config
            .replace(&format!("10.0.0.{number}:8443 port 9090"), &server)
            .replace(&format!("10.0.0.{number}:9090"), &node.private);
    }
    let config = private_file(cluster.folder.path(), "haproxy.cfg", config);
    let mut command = Command::new("haproxy");
    command
        .args(["-W", "-db", "-f", &config])
        .env("DROVER_READ_TOKEN", TOKEN)
        .process_group(0);
    Haproxy(Process(command.spawn().unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, haproxy"]
async fn among_many_names_clients_reach_their_owner_after_a_reload_and_a_failover() {
    Command::new("haproxy")
        .arg("-v")
        .output()
        .expect("haproxy is installed");
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[]).start();
    let mut teams = Vec::new();
    for _ in 0..9 {
        teams.push(Team::found(&cluster[0]).await);
    }
    let made =
        rcgen::generate_simple_self_signed(Vec::from_iter(teams.iter().map(|it| it.name.clone()))).unwrap();
    let file = |name, pem| private_file(cluster.folder.path(), name, pem);
    let files = [
        file("cert.pem", made.cert.pem()),
        file("key.pem", made.signing_key.serialize_pem()),
    ];
    cluster[0].stop();
    cluster.add(&[]);
    cluster.add(&[]);
    for node in &mut cluster.nodes {
        node.set("WEALD_RELAY_TLS", "file")
            .set("DROVER_TLS_CERT_FILE", &files[0])
            .set("DROVER_TLS_KEY_FILE", &files[1])
            .set("DROVER_PROXY_PROTOCOL_FROM", "127.0.0.1")
            .start();
    }
    cluster.await_even_shares();
    list_many_names(&cluster).await;

    let (address, tls) = (free_for_both(), Tls::ca_pem(made.cert.pem().as_bytes()).unwrap());
    let haproxy = start_haproxy(&cluster, &address);
    let mut ways = Vec::new();
    for team in &teams {
        ways.push(tunnel(&tls, &team.name, &address, &cluster[0].target).await);
    }
    let connect_all = || {
        let pairs = teams.iter().zip(&ways);
        join_all(
            pairs.flat_map(|(team, way)| team.members.iter().map(move |device| team.session(way, device))),
        )
    };
    let forwarded = |cluster: &Cluster| cluster.total("drover_cluster_connections_forwarded_total");
    // Until HAProxy has the lists.
    crate::WAIT
        .eventually(async || {
            let before = forwarded(&cluster);
            connect_all().await;
            forwarded(&cluster) == before
        })
        .await;

    let before = forwarded(&cluster);
    haproxy.reload();
    connect_all().await;
    assert_eq!(forwarded(&cluster), before, "after a reload");

    // HAProxy holds a TLS hello until it knows the successor. The clients wait there through the failover.
    let owner = cluster.owner(&teams[0].name);
    cluster[owner].kill();
    let before = forwarded(&cluster);
    let (connections, delay) = tokio::join!(connect_all(), async {
        let is_taken_over = async || cluster.total("drover_cluster_slots") == 1024;
        crate::WAIT.eventually(is_taken_over).await;
        time_of_handshake(&tls, &teams[0].name, &address).await
    });
    println!("HAProxy followed the failover within {delay:?}");
    assert_eq!((connections.len(), forwarded(&cluster)), (27, before));
    assert!(delay < FOLLOWS_WITHIN, "{delay:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn every_node_lists_the_owner_of_each_hostname_and_tells_of_changes() {
    let cluster = Cluster::of_three(&[]).await;
    let (name, _) = create_workspace(&cluster[0]).await;
    let owner = cluster.owner(&name);
    let line = format!("{name} {}\n", cluster.id(owner));
    let ask = |node: usize, query: &str, headers: &str| {
        let headers = http::bearer(TOKEN) + headers;
        http::ask(
            &cluster[node].private,
            &format!("GET /hostnames{query}"),
            &headers,
            "",
        )
        .unwrap()
    };
    for node in 0..3 {
        assert_eq!(ask(node, "", "").body, line);
        assert_eq!(ask(node, "?node=self", "").body == line, node == owner);
    }
    let head = ask(0, "", "").head;
    let known = format!(
        "If-None-Match: {}\r\n",
        head.lines().find_map(|it| it.strip_prefix("etag: ")).unwrap()
    );
    assert_eq!(
        (ask(0, "", &known).status, ask(0, "?wait=61", &known).status),
        (304, 400)
    );
    let (other, _) = create_workspace(&cluster[1]).await;
    until("the new name is listed", || {
        ask(0, "?wait=1", &known).body.contains(&other)
    });
}
