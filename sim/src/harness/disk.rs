//! The latency and outcome of store requests.

use super::agenda::Scheduled;
use super::host::{Host, Queued};
use crate::plan::Fault;
use crate::store::Verdict;
use drover_engine::core::{Request, Ticket};
use drover_storage::StoreError;

impl Host {
    /// Submits a shard's request. Without a ticket, the store's answer is dropped.
    pub(super) fn ask_store(&mut self, shard: usize, ticket: Option<Ticket>, request: Request) {
        let mailbox = self.mailboxes[shard].sender.clone();
        self.note("store request of shard", shard, &[]);
        request.submit(&self.store.caller(shard), move |answer| {
            if let Some(ticket) = ticket {
                let _ = mailbox.send(Queued::Stored(ticket, answer));
            }
        });

        for read in self.store.fresh_reads() {
            let failure = self.strikes(Fault::FailedRead).then_some(StoreError::Unknown);
            self.after(20, 20_000, Scheduled::ReadDone { read, failure });
        }

        self.schedule_writes(shard);
    }

    /// Schedules the event that completes some of the shard's waiting writes, as an `fsync` would. Does nothing if no
    /// write waits, or if such an event is already scheduled.
    fn schedule_writes(&mut self, shard: usize) {
        if self.store.waiting(shard) > 0 && self.syncing.insert(shard) {
            let (min_us, max_us) = if self.strikes(Fault::SlowWrite) {
                (10_000, 30_000_000)
            } else {
                (50, 3_000)
            };
            let process = self.process;
            self.after(min_us, max_us, Scheduled::Writes { shard, process });
        }
    }

    /// Completes a random number of the shard's oldest waiting writes, in order. A fault may make any of them fail, or
    /// leave its outcome unknown.
    pub(super) fn end_writes(&mut self, shard: usize) {
        self.syncing.remove(&shard);

        for _ in 0..=self.faults.below(self.store.waiting(shard)) {
            let verdict = if self.strikes(Fault::FailedWrite) {
                Verdict::NotCommitted
            } else if self.strikes(Fault::UnknownWrite) {
                [Verdict::UnknownKept, Verdict::UnknownLost][self.faults.below(2)]
            } else {
                Verdict::Done
            };

            self.note(&format!("{verdict:?}: write of shard"), shard, &[]);
            self.store.write(shard, verdict);

            // Streams that have become empty, such as Skald's queues and TrueSeal's inboxes, are removed from the disk.
            // That is done after only some of the writes, so that a restarted relay sometimes finds an empty stream.
            if self.faults.chance(0.3) {
                self.store.tamper(|disk| disk.remove_empty_streams());
            }
        }

        self.schedule_writes(shard);
        self.wake(shard);
    }
}
