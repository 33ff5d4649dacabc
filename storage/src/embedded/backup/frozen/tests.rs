//! Backups of a frozen store: what they hold, and what they cost.
#![expect(clippy::unwrap_used)]

use super::*;
use crate::archive::{CHUNK_BYTES, Item, Rules, Scope, Selection, Source, State, dump_since, each_item};
use crate::contract::{outcomes, part, realm, sample, wait};
use crate::control::Write;
use crate::embedded::Embedded;
use crate::stream::{Append, Delete};
use drover_wire::id::Hash;
use std::ops::Range;
use std::path::Path;

const ENVELOPES: Stream = Stream {
    kind: Kind::ENVELOPES,
    key: [1; 32],
};
const HANDSHAKES: Stream = Stream {
    kind: Kind::HANDSHAKES,
    key: [1; 32],
};

fn open(folder: &Path) -> Embedded {
    Embedded::open_with(folder, 0, 4 << 20).unwrap()
}

fn write(store: &Embedded, appends: Vec<Append>, deletes: Vec<Delete>) {
    let mut part = part("a", appends, deletes);
    part.usage = part.appends.last().map(|append| append.seq);
    assert_eq!(outcomes(store, vec![part]), [Ok(())]);
}

fn records(stream: Stream, seqs: Range<u64>) -> Vec<Append> {
    seqs.map(|seq| sample(stream, seq, 9)).collect()
}

/// Deletes one envelope and erases it, which also seals the open segment.
fn erase(store: &Embedded, seq: u64) {
    write(store, Vec::new(), vec![Delete::Range(ENVELOPES, seq..=seq)]);
    store.inner.log.eraser().erase().unwrap();
}

fn put(store: &Embedded, name: &'static str) {
    let key = DirectoryKey {
        kind: DirectoryKind::Group,
        name: name.into(),
    };
    let batch = ControlBatch {
        checks: Vec::new(),
        writes: vec![Write {
            key: b"key".into(),
            value: Some(name.into()),
        }],
        directory: vec![(key, Some(Bytes::new()))],
    };
    wait(|done| store.commit(Partition::main(realm("a")), Generation::FIRST, batch, done)).unwrap();
}

struct Archive {
    items: Vec<u8>,
    state: State,
}

impl Archive {
    fn of(store: &dyn Store, scope: Scope<'_>, previous: Option<&Self>) -> Self {
        let empty = State::empty([7; 32]);
        let previous = previous.map_or(&empty, |archive| &archive.state);
        let mut items = Vec::new();
        let mut sink = |chunk: &[u8]| std::io::Write::write_all(&mut items, chunk);
        let state = dump_since(
            store,
            Source::Frozen,
            Rules::new(|_| &[]),
            scope,
            previous,
            CHUNK_BYTES,
            &mut sink,
        )
        .unwrap();
        Self {
            items,
            state: State::decode(&state).unwrap(),
        }
    }

    fn pick(&self, number_of: fn(Item<'_>) -> Option<u64>) -> Vec<u64> {
        let mut numbers = Vec::new();
        let note = |item| {
            numbers.extend(number_of(item));
            Ok(())
        };
        each_item(&self.items, note).unwrap();
        numbers
    }

    fn seqs(&self) -> Vec<u64> {
        self.pick(|item| match item {
            Item::Record { seq, .. } => Some(seq),
            _ => None,
        })
    }
}

#[test]
fn a_frozen_store_shows_no_later_change() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    put(&store, "early");
    write(&store, records(HANDSHAKES, 0..9), Vec::new());
    store.reset(&realm("a"), HANDSHAKES, Generation::FIRST).unwrap();
    write(&store, records(ENVELOPES, 1..9), Vec::new());
    erase(&store, 2);
    write(&store, records(HANDSHAKES, 0..3), Vec::new());

    let before = Archive::of(&store, Scope::All, None);
    let frozen = store.freeze().unwrap();
    put(&store, "late");
    write(&store, records(ENVELOPES, 9..20), Vec::new());
    store.reset(&realm("a"), HANDSHAKES, Generation::FIRST).unwrap();
    write(&store, Vec::new(), vec![Delete::Range(ENVELOPES, 4..=4)]);

    assert_eq!(Archive::of(&*frozen, Scope::All, None).items, before.items);
    let value = wait(|done| frozen.get(Partition::main(realm("a")), b"key".into(), done));
    assert_eq!(value, Ok(Some("early".into())));
    let groups = wait(|done| frozen.names(Names::GroupsOf(realm("a")), done));
    assert_eq!(groups.unwrap().len(), 1);

    assert!(store.erase().is_err(), "the deleted data is still needed");
    drop(frozen);
    store.erase().unwrap();
}

/// The bytes that this thread has read from files. A frozen store reads on its caller's thread.
fn bytes_read() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let bytes = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    bytes.unwrap().parse().unwrap()
}

#[test]
fn an_increment_does_not_read_more_after_ten_times_the_history() {
    let [young, old] = [640, 6400].map(|count| {
        let folder = tempfile::tempdir().unwrap();
        let store = open(folder.path());
        for stream in [ENVELOPES, HANDSHAKES] {
            write(&store, records(stream, 0..count), Vec::new());
        }
        erase(&store, 0);
        let full = Archive::of(&store, Scope::All, None);

        for stream in [ENVELOPES, HANDSHAKES] {
            write(
                &store,
                records(stream, count..count + 1),
                vec![Delete::Range(ENVELOPES, 5..=7)],
            );
        }
        let frozen = store.freeze().unwrap();
        let before = bytes_read();
        assert_eq!(Archive::of(&*frozen, Scope::All, Some(&full)).seqs(), [count; 2]);
        bytes_read() - before
    });
    assert!(old <= 2 * young, "{young} bytes, then {old}");
}

#[test]
fn an_increment_notices_a_restore_that_keeps_the_newest_record() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    write(&store, records(HANDSHAKES, 0..3), Vec::new());
    write(&store, records(ENVELOPES, 11..15), Vec::new());
    erase(&store, 12);
    let full = Archive::of(&store, Scope::All, None);
    assert!(Archive::of(&store, Scope::All, Some(&full)).seqs().is_empty());

    // One handshake differs, and a deleted envelope is back in the place of another.
    for stream in [ENVELOPES, HANDSHAKES] {
        store.reset(&realm("a"), stream, Generation::FIRST).unwrap();
    }
    let mut handshakes = records(HANDSHAKES, 0..3);
    handshakes[1].id = Hash([9; 32]);
    write(&store, handshakes, Vec::new());
    write(&store, records(ENVELOPES, 12..15), Vec::new());

    let mut seqs = Archive::of(&store, Scope::All, Some(&full)).seqs();
    seqs.sort_unstable();
    assert_eq!(seqs, [0, 1, 2, 12, 13, 14]);
}

#[test]
fn an_increment_of_a_realm_has_its_whole_usage() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    let realm = realm("a");
    let select = || {
        Ok(Selection {
            streams: vec![ENVELOPES],
            ..Selection::default()
        })
    };
    let scope = Scope::Realm(&realm, &select);
    write(&store, records(ENVELOPES, 1..50), Vec::new());
    let full = Archive::of(&store, scope, None);

    for is_sealed in [false, true] {
        if is_sealed {
            erase(&store, 1);
        }
        let increment = Archive::of(&*store.freeze().unwrap(), scope, Some(&full));
        let usages = increment.pick(|item| match item {
            Item::Usage(_, bytes) => Some(bytes),
            _ => None,
        });
        assert_eq!(usages, [49]);
    }
}
