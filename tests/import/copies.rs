//! What an export refuses to write over: the backups of the relay that it is a copy of, other stores' archives, and keys.

use crate::tenants::*;
use std::fs;

/// A second relay, restored from these backups.
fn restored(from: &[&str]) -> Site {
    let mut copy = Site::embedded();
    copy.relay.kill();
    copy.relay.command(&[&["import", "--replace"], from].concat());
    copy.relay.restart();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_refused_once_the_original_has_backed_up_again() {
    let (original, place) = (Site::embedded(), tempfile::tempdir().unwrap());
    let (place, file) = (place.path().to_str().unwrap(), original.path("relay.tar"));
    let exports = [&["export", "--chain", place][..], &["export", &file]];
    exports
        .iter()
        .for_each(|export| drop(original.relay.command(export)));
    let copy = restored(&["--chain", place]);

    for export in exports {
        original.relay.command(export);
        copy.refuses(export, 64, &["in use by another relay", "--take-over"]);
    }
    copy.refuses(
        &["export", "--since", &file, "next.tar"],
        64,
        &["in use by another relay"],
    );
    assert!(original.relay.command(exports[0]).contains("000001/0002.tar"));

    // The operator's decision is final.
    copy.relay.command(&[exports[0], &["--take-over"]].concat());
    original.refuses(exports[0], 64, &["in use by another relay"]);
    assert!(copy.relay.command(exports[0]).contains("000002/0001.tar"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_original_takes_its_backups_back_from_a_copy_whose_timer_came_first() {
    let (mut original, folder) = (Site::embedded(), tempfile::tempdir().unwrap());
    let place = folder.path().to_str().unwrap();
    let timer = ["export", "--chain", place, "--keep", "1"];
    let team = Team::found(&original, "a").await;
    original.relay.command(&timer);

    let copy = restored(&["--chain", place]);
    team.say(&copy, "rehearsal").await;
    let done = copy.relay.prepare(&timer).output().unwrap();
    assert!(
        String::from_utf8_lossy(&done.stderr).contains("restored copy"),
        "{done:?}"
    );
    assert!(folder.path().join("000001/0000.tar").exists() && folder.path().join("000002/0000.tar").exists());

    // A stopped relay may be the old machine of a move.
    original.stop();
    original.refuses(&timer, 64, &["in use by another relay"]);
    original.relay.restart();
    team.say(&original, "production").await;
    assert!(original.relay.command(&timer).contains("000003/0000.tar"));
    copy.refuses(&timer, 64, &["in use by another relay"]);
    assert_eq!(
        team.log(&restored(&["--chain", place])).await,
        team.log(&original).await
    );
}

/// Runs an export that must succeed, and returns its warnings.
fn warnings(site: &Site, arguments: &[&str]) -> String {
    let done = site.relay.prepare(arguments).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    let said = String::from_utf8(done.stderr).unwrap();
    String::from_iter(said.lines().filter(|line| line.contains("warning")))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_can_export_every_tenant_through_one_file() {
    let site = Site::embedded();
    for name in ["a", "b"] {
        Team::found(&site, name).await;
        assert_eq!(
            warnings(&site, &["export", "--workspace", name, "scratch.tar"]),
            ""
        );
    }
    assert_eq!(warnings(&site, &["export", "scratch.tar"]), "");

    let said = warnings(&site, &["export", "--workspace", "a", "scratch.tar"]);
    assert!(said.contains("holds a whole relay"), "{said}");
}

#[test]
fn a_plain_export_replaces_whatever_is_no_intact_archive() {
    let (site, other) = (Site::embedded(), Site::embedded());
    let file = site.path("relay.tar");
    other.relay.command(&["export", &file]);
    let foreign = fs::read(&file).unwrap();
    let mut altered = foreign.clone();
    altered[520] ^= 1;

    let manifest = br#"{"manifest_version":1}"#;
    let mut header = tar::Header::new_ustar();
    header.set_size(manifest.len() as u64);
    let mut of_wealdrelay = tar::Builder::new(Vec::new());
    of_wealdrelay
        .append_data(&mut header, "manifest.json", &manifest[..])
        .unwrap();
    let of_wealdrelay = of_wealdrelay.into_inner().unwrap();

    let truncated = &foreign[..foreign.len() / 2];
    for content in [&b""[..], b"not an archive", truncated, &altered, &of_wealdrelay] {
        fs::write(&file, content).unwrap();
        site.relay.command(&["export", &file]);
        site.relay.command(&["import", "--check", &file]);
    }
}

#[test]
fn a_plain_export_replaces_no_key_and_no_archive_of_another_store() {
    let (site, other) = (Site::embedded(), Site::embedded());
    let [whole, tenant, age_key, tls_key] =
        ["whole.tar.gz", "tenant.tar", "age.key", "tls.key"].map(|name| site.path(name));
    other.relay.command(&["export", &whole]);
    other
        .relay
        .command(&["export", "--workspace", "old.example", &tenant]);
    let key = age::pq::Identity::generate().to_string();
    fs::write(&age_key, age::secrecy::ExposeSecret::expose_secret(&key)).unwrap();
    fs::write(
        &tls_key,
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem(),
    )
    .unwrap();
    // The relay's settings name this file as its TrueSeal key.
    let own_key = site.path("key");
    fs::write(&own_key, "0123").unwrap();

    for (file, reason) in [
        (&whole, "a backup of another"),
        (&tenant, "a backup of another"),
        (&age_key, "holds a key"),
        (&tls_key, "holds a key"),
        (&own_key, "holds a key"),
    ] {
        let before = fs::read(file).unwrap();
        site.refuses(&["export", file], 64, &[reason, "--take-over"]);
        site.refuses(&["export", "--workspace", "old.example", file], 64, &[reason]);
        assert!(fs::read(file).unwrap() == before);
        site.relay.command(&["export", file, "--take-over"]);
    }
}

#[test]
fn a_copy_that_has_exported_elsewhere_is_still_a_copy() {
    let (original, folder) = (Site::embedded(), tempfile::tempdir().unwrap());
    let place = folder.path().to_str().unwrap();
    let timer = ["export", "--chain", place, "--keep", "1"];
    original.relay.command(&timer);

    let copy = restored(&["--chain", place]);
    copy.relay.command(&["export", "mine.tar"]);
    let said = copy.relay.command(&timer);
    assert!(said.contains("000002/0000.tar"), "{said}");
    assert!(folder.path().join("000001/0000.tar").exists());
}

#[test]
fn a_plain_export_warns_if_it_breaks_a_chain_or_drops_media() {
    let site = Site::embedded();
    fs::create_dir(site.path("backups")).unwrap();
    site.relay.command(&["export", "--chain", "backups"]);
    let said = warnings(&site, &["export", "backups/000001/0000.tar"]);
    assert!(said.contains("belongs to a chain"), "{said}");

    site.relay.command(&["export", "all.tar"]);
    for drops_media in [true, false] {
        let export = ["export", "--database-only", "all.tar"];
        let done = site.relay.prepare(&export).output().unwrap();
        let warns = String::from_utf8_lossy(&done.stderr).contains("may hold media objects");
        assert!(done.status.success() && warns == drops_media, "{done:?}");
    }
}
