//! `export --workspace`, `import --add` and `--replace-workspace`.

use crate::tenants::*;
use drover_client::trueseal::{Keypair, ReceiveSession};
use drover_test_support::relay::Relay;
use drover_test_support::wait::eventually;
use drover_wire::hex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Runs `work` while one connection of another workspace keeps sending. No SEND may fail or be lost.
async fn beside_a_sender(site: &Site, work: impl AsyncFnOnce()) {
    let team = Team::found(site, "neighbour").await;
    let (mut connection, is_done) = (
        team.connect(site).await.unwrap(),
        Arc::new(AtomicBool::new(false)),
    );
    let (sender, done) = (team.clone(), is_done.clone());
    let sending = tokio::spawn(async move {
        let mut sent = Vec::new();
        while sent.is_empty() || !done.load(Ordering::Relaxed) {
            let text = sent.len().to_string();
            sent.push((sender.send(&mut connection, &text, 0).await, text));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        sent
    });
    work().await;
    is_done.store(true, Ordering::Relaxed);
    let sent = sending.await.unwrap();
    assert_eq!(team.log(site).await[0], sent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_relay_takes_all_three_kinds_of_tenants_while_a_client_keeps_sending() {
    let old = Site::embedded();
    let mut new = Site::start();
    let (team, home) = (Team::found(&old, "a/b").await, Home::found(&old, "queued").await);
    let mut connection = team.connect(&old).await.unwrap();
    // More than one step takes.
    for n in 0..3 {
        team.send(&mut connection, &n.to_string(), 200_000).await;
    }
    team.shake(&old, "commit").await;
    let (object, device) = (put_object(&old, "old.example", 1), Keypair::generate());
    for text in ["one", "two"] {
        old.push(&device, text).await;
    }
    let (log, blobs, archive) = (
        team.log(&old).await,
        old.blobs(&device, 2).await,
        old.path("all.tar"),
    );
    old.relay.command(&["export", &archive]);

    // The device has been here before, under the same ids, and is connected.
    new.push(&device, "earlier").await;
    let inbox = format!("inbox {} exists", device.public());
    new.refuses(&["import", "--add", &archive], 65, &[&inbox, "Nothing was added"]);
    assert!(!has_file(&new, &object) && !new.relay.command(&["workspace", "list"]).contains("a/b"));
    let mut session = ReceiveSession::connect(&new.trueseal, &device).await.unwrap();
    let earlier = soon(session.next()).await.unwrap().id;
    session.ack(earlier).await.unwrap();
    let mut check = new.relay.prepare(&["import", "--add", "--check", &archive]);
    eventually(async || check.output().unwrap().status.success()).await;

    beside_a_sender(&new, async || {
        let said = new.relay.command(&["import", "--add", &archive]);
        assert!(
            said.contains("2 workspace(s), 1 namespace(s), 1 inbox(es), 1 blob(s)"),
            "{said}"
        );
        assert_eq!(team.log(&new).await, log);
    })
    .await;
    let audited = ["add.workspace=a/b", "add.namespaces=1", "add.inboxes=1"];
    eventually(async || audited.iter().all(|change| new.relay.has_said(change))).await;
    for key in [device.public().to_string(), hex::encode(&home.id.0)] {
        assert!(!new.relay.has_said(&key));
    }
    let namespace = format!("namespace {} exists", hex::encode(&home.id.0));
    new.refuses(
        &["import", "--add", &archive],
        65,
        &["workspace a/b exists", &namespace, &inbox],
    );
    // The invite of the workspace that nobody has founded.
    let invite = drover_test_support::relay::Banner {
        link: old.relay.link.clone(),
        code: old.relay.code.clone(),
    };
    new.relay.found_with(&invite, &[]).await;
    // The device has seen the first id here, so the blobs get new ones.
    let blobs = Vec::from_iter(blobs.into_iter().map(|(id, text)| (id + 2, text)));
    assert_eq!(new.blobs(&device, 2).await, blobs);

    new.relay.kill_and_restart();
    assert_eq!(
        (team.log(&new).await, home.message(&new).await),
        (log, "queued".into())
    );
    assert_eq!(team.shake(&new, "next").await, 1);
    assert!(team.say(&new, "new").await > team.say(&old, "not moved").await);
    new.push(&device, "three").await;
    let now = new.blobs(&device, 3).await;
    assert!(
        now[..2] == blobs && now[2].0 > now[1].0 && has_file(&new, &object),
        "{now:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_takes_a_workspace_in_few_writes_and_a_busy_one_in_small_ones() {
    use drover_import::sample::Sample;

    let site = Site::embedded();
    let sample = Sample {
        ct_bytes: 8 << 10,
        ..Sample::new(1, 256)
    };
    let file = site.path("backup.tar");
    std::fs::write(&file, crate::wealdrelay::backup(&sample)).unwrap();
    let syncs = || site.relay.metric("drover_store_sync_seconds_count");
    let before = syncs();
    site.relay.command(&["import", "--add", &file]);
    assert!(syncs() - before <= 3, "{}", syncs() - before);

    let site = Site::embedded();
    let team = Team::found(&site, "neighbour").await;
    let mut connection = team.connect(&site).await.unwrap();
    let syncs = || site.relay.metric("drover_store_sync_seconds_count");
    let (before, mut sent) = (syncs(), 0_u64);
    let mut command = site.relay.prepare(&["import", "--add", &file]);
    let mut import = command.stdout(std::process::Stdio::null()).spawn().unwrap();
    while import.try_wait().unwrap().is_none() {
        team.send(&mut connection, &sent.to_string(), 0).await;
        sent += 1;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // Each SEND is at most one sync, and 2 MiB are about 32 steps.
    assert!(import.wait().unwrap().success() && syncs() - before >= (sent + 4).max(28));
    // The data has not travelled in requests.
    assert!(site.relay.log().matches("receive.workspace=").count() <= 1);
}

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread")]
async fn a_running_relay_takes_the_files_of_all_three_programs_while_a_client_keeps_sending() {
    use drover_client::skald::{Keys, NamespaceId};
    use drover_import::sample::{Sample, Tenant};

    let (site, device) = (Site::start(), Keypair::generate());
    let [weald, skald, trueseal] = ["backup.tar", "relay.db", "inbox.db"].map(|name| site.path(name));
    std::fs::write(&weald, crate::wealdrelay::backup(&Sample::new(2, 10))).unwrap();
    drop(crate::sqlite::skald_database(skald.as_ref()));
    drop(crate::sqlite::trueseal_database(trueseal.as_ref(), &device));
    beside_a_sender(&site, async || {
        for (file, added) in [
            (&weald, "2 workspace(s)"),
            (&skald, "1 namespace(s)"),
            (&trueseal, "2 inbox(es)"),
        ] {
            let said = site.relay.command(&["import", "--add", file]);
            assert!(said.contains(added), "{said}");
            site.refuses(&["import", "--add", file], 65, &["exists already"]);
        }
    })
    .await;
    for tenant in [0, 1] {
        crate::wealdrelay::come_back(&site.relay, Tenant(tenant), 10).await;
    }
    let home = Home {
        id: NamespaceId::of(&Keys::from_seed(&[1; 32]).public()),
        phone: Keys::from_seed(&[2; 32]),
    };
    assert_eq!(home.message(&site).await, "");
    site.push(&device, "new").await;
    let mut session = ReceiveSession::connect(&site.trueseal, &device).await.unwrap();
    for id in [5, 300, (1 << 62) + 1] {
        assert_eq!(soon(session.next()).await.unwrap().id.0, id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_workspace_is_restored_over_itself_and_after_its_removal() {
    let mut site = Site::start();
    let (team, other) = (Team::found(&site, "a").await, Team::found(&site, "ab").await);
    other.say(&site, "not of this tenant").await;
    team.say(&site, "kept").await;
    team.shake(&site, "kept").await;
    let (object, foreign) = (put_object(&site, "a", 1), put_object(&site, "ab", 2));
    let (log, one, all) = (team.log(&site).await, site.path("a.tar"), site.path("all.tar"));
    site.relay.command(&["export", "--workspace", "a", &one]);
    site.relay.command(&["export", &all]);
    let written = String::from_utf8_lossy(&std::fs::read(&one).unwrap()).into_owned();
    assert!(
        !written.contains("ws:ab") && !written.contains("not of this tenant") && !written.contains(&foreign)
    );
    site.refuses(&["export", "--workspace", "b", &one], 64, &["no workspace"]);
    site.refuses(
        &["import", "--replace-workspace", "ab", &one],
        65,
        &["does not hold workspace ab"],
    );

    site.refuses(&["import", "--replace", &one], 64, &["--replace-workspace"]);

    let mut untouched = other.connect(&site).await.unwrap();
    let mut highest = 0;
    for archive in [&one, &all] {
        let later = team.say(&site, "later").await;
        assert!(later > highest);
        highest = later;
        assert_eq!(team.shake(&site, archive).await, 1);
        std::fs::remove_file(site.path(&object)).unwrap();
        site.relay
            .command(&["import", "--add", "--replace-workspace", "a", archive]);
        assert!(team.log(&site).await == log && has_file(&site, &object));
        other.send(&mut untouched, archive, 0).await;
    }
    assert!(team.say(&site, "after").await > highest);
    assert_eq!(team.shake(&site, "after").await, 1);
    let after = team.log(&site).await;
    site.relay.restart_cleanly();
    assert_eq!(
        (team.log(&site).await, other.log(&site).await[0].len()),
        (after.clone(), 3)
    );

    // With the relay stopped.
    site.stop();
    site.relay.command(&["export", "--workspace", "a", &one]);
    site.relay.command(&["workspace", "remove", "a", "--yes"]);
    site.relay.command(&["import", "--add", &one]);
    site.relay.restart();
    assert!(team.log(&site).await == after && has_file(&site, &object));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_another_workspace_has_is_refused_by_name() {
    let (old, new) = (Site::embedded(), Site::embedded());
    let (team, squatter) = (Team::found(&old, "a").await, Team::found(&new, "b").await);
    let hello = drover_client::Hello::groups([squatter.group, team.group]);
    let connected =
        drover_client::Connection::connect(&new.relay.endpoint(), &squatter.founder, &hello).await;
    connected.unwrap();
    let archive = old.path("a.tar");
    old.relay.command(&["export", "--workspace", "a", &archive]);
    let group = format!(
        "workspace a: its group {} exists already, in workspace b",
        hex::encode(&team.group.0)
    );
    new.refuses(&["import", "--add", &archive], 65, &[&group]);
    new.refuses(&["import", "--replace-workspace", "a", &archive], 65, &[&group]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_of_a_protocol_that_is_off_are_added_with_a_warning() {
    let old = Site::embedded();
    Home::found(&old, "queued").await;
    old.push(&Keypair::generate(), "one").await;
    let (new, archive) = (Relay::start(&[]), old.path("all.tar"));
    old.relay.command(&["export", &archive]);
    let mut check = new.prepare(&["import", "--add", "--check", &archive]);
    check.env("DROVER_SKALD", "on");
    for (mut command, warnings) in [
        (check, [false, true]),
        (new.prepare(&["import", "--add", &archive]), [true; 2]),
    ] {
        let done = command.output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        let warned =
            ["namespace(s)", "inbox(es)"].map(|what| said.contains(&format!("1 {what} will not be served")));
        assert!(done.status.success() && warned == warnings, "{done:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_says_how_it_changes_the_state_and_the_limits() {
    let mut site = Site::start();
    Team::found(&site, "a").await;
    let changes = |site: &Site, line: &str| {
        let done = site
            .relay
            .prepare(&Vec::from_iter(line.split(' ')))
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        let said = String::from_utf8(done.stderr).unwrap();
        let lines = said
            .lines()
            .filter_map(|line| line.split_once("restoring workspace a "));
        Vec::from_iter(lines.map(|(_, change)| change.to_owned()))
    };
    changes(&site, "workspace set a --media-bytes 5000 --calls 3");
    changes(&site, "export all.tar");
    changes(
        &site,
        "workspace set a --state suspended --media-bytes 9000 --connections 7",
    );

    let expected = [
        "changes its state from suspended to active",
        "changes its limit media_bytes from 9000 to 5000",
        "changes its limit connections from 7 to the default",
    ];
    site.stop();
    assert_eq!(
        changes(&site, "import --check --replace-workspace a all.tar"),
        expected
    );
    site.relay.restart();
    assert_eq!(changes(&site, "import --replace-workspace a all.tar"), expected);
    assert!(changes(&site, "import --replace-workspace a all.tar").is_empty());
}
