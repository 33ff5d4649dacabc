//! Exports to a chain from a disk that was cloned or rolled back, and from stores that only look as if they were.

use crate::interrupted::{delete, interrupt_import_of_a};
use crate::tenants::*;
use drover_client::trueseal::{Keypair, ReceiveSession};
use drover_engine::weald::removal::placeholder;
use drover_storage::control::{ControlBatch, Names};
use drover_storage::embedded::Embedded;
use drover_storage::stream::{Delete, Kind, Part, Stream};
use drover_storage::{Generation, Partition, RealmId, Store as _, wait};
use drover_test_support::relay::Relay;
use std::fs;
use std::process::Command;

const REFUSAL: [&str; 2] = ["a clone or was rolled back", "--take-over"];

/// A second relay, on a copy of the files of the original's store.
fn clone_of(original: &mut Site) -> Site {
    let mut clone = Site::embedded();
    clone.relay.kill();
    original.stop();
    fs::remove_dir_all(clone.store()).unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(original.store()).arg(clone.store());
    assert!(copy.status().unwrap().success());
    original.relay.restart();
    clone.relay.restart();
    clone
}

/// A new folder for chains.
fn place(site: &Site, name: &str) -> String {
    fs::create_dir(site.path(name)).unwrap();
    site.path(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_refused_once_it_is_behind_even_if_its_timer_came_first() {
    let mut original = Site::embedded();
    let team = Team::found(&original, "a").await;
    team.say(&original, "before").await;
    let mut clone = clone_of(&mut original);
    let [whole, tenant] = ["whole", "tenant"].map(|name| place(&original, name));
    let file = original.path("relay.tar");

    let timers = [
        &["export", "--chain", &whole][..],
        &["export", "--chain", &tenant, "--workspace=a"],
    ];
    for timer in timers {
        original.relay.command(timer);
        clone.relay.command(timer);
    }
    team.say(&original, "production").await;
    original.relay.command(&["export", &file]);

    for timer in timers {
        assert!(original.relay.command(timer).contains("000001/0002.tar"));
        clone.refuses(timer, 64, &REFUSAL);
        clone.refuses(&[timer, &["--increments=0", "--keep=1"]].concat(), 64, &REFUSAL);
    }
    clone.stop();
    for timer in timers {
        clone.refuses(timer, 64, &REFUSAL);
        assert!(original.relay.command(timer).contains("000001/0003.tar"));
    }
    clone.relay.command(&["export", &file]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_behind_in_a_group_that_it_does_not_know() {
    let mut original = Site::embedded();
    let chains = place(&original, "chains");
    let timer = ["export", "--chain", &chains];
    let clone = clone_of(&mut original);

    // The clone has as many groups with envelopes as the original.
    for (site, name) in [(&original, "production"), (&clone, "staging")] {
        Team::found(site, name).await.say(site, name).await;
    }
    for _ in 0..2 {
        original.relay.command(&timer);
        clone.refuses(&timer, 64, &REFUSAL);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_was_rolled_back_takes_over_once_and_keeps_the_earlier_chains() {
    let mut original = Site::embedded();
    let chains = place(&original, "chains");
    let timer = ["export", "--chain", &chains, "--keep=1"];
    let team = Team::found(&original, "a").await;
    let rolled_back = clone_of(&mut original);
    team.say(&original, "lost").await;
    original.relay.command(&timer);

    rolled_back.refuses(&timer, 64, &REFUSAL);
    let said = rolled_back
        .relay
        .command(&[&timer[..], &["--take-over"]].concat());
    assert!(said.contains("000002/0000.tar"), "{said}");
    assert!(rolled_back.relay.command(&timer).contains("000002/0001.tar"));
    assert!(has_file(&original, "chains/000001/0000.tar"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_not_behind_for_what_it_has_deleted_or_restored() {
    let mut site = Site::embedded();
    let [whole, tenant] = ["whole", "tenant"].map(|name| place(&site, name));
    let team = Team::found(&site, "a").await;
    site.relay.command(&["export", "early.tar"]);
    let restore = |site: &Site| {
        site.relay
            .command(&["import", "--replace-workspace=a", "early.tar"])
    };
    let back_up = |site: &Site| {
        site.relay.command(&["export", "--chain", &whole]);
        site.relay
            .command(&["export", "--chain", &tenant, "--workspace=a"]);
    };
    let say_and_back_up = async |site: &Site| {
        let seq = team.say(site, &format!("{:?}", std::time::Instant::now())).await;
        back_up(site);
        seq
    };

    // The newest envelope is deleted, which is more than a DROP does.
    let seq = say_and_back_up(&site).await;
    site.stop();
    let store = Embedded::open(site.store()).unwrap();
    let mut part = Part::new(RealmId("ws:a".into()), Generation::FIRST);
    part.deletes.push(Delete::Range(envelopes_of(&team), 0..=seq));
    wait(|done| store.append(vec![part], Box::new(|mut parts| done(parts.remove(0))))).unwrap();
    drop(store);
    back_up(&site);
    site.relay.restart();

    say_and_back_up(&site).await;
    restore(&site);
    back_up(&site);

    say_and_back_up(&site).await;
    delete(&site, "a").await;
    restore(&site);
    back_up(&site);

    // The restore resets the group's count, and the deletion removes the record that shows the restore.
    say_and_back_up(&site).await;
    restore(&site);
    delete(&site, "a").await;
    site.relay.command(&["export", "--chain", &whole]);

    // The whole store goes back to a time before a group that the newest archive holds.
    restore(&site);
    Team::found(&site, "b").await.say(&site, "later").await;
    say_and_back_up(&site).await;
    site.stop();
    site.relay.command(&["import", "--replace", "early.tar"]);
    site.relay.restart();
    for _ in 0..2 {
        back_up(&site);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_not_behind_for_the_groups_that_a_failed_import_took_back() {
    let mut site = Site::embedded();
    let chains = place(&site, "chains");
    let timer = ["export", "--chain", &chains];
    let team = Team::found(&site, "a").await;
    team.say(&site, "imported").await;
    interrupt_import_of_a(&mut site);
    site.relay.command(&timer);

    let store = Embedded::open(site.store()).unwrap();
    let realm = RealmId("ws:a".into());
    store
        .reset(&realm, envelopes_of(&team), Generation::FIRST)
        .unwrap();
    let groups = wait(|done| store.names(Names::GroupsOf(realm.clone()), done)).unwrap();
    let release = ControlBatch {
        directory: groups.into_iter().map(|entry| (entry.key, None)).collect(),
        ..ControlBatch::default()
    };
    wait(|done| store.commit(Partition::main(realm), Generation::FIRST, release, done)).unwrap();
    drop(store);
    assert!(site.relay.command(&timer).contains("000001/0001.tar"));
}

/// Stores a message, or several, without Weald.
async fn queue(site: &Site, protocol: &str, device: &Keypair) {
    match protocol {
        "Skald" => drop(Home::found(site, "waiting").await),
        _ => site.push(device, "waiting").await,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_refused_while_weald_is_quiet_however_much_it_has_stored() {
    for protocol in ["TrueSeal", "Skald"] {
        let mut original = Site::embedded();
        let chains = place(&original, "chains");
        let timer = ["export", "--chain", &chains];
        let device = Keypair::generate();
        queue(&original, protocol, &device).await;
        let mut clone = clone_of(&mut original);
        original.relay.command(&timer);

        // The original crashes before it has backed up its message.
        queue(&original, protocol, &device).await;
        original.relay.kill();
        original.relay.command(&timer);
        clone.refuses(&timer, 64, &REFUSAL);

        for _ in 0..5 {
            queue(&clone, protocol, &device).await;
        }
        clone.refuses(&timer, 64, &REFUSAL);
        clone.stop();
        Embedded::open(clone.store()).unwrap().erase().unwrap();
        clone.refuses(&timer, 64, &REFUSAL);

        original.relay.restart();
        assert!(original.relay.command(&timer).contains("000001/0002.tar"));
        original.relay.kill_and_restart();
        assert!(original.relay.command(&timer).contains("000001/0003.tar"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_clone_without_messages_nor_a_compaction_blocks_the_original() {
    let mut original = Site::embedded();
    let chains = place(&original, "chains");
    let timer = ["export", "--chain", &chains];
    let device = Keypair::generate();
    original.push(&device, "before").await;
    let mut clone = clone_of(&mut original);

    // Each relay delivers and erases the message, and the clone also gets a workspace.
    Team::found(&clone, "staging").await;
    for site in [&mut clone, &mut original] {
        let mut session = ReceiveSession::connect(&site.trueseal, &device).await.unwrap();
        let blob = soon(session.next()).await.unwrap();
        let commits = |relay: &Relay| relay.metric("drover_store_sync_seconds_count");
        let before = commits(&site.relay);
        session.ack(blob.id).await.unwrap();
        drover_test_support::wait::until(|| commits(&site.relay) > before);
        site.stop();
        Embedded::open(site.store()).unwrap().erase().unwrap();
        site.relay.restart();
        site.relay.command(&timer);
    }
    assert!(has_file(&original, "chains/000001/0001.tar"));
}

/// Removes the stamps of a stopped relay's timelines, as if release 0.13.0 had stored its messages.
fn forget_timelines(site: &Site) {
    let store = Embedded::open(site.store()).unwrap();
    for name in store.timelines().unwrap().into_keys() {
        let mut part = Part::new(RealmId(name.into()), Generation::FIRST);
        part.usage = Some(0);
        wait(|done| store.append(vec![part], Box::new(|mut parts| done(parts.remove(0))))).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_timelines_a_clone_is_told_by_its_envelopes() {
    for has_group in [true, false] {
        let mut original = Site::embedded();
        let chains = place(&original, "chains");
        let timer = ["export", "--chain", &chains];
        let known = Team::found(&original, "a").await;
        let clone = clone_of(&mut original);
        let team = if has_group {
            known
        } else {
            Team::found(&original, "b").await
        };
        team.say(&original, "production").await;
        original.stop();
        forget_timelines(&original);

        for _ in 0..2 {
            original.relay.command(&timer);
            clone.refuses(&timer, 64, &REFUSAL);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_killed_restore_of_a_deleted_tenant_is_not_taken_for_a_clone() {
    for has_timelines in [true, false] {
        let mut site = Site::embedded();
        let chains = place(&site, "chains");
        let timer = ["export", "--chain", &chains];
        Team::found(&site, "a").await.say(&site, "archived").await;
        if !has_timelines {
            site.stop();
            forget_timelines(&site);
            site.relay.restart();
        }
        site.relay.command(&timer);
        delete(&site, "a").await;

        // The restore has made the placeholder release the groups, and has not claimed them yet.
        interrupt_import_of_a(&mut site);
        let store = Embedded::open(site.store()).unwrap();
        let holder = placeholder(&RealmId("ws:a".into()));
        let groups = wait(|done| store.names(Names::GroupsOf(holder.clone()), done)).unwrap();
        for entry in &groups {
            let stream = Stream {
                kind: Kind::ENVELOPES,
                key: entry.key.name[..].try_into().unwrap(),
            };
            store.reset(&holder, stream, Generation::FIRST).unwrap();
        }
        let release = ControlBatch {
            directory: groups.into_iter().map(|entry| (entry.key, None)).collect(),
            ..ControlBatch::default()
        };
        assert!(!release.directory.is_empty());
        wait(|done| store.commit(Partition::main(holder), Generation::FIRST, release, done)).unwrap();
        drop(store);

        site.relay.restart();
        assert!(site.relay.command(&timer).contains("000001/0001.tar"));
    }
}

fn envelopes_of(team: &Team) -> Stream {
    Stream {
        kind: Kind::ENVELOPES,
        key: team.group.0,
    }
}
