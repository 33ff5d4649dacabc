//! Objects whose records a restore has lost, or that an empty store never had.

use crate::support::*;
use drover_common::folder::Space;
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use drover_test_support::relay::Relay;
use drover_test_support::wait::until;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// Writes an object that no workspace knows.
fn plant_orphan(relay: &Relay) -> PathBuf {
    let name = format!("blobs/ws:gone/{0}/{0}", "0".repeat(64));
    let path = relay.data.path().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "abc").unwrap();
    path
}

/// Checks that only a forced deletion works, first through the running relay and then on its store.
fn only_force_deletes(relay: &mut Relay, reason: &str) {
    for _running_then_stopped in 0..2 {
        let orphan = plant_orphan(relay);
        assert!(relay.command(&["blob", "orphans"]).contains("found 1 orphan"));

        let refused = relay.prepare(&["blob", "orphans", "--delete"]).output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(69), "{refused:?}");
        assert!(said.contains(reason) && said.contains("--force"), "{said}");
        assert!(orphan.exists());

        relay.command(&["blob", "orphans", "--delete", "--force"]);
        assert!(!orphan.exists());
        relay.kill();
    }
}

#[test]
fn a_relay_that_nobody_has_founded_deletes_orphans_only_by_force() {
    only_force_deletes(&mut relay(&[]), "no workspace has been founded");
}

#[tokio::test]
async fn the_restore_marker_protects_orphans_and_outlasts_a_forced_deletion() {
    let mut site = Site::new(&[]).await;
    site.operator("POST", "/gc/restore-marker", r#"{"passes":1}"#);
    for body in ["", r#"{"force":false}"#] {
        assert_eq!(site.operator("DELETE", "/media/orphans", body).status, 409);
    }
    only_force_deletes(&mut site.relay, "the restore marker is set");

    site.restart().await;
    assert_eq!(site.sweep()["storage_listing_suppressed"], true);
    let orphan = plant_orphan(&site.relay);
    site.relay.command(&["blob", "orphans", "--delete"]);
    assert!(!orphan.exists());
}

#[tokio::test]
async fn the_metrics_show_the_folders_disk_and_what_the_last_listing_found() {
    let mut site = Site::new(&[]).await;
    site.member.upload_and_claim(b"recorded").await;
    let folder = site.relay.data.path().join("blobs");
    let realm = RealmId("ws:relay.example".into());
    let name = ObjectName::new(&realm, &site.member.group.0, &[0; 32]).unwrap();
    fs::write(folder.join(name.as_str()), "abc").unwrap();
    let unrecorded = || site.relay.metric("drover_objects_unrecorded_bytes");

    assert_eq!(site.sweep()["unrecorded_bytes"], 3);
    let ordinary = site.operator("POST", "/gc/sweep", r#"{"storage_listing":false}"#);
    assert!(ordinary.json()["unrecorded_bytes"].is_null());
    assert_eq!(unrecorded(), 3);
    site.relay.command(&["blob", "orphans", "--delete"]);
    site.sweep();
    until(|| unrecorded() == 0);

    let size_bytes = Space::of(&folder).unwrap().total_bytes;
    assert_eq!(site.relay.metric("drover_objects_disk_size_bytes"), size_bytes);
    assert!((1..size_bytes).contains(&site.relay.metric("drover_objects_disk_free_bytes")));
}

#[tokio::test]
async fn every_kind_of_restore_keeps_the_files_that_were_claimed_after_the_backup() {
    for kind in ["relay", "workspace", "snapshot"] {
        let mut site = Site::new(&[("WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS", "0")]).await;
        let folder = tempfile::tempdir().unwrap();
        let backup = folder.path().join("backup");
        let backup = backup.to_str().unwrap();
        let objects = site.relay.data.path().join("blobs");

        site.member.upload_and_claim(b"claimed before the backup").await;
        let reserved = site.member.upload(b"reserved").await.unwrap();
        let command = if kind == "snapshot" { "snapshot" } else { "export" };
        site.relay.command(&[command, backup]);
        site.member.upload_and_claim(b"reserved").await;
        let newer = site.member.upload_and_claim(b"newer").await;

        // The newer file is a year old when the collector first sees it without a record.
        let mut workspaces = fs::read_dir(&objects)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let prefix = workspaces.find(|name| name.as_encoded_bytes().starts_with(b"ws:"));
        let prefix = prefix.unwrap().into_string().unwrap();
        let realm = RealmId(prefix.as_str().into());
        let name = ObjectName::new(&realm, &site.member.group.0, &newer.0).unwrap();
        let year_ago = SystemTime::now() - Duration::from_secs(365 * 86_400);
        let file = File::open(objects.join(name.as_str())).unwrap();
        file.set_modified(year_ago).unwrap();

        match kind {
            "relay" => {
                site.relay.kill();
                site.relay.command(&["import", "--replace", backup]);
            }
            "workspace" => {
                let name = prefix.trim_start_matches("ws:");
                site.relay
                    .command(&["import", "--replace-workspace", name, backup]);
            }
            _ => site
                .relay
                .set("WEALD_RELAY_DATABASE_URL", &format!("file://{backup}")),
        }
        site.restart().await;

        let abandoned = site.member.upload(b"abandoned").await.unwrap();
        site.operator("DELETE", "/gc/restore-marker", "");
        assert_eq!(
            [site.sweep(), site.sweep()].map(|pass| pass["blobs_deleted"].clone()),
            [1, 0],
            "{kind}"
        );
        assert!(site.member.download(reserved).await.is_some(), "{kind}");
        assert!(site.member.download(newer).await.is_some(), "{kind}");
        assert!(site.member.download(abandoned).await.is_none(), "{kind}");
        assert_eq!(site.member.usage().await.1, 0, "{kind}: nothing is reserved");
    }
}
