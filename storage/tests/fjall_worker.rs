//! fjall starts its own threads, so their panic is recognised by their name. Only the first death of a thread is
//! reported in a process, so this test is a suite of its own.
#![expect(clippy::unwrap_used)]

use drover_common::process::threads;
use drover_storage::embedded::Embedded;
use drover_test_features::wait::until;
use std::{fs, thread};

#[test]
fn a_panic_on_a_thread_of_fjall_is_a_death() {
    let folder = tempfile::tempdir().unwrap();
    let _store = Embedded::open(folder.path()).unwrap();
    let name = until(|| {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        let mut names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
        names.find(|name| name.starts_with("fjall:"))
    });

    threads::watch(|_| {});
    let namesake = thread::Builder::new().name(name.trim().into());
    assert!(namesake.spawn(|| panic!("expected")).unwrap().join().is_err());
    assert_eq!(threads::death(), Some("the thread fjall:worker has died"));
}
