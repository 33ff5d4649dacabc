//! Erasing a deleted tenant from the store's files, and the time of that in its last bill (docs/reference/hosting.md).

use super::*;
use std::fs;
use std::path::Path;

const NAME: &str = "departing.example";
const PATH: &str = "/workspaces/departing.example";
/// What the tenant's envelope and its object consist of.
const CONTENT: &str = "what the departing tenant has stored";

/// Whether the name or the content of any file below `folder` has this text.
fn holds(folder: &Path, text: &str) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| {
        let bytes = fs::read(&path).unwrap_or_default();
        let is_in_file = bytes.windows(text.len()).any(|window| window == text.as_bytes());
        is_in_file || path.to_string_lossy().contains(text) || holds(&path, text)
    })
}

/// Whether the store or the folder of objects has the tenant's name, and whether it has its content.
fn traces(relay: &Relay) -> [bool; 2] {
    let folders = ["store", "blobs"].map(|folder| relay.data.path().join(folder));
    [NAME, CONTENT].map(|text| folders.iter().any(|folder| holds(folder, text)))
}

/// Founds the tenant, and stores an envelope and an object.
async fn move_in(relay: &Relay) {
    let (workspace, device) = relay.found_with(&create(relay, NAME), &[]).await;
    let group = workspace.root();
    let mut connection = connect(relay, &(group, device)).await.unwrap();
    let envelope = SealedEnvelope::new(group, 1, CONTENT.as_bytes().to_vec()).unwrap();
    connection.send_envelope(&envelope).await.unwrap();

    let put = Request::Put {
        workspace: b"",
        group,
        hash: Hash([1; 32]),
        ciphertext_bytes: CONTENT.len() as u64,
    };
    let upload = url(&mut connection, put).await.unwrap();
    assert_eq!(http(&relay.address(), "PUT", &upload, CONTENT).0, 200);
}

fn delete_and_wait(relay: &Relay) {
    ask(relay, "DELETE", PATH, "", 202);
    until(|| http(&relay.private_address(), "GET", PATH, "").0 == 404);
}

/// The time of erasure in the last bill.
fn erased(relay: &Relay) -> Option<u64> {
    let bill = ask(relay, "GET", &format!("{PATH}/last-bill"), "", 200);
    bill.get("erased").expect("a number or null").as_u64()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_just_after_the_deletion_leaves_no_trace_and_is_in_the_bill() {
    let mut relay = Relay::start_embedded(&[TOKEN]);
    let stays = found(&relay).await;
    move_in(&relay).await;
    assert_eq!(traces(&relay), [true; 2]);

    ask(&relay, "DELETE", PATH, "", 202);
    assert_eq!(erased(&relay), None);
    let answer = ask(&relay, "POST", "/erase", "", 200);
    let first = erased(&relay);
    assert!(first.is_some() && first <= answer["erased"].as_u64());
    assert_eq!(traces(&relay), [false; 2]);

    relay.kill_and_restart();
    relay.command(&["erase"]);
    assert_eq!(erased(&relay), first, "the time stays");
    connect(&relay, &stays).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_relays_store_is_erased_too() {
    let mut relay = Relay::start_embedded(&[TOKEN]);
    move_in(&relay).await;
    delete_and_wait(&relay);
    relay.kill();
    assert_eq!(traces(&relay), [true; 2]);

    relay.command(&["erase"]);
    assert_eq!(traces(&relay), [false; 2]);
    relay.restart();
    assert!(erased(&relay).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_pass_counts_also_after_a_restart_and_under_a_reused_name() {
    let mut relay = Relay::start_embedded(&[TOKEN]);
    move_in(&relay).await;
    delete_and_wait(&relay);
    create(&relay, NAME);
    assert_eq!(erased(&relay), None);

    relay.set("DROVER_ERASE_INTERVAL", "1s");
    relay.kill_and_restart();
    until(|| erased(&relay).is_some());
    assert_eq!(traces(&relay), [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_tenant_is_not_erased_until_it_is_deleted_again() {
    let relay = Relay::start_embedded(&[TOKEN]);
    move_in(&relay).await;
    let archive = relay.data.path().join("tenant.tar");
    let archive = archive.to_str().unwrap();
    relay.command(&["export", "--workspace", NAME, archive]);
    let restore = || relay.command(&["import", "--add", "--from", archive]);

    delete_and_wait(&relay);
    restore();
    relay.command(&["erase"]);
    assert_eq!(erased(&relay), None);

    for _again in 0..2 {
        delete_and_wait(&relay);
        assert_eq!(erased(&relay), None);
        relay.command(&["erase"]);
        assert!(erased(&relay).is_some());
        restore();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_whose_objects_cannot_be_deleted_is_not_erased() {
    let relay = Relay::start_embedded(&[TOKEN]);
    move_in(&relay).await;
    let [mounted, away] = ["blobs", "away"].map(|folder| relay.data.path().join(folder));
    fs::rename(&mounted, &away).unwrap();
    ask(&relay, "DELETE", PATH, "", 202);

    let failed = relay.prepare(&["erase"]).output().unwrap();
    assert_eq!(failed.status.code(), Some(69), "{failed:?}");
    assert_eq!(erased(&relay), None);

    fs::rename(&away, &mounted).unwrap();
    until(|| http(&relay.private_address(), "GET", PATH, "").0 == 404);
    assert_eq!(
        erased(&relay),
        None,
        "that pass began before the removal had ended"
    );
    relay.command(&["erase"]);
    assert!(erased(&relay).is_some());
}
