//! The clients of Skald's and TrueSeal's relays come back after an import, also from the files of a killed relay.

use drover_client::skald::{self, Agent, Client, Device, Event, Invitation, Keys};
use drover_client::trueseal::{Keypair, PushSession, ReceiveSession, RelayAddress, envelope};
use drover_storage::archive::contents;
use drover_storage::embedded::Embedded;
use drover_test_support::relay::{Relay, free_address, program};
use drover_wire::hex::encode as hex;
use drover_wire::skald::NamespaceId;
use rusqlite::Connection;
use std::assert_matches;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Unix seconds, in the year 2096.
const LATER: u64 = 4_000_000_000;

fn keys(seed: u8) -> Keys {
    Keys::from_seed(&[seed; 32])
}

/// The agent has seed 1. Phone 2 is authorized, 3 is pending, and one has the agent's key. Each has messages waiting.
pub(crate) fn skald_database(path: &Path) -> Connection {
    let [agent, phone, pending] = [1, 2, 3].map(|seed| format!("x'{}'", hex(&keys(seed).public().0)));
    let (id, token) = (hex(&NamespaceId::of(&keys(1).public()).0), hex(&[7; 32]));
    let database = Connection::open(path).unwrap();
    let script = format!(
        "CREATE TABLE namespaces (namespace_id TEXT PRIMARY KEY, agent_ed25519_pub BLOB, created_at INTEGER, last_active INTEGER,
             pairing_token BLOB, pairing_expiry INTEGER, pairing_consumed INTEGER);
         CREATE TABLE clients (namespace_id TEXT, client_ed25519_pub BLOB, client_x25519_pub BLOB, device_token TEXT,
             platform TEXT, state TEXT, last_seen INTEGER);
         CREATE TABLE queue (id INTEGER PRIMARY KEY AUTOINCREMENT, namespace_id TEXT, to_pub BLOB, from_pub BLOB, nonce BLOB,
             ciphertext BLOB, created_at INTEGER);
         INSERT INTO namespaces VALUES ('{id}', {agent}, 1, 1, x'{token}', {LATER}000, 0);
         INSERT INTO clients VALUES ('{id}', {phone}, zeroblob(32), hex(zeroblob(3000)), 'ios', 'authorized', 1),
             ('{id}', {pending}, x'{token}', NULL, 'android', 'pending', {LATER}000),
             ('{id}', {agent}, zeroblob(32), '', 'ios', 'authorized', 1);
         INSERT INTO queue VALUES (1, '{id}', {phone}, {agent}, zeroblob(12), x'00', 1),
             (2, '{id}', {phone}, {agent}, zeroblob(12), x'', {LATER}000),
             (3, '{id}', {agent}, {phone}, zeroblob(12), x'03', {LATER}000),
             (4, '{id}', {pending}, {agent}, zeroblob(12), x'04', {LATER}000),
             (300, '{id}', {phone}, {agent}, zeroblob(12), x'05', {LATER}000)"
    );
    database.execute_batch(&script).unwrap();
    database
}

/// While the connection is open, everything is in the log alone. The newest blob, whose id is 2^62, is acknowledged.
pub(crate) fn trueseal_database(path: &Path, device: &Keypair) -> Connection {
    let (database, key) = (Connection::open(path).unwrap(), device.public());
    let script = format!(
        "PRAGMA journal_mode = WAL; PRAGMA user_version = 1;
         CREATE TABLE inbox (id INTEGER PRIMARY KEY AUTOINCREMENT, recipient BLOB, envelope BLOB, expires_at INTEGER);
         INSERT INTO inbox VALUES (5, x'{key}', x'05', {LATER}), (6, x'{key}', x'06', 1), (7, zeroblob(32), x'07', {LATER}),
             (300, x'{key}', x'08', {LATER}), (1 << 62, x'{key}', x'09', {LATER});
         DELETE FROM inbox WHERE id > 300"
    );
    database.execute_batch(&script).unwrap();
    database
}

fn files(folder: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let entries = folder.read_dir().unwrap().map(Result::unwrap);
    entries
        .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
        .collect()
}

/// Imports what a kill would leave of the open database `db` in `folder`, and checks that those files do not change.
fn import_killed(relay: &mut Relay, folder: &TempDir) -> String {
    let (left, killed) = (files(folder.path()), tempfile::tempdir().unwrap());
    for (name, bytes) in &left {
        fs::write(killed.path().join(name), bytes).unwrap();
    }
    relay.kill();
    let said = relay.command(&["import", "--replace", killed.path().join("db").to_str().unwrap()]);
    assert!(files(killed.path()) == left);
    relay.restart();
    said
}

/// An interrupted `import --add` recognises its file by the items.
#[test]
fn a_file_is_converted_to_the_same_items_each_time() {
    let folder = tempfile::tempdir().unwrap();
    drop(skald_database(&folder.path().join("db")));
    let (file, options) = (
        fs::File::open(folder.path().join("db")).unwrap(),
        drover_import::Options::new(folder.path().into()),
    );
    let chunks = || {
        let converted = drover_import::convert(&file, None, &options, &|_, _, _| {})
            .unwrap()
            .unwrap();
        Vec::from_iter(converted.chunks().map(Result::unwrap))
    };
    assert!(chunks() == chunks() && chunks().len() == 1);
}

#[tokio::test]
async fn skalds_pairings_and_queues_are_kept_and_half_a_commit_is_not() {
    let (mut relay, folder) = (
        Relay::start(&[("DROVER_SKALD", "on")]),
        tempfile::tempdir().unwrap(),
    );
    let database = skald_database(&folder.path().join("db"));
    let before = files(folder.path());
    database.execute_batch("BEGIN; DELETE FROM clients").unwrap();
    database.cache_flush().unwrap();
    assert!(
        before
            .iter()
            .all(|(name, bytes)| files(folder.path())[name] != *bytes)
    );
    let said = import_killed(&mut relay, &folder);
    for line in [
        " 2 phones\n",
        " 4 messages\n",
        " 1 messages for phones that",
        " 1 phones that have",
        " 1 push tokens",
    ] {
        assert!(said.contains(line), "{said}");
    }

    let (at, namespace, device) = (
        relay.endpoint(),
        NamespaceId::of(&keys(1).public()),
        Device::ios(""),
    );
    let mut phone = Client::connect(&at, &keys(2), namespace, &device).await.unwrap();
    for expected in [&[][..], &[5]] {
        let event = phone.next().await.unwrap();
        assert_matches!(&event, Event::Message(it) if it.ciphertext == expected && it.peer == keys(1).public(),
            "{event:?}"
        );
    }
    assert!(Client::connect(&at, &keys(3), namespace, &device).await.is_err());
    let mut agent = Agent::connect(&at, &keys(1)).await.unwrap();
    let (mut paired, mut message) = (None, None);
    while paired.is_none() || message.is_none() {
        match agent.next().await.unwrap() {
            Event::Paired(contact, _) => paired = Some((contact.key, contact.x25519)),
            Event::Message(it) => message = Some(it.ciphertext),
            _ => {}
        }
    }
    assert_eq!(
        (paired, message),
        (Some((keys(3).public(), [7; 32])), Some(vec![3]))
    );
    let invitation = Invitation {
        relay_url: String::new(),
        agent: keys(1).contact(),
        token: [7; 32],
    };
    skald::pair(&at, &keys(4), &invitation, &device).await.unwrap();
}

#[tokio::test]
async fn trueseals_blobs_keep_their_ids_and_no_id_is_given_again() {
    let (receive, push, device) = (free_address(), free_address(), Keypair::generate());
    let mut relay = Relay::start(&[
        ("TRUESEAL_RELAY_KEYPAIR_PATH", "relay.key"),
        ("TRUESEAL_RELAY_LISTEN_RECEIVE", &receive),
        ("TRUESEAL_RELAY_LISTEN_PUSH", &push),
        ("TRUESEAL_RELAY_LISTEN_HEALTH", "127.0.0.1:0"),
        ("TRUESEAL_RELAY_MIN_FREE_BYTES", "0"),
    ]);
    let folder = tempfile::tempdir().unwrap();
    let _open = trueseal_database(&folder.path().join("db"), &device);
    let said = import_killed(&mut relay, &folder);
    assert!(
        said.contains(" 2 inboxes\n") && said.contains(" 4 blobs\n"),
        "{said}"
    );

    let (key, port) = (
        relay.command(&["trueseal", "pubkey"]),
        push.rsplit(':').next().unwrap(),
    );
    let address: RelayAddress = format!("trueseal://{}@{receive}?push={port}", key.trim())
        .parse()
        .unwrap();
    let mut session = ReceiveSession::connect(&address, &device).await.unwrap();
    for (id, content) in [(5, 5), (300, 8)] {
        let blob = session.next().await.unwrap();
        assert_eq!((blob.id.0, &blob.envelope[..]), (id, &[content][..]));
    }
    let mut pusher = PushSession::connect(&address).await.unwrap();
    pusher
        .push(device.public(), &envelope::encode(device.public(), b"new"))
        .await
        .unwrap()
        .unwrap();
    assert!(session.next().await.unwrap().id.0 > 1 << 62);
}

/// The store's index of a segment is in memory until the segment ends.
#[test]
fn many_inboxes_are_spread_over_segments_and_all_arrive() {
    let folder = tempfile::tempdir().unwrap();
    let fill = "WITH RECURSIVE n(id) AS (SELECT 1000 UNION ALL SELECT id + 1 FROM n LIMIT 20000)
                INSERT INTO inbox SELECT id, randomblob(32), zeroblob(200), 4000000000 FROM n";
    trueseal_database(&folder.path().join("db"), &Keypair::generate())
        .execute_batch(fill)
        .unwrap();
    let mut import = Command::new(program());
    import
        .args(["import", "db"])
        .env_clear()
        .env("DROVER_DATA_DIR", "data")
        .current_dir(&folder);
    assert!(import.output().unwrap().status.success());
    let store = folder.path().join("data/store");
    let segments = files(&store.join("log"))
        .into_keys()
        .filter(|name| name.to_string_lossy().ends_with(".seg"));
    assert!(segments.count() > 1);
    assert_eq!(
        contents(&Embedded::open(&store).unwrap()).unwrap().records,
        20_004
    );
}

#[test]
fn a_bad_database_is_refused_with_its_table_row_and_cause() {
    for (is_skald, change, expected) in [
        (
            true,
            "UPDATE queue SET nonce = x'00' WHERE id = 3",
            "table queue, row 3: nonce does not have 12 bytes",
        ),
        (
            true,
            "UPDATE clients SET state = 'lost'",
            "table clients, row 1: state is neither pending nor authorized",
        ),
        (
            true,
            "UPDATE namespaces SET agent_ed25519_pub = zeroblob(32)",
            "table namespaces, row 1: namespace_id is not that of",
        ),
        (
            true,
            "DELETE FROM namespaces",
            "it refers to no row of namespaces",
        ),
        (
            true,
            "ALTER TABLE queue DROP COLUMN nonce",
            "unknown schema version: there is no table queue with",
        ),
        (true, "", "truncated or damaged"),
        (
            false,
            "UPDATE inbox SET envelope = zeroblob(70000) WHERE id = 6",
            "table inbox, row 6: envelope exceeds the limit",
        ),
        (
            false,
            "UPDATE inbox SET expires_at = 'never'",
            "table inbox, row 5: expires_at is not an integer",
        ),
        (false, "PRAGMA user_version = 2", "unknown schema version 2"),
        (
            false,
            "DROP TABLE inbox; CREATE VIEW inbox AS SELECT 1",
            "neither Skald's nor TrueSeal's",
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let database = if is_skald {
            skald_database(&path)
        } else {
            trueseal_database(&path, &Keypair::generate())
        };
        database.execute_batch(change).unwrap();
        drop(database);
        if change.is_empty() {
            let bytes = fs::read(&path).unwrap();
            fs::write(&path, &bytes[..bytes.len() - 4096]).unwrap();
        }
        let done = Command::new(program())
            .args(["import", "db"])
            .env_clear()
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(
            done.status.code() == Some(65) && String::from_utf8_lossy(&done.stderr).contains(expected),
            "{done:?}"
        );
        assert_eq!(
            folder.path().read_dir().unwrap().count(),
            1,
            "nothing is left behind"
        );
    }
}
