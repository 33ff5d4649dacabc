//! No query meets many tombstones, and a keyspace that an earlier release filled with them opens whole. New tables are
//! compacted however few tombstones they have.

use crate::Keyspace;
use drover_backends::scylla::Scylla;
use drover_backends::scylla::simulated::TABLES;
use drover_storage::contract::{Subject, outcomes, part, queue, realm, sample};
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind, Outcome, Write};
use drover_storage::stream::Delete;
use drover_storage::{Generation, Partition, Store, wait};
use std::collections::{BTreeMap, BTreeSet};

fn partition(name: &str) -> Partition {
    Partition::main(realm(name))
}

/// Puts the keys that come with `true`, and deletes the others.
fn commit(store: &Scylla, name: &str, keys: impl IntoIterator<Item = (u32, bool)>) {
    let write = |(key, is_put): (u32, bool)| Write {
        key: key.to_be_bytes().into(),
        value: is_put.then(|| "value".into()),
    };
    let batch = ControlBatch {
        writes: keys.into_iter().map(write).collect(),
        ..ControlBatch::default()
    };
    let outcome = wait(|done| store.commit(partition(name), Generation::FIRST, batch, done));
    assert_eq!(outcome, Ok(Outcome::Applied), "{:?}", store.cause());
}

fn keys(store: &Scylla, name: &str) -> Vec<u32> {
    let records = wait(|done| store.load(partition(name), done)).unwrap();
    let number = |key: Vec<u8>| u32::from_be_bytes(key.try_into().unwrap());
    records.into_iter().map(|(key, _)| number(key)).collect()
}

/// Cassandra warns from 1,000 on.
fn assert_few_tombstones(keyspace: &Keyspace, query: &str) {
    let result = keyspace.query(query).unwrap();
    assert_eq!(result.warnings().next(), None);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_deletion_replaces_the_tombstones_beside_it_and_no_record() {
    let keyspace = Keyspace::new();
    let (store, mut held) = (keyspace.open(), BTreeSet::new());
    let mut random = (1_u32..)
        .map(|n| {
            blake3::hash(&n.to_be_bytes())
                .as_bytes()
                .first_chunk()
                .copied()
                .unwrap()
        })
        .map(u32::from_be_bytes);
    // Few keys meet each other within a batch; many leave a tombstone each.
    for (span, rounds, size) in [(12, 40, 4), (u32::MAX, 30, 60)] {
        for _ in 0..rounds {
            let doomed = held.iter().filter(|key| span > 12 && **key % 64 > 0);
            let mut writes: Vec<_> = doomed.map(|key| (*key, false)).collect();
            writes.extend(
                random
                    .by_ref()
                    .take(size)
                    .map(|n| (n % span, span > 12 || n >> 31 == 0)),
            );
            for (key, is_put) in &writes {
                _ = if *is_put {
                    held.insert(*key)
                } else {
                    held.remove(key)
                };
            }
            commit(&store, "a", writes);
            assert_eq!(keys(&store, "a"), Vec::from_iter(held.clone()));
        }
    }
    assert_few_tombstones(&keyspace, "SELECT key FROM $.control WHERE name = 'a'");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_dropped_bucket_replaces_the_tombstones_beside_it_and_no_bucket() {
    let mut keyspace = Keyspace::new();
    keyspace.0.bucket_records = 1;
    let store = keyspace.open();
    let records = (0..20).map(|seq| sample(queue(1), seq, 1)).collect();
    assert_eq!(outcomes(&store, vec![part("a", records, vec![])]), [Ok(())]);
    drop(store);
    let (stream,): (Vec<u8>,) = keyspace.row("SELECT DISTINCT stream FROM $.streams");
    let stream: String = stream.iter().map(|byte| format!("{byte:02x}")).collect();
    let dropped =
        (0..1100).map(|id| format!("DELETE FROM $.streams WHERE stream = 0x{stream} AND bucket = {id};"));
    assert!(keyspace.execute(&format!(
        "BEGIN UNLOGGED BATCH {} APPLY BATCH",
        String::from_iter(dropped)
    )));
    for (seqs, left) in [(0..=9, 10), (10..=19, 0)] {
        let deletion = part("a", vec![], vec![Delete::Range(queue(1), seqs)]);
        assert_eq!(outcomes(&keyspace.open(), vec![deletion]), [Ok(())]);
        let store = keyspace.open();
        assert_eq!(
            wait(|done| store.index(queue(1), 0, usize::MAX, done))
                .unwrap()
                .len(),
            left
        );
    }
    assert_few_tombstones(&keyspace, "SELECT bucket FROM $.streams");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_keyspace_full_of_the_tombstones_of_earlier_releases_opens_whole() {
    const DELETED: u32 = 101_000;
    let keyspace = Keyspace::new();
    let store = keyspace.open();
    let held = [
        ("front", vec![DELETED + 1, u32::MAX]),
        ("middle", vec![0, DELETED + 1]),
        ("plain", vec![7]),
    ];
    for (name, keys) in &held {
        commit(&store, name, keys.iter().map(|key| (*key, true)));
    }
    let name = |n: u8| DirectoryKey {
        kind: DirectoryKind::Token,
        name: vec![n],
    };
    wait(|done| store.claim(partition("plain"), (0..50).map(name).collect(), done)).unwrap();
    drop(store);
    let lists = |count: u32| {
        let numbers: Vec<_> = (1..=count).map(|n| format!("0x00{n:08x}")).collect();
        numbers
            .chunks(100)
            .map(|chunk| chunk.join(","))
            .collect::<Vec<_>>()
    };
    let free = "UPDATE $.directory SET owner = null, value = null, pending = null, pending_value = null WHERE kind = 5";
    let mut statements: Vec<_> = lists(26_000)
        .iter()
        .map(|list| format!("{free} AND name IN ({list})"))
        .collect();
    for name in ["front", "middle"] {
        for lists in lists(DELETED).chunks(50) {
            let delete = |list| format!("DELETE FROM $.control WHERE name = '{name}' AND key IN ({list});");
            let deletes: String = lists.iter().map(delete).collect();
            statements.push(format!("BEGIN UNLOGGED BATCH {deletes} APPLY BATCH"));
        }
    }
    keyspace.queries(&statements).unwrap();

    let assert_whole = |store: &Scylla| {
        assert_eq!(store.directory(DirectoryKind::Token).unwrap().len(), 50);
        let listed = wait(|done| store.partitions(String::new(), None, 10, done));
        let listed = listed.map_err(|error| error.explain(store)).unwrap();
        assert_eq!(
            BTreeSet::from_iter(listed),
            held.iter().map(|it| partition(it.0)).collect()
        );
        for (name, expected) in &held {
            assert_eq!(keys(store, name), *expected);
        }
    };
    assert_whole(&Scylla::open_read_only(keyspace.0.clone()).unwrap());
    let store = keyspace.open();
    commit(&store, "front", [(DELETED + 2, false)]);
    commit(&store, "middle", [(5, false)]);
    assert_whole(&store);
    assert_few_tombstones(&keyspace, "SELECT key FROM $.control");
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn new_tables_have_the_options_that_the_manual_gives_to_old_ones() {
    let keyspace = Keyspace::new();
    drop(keyspace.open());
    let options_of = |table: &str| -> (i32, BTreeMap<String, String>) {
        keyspace.row(&format!(
            "SELECT memtable_flush_period_in_ms, compaction FROM system_schema.tables \
             WHERE keyspace_name = '$' AND table_name = '{table}'"
        ))
    };

    // The manual has one `ALTER TABLE` statement for ScyllaDB and one for Cassandra. Each database accepts only its
    // own. The warnings about a table without the options lead to this page.
    assert!(keyspace.execute("CREATE TABLE $.old (id int PRIMARY KEY)"));
    let manual = include_str!("../../../docs/operating/scylladb.md");
    let mut accepted = 0;
    for rest in manual.split("ALTER TABLE drover.records").skip(1) {
        let (options, _) = rest.split_once(';').unwrap();
        accepted += usize::from(keyspace.execute(&format!("ALTER TABLE $.old {options}")));
    }
    assert_eq!(accepted, 1);

    let expected = options_of("old");
    for (table, ..) in TABLES {
        assert_eq!(options_of(table), expected, "{table}");
    }
}
