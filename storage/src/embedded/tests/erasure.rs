//! Erasure from the files of a whole store.

use crate::contract::{outcomes, part, queue, realm, sample, wait};
use crate::control::{ControlBatch, Outcome, Write};
use crate::embedded::Embedded;
use crate::embedded::layout::format::{self, CONTROL, LOG};
use crate::stream::Delete;
use crate::{Generation, Partition, Store, StoreError};
use bytes::Bytes;
use drover_common::pace::Pace;
use drover_test_features::wait::until;
use std::cell::Cell;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tracing::span;

fn open(folder: &Path) -> Embedded {
    Embedded::open_with(folder, 0, 64 << 10).expect("opens")
}

fn set(store: &Embedded, key: &str, value: Option<&str>) {
    let batch = ControlBatch {
        writes: vec![Write {
            key: key.into(),
            value: value.map(|value| value.to_owned().into()),
        }],
        ..ControlBatch::default()
    };
    let outcome = wait(|done| store.commit(Partition::main(realm("a")), Generation::FIRST, batch, done));
    assert_eq!(outcome, Ok(Outcome::Applied));
}

fn get(store: &Embedded, key: &str) -> Option<Bytes> {
    wait(|done| store.get(Partition::main(realm("a")), key.into(), done)).expect("reads")
}

/// Whether a file holds these bytes. Beyond their first 64 KiB, the files of these tests are preallocated zeros.
fn holds(path: &Path, needle: &[u8]) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|entry| holds(&entry.path(), needle));
    }
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes));
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// Stores and deletes data in every place that can keep it, and returns it.
fn deleted_data(store: &Embedded, folder: &Path) -> Vec<Bytes> {
    let record = sample(queue(1), 1, 64);
    assert_eq!(
        outcomes(store, vec![part("a", vec![record.clone()], vec![])]),
        [Ok(())]
    );
    set(store, "table", Some("a value in a table"));
    store.inner.control.flush();
    set(store, "journal", Some("a value in the journal"));
    set(store, "kept", Some("an overwritten value"));
    set(store, "table", None);
    set(store, "journal", None);
    set(store, "kept", Some("current"));
    assert_eq!(
        outcomes(
            store,
            vec![part("a", vec![], vec![Delete::Range(queue(1), 0..=1)])]
        ),
        [Ok(())]
    );
    let values = [
        "a value in a table",
        "a value in the journal",
        "an overwritten value",
    ]
    .map(Bytes::from);
    let data: Vec<_> = values.into_iter().chain([record.bytes]).collect();
    assert!(data.iter().all(|bytes| holds(folder, bytes)));
    data
}

#[test]
fn a_quiet_store_erases_deleted_data_by_itself() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = open(folder.path());
    let data = deleted_data(&store, folder.path());
    store.set_erase_interval(Duration::from_millis(20));
    until(|| !data.iter().any(|bytes| holds(folder.path(), bytes)));
    drop(store);
    assert_eq!(Embedded::verify(folder.path()).expect("verifies").damage, []);
    let store = open(folder.path());
    assert!(!data.iter().any(|bytes| holds(folder.path(), bytes)));
    assert_eq!(
        (get(&store, "kept"), get(&store, "table")),
        (Some("current".into()), None)
    );
}

#[test]
fn commits_during_a_rewrite_are_kept() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let (store, is_over) = (open(folder.path()), AtomicBool::new(false));
    let count = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let step = |n: u32| {
                set(&store, &n.to_string(), Some("value"));
                if n % 2 == 1 {
                    set(&store, &(n / 2).to_string(), None);
                }
            };
            (0..).take_while(|_| !is_over.load(Relaxed)).map(step).count()
        });
        let results = [(); 4].map(|()| store.erase());
        is_over.store(true, Relaxed);
        assert_eq!(results, [Ok(()); 4]);
        writer.join().expect("every commit is applied")
    });
    drop(store);
    let store = open(folder.path());
    for n in 0..count {
        assert_eq!(
            get(&store, &n.to_string()).is_some(),
            n >= count / 2,
            "{n} of {count}"
        );
    }
}

/// Panics when an error is logged.
struct NoErrors;

impl tracing::Subscriber for NoErrors {
    fn event(&self, event: &tracing::Event<'_>) {
        assert_ne!(*event.metadata().level(), tracing::Level::ERROR, "{event:?}");
    }
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn a_replaced_segment_is_cut_down_unless_a_snapshot_or_a_hard_link_has_it() {
    for holder in ["nobody", "snapshot", "link"] {
        let folder = tempfile::tempdir().expect("temporary folder");
        let path = folder.path().join("store");
        let store = open(&path);
        deleted_data(&store, &path);
        let entries = fs::read_dir(path.join(LOG)).expect("lists").flatten();
        let segments = entries.map(|entry| entry.path());
        let first = segments.filter(|it| it.extension() == Some("seg".as_ref())).min();
        let first = first.expect("has a segment");
        let file = File::open(&first).expect("opens");
        let _snapshot = (holder == "snapshot").then(|| store.snapshot().expect("is open"));
        if holder == "link" {
            fs::hard_link(&first, folder.path().join("link")).expect("links");
        }
        let _ = store.erase();
        let is_empty = file.metadata().expect("is open").len() == 0;
        assert_eq!(
            (first.exists(), is_empty),
            (holder == "snapshot", holder == "nobody"),
            "{holder}"
        );
    }
}

#[test]
fn a_rewrite_waits_for_a_snapshot_and_skips_an_unchanged_database() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let (path, marker) = (
        folder.path().join("store"),
        folder.path().join("store/control/db/marker"),
    );
    let store = open(&path);
    let data = deleted_data(&store, &path);
    let snapshot = store.snapshot().expect("is open");
    let erased = tracing::subscriber::with_default(NoErrors, || store.erase());
    assert_eq!(erased, Err(StoreError::NotCommitted));
    assert_eq!(
        snapshot.copy(&folder.path().join("copy")).expect("copies").damage,
        []
    );
    drop(snapshot);
    until(|| !data.iter().any(|bytes| holds(&path, bytes)));
    assert_eq!(store.erase(), Ok(()));
    fs::write(&marker, "").expect("writable");
    assert_eq!(store.erase(), Ok(()));
    assert!(marker.exists());
}

#[test]
fn a_start_completes_or_undoes_an_interrupted_switch() {
    // Where the current database is, and the folders that hold another one.
    for (current, others) in [("db", "db.new"), ("db.new", "db.old"), ("db", "db.old")] {
        let folder = tempfile::tempdir().expect("temporary folder");
        let control = folder.path().join(CONTROL);
        set(&open(folder.path()), "key", Some("earlier"));
        // Opening cuts off what the journal had preallocated.
        drop(open(folder.path()));
        format::copy_folder(&control.join("db"), &control.join("other")).expect("copies");
        set(&open(folder.path()), "key", Some("current"));
        fs::rename(control.join("db"), control.join(current)).expect("renames");
        fs::rename(control.join("other"), control.join(others)).expect("renames");
        assert_eq!(get(&open(folder.path()), "key"), Some("current".into()));
        assert!(!control.join("db.new").exists() && !control.join("db.old").exists());
    }
}

#[test]
fn a_rewrite_takes_small_steps_only_beside_clients() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = open(folder.path());
    let value = "v".repeat(128 << 10);
    for key in 0..16 {
        set(&store, &key.to_string(), Some(&value));
    }

    let steps_at = |pace: Pace| {
        let steps = Cell::new(0);
        let count = || {
            steps.set(steps.get() + 1);
            pace
        };
        store.inner.control.rewrite(None, &count).expect("rewrites");
        steps.get()
    };
    assert_eq!(steps_at(Pace::Idle), 1);
    assert!(steps_at(Pace::Shared) >= 8);
    assert!((0..16).all(|key| get(&store, &key.to_string()).is_some_and(|found| found == value)));
}

#[test]
fn a_failure_of_the_control_stores_background_work_is_noticed_without_a_commit() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let store = open(folder.path());
    set(&store, "key", Some("value"));

    // A flush fails if it cannot create its file.
    store.inner.control.with_tables(|tables| {
        let control = &tables.expect("open").control;
        fs::remove_dir_all(control.path().join("tables")).expect("removes");
        control.rotate_memtable().expect("begins a flush");
    });
    until(|| matches!(store.health(), crate::Health::Failed(_)));
}
