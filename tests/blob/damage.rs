//! Backups of objects that do not match their hash: those that the object store has damaged, and those that never did.

use crate::backups::{claim, path_of, run};
use crate::double::{Double, Provider};
use crate::providers;
use crate::support::*;
use drover_wire::id::Hash;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

const GOOD: &[u8] = b"good bytes";
const FLIPPED: &[u8] = b"food bytes";
/// Each of these exports starts a chain, and deletes all others that it may.
const FULL: [&str; 5] = ["export", "--chain", "backups", "--increments=0", "--keep=1"];
const INCREMENT: [&str; 4] = ["export", "--chain", "backups", "--keep=1"];

fn with_backups(site: Site) -> Site {
    fs::create_dir(site.relay.data.path().join("backups")).unwrap();
    site
}

/// Changes a file's bytes as a failing disk does, without a new modification time.
fn overwrite_silently(path: &Path, content: &[u8]) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    fs::write(path, content).unwrap();
    File::open(path).unwrap().set_modified(modified).unwrap();
}

fn holds(site: &Site, archive: &str, content: &[u8]) -> bool {
    let bytes = fs::read(site.relay.data.path().join(archive)).unwrap_or_default();
    bytes.windows(content.len()).any(|window| window == content)
}

/// Runs an export that must fail for the object `hash`, and returns what it has printed.
#[track_caller]
fn fails_for(site: &Site, hash: Hash, command: &[&str]) -> String {
    let (code, said) = run(&site.relay, command);
    let name = blake3::Hash::from(hash.0).to_string();
    assert!(
        code == 69 && said.contains("are damaged") && said.contains(&name),
        "{said}"
    );
    said
}

/// Runs exports that must succeed, and leave only the last one's chain.
#[track_caller]
fn backups_go_on(site: &Site) {
    for _ in 0..2 {
        let (code, said) = run(&site.relay, &FULL);
        assert!(code == 0 && !said.contains("kept chain"), "{said}");
    }
    assert_eq!(
        fs::read_dir(site.relay.data.path().join("backups"))
            .unwrap()
            .count(),
        1
    );
}

#[tokio::test]
async fn a_damaged_object_fails_every_export_and_its_good_copy_stays() {
    let mut site = with_backups(Site::new(&[]).await);
    let hash = site.member.upload_and_claim(GOOD).await;
    site.relay.command(&FULL);
    overwrite_silently(&path_of(&site, hash), FLIPPED);

    for command in [&FULL[..], &INCREMENT, &INCREMENT, &FULL, &FULL] {
        let said = fails_for(&site, hash, command);
        assert!(
            said.contains("(its earlier bytes are in backups/000001/0000.tar)"),
            "{said}"
        );
        assert!(!holds(&site, "backups/000002/0001.tar", FLIPPED));
    }
    let (code, said) = run(&site.relay, &[&FULL[..], &["--allow-missing"]].concat());
    assert!(
        code == 0 && said.contains("kept chain 1") && said.contains("deleted chain 4"),
        "{said}"
    );
    assert!(holds(&site, "backups/000001/0000.tar", GOOD));
    let (_, said) = run(&site.relay, &["import", "--check", "--chain", "backups"]);
    assert!(said.contains("lacks 1 claimed object"), "{said}");

    overwrite_silently(&path_of(&site, hash), GOOD);
    assert!(site.relay.command(&INCREMENT).contains("deleted chain 1"));
    assert!(holds(&site, "backups/000005/0001.tar", GOOD));
}

#[tokio::test]
async fn an_archive_with_a_damaged_object_does_not_replace_one_with_a_good_copy() {
    let mut site = Site::new(&[]).await;
    let hash = site.member.upload_and_claim(GOOD).await;
    site.relay.command(&["export", "all.tar"]);
    fs::write(path_of(&site, hash), FLIPPED).unwrap();

    fails_for(&site, hash, &["export", "--since", "all.tar", "next.tar"]);
    fails_for(&site, hash, &["export", "all.tar"]);
    assert!(holds(&site, "all.tar", GOOD) && holds(&site, "all.tar.incomplete", FLIPPED));

    // Like a missing object, it stays a loss when no good copy is left.
    site.relay.command(&["export", "all.tar", "--allow-missing"]);
    fails_for(&site, hash, &["export", "all.tar"]);
}

#[tokio::test]
async fn a_good_copy_from_before_the_claim_counts_also_after_the_object_was_missing() {
    let mut site = with_backups(Site::new(&[]).await);
    // An export from an empty object store would write nothing.
    site.member.upload(b"another").await.unwrap();
    let hash = site.member.upload(GOOD).await.unwrap();
    site.relay.command(&FULL);
    claim(&mut site, hash).await;
    fs::remove_file(path_of(&site, hash)).unwrap();
    assert_eq!(run(&site.relay, &FULL).0, 69);

    fs::write(path_of(&site, hash), FLIPPED).unwrap();
    assert!(fails_for(&site, hash, &INCREMENT).contains("kept chain 1"));
}

#[tokio::test]
async fn an_object_that_never_matched_fails_nothing_and_its_change_is_only_named() {
    let mut site = with_backups(Site::new(&[]).await);
    let url = site.member.put_url(GOOD).await;
    assert_eq!(put(&url, FLIPPED), 200);
    claim(&mut site, hash(GOOD)).await;
    backups_go_on(&site);

    fs::write(path_of(&site, hash(GOOD)), b"evil bytes").unwrap();
    let (code, said) = run(&site.relay, &FULL);
    assert!(
        code == 0 && said.contains("bytes of 1 object(s)") && said.contains("backups/000002/0000.tar"),
        "{said}"
    );
    assert!(!said.contains("deleted chain"), "{said}");
    backups_go_on(&site);
}

#[tokio::test]
async fn the_good_copy_of_an_earlier_upload_proves_nothing() {
    let mut site = with_backups(Site::new(&[("WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS", "0")]).await);
    let hash = site.member.upload(GOOD).await.unwrap();
    site.relay.command(&FULL);
    assert_eq!(site.sweep()["blobs_deleted"], 1);

    // The chain's last point is newer than the second reservation, but lacks the object.
    let url = site.member.put_url(GOOD).await;
    site.relay.command(&INCREMENT);
    assert_eq!(put(&url, FLIPPED), 200);
    claim(&mut site, hash).await;
    site.relay.command(&INCREMENT);
    backups_go_on(&site);
}

#[tokio::test]
async fn in_a_bucket_an_upload_that_was_replaced_before_it_was_moved_proves_nothing() {
    for is_claimed_first in [false, true] {
        let double = Double::start(Provider::Aws);
        let mut site = with_backups(providers::site(&double, &[]).await);
        let url = site.member.put_url(GOOD).await;
        if is_claimed_first {
            claim(&mut site, hash(GOOD)).await;
        }
        assert_eq!(put(&url, GOOD), 200);
        site.relay.command(&FULL);
        assert!(holds(&site, "backups/000001/0000.tar", GOOD));

        assert_eq!(put(&url, FLIPPED), 200);
        claim(&mut site, hash(GOOD)).await;
        backups_go_on(&site);
        assert!(holds(&site, "backups/000003/0000.tar", FLIPPED));
    }
}

#[tokio::test]
async fn in_a_bucket_an_object_that_changes_after_its_claim_is_damaged() {
    let double = Double::start(Provider::Aws);
    let mut site = with_backups(providers::site(&double, &[]).await);
    let hash = site.member.upload_and_claim(GOOD).await;
    site.relay.command(&FULL);

    for content in double.state().objects.values_mut().filter(|it| it[..] == *GOOD) {
        *content = Arc::new(FLIPPED.into());
    }
    assert!(fails_for(&site, hash, &FULL).contains("kept chain 1"));
}

#[tokio::test]
async fn an_increment_vouches_for_an_object_that_was_uploaded_during_the_export_before_it() {
    let mut site = with_backups(Site::new(&[]).await);
    // An export that has begun waits for this lock before it reads anything.
    let data_folder = File::open(site.relay.data.path()).unwrap();
    data_folder.lock().unwrap();
    let mut export = site.relay.prepare(&FULL).stderr(Stdio::piped()).spawn().unwrap();
    let mut notices = BufReader::new(export.stderr.take().unwrap()).lines();
    assert!(notices.any(|line| line.unwrap().contains("waiting for another export")));
    let hash = site.member.upload_and_claim(GOOD).await;
    data_folder.unlock().unwrap();
    assert!(export.wait().unwrap().success());

    site.relay.command(&INCREMENT);
    assert!(!holds(&site, "backups/000001/0001.tar", GOOD));
    overwrite_silently(&path_of(&site, hash), FLIPPED);
    assert!(fails_for(&site, hash, &FULL).contains("kept chain 1"));
}
