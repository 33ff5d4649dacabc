//! Tests of damage and failure that need the store's internals.

use crate::contract::{Subject, a_snapshot_is_one_moment, append_part, part, realm, sample, stream_of, wait};
use crate::control::{ControlBatch, DirectoryKind, Outcome, Write};
use crate::embedded::layout::format::{self, CONTROL, LOG};
use crate::embedded::layout::tables;
use crate::embedded::parts::SEGMENT_BYTES;
use crate::embedded::{Embedded, OpenError};
use crate::stream::{Delete, Kind, Part};
use crate::{Generation, Health, Partition, Store, StoreError};
use drover_test_features::runs::usual_or_long;
use drover_test_features::wait::Wait;
use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const GROUPS: u8 = 3;
const RECORDS: u64 = 40;

fn append(store: &Embedded, group: u8, seq: u64, length: usize) -> Result<(), StoreError> {
    let appends = vec![sample(stream_of(Kind::ENVELOPES, group), seq, length)];
    wait(|done| {
        append_part(
            store,
            Part {
                usage: Some(seq),
                ..part("ws:a", appends, vec![])
            },
            done,
        )
    })
}

fn put(store: &Embedded, key: &str) -> Result<Outcome, StoreError> {
    put_bytes(store, key, 5)
}

fn put_bytes(store: &Embedded, key: &str, bytes: usize) -> Result<Outcome, StoreError> {
    let writes = vec![Write {
        key: key.into(),
        value: Some(sample(stream_of(Kind::ENVELOPES, 9), 1, bytes).bytes),
    }];
    let batch = ControlBatch {
        checks: vec![],
        writes,
        directory: vec![],
    };
    wait(|done| store.commit(Partition::main(realm("ws:a")), Generation::FIRST, batch, done))
}

fn fill(store: &Embedded) {
    for seq in 0..RECORDS {
        for group in 0..GROUPS {
            append(store, group, seq, if seq % 10 == 0 { 9_000 } else { 300 }).expect("appends");
        }
        put_bytes(store, &seq.to_string(), 700).expect("commits");
    }
}

/// A dump of the whole store, or the read error.
fn everything(store: &Embedded) -> Result<String, StoreError> {
    let mut text = String::new();
    for group in 0..GROUPS {
        let stream = stream_of(Kind::ENVELOPES, group);
        let index = wait(|done| store.index(stream, 0, usize::MAX, done))?;
        let records = wait(|done| store.read(stream, 0, usize::MAX, usize::MAX, done))?;
        text += &format!("{index:?} {records:?}");
    }
    let usage = wait(|done| store.usage(realm("ws:a"), done))?;
    let control = wait(|done| store.load(Partition::main(realm("ws:a")), done))?;
    let one = wait(|done| store.get(Partition::main(realm("ws:a")), b"17".to_vec(), done))?;
    Ok(text
        + &format!(
            "{usage} {control:?} {one:?} {:?}",
            store.directory(DirectoryKind::Token)?
        ))
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("readable") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            let bytes = fs::read(&path).expect("readable");
            all.insert(path, bytes);
        }
    }
    all
}

fn roll_back(folder: &Path, all: &BTreeMap<PathBuf, Vec<u8>>) {
    for path in files(folder).into_keys().filter(|path| !all.contains_key(path)) {
        fs::remove_file(path).expect("removable");
    }
    for (path, bytes) in all {
        fs::create_dir_all(path.parent().expect("in a folder")).expect("writable");
        if fs::read(path).ok().as_ref() != Some(bytes) {
            fs::write(path, bytes).expect("writable");
        }
    }
}

fn refused(folder: &Path) -> Option<(PathBuf, String)> {
    match Embedded::open(folder) {
        Ok(_) => None,
        Err(OpenError::Unusable { file, reason }) => Some((file, reason)),
        Err(other) => panic!("{other}"),
    }
}

/// A closed store, with the path and used length of its control store's only journal.
fn in_journal() -> (tempfile::TempDir, PathBuf, usize) {
    let folder = tempfile::tempdir().expect("temporary folder");
    fill(&Embedded::open(folder.path()).expect("opens"));
    // Opening truncates the preallocated space, so tests copy kilobytes instead of 64 MiB.
    drop(Embedded::open(folder.path()).expect("opens"));
    let journal = folder.path().join("control/db/0.jnl");
    let length = fs::metadata(&journal).expect("there").len() as usize;
    assert!(length < 1 << 20);
    (folder, journal, length)
}

#[test]
fn a_flipped_bit_anywhere_in_the_journal_is_refused_and_nothing_is_changed() {
    let (folder, journal, length) = in_journal();
    let before = files(folder.path());
    // Head and first item byte by byte, then samples.
    for at in (0..200)
        .chain((200..length).step_by(1_499))
        .chain(length - 40..length)
    {
        let mut bytes = before[&journal].clone();
        bytes[at] ^= 1 << (at % 8);
        fs::write(&journal, &bytes).expect("writable");
        let damaged = files(folder.path());
        match refused(folder.path()) {
            Some((file, _)) => assert_eq!(file, journal),
            None => panic!("byte {at} of {length} went unnoticed"),
        }
        assert!(
            files(folder.path()) == damaged,
            "byte {at}: something was changed"
        );
        roll_back(folder.path(), &before);
    }
    assert_eq!(refused(folder.path()), None);
}

#[test]
fn a_journal_that_is_cut_short_or_gone_is_refused() {
    let (folder, journal, length) = in_journal();
    let before = files(folder.path());
    for cut in [0, 1, 100, length / 2, length - 1] {
        fs::write(&journal, &before[&journal][..cut]).expect("writable");
        assert!(refused(folder.path()).is_some(), "cut to {cut}");
        roll_back(folder.path(), &before);
    }
    fs::remove_file(&journal).expect("removable");
    let (_, reason) = refused(folder.path()).expect("refused");
    assert!(reason.contains("missing"), "{reason}");
    roll_back(folder.path(), &before);
    // Zeros in the middle, as a lost page would be.
    let mut bytes = before[&journal].clone();
    bytes[length / 2..length / 2 + 512].fill(0);
    fs::write(&journal, &bytes).expect("writable");
    assert_eq!(refused(folder.path()).expect("refused").0, journal);
}

#[test]
fn a_torn_commit_that_was_never_acknowledged_is_cut_off() {
    let (folder, journal, length) = in_journal();
    let before = files(folder.path());
    let expected = everything(&Embedded::open(folder.path()).expect("opens"));
    {
        let store = Embedded::open(folder.path()).expect("opens");
        put_bytes(&store, "more", 5_000).expect("commits");
    }
    let whole = fs::read(&journal).expect("readable");
    // Simulate a crash with a partly written commit, before SYNCED was updated.
    for case in 0..4 {
        roll_back(folder.path(), &before);
        let mut bytes = whole.clone();
        match case {
            0 => bytes.truncate(length + 2_000),
            1 => bytes.truncate(length + 5),
            // Its pages were not written in order: fjall alone would refuse this one.
            2 => bytes[length + 1_000..length + 2_000].fill(0),
            _ => {
                bytes[length..length + 1_000].fill(0);
                bytes.extend([0; 10_000]);
            }
        }
        fs::write(&journal, &bytes).expect("writable");
        let store = Embedded::open(folder.path()).expect("opens");
        assert_eq!(everything(&store), expected, "case {case}");
        put(&store, "other").expect("commits");
    }
    // A complete but unacknowledged commit is kept.
    roll_back(folder.path(), &before);
    fs::write(&journal, &whole).expect("writable");
    let store = Embedded::open(folder.path()).expect("opens");
    assert_ne!(everything(&store), expected);
}

#[test]
fn damage_in_tables_is_noticed_at_opening_or_reading() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let expected = {
        let store = Embedded::open(folder.path()).expect("opens");
        fill(&store);
        store.inner.control.with_tables(|tables| {
            let control = &tables.expect("open").control;
            control.rotate_memtable_and_wait().expect("flushes");
        });
        everything(&store).expect("reads")
    };
    drop(Embedded::open(folder.path()).expect("opens"));
    // The journal still holds all of it, but fjall skips what it finds flushed.
    let before = files(folder.path());
    let inside: Vec<_> = before
        .keys()
        .filter(|p| p.starts_with(folder.path().join("control/db/keyspaces")))
        .collect();
    let (mut at_open, mut at_read, mut harmless) = (0, 0, Vec::new());
    for path in &inside {
        let length = before[*path].len();
        for at in (0..length)
            .step_by((length / usual_or_long(6, 25)).max(1))
            .chain(length.saturating_sub(8)..length)
        {
            let mut bytes = before[*path].clone();
            bytes[at] ^= 1 << (at % 8);
            fs::write(path, &bytes).expect("writable");
            match Embedded::open(folder.path()) {
                Err(OpenError::Unusable { .. }) => {
                    assert!(
                        before.keys().all(|file| file.exists()),
                        "{path:?} byte {at}: files were deleted"
                    );
                    at_open += 1;
                }
                Err(other) => panic!("{path:?} byte {at}: {other}"),
                Ok(store) => match everything(&store) {
                    Ok(found) => {
                        assert!(
                            found == expected,
                            "{path:?} byte {at} of {length}: silently wrong"
                        );
                        harmless.push(format!("{} {at}/{length}", path.display()));
                    }
                    Err(error) => {
                        assert_eq!(error, StoreError::Damaged, "{path:?} byte {at}");
                        at_read += 1;
                    }
                },
            }
            roll_back(folder.path(), &before);
        }
    }
    println!("noticed at open {at_open}, at read {at_read}; harmless {harmless:#?}");
    for path in inside {
        fs::remove_file(path).expect("removable");
        match Embedded::open(folder.path()) {
            Err(OpenError::Unusable { .. }) => {}
            Err(other) => panic!("{path:?} removed: {other}"),
            Ok(store) => match everything(&store) {
                Ok(found) => assert!(found == expected, "{path:?} removed: silently wrong"),
                Err(error) => assert_eq!(error, StoreError::Damaged),
            },
        }
        roll_back(folder.path(), &before);
    }
}

#[test]
fn a_nearly_full_disk_refuses_writes_and_reports_it() {
    let folder = tempfile::tempdir().expect("temporary folder");
    {
        let store = Embedded::open_with(folder.path(), u64::MAX, SEGMENT_BYTES).expect("opens");
        assert!(!store.healthy(), "health fails before any write is refused");
        assert_eq!(append(&store, 0, 1, 10), Err(StoreError::NotCommitted));
        assert_eq!(put(&store, "x"), Err(StoreError::NotCommitted));
        assert!(!store.healthy());
        let read = wait(|done| store.read(stream_of(Kind::ENVELOPES, 0), 0, 1, 1, done));
        assert_eq!(read, Ok(vec![]), "reads still work");
    }
    let store = Embedded::open(folder.path()).expect("opens");
    append(&store, 0, 1, 10).expect("appends");
    assert!(store.healthy());
}

#[test]
fn a_full_queue_refuses() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = Embedded::open(folder.path()).expect("opens");
    // Block the committer in a callback, so that nothing leaves the queue.
    let (block, blocked) = std::sync::mpsc::channel::<()>();
    let (begin, begun) = std::sync::mpsc::channel();
    append_part(
        &store,
        part("ws:a", vec![], vec![]),
        Box::new(move |_| {
            begin.send(()).expect("heard");
            blocked.recv().expect("let go");
        }),
    );
    begun.recv().expect("begins");
    let (sender, answers) = std::sync::mpsc::channel();
    for _ in 0..crate::segments::REQUESTS_MAX + 10 {
        let sender = sender.clone();
        append_part(
            &store,
            part("ws:a", vec![], vec![]),
            Box::new(move |r| sender.send(r).expect("heard")),
        );
    }
    block.send(()).expect("waits");
    drop(store);
    drop(sender);
    let refused = answers
        .iter()
        .filter(|r| *r == Err(StoreError::NotCommitted))
        .count();
    assert_eq!(refused, 10);
}

#[test]
fn the_reads_of_all_shards_of_a_large_relay_may_wait_at_once() {
    const SHARDS: usize = 192;
    /// What a shard may have at the store.
    const READS: usize = 128;
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = Embedded::open_for_shards(folder.path(), SHARDS).expect("opens");

    // Each answer holds up its thread until all reads are queued. A refusal comes on this thread.
    let gate = std::sync::Arc::new(std::sync::RwLock::new(()));
    let closed = gate.write().expect("not poisoned");
    for _ in 0..SHARDS * READS {
        let gate = gate.clone();
        let answer = move |is_served: bool| {
            assert!(is_served);
            drop(gate.read());
        };
        let other_answer = answer.clone();
        let no_keys = Vec::new();
        crate::Store::streams(&store, None, None, 1, Box::new(move |page| answer(page.is_ok())));
        crate::Store::lookup(
            &store,
            no_keys,
            Box::new(move |found| other_answer(found.is_ok())),
        );
    }
    drop(closed);
}

#[test]
fn an_answer_that_panics_or_closes_the_store_does_no_harm() {
    let folder = tempfile::tempdir().expect("temporary folder");
    {
        let store = Embedded::open(folder.path()).expect("opens");
        append_part(
            &store,
            part("ws:a", vec![], vec![]),
            Box::new(|_| panic!("on purpose")),
        );
        append(&store, 0, 1, 10).expect("appends");
        let (done, closed) = std::sync::mpsc::channel();
        let last = store.clone();
        drop(store);
        let handle = last.clone();
        last.usage(
            realm("ws:a"),
            Box::new(move |_| {
                drop(handle);
                done.send(()).expect("heard");
            }),
        );
        drop(last);
        closed.recv().expect("closes");
    }
    // The reader thread may still be exiting.
    Wait::USUAL
        .at_most_s(5)
        .until(|| match Embedded::open(folder.path()) {
            Ok(_) => true,
            Err(OpenError::Locked(_)) => false,
            Err(other) => panic!("{other}"),
        });
}

/// An independent reader, written from docs/reference/storage-format.md alone, finds what was written.
#[test]
#[ignore = "needs python3"]
fn the_files_match_the_documented_format() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let streams = [stream_of(Kind::ENVELOPES, 1), stream_of(Kind::HANDSHAKES, 2)];
    let expected = {
        let store = Embedded::open_with(folder.path(), 0, 20_000).expect("opens");
        for seq in 1..60 {
            let mut appends: Vec<_> = streams
                .iter()
                .map(|s| sample(*s, seq, 13 * seq as usize))
                .collect();
            // An id that lies within its record, as an envelope's does.
            appends[0].bytes = [b"head", appends[0].id.as_ref(), &[seq as u8; 200]]
                .concat()
                .into();
            let index = wait(|done| store.index(streams[0], 0, usize::MAX, done)).expect("reads");
            let entries: Vec<_> = index
                .into_iter()
                .filter(|e| e.seq + 5 == seq && seq % 3 == 0)
                .collect();
            let deletes = if entries.is_empty() {
                vec![]
            } else {
                vec![Delete::Entries(streams[0], entries)]
            };
            let batch = Part {
                appends,
                deletes,
                usage: Some(seq),
                ..part("ws:ä", vec![], vec![])
            };
            wait(|done| append_part(&store, batch, done)).expect("appends");
        }
        let has_index = || {
            let mut names = fs::read_dir(folder.path().join(LOG)).expect("readable");
            names.any(|name| {
                name.expect("readable")
                    .path()
                    .extension()
                    .is_some_and(|e| e == "idx")
            })
        };
        Wait::BUSY.until(has_index);
        let mut lines = Vec::new();
        for stream in streams {
            let index = wait(|done| store.index(stream, 0, usize::MAX, done)).expect("reads");
            let records = wait(|done| store.read(stream, 0, usize::MAX, usize::MAX, done)).expect("reads");
            for (entry, record) in index.iter().zip(records) {
                let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
                lines.push(format!(
                    "{} {} {} {} {} {} {:08x}",
                    stream.kind.0,
                    hex(&stream.key),
                    entry.seq,
                    hex(entry.id.as_bytes()),
                    entry.budget_bytes,
                    record.bytes.len(),
                    crc32c::crc32c(&record.bytes)
                ));
            }
        }
        lines
    };
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../vectors/storage/segments.py");
    let output = std::process::Command::new("python3")
        .arg(script)
        .arg(folder.path().join("log"))
        .output()
        .expect("python3 is installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let found = String::from_utf8(output.stdout).expect("text");
    assert_eq!(found.lines().collect::<Vec<_>>(), expected);
}

/// The contract's snapshot rule, under constant sealing and compaction.
#[test]
fn a_snapshot_is_consistent_across_segments() {
    struct Small(tempfile::TempDir);
    impl Subject for Small {
        type Store = Embedded;
        fn open(&self) -> Embedded {
            Embedded::open_with(self.0.path(), 0, 40_000).expect("opens")
        }
    }
    a_snapshot_is_one_moment(&Small(tempfile::tempdir().expect("temporary folder")));
}

/// Corrupts the counts that fjall trusts before verifying a checksum, so that each declares gigabytes. The store must
/// refuse to open and name the file, instead of allocating.
#[test]
fn damaged_entry_counts_are_not_trusted() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = Embedded::open(folder.path()).expect("opens");
    fill(&store);
    store.inner.control.flush();
    drop(store);
    let mut damaged = 0;
    for keyspace in 0..tables::KEYSPACES {
        let keyspace = folder
            .path()
            .join(CONTROL)
            .join(format::DB)
            .join("keyspaces")
            .join(keyspace.to_string());
        let current = fs::read(keyspace.join("current")).expect("there");
        let number = current[..8].try_into().expect("its number");
        let manifest = keyspace.join(format!("v{}", u64::from_le_bytes(number)));
        for kind in ["", "tables", "blobs"] {
            let Ok(entries) = fs::read_dir(keyspace.join(kind)) else {
                continue;
            };
            for path in entries.map(|entry| entry.expect("an entry").path()) {
                // Older manifests may be left; they are deleted.
                if kind.is_empty() && path != manifest {
                    continue;
                }
                let Ok(whole) = fs::read(&path) else { continue };
                let Some(contents) = whole.windows(4).rposition(|bytes| bytes == b"TOC!") else {
                    continue;
                };
                // A table of contents declares 2^31 sections; a manifest's sections begin with such numbers too.
                let last = if kind.is_empty() { contents } else { 0 };
                for at in std::iter::once(contents + 7).chain(0..last) {
                    let mut bytes = whole.clone();
                    bytes[at] ^= 0x80;
                    fs::write(&path, &bytes).expect("writes");
                    let Err(OpenError::Unusable { file, .. }) = Embedded::open(folder.path()).map(drop)
                    else {
                        panic!("{} must be refused", path.display())
                    };
                    assert_eq!(file, path);
                    damaged += 1;
                }
                fs::write(&path, &whole).expect("writes");
            }
        }
    }
    assert!(damaged > 3 * tables::KEYSPACES, "{damaged}");
    let store = Embedded::open(folder.path()).expect("opens once it is restored");
    everything(&store).expect("reads");
}

#[test]
fn writes_are_refused_after_files_in_the_folder_are_replaced() {
    let home = tempfile::tempdir().expect("temporary folder");
    let store = Embedded::open(home.path()).expect("opens");
    append(&store, 0, 1, 10).expect("appends");
    // As tar and rsync do.
    for entry in [LOG, CONTROL]
        .iter()
        .flat_map(|part| fs::read_dir(home.path().join(part)).expect("lists"))
    {
        let (path, copy) = (entry.expect("an entry").path(), home.path().join("copy"));
        if path.is_file() {
            fs::copy(&path, &copy)
                .and_then(|_| fs::rename(&copy, &path))
                .expect("replaces");
        }
    }
    assert_eq!(append(&store, 0, 2, 10), Err(StoreError::NotCommitted));
    assert_eq!(put(&store, "x"), Err(StoreError::NotCommitted));
    assert!(!store.healthy());
}

#[test]
fn writes_are_refused_while_the_folder_is_moved_or_replaced() {
    let parent = tempfile::tempdir().expect("temporary folder");
    let [home, away] = ["store", "away"].map(|name| parent.path().join(name));
    let store = Embedded::open(&home).expect("opens");
    append(&store, 0, 1, 10).expect("appends");
    fs::rename(&home, &away).expect("moves");
    for _ in ["missing", "replaced"] {
        assert_eq!(append(&store, 0, 2, 10), Err(StoreError::NotCommitted));
        assert_eq!(put(&store, "x"), Err(StoreError::NotCommitted));
        assert_eq!(store.health(), Health::Degraded(crate::anchor::MOVED));
        drop(Embedded::open(&home).expect("opens another"));
    }
    fs::remove_dir_all(&home).expect("removes");
    fs::rename(&away, &home).expect("moves");
    assert!(store.healthy());
    assert_eq!(
        (append(&store, 0, 2, 10), put(&store, "x")),
        (Ok(()), Ok(Outcome::Applied))
    );
}

#[test]
fn verify_changes_nothing_and_names_the_original_file() {
    let (folder, journal, length) = in_journal();
    let mut bytes = fs::read(&journal).expect("readable");
    // A torn tail, which opening would cut off.
    bytes.push(1);
    fs::write(&journal, &bytes).expect("writable");
    let before = files(folder.path());
    assert_eq!(Embedded::verify(folder.path()).expect("verifies").damage, []);
    assert!(files(folder.path()) == before);
    bytes[length / 2] ^= 1;
    fs::write(&journal, &bytes).expect("writable");
    assert_matches!(Embedded::verify(folder.path()), Err(OpenError::Unusable { file, .. }) if file == journal
    );
}

#[test]
fn a_failed_open_deletes_nothing() {
    let (folder, ..) = in_journal();
    // With a valid but empty list of keyspaces, fjall would delete the data as a leftover.
    let [names, data] = ["0", "1"].map(|n| folder.path().join("control/db/keyspaces").join(n));
    fs::remove_dir_all(&names).expect("removable");
    format::copy_folder(&data, &names).expect("copies");
    let before = files(folder.path());
    assert!(refused(folder.path()).is_some());
    assert!(files(folder.path()) == before);
}
