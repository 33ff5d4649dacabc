//! Root's commands on the operator's files, beside a relay of another user: every command, in every kind of place.

use crate::machine::{AS_USER, USER, not_owned_by, relay_of_user};
use drover_test_support::mount::Mounted;
use drover_test_support::relay::Relay;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

/// The user for whom a share that squashes root takes it.
const NOBODY: u32 = 65534;

/// What a command does with the folder that is tested, which its line calls `HERE`.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    Reads,
    Creates,
    /// It needs the rights on both the folder and what is in it.
    Changes,
}

/// The restore comes last, because it makes the relay a copy of the one that wrote the archives.
#[rustfmt::skip]
const COMMANDS: [(Work, &str); 14] = [
    (Work::Reads, "import --check HERE/all.tar"),
    (Work::Reads, "import --check --chain HERE"),
    (Work::Reads, "export --since HERE/all.tar LOCAL/increment.tar"),
    (Work::Reads, "export --since HERE/all.tar HERE/increment.tar"),
    (Work::Reads, "export --chain HERE"),
    (Work::Reads, "federation trust check --trust-file HERE/trust.json"),
    (Work::Creates, "export HERE/new.tar"),
    (Work::Creates, "federation keygen main --key-file HERE/hub.key"),
    (Work::Creates, "snapshot HERE/copy"),
    (Work::Creates, "repair HERE/repaired"),
    (Work::Changes, "export HERE/all.tar"),
    (Work::Changes, "export --chain HERE --increments 0 --keep 1"),
    (Work::Changes, "federation trust add beta KEY --trust-file HERE/trust.json"),
    (Work::Reads, "import --replace --chain HERE --receipt HERE/receipt"),
];

/// A folder with archives in it.
#[derive(Clone, Copy, Debug)]
struct Place {
    /// The user for whom the share takes root, or `None` on a local disk.
    shared_root: Option<u32>,
    folder_owner: u32,
    folder_mode: &'static str,
    files_owner: u32,
}

impl Place {
    /// Whether root or the relay's user has the rights for this work.
    fn allows(self, work: Work) -> bool {
        let is_divided = self.shared_root == Some(NOBODY) && self.folder_owner != self.files_owner;
        match self.folder_mode {
            "700" if is_divided => work == Work::Creates,
            "755" if is_divided => work != Work::Changes,
            _ => true,
        }
    }
}

fn shell(script: &str, folder: &Path) {
    let done = Command::new("sh")
        .args(["-ec", script])
        .current_dir(folder)
        .status();
    assert!(done.unwrap().success(), "{script}");
}

/// Runs the commands that can work in this place, and returns their failures.
fn failures_in(place: Place, relay: &Relay) -> Vec<String> {
    let local = tempfile::tempdir().unwrap();
    let disk = tempfile::tempdir().unwrap();
    let run = |line: &str, top: &Path| {
        let line = line.replace("HERE", top.join("backups").to_str().unwrap());
        let line = line.replace("LOCAL", local.path().to_str().unwrap());
        relay.prepare(&Vec::from_iter(line.split(' '))).output().unwrap()
    };
    let prepare = |line: &str| {
        let done = run(line, disk.path());
        assert!(done.status.success(), "{line}: {done:?}");
        String::from_utf8(done.stdout).unwrap().trim().to_owned()
    };

    shell("chmod 755 . && mkdir backups", disk.path());
    prepare("export HERE/all.tar");
    prepare("export --chain HERE");
    let [alpha, beta] =
        ["alpha", "beta"].map(|id| prepare(&format!("federation keygen {id} --key-file LOCAL/{id}")));
    prepare(&format!(
        "federation trust add alpha {alpha} --trust-file HERE/trust.json"
    ));
    let rights = format!(
        "chown -R {0}:{0} . && chown {1}:{1} . && chmod {2} .",
        place.files_owner, place.folder_owner, place.folder_mode
    );
    shell(&rights, &disk.path().join("backups"));

    let share = place.shared_root.map(|root| {
        let place = tempfile::tempdir().unwrap();
        let mut server = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/services/share"));
        server.arg(disk.path()).arg(place.path()).arg(root.to_string());
        assert!(server.status().unwrap().success());
        Mounted { place }
    });
    let top = share.as_ref().map_or(disk.path(), |share| share.place.path());

    let mut failures = Vec::new();
    for (_, line) in COMMANDS.into_iter().filter(|(work, _)| place.allows(*work)) {
        let done = run(&line.replace("KEY", &beta), top);
        if !done.status.success() {
            failures.push(format!(
                "{place:?}: {line}: {}",
                String::from_utf8_lossy(&done.stderr)
            ));
        }
        assert_eq!(not_owned_by(USER, relay.data.path()), "", "{place:?}: {line}");
    }
    failures
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to change user, the right to mount, fusepy"]
async fn each_command_works_wherever_root_or_the_relays_user_may_do_it() {
    let (mut relay, ledger) = relay_of_user().await;
    relay.stop();

    let mut failures = Vec::new();
    for shared_root in [None, Some(0), Some(NOBODY)] {
        let root = shared_root.unwrap_or(0);
        for (folder_owner, folder_mode) in [
            (root, "700"),
            (root, "755"),
            (USER, "700"),
            (USER, "755"),
            (0, "777"),
        ] {
            for files_owner in [root, USER] {
                let place = Place {
                    shared_root,
                    folder_owner,
                    folder_mode,
                    files_owner,
                };
                failures.extend(failures_in(place, &relay));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());

    relay.kill_and_restart_in(AS_USER);
    assert!(ledger.upload(&relay).await);
}

/// The mount option has the kernel refuse links as `fs.protected_symlinks` does, but without a change to the whole machine.
#[test]
#[ignore = "needs the right to mount"]
fn a_link_to_another_disk_is_followed_only_if_the_kernel_follows_it() {
    let mut relay = Relay::start(&[]);
    relay.stop();
    let folder = tempfile::tempdir().unwrap();
    let target = folder.path().join("target");
    relay.command(&["export", "all.tar"]);

    for (options, is_followed) in [("1m", true), ("1m,nosymfollow", false)] {
        let disk = Mounted::tmpfs(options);
        let link = disk.place.path().join("latest.tar");
        symlink(&target, &link).unwrap();

        for line in [
            "export",
            "federation keygen main --force --key-file",
            "import --replace all.tar --receipt",
        ] {
            fs::write(&target, "before").unwrap();
            let done = relay
                .prepare(&Vec::from_iter(line.split(' ')))
                .arg(&link)
                .output()
                .unwrap();
            assert_eq!(done.status.success(), is_followed, "{line}: {done:?}");
            assert_eq!(fs::read(&target).unwrap() != b"before", is_followed, "{line}");
            assert!(link.is_symlink());
            assert!(!String::from_utf8_lossy(&done.stderr).contains("the import is complete"));
        }
    }
}
