//! Workspace names that are awkward in paths, and entries in the blob folder that are not ours.

use crate::double::{Double, Provider};
use crate::support::*;
use drover_test_support::relay::{Relay, banner};
use drover_test_support::runs::usual_or_long;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};

fn all_names() -> Vec<String> {
    let short = ["acme", "acme/web", "..", "a\\b/", "ü %2F+#?&<*>"];
    short
        .map(String::from)
        .into_iter()
        .chain(["x".repeat(252), "x".repeat(253)])
        .collect()
}

/// Uploads, archives and removes in each workspace. The default run has only the `usual` names.
fn work_everywhere(mut relay: Relay, usual: &[&str]) {
    let names = usual_or_long(usual.iter().copied().map(String::from).collect(), all_names());
    let (url, source) = (relay.url().to_string(), file(b"sealed"));
    let hash = blake3::hash(b"sealed").to_hex();
    for (n, name) in names.iter().enumerate() {
        let said = relay.command(&["workspace", "new", name]);
        let invite = banner(&said.lines().map(String::from).collect::<Vec<_>>()).unwrap();
        let (source, device) = (source.path().to_str().unwrap(), n.to_string());
        relay.command(&[
            "put",
            source,
            "--device",
            &device,
            "--url",
            &url,
            "--invite",
            &invite.link,
            &invite.code,
        ]);
        assert!(relay.command(&["workspace", "show", name]).contains(name));
    }
    let no_orphans = |relay: &Relay| {
        assert_eq!(
            relay.command(&["blob", "orphans"]),
            "found 0 orphan(s), 0 bytes\n"
        )
    };
    no_orphans(&relay);
    relay.command(&["export", "backup.tar"]);
    relay.kill();
    for (n, name) in names.iter().enumerate() {
        relay.command(&["workspace", "remove", "--yes", name]);
        if n == 0 {
            relay.command(&["export", "others.tar"]);
            let others = relay.command(&["import", "--check", "others.tar"]);
            assert!(
                others.contains(&format!(" {} blob(s)", names.len() - 1)),
                "{others}"
            );
        }
    }
    no_orphans(&relay);
    relay.command(&["import", "--replace", "backup.tar"]);
    relay.restart();
    no_orphans(&relay);
    for n in 0..names.len() {
        relay.command(&["get", &hash, "copy", "--device", &n.to_string()]);
    }
}

#[test]
fn every_name_works_in_a_folder() {
    work_everywhere(relay(&[]), &["..", &"x".repeat(252), &"x".repeat(253)]);
}

#[test]
fn every_name_works_in_a_bucket() {
    let double = Double::start(Provider::Aws);
    work_everywhere(
        relay(&[&double.env(), &[("WEALD_RELAY_STORAGE_URL", "s3://media/a")][..]].concat()),
        &["acme", "acme/web", "ü %2F+#?&<*>"],
    );
}

#[tokio::test]
async fn foreign_entries_in_the_folder_are_skipped() {
    let mut site = Site::new(&[]).await;
    let hash = site.member.upload_and_claim(b"data").await;
    let root = site.relay.data.path().join("blobs");
    let workspace = root.join("ws:relay.example");
    let group = workspace.join(blake3::Hash::from(site.member.group.0).to_hex().as_str());
    for folder in [&root, &workspace, &group] {
        fs::create_dir(folder.join("lost+found")).unwrap();
        fs::set_permissions(folder.join("lost+found"), fs::Permissions::from_mode(0o000)).unwrap();
        fs::write(folder.join("Icon\r"), "").unwrap();
        fs::write(folder.join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
        // Unreadable for root too.
        symlink("loop", folder.join("loop")).unwrap();
    }
    let listing = drover_client::blob::list(&mut site.member.conn, site.member.group).await;
    assert_eq!(listing.unwrap(), [(hash, 4)]);
    assert_eq!(site.sweep()["steps_failed"], 0);
    assert_eq!(
        site.relay.command(&["blob", "orphans"]),
        "found 0 orphan(s), 0 bytes\n"
    );
    site.relay.command(&["export", "backup.tar"]);
    assert!(
        site.relay
            .command(&["import", "--check", "backup.tar"])
            .contains(" 1 blob(s)")
    );

    // What may be ours is never left out silently.
    symlink("ws:loop", root.join("ws:loop")).unwrap();
    assert!(
        !site
            .relay
            .prepare(&["export", "backup.tar"])
            .output()
            .unwrap()
            .status
            .success()
    );
    for folder in [&root, &workspace, &group] {
        fs::remove_dir(folder.join("lost+found")).unwrap();
    }
}
