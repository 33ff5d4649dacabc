//! The program on a database node that each test sets up for itself: TLS, roles, and the checks of the node's settings.

use super::{URL, assert_fails, stderr_of};
use drover_test_support::relay::{CASSANDRA, Process, free_address, program, settings};
use drover_test_support::wait::{TIMEOUT, Wait, until};
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::errors::NewSessionError;
use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Instant;
use tempfile::TempDir;

pub(super) const IS_PERIODIC: &str = "commit log is periodic";
pub(super) const UNCHECKED: &str = "commit log could not be checked";
const ALLOW_PERIODIC: &str = "DROVER_SCYLLA_ALLOW_PERIODIC_COMMIT_LOG";
const REPLICATION: &str = "replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
/// How to make the check without a grant.
const OTHER_WAY: &str = "drover migrate with an administrator's login";

/// A Cassandra node of one test, which requires a login. Its superuser is `cassandra`, and each role's password is its name.
struct OwnNode {
    /// Also the data folder of the commands that run on this node.
    folder: TempDir,
    address: String,
}

impl OwnNode {
    /// Starts the node in `folder`, with `yaml` added to its settings.
    async fn start(folder: TempDir, yaml: &str) -> Self {
        let address = String::new();
        let mut node = Self { folder, address };
        let yaml = format!("authenticator: PasswordAuthenticator\nauthorizer: CassandraAuthorizer\n{yaml}");
        let started = node
            .script("start")
            .env("DROVER_TEST_CASSANDRA_YAML", yaml)
            .output()
            .unwrap();
        assert!(
            started.status.success(),
            "{}",
            String::from_utf8_lossy(&started.stderr)
        );
        node.address = String::from_utf8_lossy(&started.stdout).trim().into();

        // The node creates its first role in the background.
        let began = Instant::now();
        while let Err(error) = node.log_in().await {
            assert!(began.elapsed() < TIMEOUT, "{error}");
        }
        node
    }

    fn script(&self, action: &str) -> Command {
        let mut command = Command::new(CASSANDRA);
        command
            .arg(action)
            .env("DROVER_TEST_CASSANDRA_DIR", self.folder.path().join("node"));
        command
    }

    #[expect(clippy::result_large_err, reason = "the error is the driver's own")]
    async fn log_in(&self) -> Result<Session, NewSessionError> {
        let builder = SessionBuilder::new().known_node(&self.address);
        builder.user("cassandra", "cassandra").build().await
    }

    /// Runs statements as the superuser.
    async fn execute(&self, statements: &[&str]) {
        let session = self.log_in().await.unwrap();
        for statement in statements {
            session.query_unpaged(*statement, ()).await.unwrap();
        }
    }

    async fn has_keyspace(&self, name: &str) -> bool {
        let session = self.log_in().await.unwrap();
        session.get_cluster_state().get_keyspace(name).is_some()
    }

    /// Creates the tables that [`Self::drover_as_on_scylladb`] reads, without any rows.
    async fn create_scylladbs_tables(&self) {
        self.execute(&[
            &format!("CREATE KEYSPACE scylla WITH {REPLICATION}"),
            &format!("CREATE KEYSPACE scylla_schema WITH {REPLICATION}"),
            "CREATE TABLE scylla.config (name text PRIMARY KEY, value text)",
            "CREATE TABLE scylla_schema.tables (keyspace_name text, table_name text, \
             compression frozen<map<text, text>>, PRIMARY KEY (keyspace_name, table_name))",
        ])
        .await;
    }

    /// The option `compression` of a table in the keyspace `drover`.
    async fn compression_of(&self, table: &str) -> BTreeMap<String, String> {
        let session = self.log_in().await.unwrap();
        let query =
            "SELECT compression FROM system_schema.tables WHERE keyspace_name = 'drover' AND table_name = ?";
        let result = session.query_unpaged(query, (table,)).await.unwrap();
        let (compression,) = result.into_rows_result().unwrap().single_row().unwrap();
        compression
    }

    /// Prepares a command of the program, which logs in as `role`.
    fn drover(&self, role: &str, keyspace: &str, arguments: &str) -> Command {
        let env = [
            (URL, &*format!("scylla://{}/{keyspace}", self.address)),
            ("DROVER_SCYLLA_USER", role),
            ("DROVER_SCYLLA_PASSWORD", role),
            ("DROVER_SCYLLA_TLS", "off"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut command = Command::new(program());
        settings(
            &mut command,
            self.folder.path(),
            &free_address(),
            &free_address(),
            &env,
        );
        command.args(arguments.split(' '));
        command
    }

    /// As [`Self::drover`], but the command finds the table `scylla.config` where it looks for ScyllaDB's settings, and does not
    /// find Cassandra's. It finds the tables' compression in `scylla_schema.tables`, and may set it in ScyllaDB's words.
    fn drover_as_on_scylladb(&self, role: &str, keyspace: &str, arguments: &str) -> Command {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = self.drover(role, keyspace, arguments);
        command.env(
            URL,
            format!("scylla://{}/{keyspace}", listener.local_addr().unwrap()),
        );

        let address = self.address.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&address).unwrap();
                let mut answers = server.try_clone().unwrap();
                let mut to_client = client.try_clone().unwrap();
                thread::spawn(move || io::copy(&mut answers, &mut to_client));
                thread::spawn(move || rename_scylladbs_words(client, server));
            }
        });
        command
    }

    /// Runs `serve` until the relay listens, and returns its log.
    fn log_of_start(&self, serve: Command) -> String {
        let (_relay, log) = self.start_relay(serve);
        log
    }

    /// Starts `serve`, and returns the relay and its log once it listens.
    fn start_relay(&self, mut serve: Command) -> (Process, String) {
        let path = self.folder.path().join("relay.log");
        serve.stdout(std::fs::File::create(&path).unwrap());
        let relay = Process(serve.spawn().unwrap());
        let log = until(|| {
            let log = std::fs::read_to_string(&path).unwrap();
            log.contains("wealdrelay listening").then_some(log)
        });
        (relay, log)
    }

    /// Runs `serve`, checks that it ends with 78 and has not listened, and returns what it has printed.
    fn refusal_of_start(&self, mut serve: Command) -> String {
        let path = self.folder.path().join("relay.log");
        let file = std::fs::File::create(&path).unwrap();
        serve.stdout(file.try_clone().unwrap()).stderr(file);
        let read = || std::fs::read_to_string(&path).unwrap();

        let mut relay = Process(serve.spawn().unwrap());
        let ended = until(|| {
            assert!(!read().contains("wealdrelay listening"), "the relay serves");
            relay.try_wait().unwrap()
        });
        assert_eq!(ended.code(), Some(78), "{}", read());
        read()
    }
}

impl Drop for OwnNode {
    fn drop(&mut self) {
        let _ = self.script("stop").status();
    }
}

/// Passes CQL requests on. Each new name is as long as the old one, so the frames keep their lengths.
fn rename_scylladbs_words(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    loop {
        let mut frame = vec![0; 9];
        client.read_exact(&mut frame)?;
        frame.resize(9 + u32::from_be_bytes(frame[5..].try_into().unwrap()) as usize, 0);
        client.read_exact(&mut frame[9..])?;

        for (old, new) in [
            ("system.config", "scylla.config"),
            ("system_views.", "absent_views."),
            ("compression FROM system_schema", "compression FROM scylla_schema"),
            ("'sstable_compression'", "              'class'"),
        ] {
            if let Some(at) = frame.windows(old.len()).position(|it| it == old.as_bytes()) {
                frame[at..at + new.len()].copy_from_slice(new.as_bytes());
            }
        }
        server.write_all(&frame)?;
    }
}

/// Whether the metrics on this private listener count one database node with such a commit log.
fn shows_one_node(private: &str, commit_log: &str) -> bool {
    let mut stream = TcpStream::connect(private).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let page = io::read_to_string(stream).unwrap();
    page.contains(&format!(
        "drover_database_nodes{{commit_log=\"{commit_log}\"}} 1\n"
    ))
}

/// The node's settings for a periodic commit log.
const PERIODIC: &str = "commitlog_sync: periodic\ncommitlog_sync_period: 10s";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn a_node_with_tls_a_password_and_a_periodic_commit_log() {
    let folder = tempfile::tempdir().unwrap();
    for name in ["node.pem", "other.pem"] {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
        std::fs::write(
            folder.path().join(name),
            made.signing_key.serialize_pem() + &made.cert.pem(),
        )
        .unwrap();
    }
    let yaml = format!(
        "{PERIODIC}\nclient_encryption_options: {{enabled: true, optional: true, keystore: {:?}, \
         ssl_context_factory: {{class_name: org.apache.cassandra.security.PEMBasedSslContextFactory}}}}",
        folder.path().join("node.pem")
    );
    let node = OwnNode::start(folder, &yaml).await;

    let drover = |verb, password, trusted| {
        let mut command = node.drover("cassandra", "relay", verb);
        let values = [
            ("PASSWORD", password),
            ("TLS", "on"),
            ("CA_FILE", trusted),
            ("CONSISTENCY", "quorum"),
        ];
        command.envs(values.map(|(name, value)| (format!("DROVER_SCYLLA_{name}"), value)));
        command
    };
    assert_fails(drover("migrate", "cassandra", "other.pem"), 69, "certificate");
    assert_fails(drover("migrate", "wrong", "node.pem"), 69, "password");

    // The relay and the commands are refused, and create no keyspace.
    let said = node.refusal_of_start(drover("serve", "cassandra", "node.pem"));
    for mention in [IS_PERIODIC, "commitlog_sync to batch", ALLOW_PERIODIC] {
        assert!(said.contains(mention), "{said}");
    }
    for command in ["migrate", "workspace new team"] {
        assert_fails(drover(command, "cassandra", "node.pem"), 78, ALLOW_PERIODIC);
    }
    assert!(!node.has_keyspace("relay").await);

    // A keyspace that the operator has created gets no tables.
    node.execute(&[&format!("CREATE KEYSPACE relay WITH {REPLICATION}")])
        .await;
    assert_fails(drover("migrate", "cassandra", "node.pem"), 78, ALLOW_PERIODIC);
    assert_fails(drover("node list", "cassandra", "node.pem"), 78, "holds no store");

    // Once the store exists, the commands only warn.
    let mut migrate = drover("migrate", "cassandra", "node.pem");
    migrate.env(ALLOW_PERIODIC, "on");
    stderr_of(migrate);
    for command in ["migrate", "node raise-floors"] {
        let said = stderr_of(drover(command, "cassandra", "node.pem"));
        assert!(said.contains(IS_PERIODIC), "{command}: {said}");
    }

    let mut serve = drover("serve", "cassandra", "node.pem");
    serve.env(ALLOW_PERIODIC, "on");
    let log = node.log_of_start(serve);
    assert!(log.contains(IS_PERIODIC), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn a_role_that_may_not_check_the_commit_log_is_told_its_grant() {
    const GRANT: &str = "GRANT SELECT ON system_views.settings TO 'relay'";
    // Without its cache of permissions, the node applies a grant at once.
    let yaml = format!("{PERIODIC}\npermissions_validity: 0ms");
    let node = OwnNode::start(tempfile::tempdir().unwrap(), &yaml).await;
    let mut migrate = node.drover("cassandra", "drover", "migrate");
    migrate.env(ALLOW_PERIODIC, "on");
    stderr_of(migrate);
    node.execute(&[
        "CREATE ROLE relay WITH PASSWORD = 'relay' AND LOGIN = true",
        "GRANT SELECT ON KEYSPACE drover TO relay",
        "GRANT MODIFY ON KEYSPACE drover TO relay",
    ])
    .await;

    let private = free_address();
    let mut serve = node.drover("relay", "drover", "serve");
    serve.env("WEALD_RELAY_OBSERVABILITY_LISTEN", &private);
    let (relay, log) = node.start_relay(serve);
    assert_eq!(log.matches(UNCHECKED).count(), 1, "{log}");
    for mention in [GRANT, "5.0.6", OTHER_WAY] {
        assert!(log.contains(mention), "{log}");
    }
    assert!(shows_one_node(&private, "unchecked"));

    // A running relay asks again every minute. It warns of what it finds, and goes on serving.
    node.execute(&[GRANT]).await;
    Wait::USUAL
        .at_most_s(180)
        .until(|| shows_one_node(&private, "periodic"));
    assert!(!shows_one_node(&private, "unchecked"));
    let log = node.folder.path().join("relay.log");
    Wait::USUAL.until(|| std::fs::read_to_string(&log).unwrap().contains(IS_PERIODIC));
    drop(relay);

    let log = node.refusal_of_start(node.drover("relay", "drover", "serve"));
    assert!(log.contains(IS_PERIODIC) && !log.contains(UNCHECKED), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn a_commit_log_in_group_mode_is_synced_on_cassandra_and_periodic_on_scylladb() {
    let yaml = "commitlog_sync: group\ncommitlog_sync_group_window: 2ms";
    let node = OwnNode::start(tempfile::tempdir().unwrap(), yaml).await;
    let said = stderr_of(node.drover("cassandra", "drover", "migrate"));
    assert!(!said.contains("warning"), "{said}");

    node.create_scylladbs_tables().await;
    node.execute(&[
        r#"INSERT INTO scylla.config (name, value) VALUES ('commitlog_sync', '"group"')"#,
        "CREATE ROLE relay WITH PASSWORD = 'relay' AND LOGIN = true",
        "GRANT ALL ON KEYSPACE drover TO relay",
        "GRANT SELECT ON KEYSPACE scylla_schema TO relay",
    ])
    .await;
    let said = stderr_of(node.drover_as_on_scylladb("cassandra", "drover", "migrate"));
    assert!(said.contains(IS_PERIODIC), "{said}");

    // On ScyllaDB, the advice to a role that may not make the check also says what the grant gives away.
    let log = node.log_of_start(node.drover_as_on_scylladb("relay", "drover", "serve"));
    for mention in [
        "GRANT SELECT ON system.config TO 'relay'",
        "LDAP password or KMS keys",
        OTHER_WAY,
    ] {
        assert!(log.contains(mention), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn the_commit_log_of_a_node_that_is_down_is_reported_as_unchecked() {
    let node = OwnNode::start(tempfile::tempdir().unwrap(), "").await;
    let said = stderr_of(node.drover("cassandra", "drover", "migrate"));
    assert!(!said.contains("warning"), "{said}");

    // The driver learns of the other nodes from this table, and expects them on the first one's port.
    let _silent = TcpListener::bind(node.address.replace("127.0.0.1", "127.0.0.2")).unwrap();
    node.execute(&[
        "INSERT INTO system.peers (peer, rpc_address, host_id, data_center, rack, tokens) \
         VALUES ('127.0.0.2', '127.0.0.2', uuid(), 'datacenter1', 'rack1', {'0'})",
    ])
    .await;
    let said = stderr_of(node.drover("cassandra", "drover", "migrate"));
    assert!(said.contains(UNCHECKED), "{said}");

    // The node no longer counts once it is in a datacenter that takes no part in the quorum.
    node.execute(&["UPDATE system.peers SET data_center = 'far' WHERE peer = '127.0.0.2'"])
        .await;
    let counts_with = |name: &str, value: &str| {
        let mut migrate = node.drover("cassandra", "drover", "migrate");
        migrate.env(name, value);
        String::from_utf8_lossy(&migrate.output().unwrap().stderr).contains(UNCHECKED)
    };
    assert!(!counts_with("DROVER_SCYLLA_DATACENTER", "datacenter1"));
    assert!(counts_with("DROVER_SCYLLA_DATACENTER", "far"));
    assert!(!counts_with("DROVER_SCYLLA_CONSISTENCY", "quorum"));

    node.execute(&[&format!("ALTER KEYSPACE drover WITH {REPLICATION}")])
        .await;
    assert!(counts_with("DROVER_SCYLLA_CONSISTENCY", "quorum"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn migrate_and_import_warn_of_tables_without_the_options_that_erase() {
    let guardrail = "table_properties_disallowed: [compaction]";
    let node = OwnNode::start(tempfile::tempdir().unwrap(), guardrail).await;
    node.execute(&[
        "CREATE ROLE owner WITH PASSWORD = 'owner' AND LOGIN = true",
        "GRANT ALL ON ALL KEYSPACES TO owner",
    ])
    .await;

    // A guardrail does not apply to a superuser, so these keyspaces are healthy.
    for (keyspace, arguments) in [
        ("source", "migrate"),
        ("source", "export source.tar"),
        ("copy", "import source.tar"),
    ] {
        let said = stderr_of(node.drover("cassandra", keyspace, arguments));
        assert!(!said.contains("warning"), "{arguments}: {said}");
    }

    for (keyspace, arguments) in [("migrated", "migrate"), ("imported", "import source.tar")] {
        let said = stderr_of(node.drover("owner", keyspace, arguments));
        let warning = "drover: warning: the database has refused the compaction options of table records";
        assert!(said.contains(warning), "{arguments}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a database of its own: run by tests/services/cql-tests"]
async fn a_start_and_status_advise_migrate_until_it_has_turned_off_the_compression_dictionaries() {
    const ADVICE: &str = "compression dictionaries";
    let node = OwnNode::start(tempfile::tempdir().unwrap(), "").await;
    stderr_of(node.drover("cassandra", "drover", "migrate"));
    let show = |table: &str, compressor: &str| {
        format!(
            "INSERT INTO scylla_schema.tables (keyspace_name, table_name, compression) \
             VALUES ('drover', '{table}', {{'sstable_compression': '{compressor}', 'chunk_length_in_kb': '8'}})"
        )
    };
    node.create_scylladbs_tables().await;
    node.execute(&[
        &show("records", "ZstdWithDictsCompressor"),
        &show("names", "org.apache.cassandra.io.compress.DeflateCompressor"),
        &show("control$paxos", "LZ4WithDictsCompressor"),
        "CREATE ROLE relay WITH PASSWORD = 'relay' AND LOGIN = true",
        "GRANT SELECT ON ALL KEYSPACES TO relay",
        "GRANT MODIFY ON KEYSPACE drover TO relay",
    ])
    .await;

    let private = free_address();
    let drover = |role, arguments| {
        let mut command = node.drover_as_on_scylladb(role, "drover", arguments);
        command.env("WEALD_RELAY_OBSERVABILITY_LISTEN", &private);
        command
    };
    let status = || String::from_utf8(drover("relay", "status").output().unwrap().stdout).unwrap();
    let (_relay, log) = node.start_relay(drover("relay", "serve"));
    assert!(
        log.contains(ADVICE) && log.contains("run drover migrate"),
        "{log}"
    );
    assert!(status().contains(ADVICE), "{}", status());

    assert_fails(drover("relay", "migrate"), 78, "a role that may alter it");
    let said = stderr_of(drover("cassandra", "migrate"));
    assert!(said.contains("may remain"), "{said}");
    let records = node.compression_of("records").await;
    assert!(records["class"].ends_with(".ZstdCompressor"), "{records:?}");
    assert_eq!(records["chunk_length_in_kb"], "8");
    assert!(node.compression_of("names").await["class"].ends_with(".LZ4Compressor"));

    node.execute(&[&show("records", &records["class"])]).await;
    until(|| status().contains(r#""advice":null"#));
}
