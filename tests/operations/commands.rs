//! Commands with the wrong folder, user or invite, and `workspace remove`.

use crate::assert_ends;
use drover_client::{Connection, Error, Hello, SealedEnvelope};
use drover_media::time::WallTime;
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, RealmId, Store as _, wait};
use drover_test_support::relay::{Relay, banner, program, settings};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;

#[test]
fn a_stray_data_folder_is_refused_while_the_relay_runs_elsewhere() {
    let (relay, mut stray) = (Relay::start(&[]), Relay::start(&[]));
    stray.kill();
    for arguments in [["workspace", "list"], ["snapshot", "copy"]] {
        let both = format!(
            "{}, and its store is not the one in {}",
            relay.private_address(),
            stray.data.path().display()
        );
        assert_ends(
            relay
                .prepare(&arguments)
                .env("DROVER_DATA_DIR", stray.data.path()),
            69,
            &both,
        );
    }
}

#[test]
fn a_snapshot_that_only_the_relay_can_see_fails() {
    let (relay, elsewhere) = (Relay::start(&[]), tempfile::tempdir().unwrap());
    // Like a private /tmp, this path is another folder for each process.
    assert_ends(
        relay
            .prepare(&["snapshot", "/proc/self/cwd/copy"])
            .current_dir(&elsewhere),
        74,
        "not visible",
    );
}

#[test]
fn check_config_warns_of_what_is_probably_a_mistake() {
    let relay = Relay::start(&[]);
    assert_ends(
        &mut relay.prepare(&["--check-config", "other.toml"]),
        0,
        "ignoring the argument \"other.toml\"",
    );
    assert_ends(
        relay
            .prepare(&["--check-config"])
            .env_remove("WEALD_RELAY_HOSTNAME"),
        0,
        "HOSTNAME is not set",
    );
}

#[test]
#[ignore = "needs the right to change user"]
fn a_data_folder_of_root_is_refused_naming_the_owner() {
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = std::process::Command::new(program());
    settings(&mut command, folder.path(), "127.0.0.1:0", "127.0.0.1:0", &[]);
    assert_ends(command.uid(65534), 78, "is owned by root");
    let relay = Relay::start(&[]);
    fs::set_permissions(&relay.data, fs::Permissions::from_mode(0o777)).unwrap();
    for command in [
        &["export", "a.tar"][..],
        &["workspace", "list"],
        &["verify"],
        &["--check-config"],
        &["snapshot", "copy"],
    ] {
        assert_ends(relay.prepare(command).uid(65534), 78, "is owned by root");
    }
    assert_ends(
        relay
            .prepare(&["federation", "edge"])
            .env("DROVER_FEDERATION_KEY_FILE", "operator.key")
            .uid(65534),
        78,
        "is owned by root",
    );
    assert_ends(
        relay
            .prepare(&["--check-config"])
            .env("DROVER_DATA_DIR", "new")
            .env("DROVER_TRUESEAL_KEYPAIR_PATH", folder.path().join("key"))
            .uid(65534),
        0,
        "cannot be created",
    );
}

#[test]
fn conform_takes_a_pasted_invite_and_reports_a_full_relay() {
    let relay = Relay::start(&[("WEALD_RELAY_MAX_CONNECTIONS", "8")]);
    let (link, code) = (format!("<{}?utm=x>.", relay.link), relay.code.replace('-', "–"));
    assert_ends(
        &mut relay.prepare(&[
            "conform",
            &relay.url().to_string(),
            "--invite",
            &link,
            "--code",
            &code,
        ]),
        75,
        "the relay is full",
    );
}

#[test]
fn an_expired_first_invite_is_not_printed() {
    let mut relay = Relay::start(&[]);
    relay.kill();
    let folder = relay.data.path().join("store");
    fs::remove_dir_all(&folder).unwrap();
    let realm = RealmId("ws:relay.example".into());
    let in_1970 = drover_engine::weald::bootstrap::mint(&realm, WallTime::from_ms(1), true)
        .unwrap()
        .into_batch();
    let store = Embedded::open(&folder).unwrap();
    wait(|done| store.commit(Partition::main(realm), Generation::FIRST, in_1970, done)).unwrap();
    drop(store);
    relay.restart();
    assert!(
        relay.has_said("has expired")
            && relay.has_said("drover workspace invite")
            && !relay.has_said("/join/")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_workspace_is_gone_and_its_neighbour_is_not() {
    let mut relay = Relay::start(&[]);
    let endpoint = relay.endpoint();
    let mut teams = Vec::new();
    for name in ["team", "team.b"] {
        let lines: Vec<_> = relay
            .command(&["workspace", "new", name])
            .lines()
            .map(String::from)
            .collect();
        let (workspace, device) = relay.found_with(&banner(&lines).unwrap(), &[]).await;
        let hello = Hello::groups([workspace.root()]);
        let mut connection = Connection::connect(&endpoint, &device, &hello).await.unwrap();
        connection
            .send_envelope(&SealedEnvelope::new(workspace.root(), 1, vec![1]).unwrap())
            .await
            .unwrap();
        let blob = relay
            .data
            .path()
            .join(format!("blobs/ws:{name}/{0}/{0}", "ab".repeat(32)));
        fs::create_dir_all(blob.parent().unwrap()).unwrap();
        fs::write(&blob, "sealed").unwrap();
        teams.push((device, hello, blob));
    }
    let remove = ["workspace", "remove", "team", "--yes"];
    assert_ends(&mut relay.prepare(&remove), 69, "stop the relay");
    relay.kill();
    assert_ends(&mut relay.prepare(&remove[..3]), 64, "nothing was removed");
    relay.command(&remove);
    assert_ends(&mut relay.prepare(&remove), 64, "no workspace");

    let store = Embedded::open(&relay.data.path().join("store")).unwrap();
    let streams = wait(|done| store.streams(None, None, 9, done)).unwrap();
    assert_eq!(streams.iter().filter(|stream| !stream.is_empty).count(), 1);
    drop(store);
    relay.restart();
    for ((device, hello, blob), stays) in teams.iter().zip([false, true]) {
        assert_eq!(blob.exists(), stays);
        match Connection::connect(&endpoint, device, hello).await {
            Err(Error::Refused(refusal)) => {
                assert!(!stays && refusal.to_string().starts_with("denied/"), "{refusal}")
            }
            other => assert!(stays && other.is_ok()),
        }
    }
    assert!(
        relay
            .command(&["workspace", "new", "team"])
            .contains("invite code")
    );
}

#[test]
fn the_check_of_open_files_counts_the_shards() {
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_SHARDS", "64");
    let (code, said) = relay.kill_and_fail_to_start_in("ulimit -n 256");
    assert!(code == Some(69) && said.contains("64 shards"), "{said}");
}

#[test]
fn mistaken_default_store_is_neither_created_nor_used() {
    let (mut relay, here) = (Relay::start(&[]), tempfile::tempdir().unwrap());
    let run = |relay: &Relay, line: &str, code, mention| {
        let mut command = relay.prepare(&line.split(' ').collect::<Vec<_>>());
        command
            .env_remove("DROVER_DATA_DIR")
            .env_remove("WEALD_RELAY_DATABASE_URL");
        assert_ends(command.current_dir(&here), code, mention);
    };
    relay.kill();
    run(&relay, "export a.tar", 78, "no store");
    assert_eq!(fs::read_dir(&here).unwrap().count(), 0);
    run(&relay, "migrate", 0, "");
    run(&relay, "export a.tar", 0, "");
    relay.restart();
    for line in [
        "blob orphans --delete",
        "export b.tar",
        "import --replace a.tar",
        "migrate",
        "federation log",
    ] {
        run(&relay, line, 69, "its store is not the one in");
    }
    let mut named = relay.prepare(&["import", "a.tar"]);
    named
        .env("DROVER_DATA_DIR", "second")
        .env_remove("WEALD_RELAY_DATABASE_URL");
    assert_ends(named.current_dir(&here), 0, "");
}

#[test]
fn mistaken_move_of_the_store_is_logged_with_its_folder() {
    let here = tempfile::tempdir().unwrap();
    let store = here.path().join("srv1/drover/production/store");
    let relay = Relay::start(&[(
        "WEALD_RELAY_DATABASE_URL",
        &format!("file://{}/", store.display()),
    )]);
    fs::rename(&store, here.path().join("moved")).unwrap();
    crate::until(|| relay.prepare(&["status"]).output().is_ok() && relay.has_said("moved or replaced"));
    let log = relay.log();
    let line = log
        .lines()
        .find(|line| line.contains("moved or replaced"))
        .unwrap();
    assert!(line.contains(store.to_str().unwrap()), "{line}");
}

#[test]
fn mistaken_blob_folder_and_port_get_warnings() {
    let relay = Relay::start(&[]);
    let missing = format!("file://{}/missing", relay.data.path().display());
    for (name, value, warning) in [
        ("WEALD_RELAY_STORAGE_URL", &*missing, "will not start"),
        ("WEALD_RELAY_HOSTNAME", "a.example:99999", "no valid port"),
    ] {
        assert_ends(relay.prepare(&["--check-config"]).env(name, value), 0, warning);
    }
}

#[test]
fn mistaken_scheme_trust_and_public_url_are_explained() {
    let here = tempfile::tempdir().unwrap();
    let (files, other) = (crate::certificate(here.path()), here.path().join("other.pem"));
    let mut authority = rcgen::CertificateParams::default();
    authority
        .distinguished_name
        .push(rcgen::DnType::CommonName, "another authority");
    fs::write(
        &other,
        authority
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .pem(),
    )
    .unwrap();
    // Bound but not listening, so it refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = closed.local_addr().unwrap();
    let public = format!("http://{closed}");
    let relay = Relay::start(
        &[
            &crate::tls_settings(&files)[..],
            &[("DROVER_PUBLIC_URL", &public)],
        ]
        .concat(),
    );
    let put = |scheme: &str| {
        let url = format!("{scheme}://localhost:{}", relay.url().port());
        relay.prepare(&[
            "put",
            &files[0],
            "--url",
            &url,
            "--invite",
            &relay.link,
            "--code",
            &relay.code,
        ])
    };
    assert_ends(put("wss").env("SSL_CERT_FILE", &other), 69, "--ca FILE");
    assert_ends(&mut put("ws"), 69, "wss://");
    let hint = format!(
        "port {}, where the relay's object URLs lead (check its DROVER_PUBLIC_URL",
        closed.port()
    );
    assert_ends(put("wss").args(["--ca", &files[0]]), 69, &hint);
}

#[test]
fn conform_accepts_the_high_numbers_of_a_restored_relay() {
    let mut relay = Relay::start(&[]);
    relay.command(&["export", "relay.tar"]);
    relay.kill();
    relay.command(&["import", "--replace", "relay.tar"]);
    relay.restart();
    let url = relay.url().to_string();
    relay.command(&[
        "conform",
        &url,
        "--only",
        "send.seq",
        "--invite",
        &relay.link,
        &relay.code,
    ]);
}

#[test]
fn conform_passes_over_the_used_invites_of_a_log() {
    let relay = Relay::start(&[]);
    let (url, mut log) = (relay.url().to_string(), String::new());
    for name in ["one", "two"] {
        log += &relay.command(&["workspace", "new", name]);
        std::fs::write(relay.data.path().join("check.log"), &log).unwrap();
        relay.command(&[
            "conform",
            &url,
            "--only",
            "send.seq",
            "--bootstrap-from-log",
            "check.log",
        ]);
    }
}

#[test]
fn an_interrupted_copy_can_be_repeated() {
    let relay = Relay::start(&[]);
    let snapshot = relay.data.path().join("copy");
    std::fs::create_dir_all(snapshot.join("log")).unwrap();
    std::fs::write(snapshot.join("CREATING"), "copy").unwrap();
    assert!(relay.command(&["snapshot", "copy"]).starts_with("copied"));
}

#[test]
fn commands_show_the_text_of_a_refused_upgrade() {
    let relay = Relay::start(&[("WEALD_RELAY_TRUSTED_PROXY_HOPS", "2")]);
    let url = relay.url().to_string();
    for command in [&["put", "blob.key", "--url"][..], &["conform"]] {
        assert_ends(
            relay
                .prepare(command)
                .args([&url, "--invite", &relay.link, &relay.code]),
            69,
            "forwarded chain is not trusted",
        );
    }
    assert!(
        !relay.data.path().join("drover-device.json").exists(),
        "it would keep a URL that never worked"
    );
}
