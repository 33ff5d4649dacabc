//! Which commits stamp a timeline, and what becomes of the stamps.

use crate::archive::{Loader, Source, dump};
use crate::contract::{outcomes, part, queue, realm, sample, wait};
use crate::embedded::Embedded;
use crate::stream::{Append, Delete, Kind, Part, Stream};
use crate::{Store, Timelines};
use bytes::Bytes;
use drover_wire::id::Hash;

fn commit(store: &Embedded, part: Part) -> Timelines {
    assert_eq!(outcomes(store, vec![part]), [Ok(())]);
    store.timelines().expect("lists")
}

fn journal_record(seq: u64, id: Hash) -> Part {
    let stream = Stream {
        kind: Kind::JOURNAL,
        key: [0; 32],
    };
    let append = Append {
        id,
        ..sample(stream, seq, 9)
    };
    part("a", vec![append], vec![])
}

#[test]
fn only_messages_stamp_a_timeline_and_each_opening_has_its_own() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = Embedded::open(folder.path()).expect("opens");
    assert!(commit(&store, journal_record(1, Hash([0; 32]))).is_empty());

    let first = commit(&store, journal_record(2, Append::JOURNAL_MESSAGE_ID));
    let second = commit(&store, part("a", vec![sample(queue(1), 1, 9)], vec![]));
    assert!(first.len() == 1 && first.keys().eq(second.keys()) && first.values().lt(second.values()));

    // The stamp outlives its message, and the segment that held both.
    let deletion = part("a", vec![], vec![Delete::Range(queue(1), 0..=1)]);
    assert_eq!(commit(&store, deletion), second);
    store.erase().expect("erases");
    drop(store);
    let store = Embedded::open(folder.path()).expect("opens");
    assert_eq!(store.timelines().as_ref(), Ok(&second));

    let mut third = commit(&store, part("a", vec![sample(queue(1), 2, 9)], vec![]));
    third.retain(|name, commit| second.get(name) != Some(commit));
    assert!(third.len() == 1 && third.values().gt(second.values()));
    assert!(third.keys().ne(second.keys()));
}

#[test]
fn stamps_are_not_listed_or_archived_and_another_stores_do_not_count() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let [store, other] = folders
        .each_ref()
        .map(|it| Embedded::open(it.path()).expect("opens"));
    let charged = Part {
        usage: Some(9),
        ..part("ws:a", vec![sample(queue(1), 1, 9)], vec![])
    };
    let timelines = commit(&store, charged);
    let (name, lsn) = timelines.first_key_value().expect("is stamped");
    let first_page = wait(|done| store.usages(None, 1, done));
    assert_eq!(first_page, Ok(vec![(realm("ws:a"), 9)]));

    let mut loader = Loader::new(&other);
    let mut load = |chunk: &[u8]| loader.load(&Bytes::copy_from_slice(chunk));
    dump(&store, Source::Frozen, &mut load).expect("copies");
    assert_eq!(wait(|done| other.usage(realm(name), done)), Ok(0));

    // An archive of release 0.13.0 does bring the stamp along.
    let carried = Part {
        usage: Some(*lsn),
        ..part(name, vec![], vec![])
    };
    assert!(!commit(&other, carried).contains_key(name));
}
