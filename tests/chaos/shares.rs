//! File systems that cannot sync a directory or have no locks, like some network shares.

use drover_test_support::faults::Faults;
use drover_test_support::relay::Relay;

const NO_DIRECTORY_SYNC: &str = "dirsync EINVAL in share";

/// The exit code and standard error of a command.
fn run(relay: &Relay, settings: &[(&str, &str)], arguments: &str) -> (Option<i32>, String) {
    let mut command = relay.prepare(&Vec::from_iter(arguments.split(' ')));
    let done = command.envs(settings.iter().copied()).output().unwrap();
    (done.status.code(), String::from_utf8(done.stderr).unwrap())
}

fn with_share(faults: &Faults) -> Relay {
    let relay = faults.start(&[]);
    std::fs::create_dir(relay.data.path().join("share")).unwrap();
    faults.begin(NO_DIRECTORY_SYNC);
    relay
}

#[test]
fn archives_and_keys_are_written_without_directory_sync() {
    let faults = Faults::new();
    let relay = with_share(&faults);
    for arguments in [
        "export share/relay.tar",
        "federation keygen edge --key-file share/edge.key",
        "trueseal pubkey",
    ] {
        faults.begin(NO_DIRECTORY_SYNC);
        let key = [("DROVER_TRUESEAL_KEYPAIR_PATH", "share/trueseal.key")];
        let (code, said) = run(&relay, &key, arguments);
        assert!(code == Some(0) && faults.has_hit(), "{arguments}: {said}");
    }
}

#[test]
fn a_start_and_an_export_work_in_a_data_folder_without_directory_sync() {
    let store = tempfile::tempdir().unwrap();
    let database = format!("file://{}", store.path().display());
    let faults = Faults::new();
    faults.begin(NO_DIRECTORY_SYNC);
    let relay = faults.start(&[
        ("DROVER_DATA_DIR", "share"),
        ("WEALD_RELAY_DATABASE_URL", &database),
        ("WEALD_RELAY_TLS", "dev"),
    ]);
    assert!(!relay.has_said("could not be saved"));

    faults.begin(NO_DIRECTORY_SYNC);
    let (code, said) = run(&relay, &[], "export relay.tar");
    assert_eq!(code, Some(0), "{said}");
    assert!(faults.hits().lines().any(|hit| hit.ends_with("/share")));
    assert!(relay.data.path().join("share/backup-history").exists(), "{said}");
}

#[test]
fn a_blob_folder_without_directory_sync_is_named_and_takes_no_object() {
    let faults = Faults::new();
    let mut relay = with_share(&faults);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    relay.kill_and_restart();
    let url = relay.url().to_string();
    relay.command(&[
        "put",
        "blob.key",
        "--url",
        &url,
        "--invite",
        &relay.link,
        &relay.code,
    ]);
    relay.command(&["export", "relay.tar"]);
    let share = relay.data.path().join("share");
    relay.set("WEALD_RELAY_STORAGE_URL", &format!("file://{}", share.display()));
    relay.kill_and_restart();
    assert!(relay.has_said("refuses uploads: this file system cannot sync a directory"));
    relay.kill();
    let (code, said) = run(&relay, &[], "import --replace relay.tar");
    assert!(
        code == Some(69) && said.contains("cannot sync a directory"),
        "{said}"
    );
    let (code, said) = run(&relay, &[], "--check-config");
    assert!(
        code == Some(0) && said.contains("cannot sync a directory"),
        "{said}"
    );
}

#[test]
fn a_gateway_names_what_its_file_system_lacks() {
    let faults = Faults::new();
    let relay = with_share(&faults);
    let hub = relay.command(&["federation", "keygen", "main", "--key-file", "main.key"]);
    relay.command(&["federation", "keygen", "edge", "--key-file", "edge.key"]);
    let settings = [
        ("DROVER_FEDERATION_TRUST_FILE", "trust.json"),
        ("DROVER_FEDERATION_KEY_FILE", "edge.key"),
        ("DROVER_DATA_DIR", "share"),
    ];
    let trust = format!(
        "federation trust add main {} --hub ws://{}",
        hub.trim(),
        relay.address()
    );
    assert_eq!(run(&relay, &settings, &trust).0, Some(0));
    for (fault, cause) in [
        (NO_DIRECTORY_SYNC, "cannot sync a directory"),
        ("lock ENOLCK in share", "has no file locks"),
    ] {
        faults.begin(fault);
        let (code, said) = run(&relay, &settings, "federation edge");
        assert!(
            code == Some(69) && said.contains(cause) && said.contains("local disk"),
            "{code:?}: {said}"
        );
    }
}

#[test]
fn an_export_needs_no_locks_in_the_data_folder() {
    let (faults, store) = (Faults::new(), tempfile::tempdir().unwrap());
    faults.begin("lock ENOLCK in /share");
    let database = format!("file://{}", store.path().display());
    let relay = faults.start(&[
        ("DROVER_DATA_DIR", "share"),
        ("WEALD_RELAY_DATABASE_URL", &database),
    ]);
    let (code, said) = run(&relay, &[], "export relay.tar");
    assert_eq!(code, Some(0), "{said}");
}
