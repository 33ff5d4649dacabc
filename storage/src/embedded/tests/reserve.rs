//! On a disk that is too full for clients, a workspace can be suspended and deleted, and its space comes back.

use crate::control::{ControlBatch, Outcome, Write};
use crate::embedded::Embedded;
use crate::embedded::parts::SEGMENT_BYTES;
use crate::{Generation, Partition, RealmId, Store as _, StoreError, wait};
use bytes::Bytes;
use std::path::Path;

const RECORD_BYTES: usize = 250_000;
const RECORDS: u8 = 24;

fn commit(
    store: &Embedded,
    part: &'static str,
    key: &[u8],
    value: Option<Vec<u8>>,
) -> Result<Outcome, StoreError> {
    let partition = Partition::new(RealmId("ws:a".into()), part);
    let (key, value) = (key.to_vec(), value.map(Bytes::from));
    let batch = ControlBatch {
        writes: vec![Write { key, value }],
        ..ControlBatch::default()
    };
    wait(|done| store.commit(partition, Generation::FIRST, batch, done))
}

/// Opens the store with a reserve of so many halves of the disk's free space.
fn open(folder: &Path, halves: u64) -> Embedded {
    let free_bytes = drover_common::folder::Space::of(folder)
        .expect("a size")
        .free_bytes;
    Embedded::open_with(folder, free_bytes / 2 * halves, SEGMENT_BYTES).expect("opens")
}

#[test]
fn the_operator_has_a_reserve_and_deleted_records_free_their_space() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let (applied, refused) = (Ok(Outcome::Applied), Err(StoreError::NotCommitted));
    let store = open(folder.path(), 0);
    for key in 0..RECORDS {
        assert_eq!(
            commit(&store, "wraps", &[key], Some(vec![key; RECORD_BYTES])),
            applied
        );
    }
    drop(store);

    let store = open(folder.path(), 3);
    assert_eq!(commit(&store, "wraps", b"more", Some(vec![1])), refused);
    assert_eq!(commit(&store, "", b"head", Some(vec![1])), applied);
    drop(store);

    let store = open(folder.path(), 6);
    assert_eq!(commit(&store, "", b"head", Some(vec![2])), refused);
    assert_eq!(commit(&store, "", b"terms", Some(vec![3])), applied);
    let size = || {
        store
            .inner
            .control
            .with_tables(|tables| tables.expect("open").bytes())
    };
    store.reclaim();
    assert!(size() >= u64::from(RECORDS) * RECORD_BYTES as u64);
    for key in 1..RECORDS {
        assert_eq!(commit(&store, "wraps", &[key], None), applied);
    }
    store.reclaim();
    assert!(size() < 2 * RECORD_BYTES as u64, "{}", size());
    let kept = wait(|done| store.load(Partition::new(RealmId("ws:a".into()), "wraps"), done));
    assert_eq!(kept, Ok(vec![(vec![0], vec![0; RECORD_BYTES].into())]));
}
