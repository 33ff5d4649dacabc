//! Imports that do not finish, and exports whose workspaces change meanwhile.

use crate::tenants::*;
use drover_engine::weald::bootstrap::realm_key;
use drover_engine::weald::transfer::{SALT, UNFINISHED, abandonment};
use drover_import::sample::Sample;
use drover_storage::control::{ControlBatch, Write};
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, RealmId, Store as _, wait};
use drover_test_support::wait::{Wait, eventually};
use std::io::Read as _;
use std::process::Stdio;

/// The relay is killed once it has written a part: first a new workspace, then the same over itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_workspace_is_whole_or_absent_after_kill_9() {
    let (old, mut new) = (Site::embedded(), Site::start());
    let team = Team::found(&old, "a").await;
    let mut connection = team.connect(&old).await.unwrap();
    for n in 0..30 {
        team.send(&mut connection, &n.to_string(), 70_000).await;
    }
    let (log, archive) = (team.log(&old).await, old.path("a.tar"));
    old.relay.command(&["export", "--workspace", "a", &archive]);
    for how in ["--add", "--replace-workspace=a"] {
        let syncs = |site: &Site| site.relay.metric("drover_store_sync_seconds_count");
        let before = syncs(&new);
        let mut command = new.relay.prepare(&["import", how, &archive]);
        let mut import = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let is_writing = |site: &Site| {
            let mut files = std::fs::read_dir(site.path("import.tmp"))
                .into_iter()
                .flatten()
                .flatten();
            files.any(|file| file.path().extension().is_some_and(|end| end == "whole"))
        };
        // A database has no such count, so there the kill comes at the first write.
        let has_written = |site: &Site| site.relay.database.is_some() || syncs(site) >= before + 5;
        let is_due = || is_writing(&new) && has_written(&new) || import.try_wait().unwrap().is_some();
        Wait::USUAL.every_ms(1).until(is_due);
        new.relay.kill();
        let has_finished = import.wait().unwrap().success();
        new.relay.restart();
        let is_listed = new
            .relay
            .prepare(&["workspace", "show", "a"])
            .output()
            .unwrap()
            .status
            .success();
        if is_listed {
            assert_eq!(team.log(&new).await, log)
        } else {
            assert!(how == "--add" && !has_finished && team.connect(&new).await.is_err())
        }
        if !has_finished {
            assert!(command.status().unwrap().success());
        }
        assert!(team.log(&new).await == log && !is_writing(&new));
    }
}

/// Deletes a workspace of the running relay, and waits until it is gone.
pub(crate) async fn delete(site: &Site, name: &str) {
    site.relay.command(&["workspace", "delete", name, "--yes"]);
    gone(site, name).await;
}

async fn gone(site: &Site, name: &str) {
    let mut show = site.relay.prepare(&["workspace", "show", name]);
    eventually(async || String::from_utf8_lossy(&show.output().unwrap().stderr).contains("no workspace"))
        .await;
}

/// Stops the relay, and puts its store in the state that a node finds when it takes over from one that was killed during
/// an import of the workspace `a`.
pub(crate) fn interrupt_import_of_a(site: &mut Site) {
    site.stop();
    let (store, realm) = (Embedded::open(site.store()).unwrap(), RealmId("ws:a".into()));
    let writes = [(UNFINISHED, Some(bytes::Bytes::new())), (SALT, None)];
    let batch = ControlBatch {
        writes: writes
            .map(|(key, value)| Write {
                key: key.into(),
                value,
            })
            .into(),
        directory: vec![(realm_key(&realm), None)],
        ..ControlBatch::default()
    };
    wait(|done| store.commit(Partition::main(realm), Generation::FIRST, batch, done)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_without_a_workspace_replaces_and_prunes_none_that_holds_it() {
    let mut site = Site::embedded();
    let [before, file, chains] = ["before.tar", "relay.tar", "chains"].map(|name| site.path(name));
    std::fs::create_dir(&chains).unwrap();
    let timer = ["export", "--chain", &chains, "--keep=1", "--increments=1"];
    let has_chain = |number: u32| std::path::Path::new(&format!("{chains}/{number:06}")).exists();
    site.relay.command(&["export", &before]);
    Team::found(&site, "a").await;
    site.relay.command(&["export", &file]);
    site.relay.command(&timer);
    interrupt_import_of_a(&mut site);
    site.relay.restart();

    let whole = std::fs::read(&file).unwrap();
    site.refuses(&["export", &file], 69, &["was not replaced", "workspace a"]);
    assert!(std::fs::read(&file).unwrap() == whole);
    site.refuses(&["export", &before], 0, &["left out workspace a"]);

    // These are an increment, and then two chains of two archives each.
    for _ in 0..5 {
        site.refuses(&timer, 0, &["left out workspace a"]);
    }
    assert_eq!([1, 2, 3].map(has_chain), [true, false, true]);
    site.refuses(
        &["import", "--check", "--chain", &chains],
        0,
        &["lacks workspace a"],
    );

    site.relay.command(&["import", "--replace-workspace=a", &file]);
    site.relay.command(&["export", "--chain", &chains, "--keep=1"]);
    assert_eq!([1, 3].map(has_chain), [false, true]);
    site.relay
        .command(&["import", "--replace-workspace=a", "--chain", &chains]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_the_log_and_a_metric_tell_of_an_unfinished_import() {
    const LEFT_OUT: &str = "drover_last_backup_left_out_workspaces";
    let mut site = Site::embedded();
    let [file, chains] = ["a.tar", "chains"].map(|name| site.path(name));
    std::fs::create_dir(&chains).unwrap();
    let team = Team::found(&site, "a").await;
    site.relay.command(&["export", "--workspace=a", &file]);
    let states = |site: &Site| {
        let list = site.relay.command(&["workspace", "list", "--json"]);
        let list: Vec<serde_json::Value> = serde_json::from_str(&list).unwrap();
        Vec::from_iter(
            list.iter()
                .map(|it| format!("{} {}", it["name"], it["state"]).replace('"', "")),
        )
    };

    interrupt_import_of_a(&mut site);
    for is_running in [false, true] {
        if is_running {
            site.relay.restart();
        }
        assert_eq!(states(&site), ["a importing", "old.example active"]);
        site.refuses(
            &["workspace", "show", "a"],
            64,
            &["import of this workspace has not finished"],
        );
    }
    assert!(team.connect(&site).await.is_err());
    eventually(async || site.relay.has_said("its import has not finished")).await;
    site.relay.command(&["export", "--chain", &chains]);
    assert_eq!(site.relay.metric(LEFT_OUT), 1);

    site.relay.command(&["import", "--replace-workspace=a", &file]);
    assert_eq!(states(&site), ["a active", "old.example active"]);
    site.relay.command(&["export", "--chain", &chains]);
    assert_eq!(site.relay.metric(LEFT_OUT), 0);
}

/// A relay that was running when the import began still has the workspace among its names. Here the store lists it instead.
#[tokio::test(flavor = "multi_thread")]
async fn a_page_that_fails_for_an_unfinished_import_names_that_workspace() {
    let mut site = Site::embedded();
    Team::found(&site, "a").await;
    interrupt_import_of_a(&mut site);
    let store = Embedded::open(site.store()).unwrap();
    let realm = RealmId("ws:a".into());
    let listing = ControlBatch {
        directory: vec![(realm_key(&realm), Some(bytes::Bytes::new()))],
        ..ControlBatch::default()
    };
    wait(|done| store.commit(Partition::main(realm), Generation::FIRST, listing, done)).unwrap();
    drop(store);
    site.relay.restart();

    let cause = ["workspace a: the import of this workspace has not finished"];
    for option in ["--usage", "--search=a"] {
        site.refuses(&["workspace", "list", option], 69, &cause);
    }
    site.relay.command(&["workspace", "list", "--search=old"]);
}

/// The first export is held by a pipe that nobody reads. Its archive has the mark, but counts the workspace as deleted.
#[tokio::test(flavor = "multi_thread")]
async fn an_increment_names_a_workspace_whose_mark_the_archive_before_it_had_too() {
    let mut site = Site::embedded();
    let [held, next] = ["held.tar", "next.tar"].map(|name| site.path(name));
    Team::found(&site, "a").await;
    std::fs::write(site.path(&put_object(&site, "old.example", 1)), vec![1; 4 << 20]).unwrap();
    site.relay.command(&["export", "--workspace=a", "a.tar"]);
    // Without other records, the mark is archived in the same way after both interruptions.
    let leave_only_the_mark = |site: &mut Site| {
        site.stop();
        site.relay.command(&["workspace", "remove", "a", "--yes"]);
        site.relay.restart();
        interrupt_import_of_a(site);
        site.relay.restart();
    };
    leave_only_the_mark(&mut site);

    let mut export = site
        .relay
        .prepare(&["export", "-"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut start = [0];
    export.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
    delete(&site, "a").await;
    let done = export.wait_with_output().unwrap();
    assert!(done.status.success());
    std::fs::write(&held, [&start[..], &done.stdout].concat()).unwrap();

    site.relay.command(&["import", "--add", "a.tar"]);
    leave_only_the_mark(&mut site);
    site.refuses(&["export", "--since", &held, &next], 0, &["left out workspace a"]);
    site.refuses(&["import", "--check", &held, &next], 0, &["lacks workspace a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_names_the_nearest_point_that_holds_its_workspace() {
    let mut site = Site::embedded();
    let chains = site.path("chains");
    std::fs::create_dir(&chains).unwrap();
    let timer = ["export", "--chain", &chains, "--increments=3"];
    let restore = ["import", "--replace-workspace=a", "--chain", &chains];

    // Only the second and third of the six points hold the workspace.
    site.relay.command(&timer);
    let team = Team::found(&site, "a").await;
    site.relay.command(&timer);
    team.say(&site, "the last words").await;
    let log = team.log(&site).await;
    site.relay.command(&timer);
    delete(&site, "a").await;
    site.relay.command(&timer);
    site.relay.command(&timer);
    interrupt_import_of_a(&mut site);
    site.relay.restart();
    site.relay.command(&timer);

    let list = site.relay.command(&["import", "--check", "--chain", &chains]);
    let points = list.lines().filter(|line| line.contains(" bytes"));
    let at = Vec::from_iter(points.map(|line| line.split(' ').next().unwrap()));
    for (given, nearest) in [(5, 2), (4, 2), (3, 2), (0, 1)] {
        let advice = format!("--at {}", at[nearest]);
        site.refuses(&[&restore[..], &["--at", at[given]]].concat(), 65, &[&advice]);
    }
    let mistyped = ["import", "--replace-workspace=b", "--chain", &chains];
    site.refuses(&mistyped, 65, &["Nor does any other"]);

    site.relay.command(&[&restore[..], &["--at", at[2]]].concat());
    assert_eq!(team.log(&site).await, log);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_says_to_wait_for_a_deletion() {
    let mut site = Site::embedded();
    Team::found(&site, "a").await;
    site.relay.command(&["export", "a.tar"]);
    site.stop();
    let store = Embedded::open(site.store()).unwrap();
    let realm = RealmId("ws:a".into());
    let deletion = abandonment(&realm);
    wait(|done| store.commit(Partition::main(realm), Generation::FIRST, deletion, done)).unwrap();
    drop(store);

    let restore = ["import", "--replace-workspace=a", "a.tar"];
    site.refuses(&restore, 65, &["being deleted. Wait until"]);
    site.relay.restart();
    gone(&site, "a").await;
    site.relay.command(&restore);
}

/// Makes an archive into one of release 0.11.0, whose label does not list the workspaces that are left out.
fn remove_left_out(file: &str) {
    let mut bytes = std::fs::read(file).unwrap();
    let start = bytes.windows(8).rposition(|it| it == b"\"label\":").unwrap();
    let end = bytes.iter().rposition(|byte| *byte == b'}').unwrap();
    let mut fields: serde_json::Value =
        serde_json::from_slice(&[b"{", &bytes[start..=end]].concat()).unwrap();
    let label = fields["label"].as_object_mut().unwrap();
    label.retain(|field, _| field != "left_out");

    let label = serde_json::to_string(label).unwrap();
    let hash = blake3::hash(label.as_bytes());
    let text = format!("\"label\":{label},\"label_hash\":\"{hash}\"");
    bytes[start..end].fill(b' ');
    bytes[start..start + text.len()].copy_from_slice(text.as_bytes());
    std::fs::write(file, bytes).unwrap();
}

/// Writes two chains into the returned folder. The first holds the workspace `a`. The second lacks it, and both its
/// archives are of release 0.11.0.
async fn chains_without_a_list(site: &mut Site) -> String {
    let chains = site.path("chains");
    std::fs::create_dir(&chains).unwrap();
    Team::found(site, "a").await;
    site.relay.command(&["export", "--chain", &chains]);
    interrupt_import_of_a(site);
    site.relay.restart();

    for position in 0..2 {
        let increments = format!("--increments={position}");
        site.relay.command(&["export", "--chain", &chains, &increments]);
        remove_left_out(&format!("{chains}/000002/{position:04}.tar"));
    }
    chains
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_finds_the_workspace_that_an_earlier_release_left_out() {
    let mut site = Site::embedded();
    let chains = chains_without_a_list(&mut site).await;
    let [holder, newest] = ["000001/0000.tar", "000002/0001.tar"].map(|name| format!("{chains}/{name}"));
    let file = site.path("relay.tar");
    std::fs::copy(&holder, &file).unwrap();
    let timer = ["export", "--chain", &chains, "--keep=1"];

    for _ in 0..2 {
        let said = site.relay.command(&timer);
        assert!(said.contains("kept chain 1"), "{said}");
    }
    site.stop();
    site.refuses(&["export", "--since", &newest, &file], 69, &["was not replaced"]);
    site.relay.restart();

    site.relay.command(&["import", "--replace-workspace=a", &holder]);
    assert!(site.relay.command(&timer).contains("deleted chain 1"));
    site.relay
        .command(&["import", "--replace-workspace=a", "--chain", &chains]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_export_keeps_the_workspace_that_an_earlier_release_left_out() {
    let mut site = Site::embedded();
    let chains = chains_without_a_list(&mut site).await;

    // A file takes the place of the next chain's folder.
    std::fs::write(format!("{chains}/000003"), "").unwrap();
    let timer = ["export", "--chain", &chains, "--keep=1", "--increments=0"];
    assert!(!site.relay.prepare(&timer).output().unwrap().status.success());
    assert!(has_file(&site, "chains/000001/0000.tar"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_workspace_can_be_deleted() {
    let mut site = Site::embedded();
    let (team, archive) = (Team::found(&site, "a").await, site.path("a.tar"));
    team.say(&site, "a secret of a").await;
    let log = team.log(&site).await;
    site.relay.command(&["export", "--workspace", "a", &archive]);
    for is_running in [true, false] {
        let object = put_object(&site, "a", 1);
        interrupt_import_of_a(&mut site);
        if !is_running {
            site.relay.command(&["workspace", "remove", "a", "--yes"]);
        }
        site.relay.restart();
        if is_running {
            delete(&site, "a").await;
        }
        site.relay.command(&["export", &site.path("all.tar")]);
        let all = String::from_utf8_lossy(&std::fs::read(site.path("all.tar")).unwrap()).into_owned();
        assert!(!all.contains("ws:a") && !all.contains("a secret of a") && !has_file(&site, &object));
        site.relay.command(&["import", "--add", &archive]);
        assert_eq!(team.log(&site).await, log);
    }
}

/// Each export is held in the middle of an object, by a pipe that nobody reads.
#[tokio::test(flavor = "multi_thread")]
async fn an_export_leaves_out_a_workspace_that_is_deleted_and_fails_only_if_its_one_workspace_changes() {
    let site = Site::embedded();
    let [old, empty, piped] = ["old.tar", "empty.tar", "piped.tar"].map(|name| site.path(name));
    site.relay.command(&["export", &empty]);
    std::fs::write(&old, crate::wealdrelay::backup(&Sample::new(2, 3))).unwrap();
    site.relay.command(&["import", "--add", &old]);
    std::fs::write(site.path(&put_object(&site, "t0.example", 1)), vec![1; 4 << 20]).unwrap();
    let (one, since) = (["--workspace", "t0.example"], ["--since", &empty]);
    for (options, change, fails) in [
        (&one[..], "replace t1.example", false),
        (&one, "replace t0.example", true),
        (&since, "new t2.example", false),
        (&[], "delete t1.example", false),
        (&since, "replace t1.example", false),
        (&since, "delete t1.example", false),
        (&one, "delete t0.example", true),
    ] {
        let mut command = site.relay.prepare(&[&["export", "-"][..], options].concat());
        let mut export = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut start = [0];
        export.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
        let (action, name) = change.split_once(' ').unwrap();
        match action {
            "replace" => drop(site.relay.command(&["import", "--replace-workspace", name, &old])),
            "new" => drop(site.relay.command(&["workspace", "new", name])),
            _ => delete(&site, name).await,
        }
        let done = export.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        std::fs::write(&piped, [&start[..], &done.stdout].concat()).unwrap();
        if fails {
            let cause = format!("workspace {name} was deleted or imported during the export");
            assert!(
                done.status.code() == Some(69) && said.contains(&cause),
                "{change}: {said}"
            );
            site.refuses(&["import", "--check", &piped], 65, &["the archive is truncated"]);
        } else {
            assert!(done.status.success(), "{change}: {said}");
        }
        if !fails && action == "delete" {
            assert!(said.contains(&format!("left out workspace {name}")), "{said}");
            let mut new = Site::embedded();
            new.relay.kill();
            let files = options.iter().skip(1).copied().chain([&*piped]);
            new.relay
                .command(&Vec::from_iter(["import", "--replace"].into_iter().chain(files)));
            new.relay.restart();
            gone(&new, name).await;
            new.relay.command(&["workspace", "show", "t0.example"]);
        }
    }
}

#[test]
fn an_export_whose_destination_hangs_holds_up_no_other() {
    let site = Site::embedded();
    let [old, other] = ["old.tar", "other.tar"].map(|name| site.path(name));
    std::fs::write(&old, crate::wealdrelay::backup(&Sample::new(1, 3000))).unwrap();
    site.relay.command(&["import", "--add", &old]);

    let mut command = site.relay.prepare(&["export", "-"]);
    let mut hanging = command.stdout(Stdio::piped()).spawn().unwrap();
    hanging.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    let data_dir = std::fs::File::open(site.path("")).unwrap();
    data_dir
        .try_lock()
        .expect("the first export has let go of the data folder");
    data_dir.unlock().unwrap();
    site.relay.command(&["export", &other]);
    site.relay.command(&["import", "--check", &other]);

    let done = hanging.wait_with_output().unwrap();
    assert!(done.status.success());
    assert!(done.stdout.len() > 512 << 10, "the records fit into the buffers");
}
