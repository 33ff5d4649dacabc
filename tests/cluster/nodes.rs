//! The nodes of a cluster as child processes, each with its own folder, ports and way to the database.

use crate::clients::{EDGES, HUB, Target, identity};
use crate::gate::Gate;
use crate::until;
use drover_client::trueseal::Keypair;
use drover_test_support::http;
use drover_test_support::proxy::Proxy;
use drover_test_support::relay::{CASSANDRA, Process, print_end_of, program, settings};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::{Index, IndexMut};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard, watch};

pub(crate) const SECRET: &str = "the-secret-of-the-test-cluster-0123456789";
pub(crate) const TOKEN: &str = "an-operator-token-of-sufficient-length";

/// Stands for the database's address where there is none. Nothing connects to it.
const NO_DATABASE: &str = "127.0.0.1:0";

/// A node's shards, unless its test or the tests' environment names another number.
const SHARDS: &str = "3";

/// All four protocols, without the budgets that a load would exhaust.
const SETTINGS: [(&str, &str); 18] = [
    ("DROVER_NODE_SECRET", SECRET),
    ("DROVER_NODE_LEASE", "4s"),
    ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
    ("WEALD_RELAY_MAX_CONNECTIONS", "1000"),
    ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "1000000"),
    ("DROVER_SKALD", "on"),
    ("DROVER_SKALD_PIPE", "on"),
    ("DROVER_SKALD_PUSH_MODE", "none"),
    ("DROVER_SKALD_IP_NEW_CONN_PER_MIN", "1000000"),
    ("DROVER_SKALD_CONN_MSG_PER_MIN", "1000000"),
    ("DROVER_SKALD_QUEUE_MAX_PER_DEST", "100000"),
    ("DROVER_TRUESEAL", "on"),
    ("DROVER_TRUESEAL_LISTEN_HEALTH", "127.0.0.1:0"),
    ("DROVER_TRUESEAL_PUSH_RATE", "100000"),
    ("DROVER_TRUESEAL_MAX_INBOX_BLOBS", "1000000"),
    ("DROVER_FEDERATION", "on"),
    ("DROVER_FEDERATION_SUBMIT_RATE", "100000"),
    ("DROVER_FEDERATION_OUTBOX_MAX_COUNT", "1000000"),
];

/// Clusters run one at a time: side by side, they would starve each other's beats on a small machine.
pub(crate) static MACHINE: Mutex<()> = Mutex::const_new(());

/// A keyspace, a blob folder, the keys, and the nodes that share them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) folder: TempDir,
    /// The nodes to which a load balancer would send clients, by index.
    pub(crate) offered: watch::Sender<BTreeMap<usize, Target>>,
    env: BTreeMap<String, String>,
    trueseal_key: Keypair,
    pub(crate) database: String,
    pub(crate) keyspace: String,
    _machine: MutexGuard<'static, ()>,
}

/// One process at a time, with a folder and ports that outlive it.
pub(crate) struct Node {
    pub(crate) target: Target,
    pub(crate) database: Proxy,
    pub(crate) program: PathBuf,
    /// Its address for other nodes.
    pub(crate) address: String,
    /// At that address, if its links can be cut.
    gate: Option<Gate>,
    index: usize,
    pub(crate) folder: PathBuf,
    pub(crate) private: String,
    env: BTreeMap<String, String>,
    child: Option<Process>,
    offered: watch::Sender<BTreeMap<usize, Target>>,
}

/// An address that is free for TCP and UDP, and that no other node of this process has. It lies below the ephemeral range,
/// or an outgoing connection could take it while its node is down.
pub(crate) fn free_for_both() -> String {
    static PORTS: LazyLock<std::sync::Mutex<Vec<u16>>> = LazyLock::new(|| {
        let mut ports = Vec::from_iter(20_000..32_000);
        fastrand::shuffle(&mut ports);
        std::sync::Mutex::new(ports)
    });
    let mut ports = PORTS.lock().unwrap();
    std::iter::from_fn(|| Some(format!("127.0.0.1:{}", ports.pop()?)))
        .find(|address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok())
        .unwrap()
}

pub(crate) fn private_file(folder: &Path, name: &str, text: impl ToString) -> String {
    let path = folder.join(name);
    fs::write(&path, text.to_string()).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    path.display().to_string()
}

impl Cluster {
    /// A cluster without nodes. An empty value in `env` unsets a setting.
    pub(crate) async fn new(env: &[(&str, &str)]) -> Self {
        let database = std::env::var("DROVER_TEST_CQL").expect("DROVER_TEST_CQL is set");
        Self::on(database, env).await
    }

    /// One relay on the embedded store, not started. It needs no database.
    pub(crate) async fn embedded() -> Self {
        let mut cluster = Self::on(NO_DATABASE.into(), &[("DROVER_NODE_SECRET", "")]).await;
        cluster.add(&[("WEALD_RELAY_DATABASE_URL", "")]);
        cluster
    }

    async fn on(database: String, env: &[(&str, &str)]) -> Self {
        let (folder, trueseal_key) = (tempfile::tempdir().unwrap(), Keypair::generate());
        let blobs = folder.path().join("blobs");
        fs::create_dir(&blobs).unwrap();
        let record = |id| json!({ "edge_id": id, "public_key": identity(id).public_key().to_string() });
        let trust = json!({ "version": 1, "edges": EDGES.map(record) });
        let file = |name, text| private_file(folder.path(), name, text);
        let files = [
            ("WEALD_RELAY_STORAGE_URL", format!("file://{}", blobs.display())),
            (
                "DROVER_TRUESEAL_KEYPAIR_PATH",
                file("trueseal.key", trueseal_key.secret_hex()),
            ),
            (
                "DROVER_FEDERATION_KEY_FILE",
                file("hub.key", identity(HUB).key_file().to_string()),
            ),
            (
                "DROVER_FEDERATION_TRUST_FILE",
                file("trust.json", trust.to_string()),
            ),
        ];
        let stated = SETTINGS
            .iter()
            .chain(env)
            .map(|&(name, value)| (name, value.to_owned()));
        Self {
            nodes: Vec::new(),
            offered: watch::Sender::default(),
            env: files
                .into_iter()
                .chain(stated)
                .map(|(name, value)| (name.into(), value))
                .collect(),
            folder,
            trueseal_key,
            database,
            keyspace: format!("cluster_{:x}", fastrand::u64(..)),
            _machine: MACHINE.lock().await,
        }
    }

    /// Three nodes with even shares.
    pub(crate) async fn of_three(env: &[(&str, &str)]) -> Self {
        let mut cluster = Self::new(env).await;
        for _ in 0..3 {
            cluster.add(&[]).start();
        }
        cluster.await_even_shares();
        cluster
    }

    /// The same, with links that can be cut.
    pub(crate) async fn of_three_with_gates(env: &[(&str, &str)]) -> Self {
        let mut cluster = Self::new(env).await;
        for _ in 0..3 {
            // A gate knows a node by its port, and a node with many shards also dials from others.
            cluster.add(&[("DROVER_SHARDS", SHARDS)]).behind_gate().start();
        }
        cluster.await_even_shares();
        cluster
    }

    /// The first node cannot dial the second any more.
    pub(crate) fn cut_link(&self, from: usize, to: usize) {
        let source = self[from].env["DROVER_NODE_LISTEN"].parse().unwrap();
        self[to].gate.as_ref().unwrap().bar(source);
    }

    pub(crate) fn heal_links(&self) {
        self.nodes.iter().flat_map(|node| &node.gate).for_each(Gate::heal);
    }

    /// A further node, not started.
    pub(crate) fn add(&mut self, env: &[(&str, &str)]) -> &mut Node {
        let index = self.nodes.len();
        let folder = self.folder.path().join(format!("node{index}"));
        fs::create_dir(&folder).unwrap();
        let database = Proxy::start(&self.database);
        let [public, private, receive, push, hub, address] = [(); 6].map(|()| free_for_both());
        let push_port = push.rsplit_once(':').unwrap().1;
        let trueseal = format!(
            "trueseal://{}@{receive}?push={push_port}",
            self.trueseal_key.public()
        );
        let url = format!("scylla://{}/{}", database.address, self.keyspace);
        let own = [
            ("WEALD_RELAY_DATABASE_URL", &*url),
            ("DROVER_TRUESEAL_LISTEN_RECEIVE", &receive),
            ("DROVER_TRUESEAL_LISTEN_PUSH", &push),
            ("DROVER_FEDERATION_LISTEN", &hub),
            ("DROVER_NODE_LISTEN", &address),
        ];
        let mut all = self.env.clone();
        let shards = std::env::var("DROVER_SHARDS").unwrap_or_else(|_| SHARDS.into());
        all.entry("DROVER_SHARDS".into()).or_insert(shards);
        all.extend(
            own.iter()
                .chain(env)
                .map(|&(name, value)| (name.into(), value.into())),
        );
        self.nodes.push(Node {
            target: Target {
                public: public.parse().unwrap(),
                trueseal: trueseal.parse().unwrap(),
                hub: format!("ws://{hub}"),
            },
            database,
            program: program().into(),
            address,
            gate: None,
            index,
            folder,
            private,
            env: all,
            child: None,
            offered: self.offered.clone(),
        });
        &mut self.nodes[index]
    }

    /// The indexes of the offered nodes.
    pub(crate) fn serving(&self) -> Vec<usize> {
        self.offered.borrow().keys().copied().collect()
    }

    /// An offered node.
    pub(crate) fn any(&self) -> &Node {
        &self[fastrand::choice(self.serving()).unwrap()]
    }

    /// What `drover node list` says, by address.
    pub(crate) fn members(&self) -> BTreeMap<String, Value> {
        let listed: Value = self.any().command(&["node", "list", "--json"]).parse().unwrap();
        let members = listed["nodes"].as_array().unwrap().iter();
        members
            .map(|member| (member["address"].as_str().unwrap().into(), member.clone()))
            .collect()
    }

    pub(crate) fn id(&self, node: usize) -> String {
        self.members()[&self[node].address]["id"].as_str().unwrap().into()
    }

    /// Waits until exactly the offered nodes are members, their shares are even, and each is linked and serves its share.
    pub(crate) fn await_even_shares(&self) {
        until("the shares are even", || {
            let (members, serving) = (self.members(), self.serving());
            let share = |node: &usize| members.get(&self[*node].address)?["slots"].as_u64();
            let even = 1024 / serving.len() as u64;
            members.len() == serving.len()
                && serving.iter().filter_map(share).sum::<u64>() == 1024
                && serving
                    .iter()
                    .all(|node| share(node).is_some_and(|share| share.abs_diff(even) <= 2))
        });
        // That was the map in the database. A node learns of it in its next round.
        until("every node follows the map", || {
            let serving = self.serving();
            let version = self[serving[0]].metric("drover_cluster_map_version");
            let follows = |node: &usize| {
                self[*node].metric("drover_cluster_map_version") == version
                    && self[*node].metric("drover_cluster_links") + 1 >= serving.len() as u64
            };
            serving.iter().all(follows) && self.total("drover_cluster_slots") == 1024
        });
    }

    /// Waits until a node has finished the cluster's first removal of a workspace. The name leaves the database earlier,
    /// while the owner still shows the workspace.
    pub(crate) fn await_removal(&self) {
        until("a workspace is removed", || {
            self.nodes
                .iter()
                .any(|node| node.log().contains("a workspace was removed"))
        });
    }

    /// The node that serves a workspace.
    pub(crate) fn owner(&self, workspace: &str) -> usize {
        let (id, members) = (self.any().command(&["node", "owner", workspace]), self.members());
        let is_owner = |node: &Node| {
            members
                .get(&node.address)
                .is_some_and(|member| member["id"] == id.trim())
        };
        self.nodes.iter().position(is_owner).unwrap()
    }

    /// Stops all nodes, then starts them: what is read afterwards comes from the database.
    pub(crate) fn restart(&mut self) {
        let serving = self.serving();
        serving.iter().for_each(|node| self[*node].stop());
        serving.iter().for_each(|node| self[*node].spawn());
        serving.iter().for_each(|node| self[*node].await_ready());
    }

    /// A metric, summed over the offered nodes.
    pub(crate) fn total(&self, name: &str) -> u64 {
        self.serving().iter().map(|node| self[*node].metric(name)).sum()
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        &self.nodes[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
            if std::thread::panicking() {
                println!("--- node {}", node.index);
                print_end_of(&node.log());
            }
        }
        if self.database != NO_DATABASE {
            let keyspace = format!("{}/{}", self.database, self.keyspace);
            _ = Command::new(CASSANDRA).args(["drop", &keyspace]).status();
        }
    }
}

/// The path of libfaketime.
pub(crate) fn faketime() -> String {
    let folders = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let mut libraries = folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
    let found = libraries.find(|library| library.exists());
    found.expect("libfaketime is installed").display().to_string()
}

impl Node {
    /// Changes a setting for the next start. An empty value unsets it.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> &mut Self {
        self.env.insert(name.into(), value.into());
        self
    }

    /// Advertises a proxy in place of its port.
    pub(crate) fn behind_gate(&mut self) -> &mut Self {
        let address = free_for_both();
        self.gate = Some(Gate::start(&address, self.address.parse().unwrap()));
        self.address.clone_from(&address);
        self.set("DROVER_NODE_ADVERTISE", &address)
    }

    /// Prepares a command of the program with this node's settings.
    fn prepare(&self, arguments: &[&str]) -> Command {
        let is_alone = self.env["DROVER_NODE_SECRET"].is_empty();
        let mut env = Vec::from_iter(self.env.clone());
        env.retain(|(name, value)| !(value.is_empty() || is_alone && name.starts_with("DROVER_NODE_")));
        let mut command = Command::new(&self.program);
        settings(
            &mut command,
            &self.folder,
            &self.target.public.to_string(),
            &self.private,
            &env,
        );
        command.args(arguments).stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        self.prepare(arguments).env_remove("LD_PRELOAD").output().unwrap()
    }

    /// The output of a command that must succeed.
    #[track_caller]
    pub(crate) fn command(&self, arguments: &[&str]) -> String {
        let done = self.run(arguments);
        assert!(
            done.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&done.stderr)
        );
        String::from_utf8(done.stdout).unwrap()
    }

    pub(crate) fn spawn(&mut self) {
        self.spawn_as(&["serve"]);
    }

    pub(crate) fn spawn_as(&mut self, arguments: &[&str]) {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.folder.join("log"))
            .unwrap();
        let mut command = self.prepare(arguments);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(Process(command.spawn().unwrap()));
    }

    /// Waits for readiness, and offers the node to clients.
    pub(crate) fn await_ready(&mut self) {
        until("a node is ready", || {
            assert_eq!(self.exit_code(), None, "node {} has ended", self.index);
            self.readiness() == Some(200)
        });
        self.offered
            .send_modify(|offered| drop(offered.insert(self.index, self.target.clone())));
    }

    pub(crate) fn start(&mut self) {
        self.spawn();
        self.await_ready();
    }

    /// Sends no further clients here.
    pub(crate) fn withdraw(&self) {
        self.offered
            .send_modify(|offered| drop(offered.remove(&self.index)));
    }

    fn exit_code(&mut self) -> Option<i32> {
        let status = self.child.as_mut().unwrap().try_wait().unwrap();
        status.map(|status| status.code().unwrap_or(-1))
    }

    /// Waits for the process to end, and returns its exit code.
    pub(crate) fn ended(&mut self) -> i32 {
        until("a node ends", || self.exit_code().is_some());
        self.exit_code().unwrap()
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().unwrap())
    }

    /// SIGTERM, which must end in exit code 0.
    pub(crate) fn stop(&mut self) {
        self.withdraw();
        kill_process(self.pid(), Signal::TERM).unwrap();
        assert_eq!(self.ended(), 0);
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.withdraw();
        if let Some(mut child) = self.child.take() {
            child.end();
            // libfaketime removes these only at an orderly exit.
            for name in ["faketime_shm", "sem.faketime_sem"] {
                _ = fs::remove_file(format!("/dev/shm/{name}_{}", child.id()));
            }
        }
    }

    pub(crate) fn pause(&self) {
        self.withdraw();
        kill_process(self.pid(), Signal::STOP).unwrap();
    }

    pub(crate) fn resume(&self) {
        kill_process(self.pid(), Signal::CONT).unwrap();
    }

    /// Cuts it off from the database.
    pub(crate) fn cut(&self) {
        self.withdraw();
        self.database.cut();
    }

    /// Lets [`Node::set_clock`] move the wall clock of the next process, or all its clocks.
    pub(crate) fn fake_clocks(&mut self, library: &str, only_wall: bool) -> &mut Self {
        self.set_clock(0.0);
        let file = self.folder.join("clock").display().to_string();
        self.set("LD_PRELOAD", library)
            .set("FAKETIME_TIMESTAMP_FILE", &file)
            .set("FAKETIME_NO_CACHE", "1")
            .set("FAKETIME_DONT_FAKE_MONOTONIC", if only_wall { "1" } else { "0" })
    }

    pub(crate) fn has_true_clocks(&self) -> bool {
        !self.env.contains_key("LD_PRELOAD")
    }

    pub(crate) fn set_clock(&self, seconds_ahead: f64) {
        let new = private_file(&self.folder, "clock.new", format!("{seconds_ahead:+.3}s\n"));
        fs::rename(new, self.folder.join("clock")).unwrap();
    }

    /// What all its processes have printed.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// The status and body of a request to the private listener.
    pub(crate) fn operator(&self, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
        let headers = http::bearer(TOKEN) + "Content-Type: application/json\r\n";
        let answer = http::ask(
            &self.private,
            &format!("{method} {path} HTTP/1.0"),
            &headers,
            body,
        )?;
        Ok((answer.status, answer.body))
    }

    pub(crate) fn readiness(&self) -> Option<u16> {
        self.operator("GET", "/readyz", "").ok().map(|(status, _)| status)
    }

    /// A line of `/metrics`, by its name and labels.
    #[track_caller]
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let (_, page) = self.operator("GET", "/metrics", "").unwrap();
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value
            .unwrap_or_else(|| panic!("no metric {name}"))
            .parse()
            .unwrap()
    }
}
