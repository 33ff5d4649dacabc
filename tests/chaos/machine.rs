//! What an ordinary machine brings about: commands that run as root, a disk without inodes, and snapshots of volumes.

use crate::ledger::Ledger;
use drover_import::sample::Sample;
use drover_test_support::faults::until;
use drover_test_support::mount::Mounted;
use drover_test_support::relay::Relay;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// The user that the relay runs as.
pub(crate) const USER: u32 = 65532;
/// The shell command that runs the relay as [`USER`].
pub(crate) const AS_USER: &str = r#"exec setpriv --reuid=65532 --regid=65532 --clear-groups "$0" "$@""#;

/// The files and folders in `folder` that do not belong to this user and the group of the same number.
pub(crate) fn not_owned_by(user: u32, folder: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(folder)
        .args(format!("! -uid {user} -o ! -gid {user}").split(' '));
    String::from_utf8(find.output().unwrap().stdout).unwrap()
}

/// A relay with a workspace, that runs as [`USER`].
pub(crate) async fn relay_of_user() -> (Relay, Ledger) {
    let mut relay = Relay::start(&[("DROVER_SHARDS", "1")]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let ledger = Ledger::open(&relay).await;
    relay.kill_and_restart_in(&format!("chown -R {USER}:{USER} .; {AS_USER}"));
    (relay, ledger)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to change user"]
async fn what_root_writes_into_the_data_folder_belongs_to_the_relays_user() {
    let (mut relay, ledger) = relay_of_user().await;
    assert!(ledger.upload(&relay).await);

    // Only root can reach the backups.
    let backups = tempfile::tempdir().unwrap();
    let [tenant, all, chain, receipt] =
        ["tenant", "all.tar", "chain", "receipt"].map(|name| backups.path().join(name).display().to_string());
    fs::create_dir(&chain).unwrap();
    let mut file = File::create(&tenant).unwrap();
    Sample::new(1, 1).backup(&mut file, true).unwrap();

    let run = |relay: &Relay, command: &[&str]| {
        relay.command(command);
        assert_eq!(not_owned_by(USER, relay.data.path()), "", "{command:?}");
    };
    run(&relay, &["import", "--add", &tenant]);
    run(&relay, &["export", "--chain", &chain]);
    run(&relay, &["export", "--chain", &chain]);

    relay.stop();
    run(&relay, &["export", &all]);
    run(&relay, &["export", "inside.tar"]);
    run(&relay, &["workspace", "new", "second"]);
    run(&relay, &["snapshot", "copy"]);
    run(&relay, &["federation", "keygen", "main", "--key-file", "hub.key"]);
    run(&relay, &["import", "--replace", &all, "--receipt", &receipt]);
    assert_eq!(not_owned_by(0, backups.path()), "");

    // A relay that root starts for a moment, and that is killed, leaves nothing of root's either.
    relay.restart();
    relay.kill_and_restart_in(AS_USER);
    assert_eq!(not_owned_by(USER, relay.data.path()), "");
    assert!(ledger.upload(&relay).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to change user"]
async fn a_backup_by_root_does_not_stop_those_of_the_folders_owner() {
    let (relay, _) = relay_of_user().await;
    let backups = tempfile::tempdir().unwrap();
    lchown(&backups, Some(USER), Some(USER)).unwrap();
    let export = ["export", "--chain", backups.path().to_str().unwrap()];
    let as_user = || relay.prepare(&export).uid(USER).gid(USER).output().unwrap();

    for _ in 0..2 {
        relay.command(&export);
        assert_eq!(not_owned_by(USER, backups.path()), "");
        let done = as_user();
        assert!(done.status.success(), "{done:?}");
    }

    // Release 0.7.0 left root's chains to root.
    let chain = fs::read_dir(&backups).unwrap().next().unwrap().unwrap().path();
    lchown(&chain, Some(0), Some(0)).unwrap();
    let said = String::from_utf8(as_user().stderr).unwrap();
    assert!(said.contains(&format!("{chain:?} is owned by root")), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to change user"]
async fn a_link_gains_the_relays_user_no_file_in_a_folder_of_root() {
    let (mut relay, _) = relay_of_user().await;
    relay.stop();

    let elsewhere = tempfile::tempdir().unwrap();
    let lock = relay.data.path().join("store/LOCK");
    fs::remove_file(&lock).unwrap();
    symlink(elsewhere.path().join("new"), &lock).unwrap();
    lchown(&lock, Some(USER), Some(USER)).unwrap();

    let done = relay.prepare(&["migrate"]).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        said.contains("symbolic link") && said.contains("chown -R"),
        "{said}"
    );
    assert_eq!(not_owned_by(0, elsewhere.path()), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_disk_without_inodes_is_named_in_the_log_the_metrics_and_a_commands_error() {
    let mounted = Mounted::tmpfs("2g,nr_inodes=200");
    let [store, blobs, second] = ["store", "blobs", "second"].map(|name| mounted.place.path().join(name));
    fs::create_dir(&blobs).unwrap();
    let url = |folder: &Path| format!("file://{}", folder.display());
    let mut relay = Relay::start(&[
        ("WEALD_RELAY_DATABASE_URL", &url(&store)),
        ("WEALD_RELAY_STORAGE_URL", &url(&blobs)),
    ]);
    relay.set("DROVER_PUBLIC_URL", &format!("http://{}", relay.address()));
    let ledger = Ledger::open(&relay).await;
    relay.kill_and_restart();
    assert!(ledger.upload(&relay).await);

    let filler = |number: u32| mounted.place.path().join(number.to_string());
    assert!((0..200).any(|number| File::create(filler(number)).is_err()));
    assert_eq!(relay.metric("drover_store_inodes"), 200);
    assert!(
        relay
            .private("/metrics")
            .contains("\ndrover_store_free_inodes 0\n")
    );

    assert!(!ledger.upload(&relay).await);
    until("the warning", || relay.has_said("has run out of inodes")).await;
    assert!(relay.has_said(&format!(r#""folder":"{}""#, blobs.display())));

    relay.kill();
    relay.set("WEALD_RELAY_DATABASE_URL", &url(&second));
    let done = relay.prepare(&["migrate"]).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        said.contains("the disk of the store has run out of inodes"),
        "{said}"
    );
}

#[test]
#[ignore = "needs the right to mount"]
fn a_command_for_another_store_with_the_same_inodes_does_not_reach_the_relay() {
    // Each tmpfs counts its inodes from the same number, so they are equal as in a snapshot of a volume.
    let volumes = [(); 2].map(|()| Mounted::tmpfs("1g"));
    let [(real_url, real_inode), (trial_url, trial_inode)] = volumes.each_ref().map(|volume| {
        let lock = File::create(volume.place.path().join("LOCK")).unwrap();
        let url = format!("file://{}", volume.place.path().display());
        (url, lock.metadata().unwrap().ino())
    });
    assert_eq!(real_inode, trial_inode);

    let mut real = Relay::start(&[("WEALD_RELAY_DATABASE_URL", &real_url)]);
    let _trial = Relay::start(&[
        ("WEALD_RELAY_DATABASE_URL", &trial_url),
        ("DROVER_DATA_DIR", real.data.path().to_str().unwrap()),
    ]);
    real.command(&["workspace", "new", "real.example"]);

    real.set("WEALD_RELAY_DATABASE_URL", &trial_url);
    let done = real
        .prepare(&["workspace", "new", "trial.example"])
        .output()
        .unwrap();
    assert_eq!(done.status.code(), Some(69), "{done:?}");

    real.set("WEALD_RELAY_DATABASE_URL", &real_url);
    let listed = real.command(&["workspace", "list"]);
    assert!(listed.contains("real.example") && !listed.contains("trial.example"));
}
