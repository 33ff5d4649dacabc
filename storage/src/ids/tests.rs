//! The id files on a real file system.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::stream::{Kind, Stream};
use std::fs;
use std::ops::Range;
use std::path::Path;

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
