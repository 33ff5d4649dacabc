//! The packed rows of the index.

use crate::Keyspace;
use drover_backends::scylla::Scylla;
use drover_storage::Store;
use drover_storage::contract::{Subject, outcomes, part, queue, sample, wait};
use drover_storage::stream::{Append, Delete};

fn record(seq: u64) -> Append {
    sample(queue(1), seq, 1 + seq as usize % 9)
}

fn change(store: &Scylla, appends: &[u64], deletes: Vec<Delete>) {
    let appends = appends.iter().copied().map(record).collect();
    assert_eq!(outcomes(store, vec![part("a", appends, deletes)]), [Ok(())]);
}

fn assert_lists(store: &Scylla, held: &[u64]) {
    for (from, max) in [
        (0, usize::MAX),
        (0, 64),
        (30, 100),
        (64, 2),
        (65, 129),
        (290, 400),
    ] {
        let listed = wait(|done| store.index(queue(1), from, max, done)).unwrap();
        let listed = listed
            .iter()
            .map(|it| (it.seq, it.id, it.bytes as usize, it.budget_bytes));
        let expected = held
            .iter()
            .copied()
            .filter(|seq| *seq >= from)
            .take(max)
            .map(record);
        assert!(
            listed.eq(expected.map(|it| (it.seq, it.id, it.bytes.len(), it.budget_bytes))),
            "{max} from {from}"
        );
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_index_follows_gaps_deletions_and_restarts() {
    let mut keyspace = Keyspace::new();
    keyspace.0.bucket_records = 300;
    let (mut store, mut held) = (keyspace.open(), Vec::new());
    // Within a pack that is still open, within a stored one, across two, across buckets, and up to the head.
    for (round, gone) in (0..).zip([140..=141, 70..=70, 256..=257, 290..=400, 700..=750, 0..=3]) {
        let new: Vec<u64> = (1 + round * 150..=(round + 1) * 150)
            .filter(|seq| *seq != 500)
            .collect();
        new.chunks(37).for_each(|batch| change(&store, batch, vec![]));
        held.extend(new);
        assert_lists(&store, &held);
        held.retain(|seq| !gone.contains(seq));
        change(&store, &[], vec![Delete::Range(queue(1), gone)]);
        if round == 3 {
            drop(store);
            store = keyspace.open();
        }
        assert_lists(&store, &held);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn packs_and_the_rows_of_schema_version_1_each_give_the_whole_index() {
    let mut keyspace = Keyspace::new();
    keyspace.0.bucket_records = 1000;
    let held: Vec<u64> = (1..=640).collect();
    for removed in ["position >= 0 AND position < 639", "position < 0"] {
        keyspace.open().replace(|_| Ok(1)).unwrap();
        change(&keyspace.open(), &held, vec![]);
        let (stream, bucket): (Vec<u8>, i64) = keyspace.row("SELECT stream, bucket FROM $.streams");
        let stream: String = stream.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(keyspace.execute(&format!(
            "DELETE FROM $.records WHERE stream = 0x{stream} AND bucket = {bucket} AND {removed}"
        )));
        assert!(keyspace.execute("UPDATE $.meta SET version = 1 WHERE id = 0 IF EXISTS"));
        assert_lists(&keyspace.open(), &held);
        assert_eq!(
            keyspace.row::<(i32,)>("SELECT version FROM $.meta WHERE id = 0"),
            (3,)
        );
    }
}
