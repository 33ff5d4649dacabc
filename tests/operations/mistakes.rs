//! Folders that went missing, settings that cannot start, and files and paths as people save and type them.

use crate::{assert_ends, certificate, tls_settings, until};
use drover_test_support::relay::{Relay, banner, free_address};
use rustix::process::Signal;
use std::fs;
use std::net::{TcpListener, UdpSocket};

#[test]
fn a_missing_or_replaced_blob_folder_is_noticed() {
    let mut relay = Relay::start(&[]);
    let [blobs, away] = ["blobs", "away"].map(|name| relay.data.path().join(name));
    fs::rename(&blobs, &away).unwrap();
    assert_ends(
        &mut relay.prepare(&["export", "all.tar"]),
        69,
        "the folder is missing",
    );
    relay.command(&["export", "--database-only", "records.tar"]);
    fs::create_dir(&blobs).unwrap();
    until(|| relay.private("/readyz").starts_with("HTTP/1.1 503"));
    until(|| relay.has_said("moved or replaced") && relay.has_said(blobs.to_str().unwrap()));
    fs::rename(&away, &blobs).unwrap();
    until(|| relay.private("/readyz").starts_with("HTTP/1.1 200"));
    relay.kill();
    fs::remove_dir_all(&blobs).unwrap();
    relay.restart();
    assert!(relay.has_said("no blob folder found"));
}

#[test]
fn a_huge_file_is_refused_as_settings_key_or_certificate() {
    const REFUSAL: &str = "larger than 16 MiB";
    let relay = Relay::start(&[]);
    let files = certificate(relay.data.path());
    let huge = fs::File::create(relay.data.path().join("huge")).unwrap();
    huge.set_len(17 << 20).unwrap();

    let url = relay.url().to_string();
    for (line, code) in [
        ("--config huge --check-config".to_owned(), 78),
        (format!("conform {url} --ca huge --bootstrap-from-log huge"), 64),
        (format!("bench media --url {url} --keys huge"), 69),
    ] {
        assert_ends(
            &mut relay.prepare(&Vec::from_iter(line.split(' '))),
            code,
            REFUSAL,
        );
    }

    for setting in ["DROVER_TLS_CERT_FILE", "DROVER_TLS_KEY_FILE"] {
        let mut check = relay.prepare(&["--check-config"]);
        check.envs(tls_settings(&files)).env(setting, "huge");
        assert_ends(&mut check, 78, REFUSAL);
    }
}

#[test]
fn migrate_verify_and_repair_in_the_wrong_folder_say_so() {
    let relay = Relay::start(&[]);
    assert_ends(
        relay.prepare(&["migrate"]).env("DROVER_DATA_DIR", "drover-data"),
        0,
        "no store found",
    );
    for command in [&["verify"][..], &["repair", "rescued"]] {
        assert_ends(
            relay.prepare(command).env_remove("DROVER_DATA_DIR"),
            69,
            "its store is not the one in",
        );
    }
}

#[test]
fn a_new_trueseal_key_is_announced_and_one_saved_by_an_editor_is_kept() {
    let any = "127.0.0.1:0";
    let mut relay = Relay::start(&[
        ("DROVER_TRUESEAL_KEYPAIR_PATH", "key"),
        ("DROVER_TRUESEAL_LISTEN_RECEIVE", any),
        ("DROVER_TRUESEAL_LISTEN_PUSH", any),
        ("DROVER_TRUESEAL_LISTEN_HEALTH", any),
    ]);
    assert!(relay.has_said("no TrueSeal key found"));
    let key = relay.data.path().join("key");
    fs::write(&key, format!("\u{feff}{}", fs::read_to_string(&key).unwrap())).unwrap();
    relay.kill_and_restart();
    assert!(!relay.has_said("no TrueSeal key found"));
    assert_ends(
        relay
            .prepare(&["trueseal", "pubkey"])
            .env("DROVER_TRUESEAL_KEYPAIR_PATH", "typo"),
        0,
        "creating a new one",
    );
}

#[test]
fn the_check_refuses_what_cannot_start() {
    let relay = Relay::start(&[("DROVER_SKALD", "on"), ("PORT", "\"0\"\r")]);
    for (name, value, cause) in [
        (
            "DROVER_SKALD_LISTEN",
            &*relay.private_address(),
            "WEALD_RELAY_OBSERVABILITY_LISTEN",
        ),
        ("DROVER_PLAIN_LISTEN", &*relay.address(), "WEALD_RELAY_LISTEN"),
        ("DROVER_DATA_DIR", "operator.key", "is a file"),
        ("DROVER_QUIC_QLOG_DIR", "operator.key/traces", "is a file"),
        ("DROVER_PUBLIC_URL", "https://$HOST", "not expanded"),
    ] {
        for (command, mention) in [("--check-config", name), ("serve", cause)] {
            assert_ends(relay.prepare(&[command]).env(name, value), 78, mention);
        }
    }
    fs::write(relay.data.path().join("relay.toml"), "[tls]\ncert_file = 'x'").unwrap();
    assert_ends(
        &mut relay.prepare(&["--check-config"]),
        78,
        "tls_cert_file under [relay]",
    );
}

#[test]
fn path_arguments_are_cleaned_or_refused() {
    let relay = Relay::start(&[]);
    for command in ["snapshot", "export"] {
        assert_ends(&mut relay.prepare(&[command, "~/copy"]), 64, "not expanded");
        let path = relay.data.path().join(command);
        relay.command(&[command, &format!("file://{}", path.display())]);
        assert!(path.exists());
    }
    let link = relay.data.path().join("link");
    std::os::unix::fs::symlink("export", &link).unwrap();
    relay.command(&["export", "link"]);
    assert!(link.is_symlink());
}

#[test]
fn put_takes_a_joined_ca_file_and_explains_a_wrong_code() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = folders.each_ref().map(|folder| certificate(folder.path()));
    let relay = Relay::start(&tls_settings(&files[1]));
    let joined = files.map(|[cert, _]| format!("\u{feff}{}", fs::read_to_string(cert).unwrap().trim()));
    fs::write(relay.data.path().join("ca.pem"), joined.concat()).unwrap();
    let url = format!("wss://{}", relay.address().replace("127.0.0.1", "localhost"));
    let mut put = relay.prepare(&[
        "put",
        "ca.pem",
        "--ca",
        "ca.pem",
        "--url",
        &url,
        "--invite",
        &relay.link,
        "AAAA-AAAA-AAAA",
    ]);
    assert_ends(&mut put, 64, "the code is wrong");
    assert!(!relay.data.path().join("drover-device.json").exists());
}

#[test]
fn put_can_be_repeated_and_spends_no_invite_on_a_used_device_file() {
    let mut relay = Relay::start(&[]);
    let other = relay.command(&["workspace", "new", "other"]);
    let other = banner(&Vec::from_iter(other.lines().map(String::from))).unwrap();
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill_and_restart();
    let put = |link, code| {
        relay.prepare(&[
            "put",
            "blob.key",
            "--url",
            &relay.url().to_string(),
            "--invite",
            link,
            code,
        ])
    };
    for _ in 0..2 {
        assert_ends(&mut put(&relay.link, &relay.code), 0, "");
    }
    assert_ends(&mut put(&other.link, &other.code), 64, "--device");
    assert_ends(
        put(&other.link, &other.code).args(["--device", "other.json"]),
        0,
        "",
    );
}

#[test]
fn sighup_names_a_changed_setting_of_a_quic_profile() {
    let mut relay = Relay::start(&[("WEALD_RELAY_TLS", "dev")]);
    let file = relay.data.path().join("relay.toml");
    let profile = "[quic.profile.second]\nlisten = '127.0.0.1:0'\n";
    fs::write(&file, profile).unwrap();
    relay.kill_and_restart();
    fs::write(&file, format!("{profile}congestion = 'bbr'")).unwrap();
    relay.signal(Signal::HUP);
    until(|| relay.has_said("DROVER_QUIC_CONGESTION has changed"));
}

#[test]
fn a_key_that_changed_while_the_relay_was_stopped_is_announced_once() {
    let folder = tempfile::tempdir().unwrap();
    let mut relay = Relay::start(&tls_settings(&certificate(folder.path())));
    assert!(!relay.has_said("new key"));
    relay.kill();
    certificate(folder.path());
    relay.restart();
    assert!(relay.has_said("new key"));
    relay.kill_and_restart();
    assert!(!relay.has_said("new key"));
}

#[test]
fn conform_tells_a_full_skald_relay_from_a_broken_one() {
    let relay = Relay::start(&[("DROVER_SKALD", "on"), ("DROVER_SKALD_MAX_CONNECTIONS", "1")]);
    assert_ends(
        &mut relay.prepare(&["conform", "skald", &format!("ws://{}", relay.address())]),
        75,
        "full",
    );
}

#[test]
fn an_empty_mount_point_is_not_taken_for_the_object_store() {
    let mut relay = Relay::start(&[]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill_and_restart();
    relay.command(&[
        "put",
        "blob.key",
        "--url",
        &relay.url().to_string(),
        "--invite",
        &relay.link,
        &relay.code,
    ]);
    relay.command(&["export", "all.tar"]);
    let blobs = relay.data.path().join("blobs");
    fs::remove_dir_all(&blobs).unwrap();
    fs::create_dir(&blobs).unwrap();
    assert_ends(&mut relay.prepare(&["export", "all.tar"]), 69, "lacks objects");
    relay.kill_and_restart();
    until(|| relay.has_said("lacks objects"));
}

#[test]
fn the_hop_count_locks_nobody_out_of_another_protocols_port() {
    let address = drover_test_support::relay::free_address();
    let relay = Relay::start(&[
        ("WEALD_RELAY_TRUSTED_PROXY_HOPS", "1"),
        ("DROVER_SKALD", "on"),
        ("DROVER_SKALD_LISTEN", &address),
    ]);
    relay.command(&["conform", "skald", &format!("ws://{address}"), "--patience", "60"]);
}

#[test]
fn a_key_in_place_of_its_file_name_is_not_printed() {
    let relay = Relay::start(&[]);
    assert_ends(
        relay
            .prepare(&["federation", "edge"])
            .env("DROVER_FEDERATION_KEY_FILE", r#"{"seed":"00"}"#),
        78,
        "read: JSON instead of a path:",
    );
}

#[test]
fn a_restart_says_what_to_do_about_a_lost_code() {
    let mut relay = Relay::start(&[]);
    relay.kill_and_restart();
    assert!(relay.has_said("if it is lost, run: drover workspace invite"));
}

#[test]
fn a_clash_with_the_default_port_names_both_settings() {
    let relay = Relay::start(&[]);
    for command in ["--check-config", "serve"] {
        let mut command = relay.prepare(&[command]);
        command.env_remove("WEALD_RELAY_LISTEN").envs([
            ("DROVER_TRUESEAL_KEYPAIR_PATH", "key"),
            ("DROVER_TRUESEAL_LISTEN_PUSH", ":8443"),
        ]);
        assert_ends(
            &mut command,
            78,
            "LISTEN_PUSH must be another address than WEALD_RELAY_LISTEN",
        );
    }
}

#[test]
#[ignore = "needs /dev/shm beside a disk"]
fn a_copy_in_memory_gets_a_warning() {
    let relay = Relay::start(&[]);
    let kind = |path: &std::path::Path| rustix::fs::statfs(path).unwrap().f_type;
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    assert_ne!(
        kind(memory.path()),
        kind(relay.data.path()),
        "the relay's data is on a disk"
    );
    let archive = memory.path().join("relay.tar");
    assert_ends(relay.prepare(&["export"]).arg(archive), 0, "lost at a restart");
}

#[test]
fn a_copy_started_beside_its_relay_leaves_its_key_and_objects_alone() {
    let mut live = Relay::start_embedded(&[]);
    live.set("DROVER_PUBLIC_URL", &format!("http://{}", live.address()));
    live.kill_and_restart();
    let url = live.url().to_string();
    let put = |file| live.command(&["put", file, "--url", &url, "--invite", &live.link, &live.code]);
    put("blob.key");
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("copy").display().to_string();
    live.command(&["snapshot", &store]);
    let unknown_to_the_copy = put("operator.key");

    let copy = Relay::start_without_invite(&[
        ("DROVER_DATA_DIR", live.data.path().to_str().unwrap()),
        ("WEALD_RELAY_DATABASE_URL", &format!("file://{store}")),
        ("WEALD_RELAY_GC_MIN_OBJECT_AGE_SECONDS", "0"),
        ("WEALD_RELAY_OPERATOR_TOKEN", "token"),
    ]);
    assert!(copy.has_said("another relay is running on this DROVER_DATA_DIR"));
    // The first passes after a restore delete nothing anyway.
    for _ in 0..6 {
        let answer = copy.private_with("POST", "/gc/sweep", "Authorization: Bearer token\r\n");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    live.command(&["workspace", "list"]);
    live.command(&["get", unknown_to_the_copy.trim(), "--url", &url]);

    // Backups stay with the first relay. Once that has stopped, the copy might be its successor.
    assert_ends(&mut live.prepare(&["export", "first.tar"]), 0, "");
    live.stop();
    assert_ends(
        &mut live.prepare(&["export", "unclear.tar"]),
        78,
        "a second relay",
    );
    drop(copy);
    assert_ends(&mut live.prepare(&["export", "warned.tar"]), 0, "a second relay");
}

#[test]
fn the_check_knows_what_stops_a_gateway_or_a_listener() {
    let relay = Relay::start(&[("WEALD_RELAY_TLS", "dev")]);
    for (name, value, code, said) in [
        (
            "DROVER_FEDERATION_EDGE_LISTEN",
            "0.0.0.0:7791",
            0,
            "must be a loopback",
        ),
        (
            "DROVER_FEDERATION_CA_FILE",
            "missing.pem",
            0,
            "a gateway would not start",
        ),
        (
            "WEALD_RELAY_LISTEN",
            "192.0.2.1:8443",
            0,
            "does not have that address",
        ),
        ("DROVER_DATA_DIR ", "data", 78, "has a blank"),
    ] {
        assert_ends(relay.prepare(&["--check-config"]).env(name, value), code, said);
    }
    relay.command(&["federation", "keygen", "main", "--key-file", "main.key"]);
    let edge = relay.command(&["federation", "keygen", "edge", "--key-file", "edge.key"]);
    let trust = [("DROVER_FEDERATION_TRUST_FILE", "trust.json")];
    assert_ends(
        relay
            .prepare(&["federation", "trust", "add", "edge", edge.trim()])
            .envs(trust),
        0,
        "",
    );
    let hub = [
        ("DROVER_FEDERATION", "on"),
        ("DROVER_FEDERATION_KEY_FILE", "main.key"),
        ("DROVER_FEDERATION_LISTEN_QUIC", &relay.address()),
    ];
    assert_ends(
        relay.prepare(&["--check-config"]).envs(trust).envs(hub),
        78,
        "where QUIC is on",
    );
    let port = relay.private_address().replace("127.0.0.1:", "");
    assert_ends(
        relay
            .prepare(&["--check-config"])
            .envs([("DROVER_SKALD", "on"), ("PORT", &port)]),
        78,
        "PORT must be another",
    );
    for (toml, hint) in [
        ("[Relay]\nshards = 1", "did you mean [relay]?"),
        ("[relay]\ncert_file = 'c'", "did you mean tls_cert_file?"),
        ("[relay]\nca_file = 'c'", "[scylla] or [federation]"),
    ] {
        fs::write(relay.data.path().join("relay.toml"), toml).unwrap();
        assert_ends(&mut relay.prepare(&["--check-config"]), 78, hint);
    }
}

#[test]
fn a_key_in_the_push_url_is_not_printed() {
    let mut relay = Relay::start(&[]);
    relay.set("WEALD_RELAY_PUSH", "on");
    relay.set("WEALD_RELAY_PUSH_URL", "https://push.example/v1/wake?key=hunter2");
    let report = relay.command(&["--check-config"]);
    assert!(report.contains("https://push.example/v1/wake") && !report.contains("hunter2"));
    assert_ends(&mut relay.prepare(&["--check-config"]), 0, "has a query");
}

#[test]
fn an_invite_to_localhost_gets_a_warning() {
    let mut relay = Relay::start(&[]);
    relay.kill();
    let mut new = relay.prepare(&["workspace", "new", "other"]);
    assert_ends(
        new.env_remove("WEALD_RELAY_HOSTNAME"),
        0,
        "WEALD_RELAY_HOSTNAME is not set",
    );
}

#[test]
fn commands_warn_of_a_folder_that_is_used_literally() {
    let mut relay = Relay::start(&[("DROVER_DATA_DIR", "data")]);
    relay.kill();
    fs::rename(relay.data.path().join("data"), relay.data.path().join("'data'")).unwrap();
    relay.set("DROVER_DATA_DIR", "'data'");
    for command in [&["verify"][..], &["workspace", "list"], &["export", "relay.tar"]] {
        assert_ends(&mut relay.prepare(command), 0, "is used literally");
    }
}

#[test]
fn a_listener_whose_port_is_taken_names_its_setting() {
    let any = "127.0.0.1:0";
    let mut relay = Relay::start_embedded(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("DROVER_QUIC", "on"),
        ("DROVER_QUIC_LISTEN", any),
        ("DROVER_SKALD", "on"),
        ("DROVER_TRUESEAL_KEYPAIR_PATH", "key"),
        ("DROVER_TRUESEAL_LISTEN_RECEIVE", any),
        ("DROVER_TRUESEAL_LISTEN_PUSH", any),
        ("DROVER_TRUESEAL_LISTEN_HEALTH", any),
        ("DROVER_FEDERATION_TRUST_FILE", "trust.json"),
    ]);
    relay.stop();

    let hub = free_address();
    let url = format!("wss://{hub}");
    let key = relay.command(&["federation", "keygen", "main", "--key-file", "hub.key"]);
    relay.command(&["federation", "trust", "add", "main", key.trim(), "--hub", &url]);
    relay.set("DROVER_FEDERATION", "on");
    relay.set("DROVER_FEDERATION_KEY_FILE", "hub.key");
    relay.set("DROVER_FEDERATION_LISTEN", &hub);

    let tcp_socket = TcpListener::bind(any).unwrap();
    let udp_socket = UdpSocket::bind(any).unwrap();
    let tcp = tcp_socket.local_addr().unwrap();
    let udp = udp_socket.local_addr().unwrap();
    for (name, taken) in [
        ("WEALD_RELAY_LISTEN", tcp),
        ("WEALD_RELAY_OBSERVABILITY_LISTEN", tcp),
        ("DROVER_PLAIN_LISTEN", tcp),
        ("DROVER_QUIC_LISTEN", udp),
        ("DROVER_SKALD_LISTEN", tcp),
        ("DROVER_TRUESEAL_LISTEN_RECEIVE", tcp),
        ("DROVER_TRUESEAL_LISTEN_PUSH", tcp),
        ("DROVER_TRUESEAL_LISTEN_HEALTH", tcp),
        ("DROVER_FEDERATION_LISTEN", tcp),
        ("DROVER_FEDERATION_LISTEN_QUIC", udp),
    ] {
        let refusal = format!("{name}: cannot listen on {taken}");
        assert_ends(
            relay.prepare(&["serve"]).env(name, taken.to_string()),
            69,
            &refusal,
        );
    }
}

#[test]
fn a_start_says_which_settings_file_it_read_or_why_it_found_none() {
    let mut relay = Relay::start_embedded(&[]);
    let folder = relay.data.path().canonicalize().unwrap();
    let file = folder.join("relay.toml");
    let assert_logged = |relay: &Relay, level: &str, text: &str| {
        let parts = [level, text, file.to_str().unwrap()];
        let log = relay.log();
        assert!(
            log.lines()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "{log}"
        );
    };
    assert_logged(&relay, "INFO", "no settings file found");

    fs::write(folder.join("drover.toml"), "").unwrap();
    relay.kill_and_restart();
    assert_logged(&relay, "WARN", "drover.toml");
    assert_ends(&mut relay.prepare(&["--check-config"]), 0, "drover.toml");

    // The scrubber would take this name for a key.
    let target = folder.join("Volume-0123456789abcdef");
    std::os::unix::fs::symlink(&target, &file).unwrap();
    relay.kill_and_restart();
    assert_logged(&relay, "WARN", target.to_str().unwrap());

    fs::write(&target, "").unwrap();
    relay.kill_and_restart();
    assert_logged(&relay, "INFO", "read the settings file");

    fs::remove_file(&target).unwrap();
    relay.signal(Signal::HUP);
    until(|| relay.has_said("no settings file found"));
}

#[test]
fn advice_about_settings_passes_the_scrubber() {
    for format in ["json", "text"] {
        let relay = Relay::start_embedded(&[
            ("WEALD_RELAY_LOG_FORMAT", format),
            ("DROVER_FEDERATION_TRUST_FILE", "trust.json"),
            ("DROVER_SCYLLA_CONSISTENCY", "quorum"),
            ("DROVER_S3_PUBLIC_ENDPOINT", "https://files.example"),
        ]);
        fs::write(relay.data.path().join("relay.toml"), "[relay]\ncalls = 'on'").unwrap();
        relay.signal(Signal::HUP);
        until(|| relay.has_said("were not reloaded"));

        let log = relay.log();
        assert!(
            log.contains("set DROVER_FEDERATION=on") && !log.contains("[redacted]"),
            "{log}"
        );
    }
}
