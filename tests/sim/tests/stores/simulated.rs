//! The simulated store keeps the contract of all stores. What the world does step by step, a thread does here, in an
//! order of its own: writes of one caller in theirs, reads at any time.

use drover_sim::rng::Rng;
use drover_sim::store::{Caller, SimStore, Verdict};
use drover_storage::contract::Subject;
use drover_storage::memory::{Image, Job, Scheduler};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// What outlives an opened store: the disk.
#[derive(Default)]
struct Disk(Arc<SimStore>);

impl Subject for Disk {
    type Store = Pumped;

    fn open(&self) -> Pumped {
        let (wake, woken) = channel();
        let store = self.0.clone();
        let pump = std::thread::spawn(move || {
            let mut rng = Rng::new(1, "pump");
            let mut reads = Vec::new();
            while woken.recv().is_ok() {
                // A wake-up means that a request is queued; more may have arrived since.
                reads.extend(store.fresh_reads());
                while store.waiting(0) > 0 || !reads.is_empty() {
                    if store.waiting(0) > 0 && (reads.is_empty() || rng.chance(0.5)) {
                        store.write(0, Verdict::Done);
                    } else {
                        let at = rng.below(reads.len());
                        store.read(reads.swap_remove(at), None);
                    }
                    reads.extend(store.fresh_reads());
                }
            }
        });
        Pumped {
            caller: self.0.caller(0),
            wake: Some(Mutex::new(wake)),
            pump: Some(pump),
        }
    }
}

struct Pumped {
    caller: Caller,
    wake: Option<Mutex<Sender<()>>>,
    pump: Option<JoinHandle<()>>,
}

impl Pumped {
    fn wake(&self) {
        if let Some(wake) = &self.wake {
            wake.lock().unwrap().send(()).unwrap();
        }
    }
}

impl Drop for Pumped {
    fn drop(&mut self) {
        drop(self.wake.take());
        let _ = self.pump.take().map(JoinHandle::join);
    }
}

impl Scheduler for Pumped {
    fn schedule(&self, job: Job) {
        self.caller.schedule(job);
        self.wake();
    }

    fn with_image<R>(&self, f: impl FnOnce(&mut Image) -> R) -> R {
        self.caller.with_image(f)
    }
}

drover_storage::store_contract!(Disk::default);
drover_storage::contract!(Disk::default);
