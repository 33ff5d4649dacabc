//! What the death of a thread leads to. A process can install only one watcher, which hears only of the first death, so
//! this suite has a single test.
#![expect(clippy::unwrap_used)]

use drover_common::process::threads::{self, Thread};
use drover_test_features::wait::until;
use std::sync::mpsc;

/// A value whose destructor blocks until the channel's sender is dropped.
struct Blocker(mpsc::Receiver<()>);

impl Drop for Blocker {
    fn drop(&mut self) {
        let _ = self.0.recv();
    }
}

#[test]
fn only_a_needed_threads_death_counts_and_no_destructor_delays_it() {
    threads::watch(|_| {});

    let job = Thread::for_job("job").spawn(|| panic!("expected"));
    assert!(job.unwrap().join().is_err());
    let survivor = Thread::needed("survivor").dying_at_panic();
    let survivor = survivor.spawn(|| threads::catch(|| panic!("expected")).is_err());
    assert!(survivor.unwrap().join().unwrap());
    assert_eq!(threads::death(), None);

    let (_release, released) = mpsc::channel();
    let stuck = Thread::needed("stuck").dying_at_panic().spawn(|| {
        let _blocker = Blocker(released);
        panic!("expected");
    });
    assert_eq!(until(threads::death), "the thread stuck has died");
    assert!(!stuck.unwrap().is_finished());
}
