//! The id files on a real file system.

#![expect(clippy::unwrap_used)]

use super::budget::DiskBudget;
use super::*;
use crate::memory::Memory;
use crate::stream::{Append, Delete, Kind, Part, Stream};
use crate::{Generation, RealmId, Store, StoreError};
use drover_common::folder::Space;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

const STREAM: Stream = Stream {
    kind: Kind::ENVELOPES,
    key: [7; 32],
};

fn files_in(folder: &Path) -> IdFiles {
    IdFiles::without_threads(Arc::new(Folder(folder.into())), 1)
}

/// Records whose prefix is their number.
fn entries(seqs: Range<u64>) -> Vec<Entry> {
    seqs.map(|seq| Entry { seq, prefix: seq }).collect()
}

/// Adds records to the files as they are found after a restart.
fn add(ids: &IdFiles, entries: Vec<Entry>, filter_bytes: Option<usize>) -> Result<Added, Fault> {
    let addition = Addition {
        stream: STREAM,
        epoch: 1,
        base: ids.files.open(STREAM).map(Arc::new),
        entries,
        filter_bytes,
    };
    match ids.task(Job::Add(addition)).run() {
        Output::Add(added) => added,
        other => panic!("{other:?}"),
    }
}

fn find(ids: &IdFiles, summary: &Arc<Summary>, prefixes: Range<u64>) -> Result<Vec<u64>, Fault> {
    let sought = prefixes.map(|prefix| (summary.clone(), prefix)).collect();
    match ids.task(Job::Find(sought)).run() {
        Output::Find(found) => Ok(found.into_iter().collect::<Result<Vec<_>, _>>()?.concat()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_record_is_found_in_a_few_runs_and_in_the_filter() {
    let folder = tempfile::tempdir().unwrap();
    let ids = files_in(folder.path());
    for from in (0..30_000).step_by(1500) {
        add(&ids, entries(from..from + 1500), None).unwrap();
    }
    let Added { summary, filter } = add(&ids, entries(30_000..30_010), Some(75_000)).unwrap();

    assert!((2..=4).contains(&summary.runs.len()), "{:?}", summary.runs);
    assert_eq!(ids.files.disk.names(STREAM).len(), summary.runs.len());
    assert_eq!(find(&ids, &summary, 0..31_000), Ok(Vec::from_iter(0..30_010)));

    let filter = filter.unwrap();
    assert!((0..30_010).all(|prefix| filter.may_contain(prefix)));
    let mistaken = (100_000..200_000).filter(|prefix| filter.may_contain(*prefix));
    assert!(mistaken.count() < 50);
}

#[test]
fn records_with_one_prefix_are_all_found_although_they_overflow_their_block() {
    let folder = tempfile::tempdir().unwrap();
    let ids = files_in(folder.path());
    let mut all = entries(0..300);
    all.extend((300..500).map(|seq| Entry { seq, prefix: 5 }));
    let summary = add(&ids, all, None).unwrap().summary;

    let mut found = find(&ids, &summary, 0..300).unwrap();
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter(0..500));
}

#[test]
fn a_damaged_block_is_never_searched_or_merged() {
    let damages: [fn(&mut [u8]); 3] = [
        |file| file[600] ^= 1,
        |file| file[512..1024].fill(0),
        |file| file.copy_within(0..512, 512),
    ];
    for damage in damages {
        let folder = tempfile::tempdir().unwrap();
        let ids = files_in(folder.path());
        let summary = add(&ids, entries(0..200), None).unwrap().summary;

        let path = Folder(folder.path().into()).of_file(STREAM, summary.version());
        let mut bytes = fs::read(&path).unwrap();
        damage(&mut bytes);
        fs::write(path, bytes).unwrap();

        assert_eq!(find(&ids, &summary, 0..200), Err(Fault::Unreadable));
        assert_eq!(add(&ids, entries(200..201), None).err(), Some(Fault::Unreadable));
        assert_eq!(ids.files.disk.names(STREAM), [summary.version()]);
    }
}

#[test]
fn older_runs_serve_if_the_newest_is_cut_short() {
    let folder = tempfile::tempdir().unwrap();
    let ids = files_in(folder.path());
    add(&ids, entries(0..5000), None).unwrap();
    let newest = add(&ids, entries(5000..5100), None).unwrap().summary.version();

    let path = Folder(folder.path().into()).of_file(STREAM, newest);
    fs::write(&path, &fs::read(&path).unwrap()[..3000]).unwrap();
    assert_eq!(ids.files.open(STREAM).unwrap().end(), 5000);

    add(&ids, entries(5000..5100), None).unwrap();
    assert!(!path.exists());
}

/// Changes [`STREAM`] in the store. A record's id has its number as the prefix.
fn write(store: &Memory, appended: Range<u64>, deletes: Vec<Delete>) {
    let append = |seq: u64| {
        let mut id = Hash([0; 32]);
        id.0[..8].copy_from_slice(&seq.to_le_bytes());
        Append {
            stream: STREAM,
            seq,
            id,
            bytes: vec![0].into(),
            budget_bytes: 0,
        }
    };
    let part = Part {
        appends: appended.map(append).collect(),
        deletes,
        ..Part::new(RealmId("one".into()), Generation::FIRST)
    };
    store.append(vec![part], Box::new(|outcomes| assert_eq!(outcomes, [Ok(())])));
}

/// Files and a store that have the records 1 to 999.
fn filed_store(folder: &Path) -> (IdFiles, Memory, Arc<Summary>) {
    let ids = files_in(folder);
    let store = Memory::default();
    write(&store, 1..1000, Vec::new());
    let summary = add(&ids, entries(1..1000), None).unwrap().summary;
    (ids, store, summary)
}

fn barrier_at_500(_: &dyn Store, _: Stream) -> Result<u64, StoreError> {
    Ok(500)
}

fn erase(ids: &IdFiles, store: &Memory) -> Erasure {
    let inspection = ids.inspect(STREAM, store, barrier_at_500).unwrap();
    ids.erase_deleted(&inspection).unwrap()
}

#[test]
fn files_are_trimmed_to_what_the_store_has_left_and_their_old_summary_still_serves() {
    let folder = tempfile::tempdir().unwrap();
    let (ids, store, old) = filed_store(folder.path());

    // A snapshot of 100 records stays at the front, and the deletion is interrupted once.
    for deleted_to in [300, 499] {
        write(&store, 0..0, vec![Delete::Range(STREAM, 101..=deleted_to)]);
        assert_eq!(erase(&ids, &store), Erasure::Trimmed);
        let left = (1..=100).chain(deleted_to + 1..1000);
        assert_eq!(find(&ids, &old, 0..1000), Ok(left.collect()));
        assert_eq!(ids.files.disk.names(STREAM).len(), 1);
        assert_eq!(erase(&ids, &store), Erasure::Kept);
    }

    let addition = Addition {
        stream: STREAM,
        epoch: 1,
        base: Some(old),
        entries: entries(1000..1010),
        filter_bytes: None,
    };
    let Output::Add(Ok(Added { summary, .. })) = ids.task(Job::Add(addition)).run() else {
        panic!("the trimmed files are extended");
    };
    let left = (1..=100).chain(500..1010);
    assert_eq!(find(&ids, &summary, 0..1010), Ok(left.collect()));
}

#[test]
fn trimmed_files_are_not_used_once_the_deleted_records_are_back() {
    for kept in [0, 100] {
        let folder = tempfile::tempdir().unwrap();
        let (ids, store, _) = filed_store(folder.path());
        let backup = Memory::holding(store.state());
        write(&store, 0..0, vec![Delete::Range(STREAM, kept + 1..=499)]);
        assert_eq!(erase(&ids, &store), Erasure::Trimmed);

        let summary = ids.files.open(STREAM).unwrap();
        let is_accepted_by = |store: &Memory| {
            let read =
                |probe: &Probe<'_>| crate::wait(|done| store.index(STREAM, probe.from, probe.max, done));
            summary
                .probes()
                .all(|probe| probe.accepts(&read(&probe).unwrap()))
        };
        assert!(is_accepted_by(&store) && !is_accepted_by(&backup));
    }
}

#[test]
fn files_that_cannot_be_trimmed_are_erased() {
    let folder = tempfile::tempdir().unwrap();
    let (ids, store, summary) = filed_store(folder.path());
    let path = Folder(folder.path().into()).of_file(STREAM, summary.version());
    let mut bytes = fs::read(&path).unwrap();
    bytes[600] ^= 1;
    fs::write(&path, bytes).unwrap();

    write(&store, 0..0, vec![Delete::Range(STREAM, 1..=499)]);
    assert_eq!(erase(&ids, &store), Erasure::Erased);
    assert!(!path.exists());
}

#[test]
fn files_keep_to_their_share_and_those_of_other_nodes_go_first() {
    // Each stream takes 8 KiB. Those with an odd key are other nodes', and a lower key was written earlier.
    let left_on = |total_kib: u64, free_kib: u64| {
        let folder = tempfile::tempdir().unwrap();
        let disk = Folder(folder.path().into());
        let ids = files_in(folder.path());
        for key in 0..8 {
            let stream = Stream {
                key: [key; 32],
                ..STREAM
            };
            disk.create(stream, 1, 1).unwrap().write_all(b"ids").unwrap();
            let written_at = SystemTime::UNIX_EPOCH + Duration::from_secs(1000 + u64::from(key));
            let file = fs::File::open(disk.of_file(stream, 1)).unwrap();
            file.set_modified(written_at).unwrap();
        }

        let store: Arc<dyn Store> = Arc::new(Memory::default());
        let space = Space {
            total_bytes: total_kib << 10,
            free_bytes: free_kib << 10,
        };
        let mut budget = DiskBudget::new(disk, Box::new(|_, stream| Ok(stream.key[0] % 2 == 1)));
        budget.enforce_within(space, &ids.files, &Arc::downgrade(&store));
        Vec::from_iter(ids.files.streams().map(|stream| stream.key[0]))
    };

    assert_eq!(left_on(1000, 500), [0, 1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(left_on(240, 100), [0, 2, 4, 5, 6, 7]);
    assert_eq!(left_on(80, 16), [4, 6]);
    assert_eq!(
        left_on(1000, 0),
        [0, 2, 4, 6],
        "a full disk costs only the others' files"
    );
}
