//! A full disk gives `retry/backpressure` and readiness 503. Connections and reads continue, and writes resume once
//! there is space.

use crate::keeper::Keeper;
use crate::ledger::{Fate, Ledger, OPEN_BUDGETS};
use drover_test_support::faults::{Faults, until};
use drover_test_support::http;
use drover_test_support::mount::Mounted;
use drover_test_support::relay::{Banner, Relay};
use drover_test_support::runs::usual_or_long;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::process::Command;
use std::time::Duration;

fn is_ready(relay: &Relay) -> bool {
    relay.private("/readyz").starts_with("HTTP/1.1 200")
}

/// Sends until one isn't acknowledged.
async fn send_until_refused(ledger: &mut Ledger, relay: &Relay, bytes: usize) -> Fate {
    for _ in 0..2_000 {
        let fate = ledger.send(relay, bytes).await;
        if fate != Fate::Acknowledged {
            return fate;
        }
    }
    panic!("the disk was never full");
}

/// Checks how the relay behaves while the disk is full, and that it recovers after `make_room`.
async fn lasts_and_heals(relay: &mut Relay, ledger: &mut Ledger, make_room: impl FnOnce(&Relay)) {
    until("readiness says no", || !is_ready(relay)).await;
    assert!(relay.private("/healthz").starts_with("HTTP/1.1 200"));
    assert!(relay.private("/servingz").starts_with("HTTP/1.1 200"));
    assert_eq!(ledger.send(relay, 100_000).await, Fate::Backpressure);
    ledger.check(relay).await;
    assert!(!is_ready(relay));
    make_room(relay);
    // The relay must notice the free space by itself, since nobody writes.
    until("readiness says yes", || is_ready(relay)).await;
    ledger.send_until_acknowledged(relay).await;
    assert!(
        relay.child.try_wait().unwrap().is_none(),
        "it is the same process"
    );
    ledger.check(relay).await;
    relay.kill_and_restart();
    ledger.check(relay).await;
}

/// The system fails a write, either before anything is written or halfway through.
#[tokio::test(flavor = "multi_thread")]
async fn writes_that_fail_are_refused_and_the_relay_heals() {
    let cases = [
        "write ENOSPC in /store/",
        "write EIO half in .seg",
        "write ENOSPC half in /store/",
        "write EDQUOT half in .seg",
    ];
    for words in cases.into_iter().take(usual_or_long(2, cases.len())) {
        let faults = Faults::new();
        let mut relay = faults.start(&OPEN_BUDGETS);
        let mut ledger = Ledger::open(&relay).await;
        for _ in 0..10 {
            assert_eq!(ledger.send(&relay, 20_000).await, Fate::Acknowledged);
        }
        faults.begin(words);
        let fate = send_until_refused(&mut ledger, &relay, 20_000).await;
        assert_eq!(fate, Fate::Backpressure, "{words}");
        assert!(faults.has_hit());
        lasts_and_heals(&mut relay, &mut ledger, |_| faults.end()).await;
    }
}

/// A single write fails, in the middle of a load.
#[tokio::test(flavor = "multi_thread")]
async fn one_write_that_fails_costs_one_refusal() {
    for nth in usual_or_long(vec![0, 2], vec![0, 1, 2, 7]) {
        let faults = Faults::new();
        let mut relay = faults.start(&OPEN_BUDGETS);
        let mut ledger = Ledger::open(&relay).await;
        faults.begin(&format!("write ENOSPC skip {nth} times 1 half in .seg"));
        assert_eq!(
            send_until_refused(&mut ledger, &relay, 20_000).await,
            Fate::Backpressure
        );
        ledger.send_until_acknowledged(&relay).await;
        until("readiness says yes", || is_ready(&relay)).await;
        assert!(relay.child.try_wait().unwrap().is_none());
        ledger.check(&relay).await;
        relay.kill_and_restart();
        ledger.check(&relay).await;
    }
}

/// Even truncating what a failed write has left fails. The client's connection may end, but the relay keeps running and
/// loses nothing.
#[tokio::test(flavor = "multi_thread")]
async fn what_can_not_be_cut_off_yet_is_cut_off_later() {
    let faults = Faults::new();
    let mut relay = faults.start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 20_000).await, Fate::Acknowledged);
    faults.begin("write,grow ENOSPC half in /store/");
    let fate = send_until_refused(&mut ledger, &relay, 20_000).await;
    assert_ne!(fate, Fate::Acknowledged);
    until("readiness says no", || !is_ready(&relay)).await;
    assert_ne!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    faults.end();
    until("readiness says yes", || is_ready(&relay)).await;
    ledger.send_until_acknowledged(&relay).await;
    assert!(relay.child.try_wait().unwrap().is_none());
    ledger.check(&relay).await;
    relay.kill_and_restart();
    ledger.check(&relay).await;
}

/// `ulimit -f`, put on the running process and taken off again. A limit that leaves room for a short segment costs a
/// refusal; one that does not lasts until it is taken off.
#[tokio::test(flavor = "multi_thread")]
async fn the_limit_on_file_sizes_is_no_signal_and_heals() {
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    // This SEND creates a segment for the later ones to write to.
    assert_eq!(ledger.send(&relay, 100).await, Fate::Acknowledged);
    let pid = Pid::from_child(&relay.child);
    let limit = |current| {
        let limit = Rlimit {
            current,
            maximum: None,
        };
        prlimit(Some(pid), Resource::Fsize, limit).unwrap();
    };
    limit(Some(2 << 20));
    let fate = send_until_refused(&mut ledger, &relay, 100_000).await;
    assert_eq!(fate, Fate::Backpressure);
    assert!(ledger.acknowledged() > 5);
    until("readiness says yes", || is_ready(&relay)).await;
    ledger.send_until_acknowledged(&relay).await;
    ledger.check(&relay).await;
    limit(Some(64 << 10));
    let fate = send_until_refused(&mut ledger, &relay, 100_000).await;
    assert_eq!(fate, Fate::Backpressure);
    lasts_and_heals(&mut relay, &mut ledger, |_| limit(None)).await;
}

#[cfg(feature = "bench")]
#[test]
#[ignore = "needs the right to mount"]
fn the_bench_stops_before_the_relay_refuses_anybody() {
    const TOKEN: (&str, &str) = ("WEALD_RELAY_OPERATOR_TOKEN", "operator-secret-0123456789abcdef");
    let mounted = Mounted::tmpfs("400m");
    let database = mounted.database();
    let mut settings = OPEN_BUDGETS[2..].to_vec();
    settings.extend([
        TOKEN,
        ("WEALD_RELAY_DATABASE_URL", &database),
        ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "1000000000"),
        ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "100000000000000"),
    ]);
    let relay = Relay::start(&settings);

    // One SEND at a time is too slow to fill the rest of this small disk between two readings.
    let load = "bench ingest --connections 1 --window 1 --size 100000 --seconds 600";
    let line = format!(
        "{load} --url {} --metrics {}",
        relay.url(),
        relay.private_address()
    );
    let mut bench = Command::new(drover_test_support::relay::program());
    let done = bench.args(line.split(' ')).envs([TOKEN]).output().unwrap();

    let said = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(69), "{said}");
    assert!(said.contains("leaves to the tenants"), "{said}");
    assert!(is_ready(&relay));
    drop((relay, mounted));
}

/// A log that has filled its disk: a DROP is taken, and what it deletes makes room for SENDs, in the same process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_drop_makes_room_on_a_full_disk() {
    let mounted = Mounted::tmpfs("520m");
    let database = mounted.database();
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.push(("WEALD_RELAY_DATABASE_URL", &database));
    let mut relay = Relay::start(&settings);
    let (mut ledger, mut keeper) = Keeper::open(&relay).await;
    let fate = send_until_refused(&mut ledger, &relay, 250_000).await;
    assert_eq!(fate, Fate::Backpressure);
    until("readiness says no", || !is_ready(&relay)).await;
    keeper.drop_all_but_newest(&mut ledger).await;
    until("readiness says yes", || is_ready(&relay)).await;
    for _ in 0..100 {
        ledger.send_until_acknowledged(&relay).await;
    }
    assert!(relay.child.try_wait().unwrap().is_none());
    ledger.check(&relay).await;
    relay.kill_and_restart();
    ledger.check(&relay).await;
    drop((relay, mounted));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_workspace_leaves_the_end_of_the_disk_to_its_neighbours() {
    const TOKEN: &str = "operator-secret-0123456789abcdef";
    let mounted = Mounted::tmpfs("400m");
    let database = mounted.database();
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.push(("WEALD_RELAY_OPERATOR_TOKEN", TOKEN));
    settings.push(("WEALD_RELAY_DATABASE_URL", &database));
    let relay = Relay::start(&settings);
    let mut busy = Ledger::open(&relay).await;
    let name = r#"{"name":"quiet.example"}"#;
    let created = http::ask(
        relay.private_address(),
        "POST /workspaces",
        &http::bearer(TOKEN),
        name,
    );
    let created = created.unwrap().json();
    let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap().to_owned());
    let (workspace, device) = relay.found_with(&Banner { link, code }, &[]).await;
    let mut quiet = Ledger::of(workspace.root(), device);

    assert_eq!(
        send_until_refused(&mut busy, &relay, 100_000).await,
        Fate::Backpressure
    );
    assert!(busy.acknowledged() > 500);
    let document = relay.private_as(TOKEN, "/workspaces/relay.example");
    assert!(document.contains(r#""disk_share":1"#), "{document}");
    assert!(is_ready(&relay));
    assert_eq!(quiet.send(&relay, 100_000).await, Fate::Acknowledged);
    drop((relay, mounted));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn backups_to_another_disk_need_no_room_on_the_relays() {
    let mounted = Mounted::tmpfs("400m");
    let database = mounted.database();
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.push(("WEALD_RELAY_DATABASE_URL", &database));
    settings.push(("DROVER_DATA_DIR", mounted.place.path().to_str().unwrap()));
    let mut relay = Relay::start(&settings);
    let mut ledger = Ledger::open(&relay).await;
    relay.command(&["export", "first.tar"]);
    for _ in 0..20 {
        assert_eq!(ledger.send(&relay, 250_000).await, Fate::Acknowledged);
    }

    // Less than the store's reserve is free now.
    mounted.resize("250m");
    relay.command(&["export", "increment.tar", "--since", "first.tar"]);
    relay.command(&["export", "full.tar"]);

    mounted.resize("600m");
    for archives in [&["first.tar", "increment.tar"][..], &["full.tar"]] {
        relay.kill();
        relay.command(&[&["import", "--replace"], archives].concat());
        relay.restart();
        ledger.check(&relay).await;
    }
    drop((relay, mounted));
}

/// A real file system that is really full.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_full_file_system_is_backpressure_and_heals() {
    let mounted = Mounted::tmpfs("300m");
    let database = mounted.database();
    let mut settings = OPEN_BUDGETS.to_vec();
    settings.push(("WEALD_RELAY_DATABASE_URL", &database));
    let mut relay = Relay::start(&settings);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
    // Somebody else fills it to the last block.
    let filler = mounted.place.path().join("filler");
    let filled = Command::new("dd")
        .args(["if=/dev/zero", "bs=1M"])
        .arg(format!("of={}", filler.display()))
        .output()
        .unwrap();
    assert!(!filled.status.success(), "it was not full");
    let fate = send_until_refused(&mut ledger, &relay, 100_000).await;
    assert_eq!(fate, Fate::Backpressure);
    lasts_and_heals(&mut relay, &mut ledger, |_| {
        std::fs::remove_file(&filler).unwrap();
    })
    .await;
    drop((relay, mounted));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_restart_without_a_free_byte_serves_reads_and_commands() {
    for stop in [Relay::stop, Relay::kill] {
        let mounted = Mounted::tmpfs("300m");
        let mut settings = OPEN_BUDGETS.to_vec();
        settings.push(("DROVER_DATA_DIR", mounted.place.path().to_str().unwrap()));
        let mut relay = Relay::start(&settings);
        let mut ledger = Ledger::open(&relay).await;
        assert_eq!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
        ledger.disconnect();
        stop(&mut relay);

        let mut filler = tempfile::tempfile_in(mounted.place.path()).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut filler).unwrap_err();
        relay.restart();
        assert!(relay.command(&["workspace", "list"]).contains("relay.example"));
        lasts_and_heals(&mut relay, &mut ledger, |_| drop(filler)).await;

        let blobs = std::fs::read_dir(mounted.place.path().join("blobs")).unwrap();
        let is_probe = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().contains("probe");
        relay.stop();
        assert!(!blobs.flatten().any(is_probe));
    }
}

/// The first start finds no room for a workspace: its invite is printed once there is, by the same process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn the_first_invite_comes_once_there_is_room() {
    let mounted = Mounted::tmpfs("64m");
    let database = mounted.database();
    let mut relay = Relay::start_without_invite(&[("WEALD_RELAY_DATABASE_URL", &database)]);
    assert!(!is_ready(&relay) && !relay.read_invite());
    mounted.resize("600m");
    until("the invite is printed", || relay.read_invite()).await;
    until("readiness says yes", || is_ready(&relay)).await;
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
    drop((relay, mounted));
}

/// A repair that has no room says what it needs. What it began is no store; the same command makes one once there is room.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the right to mount"]
async fn a_repair_without_room_leaves_no_store() {
    let mounted = Mounted::tmpfs("64m");
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
    relay.kill();
    let repaired = mounted.place.path().join("store");
    let mut repair = relay.prepare(&["repair", repaired.to_str().unwrap()]);
    let refused = repair.output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(69), "{said}");
    assert!(said.contains("this takes") && said.contains("left"), "{said}");
    let left = std::fs::read_dir(&repaired).unwrap();
    assert!(left.into_iter().all(|entry| entry.unwrap().path().is_file()));
    let database = mounted.database();
    let mut verify = relay.prepare(&["verify"]);
    verify.env("WEALD_RELAY_DATABASE_URL", &database);
    assert_eq!(verify.output().unwrap().status.code(), Some(78));
    mounted.resize("600m");
    assert_eq!(repair.output().unwrap().status.code(), Some(0));
    assert_eq!(verify.output().unwrap().status.code(), Some(0));
    drop(mounted);
}

/// A relay that starts on a full disk serves what it has, and says that it takes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_a_disk_that_takes_nothing_says_so() {
    let faults = Faults::new();
    let mut relay = faults.start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
    faults.begin("write ENOSPC in /");
    relay.kill_and_restart();
    ledger.check(&relay).await;
    assert_ne!(ledger.send(&relay, 1_000).await, Fate::Acknowledged);
    until("readiness says no", || !is_ready(&relay)).await;

    faults.end();
    ledger.send_until_acknowledged(&relay).await;
    tokio::time::timeout(Duration::from_secs(30), ledger.check(&relay))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_search_for_room_is_logged_once() {
    let faults = Faults::new();
    let relay = faults.start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    faults.begin("write ENOSPC in .seg");
    send_until_refused(&mut ledger, &relay, 20_000).await;

    until("several attempts", || {
        !is_ready(&relay) && faults.hits().lines().count() > 6
    })
    .await;
    assert_eq!(relay.log().matches("could not be made yet").count(), 1);
}
