//! Repeating an `import --add` that has not finished, after clients have used the relay.

use crate::tenants::*;
use drover_client::skald::{Agent, Keys};
use drover_client::trueseal::{Keypair, ReceiveSession};
use drover_test_support::wait::eventually;
use drover_wire::hex;
use drover_wire::trueseal::BlobId;

/// Makes a tenant too large to arrive in one step.
fn large(text: &str) -> String {
    format!("{text}{}", " ".repeat(40_000))
}

/// Runs an import that ends at its first workspace or large tenant, since there is no folder to receive that in.
fn add_until_a_large_tenant(site: &Site, archive: &str) {
    let folder = site.path("import.tmp");
    let _ = std::fs::remove_dir(&folder);
    std::fs::write(&folder, "").unwrap();
    site.refuses(&["import", "--add", archive], 69, &["Run the same command again"]);
    std::fs::remove_file(folder).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_namespace_is_filled_and_tenants_that_others_have_made_are_named() {
    let (old, new) = (Site::embedded(), Site::start());
    let [returns, starts_over] = [1, 2].map(|seed| Keys::from_seed(&[seed; 32]));
    let filled = Home::found_by(&old, &returns, &large("kept")).await;
    Home::found_by(&old, &starts_over, &large("not merged")).await;
    let (team, archive) = (Team::found(&old, "a").await, old.path("all.tar"));
    Team::found(&old, "b").await;
    team.say(&old, "moved").await;
    old.relay.command(&["export", &archive]);
    add_until_a_large_tenant(&new, &archive);

    let mut agent = Agent::connect(&new.relay.endpoint(), &returns).await.unwrap();
    let other = Home::found_by(&new, &starts_over, "its own").await;
    new.relay.command(&["workspace", "new", "b"]);
    let namespace = format!("namespace {} exists", hex::encode(&other.id.0));
    for _ in 0..2 {
        let done = new
            .relay
            .prepare(&["import", "--add", &archive])
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert_eq!(
            (done.status.code(), said.matches(" exists").count()),
            (Some(65), 2),
            "{said}"
        );
        for reason in [
            namespace.as_str(),
            "workspace b exists",
            "All other tenants were added",
        ] {
            assert!(said.contains(reason), "{said}");
        }
    }
    assert!(
        agent.presence().await.is_err(),
        "it must log in to the filled namespace"
    );
    Agent::connect(&new.relay.endpoint(), &returns).await.unwrap();
    assert_eq!(
        [filled.message(&new).await, other.message(&new).await],
        ["kept", "its own"]
    );
    assert_eq!(team.log(&new).await, team.log(&old).await);
}

/// Three devices in the order in which they are added, and an archive with two equal blobs for each. Only the second inbox
/// is large, and the archive has no workspace.
async fn three_inboxes(old: &mut Site) -> ([Keypair; 3], String) {
    let mut devices = [(); 3].map(|()| Keypair::generate());
    devices.sort_by_key(|device| device.public().0);
    for (device, text) in devices.iter().zip(["old".into(), large("old"), "old".into()]) {
        old.push(device, &text).await;
        old.push(device, &text).await;
    }
    old.stop();
    old.relay
        .command(&["workspace", "remove", "old.example", "--yes"]);
    let archive = old.path("all.tar");
    old.relay.command(&["export", &archive]);
    (devices, archive)
}

/// Everything that an inbox holds: all before a blob that is pushed now.
async fn all_blobs(site: &Site, device: &Keypair) -> Vec<(u64, String)> {
    site.push(device, "end").await;
    let mut count = 1;
    loop {
        let mut blobs = site.blobs(device, count).await;
        if blobs.pop_if(|blob| blob.1 == "end").is_some() {
            return blobs;
        }
        count += 1;
    }
}

/// Acknowledges blobs, and waits until that is durable.
async fn acknowledge(site: &Site, device: &Keypair, blobs: &[(u64, String)]) {
    let count = || site.relay.metric("drover_trueseal_blobs_acknowledged_total");
    let wanted = count() + blobs.len() as u64;
    let mut session = ReceiveSession::connect(&site.trueseal, device).await.unwrap();
    for (id, _) in blobs {
        assert_eq!(soon(session.next()).await.unwrap().id, BlobId(*id));
        session.ack(BlobId(*id)).await.unwrap();
    }
    eventually(async || count() >= wanted).await;
}

fn old(ids: [u64; 2]) -> Vec<(u64, String)> {
    ids.map(|id| (id, "old".into())).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbox_is_merged_an_emptied_one_stays_empty_and_no_id_comes_twice() {
    let (mut source, new) = (Site::embedded(), Site::start());
    let ([emptied, untouched, merged], archive) = three_inboxes(&mut source).await;
    add_until_a_large_tenant(&new, &archive);
    assert_eq!(new.blobs(&emptied, 2).await, old([1, 2]));
    acknowledge(&new, &emptied, &old([1, 2])).await;
    new.push(&merged, "new").await;

    let said = new.relay.command(&["import", "--add", &archive]);
    assert!(
        said.contains("skipped 1 tenant(s)") && said.contains("2 inbox(es)"),
        "{said}"
    );
    assert!(all_blobs(&new, &emptied).await.is_empty());
    assert_eq!(all_blobs(&new, &untouched).await, old([1, 2]));
    assert_eq!(
        all_blobs(&new, &merged).await,
        [vec![(3, "new".into())], old([4, 5])].concat()
    );
    new.relay.command(&["export", &new.path("after.tar")]);
    let after = std::fs::read(new.path("after.tar")).unwrap();
    assert!(
        !String::from_utf8_lossy(&after).contains("import:"),
        "the run is forgotten"
    );
}

/// A run is noted after its inboxes, so a crash can lose the note. A replaced store loses the inboxes too.
#[tokio::test(flavor = "multi_thread")]
async fn without_the_note_of_a_run_no_blob_is_lost_or_stored_twice() {
    use drover_storage::control::{ControlBatch, Write};
    use drover_storage::{Generation, Store as _, embedded::Embedded, wait};

    let (mut source, mut new) = (Site::embedded(), Site::embedded());
    let ([first, ..], archive) = three_inboxes(&mut source).await;
    let empty = new.path("empty.tar");
    new.relay.command(&["export", &empty]);
    add_until_a_large_tenant(&new, &archive);
    new.stop();
    new.relay.command(&["import", "--replace", &empty]);
    add_until_a_large_tenant(&new, &archive);

    let store = Embedded::open(new.store()).unwrap();
    let mut runs = wait(|done| store.partitions("import:".into(), None, 9, done)).unwrap();
    let mut batch = ControlBatch::default();
    batch.writes.push(Write {
        key: "inbox".into(),
        value: None,
    });
    wait(|done| store.commit(runs.pop().unwrap(), Generation::FIRST, batch, done)).unwrap();
    drop(store);
    new.relay.restart();
    let said = new.relay.command(&["import", "--add", &archive]);
    assert!(said.contains("3 inbox(es)"), "{said}");
    assert_eq!(all_blobs(&new, &first).await, old([1, 2]));
}
