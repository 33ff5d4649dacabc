//! Opening a keyspace of schema 2.

use crate::Keyspace;
use crate::nodes::{Cluster, await_shares};
use drover_backends::scylla::simulated::TABLES;
use drover_backends::scylla::{ConnectError, Scylla};
use drover_storage::contract::{Subject, outcomes, part, queue, realm, sample, wait};
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind, Write};
use drover_storage::{Generation, Partition, Store};
use drover_test_features::wait::until;
use std::assert_matches;
use std::collections::BTreeMap;

/// The tables and columns of schema 2.
const OLD: [(&str, &str); 6] = [
    ("directory", "kind name owner value pending pending_value"),
    ("control", "name key value version generation"),
    (
        "streams",
        "stream bucket first_seq last_seq head version generation",
    ),
    ("records", "stream bucket position id size budget data confirmed"),
    ("usage", "realm bytes"),
    ("meta", "id version holder identity beat first_seq origin"),
];

/// The columns that schema 2 lacks, by table.
fn additions(keyspace: &Keyspace) -> BTreeMap<String, Vec<String>> {
    let columns =
        keyspace.query("SELECT table_name, column_name FROM system_schema.columns WHERE keyspace_name = '$'");
    let (columns, mut added) = (
        columns.unwrap().into_rows_result().unwrap(),
        BTreeMap::<_, Vec<_>>::new(),
    );
    for (table, column) in columns.rows::<(String, String)>().unwrap().flatten() {
        // On tablets, ScyllaDB keeps tables of its own in the keyspace, such as `meta$paxos`.
        let is_ours = TABLES.iter().any(|(name, ..)| *name == table);
        let is_old = OLD
            .iter()
            .any(|old| old.0 == table && old.1.split(' ').any(|it| it == column));
        if is_ours && !is_old {
            added.entry(table).or_default().push(column);
        }
    }
    added
}

fn name() -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Token,
        name: vec![1],
    }
}

/// Writes one of everything, and then removes all that schema 2 did not have.
fn fill_as_schema_2(keyspace: &Keyspace) {
    let store = keyspace.open();
    let mut records = part(
        "a",
        (1..=150).map(|seq| sample(queue(1), seq, 1)).collect(),
        vec![],
    );
    records.usage = Some(150);
    assert_eq!(outcomes(&store, vec![records]), [Ok(())]);
    let batch = ControlBatch {
        checks: vec![],
        writes: vec![Write {
            key: vec![1],
            value: Some("record".into()),
        }],
        directory: vec![(name(), Some("entry".into()))],
    };
    wait(|done| store.commit(Partition::main(realm("a")), Generation::FIRST, batch, done)).unwrap();
    drop(store);
    let drop = |(table, columns): (String, Vec<String>)| {
        if OLD.iter().any(|old| old.0 == table) {
            format!("ALTER TABLE $.{table} DROP ({})", columns.join(", "))
        } else {
            format!("DROP TABLE $.{table}")
        }
    };
    let mut statements: Vec<_> = additions(keyspace).into_iter().map(drop).collect();
    statements.push("UPDATE $.meta SET version = 2, holder = 7, beat = 1 WHERE id = 0 IF EXISTS".into());
    keyspace.queries(&statements).unwrap();
}

fn assert_whole(store: &Scylla) {
    let records = wait(|done| store.read(queue(1), 0, usize::MAX, usize::MAX, done)).unwrap();
    assert!(records.iter().map(|record| record.seq).eq(1..=150));
    assert_eq!(wait(|done| store.usage(realm("a"), done)), Ok(150));
    assert_eq!(wait(|done| store.streams(None, None, 9, done)).unwrap().len(), 1);
    let partitions = wait(|done| store.partitions(String::new(), None, 9, done));
    assert_eq!(partitions, Ok(vec![Partition::main(realm("a"))]));
    let record = wait(|done| store.get(Partition::main(realm("a")), vec![1], done));
    assert_eq!(record, Ok(Some("record".into())));
    let entry = wait(|done| store.lookup(vec![name()], done)).unwrap().remove(0);
    assert_eq!(store.directory(DirectoryKind::Token), Ok(vec![entry.unwrap()]));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_old_keyspace_can_be_read_and_is_upgraded_whole_once_its_relay_has_stopped() {
    let cluster = Cluster::new();
    let keyspace = &cluster.keyspace;
    fill_as_schema_2(keyspace);
    assert_whole(&Scylla::open_read_only(keyspace.0.clone()).unwrap());
    assert_eq!(cluster.admin().list(), Ok(vec![]));

    // An old relay renews its lease, with a clock that is far ahead.
    let mut beat = 4_000_000_000_000_000_i64;
    std::thread::scope(|scope| {
        let refused = scope.spawn(|| cluster.try_start(1, |_| ()).err());
        until(|| {
            beat += 1;
            keyspace.execute(&format!(
                "UPDATE $.meta SET beat = {beat} WHERE id = 0 IF holder = 7"
            )) && refused.is_finished()
        });
        assert_matches!(refused.join().unwrap(), Some(ConnectError::InUse));
    });
    assert!(additions(keyspace).is_empty());
    assert!(keyspace.execute("UPDATE $.meta SET holder = null WHERE id = 0 IF holder = 7"));

    let cluster = &cluster;
    let [a, b] = std::thread::scope(|scope| {
        let threads = [1, 2].map(|folder| scope.spawn(move || cluster.start(folder, 8)));
        threads.map(|thread| thread.join().unwrap())
    });
    await_shares([&a, &b], [512, 512]);
    assert_whole(&a.store);
    assert!(
        a.view()
            .map
            .slots
            .iter()
            .all(|slot| slot.generation > Generation::FIRST)
    );
    let (ceiling,): (i64,) = keyspace.row("SELECT min(ceiling) FROM $.nodes");
    assert!(ceiling > beat);
    // An old relay refuses the version. One that has just read the old version finds the lease held.
    let lease = || keyspace.row::<(i32, i64, i64)>("SELECT version, holder, beat FROM $.meta WHERE id = 0");
    let (version, _, beat) = lease();
    assert_eq!(version, 3);
    until(|| lease().2 > beat);
}
