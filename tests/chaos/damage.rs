//! A damaged byte in every file of the store in turn. Each start either refuses (78, the file and what to do about it on
//! one line), or serves everything that was acknowledged, or finds the damage when it reads the record: then it says
//! `retry/backpressure` and readiness 503. Never another record, never a crash, never a changed file.

use crate::keeper::Keeper;
use crate::ledger::{Fate, Ledger, OPEN_BUDGETS};
use drover_client::MemoryStore;
use drover_client::wire::error::Code;
use drover_test_support::faults::Faults;
use drover_test_support::relay::Relay;
use drover_test_support::runs::usual_or_long;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}

/// Restores the folder to the files in `all`: rewrites those that differ or are missing, and removes any others.
fn put_back(folder: &Path, all: &BTreeMap<PathBuf, Vec<u8>>) {
    for (path, bytes) in files(folder) {
        match all.get(&path) {
            None => fs::remove_file(path).unwrap(),
            Some(before) if *before != bytes => fs::write(path, before).unwrap(),
            Some(_) => {}
        }
    }
    for (path, bytes) in all.iter().filter(|(path, _)| !path.exists()) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_byte_in_any_file_is_refused_or_harmless() {
    let faults = Faults::new();
    let mut relay = faults.start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    for n in 0..usual_or_long(10, 60) {
        let bytes = if n % 10 == 0 { 900_000 } else { 2_000 };
        assert_eq!(ledger.send(&relay, bytes).await, Fate::Acknowledged);
    }
    // A segment with a torn end takes no further commits, so the next start seals it.
    faults.begin("write ENOSPC half in .seg");
    while ledger.send(&relay, 20_000).await == Fate::Acknowledged {}
    relay.kill();
    faults.end();
    relay.restart();
    let store = relay.data.path().join("store");
    let is_sealed = || {
        files(&store)
            .keys()
            .any(|path| path.extension() == Some("idx".as_ref()))
    };
    drover_test_support::faults::until("a segment is sealed", is_sealed).await;
    relay.restart_cleanly();
    for _ in 0..5 {
        ledger.send_until_acknowledged(&relay).await;
    }
    relay.kill();
    let before = files(&store);
    let kinds = ["FORMAT", "SYNCED", ".jnl", ".seg", ".idx"];
    let is_there = |kind| before.keys().any(|path| path.to_str().unwrap().ends_with(kind));
    assert!(kinds.into_iter().all(is_there), "{:?}", before.keys());
    let (mut refused, mut harmless, mut found) = (0, 0, 0);
    for (path, bytes) in &before {
        let name = path.strip_prefix(&store).unwrap().display().to_string();
        let length = bytes.len();
        let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
        let mut places = vec![0, used / 3, used.saturating_sub(1)];
        // The default run damages only one byte of a file that is neither a segment nor an index.
        if !name.ends_with(".seg") && !name.ends_with(".idx") {
            places = usual_or_long(vec![used / 3], places);
        }
        places.retain(|&at| at < length);
        places.dedup();
        for at in places {
            put_back(&store, &before);
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x40;
            fs::write(path, &damaged).unwrap();
            let verified = relay.prepare(&["verify"]).output().unwrap();
            match relay.try_restart() {
                Err((code, said)) => {
                    refused += 1;
                    assert_eq!(code, Some(78), "{name} byte {at}: {said}");
                    assert_eq!(verified.status.code(), Some(78), "{name} byte {at}: {verified:?}");
                    assert!(
                        said.contains("store")
                            && (said.contains("estore the folder") || said.contains("newer")),
                        "{name} byte {at}: {said}"
                    );
                    assert_eq!(said.trim().lines().count(), 1, "{said}");
                    assert_eq!(
                        fs::read(path).unwrap(),
                        damaged,
                        "{name} byte {at}: a refused file was changed"
                    );
                }
                Ok(()) => match fetch(&relay, &ledger).await {
                    Ok(held) => {
                        ledger.check_held(&held);
                        harmless += 1;
                    }
                    Err(code) => {
                        assert_eq!(code, Code::Backpressure, "{name} byte {at}");
                        assert!(
                            relay.private("/readyz").starts_with("HTTP/1.1 503"),
                            "{name} byte {at}: unfit and ready"
                        );
                        found += 1;
                    }
                },
            }
            relay.kill();
        }
    }
    put_back(&store, &before);
    relay.restart();
    ledger.check(&relay).await;
    println!(
        "{} files: refused {refused}, found when read {found}, harmless {harmless}",
        before.len()
    );
    assert!(refused > usual_or_long(2, 10) && found > 0);
}

/// The segment with the last acknowledged records is gone. A start refuses, `verify` says why, `repair` saves the rest,
/// and no number that an envelope had is given to another one.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_segment_is_told_and_no_number_is_given_twice() {
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    for _ in 0..50 {
        assert_eq!(ledger.send(&relay, 2_000).await, Fate::Acknowledged);
    }
    relay.kill();
    let store = relay.data.path().join("store");
    let segments = files(&store).into_keys();
    let last = segments
        .filter(|path| path.extension() == Some("seg".as_ref()))
        .max();
    fs::remove_file(last.unwrap()).unwrap();
    let verified = relay.prepare(&["verify"]).output().unwrap();
    let said = String::from_utf8_lossy(&verified.stdout);
    assert_eq!(verified.status.code(), Some(78), "{verified:?}");
    assert!(said.contains("commits are missing"), "{said}");
    let (code, said) = relay.try_restart().unwrap_err();
    assert_eq!(code, Some(78), "{said}");
    let repaired = tempfile::tempdir().unwrap();
    let repaired = repaired.path().join("store");
    let said = relay.command(&["repair", repaired.to_str().unwrap()]);
    assert!(said.contains("commits are missing"), "{said}");
    fs::remove_dir_all(&store).unwrap();
    copy(&repaired, &store);
    relay.restart();
    // The ledger knows every number that was ever acknowledged, and fails if one is given out again.
    for _ in 0..60 {
        ledger.send_until_acknowledged(&relay).await;
    }
    assert_eq!(
        relay.prepare(&["verify"]).output().unwrap().status.code(),
        Some(69)
    );
    relay.kill();
    assert_eq!(
        relay.prepare(&["verify"]).output().unwrap().status.code(),
        Some(0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_does_not_warn_of_the_deleted_records_of_a_replaced_workspace() {
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 2_000).await, Fate::Acknowledged);
    relay.command(&["export", "all.tar"]);
    relay.command(&["import", "--replace-workspace", "relay.example", "all.tar"]);
    relay.stop();

    let repaired = relay.prepare(&["repair", "repaired"]).output().unwrap();
    let said = String::from_utf8_lossy(&repaired.stderr);
    assert!(
        repaired.status.success() && !said.contains("no workspace has"),
        "{said}"
    );
}

/// The commit with a DROP's deletions is damaged. A repair still knows of the DROP, and no deleted envelope comes back.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_deleted_does_not_come_back_with_a_repair() {
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let (mut ledger, mut keeper) = Keeper::open(&relay).await;
    for _ in 0..50 {
        assert_eq!(ledger.send(&relay, 2_000).await, Fate::Acknowledged);
    }
    keeper.drop_all_but_newest(&mut ledger).await;
    assert_eq!(ledger.send(&relay, 2_000).await, Fate::Acknowledged);
    relay.kill();
    let store = relay.data.path().join("store");
    let mut damaged = 0;
    for (path, mut bytes) in files(&store.join("log")) {
        for at in (0..bytes.len().saturating_sub(48)).step_by(8) {
            // Byte 20 of a commit is in its number of deletions, and byte 60 is in its metadata.
            if bytes[at..].starts_with(b"CMT1") && bytes[at + 20] > 0 {
                bytes[at + 60] ^= 1;
                damaged += 1;
            }
        }
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(damaged, 1);
    let repaired = tempfile::tempdir().unwrap();
    let repaired = repaired.path().join("store");
    let said = relay.command(&["repair", repaired.to_str().unwrap()]);
    assert!(said.contains("saved 2 records"), "{said}");
    assert!(said.contains("a gap below intact envelopes"), "{said}");
    fs::remove_dir_all(&store).unwrap();
    copy(&repaired, &store);
    relay.restart();
    ledger.check(&relay).await;
    let held = fetch(&relay, &ledger).await.unwrap();
    assert_eq!(held.len(ledger.root), 2);
}

/// The disk has lost the end of the last control commit, which it had reported as synced.
#[tokio::test(flavor = "multi_thread")]
async fn a_repair_saves_all_that_came_before_a_lost_control_commit() {
    let mut relay = Relay::start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    for _ in 0..20 {
        assert_eq!(ledger.send(&relay, 2_000).await, Fate::Acknowledged);
    }
    relay.command(&["workspace", "new", "last.example"]);
    relay.kill();
    let store = relay.data.path().join("store");
    let journal = store.join("control/db/0.jnl");
    let bytes = fs::read(&journal).unwrap();
    let last_commit = bytes.windows(12).position(|it| it == b"last.example").unwrap();
    fs::write(&journal, &bytes[..last_commit]).unwrap();

    let (code, said) = relay.try_restart().unwrap_err();
    assert!(code == Some(78) && said.contains("drover repair"), "{said}");
    let said = relay.command(&["repair", "repaired"]);
    for expected in [
        "control commits are lost",
        "saved 20 records",
        "removal of a device",
    ] {
        assert!(said.contains(expected), "{said}");
    }
    fs::remove_dir_all(&store).unwrap();
    fs::rename(relay.data.path().join("repaired"), &store).unwrap();
    relay.restart();
    ledger.check(&relay).await;
    assert!(!relay.command(&["workspace", "list"]).contains("last.example"));
}

fn copy(from: &Path, to: &Path) {
    for (path, bytes) in files(from) {
        let new = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(new.parent().unwrap()).unwrap();
        fs::write(new, bytes).unwrap();
    }
}

/// Fetches the group's whole log, or returns the code with which the relay refuses that.
async fn fetch(relay: &Relay, ledger: &Ledger) -> Result<MemoryStore, Code> {
    let held = MemoryStore::new();
    let fetched = async {
        let mut reader = ledger.connect(relay).await?;
        reader.reconcile(ledger.root, &held).await
    };
    match fetched.await {
        Ok(_) => Ok(held),
        Err(error) => Err(error.refusal().unwrap_or_else(|| panic!("cut off: {error}")).code),
    }
}
