//! The program on a CQL database: its commands, and crashes of the database.

mod one_node;

use crate::crash::{Failure, crash_under_load};
use drover_client::wire::error::Code;
use drover_client::wire::frame::Frame;
use drover_client::{Connection, Hello, SealedEnvelope};
use drover_test_support::relay::{CASSANDRA, Process, Relay, free_address, program, settings, test_database};
use drover_test_support::wait::until;
use std::assert_matches;
use std::process::Command;
use std::time::{Duration, Instant};

const URL: &str = "WEALD_RELAY_DATABASE_URL";

fn cassandra(action: &str) {
    assert!(Command::new(CASSANDRA).arg(action).status().unwrap().success());
}

fn await_readiness(relay: &Relay, status: &str) -> Duration {
    let began = Instant::now();
    let line = format!("HTTP/1.1 {status}");
    until(|| relay.private("/readyz").starts_with(&line));
    began.elapsed()
}

fn assert_fails(mut command: Command, code: i32, mention: &str) {
    let done = command.output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.code() == Some(code) && said.contains(mention),
        "{}: {said}",
        done.status
    );
}

/// Runs a command that must succeed, and returns its standard error.
fn stderr_of(mut command: Command) -> String {
    let done = command.output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(done.status.success(), "{}: {said}", done.status);
    said
}

#[test]
fn what_cannot_work_on_a_database_says_why() {
    let data = tempfile::tempdir().unwrap();
    let url = [(URL.into(), format!("scylla://{}/relay", free_address()))];
    let hosted = [
        ("WEALD_RELAY_PROFILE", "hosted"),
        ("WEALD_RELAY_MIN_ENC", "mls"),
        ("DROVER_SCYLLA_REPLICATION", "2"),
    ];
    let login = [
        ("DROVER_SCYLLA_USER", "relay"),
        ("DROVER_SCYLLA_PASSWORD", "secret"),
        ("DROVER_SCYLLA_TLS", "off"),
    ];
    let login_without_choice = &login[..2];
    let choose = "DROVER_SCYLLA_TLS must be set";
    for (arguments, env, code, mention) in [
        ("serve", &[][..], 69, "cannot connect"),
        ("serve", &login, 69, "cannot connect"),
        ("serve", login_without_choice, 78, choose),
        ("--check-config", login_without_choice, 78, choose),
        ("migrate", login_without_choice, 78, choose),
        ("export backup.tar", login_without_choice, 78, choose),
        ("migrate", &[], 69, "cannot connect"),
        ("verify", &[], 78, "nodetool"),
        ("snapshot copy", &[], 78, "drover export"),
        ("snapshot copy", &[], 78, "drover node raise-floors"),
        ("repair copy", &[], 78, "nodetool repair"),
        ("--check-config", &hosted, 78, "at least 3"),
        (
            "--check-config",
            &[("DROVER_SCYLLA_USER", "relay")],
            78,
            "DROVER_SCYLLA_PASSWORD",
        ),
        (
            "--check-config",
            &[("DROVER_SCYLLA_CA_FILE", "ca.pem")],
            78,
            "must be on",
        ),
    ] {
        let mut command = Command::new(program());
        settings(&mut command, data.path(), "127.0.0.1:0", "127.0.0.1:0", &url);
        command.args(arguments.split(' ')).envs(env.iter().copied());
        assert_fails(command, code, mention);
    }
}

#[test]
fn a_password_for_a_database_that_is_not_in_use_needs_no_choice_of_tls() {
    let login = [
        ("DROVER_SCYLLA_USER", "relay"),
        ("DROVER_SCYLLA_PASSWORD", "secret"),
    ];
    await_readiness(&Relay::start_embedded(&login), "200");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn commands_work_beside_a_relay_and_after_it() {
    test_database().expect("DROVER_TEST_CQL is set");
    let mut relay = Relay::start(&[]);
    assert!(relay.has_said("no store found"));
    assert!(relay.metric(r#"drover_database_nodes{commit_log="synced"}"#) > 0);
    assert!(relay.command(&["migrate"]).contains("up to date"));
    assert!(
        relay
            .command(&["workspace", "new", "beside.example"])
            .contains("invite link")
    );
    assert!(relay.command(&["workspace", "list"]).contains("beside.example"));
    assert!(relay.metric("weald_relay_scylla_conditional_seconds_count") > 0);
    assert!(relay.metric("weald_relay_db_pool_connections") > 0);
    let mut rival = relay.prepare(&["serve"]);
    rival.env("DROVER_DATA_DIR", relay.data.path().join("rival"));
    assert_fails(rival, 69, "another process is using this keyspace");
    relay.kill();
    relay.command(&["workspace", "new", "after.example"]);
    assert!(relay.command(&["workspace", "list"]).contains("after.example"));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_start_that_cannot_check_for_a_restored_database_says_so() {
    const WARNING: &str = "may not notice a restored database";
    test_database().expect("DROVER_TEST_CQL is set");
    let mut relay = Relay::start(&[]);
    assert!(!relay.has_said(WARNING));
    relay.stop();

    let files = std::fs::read_dir(relay.data.path()).unwrap();
    let mut paths = files.map(|file| file.unwrap().path());
    let witness = paths.find(|path| path.extension() == Some("seen".as_ref()));
    std::fs::write(witness.unwrap(), "damaged").unwrap();
    relay.restart();
    assert!(relay.has_said(WARNING));

    relay.restart_cleanly();
    assert!(!relay.has_said(WARNING));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn an_archive_moves_a_relay_to_the_embedded_store_and_back() {
    test_database().expect("DROVER_TEST_CQL is set");
    let mut relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let embedded = format!("file://{}/embedded", relay.data.path().display());
    let mut seqs = Vec::new();
    for (round, next) in [Some(embedded), relay.database.clone(), None]
        .into_iter()
        .enumerate()
    {
        let mut connection =
            Connection::connect(&relay.endpoint(), &founder, &Hello::groups([workspace.root()]))
                .await
                .unwrap();
        let earlier = std::mem::take(&mut seqs);
        // All but the last are duplicates, which keep their numbers.
        for n in 0..=round {
            let envelope = SealedEnvelope::new(workspace.root(), 1, vec![n as u8]).unwrap();
            seqs.push(connection.send_envelope(&envelope).await.unwrap().seq);
        }
        assert!(
            seqs.starts_with(&earlier) && seqs.is_sorted_by(|a, b| a + 1 < *b),
            "{seqs:?}"
        );
        let Some(url) = next else { break };
        let archive = format!("{round}.tar");
        relay.command(&["export", "--out", &archive]);
        relay.kill();
        relay.set(URL, &url);
        relay.command(&["import", "--from", &archive, "--replace"]);
        relay.restart();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "kills the database: run by tests/services/cql-tests"]
async fn one_node_an_outage_is_backpressure_and_ends_without_a_restart() {
    let relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let mut connection = Connection::connect(&relay.endpoint(), &founder, &Hello::groups([workspace.root()]))
        .await
        .unwrap();
    let envelope = SealedEnvelope::new(workspace.root(), 1, vec![1]).unwrap();
    cassandra("kill");
    await_readiness(&relay, "503");
    connection
        .send(&Frame::Send {
            envelope: &envelope.encode(),
        })
        .await
        .unwrap();
    let answer = connection.recv().await.unwrap();
    assert_matches!(
        answer.frame(),
        Ok(Frame::Error {
            code: Code::Backpressure,
            ..
        })
    );
    cassandra("revive");
    println!("ready {:?} after the database", await_readiness(&relay, "200"));
    assert_eq!(connection.send_envelope(&envelope).await.unwrap().seq, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "kills the database: run by tests/services/cql-tests"]
async fn one_node_killing_the_database_or_both_loses_nothing() {
    crash_under_load(2, Failure::Store, |relay, round| {
        cassandra("kill");
        if round == 1 {
            relay.kill();
        }
        cassandra("revive");
        if round == 1 {
            relay.restart();
        }
        await_readiness(relay, "200");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "kills a database node: run by tests/services/cql-tests 3"]
async fn three_nodes_killing_one_loses_nothing_and_writes_go_on() {
    crash_under_load(2, Failure::Store, |relay, round| {
        // The second round writes to, and recovers from, the two nodes that are left.
        if round == 0 {
            cassandra("kill")
        } else {
            relay.kill_and_restart()
        }
        await_readiness(relay, "200");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "suspends a database node: run by tests/services/cql-tests 3"]
async fn three_nodes_a_relay_starts_while_one_is_silent() {
    struct Suspension;
    impl Drop for Suspension {
        fn drop(&mut self) {
            cassandra("resume");
        }
    }
    let mut relay = Relay::start(&[]);
    relay.stop();

    // The last node is suspended. It has the first one's port, and is a contact point too.
    let url = relay.database.clone().unwrap();
    let first = test_database().unwrap();
    let contact_points = format!("{},{first}", first.replace("127.0.0.1", "127.0.0.3"));
    relay.set(URL, &url.replace(&first, &contact_points));
    cassandra("pause");
    let _suspension = Suspension;

    let began = Instant::now();
    relay.restart();
    println!("started in {:?}", began.elapsed());
    assert!(relay.has_said("a database node does not answer"));
    assert!(relay.has_said(one_node::UNCHECKED) && !relay.has_said(one_node::IS_PERIODIC));
    await_readiness(&relay, "200");
    relay.found(&[]).await;
}

#[test]
#[ignore = "needs openssl"]
fn a_certificate_without_extensions_is_refused_with_what_it_lacks() {
    Command::new("openssl")
        .arg("version")
        .output()
        .expect("openssl is installed");
    let folder = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str| {
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(&folder);
        command
    };
    let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for step in [
        format!("req -x509 {new_key} -subj /CN=ca -keyout ca.key -out ca.pem"),
        format!("req -new {new_key} -subj /CN=127.0.0.1 -keyout db.key -out db.csr"),
        "x509 -req -in db.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out db.crt".into(),
    ] {
        assert!(openssl(&step).output().unwrap().status.success(), "{step}");
    }
    let address = free_address();
    let mut server = openssl(&format!(
        "s_server -quiet -www -accept {address} -cert db.crt -key db.key"
    ));
    let _server = Process(server.spawn().unwrap());
    until(|| std::net::TcpStream::connect(&address).is_ok());

    let env = [
        (URL, &*format!("scylla://{address}/relay")),
        ("DROVER_SCYLLA_TLS", "on"),
        ("DROVER_SCYLLA_CA_FILE", "ca.pem"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut migrate = Command::new(program());
    settings(&mut migrate, folder.path(), "127.0.0.1:0", "127.0.0.1:0", &env);
    migrate.arg("migrate");
    assert_fails(migrate, 69, "subjectAltName = IP:");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "suspends the database: run by tests/services/cql-tests"]
async fn one_node_a_stalled_database_pushes_back_on_the_socket() {
    const OFFERED: u32 = 8192;
    let relay = Relay::start(&[
        ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "1000000000000"),
        ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "1000000"),
        ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "0"),
        ("WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE", "0"),
        ("DROVER_SCYLLA_TIMEOUT", "60s"),
    ]);
    let (workspace, founder) = relay.found(&[]).await;
    let mut connection = Connection::connect(&relay.endpoint(), &founder, &Hello::groups([workspace.root()]))
        .await
        .unwrap();
    let envelope =
        |n: u32| SealedEnvelope::new(workspace.root(), 1, n.to_be_bytes().repeat(64 << 10)).unwrap();
    connection.send_envelope(&envelope(OFFERED)).await.unwrap();
    let memory = || relay.metric("process_resident_memory_bytes");
    let before = memory();
    cassandra("pause");
    let mut taken = 0;
    while taken < OFFERED {
        let frame = Frame::Send {
            envelope: &envelope(taken).encode(),
        };
        // Blocking has no event of its own.
        match tokio::time::timeout(Duration::from_secs(1), connection.send(&frame)).await {
            Ok(Ok(())) => taken += 1,
            Ok(Err(_)) => taken = OFFERED,
            Err(_) => break,
        }
    }
    let gained_mib = memory().saturating_sub(before) >> 20;
    cassandra("resume");
    println!("the relay read {taken} envelopes of 256 KiB and gained {gained_mib} MiB");
    assert!((1..OFFERED).contains(&taken) && gained_mib < 200);
    await_readiness(&relay, "200");
}
