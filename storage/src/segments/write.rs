//! Appending commits, and sealing the segments that they have filled.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `writers` | the writers' queues |
//! | `assignments` | the choice of a writer for each batch |
//! | `commit_delay` | the wait for further requests to join a group commit |
//! | `open` | the segment that is being written, and its preallocation |
//! | `committer` | the writer threads: group commit |
//! | `maintenance` | the threads that prepare and seal segments |
//! | `seal` | sealing one segment |

mod assignments;
mod commit_delay;
pub(crate) mod committer;
pub(crate) mod maintenance;
mod open;
mod seal;
pub(crate) mod writers;

use self::assignments::Assignments;
use self::maintenance::Maintenance;
use self::writers::{Request, Writer, refuse};
use super::layout::direct::Bypass;
use super::layout::format::Batch;
use super::layout::synced::Synced;
use super::state::Core;
use crate::StoreError;
use crate::health::Health;
use drover_common::prometheus::Durations;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// How often a caller that waits for one of the log's threads checks whether the log has been closed.
const RECHECK: Duration = Duration::from_millis(20);

/// State shared by the writers and the sealers.
pub(crate) struct Writing {
    pub(crate) core: Arc<Core>,
    pub(crate) synced: Synced,
    pub(crate) writers: Vec<Writer>,
    assignments: Assignments,
    /// Whether any writer thread but the first has been given a batch, in this process or before a restart.
    pub(crate) has_spilled: AtomicBool,
    pub(crate) bypass: Arc<Bypass>,
    pub(crate) maintenance: Maintenance,
    /// Locked while usages are changed in the manifest, so that an older one never replaces a newer one there.
    pub(crate) listing: Mutex<()>,
    pub(crate) health: Health,
    pub(crate) syncs: Durations,
    /// A write failed, and none has succeeded since.
    pub(crate) is_down: AtomicBool,
}

impl Writing {
    pub(crate) fn new(core: Arc<Core>, synced: Synced, has_spilled: bool) -> Self {
        let options = core.options;
        Self {
            core,
            synced,
            writers: (0..options.pools.log_writers).map(|_| Writer::new()).collect(),
            assignments: Assignments::new(options.pools.log_writers),
            has_spilled: AtomicBool::new(has_spilled),
            bypass: Arc::new(Bypass::new(options.direct)),
            maintenance: Maintenance::new(options.pools),
            listing: Mutex::default(),
            health: Health::new(),
            syncs: Durations::default(),
            is_down: AtomicBool::new(false),
        }
    }

    /// Makes a writer move on from the segment with this number, so that it is sealed and can be rewritten. Blocks.
    pub(crate) fn end_segment(&self, writer: usize, number: u64) -> Result<(), StoreError> {
        // This writer may not exist, if the log had more writers before a restart. Its segments were queued for sealing
        // when the log was opened.
        let Some(writer) = self.writers.get(writer) else {
            return Ok(());
        };

        writer.end_through.fetch_max(number, Ordering::Relaxed);
        self.wait(|answer| {
            // An empty batch makes the writer act on `end_through`, and is answered once it has done so.
            let no_realms = Vec::new();
            let done = Box::new(move |result| _ = answer.send(result));
            if let Err(done) = writer.push(Request::new(Batch::default(), no_realms, done)) {
                refuse(done);
            }
        })
    }

    /// Sends a request and waits for its result. Checks regularly whether the log has been closed, because its threads
    /// answer nothing once they have ended.
    pub(crate) fn wait(
        &self,
        ask: impl FnOnce(mpsc::Sender<Result<(), StoreError>>),
    ) -> Result<(), StoreError> {
        let (waiter, answer) = mpsc::channel();
        ask(waiter);
        loop {
            match answer.recv_timeout(RECHECK) {
                Ok(result) => return result,
                Err(mpsc::RecvTimeoutError::Timeout) if !self.core.closed() => {}
                Err(_) => return Err(StoreError::NotCommitted),
            }
        }
    }

    /// Marks the log as down after a failed write. Logs only the first failure in a row.
    fn note_write_failure(&self, error: &io::Error) {
        crate::health::LAST_FAILURE.note(error);
        if !self.is_down.swap(true, Ordering::Relaxed) {
            let reserve_bytes = self.core.options.reserve_bytes;
            self.maintenance.retry_next_segments();
            tracing::error!(%error, reserve_bytes, "a write failed: the log refuses writes until one succeeds");
        }
    }

    /// Marks the log as up after a successful write.
    fn note_success(&self) {
        if self.is_down.load(Ordering::Relaxed) && self.is_down.swap(false, Ordering::Relaxed) {
            tracing::info!("writes to the log work again");
        }
    }
}
