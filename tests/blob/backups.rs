//! Chains of backups in a bucket, and backups of an object store that has lost objects.

use crate::double::{Double, Provider};
use crate::support::*;
use drover_client::retention;
use drover_test_support::relay::Relay;
use drover_wire::id::Hash;
use std::fs;
use std::process::Stdio;
use std::sync::Arc;

const PLACE: &str = "s3://media/a/backups";
const TIMER: [&str; 3] = ["export", "--chain", PLACE];

/// The exit code of a command, and all that it has printed.
pub(crate) fn run(relay: &Relay, arguments: &[&str]) -> (i32, String) {
    let done = relay.prepare(arguments).output().unwrap();
    let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    (done.status.code().unwrap(), said)
}

/// Puts objects in the blob folder.
fn put(relay: &Relay, numbers: std::ops::Range<u32>, bytes: usize) {
    let group = relay.data.path().join("blobs/ws:a").join("0".repeat(64));
    fs::create_dir_all(&group).unwrap();
    numbers.for_each(|number| fs::write(group.join(format!("{number:064x}")), vec![1; bytes]).unwrap());
}

/// The objects are so small that their list in the manifest alone has more than 3 %.
#[test]
fn an_increment_reads_at_most_three_per_cent_of_its_chain() {
    let double = Double::start(Provider::Aws);
    let relay = Relay::start(&double.env());
    put(&relay, 0..500, 4000);
    relay.command(&TIMER);
    for position in 1..4 {
        double.state().downloaded_bytes = 0;
        assert!(
            relay
                .command(&TIMER)
                .contains(&format!("000001/000{position}.tar"))
        );
        let state = double.state();
        let chain: usize = state.objects.values().map(|archive| archive.len()).sum();
        assert!(
            (1..chain * 3 / 100).contains(&state.downloaded_bytes),
            "{} of {chain}",
            state.downloaded_bytes
        );
    }
}

#[test]
fn an_archive_that_cannot_be_staged_blames_the_folder_and_not_the_bucket() {
    let double = Double::start(Provider::Aws);
    let relay = Relay::start(&double.env());
    let missing = relay.data.path().join("missing");
    let done = relay.prepare(&TIMER).env("TMPDIR", &missing).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(!done.status.success() && double.state().objects.is_empty());
    assert!(
        said.contains(missing.to_str().unwrap()) && !said.contains(PLACE),
        "{said}"
    );
}

/// The first export waits before it completes its upload, in one part and then in several.
#[test]
fn of_two_exports_that_choose_one_name_only_one_gets_it() {
    let double = Double::start(Provider::Aws);
    let relay = Relay::start(&double.env());
    for (number, bytes) in [(0, 1), (1, 9 << 20)] {
        put(&relay, number..number + 1, bytes);
        let (arrive, arrived) = std::sync::mpsc::channel();
        double.state().pause = Some(arrive);
        let slow = relay.prepare(&TIMER).stderr(Stdio::piped()).spawn().unwrap();
        let resume = arrived.recv().unwrap();
        relay.command(&TIMER);
        let before = double.state().objects.clone();
        drop(resume);
        let done = slow.wait_with_output().unwrap();
        assert!(
            done.status.code() == Some(73) && double.state().objects == before,
            "{done:?}"
        );
    }
    relay.command(&["import", "--check", "--chain", PLACE]);
}

#[test]
fn a_provider_without_conditional_writes_gets_its_backups() {
    let double = Double::start(Provider::Aws);
    double.state().lacks_conditions = true;
    let relay = Relay::start(&double.env());
    relay.command(&TIMER);
    assert!(relay.command(&TIMER).contains("000001/0001.tar"));
}

#[test]
fn an_archive_in_cold_storage_stops_no_backup_and_is_pruned_in_its_turn() {
    let double = Double::start(Provider::Aws);
    let (relay, timer) = (
        Relay::start(&double.env()),
        [&TIMER[..], &["--keep", "2"]].concat(),
    );
    relay.command(&timer);
    for chain in 1..3 {
        relay.command(&timer);
        double
            .state()
            .cold
            .push(format!("a/backups/00000{chain}/0000.tar"));
        let (code, said) = run(&relay, &timer);
        assert!(
            code == 0 && said.contains("cold storage") && said.contains("new chain"),
            "{said}"
        );
        assert_eq!(said.contains("deleted chain 1"), chain == 2);
    }
}

#[tokio::test]
async fn lost_objects_are_named_and_their_last_copies_stay() {
    let mut site = Site::new(&[]).await;
    let hash = site.member.upload_and_claim(b"the only copy").await;
    put(&site.relay, 0..1, 1);
    let (relay, data) = (&site.relay, site.relay.data.path());
    fs::create_dir(data.join("backups")).unwrap();
    let timer = ["export", "--chain", "backups", "--increments", "0", "--keep", "1"];
    relay.command(&timer);
    relay.command(&["export", "all.tar"]);
    let group = blake3::Hash::from(site.member.group.0);
    let name = format!("ws:relay.example/{group}/{}", blake3::Hash::from(hash.0));
    fs::remove_file(data.join("blobs").join(&name)).unwrap();

    for command in [
        &timer[..],
        &["export", "all.tar"],
        &["export", "--since", "all.tar", "next.tar"],
    ] {
        let (code, said) = run(relay, command);
        assert!(code == 69 && said.contains(&name), "{said}");
    }
    let (code, said) = run(relay, &[&timer[..], &["--allow-missing"]].concat());
    assert!(
        code == 0 && said.contains("kept chain 1") && said.contains("deleted chain 2"),
        "{said}"
    );
    for archive in ["backups/000001/0000.tar", "all.tar"] {
        assert!(String::from_utf8_lossy(&fs::read(data.join(archive)).unwrap()).contains("the only copy"));
    }
    assert!(
        run(relay, &["import", "--check", "all.tar.incomplete"])
            .1
            .contains("lacks 1 claimed object")
    );

    fs::write(data.join("blobs").join(&name), "the only").unwrap();
    let (code, said) = run(relay, &timer);
    assert!(
        code == 69 && said.contains(&name) && said.contains("kept chain 1"),
        "{said}"
    );

    fs::write(data.join("blobs").join(&name), "the only copy").unwrap();
    assert!(relay.command(&timer).contains("deleted chain 1"));
}

/// Publishes a manifest that names this object.
pub(crate) async fn claim(site: &mut Site, hash: Hash) {
    let manifest = site.member.manifest(hash).await;
    retention::publish_manifest(&mut site.member.conn, &manifest)
        .await
        .unwrap();
}

/// Where an object of the site's group lies in the blob folder.
pub(crate) fn path_of(site: &Site, hash: Hash) -> std::path::PathBuf {
    let [group, hash] = [site.member.group.0, hash.0].map(blake3::Hash::from);
    let name = format!("blobs/ws:relay.example/{group}/{hash}");
    site.relay.data.path().join(name)
}

#[tokio::test]
async fn a_claim_without_an_upload_fails_no_export_and_keeps_no_chain() {
    let mut site = Site::new(&[("WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS", "0")]).await;
    fs::create_dir(site.relay.data.path().join("backups")).unwrap();
    let timer = ["export", "--chain", "backups", "--increments", "0", "--keep", "1"];

    // The earlier archives even hold an upload of that name, which the collector has deleted.
    let hash = site.member.upload(b"collected").await.unwrap();
    site.relay.command(&timer);
    site.relay.command(&["export", "all.tar"]);
    assert_eq!(site.sweep()["blobs_deleted"], 1);
    site.member.put_url(b"collected").await;
    claim(&mut site, hash).await;

    let (code, said) = run(&site.relay, &timer);
    assert!(
        code == 0 && said.contains("deleted chain 1") && !said.contains("warning"),
        "{said}"
    );
    assert!(
        site.relay
            .command(&["export", "all.tar"])
            .starts_with("wrote all.tar (")
    );
}

#[tokio::test]
async fn an_object_that_arrived_after_its_claim_is_missing_once_a_backup_has_held_it() {
    let mut site = Site::new(&[]).await;
    fs::create_dir(site.relay.data.path().join("backups")).unwrap();
    let timer = ["export", "--chain", "backups", "--increments", "0", "--keep", "1"];
    let url = site.member.put_url(b"late").await;
    claim(&mut site, hash(b"late")).await;
    assert_eq!(crate::support::put(&url, b"late"), 200);
    site.relay.command(&timer);

    fs::remove_file(path_of(&site, hash(b"late"))).unwrap();
    for _ in 0..2 {
        let (code, said) = run(&site.relay, &timer);
        assert!(code == 69 && said.contains("kept chain 1"), "{said}");
    }
}

#[test]
fn objects_move_in_parallel_and_an_import_skips_those_that_the_bucket_has() {
    let double = Double::start(Provider::Aws);
    let mut relay = Relay::start(&[&double.env(), &[("WEALD_RELAY_STORAGE_URL", "s3://media")][..]].concat());
    relay.stop();
    let name = |number: usize| format!("ws:relay.example/{}/{number:064x}", "0".repeat(64));
    // More than one batch, and one object that is too large for any.
    for number in 0..600 {
        let bytes = if number == 599 { 9 << 20 } else { number + 1 };
        double
            .state()
            .objects
            .insert(name(number), Arc::new(content(bytes)));
    }
    let all = double.state().objects.clone();
    double.state().awaited_requests = 16;
    relay.command(&["export", "all.tar"]);

    let whole = &["import", "--replace", "all.tar"][..];
    let one_workspace = &["import", "--replace-workspace", "relay.example", "all.tar"][..];
    for import in [whole, one_workspace] {
        let mut state = double.state();
        (0..40).for_each(|number| drop(state.objects.remove(&name(number))));
        state
            .objects
            .insert(name(40), Arc::new(b"another length".to_vec()));
        state.seen.clear();
        state.awaited_requests = 16;
        drop(state);

        relay.command(import);
        assert_eq!((double.count("PutObject"), double.count("UploadPart")), (41, 0));
        assert!(double.state().objects == all);
    }
}

#[test]
fn backups_go_to_another_provider_whose_bucket_has_object_lock() {
    let (media, backups) = (Double::start(Provider::R2), Double::start(Provider::Aws));
    backups.state().has_object_lock = true;
    let mut relay = Relay::start(&[&media.env(), &[("WEALD_RELAY_STORAGE_URL", "s3://media")][..]].concat());
    for (name, value) in backups.env() {
        relay.set(&format!("BACKUP_{name}"), value);
    }
    // The full archive is uploaded in parts, and the increment at once.
    let name = format!("ws:a/{0}/{0}", "0".repeat(64));
    media
        .state()
        .objects
        .insert(name.clone(), Arc::new(content(9 << 20)));
    relay.command(&TIMER);
    relay.command(&TIMER);
    assert_eq!(
        (media.state().objects.len(), backups.state().objects.len()),
        (1, 2)
    );

    relay.stop();
    media.state().objects.clear();
    relay.command(&["import", "--replace", "--chain", PLACE]);
    assert_eq!(Vec::from_iter(media.state().objects.keys()), [&name]);
}
