//! The settings and their files in an encrypted archive, on a machine that has settings of its own.

use crate::tenants::*;
use age::secrecy::ExposeSecret as _;
use drover_test_support::relay::{free_address, program};
use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

/// The exit code of a command, and its standard error.
fn run(site: &Site, arguments: &[&str]) -> (i32, String) {
    let done = site.relay.prepare(arguments).output().unwrap();
    (
        done.status.code().unwrap(),
        String::from_utf8(done.stderr).unwrap(),
    )
}

/// A stopped relay with a backup key, whose settings name files for serving that do not exist yet.
fn site() -> Site {
    let mut site = Site::embedded();
    site.stop();
    let key = age::pq::Identity::generate().to_string();
    fs::write(site.path("backup.key"), key.expose_secret()).unwrap();
    for (name, value) in [
        ("DROVER_BACKUP_KEY_FILE", "backup.key"),
        ("WEALD_RELAY_TLS", "file"),
        ("DROVER_TLS_CERT_FILE", "cert.pem"),
        ("DROVER_TLS_KEY_FILE", "key.pem"),
        ("DROVER_FEDERATION", "on"),
        ("DROVER_FEDERATION_KEY_FILE", "hub.key"),
        ("DROVER_FEDERATION_TRUST_FILE", "trust.json"),
        ("DROVER_READ_TOKEN_FILE", "token"),
    ] {
        site.relay.set(name, value);
    }
    site
}

#[test]
fn commands_that_move_data_need_no_files_for_serving_and_name_those_that_an_archive_lacks() {
    let site = site();
    for command in [&["export", "all.tar"][..], &["import", "--replace", "all.tar"]] {
        let (code, said) = run(&site, command);
        let names = ["key.pem", "trust.json", "DROVER_READ_TOKEN"];
        assert!(
            code == 0 && names.iter().all(|name| said.contains(name)),
            "{said}"
        );
    }
    for command in [
        &["verify"][..],
        &["migrate"],
        &["snapshot", "copy"],
        &["repair", "new"],
        &["blob", "orphans"],
    ] {
        site.relay.command(command);
    }
}

#[test]
fn an_import_puts_back_lost_files_but_keeps_newer_files_and_settings() {
    let mut site = site();
    for name in ["cert.pem", "key.pem", "trust.json"] {
        fs::write(site.path(name), format!("archived {name}")).unwrap();
    }
    site.relay.set("WEALD_RELAY_MAX_CONNECTIONS", "77");
    site.relay.command(&["export", "all.tar"]);

    site.relay.set("WEALD_RELAY_MAX_CONNECTIONS", "99");
    fs::remove_file(site.path("key.pem")).unwrap();
    fs::write(site.path("trust.json"), "without a revoked edge").unwrap();
    let (code, said) = run(&site, &["import", "--replace", "all.tar"]);
    let names = [
        "kept trust.json",
        "in WEALD_RELAY_MAX_CONNECTIONS.",
        "will not start yet",
    ];
    assert!(
        code == 0 && names.iter().all(|name| said.contains(name)),
        "{said}"
    );

    let read = |name| fs::read_to_string(site.path(name)).unwrap();
    assert_eq!(read("key.pem"), "archived key.pem");
    assert_eq!(read("trust.json"), "without a revoked edge");
    assert_eq!(
        read("not-restored/DROVER_FEDERATION_TRUST_FILE"),
        "archived trust.json"
    );
    assert!(read("not-restored/relay.toml").contains("\nWEALD_RELAY_MAX_CONNECTIONS = \"77\"\n"));
    assert!(read("not-restored/relay.toml").contains("\n# WEALD_RELAY_DATABASE_URL"));
    assert!(!has_file(&site, "relay.toml"));
}

#[test]
fn a_plain_archive_holds_no_secret_and_says_so() {
    let site = site();
    fs::write(site.path("key.pem"), "a private key").unwrap();
    for command in [&["export", "all.tar"][..], &["import", "--check", "all.tar"]] {
        let done = site
            .relay
            .prepare(command)
            .env_remove("DROVER_BACKUP_KEY_FILE")
            .output()
            .unwrap();
        let said = String::from_utf8(done.stderr).unwrap();
        let names = ["key.pem", "trust.json", "KEYPAIR_HEX", "the settings"];
        assert!(
            done.status.success() && names.iter().all(|name| said.contains(name)),
            "{said}"
        );
    }
    let archive = fs::read(site.path("all.tar")).unwrap();
    assert!(!String::from_utf8_lossy(&archive).contains("\"setup\""));
}

#[test]
fn nothing_replaces_the_backup_key() {
    let site = site();
    site.relay.command(&["export", "all.tar"]);
    std::os::unix::fs::symlink("backup.key", site.path("link")).unwrap();
    for command in [
        &["export", "backup.key"][..],
        &["export", "link", "--take-over"],
        &["import", "--replace", "all.tar", "--receipt", "backup.key"],
    ] {
        site.refuses(command, 64, &["is the backup key"]);
    }
}

/// Imports the site's `all.tar` into a folder of `home`, on a machine without settings. Returns the standard error.
fn import_into(site: &Site, home: &Path, folder: &str, private_listener: &str) -> String {
    let done = Command::new(program())
        .args(["import", &site.path("all.tar")])
        .current_dir(home)
        .env_clear()
        .env("DROVER_BACKUP_KEY_FILE", site.path("backup.key"))
        .env("DROVER_DATA_DIR", home.join(folder))
        .env("WEALD_RELAY_OBSERVABILITY_LISTEN", private_listener)
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stderr).unwrap()
}

#[test]
fn an_import_into_a_second_store_writes_no_settings_for_the_first() {
    let (site, home) = (site(), tempfile::tempdir().unwrap());
    site.relay.command(&["export", "all.tar"]);

    import_into(&site, home.path(), "drover-data", &free_address());
    fs::remove_file(home.path().join("relay.toml")).unwrap();
    import_into(&site, home.path(), "copy", &free_address());
    assert!(!home.path().join("relay.toml").exists());
    assert!(home.path().join("copy/not-restored/relay.toml").exists());
}

#[test]
fn a_first_store_that_only_a_variable_names_is_noticed_while_its_relay_runs() {
    let (site, home) = (site(), tempfile::tempdir().unwrap());
    site.relay.command(&["export", "all.tar"]);
    let mut first = Site::embedded();
    let listener = first.relay.private_address();

    import_into(&site, home.path(), "copy", &listener);
    assert!(!home.path().join("relay.toml").exists());
    assert!(home.path().join("copy/not-restored/relay.toml").exists());

    // Now the machine looks like a new one, so the import can only warn.
    first.stop();
    let said = import_into(&site, home.path(), "another", &free_address());
    assert!(
        said.contains("If a relay on another store reads that file"),
        "{said}"
    );
    assert!(home.path().join("relay.toml").exists());
}

#[test]
fn the_last_chain_with_a_lost_key_stays_until_the_key_is_back() {
    let site = site();
    fs::create_dir(site.path("backups")).unwrap();
    let timer = ["export", "--chain", "backups", "--increments", "0", "--keep", "1"];
    fs::write(site.path("key.pem"), "pinned").unwrap();
    site.relay.command(&timer);

    fs::remove_file(site.path("key.pem")).unwrap();
    for _ in 0..2 {
        let said = site.relay.command(&timer);
        assert!(said.contains("kept chain 1"), "{said}");
    }
    assert!(has_file(&site, "backups/000001/0000.tar") && !has_file(&site, "backups/000002/0000.tar"));

    fs::write(site.path("key.pem"), "pinned").unwrap();
    assert!(site.relay.command(&timer).contains("deleted chain 1"));
}

/// Makes an encrypted archive into one of release 0.2.0, which has the key files but no setup.
fn remove_setup(file: &str, identity: &age::pq::Identity) {
    let plain = age::decrypt(identity, &fs::read(file).unwrap()).unwrap();
    let mut rewritten = tar::Builder::new(Vec::new());
    for member in tar::Archive::new(&plain[..]).entries().unwrap() {
        let mut member = member.unwrap();
        let mut content = Vec::new();
        member.read_to_end(&mut content).unwrap();
        if member.path().unwrap() == Path::new("manifest.json") {
            content = manifest_without_setup(str::from_utf8(&content).unwrap()).into();
        }

        let mut header = member.header().clone();
        header.set_size(content.len() as u64);
        header.set_cksum();
        rewritten.append(&header, &content[..]).unwrap();
    }
    let encrypted = age::encrypt(&identity.to_public(), &rewritten.into_inner().unwrap());
    fs::write(file, encrypted.unwrap()).unwrap();
}

fn manifest_without_setup(manifest: &str) -> String {
    let (members, rest) = manifest.split_once("\"setup\":[").unwrap();
    let (_, rest) = rest.split_once("],").unwrap();
    let (link, _) = rest.split_once("\"label\":").unwrap();

    let mut parsed: serde_json::Value = manifest.parse().unwrap();
    let label = parsed["label"].as_object_mut().unwrap();
    label.retain(|field, _| !["setup_hash", "unread", "holds", "lost"].contains(&&**field));
    let label = serde_json::to_string(label).unwrap();
    let hash = blake3::hash(label.as_bytes());
    format!("{members}{link}\"label\":{label},\"label_hash\":\"{hash}\"}}\n")
}

#[test]
fn the_last_chain_of_an_earlier_release_that_holds_a_lost_key_stays() {
    let (site, identity) = (site(), age::pq::Identity::generate());
    fs::write(site.path("backup.key"), identity.to_string().expose_secret()).unwrap();
    fs::create_dir(site.path("backups")).unwrap();
    let timer = |keep| {
        let arguments = [
            "export",
            "--chain",
            "backups",
            "--increments",
            "0",
            "--keep",
            keep,
        ];
        site.relay.command(&arguments)
    };

    // The key is lost after the second of the earlier release's three chains.
    fs::write(site.path("hub.key"), "pinned").unwrap();
    for chain in 1..=3 {
        if chain == 3 {
            fs::remove_file(site.path("hub.key")).unwrap();
        }
        timer("9");
        remove_setup(&site.path(&format!("backups/00000{chain}/0000.tar")), &identity);
    }

    let said = timer("1");
    for line in ["deleted chain 1", "kept chain 2", "deleted chain 3"] {
        assert!(said.contains(line), "{said}");
    }
    site.relay
        .command(&["import", "--replace", "backups/000002/0000.tar"]);
    assert_eq!(fs::read_to_string(site.path("hub.key")).unwrap(), "pinned");
}

/// Release 0.2.0 writes no setup, and neither does an export without the backup key.
#[test]
fn an_increment_without_a_setup_restores_that_of_the_archive_before_it() {
    let (site, identity) = (site(), age::pq::Identity::generate());
    fs::write(site.path("backup.key"), identity.to_string().expose_secret()).unwrap();
    fs::write(site.path("key.pem"), "pinned").unwrap();
    site.relay.command(&["export", "0.tar"]);
    let plain = age::decrypt(&identity, &fs::read(site.path("0.tar")).unwrap()).unwrap();
    fs::write(site.path("0.tar"), plain).unwrap();
    let mut export = site.relay.prepare(&["export", "--since", "0.tar", "1.tar"]);
    let done = export.env_remove("DROVER_BACKUP_KEY_FILE").output().unwrap();
    assert!(done.status.success(), "{done:?}");

    fs::remove_file(site.path("key.pem")).unwrap();
    site.relay.command(&["import", "--replace", "0.tar", "1.tar"]);
    assert_eq!(fs::read_to_string(site.path("key.pem")).unwrap(), "pinned");
}
