//! Commands that run in another folder than the relay, with settings that hold relative paths.

use crate::assert_ends;
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Relay, free_address, program};
use std::fs;
use std::path::Path;
use std::process::Command;

const SETTINGS: &str = "[trueseal]\nkeypair_path = 'ts.key'\n\
    [federation]\nenabled = false\nlisten = '127.0.0.1:0'\nkey_file = 'hub.key'\ntrust_file = 'trust.json'\n";

fn drover(settings: &Path, folder: &Path, arguments: &str) -> Command {
    let mut command = isolated(program());
    command
        .arg("--config")
        .arg(settings.join("relay.toml"))
        .args(arguments.split(' '));
    command
        .current_dir(folder)
        .env("WEALD_RELAY_OBSERVABILITY_LISTEN", free_address());
    command
}

#[test]
fn nothing_is_created_a_second_time() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [home, other] = folders
        .each_ref()
        .map(|folder| folder.path().canonicalize().unwrap());
    fs::write(home.join("relay.toml"), SETTINGS).unwrap();
    let edge = drover(&home, &home, "federation keygen edge --key-file edge.key")
        .output()
        .unwrap();
    let trust = format!(
        "federation trust add edge {}",
        String::from_utf8_lossy(&edge.stdout).trim()
    );
    let commands = [
        ("trueseal pubkey", "ts.key"),
        ("federation keygen main", "hub.key"),
        (&trust, "trust.json"),
        ("workspace new team", "drover-data"),
    ];
    // The relay may run in another folder than that of its settings, and gets its first keys there.
    let own = tempfile::tempdir().unwrap();
    for (command, name) in commands {
        assert_ends(&mut drover(&home, own.path(), command), 0, "");
        assert!(own.path().join(name).exists() && !home.join(name).exists());
    }
    for (command, _) in commands {
        assert_ends(&mut drover(&home, &home, command), 0, "");
    }
    let starts = [
        ("trueseal serve", "ts.key"),
        ("serve", "ts.key"),
        ("--check-config", "ts.key"),
    ];
    for (command, name) in commands.into_iter().chain(starts) {
        let both = format!(
            "{:?} does not exist, but {:?} does",
            other.join(name),
            home.join(name)
        );
        assert_ends(&mut drover(&home, &other, command), 78, &both);
    }
    assert_eq!(other.read_dir().unwrap().count(), 0);
    assert_ends(&mut drover(&home, &other, "federation hub"), 78, "did you mean");
    assert_ends(&mut drover(&home, &other, "status"), 69, "");
}

#[test]
fn the_data_folder_shows_where_the_relay_runs() {
    for (name, is_refused) in [(".", true), ("drover-data", true), ("another-relay", false)] {
        let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [etc, home, other] = folders.each_ref().map(|folder| folder.path());
        fs::write(
            etc.join("relay.toml"),
            format!("[relay]\ndata_dir = {:?}\n{SETTINGS}", home.join(name)),
        )
        .unwrap();
        assert_ends(&mut drover(etc, home, "trueseal pubkey"), 0, "");
        let (code, mention) = if is_refused {
            (78, format!("{:?} does.", home.join("ts.key")))
        } else {
            (0, "creating a new one".into())
        };
        assert_ends(&mut drover(etc, other, "trueseal pubkey"), code, &mention);
    }
}

#[test]
fn an_import_within_a_stopped_relay_s_data_folder_makes_no_second_store() {
    let mut relay = Relay::start(&[]);
    relay.command(&["export", "backup.tar"]);
    relay.kill();
    for arguments in [
        "import --replace backup.tar",
        "import --add backup.tar",
        "migrate",
    ] {
        let mut command = isolated(program());
        command.args(arguments.split(' ')).current_dir(relay.data.path());
        command.env("WEALD_RELAY_OBSERVABILITY_LISTEN", relay.private_address());
        assert_ends(&mut command, 78, "DROVER_DATA_DIR is not set");
        assert!(!relay.data.path().join("drover-data/store").exists());
    }
}

#[test]
fn a_store_nearby_stops_only_an_import_that_has_nothing_to_replace() {
    let (relay, folder) = (Relay::start(&[]), tempfile::tempdir().unwrap());
    let path = |name| folder.path().join(name).display().to_string();
    relay.command(&["export", &path("backup.tar")]);
    relay.command(&["snapshot", &path("store")]);
    fs::write(path("relay.toml"), "").unwrap();
    let run = |arguments| drover(folder.path(), folder.path(), arguments);
    assert_ends(
        &mut run("import --replace backup.tar"),
        78,
        "DROVER_DATA_DIR is not set",
    );
    assert!(!folder.path().join("drover-data/store").exists());
    assert_ends(
        &mut run("import backup.tar"),
        0,
        "warning: DROVER_DATA_DIR is not set",
    );
    for arguments in ["import --replace backup.tar", "migrate", "repair rescued"] {
        assert_ends(&mut run(arguments), 0, "");
    }
}
